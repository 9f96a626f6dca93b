//! Locks that keep a prune from deleting data that another process uses.
//!
//! A lock covers a whole target. Processes that read or add objects share it, and a process that
//! deletes backups or their data holds it exclusively.
//!
//! A lock is an object named `MODE-MACHINE-PID-NONCE`. A process stores its lock and then lists the
//! others, so of two conflicting processes at least one sees the other. Locks do not expire: a
//! process that ended is detected on its own machine, and elsewhere needs `cairn backup unlock`.
//! If the storage's access keys allow no deletions, a lock is cancelled by a second object whose
//! name ends in `-released`.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use cairnfs_base::types::{cid, hex};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::Progress;
use super::error::{BackupError, Message, Result};
use super::store::Store;

pub(super) const FOLDER: &str = "locks";
/// The suffix of an object that cancels the lock of the same name.
const RELEASED: &str = "-released";
/// The number of hash bytes that identify a machine in the name of a lock.
const MACHINE_ID_BYTES: usize = 8;

const POLLS_PER_SECOND: u64 = 2;
/// A backup waits for a prune on this machine for up to an hour, polling every [`POLL_INTERVAL`].
const MAX_POLLS: u64 = POLLS_PER_SECOND * 3600;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A lock on a target, released on drop.
pub(super) struct Lock<'s> {
    store: &'s dyn Store,
    name: String,
}

/// Identifies the set of processes whose ids this process can check.
fn machine_id() -> String {
    // A source that does not exist on this system is left out.
    let mut identity = std::fs::read("/etc/machine-id").unwrap_or_default();
    identity.extend(std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default());
    let pid_namespace = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    identity.extend(pid_namespace.as_os_str().as_bytes());
    hex(&cid::sha256(&identity)[..MACHINE_ID_BYTES])
}

/// The names of the locks that this process holds. Any other lock with this process ID is stale:
/// either its release failed, or an earlier process had the same ID.
static OWN_LOCKS: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Returns whether the holder of a lock of this machine is gone.
fn is_stale(name: &str, pid: &str) -> bool {
    if pid == std::process::id().to_string() {
        return !OWN_LOCKS.lock().contains(name);
    }
    let pid = pid.parse().ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Deletes a lock, or cancels it if the keys allow no deletions.
fn release(store: &dyn Store, name: &str) -> Result<()> {
    if store.try_delete(&[format!("{FOLDER}/{name}")])? {
        return Ok(());
    }
    store.put_marker(&format!("{FOLDER}/{name}{RELEASED}"))
}

/// Deletes cancelled locks together with their markers. Fails if the keys allow no deletions.
fn delete_released(store: &dyn Store, released: &[String]) -> Result<()> {
    for name in released {
        let objects = [format!("{FOLDER}/{name}"), format!("{FOLDER}/{name}{RELEASED}")];
        if !store.try_delete(&objects)? {
            return Err(BackupError::Blocked(Message::with_hint(
                "the target refuses deletions, so nothing was removed",
                "run `cairn backup prune` with keys that can delete",
            )));
        }
    }
    Ok(())
}

/// The names of the locks in a target.
struct ListedLocks {
    held: Vec<String>,
    /// The locks that a `-released` object has cancelled.
    released: Vec<String>,
}

fn list_locks(store: &dyn Store) -> Result<ListedLocks> {
    let names: BTreeSet<String> = store.list(FOLDER)?.into_iter().collect();
    let locks = names.iter().filter(|name| !name.ends_with(RELEASED)).cloned();
    let (held, released) = locks.partition(|name| !names.contains(&format!("{name}{RELEASED}")));
    Ok(ListedLocks { held, released })
}

impl<'s> Lock<'s> {
    /// Takes the lock of a process that reads or adds objects.
    pub fn shared(store: &'s dyn Store) -> Result<Self> {
        Self::take(store, "shared")
    }

    /// Like [`Lock::shared`], but waits while a process on this machine holds the exclusive lock.
    /// It does not wait for another machine, whose process may have ended unnoticed.
    #[expect(clippy::disallowed_methods, reason = "nothing announces that a lock is released")]
    pub fn shared_when_free(store: &'s dyn Store, progress: Progress<'_>) -> Result<Self> {
        let local_exclusive_prefix = format!("exclusive-{}-", machine_id());
        let is_remote_exclusive = |name: &String| {
            name.starts_with("exclusive-") && !name.starts_with(&local_exclusive_prefix)
        };

        for poll in 0..MAX_POLLS {
            let attempt = Self::shared(store);
            let is_busy = matches!(attempt, Err(BackupError::Busy(_)));
            if !is_busy || list_locks(store)?.held.iter().any(is_remote_exclusive) {
                return attempt;
            }

            progress("seconds waited for a prune", poll / POLLS_PER_SECOND, None)?;
            std::thread::sleep(POLL_INTERVAL);
        }

        Self::shared(store)
    }

    /// Takes the lock of a process that deletes objects.
    pub fn exclusive(store: &'s dyn Store) -> Result<Self> {
        Self::take(store, "exclusive")
    }

    /// Takes a shared lock, or none if the target cannot be written, as on a read-only disk.
    pub fn for_reading(store: &'s dyn Store) -> Result<Option<Self>> {
        match Self::shared(store) {
            Err(busy @ BackupError::Busy(_)) => Err(busy),
            Err(error) => {
                tracing::debug!(%error, "reading the backup target without a lock");
                Ok(None)
            }
            Ok(lock) => Ok(Some(lock)),
        }
    }

    /// Stores a lock whose `mode` is `shared` or `exclusive`, and fails with `Busy` if another lock
    /// conflicts with it.
    fn take(store: &'s dyn Store, mode: &str) -> Result<Self> {
        let machine = machine_id();
        let nonce = uuid::Uuid::new_v4().simple();
        let name = format!("{mode}-{machine}-{}-{nonce}", std::process::id());

        // Register the name first, or another thread could take the stored lock for a stale one.
        OWN_LOCKS.lock().insert(name.clone());
        let stored = store.put_marker(&format!("{FOLDER}/{name}"));
        if let Err(error) = stored {
            OWN_LOCKS.lock().remove(&name);
            return Err(error);
        }
        let lock = Self { store, name };

        let ListedLocks { held, released } = list_locks(store)?;
        for other in held.iter().filter(|other| **other != lock.name) {
            // An object whose name is not that of a lock is ignored.
            let fields: Vec<&str> = other.split('-').collect();
            let [other_mode, other_machine, pid, _nonce] = fields[..] else { continue };

            if other_machine == machine && is_stale(other, pid) {
                release(store, other)?;
            } else if mode == "exclusive" || other_mode == "exclusive" {
                let which = if other_machine == machine { "this" } else { "another" };
                return Err(BackupError::Busy(Message::with_hint(
                    format!("the backup target is in use by process {pid} on {which} machine"),
                    "wait for it to finish; if it has ended, run `cairn backup unlock`",
                )));
            }
        }

        // An exclusive lock is taken in order to delete, so its keys must be able to.
        if mode == "exclusive" {
            delete_released(store, &released)?;
        }
        Ok(lock)
    }

    /// Fails if the lock was removed, because another process may then have changed the target.
    pub fn confirm(&self) -> Result<()> {
        if list_locks(self.store)?.held.contains(&self.name) {
            return Ok(());
        }
        Err(BackupError::Busy("the target was unlocked during this command; run it again".into()))
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        if let Err(error) = release(self.store, &self.name) {
            tracing::warn!(%error, "cannot release the backup target; run `cairn backup unlock`");
        }
        OWN_LOCKS.lock().remove(&self.name);
    }
}
