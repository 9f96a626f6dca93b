//! Finds the folders that a program can build again, and proposes to ignore them.

use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::patterns::{CACHE_SIGNATURE, literal_pattern};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{ByteSize, counted, printable};
use cairnfs_metadata::{FileTally, Patterns};

use crate::cli::output::{ask, print_stderr};

/// The names of directories that are rebuildable wherever they are.
const REBUILDABLE_NAMES: [&str; 2] = ["node_modules", "__pycache__"];
/// Maximum number of proposed rules. The largest come first.
const MAX_PROPOSALS: usize = 20;

/// A pattern, and the files below the directories that it matches.
struct Proposal {
    pattern: String,
    tally: FileTally,
}

/// Returns the pattern for the directory `path`, which is `relative` to the adopted folder, if it is
/// rebuildable.
fn pattern_for(path: &Path, relative: &Path) -> Option<String> {
    let name = relative.file_name()?.to_str()?;
    if REBUILDABLE_NAMES.contains(&name) {
        return Some(format!("{name}/"));
    }

    let is_cache = || {
        let tag = path.join("CACHEDIR.TAG");
        let mut start = [0; CACHE_SIGNATURE.len()];
        tag.is_file()
            && fs::File::open(tag).and_then(|mut file| file.read_exact(&mut start)).is_ok()
            && start == CACHE_SIGNATURE
    };
    let relative = relative.to_str().filter(|text| !text.contains(char::is_control))?;
    (path.join("pyvenv.cfg").is_file() || is_cache())
        .then(|| literal_pattern(&format!("/{relative}/")))
}

/// Searches `folder`, apart from what `ignored` matches. What cannot be read is not proposed; the
/// adoption itself reports it.
fn find_proposals(folder: &Path, ignored: &Patterns) -> Vec<Proposal> {
    let mut proposals: Vec<Proposal> = Vec::new();
    // Each directory comes with the index of the proposal that covers it, if any.
    let mut pending = vec![(PathBuf::new(), None)];
    while let Some((directory, covering)) = pending.pop() {
        for entry in fs::read_dir(folder.join(&directory)).into_iter().flatten().flatten() {
            let Ok(kind) = entry.file_type() else { continue };
            let relative = directory.join(entry.file_name());
            if ignored.matches(relative.as_os_str().as_encoded_bytes(), kind.is_dir()) {
                continue;
            }

            if kind.is_dir() {
                let own = || Some(index_of(&mut proposals, pattern_for(&entry.path(), &relative)?));
                let covering = covering.or_else(own);
                pending.push((relative, covering));
            } else if let Some(index) = covering.filter(|_| kind.is_file()) {
                let Proposal { tally, .. } = &mut proposals[index];
                tally.files += 1;
                tally.bytes += entry.metadata().map_or(0, |metadata| metadata.len());
            }
        }
    }

    proposals.sort_by_key(|proposal| std::cmp::Reverse(proposal.tally.bytes));
    proposals.truncate(MAX_PROPOSALS);
    proposals
}

/// Returns the index of the proposal of `pattern`, which is added if it is new.
fn index_of(proposals: &mut Vec<Proposal>, pattern: String) -> usize {
    proposals.iter().position(|proposal| proposal.pattern == pattern).unwrap_or_else(|| {
        proposals.push(Proposal { pattern, tally: FileTally::default() });
        proposals.len() - 1
    })
}

/// Asks whether to ignore the rebuildable directories in `folder` that the patterns `given` leave.
/// Returns their patterns if so.
pub(super) fn propose_patterns(folder: &Path, given: &[String]) -> Result<Vec<String>> {
    let given = Patterns::parse(given.iter().map(String::as_str)).map_err(failed)?;
    let proposals = find_proposals(folder, &given);
    if proposals.is_empty() {
        return Ok(Vec::new());
    }

    print_stderr("Programs can build these folders again:");
    for Proposal { pattern, tally } in &proposals {
        let files = counted(tally.files, "file", "files");
        print_stderr(format_args!(
            "  {}  ({files}, {})",
            printable(pattern),
            ByteSize(tally.bytes)
        ));
    }
    let is_accepted = ask("Ignore them? They then have no copies and no history.")?;
    Ok(proposals.into_iter().filter(|_| is_accepted).map(|proposal| proposal.pattern).collect())
}
