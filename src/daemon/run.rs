//! The life cycle of a daemon: open the volume, mount or serve it, wait for the stop signal, close.
//!
//! The steps that can fail on a bad configuration come first, so that their errors reach the user
//! before anything is mounted. A start that fails later closes the volume again, which spares its
//! next owner a wait. At the end, the daemon refuses new commands, waits for the running ones,
//! drains the replication queue for a short time, and closes the volume.
//!
//! A mount either writes to its volume or *follows* the machine that does. In a cluster, elections
//! decide which, and each change of role replaces the open [`Volume`].

use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Shutdown, Worker, failpoint, own_mount, raise_descriptor_limit};
use cairnfs_base::types::error::{Error, Failure, Result, failed, usage};
use cairnfs_base::types::named_path;
use cairnfs_metadata::EventKind;
use cairnfs_vfs::ActiveVfs;
use cairnfs_vfs::fuse::{self, MountOptions};
use cairnfs_volume::config::{RESTRICTIONS, Settings};
use cairnfs_volume::folder_check::check_folder;
use cairnfs_volume::follow::cluster::RememberedCluster;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::hidden::HiddenFiles;
use cairnfs_volume::mountpoint::present_path;
use cairnfs_volume::protocol::handler::Handler;
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use cairnfs_volume::protocol::socket;
use cairnfs_volume::safety::Assessor;
use cairnfs_volume::startup::{Intent, NodeOptions, StartOptions};
use cairnfs_volume::{Volume, VolumeMode};

use super::cluster::join::reach_stores;
use super::cluster::node::ClusterOptions;
use super::cluster::service::ClusterService;
use super::service_manager::ServiceManager;
use super::sessions::{Sessions, start_workers};
use super::state::DaemonState;
use super::stop_signal::{BUSY_MOUNT_TIMEOUT, StopSignal};
use super::{desktop, http, tail};

/// The time that a stopping daemon waits for the replication queue to drain. The next mount resumes
/// the remaining work.
const STOP_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The interval at which a stopping daemon checks whether commands still use the volume.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The parameters of a mount.
#[derive(Debug, Clone)]
pub struct MountRequest {
    /// Path of the volume folder.
    pub volume: PathBuf,
    /// Directory to mount the volume on.
    pub mountpoint: PathBuf,
    /// Options for opening the volume.
    pub mode: VolumeMode,
    /// FUSE mount options.
    pub options: MountOptions,
    /// A pipe that receives `ok` once the mount is ready.
    pub ready: Option<PathBuf>,
    /// Listen address of the API and the dashboard. Overrides the configured address.
    pub http: Option<SocketAddr>,
}

/// The way in which a mount shares its volume with other machines.
#[derive(Debug, Clone, Default)]
pub(crate) enum Sharing {
    #[default]
    None,
    /// Another machine writes, and this mount follows it. The value overrides the interval at which
    /// the backends are read.
    Follow(Option<Duration>),
    /// The mount is a node of a cluster, which elects the writer.
    Cluster(Box<ClusterOptions>),
}

/// Whether the daemon runs in the `cairn` program, or in another program that uses the library.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Host {
    Program,
    /// The embedding program decides itself what to report to its users and its service manager.
    Library,
}

/// An open volume and the services that run on it.
struct Daemon {
    state: Arc<DaemonState>,
    cluster: Option<ClusterService>,
    /// The thread of the HTTP server, if one runs.
    http: Option<JoinHandle<()>>,
    stop_signal: StopSignal,
    /// The mount point or URL, used as the subject of mount and unmount events.
    address: String,
}

impl Daemon {
    /// Opens the volume and starts the HTTP server, so that their errors are reported before
    /// mounting.
    fn open(
        dir: &Path,
        mode: &VolumeMode,
        start: &StartOptions,
        http: Option<SocketAddr>,
    ) -> Result<Self> {
        raise_descriptor_limit();
        if Identity::exists(dir) {
            check_folder(dir)?;
        }

        let volume = Arc::new(Volume::start(dir, mode, start)?);
        report_problems(&volume, start);

        let stop_signal = StopSignal::default();
        let state = DaemonState::new(&volume, mode.mountpoint.clone(), stop_signal.clone());
        let http = http::start(&state, &volume, http);
        drop(volume);

        let http = match http {
            Ok(http) => http,
            Err(failure) => {
                let daemon =
                    Self { state, cluster: None, http: None, stop_signal, address: String::new() };
                return Err(daemon.abort_start(failure));
            }
        };

        let mountpoint = mode.mountpoint.as_ref().map(|path| path.display().to_string());
        let address = mountpoint.or_else(|| state.url.lock().clone()).unwrap_or_default();
        Ok(Self { state, cluster: None, http, stop_signal, address })
    }

