//! Completes a path argument that the shell left unexpanded, as in `'~/data'` or `--volume=~/v`.
//!
//! Unlike a path in a setting, an argument can be any file name: it need not be UTF-8, and may
//! start or end with a space or `~`. So only a first component that cannot be meant literally is
//! passed to the shared parser.

use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::path::parse_path;

/// Replaces a leading `~` with the home directory, and drops spaces before a leading `/` or `~`.
///
/// `~user/...` is refused rather than read as a directory named `~user`. A file whose name merely
/// starts with `~`, as a glob can produce, is left alone.
pub(crate) fn expand_home(path: PathBuf) -> Result<PathBuf> {
    let mut components = path.components();
    let Some(Component::Normal(first)) = components.next() else { return Ok(path) };
    let rest = components.as_path();
    let is_only_component = rest.as_os_str().is_empty();
    let first_exists = || Path::new(first).symlink_metadata().is_ok();

    // An existing file takes precedence over every reading except `~/...`.
    match first.as_bytes().trim_ascii_start() {
        // The first component is only whitespace, as in ` /srv/data`.
        b"" if !is_only_component && !first_exists() => Ok(Path::new("/").join(rest)),
        b"~" if is_only_component && first_exists() => Ok(path),
        b"~" => Ok(parse_path("~")?.components().chain(rest.components()).collect()),
        [b'~', ..] if !is_only_component && !first_exists() => Err(usage(format!(
            "the shell did not expand {}; remove the quotes or use the full path",
            first.display()
        ))),
        _ => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tilde_is_expanded_or_refused() {
        let expanded = |text: &str| expand_home(text.into());
        let home = parse_path("~").unwrap();
        assert_eq!(expanded("~"), Ok(home.clone()));
        assert_eq!(expanded(" ~/my data"), Ok(home.join("my data")));
        assert_eq!(expanded(" /srv/data"), Ok("/srv/data".into()));
        for unchanged in ["./~/a", "a/~", "~$report.docx", "/~", "-", " a/b ", " "] {
            assert_eq!(expanded(unchanged), Ok(unchanged.into()));
        }
        assert!(expanded("~bob/data").unwrap_err().to_string().contains("~bob"));
    }
}
