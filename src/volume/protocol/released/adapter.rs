//! Converts a [`Command`] to a [`Message`]. Both have the same JSON form.

use cairnfs_base::types::error::Result;

use super::command::Command;
use crate::protocol::request::{IntoMessage, Message, encode};

impl IntoMessage for Command {
    fn into_message(self) -> Result<Message> {
        Message::from_wire(encode(&self)?)
    }
}
