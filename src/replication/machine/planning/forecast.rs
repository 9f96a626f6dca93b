//! Predicts a content's final placement by running the planner repeatedly and assuming that every
//! job succeeds. Performs no I/O.

use cairnfs_base::types::BackendId;
use cairnfs_metadata::{ContentRecord, CopyState, VerifyMethod};

use super::job::{Job, Plan};
use super::outcome::{Outcome, apply};
use super::planner::{Content, Moment, Verdict, passed_over, plan};

/// One predicted job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Zero-based planning round in which the job runs.
    pub round: usize,
    /// Location at which the job runs.
    pub place: BackendId,
    /// Kind of job.
    pub job: Job,
}

/// The predicted jobs and their result, assuming that the backends do not change.
#[derive(Debug, Clone)]
pub struct Forecast {
    /// Predicted jobs, ordered by round.
    pub steps: Vec<Step>,
    /// The content record after all steps.
    pub record: ContentRecord,
    /// The final verdict: satisfied or stuck.
    pub end: Verdict,
    /// The index of each backend among the locations, with the reason why it gets no further
    /// replica. This includes the backends that have one by then.
    pub passed_over: Vec<(usize, &'static str)>,
}

/// Simulates successive plans until no job is left. Each new replica is treated as verified, as it
/// eventually will be.
#[must_use]
pub fn forecast(content: &Content<'_>, moment: &Moment<'_>) -> Forecast {
    let mut record = content.record.clone();
    let mut steps: Vec<Step> = Vec::new();
    let all_ids: Vec<BackendId> =
        moment.places.all.iter().map(|location| location.id.clone()).collect();
    // Each location uploads, verifies and releases a replica at most once.
    let max_rounds = 3 * all_ids.len() + 1;
    let mut round = 0;
    loop {
        let current = Content { record: &record, ..*content };
        let verdict = plan(&current, moment);
        let jobs = match &verdict.plan {
            Plan::Act(jobs) if round < max_rounds => jobs.clone(),
            _ => {
                let passed_over = passed_over(&current, moment);
                return Forecast { steps, record, end: verdict, passed_over };
            }
        };

        for (place, job) in jobs {
            let outcome = match job {
                Job::Send | Job::Repair => {
                    Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack)
                }
                Job::Verify => Outcome::Verified(VerifyMethod::ReadBack),
                Job::Audit => Outcome::Audited,
                Job::Release => Outcome::Released(all_ids.clone()),
            };
            apply(content.root, &mut record, content.policy, (&place, &outcome), moment);
            steps.push(Step { round, place, job });
        }
        round += 1;
    }
}
