//! Selects the paths of a backup by patterns in the syntax of gitignore(5).
//!
//! Patterns are relative to the top of the backup. Users often write full paths instead, which
//! [`SourcePaths`] translates.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::input::encoding::decode_text;
use cairnfs_base::types::printable;
use cairnfs_metadata::Patterns;
use globset::{GlobBuilder, GlobSet, GlobSetBuilder};

use super::error::BackupError;

/// The file that marks a directory as a cache, and what it must start with (bford.info/cachedir).
pub(super) const CACHE_TAG: &[u8] = b"CACHEDIR.TAG";
pub const CACHE_SIGNATURE: &[u8] = b"Signature: 8a477f597d28d172789f06886806bc55";

/// The size limit of a file of patterns.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// The ways in which a pattern may begin with the home directory.
const HOME_PREFIXES: [&str; 3] = ["~/", "$HOME/", "${HOME}/"];

/// The full paths of a directory that is backed up, by which patterns may name its files.
pub struct SourcePaths(Vec<PathBuf>);

impl SourcePaths {
    /// Takes the directory as it was typed, and with its links resolved.
    pub fn of(source: Option<&Path>) -> Self {
        let spellings = |path: &Path| [std::path::absolute(path), path.canonicalize()];
        Self::exactly(source.into_iter().flat_map(spellings).flatten())
    }

    /// Takes `paths` as they are. No file is accessed, so the daemon can pass a path in its own
    /// mount.
    pub fn exactly(paths: impl IntoIterator<Item = PathBuf>) -> Self {
        let normalized = paths.into_iter().map(|path| path.components().collect::<PathBuf>());
        // The root directory is left out, because a full path below it is anchored already.
        Self(normalized.filter(|top| top.parent().is_some()).collect())
    }

    /// If `line` is a full path below the source, returns it as a pattern that is anchored at the
    /// top of the backup.
    pub fn anchor(&self, line: &str) -> Option<String> {
        let (negation, pattern) = match line.strip_prefix('!') {
            Some(pattern) => ("!", pattern),
            None => ("", line),
        };
        let home_relative = HOME_PREFIXES.iter().find_map(|prefix| pattern.strip_prefix(prefix));
        let full_path = match home_relative {
            Some(relative) => std::env::home_dir()?.join(relative).to_str()?.to_owned(),
            None => pattern.to_owned(),
        };

        for top in self.0.iter().filter_map(|top| top.to_str()) {
            // Without the slash, `/srv/database` would count as a path below `/srv/data`.
            if let Some(anchored) = full_path.strip_prefix(top)
                && anchored.starts_with('/')
            {
                return Some(format!("{negation}{anchored}"));
            }
        }
        None
    }

    /// Returns the patterns for the `lines` of a pattern file. A full path below the source yields
    /// two patterns: its anchored form, and the line as written, since a leading slash also stands
    /// for the top of the backup.
    pub fn patterns_of(&self, lines: Vec<String>) -> Vec<String> {
        let mut patterns = Vec::new();
        for line in lines {
            patterns.extend(self.anchor(&line));
            patterns.push(line);
        }
        patterns
    }

    /// Returns whether a line looks like a full path, but one that is outside the source.
    pub fn misses(&self, line: &str) -> bool {
        if self.0.is_empty() || self.anchor(line).is_some() {
            return false;
        }
        if HOME_PREFIXES.iter().any(|prefix| line.starts_with(prefix)) {
            return true;
        }

        // A leading slash may also mean the top of the backup. The line is taken for a full path
        // only if its first component exists in the root directory, but not in the source.
        let Some((first, _)) = line.strip_prefix('/').and_then(|rest| rest.split_once('/')) else {
            return false;
        };
        let has_first_component = |top: &Path| top.join(first).symlink_metadata().is_ok();
        has_first_component(Path::new("/")) && !self.0.iter().any(|top| has_first_component(top))
    }
}

/// Returns whether `text` means more as a pattern than as a path.
pub fn has_wildcard(text: &str) -> bool {
    text.contains(['*', '?', '['])
}

/// Returns the pattern that matches the path `text` alone.
pub fn literal_pattern(text: &str) -> String {
    let mut pattern = String::new();
    for (index, character) in text.char_indices() {
        let is_special = match character {
            '*' | '?' | '[' | ']' | '{' | '}' | '\\' => true,
            '#' | '!' => index == 0,
            ' ' => index + 1 == text.len(),
            _ => false,
        };
        if is_special {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern
}

/// Matches the names that contain a text, or that it matches as a pattern, in any case of ASCII.
pub struct NamePattern(GlobSet);

impl NamePattern {
    pub fn new(text: &str) -> Result<Self, BackupError> {
        let invalid =
            |error: globset::Error| BackupError::Usage(printable(&error.to_string()).into());
        let compile = |pattern: &str| {
            GlobBuilder::new(pattern).case_insensitive(true).backslash_escape(true).build()
        };

        let mut builder = GlobSetBuilder::new();
        builder.add(compile(&format!("*{}*", literal_pattern(text))).map_err(invalid)?);
        // A text such as `[draft` is not a valid pattern, but can be part of a name.
        if let Ok(glob) = compile(text) {
            builder.add(glob);
        }
        builder.build().map(Self).map_err(invalid)
    }

    pub fn matches(&self, name: &[u8]) -> bool {
        self.0.is_match(OsStr::from_bytes(name))
    }
}

/// Compiles patterns. Each line is one pattern, a comment or empty.
pub fn parse_patterns<'l>(
    lines: impl IntoIterator<Item = &'l str>,
) -> Result<Patterns, BackupError> {
    Patterns::parse(lines).map_err(|error| BackupError::Usage(error.to_string().into()))
}

/// Returns the lines of a file of patterns. Fails if one is in the syntax of another program.
pub fn read_pattern_file(path: &Path) -> Result<Vec<String>, BackupError> {
    let shown = printable(&path.to_string_lossy());
    let unreadable =
        |reason: String| BackupError::Usage(format!("cannot read {shown}: {reason}").into());

    let bytes = cairnfs_base::runtime::own_mount::read_file(path, MAX_FILE_BYTES)
        .map_err(|error| unreadable(error.to_string()))?;
    let text = decode_text(&bytes).map_err(|error| unreadable(error.into()))?;
    for (number, line) in (1..).zip(text.lines()) {
        Patterns::refuse_foreign(line).map_err(|error| {
            BackupError::Usage(format!("{shown}, line {number}: {error}").into())
        })?;
    }
    Ok(text.lines().map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_paths_are_anchored_at_the_top() {
        let home = std::env::home_dir().unwrap();
        let source = SourcePaths::exactly(["/srv/data/".into(), home.join("data")]);
        for line in ["/srv/data/a/*", "~/data/a/*", "$HOME/data/a/*", "${HOME}/data/a/*"] {
            assert_eq!(source.anchor(line).as_deref(), Some("/a/*"), "{line}");
        }
        assert_eq!(source.anchor("!/srv/data/a/").as_deref(), Some("!/a/"));

        for line in ["/srv/database/a", "/a", "a", "~/other/a", "# /srv/data/a"] {
            assert_eq!(source.anchor(line), None, "{line}");
        }
        assert!(source.misses("~/other/a") && source.misses("/usr/lib"));
        assert!(!source.misses("/build") && !source.misses("*.o"));
    }
}
