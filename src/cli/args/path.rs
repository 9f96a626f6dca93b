//! Expands a leading `~` that the shell left in a path, as in `'~/data'` or `--volume=~/volume`.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Replaces a leading `~` with `$HOME`.
///
/// `~user/...` is refused rather than read as a directory named `~user`. A file whose name merely
/// starts with `~`, as a glob can produce, is left alone.
pub(crate) fn expand_home(path: PathBuf) -> Result<PathBuf, String> {
    let home = std::env::var_os("HOME").filter(|home| !home.is_empty());
    expand(path, home.as_deref().map(Path::new))
}

fn expand(path: PathBuf, home: Option<&Path>) -> Result<PathBuf, String> {
    let mut components = path.components();
    let Some(first) = components.next().map(std::path::Component::as_os_str) else {
        return Ok(path);
    };
    let rest = components.as_path();
    let is_bare = rest.as_os_str().is_empty();
    let exists = || Path::new(first).symlink_metadata().is_ok();
    match first.as_bytes() {
        b"~" if is_bare && exists() => Ok(path),
        b"~" => match home {
            Some(home) => Ok(home.components().chain(rest.components()).collect()),
            None => Err("cannot expand ~ because HOME is not set; use the full path".into()),
        },
        [b'~', ..] if !is_bare && !exists() => Err(format!(
            "the shell did not expand {}; remove the quotes or use the full path",
            first.display()
        )),
        _ => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tilde_is_expanded_or_refused() {
        let expanded = |text: &str| expand(text.into(), Some(Path::new("/home/ann")));
        assert_eq!(expanded("~"), Ok("/home/ann".into()));
        assert_eq!(expanded("~/my data"), Ok("/home/ann/my data".into()));
        for unchanged in ["./~/a", "a/~", "~$report.docx", "/~", "-"] {
            assert_eq!(expanded(unchanged), Ok(unchanged.into()));
        }
        assert!(expanded("~bob/data").unwrap_err().contains("~bob"));
        assert!(expand("~/data".into(), None).unwrap_err().contains("HOME"));
    }
}
