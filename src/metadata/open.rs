//! Opens the metadata of a volume: loads the counters, creates the root directory in an empty
//! engine, and upgrades older formats.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock};

use super::catalog::backends::BackendRows;
use super::catalog::contents::Catalog;
use super::catalog::coverage::Coverage;
use super::catalog::notes::Notes;
use super::catalog::policies::PolicyRows;
use super::catalog::staged::StagedRows;
use super::catalog::stats::{Stats, StatsDelta};
use super::checkpoint::dirty_marks;
use super::checkpoint::dirty_marks::DirtyMarks;
use super::checkpoint::restore::Loader;
use super::database::{CommitState, Database, MARK_CACHE_SLOTS};
use super::engine::traits::Engine;
use super::error::MetadataError;
use super::events::unsealed;
use super::events::unsealed::EventRows;
use super::journal::chains::Chains;
use super::keys;
use super::namespace::directory::Tree;
use super::namespace::entries::{Entries, NewNode, new_inode};
use super::namespace::fsck::check::Fsck;
use super::namespace::inodes::InodeEditor;
use super::namespace::quota::ledger::Quotas;
use super::namespace::quota::manage::QuotaManager;
use super::namespace::snapshots::SnapshotTrees;
use super::records::{decode, encode};
use super::restore_points::browse::Views;
use super::restore_points::manage::RestorePoints;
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

/// A volume's POSIX tree and catalog, stored in an [`Engine`].
///
/// Beside the errors that a method names, any read can fail with `Storage` or `Damaged`, and any
/// change also with `Contended`.
pub struct Namespace {
    pub(crate) db: Arc<Database>,
    pub(crate) views: Arc<Views>,
    pub(crate) tree: Arc<Tree>,
    pub(crate) entries: Arc<Entries>,
    pub(crate) inodes: Arc<InodeEditor>,
    pub(crate) notes: Arc<Notes>,
    pub(crate) backends: Arc<BackendRows>,
    pub(crate) policies: Arc<PolicyRows>,
    pub(crate) staging: Arc<StagedRows>,
    pub(crate) catalog: Arc<Catalog>,
    pub(crate) chains: Arc<Chains>,
    pub(crate) events: Arc<EventRows>,
    pub(crate) quota: Arc<QuotaManager>,
    pub(crate) points: Arc<RestorePoints>,
    pub(crate) snapshots: Arc<SnapshotTrees>,
    pub(crate) marks: Arc<DirtyMarks>,
    pub(crate) loader: Arc<Loader>,
    pub(crate) fsck: Arc<Fsck>,
}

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
        let marks_taken = number(keys::MARKS_TAKEN)?;
        let events_taken = number(keys::EVENTS_TAKEN)?;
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
        let db = Arc::new(Database {
            engine,
            commit_state: Mutex::new(commit_state),
            journal: Mutex::default(),
            commits: AtomicU64::new(0),
            numbers: Mutex::new(next..next),
            quotas: Quotas::default(),
            points: RwLock::default(),
            strictest: RwLock::default(),
        });
        let views = Views::new(&db);
        let tree = Tree::new(&db, &views);
        let entries = Entries::new(&db);
        let inodes = InodeEditor::new(&db);
        let notes = Notes::new(&db);
        let backends = BackendRows::new(&db);
        let staging = StagedRows::new(&db);
        let catalog = Catalog::new(&db, &inodes, &notes, &backends);
        let chains = Chains::new(&db, &tree, &notes, &staging);
        let quota = QuotaManager::new(&db, &tree);
        let points = RestorePoints::new(&db, &catalog);
        let snapshots = SnapshotTrees::new(&db, &views, &tree, &points);
        let namespace = Self {
            policies: PolicyRows::new(&db),
            events: EventRows::new(&db),
            marks: DirtyMarks::new(&db),
            loader: Loader::new(&db, &notes, &chains, &quota, &points),
            fsck: Fsck::new(&db, &tree, &entries, &quota, &snapshots),
            views,
            tree,
            entries,
            inodes,
            notes,
            backends,
            staging,
            catalog,
            chains,
            quota,
            points,
            snapshots,
            db,
        };
        if format == 0 {
            namespace.initialise(now)?;
        } else if format < FORMAT {
            // This can be slow with a million pins.
            let counted = if format < 10 {
                namespace.catalog.build_pin_indexes()?
            } else {
                StatsDelta::default()
            };
            // Raise the format, so that older versions never encounter rows that they cannot read.
            namespace.db.run(|tx| {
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
        namespace.points.load()?;
        namespace.chains.open_journal()?;
        namespace.quota.open_quotas()?;
        namespace.catalog.open_coverage()?;
        Ok(namespace)
    }

    fn initialise(&self, now: Timestamp) -> Result<(), MetadataError> {
        self.db.run(|tx| {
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
