//! Runs HTTP mutations as jobs.
//!
//! A job runs to completion even if its client disconnects. A job that finishes quickly returns its
//! result directly; otherwise the client receives the job and polls it.
//!
//! A client can send an *idempotency key* with a change. A retry with the same key then joins the
//! existing job instead of starting a second one, for as long as that job is retained.
//!
//! Jobs are kept in memory only. After a restart, work continues only where the volume itself
//! resumes it (replication, drains, migrations). The audit log retains the request.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::types::cid::sha256;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{Timestamp, hex};
use cairnfs_volume::protocol::handler::{Handler, ProgressReport};
use cairnfs_volume::protocol::outcome::Outcome;
use cairnfs_volume::protocol::request::Message;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::watch;
use utoipa::ToSchema;

use super::action::Action;
use super::auth::Caller;
use super::error::{Problem, ProblemCode};
use super::provider::NO_CLIENT;

/// Maximum number of retained jobs. The oldest finished job is evicted first.
const MAX_RETAINED: usize = 256;
/// Maximum number of concurrently running jobs.
const MAX_RUNNING: usize = 8;
/// Time that a request waits for the result before it returns the job instead.
const SYNC_WAIT: Duration = Duration::from_secs(5);
/// Maximum length of an idempotency key, in bytes.
const MAX_KEY_BYTES: usize = 255;

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// The job is still running.
    Running,
    /// The job succeeded; `answer` holds the result.
    Done,
    /// The job failed; `problem` holds the error.
    Failed,
}

/// A requested change that may outlast its HTTP request.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Job {
    /// Job ID.
    pub id: String,
    /// Description of the operation.
    pub what: String,
    /// Name of the caller that started the job.
    pub who: String,
    /// Current state.
    pub state: JobState,
    /// Start time (RFC 3339).
    pub began: String,
    /// End time (RFC 3339), once the job has finished.
    pub ended: Option<String>,
    /// Progress, while the job is running.
    pub progress: Option<JobProgress>,
    /// Result of a successful job, as `cairn --json` prints it.
    pub answer: Option<Value>,
    /// Error message of a failed job, with the suggested next step.
    pub problem: Option<String>,
    /// The name of the request, which decides the type of `answer`.
    #[serde(skip)]
    pub operation: String,
    /// The outcome that `answer` reports, if any.
    #[serde(skip)]
    pub outcome: Option<Outcome>,
}

/// The progress of a running job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobProgress {
    /// Description of the items being counted.
    pub what: String,
    /// Number of items completed.
    pub done: u64,
    /// Total number of items, if known.
    pub total: Option<u64>,
}

/// The `Idempotency-Key` of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct IdempotencyKey<'k> {
    pub key: &'k str,
    /// Text that a retry must repeat. If `None`, it must repeat the operation and its arguments.
    pub fingerprint: Option<&'k str>,
}

/// The result of a job as its watch channel holds it: `None` while the job is running.
type JobResult = Option<Result<Value>>;

/// An idempotency key and its owner. Two callers can use the same key without a conflict.
#[derive(PartialEq, Eq)]
struct ScopedKey {
    caller: String,
    key: String,
}

impl ScopedKey {
    /// Fails if `key` is empty or longer than [`MAX_KEY_BYTES`].
    fn new(caller: &Caller, key: &str) -> Result<Self, Problem> {
        if key.is_empty() || key.len() > MAX_KEY_BYTES {
            let text = format!("Idempotency-Key must have 1 to {MAX_KEY_BYTES} characters");
            return Err(Problem::new(ProblemCode::Usage, text));
        }
        Ok(Self { caller: caller.name.clone(), key: key.to_owned() })
    }
}

/// A retained job, with what is needed to recognize a retry of its request.
struct JobEntry {
    job: Job,
    key: Option<ScopedKey>,
    /// A retry with the same key must also match this hash.
    request_hash: String,
    result_watch: watch::Receiver<JobResult>,
}

/// A job that has been started, and the means to wait for it.
struct JobHandle {
    id: String,
    result_watch: watch::Receiver<JobResult>,
}

