//! Runs the calls of one client on the leader, so that each change takes effect exactly once and in
//! order, even if a successor takes over from this leader.
//!
//! A logged change is answered at once, and its client keeps it until the file is synced. Any other
//! change is answered when it is durable, together with a receipt.
//!
//! Only one client at a time has logged changes to a file, during its tenure. Its mark records how
//! much of its log is durable, and may hold an intent. A call holds the file's permit while it
//! changes any of these.
//!
//! # Example of a failover
//!
//! A client appends to a file of 100 bytes, in a change with the serial number 7. The leader
//! records the intent "change 7, at size 100", appends, and fails before it answers. The client
//! replays its log on the successor and repeats change 7. The successor then finds one of these:
//!
//! - The intent, and a longer file. Some or all of the append is there, so the data is written at
//!   offset 100 instead of being appended twice.
//! - The intent, and a file of 100 bytes. The append is applied as it was sent.
//! - The intent, and a shorter file. An earlier change is lost, so the call fails.
//! - A mark that covers change 7. The append is durable already, so it is only answered.
//! - Neither the intent nor such a mark. The append has left no trace, and the client sends it
//!   again after the grace period.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Instant;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{
    Checks, ClientId, ClientRows, InodeRecord, Intent, PendingReceipt, RenameMode, WriteMark,
};
use rustix::io::Errno;

use super::durability::{
    TemporaryHandle, end_tenure, finish_changes, keep_without_name, make_durable,
    mark_log_obsolete, prepare_for_writer,
};
use super::roster::Connected;
use super::rules::{FileFacts, Verdict, Writer, decide_change, needs_intent};
use super::shared_files::FilePermit;
use super::term::Term;
use super::unfinished::{Change, ClientSlot, Stage};
use crate::error::Result;
use crate::filesystem::Vfs;
use crate::forward::call::{
    Attempt, Call, CallNumber, Continuity, Creation, Edit, OpenTarget, Query, Reclaim, Reply,
    Request, io_error,
};
use crate::forward::executor::Executor;
use crate::forward::lock_table::{Lock, session_of_client};
use crate::handle::{HandleId, OpenOptions};
use crate::interface::Position;
use crate::ops::attr::SetAttr;

/// Identifies a change of a client that can resume.
#[derive(Clone, Copy)]
struct ChangeId {
    client: ClientId,
    number: CallNumber,
}

impl ChangeId {
    fn slot(self) -> ClientSlot {
        ClientSlot { client: self.client, slot: self.number.slot }
    }
}

/// The files whose names a change of a directory entry affects.
#[derive(Default)]
struct NamedFiles {
    /// The files that are linked or moved, and the one that a rename replaces.
    moved: Vec<Ino>,
    /// The file that loses a name.
    removed: Option<Ino>,
}

/// The result in a receipt: an inode, a byte count, or nothing. A receipt stores only the number,
/// so the kind of the repeated call determines which of them it is.
#[derive(Clone, Copy)]
struct ReceiptResult(u64);

impl ReceiptResult {
    /// The result of a change that yields neither an inode nor a count.
    const EMPTY: Self = Self(0);

    /// Returns the inode that the call created, linked, or truncated on opening.
    fn inode(self) -> Ino {
        Ino(self.0)
    }

    /// Returns the number of bytes that the call copied.
    fn bytes_copied(self) -> u64 {
        self.0
    }
}

/// The way in which the sequencer handles a logged change.
enum Decision {
    Apply(ChangePlan),
    /// The change is durable already, and only needs an answer.
    Skip,
    /// The client must send the change again after the grace period.
    NotApplied,
}

/// The steps for a logged change that is to be applied.
struct ChangePlan {
    /// The mark to store first, if the change needs an intent.
    mark_with_intent: Option<WriteMark>,
    /// Whether the file must first be recorded as one that a successor must not remove.
    keeps_file: bool,
    /// The offset of an append that may be in the file already.
    rewrite_at: Option<u64>,
    /// The file's size before the change first took effect.
    size_before: u64,
    /// Whether the change is a write at the end of the file. This is false for a replay.
    appends: bool,
}

