//! The rules that keep a restore over existing files from mixing two moments.
//!
//! - A *newer name* exists now, and the saved state proves that it did not then. A restore that
//!   replaces files needs to be told whether to keep or to delete the newer names.
//! - The *sidecars* of a `SQLite` database are its log, its journal and its shared memory. `SQLite`
//!   applies whichever it finds, so they are restored or removed with their database.
//! - A file that a program has open for writing is neither replaced nor deleted, because the
//!   program would go on writing to a file without a name.

use std::fmt::Write as _;

use cairnfs_base::content::{self, inline_block, parse_node};
use cairnfs_base::types::error::{Error, busy, usage};
use cairnfs_base::types::{Name, counted, grouped};
use serde::{Deserialize, Serialize};

use super::node::Node;
use super::source::FileData;
use crate::backup::error::{Result, catch_damage};
use crate::backup::manifest::Problems;

/// What a sidecar's name adds to that of its database.
pub const SIDECAR_SUFFIXES: [&[u8]; 3] = [b"-journal", b"-shm", b"-wal"];
/// Tells the user why a sidecar is gone.
pub const STALE_SIDECAR: &str = "deleted, because the restored database did not have it";
/// Tells the user why a database whose own data can be read was not restored.
pub const LOG_IS_LOST: &str =
    "the saved log of a database is unreadable, so the database stays as it is";
/// The first bytes of every `SQLite` database.
const DATABASE_HEADER: &[u8] = b"SQLite format 3\0";
/// Bounds the descent to the first leaf of a file.
const MAX_DEPTH: usize = 64;
/// The number of paths that a refusal lists.
const LISTED_PATHS: usize = 20;

/// The start of every refusal.
const REFUSAL: &str = "nothing was restored: ";
const HOW_TO_CHOOSE: &str = "pass --delete to remove the newer names and get exactly that moment, \
                             or --keep-newer to keep them";

/// What a restore does with newer names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NewerNames {
    /// They are kept if no file is replaced. Otherwise the restore is refused.
    #[default]
    Undecided,
    Keep,
    Delete,
}

impl NewerNames {
    /// Returns the choice that the options `--delete` and `--keep-newer` make.
    pub fn of_options(delete: bool, keep_newer: bool) -> Result<Self, Error> {
        match (delete, keep_newer) {
            (true, true) => Err(usage("newer names can be either deleted or kept, not both")),
            (true, false) => Ok(Self::Delete),
            (false, true) => Ok(Self::Keep),
            (false, false) => Ok(Self::Undecided),
        }
    }
}

/// Returns one indented line for each of the first of `problems`.
fn list(problems: &Problems) -> String {
    let mut text = String::new();
    for problem in problems.first.iter().take(LISTED_PATHS) {
        let separator = if problem.reason.is_empty() { "" } else { ": " };
        write!(text, "\n  {}{separator}{}", problem.path, problem.reason).unwrap_or_default();
    }

    let unlisted = problems.count.saturating_sub(problems.first.len().min(LISTED_PATHS) as u64);
    if unlisted > 0 {
        write!(text, "\n  and {} more", grouped(unlisted)).unwrap_or_default();
    }
    text
}

/// Describes a restore that would replace `replaced` files, and leave the names `newer` beside them.
pub fn describe_mixture(replaced: u64, newer: &Problems) -> String {
    format!(
        "the restore would replace {}, but {} created later:{}",
        counted(replaced, "file", "files"),
        counted(newer.count, "name was", "names were"),
        list(newer)
    )
}

/// Returns the refusal of a restore that `mixture` describes.
pub fn choice_needed(mixture: &str) -> Error {
    usage(format!("{REFUSAL}{mixture}")).with_hint(HOW_TO_CHOOSE)
}

/// Returns the description of the mixture, if `error` is from [`choice_needed`].
pub fn mixture_of(error: &Error) -> Option<&str> {
    error.problem().strip_prefix(REFUSAL).filter(|_| error.hint() == Some(HOW_TO_CHOOSE))
}

/// Returns the refusal to delete newer names. `obstacle` says why the source cannot identify them.
pub fn cannot_delete(obstacle: &str) -> Error {
    usage(format!("{REFUSAL}--delete is not safe, because {obstacle}"))
        .with_hint("pass --keep-newer, or restore to a new folder")
}

/// Returns the refusal of a restore for the files `open`, each with the programs that write to it.
pub fn files_in_use(open: &Problems) -> Error {
    let files = counted(open.count, "file is", "files are");
    busy(format!("{REFUSAL}{files} open for writing:{}", list(open)))
        .with_hint("stop the programs and restore again, or restore a copy elsewhere with --to")
}

/// Returns the name of the database whose sidecar `name` would be.
pub fn database_of(name: &[u8]) -> Option<Name> {
    let stem = SIDECAR_SUFFIXES.iter().find_map(|suffix| name.strip_suffix(*suffix))?;
    Name::new(stem).ok()
}

/// Returns the name of a sidecar of `database`, unless that is too long to exist.
pub fn sidecar_of(database: &Name, suffix: &[u8]) -> Option<Name> {
    Name::new([database.as_bytes(), suffix].concat()).ok()
}

/// Returns whether a saved file is a `SQLite` database. One that cannot be read counts as a
/// database, so that its sidecars stay as they are, like itself.
pub fn is_database(data: &dyn FileData, node: &Node) -> Result<bool> {
    let Some(content) = node.data().filter(|content| content.dag.is_none()) else {
        return Ok(false);
    };

    let read_header = || {
        data.check(content)?;
        let mut id = content.root;
        for _ in 0..MAX_DEPTH {
            let block = inline_block(&id).map_or_else(|| data.block(&content.root, &id), Ok)?;
            match parse_node(&id, &block)? {
                content::Node::File { data, links, .. } if data.is_empty() => {
                    let Some(first) = links.first() else { break };
                    id = first.cid;
                }
                content::Node::Raw(data) | content::Node::File { data, .. } => {
                    return Ok(data.starts_with(DATABASE_HEADER));
                }
                _ => break,
            }
        }
        Ok(false)
    };
    Ok(catch_damage(read_header())?.unwrap_or(true))
}
