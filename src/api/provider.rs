//! What all requests share: the commands of the Unix socket, and who may give them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use quick_cache::sync::Cache;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::auth::rate_limit::RateLimiter;
use super::auth::user_tokens::check_change;
use super::auth::{Access, Auth, Caller};
use super::error::{Problem, ProblemCode};
use super::event_watch::EventWatch;
use super::jobs::{Changed, Job, Jobs};
use super::response_cache::ResponseCache;
use super::tus::store::UploadStore;
use crate::protocol::auth::AsUser;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::handler::Handler;
use crate::protocol::released::command::Command;

/// Commands that run at a time; more wait.
const MAX_COMMANDS: usize = 16;
/// Requests at a time; more are refused.
const MAX_REQUESTS: usize = 256;
/// Clients that follow events at a time.
pub(super) const MAX_FOLLOWERS: usize = 128;
/// Files and archives on their way at a time: each has a thread or two.
const MAX_TRANSFERS: usize = 8;
/// A command that takes longer goes on without who asked.
const DEADLINE: Duration = Duration::from_secs(30);
/// Users for whom files are read without preparation.
const MAX_CACHED_USERS: usize = 64;

/// How browsers reach this daemon.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// Names besides addresses and `localhost`.
    pub hosts: Vec<String>,
    /// By TLS.
    pub is_secure: bool,
    /// Of the session's cookie: browsers send cookies of one host to all of its ports, so
    /// each volume has its own.
    pub cookie: String,
    /// Requests a second of one caller; 0 is no limit.
    pub rate: u32,
    /// Where everybody sees what lies in IPFS: `https://..`, for links that are shared.
    pub gateway: String,
}

/// What reads files for somebody: by path, with ranges, as `cairn gateway`.
pub struct Files {
    make: Box<dyn Fn(Access) -> Router + Send + Sync>,
    all: Router,
    others: Router,
    /// By their names.
    users: Cache<String, Router>,
}

impl Files {
    /// `make` gives what reads them for one.
    #[must_use]
    pub fn new(make: impl Fn(Access) -> Router + Send + Sync + 'static) -> Self {
        let (all, others) = (make(Access::All), make(Access::Others));
        Self { make: Box::new(make), all, others, users: Cache::new(MAX_CACHED_USERS) }
    }

    pub(super) fn of(&self, access: Access) -> Router {
        match &access {
            Access::All => self.all.clone(),
            Access::Others => self.others.clone(),
            Access::User(name) => self.users.get(name).unwrap_or_else(|| {
                let router = (self.make)(access.clone());
                self.users.insert(name.clone(), router.clone());
                router
            }),
        }
    }
}

/// Answers the requests of programs and of pages alike, by the commands that the command line
/// has.
pub struct Provider {
    handler: Arc<dyn Handler>,
    pub(super) auth: Arc<Auth>,
    pub(super) site: Site,
    pub(super) requests: Semaphore,
    commands: Arc<Semaphore>,
    pub(super) jobs: Jobs,
    pub(super) files: Files,
    /// Clients that follow events.
    pub(super) followers: Arc<Semaphore>,
    event_watch: Arc<EventWatch>,
    transfers: Arc<Semaphore>,
    /// Files of which a part is here.
    pub(super) partial: UploadStore,
    pub(super) rate_limiter: RateLimiter,
    /// What `cairn status` says, as text.
    pub(super) status: ResponseCache,
}

pub(super) fn typed<T: DeserializeOwned>(value: Value) -> Result<T, Problem> {
    serde_json::from_value(value).map_err(|error| {
        let text = format!("the answer is not what its type says: {error}");
        Problem::new(ProblemCode::Failed, text)
    })
}

