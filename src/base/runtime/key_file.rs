//! The syntax of key and token files: shell assignments, INI sections and single tokens.
//!
//! The parser accepts the forms that `src/docs/reference/values.md` lists. It rejects the common
//! forms of other tools that would otherwise yield a wrong value.
//!
//! An error gives the line and the cause, and never quotes the file.

use std::collections::BTreeMap;
use std::fmt;

use crate::types::Secret;

const QUOTES: [char; 2] = ['"', '\''];
/// The opening quotes that word processors substitute.
const TYPOGRAPHIC_QUOTES: [char; 2] = ['\u{201c}', '\u{2018}'];
/// The roles that precede a token in a storage node's file.
const ROLES: [&str; 3] = ["read", "write", "admin"];
const DEFAULT_SECTION: &str = "default";
const ASSIGNMENT_HINT: &str = "write NAME=VALUE or export NAME=VALUE";

/// The reason why a key or token file cannot be used.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum KeyFileError {
    /// A line is malformed. Holds its number and the problem.
    Line(usize, &'static str),
    /// The file lacks the section with this name.
    NoSection(String),
    NoToken,
    /// The file has more than one token. Holds the line numbers of two of them.
    SeveralTokens(usize, usize),
}

/// Formats the error so that it can follow the name of the file.
impl fmt::Display for KeyFileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(number, cause) => write!(f, ", line {number}: {cause}"),
            Self::NoSection(name) => {
                write!(f, " has no section [{name}]: choose one with profile=")
            }
            Self::NoToken => f.write_str(
                " has only comments: add a line with the token, in quotes if it starts with # or ;",
            ),
            Self::SeveralTokens(first, second) => {
                write!(
                    f,
                    ", line {second}: there is already a token on line {first}; keep only one"
                )
            }
        }
    }
}

/// Returns the trimmed lines that are neither blank nor comments, with their numbers.
pub fn content_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']))
}

/// A trimmed line that is neither blank nor a comment.
#[derive(Clone, Copy)]
struct ContentLine<'a> {
    /// The line's number, starting at 1.
    number: usize,
    line: &'a str,
}

/// Returns the content lines of `section`. Lines before the first header belong to the default
/// section, or to any section if there are no headers.
fn section_lines<'a>(text: &'a str, section: &str) -> Result<Vec<ContentLine<'a>>, KeyFileError> {
    let mut before_headers = Vec::new();
    // `None` until a header of `section` is found.
    let mut selected = None::<Vec<_>>;
    // `None` until the first header.
    let mut is_in_section = None;
    for (number, line) in content_lines(text) {
        if let Some(header) = line.strip_prefix('[') {
            let name = section_name(header)
                .ok_or(KeyFileError::Line(number, "a section header must be [NAME]"))?;
            let is_wanted = name == section;
            if is_wanted {
                selected.get_or_insert_default();
            }

            is_in_section = Some(is_wanted);
            continue;
        }

        match (is_in_section, &mut selected) {
            (None, _) => before_headers.push(ContentLine { number, line }),
            (Some(true), Some(lines)) => lines.push(ContentLine { number, line }),
            _ => {}
        }
    }

    let use_lines_before_headers =
        is_in_section.is_none() || section == DEFAULT_SECTION && !before_headers.is_empty();
    match selected {
        Some(lines) => Ok(lines),
        None if use_lines_before_headers => Ok(before_headers),
        None => Err(KeyFileError::NoSection(section.to_owned())),
    }
}

/// Returns the name in a section header, given the text after its `[`. Returns `None` if the header
/// is malformed.
fn section_name(header: &str) -> Option<&str> {
    let (name, _) = header.split_once(']').filter(|(_, rest)| is_blank_or_comment(rest))?;
    Some(name.trim())
}

/// If `text` starts with `word`, in upper or lower case, and then whitespace, returns the rest.
fn after_word<'a>(text: &'a str, word: &str) -> Option<&'a str> {
    let (first, rest) = text.split_once(char::is_whitespace)?;
    first.eq_ignore_ascii_case(word).then(|| rest.trim_start())
}

/// Returns whether the `rest` of a line can be ignored: it is empty, a final `;`, or a comment. A
/// `;` starts a comment in an INI file, but in a shell another assignment may follow it.
fn is_blank_or_comment(rest: &str) -> bool {
    let rest = rest.trim_start();
    let has_second_assignment = rest.starts_with(';') && rest.contains('=') && !rest.contains('#');
    rest.is_empty() || rest.starts_with(['#', ';']) && !has_second_assignment
}

