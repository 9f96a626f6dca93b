//! State shared by all HTTP handlers: the command handler, authentication and concurrency limits.
//!
//! The API has no logic of its own for the volume. A route builds a request and gives it to the
//! [`Provider`], which runs it on a blocking thread through the same [`Handler`] as the command
//! line. Reads are bounded by a semaphore and a deadline, and changes run as [`Jobs`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::handler::Handler;
use cairnfs_volume::protocol::operations::backend::heal::{Heal, Trim};
use cairnfs_volume::protocol::request::{IntoMessage, Message, Request, decode};
use quick_cache::sync::Cache;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::action::{Action, IntoAction};
use super::auth::backup_keys::BackupKeys;
use super::auth::rate_limit::RateLimiter;
use super::auth::user_tokens::check_change;
use super::auth::{Access, Auth, Caller};
use super::error::{Problem, ProblemCode};
use super::event_watch::EventWatch;
use super::jobs::{ChangeOutcome, IdempotencyKey, Job, Jobs};
use super::response_cache::ResponseCache;
use super::tus::store::UploadStore;

/// Maximum number of concurrent commands. Further commands wait.
const MAX_COMMANDS: usize = 16;
/// Maximum number of concurrent requests. Further requests are rejected.
const MAX_REQUESTS: usize = 256;
/// Maximum number of concurrent event stream clients.
pub(super) const MAX_EVENT_STREAMS: usize = 128;
/// Maximum number of concurrent file and archive transfers. Each uses one or two threads.
const MAX_TRANSFERS: usize = 8;
/// Time that a request waits for a command. A started command keeps running after the timeout.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Capacity of the cache of per-user file routers.
const MAX_CACHED_USERS: usize = 64;
/// The `client` argument of a [`Handler`] for a request that no local process has sent.
pub(super) const NO_CLIENT: i32 = 0;

/// HTTP settings that describe how clients reach this daemon.
#[derive(Debug, Clone, Default)]
pub struct Site {
    /// Accepted host names, in addition to IP addresses and `localhost`.
    pub hosts: Vec<String>,
    /// Whether clients connect over TLS.
    pub is_secure: bool,
    /// Name of the session cookie. It differs per volume because browsers send a host's cookies to
    /// all of its ports.
    pub cookie: String,
    /// Requests per second per caller; 0 disables the limit.
    pub rate: u32,
    /// Base URL (`https://..`) of the public IPFS gateway used in share links.
    pub gateway: String,
}

/// Routers that serve files by path with range support, like `cairn gateway`, one for each level of
/// access.
pub struct Files {
    /// Builds the router for a user who is not in `users` yet.
    build_router: Box<dyn Fn(Access) -> Router + Send + Sync>,
    /// Serves every file.
    all: Router,
    /// Serves the files that all users may read.
    others: Router,
    /// Routers by user name.
    users: Cache<String, Router>,
}

impl Files {
    /// Creates the routers with `make`, which builds one for a given level of access.
    #[must_use]
    pub fn new(make: impl Fn(Access) -> Router + Send + Sync + 'static) -> Self {
        let all = make(Access::All);
        let others = make(Access::Others);
        Self { build_router: Box::new(make), all, others, users: Cache::new(MAX_CACHED_USERS) }
    }

    /// Returns the router that serves the files which `access` permits.
    pub(super) fn router_for(&self, access: Access) -> Router {
        match &access {
            Access::All => self.all.clone(),
            Access::Others => self.others.clone(),
            Access::User(name) => {
                if let Some(cached) = self.users.get(name) {
                    return cached;
                }
                let router = (self.build_router)(access.clone());
                self.users.insert(name.clone(), router.clone());
                router
            }
        }
    }
}

/// Serves API and dashboard requests by running the same commands as the command line.
pub struct Provider {
    handler: Arc<dyn Handler>,
    pub(super) auth: Arc<Auth>,
    pub(super) backup_keys: BackupKeys,
    pub(super) site: Site,
    /// The mountpoint, or else the volume directory, by which the pages name the volume.
    pub(super) folder: Option<PathBuf>,
    /// Permits for HTTP requests; see [`MAX_REQUESTS`].
    pub(super) requests: Semaphore,
    /// Permits for commands on blocking threads; see [`MAX_COMMANDS`].
    commands: Arc<Semaphore>,
    pub(super) jobs: Jobs,
    pub(super) files: Files,
    /// Permits for event stream clients; see [`MAX_EVENT_STREAMS`].
    pub(super) event_streams: Arc<Semaphore>,
    event_watch: Arc<EventWatch>,
    /// Permits for uploads and downloads; see [`MAX_TRANSFERS`].
    transfers: Arc<Semaphore>,
    /// Incomplete resumable uploads.
    pub(super) uploads: UploadStore,
    pub(super) rate_limiter: RateLimiter,
    /// Cache of the serialized status response.
    pub(super) status_cache: ResponseCache,
}

