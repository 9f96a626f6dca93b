//! Opens the metadata of a volume: loads the counters, creates the root directory in an empty
//! engine, and upgrades older formats.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::{Mutex, RwLock};

use super::catalog::coverage::Coverage;
use super::catalog::stats::{Stats, StatsDelta};
use super::checkpoint::dirty_marks;
use super::database::{CommitState, MARK_CACHE_SLOTS, Namespace};
use super::engine::traits::Engine;
use super::error::MetadataError;
use super::events::unsealed;
use super::keys;
use super::namespace::entries::{NewNode, new_inode};
use super::namespace::quota::ledger::Quotas;
use super::records::{decode, encode};
use crate::types::{FileKind, Ino, Timestamp};

/// The format version of a volume's keys and records.
///
/// - 2: `holes` in inodes and content records; runs of whole leaves in staged bitmaps.
/// - 3: policies and times in content records; backend rows.
/// - 4: event severity, backend and count; event rows stay until they are sealed.
/// - 5: pin indexes.
/// - 6: the queue is ordered by verified replicas.
/// - 7: replicas are counted by state.
/// - 8: snapshots; an index of pins by backend.
/// - 9: `former` in inodes.
/// - 10: indexes of pins by size and by age.
/// - 11: small synced files are stored inline in their staged records.
/// - 12: small appends are stored inline too.
///
/// Opening an older format builds the missing indexes and counters. Older rows are read without
/// being rewritten.
pub(super) const FORMAT: u32 = 12;
/// The format from the first restore point on. An older version would change rows without keeping
/// their previous values.
pub(super) const FORMAT_WITH_RESTORE_POINTS: u32 = 13;

impl Namespace {
    /// Opens the metadata in `engine`, creating the root directory if it is empty.
    ///
    /// # Errors
    /// Fails with `TooNew` for a newer format, or with `Damaged` or `Storage`.
    pub fn open(engine: Arc<dyn Engine>, now: Timestamp) -> Result<Self, MetadataError> {
        let format = match engine.get(keys::FORMAT)? {
            Some(value) => decode::<u32>(keys::FORMAT, &value)?,
            None => 0,
        };
        if format > FORMAT_WITH_RESTORE_POINTS {
            let supported = FORMAT_WITH_RESTORE_POINTS;
            return Err(MetadataError::TooNew { found: format, supported });
        }
        let stats = match engine.get(keys::STATS)? {
            Some(value) => decode(keys::STATS, &value)?,
            None => Stats::default(),
        };
        let next = match engine.get(keys::NEXT_INO)? {
            Some(value) => decode(keys::NEXT_INO, &value)?,
            None => Ino::ROOT.0 + 1,
        };
        let number = |key: &[u8]| engine.get(key)?.map_or(Ok(0), |value| decode(key, &value));
        let (marks_taken, events_taken) = (number(keys::MARKS_TAKEN)?, number(keys::EVENTS_TAKEN)?);
        // Before format 4, an event's row was deleted once it was checkpointed.
        let legacy_sealed = if format < 4 { events_taken } else { 0 };
        let events_sealed = number(keys::EVENTS_SEALED)?.max(legacy_sealed).max(1);
        let last_epoch = dirty_marks::last_epoch(engine.as_ref(), marks_taken)?;
        let (event, event_rows) =
            unsealed::scan_unsealed(engine.as_ref(), events_sealed, events_taken)?;
        let commit_state = CommitState {
            coverage: Coverage::default(),
            stats,
            epoch: last_epoch + 1,
            marked: vec![(0, 0); MARK_CACHE_SLOTS],
            marks_taken,
            event,
            events_taken,
            events_sealed,
            event_rows,
            released: 0,
        };
        let tree = Self {
            engine,
            commit_state: Mutex::new(commit_state),
            journal: Mutex::default(),
            commits: AtomicU64::new(0),
            numbers: Mutex::new(next..next),
            quotas: Quotas::default(),
            snapshots: Mutex::default(),
            points: RwLock::default(),
            version_sweep: Mutex::default(),
            browsing: Mutex::default(),
            has_unswept_versions: AtomicBool::new(false),
            strictest: RwLock::default(),
        };
        if format == 0 {
            tree.initialise(now)?;
        } else if format < FORMAT {
            // This can be slow with a million pins.
            let counted =
                if format < 10 { tree.build_pin_indexes()? } else { StatsDelta::default() };
            // Raise the format, so that older versions never encounter rows that they cannot read.
            tree.run(|tx| {
                if format < 5 {
                    (tx.delta.corrupt, tx.delta.lost) = (counted.corrupt, counted.lost);
                }
                if format < 7 {
                    tx.delta.adopt_recount(&counted);
                }
                tx.delta.touched = true;
                tx.inner.put(keys::FORMAT, &encode(&FORMAT));
                tx.inner.put(keys::EVENTS_SEALED, &encode(&events_sealed));
                Ok(())
            })?;
        }
        tree.open_restore_points()?;
        tree.open_journal()?;
        tree.open_quotas()?;
        tree.open_coverage()?;
        Ok(tree)
    }

    fn initialise(&self, now: Timestamp) -> Result<(), MetadataError> {
        self.run(|tx| {
            tx.inner.put(keys::FORMAT, &encode(&FORMAT));
            let root = new_inode(&NewNode {
                kind: FileKind::Directory,
                mode: 0o755,
                // The user who creates the volume owns its root.
                uid: rustix::process::geteuid().as_raw(),
                gid: rustix::process::getegid().as_raw(),
                umask: None,
                rdev: 0,
                target: Vec::new(),
                now,
            });
            tx.delta.inode(None, Some(&root));
            tx.put_inode(Ino::ROOT, &root);
            Ok(())
        })
    }
}
