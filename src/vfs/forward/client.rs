//! Sends a mount's calls over the current link, and waits for the next one during a failover.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::RwLock;
use rustix::io::Errno;

use super::call::{Answer, Call, Edit, Fault, OpenTarget, Outcome, Query, extract, io_error};
use super::files::OpenFiles;
use super::held_locks::HeldLocks;
use super::link::Link;
use super::pages::{Pages, Sealed};
use super::read_windows::{ReadWindows, Window};
use super::task::resolve;
use super::xattr_presence::XattrPresence;
use crate::runtime::Bridge;
use crate::types::{FileKind, Ino};
use crate::vfs::active::{ActiveVfs, SHARED_TTL};
use crate::vfs::error::Result;
use crate::vfs::handle::{HandleId, OpenOptions};
use crate::vfs::interface::{CacheTimes, Entry, Opened, Operations, Position};

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The kernel rejects a reply with a larger errno.
const MAX_ERRNO: i32 = 511;

pub(super) struct Client {
    pub own: Arc<ActiveVfs>,
    pub bridge: Bridge,
    pub link: RwLock<Arc<Link>>,
    pub files: OpenFiles,
    pub held: HeldLocks,
    pub pages: Pages,
    pub windows: ReadWindows,
    pub xattrs: XattrPresence,
    /// How long a call may find no leader that accepts it.
    pub patience: Duration,
    /// The mount exists, but has not yet looked for a leader for long enough to give up.
    pub is_starting: AtomicBool,
}

impl Client {
    /// Returns whether opens and changes should wait for a link other than this one.
    fn awaits_first_leader(&self, link: &Link) -> bool {
        !link.is_writable() && self.is_starting.load(Ordering::Acquire)
    }

    /// Makes the next reads ask the leader.
    pub fn invalidate_all(&self) {
        self.pages.invalidate_all();
        self.xattrs.invalidate_all();
    }

