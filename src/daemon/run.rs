use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::collect::Collector;
use super::handler::Commands;
use super::hooks::Hooks;
use super::moves::Mover;
use super::startup::StartOptions;
use super::volume::{Volume, VolumeMode, failed};
use super::watch::Watch;
use super::{evict, gc, http};
use crate::api::{self, Failure};
use crate::fuse::{self, MountOptions};
use crate::metadata::EventKind;
use crate::runtime::{Shutdown, failpoint, raise_descriptor_limit};

/// How long a daemon that was told to stop waits for its queue; the rest goes
/// on at the next mount.
const STOP_DRAIN: Duration = Duration::from_secs(5);
/// How long a mount that was told to end waits for programs that have files
/// open there; then their files end with ENOTCONN. Well below the 90 s that
/// systemd gives a service.
const STOP_BUSY: Duration = Duration::from_secs(30);

/// Since when a daemon has been told to end.
#[derive(Clone, Default)]
pub(super) struct Ending {
    since: Arc<Mutex<Option<Instant>>>,
    told: Shutdown,
}

impl Ending {
    pub fn begin(&self) {
        self.since.lock().get_or_insert_with(Instant::now);
        self.told.trigger();
    }

    fn is_over(&self) -> bool {
        self.since.lock().is_some_and(|since| since.elapsed() >= STOP_BUSY)
    }

    fn wait(&self) {
        while !self.told.wait(Duration::from_mins(1)) {}
    }
}

/// What a mount needs.
#[derive(Debug, Clone)]
pub struct MountRequest {
    /// The volume's folder.
    pub volume: PathBuf,
    /// Where.
    pub mountpoint: PathBuf,
    /// How the volume is opened.
    pub mode: VolumeMode,
    /// How the kernel mounts.
    pub options: MountOptions,
    /// Told when the mount answers: a path that is written to.
    pub ready: Option<PathBuf>,
    /// Where the API and the dashboard listen, whatever the settings say.
    pub http: Option<SocketAddr>,
}

/// A volume with all that works on it while it is served.
struct Daemon {
    volume: Arc<Volume>,
    commands: Arc<Commands>,
    http: Option<JoinHandle<()>>,
    ending: Ending,
    /// Where it is served, as events name it.
    at: String,
}

impl Daemon {
    /// Opens it and answers over HTTP. What is wrong with that is said before there is a mount.
    fn open(
        dir: &Path,
        mode: &VolumeMode,
        start: &StartOptions,
        http: Option<SocketAddr>,
    ) -> Result<Self, Failure> {
        raise_descriptor_limit();
        let volume = Arc::new(Volume::start(dir, mode, start)?);
        let safety = super::safety::Assessor::new(&volume).assess();
        for warning in &safety.warnings {
            (start.notify)(&format!("warning: {warning}"));
        }
        for conflict in &safety.conflicts {
            (start.notify)(&format!(
                "CONFLICT {}: another copy of this volume has diverged (last written {}); both \
                 sides are kept, see `cairn conflict show`",
                conflict.id, conflict.written
            ));
        }
        let ending = Ending::default();
        let commands = Commands::new(&volume, mode.mountpoint.clone(), ending.clone());
        let http = http::start(&commands, &volume, http).inspect_err(|_| volume.say_ending())?;
        let at = mode.mountpoint.as_ref().map(|at| at.display().to_string());
        let at = at.or_else(|| commands.url.lock().clone()).unwrap_or_default();
        Ok(Self { volume, commands, http, ending, at })
    }

    /// Answers other processes, and begins what goes on by itself.
    fn start(&self, read_only: bool) -> Result<(), Failure> {
        let volume = &self.volume;
        let handler = Arc::clone(&self.commands) as Arc<dyn api::Handler>;
        api::serve(&volume.dir, handler).map_err(failed)?;
        volume.events.emit(EventKind::Mount, &self.at, &volume.policy.read().to_string());
        Watch::start(volume).map_err(failed)?;
        Hooks::start(volume).map_err(failed)?;
        // Also where nothing is written: what is read is kept.
        evict::Keeper::new(volume).start().map_err(failed)?;
        if !read_only {
            Collector::new(volume, volume.shutdown.clone()).start().map_err(failed)?;
            Mover::new(volume).start().map_err(failed)?;
            gc::start(volume).map_err(failed)?;
        }
        Ok(())
    }

    /// Gives copies a moment, and closes the volume.
    fn end(self) -> Result<(), Failure> {
        let Self { volume, commands, http, at, .. } = self;
        failpoint::reach("daemon.end.unmounted");
        volume.say_ending();
        // Who comes now finds no daemon to ask, and waits for the lock.
        std::fs::remove_file(volume.dir.join("control.sock")).map_err(failed)?;
        // No command begins after this; one that runs is waited for.
        drop(commands.volume.lock().take());
        let volume = wait_for_last(volume);
        let drained = volume.drain(Some(STOP_DRAIN), &mut |_| {});
        failpoint::reach("daemon.end.drained");
        if let Ok(false) = drained {
            let pending = volume.replicator.progress().pending;
            tracing::warn!(pending, "contents wait for copies; the next mount goes on with them");
        }
        volume.events.emit(EventKind::Unmount, &at, "");
        let closed = volume.close();
        failpoint::reach("daemon.end.closed");
        // What was being answered is answered to its end, within the server's own deadline.
        if http.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the thread of the API has panicked");
        }
        drained?;
        closed
    }
}

