//! Resolves a path to its volume and sends commands to that volume.
//!
//! Commands use the daemon's control socket. If no daemon is running, this process opens the volume
//! and executes the command itself.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use super::output::Output;
use crate::daemon::offline;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::Handler;
use crate::protocol::request::{Message, Request, StreamRequest, decode};
use crate::protocol::socket::send;
use crate::runtime::Worker;
use crate::volume::identity::{Lock, default_volume};
use crate::volume::startup::{Intent, StartOptions};
use crate::volume::{Volume, VolumeMode};

/// A Cairn mount on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MountEntry {
    pub mountpoint: PathBuf,
    pub volume: PathBuf,
}

/// Decodes the octal escapes of /proc/self/mountinfo (proc(5)).
fn unescape(text: &str) -> PathBuf {
    let bytes = text.as_bytes();
    let (mut out, mut at) = (Vec::with_capacity(bytes.len()), 0);
    while at < bytes.len() {
        let code = bytes.get(at + 1..at + 4).and_then(|c| std::str::from_utf8(c).ok());
        match (bytes[at], code.and_then(|c| u8::from_str_radix(c, 8).ok())) {
            (b'\\', Some(byte)) => {
                out.push(byte);
                at += 4;
            }
            (byte, _) => {
                out.push(byte);
                at += 1;
            }
        }
    }
    std::ffi::OsString::from_vec(out).into()
}

/// Returns all Cairn mounts from the kernel's mount table, without accessing any of them.
pub(super) fn mounts() -> Vec<MountEntry> {
    let Ok(text) = std::fs::read_to_string("/proc/self/mountinfo") else { return Vec::new() };
    let entry = |line: &str| {
        let (left, right) = line.split_once(" - ")?;
        let mut right = right.split(' ');
        // The type is `fuse` for mounts made by root and `fuse.cairn` for fusermount3.
        matches!(right.next()?, "fuse" | "fuse.cairn").then_some(())?;
        let volume = unescape(right.next()?);
        let ours = volume.is_absolute() && crate::volume::identity::Identity::exists(&volume);
        ours.then(|| Some(MountEntry { mountpoint: unescape(left.split(' ').nth(4)?), volume }))?
    };
    text.lines().filter_map(entry).collect()
}

/// The volume that receives a command.
pub(super) struct Target {
    volume: PathBuf,
}

impl Target {
    /// Returns the volume that contains `path`, and the path relative to the volume root.
    pub fn of_path(path: &Path) -> Result<(Self, Vec<u8>), Failure> {
        Self::try_of_path(path)?.ok_or_else(|| {
            let text =
                format!("{} is not in a cairn mount; run `cairn mount` first", path.display());
            Failure::new(ErrorCode::NotFound, text)
        })
    }

    /// Like [`Target::of_path`], but returns `None` if `path` is not in a mount.
    pub fn try_of_path(path: &Path) -> Result<Option<(Self, Vec<u8>)>, Failure> {
        let mut absolute = std::path::absolute(path).map_err(failed)?;
        // Resolve symlinks in the parent only: subcommands operate on a final symlink itself.
        if let (Some(parent), Some(name)) = (absolute.parent(), absolute.file_name())
            && let Ok(parent) = parent.canonicalize()
        {
            absolute = parent.join(name);
        }
        let mut mounts = mounts();
        mounts.sort_by_key(|mount| std::cmp::Reverse(mount.mountpoint.as_os_str().len()));
        for mount in mounts {
            if let Ok(inner) = absolute.strip_prefix(&mount.mountpoint) {
                let inner = inner.as_os_str().as_bytes().to_vec();
                return Ok(Some((Self { volume: mount.volume }, inner)));
            }
        }
        Ok(None)
    }

    /// Selects a volume by directory or mountpoint, or the default volume for `None`.
    pub fn of_volume(volume: Option<PathBuf>) -> Result<Self, Failure> {
        let volume = std::path::absolute(volume.unwrap_or_else(default_volume)).map_err(failed)?;
        if let Some((mounted, below)) = Self::try_of_path(&volume)?
            && below.is_empty()
        {
            return Ok(mounted);
        }
        crate::volume::identity::Identity::load(&volume)?;
        Ok(Self { volume })
    }

