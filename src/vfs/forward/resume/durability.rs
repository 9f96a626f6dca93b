//! The syncs that the leader makes by itself, so that a successor needs at most one log for a file.

use std::sync::Arc;

use super::shared_files::FilePermit;
use super::term::Term;
use crate::metadata::{ClientId, WriteMark};
use crate::types::Ino;
use crate::vfs::error::Result;
use crate::vfs::filesystem::Vfs;
use crate::vfs::forward::task::resolve;
use crate::vfs::handle::{HandleId, OpenOptions};
use crate::vfs::interface::Response;

/// A handle that ends with its call.
pub(in crate::vfs::forward) struct Temporary {
    vfs: Arc<Vfs>,
    pub id: HandleId,
}

impl Temporary {
    pub fn open(vfs: Arc<Vfs>, ino: Ino, options: OpenOptions) -> Result<Self> {
        let id = vfs.open_file(ino, OpenOptions { no_access_time: true, ..options })?;
        Ok(Self { vfs, id })
    }

    pub async fn fsync(&self) -> Result<()> {
        resolve(Response::Blocking(Box::new(self.vfs.fsync_steps(self.id)))).await
    }

    async fn seal(&self) -> Result<()> {
        resolve(Response::Blocking(Box::new(self.vfs.syncs.seal_steps(self.id)))).await
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if let Err(error) = self.vfs.release(self.id) {
            tracing::warn!(%error, "cannot close a file that the leader has opened for a node");
        }
    }
}

/// Makes a file's present data durable, also if it has no name.
pub(in crate::vfs::forward) async fn save(term: &Term, ino: Ino) -> Result<()> {
    let vfs = term.writable_vfs()?;
    let tenure_before = term.files.tenure(ino);
    let is_nameless = vfs.attributes(ino)?.nlink == 0;
    let file = Temporary::open(vfs, ino, OpenOptions::default())?;

    if is_nameless {
        file.seal().await?;
        let rows = term.rows()?;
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

/// Prepares the removal of an open file's last name. The journal has no patches of files without
/// one.
pub(in crate::vfs::forward) async fn keep_without_name(
    term: &Term,
    permit: &FilePermit<'_>,
) -> Result<()> {
    let file = Temporary::open(term.writable_vfs()?, permit.ino, OpenOptions::default())?;
    file.seal().await?;

    term.rows()?.keep(permit.ino)?;
    void_log(term, permit)
}

/// Makes the writer's changes durable, and notes that it must not replay them.
pub(in crate::vfs::forward) async fn end_tenure(
    term: &Term,
    permit: &FilePermit<'_>,
) -> Result<()> {
    if permit.tenure().is_some_and(|tenure| !tenure.is_synced) {
        save(term, permit.ino).await?;
    }
    void_log(term, permit)
}

/// Marks the writer's log as obsolete.
pub(in crate::vfs::forward) fn void_log(term: &Term, permit: &FilePermit<'_>) -> Result<()> {
    let Some(tenure) = permit.tenure() else { return Ok(()) };
    let rows = term.rows()?;

    let durable_through = rows.mark(tenure.client, permit.ino)?.durable_through;
    let mark = WriteMark { durable_through: durable_through.max(tenure.serial), intent: None };
    rows.set_mark(tenure.client, permit.ino, mark)?;
    permit.end_tenure();
    Ok(())
}

/// Prepares a change that `client` will log. `None` is a mount that keeps no log.
pub(in crate::vfs::forward) async fn take_over(
    term: &Term,
    permit: &FilePermit<'_>,
    client: Option<ClientId>,
) -> Result<()> {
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
