//! Resends a request that the HTTP client has lost before writing it.
//!
//! hyper passes a request to its connection through a channel. If the server closes a pooled
//! connection at that moment, the request can stay in the closed channel, and neither a response
//! nor an error ever arrives.
//!
//! The request's body is therefore wrapped to signal when a connection takes it. If that signal
//! does not come in time, the request is sent once more.

use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use reqwest::{Body, Client, Request, Response};
use tokio::sync::oneshot;

use super::client::CONNECT_TIMEOUT;

/// A request that no connection has taken within this time is lost. It is long enough for
/// connecting to succeed or fail.
const START_TIMEOUT: Duration = CONNECT_TIMEOUT.saturating_mul(2);

/// Like [`Client::execute`]. A request with a streaming body cannot be resent.
pub(crate) async fn execute(client: &Client, request: Request) -> reqwest::Result<Response> {
    resend_if_lost(request, |request| client.execute(request)).await
}

/// Sends a copy of `request` first. If no connection takes that within [`START_TIMEOUT`], abandons
/// it and sends the original. Nothing of a lost request was written, so resending it is safe.
async fn resend_if_lost<F: Future>(request: Request, send: impl Fn(Request) -> F) -> F::Output {
    if let Some(mut copy) = request.try_clone() {
        let (start_signal, started) = oneshot::channel();
        let inner = copy.body_mut().take().unwrap_or_default();
        *copy.body_mut() =
            Some(Body::wrap(WatchedBody { inner, start_signal: Some(start_signal) }));

        let mut response = pin!(send(copy));
        tokio::select! {
            biased;
            response = &mut response => return response,
            started = tokio::time::timeout(START_TIMEOUT, started) => {
                // Nothing is ever sent on the channel: its closing is the signal.
                if started.is_ok() {
                    return response.await;
                }
            }
        }
        tracing::debug!("the HTTP client has not started a request; resending it");
    }

    send(request).await
}

/// A body that shows when a connection takes its request: it is then read or, if empty, dropped.
struct WatchedBody {
    inner: Body,
    /// Dropped at the first read, which wakes the receiver.
    start_signal: Option<oneshot::Sender<()>>,
}

impl http_body::Body for WatchedBody {
    type Data = Bytes;
    type Error = reqwest::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<reqwest::Result<Frame<Bytes>>>> {
        drop(self.start_signal.take());
        Pin::new(&mut self.inner).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::{pending, poll_fn};

    use http_body::Body as _;
    use reqwest::Method;

    use super::*;

    /// Sends `text` to a slow server, which echoes it. Also returns the number of attempts.
    async fn echo(text: &'static str, loses_first: bool) -> (Bytes, u32) {
        let mut request = Request::new(Method::PUT, "http://localhost/".parse().unwrap());
        *request.body_mut() = Some(text.into());
        let attempts = Cell::new(0);
        let send = |mut request: Request| {
            let is_lost = attempts.replace(attempts.get() + 1) == 0 && loses_first;
            async move {
                let mut body = request.body_mut().take().unwrap();
                if is_lost {
                    pending::<()>().await;
                }
                assert_eq!(body.size_hint().exact(), Some(text.len() as u64));

                let mut received = Bytes::new();
                if body.is_end_stream() {
                    drop(body);
                } else {
                    let frame = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await;
                    received = frame.unwrap().unwrap().into_data().unwrap();
                }
                tokio::time::sleep(10 * START_TIMEOUT).await;
                received
            }
        };
        let response = tokio::time::timeout(100 * START_TIMEOUT, resend_if_lost(request, send));
        (response.await.unwrap(), attempts.get())
    }

    #[tokio::test(start_paused = true)]
    async fn lost_request_is_resent_but_a_slow_one_is_not() {
        for text in ["", "data"] {
            assert_eq!(echo(text, true).await, (text.into(), 2));
            assert_eq!(echo(text, false).await, (text.into(), 1));
        }
    }
}