impl Provider {
    /// Of a volume that is open. `partial` is a folder for files of which a part is here.
    #[must_use]
    pub fn new(
        handler: Arc<dyn Handler>,
        auth: Arc<Auth>,
        site: Site,
        files: Files,
        partial: PathBuf,
    ) -> Self {
        let (requests, commands) =
            (Semaphore::new(MAX_REQUESTS), Arc::new(Semaphore::new(MAX_COMMANDS)));
        let rate_limiter = RateLimiter::new(site.rate);
        Self {
            handler,
            auth,
            site,
            requests,
            commands,
            jobs: Jobs::default(),
            files,
            followers: Arc::new(Semaphore::new(MAX_FOLLOWERS)),
            event_watch: Arc::default(),
            transfers: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            partial: UploadStore::new(partial),
            rate_limiter,
            status: ResponseCache::default(),
        }
    }

    /// What a command answers, as `cairn --json` prints it.
    ///
    /// # Errors
    /// The command's failure; `timeout`.
    pub async fn value(&self, command: Command) -> Result<Value, Problem> {
        self.run(move |handler| handler.handle(command, 0, &mut |_| {})).await
    }

    /// Like [`Provider::value`], with the permissions of the user that the caller stands for.
    pub(super) async fn value_for(
        &self,
        caller: &Caller,
        command: Command,
    ) -> Result<Value, Problem> {
        let Some(as_user) = caller.user.clone() else { return self.value(command).await };
        self.run(move |handler| {
            let request = serde_json::to_value(AsUser { as_user, command });
            handler.extension(request.map_err(|e| Failure::new(ErrorCode::Failed, e.to_string()))?)
        })
        .await
    }

    async fn run(
        &self,
        request: impl FnOnce(&dyn Handler) -> Result<Value, Failure> + Send + 'static,
    ) -> Result<Value, Problem> {
        let handler = Arc::clone(&self.handler);
        let permits = Arc::clone(&self.commands);
        let work = async move {
            let permit = permits.acquire_owned().await;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                request(handler.as_ref())
            });
            task.await
        };
        match tokio::time::timeout(DEADLINE, work).await {
            Ok(Ok(answer)) => answer.map_err(Problem::from),
            Ok(Err(cut)) => Err(Problem::new(ProblemCode::Failed, cut.to_string())),
            Err(_) => {
                let text = format!("there is no answer within {} s", DEADLINE.as_secs());
                Err(Problem::new(ProblemCode::Timeout, text))
            }
        }
    }

    /// The same with its type, for pages.
    ///
    /// # Errors
    /// As [`Provider::value`].
    pub async fn get<T: DeserializeOwned>(&self, command: Command) -> Result<T, Problem> {
        typed(self.value(command).await?)
    }

    /// Leave to have a thread for a file or an archive.
    pub(super) fn transfers(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let permit = Arc::clone(&self.transfers).try_acquire_owned();
        permit.map_err(|_| Problem::new(ProblemCode::TooMany, "too many files are sent at a time"))
    }

    /// Who carries out what no command does.
    pub(super) fn handler(&self) -> Arc<dyn Handler> {
        Arc::clone(&self.handler)
    }

    /// Changes with each event.
    pub(super) fn follow(&self) -> watch::Receiver<u64> {
        self.event_watch.follow(&self.handler)
    }

    /// Makes a change, or begins to: as [`Jobs::change`].
    pub(super) async fn change(
        &self,
        caller: &Caller,
        what: (&str, Command),
        key: Option<&str>,
    ) -> Result<Changed, Problem> {
        check_change(caller, &what.1)?;
        self.jobs.change(&self.handler, caller, what, key).await
    }

    /// Makes a change that a page asks for: as [`Jobs::run_job`].
    pub(super) async fn run_job(
        &self,
        caller: &Caller,
        what: (&str, Command),
    ) -> Result<Job, Problem> {
        check_change(caller, &what.1)?;
        self.jobs.run_job(&self.handler, caller, what).await
    }

    /// Records who changed something, and how that ended.
    pub(super) async fn audit(&self, who: String, what: String, outcome: String) {
        let handler = Arc::clone(&self.handler);
        let work = tokio::task::spawn_blocking(move || handler.audit(&who, &what, &outcome));
        if let Err(cut) = work.await {
            tracing::error!(%cut, "a change is not in the audit");
        }
    }
}
