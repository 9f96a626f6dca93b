//! Restores a backup directly into the volume, for HTTP clients. The blocks are stored as they are,
//! so every file keeps its CID, and the tree appears atomically.

use std::collections::HashMap;

use data_encoding::BASE64;

use super::create::known_location;
use super::target::Job;
use super::transfer::{create_atomically, resolve_new_entry};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::admin::pin::replicate_to::replicate_to;
use crate::archive::backup::Progress;
use crate::archive::backup::browse::{Browser, Visit, Walk};
use crate::archive::backup::error::{BackupError, catch_damage};
use crate::archive::backup::manifest::Entry;
use crate::content::{ContentError, inline_block, measure_file, unescape_name};
use crate::metadata::{NewNode, QuotaLimits, SetAttributes, overriding_flags};
use crate::protocol::operations::backup::{ImportBackup, ImportedBackup};
use crate::protocol::operations::pins::What;
use crate::store::PackTicket;
use crate::types::error::{Result, failed};
use crate::types::{Block, Cid, FileKind, Ino, Name, acl, printable, printable_path};
use crate::vfs::{GraftContent, Making, VfsError};
use crate::volume::Volume;
use crate::volume::spool::Spool;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ImportBackup>()];

/// Size in bytes of each batch of blocks that is appended to the store.
const BATCH_BYTES: usize = 4 << 20;

fn store_failure(error: impl std::fmt::Display) -> BackupError {
    BackupError::Failed(format!("cannot use the local store: {error}"))
}

fn store_blocks(
    volume: &Volume,
    browser: &mut Browser<'_>,
    top: &Entry,
    progress: Progress<'_>,
) -> Result<(), BackupError> {
    let (mut batch, mut bytes, mut last) = (Vec::new(), 0, PackTicket::default());
    let mut sink = |block: Block| {
        bytes += size_of::<Block>() + block.data.len();
        batch.push(block);
        if bytes >= BATCH_BYTES {
            last =
                volume.store.append(&std::mem::take(&mut batch)).map_err(store_failure)?.max(last);
            bytes = 0;
        }
        Ok(())
    };
    browser.read_blocks(top, &mut sink, progress)?;
    let last = volume.store.append(&batch).map_err(store_failure)?.max(last);
    volume.store.sync(last).map_err(store_failure)
}

/// Measures a file in the local store. Fails with `Damaged` if a block is absent.
fn content_of(volume: &Volume, entry: &Entry) -> Result<GraftContent, BackupError> {
    let absent = |id: &Cid| BackupError::Damaged(format!("block {id} is in no intact part"));
    let mut load = |id: &Cid| -> Result<_, ContentError> {
        let stored = inline_block(id).map_or_else(|| volume.store.get(id), |data| Ok(Some(data)));
        Ok(stored.map_err(store_failure)?.ok_or_else(|| absent(id))?)
    };
    let mut len = |id: &Cid| -> Result<u64, ContentError> {
        if let Some(data) = inline_block(id) {
            return Ok(data.len() as u64);
        }
        Ok(volume.store.locate(id).map_err(store_failure)?.ok_or_else(|| absent(id))?.len.into())
    };
    let found = measure_file(&entry.node_cid()?, &mut load, &mut len)?;
    let profile = match found.profile.map(|profile| profile.name) {
        Some(name) if name == volume.identity.profile => "",
        name => name.unwrap_or("foreign"),
    };
    Ok(GraftContent { link: found.link, blocks: found.blocks, profile: profile.to_owned() })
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

/// Creates the names of a backup whose blocks are stored.
struct Builder<'b> {
    volume: &'b Volume,
    making: &'b Making,
    report: &'b mut ImportedBackup,
    /// The new inode of each hard-linked one.
    links: HashMap<u64, Ino>,
    /// The directories that get a quota once the tree is complete.
    quotas: Vec<(Vec<u8>, Ino, String)>,
}

