//! The files that the clients have open on the leader, and the one writer of each.
//!
//! A file's writer is the only client whose log may have changes to it. Its tenure ends with a mark
//! that this log must not be replayed, which is published once it is durable. Calls that could
//! affect a tenure take the file's permit, one at a time.

use std::collections::HashMap;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use cairnfs_metadata::ClientId;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A client's time as the writer of a file. The client stays the writer after a sync, because the
/// answer to that sync may not have reached it.
#[derive(Debug, Clone, Copy)]
pub(in crate::forward) struct Tenure {
    pub client: ClientId,
    /// The serial number of the writer's last change that was applied.
    pub serial: u64,
    /// All changes up to `serial` are durable.
    pub is_synced: bool,
}

#[derive(Default)]
struct SharedFile {
    /// The number of handles of each client.
    opens: HashMap<ClientId, usize>,
    tenure: Option<Tenure>,
    /// The mark that has ended the last tenure may not be durable yet.
    has_unpublished_mark: bool,
    permit: Arc<tokio::sync::Mutex<()>>,
    /// The number of calls that hold the permit, or wait for it.
    calls: usize,
}

impl SharedFile {
    fn is_unused(&self) -> bool {
        self.opens.is_empty() && self.calls == 0
    }
}

/// Says which handles of a file are closed after a release. Each variant includes the earlier ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::forward) enum ClosedHandles {
    /// The client still has other handles of the file.
    Handle,
    /// It was the client's last handle, but other clients have the file open.
    AllOfClient,
    /// No client has the file open any more.
    All,
}

/// The leader's table of the files that clients have open, or that a call is using.
#[derive(Default)]
pub(in crate::forward) struct SharedFiles(Mutex<HashMap<Ino, SharedFile>>);

/// The exclusive right to change a file, to open it or to remove one of its names.
pub(in crate::forward) struct FilePermit<'f> {
    files: &'f SharedFiles,
    pub ino: Ino,
    /// `None` only during the wait.
    guard: Option<OwnedMutexGuard<()>>,
}

impl SharedFiles {
    /// Waits for the permit of a file.
    pub async fn acquire(&self, ino: Ino) -> FilePermit<'_> {
        let lock = self.with_entry(ino, |file| {
            file.calls += 1;
            Arc::clone(&file.permit)
        });
        // Built before the wait, so that its drop also undoes the count if the call is cancelled.
        let mut permit = FilePermit { files: self, ino, guard: None };
        permit.guard = Some(lock.lock_owned().await);
        permit
    }

    pub fn note_open(&self, ino: Ino, client: ClientId) {
        self.with_entry(ino, |file| *file.opens.entry(client).or_default() += 1);
    }

    /// Notes that a client has released a handle. Its last release also ends its tenure, because a
    /// client drops its log of a file before that.
    pub fn note_release(&self, ino: Ino, client: ClientId) -> ClosedHandles {
        self.with_entry(ino, |file| {
            let handles = file.opens.remove(&client).unwrap_or(0);
            debug_assert!(handles > 0, "a handle was released twice");
            if handles > 1 {
                file.opens.insert(client, handles - 1);
                return ClosedHandles::Handle;
            }

            file.tenure.take_if(|tenure| tenure.client == client);
            if file.opens.is_empty() { ClosedHandles::All } else { ClosedHandles::AllOfClient }
        })
    }

    /// Returns the clients that have the file open.
    pub fn clients_of(&self, ino: Ino) -> Vec<ClientId> {
        self.0.lock().get(&ino).map(|file| file.opens.keys().copied().collect()).unwrap_or_default()
    }

    pub fn tenure(&self, ino: Ino) -> Option<Tenure> {
        self.0.lock().get(&ino)?.tenure
    }

    /// Notes a sync that began when the file had the tenure `before`. The tenure counts as synced
    /// only if no change has been applied since.
    pub fn note_synced(&self, ino: Ino, before: Tenure) {
        self.with_entry(ino, |file| {
            if let Some(tenure) = &mut file.tenure
                && (tenure.client, tenure.serial) == (before.client, before.serial)
            {
                tenure.is_synced = true;
            }
        });
    }

    pub fn unsynced_files_of(&self, client: ClientId) -> Vec<Ino> {
        let is_unsynced = |tenure: Tenure| tenure.client == client && !tenure.is_synced;
        let files = self.0.lock();
        let unsynced = files.iter().filter(|(_, file)| file.tenure.is_some_and(is_unsynced));
        unsynced.map(|(ino, _)| *ino).collect()
    }

    /// Applies `change` to a file's entry, which exists only while the file is open or in use.
    fn with_entry<T>(&self, ino: Ino, change: impl FnOnce(&mut SharedFile) -> T) -> T {
        let mut files = self.0.lock();
        let file = files.entry(ino).or_default();
        let result = change(file);
        if file.is_unused() {
            files.remove(&ino);
        }
        result
    }
}

impl FilePermit<'_> {
    pub fn tenure(&self) -> Option<Tenure> {
        self.files.tenure(self.ino)
    }

    /// Makes `client` the writer, with unsynced changes up to at least `serial`.
    pub fn note_change(&self, client: ClientId, serial: u64) {
        self.files.with_entry(self.ino, |file| {
            debug_assert!(
                file.tenure.is_none_or(|tenure| tenure.client == client),
                "a file has two writers"
            );
            let serial = file.tenure.map_or(serial, |tenure| tenure.serial.max(serial));
            file.tenure = Some(Tenure { client, serial, is_synced: false });
        });
    }

    /// Notes that the writer's mark now covers all of its changes.
    pub fn end_tenure(&self) {
        self.files.with_entry(self.ino, |file| {
            file.tenure = None;
            file.has_unpublished_mark = true;
        });
    }

    pub fn has_unpublished_mark(&self) -> bool {
        self.files.with_entry(self.ino, |file| file.has_unpublished_mark)
    }

    pub fn note_published(&self) {
        self.files.with_entry(self.ino, |file| file.has_unpublished_mark = false);
    }
}

impl Drop for FilePermit<'_> {
    fn drop(&mut self) {
        self.guard = None;
        self.files.with_entry(self.ino, |file| {
            debug_assert!(file.calls > 0, "a file's permit was released twice");
            file.calls -= 1;
        });
    }
}
