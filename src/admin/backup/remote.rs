//! The backup commands for HTTP clients, which name a configured target.
//!
//! Each operation resolves the name to a location and its keys, opens the repository there, and
//! runs the same code of `archive::backup` as the command line. A [`Job`] reports the progress, and
//! stops the work when it is interrupted.

use std::io::Write;

use cairnfs_archive::backup::browse::tree::{BackupTree, TargetReader};
use cairnfs_archive::backup::browse::{Browser, ListedBackups};
use cairnfs_archive::backup::check::{Verified, verify};
use cairnfs_archive::backup::create::Created;
use cairnfs_archive::backup::prune::{Pruned, Pruning, prune};
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::backup::restore::drill;
use cairnfs_archive::copy::directory::Restored;
use cairnfs_archive::copy::tar::Download;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{FileKind, printable_path};
use cairnfs_volume::protocol::operations::backup::{
    BackupChange, BackupDirectory, BackupRecord, BrowseBackup, ChangeBackup, ChangedBackup,
    CreateBackup, DownloadBackup, DrillBackup, ExportBackup, ListBackups, PruneBackups,
    VerifyBackups,
};

use super::create::{create_backup, known_location};
use super::damage::{DamageRecord, Evidence};
use super::log::BackupLog;
use super::target::{Job, LocatedTarget, locate};
use super::transfer::client_output;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<ExportBackup>(),
    register::<ListBackups>(),
    register::<BrowseBackup>(),
    register::<DownloadBackup>(),
    register::<VerifyBackups>(),
    register::<DrillBackup>(),
    register::<PruneBackups>(),
    register::<ChangeBackup>(),
];

impl Operation for ExportBackup {
    fn run(self, context: Context<'_>) -> Result<Created> {
        let Self { path, target, backend, options } = self;
        let LocatedTarget { location: target, credentials, accepts_plaintext } =
            locate(context.volume, &target)?;
        let request = CreateBackup {
            path,
            target,
            backend,
            options,
            credentials,
            accepts_plaintext,
            must_exist: false,
        };
        create_backup(&mut Job::of(context), &request)
    }
}

impl Operation for ListBackups {
    fn run(self, context: Context<'_>) -> Result<ListedBackups> {
        let job = Job::of(context);
        let LocatedTarget { location, credentials, .. } = locate(job.volume, &self.target)?;
        job.refuse_own_directory(&location)?;

        let mut listing = ListedBackups { backups: Vec::new() };
        if Repository::exists(&location)? {
            listing = ListedBackups::from_heads(job.open(&location, &credentials)?.heads()?);
            DamageRecord::flag_damaged(&job.volume.dir, &location, &mut listing);
        }

        if let Some(id) = &self.backend {
            // Damaged backups are always listed.
            listing
                .backups
                .retain(|backup| backup.damage.is_some() || backup.backend.as_ref() == Some(id));
            // Report an unknown id only if nothing matched: a removed backend may still have
            // backups.
            if listing.backups.is_empty() {
                known_location(job.volume, id)?;
            }
        }
        Ok(listing)
    }
}

impl Operation for BrowseBackup {
    fn run(self, context: Context<'_>) -> Result<BackupDirectory> {
        let mut job = Job::of(context);
        let target = job.open_named(&self.target)?;
        job.watch(&target, |_| list(&self, &target))
    }
}

fn list(request: &BrowseBackup, target: &Repository) -> Result<BackupDirectory> {
    let manifest = target.select(request.at.as_deref())?;
    let mut browser = Browser::open(target)?;
    let directory = browser.find(&manifest, &request.path)?;
    if directory.kind != FileKind::Directory {
        return Err(usage(format!("{} is not a directory", printable_path(&request.path))));
    }

    // One entry beyond the limit shows whether another page follows.
    let mut entries = browser.page(&request.path, &directory, &request.after, request.limit + 1)?;
    let has_more = entries.len() > request.limit;
    entries.truncate(request.limit);
    let last_name = entries.last().and_then(|entry| entry.href.rsplit('/').next());
    let next = if has_more { last_name.map(str::to_owned) } else { None };

    let created = rfc3339(manifest.created);
    Ok(BackupDirectory { id: manifest.id, created, source: manifest.path, entries, next })
}