/// The serial number with which a tenure begins, before its first change is applied. Noting it
/// never lowers the serial number of an existing tenure.
const SERIAL_BEFORE_ANY_CHANGE: u64 = 0;

/// Wraps a session's [`Executor`], and adds the permits, marks and receipts that a failover needs.
pub(in crate::forward) struct Sequencer {
    pub executor: Executor,
    term: Arc<Term>,
    node: String,
    session: u64,
}

/// Returns whether the file is linked and empty, and has no present or earlier content that a
/// successor could recover.
fn has_no_recoverable_content(record: &InodeRecord) -> bool {
    let fallback_content = record.former.as_ref();
    record.content.is_none() && fallback_content.is_none() && record.size == 0 && record.nlink > 0
}

impl Sequencer {
    pub fn new(executor: Executor, term: &Arc<Term>, node: &str, session: u64) -> Self {
        Self { executor, term: Arc::clone(term), node: node.to_owned(), session }
    }

    /// Runs a request, with the bookkeeping that its kind of call needs.
    pub async fn run(&self, request: Request) -> Result<Reply> {
        let Request { call, number } = request;
        let client = self.executor.client();
        let change_id = match (client, number) {
            (Some(client), Some(number)) => Some(ChangeId { client, number }),
            _ => None,
        };
        if let Some(client) = client
            && !self.term.grace_ended.is_cancelled()
        {
            self.term.roster.lock().note_contact(client, Instant::now());
        }

        // A new call in a slot shows that the client has given up the previous one.
        let slotted_change = change_id.filter(|_| !call.is_logged());
        if let Some(id) = slotted_change {
            let is_earlier = |change: &Change| change.serial < id.number.serial;
            self.term.unfinished.lock().remove_if(id.slot(), is_earlier);
        }

        let result = match call {
            Call::Reclaim(step) => Box::pin(self.reclaim(step)).await,
            Call::Open { id, target: OpenTarget::Existing(ino), options } => {
                Box::pin(self.open(id, ino, options)).await
            }
            Call::Open { id, target, options } => {
                Box::pin(self.create(id, target, options, change_id)).await
            }
            Call::Flush(id) | Call::Fsync(id) if client.is_some() => {
                Box::pin(self.sync(id, call)).await
            }
            _ => match call.changed() {
                Some(ino) if call.is_logged() => {
                    Box::pin(self.change_logged(ino, call, change_id)).await
                }
                Some(ino) => Box::pin(self.change_durably(ino, call, change_id)).await,
                None => self.executor.run(call).await,
            },
        };

        // The client gets an answer now, whatever it is, and so will not repeat the call.
        if let Some(id) = slotted_change {
            let is_this = |change: &Change| change.serial == id.number.serial;
            self.term.unfinished.lock().remove_if(id.slot(), is_this);
        }
        result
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

    /// Runs a change that its client keeps in a log. `change_id` is `None` for a mount that cannot
    /// resume, and so keeps no log.
    async fn change_logged(
        &self,
        ino: Ino,
        call: Call,
        change_id: Option<ChangeId>,
    ) -> Result<Reply> {
        let permit = self.term.files.acquire(ino).await;
        let Some(change) = change_id else {
            prepare_for_writer(&self.term, &permit, None).await?;
            return self.executor.run(call).await;
        };
        let ChangeId { client, number } = change;
        if number.attempt == Attempt::First {
            prepare_for_writer(&self.term, &permit, Some(client)).await?;
        }

        let rows = self.term.client_rows()?;
        let plan = match self.decide_logged(&rows, &permit, &call, change)? {
            Decision::Apply(plan) => plan,
            Decision::Skip => return self.rebuild_reply(ino, &call, ReceiptResult::EMPTY).await,
            Decision::NotApplied => return Ok(Reply::NotApplied),
        };
        Self::record_plan(&rows, &permit, client, &plan)?;

        let is_edit = matches!(call, Call::Edit { .. });
        let answer = self.apply_logged(ino, call, number.attempt, plan.rewrite_at).await?;
        permit.note_change(client, number.serial);

        if is_edit {
            return Ok(answer);
        }
        let mtime = self.executor.vfs().attributes(ino)?.mtime;
        Ok(Reply::Written { size_before: plan.size_before, appends: plan.appends, mtime })
    }

    /// Decides whether and how a logged change is applied. Fails if the file has lost a change
    /// that preceded it.
    fn decide_logged(
        &self,
        rows: &ClientRows,
        permit: &FilePermit<'_>,
        call: &Call,
        change: ChangeId,
    ) -> Result<Decision> {
        let ChangeId { client, number } = change;
        let record = self.executor.vfs().attributes(permit.ino)?;
        let tenure = permit.tenure();
        let writer = Writer::of_tenure(tenure, client);
        let has_unsynced_changes = tenure.is_some_and(|tenure| !tenure.is_synced);

        let is_replay = matches!(number.attempt, Attempt::Replay { .. });
        let appends = !is_replay && self.executor.appends(call)?;
        let records_intent = !is_replay && needs_intent(appends, has_unsynced_changes);
        let needs_mark = records_intent || number.attempt != Attempt::First;
        let mark = if needs_mark { rows.mark(client, permit.ino)? } else { WriteMark::default() };

        let facts = FileFacts { mark, writer, size: record.size, appends };
        let rewrite_at = match decide_change(number, facts) {
            Verdict::Apply if writer != Writer::Other => None,
            Verdict::Rewrite { offset } if writer != Writer::Other => Some(offset),
            Verdict::Skip => return Ok(Decision::Skip),
            Verdict::NotApplied => return Ok(Decision::NotApplied),
            // A gap, or another client has become the file's writer in the meantime.
            _ => return Err(io_error("the file has lost earlier changes in a failover")),
        };

        let size_before = rewrite_at.unwrap_or(record.size);
        let intent = Some(Intent { serial: number.serial, size: size_before });
        Ok(Decision::Apply(ChangePlan {
            mark_with_intent: records_intent.then_some(WriteMark { intent, ..mark }),
            // A new leader removes a file whose only content is on no backend. That would happen
            // to a file that is getting its first data now.
            keeps_file: !has_unsynced_changes && has_no_recoverable_content(&record),
            rewrite_at,
            size_before,
            appends,
        }))
    }

    /// Begins the client's tenure and writes the rows that a successor needs. Both must precede
    /// the change itself.
    fn record_plan(
        rows: &ClientRows,
        permit: &FilePermit<'_>,
        client: ClientId,
        plan: &ChangePlan,
    ) -> Result<()> {
        permit.note_change(client, SERIAL_BEFORE_ANY_CHANGE);
        if let Some(mark) = plan.mark_with_intent {
            rows.set_mark(client, permit.ino, mark)?;
        }
        if plan.keeps_file {
            rows.keep(permit.ino)?;
        }
        Ok(())
    }

    /// Applies a logged change. `rewrite_at` is the offset of an append that may be in the file
    /// already.
    async fn apply_logged(
        &self,
        ino: Ino,
        call: Call,
        attempt: Attempt,
        rewrite_at: Option<u64>,
    ) -> Result<Reply> {
        let result = if matches!(attempt, Attempt::Replay { .. }) || rewrite_at.is_some() {
            Box::pin(self.apply_again(ino, call, rewrite_at)).await
        } else {
            self.executor.run(call).await
        };

        match result {
            // The first attempt has removed the attribute.
            Err(error) if attempt != Attempt::First && error.has_errno(Errno::NODATA) => {
                Ok(Reply::Done)
            }
            result => result,
        }
    }

    /// Applies a change that was permitted before, so no flag or quota refuses it. The handle that
    /// it came through may be closed.
    async fn apply_again(&self, ino: Ino, call: Call, offset: Option<u64>) -> Result<Reply> {
        let options = OpenOptions { write: true, append: true, ..OpenOptions::default() };
        let file = TemporaryHandle::open(self.term.writable_vfs()?, ino, options, Checks::Replay)?;

        let call = match call {
            Call::Write { at, data, mode } => {
                let at = Position { ino, handle: file.id, offset: offset.unwrap_or(at.offset) };
                return self.executor.overwrite(at, &data, mode).await.map(|()| Reply::Done);
            }
            Call::Allocate { at, len, mode, caller } => {
                Call::Allocate { at: Position { handle: file.id, ..at }, len, mode, caller }
            }
            Call::Edit { ino, edit, .. } => Call::Edit { ino, edit, writer: Some(file.id) },
            _ => return Err(Errno::INVAL.into()),
        };
        self.executor.dispatch(call, Checks::Replay).await
    }

    /// Builds the answer to a call that has taken effect already.
    async fn rebuild_reply(&self, ino: Ino, call: &Call, result: ReceiptResult) -> Result<Reply> {
        let answer_ino = match call {
            Call::Write { .. } | Call::Allocate { .. } => {
                let mtime = self.executor.vfs().attributes(ino)?.mtime;
                return Ok(Reply::Written { size_before: 0, appends: false, mtime });
            }
            Call::Copy { .. } => return Ok(Reply::Number(result.bytes_copied())),
            Call::Edit { edit: Edit::SetAttributes(_), .. } => ino,
            Call::Edit { edit: Edit::Make { .. } | Edit::Link { .. }, .. } => result.inode(),
            _ => return Ok(Reply::Done),
        };
        self.executor.run(Call::Query(Query::Attributes(answer_ino))).await
    }

    /// Returns the result of an earlier attempt, once that is durable.
    async fn earlier_result(
        &self,
        ino: Ino,
        change_id: Option<ChangeId>,
    ) -> Result<Option<ReceiptResult>> {
        let Some(ChangeId { client, number }) = change_id else { return Ok(None) };
        if number.attempt != Attempt::Repeat {
            return Ok(None);
        }

        let receipt = self.term.client_rows()?.receipt(client, number.slot)?;
        let Some(receipt) = receipt.filter(|receipt| receipt.serial == number.serial) else {
            return Ok(None);
        };

        // If this node wrote the receipt in an earlier term, it may not be replicated yet.
        let is_present = self.executor.vfs().attributes(ino).is_ok();
        self.term.publish(if is_present { ino } else { Ino::ROOT }).await?;
        Ok(Some(ReceiptResult(receipt.result)))
    }

    /// Runs a call, and stores its receipt in the same metadata transaction as its change. That
    /// change is to the entry `name` of the directory `ino`, or without a name to `ino` itself.
    async fn run_with_receipt(
        &self,
        call: Call,
        ino: Ino,
        name: Option<&Name>,
        change_id: Option<ChangeId>,
    ) -> Result<Reply> {
        let mut work = Box::pin(self.executor.run(call));
        let Some(ChangeId { client, number }) = change_id else { return work.await };

        let receipt = PendingReceipt::new(client, number.slot, number.serial, ino, name);
        poll_fn(|context| receipt.during(|| work.as_mut().poll(context))).await
    }

    /// Runs a change that is not logged, unless its receipt shows that an earlier attempt has done
    /// so.
    async fn change_durably(
        &self,
        ino: Ino,
        call: Call,
        change_id: Option<ChangeId>,
    ) -> Result<Reply> {
        if let Some(result) = self.earlier_result(ino, change_id).await? {
            return self.rebuild_reply(ino, &call, result).await;
        }
        match &call {
            Call::Edit { edit: Edit::SetAttributes(SetAttr { size: Some(_), .. }), .. }
            | Call::Copy { .. } => return self.change_data(ino, call, change_id).await,
            Call::Edit { edit, .. } => {
                if let Some(name) = edit.name().cloned() {
                    return self.change_name(ino, &name, call, change_id).await;
                }
            }
            _ => {}
        }

        let permit = self.term.files.acquire(ino).await;
        end_tenure(&self.term, &permit).await?;
        self.run_with_receipt(call, ino, None, change_id).await
    }

    /// Runs a truncation or a copy, and syncs it at once. A copy cannot be replayed, because its
    /// source may change. Without the sync of a truncation, a successor could replay the next write
    /// on a file that still has the bytes that were cut off.
    async fn change_data(
        &self,
        ino: Ino,
        call: Call,
        change_id: Option<ChangeId>,
    ) -> Result<Reply> {
        let permit = self.term.files.acquire(ino).await;
        let Some(id) = change_id else {
            prepare_for_writer(&self.term, &permit, None).await?;
            return self.executor.run(call).await;
        };
        // Another call may have finished this change during the wait for the permit.
        if let Some(result) = self.earlier_result(ino, change_id).await? {
            return self.rebuild_reply(ino, &call, result).await;
        }

        let result = self.apply_once(&permit, call, id).await;
        if result.is_err()
            && self.term.is_valid()
            && let Ok(rows) = self.term.client_rows()
        {
            // The client will not repeat the call, so no successor may wait for that.
            rows.remove_announcement(id.client, id.number.slot)?;
        }
        result
    }

    /// Announces and applies a truncation or a copy, unless an earlier attempt in this term has
    /// done so, and makes it durable with its receipt.
    async fn apply_once(&self, permit: &FilePermit<'_>, call: Call, id: ChangeId) -> Result<Reply> {
        let ChangeId { client, number } = id;
        let ino = permit.ino;
        let is_copy = matches!(call, Call::Copy { .. });
        let stage = self.term.unfinished.lock().stage(client, number);

        let answer = match stage {
            Some(Stage::Applied { result, .. }) => {
                self.rebuild_reply(ino, &call, ReceiptResult(result)).await?
            }
            Some(Stage::Inherited) if self.term.grace_ended.is_cancelled() => {
                return Err(io_error("the call was repeated too late, and may have taken effect"));
            }
            Some(Stage::Inherited) | None => {
                if is_copy {
                    prepare_for_writer(&self.term, permit, Some(client)).await?;
                } else {
                    finish_changes(&self.term, permit).await?;
                    end_tenure(&self.term, permit).await?;
                }

                // A full disk must not prevent the truncation that would free it.
                let rows = self.term.client_rows()?;
                if let Err(error) = rows.announce(client, number.slot, number.serial) {
                    tracing::warn!(%error, %ino, "cannot announce a change to the next leader");
                }
                let answer = self.executor.run_without_sync(call).await?;

                // The receipt of a truncation names the file, which a repeated creation opens.
                let result = if let Reply::Number(copied) = answer { copied } else { ino.0 };
                let stage = Stage::Applied { ino, result };
                self.term
                    .unfinished
                    .lock()
                    .insert(id.slot(), Change { serial: number.serial, stage });
                answer
            }
        };

        match finish_changes(&self.term, permit).await {
            Ok(()) => Ok(answer),
            Err(error) if is_copy => Err(error),
            // Any other errno would tell the program that the file is unchanged.
            Err(error) => Err(io_error(&format!("cannot replicate a change: {error}"))),
        }
    }

    /// Runs a change of a directory entry, after ending the tenures of the files that it involves.
    /// A log may begin with the creation of its file, which must not be replayed once the file's
    /// names have changed.
    async fn change_name(
        &self,
        parent: Ino,
        name: &Name,
        call: Call,
        change_id: Option<ChangeId>,
    ) -> Result<Reply> {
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

        let answer = self.run_with_receipt(call, parent, Some(name), change_id).await?;
        if let Some(permit) = not_made_durable {
            self.term.client_rows()?.stop_keeping(permit.ino)?;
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
        if self.term.files.clients_of(permit.ino).is_empty() {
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
    async fn open(&self, id: HandleId, ino: Ino, options: OpenOptions) -> Result<Reply> {
        let call = Call::Open { id, target: OpenTarget::Existing(ino), options };
        if self.executor.client().is_none() {
            return self.executor.run(call).await;
        }
        let _permit = self.term.files.acquire(ino).await;
        let answer = self.executor.run(call).await?;

        // The file was deleted after the caller's lookup.
        if matches!(&answer, Reply::Opened { entry, .. } if entry.record.nlink == 0)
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
        change_id: Option<ChangeId>,
    ) -> Result<Reply> {
        let OpenTarget::New { parent, name, .. } = target.clone() else {
            return Err(Errno::INVAL.into());
        };
        // A new file needs no truncation, and a repeated call must not truncate again. A file that
        // turns out to exist already is truncated below.
        let truncates = options.truncate;
        let options = OpenOptions { truncate: false, ..options };
        if let Some(result) = self.earlier_result(parent, change_id).await? {
            return self.open(id, result.inode(), options).await;
        }

        // A file without a name may be created twice, because nobody can find the first.
        let receipt_id = if name.is_some() { change_id } else { None };
        let call = Call::Open { id, target, options };
        let answer = self.run_with_receipt(call, parent, name.as_ref(), receipt_id).await?;

        match (answer, change_id) {
            (Reply::Created(entry), Some(ChangeId { client, number })) => {
                let permit = self.term.files.acquire(entry.ino).await;
                prepare_for_writer(&self.term, &permit, Some(client)).await?;
                permit.note_change(client, number.serial);
                Ok(Reply::Created(entry))
            }
            (Reply::Created(entry), None) => Ok(Reply::Opened { entry, is_append_only: false }),
            // Another node has created the file since the caller's lookup.
            (Reply::Opened { entry, is_append_only }, _) if truncates => {
                let ino = entry.ino;
                let edit = Edit::SetAttributes(SetAttr { size: Some(0), ..SetAttr::default() });
                let truncation = Call::Edit { ino, edit, writer: None };
                let Reply::Entry(entry) = self.change_data(ino, truncation, change_id).await?
                else {
                    return Err(Errno::IO.into());
                };
                Ok(Reply::Opened { entry, is_append_only })
            }
            (answer, _) => Ok(answer),
        }
    }

    /// Runs a flush or an `fsync`. If it is answered as synced, the client drops its log of the
    /// file.
    async fn sync(&self, id: HandleId, call: Call) -> Result<Reply> {
        let handle = self.executor.handle(id)?;
        let ino = handle.node.ino;
        let tenure_before = self.term.files.tenure(ino);
        let is_nameless = handle.node.row().nlink == 0;
        let is_fsync = matches!(call, Call::Fsync(_));

        // Mark the handle as changed, so that the flush is not skipped. The client's log also has
        // the changes that were made through its other handles.
        handle.note_change();
        let answer = self.executor.run(call).await?;

        // An ordinary sync does not make a nameless file durable. A flush must do so too if other
        // clients have the file open, because this client drops its log with its last close.
        if is_nameless && (is_fsync || self.term.files.clients_of(ino).len() > 1) {
            make_durable(&self.term, ino).await?;
            return Ok(Reply::Synced(true));
        }
        if matches!(answer, Reply::Synced(true))
            && let Some(tenure) = tenure_before
        {
            self.term.files.note_synced(ino, tenure);
        }
        Ok(answer)
    }

    /// Runs one step with which a client restores its state.
    async fn reclaim(&self, step: Reclaim) -> Result<Reply> {
        if let Reclaim::Begin(previous_id) = step {
            let Connected { client, continuity } =
                self.term.connect(previous_id, &self.node, self.session)?;
            self.executor.set_client(client)?;
            if continuity == Continuity::Lost {
                self.term.try_to_publish().await;
            }
            return Ok(Reply::Resumed { client, continuity });
        }

        let client = self.executor.client().ok_or(Errno::INVAL)?;
        match step {
            Reclaim::Begin(_) => Err(Errno::INVAL.into()),
            Reclaim::File { id, ino, options, creation } => {
                let permit = self.term.files.acquire(ino).await;
                let serial = self.create_again(client, &permit, creation)?;
                Box::pin(self.executor.reopen(id, ino, options)).await?;
                if let Some(serial) = serial {
                    permit.note_change(client, serial);
                }
                Ok(Reply::Done)
            }
            Reclaim::Locks(locks) => Ok(Reply::Refused(self.reclaim_locks(client, locks))),
            Reclaim::End => self.end_reclaim(client).map(|()| Reply::Done),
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
        let rows = self.term.client_rows()?;
        for ino in rows.marked_files(client)? {
            if !self.term.files.clients_of(ino).contains(&client) {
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
        if serial <= self.term.client_rows()?.mark(client, permit.ino)?.durable_through {
            return Ok(None);
        }
        if permit.tenure().is_some_and(|tenure| tenure.client != client) {
            return Err(io_error("the file has lost earlier changes in a failover"));
        }

        let vfs = self.term.writable_vfs()?;

        match vfs.attributes(permit.ino) {
            // The same time of birth shows that this is the file that the client has created.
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
