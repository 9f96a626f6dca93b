//! Applies the volume's [`OwnerMap`] to the ids in requests and replies.

pub(super) mod map;

use fuser::{Owner, ReplyCreate};

use self::map::OwnerMap;
use super::reply::send_created;
use crate::interface::{Entry, OpenedEntry};

/// Translates between the user and group IDs that are stored and those that the kernel sees.
#[derive(Clone, Copy)]
pub(super) struct Owners {
    pub map: OwnerMap,
}

impl Owners {
    /// Returns the owner to store for a file that `caller` creates.
    pub fn owner_to_store(self, caller: Owner) -> Owner {
        Owner { uid: self.map.stored_uid(caller.uid), gid: self.map.stored_gid(caller.gid) }
    }

    /// Returns `entry` with the owner and group that the kernel is to see.
    pub fn entry_for_kernel(self, mut entry: Entry) -> Entry {
        entry.record.uid = self.map.shown_uid(entry.record.uid);
        entry.record.gid = self.map.shown_gid(entry.record.gid);
        entry
    }

    /// Wraps the reply function `send`, so that it gets the entry with the kernel's IDs.
    pub fn map_reply<R>(self, send: impl FnOnce(R, Entry)) -> impl FnOnce(R, Entry) {
        move |reply, entry| send(reply, self.entry_for_kernel(entry))
    }

    /// Like [`Self::map_reply`], for the reply to a creation.
    pub fn map_create_reply(self) -> impl FnOnce(ReplyCreate, OpenedEntry) {
        move |reply, OpenedEntry { entry, opened }| {
            send_created(reply, &self.entry_for_kernel(entry), opened);
        }
    }
}
