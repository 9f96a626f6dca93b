//! `cairn mount`: chooses a volume, creates or adapts it if necessary, and serves it.
//!
//! A background mount spawns this program again with `--foreground`, as the daemon. The daemon
//! reports to its parent through the `ready` pipe, one message per line: any number of notices, and
//! then either `ok` or an exit code with an error message.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command as Process, Stdio};
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use cairnfs_admin::backend::membership::add_to_unmounted;
use cairnfs_backends::BackendSpec;
use cairnfs_backends::encryption::passphrase::BACKEND_VARIABLE;
use cairnfs_base::runtime::{Directory, Shutdown, Worker, program_path};
use cairnfs_base::telemetry::{LogFormat, init_logging};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found, usage};
use cairnfs_base::types::named_path;
use cairnfs_vfs::fuse::MountOptions;
use cairnfs_volume::config::{Config, LocalChange, Settings};
use cairnfs_volume::identity::{Identity, Lock};
use cairnfs_volume::mountpoint::adopted::AdoptedFolder;
use cairnfs_volume::mountpoint::hidden::HiddenFiles;
use cairnfs_volume::mountpoint::transition::Transition;
use cairnfs_volume::owner::{Ownership, ownership};
use cairnfs_volume::protocol::operations::daemon::Remount;
use cairnfs_volume::protocol::request::Message;
use cairnfs_volume::protocol::socket::send;
use cairnfs_volume::startup::{Intent, StartOptions};
use cairnfs_volume::{Volume, VolumeMode, check_local};
use serde::Serialize;

use super::choice::Choice;
use super::options::Options;
use super::sharing::{followed_url, prepare_shared, recall_cluster, sharing_of};
use super::supervision::{mount_through_unit, report_failure};
use super::warnings::{
    warn_if_not_empty, warn_of_foreign_owner, warn_of_shared_devices, warn_of_too_few_stores,
    warn_of_unmet_policy,
};
use crate::cli::args::mount::Mount;
use crate::cli::client::{Target, mounts};
use crate::cli::key::plaintext::choose_encryption;
use crate::cli::key::setup::ensure_keys;
use crate::cli::output::{Output, print_stderr, shown};
use crate::cli::owner::enter_or_reserve;
use crate::cli::volume::existing::{AfterWarning, warn_of_existing};
use crate::cli::volume::setup::create_options;
use crate::daemon::{MountRequest, Sharing, log_file, run_mount_with};

/// Time for which a remount retries while files are open for writing.
const REMOUNT_TIMEOUT: Duration = Duration::from_secs(1);
const REMOUNT_RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Interval at which the parent checks whether a daemon that has not reported yet has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Prefix of an informational line in the `ready` pipe, after which the parent keeps waiting.
const NOTICE_PREFIX: &str = "notice";
/// Encodes a newline within a message in the `ready` pipe.
const ENCODED_NEWLINE: &str = "\u{1f}";

/// The output of `cairn mount`.
#[derive(Serialize)]
struct Mounted {
    mountpoint: String,
    volume: String,
}

/// The logging options of the command line, which override those in `cairn.toml`.
#[derive(Clone, Copy, Default)]
pub(crate) struct LogOptions<'a> {
    pub level: Option<&'a str>,
    pub format: Option<LogFormat>,
}

/// A mount whose volume exists and has been checked.
struct PreparedMount {
    choice: Choice,
    /// The absolute path of the mountpoint.
    mountpoint: PathBuf,
    mode: VolumeMode,
    options: Options,
    sharing: Sharing,
    start: StartOptions,
}

/// Runs `cairn mount`. A failure is also reported to whatever started this process: the desktop for
/// a systemd unit, and the parent for a background mount.
pub(crate) fn mount(request: &Mount, logging: LogOptions<'_>, output: &Output) -> Result<()> {
    if request.foreground {
        super::allocator::reexec_with_settings();
    }

    let result = mount_with_options(request, logging, output);
    let is_unit = request.remembered && request.foreground;
    let Err(failure) = &result else { return result };
    if is_unit {
        report_failure(&request.mountpoint, failure);
    }

    if let Some(ready) = &request.ready {
        // Forward the error for the parent to print; this process's stderr is the log file.
        let text = format!(
            "{} {}\n",
            crate::cli::exit::exit_code(failure.code),
            encode_newlines(&failure.to_string())
        );
        if let Err(error) = crate::daemon::notify_parent(ready, &text) {
            print_stderr(format_args!(
                "cairn: cannot notify the process that started the mount: {error}"
            ));
        }
    }

    result
}

