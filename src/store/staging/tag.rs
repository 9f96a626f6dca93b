//! The *tag* of a staging file: where the file may differ from the checksums in its record.
//!
//! Synced data is overwritten in place, so a mismatch after a crash may be a write that was never
//! synced. The tag lists the *open* regions, in which that is possible. Elsewhere, a mismatch is
//! damage. The tag is an extended attribute, or a small file on a filesystem that has none.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_base::runtime::if_exists;
use xxhash_rust::xxh3::xxh3_64;

use super::checksums::CHUNK_BYTES;
use crate::disk::{Disk, DiskFile, OpenMode};

/// The extension that turns the name of a staging file into that of its tag file.
pub(crate) const TAG_EXTENSION: &str = "tag";

/// The most ranges in a tag. With more, ext4 could not keep the attribute in the inode.
const MAX_RANGES: usize = 6;
/// A chunk number beyond the end of any file.
const END_CHUNK: u64 = u32::MAX as u64;
/// A tag file has an XXH3, and then what it covers: the tag's length (1 byte), and the padded tag.
/// That is less than a sector, and the length never changes.
const TAG_FILE_BYTES: usize = 72;

/// The parts of a file that a set of changes may have touched. It errs on the side of more.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Regions {
    /// Sorted ranges of chunk numbers, with gaps between them.
    chunks: Vec<Range<u64>>,
    /// The file may have been truncated, at some offset in `chunks`.
    pub may_shrink: bool,
}

impl Regions {
    pub fn of(bytes: &Range<u64>, may_shrink: bool) -> Self {
        let chunks = bytes.start / CHUNK_BYTES..bytes.end.div_ceil(CHUNK_BYTES).min(END_CHUNK);
        Self { chunks: Vec::from([chunks]), may_shrink }
    }

    pub fn whole_file(may_shrink: bool) -> Self {
        Self::of(&(0..u64::MAX), may_shrink)
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    pub fn has_chunk(&self, number: u64) -> bool {
        self.chunks.iter().any(|range| range.contains(&number))
    }

    pub fn covers(&self, other: &Self) -> bool {
        let is_covered = |inner: &Range<u64>| {
            self.chunks.iter().any(|outer| outer.start <= inner.start && inner.end <= outer.end)
        };
        (self.may_shrink || !other.may_shrink) && other.chunks.iter().all(is_covered)
    }

    /// Adds `other`. Beyond [`MAX_RANGES`], the ranges that are closest to each other are joined.
    pub fn add(&mut self, other: &Self) {
        if self.covers(other) {
            return;
        }

        self.may_shrink |= other.may_shrink;
        self.chunks.extend_from_slice(&other.chunks);
        self.chunks.sort_by_key(|range| range.start);
        loop {
            let gaps = self.chunks.windows(2).map(|pair| pair[1].start.saturating_sub(pair[0].end));
            let Some((gap, index)) = gaps.zip(0usize..).min() else { return };
            if gap > 0 && self.chunks.len() <= MAX_RANGES {
                return;
            }
            let next = self.chunks.remove(index + 1);
            self.chunks[index].end = self.chunks[index].end.max(next.end);
        }
    }
}

/// States that the file differs only in `open` from each record whose generation is `since` or
/// higher. It says nothing about older records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Tag {
    pub since: u64,
    pub open: Regions,
}

impl Default for Tag {
    /// Returns the tag of a file that has never been overwritten.
    fn default() -> Self {
        Self { since: 1, open: Regions::default() }
    }
}

impl Tag {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = self.since.saturating_sub(1).to_le_bytes().to_vec();
        if !self.open.is_empty() {
            bytes.push(u8::from(self.open.may_shrink));
        }
        for range in &self.open.chunks {
            bytes.extend((range.start as u32).to_le_bytes());
            bytes.extend((range.end as u32).to_le_bytes());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (number, rest) = bytes.split_first_chunk()?;
        let since = u64::from_le_bytes(*number).checked_add(1)?;
        let Some((flag, rest)) = rest.split_first() else {
            return Some(Self { since, open: Regions::default() });
        };

        let (ranges, excess) = rest.as_chunks::<8>();
        let range_of = |bytes: &[u8; 8]| {
            let both = u64::from_le_bytes(*bytes);
            (both & END_CHUNK)..(both >> 32)
        };
        let open =
            Regions { chunks: ranges.iter().map(range_of).collect(), may_shrink: *flag != 0 };
        (excess.is_empty() && !open.is_empty()).then_some(Self { since, open })
    }
}

