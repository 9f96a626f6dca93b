//! Converts between the released [`Command`] and a [`Message`]. Both have the same JSON form.

use super::command::Command;
use crate::protocol::request::{IntoMessage, Message, encode};
use crate::types::error::{Error, ErrorCode, Result, usage};

impl IntoMessage for Command {
    fn into_message(self) -> Result<Message> {
        Message::from_wire(encode(&self)?)
    }
}

/// Returns the command for a handler that implements only the released methods.
pub(crate) fn to_command(message: &Message) -> Result<Command> {
    if message.user().is_some() {
        let text = "this handler does not support tokens that are bound to a user";
        return Err(Error::new(ErrorCode::Denied, text));
    }
    serde_json::from_value(message.to_wire())
        .map_err(|error| usage(format!("cannot decode the request: {error}")))
}
