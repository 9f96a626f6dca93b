//! `cairn cache`: downloads files ahead of their use, keeps them for offline use, and evicts them.
//!
//! The commands apply to a path and everything below it, and process its contents in batches, so
//! that their memory use is bounded. The kept paths are stored in the metadata as [`KeptPaths`].
//! Keeping a directory covers all its descendants.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;

use super::backup::interruption::Interruption;
use super::operation::{Context, Operation, Registered, register};
use super::ticking::with_ticks;
use crate::content::is_self_contained;
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::maintenance::{
    CachedPath, DropFromCache, DroppedPath, KeptInCache, KeptPath, ListKept, WarmCache,
};
use crate::replication::KeptPaths;
use crate::runtime::Cancel;
use crate::types::error::{Result, failed, usage};
use crate::types::{ByteSize, Cid, FileKind, Ino, printable_path};
use crate::volume::Volume;
use crate::volume::lookup::resolve;

pub(super) const OPERATIONS: &[Registered] =
    &[register::<WarmCache>(), register::<DropFromCache>(), register::<ListKept>()];

/// The files that are downloaded together.
const DOWNLOAD_BATCH: Amount = Amount { files: 64, bytes: 16 << 20 };
/// The files of one eviction, which scans the whole tree.
const EVICTION_BATCH: Amount = Amount { files: 16_384, bytes: u64::MAX };

/// A number of files and their total size.
#[derive(Debug, Clone, Copy, Default)]
struct Amount {
    files: u64,
    bytes: u64,
}

/// Processes one batch of root CIDs. The [`Amount`] is the total so far, including the batch.
type BatchWork<'w> = &'w mut dyn FnMut(&[Cid], Amount) -> Result<()>;

/// Collects file contents, and passes them to `work` whenever a batch is full.
struct Batcher<'b> {
    volume: &'b Volume,
    /// A batch is full when it reaches either of these limits.
    limit: Amount,
    work: BatchWork<'b>,
    batch: Vec<Cid>,
    batch_bytes: u64,
    total: Amount,
}

impl Batcher<'_> {
    /// Adds a content, unless it has no record or needs no stored blocks.
    fn add(&mut self, root: &Cid) -> Result<()> {
        let record = self.volume.namespace.content(root).map_err(failed)?;
        let Some(record) = record else { return Ok(()) };
        if is_self_contained(root) {
            return Ok(());
        }

        self.batch.push(*root);
        self.batch_bytes += record.stored_bytes();
        self.total.files += 1;
        self.total.bytes += record.stored_bytes();
        if self.batch.len() as u64 >= self.limit.files || self.batch_bytes >= self.limit.bytes {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        if self.batch.is_empty() {
            return Ok(());
        }
        self.batch_bytes = 0;
        (self.work)(&std::mem::take(&mut self.batch), self.total)
    }
}

