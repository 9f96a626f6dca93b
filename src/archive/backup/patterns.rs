//! Selects paths by patterns in the syntax of gitignore(5).

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::error::BackupError;
use crate::types::printable;

/// The file that marks a directory as a cache, and what it must start with (bford.info/cachedir).
pub(super) const CACHE_TAG: &[u8] = b"CACHEDIR.TAG";
pub(super) const CACHE_SIGNATURE: &[u8] = b"Signature: 8a477f597d28d172789f06886806bc55";

pub(crate) struct Patterns(Gitignore);

impl Patterns {
    /// Each line is one pattern, a comment or empty.
    pub fn parse<'l>(lines: impl IntoIterator<Item = &'l str>) -> Result<Self, BackupError> {
        let invalid = |error: ignore::Error| BackupError::Usage(printable(&error.to_string()));
        let mut builder = GitignoreBuilder::new(".");
        for line in lines {
            // For git, `./name` matches nothing.
            let line = line.strip_prefix('.').filter(|rest| rest.starts_with('/')).unwrap_or(line);
            builder.add_line(None, line).map_err(invalid)?;
        }
        builder.build().map(Self).map_err(invalid)
    }

    /// Returns the lines of a file of patterns.
    pub fn read_file(path: &Path) -> Result<Vec<String>, BackupError> {
        let text = std::fs::read_to_string(path).map_err(|error| {
            BackupError::Usage(format!(
                "cannot read {}: {error}",
                printable(&path.to_string_lossy())
            ))
        })?;
        Ok(text.trim_start_matches('\u{feff}').lines().map(str::to_owned).collect())
    }

    /// Returns whether a path, relative to the top of a backup, matches by itself.
    pub fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        self.0.matched(OsStr::from_bytes(path), is_directory).is_ignore()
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
}
