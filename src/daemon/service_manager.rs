//! Reports the state of a foreground mount to systemd (`Type=notify`), and feeds its watchdog.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_admin::status::report::status_json;
use cairnfs_base::runtime::{Shutdown, Worker};
use cairnfs_base::types::printable;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::protocol::request::decode;
use sd_notify::NotifyState;

use super::state::DaemonState;

/// The interval between updates of the line that `systemctl status` shows.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// The number of keep-alive notifications that are sent per watchdog timeout.
const PINGS_PER_TIMEOUT: u32 = 4;

/// Returns the volume's state and its one-line summary.
fn describe(volume: &Volume) -> String {
    match decode::<VolumeStatus>(status_json(volume)) {
        Ok(status) => format!("{}: {}", status.state.as_str(), status.summary),
        Err(error) => format!("state unknown: {error}"),
    }
}

/// Sends a notification to `$NOTIFY_SOCKET`. `sd_notify` knows no abstract sockets (`@name`).
fn send(state: &[NotifyState<'_>]) -> std::io::Result<()> {
    let socket = std::env::var_os("NOTIFY_SOCKET").unwrap_or_default();
    let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") else {
        return sd_notify::notify(state);
    };
    let lines: Vec<String> = state.iter().map(ToString::to_string).collect();
    let address = SocketAddr::from_abstract_name(name)?;
    UnixDatagram::unbound()?.send_to_addr(lines.join("\n").as_bytes(), &address).map(drop)
}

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
    /// Reports that the files are accessible, and from then on each change of the volume's state.
    pub fn ready(self, state: &Arc<DaemonState>, mountpoint: &Path) {
        if matches!(self, Self::None) || std::env::var_os("NOTIFY_SOCKET").is_none() {
            return;
        }
        // The protocol has one assignment per line, so a line break in the path must be escaped.
        let mounted = format!("Mounted at {}", printable(&mountpoint.to_string_lossy()));
        self.notify(&[NotifyState::Ready, NotifyState::Status(&mounted)]);
        self.start_watchdog(state);
        self.start_status_updates(state, mounted);
    }

    /// Starts the thread that reports each change of the volume's state, after the text `mounted`.
    fn start_status_updates(self, state: &DaemonState, mounted: String) {
        let volume = state.volume_ref();
        let stop = state.stop_signal.triggered.clone();
        let started = Worker::new("cairn-notify").run(move || {
            let mut reported = String::new();
            loop {
                let current = volume.upgrade().map(|volume| describe(&volume));
                if let Some(text) = current
                    && text != reported
                    && !stop.is_triggered()
                {
                    let status = format!("{mounted}; {}", printable(&text));
                    self.notify(&[NotifyState::Status(&status)]);
                    reported = text;
                }

                if stop.wait(STATUS_INTERVAL) {
                    return;
                }
            }
        });

        if let Err(error) = started {
            tracing::warn!(%error, "cannot report the volume's state to the service manager");
        }
    }

    /// Reports that the daemon is alive for as long as its mount responds. The check uses no
    /// backend, so a slow backend cannot get the daemon killed.
    fn start_watchdog(self, state: &Arc<DaemonState>) {
        let Some(limit) = sd_notify::watchdog_enabled() else { return };
        let state = Arc::clone(state);
        let feed = move || {
            loop {
                // Skip the check during a shutdown, for which systemd has a separate timeout.
                let is_stopping = state.stop_signal.triggered.is_triggered();
                let health = if is_stopping { Ok(()) } else { state.check_mount() };
                match health {
                    Ok(()) => self.notify(&[NotifyState::Watchdog]),
                    Err(error) => tracing::error!("{}", error.problem()),
                }
                // This signal is never triggered, so the thread runs until the process exits.
                if Shutdown::default().wait(limit / PINGS_PER_TIMEOUT) {
                    return;
                }
            }
        };

        if let Err(error) = Worker::new("cairn-watchdog").run(feed) {
            tracing::error!(%error, "cannot report to the service manager's watchdog");
        }
    }

    /// Reports that the daemon has begun to shut down.
    pub fn stopping(self) {
        self.notify(&[NotifyState::Stopping, NotifyState::Status("Saving the remaining changes")]);
    }

    fn notify(self, state: &[NotifyState<'_>]) {
        if matches!(self, Self::FromEnvironment)
            && let Err(error) = send(state)
        {
            tracing::warn!(%error, "cannot notify the service manager");
        }
    }
}
