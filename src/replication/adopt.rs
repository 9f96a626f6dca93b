//! Adoption: records data that a backend already holds as replicas, without uploading it.
//!
//! A pin is adopted if every node of its DAG can be read from the backend and matches its hash, and
//! every leaf is present with the right length. The replica starts as `Claimed`, which means not
//! yet verified; like any other, it is read back at the lowest priority. Adoption never deletes
//! data.

use std::cell::RefCell;
use std::path::Path;

use cairnfs_backends::{Backend, BackendError, ErrorKind, Presence, block_paths};
use cairnfs_base::content::{ContentError, inline_block, parse_node, walk_post_order};
use cairnfs_base::types::{BackendId, Block, Cid, cid};
use cairnfs_metadata::{ContentRecord, CopyState, VerifyMethod};

use super::backend::calls::BackendCalls;
use super::dag_walk::{Child, VisitedBlocks, children, stopped};
use super::error::{ReplicationError, Result};
use super::machine::Outcome;
use super::replicator::Replicator;

/// Number of pins per presence query.
const PINS_PER_QUERY: usize = 256;

/// The counts reported by [`Replicator::adopt`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Adopted {
    /// Pins examined.
    pub looked: u64,
    /// Pins that already have a recorded replica on the backend.
    pub known: u64,
    /// Pins found complete on the backend and recorded as replicas.
    pub adopted: u64,
    /// Total size of the adopted pins, in bytes.
    pub bytes: u64,
    /// Pins whose root was found, but which have a missing or corrupt block.
    pub incomplete: u64,
}

/// A referenced pin that the backend may hold without a replica record.
struct Candidate<'p> {
    root: &'p Cid,
    record: &'p ContentRecord,
}

/// Returns whether the walk found a complete DAG.
///
/// The callbacks of a walk can only return a [`ContentError`]. When a backend call fails, they set
/// its error aside as `failure` and stop the walk. That says nothing about the DAG, so it is
/// returned as an error.
fn is_complete_walk(
    failure: Option<ReplicationError>,
    walked: Result<(), ContentError>,
) -> Result<bool> {
    match (failure, walked) {
        (Some(error), _) => Err(error),
        (None, Ok(())) => Ok(true),
        (None, Err(ContentError::Missing(_) | ContentError::Mismatch(_))) => Ok(false),
        (None, Err(error)) => Err(ReplicationError::Io(std::io::Error::other(error))),
    }
}

/// Returns whether the backend has each of the `leaves`, with its length if that is given.
fn has_leaves(backend: &dyn Backend, calls: &BackendCalls, leaves: &[Child]) -> Result<bool> {
    let cids: Vec<Cid> = leaves.iter().map(|leaf| leaf.cid).collect();
    let presences = calls.wait(backend.presence(&cids))?;
    Ok(presences.iter().zip(leaves).all(|(presence, leaf)| match presence {
        Presence::Present(len) => leaf.matches_len(*len),
        _ => false,
    }))
}

/// Returns whether the backend holds the whole DAG. Checks nodes by hash and leaves by length.
fn is_whole(
    backend: &dyn Backend,
    calls: &BackendCalls,
    root: &Cid,
    record: &ContentRecord,
) -> Result<bool> {
    if root.codec() == cid::RAW {
        return has_leaves(backend, calls, &[Child::with_file_size(*root, record.size)]);
    }

    let failure = RefCell::new(None);
    let mut visited = VisitedBlocks::default();
    let fail = |error: ReplicationError| {
        *failure.borrow_mut() = Some(error);
        stopped()
    };
    let walked = walk_post_order(
        root,
        &mut |id| Ok(id.codec() != cid::RAW && visited.insert(id)),
        &mut |id| {
            let data = match calls.wait(backend.get(id, None)) {
                Ok(data) if cid::verify(id, &data) == cid::Verdict::Match => data,
                Ok(_) => return Err(ContentError::Mismatch(*id)),
                Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => {
                    return Err(ContentError::Missing(*id));
                }
                Err(error) => return Err(fail(error)),
            };

            let mut leaves = children(&parse_node(id, &data)?);
            leaves.retain(Child::is_raw_leaf);
            if !leaves.is_empty() && !has_leaves(backend, calls, &leaves).map_err(fail)? {
                return Err(ContentError::Missing(*id));
            }
            Ok(data)
        },
        &mut |_, _| Ok(()),
    );
    is_complete_walk(failure.into_inner(), walked)
}

