//! Sends a mount's calls to the cluster's leader, and carries them across a failover.
//!
//! A *link* is the route to the leader, which keeps a session for each link. After a failover, a
//! session on a new link can *resume* the old one, with its open files and locks.
//!
//! A call is sent on the current link, and again on later ones, until a leader has certainly run
//! it. Each change has a rising *serial number*, by which the next leader recognises a repetition.
//! There are two kinds of changes:
//!
//! - A *logged* change, such as a write, is answered before it is durable. It stays in the file's
//!   write log until a sync, so that it can be replayed on a new leader.
//! - Any other change is answered when it is durable. It occupies a *slot*, a numbered record in
//!   which the leader stores the result, so that a repetition is answered instead of applied twice.
//!
//! A read is served from the handle's read window, from the block stores if the leader names the
//! file's content by its CID, or by the leader itself.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{FileKind, Ino};
use cairnfs_metadata::{ClientId, NewNode};
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use super::call::{
    Attempt, Call, CallNumber, Creation, Edit, Fault, OpenTarget, Outcome, Query, Reply, Request,
    io_error, unexpected_reply,
};
use super::files::{DirtyHandle, OpenFile, OpenFiles};
use super::held_locks::HeldLocks;
use super::link::Link;
use super::pages::{CommittedContent, Pages};
use super::read_windows::{ReadWindows, Window};
use super::resume::slots::Slots;
use super::resume::write_log::WriteLog;
use super::task::resolve;
use super::xattr_presence::XattrPresence;
use crate::active::{ActiveVfs, SHARED_TTL};
use crate::error::Result;
use crate::handle::{HandleId, OpenOptions};
use crate::interface::{CacheTimes, Entry, OpenedEntry, Operations, Position};

/// The pause between two attempts of a call.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The kernel rejects a reply with a larger errno.
pub(super) const MAX_ERRNO: i32 = 511;
/// The thread ID of a call that is attributed to no calling thread.
const NO_THREAD: u32 = 0;
const UNKNOWN_OUTCOME: &str =
    "the leader was lost during the call, which may or may not have taken effect";

/// The system call for which a handle is synced.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyncKind {
    /// A `close` or an unlock. The sync is skipped if the handle has no unflushed changes.
    Flush,
    Fsync,
}

/// Says whether a call may be sent again when the outcome of an attempt is unknown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Repetition {
    /// The call has no effect that outlasts its session, so any leader may run it again.
    Harmless,
    /// The call is repeated only in a session that resumes the one that it was sent in.
    OnlyIfResumed,
}

/// The answers that a read accepts from the leader.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Accept {
    Data,
    DataOrCid,
}

/// A read that the handle's window could not serve.
struct ReadMiss {
    position: Position,
    len: usize,
    /// The file's [`Pages::generation`] before the leader was asked.
    generation: u64,
    requested_at: Instant,
    /// The answer may be kept for later reads.
    may_cache: bool,
}

/// The state of a forwarding mount that outlasts its links: its open files, locks and caches.
pub(super) struct Client {
    /// This node's own filesystem, which follows the leader's tree unless this node leads.
    pub own_vfs: Arc<ActiveVfs>,
    /// Spawns tasks on the async runtime.
    pub bridge: Bridge,
    /// The link that calls go to. It is replaced only when a reconnection is complete.
    pub link: RwLock<Arc<Link>>,
    /// A call holds this for reading from when it is sent until its answer is recorded. A
    /// reconnection holds it for writing, so that no call runs meanwhile.
    pub reconnect_gate: tokio::sync::RwLock<()>,
    /// The identity of this mount, which lasts across leaders.
    pub id: Mutex<Option<ClientId>>,
    /// The number of sessions that could not resume the one before them.
    unresumed_sessions: AtomicU64,
    /// Hands out the serial numbers and slots of changes.
    slots: Slots,
    pub files: OpenFiles,
    /// The file locks that the leader has granted to this node's programs.
    pub held_locks: HeldLocks,
    /// Tracks whether the cached data of each file is still valid.
    pub pages: Pages,
    /// The data that each handle has requested in advance of its reads.
    pub read_windows: ReadWindows,
    /// Remembers which inodes have no extended attributes.
    pub xattrs: XattrPresence,
    /// The time after which a call fails if no leader accepts it.
    leader_timeout: Duration,
    /// The mount exists, but its initial wait for a leader has not ended yet.
    pub is_starting: AtomicBool,
}

