//! The connections of one SFTP backend.
//!
//! An account often allows only a few connections, which several mounts may share. So the pool keeps
//! one connection, opens more in the background while calls queue up, and closes those when they
//! are idle. No call waits for an additional connection, or fails with it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use cairnfs_base::runtime::progress;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use super::connection::Connection;
use super::error::Failure;
use super::settings::SftpSettings;

/// The server handles the requests of one connection serially, including the time that it waits for
/// its disk.
const MAX_CONNECTIONS: usize = 4;
/// Another connection is opened if a call finds this many others on each connection.
const BUSY_CALLS: usize = 2;
/// An additional connection is closed once it has not been used for this long.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// The time without further attempts after an additional connection was refused. Some servers ban
/// a client that keeps trying.
const REFUSAL_PAUSE: Duration = Duration::from_mins(10);

/// An open connection and its load.
struct Entry {
    connection: Arc<Connection>,
    /// Each call in progress holds a clone.
    calls: Arc<()>,
    leased_at: Instant,
}

impl Entry {
    fn new(connection: Connection) -> Self {
        Self { connection: Arc::new(connection), calls: Arc::new(()), leased_at: Instant::now() }
    }

    fn call_count(&self) -> usize {
        Arc::strong_count(&self.calls) - 1
    }

    fn lease(&mut self) -> Lease {
        self.leased_at = Instant::now();
        let connection = Arc::clone(&self.connection);
        Lease { connection, is_new: false, _call: Arc::clone(&self.calls) }
    }
}

/// One call's use of a connection.
struct Lease {
    connection: Arc<Connection>,
    /// Whether the connection was opened for this lease, and so cannot have broken while idle.
    is_new: bool,
    _call: Arc<()>,
}

#[derive(Default)]
struct State {
    entries: Vec<Entry>,
    /// Whether an additional connection is being opened.
    is_growing: bool,
    /// When an additional connection was last refused.
    refused_at: Option<Instant>,
}

/// An attempt to open the first connection that has failed.
struct FailedAttempt {
    ended_at: Instant,
    failure: Failure,
}

/// The connections of one backend.
pub(super) struct ConnectionPool {
    settings: SftpSettings,
    state: Arc<Mutex<State>>,
    /// Locked while the first connection is opened.
    last_failure: AsyncMutex<Option<FailedAttempt>>,
}

impl ConnectionPool {
    pub fn new(settings: SftpSettings) -> Self {
        Self { settings, state: Arc::default(), last_failure: AsyncMutex::default() }
    }

    /// Runs `work` on a pooled connection. `work` must be idempotent.
    ///
    /// If a reused connection turns out to be broken, retries on the next one. After a server
    /// outage, every idle connection is in that state.
    pub async fn run<T, Work>(&self, work: impl Fn(Arc<Connection>) -> Work) -> Result<T, Failure>
    where
        Work: Future<Output = Result<T, Failure>>,
    {
        let mut retries = 0;
        loop {
            let lease = self.lease().await?;
            match lease.connection.run_with_watchdog(work(Arc::clone(&lease.connection))).await {
                Err(Failure::Broken(_)) if !lease.is_new && retries < MAX_CONNECTIONS => {
                    retries += 1;
                }
                result => return result,
            }
        }
    }

    /// Returns the least busy connection, and opens one if there is none.
    async fn lease(&self) -> Result<Lease, Failure> {
        if let Some(lease) = self.lease_existing() {
            return Ok(lease);
        }

        let requested_at = Instant::now();
        let mut last_failure = progress::paused(self.last_failure.lock()).await;
        if let Some(lease) = self.lease_existing() {
            return Ok(lease);
        }
        // Callers that waited for a failed attempt share its error instead of reconnecting.
        if let Some(attempt) = &*last_failure
            && attempt.ended_at >= requested_at
        {
            return Err(attempt.failure.clone());
        }

        let connection = Connection::connect(&self.settings).await.inspect_err(|failure| {
            *last_failure =
                Some(FailedAttempt { ended_at: Instant::now(), failure: failure.clone() });
        })?;
        let mut entry = Entry::new(connection);
        let lease = Lease { is_new: true, ..entry.lease() };
        self.state.lock().entries.insert(0, entry);
        Ok(lease)
    }

    /// Returns the least busy connection, if there is one. Starts to open another if it is busy.
    fn lease_existing(&self) -> Option<Lease> {
        let mut state = self.state.lock();
        state.entries.retain(|entry| entry.connection.is_usable());
        let may_grow = state.entries.len() < MAX_CONNECTIONS
            && !state.is_growing
            && state.refused_at.is_none_or(|time| time.elapsed() >= REFUSAL_PAUSE);

        // Among equals this is the first, so that the later ones become idle.
        let entry = state.entries.iter_mut().min_by_key(|entry| entry.call_count())?;
        let is_busy = entry.call_count() >= BUSY_CALLS;
        let lease = entry.lease();
        if is_busy && may_grow {
            state.is_growing = true;
            tokio::spawn(add_while_needed(self.settings.clone(), Arc::downgrade(&self.state)));
        }
        Some(lease)
    }
}

/// Opens an additional connection, and closes it once it is idle, unless it is then the only one.
async fn add_while_needed(settings: SftpSettings, pool: Weak<Mutex<State>>) {
    // A refusal may read like a rejected login, but must not pause the logins of the account.
    let started = Connection::start(&settings).await;
    let Some(added) = pool.upgrade().and_then(|state| state.lock().add(started)) else { return };

    loop {
        tokio::time::sleep(IDLE_TIME).await;
        if pool.upgrade().is_none_or(|state| state.lock().close_if_idle(&added)) {
            return;
        }
    }
}

impl State {
    /// Records the result of opening an additional connection, and returns that.
    fn add(&mut self, started: Result<Connection, Failure>) -> Option<Weak<Connection>> {
        self.is_growing = false;
        match started {
            Ok(connection) => {
                let entry = Entry::new(connection);
                let added = Arc::downgrade(&entry.connection);
                self.entries.push(entry);
                debug_assert!(self.entries.len() <= MAX_CONNECTIONS, "the pool exceeds its size");
                Some(added)
            }
            Err(failure) => {
                tracing::debug!(%failure, "continuing without an additional SFTP connection");
                self.refused_at = Some(Instant::now());
                None
            }
        }
    }

    /// Closes an additional connection if it is idle. Returns whether it is no longer an additional
    /// one.
    fn close_if_idle(&mut self, added: &Weak<Connection>) -> bool {
        let is_added = |entry: &Entry| Arc::as_ptr(&entry.connection) == added.as_ptr();
        let Some(index) = self.entries.iter().position(is_added) else { return true };
        if self.entries.len() == 1 {
            return true;
        }

        let entry = &self.entries[index];
        let is_idle = entry.call_count() == 0 && entry.leased_at.elapsed() >= IDLE_TIME;
        if is_idle {
            self.entries.remove(index);
        }
        is_idle
    }
}
