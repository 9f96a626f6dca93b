//! Reads secrets from their configured sources.
//!
//! In place of a key or password, the configuration names a [`SecretSource`]: an environment
//! variable, a private file or a command. Errors name the source, and never its content.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{ChildStdout, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};

use super::key_file;
use super::worker::Worker;
use crate::types::Secret;
use crate::types::error::{Result, usage};
use crate::types::input::encoding::decode_text;

/// Maximum length of a secret, in bytes.
const MAX_SECRET_BYTES: u64 = 64 << 10;
/// Timeout for a command that prints a secret.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

const PERMISSION_BITS: u32 = 0o777;
const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// A reference to a secret. It never contains the secret itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    /// `env:NAME`: an environment variable.
    Variable(String),
    /// `file:PATH`: a file owned by the current user or root, and accessible only to its owner.
    File(PathBuf),
    /// `command:TEXT`: the output of a command run with `sh -c`.
    Command(String),
}

impl SecretSource {
    /// Parses `env:NAME`, `file:PATH` or `command:TEXT`. Returns `None` for anything else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (kind, rest) = text.split_once(':').filter(|(_, rest)| !rest.is_empty())?;
        match kind {
            "env" => Some(Self::Variable(rest.to_owned())),
            "file" => Some(Self::File(rest.into())),
            "command" => Some(Self::Command(rest.to_owned())),
            _ => None,
        }
    }

    /// Reads the secret, which may be UTF-8, or UTF-16 with a byte order mark, and trims trailing
    /// whitespace. May block.
    ///
    /// # Errors
    /// Returns a message with the cause and the remedy. It never includes the secret.
    pub fn read(&self) -> Result<Secret, String> {
        let text = match self {
            Self::Variable(name) => std::env::var(name).map_err(|_| {
                format!("the environment variable {name} is not set for the daemon")
            })?,
            Self::File(path) => read_from_file(path)?,
            Self::Command(text) => read_from_command(text)?,
        };
        let text = text.trim_end();
        if text.is_empty() {
            return Err(format!("{self} is empty"));
        }
        Ok(Secret::new(text.to_owned()))
    }

    /// Reads named secrets from `NAME=VALUE` lines, converting names to lower case. May block.
    ///
    /// If the text has `[sections]`, only `section` is returned. `#` and `;` start comments,
    /// values may be quoted, and a line may be a shell assignment such as `export NAME=VALUE;`.
    ///
    /// # Errors
    /// Same as [`Self::read`]. Also fails on a malformed line or a missing section.
    pub fn read_named(&self, section: &str) -> Result<BTreeMap<String, Secret>, String> {
        let text = self.read()?;
        // A key file error is worded to follow the name of its source, and has its own separator.
        key_file::named(text.expose(), section).map_err(|error| format!("{self}{error}"))
    }

    /// Reads a single token or `basic:USER:PASSWORD`. Quotes, comments, a variable name and a
    /// leading role (`read`, `write` or `admin`) are stripped. May block.
    pub fn read_token(&self) -> Result<Secret> {
        let text = self.read().map_err(usage)?;
        key_file::token(text.expose()).map_err(|error| usage(format!("{self}{error}")))
    }
}

/// Returns whether a setting's name suggests a secret, whose value must not be displayed.
#[must_use]
pub fn is_secret_name(key: &str) -> bool {
    const WORDS: [&str; 7] =
        ["secret", "token", "password", "passwd", "access_key", "signature", "credential"];
    let key = key.to_ascii_lowercase().replace('-', "_");
    matches!(key.as_str(), "key" | "user" | "username" | "pass" | "auth")
        || key.ends_with("_auth")
        || WORDS.iter().any(|word| key.contains(word))
}

impl fmt::Display for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Variable(name) => write!(f, "env:{name}"),
            Self::File(path) => write!(f, "file:{}", path.display()),
            Self::Command(text) => write!(f, "command:{text}"),
        }
    }
}