/// The jobs started since the daemon started, oldest first.
#[derive(Default)]
pub(super) struct Jobs {
    entries: Arc<Mutex<VecDeque<JobEntry>>>,
}

/// The outcome of submitting a change.
#[derive(Debug)]
pub(super) enum ChangeOutcome {
    /// The change finished with this result.
    Done(Value),
    /// The change is still running as this job.
    Running(Box<Job>),
}

fn now_rfc3339() -> String {
    let now = Timestamp::from_system(std::time::SystemTime::now());
    humantime::format_rfc3339_seconds(now.to_system()).to_string()
}

/// Returns the record of a job that starts now.
fn running_job(id: String, caller: &Caller, action: &Action) -> Job {
    Job {
        id,
        what: action.label.to_owned(),
        who: caller.name.clone(),
        state: JobState::Running,
        began: now_rfc3339(),
        ended: None,
        progress: None,
        answer: None,
        problem: None,
        operation: action.message.name().to_owned(),
        outcome: None,
    }
}

/// Applies `update` to the job `id`, if it is still retained.
fn update_job(entries: &Mutex<VecDeque<JobEntry>>, id: &str, update: impl FnOnce(&mut Job)) {
    if let Some(entry) = entries.lock().iter_mut().find(|entry| entry.job.id == id) {
        update(&mut entry.job);
    }
}

/// Hashes the text that a retry must repeat: the key's fingerprint, or else the whole message.
fn request_hash(message: &Message, key: Option<IdempotencyKey<'_>>) -> String {
    let text = match key.and_then(|key| key.fingerprint) {
        Some(fingerprint) => fingerprint.to_owned(),
        None => message.to_wire().to_string(),
    };
    hex(&sha256(text.as_bytes()))
}

/// Makes room for another job, by evicting the oldest finished one if necessary. Fails if too many
/// are running.
fn reserve_slot(entries: &mut VecDeque<JobEntry>) -> Result<(), Problem> {
    let is_running = |entry: &JobEntry| entry.job.state == JobState::Running;
    if entries.iter().filter(|entry| is_running(entry)).count() >= MAX_RUNNING {
        let text = format!("{MAX_RUNNING} jobs are already running");
        return Err(Problem::new(ProblemCode::TooMany, text).hint("GET /api/jobs shows them"));
    }

    if entries.len() >= MAX_RETAINED
        && let Some(oldest) = entries.iter().position(|entry| !is_running(entry))
    {
        entries.remove(oldest);
    }
    Ok(())
}

/// Runs the request of the job `id`, and records its progress and its result there.
fn execute(
    handler: &dyn Handler,
    action: &Action,
    entries: &Mutex<VecDeque<JobEntry>>,
    id: &str,
) -> Result<Value> {
    let result = handler.call(&action.message, NO_CLIENT, &mut |report| {
        let ProgressReport { what, done, total } = report;
        update_job(entries, id, |job| job.progress = Some(JobProgress { what, done, total }));
    });

    update_job(entries, id, |job| {
        debug_assert!(job.state == JobState::Running, "the job has ended twice");
        job.ended = Some(now_rfc3339());
        job.progress = None;
        match &result {
            Ok(value) => {
                job.state = JobState::Done;
                job.answer = Some(value.clone());
                job.outcome = (action.describe)(value);
            }
            Err(failure) => {
                job.state = JobState::Failed;
                job.problem = Some(failure.to_string());
            }
        }
    });
    result
}

impl Jobs {
    /// Returns all retained jobs, newest first.
    pub fn list(&self) -> Vec<Job> {
        self.entries.lock().iter().rev().map(|entry| entry.job.clone()).collect()
    }

    /// Returns the job with this ID.
    pub fn get(&self, id: &str) -> Result<Job, Problem> {
        if let Some(entry) = self.entries.lock().iter().find(|entry| entry.job.id == id) {
            return Ok(entry.job.clone());
        }
        let text = format!("job `{id}` not found: the ID is unknown or has expired");
        Err(Problem::new(ProblemCode::NotFound, text).hint("GET /api/jobs lists them"))
    }

