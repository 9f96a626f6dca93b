//! Applies the writer's checkpoints and journal records to the tree of a follower.
//!
//! An update is one transaction, so readers and a crash see all of it or none. It maintains the
//! rows that reads need. The rest (quota usage, the parents of hard links) is rebuilt only when the
//! tree becomes a writer's.

use std::collections::{BTreeMap, HashSet};
use std::iter::Peekable;
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Cid, FileKind, Ino, Name};

use super::change::Change;
use super::dirty_marks::change_of;
use super::read::{Rows, read_table};
use super::restore::Loader;
use super::tables::Table;
use crate::catalog::backends::count_content;
use crate::catalog::clients::is_client_row;
use crate::catalog::notes::{Note, NoteRecord, Notes};
use crate::catalog::pins::{IndexedRows, index_pin};
use crate::database::{Attempt, Database, OpenTransaction, SideEffects, Tx};
use crate::engine::row_buffer::scan_in_batches;
use crate::engine::scan::Scan;
use crate::error::{MetadataError, Result};
use crate::format::raise_loaded_format;
use crate::journal::chain::Chain;
use crate::keys;
use crate::namespace::quota::manage::QuotaManager;
use crate::namespace::quota::records::orphan_row;
use crate::records::{ContentRecord, DentryRecord, InodeRecord, OrderRecord, QueueRecord, encode};
use crate::restore_points::manage::RestorePoints;
use crate::restore_points::records::OWNER;

/// The most rows that an update writes through the engine's write-ahead log. Larger updates use a
/// bulk transaction, which is sorted on disk.
const MAX_LOGGED_ROWS: usize = 32_768;
/// Maximum number of rows deleted per transaction.
const DELETE_PAGE: usize = 1024;
/// The tables of a base that a follower keeps, by the first byte of their engine keys.
const TABLES: [(u8, Table); 4] = [
    (keys::INODE, Table::Inodes),
    (keys::DENTRY, Table::Dentries),
    (keys::XATTR, Table::Xattrs),
    (keys::CONTENT, Table::Contents),
];

/// The latest change to each of a set of rows.
#[derive(Default)]
pub struct RowSet {
    rows: BTreeMap<Vec<u8>, LatestChange>,
}

/// The latest change to one row, and where it was read from.
struct LatestChange {
    change: Change,
    source: Source,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Checkpoint,
    /// The row is in no checkpoint yet, so it must be marked dirty.
    Journal,
}

impl RowSet {
    /// Adds the rows of a delta.
    pub fn add_checkpointed(&mut self, changes: Vec<Change>) {
        self.add(changes, Source::Checkpoint);
    }

    /// Adds the rows of a journal record.
    pub fn add_journaled(&mut self, changes: Vec<Change>) {
        self.add(changes, Source::Journal);
    }

    fn add(&mut self, changes: Vec<Change>, source: Source) {
        for change in changes {
            if let Some(key) = key_of(&change) {
                self.rows.insert(key, LatestChange { change, source });
            }
        }
    }
}

/// The next state of a follower's tree.
pub struct TreeUpdate<'u> {
    /// The folder of a base checkpoint. If set, every row that is not in `rows` becomes the base's.
    pub base: Option<&'u Path>,
    /// The rows from deltas and journal records, which are newer than those of `base`.
    pub rows: RowSet,
    /// Notes (small named JSON values of this machine) to write in the same transaction.
    pub notes: Vec<(Note<'static>, Vec<u8>)>,
}

/// An update that is ready to become visible.
pub struct PreparedUpdate<'n> {
    updater: &'n TreeUpdater,
    transaction: OpenTransaction<'n>,
    effects: SideEffects,
    /// Whether a row was written that may belong to a restore point, or be the ignore rules.
    changes_restore_points: bool,
}

impl PreparedUpdate<'_> {
    /// Makes the update visible. Fails with `Contended` if one of its rows has changed since it was
    /// prepared.
    pub fn commit(self) -> Result<()> {
        let Self { updater, transaction, effects, changes_restore_points } = self;
        updater.db.commit(&mut updater.db.lock(), transaction, &effects)?.require()?;
        if changes_restore_points {
            updater.db.load_ignore_rules()?;
            updater.points.load()?;
        }
        Ok(())
    }
}

/// Returns the engine key of the row that `change` affects, or `None` for an event.
pub(super) fn key_of(change: &Change) -> Option<Vec<u8>> {
    Some(match change {
        Change::Inode(ino, _) => keys::inode(*ino),
        Change::Dentry(parent, name, _) => keys::under(keys::DENTRY, *parent, name.as_bytes()),
        Change::Xattr(ino, name, _) => keys::under(keys::XATTR, *ino, name),
        Change::Content(root, _) => keys::of_cid(keys::CONTENT, root),
        Change::Event(..) => return None,
    })
}

