//! Sends a mount's calls to the cluster's leader, and carries them across a failover.
//!
//! A *link* is the route to the leader, and a *session* is the leader's state for that link. After
//! a failover, a session on a new link can *resume* the old one, with its open files and locks.
//!
//! A call is attempted on the current link until a leader has certainly run it. Each change gets a
//! number, by which the next leader recognises it. A write is answered at once, and stays in the
//! file's write log until a sync. Other changes are answered when they are durable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::io::Errno;

use super::call::{
    Answer, Attempt, Call, CallNumber, Creation, Edit, Fault, OpenTarget, Outcome, Query, Request,
    extract, io_error,
};
use super::files::{DirtyHandle, OpenFile, OpenFiles};
use super::held_locks::HeldLocks;
use super::link::Link;
use super::pages::{Pages, Sealed};
use super::read_windows::{ReadWindows, Window};
use super::resume::slots::Slots;
use super::resume::write_log::WriteLog;
use super::task::resolve;
use super::xattr_presence::XattrPresence;
use crate::metadata::{ClientId, NewNode};
use crate::runtime::Bridge;
use crate::types::{FileKind, Ino};
use crate::vfs::active::{ActiveVfs, SHARED_TTL};
use crate::vfs::error::Result;
use crate::vfs::handle::{HandleId, OpenOptions};
use crate::vfs::interface::{CacheTimes, Entry, OpenedEntry, Operations, Position};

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
    pub bridge: Bridge,
    /// The link that calls go to. It is replaced only when a reconnection is complete.
    pub link: RwLock<Arc<Link>>,
    /// Each attempt holds this lock for reading until it has recorded its answer. A reconnection
    /// holds it for writing, so that no call runs meanwhile.
    pub attempts: tokio::sync::RwLock<()>,
    /// The identity of this mount, which lasts across leaders.
    pub id: Mutex<Option<ClientId>>,
    /// The number of sessions that could not resume the one before them.
    unresumed_sessions: AtomicU64,
    slots: Slots,
    pub files: OpenFiles,
    pub held: HeldLocks,
    pub pages: Pages,
    pub windows: ReadWindows,
    pub xattrs: XattrPresence,
    /// The time after which a call fails if no leader accepts it.
    patience: Duration,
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
    pub fn new(own_vfs: &Arc<ActiveVfs>, link: Arc<Link>, patience: Duration) -> Arc<Self> {
        Arc::new(Self {
            own_vfs: Arc::clone(own_vfs),
            bridge: own_vfs.get().bridge().clone(),
            link: RwLock::new(link),
            attempts: tokio::sync::RwLock::default(),
            id: Mutex::default(),
            unresumed_sessions: AtomicU64::default(),
            slots: Slots::new(),
            files: OpenFiles::default(),
            held: HeldLocks::default(),
            pages: Pages::new(),
            windows: ReadWindows::new(),
            xattrs: XattrPresence::new(),
            patience,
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

    /// Returns a file's path for the log, as far as this node's own tree has it.
    pub fn path_for_log(&self, ino: Ino) -> String {
        self.own_vfs.get().base.inodes.event_subject(ino)
    }

    /// Invalidates the cached data, so that the next reads go to the leader.
    pub fn invalidate_all(&self) {
        self.pages.invalidate_all();
        self.xattrs.invalidate_all();
    }

    /// Calls `attempt` with the current link until the call has certainly run, or no leader has
    /// accepted it within the client's patience.
    pub async fn retry<T, F>(
        &self,
        repetition: Repetition,
        attempt: impl Fn(Arc<Link>, Attempt) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Outcome<T>>,
    {
        let mut first_refusal = None;
        // Set once an attempt has had no response, to the number of unresumed sessions at that
        // time. If that number rises, no leader can say any more whether the attempt was applied.
        let mut unanswered = None;
        loop {
            let running = self.attempts.try_read().ok();
            let link = Arc::clone(&self.link.read());
            let unresumed_sessions = self.unresumed_sessions();
            if unanswered.is_some_and(|earlier_count| earlier_count != unresumed_sessions) {
                return Err(io_error(UNKNOWN_OUTCOME));
            }

            // An attempt on a link that has ended sends nothing, so it needs no guard.
            let outcome = if running.is_some() || link.ended().is_cancelled() {
                let kind = if unanswered.is_some() { Attempt::Repeat } else { Attempt::First };
                Box::pin(attempt(Arc::clone(&link), kind)).await
            } else {
                Err(Fault::NotRun)
            };

            match outcome {
                Ok(value) => return Ok(value),
                Err(Fault::Failed(errno)) => {
                    return Err(Errno::from_raw_os_error(errno.clamp(1, MAX_ERRNO)).into());
                }
                Err(Fault::NotRun) => {}
                Err(Fault::Unknown) if repetition == Repetition::Harmless => first_refusal = None,
                // Force a new session, whose leader recognises the change if it has been applied.
                Err(Fault::Unknown) if link.resumes() => {
                    link.ended().cancel();
                    unanswered = Some(unresumed_sessions);
                }
                Err(Fault::Unknown) => return Err(io_error(UNKNOWN_OUTCOME)),
            }
            drop(running);

            let refused_for = first_refusal.get_or_insert_with(Instant::now).elapsed();
            if refused_for >= self.patience {
                return Err(io_error("no leader accepts the call; see `cairn cluster status`"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Answers `stat` and `statfs` of the mountpoint from this node's own tree. A node that is
    /// becoming the leader examines the mountpoint when it opens a directory backend, and would
    /// otherwise wait for itself.
    async fn answer_without_leader(&self, call: &Call) -> Outcome {
        match call {
            Call::Query(Query::Attributes(Ino::ROOT)) => {
                let entry = resolve(self.own_vfs.attributes(Ino::ROOT)).await?;
                Ok(Answer::Entry(Box::new(Entry { times: CacheTimes::default(), ..entry })))
            }
            Call::Query(Query::StatFs(Ino::ROOT)) => {
                Ok(Answer::StatFs(resolve(self.own_vfs.stat_fs(Ino::ROOT)).await?))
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
    /// `thread` is the thread that made the request.
    async fn attempt(
        &self,
        link: &Arc<Link>,
        request: Request,
        files: &[Arc<OpenFile>],
        thread: u32,
    ) -> Outcome {
        let Request { mut call, number } = request;
        if !self.is_usable(link, &call) {
            return self.answer_without_leader(&call).await;
        }
        let changed = call.changed();
        if changed.is_some() && self.held.may_rely_on_lost_lock(thread) {
            tracing::warn!(
                thread,
                "refusing a change by a program whose lock was lost in a failover"
            );
            return Err(Errno::IO.into());
        }

        for (id, file) in call.handles().into_iter().zip(files) {
            if self.held.lost().iter().any(|held| held.handle == file.id) {
                return Err(Errno::IO.into());
            }
            *id = self.files.bind(file, link, &self.bridge).await?;
        }

        let sets_xattr =
            matches!(call, Call::Edit { edit: Edit::SetXattr { .. } | Edit::SetFlags { .. }, .. });
        let number = if link.resumes() { number } else { None };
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
    fn apply_cache_times(&self, mut answer: Answer, sent_at: Instant) -> Answer {
        let (Answer::Entry(entry) | Answer::Opened { entry, .. } | Answer::Created(entry)) =
            &mut answer
        else {
            return answer;
        };
        self.pages.invalidate(entry.ino);
        self.xattrs.record(entry.ino, entry.record.has_xattrs, sent_at);
        entry.prefers_large_io = true;

        let limit = if self.hides_change(entry) { Duration::ZERO } else { SHARED_TTL };
        let attributes = entry.times.attributes.min(limit);
        // An open must find the file that another node has just renamed into place.
        let is_directory = entry.record.kind == FileKind::Directory;
        let name = if is_directory { attributes } else { Duration::ZERO };
        entry.times = CacheTimes { attributes, entry: name };
        answer
    }

    /// Returns whether an open file may have been changed and its mtime set back, so that the
    /// kernel would keep its pages.
    pub fn hides_change(&self, entry: &Entry) -> bool {
        entry.record.mtime != entry.record.ctime
            && self.files.logs.is_open(entry.ino)
            && self.pages.has_changed_since_open(entry.ino, &entry.record)
    }

    /// Runs a call at the leader on behalf of `thread`, and returns its answer.
    pub async fn call(&self, mut call: Call, thread: u32) -> Result<Answer> {
        let handles = call.handles().into_iter().map(|id| self.files.get(*id));
        let mut files = handles.collect::<Result<Vec<_>>>()?;
        if call.changed().is_none() {
            let call = &call;
            let files = &files;
            let attempt = |link: Arc<Link>, _| async move {
                self.attempt(&link, call.clone().into(), files, thread).await
            };
            let repetition =
                if call.is_repeatable() { Repetition::Harmless } else { Repetition::OnlyIfResumed };
            return self.retry(repetition, attempt).await;
        }

        // If the calling thread has unflushed writes to the file, the edit is logged with those. It
        // then becomes durable with the close of that handle, and needs no sync of its own.
        if let Call::Edit { ino, edit, writer: writer @ None } = &mut call
            && edit.can_be_replayed()
            && let Some(DirtyHandle { file, .. }) =
                self.files.dirty_handles(*ino).into_iter().find(|dirty| dirty.last_writer == thread)
        {
            *writer = Some(file.id);
            files.push(file);
        }
        match files.last() {
            Some(file) if call.is_logged() => self.change_logged(&call, file, thread).await,
            _ => self.change_durably(&call, &files, thread).await,
        }
    }

    /// Makes a change that stays in the file's log until a sync.
    async fn change_logged(
        &self,
        call: &Call,
        file: &Arc<OpenFile>,
        thread: u32,
    ) -> Result<Answer> {
        let log = &file.log;
        let _permit = log.permit.lock().await;
        let _in_flight = InFlight { log };
        let serial = self.slots.next_serial();
        let attempt = |link, _| self.attempt_logged(link, call, file, serial, thread);
        self.retry(Repetition::OnlyIfResumed, attempt).await
    }

    /// Sends a logged change once, unless a reconnection has already found out its outcome. The
    /// caller must hold the permit of the file's log.
    async fn attempt_logged(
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
        let outcome = self.attempt(&link, request, std::slice::from_ref(file), thread).await;
        if matches!(outcome, Ok(_) | Err(Fault::Unknown)) {
            self.files.note_change(file, thread);
        }

        // A leader of an earlier release cannot be resumed, so there is no use in logging the
        // change.
        if !link.resumes() {
            log.abandon_pending();
            if outcome.is_ok() {
                log.note_unlogged(serial);
            }
            return outcome;
        }
        // Force a reconnection, which finds out the outcome for the next attempt.
        if matches!(outcome, Err(Fault::Unknown)) {
            link.ended().cancel();
            return Err(Fault::NotRun);
        }
        log.resolve(serial, call, outcome);
        log.take_outcome().unwrap_or(Err(Fault::Unknown))
    }

    /// Makes a change that the leader answers when it is durable.
    async fn change_durably(
        &self,
        call: &Call,
        files: &[Arc<OpenFile>],
        thread: u32,
    ) -> Result<Answer> {
        // The last of `files` is the one that the call writes to, as a copy does.
        let target = files.last();
        let _permit = match target {
            Some(file) => Some(file.log.permit.lock().await),
            None => None,
        };
        let slot = self.slots.take().await?;
        let serial = self.slots.next_serial();

        let slot = &slot;
        let attempt = |link: Arc<Link>, attempt: Attempt| async move {
            let number = Some(CallNumber { slot: slot.number, serial, attempt });
            let request = Request { call: call.clone(), number };
            let answer = self.attempt(&link, request, files, thread).await?;

            if let Some(file) = target {
                if link.resumes() {
                    file.log.note_durable(serial);
                } else {
                    file.log.note_unlogged(serial);
                    self.files.note_change(file, thread);
                }
            }
            Ok(answer)
        };
        self.retry(Repetition::OnlyIfResumed, attempt).await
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

        let slot = &slot;
        let target = &target;
        let attempt = |link: Arc<Link>, attempt: Attempt| async move {
            let binding = self.files.new_binding(&link, &self.bridge);
            let call = Call::Open { id: binding.id, target: target.clone(), options };
            let number =
                slot.as_ref().map(|slot| CallNumber { slot: slot.number, serial, attempt });
            let answer = self.attempt(&link, Request { call, number }, &[], thread).await?;

            let is_new = matches!(answer, Answer::Created(_));
            let (entry, is_append_only) = match answer {
                Answer::Created(entry) => (*entry, false),
                answer => Ok(answer).and_then(
                    extract!(Answer::Opened { entry, is_append_only } => (*entry, is_append_only)),
                )?,
            };
            let file = self.files.insert(entry.ino, options, binding);

            if let OpenTarget::New { parent, name, node, .. } = target.clone() {
                self.files.note_change(&file, thread);
                if is_new {
                    let node = NewNode { now: entry.record.btime, ..node };
                    file.log.note_creation(Creation { serial, parent, name, node });
                } else if !link.resumes() {
                    file.log.note_unlogged(serial);
                }
            }

            let now = self.own_vfs.get().shared.clock.now();
            let opened = self.pages.open(file.id, &entry, options, is_append_only, now);
            Ok(OpenedEntry { entry, opened })
        };
        let repetition = if creates { Repetition::OnlyIfResumed } else { Repetition::Harmless };
        self.retry(repetition, attempt).await
    }

    /// Opens the files that a new session has not reclaimed, before another node can delete them.
    pub async fn reopen_all(&self) {
        let link = Arc::clone(&self.link.read());
        let ids: Vec<HandleId> = self.files.all().iter().map(|file| file.id).collect();
        for id in ids {
            let Ok(_running) = self.attempts.try_read() else { return };
            if let Ok(file) = self.files.get(id)
                && let Err(Fault::Failed(_)) = self.files.bind(&file, &link, &self.bridge).await
            {
                let path = self.path_for_log(file.ino);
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
        let changes = match file.unflushed() {
            Some(changes) => changes,
            None if is_fsync => 0,
            None => return Ok(()),
        };
        let logged = file.log.last_serial();

        let call = if is_fsync { Call::Fsync(id) } else { Call::Flush(id) };
        let answer = self.call(call, NO_THREAD).await;
        let is_durable = answer.and_then(extract!(Answer::Synced(is_durable) => is_durable))?;
        if is_durable {
            file.note_durable(changes);
            file.log.note_durable(logged);
        }
        Ok(())
    }

    /// Reads from the first source that has the data: the handle's read window, the stores, or the
    /// leader.
    pub async fn read(&self, position: Position, len: usize) -> Result<Bytes> {
        let file = self.files.get(position.handle)?;
        let generation = self.pages.generation(position.ino);
        if let Some(data) = self.windows.get(position, len, generation) {
            return Ok(data);
        }

        let may_cache = !file.options.write && matches!(**self.link.read(), Link::Remote(_));
        let requested_at = Instant::now();
        let miss = ReadMiss { position, len, generation, requested_at, may_cache };

        let mut content = file.sealed.current(generation);
        if content.is_none() && may_cache {
            let answer = self.read_from_leader(&miss, Accept::DataOrCid).await?;
            let Answer::Sealed { cid, size } = answer else { return self.take_data(&miss, answer) };
            let record = self.own_vfs.get().namespace().content(&cid)?;
            let is_reachable = record.is_some_and(|record| record.is_elsewhere());
            content = Some(Sealed { cid, size, generation, requested_at, is_reachable });
            *file.sealed.content.lock() = content;
        }

        if let Some(content) = content
            && content.is_reachable
            && position.offset < content.size
            && let Some(bytes) = self.read_from_stores(&file, content, position.offset, len).await
        {
            return Ok(bytes);
        }

        let answer = self.read_from_leader(&miss, Accept::Data).await?;
        self.take_data(&miss, answer)
    }

    async fn read_from_leader(&self, miss: &ReadMiss, accept: Accept) -> Result<Answer> {
        let len = self.windows.request_len(miss.position, miss.len);
        let query =
            Query::Read { at: miss.position, len, accepts_cid: accept == Accept::DataOrCid };
        self.call(Call::Query(query), NO_THREAD).await
    }

    /// Returns the bytes of a read from the leader's answer. The answer may have more than the read
    /// needs, which the handle's window keeps for the next ones.
    fn take_data(&self, miss: &ReadMiss, answer: Answer) -> Result<Bytes> {
        let ReadMiss { position, len, generation, requested_at, may_cache } = *miss;
        let data = Ok(answer).and_then(extract!(Answer::Data(data) => data.into_bytes()))?;
        let bytes = data.slice(..len.min(data.len()));
        if may_cache {
            let window = Window { offset: position.offset, data, generation, requested_at };
            self.windows.insert(position.handle, window);
        }
        Ok(bytes)
    }

    /// Reads committed content without the leader. On a failure, marks the content as unreachable
    /// and returns `None`.
    async fn read_from_stores(
        &self,
        file: &Arc<OpenFile>,
        content: Sealed,
        offset: u64,
        len: usize,
    ) -> Option<Bytes> {
        let reading = Arc::clone(file);
        let response =
            self.own_vfs.retrying(move |vfs| reading.sealed.read(vfs, &content, offset, len));
        match resolve(response).await {
            Ok(bytes) => return Some(bytes),
            Err(error) => tracing::warn!(%error, "cannot read from the stores; asking the leader"),
        }

        *file.sealed.content.lock() =
            Some(Sealed { is_reachable: false, requested_at: Instant::now(), ..content });
        None
    }
}