/// Returns the value that `text` starts with, without its quotes or a trailing comment. A comment
/// starts after whitespace, so a `#` inside a value belongs to it.
pub fn value(text: &str) -> Result<&str, &'static str> {
    let text = text.trim();
    if text.starts_with(TYPOGRAPHIC_QUOTES) {
        return Err("the value has typographic quotes; use straight quotes");
    }

    for quote in QUOTES {
        if let Some(rest) = text.strip_prefix(quote) {
            let (inside, rest) = rest.split_once(quote).ok_or("the closing quote is missing")?;
            return if is_blank_or_comment(rest) {
                Ok(inside)
            } else {
                Err("text follows the closing quote")
            };
        }
    }

    Ok(strip_comment(text))
}

/// Removes a trailing comment from an unquoted value.
fn strip_comment(text: &str) -> &str {
    // The password in `basic:USER:PASSWORD` may contain spaces and comment marks. There, only a `#`
    // that stands alone starts a comment.
    let is_password = text.to_ascii_lowercase().contains("basic:");
    for (position, mark) in text.match_indices(['#', ';']) {
        let before = &text[..position];
        let ends_word = text[position + 1..].chars().next().is_none_or(char::is_whitespace);
        if before.ends_with(char::is_whitespace) && (!is_password || ends_word && mark == "#") {
            return before.trim_end();
        }
    }
    text
}

/// Like [`value`], for the right side of an assignment, which may end in `;`.
fn assigned_value(text: &str) -> Result<&str, &'static str> {
    let trimmed = text.trim_start();
    // In `NAME= # comment`, the value is empty.
    if trimmed.len() < text.len() && after_word(trimmed, "#").is_some() {
        return Ok("");
    }
    let value = value(trimmed)?;
    let is_quoted = trimmed.starts_with(QUOTES);
    Ok(if is_quoted { value } else { value.strip_suffix(';').unwrap_or(value).trim_end() })
}

/// Returns whether a lower-case `word` names a variable of a cloud provider. Only those are checked
/// strictly, because the file may also hold the settings of other tools.
fn is_provider_key(word: &str) -> bool {
    word.starts_with("aws_") || word.starts_with("azure_")
}

/// Parses the `NAME=VALUE` lines of `section`. Names become lower case, and an empty value counts
/// as unset. As in a shell, the last assignment to a name applies.
pub(super) fn named(text: &str, section: &str) -> Result<BTreeMap<String, Secret>, KeyFileError> {
    let mut found = BTreeMap::new();
    for ContentLine { number, line } in section_lines(text, section)? {
        let fail = |cause| KeyFileError::Line(number, cause);
        let assignment = after_word(line, "export").unwrap_or(line).split_once('=');
        let (name, text) = assignment.ok_or(fail(ASSIGNMENT_HINT))?;
        let name = name.trim().to_ascii_lowercase();
        if !is_name(&name) {
            return Err(fail(ASSIGNMENT_HINT));
        }

        let value = match assigned_value(text) {
            // Settings of other tools, such as `credential_process`, have their own quoting.
            Err(_) if !is_provider_key(&name) => text.trim(),
            value => value.map_err(fail)?,
        };

        // Refuse two assignments on one line, of which the second would become part of the value.
        let lower = value.to_ascii_lowercase();
        let mut later_words = lower.split([' ', '\t', ';']).skip(1);
        if is_provider_key(&name) && later_words.any(is_provider_key) {
            return Err(fail("write each NAME=VALUE on a line of its own"));
        }

        let earlier = if value.is_empty() {
            found.remove(&name)
        } else {
            found.insert(name.clone(), Secret::new(value.to_owned()))
        };
        if is_provider_key(&name) && earlier.is_some_and(|earlier| earlier.expose() != value) {
            tracing::warn!(line = number, "a key file sets a name twice; the last value applies");
        }
    }

    Ok(found)
}

/// Parses a file that holds one token, alone or as `NAME=TOKEN`, `ROLE TOKEN` or `Bearer TOKEN`.
pub(super) fn token(text: &str) -> Result<Secret, KeyFileError> {
    let ContentLine { number, line } = token_line(text)?;
    let fail = |cause| KeyFileError::Line(number, cause);
    // A PowerShell assignment has no spaces, so the whole line would pass for a token.
    if line.to_ascii_lowercase().starts_with("$env:") {
        return Err(fail(ASSIGNMENT_HINT));
    }

    let command = after_word(line, "export");
    // Base64 tokens contain `=` too, so only a plausible name makes the line an assignment.
    let assignment = command.unwrap_or(line).split_once('=').filter(|(name, text)| {
        command.is_some() || is_token_name(name) && !text.trim_matches('=').is_empty()
    });
    let token = if let Some((_, text)) = assignment {
        assigned_value(text)
    } else {
        let after_role = ROLES.iter().find_map(|role| after_word(line, role));
        value(after_role.unwrap_or(line))
    };

    let token = token.map_err(fail)?;
    let token = after_word(token, "bearer").unwrap_or(token);
    let is_password = token.to_ascii_lowercase().starts_with("basic:");
    if token.is_empty() {
        Err(fail("the value is empty"))
    } else if !is_password && token.contains(char::is_whitespace) {
        Err(fail(
            "a token cannot contain spaces; write TOKEN or NAME=TOKEN, then # before a comment",
        ))
    } else if !is_password && !token.is_ascii() {
        Err(fail("the token has an invisible or non-ASCII character; copy it again as plain text"))
    } else {
        Ok(Secret::new(token.to_owned()))
    }
}

