//! The syncs that the leader makes on its own, so that a successor needs at most one client's log
//! to restore a file.
//!
//! Each client logs its unsynced changes, and replays that log to a new leader after a failover. A
//! *tenure* is the time during which one client is a file's writer.
//!
//! Before another client changes a file, the leader makes the current writer's changes durable, and
//! records in that writer's mark that its log must not be replayed. It holds the file's *permit*, a
//! per-file lock, while it does so. To *publish* such a record is to wait until it is durable.

use std::sync::Arc;

use cairnfs_base::types::Ino;
use cairnfs_metadata::{Checks, ClientId, Receipt, WriteMark};

use super::shared_files::FilePermit;
use super::term::Term;
use super::unfinished::Stage;
use crate::error::Result;
use crate::filesystem::Vfs;
use crate::forward::task::resolve;
use crate::handle::{HandleId, OpenOptions};
use crate::interface::Response;

/// A handle that the leader opens for its own use. Dropping it releases the handle.
pub(in crate::forward) struct TemporaryHandle {
    vfs: Arc<Vfs>,
    pub id: HandleId,
}

impl TemporaryHandle {
    pub fn open(vfs: Arc<Vfs>, ino: Ino, options: OpenOptions, checks: Checks) -> Result<Self> {
        let options = OpenOptions { no_access_time: true, ..options };
        let id = vfs.files.open_file(ino, options, checks)?;
        Ok(Self { vfs, id })
    }

    pub async fn fsync(&self) -> Result<()> {
        resolve(Response::Blocking(Box::new(self.vfs.fsync_steps(self.id)))).await
    }

    /// Like [`Self::fsync`], but commits the file as blocks instead of journaling a patch.
    async fn commit_blocks(&self) -> Result<()> {
        resolve(Response::Blocking(Box::new(self.vfs.syncs.seal_steps(self.id)))).await
    }
}

impl Drop for TemporaryHandle {
    fn drop(&mut self) {
        if let Err(error) = self.vfs.release(self.id) {
            tracing::warn!(%error, "cannot close a file that the leader has opened for a node");
        }
    }
}

/// Makes a file's present data durable, also if it has no name.
pub(in crate::forward) async fn make_durable(term: &Term, ino: Ino) -> Result<()> {
    let vfs = term.writable_vfs()?;
    let tenure_before = term.files.tenure(ino);
    let is_nameless = vfs.attributes(ino)?.nlink == 0;
    let file = TemporaryHandle::open(vfs, ino, OpenOptions::default(), Checks::All)?;

    // The journal has no patches of nameless files, so the data is committed as blocks. A new
    // leader would delete such a file, unless it is recorded as one to keep.
    if is_nameless {
        file.commit_blocks().await?;
        let rows = term.client_rows()?;
        if !rows.is_kept(ino)? {
            rows.keep(ino)?;
            term.publish(ino).await?;
        }
    } else {
        file.fsync().await?;
    }

    if let Some(tenure) = tenure_before {
        term.files.note_synced(ino, tenure);
    }
    Ok(())
}

/// Prepares the removal of an open file's last name. The journal has no patches of nameless files,
/// so the file is committed now, and is recorded as one that a new leader must keep.
pub(in crate::forward) async fn keep_without_name(
    term: &Term,
    permit: &FilePermit<'_>,
) -> Result<()> {
    let file = TemporaryHandle::open(
        term.writable_vfs()?,
        permit.ino,
        OpenOptions::default(),
        Checks::All,
    )?;
    file.commit_blocks().await?;

    term.client_rows()?.keep(permit.ino)?;
    mark_log_obsolete(term, permit)
}

/// Makes the writer's changes durable, and notes that it must not replay them.
pub(in crate::forward) async fn end_tenure(term: &Term, permit: &FilePermit<'_>) -> Result<()> {
    if permit.tenure().is_some_and(|tenure| !tenure.is_synced) {
        make_durable(term, permit.ino).await?;
    }
    mark_log_obsolete(term, permit)
}

/// Ends the tenure of the file's writer, and records in its mark that its log must not be replayed.
/// The changes in that log must be durable already.
pub(in crate::forward) fn mark_log_obsolete(term: &Term, permit: &FilePermit<'_>) -> Result<()> {
    let Some(tenure) = permit.tenure() else { return Ok(()) };
    let rows = term.client_rows()?;

    let durable_through = rows.mark(tenure.client, permit.ino)?.durable_through;
    let mark = WriteMark { durable_through: durable_through.max(tenure.serial), intent: None };
    rows.set_mark(tenure.client, permit.ino, mark)?;
    permit.end_tenure();
    Ok(())
}

/// Makes the truncations and copies that were applied to a file durable, and then their receipts.
/// This must precede any other change of the file, which a repetition would otherwise undo.
pub(in crate::forward) async fn finish_changes(term: &Term, permit: &FilePermit<'_>) -> Result<()> {
    if term.unfinished.lock().applied_to(permit.ino).is_empty() {
        return Ok(());
    }
    make_durable(term, permit.ino).await?;
    mark_log_obsolete(term, permit)?;

    let rows = term.client_rows()?;
    let changes = {
        // The lock keeps a later call in the same slot from storing its receipt first.
        let unfinished = term.unfinished.lock();
        let changes = unfinished.applied_to(permit.ino);
        for (slot, change) in &changes {
            if let Stage::Applied { result, .. } = change.stage {
                rows.set_receipt(
                    slot.client,
                    slot.slot,
                    Receipt { serial: change.serial, result },
                )?;
            }
        }
        changes
    };
    term.publish(permit.ino).await?;
    permit.note_published();

    for (slot, finished) in changes {
        term.unfinished.lock().remove_if(slot, |change| *change == finished);
    }
    Ok(())
}

/// Prepares a file for a change that `client` will log, by ending the tenure of any other writer.
/// `None` stands for a mount that keeps no log.
pub(in crate::forward) async fn prepare_for_writer(
    term: &Term,
    permit: &FilePermit<'_>,
    client: Option<ClientId>,
) -> Result<()> {
    finish_changes(term, permit).await?;
    if permit.tenure().is_some_and(|tenure| Some(tenure.client) != client) {
        end_tenure(term, permit).await?;
    }

    // A successor that lacked the mark would replay the earlier log over this one.
    if permit.has_unpublished_mark() {
        term.publish(permit.ino).await?;
        permit.note_published();
    }
    Ok(())
}
