//! `cairn query`: runs SQL queries on the metadata.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde_json::{Value, json};

use crate::metadata::checkpoint::{IsOver, SqlError, answer};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::volume::Volume;

/// How often a waiting query checks for a timeout or an exited client.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns whether process `pid` has exited. Pid 0 stands for an invisible process and returns
/// `false`.
fn has_exited(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Runs queries one at a time, because each reads whole tables into its own database.
#[derive(Default)]
pub(crate) struct SqlRunner(Mutex<()>);

impl SqlRunner {
    /// Runs a query. It is aborted after `seconds` or when the process `client_pid` exits.
    pub fn query(
        &self,
        volume: &Volume,
        sql: &str,
        (limit, seconds): (u32, u32),
        client_pid: i32,
    ) -> Result<Value, Failure> {
        let until = Instant::now() + Duration::from_secs(seconds.into());
        let is_over: IsOver = Arc::new(move || Instant::now() >= until || has_exited(client_pid));
        let _guard = loop {
            if let Some(guard) = self.0.try_lock_for(POLL_INTERVAL) {
                break guard;
            }
            if is_over() {
                return Err(Failure::new(
                    ErrorCode::Busy,
                    "others ask, too; try again in a minute",
                ));
            }
        };
        let found = answer(&volume.namespace, sql, limit as usize, &is_over).map_err(|error| {
            let code = match error {
                SqlError::Question(_) => ErrorCode::Usage,
                SqlError::TooLong => ErrorCode::Busy,
                SqlError::Metadata(_) | SqlError::Database(_) => ErrorCode::Failed,
            };
            Failure::new(code, error.to_string())
        })?;
        Ok(json!({ "columns": found.columns, "rows": found.rows, "more": found.more }))
    }
}
