//! `cairn cache`: downloads files ahead of their use, keeps them for offline use, and evicts them.
//!
//! A *kept* path is one whose files the cache holds for offline use. The kept paths are stored in
//! the metadata as [`KeptPaths`], and keeping a directory covers all its descendants.
//!
//! The commands apply to a path and everything below it. They work on contents and process them in
//! batches, so that their memory use is bounded.

use std::collections::{BTreeSet, HashSet};
use std::ops::ControlFlow;

use cairnfs_base::content::is_self_contained;
use cairnfs_base::runtime::Cancel;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::{ByteSize, Cid, FileKind, Ino, printable_path};
use cairnfs_replication::KeptPaths;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::resolve;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::maintenance::{
    CachedPath, DropFromCache, DroppedPath, KeptInCache, KeptPath, ListKept, WarmCache,
};

use super::backup::interruption::Interruption;
use super::operation::{Context, Operation, Registered, register};
use super::ticking::with_ticks;

pub(super) const OPERATIONS: &[Registered] =
    &[register::<WarmCache>(), register::<DropFromCache>(), register::<ListKept>()];

/// The size of a batch of files that are downloaded together.
const DOWNLOAD_BATCH: FileTotals = FileTotals { files: 64, bytes: 16 << 20 };
/// The size of a batch of files that are evicted together. It is large because each eviction scans
/// the whole tree.
const EVICTION_BATCH: FileTotals = FileTotals { files: 16_384, bytes: u64::MAX };

/// A number of files and their total size.
#[derive(Debug, Clone, Copy, Default)]
struct FileTotals {
    files: u64,
    bytes: u64,
}

/// Processes one batch of root CIDs. The [`FileTotals`] is the total so far, including the batch.
type BatchWork<'w> = &'w mut dyn FnMut(&[Cid], FileTotals) -> Result<()>;

/// Collects file contents, and passes them to `work` whenever a batch is full.
struct Batcher<'b> {
    volume: &'b Volume,
    /// A batch is full when it reaches either of these limits.
    limit: FileTotals,
    work: BatchWork<'b>,
    batch: Vec<Cid>,
    batch_bytes: u64,
    total: FileTotals,
}