/// Supplies blocks that a backend lacks. The returned bytes are not yet verified.
pub type BlockSource<'s> = dyn Fn(&Cid) -> std::io::Result<Option<bytes::Bytes>> + 's;

/// Reads a block from a directory whose files are named by CID.
///
/// # Errors
/// Fails if the directory or the file cannot be read.
pub fn block_of_folder(folder: &Path, id: &Cid) -> std::io::Result<Option<bytes::Bytes>> {
    for path in block_paths(folder, id) {
        match std::fs::metadata(&path) {
            Ok(metadata) if metadata.is_file() && metadata.len() <= Block::MAX_LEN as u64 => {
                return Ok(Some(std::fs::read(&path)?.into()));
            }
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }

    Ok(None)
}

/// Uploads the missing blocks of a DAG from `source`, children first. Returns false if a block is
/// absent from `source` or corrupt.
fn import_from(
    source: &BlockSource<'_>,
    backend: &dyn Backend,
    calls: &BackendCalls,
    root: &Cid,
) -> Result<bool> {
    let failure = RefCell::new(None);
    let fail = |error: ReplicationError| {
        *failure.borrow_mut() = Some(error);
        stopped()
    };
    let walked = walk_post_order(
        root,
        &mut |id| {
            if inline_block(id).is_some() {
                return Ok(false);
            }
            let found = calls.wait(backend.presence(&[*id])).map_err(fail)?;
            Ok(!matches!(found.as_slice(), [Presence::Present(_)]))
        },
        &mut |id| match source(id) {
            Ok(Some(data)) if cid::verify(id, &data) == cid::Verdict::Match => Ok(data),
            Ok(Some(_)) => Err(ContentError::Mismatch(*id)),
            Ok(None) => Err(ContentError::Missing(*id)),
            Err(error) => Err(fail(error.into())),
        },
        &mut |id, data| {
            let block = Block { cid: *id, data: data.clone() };
            calls.wait(backend.put(&block)).map_err(fail)
        },
    );
    is_complete_walk(failure.into_inner(), walked)
}

/// Waits for a backend that serves external files to index them. Its listing returns empty pages
/// until the scan is complete.
fn await_index(backend: &dyn Backend, calls: &BackendCalls) -> Result<()> {
    let mut cursor = None;
    loop {
        let page = calls.wait(backend.list(cursor.as_deref(), 1))?;
        if !page.blocks.is_empty() || page.next.is_none() {
            return Ok(());
        }
        cursor = page.next;
    }
}

/// Returns the pins of `page` that the backend `id` may hold without a record. Adds the pins that
/// were examined, and those that have a record, to `counts`.
fn find_candidates<'p>(
    page: &'p [(Cid, ContentRecord)],
    id: &BackendId,
    counts: &mut Adopted,
) -> Vec<Candidate<'p>> {
    let mut candidates = Vec::new();
    for (root, record) in page.iter().filter(|(_, record)| record.refs > 0) {
        counts.looked += 1;
        let copy = record.copies.iter().find(|copy| copy.backend == *id);
        match copy.map(|copy| copy.state) {
            None | Some(CopyState::Lost) => {
                if inline_block(root).is_none() {
                    candidates.push(Candidate { root, record });
                }
            }
            // A released replica is not adopted, because its blocks may be in the process of
            // deletion. A corrupt one is left to repair.
            Some(_) => counts.known += 1,
        }
    }
    candidates
}

/// The result of examining one candidate.
enum Finding {
    /// The root block was not found.
    Absent,
    /// The root block was found, but a block is missing or corrupt.
    Incomplete,
    Adoptable,
}

