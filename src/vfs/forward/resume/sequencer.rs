//! Runs one session's calls so that a successor applies each change exactly once, and in order.
//!
//! A *logged* change is answered at once, and its client keeps it until the file is synced. Any
//! other change is answered when it is durable, together with a *receipt*: a replicated record of
//! its result, which a repetition finds.
//!
//! Only one client at a time has logged changes to a file, and that time is its *tenure*. Its
//! *mark* records how much of its log is durable, and may hold an *intent*, which announces the
//! change that is about to be applied. A call holds the file's *permit* while it changes any of
//! these.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Instant;

use rustix::io::Errno;

use super::durability::{
    TemporaryHandle, end_tenure, keep_without_name, make_durable, mark_log_obsolete, take_over,
};
use super::roster::Connected;
use super::rules::{FileFacts, Verdict, Writer, decide_change, needs_intent};
use super::shared_files::FilePermit;
use super::term::Term;
use crate::metadata::{
    ClientId, Intent, PendingReceipt, Receipt, RenameMode, WriteMark, replaying,
};
use crate::types::{FileKind, Ino, Name};
use crate::vfs::error::Result;
use crate::vfs::filesystem::Vfs;
use crate::vfs::forward::call::{
    Answer, Attempt, Call, CallNumber, Continuity, Creation, Edit, OpenTarget, Query, Reclaim,
    Request, io_error,
};
use crate::vfs::forward::executor::Executor;
use crate::vfs::forward::lock_table::{Lock, session_of_client};
use crate::vfs::handle::{HandleId, OpenOptions};
use crate::vfs::interface::Position;
use crate::vfs::ops::attr::SetAttr;

/// Identifies a change of a client that can resume.
#[derive(Clone, Copy)]
struct Numbered {
    client: ClientId,
    number: CallNumber,
}

/// The files whose names a change of a directory entry affects.
#[derive(Default)]
struct NamedFiles {
    /// The files that are linked or moved, and the one that a rename replaces.
    moved: Vec<Ino>,
    /// The file that loses a name.
    removed: Option<Ino>,
}

/// The result in the receipt of a change that yields neither an inode nor a count.
const NO_RESULT: u64 = 0;

/// Wraps a session's [`Executor`], and adds the permits, marks and receipts that a failover needs.
pub(in crate::vfs::forward) struct Sequencer {
    pub executor: Executor,
    term: Arc<Term>,
    node: String,
    session: u64,
}

/// Runs `work` exempt from flags and quotas, on whichever threads poll it.
async fn as_replay<T>(work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    poll_fn(|context| replaying(|| work.as_mut().poll(context))).await
}

impl Sequencer {
    pub fn new(executor: Executor, term: &Arc<Term>, node: &str, session: u64) -> Self {
        Self { executor, term: Arc::clone(term), node: node.to_owned(), session }
    }

    /// Runs a request by the method that its kind of call needs.
    pub async fn run(&self, request: Request) -> Result<Answer> {
        let Request { call, number } = request;
        let client = self.executor.client();
        let numbered = match (client, number) {
            (Some(client), Some(number)) => Some(Numbered { client, number }),
            _ => None,
        };
        if let Some(client) = client
            && !self.term.grace_ended.is_cancelled()
        {
            self.term.roster.lock().note_contact(client, Instant::now());
        }

        match call {
            Call::Reclaim(step) => Box::pin(self.reclaim(step)).await,
            Call::Open { id, target: OpenTarget::Existing(ino), options } => {
                Box::pin(self.open(id, ino, options)).await
            }
            Call::Open { id, target, options } => {
                Box::pin(self.create(id, target, options, numbered)).await
            }
            Call::Flush(id) | Call::Fsync(id) if client.is_some() => {
                Box::pin(self.sync(id, call)).await
            }
            _ => match call.changed() {
                Some(ino) if call.is_logged() => {
                    Box::pin(self.change_logged(ino, call, numbered)).await
                }
                Some(ino) => Box::pin(self.change_durably(ino, call, numbered)).await,
                None => self.executor.run(call).await,
            },
        }
    }