/// Passes the contents of the files at or below `top` to `work`, in batches of about `limit`.
/// Returns the total.
fn in_batches(volume: &Volume, top: Ino, limit: Amount, work: BatchWork<'_>) -> Result<Amount> {
    let mut batcher = Batcher {
        volume,
        limit,
        work,
        batch: Vec::new(),
        batch_bytes: 0,
        total: Amount::default(),
    };

    // The walk cannot return the visitor's error, so the error is kept here.
    let mut outcome = Ok(());
    let walked = volume.namespace.each_file(top, &mut |_, root| {
        outcome = batcher.add(root);
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    walked.map_err(failed)?;
    outcome?;

    batcher.flush()?;
    Ok(batcher.total)
}

fn measure(volume: &Volume, top: Ino) -> Result<Amount> {
    in_batches(volume, top, EVICTION_BATCH, &mut |_, _| Ok(()))
}

fn require_cache(volume: &Volume) -> Result<()> {
    if volume.store.budget().is_some() {
        return Ok(());
    }
    Err(usage("the local store is a replica, which keeps every file")
        .with_hint("make it a cache with `cairn mount --local-role cache`"))
}

fn is_at_or_below(volume: &Volume, ino: Ino, top: Ino) -> Result<bool> {
    /// Ends the walk in a damaged tree.
    const MAX_DEPTH: usize = 4096;

    let mut ancestor = ino;
    for _ in 0..MAX_DEPTH {
        if ancestor == top || ancestor == Ino::ROOT {
            break;
        }
        ancestor = volume.namespace.inode(ancestor).map_err(failed)?.parent;
    }
    Ok(ancestor == top)
}

/// A path of the volume that a command names.
struct Target {
    ino: Ino,
    /// The path as `cache ls` shows it.
    path: String,
}

impl Target {
    fn resolve(volume: &Volume, path: &[u8]) -> Result<Self> {
        let (ino, text) = resolve(volume, path)?;
        Ok(Self { ino, path: format!("/{}", text.trim_start_matches('/')) })
    }
}

fn path_of(volume: &Volume, ino: Ino) -> Result<String> {
    Ok(printable_path(&volume.namespace.path_of(ino).map_err(failed)?.unwrap_or_default()))
}

/// The paths that the cache keeps for offline use, grouped by their relation to one inode.
#[derive(Default)]
struct KeptAround {
    /// A kept directory that contains the inode.
    above: Option<Ino>,
    /// The kept paths other than the inode and its descendants.
    others: BTreeSet<Ino>,
    /// The inode or one of its descendants is kept.
    is_kept_below: bool,
}

impl KeptAround {
    fn load(volume: &Volume, ino: Ino) -> Result<Self> {
        let mut around = Self::default();
        let KeptPaths(all_kept) = KeptPaths::load(&volume.namespace).map_err(failed)?;
        for kept in all_kept {
            if is_at_or_below(volume, kept, ino)? {
                around.is_kept_below = true;
                continue;
            }
            if is_at_or_below(volume, ino, kept)? {
                around.above = Some(kept);
            }
            around.others.insert(kept);
        }

        Ok(around)
    }
}

/// Fails unless `bytes` fit in the cache beside the kept files.
fn refuse_beyond_cache(volume: &Volume, path: &str, bytes: u64, kept: &KeptAround) -> Result<()> {
    let Some(capacity) = volume.store.retained_capacity().map_err(failed)? else { return Ok(()) };
    let mut others = 0;
    for ino in &kept.others {
        others += measure(volume, *ino)?.bytes;
    }

    if kept.above.is_some() || bytes + others <= capacity {
        return Ok(());
    }

    let available = ByteSize(capacity.saturating_sub(others));
    let problem = format!("{path} has {}, and the cache has room for {available}", ByteSize(bytes));
    Err(failed(problem).with_hint(
        "mount with a larger --cache-size, free disk space, or drop what `cairn cache ls` lists",
    ))
}

fn report(progress: Progress<'_>, what: &str, done: Amount, total: Amount) {
    progress(ProgressReport { what: what.into(), done: done.bytes, total: Some(total.bytes) });
}

/// Downloads one batch of the contents below `path`. Meanwhile, `progress` receives the number of
/// bytes read from the backends since the start of the call, which includes other readers' bytes.
fn download_batch(
    volume: &Volume,
    path: &str,
    roots: &[Cid],
    interruption: &Interruption,
    progress: &mut dyn FnMut(u64),
) -> Result<()> {
    let read_bytes =
        || volume.registry.statuses().iter().map(|status| status.read_bytes).sum::<u64>();
    let before = read_bytes();
    let cancel = Cancel::default();
    let mut interrupted = Ok(());
    let work = || match volume.store.budget() {
        Some(_) => volume.evictor.warm(roots, &cancel),
        None => volume.replicator.fetch_until(roots, &cancel).map(drop),
    };

    let downloaded = with_ticks(work, || {
        progress(read_bytes().saturating_sub(before));
        if let Err(error) = interruption.check("the download") {
            interrupted = Err(error);
            cancel.cancel();
        }
    })?;
    interrupted?;
    downloaded.map_err(|error| failed(format!("cannot download all of {path}: {error}")))
}

/// Downloads every file at or below `target`. `total` is their amount, for the progress reports.
fn download_all(
    volume: &Volume,
    target: &Target,
    total: Amount,
    interruption: &Interruption,
    progress: Progress<'_>,
) -> Result<Amount> {
    report(progress, "bytes downloaded", Amount::default(), total);
    let mut finished_bytes = 0;
    in_batches(volume, target.ino, DOWNLOAD_BATCH, &mut |roots, through_batch| {
        interruption.check("the download")?;
        download_batch(volume, &target.path, roots, interruption, &mut |read_bytes| {
            // Other readers' bytes must not move the progress past the end of this batch.
            let bytes = through_batch.bytes.min(finished_bytes + read_bytes);
            report(progress, "bytes downloaded", Amount { bytes, ..through_batch }, total);
        })?;

        finished_bytes = through_batch.bytes;
        report(progress, "bytes downloaded", through_batch, total);
        Ok(())
    })
}

/// Records that the cache keeps `target`, in place of any kept paths below it.
fn keep_offline(volume: &Volume, target: &Target, mut kept: KeptAround) -> Result<()> {
    require_cache(volume)?;
    if target.ino.is_in_restore_points() {
        let path = &target.path;
        return Err(usage(format!(
            "{path} is in a restore point, which expires; restore it first"
        )));
    }

    if kept.above.is_none() {
        kept.others.insert(target.ino);
        KeptPaths(kept.others).store(&volume.namespace).map_err(failed)?;
    }
    Ok(())
}

impl Operation for WarmCache {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<CachedPath> {
        let target = Target::resolve(volume, &self.path)?;
        let path = &target.path;
        if volume.namespace.inode(target.ino).is_ok_and(|inode| inode.kind == FileKind::Symlink) {
            return Err(usage(format!("{path} is a symbolic link; name its target instead")));
        }

        let total = measure(volume, target.ino)?;
        let kept = KeptAround::load(volume, target.ino)?;
        refuse_beyond_cache(volume, path, total.bytes, &kept)?;
        if self.keep {
            keep_offline(volume, &target, kept)?;
        }

        let interruption = Interruption::of_client(volume, client);
        let Amount { files, bytes } =
            download_all(volume, &target, total, &interruption, progress)?;
        volume.namespace.engine().persist().map_err(failed)?;
        Ok(CachedPath { path: target.path, files, bytes })
    }
}

impl Operation for DropFromCache {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<DroppedPath> {
        require_cache(volume)?;
        let Target { ino, path } = Target::resolve(volume, &self.path)?;
        let kept = KeptAround::load(volume, ino)?;
        if let Some(above) = kept.above {
            let above = path_of(volume, above)?;
            return Err(usage(format!("{path} is kept as a part of {above}; drop that folder")));
        }

        if kept.is_kept_below {
            KeptPaths(kept.others).store(&volume.namespace).map_err(failed)?;
        }

        let total = measure(volume, ino)?;
        let interruption = Interruption::of_client(volume, client);
        let mut dropped = DroppedPath { path, evicted_bytes: 0, remaining_files: 0 };
        in_batches(volume, ino, EVICTION_BATCH, &mut |roots, done| {
            interruption.check("the eviction")?;
            let distinct: HashSet<Cid> = roots.iter().copied().collect();
            dropped.evicted_bytes += volume.evictor.evict(&distinct).map_err(failed)?;
            for root in roots {
                dropped.remaining_files +=
                    u64::from(volume.evictor.has_data(root).map_err(failed)?);
            }
            report(progress, "bytes checked", done, total);
            Ok(())
        })?;

        Ok(dropped)
    }
}

impl Operation for ListKept {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<KeptInCache> {
        let mut kept = Vec::new();
        let KeptPaths(inodes) = KeptPaths::load(&volume.namespace).map_err(failed)?;
        for ino in inodes {
            let mut missing_files = 0;
            let Amount { files, bytes } =
                in_batches(volume, ino, EVICTION_BATCH, &mut |roots, _| {
                    for root in roots {
                        missing_files +=
                            u64::from(!volume.evictor.has_all_data(root).map_err(failed)?);
                    }
                    Ok(())
                })?;
            kept.push(KeptPath { path: path_of(volume, ino)?, files, bytes, missing_files });
        }

        kept.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(KeptInCache { kept })
    }
}
