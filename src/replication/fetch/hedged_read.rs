//! One block from several places: the best first, the next one when an answer fails,
//! is wrong or is late, and the first good answer wins.
//!
//! An answer is *late* when it takes longer than four deviations above what is usual
//! there; then the next place is asked, too, as long as such hedges are few. It *hangs*
//! after twice that and at least a second; then the next is asked in any case. What
//! nobody waits for yet (read-ahead) is not hedged, and takes a part of a place's calls
//! only.

use std::fmt::Write as _;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::time::{Instant, sleep_until};

use super::fetcher::{Fetcher, Wanted};
use crate::backends::{BackendError, ErrorKind};
use crate::replication::backend::registry::ReadSource;
use crate::replication::machine::Misled;
use crate::telemetry;

/// Who won, or what each said; and who gave wrong bytes.
pub(crate) struct ReadOutcome {
    pub answer: Result<Bytes, String>,
    pub wrong: Vec<ReadSource>,
}

/// A place that was asked.
struct PendingRead {
    source: ReadSource,
    since: Instant,
}

pub(crate) struct HedgedRead<'r> {
    fetcher: &'r Fetcher,
    wanted: &'r Wanted,
    /// Set once somebody waits for the block.
    urgent: watch::Receiver<bool>,
    /// Asked and not answered yet.
    pending: Vec<PendingRead>,
    /// What each answered.
    tried: String,
    wrong: Vec<ReadSource>,
}

async fn request(
    source: ReadSource,
    wanted: &Wanted,
) -> (ReadSource, Result<Bytes, BackendError>, Duration) {
    let (start, busy) = (Instant::now(), source.enter());
    let answer = source.backend.get(&wanted.cid, None).await;
    let took = start.elapsed();
    drop(busy);
    (source, answer, took)
}

/// Returns when somebody waits; never, when nobody can any more.
async fn wait_until_urgent(urgent: &mut watch::Receiver<bool>) {
    if urgent.wait_for(|urgent| *urgent).await.is_err() {
        std::future::pending::<()>().await;
    }
}

impl<'r> HedgedRead<'r> {
    pub fn new(fetcher: &'r Fetcher, wanted: &'r Wanted, urgent: watch::Receiver<bool>) -> Self {
        let (pending, tried, wrong) = (Vec::new(), String::new(), Vec::new());
        Self { fetcher, wanted, urgent, pending, tried, wrong }
    }

    /// Tries `sources` in their order. Each call has a deadline of its own.
    pub async fn run(mut self, sources: Vec<ReadSource>) -> ReadOutcome {
        let metrics = telemetry::metrics();
        let mut waiting = sources.into_iter();
        let mut asked = FuturesUnordered::new();
        let (mut may_hedge, mut hedges, mut permit) = (true, 0u32, None);
        let mut urgent = self.urgent.clone();
        self.fetcher.hedges.earn();
        loop {
            if asked.is_empty() {
                let Some(source) = waiting.next() else { break };
                if self.tried.is_empty() {
                    permit = self.permit(&source).await;
                } else {
                    metrics.replication_read_failovers.inc();
                }
                asked.push(request(self.note_request(source), self.wanted));
            }
            let Some(last) = self.pending.last() else { break };
            let (late_at, hangs_at) =
                (last.since + last.source.hedge_after, last.since + last.source.patience);
            let (more, is_urgent) = (waiting.len() > 0, *urgent.borrow());
            let answered = tokio::select! {
                biased;
                Some(answered) = asked.next() => answered,
                () = wait_until_urgent(&mut urgent), if !is_urgent => {
                    // The place's calls for read-ahead are for others again.
                    drop(permit.take());
                    continue;
                }
                () = sleep_until(late_at), if more && is_urgent && may_hedge => {
                    may_hedge = self.fetcher.hedges.spend();
                    if may_hedge && let Some(source) = waiting.next() {
                        metrics.replication_hedges_sent.inc();
                        hedges += 1;
                        asked.push(request(self.note_request(source), self.wanted));
                    }
                    continue;
                }
                () = sleep_until(hangs_at), if more => {
                    if let Some(source) = waiting.next() {
                        metrics.replication_read_failovers.inc();
                        asked.push(request(self.note_request(source), self.wanted));
                    }
                    continue;
                }
            };
            let (source, answer, took) = answered;
            let earlier = self.answered(&source);
            if let Some(data) = self.check_response(source, answer, took).await {
                if hedges > 0 && earlier {
                    metrics.replication_hedges_won.inc();
                }
                for asked in &self.pending {
                    let waited = asked.since.elapsed();
                    self.fetcher.registry.late(&asked.source.id, self.wanted.bytes, waited);
                }
                return ReadOutcome { answer: Ok(data), wrong: self.wrong };
            }
        }
        if self.tried.is_empty() {
            self.tried.push_str("no other backend is in reach");
        }
        let tried = self.tried.trim_end_matches("; ").to_owned();
        ReadOutcome { answer: Err(tried), wrong: self.wrong }
    }

    /// A turn of what nobody waits for; none is needed once somebody does.
    async fn permit(&self, source: &ReadSource) -> Option<OwnedSemaphorePermit> {
        let mut urgent = self.urgent.clone();
        tokio::select! {
            biased;
            () = wait_until_urgent(&mut urgent) => None,
            permit = source.prefetch_permits.clone().acquire_owned() => permit.ok(),
        }
    }

    fn note_request(&mut self, source: ReadSource) -> ReadSource {
        self.pending.push(PendingRead { source: source.clone(), since: Instant::now() });
        source
    }

    /// A place answered. True when others that were asked before it have not.
    fn answered(&mut self, source: &ReadSource) -> bool {
        let Some(at) = self.pending.iter().position(|asked| asked.source.id == source.id) else {
            return false;
        };
        self.pending.remove(at);
        at > 0
    }

    /// The bytes, when they are good: then they are kept here.
    async fn check_response(
        &mut self,
        source: ReadSource,
        answer: Result<Bytes, BackendError>,
        took: Duration,
    ) -> Option<Bytes> {
        let (registry, id) = (&self.fetcher.registry, &self.wanted.cid);
        let suspect = self.wanted.whereabouts.root_at(&source.id);
        let (reason, wrong) = match answer {
            Ok(data) if self.fetcher.local_writer.check(id, &data).await => {
                registry.answered(&source.id, data.len() as u64, took);
                telemetry::metrics().backend_read(source.id.as_str(), data.len() as u64);
                return Some(data);
            }
            Ok(_) => ("wrong bytes".to_owned(), true),
            Err(error) => {
                registry.failed(&source.id, &error);
                if error.kind == ErrorKind::NotFound && source.should_have {
                    registry.misled(&source.id, Misled::Missing);
                    if let Some(root) = suspect {
                        self.fetcher.suspects.add(root, &source.id);
                    }
                }
                (error.message, error.kind == ErrorKind::Corrupt)
            }
        };
        // Writing to a String cannot fail.
        write!(self.tried, "{}: {reason}; ", source.id).unwrap_or_default();
        if wrong {
            telemetry::metrics().replication_copies_corrupt.inc();
            tracing::error!(backend = %source.id, cid = %id, "a copy has wrong bytes");
            registry.misled(&source.id, Misled::WrongBytes);
            // Of a content the whole copy is read back, recorded as bad and mended by the
            // queue; a block that no row knows is mended at once.
            match suspect {
                Some(root) => self.fetcher.suspects.add(root, &source.id),
                None => self.wrong.push(source),
            }
        }
        None
    }
}
