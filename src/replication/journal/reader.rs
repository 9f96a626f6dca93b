//! Downloads the journal, and turns the records after a checkpoint into one more delta.
//!
//! Each record names its predecessor and its anchor. A segment of the journal is *torn* if its end
//! cannot be decoded.
//!
//! The result is an ordinary checkpoint manifest whose writer is the stream, so recovery,
//! fast-forwards and conflicts treat it like any other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use cairnfs_backends::JournalStore;
use cairnfs_base::types::{FileKind, Ino, Name, VolumeId, WriterId};
use cairnfs_metadata::checkpoint::{DeltaWriter, Manifest, decode_rows};
use cairnfs_metadata::{Change, Namespace};
use futures_util::future::try_join_all;

use super::patches::PATCH_FILE;
use super::record::{Decoded, Header, Record};
use super::segments::{self, Segment};
use crate::checkpoint::local_manifests::entry;
use crate::checkpoint::transfer::Source;
use crate::error::Result;

/// Limits on the segments that are downloaded at once.
const BATCH_SEGMENTS: usize = 32;
const BATCH_BYTES: u64 = 16 << 20;

/// Identifies a record. Keys are ordered by stream, then by sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordKey {
    pub stream: WriterId,
    pub sequence: u64,
}

impl RecordKey {
    /// Returns the keys of the records of `stream` after the one with the sequence `position`.
    pub fn after(stream: WriterId, position: u64) -> RangeInclusive<Self> {
        Self { stream, sequence: position.saturating_add(1) }..=Self { stream, sequence: u64::MAX }
    }
}

impl From<&Record> for RecordKey {
    fn from(record: &Record) -> Self {
        Self { stream: record.header.stream, sequence: record.header.sequence }
    }
}

/// The intact records of one or more backends, in a temporary file.
#[derive(Debug, Default)]
pub struct JournalCopy {
    /// Created when the first record is added.
    file: Option<File>,
    /// The length of `file`.
    len: u64,
    /// The byte range of each record in the file.
    records: BTreeMap<RecordKey, Range<u64>>,
    /// For each stream, the sequences of the records that are followed by damage. 0 stands for
    /// damage before the first record.
    torn_after: BTreeMap<WriterId, BTreeSet<u64>>,
    /// The records that were seen after damage in a segment, with what they change.
    after_damage: BTreeMap<RecordKey, Changed>,
    /// Whether the journal of some backend could not be read.
    is_partial: bool,
}

/// The result of applying the journal records that follow a checkpoint.
#[derive(Default)]
pub(crate) struct Tail {
    /// The result of the replay, or `None` if no record could be applied.
    pub applied: Option<AppliedRecords>,
    /// Why the replay stopped before the end of the stream.
    pub damage: Option<String>,
    /// The files that later records change, if damage has made those records unusable.
    pub lost: Option<Changed>,
}

/// A checkpoint to which journal records have been applied.
pub(crate) struct AppliedRecords {
    pub manifest: Manifest,
    /// The manifest's last delta file, which has the rows of the records.
    pub delta: Bytes,
}

impl JournalCopy {
    /// Adds the records of a backend.
    pub fn download(&mut self, source: &Source<'_>, volume: VolumeId) -> Result<()> {
        let Some(store) = source.backend.journal() else { return Ok(()) };
        let mut listed = segments::list(source, volume)?;
        listed.retain(|segment| !segment.is_fence());

        let mut remaining = listed.as_slice();
        let mut last_sequences = BTreeMap::new();
        while !remaining.is_empty() {
            let (batch, later) = remaining.split_at(batch_len(remaining));
            remaining = later;
            let downloads =
                source.call(try_join_all(batch.iter().map(|segment| segment.read(store))))?;

            for (segment, decoded) in batch.iter().zip(downloads) {
                let decoded = decoded?;
                let stream = segment.id.stream;
                let last_sequence = last_sequences.entry(stream).or_insert(0);
                self.add_segment(store, stream, &decoded, last_sequence)?;
            }
        }

        Ok(())
    }

    /// Adds the records of one segment, and notes its damage. `last_sequence` tracks the stream's
    /// last intact record on this backend.
    fn add_segment(
        &mut self,
        store: &dyn JournalStore,
        stream: WriterId,
        decoded: &Decoded,
        last_sequence: &mut u64,
    ) -> Result<()> {
        for record in decoded.records.iter().filter(|record| record.header.stream == stream) {
            *last_sequence = record.header.sequence;
            self.insert(record)?;
        }

        for record in decoded.records_after_damage(store.cipher()) {
            self.after_damage.insert(RecordKey::from(&record), Changed::from_record(&record));
        }

        if decoded.is_torn {
            self.torn_after.entry(stream).or_default().insert(*last_sequence);
        }
        Ok(())
    }

    /// Notes that the records of a backend may be missing.
    pub(crate) fn mark_partial(&mut self) {
        self.is_partial = true;
    }

