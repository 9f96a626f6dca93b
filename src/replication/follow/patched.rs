//! The data of a file whose newest bytes are in the journal: a base content with patches on top.
//!
//! A writer that recovers such a file commits it again. A follower must not change the metadata, so
//! it reads the patches in place, from its local spool of records.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Instant;

use cairnfs_base::types::{Cid, Ino};
use cairnfs_metadata::{Chain, InodeRecord, MetadataError, Namespace};
use cairnfs_store::StagedLeaves;

use super::spool::{RecordSpool, SpooledRecord};

/// The files that must be read from their patches, by inode.
pub type PatchedFiles = HashMap<Ino, Arc<PatchedFile>>;

/// A range of the patched file whose data is in a spooled journal record.
#[derive(Debug, Clone)]
struct Extent {
    /// The offset in the patched file at which the range ends, exclusively.
    end: u64,
    record: Arc<SpooledRecord>,
    /// The position of the range's first byte in the record's file.
    offset: u64,
}

/// The data of one file: the base content of its chain, overlaid with ranges of spooled records.
#[derive(Debug)]
pub struct PatchedFile {
    pub chain: Chain,
    /// Whether the writer has committed the file since, so that the inode's row already describes
    /// this data.
    pub is_sealed: bool,
    /// The size of the base content, in bytes.
    pub base_size: u64,
    /// Bytes at the start of the base that no patch has truncated.
    pub kept: u64,
    /// Since when some patches have been missing. The file cannot be read until they arrive.
    pub missing_since: Option<Instant>,
    /// The patched ranges, keyed by their start. They do not overlap.
    extents: BTreeMap<u64, Extent>,
}

impl PatchedFile {
    /// Applies the chain's patches in order. If any is missing from the spool, none is applied.
    fn new(chain: Chain, is_sealed: bool, base_size: u64, spool: &RecordSpool) -> Self {
        let patches = spool.patches(chain.id, chain.patches);
        let missing_since = patches.is_none().then(Instant::now);
        let kept = base_size;
        let extents = BTreeMap::new();
        let mut file = Self { chain, is_sealed, base_size, kept, missing_since, extents };
        for patch in patches.into_iter().flatten() {
            let edit = patch.edit();
            let mut offset = patch.offset;
            // An edit first truncates the file, and then writes its ranges, whose data is stored
            // back to back.
            let keep = edit.keep.min(edit.size);
            file.kept = file.kept.min(keep);
            file.remove_range(keep, u64::MAX);
            for range in edit.ranges.iter().filter(|range| !range.is_empty()) {
                file.remove_range(range.start, range.end);
                let record = Arc::clone(&patch.record);
                file.extents.insert(range.start, Extent { end: range.end, record, offset });
                offset += range.end - range.start;
            }
        }

        file
    }

    /// Removes `start..end` from the extents. The parts of an extent that lie outside that range
    /// stay.
    fn remove_range(&mut self, start: u64, end: u64) {
        while let Some((extent_start, extent)) =
            self.extents.range(..end).next_back().filter(|(_, extent)| extent.end > start)
        {
            let extent_start = *extent_start;
            let extent = extent.clone();
            self.extents.remove(&extent_start);
            if extent.end > end {
                let offset = extent.offset + (end - extent_start);
                self.extents.insert(end, Extent { offset, ..extent.clone() });
            }

            if extent_start < start {
                self.extents.insert(extent_start, Extent { end: start, ..extent });
            }
        }
    }

    /// Returns the root of the content that the patches apply to, if there is one.
    pub fn base(&self) -> Option<Cid> {
        self.chain.base
    }

    /// Returns the indexes of the leaves (blocks of `leaf_size` bytes) that may differ from those
    /// of the base. If `all` is set, the unchanged leaves are included too.
    pub fn changed_leaves(&self, leaf_size: u64, all: bool) -> StagedLeaves {
        let size = self.chain.size;
        let patched = self.extents.iter().map(|(start, extent)| *start..extent.end);
        // A leaf also changes if the truncation point or the end of the file lies inside it. The
        // empty range at such a position selects that leaf, and none if the position is on a leaf
        // boundary.
        let up_to_truncation = if all { 0..self.kept } else { self.kept..self.kept };
        let end_of_file = size..size;
        let data: BTreeSet<u64> = patched
            .chain([up_to_truncation, end_of_file])
            .flat_map(|bytes| bytes.start / leaf_size..bytes.end.div_ceil(leaf_size))
            .collect();

        // The whole leaves after the truncation point that no patch touches are holes.
        let mut zeros = Vec::new();
        let mut start = self.kept.div_ceil(leaf_size);
        for end in data.range(start..).copied().chain([size / leaf_size]) {
            if start < end {
                zeros.push(start..end);
            }
            start = end + 1;
        }
        StagedLeaves { data: data.into_iter().collect(), zeros }
    }

    /// Copies the patched bytes of the range at `offset` over `buf`.
    pub fn overlay(&self, offset: u64, buf: &mut [u8]) -> std::io::Result<()> {
        let end = offset + buf.len() as u64;
        for (start, extent) in self.extents.range(..end).rev() {
            if extent.end <= offset {
                break;
            }
            let overlap_start = offset.max(*start);
            let overlap_end = end.min(extent.end);
            let part = &mut buf[(overlap_start - offset) as usize..(overlap_end - offset) as usize];
            extent.record.read_at(extent.offset + (overlap_start - start), part)?;
        }

        Ok(())
    }
}