/// Chooses and prepares the volume. It then starts a daemon in the background, or with
/// `--foreground` serves the mount in this process until it is unmounted.
fn mount_with_options(request: &Mount, logging: LogOptions<'_>, output: &Output) -> Result<()> {
    let options = Options::parse(&request.options)?;
    if options.remount {
        return remount(request, &options);
    }

    let prepared = prepare_mount(request, options, output)?;
    if request.foreground {
        serve_in_foreground(request, prepared, logging)
    } else {
        start_in_background(request, &prepared, logging, output)
    }
}

/// Checks the mountpoint, chooses the volume, and creates it or applies the requested changes.
fn prepare_mount(request: &Mount, mut options: Options, output: &Output) -> Result<PreparedMount> {
    let mountpoint = std::path::absolute(&request.mountpoint)?;
    let mode = VolumeMode {
        read_only: request.read_only
            || options.read_only
            || followed_url(request, &options).is_some(),
        access_times: options.access_times(),
        policy_override: options.policy.join(","),
        ..VolumeMode::default()
    };

    cairnfs_vfs::fuse::clear_dead(&mountpoint).map_err(failed)?;
    if request.mkdir {
        Directory::create_all(&mountpoint, 0o777).map_err(io_failure("create", &mountpoint))?;
    }

    let mut choice = Choice::of(request, &options, &mountpoint)?;
    output.set_volume(&choice.volume);
    check_mountpoint(&choice.volume, &mountpoint)?;
    if request.must_exist && !options.create && !Identity::exists(&choice.volume) {
        return Err(missing_volume(&choice.volume));
    }

    if !Identity::exists(&choice.volume) {
        // Check the options before the volume directory is created, so that a refusal leaves none.
        sharing_of(request, &options)?;
    }

    choice.volume = enter_or_reserve(&choice.volume)?;
    let dir = choice.volume.clone();
    recall_cluster(&dir, request, &mut options)?;
    let sharing = sharing_of(request, &options)?;
    if !mode.read_only && Identity::exists(&dir) {
        Transition::Adopting.refuse(&dir)?;
    }

    if !mode.read_only && matches!(sharing, Sharing::None) {
        AdoptedFolder::recognize(&dir, &mountpoint);
    }

    let intent = mount_intent(request, &options, &mode);
    let start =
        StartOptions { notify: notifier(request.ready.clone()), ..StartOptions::new(intent) };
    create_or_update_volume(&dir, request, &options, &sharing, &start)?;

    // Only the daemon of a background mount has a `ready` pipe, and its parent has already warned.
    if request.ready.is_none() && !options.nonempty {
        warn_if_not_empty(&mountpoint, &dir);
    }

    Ok(PreparedMount { choice, mountpoint, mode, options, sharing, start })
}

/// Has a systemd unit or a new daemon serve the mount, and reports the result.
fn start_in_background(
    request: &Mount,
    prepared: &PreparedMount,
    logging: LogOptions<'_>,
    output: &Output,
) -> Result<()> {
    let PreparedMount { choice, mountpoint, mode, sharing, .. } = prepared;
    let dir = &choice.volume;
    let store = match sharing {
        Sharing::Cluster(cluster) => cluster.store.as_ref().and_then(BackendSpec::path),
        _ => None,
    };

    // A systemd unit would not see the logging options.
    let overrides_logging = logging.level.is_some() || logging.format.is_some();
    if overrides_logging || !mount_through_unit(request, dir, output) {
        spawn_daemon(dir, mountpoint, store.as_deref(), request, logging)?;
    }

    if !mode.read_only {
        choice.remember_at(mountpoint);
    }

    if !request.quiet {
        print_mounted(dir, mountpoint, mode, output);
    }

    warn_of_setup(request, dir, mountpoint, mode, store.as_deref(), output);
    Ok(())
}