    pub(crate) fn is_partial(&self) -> bool {
        self.is_partial
    }

    fn insert(&mut self, record: &Record) -> std::io::Result<()> {
        let key = RecordKey::from(record);
        if self.records.contains_key(&key) {
            return Ok(());
        }

        let file = match self.file.take() {
            Some(file) => file,
            None => tempfile::tempfile()?,
        };
        self.file.insert(file).write_all_at(&record.encoded, self.len)?;

        let start = self.len;
        self.len += record.encoded.len() as u64;
        self.records.insert(key, start..self.len);
        Ok(())
    }

    fn read(&self, extent: &Range<u64>) -> Result<Record> {
        debug_assert!(extent.end <= self.len, "a record lies beyond the end of the temporary file");
        let damaged = || std::io::Error::other("the temporary copy of the journal is damaged");
        let mut bytes = vec![0; (extent.end - extent.start) as usize];
        self.file.as_ref().ok_or_else(damaged)?.read_exact_at(&mut bytes, extent.start)?;
        Ok(Record::decode(&bytes.into())?.ok_or_else(damaged)?)
    }

    /// Applies the records that follow `manifest`, up to the first one that is missing.
    pub(crate) fn tail(&self, manifest: &Manifest) -> Result<Tail> {
        let stream = manifest.writer.stream();
        // The sequence of the last record that is in the checkpoint or is known to be usable.
        let mut position = manifest.versions.get(&stream.to_string()).copied().unwrap_or(0);
        let mut usable = Vec::new();
        let mut last_header = None;
        let mut problem = None;
        for (_, extent) in self.records.range(RecordKey::after(stream, position)) {
            let header = self.read(extent)?.header;
            if header.previous != position {
                problem = Some("is missing or damaged");
                break;
            }
            if header.anchor > manifest.sequence {
                problem = Some("needs a checkpoint that is missing");
                break;
            }

            position = header.sequence;
            usable.push(extent);
            last_header = Some(header);
        }

        let last_tear = self.torn_after.get(&stream).and_then(BTreeSet::last);
        if problem.is_none() && last_tear.is_some_and(|tear| *tear >= position) {
            problem = Some("is incomplete");
        }
        let damage = problem.map(|problem| {
            format!("the journal after record {position}: the next record {problem}")
        });
        let lost = self.lost_after(stream, position)?;

        let applied = match last_header {
            Some(last) => Some(self.apply(manifest, &usable, &last)?),
            None => None,
        };
        Ok(Tail { applied, damage, lost })
    }

    /// Returns `manifest` with one more delta, built from the records at `extents`. `last` is the
    /// header of the last of them.
    fn apply(
        &self,
        manifest: &Manifest,
        extents: &[&Range<u64>],
        last: &Header,
    ) -> Result<AppliedRecords> {
        let stream = manifest.writer.stream();
        let position = last.sequence;
        let scratch = tempfile::tempdir()?;
        let mut delta = DeltaWriter::create(scratch.path().join("delta.parquet"), position)?;
        for extent in extents {
            for row in &decode_rows(&self.read(extent)?.rows)? {
                delta.push(row)?;
            }
        }
        let delta = delta.finish()?;

        let mut applied = Manifest {
            // The records may have added the first snapshot or restore point.
            format: manifest.format.max(Manifest::FORMAT_WITH_RESTORE_POINTS),
            writer: stream,
            sequence: position,
            created: last.created,
            files: last.files,
            bytes: last.bytes,
            ..manifest.clone()
        };
        applied.versions.insert(stream.to_string(), position);
        applied.deltas.push(entry(&delta, position)?);
        Ok(AppliedRecords { manifest: applied, delta: std::fs::read(&delta.path)?.into() })
    }

    /// Returns what the records after `position` change, if damage lies before them. A
    /// mere gap proves no loss, because uploads can complete out of order.
    fn lost_after(&self, stream: WriterId, position: u64) -> Result<Option<Changed>> {
        let later = RecordKey::after(stream, position);
        let mut lost: Option<Changed> = None;
        for (_, changed) in self.after_damage.range(later.clone()) {
            lost.get_or_insert_default().add(changed);
        }

        if self.torn_after.contains_key(&stream) {
            for (index, (_, extent)) in self.records.range(later).enumerate() {
                let record = self.read(extent)?;
                if index == 0 && record.header.previous == position {
                    // The next record is intact, so nothing is lost to damage. It is unusable only
                    // because the checkpoint that it needs was still being uploaded.
                    return Ok(None);
                }
                lost.get_or_insert_default().add(&Changed::from_record(&record));
            }
        }

        Ok(lost)
    }

