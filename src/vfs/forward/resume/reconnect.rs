//! Restores a client's state after its connection to the leader has been replaced.
//!
//! A client keeps a log of each file's changes that are not durable yet. On a new link it reclaims
//! its open files and its locks. If the leader is new as well, the client also replays its logs.
//!
//! No call runs meanwhile. If the link ends first, the next reconnection starts again from the same
//! state, because each step may be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use cairnfs_base::types::Ino;
use futures_util::{StreamExt, TryStreamExt, stream};
use rustix::io::Errno;

use super::write_log::{Replay, UnansweredChange, WriteLog};
use crate::forward::call::{
    Attempt, Call, CallNumber, Continuity, Fault, Outcome, Reclaim, Reply, Request,
    unexpected_reply,
};
use crate::forward::client::{Client, MAX_ERRNO};
use crate::forward::files::OpenFile;
use crate::forward::link::Link;
use crate::handle::OpenOptions;

/// The number of files that are reclaimed at a time.
const PARALLEL_FILES: usize = 32;

/// Makes `link` the one that the client's calls go to. If the reconnection fails, the link is
/// ended.
pub(in crate::forward) async fn reconnect(client: Arc<Client>, link: Arc<Link>) {
    let calls_paused = client.reconnect_gate.write().await;
    if link.ended().is_cancelled() {
        return;
    }

    let reconnection = Reconnection { client: &client, link: &link };
    if let Err(fault) = Box::pin(reconnection.run()).await {
        tracing::debug!(?fault, "the new link has ended before the mount could use it");
        link.ended().cancel();
        return;
    }
    *client.link.write() = Arc::clone(&link);
    client.invalidate_all();
    drop(calls_paused);

    client.reopen_all().await;
}

/// One attempt to restore a client's state in the session of a new link.
#[derive(Clone, Copy)]
struct Reconnection<'r> {
    client: &'r Client,
    link: &'r Arc<Link>,
}

