//! Opens the metadata of a volume: checks its format, loads the counters, and creates the root
//! directory in an empty engine.
//!
//! [`Namespace`] is the entry point of the metadata layer. It owns one component for each group of
//! rows, and all of them share one `Database`.

use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino, Timestamp};

use super::catalog::backends::BackendRows;
use super::catalog::clients::{ClientRows, add_pending_receipt};
use super::catalog::contents::Catalog;
use super::catalog::coverage_store::Holdings;
use super::catalog::fallbacks::Fallbacks;
use super::catalog::notes::Notes;
use super::catalog::pins::PinIndexes;
use super::catalog::policies::PolicyRows;
use super::catalog::staged::StagedRows;
use super::catalog::volume_facts::VolumeFacts;
use super::checkpoint::apply::TreeUpdater;
use super::checkpoint::dirty_marks;
use super::checkpoint::dirty_marks::DirtyMarks;
use super::checkpoint::restore::Loader;
use super::database::{Database, read_row};
use super::engine::traits::Engine;
use super::error::MetadataError;
use super::events::unsealed::EventRows;
use super::format::{FORMAT, FORMAT_WITH_IGNORE_RULES};
use super::ignored::rows::IgnoreRows;
use super::journal::capture::RecordSource;
use super::journal::chains::Chains;
use super::keys;
use super::namespace::directory::Tree;
use super::namespace::entries::{Entries, NewNode, new_inode};
use super::namespace::fsck::check::Fsck;
use super::namespace::fsck::repair::Repairer;
use super::namespace::inodes::InodeEditor;
use super::namespace::quota::manage::QuotaManager;
use super::namespace::quota::usage::QuotaMeter;
use super::namespace::rename::Renamer;
use super::namespace::snapshots::SnapshotTrees;
use super::namespace::xattrs::XattrEditor;
use super::records::encode;
use super::restore_points::browse::Views;
use super::restore_points::capture::capture_versions;
use super::restore_points::census::PointCensus;
use super::restore_points::deltas::DeltaRows;
use super::restore_points::history_only::HistoryOnly;
use super::restore_points::manage::RestorePoints;
use super::restore_points::needed::NeededContents;
use super::restore_points::sequence::Sequences;
use super::restore_points::sweep::Versions;
use super::restore_points::whole::WholeRows;

/// The format number of an engine that has no rows yet.
const EMPTY_ENGINE: u32 = 0;

/// A volume's POSIX tree and catalog, stored in an [`Engine`].
///
/// Beside the errors that a method names, any read can fail with `Storage` or `Damaged`, and any
/// change also with `Contended`.
pub struct Namespace {
    pub db: Arc<Database>,
    pub views: Arc<Views>,
    pub tree: Arc<Tree>,
    pub entries: Arc<Entries>,
    pub renamer: Arc<Renamer>,
    pub inodes: Arc<InodeEditor>,
    pub xattrs: Arc<XattrEditor>,
    pub notes: Arc<Notes>,
    pub backends: Arc<BackendRows>,
    pub policies: Arc<PolicyRows>,
    pub ignored: Arc<IgnoreRows>,
    pub staging: Arc<StagedRows>,
    pub catalog: Arc<Catalog>,
    pub holdings: Arc<Holdings>,
    pub pins: Arc<PinIndexes>,
    pub chains: Arc<Chains>,
    pub journal: Arc<RecordSource>,
    pub events: Arc<EventRows>,
    pub quota: Arc<QuotaManager>,
    pub quota_meter: Arc<QuotaMeter>,
    pub points: Arc<RestorePoints>,
    pub sequences: Arc<Sequences>,
    pub deltas: Arc<DeltaRows>,
    pub versions: Arc<Versions>,
    pub whole: Arc<WholeRows>,
    pub needed: Arc<NeededContents>,
    pub census: Arc<PointCensus>,
    #[doc(hidden)]
    pub history_only: Arc<HistoryOnly>,
    pub fallbacks: Arc<Fallbacks>,
    pub clients: Arc<ClientRows>,
    pub facts: Arc<VolumeFacts>,
    pub snapshots: Arc<SnapshotTrees>,
    pub marks: Arc<DirtyMarks>,
    pub(crate) loader: Arc<Loader>,
    pub updater: Arc<TreeUpdater>,
    pub(crate) fsck: Arc<Fsck>,
    #[cfg(test)]
    pub(crate) repairer: Arc<Repairer>,
}