/// Returns the writer's record with this machine's local replica in place of the writer's.
fn with_own_local_replica(theirs: &ContentRecord, ours: Option<&ContentRecord>) -> ContentRecord {
    let mut record = theirs.clone();
    record.copies.retain(|copy| !copy.backend.is_local());
    let own = ours.into_iter().flat_map(|ours| &ours.copies);
    record.copies.extend(own.filter(|copy| copy.backend.is_local()).cloned());
    record
}

/// The rows of one table of a base, which must be in key order.
struct BaseRows<'b> {
    /// The folder of the base.
    dir: &'b Path,
    rows: Peekable<Rows>,
    /// The key of the row that was returned last.
    last_key: Vec<u8>,
}

impl<'b> BaseRows<'b> {
    fn open(dir: &'b Path, table: Table) -> Result<Self> {
        Ok(Self { dir, rows: read_table(dir, table)?.peekable(), last_key: Vec::new() })
    }

    /// Returns the next row and its key, if the key is at most `limit`.
    fn next_until(&mut self, limit: Option<&[u8]>) -> Result<Option<(Vec<u8>, Change)>> {
        let key = self.rows.peek().and_then(|row| key_of(row.as_ref().ok()?));
        if let Some(key) = &key
            && limit.is_some_and(|limit| key.as_slice() > limit)
        {
            return Ok(None);
        }

        // A row that failed to decode has no key. Taking it returns its error.
        let Some(change) = self.rows.next().transpose()? else { return Ok(None) };
        let Some(key) = key else { return Ok(None) };
        if key <= self.last_key {
            let message = format!("{} is not in key order", self.dir.display());
            return Err(MetadataError::Checkpoint(message));
        }

        self.last_key.clone_from(&key);
        Ok(Some((key, change)))
    }
}

/// Writes rows and the rows that are derived from them. Each key may be passed only once, because a
/// bulk transaction does not see its own writes.
struct RowWriter<'w, 't> {
    tx: &'w mut Tx<'t>,
    /// Called for each inode whose attributes may change.
    on_change: &'w dyn Fn(Ino),
    /// The positions in directory listings that this update has filled, as directory and cookie.
    /// A renamed entry may take over the position of an old one, whose removal must then keep it.
    filled_positions: HashSet<(Ino, u64)>,
    /// The highest inode number written in the live tree.
    highest_ino: u64,
    /// Whether the replication queue has any rows. If not, none needs to be looked up.
    has_queue: bool,
    /// Whether an inode with several hard links was written.
    changes_links: bool,
    /// Whether a row was written that may belong to a restore point.
    changes_restore_points: bool,
}

impl RowWriter<'_, '_> {
    fn write(&mut self, key: &[u8], change: &Change) -> Result<()> {
        match change {
            Change::Inode(ino, new) => self.write_inode(key, *ino, new.as_ref()),
            Change::Dentry(parent, name, new) => {
                self.write_dentry(key, *parent, name, new.as_ref())
            }
            Change::Xattr(ino, _, new) => self.write_xattr(key, *ino, new.as_deref()),
            Change::Content(root, new) => self.write_content(key, root, new.as_ref()),
            Change::Event(..) => Ok(()),
        }
    }

    /// Stores a row, or deletes it if `value` is `None`. The row is not marked dirty.
    fn set(&mut self, key: &[u8], value: Option<&[u8]>) {
        match value {
            Some(value) => self.tx.inner.put(key, value),
            None => self.tx.inner.delete(key),
        }
    }

    fn write_inode(&mut self, key: &[u8], ino: Ino, new: Option<&InodeRecord>) -> Result<()> {
        let old: Option<InodeRecord> = self.tx.get(key)?;
        // A frozen inode belongs to a snapshot, and is not counted in the live tree.
        if !ino.is_frozen() {
            self.tx.delta.inode(old.as_ref(), new);
            self.highest_ino = self.highest_ino.max(ino.0);
        }

        let has_hard_links = |row: &InodeRecord| row.kind != FileKind::Directory && row.nlink > 1;
        self.changes_links |= old.iter().chain(new).any(has_hard_links);

        // An inode without links has a row in the orphan table.
        if old.iter().chain(new).any(|row| row.nlink == 0) {
            let is_orphan = new.is_some_and(|row| row.nlink == 0);
            let orphan = is_orphan.then(|| orphan_row(&[]));
            self.set(&keys::number(keys::ORPHAN, ino.0), orphan.as_deref());
        }

        self.set(key, new.map(encode).as_deref());
        (self.on_change)(ino);
        Ok(())
    }

