//! Drains unread request bodies, like nginx's `lingering_close`.
//!
//! A client that is rejected while it is still sending would see a connection reset instead of the
//! response. To avoid that, the rest of a dropped body is read and discarded for a limited time.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::header::EXPECT;
use futures_util::StreamExt as _;
use http_body::{Body as _, Frame, SizeHint};

/// Limits on the bytes and time spent draining one body.
const MAX_DRAIN_BYTES: usize = 32 << 20;
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A body whose unread remainder is drained on drop.
struct DrainOnDrop {
    /// `None` once the body has ended or failed.
    body: Option<Body>,
    /// The client is waiting for `100 Continue`, which the first read would send.
    expects_continue: bool,
}

/// Wraps the request's body so that the client can receive an early error response.
pub(crate) fn drain_on_drop(request: Request) -> Request {
    if request.body().is_end_stream() {
        return request;
    }
    let expects_continue = request.headers().contains_key(EXPECT);
    request.map(|body| Body::new(DrainOnDrop { body: Some(body), expects_continue }))
}

impl http_body::Body for DrainOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        self.expects_continue = false;
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let next = ready!(Pin::new(body).poll_frame(context));
        if !matches!(next, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(next)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Body::size_hint)
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        let Some(body) = self.body.take() else { return };
        if self.expects_continue || body.is_end_stream() {
            return;
        }
        // Without a runtime, the connection is already closed.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };

        runtime.spawn(async move {
            let mut chunks = body.into_data_stream();
            let mut discarded_bytes = 0;
            let discard = async {
                while let Some(Ok(chunk)) = chunks.next().await
                    && discarded_bytes < MAX_DRAIN_BYTES
                {
                    discarded_bytes += chunk.len();
                }
            };

            // A client that keeps sending past the limits has its connection closed.
            tokio::time::timeout(DRAIN_TIMEOUT, discard).await.unwrap_or_default();
        });
    }
}