/// Serves the mount in this process until it is unmounted.
fn serve_in_foreground(
    request: &Mount,
    prepared: PreparedMount,
    logging: LogOptions<'_>,
) -> Result<()> {
    let PreparedMount { choice, mountpoint, mode, options, sharing, start } = prepared;
    let dir = choice.volume.clone();
    let config = Settings::load(&dir).map_err(usage)?;
    let filter = logging.level.unwrap_or(&config.log.level);
    init_logging(filter, logging.format.unwrap_or(config.log.format)).map_err(usage)?;
    if request.ready.is_none() && !mode.read_only {
        choice.remember_at(&mountpoint);
    }

    if let Err(error) = HiddenFiles::record(&dir, &mountpoint, options.nonempty) {
        tracing::warn!(%error, "cannot record the files that the mount hides");
    }

    let mount_options = MountOptions {
        allow_other: options.allow_other.unwrap_or_else(|| rustix::process::geteuid().is_root()),
        kernel_options: options.kernel,
        passthrough: options.passthrough,
        ..MountOptions::default()
    };
    let ready = request.ready.clone();
    let http = request.http.http;
    let mount = MountRequest { volume: dir, mountpoint, mode, options: mount_options, ready, http };
    run_mount_with(&mount, &start, &sharing)
}

/// Returns whether the mount only reads the volume, owns it, or takes it from its owner.
fn mount_intent(request: &Mount, options: &Options, mode: &VolumeMode) -> Intent {
    match (mode.read_only, request.take_over || options.take_over) {
        (true, _) => Intent::Follow,
        (false, true) => Intent::TakeOver,
        (false, false) => Intent::Own,
    }
}

fn print_mounted(dir: &Path, mountpoint: &Path, mode: &VolumeMode, output: &Output) {
    let mounted = Mounted {
        mountpoint: mountpoint.display().to_string(),
        volume: named_path(dir).display().to_string(),
    };
    let access = if mode.read_only { " read-only" } else { "" };
    let text = format!("Mounted {}{access} at {}.", shown(dir), shown(mountpoint));
    output.sentence(&mounted, &text);
}

/// Prints the warnings that follow a background mount. `store` is the directory in which a
/// cluster's node keeps its copy of the volume.
fn warn_of_setup(
    request: &Mount,
    dir: &Path,
    mountpoint: &Path,
    mode: &VolumeMode,
    store: Option<&Path>,
    output: &Output,
) {
    if !mode.read_only && (!request.quiet || !request.backends.is_empty()) {
        warn_of_shared_devices(dir);
    }
    if request.quiet {
        return;
    }

    warn_of_foreign_owner(mountpoint, dir, output);
    if store.is_some() {
        warn_of_too_few_stores(dir, output);
    } else if !mode.read_only {
        warn_of_unmet_policy(dir, output);
    }
}

/// Refuses an unusable mountpoint before a volume is created or taken from its owner.
pub(crate) fn check_mountpoint(volume: &Path, mountpoint: &Path) -> Result<()> {
    if cairnfs_backends::overlaps(volume, mountpoint)? {
        return Err(usage(format!(
            "the volume directory {} and the mountpoint {} lie inside each other; choose separate \
             directories",
            volume.display(),
            mountpoint.display()
        )));
    }

    let reason = match Directory::open(mountpoint) {
        Ok(_) => return Ok(()),
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => "not a directory".into(),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            "no such directory; create it with mkdir -p".to_owned()
        }
        Err(error) => error.to_string(),
    };
    Err(failed(format!("cannot mount on {}: {reason}", mountpoint.display())))
}

pub(crate) fn missing_volume(dir: &Path) -> Error {
    not_found(format!("{} is not a cairn volume", dir.display())).with_hint(
        "if its disk is not mounted, mount it; if it is lost, run `cairn recover`; to create an \
         empty volume, use the option `create`",
    )
}

/// Returns the directory of the volume mounted at `mountpoint`.
pub(crate) fn mounted_volume(mountpoint: &Path) -> Result<PathBuf> {
    match mounts().into_iter().rev().find(|mount| mount.mountpoint == mountpoint) {
        Some(mount) => Ok(mount.volume),
        None => Err(not_found(format!("{} is not a cairn mount", mountpoint.display()))),
    }
}

