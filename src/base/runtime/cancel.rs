//! A cancellation flag for one waiting request.

use std::sync::Arc;

use tokio::sync::watch;

/// Signals to a waiting request that its result is no longer needed.
#[derive(Debug, Clone)]
pub struct Cancel(Arc<watch::Sender<bool>>);

impl Default for Cancel {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(false)))
    }
}

impl Cancel {
    /// Sets the flag and wakes all waiters.
    pub fn cancel(&self) {
        self.0.send_replace(true);
    }

    /// Returns whether the flag is set.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        *self.0.borrow()
    }

    /// Completes once the flag is set.
    pub async fn cancelled(&self) {
        // This fails only if the sender is dropped, and `self` holds the sender.
        drop(self.0.subscribe().wait_for(|set| *set).await);
    }
}