    /// Makes all changes of the session durable.
    pub async fn sync_all(&self) -> Result<()> {
        if let Some(client) = self.executor.client() {
            for ino in self.term.files.unsynced_files_of(client) {
                let saved = make_durable(&self.term, ino).await;
                // The node may release the file meanwhile.
                if self.term.files.tenure(ino).is_some() {
                    saved?;
                }
            }
        }

        self.executor.sync_all().await
    }

    /// Runs a change that its client keeps in a log.
    async fn change_logged(
        &self,
        ino: Ino,
        call: Call,
        numbered: Option<Numbered>,
    ) -> Result<Answer> {
        let permit = self.term.files.acquire(ino).await;
        let Some(Numbered { client, number }) = numbered else {
            take_over(&self.term, &permit, None).await?;
            return self.executor.run(call).await;
        };
        if number.attempt == Attempt::First {
            take_over(&self.term, &permit, Some(client)).await?;
        }

        let rows = self.term.rows()?;
        let record = self.executor.vfs().attributes(ino)?;
        let tenure = permit.tenure();
        let is_replay = matches!(number.attempt, Attempt::Replay { .. });
        let appends = !is_replay && self.executor.appends(&call)?;
        let has_unsynced_changes = tenure.is_some_and(|tenure| !tenure.is_synced);
        let records_intent = !is_replay && needs_intent(appends, has_unsynced_changes);
        let needs_mark = records_intent || number.attempt != Attempt::First;
        let mark = if needs_mark { rows.mark(client, ino)? } else { WriteMark::default() };
        let writer = Writer::of_tenure(tenure, client);

        let facts = FileFacts { mark, writer, size: record.size, appends };
        let rewrite_at = match decide_change(number, facts) {
            Verdict::Apply if writer != Writer::Other => None,
            Verdict::Rewrite { offset } if writer != Writer::Other => Some(offset),
            Verdict::Skip => return self.answer_again(ino, &call, NO_RESULT).await,
            Verdict::NotApplied => return Ok(Answer::NotApplied),
            // A gap, or another client has become the file's writer in the meantime.
            _ => return Err(io_error("the file has lost earlier changes in a failover")),
        };
        let size_before = rewrite_at.unwrap_or(record.size);

        // Begin the tenure before the file changes. The serial number is raised once it has.
        let no_serial = 0;
        permit.note_change(client, no_serial);
        if records_intent {
            let intent = Some(Intent { serial: number.serial, size: size_before });
            rows.set_mark(client, ino, WriteMark { intent, ..mark })?;
        }
        // A new leader removes a file whose only content is on no backend. That would happen to a
        // file that is getting its first data now, so record that it must be kept.
        let has_no_fallback = record.content.is_none() && record.former.is_none();
        if !has_unsynced_changes && has_no_fallback && record.size == 0 && record.nlink > 0 {
            rows.keep(ino)?;
        }

        let is_edit = matches!(call, Call::Edit { .. });
        let answer = self.apply_logged(ino, call, number.attempt, rewrite_at).await?;
        permit.note_change(client, number.serial);

        if is_edit {
            return Ok(answer);
        }
        let mtime = self.executor.vfs().attributes(ino)?.mtime;
        Ok(Answer::Written { size_before, appends, mtime })
    }

    /// Applies a logged change. `rewrite_at` is the offset of an append that may be in the file
    /// already.
    async fn apply_logged(
        &self,
        ino: Ino,
        call: Call,
        attempt: Attempt,
        rewrite_at: Option<u64>,
    ) -> Result<Answer> {
        let result = if matches!(attempt, Attempt::Replay { .. }) || rewrite_at.is_some() {
            as_replay(self.apply_again(ino, call, rewrite_at)).await
        } else {
            self.executor.run(call).await
        };

        match result {
            // The first attempt has removed the attribute.
            Err(error) if attempt != Attempt::First && error.has_errno(Errno::NODATA) => {
                Ok(Answer::Done)
            }
            result => result,
        }
    }

