//! Estimates when a queued content will be replicated, and describes its pending work.
//!
//! A *job* is one piece of work on a content at one backend, such as an upload, and a *task* is a
//! job that is already queued or running.
//!
//! Each job gets its own estimate, from its backend's backlog and throughput and from any retry
//! delay. The content is finished when its slowest job is. Its time is therefore unknown if the
//! time of any job is unknown, or if it waits for an unavailable backend. Nothing here performs
//! I/O.

use std::collections::HashMap;
use std::time::Duration;

use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::{QueueRecord, TryRecord};

use crate::backend::status::BackendState;
use crate::machine::{
    CANCELLED, Candidate, Content, Job, Moment, Pace, Plan, Standing, Verdict, Work, since,
};

/// The estimate for one queue row.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct QueueEstimate {
    /// Time until the last job completes; `None` if unknown.
    pub eta: Option<Duration>,
    /// Backends that must first return, be resumed or gain free space.
    pub waits_for: Vec<BackendId>,
    /// Human-readable description of the pending work; never empty.
    pub waits: String,
}

/// The inputs of an estimate.
pub(crate) struct EstimateInput<'s> {
    pub content: &'s Content<'s>,
    /// The planner's result: the current number of replicas, and the jobs that are needed.
    pub verdict: &'s Verdict,
    /// The content's row in the durable queue, with its failures and retry delays.
    pub row: &'s QueueRecord,
    /// The content's queued and running tasks.
    pub work: &'s [Work],
    /// Backlog and throughput of each backend queue.
    pub paces: &'s HashMap<BackendId, Pace>,
    /// The current time and the state of the locations.
    pub moment: &'s Moment<'s>,
    /// Whether the user has suspended work on the content.
    pub cancelled: bool,
}

fn job_noun(job: Job) -> &'static str {
    match job {
        Job::Send => "the copy",
        Job::Repair => "the repair",
        Job::Verify => "the verification",
        Job::Audit => "the audit",
        Job::Release => "the release",
    }
}

/// Returns the time until `then`, or zero if it has passed.
fn time_until(now: Timestamp, then: Timestamp) -> Duration {
    if then > now { since(now, then) } else { Duration::ZERO }
}

/// Returns why a backend temporarily cannot accept a replica. Returns `None` if it can, or if it
/// never will.
fn unavailable_reason(location: &Candidate, bytes: u64) -> Option<&'static str> {
    if location.draining || !location.durable || location.state == BackendState::ReadOnly {
        return None;
    }

    match location.state {
        _ if location.paused => Some("paused, `cairn queue resume`"),
        BackendState::Down => Some("down"),
        BackendState::Full => Some("full"),
        _ if location.stopped => Some("above its stop threshold"),
        _ if !location.available => Some("not open"),
        _ if location.free_bytes().is_some_and(|free| free < bytes) => Some("too little space"),
        _ => None,
    }
}

/// The estimate for one job, or for one reason to wait.
struct JobEstimate {
    /// The remaining time; `None` if unknown.
    eta: Option<Duration>,
    text: String,
}

impl JobEstimate {
    fn unknown(text: String) -> Self {
        Self { eta: None, text }
    }
}

/// A backend that could hold a missing replica once it is available.
struct AwaitedBackend {
    id: BackendId,
    reason: &'static str,
}