    /// Starts the control socket and the background workers.
    fn start(&self, sharing: &Sharing) -> Result<()> {
        let volume = &self.state.volume()?;
        let handler = Arc::clone(&self.state) as Arc<dyn Handler>;
        socket::serve(&volume.dir, handler).map_err(|error| {
            let socket = volume.dir.join("control.sock");
            failed(format!("cannot create the control socket {}: {error}", socket.display()))
        })?;

        volume.events.emit(EventKind::Mount, &self.address, &volume.policy.read().to_string());
        start_workers(volume, self.state.mountpoint.clone())?;
        if volume.follower.is_some() || self.cluster.is_some() {
            let interval = if let Sharing::Follow(interval) = sharing { *interval } else { None };
            tail::start(&self.state, interval)?;
        }
        Ok(())
    }

    /// In a cluster, starts to take part in elections, and notifies the user of the result.
    fn start_elections(&self, start: &StartOptions) -> Result<()> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        (start.notify)(&cluster.start_elections()?);
        for warning in cluster.warnings() {
            (start.notify)(&format!("warning: {warning}"));
        }
        Ok(())
    }

    /// Stops the elections, since each may replace the open volume, and returns the volume that is
    /// open now. Marks it as closing.
    fn begin_closing(&self) -> Result<Arc<Volume>> {
        if let Some(cluster) = &self.cluster {
            cluster.stop_elections();
        }
        let volume = self.state.volume()?;
        volume.mark_closing();
        Ok(volume)
    }

    /// Closes the volume after a failed start, so that its next owner need not wait. Returns
    /// `failure`.
    fn abort_start(self, failure: Error) -> Error {
        let volume = self.begin_closing();
        drop(self.state.volume.lock().take());
        if let Err(error) = volume.and_then(|volume| Ok(wait_for_sole_owner(volume).close()?)) {
            tracing::error!(%error, "cannot close the volume after the failed start");
        }
        if let Some(cluster) = self.cluster {
            cluster.end();
        }
        failure
    }

    /// Drains the replication queue for a short time, then closes the volume.
    fn shut_down(self) -> Result<()> {
        failpoint::reach("daemon.end.unmounted");
        let volume = self.begin_closing()?;
        let Self { state, cluster, http, address, .. } = self;
        volume.registry.activity().end();

        // New clients now find no daemon and wait for the lock.
        std::fs::remove_file(volume.dir.join("control.sock"))?;
        // Reject new commands, then wait for the running ones.
        drop(state.volume.lock().take());

        let volume = wait_for_sole_owner(volume);
        volume.schedule_log.flush();
        let drained = volume.drain(Some(STOP_DRAIN_TIMEOUT), &mut |_| {});
        failpoint::reach("daemon.end.drained");

        if let Ok(false) = drained {
            let pending = volume.replicator.progress().pending;
            tracing::warn!(pending, "replication is incomplete; the next mount resumes it");
        }

        if drained.is_ok() {
            // Record the present state as the newest restore point that a backend could restore
            // alone, for each backend that has all of it.
            volume.advance_whole_points();
        }

        volume.events.emit(EventKind::Unmount, &address, "");
        let closed = volume.close();
        if let Some(cluster) = cluster {
            cluster.end();
        }
        failpoint::reach("daemon.end.closed");

        // Let in-flight HTTP requests finish, within the server's own timeout.
        if http.is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the HTTP server thread panicked");
        }
        drained?;
        Ok(closed?)
    }
}

/// Notifies the user of the volume's withheld backends, safety warnings and conflicts.
fn report_problems(volume: &Volume, start: &StartOptions) {
    let assessor = Assessor::new(volume);
    for backend in assessor.raise_withheld(&volume.events) {
        (start.notify)(&format!("ALARM: {}", backend.describe(&volume.dir)));
    }

    let safety = assessor.assess();
    for warning in &safety.warnings {
        (start.notify)(&format!("warning: {warning}"));
    }

    for conflict in &safety.conflicts {
        (start.notify)(&format!(
            "CONFLICT {}: another copy of this volume has diverged (last written {}); both sides \
             are kept, see `cairn conflict show`",
            conflict.id, conflict.written
        ));
    }
}

