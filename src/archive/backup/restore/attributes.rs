//! Sets the owner, mode, extended attributes, policy, times and flags of a restored name.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, lchown};
use std::path::Path;

use data_encoding::BASE64;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, XattrFlags, lsetxattr, utimensat};

use super::job::{Options, Restored, Step};
use crate::content::unescape_name;
use crate::metadata::InodeFlags;
use crate::types::{FileKind, Timestamp, printable};

const SETUID_AND_SETGID: u32 = 0o6000;

fn timespec(time: Timestamp) -> Timespec {
    Timespec { tv_sec: time.seconds, tv_nsec: time.nanoseconds.into() }
}

/// Sets the entry's policy. This precedes the content, so that no copy goes to a backend that the
/// policy excludes.
pub(super) fn apply_policy(place: &Path, step: &Step, options: &Options, report: &mut Restored) {
    let policy = &step.entry.policy;
    if policy.is_empty() {
        return;
    }
    if !options.into_mount {
        report.unapplied_rules += 1;
    } else if let Err(error) =
        lsetxattr(place, "user.cairn.policy", policy.as_bytes(), XattrFlags::empty())
    {
        let reason = format!("cannot set the policy `{}`: {error}", printable(policy));
        report.warnings.add(&step.path, reason);
    }
}

/// Sets the immutable and append-only flags, after which nothing else can be set or linked.
pub(super) fn apply_flags(step: &Step, options: &Options, report: &mut Restored) {
    let stored = step.entry.xattrs.get(InodeFlags::ATTRIBUTE);
    let Some(letters) = stored.filter(|_| options.attributes) else { return };
    // The destination itself may be a symbolic link to a directory.
    let place = options.place(if step.path.is_empty() { b"." } else { &step.path });
    let set = BASE64.decode(letters.as_bytes()).map_err(io::Error::other).and_then(|letters| {
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK)
            .open(place)?;
        InodeFlags::from_letters(&letters).add_to(&file)
    });
    if let Err(error) = set {
        report.warnings.add(&step.path, format_args!("cannot set the chattr flags: {error}"));
    }
}

/// Sets everything but the policy and the flags. Failures are warnings, because the content is
/// restored.
pub(super) fn apply(place: &Path, step: &Step, options: &Options, report: &mut Restored) {
    let entry = &step.entry;
    if !options.attributes {
        return;
    }
    if !entry.quota.is_empty() && options.into_mount {
        report.quotas.push((place.to_owned(), entry.quota.clone()));
    } else if !entry.quota.is_empty() {
        report.unapplied_rules += 1;
    }
    let mut check = |what: &str, result: io::Result<()>| {
        if let Err(error) = result {
            report.warnings.add(&step.path, format_args!("cannot set {what}: {error}"));
        }
    };
    // Changing the owner clears the setuid bit and capabilities, so it comes first.
    let owned = lchown(place, Some(entry.uid), Some(entry.gid));
    // Without its owner, a setuid program would run as whoever restored it.
    let keeps_bits = owned.is_ok() || entry.kind == FileKind::Directory;
    let mode = if keeps_bits { entry.mode } else { entry.mode & !SETUID_AND_SETGID };
    // Only root can give files away, so for other users a failure is expected.
    if rustix::process::geteuid().is_root() {
        check("the owner", owned);
    }
    // Setting an access ACL changes the mode, which may then forbid setting other attributes.
    let mut xattrs: Vec<_> =
        entry.xattrs.iter().filter(|(name, _)| *name != InodeFlags::ATTRIBUTE).collect();
    xattrs.sort_by_key(|(name, _)| name.starts_with("system."));
    for (name, value) in xattrs {
        let set = BASE64.decode(value.as_bytes()).map_err(io::Error::other).and_then(|value| {
            Ok(lsetxattr(place, unescape_name(name).as_slice(), &value, XattrFlags::empty())?)
        });
        check(&printable(name), set);
    }
    if entry.kind != FileKind::Symlink {
        check("the mode", fs::set_permissions(place, Permissions::from_mode(mode & 0o7777)));
    }
    let times =
        Timestamps { last_access: timespec(entry.atime), last_modification: timespec(entry.mtime) };
    check(
        "the times",
        utimensat(CWD, place, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into),
    );
}
