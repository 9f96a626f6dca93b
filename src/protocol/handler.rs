//! The interface through which the socket and the HTTP server reach a volume.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::failure::{ErrorCode, Failure};
use super::released::command::Command;
use crate::protocol::auth::Access;
use crate::types::printable_path;

/// How far long work is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressReport {
    /// What is counted.
    pub what: String,
    /// Done.
    pub done: u64,
    /// In all, when known.
    pub total: Option<u64>,
}

/// What may stand at a path that is written or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// Nothing.
    Nothing,
    /// Anything, or nothing.
    Whatever,
    /// Anything (`If-Match: *`).
    Something,
    /// A file that has one of these tags (`If-Match`, RFC 9110, 13.1.1).
    Tagged(Vec<String>),
}

/// A file that is being sent. Dropped before its end, nothing of it stays.
pub trait Upload: Send {
    /// Its next bytes.
    ///
    /// # Errors
    /// No room, a quota.
    fn write(&mut self, data: &[u8]) -> Result<(), Failure>;

    /// Gives it its name.
    ///
    /// # Errors
    /// `Busy` or `Changed` when something else stands there meanwhile; of the commit.
    fn finish(self: Box<Self>) -> Result<Written, Failure>;
}

/// What a file that was sent has become.
#[derive(Debug)]
pub struct Written {
    /// What `cairn info` says, with the `result` of its policy.
    pub info: Value,
    /// Of a file: changes with its content.
    pub tag: Option<String>,
    /// Nothing stood there before.
    pub is_new: bool,
}

fn unchanged(path: &[u8], _: &Expected) -> Failure {
    let text = format!("{}: nothing is changed here", printable_path(path));
    Failure::new(ErrorCode::Usage, text)
}

/// How many commands, commits, and changes of bytes that wait for one there were.
pub type Seen = [u64; 3];

/// Carries out commands.
pub trait Handler: Send + Sync + 'static {
    /// One command; `client` is the process that asks (its descriptors are
    /// reached through /proc).
    ///
    /// # Errors
    /// [`Failure`].
    fn handle(
        &self,
        command: Command,
        client: i32,
        progress: &mut dyn FnMut(ProgressReport),
    ) -> Result<Value, Failure>;

    /// Answers a request that has no [`Command`], such as those of `cairn conflict`.
    ///
    /// # Errors
    /// `Usage` for an unknown request.
    fn extension(&self, _request: Value) -> Result<Value, Failure> {
        Err(Failure::new(ErrorCode::Usage, "the request is unknown"))
    }

    /// What clients did so far: the same as before while none of them changed anything, by a
    /// command or through the mount. `None`: that is not known.
    fn seen(&self) -> Option<Seen> {
        None
    }

    /// A command that is answered by a stream: `item` takes what there is (`None`:
    /// nothing for now) and says whether anybody still listens. `None` for any other
    /// command.
    fn stream(
        &self,
        command: &Command,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value, Failure>> {
        let (_, _) = (command, item);
        None
    }

    /// Begins a file, which replaces another one where that is `expected`.
    ///
    /// # Errors
    /// `Denied`; `Busy` for what may not be replaced, `Changed` for what was not expected; `NotFound`
    /// without its directory.
    fn upload(
        &self,
        path: &[u8],
        expected: Expected,
        _: &Access,
    ) -> Result<Box<dyn Upload>, Failure> {
        Err(unchanged(path, &expected))
    }

    /// Begins a tree at a path that does not exist, of a CAR archive that is being sent.
    ///
    /// # Errors
    /// `Usage` when it does; `NotFound` without its directory.
    fn unpack(&self, path: &[u8]) -> Result<Box<dyn Upload>, Failure> {
        self.upload(path, Expected::Nothing, &Access::All)
    }

    /// Removes a file or an empty directory.
    ///
    /// # Errors
    /// As [`Handler::upload`]; `Busy` when it is not empty.
    fn remove(&self, path: &[u8], expected: &Expected, _: &Access) -> Result<(), Failure> {
        Err(unchanged(path, expected))
    }

    /// Records that somebody asked for a change over HTTP: who, for what, and how it ended.
    fn audit(&self, who: &str, what: &str, outcome: &str) {
        let (_, _, _) = (who, what, outcome);
    }
}

/// Receives the progress of a long operation.
pub(crate) type Progress<'p> = &'p mut dyn FnMut(ProgressReport);
