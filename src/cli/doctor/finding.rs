//! The result of one check.

use std::path::Path;

use cairnfs_base::types::error::Error;
use cairnfs_base::types::name_volume;
use serde::Serialize;

/// How serious a finding is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Ok,
    /// Cairn works, but the user should know.
    Warning,
    /// Something does not work until it is fixed.
    Problem,
}

/// The result of one check, with the remedy unless all is well.
#[derive(Debug, Serialize)]
pub(super) struct Finding {
    /// The name of the check, such as `clock` or `backend s3`.
    pub check: String,
    pub outcome: Outcome,
    pub detail: String,
    pub fix: Option<String>,
}

impl Finding {
    /// Names `volume` in the commands that the finding suggests.
    pub fn on(self, volume: &Path) -> Self {
        let detail = name_volume(&self.detail, volume);
        let fix = self.fix.as_deref().map(|fix| name_volume(fix, volume));
        Self { detail, fix, ..self }
    }
}

/// The name of a check, from which its findings are made.
#[derive(Clone, Copy)]
pub(super) struct Check<'a>(pub &'a str);

impl Check<'_> {
    pub fn ok(self, detail: impl Into<String>) -> Finding {
        self.finding(Outcome::Ok, detail.into(), None)
    }

    pub fn warning(self, detail: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(Outcome::Warning, detail.into(), Some(fix.into()))
    }

    pub fn problem(self, detail: impl Into<String>, fix: impl Into<String>) -> Finding {
        self.finding(Outcome::Problem, detail.into(), Some(fix.into()))
    }

    /// Reports an error as a problem. Its hint, if it has one, is the fix.
    pub fn error(self, error: &Error, default_fix: &str) -> Finding {
        self.problem(error.problem(), error.hint().unwrap_or(default_fix))
    }

    fn finding(self, outcome: Outcome, detail: String, fix: Option<String>) -> Finding {
        Finding { check: self.0.to_owned(), outcome, detail, fix }
    }
}
