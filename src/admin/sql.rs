//! `cairn query`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use serde_json::{Value, json};

use crate::metadata::checkpoint::{IsOver, SqlError, answer};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::volume::handle::Volume;

/// How often who waits for its turn is looked after.
const LOOK: Duration = Duration::from_millis(500);

/// Whether there is no such process any more. 0: one that we cannot see.
fn is_gone(pid: i32) -> bool {
    Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// Answers one question after the other: each reads whole tables, and has a database of its own.
#[derive(Default)]
pub(crate) struct Questions(Mutex<()>);

impl Questions {
    /// `asker`: the process that waits; the question ends with it.
    pub fn ask(
        &self,
        volume: &Volume,
        sql: &str,
        (limit, seconds): (u32, u32),
        asker: i32,
    ) -> Result<Value, Failure> {
        let until = Instant::now() + Duration::from_secs(seconds.into());
        let is_over: IsOver = Arc::new(move || Instant::now() >= until || is_gone(asker));
        let _turn = loop {
            if let Some(turn) = self.0.try_lock_for(LOOK) {
                break turn;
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