    fn write_dentry(
        &mut self,
        key: &[u8],
        parent: Ino,
        name: &Name,
        new: Option<&DentryRecord>,
    ) -> Result<()> {
        let position = |cookie: u64| keys::under(keys::ORDER, parent, &cookie.to_be_bytes());
        if let Some(old) = self.tx.get::<DentryRecord>(key)?
            && !self.filled_positions.contains(&(parent, old.cookie))
        {
            self.set(&position(old.cookie), None);
        }

        if let Some(new) = new {
            let row = OrderRecord { name: name.clone(), ino: new.ino, kind: new.kind };
            self.set(&position(new.cookie), Some(&encode(&row)));
            self.filled_positions.insert((parent, new.cookie));
        }
        self.set(key, new.map(encode).as_deref());
        Ok(())
    }

    /// Writes an extended attribute. Those of inode 0 ([`OWNER`]) are Cairn's own rows, such as
    /// restore points and chains (the lists of each file's journaled writes). These are also held
    /// in memory, where they must be updated too.
    fn write_xattr(&mut self, key: &[u8], ino: Ino, new: Option<&[u8]>) -> Result<()> {
        if let Some(file) = Chain::ino_of(key) {
            let chain = new.map(|value| Chain::decode(key, value)).transpose()?;
            self.tx.journal.chains.push((file, chain));
            (self.on_change)(file);
        } else if ino == OWNER {
            self.changes_restore_points |= !is_client_row(key);
        } else {
            (self.on_change)(ino);
        }

        self.set(key, new);
        Ok(())
    }

    /// Writes a content record. A follower does not replicate, so any queue row of it is removed.
    fn write_content(&mut self, key: &[u8], root: &Cid, new: Option<&ContentRecord>) -> Result<()> {
        let old: Option<ContentRecord> = self.tx.get(key)?;
        let new = new.map(|new| with_own_local_replica(new, old.as_ref()));
        let queue_key = keys::of_cid(keys::QUEUE, root);
        let queued: Option<QueueRecord> =
            if self.has_queue { self.tx.get(&queue_key)? } else { None };
        if queued.is_some() {
            self.tx.delta.queue(queued.as_ref(), None);
            self.set(&queue_key, None);
        }

        count_content(self.tx, old.as_ref(), new.as_ref())?;
        let old_rows = IndexedRows { record: old.as_ref(), queue_row: queued.as_ref() };
        let new_rows = IndexedRows { record: new.as_ref(), queue_row: None };
        index_pin(self.tx, root, old_rows, new_rows);
        self.set(key, new.as_ref().map(encode).as_deref());
        Ok(())
    }

    /// Returns whether the stored row already equals the writer's. While the queue has rows, a
    /// content record never counts as equal, so that writing it removes its queue row.
    fn is_up_to_date(&self, key: &[u8], value: &[u8], theirs: &Change) -> Result<bool> {
        Ok(match (change_of(key, Some(value))?, theirs) {
            (Some(Change::Content(_, Some(ours))), Change::Content(_, Some(theirs))) => {
                !self.has_queue && with_own_local_replica(theirs, Some(&ours)) == ours
            }
            (ours, theirs) => ours.as_ref() == Some(theirs),
        })
    }

    /// Writes the differences between the tree and a base, except for the rows in `newer`.
    fn reconcile_with_base(&mut self, base: &Path, newer: &RowSet) -> Result<()> {
        let engine = self.tx.db.engine().as_ref();
        for (prefix, table) in TABLES {
            let mut base_rows = BaseRows::open(base, table)?;
            scan_in_batches(engine, &[prefix], &mut |key, value| {
                self.merge_until(key, value, &mut base_rows, newer)
            })?;

            // The remaining rows of the base sort after every local row.
            while let Some((key, change)) = base_rows.next_until(None)? {
                if !newer.rows.contains_key(&key) {
                    self.write(&key, &change)?;
                }
            }
        }

        Ok(())
    }

    /// Writes the base's rows up to and including the key of one local row, unless they are up to
    /// date. Deletes the local row if the base lacks it. Rows in `newer` are left alone.
    fn merge_until(
        &mut self,
        local_key: &[u8],
        local_value: &[u8],
        base_rows: &mut BaseRows<'_>,
        newer: &RowSet,
    ) -> Result<()> {
        let mut is_in_base = false;
        while let Some((key, change)) = base_rows.next_until(Some(local_key))? {
            let is_local_row = key == local_key;
            is_in_base |= is_local_row;

            let is_same = is_local_row && self.is_up_to_date(&key, local_value, &change)?;
            if !is_same && !newer.rows.contains_key(&key) {
                self.write(&key, &change)?;
            }
        }

        if !is_in_base
            && !newer.rows.contains_key(local_key)
            && let Some(deletion) = change_of(local_key, None)?
        {
            self.write(local_key, &deletion)?;
        }
        Ok(())
    }