/// Returns the only content line of a token file.
fn token_line(text: &str) -> Result<ContentLine<'_>, KeyFileError> {
    let mut lines = content_lines(text);
    let (number, line) = lines.next().ok_or(KeyFileError::NoToken)?;
    match lines.next() {
        None => Ok(ContentLine { number, line }),
        Some(_) if line.starts_with('[') => {
            Err(KeyFileError::Line(number, "a token file has no sections; keep only the token"))
        }
        Some((second, _)) => Err(KeyFileError::SeveralTokens(number, second)),
    }
}

/// Returns whether `text` has only the characters of a variable or an INI key.
fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.'))
}

/// Returns whether `name` looks like a variable that holds a token, such as `API_KEY`.
fn is_token_name(name: &str) -> bool {
    const WORDS: [&str; 6] = ["token", "jwt", "key", "auth", "secret", "password"];
    let name = name.trim_end().to_ascii_lowercase();
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-'))
        && name.split(['_', '-']).any(|part| WORDS.iter().any(|word| part.ends_with(word)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignments_are_read_as_written() {
        for text in [
            "AWS_KEY=a#b=",
            "  aws_key = a#b=  # mine",
            "AWS_KEY=a#b= ; mine",
            "export AWS_KEY=a#b=;",
            "export\tAWS_KEY=\"a#b=\"; # mine",
            "AWS_KEY='a#b=' # it's mine",
            "[default] # mine\nAWS_KEY=a#b=\n[other]\nAWS_KEY=x",
            "AWS_KEY=a#b=\n[other]\nAWS_KEY=x",
            "AWS_KEY=old\nAWS_KEY=a#b=\nAWS_SESSION_TOKEN= # none",
        ] {
            let found = named(text, "default").unwrap();
            assert_eq!((found.len(), found["aws_key"].expose()), (1, "a#b="), "{text}");
        }
        assert_eq!(named("AWS_KEY=\"a #b;\"", "default").unwrap()["aws_key"].expose(), "a #b;");

        for (text, cause) in [
            ("\nAWS_KEY=\"hidden", "line 2: the closing quote"),
            ("AWS_KEY=\"hidden\"x", "line 1: text follows"),
            ("AWS_KEY=\"hidden\"; AWS_ID=hidden", "line 1: text follows"),
            ("export AWS_KEY=hidden AWS_ID=hidden", "a line of its own"),
            ("AWS_KEY: hidden", "write NAME=VALUE"),
            ("set AWS_KEY=hidden", "write NAME=VALUE"),
            ("$Env:AWS_KEY=\"hidden\"", "write NAME=VALUE"),
            ("AWS_KEY=\u{201c}hidden\u{201d}", "typographic quotes"),
            ("[profile default]\nAWS_KEY=hidden", "no section [default]"),
        ] {
            let error = named(text, "default").unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("hidden"), "{text}: {error}");
        }
    }

    #[test]
    fn tokens_are_read_as_written() {
        for text in [
            " a#b== ",
            "\"a#b==\"",
            "# the NAS\n\na#b== #mine\n",
            "admin a#b==",
            "Write 'a#b==' # mine",
            "Bearer a#b==",
            "PINATA_JWT=a#b==",
            "export T=\"a#b==\";",
            "token = a#b==",
        ] {
            assert_eq!(token(text).unwrap().expose(), "a#b==", "{text}");
        }

        for text in ["key==", "ab=cd", "[abc", "basic:me:pa#ss #1;", "basic:me:\"ü\"", "bearer:abc"]
        {
            assert_eq!(token(text).unwrap().expose(), text);
        }
        assert_eq!(token("basic:me:a b # mine").unwrap().expose(), "basic:me:a b");

        for (text, cause) in [
            ("# no token", "only comments"),
            ("read hidden\nadmin hidden", "line 2: there is already a token on line 1"),
            ("my hidden", "cannot contain spaces"),
            ("hidden\u{200b}", "invisible"),
            ("export TOKEN=", "empty"),
            ("#hidden", "in quotes if it starts with #"),
            ("set TOKEN=hidden", "write TOKEN or NAME=TOKEN"),
            ("Authorization: Bearer hidden", "write TOKEN or NAME=TOKEN"),
            ("$Env:TOKEN=\"hidden\"", "write NAME=VALUE"),
            ("\u{2018}hidden\u{2019}", "typographic quotes"),
            ("[default]\ntoken = hidden", "line 1: a token file has no sections"),
        ] {
            let error = token(text).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains("hidden"), "{text}: {error}");
        }
    }
}