/// Returns the size of a sealed chain's base, if the file must still be read from the chain. The
/// patches stand in for the sealed content until a backend has it.
fn sealed_base_size(
    namespace: &Namespace,
    chain: &Chain,
    inode: &InodeRecord,
) -> Result<Option<u64>, MetadataError> {
    let is_uploading = match &inode.content {
        Some(root) => namespace.content(root)?.is_some_and(|record| !record.is_elsewhere()),
        None => false,
    };
    let base_size = match &chain.base {
        Some(root) => namespace.content(root)?.map(|base| base.size),
        None => Some(0),
    };

    if is_uploading && chain.ends_at(inode.size, inode.mtime) { Ok(base_size) } else { Ok(None) }
}

/// Returns the `previous` entry for the same chain, unless its missing patches have arrived.
/// Reusing an incomplete entry keeps the time since which they have been missing.
fn reuse_or_build(
    previous: Option<&Arc<PatchedFile>>,
    build: impl FnOnce() -> PatchedFile,
) -> Arc<PatchedFile> {
    let Some(previous) = previous else { return Arc::new(build()) };
    if previous.missing_since.is_none() {
        return Arc::clone(previous);
    }

    let rebuilt = build();
    if rebuilt.missing_since.is_some() { Arc::clone(previous) } else { Arc::new(rebuilt) }
}

/// Returns the files of the tree that must be read from their patches. Reuses those of `before`.
pub(super) fn patched_files(
    namespace: &Namespace,
    spool: &RecordSpool,
    before: &PatchedFiles,
) -> Result<PatchedFiles, MetadataError> {
    let mut files = PatchedFiles::new();
    for (ino, chain) in namespace.chains.all() {
        let inode = match namespace.inode(ino) {
            Err(MetadataError::NotFound) => continue,
            inode => inode?,
        };
        let is_sealed = chain.is_sealed(&inode);
        // Until the chain is sealed, the inode still describes the base.
        let base_size = if is_sealed {
            let Some(size) = sealed_base_size(namespace, &chain, &inode)? else { continue };
            size
        } else {
            inode.size
        };

        let previous =
            before.get(&ino).filter(|old| old.chain == chain && old.is_sealed == is_sealed);
        let file =
            reuse_or_build(previous, || PatchedFile::new(chain, is_sealed, base_size, spool));
        // A sealed file that lacks patches is read from its committed content instead.
        if !is_sealed || file.missing_since.is_none() {
            files.insert(ino, file);
        }
    }

    Ok(files)
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::{Timestamp, WriterId};

    use super::*;
    use crate::follow::spool::Durability;
    use crate::journal::record::{Edit, Header, Patch, Record};

    #[test]
    fn patches_read_like_the_file_they_describe() {
        for seed in 0..200 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let dir = tempfile::tempdir().unwrap();
            let mut spool = RecordSpool::open(dir.path()).unwrap();
            let stream = WriterId::random();
            let base: Vec<u8> = (0..rng.usize(..100)).map(|_| rng.u8(..)).collect();
            let mut model = base.clone();
            let patches = rng.u64(1..12);
            for index in 0..patches {
                let keep = if rng.bool() { model.len() } else { rng.usize(..=model.len()) };
                model.truncate(keep);
                model.resize(keep + rng.usize(..40), 0);

                let mut cuts: Vec<usize> = (0..4).map(|_| rng.usize(..=model.len())).collect();
                cuts.sort_unstable();
                let mut ranges = Vec::new();
                let mut data = Vec::new();
                for cut in cuts.chunks(2) {
                    rng.fill(&mut model[cut[0]..cut[1]]);
                    data.extend_from_slice(&model[cut[0]..cut[1]]);
                    ranges.push(cut[0] as u64..cut[1] as u64);
                }

                let edit = Edit { keep: keep as u64, size: model.len() as u64, ranges };
                let header = Header {
                    stream,
                    sequence: index + 1,
                    previous: index,
                    anchor: 0,
                    created: Timestamp::default(),
                    files: 1,
                    bytes: 0,
                    patches: vec![Patch { chain: 7, index, edit }],
                };
                let record = Record::decode(&header.encode(b"", &data).unwrap()).unwrap().unwrap();
                spool.insert(&record, Durability::Unsynced).unwrap();
            }

            let size = model.len() as u64;
            let mtime = Timestamp::default();
            let chain =
                Chain { id: 7, stream, after: 0, patches, base: None, version: None, size, mtime };
            let spool = RecordSpool::open(dir.path()).unwrap();
            let file = PatchedFile::new(chain.clone(), false, base.len() as u64, &spool);
            let mut read = base[..file.kept as usize].to_vec();
            read.resize(model.len(), 0);

            let middle = rng.usize(..=model.len());
            file.overlay(0, &mut read[..middle]).unwrap();
            file.overlay(middle as u64, &mut read[middle..]).unwrap();
            assert_eq!(read, model, "seed {seed}");

            let all = rng.bool();
            let leaves = file.changed_leaves(8, all);
            for index in 0..size.div_ceil(8) + 2 {
                let leaf = model.chunks(8).nth(index as usize);
                let is_zeros = leaves.zeros.iter().any(|run| run.contains(&index));
                let is_right = match (leaves.data.contains(&index), is_zeros) {
                    (true, _) => leaf.is_some() && !is_zeros,
                    (false, true) => leaf == Some(&[0; 8][..]),
                    (false, false) => {
                        leaf.is_none() || (!all && leaf == base.chunks(8).nth(index as usize))
                    }
                };
                assert!(is_right, "seed {seed}, leaf {index}");
            }

            let longer = Chain { patches: patches + 1, ..chain };
            assert!(PatchedFile::new(longer, false, 0, &spool).missing_since.is_some());
        }
    }
}