/// The place where a staging file's tag is stored. Losing a tag is safe: no mismatch then counts as
/// damage.
#[derive(Debug, Default)]
pub(super) enum TagSlot {
    /// The staging file is new, and has no tag yet.
    #[default]
    Unset,
    Attribute,
    /// A file beside the staging file. While it is empty, it stands for the default tag, which thus
    /// becomes durable with the directory.
    File {
        path: PathBuf,
        file: Arc<dyn DiskFile>,
    },
}

impl TagSlot {
    /// Gives the default tag to the new staging file at `path`.
    pub fn create(disk: &dyn Disk, path: &Path, staged: &dyn DiskFile) -> io::Result<Self> {
        if staged.set_tag(&Tag::default().encode()).is_ok() {
            return Ok(Self::Attribute);
        }
        let path = path.with_extension(TAG_EXTENSION);
        Ok(Self::File { file: disk.open(&path, OpenMode::CreateNew)?, path })
    }

    /// Finds the tag of the staging file that a crash left at `path`.
    pub fn open(disk: &dyn Disk, path: &Path) -> io::Result<Self> {
        let path = path.with_extension(TAG_EXTENSION);
        let file = if_exists(disk.open(&path, OpenMode::ReadWrite))?;
        Ok(file.map_or(Self::Attribute, |file| Self::File { path, file }))
    }

    /// Returns the tag of `staged`, or `None` if it is missing or unreadable.
    pub fn read(&self, staged: &dyn DiskFile) -> Option<Tag> {
        let Self::File { file, .. } = self else { return Tag::decode(&staged.tag()?) };
        let mut bytes = [0; TAG_FILE_BYTES];
        if file.read_at(0, &mut bytes).ok()? == 0 {
            return Some(Tag::default());
        }

        let (hash, covered) = bytes.split_first_chunk()?;
        if u64::from_le_bytes(*hash) != xxh3_64(covered) {
            return None;
        }
        let (len, padded) = covered.split_first()?;
        Tag::decode(padded.get(..usize::from(*len))?)
    }

    /// Replaces the tag of `staged`, without a flush.
    pub fn write(&self, staged: &dyn DiskFile, tag: &Tag) -> io::Result<()> {
        let encoded = tag.encode();
        let Self::File { file, .. } = self else { return staged.set_tag(&encoded) };

        let mut covered = [&[encoded.len() as u8], encoded.as_slice()].concat();
        covered.resize(TAG_FILE_BYTES - size_of::<u64>(), 0);
        file.write_at(0, &[&xxh3_64(&covered).to_le_bytes(), covered.as_slice()].concat())
    }

    /// Replaces the tag of `staged`, and flushes it.
    pub fn write_durably(&self, staged: &dyn DiskFile, tag: &Tag) -> io::Result<()> {
        match (self.write(staged, tag), self) {
            (Ok(()), Self::File { file, .. }) => file.sync_data(),
            (Ok(()), _) => staged.sync_all(),
            // A file without a tag counts as open everywhere.
            (Err(_), Self::Unset | Self::Attribute) if staged.tag().is_none() => Ok(()),
            (Err(error), _) => Err(error),
        }
    }

    /// Removes the tag file, if there is one. The next mount removes one that is left behind.
    pub fn remove(&self, disk: &dyn Disk) {
        if let Self::File { path, .. } = self
            && let Err(error) = if_exists(disk.remove(path))
        {
            tracing::warn!(%error, path = %path.display(), "cannot remove a staging file's tag");
        }
    }
}