    /// Applies a change that was permitted before. The handle that it came through may be closed.
    async fn apply_again(&self, ino: Ino, call: Call, offset: Option<u64>) -> Result<Answer> {
        let options = OpenOptions { write: true, append: true, ..OpenOptions::default() };
        let file = TemporaryHandle::open(self.term.writable_vfs()?, ino, options)?;

        let call = match call {
            Call::Write { at, data, mode } => {
                let at = Position { ino, handle: file.id, offset: offset.unwrap_or(at.offset) };
                return self.executor.overwrite(at, &data, mode).await.map(|()| Answer::Done);
            }
            Call::Allocate { at, len, mode, caller } => {
                Call::Allocate { at: Position { handle: file.id, ..at }, len, mode, caller }
            }
            Call::Edit { ino, edit, .. } => Call::Edit { ino, edit, writer: Some(file.id) },
            _ => return Err(Errno::INVAL.into()),
        };
        self.executor.dispatch(call).await
    }

    /// Builds the answer to a call that has taken effect already.
    async fn answer_again(&self, ino: Ino, call: &Call, result: u64) -> Result<Answer> {
        let described = match call {
            Call::Write { .. } | Call::Allocate { .. } => {
                let mtime = self.executor.vfs().attributes(ino)?.mtime;
                return Ok(Answer::Written { size_before: 0, appends: false, mtime });
            }
            Call::Copy { .. } => return Ok(Answer::Number(result)),
            Call::Edit { edit: Edit::SetAttributes(_), .. } => ino,
            Call::Edit { edit: Edit::Make { .. } | Edit::Link { .. }, .. } => Ino(result),
            _ => return Ok(Answer::Done),
        };
        self.executor.run(Call::Query(Query::Attributes(described))).await
    }

    /// Returns the result of an earlier attempt, once that is durable.
    async fn earlier_result(&self, ino: Ino, numbered: Option<Numbered>) -> Result<Option<u64>> {
        let Some(Numbered { client, number }) = numbered else { return Ok(None) };
        if number.attempt != Attempt::Repeat {
            return Ok(None);
        }

        let receipt = self.term.rows()?.receipt(client, number.slot)?;
        let Some(receipt) = receipt.filter(|receipt| receipt.serial == number.serial) else {
            return Ok(None);
        };

        // The receipt may be only in the tree of this node, which has led before.
        let is_present = self.executor.vfs().attributes(ino).is_ok();
        self.term.publish(if is_present { ino } else { Ino::ROOT }).await?;
        Ok(Some(receipt.result))
    }

    /// Runs a call whose transaction on the entry `name` of `ino`, or on that inode, gets a
    /// receipt.
    async fn run_with_receipt(
        &self,
        call: Call,
        ino: Ino,
        name: Option<&Name>,
        numbered: Option<Numbered>,
    ) -> Result<Answer> {
        let mut work = Box::pin(self.executor.run(call));
        let Some(Numbered { client, number }) = numbered else { return work.await };

        let receipt = PendingReceipt::new(client, number.slot, number.serial, ino, name);
        poll_fn(|context| receipt.during(|| work.as_mut().poll(context))).await
    }

    /// Adds the receipt of a change to a file's data, which has no transaction of its own.
    fn add_receipt(&self, numbered: Option<Numbered>, result: u64) -> Result<()> {
        let Some(Numbered { client, number }) = numbered else { return Ok(()) };
        let receipt = Receipt { serial: number.serial, result };
        Ok(self.term.rows()?.set_receipt(client, number.slot, receipt)?)
    }

