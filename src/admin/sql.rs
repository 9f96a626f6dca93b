//! `cairn query`: runs SQL queries on the metadata.
//!
//! Each query loads the rows that it reads into a database of its own. [`RunQuery`] returns a
//! limited number of rows within a time limit. [`SaveQuery`] writes the whole result to the client.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::error::{Error, ErrorCode, Result, busy};
use cairnfs_metadata::checkpoint::{IsOver, LoadedQuery, SqlError};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::files::Found;
use cairnfs_volume::protocol::operations::status::sql::{RunQuery, SaveQuery, SavedTable};
use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::backup::interruption::Interruption;
use super::backup::transfer::client_output;
use super::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<RunQuery>(), register::<SaveQuery>()];

/// The interval at which a waiting query checks for a timeout or an exited client.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether process `pid` has exited. Returns `false` for pid 0, which stands for a client
/// whose process is unknown, such as an HTTP client.
fn has_exited(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

impl Operation for RunQuery {
    fn run(self, Context { volume, sql, client, .. }: Context<'_>) -> Result<Found> {
        let deadline = Instant::now() + Duration::from_secs(self.seconds.into());
        let should_stop: IsOver =
            Arc::new(move || Instant::now() >= deadline || has_exited(client));
        let result =
            sql.run(volume, &self.sql, &should_stop, |query| query.run(self.limit as usize))?;
        Ok(Found { columns: result.columns, rows: result.rows, more: result.more })
    }
}

/// A whole result may take any time, so only the client's exit or an unmount ends the query.
impl Operation for SaveQuery {
    fn run(self, Context { volume, sql, client, .. }: Context<'_>) -> Result<SavedTable> {
        let output = client_output(client, self.fd)?;
        let interruption = Interruption::of_client(volume, client);
        let should_stop: IsOver = Arc::new(move || !matches!(interruption.cause(), Ok(None)));
        let save = |query: &LoadedQuery<'_>| query.save(output, self.format, &volume.dir);
        let rows = sql.run(volume, &self.sql, &should_stop, save)?;
        Ok(SavedTable { rows, format: self.format, at: None })
    }
}

/// Runs queries one at a time, because each reads whole tables into its own database.
#[derive(Default)]
pub struct SqlRunner(Mutex<()>);

impl SqlRunner {
    /// Waits for any running query to end, loads the rows that `sql` reads, and passes the loaded
    /// query to `execute`.
    fn run<T>(
        &self,
        volume: &Volume,
        sql: &str,
        should_stop: &IsOver,
        execute: impl FnOnce(&LoadedQuery<'_>) -> Result<T, SqlError>,
    ) -> Result<T> {
        let _guard = loop {
            if let Some(guard) = self.0.try_lock_for(POLL_INTERVAL) {
                break guard;
            }
            if should_stop() {
                return Err(busy("another query is running; try again in a minute"));
            }
        };

        let copy_states = volume.replicator.copy_states();
        let loaded =
            LoadedQuery::new(&volume.namespace, sql, &|copy| copy_states.name(copy), should_stop);
        loaded.and_then(|query| execute(&query)).map_err(|error| {
            let code = match error {
                SqlError::Question(_) => ErrorCode::Usage,
                SqlError::TooLong => ErrorCode::Busy,
                SqlError::Metadata(_) | SqlError::Database(_) => ErrorCode::Failed,
            };
            Error::from_source(code, error)
        })
    }
}
