//! The trait that implements a request, and what an implementation can access.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;

use cairnfs_base::types::error::Result;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::Progress;
use cairnfs_volume::protocol::request::{Message, Request};
use serde_json::Value;

use super::sql::SqlRunner;

/// The volume and the client of one request.
pub struct Context<'c> {
    pub volume: &'c Arc<Volume>,
    /// `None` if the volume is not mounted.
    pub mountpoint: Option<&'c Path>,
    pub sql: &'c SqlRunner,
    /// The pid of the requesting process, or 0 for an HTTP client.
    pub client: i32,
    pub progress: Progress<'c>,
}

/// A request that runs on an open volume.
pub(crate) trait Operation: Request {
    /// Executes the request, which has passed [`Request::validate`].
    fn run(self, context: Context<'_>) -> Result<Self::Response>;
}

/// An operation in a group's `OPERATIONS` table.
pub(crate) struct Registered {
    pub name: &'static str,
    pub run: fn(&Message, Context<'_>) -> Result<Value>,
    /// See [`Request::is_read_only`]. True for an invalid request, which fails without a change.
    pub is_read_only: fn(&Message) -> bool,
}

/// Returns the table entry for the operation `O`.
pub(crate) const fn register<O: Operation>() -> Registered {
    let is_read_only =
        |message: &Message| message.decode::<O>().ok().is_none_or(|request| request.is_read_only());
    Registered { name: O::NAME, run: serve::<O>, is_read_only }
}

fn serve<O: Operation>(message: &Message, context: Context<'_>) -> Result<Value> {
    message.serve(|request: O| {
        request.run(context).inspect_err(|error| {
            tracing::debug!(operation = O::NAME, %error, source = ?error.source(), "operation failed");
        })
    })
}