    /// Runs a change that is not logged, unless its receipt shows that an earlier attempt has done
    /// so.
    async fn change_durably(
        &self,
        ino: Ino,
        call: Call,
        numbered: Option<Numbered>,
    ) -> Result<Answer> {
        if let Some(result) = self.earlier_result(ino, numbered).await? {
            return self.answer_again(ino, &call, result).await;
        }
        let Call::Edit { edit, .. } = &call else { return self.copy(ino, call, numbered).await };
        if let Some(name) = edit.name().cloned() {
            return self.change_name(ino, &name, call, numbered).await;
        }

        let permit = self.term.files.acquire(ino).await;
        end_tenure(&self.term, &permit).await?;
        if !matches!(edit, Edit::SetAttributes(SetAttr { size: Some(_), .. })) {
            return self.run_with_receipt(call, ino, None, numbered).await;
        }
        let answer = self.executor.run(call).await?;

        // The next write would otherwise be replayed over the bytes that this has cut off.
        if self.executor.client().is_some() && !self.executor.vfs().syncs.journals_on_close(ino)? {
            make_durable(&self.term, ino).await?;
        }
        self.add_receipt(numbered, NO_RESULT)?;
        Ok(answer)
    }

    /// Runs a copy between files, and syncs it at once. A copy cannot be replayed, because its
    /// source may change.
    async fn copy(&self, ino: Ino, call: Call, numbered: Option<Numbered>) -> Result<Answer> {
        let permit = self.term.files.acquire(ino).await;
        take_over(&self.term, &permit, numbered.map(|numbered| numbered.client)).await?;
        let answer = self.executor.run(call).await?;

        if numbered.is_some()
            && let Answer::Number(copied) = &answer
        {
            make_durable(&self.term, ino).await?;
            mark_log_obsolete(&self.term, &permit)?;
            self.add_receipt(numbered, *copied)?;
        }
        Ok(answer)
    }

    /// Runs a change of a directory entry, after ending the tenures of the files that it involves.
    /// A log may begin with the creation of its file, which must not be replayed once the file's
    /// names have changed.
    async fn change_name(
        &self,
        parent: Ino,
        name: &Name,
        call: Call,
        numbered: Option<Numbered>,
    ) -> Result<Answer> {
        let vfs = self.executor.vfs();
        let NamedFiles { moved, removed } = Self::files_named_by(&vfs, &call, parent, name);

        // Permits are acquired in inode order, so that two renames cannot deadlock.
        let mut involved: Vec<Ino> = moved.into_iter().chain(removed).collect();
        involved.sort_unstable();
        involved.dedup();
        let mut permits = Vec::new();
        for ino in involved {
            permits.push(self.term.files.acquire(ino).await);
        }

        let mut not_made_durable = None;
        for permit in &permits {
            if Some(permit.ino) != removed {
                end_tenure(&self.term, permit).await?;
            } else if let Err(error) = self.prepare_removal(permit).await {
                // Full stores must not prevent a removal.
                tracing::warn!(
                    %error,
                    ino = %permit.ino,
                    "a deleted open file will not outlast a failover"
                );
                not_made_durable = Some(permit);
            }
        }

        let answer = self.run_with_receipt(call, parent, Some(name), numbered).await?;
        if let Some(permit) = not_made_durable {
            self.term.rows()?.stop_keeping(permit.ino)?;
            mark_log_obsolete(&self.term, permit)?;
        }
        Ok(answer)
    }

    /// Returns the files that a change of `name` in `parent` affects. The change itself reports a
    /// name that cannot be found.
    fn files_named_by(vfs: &Vfs, call: &Call, parent: Ino, name: &Name) -> NamedFiles {
        let Call::Edit { edit, .. } = call else { return NamedFiles::default() };
        let tree = &vfs.shared.namespace.tree;
        let find = |parent: Ino, name: &Name| Some(tree.lookup(parent, name).ok()?.ino);

        match edit {
            Edit::Link { source, .. } => NamedFiles { moved: vec![*source], removed: None },
            Edit::Unlink(_) => NamedFiles { moved: Vec::new(), removed: find(parent, name) },
            Edit::Rename { old_parent, old_name, mode, .. } => {
                let target = find(parent, name);
                let replaces = !matches!(mode, RenameMode::NoReplace | RenameMode::Exchange);
                let moved = find(*old_parent, old_name).into_iter().chain(target).collect();
                NamedFiles { moved, removed: if replaces { target } else { None } }
            }
            _ => NamedFiles::default(),
        }
    }

