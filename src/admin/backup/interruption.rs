//! Detects that a long operation should end early: its client has exited, or the volume is closing.
//!
//! Cancellation is cooperative. An operation calls [`Interruption::check`] between its steps, and
//! returns the error. Otherwise an abandoned command would keep running, and delay an unmount.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cairnfs_base::types::error::{Result, failed};
use cairnfs_volume::Volume;
use parking_lot::Mutex;

/// Minimum interval between two probes of the client and the lock file.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the client of one operation, and the volume's lock file.
pub(crate) struct Interruption {
    /// The volume's lock file, in which the daemon announces its shutdown before it waits for
    /// running commands.
    lock: PathBuf,
    /// A path that exists as long as the client does.
    client: Option<PathBuf>,
    /// Until this time, [`Interruption::cause`] reports no interruption without probing.
    next_probe: Mutex<Instant>,
}

impl Interruption {
    /// Watches the volume and, if given, a symbolic link in `/proc` that disappears with the
    /// client.
    pub fn new(volume: &Volume, client: Option<PathBuf>) -> Self {
        Self { lock: volume.dir.join("lock"), client, next_probe: Mutex::new(Instant::now()) }
    }

    /// Watches the volume and the process with the pid `client`. A pid of 0 means that there is no
    /// process to watch.
    pub fn of_client(volume: &Volume, client: i32) -> Self {
        Self::new(volume, (client > 0).then(|| format!("/proc/{client}/cwd").into()))
    }

    /// Fails if the operation is interrupted. `work` names it in the message, as in "the export".
    pub fn check(&self, work: &str) -> Result<()> {
        let Some(cause) = self.cause()? else { return Ok(()) };
        Err(failed(format!("{work} was interrupted because {cause}; run it again")))
    }

    /// Returns the reason for the interruption, or `None` if the operation may continue. The probes
    /// are rate-limited, so this is cheap enough to call for every block and entry.
    pub fn cause(&self) -> io::Result<Option<&'static str>> {
        let mut next_probe = self.next_probe.lock();
        let now = Instant::now();
        if now < *next_probe {
            return Ok(None);
        }
        if self.client.as_ref().is_some_and(|path| path.read_link().is_err()) {
            return Ok(Some("its client exited"));
        }

        // The daemon announces its shutdown in the second word of the lock file.
        let lock_text = std::fs::read_to_string(&self.lock)?;
        if lock_text.split_whitespace().nth(1) == Some("ending") {
            return Ok(Some("the volume is being unmounted"));
        }

        *next_probe = now + PROBE_INTERVAL;
        Ok(None)
    }

    /// Like [`Interruption::check`], but returns an I/O error that says that nothing was imported.
    pub fn check_import(&self) -> io::Result<()> {
        let Some(cause) = self.cause()? else { return Ok(()) };
        tracing::info!(cause, "an import was interrupted");
        Err(io::Error::other(format!(
            "the import was interrupted because {cause}; nothing was imported, so run it again"
        )))
    }
}