/// Mounts a volume and serves it until it is unmounted.
///
/// # Errors
/// Fails if the volume cannot be opened, mounted or closed.
pub fn run_mount(request: &MountRequest) -> Result<(), Failure> {
    Ok(serve_mount(request, &StartOptions::of(&request.mode), &Sharing::None, Host::Library)?)
}

/// Like [`run_mount`], for the `cairn` program: with a choice of how to treat other owners, and
/// with notifications to the desktop and to systemd.
pub(crate) fn run_mount_with(
    request: &MountRequest,
    start: &StartOptions,
    sharing: &Sharing,
) -> Result<()> {
    serve_mount(request, start, sharing, Host::Program)
}

/// Joins the cluster, if there is one, and mounts the volume.
fn mount(
    daemon: &mut Daemon,
    request: &MountRequest,
    mode: &VolumeMode,
    sharing: &Sharing,
) -> Result<fuse::Session> {
    let volume = daemon.state.volume()?;
    let is_shared = volume.follower.is_some() || matches!(sharing, Sharing::Cluster(_));
    let forwards = matches!(sharing, Sharing::Cluster(cluster) if cluster.forwards);
    // The tree of a shared mount changes without the kernel's knowledge. A mount that forwards its
    // calls to the leader is the exception, because it keeps the kernel's caches valid itself.
    let changes_behind_kernel = is_shared && !forwards;
    let active = ActiveVfs::new(Arc::clone(&volume.vfs), changes_behind_kernel);

    let mut options = mount_options(request, mode, &volume);
    match sharing {
        Sharing::Follow(_) if !is_shared => {
            let problem = format!(
                "{} is a writer's folder, which may hold changes that are on no backend",
                request.volume.display()
            );
            return Err(usage(problem).with_hint("follow with a new folder (--volume)"));
        }
        Sharing::Cluster(cluster) => {
            // A leecher is a node that only reads.
            options.read_only = cluster.role == ClusterRole::Leecher;
            let sessions = Sessions::new(&daemon.state, mode, &active);
            daemon.cluster = Some(ClusterService::join(cluster, &daemon.state, sessions, &active)?);
            remember_cluster(&volume.dir, cluster, &options.kernel_options);
            if let Err(error) = volume.catch_up() {
                tracing::warn!(%error, "cannot read the leader's changes; showing the last known state");
            }
        }
        _ => {}
    }

    let is_writer = !options.read_only && matches!(sharing, Sharing::None);
    // Record in the metadata that `cairn adopt` has made this volume from an existing folder.
    if is_writer && AdoptedFolder::of_volume(&volume.dir).is_some() {
        volume.namespace.facts.note_adoption()?;
    }

    let mut restrictions = super::mount_flags::of_volume(&volume, &request.mountpoint)?;
    // If anyone can join the cluster and create files, those files must grant no privileges.
    if daemon.cluster.as_ref().is_some_and(ClusterService::admits_strangers) {
        restrictions.extend(["nosuid", "nodev"]);
    }
    options.kernel_options = fuse::with_restrictions(&options.kernel_options, &restrictions);
    let forwarding = daemon.cluster.as_ref().and_then(ClusterService::forwarding);

    if !options.read_only && volume.namespace.facts.is_adopted()? {
        let is_adopted_folder =
            protect_covered_directory(&volume, &request.mountpoint, &daemon.stop_signal);
        if is_writer && is_adopted_folder {
            // Delete the record of an earlier `cairn leave`. The folder no longer holds the files
            // that it put there.
            volume.namespace.facts.note_departure(None)?;
        }
    }
    let owners = Settings::load(&volume.dir).map_err(usage)?.access.owner_map();
    fuse::mount_active(&active, forwarding, &request.mountpoint, &options, owners).map_err(failed)
}

/// Completes the requested FUSE options from the volume's settings.
fn mount_options(request: &MountRequest, mode: &VolumeMode, volume: &Volume) -> MountOptions {
    let mut options = request.options.clone();
    options.source = named_path(&request.volume).display().to_string();
    options.read_only = mode.read_only;
    if options.threads == 0 {
        options.threads = volume.config.mount.threads as usize;
    }
    options.poll = Duration::from_micros(volume.config.mount.poll_us.into());
    options
}

