//! Decides which entries are left out of a backup.

use std::collections::HashSet;

use cairnfs_base::content::{Load, Node, inline_block, parse_node};
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Patterns, TreeView};

use crate::backup::error::Result;
use crate::backup::patterns::{CACHE_SIGNATURE, CACHE_TAG, literal_pattern, parse_patterns};

/// The exclusions of one backup.
pub(super) struct Exclusions {
    /// The patterns as they take effect, and as the manifest records them.
    pub lines: Vec<String>,
    pub patterns: Patterns,
    /// Whether the contents of cache directories are left out.
    excludes_caches: bool,
}

/// Returns whether `line`, read as a path from `top`, exists.
fn exists(view: &TreeView<'_>, top: Ino, line: &str) -> Result<bool> {
    let names = line.split('/').filter(|name| !matches!(*name, "" | ".")).map(Name::new);
    match names.collect::<Result<Vec<_>, _>>() {
        Ok(names) if !names.is_empty() => Ok(view.resolve(top, &names)?.is_some()),
        _ => Ok(false),
    }
}

/// Returns those of `wanted` that are the name of something below `top`.
fn existing_names<'w>(
    view: &TreeView<'_>,
    top: Ino,
    mut wanted: HashSet<&'w [u8]>,
) -> Result<HashSet<&'w [u8]>> {
    let mut found = HashSet::new();
    let mut pending = vec![(top, None)];
    while !wanted.is_empty()
        && let Some((directory, after)) = pending.pop()
    {
        let page = view.dentries_after(directory, after.as_ref())?;
        pending.extend(page.last().map(|(name, _)| (directory, Some(name.clone()))));
        for (name, entry) in page {
            found.extend(wanted.take(name.as_bytes()));
            if entry.kind == FileKind::Directory {
                pending.push((entry.ino, None));
            }
        }
    }
    Ok(found)
}

/// Returns the name that `line` may stand for at any depth, if that is worth a search of the tree.
/// A line with `*` or `?` is hardly ever a name, and most backups have such lines.
fn bare_name(line: &str) -> Option<&[u8]> {
    let name = line.strip_suffix('/').unwrap_or(line);
    (name.contains(['[', '{', '\\']) && !name.contains(['/', '*', '?'])).then_some(name.as_bytes())
}

impl Exclusions {
    /// Compiles `lines` for the tree at `top`. A line that names something there stands for exactly
    /// that, whatever characters it has.
    pub fn new(view: &TreeView<'_>, top: Ino, lines: &[String], caches: bool) -> Result<Self> {
        let bare_names = lines.iter().filter_map(|line| bare_name(line)).collect();
        let existing_names = existing_names(view, top, bare_names)?;

        let mut effective = Vec::new();
        for line in lines {
            let literal = literal_pattern(line);
            let is_literal = literal != *line
                && (bare_name(line).is_some_and(|name| existing_names.contains(name))
                    || exists(view, top, line)?);
            if is_literal {
                effective.push(literal);
            } else if Patterns::is_pattern(line) {
                effective.push(line.clone());
            }
        }

        let patterns = parse_patterns(effective.iter().map(String::as_str))?;
        Ok(Self { lines: effective, patterns, excludes_caches: caches })
    }

    /// Returns whether `directory` is a cache to exclude, of which only the `CACHEDIR.TAG` is
    /// backed up. A directory whose tag is unreadable does not count as a cache.
    pub fn is_cache(
        &self,
        view: &TreeView<'_>,
        directory: Ino,
        load: &mut Load<'_>,
    ) -> Result<bool> {
        if !self.excludes_caches {
            return Ok(false);
        }

        let Ok(name) = Name::new(CACHE_TAG) else { return Ok(false) };
        let Some(ino) = view.resolve(directory, &[name])? else { return Ok(false) };
        let tag = view.inode(ino)?;
        if tag.kind != FileKind::File {
            return Ok(false);
        }
        let Some(root) = tag.content else { return Ok(false) };

        let loaded = match inline_block(&root) {
            Some(data) => Ok(data),
            None => load(&root),
        };
        match loaded.and_then(|data| parse_node(&root, &data)) {
            Ok(Node::Raw(data) | Node::File { data, .. }) => Ok(data.starts_with(CACHE_SIGNATURE)),
            _ => Ok(false),
        }
    }
}

/// Fails if `lines` are not valid patterns for the tree at `top`.
pub fn check_excludes(view: &TreeView<'_>, top: Ino, lines: &[String]) -> Result<()> {
    // The tree is searched only for a line that is valid as a name alone.
    if Patterns::parse(lines.iter().map(String::as_str)).is_ok() {
        return Ok(());
    }
    Exclusions::new(view, top, lines, false).map(drop)
}