/// Mounts a volume and serves it until it is unmounted.
///
/// # Errors
/// Of opening, mounting and closing.
pub fn run_mount(request: &MountRequest) -> Result<(), Failure> {
    run_mount_with(request, &StartOptions::of(&request.mode))
}

/// Like [`run_mount`], with a choice of how to treat other owners.
pub(crate) fn run_mount_with(request: &MountRequest, start: &StartOptions) -> Result<(), Failure> {
    let mountpoint = Some(request.mountpoint.clone());
    let mode = VolumeMode { mountpoint, is_served: true, ..request.mode.clone() };
    let daemon = Daemon::open(&request.volume, &mode, start, request.http)?;
    let volume = &daemon.volume;
    let mut options = request.options.clone();
    options.source = request.volume.display().to_string();
    options.read_only = mode.read_only;
    if options.threads == 0 {
        options.threads = volume.config.mount.threads as usize;
    }
    options.poll = Duration::from_micros(volume.config.mount.poll_us.into());
    let session = fuse::mount(&volume.vfs, &request.mountpoint, &options).map_err(|error| {
        // Who answers over HTTP ends with it.
        drop(daemon.commands.volume.lock().take());
        failed(error)
    })?;
    tracing::info!(volume = %volume.identity.id, mountpoint = %daemon.at, "mounted");
    let (ending, mountpoint) = (daemon.ending.clone(), request.mountpoint.clone());
    on_signals(volume, move || {
        ending.begin();
        // Busy mounts are detached: open files end with their programs.
        let unmounted =
            fuse::unmount(&mountpoint, false).or_else(|_| fuse::unmount(&mountpoint, true));
        if let Err(error) = unmounted {
            tracing::error!(%error, "cannot unmount");
        }
    });
    daemon.start(mode.read_only)?;
    if let Some(ready) = &request.ready {
        // The parent has closed its end when it was killed: the mount stays.
        if let Err(error) = tell(ready, "ok\n") {
            tracing::warn!(%error, "nobody waits for this mount");
        }
    }
    if wait_for_end(session, &daemon.ending)? {
        tracing::info!("unmounted; committing what is left");
    } else {
        tracing::warn!(
            waited_s = STOP_BUSY.as_secs(),
            "programs still have files open; what they wrote so far is committed, and they are cut off"
        );
    }
    daemon.end()
}

/// Serves a volume over HTTP without a mount until it is told to end. `ready` gets the address.
///
/// # Errors
/// Of opening, listening and closing.
pub fn run_serve(
    volume: &Path,
    listen: SocketAddr,
    ready: impl FnOnce(&str),
) -> Result<(), Failure> {
    let mode = VolumeMode { is_served: true, ..VolumeMode::default() };
    let daemon = Daemon::open(volume, &mode, &StartOptions::of(&mode), Some(listen))?;
    let ending = daemon.ending.clone();
    on_signals(&daemon.volume, move || ending.begin());
    daemon.start(mode.read_only)?;
    ready(&daemon.at);
    daemon.ending.wait();
    daemon.end()
}

/// Waits until the mount is gone: true; or false when it was told to end and
/// programs keep it busy for too long.
fn wait_for_end(session: fuse::Session, ending: &Ending) -> Result<bool, Failure> {
    let (sender, gone) = std::sync::mpsc::channel::<()>();
    // Its end is told by the sender's.
    let wait = move || {
        session.wait();
        drop(sender);
    };
    std::thread::Builder::new().name("cairn-session".into()).spawn(wait).map_err(failed)?;
    loop {
        if gone.recv_timeout(Duration::from_millis(500)) == Err(RecvTimeoutError::Disconnected) {
            return Ok(true);
        }
        if ending.is_over() {
            return Ok(false);
        }
    }
}

/// Commands hold the volume while they run. One that waits for backends (`sync`)
/// is cut off after a while.
fn wait_for_last(mut volume: Arc<Volume>) -> Volume {
    let pause = Shutdown::default();
    let start = Instant::now();
    loop {
        match Arc::try_unwrap(volume) {
            Ok(volume) => return volume,
            Err(shared) => volume = shared,
        }
        if start.elapsed() >= STOP_DRAIN {
            volume.replicator.stop();
        }
        if pause.wait(Duration::from_millis(50)) {
            tracing::trace!("still waiting");
        }
    }
}

/// Writes to the pipe of the process that waits for us.
pub(crate) fn tell(ready: &Path, text: &str) -> std::io::Result<()> {
    std::fs::File::options().write(true).open(ready)?.write_all(text.as_bytes())
}

/// Has `stop` run when the process is told to end.
fn on_signals(volume: &Volume, stop: impl FnOnce() + Send + 'static) {
    volume.bridge.spawn(async move {
        use tokio::signal::unix::{SignalKind, signal};
        let (Ok(mut terminate), Ok(mut interrupt)) =
            (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
        else {
            tracing::error!("signals cannot be watched; use `cairn umount`");
            return;
        };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("told to stop");
        if let Err(error) = tokio::task::spawn_blocking(stop).await {
            tracing::error!(%error, "cannot stop");
        }
    });
}
