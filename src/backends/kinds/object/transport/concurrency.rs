//! Limits the requests in flight, and lowers the limit when the server refuses some.
//!
//! Hosted servers allow as few as ten connections. As in TCP's congestion control, the limit falls
//! quickly and rises slowly.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{AcquireError, Semaphore, SemaphorePermit};
use tokio::time::Instant;

const MAX_REQUESTS: usize = 32;
const MIN_REQUESTS: usize = 2;
/// The limit rises by one after `ROUNDS_PER_STEP * limit` responses.
const ROUNDS_PER_STEP: usize = 4;
/// For this long after a response, a refused connection does not mean that the server is down.
const RECENT_RESPONSE_WINDOW: Duration = Duration::from_secs(2);

struct State {
    limit: usize,
    in_flight: usize,
    /// The number of permits in use that will be discarded instead of returned, because the limit
    /// has fallen.
    excess: usize,
    /// The number of responses since the limit last changed.
    responses: usize,
    last_response: Option<Instant>,
}

/// An adaptive limit on the concurrent requests to one server.
pub(super) struct Concurrency {
    permits: Semaphore,
    state: Mutex<State>,
}

/// Counts one request as in flight.
pub(super) struct Permit<'c> {
    concurrency: &'c Concurrency,
    permit: Option<SemaphorePermit<'c>>,
}

impl Default for Concurrency {
    fn default() -> Self {
        let state = State {
            limit: MAX_REQUESTS,
            in_flight: 0,
            excess: 0,
            responses: 0,
            last_response: None,
        };
        Self { permits: Semaphore::new(MAX_REQUESTS), state: Mutex::new(state) }
    }
}

impl Concurrency {
    /// Waits until another request may be sent.
    pub async fn acquire(&self) -> Result<Permit<'_>, AcquireError> {
        let permit = self.permits.acquire().await?;
        self.state.lock().in_flight += 1;
        Ok(Permit { concurrency: self, permit: Some(permit) })
    }

    /// Returns whether a refused connection could be due to the server's connection limit, rather
    /// than to an outage. That is so if the server has responded recently, or has responded before
    /// and requests are still in flight. On a slow line, those can take much longer than
    /// [`RECENT_RESPONSE_WINDOW`].
    pub fn may_be_at_limit(&self) -> bool {
        let state = self.state.lock();
        state
            .last_response
            .is_some_and(|at| state.in_flight > 0 || at.elapsed() < RECENT_RESPONSE_WINDOW)
    }

    /// Records a response, and raises the limit after enough of them.
    pub fn record_response(&self) {
        let mut state = self.state.lock();
        state.last_response = Some(Instant::now());
        state.responses += 1;
        if state.limit == MAX_REQUESTS || state.responses < ROUNDS_PER_STEP * state.limit {
            return;
        }

        state.responses = 0;
        state.limit += 1;
        debug_assert!(state.limit <= MAX_REQUESTS, "the limit rose above its maximum");
        // Grant the new permit by keeping one that was to be discarded, if there is one.
        match state.excess {
            0 => self.permits.add_permits(1),
            _ => state.excess -= 1,
        }
    }

    /// Records a refused request, and lowers the limit to the number of other requests in flight.
    /// If there are hardly any, the refusal says nothing about the server's limit and is ignored.
    pub fn record_refusal(&self) {
        let mut state = self.state.lock();
        let other_requests = state.in_flight.saturating_sub(1);
        if other_requests < MIN_REQUESTS || other_requests >= state.limit {
            return;
        }

        // Idle permits are discarded now, and the others when their requests end.
        let surplus = state.limit - other_requests;
        state.excess += surplus - self.permits.forget_permits(surplus);
        state.limit = other_requests;
        state.responses = 0;
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.concurrency.state.lock();
        debug_assert!(state.in_flight > 0, "a request ended that was not in flight");
        state.in_flight -= 1;

        // The permit returns while the lock is held, unless the limit has fallen.
        if let Some(permit) = self.permit.take()
            && state.excess > 0
        {
            state.excess -= 1;
            permit.forget();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn limit_falls_to_what_the_server_accepts_and_recovers() {
        let concurrency = Concurrency::default();
        let mut permits = Vec::new();
        for _ in 0..20 {
            permits.push(concurrency.acquire().await.unwrap());
        }
        while permits.len() > 10 {
            concurrency.record_refusal();
            permits.pop();
        }
        drop(permits);
        assert_eq!(concurrency.permits.available_permits(), 10);

        (0..10_000).for_each(|_| concurrency.record_response());
        assert_eq!(concurrency.permits.available_permits(), MAX_REQUESTS);
    }
}
