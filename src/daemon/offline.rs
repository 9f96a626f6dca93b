//! Runs commands on a volume that this process has opened itself, without a daemon.

use std::sync::Arc;

use cairnfs_base::types::error::{Failure, Result};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Handler, Progress};
use cairnfs_volume::protocol::request::Message;
use serde_json::Value;

use super::state::DaemonState;
use super::stop_signal::StopSignal;

/// A command handler for a volume that this process has opened itself.
pub struct Offline {
    daemon_state: Arc<DaemonState>,
}

/// Returns a handler that executes commands on an unmounted volume.
#[must_use]
pub fn offline(volume: Volume) -> Offline {
    Offline { daemon_state: DaemonState::new(&Arc::new(volume), None, StopSignal::default()) }
}

impl Offline {
    /// Closes the volume.
    ///
    /// # Errors
    /// Fails if the final commit or checkpoint fails.
    pub fn close(self) -> Result<(), Failure> {
        let volume = self.daemon_state.volume.lock().take();
        match volume.and_then(Arc::into_inner) {
            Some(volume) => volume.close(),
            None => Ok(()),
        }
    }
}

impl Handler for Offline {
    fn call(&self, message: &Message, client: i32, progress: Progress<'_>) -> Result<Value> {
        self.daemon_state.call(message, client, progress)
    }

    fn call_stream(
        &self,
        message: &Message,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value>> {
        self.daemon_state.call_stream(message, item)
    }
}