    /// Makes attempts until one has certainly run.
    pub async fn retry<T, F>(
        &self,
        is_repeatable: bool,
        attempt: impl Fn(Arc<Link>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Outcome<T>>,
    {
        let mut refused = None;
        loop {
            let link = Arc::clone(&self.link.read());
            let fault = match Box::pin(attempt(link)).await {
                Ok(value) => return Ok(value),
                Err(fault) => fault,
            };
            match fault {
                Fault::Failed(errno) => {
                    return Err(Errno::from_raw_os_error(errno.clamp(1, MAX_ERRNO)).into());
                }
                Fault::Unknown if is_repeatable => refused = None,
                Fault::Unknown => {
                    return Err(io_error(
                        "the leader was lost during the call, which may or may not have taken effect",
                    ));
                }
                Fault::NotRun => {}
            }
            if refused.get_or_insert_with(Instant::now).elapsed() >= self.patience {
                return Err(io_error("no leader accepts the call; see `cairn cluster status`"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Answers for the mountpoint from this node's own tree. A takeover examines the mountpoint when
    /// it opens a directory backend, and would otherwise wait for itself.
    async fn without_leader(&self, call: &Call) -> Outcome {
        match call {
            Call::Query(Query::Attributes(Ino::ROOT)) => {
                let entry = resolve(self.own.attributes(Ino::ROOT)).await?;
                Ok(Answer::Entry(Box::new(Entry { times: CacheTimes::default(), ..entry })))
            }
            Call::Query(Query::StatFs(Ino::ROOT)) => {
                Ok(Answer::StatFs(resolve(self.own.stat_fs(Ino::ROOT)).await?))
            }
            _ => Err(Fault::NotRun),
        }
    }

    async fn attempt(&self, link: Arc<Link>, mut call: Call, thread: u32) -> Outcome {
        // Queries need not wait: this node's own tree answers them.
        let is_early = self.awaits_first_leader(&link) && !matches!(call, Call::Query(_));
        if is_early || link.ended().is_cancelled() {
            return self.without_leader(&call).await;
        }
        let changed = call.changed();
        if changed.is_some() && self.held.is_misled(thread, &link) {
            tracing::warn!(
                thread,
                "refusing a change by a program whose lock was lost in a failover"
            );
            return Err(Errno::IO.into());
        }
        if let Call::Edit { ino, writer: writer @ None, .. } = &mut call {
            *writer = self
                .files
                .dirty(*ino, &link)
                .into_iter()
                .find(|(_, last)| *last == thread)
                .map(|(id, _)| id);
        }
        let mut target = None;
        for id in call.handles() {
            let file = self.files.get(*id)?;
            if self.held.lost(&link).iter().any(|held| held.handle == file.id) {
                return Err(Errno::IO.into());
            }
            *id = self.files.bind(&file, &link, &self.bridge).await?;
            target = Some(file);
        }
        let sets_xattr =
            matches!(call, Call::Edit { edit: Edit::SetXattr { .. } | Edit::SetFlags { .. }, .. });
        let sent = Instant::now();
        let outcome = link.call(call).await;
        if sets_xattr {
            self.xattrs.invalidate_all();
        }
        changed.into_iter().for_each(|ino| self.pages.invalidate(ino));
        let mut answer = outcome?;
        if let Some(file) = target.filter(|_| changed.is_some()) {
            self.files.note_change(&file, &link, thread)?;
        }
        if let Answer::Entry(entry) | Answer::Opened { entry, .. } = &mut answer {
            self.pages.invalidate(entry.ino);
            self.xattrs.record(entry.ino, entry.record.has_xattrs, sent);
            entry.prefers_large_io = true;
            let attributes = entry.times.attributes.min(SHARED_TTL);
            // An open must find the file that another node has just renamed into place.
            let is_directory = entry.record.kind == FileKind::Directory;
            entry.times = CacheTimes {
                attributes,
                entry: if is_directory { attributes } else { Duration::ZERO },
            };
        }
        Ok(answer)
    }

    pub async fn call(&self, call: Call, thread: u32) -> Result<Answer> {
        self.retry(call.is_repeatable(), |link| self.attempt(link, call.clone(), thread)).await
    }

    pub async fn open(
        &self,
        target: OpenTarget,
        options: OpenOptions,
        thread: u32,
    ) -> Result<(Entry, Opened)> {
        let creates = matches!(target, OpenTarget::New { .. });
        let target = &target;
        let attempt = |link: Arc<Link>| async move {
            let binding = self.files.new_binding(&link, &self.bridge);
            let call = Call::Open { id: binding.id, target: target.clone(), options };
            let answer = self.attempt(Arc::clone(&link), call, thread).await?;
            let (entry, is_append_only) = Ok(answer).and_then(
                extract!(Answer::Opened { entry, is_append_only } => (*entry, is_append_only)),
            )?;
            let file = self.files.insert(entry.ino, options, binding);
            if creates {
                self.files
                    .note_change(&file, &link, thread)
                    .inspect_err(|_| self.files.remove(&file))?;
            }
            let opened = self.pages.open(
                file.id,
                &entry,
                options,
                is_append_only,
                self.own.get().shared.clock.now(),
            );
            Ok((entry, opened))
        };
        self.retry(!creates, attempt).await
    }

    /// Opens the clean files in a new link, before another node can delete them.
    pub async fn reopen_all(self: Arc<Self>, link: Arc<Link>) {
        for id in self.files.all() {
            if let Ok(file) = self.files.get(id)
                && let Err(Fault::Failed(errno)) = self.files.bind(&file, &link, &self.bridge).await
            {
                tracing::warn!(ino = %file.ino, errno, "an open file was deleted or has lost its unsynced writes in a failover");
            }
        }
    }

    pub async fn sync(&self, id: HandleId, is_fsync: bool) -> Result<()> {
        let file = self.files.get(id)?;
        let Some(changes) = file.unflushed().or(is_fsync.then_some(0)) else { return Ok(()) };
        let call = if is_fsync { Call::Fsync(id) } else { Call::Flush(id) };
        if self.call(call, 0).await.and_then(extract!(Answer::Synced(is_durable) => is_durable))? {
            file.note_durable(changes);
        }
        Ok(())
    }

    pub async fn read(&self, at: Position, len: usize) -> Result<Bytes> {
        let file = self.files.get(at.handle)?;
        let generation = self.pages.generation(at.ino);
        if let Some(data) = self.windows.get(at, len, generation) {
            return Ok(data);
        }
        let may_cache = !file.options.write && matches!(**self.link.read(), Link::Remote(_));
        let asked = Instant::now();
        let ask = |accepts_cid| {
            self.call(
                Call::Query(Query::Read {
                    at,
                    len: self.windows.request_len(at, len),
                    accepts_cid,
                }),
                0,
            )
        };
        let data = |answer| {
            let data = Ok(answer).and_then(extract!(Answer::Data(data) => data.0))?;
            let wanted = data.slice(..len.min(data.len()));
            if may_cache {
                self.windows
                    .insert(at.handle, Window { offset: at.offset, data, generation, asked });
            }
            Ok(wanted)
        };
        let mut content = file.sealed.current(generation);
        if content.is_none() && may_cache {
            let answer = ask(true).await?;
            let Answer::Sealed { cid, size } = answer else { return data(answer) };
            let is_reachable = self
                .own
                .get()
                .namespace()
                .content(&cid)?
                .is_some_and(|record| record.is_elsewhere());
            content = Some(Sealed { cid, size, generation, asked, is_reachable });
            *file.sealed.content.lock() = content;
        }
        if let Some(content) =
            content.filter(|content| content.is_reachable && at.offset < content.size)
        {
            let reading = Arc::clone(&file);
            match resolve(
                self.own.retrying(move |vfs| reading.sealed.read(vfs, &content, at.offset, len)),
            )
            .await
            {
                Ok(bytes) => return Ok(bytes),
                Err(error) => {
                    tracing::warn!(%error, "cannot read from the stores; asking the leader");
                }
            }
            *file.sealed.content.lock() =
                Some(Sealed { is_reachable: false, asked: Instant::now(), ..content });
        }
        ask(false).await.and_then(data)
    }
}
