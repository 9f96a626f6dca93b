//! Names, lists, reads and fences the segments of a volume's journal on one backend.
//!
//! A writer creates its segments with consecutive numbers. A new owner ends a stream by storing a
//! *fence* under the next number, so the writer's next request fails. Fences are never deleted,
//! because a suspended writer can resume at any time.

use bytes::Bytes;
use cairnfs_backends::{BackendError, ErrorKind, JournalStore};
use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{VolumeId, WriterId};
use cairnfs_metadata::MetadataError;

use super::record::Decoded;
use crate::checkpoint::transfer::Source;
use crate::error::Result;

/// The content of a fence. It is shorter than any record, so a listing identifies it.
const FENCE: &[u8] = b"fenced\n";
/// Longer objects are not read. A writer's segments stay below a third of this.
pub(super) const MAX_SEGMENT_BYTES: u64 = 128 << 20;
/// Each round of fencing covers this many more numbers than the one before, because a busy writer
/// takes the next numbers while the listing is in transit.
const EXTRA_FENCES_PER_ROUND: u64 = 8;
/// Fencing fails if the previous writer is still ahead of the fences after this many rounds.
const MAX_FENCE_ROUNDS: u64 = 16;
/// A segment that cannot be decoded is read this many times, before the damage is attributed to the
/// segment and not to the network.
const READ_ATTEMPTS: usize = 3;

/// Identifies a segment: one object or file on a backend that holds consecutive records of a
/// stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentId {
    pub volume: VolumeId,
    pub stream: WriterId,
    pub number: u64,
}

impl SegmentId {
    pub fn name(&self) -> String {
        format!("{}.{}.{:012}", self.volume, self.stream, self.number)
    }

    /// Returns the id of the segment `count` numbers later in the same stream.
    pub(crate) fn plus(self, count: u64) -> Self {
        Self { number: self.number.saturating_add(count), ..self }
    }

    fn parse(name: &str) -> Option<Self> {
        let mut parts = name.split('.');
        let volume = parts.next()?.parse().ok()?;
        let stream = WriterId::parse(parts.next()?)?;
        let number = parts.next()?.parse().ok()?;

        // Only the exact spelling counts, without further parts or other padding.
        let id = Self { volume, stream, number };
        (id.name() == name).then_some(id)
    }
}

/// A segment or a fence, as a listing shows it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Segment {
    pub id: SegmentId,
    pub len: u64,
}

impl Segment {
    pub fn is_fence(&self) -> bool {
        self.len == FENCE.len() as u64
    }

    /// Downloads the records. A segment that was deleted meanwhile has none. A *torn* segment,
    /// whose end cannot be decoded, is read several times, and the read with the most records is
    /// returned.
    ///
    /// The outer error is a failed request. The inner one means that the download cannot be
    /// decoded.
    pub async fn read(
        &self,
        store: &dyn JournalStore,
    ) -> Result<Result<Decoded, MetadataError>, BackendError> {
        let mut best = Decoded { is_torn: true, ..Decoded::default() };
        if self.len > MAX_SEGMENT_BYTES {
            return Ok(Ok(best));
        }

        let mut first_undecoded_tail = None;
        for _ in 0..READ_ATTEMPTS {
            let Some(data) = store.read_segment(&self.id.name(), self.len).await? else {
                return Ok(Ok(Decoded::default()));
            };
            let decoded = match store.cipher() {
                Some(cipher) => Decoded::of_encrypted(data, cipher),
                None => Decoded::of(data),
            };
            let mut torn = match decoded {
                Ok(decoded) if decoded.is_torn => decoded,
                conclusive => return Ok(conclusive),
            };

            // Bytes that change between reads are being written, and are not damage.
            let first_tail = first_undecoded_tail.get_or_insert_with(|| torn.rest.clone());
            if *first_tail != torn.rest {
                torn.rest.clear();
            }
            best = std::cmp::max_by_key(best, torn, |decoded| decoded.records.len());
        }

        Ok(Ok(best))
    }
}

/// Lists a volume's segments and fences, by stream and number. Ignores foreign files.
pub(crate) fn list(source: &Source<'_>, volume: VolumeId) -> Result<Vec<Segment>> {
    let Some(store) = source.backend.journal() else { return Ok(Vec::new()) };
    Ok(parse_listing(source.call(store.list_segments())?, volume))
}

/// Turns the names and lengths of a listing into the segments of `volume`, as [`list`] does.
pub(crate) fn parse_listing(names: Vec<(String, u64)>, volume: VolumeId) -> Vec<Segment> {
    let parse = |(name, len): (String, u64)| Some(Segment { id: SegmentId::parse(&name)?, len });
    let parsed = names.into_iter().filter_map(parse);
    let mut segments: Vec<_> = parsed.filter(|segment| segment.id.volume == volume).collect();
    segments.sort_by_key(|segment| (segment.id.stream, segment.id.number));
    segments
}

/// Returns the sequence of the last intact record of `stream` in a listing, or 0.
pub(crate) fn last_record(
    source: &Source<'_>,
    listed: &[Segment],
    stream: WriterId,
) -> Result<u64> {
    let Some(store) = source.backend.journal() else { return Ok(0) };
    let has_records = |segment: &&Segment| segment.id.stream == stream && !segment.is_fence();
    for segment in listed.iter().rev().filter(has_records) {
        let decoded = source.call(segment.read(store))??;
        if let Some(record) = decoded.records.last() {
            return Ok(record.header.sequence);
        }
    }
    Ok(0)
}

/// Fences every stream but `own`, and returns the final listing.
///
/// `verify_ownership` must fail unless this session owns the backend. It runs between each listing
/// and the fences for it, so the stream of a later owner is never fenced.
pub(crate) fn fence_others(
    source: &Source<'_>,
    volume: VolumeId,
    own: Option<WriterId>,
    verify_ownership: &dyn Fn() -> Result<()>,
) -> Result<Vec<Segment>> {
    let Some(store) = source.backend.journal() else { return Ok(Vec::new()) };
    for round in 0..MAX_FENCE_ROUNDS {
        let listed = list(source, volume)?;
        let streams = listed.chunk_by(|a, b| a.id.stream == b.id.stream);
        let unfenced_ends: Vec<_> =
            streams.filter_map(unfenced_end).filter(|id| Some(id.stream) != own).collect();
        if unfenced_ends.is_empty() {
            return Ok(listed);
        }

        verify_ownership()?;
        let fence_count = 1 + round * EXTRA_FENCES_PER_ROUND;
        for end in unfenced_ends {
            let names: Vec<_> = (1..=fence_count).map(|n| end.plus(n).name()).collect();
            let fences =
                names.iter().map(|name| store.create_segment(name, Bytes::from_static(FENCE)));
            source.call(futures_util::future::try_join_all(fences))?;
            failpoint::reach("journal.fenced");
        }
    }

    let text = format!("the previous owner keeps writing to {}", source.backend.location());
    Err(BackendError::new(ErrorKind::Other, text).into())
}

/// Returns the last segment of a stream, unless a fence follows it directly.
fn unfenced_end(stream: &[Segment]) -> Option<SegmentId> {
    debug_assert!(
        stream.is_sorted_by_key(|segment| segment.id.number),
        "segments are out of order"
    );
    let last = stream.iter().rposition(|segment| !segment.is_fence())?;
    let id = stream[last].id;
    stream.get(last + 1).is_none_or(|fence| fence.id != id.plus(1)).then_some(id)
}
