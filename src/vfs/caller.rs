//! The process behind a request, as proc(5) describes it.
//!
//! A FUSE request names only a thread, a user and a group. Supplementary groups, capabilities,
//! ancestors and open files are read from `/proc` when they are needed.

use std::cell::Cell;
use std::fs::{read_dir, read_to_string};

use cairnfs_base::types::Ino;
use serde::{Deserialize, Serialize};

const MAX_ANCESTORS: usize = 64;

thread_local! {
    /// The ID of the program's thread that made the request which this daemon thread has just read
    /// from the kernel.
    pub(crate) static CALLING_THREAD: Cell<u32> = const { Cell::new(0) };
}

/// Returns the rest of the first line that starts with `key`, or an empty string.
fn field<'t>(text: &'t str, key: &str) -> &'t str {
    text.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default().trim()
}

/// Returns a field of the status file, or an empty string if the process has exited.
fn status(pid: u32, key: &str) -> String {
    field(&read_to_string(format!("/proc/{pid}/status")).unwrap_or_default(), key).to_owned()
}

/// Returns the ID of a thread's process, followed by those of its ancestors.
pub(super) fn ancestry(thread: u32) -> Vec<u32> {
    let parent = |pid: &u32| status(*pid, "PPid:").parse().ok().filter(|parent| *parent > 0);
    std::iter::successors(status(thread, "Tgid:").parse().ok(), parent)
        .take(MAX_ANCESTORS)
        .collect()
}

/// Returns the inodes that a thread has open on any Cairn mount, without a request to that mount.
pub(super) fn open_inodes(thread: u32) -> Vec<Ino> {
    // A line of `mountinfo` starts with the mount's ID, and has its type after a dash.
    let table = std::fs::read(format!("/proc/{thread}/mountinfo")).unwrap_or_default();
    let table = String::from_utf8_lossy(&table);
    let mounts: Vec<_> = table
        .lines()
        .filter(|line| line.contains(" - fuse.cairn "))
        .filter_map(|line| line.split(' ').next())
        .collect();

    // `fdinfo` has a file for each descriptor, which names its mount and its inode.
    let inode = |entry: std::fs::DirEntry| {
        let text = read_to_string(entry.path()).ok()?;
        if !mounts.contains(&field(&text, "mnt_id:")) {
            return None;
        }
        field(&text, "ino:").parse().ok().map(Ino)
    };

    let Ok(descriptors) = read_dir(format!("/proc/{thread}/fdinfo")) else { return Vec::new() };
    descriptors.flatten().filter_map(inode).collect()
}

/// The credentials of a process that travel with a forwarded call.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Credentials {
    groups: Vec<u32>,
    keeps_privileges: bool,
}

/// The process that made a request. The kernel omits `uid` and `gid` only on an idmapped mount,
/// which Cairn does not enable.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Caller {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    /// The ID of the calling thread, or 0 for a process on another machine.
    #[serde(skip)]
    pid: u32,
    /// Set by [`Self::resolved`]. Without it, the credentials are read from `/proc` on each use.
    credentials: Option<Credentials>,
}

impl Caller {
    pub fn new(uid: Option<u32>, gid: Option<u32>, pid: u32) -> Self {
        Self { uid, gid, pid, credentials: None }
    }

    /// Reads the credentials from `/proc` and stores them, so that the call can be forwarded to
    /// another machine, which cannot look them up.
    pub fn resolved(self) -> Self {
        let credentials =
            Credentials { groups: self.groups(), keeps_privileges: self.keeps_privileges() };
        Self { credentials: Some(credentials), ..self }
    }

    pub fn is_root(&self) -> bool {
        self.uid == Some(0)
    }

    /// Returns the primary and the supplementary groups.
    pub fn groups(&self) -> Vec<u32> {
        if let Some(credentials) = &self.credentials {
            return credentials.groups.clone();
        }
        let listed = status(self.pid, "Groups:");
        self.gid
            .into_iter()
            .chain(listed.split_whitespace().filter_map(|word| word.parse().ok()))
            .collect()
    }

    /// Returns whether setuid and setgid survive a change by this process (`CAP_FSETID` in
    /// capabilities(7)). Root inside a container counts as an ordinary user.
    pub fn keeps_privileges(&self) -> bool {
        const FSETID: u64 = 1 << 4;
        if let Some(credentials) = &self.credentials {
            return credentials.keeps_privileges;
        }
        self.is_root()
            && u64::from_str_radix(&status(self.pid, "CapEff:"), 16).unwrap_or(0) & FSETID != 0
    }
}
