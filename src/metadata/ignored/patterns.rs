//! Matches paths against patterns in the syntax of gitignore(5), for ignore rules and for the
//! exclusions of backups.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use cairnfs_base::types::printable;
use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// The beginnings of lines in the filter files of other programs, with the names of those programs.
const FOREIGN_PREFIXES: [(&[&str], &str); 4] = [
    (&["+ ", "- "], "rsync's or borg's"),
    (&["exclude ", "include ", "merge ", "dir-merge ", ": ", ". ", "-! ", "-/ "], "rsync's"),
    (&["fm:", "sh:", "re:", "pp:", "pf:", "! ", "R /", "P fm", "P sh", "P re"], "borg's"),
    (&["(?d)", "(?i)"], "Syncthing's"),
];

/// A line that is not a valid pattern. The text names the line and the cause.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidPattern(String);

/// What the last pattern that matches a path says about it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict<'p> {
    NoMatch,
    /// The path is selected by this line.
    Selected(&'p str),
    /// A pattern that begins with `!` exempts the path.
    Exempt,
}

/// A compiled list of patterns.
#[derive(Debug, Clone)]
pub struct Patterns(Gitignore);

impl Patterns {
    /// Compiles patterns. Each line is one pattern, a comment or empty.
    pub fn parse<'l>(lines: impl IntoIterator<Item = &'l str>) -> Result<Self, InvalidPattern> {
        let invalid = |error: ignore::Error| InvalidPattern(printable(&error.to_string()));
        let mut builder = GitignoreBuilder::new(".");
        for line in lines {
            builder.add_line(None, Self::normalize(line)).map_err(invalid)?;
        }
        builder.build().map(Self).map_err(invalid)
    }

    /// Returns a line as it takes effect. For git, `./name` matches nothing, so it becomes `/name`.
    pub fn normalize(line: &str) -> &str {
        let line = line.strip_prefix('.').filter(|rest| rest.starts_with('/')).unwrap_or(line);
        if line.ends_with("\\ ") { line } else { line.trim_end() }
    }

    /// Returns whether a line is a pattern, and not a comment or empty.
    pub fn is_pattern(line: &str) -> bool {
        !line.trim().is_empty() && !line.starts_with('#')
    }

    /// Fails if a line is in the syntax of another program. As a pattern, it would be valid, and
    /// would silently match nothing.
    pub fn refuse_foreign(line: &str) -> Result<(), InvalidPattern> {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| line.starts_with(prefix));
        let syntax = match FOREIGN_PREFIXES.iter().find(|(prefixes, _)| has_prefix(prefixes)) {
            Some((_, syntax)) => syntax,
            None if Self::is_pattern(line) && line.ends_with("/***") => "rsync's",
            None => return Ok(()),
        };
        Err(InvalidPattern(format!(
            "`{}` is in {syntax} syntax, but Cairn reads gitignore's: write the bare pattern, such \
             as `build/`, with `!` before an exception, or `\\` before a name that really begins so",
            printable(line)
        )))
    }

    /// Returns whether a line depends on more of a path than its last name.
    pub(crate) fn is_anchored(line: &str) -> bool {
        let pattern = line.strip_prefix('!').unwrap_or(line);
        let pattern = pattern.strip_suffix('/').unwrap_or(pattern);
        pattern.trim_start_matches("**/").contains('/')
    }

    /// Returns the line that exempts in a directory's parent what `line` exempts in the directory
    /// `name`, or `None` if `line` is no exemption.
    pub(super) fn exemption_in_parent(line: &str, name: &[u8]) -> Option<String> {
        let pattern = line.strip_prefix('!')?;
        let is_at_any_depth = !pattern.trim_end_matches('/').contains('/');
        let depth = if is_at_any_depth { "**/" } else { "" };
        Some(format!("{}{depth}{}", Self::exemption_prefix(name), pattern.trim_start_matches('/')))
    }

    /// Reverses [`Self::exemption_in_parent`]. Returns `None` if `line` is about another name.
    pub(super) fn exemption_in_child(line: &str, name: &[u8]) -> Option<String> {
        let pattern = line.strip_prefix(&Self::exemption_prefix(name))?;
        Some(match pattern.strip_prefix("**/") {
            Some(last) if !last.trim_end_matches('/').contains('/') => format!("!{last}"),
            _ => format!("!/{pattern}"),
        })
    }

    /// Returns the start of a line that exempts paths below the entry `name`.
    fn exemption_prefix(name: &[u8]) -> String {
        let mut prefix = String::from("!/");
        for character in String::from_utf8_lossy(name).chars() {
            // A line cannot spell these. To exempt too much is the safe error.
            if character == char::REPLACEMENT_CHARACTER || character.is_control() {
                prefix.push_str("?*");
                continue;
            }
            if r"\*?[]{}".contains(character) {
                prefix.push('\\');
            }
            prefix.push(character);
        }
        prefix + "/"
    }

    /// Returns whether a relative path matches. Its parent directories are not tested.
    pub fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        matches!(self.verdict(path, is_directory), Verdict::Selected(_))
    }

    pub(crate) fn verdict(&self, path: &[u8], is_directory: bool) -> Verdict<'_> {
        match self.0.matched(OsStr::from_bytes(path), is_directory) {
            Match::None => Verdict::NoMatch,
            Match::Ignore(glob) => Verdict::Selected(glob.original()),
            Match::Whitelist(_) => Verdict::Exempt,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_follow_gitignore() {
        let patterns = Patterns::parse(["# comment", "*.o", "!keep.o", "/top", "build/"]).unwrap();
        for path in [&b"a.o"[..], b"dir/\xff.o", b"top", b".hidden.o"] {
            assert!(patterns.matches(path, false), "{path:?}");
        }

        for path in [&b"keep.o"[..], b"dir/top", b"dir/build", b"# comment"] {
            assert!(!patterns.matches(path, false), "{path:?}");
        }
        assert!(patterns.matches(b"dir/build", true));

        let dotted = Patterns::parse(["./logs"]).unwrap();
        assert!(dotted.matches(b"logs", true) && !dotted.matches(b"dir/logs", true));
    }

    #[test]
    fn lines_of_other_programs_are_refused() {
        for line in ["- *.o", "+ src/", "sh:**/.cache", "! /proc", "R /home", "build/***", "(?d)x"]
        {
            assert!(Patterns::refuse_foreign(line).is_err(), "{line}");
        }
        for line in ["-x", "!keep", "R plots/", "\\- a", "# a/***", "a/**", "re"] {
            assert_eq!(Patterns::refuse_foreign(line), Ok(()), "{line}");
        }
    }

    #[test]
    fn exemption_means_the_same_in_the_parent() {
        let names = [&b"p"[..], b"a [b]{c,d}*\\ ", b"\xff\n"];
        let paths = [&b"keep"[..], b"d/keep", b"e/d/keep", b"other"];
        for line in ["!keep", "!/keep", "!d/keep", "!**/d/keep", "!keep/", "!k*"] {
            let inner = Patterns::parse([line]).unwrap();
            for (name, path) in names.into_iter().flat_map(|name| paths.map(|path| (name, path))) {
                let moved = Patterns::exemption_in_parent(line, name).unwrap();
                let outer = Patterns::parse([moved.as_str()]).unwrap();
                let returned = Patterns::exemption_in_child(&moved, name).unwrap();
                let returned = Patterns::parse([returned.as_str()]).unwrap();
                for is_directory in [false, true] {
                    let verdict = outer.verdict(&[name, b"/", path].concat(), is_directory);
                    assert_eq!(verdict, inner.verdict(path, is_directory), "{moved} {path:?}");
                    assert_eq!(verdict, returned.verdict(path, is_directory), "{moved} {path:?}");
                }
            }
        }
        assert_eq!(Patterns::exemption_in_parent("*.o", b"p"), None);
    }

    #[test]
    fn only_an_inner_slash_anchors_a_pattern() {
        assert!(["/a", "a/b", "!a/*", "**/a/b/"].into_iter().all(Patterns::is_anchored));
        assert!(!["a", "a/", "**/a/", "!*.o"].into_iter().any(Patterns::is_anchored));
    }
}