/// Mounts an existing volume read-only, in the background.
pub(crate) fn mount_read_only(volume: PathBuf, mountpoint: PathBuf, output: &Output) -> Result<()> {
    let volume = Some(volume);
    let request =
        Mount { mountpoint, volume, read_only: true, must_exist: true, ..Mount::default() };
    mount(&request, LogOptions { level: Some("error"), format: None }, output)
}

/// Mounts an existing volume in the background, and prints only warnings.
pub(crate) fn mount_existing(volume: &Path, mountpoint: &Path, output: &Output) -> Result<()> {
    let request = Mount {
        mountpoint: mountpoint.to_owned(),
        volume: Some(volume.to_owned()),
        must_exist: true,
        quiet: true,
        ..Mount::default()
    };
    mount(&request, LogOptions::default(), output)
}

/// Encodes newlines, because the `ready` pipe carries one message per line.
fn encode_newlines(text: &str) -> String {
    text.replace('\n', ENCODED_NEWLINE)
}

/// Returns a callback that shows notices to the user, through the `ready` pipe if this process is
/// the daemon.
fn notifier(ready: Option<PathBuf>) -> Arc<dyn Fn(&str) + Send + Sync> {
    Arc::new(move |notice| {
        let Some(ready) = &ready else { return print_stderr(format_args!("cairn: {notice}")) };
        tracing::warn!("{notice}");
        if let Err(error) = crate::daemon::notify_parent(
            ready,
            &format!("{NOTICE_PREFIX} {}\n", encode_newlines(notice)),
        ) {
            tracing::warn!(%error, "cannot notify the process that started the mount");
        }
    })
}

/// Handles `-o remount`, which changes the kernel's mount flags and the daemon's access-time mode.
/// It cannot change the mount's policy.
fn remount(request: &Mount, options: &Options) -> Result<()> {
    if !options.policy.is_empty() {
        return Err(usage(
            "a remount cannot change policy options such as level= and min=; use `cairn policy \
             set`, or unmount and mount again",
        ));
    }

    let mountpoint = std::path::absolute(&request.mountpoint)?;
    let dir = mounted_volume(&mountpoint)?;
    // Only root can remount. Another user's mount always has these flags, and must not lose them.
    let (dir, required_flags) = match ownership(&dir)? {
        Ownership::Own(dir) => {
            let required_flags = Settings::load(&dir).map_err(usage)?.access.mount_flags();
            (dir, required_flags.unwrap_or_default())
        }
        Ownership::Other(_) => (dir, vec!["nosuid", "nodev"]),
    };

    let mount_options = MountOptions {
        read_only: request.read_only || options.read_only,
        kernel_options: cairnfs_vfs::fuse::with_restrictions(&options.kernel, &required_flags),
        ..MountOptions::default()
    };
    let notify_daemon = || {
        let read_only = mount_options.read_only;
        let access_times = options.access_times();
        let message = Message::new(&Remount { read_only, access_times })?;
        let no_response = || failed(format!("{}: daemon not responding", mountpoint.display()));
        send(&dir, &message, &mut |_| {}, &mut |_| true).ok_or_else(no_response)?
    };

    // The daemon may refuse to become writable, so it is asked before the kernel. For a read-only
    // remount it is notified afterwards.
    if !mount_options.read_only {
        notify_daemon()?;
    }

    remount_in_kernel(&mountpoint, &mount_options)?;
    if mount_options.read_only {
        notify_daemon()?;
    }
    Ok(())
}

/// Changes the kernel's flags of a mount, retrying for [`REMOUNT_TIMEOUT`] while it is busy.
fn remount_in_kernel(mountpoint: &Path, options: &MountOptions) -> Result<()> {
    let started = Instant::now();
    let pause = Shutdown::default();
    loop {
        let Err(error) = cairnfs_vfs::fuse::remount(mountpoint, options) else { return Ok(()) };

        // The kernel counts a file as open until the daemon has received its close.
        let may_retry =
            error.kind() == std::io::ErrorKind::ResourceBusy && started.elapsed() < REMOUNT_TIMEOUT;
        if !may_retry || pause.wait(REMOUNT_RETRY_INTERVAL) {
            return Err(failed(format!("{}: remount: {error}", mountpoint.display())));
        }
    }
}

