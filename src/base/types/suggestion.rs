//! Commands that a message suggests, in a form that can be pasted into any POSIX shell.
//!
//! A message marks a command with backticks. The command must work in any directory, so it names
//! its volume. Code that knows the volume uses [`Suggestion::on`]. Lower layers do not know it, and
//! [`name_volume`] completes their commands where the message is shown.

use std::fmt::{self, Display};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::pinned::named_path;
use super::text::printable;

/// Commands that use no volume, or for which `--volume` names one to create.
const WITHOUT_VOLUME: [&str; 9] = [
    "adopt",
    "backend login",
    "backup",
    "car",
    "cluster certs",
    "help",
    "init",
    "leave",
    "recover",
];

/// A suggested command. Only static text is taken as it is; every value is quoted.
///
/// It is displayed in backticks, and contains neither backticks nor control characters.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Suggestion(String);

impl Suggestion {
    /// Starts a `cairn` command with a verb, such as `backend add`.
    pub fn cairn(verb: &'static str) -> Self {
        Self::program("cairn").words(verb)
    }

    /// Starts a command of another program.
    pub fn program(words: &'static str) -> Self {
        Self(words.to_owned())
    }

    /// Appends options, or upper-case placeholders for what only the user knows.
    pub fn words(self, words: &'static str) -> Self {
        self.push(words)
    }

    /// Appends a value as one word.
    pub fn arg(self, value: impl Display) -> Self {
        self.push(&shell_word(&value.to_string()))
    }

    /// Appends a path as one word, which cannot be taken for an option.
    pub fn path(self, path: impl AsRef<Path>) -> Self {
        let path = named_path(path.as_ref());
        let bytes = path.as_os_str().as_bytes();
        let prefix: &[u8] = if bytes.starts_with(b"-") { b"./" } else { b"" };
        self.push(&quote(&[prefix, bytes].concat()))
    }

    /// Names the volume by its directory, which works whether or not it is mounted.
    pub fn on(self, volume: impl AsRef<Path>) -> Self {
        self.words("--volume").path(volume)
    }

    /// Returns the command without backticks, for a line of its own.
    pub fn line(&self) -> String {
        self.0.clone()
    }

    fn push(mut self, text: &str) -> Self {
        self.0.push(' ');
        self.0.push_str(text);
        self
    }
}

impl Display for Suggestion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "`{}`", self.0)
    }
}

/// Adds `volume` to each `cairn` command in `message` that needs a volume and names none.
///
/// The commands are found by their backticks, because a daemon's messages arrive as text, in a
/// `Failure` or in a released field of a response.
pub fn name_volume(message: &str, volume: &Path) -> String {
    let mut completed = String::with_capacity(message.len());
    let mut rest = message;
    while let Some((before, after)) = rest.split_once("`cairn ")
        && let Some((words, after)) = after.split_once('`')
    {
        let command = Suggestion::program("cairn").push(words);
        let command = if lacks_volume(words) { command.on(volume) } else { command };
        completed.push_str(before);
        completed.push_str(&command.to_string());
        rest = after;
    }

    completed + rest
}

/// Returns whether a command needs a volume and names none. `words` is the text after `cairn `.
fn lacks_volume(words: &str) -> bool {
    // A bare `cairn serve` starts a storage node, which has no volume. The placeholders PATH and
    // MOUNT stand for a path in a mount, which identifies its volume.
    words != "serve"
        && !WITHOUT_VOLUME.iter().any(|verb| words.starts_with(verb))
        && !words.split(' ').any(|word| matches!(word, "--volume" | "--help" | "PATH" | "MOUNT"))
}

/// Formats text as one word of a shell command, quoted only if necessary.
pub fn shell_word(text: &str) -> String {
    quote(text.as_bytes())
}

/// Quotes `word` in the simplest form that works: bare, in single quotes, or as a `printf` with
/// octal escapes if it has backticks or unprintable bytes.
fn quote(word: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/._-:,=@+".contains(byte);
    // zsh expands a leading `=`.
    if word.first().is_some_and(|first| *first != b'=') && word.iter().all(is_plain) {
        return String::from_utf8_lossy(word).into_owned();
    }
    if let Ok(text) = str::from_utf8(word)
        && printable(text) == text
        && !text.contains('`')
    {
        return format!("'{}'", text.replace('\'', r#"'"'"'"#));
    }

    // A command substitution drops trailing newlines, so those are appended separately, in the
    // `$'...'` syntax of POSIX.1-2024.
    let newlines = word.iter().rev().take_while(|byte| **byte == b'\n').count();
    let escape = |(index, byte): (usize, &u8)| {
        // `printf` would take a leading `-` for an option.
        let is_option = index == 0 && *byte == b'-';
        if is_plain(byte) && !is_option {
            char::from(*byte).to_string()
        } else {
            format!("\\{byte:03o}")
        }
    };
    let escaped: String = word[..word.len() - newlines].iter().enumerate().map(escape).collect();
    format!("\"$(printf '{escaped}')\"{}", r"$'\n'".repeat(newlines))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::process::Command;

    use super::*;

    fn assert_read_back(shell: &str, word: &[u8]) {
        let line = Suggestion::program("printf '<%s>'").path(OsStr::from_bytes(word)).line();
        assert!(!line.contains(|c: char| c == '`' || c.is_control()), "{line}");
        let printed = Command::new(shell).args(["-c", &line]).output().unwrap().stdout;
        assert_eq!(printed, [&b"<"[..], word, &b">"[..]].concat(), "{line}");
    }

    #[test]
    fn shell_reads_every_word_back() {
        for word in ["", "a b", "Ann's \"$HOME\"", "~", "*", "a\\b", "`true`", "a\n%s", "Zürich"] {
            assert_read_back("sh", word.as_bytes());
        }
        assert_read_back("sh", &(1..=255).collect::<Vec<u8>>());
        assert_read_back("bash", b"a\n\n");
    }

    #[test]
    fn plain_words_are_not_quoted() {
        let command = Suggestion::cairn("policy set").arg("min=2,target=2").path("-x").on("/v");
        assert_eq!(command.to_string(), "`cairn policy set min=2,target=2 ./-x --volume /v`");
    }

    #[test]
    fn volume_is_named_once_and_only_where_it_applies() {
        let named = |text: &str| name_volume(text, Path::new("/my volume"));
        let once = named("`a` failed; run `cairn heal`, or `cairn backend recover a`.");
        assert_eq!(
            once,
            "`a` failed; run `cairn heal --volume '/my volume'`, or `cairn backend recover a \
             --volume '/my volume'`."
        );

        for text in [once.as_str(), "`cairn recover`", "`cairn mount --help`", "`cairn heal"] {
            assert_eq!(named(text), text);
        }
    }
}
