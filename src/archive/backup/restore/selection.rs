//! Resolves `--include` to the paths that a restore covers.
//!
//! Each argument is a path from the top of the backup, and may contain wildcards. The backup's
//! directories are searched once for the entries that match. The resulting [`Selection`] covers
//! those entries, everything below them, and the directories that lead to them.

use std::collections::BTreeSet;

use cairnfs_base::types::FileKind;

use crate::backup::error::{BackupError, catch_damage};
use crate::backup::manifest::{Entry, join};
use crate::backup::patterns::Patterns;
use crate::backup::reader::Reader;

/// The subtrees to restore, given by their top paths. An empty set selects the whole backup.
pub(super) struct Selection {
    paths: BTreeSet<Vec<u8>>,
}

/// The result of resolving `--include` against a backup.
pub(super) struct Resolved<'i> {
    pub selection: Selection,
    /// The first path that names nothing in the backup.
    pub unmatched: Option<&'i [u8]>,
}

/// A path that `--include` names.
struct IncludeRequest<'i> {
    path: &'i [u8],
    /// Set if the path has a wildcard. It then also selects whatever it matches.
    pattern: Option<Patterns>,
    /// The backup has a matching entry, or a damaged directory that may contain one.
    is_matched: bool,
}

impl<'i> IncludeRequest<'i> {
    fn new(path: &'i [u8]) -> Self {
        let text = std::str::from_utf8(path).ok().filter(|text| text.contains(['*', '?', '[']));
        // A name such as `[draft` is not a valid pattern, but is still a valid path.
        let pattern = text.and_then(|text| Patterns::parse([text]).ok());
        Self { path, pattern, is_matched: false }
    }

    fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        self.path == path
            || self.pattern.as_ref().is_some_and(|pattern| pattern.matches(path, is_directory))
    }

    /// Returns whether `directory` has to be searched. A pattern may match in any directory.
    fn may_match_below(&self, directory: &[u8]) -> bool {
        self.pattern.is_some() || is_below(self.path, directory)
    }
}

fn is_below(path: &[u8], directory: &[u8]) -> bool {
    path.strip_prefix(directory).is_some_and(|rest| rest.starts_with(b"/"))
}

impl Selection {
    /// Finds the paths that `include` names, and enters only the directories that may contain one.
    pub fn resolve<'i>(
        reader: &mut Reader<'_>,
        root: &Entry,
        include: &'i [Vec<u8>],
    ) -> Result<Resolved<'i>, BackupError> {
        let mut requests: Vec<IncludeRequest<'i>> = include
            .iter()
            .filter(|path| !path.is_empty())
            .map(|path| IncludeRequest::new(path))
            .collect();

        let mut paths = BTreeSet::new();
        let mut stack = Vec::new();
        if !requests.is_empty() {
            stack.push((Vec::new(), root.clone()));
        }
        while let Some((directory, entry)) = stack.pop() {
            let search_result = reader.listing(&entry).and_then(|mut listing| {
                while let Some((name, entry)) = listing.next_entry()? {
                    let path = join(&directory, name.as_bytes());
                    let is_directory = entry.kind == FileKind::Directory;
                    for request in &mut requests {
                        if request.matches(&path, is_directory) {
                            request.is_matched = true;
                            paths.insert(path.clone());
                        }
                    }

                    if is_directory && requests.iter().any(|request| request.may_match_below(&path))
                    {
                        stack.push((path, entry));
                    }
                }

                Ok(())
            });

            // A damaged directory may contain selected paths, so the restore must report it.
            if catch_damage(search_result)?.is_err() {
                for request in &mut requests {
                    if directory.is_empty() || request.may_match_below(&directory) {
                        request.is_matched = true;
                        paths.insert(join(&directory, b""));
                        paths.insert(request.path.to_vec());
                    }
                }
            }
        }

        // An empty path names the top directory, which selects the whole backup.
        if include.iter().any(Vec::is_empty) {
            paths.clear();
        }
        let unmatched =
            requests.iter().find(|request| !request.is_matched).map(|request| request.path);
        Ok(Resolved { selection: Self { paths }, unmatched })
    }

    /// Returns whether an entry is selected, or is a directory above one that is.
    pub fn covers(&self, path: &[u8], is_directory: bool) -> bool {
        self.paths.is_empty()
            || self.contains_path_or_ancestor(path)
            || (is_directory && self.contains_descendant(path))
    }

    fn contains_path_or_ancestor(&self, path: &[u8]) -> bool {
        let ancestor_ends =
            path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(index, _)| index);
        ancestor_ends.chain([path.len()]).any(|end| self.paths.contains(&path[..end]))
    }

    fn contains_descendant(&self, directory: &[u8]) -> bool {
        // In sorted order, the paths below a directory start right at `DIRECTORY/`.
        let first_candidate = self.paths.range(join(directory, b"")..).next();
        first_candidate.is_some_and(|path| is_below(path, directory))
    }
}
