//! Locks that keep a prune from deleting parts that another process uses.
//!
//! A lock is an object named `MODE-MACHINE-PID-NONCE`. A process stores its lock and then lists the
//! others, so of two conflicting processes at least one sees the other. Locks do not expire: a
//! process that ended is detected on its own machine, and elsewhere needs `cairn backup unlock`.

use std::os::unix::ffi::OsStrExt;

use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::error::BackupError;
use super::store::Store;
use crate::types::{cid, hex};

pub(super) const FOLDER: &str = "locks";

/// A lock on a target, released on drop.
pub(super) struct Lock<'s> {
    store: &'s dyn Store,
    name: String,
}

/// Identifies the set of processes whose ids this process can check.
fn machine() -> String {
    // A source that does not exist on this system is left out.
    let mut facts = std::fs::read("/etc/machine-id").unwrap_or_default();
    facts.extend(std::fs::read("/proc/sys/kernel/hostname").unwrap_or_default());
    facts
        .extend(std::fs::read_link("/proc/self/ns/pid").unwrap_or_default().as_os_str().as_bytes());
    hex(&cid::sha256(&facts)[..8])
}

fn has_ended(pid: &str) -> bool {
    let pid = pid.parse().ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

impl<'s> Lock<'s> {
    /// Takes the lock of a process that reads or adds objects.
    pub fn shared(store: &'s dyn Store) -> Result<Self, BackupError> {
        Self::take(store, "shared")
    }

    /// Takes the lock of a process that deletes objects.
    pub fn exclusive(store: &'s dyn Store) -> Result<Self, BackupError> {
        Self::take(store, "exclusive")
    }

    /// Takes a shared lock, or none if the target cannot be written, as on a read-only disk.
    pub fn for_reading(store: &'s dyn Store) -> Result<Option<Self>, BackupError> {
        match Self::shared(store) {
            Err(busy @ BackupError::Busy(_)) => Err(busy),
            Err(error) => {
                tracing::debug!(%error, "reading the backup target without a lock");
                Ok(None)
            }
            Ok(lock) => Ok(Some(lock)),
        }
    }

    fn take(store: &'s dyn Store, mode: &str) -> Result<Self, BackupError> {
        let (machine, nonce) = (machine(), uuid::Uuid::new_v4().simple());
        let name = format!("{mode}-{machine}-{}-{nonce}", std::process::id());
        store.put_marker(&format!("{FOLDER}/{name}"))?;
        let lock = Self { store, name };
        for other in store.list(FOLDER)?.iter().filter(|other| **other != lock.name) {
            let [other_mode, other_machine, pid, _] = other.split('-').collect::<Vec<_>>()[..]
            else {
                continue;
            };
            if other_machine == machine && has_ended(pid) {
                store.delete(&[format!("{FOLDER}/{other}")])?;
            } else if mode == "exclusive" || other_mode == "exclusive" {
                let place = if other_machine == machine { "this" } else { "another" };
                return Err(BackupError::Busy(format!(
                    "the backup target is in use by process {pid} on {place} machine\nhint: wait \
                     for it to finish; if it has ended, run `cairn backup unlock`"
                )));
            }
        }
        Ok(lock)
    }

    /// Fails if the lock was removed, because another process may then have changed the target.
    pub fn confirm(&self) -> Result<(), BackupError> {
        if self.store.list(FOLDER)?.contains(&self.name) {
            return Ok(());
        }
        Err(BackupError::Busy("the target was unlocked during this command; run it again".into()))
    }
}

impl Drop for Lock<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.store.delete(&[format!("{FOLDER}/{}", self.name)]) {
            tracing::warn!(%error, "cannot release the backup target; run `cairn backup unlock`");
        }
    }
}