    /// Writes the whole update: the base, then the newer rows, then the notes.
    fn apply(&mut self, update: &TreeUpdate<'_>) -> Result<()> {
        if let Some(base) = update.base {
            self.reconcile_with_base(base, &update.rows)?;
        }

        for (key, LatestChange { change, source }) in &update.rows.rows {
            self.write(key, change)?;
            if *source == Source::Journal {
                self.tx.marked.push(key.clone());
            }
        }

        let stale_links = self.changes_links.then(|| (Note::StaleLinks, b"true".to_vec()));
        for (note, json) in update.notes.iter().chain(&stale_links) {
            self.set(&note.key(), Some(&encode(&NoteRecord { json: json.clone() })));
        }

        if self.tx.get::<u64>(keys::NEXT_INO)?.unwrap_or(0) <= self.highest_ino {
            self.set(keys::NEXT_INO, Some(&encode(&(self.highest_ino + 1))));
        }
        Ok(())
    }
}

component! {
    /// Applies the writer's changes to a follower's tree.
    pub struct TreeUpdater(
        db: &Arc<Database>,
        notes: &Arc<Notes>,
        quota: &Arc<QuotaManager>,
        points: &Arc<RestorePoints>,
        loader: &Arc<Loader>,
    ) {
        db: Arc<Database> = Arc::clone(db),
        notes: Arc<Notes> = Arc::clone(notes),
        quota: Arc<QuotaManager> = Arc::clone(quota),
        points: Arc<RestorePoints> = Arc::clone(points),
        loader: Arc<Loader> = Arc::clone(loader),
    }
}

impl TreeUpdater {
    /// Prepares an update. `on_change` is called for each inode whose attributes it may change.
    pub fn prepare_update(
        &self,
        update: &TreeUpdate<'_>,
        on_change: &dyn Fn(Ino),
    ) -> Result<PreparedUpdate<'_>> {
        self.db.engine().admit()?;
        let is_large = update.base.is_some() || update.rows.rows.len() > MAX_LOGGED_ROWS;
        let mut transaction = if is_large { self.db.begin_bulk()? } else { self.db.begin()? };
        let has_queue = self.db.stats().queued > 0;
        let attempt = self.db.attempt(&mut transaction, &mut |tx| {
            // The writer's rows include the versions that its restore points keep. This flag stops
            // the transaction from adding versions of its own.
            tx.is_repair = true;
            let mut writer = RowWriter {
                tx,
                on_change,
                filled_positions: HashSet::new(),
                highest_ino: Ino::ROOT.0,
                has_queue,
                changes_links: false,
                changes_restore_points: false,
            };
            writer.apply(update)?;
            Ok(writer.changes_restore_points)
        })?;
        let Attempt { value: changes_restore_points, effects } = attempt;
        Ok(PreparedUpdate { updater: self, transaction, effects, changes_restore_points })
    }

    /// Stores `sequence` as the number of the newest checkpoint that was started, even if the
    /// stored number is higher.
    pub fn reset_checkpoint(&self, sequence: u64) -> Result<()> {
        self.db.run(|tx| {
            tx.inner.put(keys::CHECKPOINT, &encode(&sequence));
            Ok(())
        })
    }

    /// Rebuilds what updates do not maintain, so that this machine can write. New inode numbers
    /// start `ino_gap` above the highest known one, because the previous writer may have used more.
    pub fn make_writable(&self, ino_gap: u64) -> Result<()> {
        self.db.hide_ignored(false);
        self.db.load_ignore_rules()?;
        if self.notes.read::<bool>(&Note::StaleLinks)?.is_some() {
            self.delete_parent_rows()?;
            self.loader.count_links()?;
        }

        self.quota.recount_quotas()?;
        let points = self.db.restore_points();
        let next = self.db.run(|tx| {
            let stored = tx.get::<u64>(keys::NEXT_INO)?.unwrap_or(0);
            let after_points = points.newest().map_or(0, |point| point.first_new_ino);
            let next = stored.max(after_points).saturating_add(ino_gap);
            tx.inner.put(keys::NEXT_INO, &encode(&next));
            raise_loaded_format(tx)?;

            for key in [keys::POLICIES, keys::UNCHANGED_SINCE, &Note::StaleLinks.key()] {
                tx.inner.delete(key);
            }
            Ok(next)
        })?;
        self.db.restart_numbers(next);
        Ok(())
    }

    /// Deletes the rows that count, per parent directory, the links of each hard-linked inode.
    fn delete_parent_rows(&self) -> Result<()> {
        let mut start = vec![keys::PARENT];
        loop {
            let mut page =
                self.db.snapshot()?.key_page(&start, &[keys::PARENT + 1], DELETE_PAGE)?;
            self.db.run(|tx| {
                page.iter().for_each(|key| tx.inner.delete(key));
                Ok(())
            })?;
            let Some(last) = page.pop() else { return Ok(()) };
            start = last;
        }
    }
}
