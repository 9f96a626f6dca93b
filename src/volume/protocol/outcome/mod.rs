//! The outcome of a change, in words.
//!
//! A response can report damage or omissions although its request has returned. Each response that
//! implements [`Report`] judges and describes itself, and the command line, the API and the
//! dashboard all show that one [`Outcome`].

mod backends;
pub mod backups;
pub mod pins;
pub mod restores;
mod volume;

use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::types::error::{Error, Result};
use cairnfs_base::types::{counted, grouped, printable};

/// Number of paths that an outcome names per list. The JSON of a response has more.
const LISTED_PATHS: usize = 20;

/// A response that describes its own outcome.
pub trait Report {
    fn outcome(&self) -> Outcome;
}

/// How well a change went.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Success,
    /// The change is made, but something needs the user's attention.
    Partial,
    /// Some of the work is not done, or it has found damage.
    Failure,
}

/// What a change has done. Its texts are escaped for a terminal.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Outcome {
    /// Sentences. A line that is indented is an item of a list.
    pub lines: Vec<String>,
    /// Clauses that inform, and need no action.
    pub notes: Vec<String>,
    /// Clauses that say what needs attention.
    pub warnings: Vec<String>,
    /// The error with which a command ends.
    pub failure: Option<Error>,
}

impl Outcome {
    pub fn new(summary: impl Into<String>) -> Self {
        Self { lines: vec![summary.into()], ..Self::default() }
    }

    pub fn verdict(&self) -> Verdict {
        if self.failure.is_some() {
            Verdict::Failure
        } else if self.warnings.is_empty() {
            Verdict::Success
        } else {
            Verdict::Partial
        }
    }

    pub fn into_result(self) -> Result<()> {
        self.failure.map_or(Ok(()), Err)
    }

    #[must_use]
    fn with_warnings(mut self, warnings: impl IntoIterator<Item = String>) -> Self {
        self.warnings.extend(warnings);
        self
    }

    /// Appends a titled list of paths, unless it is empty.
    fn list(&mut self, title: &str, problems: &Problems) {
        if problems.count == 0 {
            return;
        }

        self.lines.push(format!("{title} ({}):", grouped(problems.count)));
        for problem in problems.first.iter().take(LISTED_PATHS) {
            self.lines.push(format!("  {}: {}", problem.path, printable(&problem.reason)));
        }
        if problems.count > LISTED_PATHS as u64 {
            self.lines
                .push(format!("  and {} more", grouped(problems.count - LISTED_PATHS as u64)));
        }
    }
}

/// The note on the outcome of a preview.
const DRY_RUN: &str = "this was a dry run: nothing was changed";

fn files(count: u64) -> String {
    counted(count, "file", "files")
}

fn copies(count: u64) -> String {
    counted(count, "copy", "copies")
}