    /// Returns whether a record in the middle of a stream is damaged or missing on every backend
    /// that was read. A crash explains a torn end of a stream, but not that.
    pub(crate) fn has_inner_damage(&self) -> Result<bool> {
        if self.after_damage.keys().any(|key| !self.records.contains_key(key)) {
            return Ok(true);
        }

        for (stream, positions) in &self.torn_after {
            for position in positions {
                if let Some((_, extent)) =
                    self.records.range(RecordKey::after(*stream, *position)).next()
                    && self.read(extent)?.header.previous != *position
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Saves the records that have *patches* (edits of file data) in the checkpoint folder `dir`.
    /// `versions` maps each stream to its last record that belongs to the recovered history. Later
    /// records and other streams are left out.
    pub fn save_patches(&self, versions: &BTreeMap<String, u64>, dir: &Path) -> Result<()> {
        if self.records.is_empty() {
            return Ok(());
        }

        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        for (RecordKey { stream, sequence }, extent) in &self.records {
            if versions.get(&stream.to_string()) >= Some(sequence) {
                let record = self.read(extent)?;
                if !record.header.patches.is_empty() {
                    file.write_all(&record.encoded)?;
                }
            }
        }

        file.as_file().sync_all()?;
        file.persist(dir.join(PATCH_FILE)).map_err(|failed| failed.error)?;
        Ok(File::open(dir)?.sync_all()?)
    }
}

/// A directory entry that a record adds.
#[derive(Debug, Clone)]
struct AddedEntry {
    parent: Ino,
    name: Name,
    kind: FileKind,
}

/// The files that a set of unusable records changes, so that a recovery can report them.
#[derive(Debug, Clone, Default)]
pub struct Changed {
    inodes: BTreeSet<Ino>,
    /// The ids of the patched *chains*, each of which is the sequence of edits to one file. A patch
    /// names only its chain, not its file.
    chains: BTreeSet<u64>,
    /// The directory entries that the records add, by the inode that each one names.
    added_entries: BTreeMap<Ino, AddedEntry>,
}

impl Changed {
    /// Collects the files that one record changes. Rows that cannot be decoded are ignored.
    fn from_record(record: &Record) -> Self {
        let chains = record.header.patches.iter().map(|patch| patch.chain).collect();
        let mut changed = Self { chains, ..Self::default() };
        for row in decode_rows(&record.rows).unwrap_or_default() {
            match row {
                Change::Inode(ino, _) | Change::Xattr(ino, ..) => {
                    changed.inodes.insert(ino);
                }
                Change::Dentry(parent, name, Some(entry)) => {
                    changed
                        .added_entries
                        .insert(entry.ino, AddedEntry { parent, name, kind: entry.kind });
                }
                _ => {}
            }
        }
        changed
    }

    fn add(&mut self, other: &Self) {
        self.inodes.extend(&other.inodes);
        self.chains.extend(&other.chains);
        self.added_entries.extend(other.added_entries.clone());
    }

    /// Returns the paths of the files that the records create. A path starts with `.../` if the
    /// name of a directory is lost too.
    pub(crate) fn created_paths(&self, namespace: &Namespace) -> Result<Vec<Vec<u8>>> {
        let mut paths = Vec::new();
        for (ino, AddedEntry { parent, name, kind }) in &self.added_entries {
            if *kind == FileKind::Directory || namespace.tree.linked_inode(*ino)?.is_some() {
                continue;
            }

            // Walk up through the directories that only these records have, collecting the names in
            // reverse.
            let mut parts = vec![name.as_bytes()];
            let mut ancestor = *parent;
            // Renames can make the entries form a cycle, so the length of the path is limited.
            while let Some(directory) = self.added_entries.get(&ancestor)
                && parts.len() <= self.added_entries.len()
            {
                parts.push(directory.name.as_bytes());
                ancestor = directory.parent;
            }

            let is_known = namespace.tree.linked_inode(ancestor)?.is_some();
            let start = if is_known { namespace.path_of(ancestor)? } else { None };
            let start = start.unwrap_or_else(|| b"...".to_vec());
            parts.push(start.strip_suffix(b"/").unwrap_or(&start));
            parts.reverse();
            paths.push(parts.join(&b'/'));
        }

        Ok(paths)
    }

    /// Returns the changed inodes, including the files of the patched chains.
    pub(crate) fn inodes(mut self, namespace: &Namespace) -> BTreeSet<Ino> {
        let chains = namespace.chains.all().into_iter();
        let patched = chains.filter(|(_, chain)| self.chains.contains(&chain.id));
        self.inodes.extend(patched.map(|(ino, _)| ino));
        self.inodes
    }
}

/// Returns how many of the first segments to download at once.
pub(crate) fn batch_len(segments: &[Segment]) -> usize {
    let mut bytes = 0u64;
    let mut count = 0;
    for segment in segments.iter().take(BATCH_SEGMENTS) {
        bytes = bytes.saturating_add(segment.len);
        if bytes > BATCH_BYTES {
            break;
        }
        count += 1;
    }

    // A segment that exceeds the limit by itself is downloaded alone.
    count.max(1)
}
