//! Finds the processes that use a directory tree, through `/proc`.
//!
//! Only the processes that this user may inspect are seen, and they come and go during the scan, so
//! an entry that cannot be read is skipped.

use std::collections::{HashMap, HashSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use super::mounts::Mount;
use crate::types::printable;

/// The most uses that a scan returns, apart from those for writing.
const MAX_USES: usize = 4096;

/// The owner's permission bits. On a link in `/proc/PID/fd`, they give the descriptor's access
/// mode.
const OWNER_READ: u32 = 0o400;
const OWNER_WRITE: u32 = 0o200;

/// The kernel encodes a device number as the major number above this many bits of minor number.
const MINOR_BITS: u32 = 20;

/// The way in which a process uses a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum UseKind {
    /// Open for writing, or in a shared mapping that is writable.
    Writing,
    /// The subject of an inotify watch.
    Watching,
    Reading,
    WorkingDirectory,
}

/// One process's use of one path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FileUse {
    pub kind: UseKind,
    pub pid: u32,
    pub program: String,
    pub path: PathBuf,
}

impl fmt::Display for FileUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = match self.kind {
            UseKind::Writing => "is writing to",
            UseKind::Watching => "is watching",
            UseKind::Reading => "is reading",
            UseKind::WorkingDirectory => "has its working directory in",
        };
        let path = printable(&self.path.to_string_lossy());
        write!(f, "{} (process {}) {verb} {path}", printable(&self.program), self.pid)
    }
}

/// A running process, with its directory in `/proc`.
struct Process {
    pid: u32,
    dir: PathBuf,
}

/// An open file descriptor of a [`Process`].
struct Descriptor {
    /// Its link in `/proc/PID/fd`.
    entry: fs::DirEntry,
    /// The target of that link.
    path: PathBuf,
}

/// Lists a directory, ignoring both a failure to open it and the entries that cannot be read.
fn readable_entries(directory: &Path) -> impl Iterator<Item = fs::DirEntry> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

impl Process {
    /// Lists all processes except this one.
    fn others() -> impl Iterator<Item = Self> {
        readable_entries(Path::new("/proc")).filter_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            (pid != std::process::id()).then(|| Self { pid, dir: entry.path() })
        })
    }

    /// Reads the file `name` in `/proc/PID`. Returns an empty string if that fails.
    fn read_text(&self, name: impl AsRef<Path>) -> String {
        String::from_utf8_lossy(&fs::read(self.dir.join(name)).unwrap_or_default()).into_owned()
    }

    /// Lists the process's descriptors, except those that cannot be read.
    fn descriptors(&self) -> impl Iterator<Item = Descriptor> {
        readable_entries(&self.dir.join("fd")).filter_map(|entry| {
            let path = fs::read_link(entry.path()).ok()?;
            Some(Descriptor { entry, path })
        })
    }

    fn file_use(&self, kind: UseKind, path: PathBuf) -> FileUse {
        FileUse { kind, pid: self.pid, program: self.read_text("comm").trim_end().to_owned(), path }
    }

    fn uses_below(&self, top: &Path) -> Vec<FileUse> {
        let mut uses = self.descriptors_below(top);
        uses.extend(self.mappings_below(top));
        uses.extend(self.working_directory_below(top));
        uses
    }

    fn descriptors_below(&self, top: &Path) -> Vec<FileUse> {
        let mut uses = Vec::new();
        for Descriptor { entry, path } in self.descriptors() {
            if !path.starts_with(top) {
                continue;
            }

            let mode = entry.metadata().map_or(OWNER_READ, |link| link.mode());
            // A descriptor without access (`O_PATH`) for `top` itself is not a use. After `cairn
            // adopt` has turned a folder into a mount, the daemon has such a descriptor for the
            // directory that the mount covers.
            if mode & (OWNER_READ | OWNER_WRITE) == 0 && path == top {
                continue;
            }

            let kind = if mode & OWNER_WRITE == 0 { UseKind::Reading } else { UseKind::Writing };
            uses.push(self.file_use(kind, path));
        }
        uses
    }

    fn mappings_below(&self, top: &Path) -> Vec<FileUse> {
        let mut uses = Vec::new();
        // A line is `ADDRESSES PERMISSIONS OFFSET DEVICE INODE PATH`. The permissions end in `s`
        // for a shared mapping, whose changes reach the file.
        for line in self.read_text("maps").lines() {
            let path = Path::new(line.find('/').map_or("", |start| &line[start..]));
            if path.starts_with(top) {
                let permissions = line.split(' ').nth(1).unwrap_or_default();
                let can_write = permissions.contains('w') && permissions.ends_with('s');
                let kind = if can_write { UseKind::Writing } else { UseKind::Reading };
                uses.push(self.file_use(kind, path.to_owned()));
            }
        }
        uses
    }

    fn working_directory_below(&self, top: &Path) -> Option<FileUse> {
        let directory = fs::read_link(self.dir.join("cwd")).ok()?;
        directory.starts_with(top).then(|| self.file_use(UseKind::WorkingDirectory, directory))
    }
}

