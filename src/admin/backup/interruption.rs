//! Detects that the client of a long operation has exited or that the volume is closing.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::error::{Result, failed};
use crate::volume::Volume;

/// Minimum interval between probes.
const INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct Interruption {
    /// The volume's lock file, in which the daemon announces its shutdown before it waits for
    /// running commands.
    lock: PathBuf,
    /// A path that exists as long as the client does.
    client: Option<PathBuf>,
    next_probe: Mutex<Instant>,
}

impl Interruption {
    pub fn new(volume: &Volume, client: Option<PathBuf>) -> Self {
        Self { lock: volume.dir.join("lock"), client, next_probe: Mutex::new(Instant::now()) }
    }

    /// Watches the process `client`, unless that is 0.
    pub fn of_client(volume: &Volume, client: i32) -> Self {
        Self::new(volume, (client > 0).then(|| format!("/proc/{client}/cwd").into()))
    }

    /// Fails once `work` should stop.
    pub fn stop(&self, work: &str) -> Result<()> {
        let Some(cause) = self.cause().map_err(failed)? else { return Ok(()) };
        Err(failed(format!("{work} was interrupted because {cause}; run it again")))
    }

    /// Returns why the work should stop, if so. Cheap enough to call for every block and entry.
    pub fn cause(&self) -> io::Result<Option<&'static str>> {
        let mut next_probe = self.next_probe.lock();
        let now = Instant::now();
        if now < *next_probe {
            return Ok(None);
        }
        if self.client.as_ref().is_some_and(|path| path.read_link().is_err()) {
            return Ok(Some("its client exited"));
        }
        if std::fs::read_to_string(&self.lock)?.split_whitespace().nth(1) == Some("ending") {
            return Ok(Some("the volume is being unmounted"));
        }

        *next_probe = now + INTERVAL;
        Ok(None)
    }

    /// Fails once an import should stop.
    pub fn check(&self) -> io::Result<()> {
        let Some(cause) = self.cause()? else { return Ok(()) };
        tracing::info!(cause, "an import was interrupted");
        Err(io::Error::other(format!(
            "the import was interrupted because {cause}; nothing was imported, so run it again"
        )))
    }
}