    /// Makes a file that clients have open durable, before one of its names is removed.
    async fn prepare_removal(&self, permit: &FilePermit<'_>) -> Result<()> {
        if self.term.files.users(permit.ino).is_empty() {
            return Ok(());
        }
        let record = self.executor.vfs().attributes(permit.ino)?;
        if record.kind == FileKind::File && record.nlink == 1 {
            keep_without_name(&self.term, permit).await
        } else {
            end_tenure(&self.term, permit).await
        }
    }

    /// Opens an existing file. One that has just lost its last name is made durable for the client.
    async fn open(&self, id: HandleId, ino: Ino, options: OpenOptions) -> Result<Answer> {
        let call = Call::Open { id, target: OpenTarget::Existing(ino), options };
        if self.executor.client().is_none() {
            return self.executor.run(call).await;
        }
        let _permit = self.term.files.acquire(ino).await;
        let answer = self.executor.run(call).await?;

        // The file was deleted after the caller's lookup.
        if matches!(&answer, Answer::Opened { entry, .. } if entry.record.nlink == 0)
            && let Err(error) = make_durable(&self.term, ino).await
        {
            tracing::warn!(%error, %ino, "a deleted open file will not outlast a failover");
        }
        Ok(answer)
    }

    /// Creates and opens a file, or opens the one that an earlier attempt has created.
    async fn create(
        &self,
        id: HandleId,
        target: OpenTarget,
        options: OpenOptions,
        numbered: Option<Numbered>,
    ) -> Result<Answer> {
        let OpenTarget::New { parent, name, .. } = target.clone() else {
            return Err(Errno::INVAL.into());
        };
        let truncates = options.truncate;
        let options = OpenOptions { truncate: false, ..options };
        if let Some(ino) = self.earlier_result(parent, numbered).await? {
            return self.open(id, Ino(ino), options).await;
        }

        // A file without a name may be created twice, because nobody can find the first.
        let with_receipt = if name.is_some() { numbered } else { None };
        let call = Call::Open { id, target, options };
        let answer = self.run_with_receipt(call, parent, name.as_ref(), with_receipt).await?;

        match (answer, numbered) {
            (Answer::Created(entry), Some(Numbered { client, number })) => {
                let permit = self.term.files.acquire(entry.ino).await;
                take_over(&self.term, &permit, Some(client)).await?;
                permit.note_change(client, number.serial);
                Ok(Answer::Created(entry))
            }
            (Answer::Created(entry), None) => Ok(Answer::Opened { entry, is_append_only: false }),
            // Another node has created the file since the caller's lookup.
            (Answer::Opened { entry, is_append_only }, _) if truncates => {
                let ino = entry.ino;
                let edit = Edit::SetAttributes(SetAttr { size: Some(0), ..SetAttr::default() });
                let truncation = Call::Edit { ino, edit, writer: None };
                let Answer::Entry(entry) = self.change_durably(ino, truncation, None).await? else {
                    return Err(Errno::IO.into());
                };
                let Ino(result) = ino;
                self.add_receipt(numbered, result)?;
                Ok(Answer::Opened { entry, is_append_only })
            }
            (answer, _) => Ok(answer),
        }
    }