/// Creates the volume folder if it does not exist; otherwise applies backends and local store
/// options.
fn create_or_update_volume(
    dir: &Path,
    request: &Mount,
    options: &Options,
    sharing: &Sharing,
    start: &StartOptions,
) -> Result<()> {
    // The daemon of a background mount finds the volume prepared by its parent.
    if request.ready.is_some() {
        return Ok(());
    }

    let exists = Identity::exists(dir);
    let change = request.local.change();
    if exists && Lock::is_held(Target::of_volume(Some(dir.to_owned()))?.volume()) {
        // Fails unless the lock belongs to a mount that is shutting down and releases it.
        drop(Lock::take(dir)?);
    }

    let prepare_standalone =
        |backends: &[String], local| prepare_volume(dir, backends, local, start);
    match sharing {
        Sharing::None => prepare_standalone(&request.backends, change)?,
        _ => prepare_shared(dir, request, options, sharing, start, prepare_standalone)?,
    }

    if exists && change != LocalChange::default() {
        let config = Settings::load(dir).map_err(usage)?;
        check_local(&change, config.store.role, config.backends.len())?;
        Config::set_local(dir, &change).map_err(failed)?;
    }
    Ok(())
}

/// Creates a volume with the local store `local`, or adds the new backends to an existing one.
fn prepare_volume(
    dir: &Path,
    backends: &[String],
    local: LocalChange,
    start: &StartOptions,
) -> Result<()> {
    let backends = &choose_encryption(dir, backends)?;
    if !Identity::exists(dir) {
        let options = create_options(backends, "", "unixfs-v1-2025", local)?;
        warn_of_existing(dir, backends, AfterWarning::AskForConsent)?;
        ensure_keys(dir, backends)?;
        Volume::create(dir, &options)?;
        print_stderr(format_args!("cairn: created a new, empty volume in {}", shown(dir)));
        return Ok(());
    }

    let config = Settings::load(dir).map_err(usage)?;
    let mut new_urls = Vec::new();
    for url in backends {
        let spec = BackendSpec::parse(url, &[]).map_err(usage)?;
        // An attached backend whose URL differs only by its `disk=` parameter needs no notice.
        match config.backends.iter().find(|attached| attached.is_same_backend(&spec)) {
            Some(attached) if attached.url == spec.url || attached.unpinned().url == spec.url => {}
            Some(attached) => (start.notify)(&format!(
                "{} is already attached as backend \"{}\"; keeping its settings",
                spec.url, attached.id
            )),
            None => new_urls.push(url),
        }
    }

    if !new_urls.is_empty() {
        ensure_keys(dir, new_urls.iter().copied())?;
        add_to_unmounted(dir, &new_urls, start)?;
    }
    Ok(())
}

/// Returns a function that turns an I/O error into "cannot ACTION PATH: CAUSE".
fn io_failure(action: &str, path: &Path) -> impl FnOnce(std::io::Error) -> Error {
    move |error| failed(format!("cannot {action} {}: {error}", path.display()))
}

/// The FIFO through which the daemon reports to its parent.
struct ReadyPipe {
    /// The temporary directory of the FIFO, which is removed when this is dropped.
    directory: tempfile::TempDir,
    path: PathBuf,
    reader: File,
}

impl ReadyPipe {
    fn create() -> std::io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("ready");
        rustix::fs::mknodat(rustix::fs::CWD, &path, rustix::fs::FileType::Fifo, 0o600.into(), 0)?;
        // Open read-write so that reads do not see EOF before the daemon has written.
        let reader = File::options().read(true).write(true).open(&path)?;
        Ok(Self { directory, path, reader })
    }
}