    /// Selects `volume` if given, otherwise the mount that contains `path`, otherwise the default
    /// volume.
    pub fn of_volume_or_path(
        path: Option<PathBuf>,
        volume: Option<PathBuf>,
    ) -> Result<Self, Failure> {
        match path {
            Some(path) if volume.is_none() => Ok(Self::of_path(&path)?.0),
            _ => Self::of_volume(volume),
        }
    }

    /// Returns the volume directory.
    pub fn volume(&self) -> &Path {
        &self.volume
    }

    /// Opens the volume in this process.
    pub fn open(&self, intent: Intent) -> Result<Volume, Failure> {
        if Lock::is_held(&self.volume) {
            // The lock holder has no socket. If it is starting, the lock error identifies it; if it
            // is exiting, the lock is released shortly.
            drop(Lock::take(&self.volume)?);
        }
        Volume::start(&self.volume, &VolumeMode::default(), &StartOptions::new(intent))
    }

    /// Sends a request to the daemon, or executes it in this process if no daemon is running.
    pub fn call<R: Request>(&self, request: &R, output: &Output) -> Result<R::Response, Failure> {
        let message = Message::new(request)?;
        let mut bar = output.progress();
        let mut progress = |report| bar.show(&report);
        if let Some(response) = send(&self.volume, &message, &mut progress, &mut |_| true) {
            bar.clear();
            return decode(response?);
        }
        let handler = offline(self.open(intent_of(request))?);
        let pid = i32::try_from(std::process::id()).unwrap_or(0);
        let response = handler.call(&message, pid, &mut progress);
        bar.clear();
        handler.close()?;
        decode(response?)
    }

    /// Passes the daemon's stream to `item` until that returns `false` or the stream ends. Returns
    /// `None` if no daemon is running.
    pub fn subscribe<R: StreamRequest>(
        &self,
        request: &R,
        item: &mut dyn FnMut(R::Item) -> bool,
    ) -> Option<Result<R::Response, Failure>> {
        let message = match Message::new(request) {
            Ok(message) => message,
            Err(failure) => return Some(Err(failure)),
        };
        let mut failure = None;
        let mut forward =
            |value| decode(value).map_err(|e| failure = Some(e)).is_ok_and(&mut *item);
        let response = send(&self.volume, &message, &mut |_| {}, &mut forward)?;
        Some(failure.map_or_else(|| decode(response?), Err))
    }

    /// Like [`Target::subscribe`]. If no daemon is running, executes the request in this process
    /// until it finishes or SIGINT or SIGTERM arrives.
    pub fn serve<R: StreamRequest>(
        &self,
        request: &R,
        item: &mut dyn FnMut(R::Item) -> bool,
    ) -> Result<R::Response, Failure> {
        if let Some(response) = self.subscribe(request, item) {
            return response;
        }
        let message = Message::new(request)?;
        let terminated = termination_flag()?;
        let handler = offline(self.open(intent_of(request))?);
        let mut failure = None;
        let mut forward =
            |value| decode(value).map_err(|e| failure = Some(e)).is_ok_and(&mut *item);
        let response = handler.call_stream(&message, &mut |value| {
            value.is_none_or(&mut forward) && !terminated.load(Ordering::Acquire)
        });
        handler.close()?;
        failure.map_or_else(|| decode(response.unwrap_or(Ok(Value::Null))?), Err)
    }
}

fn intent_of(request: &impl Request) -> Intent {
    if request.is_read_only() { Intent::Inspect } else { Intent::Own }
}

/// Returns a flag that is set on SIGINT or SIGTERM. After this call, those signals do not terminate
/// the process.
fn termination_flag() -> Result<Arc<AtomicBool>, Failure> {
    use tokio::signal::unix::{SignalKind, signal};
    let failed = |error: std::io::Error| Failure::new(ErrorCode::Failed, error.to_string());
    let terminated = Arc::<AtomicBool>::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(failed)?;
    let (mut interrupt, mut terminate) = {
        let _inside = runtime.enter();
        let interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        (interrupt, signal(SignalKind::terminate()).map_err(failed)?)
    };
    let flag = Arc::clone(&terminated);
    let wait = move || {
        runtime.block_on(async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        });
        flag.store(true, Ordering::Release);
    };
    Worker::new("cairn-signals").run(wait).map_err(failed)?;
    Ok(terminated)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unescapes_mountinfo_paths() {
        assert_eq!(unescape("/a\\040b\\134c"), PathBuf::from("/a b\\c"));
    }
}
