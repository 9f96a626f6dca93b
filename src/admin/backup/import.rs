//! Restores a backup directly into the volume, for HTTP clients. The blocks are stored as they are,
//! so every file keeps its CID, and the tree appears atomically.
//!
//! The tree is built under a hidden name by a [`VolumeSink`]. Quotas are set once it has its real
//! name. A damaged file is reported and skipped.

use cairnfs_archive::backup::browse::tree::{BackupTree, TargetReader};
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::copy::source::expect_all;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::Result;
use cairnfs_volume::protocol::operations::backup::{ImportBackup, ImportedBackup};
use cairnfs_volume::protocol::operations::pins::What;
use cairnfs_volume::spool::Spool;

use super::create::known_location;
use super::damage::Evidence;
use super::intake::await_copies;
use super::interruption::Interruption;
use super::sink::{Copied, NewEntry, VolumeSink};
use super::target::Job;
use super::transfer::{create_atomically, resolve_new_entry};
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::replicate_to::replicate_to;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ImportBackup>()];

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

    let reader = TargetReader::open(target)?;
    let tree = BackupTree::new(&reader, &manifest)?;
    let source = tree.subtree(&request.path)?;
    job.run("the restore", |progress| {
        expect_all(&source, &mut || progress("files listed", 0, None))
    })?;

    let spool = Spool::new(&volume.dir)?;
    let interruption = Interruption::of_client(volume, job.client);
    let created =
        create_atomically(volume, job.mountpoint, &destination, spool, |making, parent, name| {
            job.run("the restore", |progress| {
                let mut report_bytes =
                    |copied: &Copied| Ok(progress("bytes restored", copied.loaded_bytes, None)?);
                let mut sink = VolumeSink::new(volume, &interruption, &mut report_bytes);
                let entry = NewEntry { making, parent, name, shown_path: &request.path };
                sink.copy(&source, &entry, &mut |_, _| Ok(()))?;
                Ok(sink.copied)
            })
        })?;
    drop(tree);
    drop(reader);

    let mut copied = created.output;
    if copied.damaged.count > 0 {
        job.review(target, Evidence::Damage);
    }

    copied.set_quotas(volume);
    let mut report = ImportedBackup {
        id: manifest.id,
        path: format!("/{}", created.display_path.trim_matches('/')),
        files: copied.files,
        bytes: copied.bytes,
        damaged: copied.damaged,
        warnings: copied.warnings,
        unset_attributes: copied.unset_attributes,
    };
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
