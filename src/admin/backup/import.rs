//! Restores a backup directly into the volume, for HTTP clients. The blocks are stored as they are,
//! so every file keeps its CID, and the tree appears atomically.
//!
//! The tree is built under a hidden name, and its blocks enter the local store through an
//! [`Intake`]. Quotas are set once it has its real name. A damaged file is reported and skipped.
//!
//! An entry that was once imported from a CAR archive has an origin. For a directory, the backup
//! also has a block file. Both are restored, so that the entry keeps the CID that it was imported
//! with.

use std::collections::HashMap;

use cairnfs_archive::backup::Progress;
use cairnfs_archive::backup::browse::{Browser, Visit, Walk};
use cairnfs_archive::backup::error::{BackupError, catch_damage};
use cairnfs_archive::backup::manifest::Entry;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_base::content::unescape_name;
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_base::types::{
    BackendId, Cid, FileKind, Ino, Name, Timestamp, acl, printable, printable_path,
};
use cairnfs_metadata::{Checks, NewNode, QuotaLimits, SetAttributes};
use cairnfs_vfs::{Making, VfsError};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::backup::{ImportBackup, ImportedBackup};
use cairnfs_volume::protocol::operations::pins::What;
use cairnfs_volume::spool::Spool;
use data_encoding::BASE64;

use super::create::known_location;
use super::damage::Evidence;
use super::intake::{Intake, Role, await_copies};
use super::interruption::Interruption;
use super::target::Job;
use super::transfer::{create_atomically, resolve_new_entry};
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::replicate_to::replicate_to;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ImportBackup>()];

/// The name and the value of an extended attribute.
type Xattr = (Vec<u8>, Vec<u8>);

fn volume_failure(error: Error) -> BackupError {
    BackupError::Failed(error.to_string())
}

fn entry_failure(path: &[u8], error: &VfsError) -> BackupError {
    BackupError::Failed(format!("{}: {error}", printable_path(path)))
}

fn new_node(entry: &Entry, now: Timestamp) -> NewNode {
    NewNode {
        kind: entry.kind,
        mode: entry.mode & 0o7777,
        umask: None,
        uid: entry.uid,
        gid: entry.gid,
        rdev: entry.rdev,
        target: unescape_name(&entry.target),
        now,
    }
}

fn attributes_of(entry: &Entry) -> SetAttributes {
    SetAttributes {
        mode: Some(entry.mode),
        uid: Some(entry.uid),
        gid: Some(entry.gid),
        atime: Some(entry.atime),
        mtime: Some(entry.mtime),
        ..SetAttributes::default()
    }
}

/// Decodes the extended attributes with which an entry is created. A directory starts with only its
/// access ACL, because the flags among the others could forbid new entries.
fn initial_xattrs(entry: &Entry) -> Result<Vec<Xattr>, BackupError> {
    let mut xattrs = Vec::new();
    for (name, value) in &entry.xattrs {
        let value = BASE64.decode(value.as_bytes());
        let value = value.map_err(|error| BackupError::Damaged(error.to_string()))?;
        xattrs.push((unescape_name(name), value));
    }

    xattrs.retain(|(name, _)| entry.kind != FileKind::Directory || name == acl::ACCESS);
    Ok(xattrs)
}

/// Creates the tree of a backup.
struct TreeBuilder<'b, 't> {
    volume: &'b Volume,
    making: &'b Making,
    intake: Intake<'b>,
    browser: &'b mut Browser<'t>,
    loaded_bytes: u64,
    report: &'b mut ImportedBackup,
    /// The inode that was created for each group of hard links, by the group's id in the backup.
    links: HashMap<u64, Ino>,
    /// The directories that get a quota once the tree is complete.
    quotas: Vec<PendingQuota>,
}

/// The quota of a restored directory.
struct PendingQuota {
    path: Vec<u8>,
    ino: Ino,
    /// The limits, as the manifest spells them.
    limits: String,
}

impl PendingQuota {
    fn apply(&self, volume: &Volume) -> Result<()> {
        let limits: QuotaLimits = self.limits.parse().map_err(failed)?;
        volume.vfs.set_quota(self.ino, limits).map_err(failed)?;
        Ok(())
    }
}