impl Operation for DownloadBackup {
    fn run(self, context: Context<'_>) -> Result<()> {
        let mut job = Job::of(context);
        let out = client_output(job.client, self.fd)?;
        let target = job.open_named(&self.target)?;
        job.watch(&target, |job| download(&self, job, &target, out))
    }
}

fn download(
    request: &DownloadBackup,
    job: &mut Job<'_>,
    target: &Repository,
    mut out: impl Write,
) -> Result<()> {
    let manifest = target.select(request.at.as_deref())?;
    let reader = TargetReader::open(target)?;
    let tree = BackupTree::new(&reader, &manifest)?;
    let source = tree.subtree(&request.path)?;
    if !request.as_tar && source.top.kind != FileKind::File {
        return Err(usage(format!("/{} is not a regular file", printable_path(&request.path))));
    }

    let name = request.path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty());
    job.run("the download", |progress| {
        let download = Download::new(&reader, &mut out, progress)?;
        if request.as_tar {
            download.tar(name.unwrap_or(manifest.id.as_bytes()), &source)
        } else {
            download.file(&source.top)
        }
    })
}

impl Operation for VerifyBackups {
    fn run(self, context: Context<'_>) -> Result<Verified> {
        let mut job = Job::of(context);
        let target = job.open_named(&self.target)?;
        let report =
            job.run("the verification", |progress| verify(&target, self.fraction, progress))?;
        job.review(&target, Evidence::Verified(&report));
        Ok(report)
    }
}

impl Operation for DrillBackup {
    fn run(self, context: Context<'_>) -> Result<Restored> {
        let mut job = Job::of(context);
        let scratch = std::env::temp_dir();
        let target = job.open_named(&self.target)?;
        let manifest = job.watch(&target, |_| Ok(target.select(self.at.as_deref())?))?;
        job.refuse_in_mount(&scratch)?;

        let report = job.watch(&target, |job| {
            job.run("the drill", |progress| drill(&target, &manifest, &scratch, progress))
        })?;
        job.review(&target, Evidence::Restored(&report));

        // A target may also hold backups of other volumes, whose drills do not belong in this log.
        if manifest.volume == job.volume.identity.id.to_string() {
            let location = locate(job.volume, &self.target)?.location;
            let record =
                BackupRecord::of_drill(std::slice::from_ref(&manifest), &location, &report);
            BackupLog::of(&job.volume.dir).note_drill(&location, &record);
        }

        Ok(report)
    }
}

impl Operation for PruneBackups {
    fn run(self, context: Context<'_>) -> Result<Pruned> {
        let mut job = Job::of(context);
        let target = job.open_named(&self.target)?;
        let pruning = Pruning { rules: self.rules, now: job.volume.clock.now(), schedule: None };
        let pruned = job.watch(&target, |job| {
            job.run("the prune", |progress| prune(&target, &pruning, self.dry_run, progress))
        })?;
        if !self.dry_run {
            job.review(&target, Evidence::Removal);
        }
        Ok(pruned)
    }
}

impl Operation for ChangeBackup {
    fn run(self, context: Context<'_>) -> Result<ChangedBackup> {
        let mut job = Job::of(context);
        let target = job.open_named(&self.target)?;
        match self.change {
            BackupChange::Held | BackupChange::Released => {
                let is_held = self.change == BackupChange::Held;
                target.set_hold(&self.id, is_held)?;
            }
            BackupChange::Removed => {
                target.remove(&self.id)?;
                job.review(&target, Evidence::Removal);
            }
        }
        Ok(ChangedBackup { id: self.id, state: self.change })
    }
}
