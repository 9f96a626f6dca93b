//! The interface through which the control socket and the HTTP server access a volume.
//!
//! Both transports hold a [`Handler`], and pass each request to it without knowing the operation.
//! An upload is too large for one message, so the handler returns an [`Upload`] that receives the
//! data piece by piece.

use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::printable_path;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::request::Message;
use crate::protocol::auth::Access;

/// The progress of a long-running operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgressReport {
    /// Description of the items being counted.
    pub what: String,
    /// Number of items completed.
    pub done: u64,
    /// Total number of items, if known.
    pub total: Option<u64>,
}

/// A precondition on the path that a request writes or removes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// The path must not exist.
    Nothing,
    /// No precondition.
    Whatever,
    /// The path must exist (`If-Match: *`).
    Something,
    /// The file must have one of these entity tags (`If-Match`, RFC 9110, 13.1.1).
    Tagged(Vec<String>),
}

/// An upload in progress. Dropping it before `finish` discards all of its data.
pub trait Upload: Send {
    /// Appends `data` to the upload.
    ///
    /// # Errors
    /// Fails if the disk is full or a quota is exceeded.
    fn write(&mut self, data: &[u8]) -> Result<()>;

    /// Completes the upload and makes it visible at its path.
    ///
    /// # Errors
    /// `Busy` or `Changed` if the path changed during the upload. Also fails if the commit fails.
    fn finish(self: Box<Self>) -> Result<Written>;
}

/// The result of a completed upload.
#[derive(Debug)]
pub struct Written {
    /// The response of `cairn info`, plus the replication `result`.
    pub info: Value,
    /// The entity tag, which changes with the file's content. `None` for a directory.
    pub tag: Option<String>,
    /// Whether the path did not exist before.
    pub is_new: bool,
}

/// Returns the error of the default [`Handler::upload`] and [`Handler::remove`].
fn changes_unsupported(path: &[u8], _: &Expected) -> Error {
    usage(format!("{}: this handler does not support changing files", printable_path(path)))
}

/// Change counters: completed commands, metadata commits, and uncommitted data changes.
pub type Seen = [u64; 3];

/// Executes commands on a volume.
pub trait Handler: Send + Sync + 'static {
    /// Executes one request. `client` is the pid of the requesting process, whose file descriptors
    /// are opened through `/proc`.
    ///
    /// # Errors
    /// Returns the operation's error, or `Usage` for an unknown operation.
    fn call(
        &self,
        message: &Message,
        client: i32,
        progress: &mut dyn FnMut(ProgressReport),
    ) -> Result<Value>;

    /// Executes a streaming request, or returns `None` for any other request.
    ///
    /// `item` receives each value, or `None` when there is nothing new, and returns whether the
    /// client is still connected.
    fn call_stream(
        &self,
        _message: &Message,
        _item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value>> {
        None
    }

    /// Returns counters that stay equal until a client changes something, by a command or through
    /// the mount. Returns `None` if they are unavailable.
    fn seen(&self) -> Option<Seen> {
        None
    }

    /// Starts a file upload. An existing file is replaced if `expected` allows it.
    ///
    /// # Errors
    /// `Denied` without permission; `Busy` if the target cannot be replaced; `Changed` if it does
    /// not match `expected`; `NotFound` if the parent directory is missing.
    fn upload(&self, path: &[u8], expected: Expected, _: &Access) -> Result<Box<dyn Upload>> {
        Err(changes_unsupported(path, &expected))
    }

    /// Starts the upload of a CAR archive, to be imported at a path that does not exist.
    ///
    /// # Errors
    /// `Usage` if the path exists; `NotFound` if the parent directory is missing.
    fn unpack(&self, path: &[u8]) -> Result<Box<dyn Upload>> {
        self.upload(path, Expected::Nothing, &Access::All)
    }

    /// Removes a file or an empty directory.
    ///
    /// # Errors
    /// The errors of [`Handler::upload`], and `Busy` if the directory is not empty.
    fn remove(&self, path: &[u8], expected: &Expected, _: &Access) -> Result<()> {
        Err(changes_unsupported(path, expected))
    }

    /// Records an audit entry for a change requested over HTTP: the caller, the request and its
    /// outcome.
    fn audit(&self, who: &str, what: &str, outcome: &str) {
        let _ = (who, what, outcome);
    }
}

/// Receives the progress of a long operation.
pub type Progress<'p> = &'p mut dyn FnMut(ProgressReport);
