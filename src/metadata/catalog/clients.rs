//! The rows that let a cluster's next leader resume the calls that were sent to the previous one.
//!
//! A client forwards its calls to the leader, and gives each a serial number. After a failover it
//! repeats the calls that may be lost, and these rows tell the new leader which of them have
//! already taken effect. See `src/docs/design/clusters.md`.
//!
//! The rows are extended attributes of inode 0, so journal records and checkpoints include them. A
//! journal record that has one of these rows also covers every row that was written earlier.

use std::cell::RefCell;
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Ino, Name};
use serde::{Deserialize, Serialize};

use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::error::Result;
use crate::keys;
use crate::records::{DentryRecord, Stored, decode};

/// The common prefix of these rows. A key continues with one of the five kinds below, and then with
/// big-endian `u64` numbers.
const PREFIX: &[u8] = b"X\0\0\0\0\0\0\0\0c";
/// The kind of a [`ClientRecord`] row, which is keyed by the client.
const CLIENT: u8 = b'n';
/// The kind of a [`Receipt`] row, which is keyed by the client and a slot. Each call in flight
/// occupies a numbered *slot*, and a client reuses its slots.
const RECEIPT: u8 = b'r';
/// The kind of an [`Announcement`] row, which is keyed like a receipt.
const ANNOUNCEMENT: u8 = b'a';
/// The kind of a [`WriteMark`] row, which is keyed by the client and an inode number.
const MARK: u8 = b'm';
/// The kind of a [`Kept`] row, which is keyed by an inode number.
const KEPT: u8 = b'k';

/// Identifies a mount until a leader expires it, which drops its locks and unsynced writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientId(pub u64);

/// The registration of a client with the leader.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientRecord {
    /// The cluster node on which the client runs.
    pub node: String,
    /// The last epoch in which the client connected.
    pub epoch: u64,
}

/// The record that a call has taken effect. If the client repeats the call, the leader responds
/// from this record, and does not run the call again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The serial number of the call.
    pub serial: u64,
    /// The inode to which the call gave a name, or the number of bytes that it copied.
    pub result: u64,
}

/// A record, written in advance, of a call that gets its [`Receipt`] only after its change.
#[derive(Serialize, Deserialize)]
struct Announcement {
    /// The serial number of the call.
    serial: u64,
}

/// A record, written in advance, that a call is about to change a file's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Intent {
    /// The serial number of the call.
    pub serial: u64,
    /// The size of the file before the change.
    pub size: u64,
}

/// The progress of one client's changes to one file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct WriteMark {
    /// The client's changes up to this serial number are durable. Other clients may have changed
    /// the file since.
    pub durable_through: u64,
    pub intent: Option<Intent>,
}

/// The row of an inode that must outlive a change of leader, even without a name or stored data.
#[derive(Serialize, Deserialize)]
struct Kept;

impl Stored for ClientRecord {}
impl Stored for Receipt {}
impl Stored for Announcement {}
impl Stored for WriteMark {}
impl Stored for Kept {}

/// Builds the key of a row from its kind and the numbers that identify it.
fn row_key(kind: u8, numbers: &[u64]) -> Vec<u8> {
    let mut key = [PREFIX, &[kind]].concat();
    key.extend(numbers.iter().flat_map(|number| number.to_be_bytes()));
    key
}

/// Returns the number at `index` among those that [`row_key`] was given.
fn number_in(key: &[u8], index: usize) -> Option<u64> {
    let after_kind = PREFIX.len() + 1;
    let bytes = key.get(after_kind + keys::NUMBER_LEN * index..)?.first_chunk()?;
    Some(u64::from_be_bytes(*bytes))
}

/// Returns whether `key` belongs to one of the rows of this module.
pub(crate) fn is_client_row(key: &[u8]) -> bool {
    key.starts_with(PREFIX)
}

/// A receipt that is written in the same transaction as the change that it confirms.
#[derive(Clone)]
pub struct PendingReceipt {
    /// The key of the [`Receipt`] row.
    key: Vec<u8>,
    serial: u64,
    /// The row that the change writes or removes.
    changed_row: Vec<u8>,
}