    /// Like [`Jobs::get`], but a token bound to a user sees only its own jobs.
    pub fn get_for(&self, caller: &Caller, id: &str) -> Result<Job, Problem> {
        let job = self.get(id)?;
        if caller.user.is_some() && job.who != caller.name {
            return Err(Problem::new(ProblemCode::Forbidden, "another caller started this job"));
        }
        Ok(job)
    }

    /// Removes a finished job. Fails if it is still running.
    pub fn forget(&self, id: &str) -> Result<(), Problem> {
        if self.get(id)?.state == JobState::Running {
            let text = "the job is running and cannot be cancelled";
            let hint = "to end a drain, move or pause, send its `stop` or `resume` request";
            return Err(Problem::new(ProblemCode::Busy, text).hint(hint));
        }
        self.entries.lock().retain(|entry| entry.job.id != id);
        Ok(())
    }

    /// Starts a job, or returns the one that this caller started with the same idempotency key.
    fn begin(
        &self,
        handler: &Arc<dyn Handler>,
        caller: &Caller,
        action: Action,
        key: Option<IdempotencyKey<'_>>,
    ) -> Result<JobHandle, Problem> {
        let request_hash = request_hash(&action.message, key);
        let key = key.map(|key| ScopedKey::new(caller, key.key)).transpose()?;

        let mut entries = self.entries.lock();
        if let Some(earlier) = entries.iter().find(|entry| key.is_some() && entry.key == key) {
            if earlier.request_hash == request_hash {
                return Ok(JobHandle {
                    id: earlier.job.id.clone(),
                    result_watch: earlier.result_watch.clone(),
                });
            }
            let text = "the Idempotency-Key was already used for a different request";
            return Err(
                Problem::new(ProblemCode::Usage, text).hint("use a new key for each change")
            );
        }

        reserve_slot(&mut entries)?;
        let id = uuid::Uuid::now_v7().simple().to_string();
        let (sender, result_watch) = watch::channel(None);
        let job = running_job(id.clone(), caller, &action);
        entries.push_back(JobEntry { job, key, request_hash, result_watch: result_watch.clone() });
        debug_assert!(entries.len() <= MAX_RETAINED, "no finished job could be evicted");
        drop(entries);

        let handler = Arc::clone(handler);
        let entries = Arc::clone(&self.entries);
        let job_id = id.clone();
        tokio::task::spawn_blocking(move || {
            let result = execute(handler.as_ref(), &action, &entries, &job_id);
            // `send_replace` succeeds even if no receiver is left.
            sender.send_replace(Some(result));
        });

        Ok(JobHandle { id, result_watch })
    }

    /// Starts a job for the dashboard, waits up to [`SYNC_WAIT`], and returns the job.
    pub async fn run_job(
        &self,
        handler: &Arc<dyn Handler>,
        caller: &Caller,
        action: Action,
    ) -> Result<Job, Problem> {
        let JobHandle { id, mut result_watch } = self.begin(handler, caller, action, None)?;
        // The job's state reports the outcome whether or not the wait times out.
        drop(tokio::time::timeout(SYNC_WAIT, result_watch.wait_for(Option::is_some)).await);
        self.get(&id)
    }