    /// Runs a flush or an `fsync`. If it is answered as synced, the client drops its log of the
    /// file.
    async fn sync(&self, id: HandleId, call: Call) -> Result<Answer> {
        let handle = self.executor.handle(id)?;
        let ino = handle.node.ino;
        let tenure_before = self.term.files.tenure(ino);
        let is_nameless = handle.node.row().nlink == 0;
        let is_fsync = matches!(call, Call::Fsync(_));

        // The log has the changes of the client's other handles too.
        handle.note_change();
        let answer = self.executor.run(call).await?;

        // After its last close, a client has no log of a file that others may still read.
        if is_nameless && (is_fsync || self.term.files.users(ino).len() > 1) {
            make_durable(&self.term, ino).await?;
            return Ok(Answer::Synced(true));
        }
        if matches!(answer, Answer::Synced(true))
            && let Some(tenure) = tenure_before
        {
            self.term.files.note_synced(ino, tenure);
        }
        Ok(answer)
    }

    /// Runs one step with which a client restores its state.
    async fn reclaim(&self, step: Reclaim) -> Result<Answer> {
        if let Reclaim::Begin(previous_id) = step {
            let Connected { client, continuity } =
                self.term.connect(previous_id, &self.node, self.session)?;
            self.executor.set_client(client)?;
            if continuity == Continuity::Lost {
                self.term.try_to_publish().await;
            }
            return Ok(Answer::Resumed { client, continuity });
        }

        let client = self.executor.client().ok_or(Errno::INVAL)?;
        match step {
            Reclaim::Begin(_) => Err(Errno::INVAL.into()),
            Reclaim::File { id, ino, options, creation } => {
                let permit = self.term.files.acquire(ino).await;
                let serial = replaying(|| self.create_again(client, &permit, creation))?;
                let target = OpenTarget::Existing(ino);
                as_replay(self.executor.run(Call::Open { id, target, options })).await?;
                if let Some(serial) = serial {
                    permit.note_change(client, serial);
                }
                Ok(Answer::Done)
            }
            Reclaim::Locks(locks) => Ok(Answer::Refused(self.reclaim_locks(client, locks))),
            Reclaim::End => self.end_reclaim(client).map(|()| Answer::Done),
        }
    }

    /// Grants a client its earlier locks, and returns those that must be refused.
    fn reclaim_locks(&self, client: ClientId, locks: Vec<Lock>) -> Vec<Lock> {
        // The roster stays locked, so that the client cannot expire meanwhile. After an expiry,
        // others may have held its locks.
        let roster = self.term.roster.lock();
        if !roster.is_latest(client, self.session) {
            return locks;
        }
        self.term.locks.lock().reclaim(session_of_client(client), locks)
    }

    /// Removes the client's marks of the files that it has not reopened, and notes that the grace
    /// period need not wait for it any longer.
    fn end_reclaim(&self, client: ClientId) -> Result<()> {
        let rows = self.term.rows()?;
        for ino in rows.marked_files(client)? {
            if !self.term.files.users(ino).contains(&client) {
                rows.remove_mark(client, ino)?;
            }
        }
        self.term.roster.lock().end_reclaim(client, self.session);
        Ok(())
    }

    /// Replays the creation of a file. Returns its serial number, unless the log is obsolete.
    fn create_again(
        &self,
        client: ClientId,
        permit: &FilePermit<'_>,
        creation: Option<Box<Creation>>,
    ) -> Result<Option<u64>> {
        let Some(creation) = creation else { return Ok(None) };
        let Creation { serial, parent, name, node } = *creation;
        if serial <= self.term.rows()?.mark(client, permit.ino)?.durable_through {
            return Ok(None);
        }
        if permit.tenure().is_some_and(|tenure| tenure.client != client) {
            return Err(io_error("the file has lost earlier changes in a failover"));
        }

        let vfs = self.term.writable_vfs()?;

        match vfs.attributes(permit.ino) {
            Ok(record) if record.btime == node.now => {}
            Ok(_) => return Err(io_error("another file has taken the number of a new file")),
            Err(error) if error.has_errno(Errno::NOENT) => {
                vfs.directories.create_again(permit.ino, parent, name.as_ref(), &node)?;
            }
            Err(error) => return Err(error),
        }
        Ok(Some(serial))
    }
}
