//! The session that a mount's calls go to.

use std::sync::Arc;

use super::call::{Call, Outcome};
use super::connection::Connection;
use super::session::Session;
use crate::runtime::Cancel;

pub(crate) enum Link {
    Remote(Arc<Connection>),
    /// This node leads, or there is no leader and its own tree serves the reads.
    Local(Arc<Session>),
}

impl Link {
    pub(super) async fn call(&self, call: Call) -> Outcome {
        match self {
            Self::Remote(connection) => connection.call(call).await,
            Self::Local(session) => Box::pin(session.call(call)).await,
        }
    }

    pub fn ended(&self) -> &Cancel {
        match self {
            Self::Remote(connection) => &connection.ended,
            Self::Local(session) => &session.ended,
        }
    }

    /// Returns whether it has ended with all of its changes durable.
    pub(super) fn is_drained(&self) -> bool {
        match self {
            Self::Remote(connection) => connection.is_drained(),
            Self::Local(session) => session.is_drained(),
        }
    }

    pub fn is_writable(&self) -> bool {
        !matches!(self, Self::Local(session) if !session.is_writable)
    }
}
