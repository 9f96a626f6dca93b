//! The truncations and copies that have begun, and have no durable receipt yet.
//!
//! These changes have no metadata transaction that could include their receipt. So a successor may
//! have the change without the receipt, and must then run it again. That is harmless as long as
//! nobody has used the file in between.
//!
//! The leader therefore *announces* such a change in a row before it applies it. A successor that
//! finds the row without a receipt extends its grace period, until the client has repeated the
//! call. Within one term, the leader remembers that it has applied the change, in case the call is
//! dropped with its connection.

use std::collections::HashMap;

use cairnfs_base::types::Ino;
use cairnfs_metadata::ClientId;

use crate::forward::call::CallNumber;

/// A client's slot, which serves one call at a time.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ClientSlot {
    pub client: ClientId,
    pub slot: u16,
}

/// How far a change has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// An earlier leader has announced the change, and may have applied it.
    Inherited,
    /// This leader has applied the change to the file `ino`. `result` is for its receipt.
    Applied { ino: Ino, result: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Change {
    pub serial: u64,
    pub stage: Stage,
}

/// The unfinished change in each slot of a term's clients.
#[derive(Default)]
pub(in crate::forward) struct Unfinished(HashMap<ClientSlot, Change>);

impl Unfinished {
    pub(super) fn insert(&mut self, slot: ClientSlot, change: Change) {
        self.0.insert(slot, change);
    }

    /// Returns the stage of the change that has this `number`, if it is unfinished.
    pub(super) fn stage(&self, client: ClientId, number: CallNumber) -> Option<Stage> {
        let change = self.0.get(&ClientSlot { client, slot: number.slot })?;
        (change.serial == number.serial).then_some(change.stage)
    }

    /// Returns whether the grace period waits for the call that has this `number`.
    pub fn is_inherited(&self, client: ClientId, number: CallNumber) -> bool {
        self.stage(client, number) == Some(Stage::Inherited)
    }

    /// Returns the slots of the changes that wait for their repetition.
    pub(super) fn inherited(&self) -> Vec<ClientSlot> {
        let inherited = self.0.iter().filter(|(_, change)| change.stage == Stage::Inherited);
        inherited.map(|(slot, _)| *slot).collect()
    }

    /// Returns the unfinished changes that this leader has applied to `file`.
    pub(super) fn applied_to(&self, file: Ino) -> Vec<(ClientSlot, Change)> {
        let is_applied = |stage| matches!(stage, Stage::Applied { ino, .. } if ino == file);
        let applied = self.0.iter().filter(|(_, change)| is_applied(change.stage));
        applied.map(|(slot, change)| (*slot, *change)).collect()
    }

    /// Forgets the change in a slot, if `is_meant` accepts it.
    pub(super) fn remove_if(&mut self, slot: ClientSlot, is_meant: impl FnOnce(&Change) -> bool) {
        if self.0.get(&slot).is_some_and(is_meant) {
            self.0.remove(&slot);
        }
    }

    pub(super) fn remove_client(&mut self, client: ClientId) {
        self.0.retain(|slot, _| slot.client != client);
    }
}
