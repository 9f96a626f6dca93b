//! Keeps the memory mappings of a node's programs current.
//!
//! The kernel revalidates a file's pages for a read, but not for a mapping. This node's own copy of
//! the tree shows when an open file has changed, without a request to the leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use super::client::Client;
use crate::types::Ino;
use crate::vfs::active::{ChangeStamp, SHARED_TTL};

/// The state of the open files at the last check for changes.
#[derive(Default)]
pub(super) struct Mappings {
    checked_at: Option<Instant>,
    /// The stamp of each open file at the last check.
    stamps: HashMap<Ino, ChangeStamp>,
}

impl Mappings {
    /// Has the kernel drop its pages of the open files that have changed, if a check is due.
    pub fn refresh(&mut self, client: &Client) {
        if self.checked_at.is_some_and(|checked_at| checked_at.elapsed() < SHARED_TTL) {
            return;
        }
        self.checked_at = Some(Instant::now());

        let vfs = Arc::clone(&client.own_vfs.get());
        let previous_stamps = std::mem::take(&mut self.stamps);
        for ino in client.files.logs.open_files() {
            // A new file may not have reached this node's tree yet.
            let Ok(record) = vfs.attributes(ino) else { continue };
            let stamp = ChangeStamp::from(&record);
            self.stamps.insert(ino, stamp);

            let has_changed = match previous_stamps.get(&ino) {
                Some(previous) => *previous != stamp,
                None => client.pages.has_changed_since_open(ino, &record),
            };
            if has_changed {
                client.pages.invalidate(ino);
                vfs.base.kernel.invalidate_data(ino);
            }
        }
    }
}