impl Provider {
    /// Creates the provider for an open volume. `partial` is the directory for incomplete uploads.
    #[must_use]
    pub fn new(
        handler: Arc<dyn Handler>,
        auth: Arc<Auth>,
        site: Site,
        files: Files,
        partial: PathBuf,
    ) -> Self {
        let requests = Semaphore::new(MAX_REQUESTS);
        let commands = Arc::new(Semaphore::new(MAX_COMMANDS));
        let rate_limiter = RateLimiter::new(site.rate);
        Self {
            handler,
            auth,
            backup_keys: BackupKeys::default(),
            site,
            folder: None,
            requests,
            commands,
            jobs: Jobs::default(),
            files,
            event_streams: Arc::new(Semaphore::new(MAX_EVENT_STREAMS)),
            event_watch: Arc::default(),
            transfers: Arc::new(Semaphore::new(MAX_TRANSFERS)),
            uploads: UploadStore::new(partial),
            rate_limiter,
            status_cache: ResponseCache::default(),
        }
    }

    /// Sets the folder by which the dashboard's pages name the volume.
    pub(crate) fn for_folder(self, folder: PathBuf) -> Self {
        Self { folder: Some(folder), ..self }
    }

    /// Runs a request with the permissions of the volume's owner.
    pub(super) async fn call<R: Request>(&self, request: R) -> Result<R::Response, Problem> {
        Ok(decode(self.call_message(request.into_message()?).await?)?)
    }

    /// Runs a request with the permissions of the user that the caller is bound to, if any.
    pub(super) async fn call_as<R: Request>(
        &self,
        caller: &Caller,
        request: R,
    ) -> Result<R::Response, Problem> {
        let message = request.into_message()?.with_user(caller.user.clone());
        Ok(decode(self.call_message(message).await?)?)
    }

    async fn call_message(&self, message: Message) -> Result<Value, Problem> {
        let message = message.sent_over_http();
        self.run_blocking(move |handler| handler.call(&message, NO_CLIENT, &mut |_| {})).await
    }

    /// Runs `request` on a blocking thread once a permit is free, and waits for at most
    /// [`COMMAND_TIMEOUT`].
    async fn run_blocking(
        &self,
        request: impl FnOnce(&dyn Handler) -> Result<Value> + Send + 'static,
    ) -> Result<Value, Problem> {
        let handler = Arc::clone(&self.handler);
        let permits = Arc::clone(&self.commands);
        let work = async move {
            let permit = permits.acquire_owned().await;
            let task = tokio::task::spawn_blocking(move || {
                // The thread holds the permit, because a command can outlast the timeout.
                let _permit = permit;
                request(handler.as_ref())
            });
            task.await
        };

        match tokio::time::timeout(COMMAND_TIMEOUT, work).await {
            Ok(Ok(response)) => response.map_err(Problem::from),
            Ok(Err(error)) => Err(Problem::new(ProblemCode::Failed, error.to_string())),
            Err(_) => {
                let text = format!("no response within {} s", COMMAND_TIMEOUT.as_secs());
                Err(Problem::new(ProblemCode::Timeout, text))
            }
        }
    }

    /// Acquires a permit for a file or archive transfer. Fails at once if none is available.
    pub(super) fn transfers(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let permit = Arc::clone(&self.transfers).try_acquire_owned();
        permit.map_err(|_| Problem::new(ProblemCode::TooMany, "too many concurrent file transfers"))
    }

    /// Returns the handler, for operations that are not commands.
    pub(super) fn handler(&self) -> Arc<dyn Handler> {
        Arc::clone(&self.handler)
    }

    /// Returns a receiver that is notified of each new event.
    pub(super) fn watch_events(&self) -> watch::Receiver<u64> {
        self.event_watch.follow(&self.handler)
    }

    /// Checks that the caller may make this change, then calls [`Jobs::change`].
    pub(super) async fn change(
        &self,
        caller: &Caller,
        request: impl IntoAction,
        key: Option<IdempotencyKey<'_>>,
    ) -> Result<ChangeOutcome, Problem> {
        let action = admit_change(caller, request.into_action()?)?;
        self.jobs.change(&self.handler, caller, action, key).await
    }

    /// Checks that the caller may make this change, then calls [`Jobs::run_job`].
    pub(super) async fn run_job(
        &self,
        caller: &Caller,
        request: impl IntoAction,
    ) -> Result<Job, Problem> {
        let action = admit_change(caller, request.into_action()?)?;
        self.jobs.run_job(&self.handler, caller, action).await
    }

    /// Records a change, its caller and its outcome in the audit log.
    pub(super) async fn audit(&self, caller_name: String, description: String, outcome: String) {
        let handler = Arc::clone(&self.handler);
        let work = tokio::task::spawn_blocking(move || {
            handler.audit(&caller_name, &description, &outcome);
        });
        if let Err(join_error) = work.await {
            tracing::error!(cut = %join_error, "cannot record a change in the audit log");
        }
    }
}

/// Prepares a change to run for `caller`, unless the caller may not request it.
fn admit_change(caller: &Caller, action: Action) -> Result<Action, Problem> {
    caller.need(action.role)?;
    let message = action.message.sent_over_http();
    check_change(caller, &message)?;

    // These responses name files, which the daemon removes for a caller that is bound to a user.
    let names_files = matches!(message.name(), Heal::NAME | Trim::NAME);
    let message = if names_files { message.with_user(caller.user.clone()) } else { message };
    Ok(Action { message, ..action })
}
