//! `cairn backup mount`, which serves a target in the background like `cairn mount`.
//!
//! The command starts itself again with `--serve`. It passes the address and the keys on standard
//! input, and waits until that process reports on standard output that it has mounted or failed.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cairnfs_admin::backup::damage::{self, Evidence};
use cairnfs_archive::backup::Location;
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::repository::{Access, Repository};
use cairnfs_base::runtime::{if_exists, program_path};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_vfs::fuse::{clear_dead, unmount};
use serde::{Deserialize, Serialize};

use super::args::MountArguments;
use super::select::SelectedTarget;
use crate::cli::args::path::expand_home;
use crate::cli::exit::on_termination;
use crate::cli::output::{Output, shown};
use crate::daemon::backup_mount::BackupMount;

/// What the serving process needs. It has no `Debug`, because it holds a key.
#[derive(Serialize, Deserialize)]
struct Assignment {
    location: Location,
    credentials: Credentials,
    /// The directories of the volumes that should learn of damage.
    volumes: Vec<PathBuf>,
}

impl Assignment {
    fn open(&self) -> Result<Repository> {
        Ok(Repository::open(&self.location, &self.credentials, Access::Read)?)
    }

    /// Mounts `target`, which is this assignment's.
    fn start(self, target: Repository, mountpoint: &Path) -> Result<BackupMount> {
        BackupMount::start(target, mountpoint, move || match self.open() {
            Ok(target) => {
                damage::review(&self.volumes, &target, Evidence::Damage, &mut |_, _, _| Ok(()));
            }
            Err(error) => tracing::warn!(%error, "cannot find out which backups are damaged"),
        })
    }
}

/// The report of the serving process: the IDs of the damaged backups, or why it has failed.
type Report = Result<Vec<String>, String>;

#[derive(Serialize)]
struct Mounted<'m> {
    mountpoint: String,
    damaged_backups: &'m [String],
}

/// Creates the mountpoint if it is missing, and returns its real path. A mount would hide files.
fn prepare_mountpoint(directory: &Path) -> Result<PathBuf> {
    let directory = expand_home(directory.to_owned()).map_err(usage)?;
    let fail = |error| failed(format!("{}: {error}", shown(&directory)));
    if let Some(mountpoint) = BackupMount::at(&directory) {
        clear_dead(&mountpoint).map_err(failed)?;
    }

    match if_exists(directory.read_dir()).map_err(fail)?.map(|mut entries| entries.next()) {
        None => std::fs::DirBuilder::new().mode(0o700).create(&directory).map_err(fail)?,
        Some(None) => {}
        Some(Some(_)) => {
            return Err(usage(format!("{} is not empty", shown(&directory)))
                .with_hint("name an empty or a new directory"));
        }
    }
    directory.canonicalize().map_err(fail)
}

/// Serves until the target is unmounted, which a signal also does.
fn serve_until_unmounted(mount: BackupMount, mountpoint: PathBuf) -> Result<()> {
    on_termination(move |_| {
        let lazy = true;
        if let Err(error) = unmount(&mountpoint, lazy) {
            tracing::warn!(%error, "cannot unmount the backups");
        }
    })?;
    mount.wait()
}

/// Is the serving process.
fn serve(mountpoint: PathBuf) -> Result<()> {
    let assignment: Assignment = serde_json::from_reader(std::io::stdin()).map_err(usage)?;
    let started = assignment.open().and_then(|target| assignment.start(target, &mountpoint));

    let report: Report = match &started {
        Ok(mount) => Ok(mount.damaged.clone()),
        Err(error) => Err(error.one_line()),
    };
    let line = serde_json::to_string(&report).map_err(failed)?;
    writeln!(std::io::stdout(), "{line}")?;
    serve_until_unmounted(started?, mountpoint)
}

/// Starts the serving process, and returns the IDs of the damaged backups once it has mounted.
fn start_in_background(assignment: &Assignment, mountpoint: &Path) -> Result<Vec<String>> {
    let mut command = Command::new(program_path()?);
    command.args(["backup", "mount", "--serve"]).arg(mountpoint).current_dir("/").process_group(0);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut child = command.spawn()?;

    let (stdin, stdout) =
        child.stdin.take().zip(child.stdout.take()).ok_or_else(|| failed("no pipe"))?;
    serde_json::to_writer(stdin, assignment).map_err(failed)?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line)?;

    let report: Report = serde_json::from_str(&line).map_err(|_| {
        failed("the process that serves the backups has exited").with_hint("--foreground shows why")
    })?;
    report.map_err(failed)
}

fn announce(location: &Location, mountpoint: &Path, damaged: &[String], output: &Output) {
    for id in damaged {
        output.note(&format!("warning: backup {} is damaged, and is not shown", printable(id)));
    }
    let sentence = format!(
        "Mounted the backups in {location} at {}. End it with {}.",
        shown(mountpoint),
        Suggestion::cairn("umount").path(mountpoint)
    );
    output
        .sentence(&Mounted { mountpoint: shown(mountpoint), damaged_backups: damaged }, &sentence);
}

/// Runs `cairn backup mount`.
pub(super) fn mount(arguments: MountArguments, output: &Output) -> Result<()> {
    if arguments.serve {
        return serve(arguments.directory);
    }

    let selected = SelectedTarget::of(&arguments.target, arguments.mountpoint.as_deref())?;
    let (target, credentials) = selected.open(&arguments.target.keys, output)?;
    let mountpoint = prepare_mountpoint(&arguments.directory)?;
    let location = selected.location;
    let assignment =
        Assignment { location: location.clone(), credentials, volumes: selected.volumes };
    if arguments.foreground {
        let mount = assignment.start(target, &mountpoint)?;
        announce(&location, &mountpoint, &mount.damaged, output);
        return serve_until_unmounted(mount, mountpoint);
    }

    drop(target);
    let damaged = start_in_background(&assignment, &mountpoint)?;
    announce(&location, &mountpoint, &damaged, output);
    Ok(())
}
