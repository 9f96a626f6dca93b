//! Directory layout and file names of the store.
//!
//! Blocks are stored in segment files, which are named after their ids.
//!
//! - `packs/` has the packs.
//! - `segments/` has the flat segments. They are spread over subdirectories called *shards*.
//! - `staging/` has the staging files, which are still being written, and may become flat segments.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use cairnfs_base::types::{Ino, SegmentId};

/// The kind of a segment. It is encoded in the lowest bit of the id, so a location does not need to
/// store it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SegmentKind {
    /// A staging file that has been *sealed*: made immutable, with its data left in place.
    Flat = 0,
    /// Small blocks, framed as CAR.
    Pack = 1,
}

/// The position of the shard number in the id of a flat segment. Below it are the kind bit and 24
/// bits of microseconds, so the shard changes about every 17 seconds.
const SHARD_SHIFT: u32 = 25;
/// Selects one of 256 shards.
const SHARD_MASK: u64 = 0xff;

/// The latest id issued in this process, without its kind bit.
static LAST_ID: AtomicU64 = AtomicU64::new(0);

/// Returns a new id: microseconds since the Unix epoch, raised if needed to keep ids increasing,
/// followed by the kind bit. The timestamp keeps ids unique across restarts even if the file with
/// the highest id was deleted.
pub(crate) fn new_id(kind: SegmentKind) -> SegmentId {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let micros = u64::try_from(now.as_micros()).unwrap_or(0);
    let raise = |last: u64| micros.max(last + 1);
    // `fetch_update` returns the previous value, from which the new one is computed again.
    let last = LAST_ID.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |last| Some(raise(last)));
    SegmentId(raise(last.unwrap_or(0)) << 1 | kind as u64)
}

/// Ensures that later ids exceed `existing`, in case the clock was set back.
pub(crate) fn note_id(existing: SegmentId) {
    LAST_ID.fetch_max(existing.0 >> 1, Ordering::Relaxed);
}

pub(crate) fn kind(id: SegmentId) -> SegmentKind {
    if id.0 & 1 == 1 { SegmentKind::Pack } else { SegmentKind::Flat }
}

/// The directories of one store.
#[derive(Debug, Clone)]
pub(crate) struct Layout {
    root: PathBuf,
}

impl Layout {
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn packs(&self) -> PathBuf {
        self.root.join("packs")
    }

    pub fn segments(&self) -> PathBuf {
        self.root.join("segments")
    }

    pub fn staging(&self) -> PathBuf {
        self.root.join("staging")
    }

    /// Returns the directory of a segment. Flat segments whose ids were issued within the same 17
    /// seconds have the same shard, so that files sealed together share one directory sync.
    pub fn folder(&self, id: SegmentId) -> PathBuf {
        match kind(id) {
            SegmentKind::Pack => self.packs(),
            SegmentKind::Flat => {
                self.segments().join(format!("{:02x}", (id.0 >> SHARD_SHIFT) & SHARD_MASK))
            }
        }
    }

    pub fn file(&self, id: SegmentId) -> PathBuf {
        let extension = match kind(id) {
            SegmentKind::Pack => "car",
            SegmentKind::Flat => "seg",
        };
        self.folder(id).join(format!("{id}.{extension}"))
    }
}

/// Returns the name of a staging file, which includes its future segment id.
pub(crate) fn staging_name(ino: Ino, id: SegmentId) -> String {
    format!("{ino}-{id}")
}

/// Parses a name that [`staging_name`] has returned.
pub fn parse_staging_name(name: &str) -> Option<(Ino, SegmentId)> {
    let (ino, id) = name.split_once('-')?;
    Some((Ino(ino.parse().ok()?), parse_id(id)?))
}

/// Parses the id from `<16 hex>.<extension>`.
pub(crate) fn parse_segment_name(name: &str, extension: &str) -> Option<SegmentId> {
    parse_id(name.strip_suffix(extension)?.strip_suffix('.')?)
}

fn parse_id(hex: &str) -> Option<SegmentId> {
    let is_canonical =
        hex.len() == 16 && hex.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
    if is_canonical { u64::from_str_radix(hex, 16).ok().map(SegmentId) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_grow_and_keep_their_kind() {
        note_id(SegmentId(u64::MAX >> 8));
        let first = new_id(SegmentKind::Pack);
        let second = new_id(SegmentKind::Flat);
        assert!(second > first);
        assert_eq!(kind(first), SegmentKind::Pack);
        assert_eq!(kind(second), SegmentKind::Flat);
    }

    #[test]
    fn names_are_read_back_strictly() {
        let id = SegmentId(0xabc);
        assert_eq!(parse_staging_name(&staging_name(Ino(7), id)), Some((Ino(7), id)));
        assert_eq!(parse_segment_name("0000000000000abc.car", "car"), Some(id));
        for bad in
            ["abc.car", "0000000000000ABC.car", "0000000000000abc.seg", "+00000000000abcd.car"]
        {
            assert_eq!(parse_segment_name(bad, "car"), None, "{bad}");
        }
    }
}
