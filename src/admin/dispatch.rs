//! Finds and runs the operation that a request names.

use serde_json::Value;

use super::operation::{Context, Registered};
use super::{quota, untyped};
use crate::protocol::failure::Failure;
use crate::protocol::request::Message;

/// The table of each group of operations.
const GROUPS: &[&[Registered]] = &[quota::OPERATIONS];

/// Runs a request with the permissions of the volume's owner.
pub(crate) fn dispatch(message: &Message, context: Context<'_>) -> Result<Value, Failure> {
    let all = [
        GROUPS,
        untyped::status::GROUPS,
        untyped::pins::GROUPS,
        untyped::backends::GROUPS,
        untyped::maintenance::GROUPS,
    ];
    match all
        .into_iter()
        .flatten()
        .copied()
        .flatten()
        .find(|operation| operation.name == message.name())
    {
        Some(operation) => (operation.run)(message, context),
        None => untyped::status::execute(
            crate::protocol::released::adapter::to_command(message)?,
            context,
        ),
    }
}
