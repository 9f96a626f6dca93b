//! Reports the state of a foreground mount to systemd (`Type=notify`).

use std::path::Path;

use sd_notify::NotifyState;

use crate::types::printable;

/// The service manager that started this process, if any.
#[derive(Clone, Copy)]
pub(super) enum ServiceManager {
    /// `$NOTIFY_SOCKET` belongs to another program: one that embeds the library, or one that
    /// started a background mount.
    None,
    /// Notifications go to `$NOTIFY_SOCKET` if it is set.
    FromEnvironment,
}

impl ServiceManager {
    pub fn ready(self, mountpoint: &Path) {
        // A line break in the path would start another assignment.
        let status = format!("Mounted at {}", printable(&mountpoint.to_string_lossy()));
        self.notify(&[NotifyState::Ready, NotifyState::Status(&status)]);
    }

    pub fn stopping(self) {
        self.notify(&[NotifyState::Stopping, NotifyState::Status("Saving the remaining changes")]);
    }

    fn notify(self, state: &[NotifyState<'_>]) {
        if matches!(self, Self::FromEnvironment)
            && let Err(error) = sd_notify::notify(state)
        {
            tracing::warn!(%error, "cannot notify the service manager");
        }
    }
}