impl Namespace {
    /// Opens the metadata in `engine`, creating the root directory if it is empty.
    ///
    /// # Errors
    /// Fails with `TooNew` for a newer format, with `Storage` for one that is too old, or with
    /// `Damaged`.
    pub fn open(engine: Arc<dyn Engine>, now: Timestamp) -> Result<Self, MetadataError> {
        let format: u32 = read_row(engine.as_ref(), keys::FORMAT)?.unwrap_or(EMPTY_ENGINE);
        if format > FORMAT_WITH_IGNORE_RULES {
            let supported = FORMAT_WITH_IGNORE_RULES;
            return Err(MetadataError::TooNew { found: format, supported });
        }
        if format != EMPTY_ENGINE && format < FORMAT {
            return Err(MetadataError::Storage(format!(
                "this volume's metadata has format {format}, which predates the first release; \
                 open it once with cairn 0.3.0, which upgrades it to format {FORMAT}"
            )));
        }

        // Rows that change from now on are marked for the next checkpoint in an epoch of their own.
        let epoch = dirty_marks::last_epoch(engine.as_ref())? + 1;
        let db = Database::open(engine, epoch, |tx, points| {
            add_pending_receipt(tx)?;
            capture_versions(tx, points)
        })?;
        let events = EventRows::open(&db)?;
        let namespace = Self::assemble(db, events)?;

        if format == EMPTY_ENGINE {
            namespace.initialise(now)?;
        }

        namespace.points.load()?;
        namespace.db.load_ignore_rules()?;
        namespace.chains.open_journal()?;
        namespace.quota.open_quotas()?;
        namespace.holdings.open_coverage()?;
        Ok(namespace)
    }

    /// Creates the components, each after those that it depends on.
    fn assemble(db: Arc<Database>, events: Arc<EventRows>) -> Result<Self, MetadataError> {
        let views = Views::new(&db);
        let tree = Tree::new(&db, &views);

        let entries = Entries::new(&db);
        let inodes = InodeEditor::new(&db);
        let notes = Notes::new(&db);
        let backends = BackendRows::new(&db);
        let staging = StagedRows::new(&db);
        let catalog = Catalog::new(&db, &inodes, &backends);
        let chains = Chains::new(&db, &tree, &staging);
        let quota = QuotaManager::new(&db);

        let versions = Versions::new(&db);
        let deltas = DeltaRows::new(&db, &catalog, &versions);
        let points = RestorePoints::new(&db, &versions);
        let loader = Loader::new(&db, &chains, &quota, &points);
        let repairer = Repairer::new(&db, &tree, &entries, &quota);
        let snapshots = SnapshotTrees::new(&db, &tree, &deltas);
        Ok(Self {
            policies: PolicyRows::new(&db),
            ignored: IgnoreRows::new(&db, &tree, &views),
            marks: DirtyMarks::open(&db, &events)?,
            pins: PinIndexes::new(&db),
            holdings: Holdings::new(&db, &notes),
            renamer: Renamer::new(&db),
            xattrs: XattrEditor::new(&db),
            quota_meter: QuotaMeter::new(&db, &tree),
            updater: TreeUpdater::new(&db, &notes, &quota, &points, &loader),
            journal: RecordSource::new(&db, &notes),
            fsck: Fsck::new(&db, &repairer, &snapshots),
            whole: WholeRows::new(&db, &versions, &deltas),
            needed: NeededContents::new(&db, &versions, &deltas),
            history_only: HistoryOnly::new(&db, &versions),
            census: PointCensus::new(&db, &versions, &deltas),
            fallbacks: Fallbacks::new(&db),
            clients: ClientRows::new(&db),
            facts: VolumeFacts::new(&db),
            sequences: Sequences::new(&db),
            events,
            versions,
            deltas,
            loader,
            #[cfg(test)]
            repairer,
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
        })
    }

    /// Writes the format version and the root directory into an empty engine.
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