impl EstimateInput<'_> {
    fn bytes(&self) -> u64 {
        self.content.record.stored_bytes()
    }

    /// Estimates the time for backend `id` to finish its backlog plus this content.
    fn time_after_backlog(&self, id: &BackendId) -> Option<Duration> {
        self.paces.get(id).and_then(|pace| pace.until(self.bytes()))
    }

    /// Estimates a queued or running task.
    fn estimate_task(work: &Work) -> JobEstimate {
        let job_name = job_noun(work.job);
        let location = &work.place;
        let is_running = work.in_hand;
        let text = match (is_running, work.eta) {
            (true, _) => format!("{job_name} at {location} is under way"),
            (false, Some(_)) => format!("{job_name} at {location} is queued"),
            (false, None) => {
                format!("{job_name} at {location} is queued, no throughput measured yet")
            }
        };
        JobEstimate { eta: work.eta, text }
    }

    /// Estimates a job that has failed and is in its retry backoff.
    fn estimate_retry(&self, job: Job, tries: &TryRecord) -> JobEstimate {
        let delay = time_until(self.moment.now, tries.not_before);
        let eta = self.time_after_backlog(&tries.backend).map(|transfer| transfer + delay);
        let job_name = job_noun(job);
        let backend = &tries.backend;
        let seconds = delay.as_secs() + 1;
        let times = if tries.attempts == 1 { "once" } else { "repeatedly" };
        let text = format!("{job_name} at {backend} failed {times}; retrying in {seconds} s");
        JobEstimate { eta, text }
    }

    /// Estimates a job that is planned but not yet queued.
    fn estimate_planned(&self, id: &BackendId, job: Job) -> JobEstimate {
        let now = self.moment.now;
        if self.moment.places.get(id).is_some_and(|location| location.paused) {
            return JobEstimate::unknown(format!(
                "{} waits for backend {id}: paused",
                job_noun(job)
            ));
        }
        if let Some(tries) = self.row.tried(id).filter(|tries| tries.not_before > now) {
            return self.estimate_retry(job, tries);
        }

        let delay = time_until(now, self.row.not_before);
        let eta = self.time_after_backlog(id).map(|transfer| transfer + delay);
        let caveat = if eta.is_none() { ", no throughput measured yet" } else { "" };
        let text = format!("{} at {id} is waiting to be queued{caveat}", job_noun(job));
        JobEstimate { eta, text }
    }

    /// Returns the unavailable backends that could hold the replicas for which no job is planned.
    fn awaited_backends(&self, jobs: &[(BackendId, Job)]) -> Vec<AwaitedBackend> {
        let locations = self.moment.places;
        let policy = self.content.policy;
        let planned = jobs.iter().filter(|(_, job)| *job != Job::Release).count();
        let reaches_target = self.verdict.copies + planned >= usize::from(policy.target);
        if reaches_target && !matches!(self.verdict.plan, Plan::Stuck(_)) {
            return Vec::new();
        }

        let covered_domains = locations.held(&self.content.record.copies, policy.distinct);
        let mut awaited = Vec::new();
        for (index, location) in locations.all.iter().enumerate() {
            let copy = self.content.record.copies.iter().find(|copy| copy.backend == location.id);
            let standing = copy.and_then(|copy| locations.standing(copy));
            let is_eligible = !covered_domains.contains(locations.domain(index, policy.distinct))
                && !matches!(standing, Some((_, Standing::Good)))
                && !location.id.is_local()
                && !policy.exclude.contains(&location.id)
                && jobs.iter().all(|(id, _)| *id != location.id);
            if is_eligible && let Some(reason) = unavailable_reason(location, self.bytes()) {
                awaited.push(AwaitedBackend { id: location.id.clone(), reason });
            }
        }

        awaited
    }

    /// Returns the estimated completion time and a description of the pending work.
    pub fn estimate(&self) -> QueueEstimate {
        if self.cancelled {
            let waits = format!("{CANCELLED} (`cairn queue retry`)");
            return QueueEstimate { waits, ..QueueEstimate::default() };
        }

        let jobs = match &self.verdict.plan {
            Plan::Act(jobs) => jobs.as_slice(),
            Plan::Satisfied | Plan::Stuck(_) => &[],
        };

        let mut estimates: Vec<JobEstimate> = self.work.iter().map(Self::estimate_task).collect();
        for (id, job) in jobs {
            if self.work.iter().all(|work| work.place != *id) {
                estimates.push(self.estimate_planned(id, *job));
            }
        }

        let awaited = self.awaited_backends(jobs);
        if !awaited.is_empty() {
            let descriptions: Vec<String> = awaited
                .iter()
                .map(|AwaitedBackend { id, reason }| format!("{id} ({reason})"))
                .collect();
            let backends = if descriptions.len() == 1 { "backend" } else { "one of the backends" };
            estimates.push(JobEstimate::unknown(format!(
                "waits for {backends} {}",
                descriptions.join(", ")
            )));
        } else if let Plan::Stuck(reason) = &self.verdict.plan {
            estimates.push(JobEstimate::unknown(reason.clone()));
        }

        if estimates.is_empty() {
            // The next scan will remove the row.
            let eta = Some(time_until(self.moment.now, self.row.not_before));
            let waits = "no work remains".to_owned();
            return QueueEstimate { eta, waits, ..QueueEstimate::default() };
        }

        let is_known = estimates.iter().all(|estimate| estimate.eta.is_some());
        let eta = if is_known {
            estimates.iter().filter_map(|estimate| estimate.eta).max()
        } else {
            None
        };
        let texts: Vec<String> = estimates.into_iter().map(|estimate| estimate.text).collect();
        QueueEstimate {
            eta,
            waits_for: awaited.into_iter().map(|backend| backend.id).collect(),
            waits: texts.join("; "),
        }
    }
}
