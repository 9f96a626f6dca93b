//! Keeps the memory mappings of a node's programs current.
//!
//! The kernel revalidates a file's cached pages for a read, but not for a mapping, which would
//! therefore miss the writes of other nodes. So each node periodically looks for changes to its
//! open files, and has the kernel drop their pages. It looks in its own copy of the tree, which
//! needs no request to the leader.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use cairnfs_base::types::Ino;

use super::client::Client;
use crate::active::{ChangeStamp, SHARED_TTL};

/// The state of the open files at the last check for changes.
#[derive(Default)]
pub(super) struct Mappings {
    checked_at: Option<Instant>,
    /// The version and ctime of each open file at the last check.
    stamps: HashMap<Ino, ChangeStamp>,
}

impl Mappings {
    /// Has the kernel drop its pages of the open files that have changed. Does nothing if the
    /// last check was less than `SHARED_TTL` ago.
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