impl TreeBuilder<'_, '_> {
    /// Copies the blocks of `file` for an inode. Fails with `Damaged` if the backup lacks one.
    fn copy(
        &mut self,
        ino: Ino,
        file: &Entry,
        role: Role,
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let mut load = |id: &Cid| {
            let block = self.browser.load(id)?;
            self.loaded_bytes += block.len() as u64;
            progress("bytes restored", self.loaded_bytes, None)?;
            Ok(block)
        };
        // The outer error is a failure of the volume, and the inner one a failure of the backup.
        let copy_result =
            self.intake.copy(ino, &file.node_cid()?, role, &mut load).map_err(volume_failure)?;
        Ok(copy_result?)
    }

    /// Creates `entry` as `name` in `parent`. Fails with `Damaged` if the backup cannot supply it.
    fn create_entry(
        &mut self,
        parent: Ino,
        name: &Name,
        entry: &Entry,
        path: &[u8],
        progress: Progress<'_>,
    ) -> Result<Ino, BackupError> {
        let fail = |error| entry_failure(path, &error);
        let volume = self.volume;
        if let Some(existing) = entry.link.and_then(|link| self.links.get(&link)) {
            volume.vfs.link_ignoring_flags(*existing, parent, name).map_err(fail)?;
            return Ok(*existing);
        }

        let xattrs = initial_xattrs(entry)?;
        let node = new_node(entry, volume.clock.now());
        let attributes = attributes_of(entry);
        let ino =
            self.making.graft(parent, name, &node, &attributes, &xattrs, None).map_err(fail)?;

        // The policy precedes the content, so that no copy goes to a backend that it excludes.
        if !entry.policy.is_empty()
            && let Err(error) = self.making.set_policy(ino, &entry.policy)
        {
            let reason = format!("cannot set the policy `{}`: {error}", printable(&entry.policy));
            self.report.warnings.add(path, reason);
            self.report.unset_attributes += 1;
        }

        if entry.kind == FileKind::File
            && entry.size > 0
            && let Err(error) = self.copy(ino, entry, Role::Data(attributes), progress)
        {
            volume.remove_tree(parent, name, Checks::IgnoreFlags).map_err(volume_failure)?;
            return Err(error);
        }

        self.restore_origin(ino, entry, path, progress)?;

        if let Some(link) = entry.link {
            self.links.insert(link, ino);
        }
        Ok(ino)
    }

    /// Restores the origin of an imported entry, which lets it keep its CID. For a directory,
    /// damage to the origin's blocks is only a warning.
    fn restore_origin(
        &mut self,
        ino: Ino,
        entry: &Entry,
        path: &[u8],
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let block_file = if entry.kind == FileKind::Directory { entry.data() } else { None };
        let Some(origin) = entry.origin.clone() else { return Ok(()) };
        let Some(file) = block_file else {
            let result = self.making.set_origin(ino, &origin, None);
            return result.map_err(|error| entry_failure(path, &error));
        };

        let copy_result = self.copy(ino, &file, Role::DirectoryNodes(origin), progress);
        if let Err(reason) = catch_damage(copy_result)? {
            self.report.warnings.add(path, format_args!("it gets a new CID: {reason}"));
        }
        Ok(())
    }

    /// Sets the extended attributes and the times of a directory that has all its entries.
    fn finish_directory(&mut self, ino: Ino, entry: &Entry, path: &[u8]) -> Result<(), VfsError> {
        let namespace = &self.volume.namespace;
        let now = self.volume.clock.now();
        let create_or_replace = (false, false);
        for (name, value) in &entry.xattrs {
            // `initial_xattrs` has already rejected a value that cannot be decoded.
            let value = BASE64.decode(value.as_bytes()).unwrap_or_default();
            namespace.set_xattr(ino, &unescape_name(name), &value, create_or_replace, now)?;
        }

        if !entry.quota.is_empty() {
            self.quotas.push(PendingQuota {
                path: path.to_vec(),
                ino,
                limits: entry.quota.clone(),
            });
        }
        self.volume.vfs.set_times(ino, &attributes_of(entry))
    }

