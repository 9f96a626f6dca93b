//! Mounts a folder at login, or for root at boot, with a systemd unit.
//!
//! Each folder gets its own unit file, which is the packaged template with this program's path
//! filled in. A unit is enabled by writing that file and its link directly, so enabling works even
//! while systemd is not running.

use std::fmt::Write;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairnfs_base::runtime::{Shutdown, Worker, base_directory, is_replaceable, program_path};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_volume::mountpoint::memory::state_directory;

use crate::cli::output::{print_stderr, shown};

const TEMPLATE: &str = include_str!("../../../scripts/packaging/cairn-folder@.service");
/// The path of the program in the template.
const PACKAGED_PROGRAM: &str = "/usr/bin/cairn";
const WANTS_DIRECTORY: &str = "default.target.wants";
/// The longest instance name (the part after `@`) with which a unit's name fits in 255 bytes.
const MAX_INSTANCE_BYTES: usize = 255 - "cairn-folder@.service".len();
/// Time that `systemctl` may take before the user hears of the wait.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(10);

/// The mode bits that let users other than the owner write to a file.
const GROUP_OR_OTHER_WRITE: u32 = 0o022;
/// Number of hex digits of the hash that names the unit of a folder with a long path.
const INSTANCE_HASH_DIGITS: usize = 32;

/// Returns whether units belong to the system's service manager, as root's do, or else to the
/// user's.
fn is_system() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns the word for when a unit starts: `boot` for root, and `login` for other users.
pub(crate) fn boot_or_login() -> &'static str {
    if is_system() { "boot" } else { "login" }
}

/// Returns whether systemd manages this machine, as `sd_booted(3)` does.
pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Fails if a unit of root would run a program that another user can change.
pub(crate) fn check_program() -> Result<()> {
    let program = program_path()?;
    let metadata = fs::metadata(&program)?;
    let only_root_writes = metadata.uid() == 0 && metadata.mode() & GROUP_OR_OTHER_WRITE == 0;
    if !is_system() || (only_root_writes && !is_replaceable(&program)) {
        return Ok(());
    }
    let problem =
        format!("another user can change {}, which root would run at boot", shown(&program));
    let install = Suggestion::program("install").path(&program).words("/usr/local/bin/cairn");
    Err(usage(problem).with_hint(format!("run {install}, and use that copy")))
}

/// Escapes bytes as `\xNN`, except for ASCII letters and digits and those that `is_plain` accepts.
/// `is_plain` receives the position and the value of a byte.
fn hex_escape(bytes: &[u8], is_plain: impl Fn(usize, u8) -> bool) -> String {
    let mut text = String::new();
    for (index, byte) in bytes.iter().enumerate() {
        if byte.is_ascii_alphanumeric() || is_plain(index, *byte) {
            text.push(char::from(*byte));
        } else {
            write!(text, "\\x{byte:02x}").unwrap_or_default();
        }
    }
    text
}

/// Formats a path as one word of a unit file.
fn unit_word(path: &Path) -> String {
    hex_escape(path.as_os_str().as_bytes(), |_, byte| b"/._-%".contains(&byte)).replace('%', "%%")
}

/// Runs `systemctl` on this user's service manager.
fn systemctl(arguments: &[&str]) -> io::Result<()> {
    if !has_systemd() {
        return Err(io::Error::other("systemd is not running"));
    }
    let mut command = Command::new("systemctl");
    if !is_system() {
        command.arg("--user");
    }
    command.arg("--no-ask-password").args(arguments);

    // A second thread tells the user what is being waited for, if `systemctl` is slow.
    let done = Shutdown::default();
    let done_in_worker = done.clone();
    let notice = format!("cairn: waiting for `systemctl {}`", arguments.join(" "));
    Worker::new("cairn-unit").run(move || {
        if !done_in_worker.wait(WAIT_NOTICE_DELAY) {
            print_stderr(notice);
        }
    })?;
    let output = command.stdin(Stdio::null()).output();
    done.trigger();

    let output = output?;
    if output.status.success() {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(printable(errors.lines().next().unwrap_or("systemctl failed"))))
}