/// Starts the daemon and waits until it reports that the mount is ready.
fn spawn_daemon(
    dir: &Path,
    mountpoint: &Path,
    store: Option<&Path>,
    request: &Mount,
    logging: LogOptions<'_>,
) -> Result<()> {
    let log_path = log_file::path_in(dir);
    let log = log_file::open(&log_path).map_err(io_failure("open the log", &log_path))?;
    let temporary_dir = std::env::temp_dir();
    let ReadyPipe { directory: _pipe_dir, path: ready, reader } = ReadyPipe::create()
        .map_err(io_failure("create a pipe in the temporary directory", &temporary_dir))?;
    let binary = program_path().map_err(io_failure("find this program in", Path::new("/proc")))?;
    let mut command = Process::new(&binary);
    // The binary may be installed as `mount.cairn`, and it dispatches on `argv[0]`.
    command.arg0("cairn").arg("mount").arg(mountpoint);
    command.arg("--volume").arg(named_path(dir)).arg("--foreground").arg("--ready").arg(&ready);
    forward_options(&mut command, request, store);
    if let Some(level) = logging.level {
        command.arg("--log-level").arg(level);
    }
    if let Some(format) = logging.format {
        command.arg("--log-format").arg(if format == LogFormat::Json { "json" } else { "text" });
    }

    command
        .envs(super::allocator::settings())
        .env_remove(BACKEND_VARIABLE)
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .process_group(0);

    let child = command.spawn().map_err(io_failure("start the daemon", &binary))?;
    let status = read_status(reader).map_err(io_failure("wait for the daemon", &binary))?;
    await_ready(child, &status, mountpoint, &log_path)
}

/// Repeats the options of `request` on the daemon's command line.
fn forward_options(command: &mut Process, request: &Mount, store: Option<&Path>) {
    if request.read_only {
        command.arg("--read-only");
    }
    if request.take_over {
        command.arg("--take-over");
    }
    if request.no_cluster {
        command.arg("--no-cluster");
    }

    let sharing_flags = [
        ("--follow", request.follow.clone()),
        ("--poll", request.poll.map(|time| format!("{}ms", time.as_millis()))),
        ("--cluster", request.cluster.clone()),
        ("--role", request.role.map(|role| role.as_str().to_owned())),
    ];
    for (flag, value) in sharing_flags {
        if let Some(value) = value {
            command.arg(format!("{flag}={value}"));
        }
    }
    for option in &request.options {
        command.arg("-o").arg(option);
    }

    if let Some(store) = store {
        // The path is absolute, because the daemon has another working directory.
        command.arg("--store").arg(store);
    }
    if let Some(address) = request.http.http {
        command.arg("--http").arg(address.to_string());
    }
}

/// Starts a thread that prints the daemon's notices. The first other line of the `ready` pipe is
/// the daemon's status, which the returned channel receives.
fn read_status(reader: File) -> std::io::Result<Receiver<String>> {
    let (sender, receiver) = std::sync::mpsc::channel();
    let read_lines = move || {
        let lines = BufReader::new(reader).split(b'\n').map_while(Result::ok);
        for line in lines.map(|line| String::from_utf8_lossy(&line).replace(ENCODED_NEWLINE, "\n"))
        {
            match line.strip_prefix(NOTICE_PREFIX) {
                Some(notice) => print_stderr(format_args!("cairn:{notice}")),
                None => return sender.send(line),
            }
        }
        Ok(())
    };

    Worker::new("cairn-ready").spawn(read_lines)?;
    Ok(receiver)
}

/// Converts the daemon's status, which is `ok` or an exit code and a message, to a result.
fn parse_status(text: &str) -> Result<()> {
    if text == "ok" {
        return Ok(());
    }

    let (code, message) = text.split_once(' ').unwrap_or(("1", text));
    let code = match code {
        "2" => ErrorCode::Usage,
        "3" => ErrorCode::NotFound,
        "4" => ErrorCode::Degraded,
        "5" => ErrorCode::Busy,
        "6" => ErrorCode::Damaged,
        _ => ErrorCode::Failed,
    };
    Err(Error::new(code, message))
}

/// Waits until the daemon has sent its status, or has exited without one.
fn await_ready(
    mut child: Child,
    receiver: &Receiver<String>,
    mountpoint: &Path,
    log_path: &Path,
) -> Result<()> {
    let mut exit_status = None;
    loop {
        if let Ok(text) = receiver.recv_timeout(EXIT_POLL_INTERVAL) {
            return parse_status(&text);
        }

        // The pipe is polled once more after the daemon exits, to receive its last message.
        if let Some(status) = exit_status {
            if let Err(error) = cairnfs_vfs::fuse::clear_dead(mountpoint) {
                print_stderr(format_args!("cairn: cannot remove the dead mount: {error}"));
            }
            return Err(failed(format!(
                "the daemon exited ({status}) before the mount was ready; see {}",
                log_path.display()
            )));
        }
        exit_status = child.try_wait()?;
    }
}
