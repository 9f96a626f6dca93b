//! Notifies all event stream clients of new events through a single daemon subscription.
//!
//! A subscription occupies a blocking thread, so the clients share one. That thread publishes only
//! the number of the newest event. It wakes the clients, and each then reads the events that match
//! its own filters. The thread starts with the first client and ends after the last has left.

use std::sync::Arc;

use cairnfs_metadata::EventQuery;
use cairnfs_volume::protocol::handler::Handler;
use cairnfs_volume::protocol::operations::status::events::{Event, ListEvents};
use cairnfs_volume::protocol::request::{Message, decode};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Publishes the number of the newest event while there are subscribers.
pub(crate) struct EventWatch {
    /// Holds the number of the newest event. Its receivers are the subscribers.
    newest: watch::Sender<u64>,
    /// Whether the forwarding thread is running.
    running: Mutex<bool>,
}

impl Default for EventWatch {
    fn default() -> Self {
        Self { newest: watch::Sender::new(0), running: Mutex::new(false) }
    }
}

impl EventWatch {
    /// Returns a receiver that is notified of each new event. Starts the thread if necessary.
    pub fn follow(self: &Arc<Self>, handler: &Arc<dyn Handler>) -> watch::Receiver<u64> {
        let receiver = self.newest.subscribe();
        let mut running = self.running.lock();
        if !*running {
            *running = true;
            let event_watch = Arc::clone(self);
            let handler = Arc::clone(handler);
            tokio::task::spawn_blocking(move || event_watch.forward_events(handler.as_ref()));
        }
        receiver
    }

    /// Returns whether any subscriber remains. `running` is cleared under the lock, so a later
    /// subscriber starts a new thread.
    fn should_keep_running(&self) -> bool {
        let mut running = self.running.lock();
        *running = self.newest.receiver_count() > 0;
        *running
    }

    /// Subscribes to the daemon's events and publishes their numbers. Blocks until the last
    /// subscriber has left or the daemon ends the stream.
    fn forward_events(&self, handler: &dyn Handler) {
        let query = EventQuery { limit: 1, ..EventQuery::default() };
        let mut has_subscribers = true;
        // The handler passes `None` while there is no new event, and stops when this returns false.
        let mut forward = |item: Option<_>| {
            match item.map(decode::<Event>) {
                Some(Ok(event)) => {
                    self.newest.send_replace(event.number);
                }
                Some(Err(failure)) => tracing::debug!(%failure, "ignoring an undecodable event"),
                None => {}
            }
            has_subscribers = self.should_keep_running();
            has_subscribers
        };

        let outcome = Message::new(&ListEvents { query, follow: true })
            .and_then(|message| handler.call_stream(&message, &mut forward).transpose());
        if !has_subscribers {
            // `running` is already cleared, and may by now describe a newer thread.
            return;
        }

        if let Err(failure) = outcome {
            tracing::debug!(%failure, "event subscription failed; falling back to polling");
        }
        *self.running.lock() = false;

        // Wake the subscribers so that they poll and discover that the volume is closed.
        self.newest.send_modify(|_| ());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use cairnfs_base::types::error::Error;
    use cairnfs_volume::protocol::handler::ProgressReport;
    use serde_json::Value;

    use super::*;

    fn event(number: u64) -> Value {
        serde_json::json!({
            "number": number, "time": "", "kind": "mount", "severity": "info", "subject": "",
            "backend": null, "count": 1, "detail": "",
        })
    }

    /// A handler that emits events continuously and counts its subscriptions.
    #[derive(Default)]
    struct EndlessEvents(AtomicUsize);

    impl Handler for EndlessEvents {
        fn call(
            &self,
            _: &Message,
            _: i32,
            _: &mut dyn FnMut(ProgressReport),
        ) -> Result<Value, Error> {
            Ok(Value::Null)
        }

        fn call_stream(
            &self,
            _: &Message,
            item: &mut dyn FnMut(Option<Value>) -> bool,
        ) -> Option<Result<Value, Error>> {
            self.0.fetch_add(1, Ordering::SeqCst);
            let mut number = 0;
            while item(Some(event(number))) {
                number += 1;
            }
            Some(Ok(Value::Null))
        }
    }

    #[tokio::test]
    async fn subscribers_share_one_stream_until_the_last_leaves() {
        let source = Arc::new(EndlessEvents::default());
        let handler = Arc::clone(&source) as Arc<dyn Handler>;
        let event_watch = Arc::new(EventWatch::default());
        for round in 1..=2 {
            let mut receivers: Vec<_> = (0..50).map(|_| event_watch.follow(&handler)).collect();
            for receiver in &mut receivers {
                receiver.changed().await.unwrap();
            }
            assert_eq!(source.0.load(Ordering::SeqCst), round);
            drop(receivers);
            while *event_watch.running.lock() {
                tokio::task::yield_now().await;
            }
        }
    }
}
