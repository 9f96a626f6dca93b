//! Reads the new manifests and journal records of one backend for a follower.
//!
//! A [`BackendCursor`] remembers what has been read. While nothing is new, a poll costs only two
//! concurrent listings.

use std::collections::HashMap;
use std::time::Duration;

use cairnfs_backends::{BackendError, ErrorKind, JournalMode};
use cairnfs_base::types::{Cid, VolumeId};
use futures_util::future::{try_join, try_join_all};
use parking_lot::Mutex;

use super::spool::{Durability, RecordSpool};
use crate::checkpoint::transfer::Source;
use crate::error::ReplicationError;
use crate::history::{Head, Heads, Tombstone, manifest_names, manifest_prefix};
use crate::journal::reader::batch_len;
use crate::journal::segments::{Segment, parse_listing};
use crate::ownership::Claims;

/// Timeout of the listings, during which the other backends' changes wait.
const LIST_DEADLINE: Duration = Duration::from_secs(10);

/// The part of a segment that has been read.
#[derive(Default, Clone, Copy)]
struct SegmentProgress {
    /// The sequence of the last record that was added to the spool, or 0.
    last_record: u64,
    /// Whether the segment can gain no more records, so that it is not downloaded again.
    is_final: bool,
}

/// A segment that may have records that have not been read.
struct UnfinishedSegment {
    segment: Segment,
    /// Whether a later segment or a fence follows it, so that the writer appends no more to it.
    has_successor: bool,
}

/// A follower's position on one backend, as of its last poll.
#[derive(Default)]
pub(super) struct BackendCursor {
    /// The progress in each listed segment, by its name.
    segments: HashMap<String, SegmentProgress>,
    /// The CID of `head`. The manifest is read again when the newest name points to another.
    manifest_cid: Option<Cid>,
    /// The newest intact manifest.
    pub head: Option<Head>,
    /// Present if the backend has been removed from the volume.
    pub tombstone: Option<Tombstone>,
    /// The session that owned the backend after the last changes were read.
    pub owner: Option<String>,
    /// Whether changes have been read since `owner` was last determined.
    owner_is_stale: bool,
}

impl BackendCursor {
    /// Downloads the new records into `spool`, and reads the newest manifest up to
    /// `last_checkpoint` if it has changed.
    pub fn poll(
        &mut self,
        source: &Source<'_>,
        volume: VolumeId,
        spool: &Mutex<RecordSpool>,
        last_checkpoint: u64,
    ) -> Result<(), ReplicationError> {
        let backend = source.backend;
        let prefix = manifest_prefix(&volume);
        let journal = async {
            match backend.journal() {
                Some(store) => store.list_segments().await,
                None => Ok(Vec::new()),
            }
        };

        let listed = source
            .bridge
            .wait_unless_stalled(LIST_DEADLINE, try_join(journal, backend.names(&prefix)));
        let (segments, names) = listed
            .map_err(|stalled| BackendError::new(ErrorKind::Timeout, stalled.to_string()))??;
        self.read_segments(source, parse_listing(segments, volume), spool)?;
        self.tombstone = Tombstone::read(source, &volume, &names)?;

        let manifest_cid = manifest_names(&volume, &names)
            .into_iter()
            .rfind(|(sequence, _)| *sequence <= last_checkpoint)
            .map(|(_, id)| id);
        if manifest_cid != self.manifest_cid {
            self.owner_is_stale = true;
            self.head = match manifest_cid.map(|id| Head::read(source, &id)) {
                Some(Ok(head)) => Some(head),
                // `Heads::read` falls back on older manifests if the newest is damaged.
                _ => Heads::read(source, &volume)?.newest,
            };
            self.manifest_cid = self.head.as_ref().map(|head| head.cid);
        }

        if self.owner_is_stale {
            let claims = Claims::read(source, &volume)?;
            self.owner = claims.highest().map(|claim| claim.session.clone());
            self.owner_is_stale = false;
        }
        Ok(())
    }

    /// Forgets the segments that are no longer `listed`, and returns those that may have new
    /// records.
    fn unfinished_segments(&mut self, listed: &[Segment]) -> Vec<UnfinishedSegment> {
        let mut previous = std::mem::take(&mut self.segments);
        let mut unfinished = Vec::new();
        for (position, segment) in
            listed.iter().enumerate().filter(|(_, segment)| !segment.is_fence())
        {
            let name = segment.id.name();
            let progress = previous.remove(&name).unwrap_or_default();
            self.segments.insert(name, progress);
            if !progress.is_final {
                let next = listed.get(position + 1);
                let has_successor = next.is_some_and(|next| next.id.stream == segment.id.stream);
                unfinished.push(UnfinishedSegment { segment: *segment, has_successor });
            }
        }
        unfinished
    }

    /// Downloads the new records of the `listed` segments into `spool`.
    fn read_segments(
        &mut self,
        source: &Source<'_>,
        listed: Vec<Segment>,
        spool: &Mutex<RecordSpool>,
    ) -> Result<(), ReplicationError> {
        let Some(store) = source.backend.journal() else { return Ok(()) };
        let unfinished = self.unfinished_segments(&listed);
        let wanted: Vec<Segment> = unfinished.iter().map(|entry| entry.segment).collect();
        let mut successor_flags = unfinished.iter().map(|entry| entry.has_successor);

        let mut remaining = wanted.as_slice();
        while !remaining.is_empty() {
            let (batch, later) = remaining.split_at(batch_len(remaining));
            remaining = later;
            let downloads =
                source.call(try_join_all(batch.iter().map(|segment| segment.read(store))))?;

            for ((segment, decoded), has_successor) in
                batch.iter().zip(downloads).zip(&mut successor_flags)
            {
                let decoded = decoded?;
                let stream = segment.id.stream;
                let progress = self.segments.entry(segment.id.name()).or_default();
                for record in decoded.records.iter().filter(|record| record.header.stream == stream)
                {
                    if record.header.sequence > progress.last_record {
                        self.owner_is_stale = true;
                        spool.lock().insert(record, Durability::Unsynced)?;
                        progress.last_record = record.header.sequence;
                    }
                }

                // A store in `Exclusive` mode creates each segment once and cannot extend it.
                let is_whole = store.mode() == JournalMode::Exclusive && !decoded.is_torn;
                progress.is_final = is_whole || has_successor;
            }
        }

        Ok(())
    }
}
