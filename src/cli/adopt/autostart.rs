//! Mounts a folder at login, or for root at boot, with a systemd unit.

use std::fmt::Write;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use crate::cli::output::shown;
use crate::runtime::{base_directory, is_replaceable, program_path};
use crate::types::Suggestion;
use crate::types::error::{Result, failed, usage};
use crate::volume::mountpoint::memory::state_directory;

const TEMPLATE: &str = include_str!("../../../scripts/packaging/cairn-folder@.service");
/// The path of the program in the template.
const PACKAGED_PROGRAM: &str = "/usr/bin/cairn";
const WANTS: &str = "default.target.wants";

fn is_system() -> bool {
    rustix::process::geteuid().is_root()
}

/// Returns when the unit starts.
pub(super) fn occasion() -> &'static str {
    if is_system() { "boot" } else { "login" }
}

/// Returns whether systemd manages this machine, as `sd_booted(3)` does.
pub(super) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Fails if a unit of root would run a program that another user can change.
pub(super) fn check_program() -> Result<()> {
    let program = program_path().map_err(failed)?;
    let found = fs::metadata(&program).map_err(failed)?;
    if !is_system() || found.uid() == 0 && found.mode() & 0o022 == 0 && !is_replaceable(&program) {
        return Ok(());
    }
    let problem =
        format!("another user can change {}, which root would run at boot", shown(&program));
    let install = Suggestion::program("install").path(&program).words("/usr/local/bin/cairn");
    Err(usage(problem).with_hint(format!("run {install}, and use that copy")))
}

/// Writes each byte for which `is_plain` is false as `\xNN`.
fn escaped(bytes: &[u8], is_plain: impl Fn(usize, u8) -> bool) -> String {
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
fn word(path: &Path) -> String {
    escaped(path.as_os_str().as_bytes(), |_, byte| b"/._-%".contains(&byte)).replace('%', "%%")
}

/// The unit of one folder. It is a file of its own, so that it works without the package.
pub(super) struct Unit {
    directory: PathBuf,
    pub name: String,
}

impl Unit {
    /// The name contains the canonical path `folder` as `systemd-escape --path` prints it.
    pub fn of(folder: &Path) -> io::Result<Self> {
        let path = folder.strip_prefix("/").unwrap_or(folder).as_os_str().as_bytes();
        let is_plain = |index, byte| b"/:_".contains(&byte) || byte == b'.' && index > 0;
        let name = format!("cairn-folder@{}.service", escaped(path, is_plain).replace('/', "-"));
        let directory = if is_system() {
            "/etc/systemd/system".into()
        } else {
            base_directory("XDG_CONFIG_HOME", ".config")?.join("systemd/user")
        };
        Ok(Self { directory, name })
    }

    fn link(&self) -> PathBuf {
        self.directory.join(WANTS).join(&self.name)
    }

    pub fn is_enabled(&self) -> bool {
        self.link().is_symlink()
    }

    pub fn enable(&self) -> io::Result<()> {
        let program = word(&program_path()?);
        let service =
            format!("[Service]\nEnvironment=XDG_STATE_HOME={}", word(&state_directory()?));
        let text = TEMPLATE.replace(PACKAGED_PROGRAM, &program).replacen("[Service]", &service, 1);
        fs::create_dir_all(self.directory.join(WANTS))?;
        let file = self.directory.join(&self.name);
        crate::runtime::replace_file(&file, text.as_bytes(), 0o644)?;
        if self.is_enabled() { Ok(()) } else { symlink(file, self.link()) }
    }

    pub fn disable(&self) -> io::Result<()> {
        if !self.is_enabled() {
            return Ok(());
        }
        match fs::remove_file(self.directory.join(&self.name)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => fs::remove_file(self.link()),
        }
    }
}