fn read_from_file(path: &Path) -> Result<String> {
    let shown = path.display();
    let fail = |error: io::Error| usage(format!("{shown}: {error}"));
    let file = std::fs::File::open(path).map_err(fail)?;
    let metadata = file.metadata().map_err(fail)?;
    if !metadata.is_file() {
        return Err(usage(format!("{shown} is not a file")));
    }

    let mode = metadata.permissions().mode() & PERMISSION_BITS;
    if mode & GROUP_AND_OTHER_BITS != 0 {
        return Err(usage(format!(
            "{shown} has mode {mode:03o}: others can read it; chmod 600 {shown}"
        )));
    }

    let owner = metadata.uid();
    if owner != 0 && owner != rustix::process::geteuid().as_raw() {
        return Err(usage(format!(
            "{shown} is owned by user {owner}, who can modify it; change its \
             owner with chown"
        )));
    }

    if metadata.len() > MAX_SECRET_BYTES {
        return Err(usage(format!("{shown} is too large for a key file")));
    }

    let mut bytes = Vec::new();
    file.take(MAX_SECRET_BYTES).read_to_end(&mut bytes).map_err(fail)?;
    decode_text(&bytes).map_err(|cause| usage(format!("{shown}: {cause}")))
}

/// Reads a command's output on another thread, so that the caller can wait for it with a timeout.
/// One byte beyond the limit is read, which reveals output that is too long.
fn read_in_background(output: Option<ChildStdout>) -> io::Result<Receiver<io::Result<Vec<u8>>>> {
    let (sender, receiver) = channel();
    Worker::new("cairn-secret").run(move || {
        let mut bytes = Vec::new();
        let read =
            output.map_or(Ok(0), |pipe| pipe.take(MAX_SECRET_BYTES + 1).read_to_end(&mut bytes));
        // The receiver is gone only after a timeout, which killed the command.
        sender.send(read.map(|_| bytes)).unwrap_or_default();
    })?;
    Ok(receiver)
}

