//! Moves a client to a new link: it reclaims its files and locks there, and replays its logs.
//!
//! No call runs meanwhile. If the link ends first, the next reconnection starts again from the same
//! state, because each step may be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use rustix::io::Errno;

use super::write_log::{Replay, Unanswered, WriteLog};
use crate::types::Ino;
use crate::vfs::forward::call::{
    Answer, Attempt, Call, CallNumber, Continuity, Fault, Outcome, Reclaim, Request, extract,
};
use crate::vfs::forward::client::{Client, MAX_ERRNO};
use crate::vfs::forward::files::OpenFile;
use crate::vfs::forward::link::Link;
use crate::vfs::handle::OpenOptions;

/// The number of files that are reclaimed at a time.
const PARALLEL_FILES: usize = 32;

/// Makes `link` the one that the client's calls go to. If the reconnection fails, the link is
/// ended.
pub(in crate::vfs::forward) async fn reconnect(client: Arc<Client>, link: Arc<Link>) {
    let paused = client.attempts.write().await;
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
    drop(paused);

    client.reopen_all().await;
}

/// One attempt to restore a client's state in the session of a new link.
#[derive(Clone, Copy)]
struct Reconnection<'r> {
    client: &'r Client,
    link: &'r Arc<Link>,
}

impl Reconnection<'_> {
    async fn run(self) -> Outcome<()> {
        let client = self.client;
        if client.link.read().is_drained() {
            for file in client.files.all() {
                file.log.clear();
            }
        }
        if !self.link.resumes() {
            self.lose_everything();
            *client.id.lock() = None;
            return Ok(());
        }

        let previous_id = *client.id.lock();
        let answer = self.reclaim(Reclaim::Begin(previous_id)).await?;
        let (id, continuity) = Ok(answer)
            .and_then(extract!(Answer::Resumed { client, continuity } => (client, continuity)))?;
        if continuity == Continuity::Lost {
            self.lose_everything();
            *client.id.lock() = Some(id);
            return Ok(());
        }

        let mut files: BTreeMap<Ino, Vec<Arc<OpenFile>>> = BTreeMap::new();
        for file in client.files.all() {
            files.entry(file.ino).or_default().push(file);
        }
        let resumptions: Vec<_> =
            files.into_values().map(|handles| self.resume_file(handles, continuity)).collect();
        stream::iter(resumptions).buffer_unordered(PARALLEL_FILES).try_collect::<()>().await?;

        let answer = self.reclaim(Reclaim::Locks(client.held.to_reclaim())).await?;
        let refused = Ok(answer).and_then(extract!(Answer::Refused(locks) => locks))?;
        client.held.mark_lost(&refused);
        self.reclaim(Reclaim::End).await.map(drop)
    }

    async fn reclaim(self, step: Reclaim) -> Outcome {
        self.link.call(Call::Reclaim(step)).await
    }

    /// Gives up the client's locks and unsynced changes. The leader does not know this client, so
    /// others may have used its files and locks.
    fn lose_everything(self) {
        self.client.note_break();
        self.client.held.mark_all_lost();
        for file in self.client.files.all() {
            if !file.log.is_empty() {
                file.fail_if_dirty();
            }
        }

        for file in self.client.files.all() {
            fail_unanswered(&file.log);
            file.log.clear();
        }
    }

    /// Reopens the handles of one file, and replays its log if the leader is new. Fails only if the
    /// link has ended. Any other failure is reported through the file's handles.
    async fn resume_file(self, handles: Vec<Arc<OpenFile>>, continuity: Continuity) -> Outcome<()> {
        let Some(log) = handles.first().map(|file| Arc::clone(&file.log)) else { return Ok(()) };
        let replays = continuity == Continuity::NewTerm;
        let resume = async {
            for file in &handles {
                self.reopen(file, replays).await?;
            }
            if replays {
                self.replay(&log).await?;
            }
            self.repeat(&log).await
        };

        let Err(fault) = resume.await else { return Ok(()) };
        let Fault::Failed(errno) = fault else { return Err(fault) };
        // A file without changes may be one that another node has yet to create again.
        if !log.is_empty() {
            let path = self.client.path_for_log(log.ino);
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

    async fn reopen(self, file: &OpenFile, replays: bool) -> Outcome<()> {
        let binding = self.client.files.new_binding(self.link, &self.client.bridge);
        let options = OpenOptions { truncate: false, ..file.options };
        let creation = if replays { file.log.creation().map(Box::new) } else { None };

        self.reclaim(Reclaim::File { id: binding.id, ino: file.ino, options, creation }).await?;
        file.rebind(binding);
        Ok(())
    }

    async fn replay(self, log: &WriteLog) -> Outcome<()> {
        if !log.can_replay() {
            return Err(Errno::IO.into());
        }

        let mtime = log.mtime_to_restore().map(|change| Replay { change, min_size: 0 });
        for Replay { change, min_size } in log.to_replay().into_iter().chain(mtime) {
            let attempt = Attempt::Replay { min_size };
            let number = Some(CallNumber::logged(change.serial, attempt));
            self.link.send(Request { call: change.call, number }).await?;
        }
        Ok(())
    }

    /// Finds out what has become of the change that was in flight, before others can change the
    /// file.
    async fn repeat(self, log: &WriteLog) -> Outcome<()> {
        let Some(Unanswered { serial, call: logged }) = log.unanswered() else { return Ok(()) };
        let mut call = logged.clone();
        for id in call.handles() {
            let file = self.client.files.get(*id)?;
            *id = self.client.files.bind(&file, self.link, &self.client.bridge).await?;
        }

        let number = Some(CallNumber::logged(serial, Attempt::Repeat));
        let outcome = match self.link.send(Request { call, number }).await {
            Ok(Answer::NotApplied) => Err(Fault::NotRun),
            Err(fault @ (Fault::NotRun | Fault::Unknown)) => return Err(fault),
            outcome => outcome,
        };
        log.resolve(serial, &logged, outcome);
        Ok(())
    }
}

/// Fails the change that was in flight, if any, with `EIO`.
fn fail_unanswered(log: &WriteLog) {
    if let Some(Unanswered { serial, call }) = log.unanswered() {
        log.resolve(serial, &call, Err(Errno::IO.into()));
    }
}