thread_local! {
    /// The receipt of the call that this thread is running; see [`PendingReceipt::during`].
    static PENDING_RECEIPT: RefCell<Option<PendingReceipt>> = const { RefCell::new(None) };
}

impl PendingReceipt {
    /// Creates the receipt for a change to the entry `name` of the directory `ino`. Without a name,
    /// it is for a change to the inode `ino` itself.
    pub fn new(client: ClientId, slot: u16, serial: u64, ino: Ino, name: Option<&Name>) -> Self {
        let changed_row = match name {
            Some(name) => keys::under(keys::DENTRY, ino, name.as_bytes()),
            None => keys::inode(ino),
        };
        Self { key: row_key(RECEIPT, &[client.0, slot.into()]), serial, changed_row }
    }

    /// Runs `operation`, and adds the receipt to those of its transactions that make the change.
    pub fn during<T>(&self, operation: impl FnOnce() -> T) -> T {
        struct ClearOnDrop;
        impl Drop for ClearOnDrop {
            fn drop(&mut self) {
                PENDING_RECEIPT.take();
            }
        }

        PENDING_RECEIPT.set(Some(self.clone()));
        let _clear = ClearOnDrop;
        operation()
    }
}

/// Adds this thread's pending receipt to `tx`, if `tx` changes the row that the receipt is for.
pub(crate) fn add_pending_receipt(tx: &mut Tx<'_>) -> Result<()> {
    PENDING_RECEIPT.with_borrow(|pending| {
        let Some(pending) = pending else { return Ok(()) };
        // `tx.marked` has the keys of the rows that the transaction marks as changed.
        if !tx.marked.contains(&pending.changed_row) {
            return Ok(());
        }

        // The result is the inode that the directory entry now names, or 0 if there is none.
        let is_entry = pending.changed_row.first() == Some(&keys::DENTRY);
        let entry = if is_entry { tx.get::<DentryRecord>(&pending.changed_row)? } else { None };
        let result = entry.map_or(0, |entry| entry.ino.0);
        tx.put(pending.key.clone(), &Receipt { serial: pending.serial, result });
        Ok(())
    })
}