/// Examines a candidate whose root block the backend has.
fn examine(
    backend: &dyn Backend,
    calls: &BackendCalls,
    candidate: &Candidate<'_>,
) -> Result<Finding> {
    let is_whole = is_whole(backend, calls, candidate.root, candidate.record)?;
    Ok(if is_whole { Finding::Adoptable } else { Finding::Incomplete })
}

/// Uploads a candidate from `source`, and examines the result. A dry run uploads nothing, and
/// assumes that a source with the root block has the others too.
fn import_and_examine(
    source: &BlockSource<'_>,
    backend: &dyn Backend,
    calls: &BackendCalls,
    candidate: &Candidate<'_>,
    dry_run: bool,
) -> Result<Finding> {
    if source(candidate.root)?.is_none() {
        return Ok(Finding::Absent);
    }
    if dry_run {
        return Ok(Finding::Adoptable);
    }
    if !import_from(source, backend, calls, candidate.root)? {
        return Ok(Finding::Incomplete);
    }
    examine(backend, calls, candidate)
}

impl Replicator {
    /// Finds unrecorded replicas on a backend and records them. Blocks from `source`, if given, are
    /// uploaded first. A dry run changes nothing.
    ///
    /// # Errors
    /// Returns `Backend` if the backend does not respond. The remaining pins are then not examined.
    pub fn adopt(
        &self,
        id: &BackendId,
        source: Option<&BlockSource<'_>>,
        dry_run: bool,
        progress: &mut dyn FnMut(&Adopted),
    ) -> Result<Adopted> {
        let shared = &self.shared;
        let unreachable =
            || BackendError::new(ErrorKind::Unavailable, "the backend is unreachable");
        let (backend, down) = shared.registry.get_with_cancel(id).ok_or_else(unreachable)?;
        let calls = shared.calls.until(down);
        await_index(&*backend, &calls)?;

        let mut counts = Adopted::default();
        let mut after = None;
        loop {
            let page = shared.namespace.contents_page(after.as_ref(), PINS_PER_QUERY)?;
            let Some((last, _)) = page.last() else { return Ok(counts) };
            after = Some(*last);

            let candidates = find_candidates(&page, id, &mut counts);
            let roots: Vec<Cid> = candidates.iter().map(|candidate| *candidate.root).collect();
            let presences = calls.wait(backend.presence(&roots))?;

            let mut outcomes = Vec::new();
            for (candidate, presence) in candidates.into_iter().zip(presences) {
                let finding = if matches!(presence, Presence::Present(_)) {
                    examine(&*backend, &calls, &candidate)?
                } else if let Some(source) = source {
                    import_and_examine(source, &*backend, &calls, &candidate, dry_run)?
                } else {
                    Finding::Absent
                };

                match finding {
                    Finding::Absent => {}
                    Finding::Incomplete => counts.incomplete += 1,
                    Finding::Adoptable => {
                        counts.adopted += 1;
                        counts.bytes += candidate.record.size;
                        let outcome = Outcome::Stored(CopyState::Claimed, VerifyMethod::None);
                        outcomes.push((*candidate.root, outcome));
                    }
                }
            }

            if !dry_run {
                shared.record(id, &outcomes)?;
            }
            progress(&counts);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_is_found_in_kubo_repository() {
        // The empty directory, which `ipfs init` stores.
        let id: Cid = "QmUNLLsPACCz1vLxQVkXqqLX5R1X345qqfHbsf67hvA3Nn".parse().unwrap();
        let data = [0x0a, 0x02, 0x08, 0x01];
        let repository = tempfile::tempdir().unwrap();
        let shard = repository.path().join("blocks/X3");
        std::fs::create_dir_all(&shard).unwrap();

        let name = "CIQFTFEEHEDF6KLBT32BFAGLXEZL4UWFNWM4LFTLMXQBCERZ6CMLX3Y.data";
        std::fs::write(shard.join(name), data).unwrap();
        for folder in [repository.path(), &repository.path().join("blocks")] {
            assert_eq!(block_of_folder(folder, &id).unwrap().unwrap(), data[..]);
            let other = cairnfs_base::types::cid::of_raw(b"other");
            assert_eq!(block_of_folder(folder, &other).unwrap(), None);
        }
    }
}
