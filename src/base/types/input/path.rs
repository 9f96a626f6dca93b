//! Parses paths that no shell has expanded: quoted arguments, form fields and settings.

use std::path::{Path, PathBuf};

use crate::types::error::{Result, usage};

/// Trims surrounding whitespace and expands a leading `~` to the home directory. A relative path
/// stays relative.
pub fn parse_path(text: &str) -> Result<PathBuf> {
    parse_path_from(text, std::env::home_dir().as_deref())
}

/// Like [`parse_path`], with `home` as the home directory.
pub(super) fn parse_path_from(text: &str, home: Option<&Path>) -> Result<PathBuf> {
    let text = text.trim();
    if text.is_empty() {
        return Err(usage("the path is empty"));
    }

    let Some(rest) = text.strip_prefix('~') else { return Ok(text.into()) };
    if !rest.is_empty() && !rest.starts_with('/') {
        return Err(usage(format!(
            "`{text}`: ~USER is not expanded; write the full path, or ./{text} for a name that \
             starts with ~"
        )));
    }

    let home = home.filter(|home| home.is_absolute()).ok_or_else(|| {
        usage(format!("`{text}`: the home directory is unknown; write the full path"))
    })?;
    Ok(match rest.trim_start_matches('/') {
        "" => home.to_owned(),
        rest => home.join(rest),
    })
}
