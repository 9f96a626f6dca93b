//! Named crash points, at which a test can kill the process with SIGKILL.
//!
//! `CAIRN_CRASH_AT=NAME` or `NAME:N` kills the process when it reaches the point NAME for the Nth
//! time (default 1). Builds without debug assertions, including releases, contain neither the names
//! nor the variable.

/// All crash points, grouped by layer in the order in which a file passes them.
/// `tests/program/durability/failpoints.rs` crashes at each one and checks the resulting state. It
/// also fails if this list and the code disagree.
#[cfg(debug_assertions)]
pub const NAMES: &[&str] = &[
    // Writing file data to a segment or a pack.
    "store.staging.spilled",
    "store.staging.synced",
    "store.staging.named",
    "store.staging.set_aside",
    "store.staging.aside_removed",
    "store.seal.synced",
    "store.seal.renamed",
    "store.seal.named",
    "store.seal.indexed",
    "store.pack.begun",
    "store.pack.appended",
    "store.pack.rolled_over",
    "store.pack.synced",
    "store.pack.named",
    "store.pack.indexed",
    "store.pack.closed",
    // Store recovery.
    "store.recover.cut",
    "store.recover.discarded",
    // Local garbage collection.
    "store.collect.dropped",
    "store.collect.persisted",
    "store.collect.punched",
    "store.collect.unmarked",
    "store.collect.removed",
    "store.compact.trimmed",
    "store.compact.moved",
    "daemon.collect.begun",
    "daemon.collect.marked",
    "daemon.collect.checkpointed",
    "daemon.collect.rows_removed",
    // Cache eviction.
    "replication.evict.begun",
    "replication.evict.decided",
    // Backend garbage collection.
    "collect.begun",
    "collect.marked",
    "collect.checkpointed",
    "collect.listed",
    "collect.condemned",
    "collect.rows",
    "collect.deleted",
    "collect.compacting",
    // Commit and fsync.
    "vfs.commit.hashed",
    "vfs.commit.appended",
    "vfs.commit.sealed",
    "vfs.commit.durable",
    "vfs.commit.committed",
    "vfs.commit.settled",
    "vfs.fsync.staged",
    "vfs.fsync.recorded",
    "vfs.fsync.committed",
    "vfs.fsync.replicated",
    "vfs.adopt.adopted",
    "vfs.adopt.persisted",
    "vfs.orphan.reaped",
    // The metadata engine.
    "metadata.persist.begun",
    "metadata.persist.ended",
    "metadata.log.set_aside",
    "metadata.log.cut",
    // Base, delta and manifest.
    "checkpoint.write.noted",
    "checkpoint.table.written",
    "checkpoint.table.named",
    "checkpoint.delta.written",
    "checkpoint.base.begun",
    "checkpoint.base.written",
    "checkpoint.manifest.written",
    "checkpoint.manifest.named",
    "checkpoint.marks.cleared",
    "checkpoint.old.removing",
    "checkpoint.old.removed",
    "checkpoint.upload.files",
    "checkpoint.upload.manifest",
    "checkpoint.upload.named",
    "checkpoint.upload.trimmed",
    // Replication.
    "replication.send.sent",
    "replication.send.recorded",
    "backend.put.written",
    "backend.put.synced",
    "backend.put.shown",
    "backend.pack.written",
    "backend.pack.synced",
    "backend.pack.shown",
    "backend.pack.provisional",
    "backend.name.written",
    "backend.name.shown",
    // The replicated journal. `tests/program/durability/journal.rs` crashes at these.
    "journal.patch.staged",
    "journal.record.captured",
    "journal.record.persisted",
    "backend.journal.created",
    "backend.journal.appended",
    "journal.record.stored",
    "journal.record.acknowledged",
    "journal.chain.released",
    "journal.trim.begun",
    "journal.trim.deleted",
    "journal.fenced",
    "journal.replay.staged",
    "journal.replay.persisted",
    // A FUSE request is received but has no reply yet.
    "fuse.getattr.taken",
    // Import.
    "daemon.import.recorded",
    "daemon.import.grafted",
    "daemon.import.named",
    // Backend removal.
    "daemon.remove.configured",
    // Backend replacement.
    "daemon.replace.added",
    "daemon.move.begun",
    "daemon.replace.emptied",
    "daemon.replace.forgotten",
    // Unmount.
    "daemon.end.unmounted",
    "daemon.end.drained",
    "daemon.end.committed",
    "daemon.end.checkpointed",
    "daemon.end.persisted",
    "daemon.end.closed",
    // Volume recovery and rebuild.
    "recover.fetched",
    "recover.loaded",
    "recover.settled",
    "recover.identified",
    "recover.replanned",
    "rebuild.staged",
    "rebuild.moved",
    // Following. `tests/program/cluster/followers.rs` crashes at these.
    "follow.applied",
    "follow.promoting",
    // Moving a folder. `tests/program/mount/adopt.rs` crashes at these.
    "adopt.remembered",
    "adopt.configured",
    "adopt.begun",
    "readopt.cleared",
    "adopt.committed",
    "adopt.copied",
    "adopt.protected",
    "adopt.removing",
    "adopt.set_aside",
    "adopt.unlinked",
    "adopt.removed",
    "adopt.directory_removed",
    "adopt.emptied",
    "adopt.ended",
    "leave.listed",
    "leave.begun",
    "leave.written",
    "leave.linked",
    "leave.named",
    "leave.synced",
    "leave.dropped",
    "leave.revealed",
    "leave.directory_finished",
    "leave.ended",
    // Backups. `tests/program/archive/backup/model.rs` crashes at these.
    "backup.part.stored",
    "backup.part.indexed",
    "backup.head.pending",
    "backup.prune.forgotten",
    "backup.prune.rewritten",
];

/// Marks the crash point `name`. Kills the process if `CAIRN_CRASH_AT` selects it.
#[inline]
pub fn reach(name: &'static str) {
    #[cfg(debug_assertions)]
    armed::reach(name);
    #[cfg(not(debug_assertions))]
    let _: &str = name;
}

#[cfg(debug_assertions)]
mod armed {
    use std::sync::OnceLock;
    use std::sync::atomic::{AtomicU64, Ordering};

    /// The crash point that `CAIRN_CRASH_AT` selects.
    struct Armed {
        name: String,
        /// Counts down on each visit. The visit that finds it at 1 kills the process.
        hits_left: AtomicU64,
    }

    static ARMED: OnceLock<Option<Armed>> = OnceLock::new();

    fn from_environment() -> Option<Armed> {
        let text = std::env::var("CAIRN_CRASH_AT").ok()?;
        let (name, hits) = text.split_once(':').unwrap_or((&text, "1"));
        Some(Armed { name: name.to_owned(), hits_left: AtomicU64::new(hits.parse().unwrap_or(1)) })
    }

    pub(super) fn reach(name: &str) {
        let Some(armed) = ARMED.get_or_init(from_environment) else { return };
        if armed.name != name || armed.hits_left.fetch_sub(1, Ordering::Relaxed) != 1 {
            return;
        }

        eprintln!("killed at {name}");
        let killed =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        if killed.is_err() {
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::NAMES;

    #[test]
    fn every_point_has_one_name() {
        let mut names = NAMES.to_vec();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), NAMES.len());
    }
}
