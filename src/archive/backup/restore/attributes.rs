//! Sets the owner, mode, extended attributes, policy, times and flags of a restored name.
//!
//! A [`Step`] is one name of the restore plan, with its entry from the backup. The order matters:
//! the replication policy is set before the content is written, the ordinary attributes after it,
//! and the chattr flags last.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use cairnfs_base::content::unescape_name;
use cairnfs_base::runtime::{Refusal, SavedAttributes};
use cairnfs_base::types::{FileKind, acl, printable};
use cairnfs_metadata::InodeFlags;
use data_encoding::BASE64;
use rustix::fs::{XattrFlags, lsetxattr};

use super::job::{Options, Restored, Step};
use crate::backup::manifest::Entry;
use crate::destination::{Destination, open_for_reading};

/// Returns whether running the file gives a user additional rights, as a set-user-ID file does.
pub(super) fn is_privileged(entry: &Entry) -> bool {
    entry.kind == FileKind::File
        && (entry.mode & acl::SETUID_AND_SETGID != 0
            || entry.xattrs.contains_key(acl::CAPABILITIES))
}

/// Returns the ordinary attributes of an entry. The chattr flags, which a backup stores as an
/// extended attribute, are left to [`apply_flags`].
pub(super) fn saved_attributes(entry: &Entry) -> SavedAttributes {
    let decode = |(name, value): (&String, &String)| {
        // A damaged value becomes empty. The filesystem refuses a damaged ACL, after which the mode
        // is narrowed.
        (unescape_name(name), BASE64.decode(value.as_bytes()).unwrap_or_default())
    };
    let xattrs = entry.xattrs.iter().filter(|(name, _)| *name != InodeFlags::ATTRIBUTE);
    let Entry { uid, gid, mode, atime, mtime, .. } = *entry;
    SavedAttributes { uid, gid, mode, atime, mtime, xattrs: xattrs.map(decode).collect() }
}

/// Narrows the permissions of an existing directory before files are restored into it, so that they
/// are not exposed to users whom the backup's permissions exclude.
pub(super) fn restrict(directory: impl AsFd, step: &Step, options: &Options) {
    // A failure is only logged here, because `apply` meets it again at the end and reports it.
    if options.attributes
        && let Err(error) = saved_attributes(&step.entry).restrict(directory)
    {
        tracing::debug!(%error, "cannot restrict a directory");
    }
}

/// Sets the entry's policy. This precedes the content, so that no copy goes to a backend that the
/// policy excludes.
pub(super) fn apply_policy(path: &Path, step: &Step, options: &Options, report: &mut Restored) {
    let policy = &step.entry.policy;
    if policy.is_empty() {
        return;
    }

    if !options.into_mount {
        report.unapplied_rules += 1;
    } else if let Err(error) =
        lsetxattr(path, "user.cairn.policy", policy.as_bytes(), XattrFlags::empty())
    {
        let reason = format!("cannot set the policy `{}`: {error}", printable(policy));
        report.add_unset_attribute(&step.path, reason);
    }
}

/// Sets the immutable and append-only flags, after which nothing else can be set or linked.
pub(super) fn apply_flags(
    destination: &Destination,
    step: &Step,
    options: &Options,
    report: &mut Restored,
) {
    if !options.attributes {
        return;
    }

    let Some(encoded_flags) = step.entry.xattrs.get(InodeFlags::ATTRIBUTE) else { return };
    if let Err(error) = add_flags(destination, &step.path, encoded_flags) {
        report
            .add_unset_attribute(&step.path, format_args!("cannot set the chattr flags: {error}"));
    }
}

/// Adds flags to the file at `path`. `encoded_flags` has their chattr letters, in Base64.
fn add_flags(destination: &Destination, path: &[u8], encoded_flags: &str) -> io::Result<()> {
    let letters = BASE64.decode(encoded_flags.as_bytes()).map_err(io::Error::other)?;
    let flags = InodeFlags::from_letters(&letters);

    let final_path = destination.resolve(path)?;
    let file = open_for_reading(&final_path)?;
    flags.add_to(&file)
}

/// Sets everything but the policy and the flags. Failures are only recorded, so that the
/// restore goes on.
pub(super) fn apply(file: impl AsFd, step: &Step, options: &Options, report: &mut Restored) {
    let entry = &step.entry;
    if !options.attributes {
        return;
    }

    if !entry.quota.is_empty() {
        if options.into_mount {
            report.quotas.push((options.path_of(&step.path), entry.quota.clone()));
        } else {
            report.unapplied_rules += 1;
        }
    }

    // Only root can give files away, so for other users that failure is expected.
    let is_root = rustix::process::geteuid().is_root();
    for refusal in saved_attributes(entry).apply(file) {
        if !is_root && refusal.attribute == Refusal::OWNER {
            continue;
        }

        // A user may restore into a directory of someone else's, which keeps its own attributes.
        if !is_root && step.path.is_empty() && entry.kind == FileKind::Directory {
            report.warnings.add(&step.path, refusal);
        } else {
            report.add_unset_attribute(&step.path, refusal);
        }
    }
}