/// Returns how other processes use the canonical path `top` and the files below it, writers first.
/// It does not access `top`.
pub fn uses_below(top: &Path) -> Vec<FileUse> {
    let mut uses = Vec::new();
    for found in Process::others().flat_map(|process| process.uses_below(top)) {
        if found.kind == UseKind::Writing || uses.len() < MAX_USES {
            uses.push(found);
        }
    }
    uses.sort();
    uses.dedup();
    uses
}

/// The programs that have files below one directory open for writing.
pub struct Writers(HashMap<PathBuf, Vec<String>>);

impl Writers {
    /// Stands for a writer that `/proc` does not show.
    pub const UNKNOWN: &str = "a program of another user, container or machine";

    /// Finds the writers below the canonical path `top`, which it does not access.
    pub fn below(top: &Path) -> Self {
        let mut writers: HashMap<PathBuf, Vec<String>> = HashMap::new();
        for found in uses_below(top).into_iter().filter(|found| found.kind == UseKind::Writing) {
            let program = format!("{} (process {})", printable(&found.program), found.pid);
            writers.entry(found.path).or_default().push(program);
        }
        Self(writers)
    }

    /// Names the programs that are writing to `path`.
    pub fn of(&self, path: &Path) -> Option<String> {
        Some(self.0.get(path)?.join(", "))
    }
}

/// Returns the processes that have an inotify watch on `directory`.
pub fn watchers_of(directory: &Path) -> std::io::Result<Vec<FileUse>> {
    let metadata = fs::metadata(directory)?;
    // `/proc/PID/fdinfo` has a line for each watch, with its inode and device in hexadecimal.
    let device =
        rustix::fs::major(metadata.dev()) << MINOR_BITS | rustix::fs::minor(metadata.dev());
    let watch_fields = format!(" ino:{:x} sdev:{device:x} ", metadata.ino());
    let is_watching = |process: &Process| {
        process.descriptors().any(|Descriptor { entry, path }| {
            path.as_os_str() == "anon_inode:inotify"
                && process
                    .read_text(Path::new("fdinfo").join(entry.file_name()))
                    .contains(&watch_fields)
        })
    };
    let watchers = Process::others().filter(is_watching);
    Ok(watchers.map(|process| process.file_use(UseKind::Watching, directory.to_owned())).collect())
}

/// Returns the mount table of each other mount namespace, with the name of one process in it.
pub fn other_mount_tables() -> Vec<(String, Vec<Mount>)> {
    // `None` stands for a namespace that cannot be read, which is skipped like this process's own.
    let mut seen_namespaces = HashSet::from([fs::read_link("/proc/self/ns/mnt").ok(), None]);
    let mut tables = Vec::new();
    for process in Process::others() {
        if seen_namespaces.insert(fs::read_link(process.dir.join("ns/mnt")).ok()) {
            let name =
                format!("{} (process {})", process.read_text("comm").trim_end(), process.pid);
            tables.push((name, Mount::parse_table(&process.read_text("mountinfo"))));
        }
    }
    tables
}
