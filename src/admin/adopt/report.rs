//! The progress, result and errors of `cairn adopt` and `cairn leave`.

use std::fmt::{self, Display};
use std::path::Path;

use cairnfs_base::types::error::{Error, failed};
use cairnfs_base::types::{grouped, printable};
use cairnfs_volume::protocol::handler::ProgressReport;
use serde::{Deserialize, Serialize};

/// The number of messages that [`Findings`] keeps.
const MAX_LISTED: usize = 10;

/// Counts messages about individual files, and keeps the first few to show them.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Findings {
    pub count: u64,
    /// The first [`MAX_LISTED`] messages.
    first: Vec<String>,
}

impl Findings {
    pub fn add(&mut self, finding: impl Display) {
        self.count += 1;
        if self.first.len() < MAX_LISTED {
            self.first.push(finding.to_string());
        }
    }

    /// Adds a message about `path`, with its unprintable characters escaped.
    pub(crate) fn add_at(&mut self, path: &Path, finding: impl Display) {
        self.add(printable(&format!("{}: {finding}", path.display())));
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// Starts an indented line for each finding.
impl Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first.iter().try_for_each(|finding| write!(f, "\n  {finding}"))?;
        match self.count - self.first.len() as u64 {
            0 => Ok(()),
            more => write!(f, "\n  and {} more", grouped(more)),
        }
    }
}

/// The report of a finished move, which is shown to the user.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Moved {
    /// Entries that got a conflict name, because their name existed on both sides.
    pub renamed: Findings,
    /// Attributes that the destination refused.
    pub warnings: Findings,
}

/// Reports the bytes that have moved.
pub(super) struct ProgressMeter<'p> {
    pub progress: &'p mut dyn FnMut(ProgressReport),
    pub total: u64,
    pub done: u64,
}

impl ProgressMeter<'_> {
    /// Records and reports that `done` bytes have moved. The report never exceeds the total.
    pub fn show(&mut self, done: u64) {
        self.done = done;
        let done = done.min(self.total);
        (self.progress)(ProgressReport {
            what: "bytes moved".into(),
            done,
            total: Some(self.total),
        });
    }
}

/// Returns a function for `map_err` that adds the failed action and its path to an error.
pub(super) fn cannot<E: Display>(action: &str, path: &Path) -> impl FnOnce(E) -> Error {
    move |error| failed(printable(&format!("cannot {action} {}: {error}", path.display())))
}