    /// Submits a change. Repeated requests with the same `key` run it only once.
    ///
    /// # Errors
    /// Returns the command's error if it fails within [`SYNC_WAIT`], `too_many_requests` if too
    /// many jobs are running, and `usage` if `key` was used for a different change.
    pub async fn change(
        &self,
        handler: &Arc<dyn Handler>,
        caller: &Caller,
        action: Action,
        key: Option<IdempotencyKey<'_>>,
    ) -> Result<ChangeOutcome, Problem> {
        let JobHandle { id, mut result_watch } = self.begin(handler, caller, action, key)?;
        let job_end = result_watch.wait_for(Option::is_some);
        let result = match tokio::time::timeout(SYNC_WAIT, job_end).await {
            Ok(Ok(result)) => result.clone(),
            Ok(Err(_closed)) => None,
            Err(_elapsed) => return Ok(ChangeOutcome::Running(Box::new(self.get(&id)?))),
        };

        // The channel closes without a result only if the job's task was cut short, as by a panic.
        let Some(result) = result else {
            let text = "the job was aborted; see daemon.log for the cause";
            return Err(Problem::new(ProblemCode::Failed, text));
        };
        Ok(ChangeOutcome::Done(result?))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use cairnfs_base::types::error::Error;
    use cairnfs_volume::protocol::released::command::Command;
    use cairnfs_volume::protocol::request::IntoMessage;

    use super::super::auth::Role;
    use super::*;

    /// A handler that counts its calls. `Fetch` blocks until `unblock` is triggered.
    #[derive(Default)]
    struct CountingHandler {
        calls: AtomicUsize,
        unblock: cairnfs_base::runtime::Shutdown,
    }

    impl Handler for CountingHandler {
        fn call(
            &self,
            message: &Message,
            _: i32,
            progress: &mut dyn FnMut(ProgressReport),
        ) -> Result<Value, Error> {
            let number = self.calls.fetch_add(1, Ordering::SeqCst);
            if message.name() == "fetch" {
                progress(ProgressReport { what: "blocks".into(), done: 3, total: None });
                assert!(self.unblock.wait(Duration::from_mins(1)));
            }
            Ok(number.into())
        }
    }

    fn action(command: Command) -> Action {
        let message = command.into_message().unwrap();
        Action { message, role: Role::Admin, label: "test", describe: |_| None }
    }

    fn caller(name: &str) -> Caller {
        Caller { name: name.to_owned(), role: Role::Admin, user: None }
    }

    #[tokio::test]
    async fn idempotency_key_deduplicates_jobs() {
        let handler: Arc<dyn Handler> = Arc::new(CountingHandler::default());
        let jobs = Jobs::default();
        let submit = async |name: &str, command: Command, key: Option<&str>| match jobs
            .change(
                &handler,
                &caller(name),
                action(command),
                key.map(|key| IdempotencyKey { key, fingerprint: None }),
            )
            .await
        {
            Ok(ChangeOutcome::Done(value)) => Ok(value.as_u64().unwrap()),
            Ok(ChangeOutcome::Running(job)) => panic!("{job:?}"),
            Err(problem) => Err(problem.code),
        };
        assert_eq!(submit("ann", Command::Stats, Some("k")).await, Ok(0));
        assert_eq!(submit("ann", Command::Stats, Some("k")).await, Ok(0), "the same");
        assert_eq!(submit("bob", Command::Stats, Some("k")).await, Ok(1), "of another one");
        assert_eq!(submit("ann", Command::Stats, None).await, Ok(2));

        let other = submit("ann", Command::Status, Some("k")).await;
        assert_eq!(other, Err(ProblemCode::Usage));
        assert_eq!(jobs.list().len(), 3);
    }

    #[tokio::test]
    async fn slow_request_becomes_job_with_progress() {
        let counting = Arc::new(CountingHandler::default());
        let handler = Arc::clone(&counting) as Arc<dyn Handler>;
        let jobs = Jobs::default();
        let JobHandle { id, mut result_watch } =
            jobs.begin(&handler, &caller("ann"), action(Command::Fetch), None).unwrap();
        while jobs.get(&id).unwrap().progress.is_none() {
            tokio::task::yield_now().await;
        }
        assert_eq!(jobs.get(&id).unwrap().progress.unwrap().done, 3);
        assert_eq!(jobs.forget(&id).unwrap_err().code, ProblemCode::Busy);

        for _ in 1..MAX_RUNNING {
            jobs.begin(&handler, &caller("ann"), action(Command::Fetch), None).unwrap();
        }

        let one_more = jobs.begin(&handler, &caller("ann"), action(Command::Fetch), None);
        assert_eq!(one_more.err().unwrap().code, ProblemCode::TooMany);

        counting.unblock.trigger();
        result_watch.wait_for(Option::is_some).await.unwrap();
        assert_eq!(jobs.get(&id).unwrap().state, JobState::Done);
        jobs.forget(&id).unwrap();
        assert_eq!(jobs.get(&id).unwrap_err().code, ProblemCode::NotFound);
    }
}