impl Builder<'_> {
    /// Creates one name. Fails with `Damaged` if the backup cannot supply it.
    fn add(&mut self, place: (Ino, &Name), entry: &Entry, path: &[u8]) -> Result<Ino, BackupError> {
        let fail =
            |error: VfsError| BackupError::Failed(format!("{}: {error}", printable_path(path)));
        let (volume, (parent, name)) = (self.volume, place);
        if let Some(known) = entry.link.and_then(|link| self.links.get(&link)) {
            return overriding_flags(|| volume.vfs.link(*known, parent, name))
                .map(|_| *known)
                .map_err(fail);
        }
        let has_content = entry.kind == FileKind::File && entry.size > 0;
        let content = has_content.then(|| content_of(volume, entry)).transpose()?;
        let mut xattrs = Vec::new();
        for (name, value) in &entry.xattrs {
            let value = BASE64.decode(value.as_bytes());
            xattrs.push((
                unescape_name(name),
                value.map_err(|e| BackupError::Damaged(e.to_string()))?,
            ));
        }
        let node = NewNode {
            kind: entry.kind,
            mode: entry.mode & 0o7777,
            umask: None,
            uid: entry.uid,
            gid: entry.gid,
            rdev: entry.rdev,
            target: unescape_name(&entry.target),
            now: volume.clock.now(),
        };
        // A directory gets the others last, because its flags would forbid new entries.
        xattrs.retain(|(name, _)| entry.kind != FileKind::Directory || name == acl::ACCESS);
        let attributes = attributes_of(entry);
        let ino =
            self.making.graft(parent, name, &node, &attributes, &xattrs, None).map_err(fail)?;
        // The policy precedes the content, so that no copy goes to a backend that it excludes.
        if !entry.policy.is_empty()
            && let Err(error) = self.making.set_policy(ino, &entry.policy)
        {
            let reason = format!("cannot set the policy `{}`: {error}", printable(&entry.policy));
            self.report.warnings.add(path, reason);
        }
        if let Some(content) = &content {
            self.making.fill(ino, content, &attributes).map_err(fail)?;
        }
        if let Some(origin) = &entry.origin {
            let blocks = entry.data().filter(|_| entry.kind == FileKind::Directory);
            match catch_damage(blocks.map(|file| content_of(volume, &file)).transpose())? {
                Ok(blocks) => self.making.set_origin(ino, origin, blocks).map_err(fail)?,
                Err(reason) => {
                    self.report.warnings.add(path, format_args!("it gets a new CID: {reason}"));
                }
            }
        }
        self.links.extend(entry.link.map(|link| (link, ino)));
        Ok(ino)
    }

    fn finish_directory(&mut self, ino: Ino, entry: &Entry, path: &[u8]) -> Result<(), VfsError> {
        let (namespace, now) = (&self.volume.namespace, self.volume.clock.now());
        for (name, value) in &entry.xattrs {
            let value = BASE64.decode(value.as_bytes()).unwrap_or_default();
            namespace.set_xattr(ino, &unescape_name(name), &value, (false, false), now)?;
        }
        if !entry.quota.is_empty() {
            self.quotas.push((path.to_vec(), ino, entry.quota.clone()));
        }
        self.volume.vfs.set_times(ino, &attributes_of(entry))
    }

    fn build(
        &mut self,
        browser: &mut Browser<'_>,
        mut walk: Walk,
        (top_parent, top_name): (Ino, &Name),
        progress: Progress<'_>,
    ) -> Result<(), BackupError> {
        let (mut parent, mut ancestors) = (top_parent, Vec::new());
        while let Some(visit) = walk.step(browser)? {
            progress("files created", self.report.files, None)?;
            match visit {
                Visit::Entry(name, entry) => {
                    let place = (parent, name.as_ref().unwrap_or(top_name));
                    let is_directory = entry.kind == FileKind::Directory;
                    match catch_damage(self.add(place, &entry, &walk.path))? {
                        Ok(ino) if is_directory => {
                            ancestors.push(std::mem::replace(&mut parent, ino));
                        }
                        Ok(_) => {
                            self.report.files += 1;
                            self.report.bytes += entry.size;
                        }
                        Err(reason) if is_directory || name.is_none() => {
                            let path = printable_path(&walk.path);
                            return Err(BackupError::Damaged(format!("{path}: {reason}")));
                        }
                        Err(reason) => self.report.damaged.add(&walk.path, reason),
                    }
                }
                Visit::Damage(reason) => self.report.damaged.add(&walk.path, reason),
                Visit::Leave(entry) => {
                    let finished = self.finish_directory(parent, &entry, &walk.path);
                    finished.map_err(|error| BackupError::Failed(error.to_string()))?;
                    parent = ancestors.pop().unwrap_or(top_parent);
                }
            }
        }
        Ok(())
    }
}

impl Operation for ImportBackup {
    fn run(self, context: Context<'_>) -> Result<ImportedBackup> {
        crate::backends::forget_rejected_passwords();
        let mut job = Job::of(context);
        let volume = job.volume;
        let backend = self.backend.as_deref().map(|id| known_location(volume, id)).transpose()?;
        let target = job.open_named(&self.target)?;
        let manifest = target.select(self.at.as_deref())?;
        let to = self.to.unwrap_or_else(|| format!("restored-{}", manifest.id).into());
        resolve_new_entry(volume, &to)?;
        let mut browser = Browser::open(&target)?;
        let top = browser.find(&manifest, &self.path)?;
        // Block garbage collection: the blocks are unreferenced until the tree is grafted.
        let hold = volume.store.hold();
        job.run("the restore", |progress| store_blocks(volume, &mut browser, &top, progress))?;
        let mut report = ImportedBackup { id: manifest.id, ..ImportedBackup::default() };
        let spool = Spool::new(&volume.dir).map_err(failed)?;
        let (quotas, path) =
            create_atomically(volume, job.mountpoint, &to, spool, |making, place| {
                let links = HashMap::new();
                let quotas = Vec::new();
                let report = &mut report;
                let mut builder = Builder { volume, making, report, links, quotas };
                let walk = Walk::new(&self.path, top);
                job.run("the restore", |progress| {
                    builder.build(&mut browser, walk, place, progress)
                })?;
                Ok(builder.quotas)
            })?;
        drop((hold, browser));
        report.path = format!("/{}", path.trim_matches('/'));
        for (path, ino, limits) in quotas {
            let set = limits
                .parse::<QuotaLimits>()
                .map_err(failed)
                .and_then(|limits| volume.vfs.set_quota(ino, limits).map_err(failed));
            if let Err(error) = set {
                report.warnings.add(&path, format_args!("cannot set the quota: {error}"));
            }
        }
        if let Some(id) = backend.filter(|id| !id.is_local()) {
            let placed = replicate_to(
                volume,
                job.client,
                &[What::Path(to)],
                id.as_str(),
                true,
                job.progress,
            );
            placed.map_err(|error| error.after(&format!("{} was restored", report.path)))?;
        }
        Ok(report)
    }
}