impl Batcher<'_> {
    /// Adds a content, unless it has no record or needs no stored blocks.
    fn add(&mut self, root: &Cid) -> Result<()> {
        let record = self.volume.namespace.content(root)?;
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
fn for_each_batch(
    volume: &Volume,
    top: Ino,
    limit: FileTotals,
    work: BatchWork<'_>,
) -> Result<FileTotals> {
    let mut batcher = Batcher {
        volume,
        limit,
        work,
        batch: Vec::new(),
        batch_bytes: 0,
        total: FileTotals::default(),
    };

    // The walk cannot return the visitor's error, so the error is kept here.
    let mut outcome = Ok(());
    let walk_result = volume.namespace.each_file(top, &mut |_, root| {
        outcome = batcher.add(root);
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    walk_result?;
    outcome?;

    batcher.flush()?;
    Ok(batcher.total)
}

/// Counts the files at or below `top` that have stored blocks, and their bytes.
fn measure(volume: &Volume, top: Ino) -> Result<FileTotals> {
    for_each_batch(volume, top, EVICTION_BATCH, &mut |_, _| Ok(()))
}

fn require_cache(volume: &Volume) -> Result<()> {
    if volume.store.budget().is_some() {
        return Ok(());
    }
    Err(usage("the local store is a replica, which keeps every file")
        .with_hint("make it a cache with `cairn mount --local-role cache`"))
}

fn is_at_or_below(volume: &Volume, ino: Ino, top: Ino) -> Result<bool> {
    /// Bounds the walk, in case the parent links of a damaged tree form a cycle.
    const MAX_DEPTH: usize = 4096;

    let mut ancestor = ino;
    for _ in 0..MAX_DEPTH {
        if ancestor == top || ancestor == Ino::ROOT {
            break;
        }
        ancestor = volume.namespace.inode(ancestor)?.parent;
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
    Ok(printable_path(&volume.namespace.path_of(ino)?.unwrap_or_default()))
}

/// The paths that the cache keeps for offline use, grouped by their relation to one inode.
#[derive(Default)]
struct KeptRelations {
    /// A kept directory that contains the inode.
    ancestor: Option<Ino>,
    /// The kept paths other than the inode and its descendants.
    others: BTreeSet<Ino>,
    /// Whether the inode or one of its descendants is kept.
    has_kept_subtree: bool,
}

impl KeptRelations {
    fn load(volume: &Volume, ino: Ino) -> Result<Self> {
        let mut relations = Self::default();
        let KeptPaths(kept_inodes) = KeptPaths::load(&volume.namespace)?;
        for kept_ino in kept_inodes {
            if is_at_or_below(volume, kept_ino, ino)? {
                relations.has_kept_subtree = true;
                continue;
            }
            if is_at_or_below(volume, ino, kept_ino)? {
                relations.ancestor = Some(kept_ino);
            }
            relations.others.insert(kept_ino);
        }

        Ok(relations)
    }
}

/// Fails unless `bytes` fit in the cache beside the kept files.
fn require_capacity(volume: &Volume, path: &str, bytes: u64, kept: &KeptRelations) -> Result<()> {
    let Some(capacity) = volume.store.retained_capacity()? else { return Ok(()) };
    let mut kept_bytes = 0;
    for ino in &kept.others {
        kept_bytes += measure(volume, *ino)?.bytes;
    }

    // A path inside a kept directory needs no further space.
    if kept.ancestor.is_some() || bytes + kept_bytes <= capacity {
        return Ok(());
    }

    let available = ByteSize(capacity.saturating_sub(kept_bytes));
    let problem = format!("{path} has {}, and the cache has room for {available}", ByteSize(bytes));
    Err(failed(problem).with_hint(
        "mount with a larger --cache-size, free disk space, or drop what `cairn cache ls` lists",
    ))
}

fn report_bytes(progress: Progress<'_>, what: &str, done: FileTotals, total: FileTotals) {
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
    let initial_bytes = read_bytes();
    let cancel = Cancel::default();
    let mut interruption_result = Ok(());
    let work = || match volume.store.budget() {
        Some(_) => volume.evictor.warm(roots, &cancel),
        None => volume.replicator.fetch_until(roots, &cancel).map(drop),
    };

    let download_result = with_ticks(work, || {
        progress(read_bytes().saturating_sub(initial_bytes));
        if let Err(error) = interruption.check("the download") {
            interruption_result = Err(error);
            cancel.cancel();
        }
    })?;
    interruption_result?;
    download_result.map_err(|error| failed(format!("cannot download all of {path}: {error}")))
}

/// Downloads every file at or below `target`. `total` is their size, for the progress reports.
fn download_all(
    volume: &Volume,
    target: &Target,
    total: FileTotals,
    interruption: &Interruption,
    progress: Progress<'_>,
) -> Result<FileTotals> {
    report_bytes(progress, "bytes downloaded", FileTotals::default(), total);
    let mut finished_bytes = 0;
    for_each_batch(volume, target.ino, DOWNLOAD_BATCH, &mut |roots, total_after_batch| {
        interruption.check("the download")?;
        download_batch(volume, &target.path, roots, interruption, &mut |read_bytes| {
            // Other readers' bytes must not move the progress past the end of this batch.
            let bytes = total_after_batch.bytes.min(finished_bytes + read_bytes);
            report_bytes(
                progress,
                "bytes downloaded",
                FileTotals { bytes, ..total_after_batch },
                total,
            );
        })?;

        finished_bytes = total_after_batch.bytes;
        report_bytes(progress, "bytes downloaded", total_after_batch, total);
        Ok(())
    })
}

/// Records that the cache keeps `target`, in place of any kept paths below it.
fn keep_offline(volume: &Volume, target: &Target, mut kept: KeptRelations) -> Result<()> {
    require_cache(volume)?;
    if target.ino.is_in_restore_points() {
        let path = &target.path;
        return Err(usage(format!(
            "{path} is in a restore point, which expires; restore it first"
        )));
    }

    if kept.ancestor.is_none() {
        kept.others.insert(target.ino);
        KeptPaths(kept.others).store(&volume.namespace)?;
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
        let kept = KeptRelations::load(volume, target.ino)?;
        require_capacity(volume, path, total.bytes, &kept)?;
        if self.keep {
            keep_offline(volume, &target, kept)?;
        }

        let interruption = Interruption::of_client(volume, client);
        let FileTotals { files, bytes } =
            download_all(volume, &target, total, &interruption, progress)?;
        volume.namespace.engine().persist()?;
        Ok(CachedPath { path: target.path, files, bytes })
    }
}

impl Operation for DropFromCache {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<DroppedPath> {
        require_cache(volume)?;
        let Target { ino, path } = Target::resolve(volume, &self.path)?;
        let kept = KeptRelations::load(volume, ino)?;
        if let Some(ancestor) = kept.ancestor {
            let ancestor = path_of(volume, ancestor)?;
            return Err(usage(format!("{path} is kept as a part of {ancestor}; drop that folder")));
        }

        if kept.has_kept_subtree {
            KeptPaths(kept.others).store(&volume.namespace)?;
        }

        let total = measure(volume, ino)?;
        let interruption = Interruption::of_client(volume, client);
        let mut dropped = DroppedPath { path, evicted_bytes: 0, remaining_files: 0 };
        for_each_batch(volume, ino, EVICTION_BATCH, &mut |roots, done| {
            interruption.check("the eviction")?;
            let distinct: HashSet<Cid> = roots.iter().copied().collect();
            dropped.evicted_bytes += volume.evictor.evict(&distinct)?;
            for root in roots {
                dropped.remaining_files += u64::from(volume.evictor.has_data(root)?);
            }
            report_bytes(progress, "bytes checked", done, total);
            Ok(())
        })?;

        Ok(dropped)
    }
}

impl Operation for ListKept {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<KeptInCache> {
        let mut kept = Vec::new();
        let KeptPaths(inodes) = KeptPaths::load(&volume.namespace)?;
        for ino in inodes {
            let mut missing_files = 0;
            let FileTotals { files, bytes } =
                for_each_batch(volume, ino, EVICTION_BATCH, &mut |roots, _| {
                    for root in roots {
                        missing_files += u64::from(!volume.evictor.has_all_data(root)?);
                    }
                    Ok(())
                })?;
            kept.push(KeptPath { path: path_of(volume, ino)?, files, bytes, missing_files });
        }

        kept.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(KeptInCache { kept })
    }
}
