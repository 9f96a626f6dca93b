//! The session that a mount's calls go to.

use std::sync::Arc;

use super::call::{Call, Outcome, Request};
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
        self.send(call.into()).await
    }

    pub(super) async fn send(&self, request: Request) -> Outcome {
        match self {
            Self::Remote(connection) => connection.call(request).await,
            Self::Local(session) => Box::pin(session.call(request)).await,
        }
    }

    /// Returns whether its leader can take over from an earlier session, and lets a successor do
    /// so.
    pub(super) fn resumes(&self) -> bool {
        match self {
            Self::Remote(connection) => connection.resumes,
            Self::Local(session) => session.is_writable,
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
        match self {
            Self::Remote(_) => true,
            Self::Local(session) => session.is_writable,
        }
    }
}