/// Saves the cluster's options for later mounts and commands. A failure, as on a full disk, is only
/// logged, because this mount does not need them.
fn remember_cluster(dir: &Path, cluster: &ClusterOptions, kernel_options: &[String]) {
    let mut restrictions = kernel_options.to_vec();
    restrictions.retain(|flag| RESTRICTIONS.contains(&flag.as_str()));
    let remembered = RememberedCluster {
        url: cluster.url.text.clone(),
        role: cluster.role,
        store: cluster.store.as_ref().map(|store| store.url.clone()),
        forwards: cluster.forwards,
        restrictions,
    };
    if let Err(error) = remembered.save(dir) {
        tracing::warn!(%error, "cannot remember the cluster; the next mount needs --cluster");
    }
}

/// Removes the permissions of the directory that the mount of an adopted folder covers, and watches
/// it for hidden files. An *adopted* folder is one that `cairn adopt` has turned into a mount.
///
/// A failure, as on a filesystem without modes, is only logged. Returns whether `mountpoint` is the
/// volume's adopted folder.
fn protect_covered_directory(volume: &Volume, mountpoint: &Path, stop_signal: &StopSignal) -> bool {
    let watched = AdoptedFolder::close_for_mount(&volume.dir, mountpoint).and_then(|covered| {
        let Some(covered) = covered else { return Ok(()) };
        HiddenFiles::watch(volume.dir.clone(), covered, stop_signal.triggered.clone())
    });
    if let Err(error) = watched {
        tracing::warn!(%error, "cannot close the mountpoint, so it looks empty while unmounted");
    }
    AdoptedFolder::of_volume(&volume.dir).is_some_and(|folder| folder.is_at(mountpoint))
}

/// Removes a mount from the directory tree even if it is busy.
fn detach(mountpoint: &Path) -> Result<(), fuse::MountError> {
    let lazy = true;
    fuse::unmount(mountpoint, lazy)
}

/// Makes SIGTERM and SIGINT start the daemon's shutdown and unmount the volume.
fn unmount_on_signals(volume: &Volume, mountpoint: PathBuf, stop_signal: StopSignal) {
    let dir = volume.dir.clone();
    on_signals(volume, move || {
        stop_signal.begin();
        let mountpoint = present_path(&dir, &mountpoint);
        // Detach a busy mount. Its open files remain until their processes close them.
        let lazy = false;
        let unmounted = fuse::unmount(&mountpoint, lazy).or_else(|_| detach(&mountpoint));
        if let Err(error) = unmounted {
            tracing::error!(%error, "cannot unmount");
        }
    });
}

/// Opens and mounts the volume, reports that it is ready, and closes it after the unmount.
fn serve_mount(
    request: &MountRequest,
    start: &StartOptions,
    sharing: &Sharing,
    host: Host,
) -> Result<()> {
    let is_service = host == Host::Program && request.ready.is_none();
    let manager = if is_service { ServiceManager::FromEnvironment } else { ServiceManager::None };
    own_mount::prepare()?;

    let mountpoint = Some(request.mountpoint.clone());
    let mode = VolumeMode { mountpoint, is_served: true, ..request.mode.clone() };
    let mut start = start.clone();
    if matches!(sharing, Sharing::Cluster(_)) {
        // A node opens the volume without becoming its writer. Only an election makes it one.
        start.intent = Intent::Inspect;
        start.node = Some(NodeOptions::default());
    } else if host == Host::Program && mode.read_only {
        // If the volume belongs to a cluster, make the disks of its nodes readable as backends.
        reach_stores(&request.volume);
    }

    let mut daemon = Daemon::open(&request.volume, &mode, &start, request.http)?;
    let session = match mount(&mut daemon, request, &mode, sharing) {
        Ok(session) => session,
        Err(failure) => return Err(daemon.abort_start(failure)),
    };
    let volume = daemon.state.volume()?;
    tracing::info!(volume = %volume.identity.id, mountpoint = %daemon.address, "mounted");

    unmount_on_signals(&volume, request.mountpoint.clone(), daemon.stop_signal.clone());
    drop(volume);

    let started = daemon.start(sharing).and_then(|()| daemon.start_elections(&start));
    if let Err(failure) = started {
        daemon.stop_signal.begin();
        let detached = detach(&request.mountpoint).map_err(failed);
        if let Err(error) = detached.and_then(|()| wait_for_unmount(session, &daemon.stop_signal)) {
            tracing::error!(%error, "cannot unmount after the failed start");
        }
        return Err(daemon.abort_start(failure));
    }

    report_ready(&daemon, request, manager, host);

    let is_unmounted = wait_for_unmount(session, &daemon.stop_signal)?;
    manager.stopping();
    if is_unmounted {
        tracing::info!("unmounted; committing the remaining changes");
    } else {
        tracing::warn!(
            waited_s = BUSY_MOUNT_TIMEOUT.as_secs(),
            "programs still have files open; committing their writes and disconnecting them"
        );
    }

    daemon.shut_down()
}