/// Removes the pending change from a write log on drop, also if its caller has stopped waiting.
struct InFlight<'l> {
    log: &'l WriteLog,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.log.abandon_pending();
    }
}

impl Client {
    pub fn new(own_vfs: &Arc<ActiveVfs>, link: Arc<Link>, leader_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            own_vfs: Arc::clone(own_vfs),
            bridge: own_vfs.get().bridge().clone(),
            link: RwLock::new(link),
            reconnect_gate: tokio::sync::RwLock::default(),
            id: Mutex::default(),
            unresumed_sessions: AtomicU64::default(),
            slots: Slots::new(),
            files: OpenFiles::default(),
            held_locks: HeldLocks::default(),
            pages: Pages::new(),
            read_windows: ReadWindows::new(),
            xattrs: XattrPresence::new(),
            leader_timeout,
            is_starting: true.into(),
        })
    }

    /// Returns how many sessions could not resume the one before them. A change in this number
    /// means that locks and unanswered changes may have been lost.
    pub fn unresumed_sessions(&self) -> u64 {
        self.unresumed_sessions.load(Ordering::Acquire)
    }

    pub fn note_unresumed_session(&self) {
        self.unresumed_sessions.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether opens and changes should wait for a link other than this one.
    fn awaits_first_leader(&self, link: &Link) -> bool {
        !link.is_writable() && self.is_starting.load(Ordering::Acquire)
    }

    /// Returns a file's path for a warning, or its inode number if this node finds no path.
    pub fn display_path(&self, ino: Ino) -> String {
        self.own_vfs.get().base.inodes.event_subject(ino)
    }

    /// Invalidates the cached data, so that the next reads go to the leader.
    pub fn invalidate_all(&self) {
        self.pages.invalidate_all();
        self.xattrs.invalidate_all();
    }

    /// Calls `send` with the current link until the call has certainly run. Fails with `EIO` if no
    /// leader accepts the call within `leader_timeout`, or if its outcome can no longer be known.
    pub async fn retry<T, F>(
        &self,
        repetition: Repetition,
        send: impl Fn(Arc<Link>, Attempt) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Outcome<T>>,
    {
        let mut waiting_since = None;
        // Set once the call has been sent without an answer, to the number of unresumed sessions at
        // that time. If that number rises, no leader can say any more whether the call was applied.
        let mut unresumed_at_send = None;
        loop {
            let gate_guard = self.reconnect_gate.try_read().ok();
            let link = Arc::clone(&self.link.read());
            let unresumed_sessions = self.unresumed_sessions();
            if unresumed_at_send.is_some_and(|count| count != unresumed_sessions) {
                return Err(io_error(UNKNOWN_OUTCOME));
            }

            // Nothing is sent on a link that has ended, so `send` needs no guard then.
            let outcome = if gate_guard.is_some() || link.ended().is_cancelled() {
                let attempt =
                    if unresumed_at_send.is_some() { Attempt::Repeat } else { Attempt::First };
                Box::pin(send(Arc::clone(&link), attempt)).await
            } else {
                Err(Fault::NotRun)
            };

            match outcome {
                Ok(value) => return Ok(value),
                Err(Fault::Failed(errno)) => {
                    return Err(Errno::from_raw_os_error(errno.clamp(1, MAX_ERRNO)).into());
                }
                Err(Fault::NotRun) => {}
                // The call was sent to a leader, so the timeout for finding one starts again.
                Err(Fault::Unknown) if repetition == Repetition::Harmless => waiting_since = None,
                // Force a new session, whose leader recognises the change if it has been applied.
                Err(Fault::Unknown) => {
                    link.ended().cancel();
                    unresumed_at_send = Some(unresumed_sessions);
                }
            }
            drop(gate_guard);

            let waited = waiting_since.get_or_insert_with(Instant::now).elapsed();
            if waited >= self.leader_timeout {
                return Err(io_error("no leader accepts the call; see `cairn cluster status`"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Answers `stat` and `statfs` of the mountpoint from this node's own tree. A node that is
    /// becoming the leader examines the mountpoint when it opens a directory backend, and would
    /// otherwise wait for itself.
    async fn respond_without_leader(&self, call: &Call) -> Outcome {
        match call {
            Call::Query(Query::Attributes(Ino::ROOT)) => {
                let entry = resolve(self.own_vfs.attributes(Ino::ROOT)).await?;
                Ok(Reply::Entry(Box::new(Entry { times: CacheTimes::default(), ..entry })))
            }
            Call::Query(Query::StatFs(Ino::ROOT)) => {
                Ok(Reply::StatFs(resolve(self.own_vfs.stat_fs(Ino::ROOT)).await?))
            }
            _ => Err(Fault::NotRun),
        }
    }

    /// Returns whether `call` may be sent on `link` now.
    fn is_usable(&self, link: &Link, call: &Call) -> bool {
        // Queries need not wait: this node's own tree answers them.
        let must_wait = self.awaits_first_leader(link) && !matches!(call, Call::Query(_));
        !must_wait && !link.ended().is_cancelled()
    }

    /// Sends a call once. `files` are the open files of its handles, in the same order, and
    /// `thread` is the ID of the program's thread that made the request.
    async fn send_once(
        &self,
        link: &Arc<Link>,
        request: Request,
        files: &[Arc<OpenFile>],
        thread: u32,
    ) -> Outcome {
        let Request { mut call, number } = request;
        if !self.is_usable(link, &call) {
            return self.respond_without_leader(&call).await;
        }
        let changed = call.changed();
        if changed.is_some() && self.held_locks.may_rely_on_lost_lock(thread) {
            tracing::warn!(
                thread,
                "refusing a change by a program whose lock was lost in a failover"
            );
            return Err(Errno::IO.into());
        }

        // Replace this mount's handle numbers by those that the files have in the link's session.
        for (id, file) in call.handles().into_iter().zip(files) {
            if self.held_locks.lost_holders().iter().any(|holder| holder.handle == file.id) {
                return Err(Errno::IO.into());
            }
            *id = self.files.bind(file, link, &self.bridge).await?;
        }

        let sets_xattr =
            matches!(call, Call::Edit { edit: Edit::SetXattr { .. } | Edit::SetFlags { .. }, .. });
        let sent_at = Instant::now();
        let outcome = link.send(Request { call, number }).await;

        if sets_xattr {
            self.xattrs.invalidate_all();
        }
        if let Some(ino) = changed {
            self.pages.invalidate(ino);
        }
        outcome.map(|answer| self.apply_cache_times(answer, sent_at))
    }

    /// Notes the attributes in an answer, and sets how long the kernel may cache them.
    fn apply_cache_times(&self, mut answer: Reply, sent_at: Instant) -> Reply {
        let (Reply::Entry(entry) | Reply::Opened { entry, .. } | Reply::Created(entry)) =
            &mut answer
        else {
            return answer;
        };
        self.pages.invalidate(entry.ino);
        self.xattrs.record(entry.ino, entry.record.has_xattrs, sent_at);
        entry.prefers_large_io = true;

        let limit = if self.mtime_may_hide_change(entry) { Duration::ZERO } else { SHARED_TTL };
        let attributes = entry.times.attributes.min(limit);
        // An open must find the file that another node has just renamed into place.
        let is_directory = entry.record.kind == FileKind::Directory;
        let name = if is_directory { attributes } else { Duration::ZERO };
        entry.times = CacheTimes { attributes, entry: name };
        answer
    }

    /// Returns whether an open file may have been changed and its mtime set back. The kernel drops
    /// cached pages when it sees a new mtime, so it could miss such a change.
    pub fn mtime_may_hide_change(&self, entry: &Entry) -> bool {
        entry.record.mtime != entry.record.ctime
            && self.files.logs.is_open(entry.ino)
            && self.pages.has_changed_since_open(entry.ino, &entry.record)
    }

    /// Runs a call at the leader on behalf of `thread`, and returns its answer.
    pub async fn call(&self, mut call: Call, thread: u32) -> Result<Reply> {
        let handles = call.handles().into_iter().map(|id| self.files.get(*id));
        let mut files = handles.collect::<Result<Vec<_>>>()?;
        if call.changed().is_none() {
            let call = &call;
            let files = &files;
            let send = |link: Arc<Link>, _| async move {
                self.send_once(&link, call.clone().into(), files, thread).await
            };
            let repetition =
                if call.is_repeatable() { Repetition::Harmless } else { Repetition::OnlyIfResumed };
            return self.retry(repetition, send).await;
        }

        if let Some(file) = self.attach_to_dirty_handle(&mut call, thread) {
            files.push(file);
        }

        // `Call::handles` lists the handle that the call writes to last.
        match files.last() {
            Some(target) if call.is_logged() => self.change_logged(&call, target, thread).await,
            _ => self.change_durably(&call, &files, thread).await,
        }
    }

    /// If `call` is a replayable edit without a handle, and `thread` has unflushed writes to the
    /// same file, makes their handle the edit's `writer` and returns it. The edit is then logged
    /// with those writes, becomes durable when the handle is closed, and needs no sync of its own.
    fn attach_to_dirty_handle(&self, call: &mut Call, thread: u32) -> Option<Arc<OpenFile>> {
        let Call::Edit { ino, edit, writer } = call else { return None };
        if writer.is_some() || !edit.can_be_replayed() {
            return None;
        }

        let dirty_handles = self.files.dirty_handles(*ino);
        let DirtyHandle { file, .. } =
            dirty_handles.into_iter().find(|dirty| dirty.last_writer == thread)?;
        *writer = Some(file.id);
        Some(file)
    }

    /// Makes a change that stays in the file's log until a sync.
    async fn change_logged(&self, call: &Call, file: &Arc<OpenFile>, thread: u32) -> Result<Reply> {
        let log = &file.log;
        let _change_guard = log.change_lock.lock().await;
        let _in_flight = InFlight { log };
        let serial = self.slots.next_serial();
        let send = |link, _| self.send_logged_once(link, call, file, serial, thread);
        self.retry(Repetition::OnlyIfResumed, send).await
    }

    /// Sends a logged change once, unless a reconnection has already found out its outcome. The
    /// caller must hold the `change_lock` of the file's log.
    async fn send_logged_once(
        &self,
        link: Arc<Link>,
        call: &Call,
        file: &Arc<OpenFile>,
        serial: u64,
        thread: u32,
    ) -> Outcome {
        let log = &file.log;
        if !self.is_usable(&link, call) {
            return Err(Fault::NotRun);
        }
        // A reconnection resends an unanswered change, and stores its outcome in the log. If there
        // is still no outcome, the handle was released before that, and it will never be known.
        if log.unanswered().is_some() {
            return Err(Errno::IO.into());
        }
        match log.take_outcome() {
            None | Some(Err(Fault::NotRun)) => {}
            Some(outcome) => {
                self.files.note_change(file, thread);
                return outcome.map(|answer| self.apply_cache_times(answer, Instant::now()));
            }
        }

        log.begin(serial, call);
        let number = Some(CallNumber::logged(serial, Attempt::First));
        let request = Request { call: call.clone(), number };
        let outcome = self.send_once(&link, request, std::slice::from_ref(file), thread).await;
        if matches!(outcome, Ok(_) | Err(Fault::Unknown)) {
            self.files.note_change(file, thread);
        }

        // Force a reconnection, which finds out the outcome for the next attempt.
        if matches!(outcome, Err(Fault::Unknown)) {
            link.ended().cancel();
            return Err(Fault::NotRun);
        }
        // `resolve` appends a successful change to the log. It stores the outcome there, because a
        // reconnection uses it too. Taking the outcome back ends the change in flight.
        log.resolve(serial, call, outcome);
        log.take_outcome().unwrap_or(Err(Fault::Unknown))
    }

    /// Makes a change that the leader answers when it is durable.
    async fn change_durably(
        &self,
        call: &Call,
        files: &[Arc<OpenFile>],
        thread: u32,
    ) -> Result<Reply> {
        // The last of `files` is the one that the call writes to, as a copy does.
        let target = files.last();
        let _change_guard = match target {
            Some(file) => Some(file.log.change_lock.lock().await),
            None => None,
        };
        let slot = self.slots.take().await?;
        let serial = self.slots.next_serial();

        let slot = &slot;
        let send = |link: Arc<Link>, attempt: Attempt| async move {
            let number = Some(CallNumber { slot: slot.number, serial, attempt });
            let request = Request { call: call.clone(), number };
            let answer = self.send_once(&link, request, files, thread).await?;

            if let Some(file) = target {
                file.log.note_durable(serial);
            }
            Ok(answer)
        };
        self.retry(Repetition::OnlyIfResumed, send).await
    }

    /// Opens or creates a file at the leader, and adds it to this mount's open files.
    pub async fn open(
        &self,
        target: OpenTarget,
        options: OpenOptions,
        thread: u32,
    ) -> Result<OpenedEntry> {
        let creates = matches!(target, OpenTarget::New { .. });
        let slot = if creates { Some(self.slots.take().await?) } else { None };
        let serial = self.slots.next_serial();

        let send = |link, attempt| {
            let number =
                slot.as_ref().map(|slot| CallNumber { slot: slot.number, serial, attempt });
            self.open_once(link, &target, options, number, serial, thread)
        };
        let repetition = if creates { Repetition::OnlyIfResumed } else { Repetition::Harmless };
        self.retry(repetition, send).await
    }

    /// Sends an open once, and records the file if that succeeds. Only a creation has a `number`,
    /// and is recorded in the file's write log under `serial`.
    async fn open_once(
        &self,
        link: Arc<Link>,
        target: &OpenTarget,
        options: OpenOptions,
        number: Option<CallNumber>,
        serial: u64,
        thread: u32,
    ) -> Outcome<OpenedEntry> {
        // The binding is the file's handle in the session of this link.
        let binding = self.files.new_binding(&link, &self.bridge);
        let call = Call::Open { id: binding.id, target: target.clone(), options };
        let answer = self.send_once(&link, Request { call, number }, &[], thread).await?;

        let is_new = matches!(answer, Reply::Created(_));
        let (entry, is_append_only) = match answer {
            Reply::Created(entry) => (*entry, false),
            Reply::Opened { entry, is_append_only } => (*entry, is_append_only),
            _ => return Err(unexpected_reply().into()),
        };
        let file = self.files.insert(entry.ino, options, binding);

        if let OpenTarget::New { parent, name, node, .. } = target.clone() {
            self.files.note_change(&file, thread);
            if is_new {
                // A replay must give the file the same time of birth, by which it is recognised.
                let node = NewNode { now: entry.record.btime, ..node };
                file.log.note_creation(Creation { serial, parent, name, node });
            }
        }

        let now = self.own_vfs.get().shared.clock.now();
        let opened = self.pages.open(file.id, &entry, options, is_append_only, now);
        file.is_direct.store(opened.is_direct, Ordering::Relaxed);
        Ok(OpenedEntry { entry, opened })
    }

    /// Opens each file that has no handle in the current session yet, before another node can
    /// delete it. Stops if another reconnection begins.
    pub async fn reopen_all(&self) {
        let link = Arc::clone(&self.link.read());
        let ids: Vec<HandleId> = self.files.all().iter().map(|file| file.id).collect();
        for id in ids {
            let Ok(_gate_guard) = self.reconnect_gate.try_read() else { return };
            if let Ok(file) = self.files.get(id)
                && let Err(Fault::Failed(_)) = self.files.bind(&file, &link, &self.bridge).await
            {
                let path = self.display_path(file.ino);
                tracing::warn!(
                    path,
                    "an open file was deleted or has lost its unsynced writes in a failover"
                );
            }
        }
    }

    /// Flushes or syncs a handle at the leader. If that makes its changes durable, they are dropped
    /// from the file's write log.
    pub async fn sync(&self, id: HandleId, kind: SyncKind) -> Result<()> {
        let is_fsync = kind == SyncKind::Fsync;
        let file = self.files.get(id)?;
        let changes = match file.change_count_if_dirty() {
            Some(changes) => changes,
            // An `fsync` is sent even for a clean handle. A count of 0 marks nothing as durable.
            None if is_fsync => 0,
            None => return Ok(()),
        };
        let last_serial = file.log.last_serial();

        let call = if is_fsync { Call::Fsync(id) } else { Call::Flush(id) };
        let Reply::Synced(is_durable) = self.call(call, NO_THREAD).await? else {
            return Err(unexpected_reply());
        };
        if is_durable {
            file.note_durable(changes);
            file.log.note_durable(last_serial);
        }
        Ok(())
    }

    /// Reads from the first source that has the data: the handle's read window, the stores, or the
    /// leader.
    pub async fn read(&self, position: Position, len: usize) -> Result<Bytes> {
        let file = self.files.get(position.handle)?;
        let generation = self.pages.generation(position.ino);
        if let Some(data) = self.read_windows.get(position, len, generation) {
            return Ok(data);
        }

        let may_cache = !file.options.write && matches!(**self.link.read(), Link::Remote(_));
        let requested_at = Instant::now();
        let miss = ReadMiss { position, len, generation, requested_at, may_cache };

        // If the file has no uncommitted changes, the leader may answer with the CID of its content
        // instead of data. That CID is kept for the following reads.
        let mut content = file.committed.current(generation);
        if content.is_none() && may_cache {
            let answer = self.read_from_leader(&miss, Accept::DataOrCid).await?;
            let Reply::Sealed { cid, size } = answer else {
                return self.data_from_reply(&miss, answer);
            };
            let record = self.own_vfs.get().namespace().content(&cid)?;
            let is_on_backend = record.is_some_and(|record| record.is_elsewhere());
            content = Some(CommittedContent {
                cid,
                size,
                generation,
                requested_at,
                is_reachable: is_on_backend,
            });
            *file.committed.content.lock() = content;
        }

        if let Some(content) = content
            && content.is_reachable
            && position.offset < content.size
            && let Some(bytes) = self.read_from_stores(&file, content, position.offset, len).await
        {
            return Ok(bytes);
        }

        let answer = self.read_from_leader(&miss, Accept::Data).await?;
        self.data_from_reply(&miss, answer)
    }

    async fn read_from_leader(&self, miss: &ReadMiss, accept: Accept) -> Result<Reply> {
        let len = self.read_windows.request_len(miss.position, miss.len);
        let query =
            Query::Read { at: miss.position, len, accepts_cid: accept == Accept::DataOrCid };
        self.call(Call::Query(query), NO_THREAD).await
    }

    /// Returns the bytes of a read from the leader's answer. The answer may have more than the read
    /// needs, which the handle's window keeps for the next ones.
    fn data_from_reply(&self, miss: &ReadMiss, answer: Reply) -> Result<Bytes> {
        let ReadMiss { position, len, generation, requested_at, may_cache } = *miss;
        let Reply::Data(data) = answer else { return Err(unexpected_reply()) };
        let data = data.into_bytes();

        let bytes = data.slice(..len.min(data.len()));
        if may_cache {
            let window = Window { offset: position.offset, data, generation, requested_at };
            self.read_windows.insert(position.handle, window);
        }
        Ok(bytes)
    }

    /// Reads committed content without the leader. On a failure, marks the content as unreachable
    /// and returns `None`.
    async fn read_from_stores(
        &self,
        file: &Arc<OpenFile>,
        content: CommittedContent,
        offset: u64,
        len: usize,
    ) -> Option<Bytes> {
        let reading = Arc::clone(file);
        let response =
            self.own_vfs.retrying(move |vfs| reading.committed.read(vfs, &content, offset, len));
        match resolve(response).await {
            Ok(bytes) => return Some(bytes),
            Err(error) => tracing::warn!(%error, "cannot read from the stores; asking the leader"),
        }

        *file.committed.content.lock() =
            Some(CommittedContent { is_reachable: false, requested_at: Instant::now(), ..content });
        None
    }
}
