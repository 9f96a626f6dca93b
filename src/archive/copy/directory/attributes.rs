//! Sets the owner, mode, extended attributes, policy, times and flags of a name that was copied.
//!
//! The order matters: the replication policy is set before the content is written, the ordinary
//! attributes after it, and the chattr flags last.

use std::fs::{self, Permissions};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use cairnfs_base::runtime::{Refusal, descriptor_path};
use cairnfs_base::types::{FileKind, acl, printable};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT, XattrFlags, lsetxattr};

use super::destination::{Destination, open_for_reading};
use super::job::{Job, Restored, Step};
use crate::copy::node::Node;

/// Returns whether running the file gives a user additional rights, as a set-user-ID file does.
pub(super) fn is_privileged(node: &Node) -> bool {
    node.kind == FileKind::File
        && (node.mode.is_some_and(|mode| mode & acl::SETUID_AND_SETGID != 0)
            || node.xattrs.iter().any(|(name, _)| name == acl::CAPABILITIES.as_bytes()))
}

/// Narrows the permissions of an existing directory before files are restored into it, so that they
/// are not exposed to users whom the saved permissions exclude.
pub(super) fn restrict(directory: impl AsFd, step: &Step, job: Job<'_>) {
    if !job.options.attributes {
        return;
    }

    let restricted = match (step.node.saved_attributes(), step.node.saved_access()) {
        (Some(attributes), _) => attributes.restrict(directory),
        (None, Some(access)) => access.narrow(directory),
        (None, None) => Ok(()),
    };
    // A failure is only logged here, because `apply` meets it again at the end and reports it.
    if let Err(error) = restricted {
        tracing::debug!(%error, "cannot restrict a directory");
    }
}

/// Sets the node's policy. This precedes the content, so that no copy goes to a backend that the
/// policy excludes.
pub(super) fn apply_policy(path: &Path, step: &Step, job: Job<'_>, report: &mut Restored) {
    let policy = &step.node.policy;
    if policy.is_empty() {
        return;
    }

    if job.grafter.is_none() {
        report.unapplied_rules += 1;
    } else if let Err(error) =
        lsetxattr(path, "user.cairn.policy", policy.as_bytes(), XattrFlags::empty())
    {
        let reason = format!("cannot set the policy `{}`: {error}", printable(policy));
        report.add_unset_attribute(&step.path, reason);
    }
}

/// Sets the immutable and append-only flags, after which nothing else can be set or linked.
pub(super) fn apply_flags(destination: &Destination, step: &Step, report: &mut Restored) {
    let added = destination
        .resolve(&step.path)
        .and_then(|final_path| step.node.flags().add_to(&open_for_reading(&final_path)?));
    if let Err(error) = added {
        report
            .add_unset_attribute(&step.path, format_args!("cannot set the chattr flags: {error}"));
    }
}

/// Sets the attributes that `UnixFS` itself can hold, for a node that has no others.
fn set_mode_and_time(path: &Path, node: &Node) -> io::Result<()> {
    if let Some(mode) = node.mode.filter(|_| node.kind != FileKind::Symlink) {
        // The owner is unknown, so a set-user-ID or set-group-ID program would run with the rights
        // of whoever copied it.
        fs::set_permissions(path, Permissions::from_mode(mode & !acl::SETUID_AND_SETGID))?;
    }

    let Some(mtime) = node.mtime else { return Ok(()) };
    let times = Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: mtime.seconds, tv_nsec: mtime.nanoseconds.into() },
    };
    Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::empty())?)
}

/// Sets everything but the policy and the flags. Failures are only recorded, so that the copy goes
/// on.
pub(super) fn apply(file: impl AsFd, step: &Step, job: Job<'_>, report: &mut Restored) {
    let node = &step.node;
    if !job.options.attributes {
        return;
    }

    if !node.quota.is_empty() {
        if job.grafter.is_some() {
            report.quotas.push((job.options.path_of(&step.path), node.quota.clone()));
        } else {
            report.unapplied_rules += 1;
        }
    }

    let refusals = if let Some(attributes) = node.saved_attributes() {
        attributes.apply(file)
    } else {
        let error = set_mode_and_time(&descriptor_path(&file), node).err();
        Vec::from_iter(error.map(|error| Refusal { attribute: "the mode or time".into(), error }))
    };

    // Only root can give files away, so for other users that failure is expected.
    let is_root = rustix::process::geteuid().is_root();
    for refusal in refusals {
        if !is_root && refusal.attribute == Refusal::OWNER {
            continue;
        }

        // A user may restore into a directory of someone else's, which keeps its own attributes.
        if !is_root && step.path.is_empty() {
            report.warnings.add(&step.path, refusal);
        } else {
            report.add_unset_attribute(&step.path, refusal);
        }
    }
}