/// Tells the parent process and the service manager that the mount is ready, and starts the desktop
/// notifications.
fn report_ready(daemon: &Daemon, request: &MountRequest, manager: ServiceManager, host: Host) {
    // The pipe is closed if the parent was killed. The mount continues.
    if let Some(ready) = &request.ready
        && let Err(error) = notify_parent(ready, "ok\n")
    {
        tracing::warn!(%error, "cannot notify the process that started the mount");
    }

    manager.ready(&daemon.state, &request.mountpoint);
    if host == Host::Program
        && let Err(error) = desktop::start(&daemon.state, &request.volume, &request.mountpoint)
    {
        tracing::warn!(%error, "cannot show alarms on the desktop");
    }
}

/// Serves a volume over HTTP without mounting it, until it is stopped. Calls `ready` with the URL.
///
/// # Errors
/// Fails if the volume cannot be opened or closed, or the server cannot listen.
pub fn run_serve(
    volume: &Path,
    listen: SocketAddr,
    ready: impl FnOnce(&str),
) -> Result<(), Failure> {
    let mode = VolumeMode { is_served: true, ..VolumeMode::default() };
    let daemon = Daemon::open(volume, &mode, &StartOptions::of(&mode), Some(listen))?;
    let stop_signal = daemon.stop_signal.clone();
    on_signals(&*daemon.state.volume()?, move || stop_signal.begin());
    if let Err(failure) = daemon.start(&Sharing::None) {
        return Err(daemon.abort_start(failure).into());
    }

    ready(&daemon.address);
    daemon.stop_signal.wait();
    Ok(daemon.shut_down()?)
}

/// Waits for the FUSE session to end. Returns `false` if open files keep it busy for too long after
/// the stop signal.
fn wait_for_unmount(session: fuse::Session, stop_signal: &StopSignal) -> Result<bool> {
    let session_ended = Shutdown::default();
    let ended = session_ended.clone();
    let stop = stop_signal.triggered.clone();
    let wait = move || {
        session.wait();
        ended.trigger();
        stop.trigger();
    };
    Worker::new("cairn-session").run(wait)?;

    stop_signal.wait();
    Ok(session_ended.wait(stop_signal.time_left()))
}

/// Waits until the running commands have dropped their references to the volume.
///
/// After a timeout it stops the replicator, which aborts commands that wait for backends, such as
/// `sync`.
fn wait_for_sole_owner(mut volume: Arc<Volume>) -> Volume {
    // This signal is never triggered, so waiting for it is a sleep.
    let pause = Shutdown::default();
    let start = Instant::now();
    loop {
        match Arc::try_unwrap(volume) {
            Ok(volume) => return volume,
            Err(shared) => volume = shared,
        }

        if start.elapsed() >= STOP_DRAIN_TIMEOUT {
            volume.replicator.stop();
        }

        if pause.wait(RELEASE_POLL_INTERVAL) {
            tracing::trace!("still waiting");
        }
    }
}

/// Writes `text` to the readiness pipe of the parent process.
pub(crate) fn notify_parent(ready: &Path, text: &str) -> std::io::Result<()> {
    // A blocking open would wait forever if that process was killed.
    let mut options = std::fs::File::options();
    options.write(true).custom_flags(libc::O_NONBLOCK).open(ready)?.write_all(text.as_bytes())
}

/// Runs `stop` on the first SIGTERM or SIGINT.
fn on_signals(volume: &Volume, stop: impl FnOnce() + Send + 'static) {
    use tokio::signal::unix::{SignalKind, signal};

    // The handlers are installed synchronously, before the caller reports that it is ready.
    // Otherwise an early signal would kill the process.
    let install = async { (signal(SignalKind::terminate()), signal(SignalKind::interrupt())) };
    let (Ok(mut terminate), Ok(mut interrupt)) = volume.bridge.block_on(install) else {
        tracing::error!("cannot install signal handlers; use `cairn umount`");
        return;
    };

    volume.bridge.spawn(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        tracing::info!("received a stop signal");
        if let Err(error) = tokio::task::spawn_blocking(stop).await {
            tracing::error!(%error, "cannot stop");
        }
    });
}
