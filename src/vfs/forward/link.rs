//! The route from a mount to its session on the leader. It hides whether that session is on another
//! node or in this process.

use std::sync::Arc;

use cairnfs_base::runtime::Cancel;

use super::call::{Call, Outcome, Request};
use super::connection::Connection;
use super::session::Session;

/// The route to one session. A mount gets a new link for each session.
pub enum Link {
    /// Another node leads, and is reached over this connection.
    Remote(Arc<Connection>),
    /// This node leads, or there is no leader and its own tree serves the reads.
    Local(Arc<Session>),
}

impl Link {
    /// Sends a call without the number by which a later leader would recognise a repetition.
    pub(super) async fn call(&self, call: Call) -> Outcome {
        self.send(call.into()).await
    }

    /// Sends a request once, and waits for its outcome.
    pub(super) async fn send(&self, request: Request) -> Outcome {
        match self {
            Self::Remote(connection) => connection.call(request).await,
            Self::Local(session) => Box::pin(session.call(request)).await,
        }
    }

    /// Returns the signal that the session has ended. Cancelling it ends the link.
    pub fn ended(&self) -> &Cancel {
        match self {
            Self::Remote(connection) => &connection.ended,
            Self::Local(session) => &session.ended,
        }
    }

    /// Returns whether the session has ended with all of its changes durable.
    pub(super) fn is_drained(&self) -> bool {
        match self {
            Self::Remote(connection) => connection.is_drained(),
            Self::Local(session) => session.is_drained(),
        }
    }

    /// Returns whether the link leads to a leader, and so accepts changes.
    pub fn is_writable(&self) -> bool {
        match self {
            Self::Remote(_) => true,
            Self::Local(session) => session.is_writable,
        }
    }
}