    /// Creates the entries of `walk`, the first of them as `top_name` in `top_parent`. A damaged
    /// file is reported and skipped, but a damaged directory or top entry fails the restore.
    fn build(
        &mut self,
        mut walk: Walk,
        top_parent: Ino,
        top_name: &Name,
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let mut parent = top_parent;
        let mut ancestors = Vec::new();
        while let Some(visit) = walk.step(self.browser)? {
            progress("bytes restored", self.loaded_bytes, None)?;
            match visit {
                Visit::Entry(name, entry) => {
                    let new_name = name.as_ref().unwrap_or(top_name);
                    let is_directory = entry.kind == FileKind::Directory;
                    let is_top = name.is_none();
                    let result = self.create_entry(parent, new_name, &entry, &walk.path, progress);
                    match catch_damage(result)? {
                        Ok(ino) if is_directory => {
                            ancestors.push(std::mem::replace(&mut parent, ino));
                        }
                        Ok(_) => {
                            self.report.files += 1;
                            self.report.bytes += entry.size;
                        }
                        Err(reason) if is_directory || is_top => {
                            let path = printable_path(&walk.path);
                            return Err(BackupError::Damaged(format!("{path}: {reason}")));
                        }
                        Err(reason) => self.report.damaged.add(&walk.path, reason),
                    }
                }
                Visit::Damage(reason) => self.report.damaged.add(&walk.path, reason),
                Visit::Leave(entry) => {
                    let result = self.finish_directory(parent, &entry, &walk.path);
                    result.map_err(|error| BackupError::Failed(error.to_string()))?;
                    parent = ancestors.pop().unwrap_or(top_parent);
                }
            }
        }

        self.intake.flush().map_err(volume_failure)
    }
}

impl Operation for ImportBackup {
    fn run(self, context: Context<'_>) -> Result<ImportedBackup> {
        cairnfs_backends::forget_rejected_passwords();
        let mut job = Job::of(context);
        let volume = job.volume;
        let backend = self.backend.as_deref().map(|id| known_location(volume, id)).transpose()?;
        let target = job.open_named(&self.target)?;
        job.watch(&target, |job| import(self, job, &target, backend))
    }
}

/// Restores the backup from `target`, and copies the files to `backend` too.
fn import(
    request: ImportBackup,
    job: &mut Job<'_>,
    target: &Repository,
    backend: Option<BackendId>,
) -> Result<ImportedBackup> {
    let volume = job.volume;
    let manifest = target.select(request.at.as_deref())?;
    let destination = request.to.unwrap_or_else(|| format!("restored-{}", manifest.id).into());
    // Refuse an existing destination before the backup's tree is read.
    resolve_new_entry(volume, &destination)?;

    let mut browser = Browser::open(target)?;
    let top = browser.find(&manifest, &request.path)?;
    job.run("the restore", |progress| browser.expect_files(&top, progress))?;

    let mut report = ImportedBackup { id: manifest.id, ..ImportedBackup::default() };
    let spool = Spool::new(&volume.dir).map_err(failed)?;
    let interruption = Interruption::of_client(volume, job.client);
    let created =
        create_atomically(volume, job.mountpoint, &destination, spool, |making, parent, name| {
            let mut builder = TreeBuilder {
                volume,
                making,
                intake: Intake::new(volume, making, &interruption),
                browser: &mut browser,
                loaded_bytes: 0,
                report: &mut report,
                links: HashMap::new(),
                quotas: Vec::new(),
            };

            let walk = Walk::new(&request.path, top);
            job.run("the restore", |progress| builder.build(walk, parent, name, progress))?;
            Ok(builder.quotas)
        })?;
    drop(browser);
    if report.damaged.count > 0 {
        job.review(target, Evidence::Damage);
    }

    report.path = format!("/{}", created.display_path.trim_matches('/'));
    for quota in created.output {
        if let Err(error) = quota.apply(volume) {
            report.warnings.add(&quota.path, format_args!("cannot set the quota: {error}"));
            report.unset_attributes += 1;
        }
    }

    if let Some(shortage) = await_copies(volume, &destination, &report.damaged, job.progress)? {
        report.warnings.add(&request.path, shortage);
    }

    if let Some(id) = backend.filter(|id| !id.is_local()) {
        let selectors = [What::Path(destination)];
        let wait = true;
        let result = replicate_to(volume, job.client, &selectors, id.as_str(), wait, job.progress);
        result.map_err(|error| error.after(&format!("{} was restored", report.path)))?;
    }

    Ok(report)
}