component! {
    /// The rows of a cluster's clients.
    pub struct ClientRows(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl ClientRows {
    /// Returns every registered client.
    pub fn clients(&self) -> Result<Vec<(ClientId, ClientRecord)>> {
        let mut clients = Vec::new();
        for (key, value) in self.db.snapshot()?.below(&row_key(CLIENT, &[]))? {
            let record = decode(&key, &value)?;
            clients.extend(number_in(&key, 0).map(|id| (ClientId(id), record)));
        }
        Ok(clients)
    }

    pub fn set_client(&self, client: ClientId, record: &ClientRecord) -> Result<()> {
        self.put(&row_key(CLIENT, &[client.0]), record)
    }

    /// Removes the rows of every client for which `is_wanted` is false, in one transaction.
    pub fn retain_clients(&self, is_wanted: impl Fn(ClientId) -> bool) -> Result<()> {
        let mut rows = Vec::new();
        for kind in [CLIENT, RECEIPT, ANNOUNCEMENT, MARK] {
            rows.extend(self.keys_below(&row_key(kind, &[]))?);
        }
        rows.retain(|key| number_in(key, 0).is_none_or(|id| !is_wanted(ClientId(id))));
        self.remove(&rows)
    }

    /// Returns the receipt that was last stored for a client's slot.
    pub fn receipt(&self, client: ClientId, slot: u16) -> Result<Option<Receipt>> {
        self.db.row(&row_key(RECEIPT, &[client.0, slot.into()]))
    }

    pub fn set_receipt(&self, client: ClientId, slot: u16, receipt: Receipt) -> Result<()> {
        self.put(&row_key(RECEIPT, &[client.0, slot.into()]), &receipt)
    }

    /// Records that the call in a client's slot is about to take effect.
    pub fn announce(&self, client: ClientId, slot: u16, serial: u64) -> Result<()> {
        self.put(&row_key(ANNOUNCEMENT, &[client.0, slot.into()]), &Announcement { serial })
    }

    pub fn remove_announcement(&self, client: ClientId, slot: u16) -> Result<()> {
        self.remove_if_present(row_key(ANNOUNCEMENT, &[client.0, slot.into()]))
    }

    /// Returns the slot and the serial number of each announced call of a client that has no
    /// receipt.
    pub fn unconfirmed_calls(&self, client: ClientId) -> Result<Vec<(u16, u64)>> {
        let mut calls = Vec::new();
        for (key, value) in self.db.snapshot()?.below(&row_key(ANNOUNCEMENT, &[client.0]))? {
            let Announcement { serial } = decode(&key, &value)?;
            if let Some(slot) = number_in(&key, 1).and_then(|slot| u16::try_from(slot).ok())
                && self.receipt(client, slot)?.is_none_or(|receipt| receipt.serial < serial)
            {
                calls.push((slot, serial));
            }
        }
        Ok(calls)
    }

    /// Returns a client's mark on a file, or the default mark if none is stored.
    pub fn mark(&self, client: ClientId, ino: Ino) -> Result<WriteMark> {
        Ok(self.db.row(&row_key(MARK, &[client.0, ino.0]))?.unwrap_or_default())
    }

    pub fn set_mark(&self, client: ClientId, ino: Ino, mark: WriteMark) -> Result<()> {
        self.put(&row_key(MARK, &[client.0, ino.0]), &mark)
    }

    pub fn remove_mark(&self, client: ClientId, ino: Ino) -> Result<()> {
        self.remove_if_present(row_key(MARK, &[client.0, ino.0]))
    }

    /// Returns the files on which a client has a [`WriteMark`].
    pub fn marked_files(&self, client: ClientId) -> Result<Vec<Ino>> {
        let rows = self.keys_below(&row_key(MARK, &[client.0]))?;
        Ok(rows.iter().filter_map(|key| number_in(key, 1)).map(Ino).collect())
    }

    /// Returns whether [`Self::keep`] is in effect for an inode.
    pub fn is_kept(&self, ino: Ino) -> Result<bool> {
        Ok(self.db.engine().get(&row_key(KEPT, &[ino.0]))?.is_some())
    }

    /// Makes an inode outlive a change of leader, even if it has no name or stored data.
    pub fn keep(&self, ino: Ino) -> Result<()> {
        self.put(&row_key(KEPT, &[ino.0]), &Kept)
    }

    pub fn stop_keeping(&self, ino: Ino) -> Result<()> {
        self.remove_if_present(row_key(KEPT, &[ino.0]))
    }

    pub fn kept_files(&self) -> Result<Vec<Ino>> {
        let rows = self.keys_below(&row_key(KEPT, &[]))?;
        Ok(rows.iter().filter_map(|key| number_in(key, 0)).map(Ino).collect())
    }

    /// Removes all of these rows, once no client can return.
    pub fn clear(&self) -> Result<()> {
        self.remove(&self.keys_below(PREFIX)?)
    }

    fn keys_below(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>> {
        let rows = self.db.snapshot()?.below(prefix)?;
        Ok(rows.into_iter().map(|(key, _)| key).collect())
    }

    fn put(&self, key: &[u8], row: &impl Stored) -> Result<()> {
        self.db.run(|tx| {
            tx.put(key.to_vec(), row);
            Ok(())
        })
    }

    fn remove_if_present(&self, key: Vec<u8>) -> Result<()> {
        if self.db.engine().get(&key)?.is_some() {
            self.remove(&[key])?;
        }
        Ok(())
    }

    fn remove(&self, rows: &[Vec<u8>]) -> Result<()> {
        if rows.is_empty() {
            return Ok(());
        }
        self.db.run(|tx| {
            for key in rows {
                tx.remove(key.clone());
            }
            Ok(())
        })
    }
}
