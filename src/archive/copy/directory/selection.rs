//! Resolves the paths that the user has asked for to the subtrees that a copy covers.
//!
//! Each request is a path from the top of the source. If the source has no such path, it may be a
//! pattern. The resulting [`Selection`] covers the entries that match, everything below them, and
//! the directories that lead to them.

use std::collections::BTreeSet;

use cairnfs_base::types::printable_path;
use cairnfs_metadata::Patterns;

use super::destination::is_within;
use crate::backup::error::Result;
use crate::backup::manifest::join;
use crate::backup::patterns::has_wildcard;
use crate::copy::source::{Source, Step};

/// The subtrees to copy. The default is the whole source.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    /// The top paths of the subtrees, or `None` for everything.
    paths: Option<BTreeSet<Vec<u8>>>,
    /// The requests that were taken as patterns. They also select newer names.
    patterns: Vec<Patterns>,
}

/// How a request is read that is not a path of the source.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Wildcards {
    Expanded,
    Ignored,
}

/// The result of resolving requests against a source.
pub struct Resolved<'r> {
    pub selection: Selection,
    /// The requests that name nothing in the source.
    pub unmatched: Vec<&'r [u8]>,
}

/// A path that the user has asked for.
struct Request<'r> {
    path: &'r [u8],
    /// Set once the path is known not to exist, if it has a wildcard.
    pattern: Option<Patterns>,
    /// The source has a matching entry, or a damaged directory that may contain one.
    is_matched: bool,
}

impl Request<'_> {
    /// A path may also be requested as a listing prints it.
    fn matches(&self, path: &[u8], is_directory: bool) -> bool {
        match &self.pattern {
            Some(pattern) => pattern.matches(path, is_directory),
            None => self.path == path || self.path == printable_path(path).as_bytes(),
        }
    }

    /// Returns whether `directory` has to be searched. A pattern may match in any directory.
    fn may_match_below(&self, directory: &[u8]) -> bool {
        self.pattern.is_some()
            || is_within(self.path, directory)
            || is_within(self.path, printable_path(directory).as_bytes())
    }
}

/// Adds the paths that `requests` match to `paths`. Enters only the directories that may have one.
fn search(
    source: &dyn Source,
    requests: &mut [&mut Request<'_>],
    paths: &mut BTreeSet<Vec<u8>>,
) -> Result<()> {
    if requests.is_empty() {
        return Ok(());
    }

    source.walk(&mut |step| match step {
        Step::Entry { path, node, .. } => {
            let path = path.to_bytes();
            for request in requests.iter_mut() {
                if !path.is_empty() && request.matches(&path, node.is_directory()) {
                    request.is_matched = true;
                    paths.insert(path.clone());
                }
            }
            Ok(requests.iter().any(|request| request.may_match_below(&path)).then_some(0))
        }
        // What is lost may contain selected paths, so the copy must reach it, and report it.
        Step::Lost { path, .. } => {
            let path = path.to_bytes();
            for request in requests.iter_mut().filter(|request| request.may_match_below(&path)) {
                request.is_matched = true;
                paths.insert(join(&path, b""));
                paths.insert(request.path.to_vec());
            }
            Ok(None)
        }
        Step::Filled { .. } | Step::Block(_) => Ok(None),
    })
}

impl Selection {
    /// Finds what `requested` names in `source`. An empty path names the top, as does no path.
    pub fn resolve<'r>(
        source: &dyn Source,
        requested: &'r [Vec<u8>],
        wildcards: Wildcards,
    ) -> Result<Resolved<'r>> {
        let mut requests: Vec<Request<'r>> = (requested.iter().filter(|path| !path.is_empty()))
            .map(|path| Request { path, pattern: None, is_matched: false })
            .collect();
        let mut paths = BTreeSet::new();
        search(source, &mut requests.iter_mut().collect::<Vec<_>>(), &mut paths)?;

        let mut with_patterns = Vec::new();
        for request in requests.iter_mut().filter(|request| !request.is_matched) {
            let text = str::from_utf8(request.path).ok().filter(|text| has_wildcard(text));
            // A name such as `[draft` is not a valid pattern.
            request.pattern = text.and_then(|text| Patterns::parse([text]).ok());
            if request.pattern.is_some() && wildcards == Wildcards::Expanded {
                with_patterns.push(request);
            }
        }
        search(source, &mut with_patterns, &mut paths)?;
        let patterns = with_patterns.iter().filter_map(|request| request.pattern.clone()).collect();

        let selects_all = requested.is_empty() || requested.iter().any(Vec::is_empty);
        let selection = Self { paths: (!selects_all).then_some(paths), patterns };
        let unmatched = requests.iter().filter(|request| !request.is_matched);
        Ok(Resolved { selection, unmatched: unmatched.map(|request| request.path).collect() })
    }

    pub(super) fn is_everything(&self) -> bool {
        self.paths.is_none()
    }

    /// Returns whether a path is selected, or is below one that is.
    pub(super) fn contains(&self, path: &[u8], is_directory: bool) -> bool {
        let Some(paths) = &self.paths else { return true };
        let ancestor_ends =
            path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(index, _)| index);
        ancestor_ends.chain([path.len()]).any(|end| paths.contains(&path[..end]))
            || self.patterns.iter().any(|pattern| pattern.matches(path, is_directory))
    }

    /// Like [`Self::contains`], and also true of a directory above a selected path.
    pub(super) fn covers(&self, path: &[u8], is_directory: bool) -> bool {
        // In sorted order, the paths below a directory start right at `DIRECTORY/`.
        let has_descendant = |paths: &BTreeSet<Vec<u8>>| {
            let first_candidate = paths.range(join(path, b"")..).next();
            first_candidate.is_some_and(|candidate| is_within(candidate, path))
        };
        self.contains(path, is_directory)
            || (is_directory && self.paths.as_ref().is_some_and(has_descendant))
    }
}
