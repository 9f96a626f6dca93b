//! `cairn query`: runs SQL queries on the metadata.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

use super::operation::{Context, Operation, Registered, register};
use crate::metadata::checkpoint::{IsOver, SqlError, answer};
use crate::protocol::operations::files::Found;
use crate::protocol::operations::status::sql::RunQuery;
use crate::types::error::{Error, ErrorCode, Result, busy};
use crate::volume::Volume;

pub(crate) const OPERATIONS: &[Registered] = &[register::<RunQuery>()];

/// How often a waiting query checks for a timeout or an exited client.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether process `pid` has exited. Pid 0 stands for an invisible process and returns
/// `false`.
fn has_exited(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

impl Operation for RunQuery {
    fn run(self, Context { volume, sql, client, .. }: Context<'_>) -> Result<Found> {
        sql.query(volume, &self, client)
    }
}

/// Runs queries one at a time, because each reads whole tables into its own database.
#[derive(Default)]
pub(crate) struct SqlRunner(Mutex<()>);

impl SqlRunner {
    /// Runs a query. It is aborted after its timeout or when the process `client_pid` exits.
    fn query(&self, volume: &Volume, request: &RunQuery, client_pid: i32) -> Result<Found> {
        let deadline = Instant::now() + Duration::from_secs(request.seconds.into());
        let is_over: IsOver =
            Arc::new(move || Instant::now() >= deadline || has_exited(client_pid));
        let _guard = loop {
            if let Some(guard) = self.0.try_lock_for(POLL_INTERVAL) {
                break guard;
            }
            if is_over() {
                return Err(busy("another query is running; try again in a minute"));
            }
        };
        let found = answer(&volume.namespace, &request.sql, request.limit as usize, &is_over)
            .map_err(|error| {
                let code = match error {
                    SqlError::Question(_) => ErrorCode::Usage,
                    SqlError::TooLong => ErrorCode::Busy,
                    SqlError::Metadata(_) | SqlError::Database(_) => ErrorCode::Failed,
                };
                Error::from_source(code, error)
            })?;
        Ok(Found { columns: found.columns, rows: found.rows, more: found.more })
    }
}