/// The systemd unit of one folder. Each has a complete unit file, so that it also works where
/// Cairn's package and its template are not installed.
pub(crate) struct Unit {
    directory: PathBuf,
    pub name: String,
    /// The folder, if its path is too long for the name.
    long_folder_path: Option<PathBuf>,
}

impl Unit {
    /// Returns the unit of the canonical path `folder`. Its name contains the path as
    /// `systemd-escape --path` prints it, or a hash if that would be too long.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let path = folder.strip_prefix("/").unwrap_or(folder).as_os_str().as_bytes();
        let is_plain = |index, byte| b"/:_".contains(&byte) || byte == b'.' && index > 0;
        let mut instance = hex_escape(path, is_plain).replace('/', "-");
        let long_folder_path = (instance.len() > MAX_INSTANCE_BYTES).then(|| folder.to_owned());
        if long_folder_path.is_some() {
            blake3::hash(path).to_hex()[..INSTANCE_HASH_DIGITS].clone_into(&mut instance);
        }

        let name = format!("cairn-folder@{instance}.service");
        let directory = if is_system() {
            "/etc/systemd/system".into()
        } else {
            base_directory("XDG_CONFIG_HOME", ".config")?.join("systemd/user")
        };
        Ok(Self { directory, name, long_folder_path })
    }

    /// Returns the path of the symbolic link that enables the unit.
    fn link(&self) -> PathBuf {
        self.directory.join(WANTS_DIRECTORY).join(&self.name)
    }

    pub fn is_enabled(&self) -> bool {
        self.link().is_symlink()
    }

    /// Writes the unit's file and enables it. It does not start the unit.
    pub fn enable(&self) -> io::Result<()> {
        let program = unit_word(&program_path()?);
        let service =
            format!("[Service]\nEnvironment=XDG_STATE_HOME={}", unit_word(&state_directory()?));
        let mut text = TEMPLATE.to_owned();
        if let Some(folder) = &self.long_folder_path {
            // `%f` stands for the path in the unit's name, which here is only a hash. `\x24` is
            // `$`, which must be doubled so that systemd does not expand a variable.
            text = text.replace("%f", &unit_word(folder).replace("\\x24", "$$"));
        }
        let text = text.replace(&format!("{PACKAGED_PROGRAM} "), &format!("{program} "));
        let text = text.replacen("[Service]", &service, 1);

        fs::create_dir_all(self.directory.join(WANTS_DIRECTORY))?;
        let file = self.directory.join(&self.name);
        cairnfs_base::runtime::replace_file(&file, text.as_bytes(), 0o644)?;
        if self.is_enabled() { Ok(()) } else { symlink(file, self.link()) }
    }

    pub fn is_active(&self) -> bool {
        systemctl(&["is-active", &self.name]).is_ok()
    }

    /// Starts the unit, and waits until the folder is mounted. A unit that fails is stopped.
    pub fn start(&self) -> io::Result<()> {
        systemctl(&["daemon-reload"])?;
        let started = systemctl(&["start", &self.name]);
        if started.is_err() {
            // systemd would otherwise keep restarting the failed unit.
            self.stop();
        }
        started
    }

    /// Stops the unit. A failure is only logged, because without a service manager the unit is not
    /// running anyway.
    pub fn stop(&self) {
        if let Err(error) = systemctl(&["stop", &self.name]) {
            tracing::debug!(%error, "cannot stop the unit");
        }
    }

    /// Stops the unit and removes its files, if it is enabled.
    pub fn disable(&self) -> io::Result<()> {
        if !self.is_enabled() {
            return Ok(());
        }
        self.stop();
        match fs::remove_file(self.directory.join(&self.name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => fs::remove_file(self.link()),
        }
    }
}