fn read_from_command(text: &str) -> Result<String> {
    let fail = |error: io::Error| usage(format!("cannot run `{text}`: {error}"));
    let mut command = Command::new("/bin/sh");
    command.args(["-c", text]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());

    // Use a new process group, so that its children can be killed with it.
    let mut child = command.process_group(0).spawn().map_err(fail)?;
    let group = Pid::from_child(&child);
    let receiver = read_in_background(child.stdout.take()).map_err(fail)?;

    let received = receiver.recv_timeout(COMMAND_TIMEOUT);
    let is_complete = matches!(&received, Ok(Ok(bytes)) if bytes.len() as u64 <= MAX_SECRET_BYTES);
    if !is_complete && let Err(error) = kill_process_group(group, Signal::KILL) {
        tracing::debug!(%error, "cannot kill the secret command; it has already exited");
    }

    let status = child.wait().map_err(fail)?;
    let Ok(output) = received else {
        return Err(usage(format!(
            "`{text}` printed nothing within {COMMAND_TIMEOUT:?}; check whether it \
             prompts for input"
        )));
    };
    let bytes = output.map_err(fail)?;
    if bytes.len() as u64 > MAX_SECRET_BYTES {
        return Err(usage(format!("`{text}` printed too much for a key")));
    }
    if !status.success() {
        return Err(usage(format!("`{text}` failed ({status}): run it by hand to see why")));
    }
    decode_text(&bytes).map_err(|cause| usage(format!("the output of `{text}`: {cause}")))
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;

    use super::*;

    fn read(text: &str) -> Result<String, String> {
        Ok(SecretSource::parse(text).unwrap().read()?.expose().to_owned())
    }

    #[test]
    fn secret_is_read_from_env_file_or_command() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        std::fs::write(&path, "hidden\n").unwrap();
        let file = format!("file:{}", path.display());
        std::fs::set_permissions(&path, Permissions::from_mode(0o640)).unwrap();
        let message = read(&file).unwrap_err();
        assert!(message.contains("chmod 600") && !message.contains("hidden"), "{message}");
        std::fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        assert_eq!(read(&file).unwrap(), "hidden");
        assert_eq!(read(&format!("command:cat {}", path.display())).unwrap(), "hidden");

        let message = read("command:echo hidden; exit 3").unwrap_err();
        assert!(message.contains("by hand") && !message.contains(" hidden\n"), "{message}");
        assert!(read("command:true").unwrap_err().contains("is empty"));
        assert!(read("command:cat /dev/zero").unwrap_err().contains("too much"));
        assert!(read("env:CAIRN_TEST_NOT_SET").unwrap_err().contains("CAIRN_TEST_NOT_SET"));
        assert!(read("file:/nonexistent/token").unwrap_err().contains("/nonexistent/token"));

        for other in ["hidden", "bearer:hidden", "env:", "file:", ""] {
            assert!(SecretSource::parse(other).is_none(), "{other}");
        }
        assert_eq!(SecretSource::parse(&file).unwrap().to_string(), file);
    }

    fn file(text: &str, mode: u32) -> (tempfile::TempDir, SecretSource) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
        (dir, SecretSource::File(path))
    }

    #[test]
    fn secrets_are_read_from_lines_or_from_a_section() {
        let plain = "# mine\nexport AWS_ACCESS_KEY_ID=one\nAWS_SECRET_ACCESS_KEY = \"t=wo\"\n";
        let (_dir, keys) = file(plain, 0o600);
        let found = keys.read_named("default").unwrap();
        assert_eq!(found["aws_access_key_id"].expose(), "one");
        assert_eq!(found["aws_secret_access_key"].expose(), "t=wo");

        let sections = "[default]\naws_access_key_id = a\n[other]\naws_access_key_id = b\n";
        let (_dir, keys) = file(sections, 0o400);
        assert_eq!(keys.read_named("default").unwrap()["aws_access_key_id"].expose(), "a");
        assert_eq!(keys.read_named("other").unwrap()["aws_access_key_id"].expose(), "b");
        assert!(keys.read_named("third").unwrap_err().contains("no section [third]"));

        let program = SecretSource::parse("command:echo a=b").unwrap();
        assert_eq!(program.read_named("default").unwrap()["a"].expose(), "b");
    }

    #[test]
    fn key_files_are_read_in_every_encoding() {
        let text = "\u{feff}# keys\r\nexport API_KEY=one; # mine\r\n";
        let (dir, keys) = file(text, 0o600);
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [text.as_bytes(), &utf16] {
            std::fs::write(dir.path().join("keys"), bytes).unwrap();
            assert_eq!(keys.read_named("default").unwrap()["api_key"].expose(), "one");
            assert_eq!(keys.read_token().unwrap().expose(), "one");
        }

        let path = dir.path().join("keys");
        std::fs::write(&path, &utf16[2..]).unwrap();
        for source in [keys, SecretSource::Command(format!("cat {}", path.display()))] {
            let error = source.read().unwrap_err();
            assert!(error.contains("UTF-16 without a byte order mark"), "{error}");
        }
    }

    #[test]
    fn bad_secret_file_is_rejected_without_leaking() {
        for mode in [0o644, 0o640, 0o604, 0o660] {
            let (_dir, keys) = file("AWS_SECRET_ACCESS_KEY=hidden", mode);
            let error = keys.read_named("default").unwrap_err();
            assert!(error.contains("chmod 600") && !error.contains("hidden"), "{error}");
        }

        let (dir, keys) = file("hidden", 0o600);
        let error = keys.read_named("default").unwrap_err();
        assert!(error.contains("line 1: write NAME=VALUE") && !error.contains("hidden"), "{error}");
        assert_eq!(keys.read().unwrap().expose(), "hidden");

        let folder = SecretSource::File(dir.path().into());
        assert!(folder.read().unwrap_err().contains("not a file"));
        let none = SecretSource::File(dir.path().join("none"));
        assert!(none.read().unwrap_err().contains("none: "));
    }

    #[test]
    fn only_secret_names_are_recognized() {
        for name in ["secret", "SECRET_KEY", "access-key-id", "session_token", "X-Amz-Signature"] {
            assert!(is_secret_name(name), "{name}");
        }
        for name in ["profile", "sse_key", "endpoint", "id", "domain", "priority"] {
            assert!(!is_secret_name(name), "{name}");
        }
    }
}
