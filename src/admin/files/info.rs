//! Operations on one path: `cairn info` describes it and its replicas, `cairn cid` returns its CID,
//! and `cairn sync` waits until it has the copies that its policy requires.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use cairnfs_base::types::error::Result;
use cairnfs_base::types::{ByteSize, FileKind, Ino};
use cairnfs_metadata::CopyState;
use cairnfs_replication::{BackendStatus, CopyStatus, WriteResult};
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, vfs_failure};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::files::{GetCid, PathCid, SyncPath, SyncedPath};
use cairnfs_volume::protocol::operations::info::{GetInfo, Info, InfoCopy};

use crate::operation::{Context, Operation, Registered, register};
use crate::pin::format::rfc3339;
use crate::policy::ignore::describe_rule_for;
use crate::status::summary::unsynced_message;
use crate::ticking::with_ticks;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<GetInfo>(), register::<GetCid>(), register::<SyncPath>()];

impl Operation for GetInfo {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Info> {
        describe(volume, &self.path)
    }
}

impl Operation for GetCid {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<PathCid> {
        let (ino, display_path) = resolve(volume, &self.path)?;
        let link = volume.vfs.link_of(ino).map_err(|e| vfs_failure(e, &display_path))?;
        Ok(PathCid { cid: volume.vfs.public_cid(ino, &link)?.to_string() })
    }
}

impl Operation for SyncPath {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<SyncedPath> {
        sync(volume, &self.path, progress)
    }
}

/// Returns the details and replicas of a file or directory.
pub fn describe(volume: &Volume, path: &[u8]) -> Result<Info> {
    let (ino, display_path) = resolve(volume, path)?;
    let mut info = volume.vfs.info(ino).map_err(|e| vfs_failure(e, &display_path))?;
    let blocks = info.content.as_ref().map(|content| content.blocks);
    let ignored_by = info.inode.is_ignored.then(|| describe_rule_for(volume, path)).transpose()?;
    if ignored_by.is_some() {
        // The replicas of an equal file do not protect this one.
        info.content = None;
    }
    let is_directory = info.inode.kind == FileKind::Directory;
    let states = volume.replicator.copy_states();
    let copies = info
        .content
        .iter()
        .flat_map(|content| &content.copies)
        .map(|copy| InfoCopy {
            backend: copy.backend.to_string(),
            // The public `CopyState` has no variant for a stale copy. Like a claimed one, it still
            // has to be verified.
            state: match states.status(copy) {
                Some(CopyStatus::Stale) => CopyState::Claimed,
                _ => copy.state,
            },
            time: rfc3339(copy.at),
            method: copy.method,
        })
        .collect();

    // A pin is a file's content together with its replication state. An inode has at most one.
    let contents: Vec<_> = info.inode.content.zip(info.content.clone()).into_iter().collect();
    let pins = volume.replicator.show_pins(&contents)?;
    Ok(Info {
        path: display_path,
        inode: ino.0,
        kind: info.inode.kind.as_str().to_owned(),
        cid: volume.vfs.public_cid(ino, &info.link)?.to_string(),
        size: info.inode.size,
        blocks: blocks.unwrap_or(u64::from(!is_directory)),
        dag_bytes: info.link.tsize,
        pin: info.content.as_ref().map(|content| content.pin),
        status: pins.first().map(|pin| pin.status),
        policy: info.policy.to_string(),
        ignored_by,
        copies,
        result: None,
    })
}

/// Syncs `ino`, and reports progress even while one file takes long, with the bytes that the
/// backends have stored meanwhile. The inner result is that of the sync, and the outer one that of
/// the thread which runs it.
fn sync_with_progress(
    volume: &Volume,
    ino: Ino,
    progress: Progress<'_>,
) -> Result<Result<WriteResult, VfsError>> {
    let bytes_on = |status: &BackendStatus| volume.registry.stored_bytes(&status.id, status.used);
    let stored_bytes = || volume.registry.statuses().iter().map(bytes_on).sum::<u64>();
    let initial_bytes = stored_bytes();
    let start = Instant::now();
    let done = AtomicU64::new(0);
    let total = AtomicU64::new(1);
    let work = || {
        // Once the data is stored, advance the newest restore point that each backend holds in
        // full, so that the metadata that is stored next records it.
        let before_metadata = || volume.advance_whole_points();
        volume.vfs.sync_with(ino, &before_metadata, &mut |synced_count, found_count| {
            // The last file is not counted, because the metadata still has to be stored after it.
            done.store(synced_count.min(found_count - 1), Ordering::Relaxed);
            total.store(found_count, Ordering::Relaxed);
        })
    };

    with_ticks(work, || {
        let what = match stored_bytes().saturating_sub(initial_bytes) {
            0 => "files".to_owned(),
            bytes => {
                let rate = ByteSize(bytes / start.elapsed().as_secs().max(1));
                format!("files, {rate}/s, {} uploaded", ByteSize(bytes))
            }
        };
        let total = Some(total.load(Ordering::Relaxed));
        progress(ProgressReport { what, done: done.load(Ordering::Relaxed), total });
    })
}

/// Waits until a path reaches its policy's durability level, or cannot make progress.
pub fn sync(volume: &Volume, path: &[u8], progress: Progress<'_>) -> Result<SyncedPath> {
    let (ino, display_path) = resolve(volume, path)?;
    volume.replicator.probe_removable_disks();
    let result = sync_with_progress(volume, ino, progress)?;
    let result = result.map_err(|e| vfs_failure(e, &display_path))?;

    if matches!(result, WriteResult::BelowQuorum | WriteResult::NoReplication) {
        let policy = volume.vfs.policy_of(ino).map_err(|e| vfs_failure(e, &display_path))?;
        let local_is_replica = !volume.registry.is_local_cache();
        let required_copies =
            policy.copies_to_wait_for(usize::from(policy.target), local_is_replica);
        if required_copies > usize::from(local_is_replica) {
            // The client turns this message into an error.
            let text = unsynced_message(volume, &display_path, &policy, required_copies);
            return Ok(SyncedPath { path: display_path, result, waits: Some(text) });
        }
    }

    Ok(SyncedPath { path: display_path, result, waits: None })
}
