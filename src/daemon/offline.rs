//! Runs commands on a volume that this process has opened itself, without a daemon.

use std::sync::Arc;

use serde_json::Value;

use super::state::Commands;
use super::stop_signal::Ending;
use crate::protocol::failure::Failure;
use crate::protocol::handler::{Handler, Progress};
use crate::protocol::released::command::Command;
use crate::volume::handle::Volume;

/// Commands on a volume that this process has opened itself.
pub struct Offline {
    commands: Arc<Commands>,
}

/// Carries out commands on a volume that nobody has mounted.
#[must_use]
pub fn offline(volume: Volume) -> Offline {
    Offline { commands: Commands::new(&Arc::new(volume), None, Ending::default()) }
}

impl Offline {
    /// Closes the volume.
    ///
    /// # Errors
    /// Of the last commit or checkpoint.
    pub fn close(self) -> Result<(), Failure> {
        let volume = self.commands.volume.lock().take();
        match volume.and_then(Arc::into_inner) {
            Some(volume) => volume.close(),
            None => Ok(()),
        }
    }
}

impl Handler for Offline {
    fn handle(
        &self,
        command: Command,
        client: i32,
        progress: Progress<'_>,
    ) -> Result<Value, Failure> {
        self.commands.handle(command, client, progress)
    }

    fn extension(&self, request: Value) -> Result<Value, Failure> {
        self.commands.extension(request)
    }

    fn stream(
        &self,
        command: &Command,
        item: &mut dyn FnMut(Option<Value>) -> bool,
    ) -> Option<Result<Value, Failure>> {
        self.commands.stream(command, item)
    }
}
