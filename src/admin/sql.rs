//! `cairn query`: runs SQL queries on the metadata.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::backup::interruption::Interruption;
use super::backup::transfer::client_output;
use super::operation::{Context, Operation, Registered, register};
use crate::metadata::checkpoint::{IsOver, LoadedQuery, SqlError};
use crate::protocol::operations::files::Found;
use crate::protocol::operations::status::sql::{RunQuery, SaveQuery, SavedTable};
use crate::types::error::{Error, ErrorCode, Result, busy};
use crate::volume::Volume;

pub(crate) const OPERATIONS: &[Registered] = &[register::<RunQuery>(), register::<SaveQuery>()];

/// The interval at which a waiting query checks for a timeout or an exited client.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether process `pid` has exited. Pid 0 stands for an invisible process and returns
/// `false`.
fn has_exited(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

impl Operation for RunQuery {
    fn run(self, Context { volume, sql, client, .. }: Context<'_>) -> Result<Found> {
        let deadline = Instant::now() + Duration::from_secs(self.seconds.into());
        let should_stop: IsOver =
            Arc::new(move || Instant::now() >= deadline || has_exited(client));
        let found =
            sql.run(volume, &self.sql, &should_stop, |query| query.answer(self.limit as usize))?;
        Ok(Found { columns: found.columns, rows: found.rows, more: found.more })
    }
}

/// A whole result may take any time, so only the client's exit or an unmount ends the query.
impl Operation for SaveQuery {
    fn run(self, Context { volume, sql, client, .. }: Context<'_>) -> Result<SavedTable> {
        let out = client_output(client, self.fd)?;
        let interruption = Interruption::of_client(volume, client);
        let should_stop: IsOver = Arc::new(move || !matches!(interruption.cause(), Ok(None)));
        let save = |query: &LoadedQuery<'_>| query.save(out, self.format, &volume.dir);
        let rows = sql.run(volume, &self.sql, &should_stop, save)?;
        Ok(SavedTable { rows, format: self.format, at: None })
    }
}

/// Runs queries one at a time, because each reads whole tables into its own database.
#[derive(Default)]
pub(crate) struct SqlRunner(Mutex<()>);

impl SqlRunner {
    /// Loads the rows that a query reads, and passes it to `finish`.
    fn run<T>(
        &self,
        volume: &Volume,
        sql: &str,
        should_stop: &IsOver,
        finish: impl FnOnce(&LoadedQuery<'_>) -> Result<T, SqlError>,
    ) -> Result<T> {
        let _guard = loop {
            if let Some(guard) = self.0.try_lock_for(POLL_INTERVAL) {
                break guard;
            }
            if should_stop() {
                return Err(busy("another query is running; try again in a minute"));
            }
        };

        let states = volume.replicator.copy_states();
        let loaded =
            LoadedQuery::new(&volume.namespace, sql, &|copy| states.name(copy), should_stop);
        loaded.and_then(|query| finish(&query)).map_err(|error| {
            let code = match error {
                SqlError::Question(_) => ErrorCode::Usage,
                SqlError::TooLong => ErrorCode::Busy,
                SqlError::Metadata(_) | SqlError::Database(_) => ErrorCode::Failed,
            };
            Error::from_source(code, error)
        })
    }
}
