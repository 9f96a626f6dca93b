//! Converts a [`Command`] to a [`Message`]. Both have the same JSON form.

use super::command::Command;
use crate::protocol::request::{IntoMessage, Message, encode};
use crate::types::error::Result;

impl IntoMessage for Command {
    fn into_message(self) -> Result<Message> {
        Message::from_wire(encode(&self)?)
    }
}
