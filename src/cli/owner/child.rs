//! The child's side of a command that root runs as a volume's owner. The child gives up root's
//! privileges and open files before it parses its command line.

use std::io;
use std::os::fd::{AsFd, RawFd};

use cairnfs_base::runtime::User;
use cairnfs_base::types::error::{Result, failed};
use nix::unistd::{Gid, Uid, setgroups, setresgid, setresuid};
use rustix::fs::FileType;
use rustix::process::{DumpableBehavior, Signal};

use super::USER_VARIABLE;

/// The group of a user who has no entry in the user database: `nogroup`. The group of the volume's
/// directory may be one that the user is not in.
const NO_GROUP: u32 = 65534;

/// Becomes the volume's owner permanently, if root has started this process for that purpose. The
/// process must have only one thread, and no open file of its own.
pub(in crate::cli) fn drop_privileges() -> Result<()> {
    let Ok(user) = std::env::var(USER_VARIABLE) else { return Ok(()) };
    if !rustix::process::geteuid().is_root() {
        return Ok(());
    }

    let switch_error =
        |cause: &dyn std::fmt::Display| failed(format!("cannot become user {user}: {cause}"));
    let uid = user.parse().map_err(|error| switch_error(&error))?;
    become_user(uid).map_err(|error| switch_error(&error))
}

/// Detaches from root's terminal and files, then switches to the user `uid` and that user's groups.
fn become_user(uid: u32) -> io::Result<()> {
    // A new session has no controlling terminal, so the user cannot type into root's.
    rustix::process::setsid()?;
    close_inherited_files()?;
    let working_directory = std::env::current_dir();
    std::env::set_current_dir("/")?;

    let account = User::with_id(uid).map_err(io::Error::other)?;
    let groups = account.map_or_else(|| vec![NO_GROUP], |user| user.groups);
    let groups: Vec<Gid> = groups.into_iter().map(Gid::from_raw).collect();
    let primary_group = groups.first().copied().unwrap_or(Gid::from_raw(NO_GROUP));
    let user = Uid::from_raw(uid);
    chown_standard_pipes(user)?;
    setgroups(&groups)?;
    setresgid(primary_group, primary_group, primary_group)?;
    setresuid(user, user, user)?;
    // Inherited secure bits can keep the capabilities across that change.
    if !rustix::thread::capabilities(None)?.permitted.is_empty() {
        return Err(io::Error::other("root's capabilities would remain"));
    }

    // The user's daemon opens this process's files through `/proc`.
    rustix::process::set_dumpable_behavior(DumpableBehavior::Dumpable)?;
    rustix::process::set_parent_process_death_signal(Some(Signal::TERM))?;
    // Root's working directory is kept only if the user can reach it.
    if let Err(error) = working_directory.and_then(std::env::set_current_dir) {
        tracing::debug!(%error, "the command runs in /");
    }
    Ok(())
}

/// Lets `user` open the standard streams by name, such as `/dev/stdin`. They are this command's own
/// pipes, or `/dev/null`.
fn chown_standard_pipes(user: Uid) -> io::Result<()> {
    for stream in [io::stdin().as_fd(), io::stdout().as_fd(), io::stderr().as_fd()] {
        if FileType::from_raw_mode(rustix::fs::fstat(stream)?.st_mode) == FileType::Fifo {
            std::os::unix::fs::fchown(stream, Some(user.as_raw()), None)?;
        }
    }
    Ok(())
}

/// Closes every descriptor except the three standard streams.
fn close_inherited_files() -> io::Result<()> {
    let mut descriptors: Vec<RawFd> = Vec::new();
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let name = entry?.file_name();
        if let Some(descriptor) = name.to_str().and_then(|text| text.parse::<RawFd>().ok()) {
            descriptors.push(descriptor);
        }
    }

    for descriptor in descriptors.into_iter().filter(|number| *number > libc::STDERR_FILENO) {
        match nix::unistd::close(descriptor) {
            // `EBADF` is for the descriptor that listed the directory, which is closed already.
            Ok(()) | Err(nix::Error::EBADF) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