impl Reconnection<'_> {
    /// Introduces the client to the leader, then reclaims its files and its locks. If the link has
    /// no leader, or one that does not know the client, it loses its locks and unsynced changes.
    async fn run(self) -> Outcome<()> {
        self.clear_logs_if_drained();
        if !self.link.is_writable() {
            self.abandon_session_state();
            *self.client.id.lock() = None;
            return Ok(());
        }

        let continuity = self.handshake().await?;
        if continuity == Continuity::Lost {
            return Ok(());
        }

        self.reclaim_files(continuity).await?;
        self.reclaim_locks().await?;
        self.reclaim(Reclaim::End).await.map(drop)
    }

    /// Empties the logs if the old session made all of its changes durable before it ended.
    fn clear_logs_if_drained(self) {
        if self.client.link.read().is_drained() {
            for file in self.client.files.all() {
                file.log.clear();
            }
        }
    }

    /// Sends the client's previous ID, and returns what the leader knows of that session. If it
    /// knows nothing, the client abandons its state and adopts the new ID that it is given.
    async fn handshake(self) -> Outcome<Continuity> {
        let previous_id = *self.client.id.lock();
        let answer = self.reclaim(Reclaim::Begin(previous_id)).await?;
        let Reply::Resumed { client: id, continuity } = answer else {
            return Err(unexpected_reply().into());
        };

        if continuity == Continuity::Lost {
            self.abandon_session_state();
            *self.client.id.lock() = Some(id);
        }
        Ok(continuity)
    }

    /// Resumes every open file, several at a time. The handles of one file share a log, and so are
    /// resumed together.
    async fn reclaim_files(self, continuity: Continuity) -> Outcome<()> {
        let mut handles_by_inode: BTreeMap<Ino, Vec<Arc<OpenFile>>> = BTreeMap::new();
        for file in self.client.files.all() {
            handles_by_inode.entry(file.ino).or_default().push(file);
        }

        let resumptions: Vec<_> = handles_by_inode
            .into_values()
            .map(|handles| self.resume_file(handles, continuity))
            .collect();
        stream::iter(resumptions).buffer_unordered(PARALLEL_FILES).try_collect::<()>().await
    }

    /// Requests the client's file locks again, and marks those that the leader refuses as lost.
    async fn reclaim_locks(self) -> Outcome<()> {
        let held_locks = &self.client.held_locks;
        let answer = self.reclaim(Reclaim::Locks(held_locks.begin_reclaim())).await?;
        let Reply::Refused(refused) = answer else { return Err(unexpected_reply().into()) };
        held_locks.mark_lost(&refused);
        Ok(())
    }

    async fn reclaim(self, step: Reclaim) -> Outcome {
        self.link.call(Call::Reclaim(step)).await
    }

    /// Discards the client's locks and unsynced changes. The leader does not know this client, so
    /// others may have used its files and locks.
    fn abandon_session_state(self) {
        self.client.note_unresumed_session();
        self.client.held_locks.mark_all_lost();
        for file in self.client.files.all() {
            if !file.log.is_empty() {
                file.fail_if_dirty();
            }
        }

        // The handles of one file share a log, so no log is cleared until all have been checked.
        for file in self.client.files.all() {
            fail_unanswered(&file.log);
            file.log.clear();
        }
    }

    /// Reopens the handles of one file, and replays its log if the leader is new. Fails only if the
    /// link has ended. Any other failure is reported through the file's handles.
    async fn resume_file(self, handles: Vec<Arc<OpenFile>>, continuity: Continuity) -> Outcome<()> {
        let Some(log) = handles.first().map(|file| Arc::clone(&file.log)) else { return Ok(()) };
        // A term is one node's time as the leader, so a new term means a new leader.
        let is_new_leader = continuity == Continuity::NewTerm;
        let resume = async {
            for file in &handles {
                self.reopen(file, is_new_leader).await?;
            }
            if is_new_leader {
                self.replay(&log).await?;
            }
            self.resend_unanswered(&log).await
        };

        let Err(fault) = resume.await else { return Ok(()) };
        let Fault::Failed(errno) = fault else { return Err(fault) };
        // Only a file with logged changes has lost anything. Any other may merely be missing until
        // the node that created it has replayed its own log.
        if !log.is_empty() {
            let path = self.client.display_path(log.ino);
            let error = Errno::from_raw_os_error(errno.clamp(1, MAX_ERRNO));
            tracing::warn!(path, %error, "an open file has lost its unsynced writes in a failover");
            for file in &handles {
                file.fail_if_dirty();
            }
        }
        fail_unanswered(&log);
        log.clear();
        Ok(())
    }

    /// Opens one handle in the new session. A new leader may lack a file that was not durable yet,
    /// so it is also sent what it needs to create the file again.
    async fn reopen(self, file: &OpenFile, is_new_leader: bool) -> Outcome<()> {
        let binding = self.client.files.new_binding(self.link, &self.client.bridge);
        let options = OpenOptions { truncate: false, ..file.options };
        let creation = if is_new_leader { file.log.creation().map(Box::new) } else { None };

        self.reclaim(Reclaim::File { id: binding.id, ino: file.ino, options, creation }).await?;
        file.rebind(binding);
        Ok(())
    }

    /// Sends the logged changes in their original order, and then restores the modification time.
    async fn replay(self, log: &WriteLog) -> Outcome<()> {
        if !log.can_replay() {
            return Err(Errno::IO.into());
        }

        let mtime = log.mtime_to_restore().map(|change| Replay { change, min_size: 0 });
        for Replay { change, min_size } in log.changes_to_replay().into_iter().chain(mtime) {
            let attempt = Attempt::Replay { min_size };
            let number = Some(CallNumber::logged(change.serial, attempt));
            self.link.send(Request { call: change.call, number }).await?;
        }
        Ok(())
    }

    /// Sends the change that was in flight again, to learn its outcome before other clients can
    /// change the file. The outcome is stored in the log, for the call that waits for it.
    async fn resend_unanswered(self, log: &WriteLog) -> Outcome<()> {
        let Some(UnansweredChange { serial, call: logged }) = log.unanswered() else {
            return Ok(());
        };
        let mut call = logged.clone();
        for id in call.handles() {
            let file = self.client.files.get(*id)?;
            *id = self.client.files.bind(&file, self.link, &self.client.bridge).await?;
        }

        let number = Some(CallNumber::logged(serial, Attempt::Repeat));
        let outcome = match self.link.send(Request { call, number }).await {
            Ok(Reply::NotApplied) => Err(Fault::NotRun),
            Err(fault @ (Fault::NotRun | Fault::Unknown)) => return Err(fault),
            outcome => outcome,
        };
        log.resolve(serial, &logged, outcome);
        Ok(())
    }
}

/// Fails the change that was in flight, if any, with `EIO`.
fn fail_unanswered(log: &WriteLog) {
    if let Some(UnansweredChange { serial, call }) = log.unanswered() {
        log.resolve(serial, &call, Err(Errno::IO.into()));
    }
}
