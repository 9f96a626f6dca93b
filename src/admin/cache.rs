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
use crate::replication::{KeptPaths, ReplicationError};
use crate::runtime::Cancel;
use crate::types::error::{Error, Result, failed, usage};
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

/// Passes the contents of the files at or below `top` to `work`, in batches of about `size`.
/// `work` also receives the amount so far, including the batch. Returns the total.
fn in_batches(
    volume: &Volume,
    top: Ino,
    size: Amount,
    work: &mut dyn FnMut(&[Cid], Amount) -> Result<()>,
) -> Result<Amount> {
    let mut total = Amount::default();
    let mut roots = Vec::new();
    let mut bytes = 0;
    let mut add = |root: &Cid| {
        let record = volume.namespace.content(root).map_err(failed)?;
        let Some(record) = record else { return Ok(()) };
        if is_self_contained(root) {
            return Ok(());
        }

        roots.push(*root);
        bytes += record.stored_bytes();
        total = Amount { files: total.files + 1, bytes: total.bytes + record.stored_bytes() };
        if roots.len() as u64 >= size.files || bytes >= size.bytes {
            bytes = 0;
            work(&std::mem::take(&mut roots), total)?;
        }
        Ok::<(), Error>(())
    };

    let mut outcome = Ok(());
    let walked = volume.namespace.each_file(top, &mut |_, root| {
        outcome = add(root);
        if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    });
    walked.map_err(failed)?;
    outcome?;

    if !roots.is_empty() {
        work(&roots, total)?;
    }
    Ok(total)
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

/// Downloads contents. Meanwhile, `progress` receives the bytes that the backends have delivered
/// since, to any reader.
fn download(
    volume: &Volume,
    roots: &[Cid],
    interruption: &Interruption,
    progress: &mut dyn FnMut(u64),
) -> Result<Result<(), ReplicationError>> {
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
    interrupted.map(|()| downloaded)
}

impl Operation for WarmCache {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<CachedPath> {
        let Target { ino, path } = Target::resolve(volume, &self.path)?;
        if volume.namespace.inode(ino).is_ok_and(|inode| inode.kind == FileKind::Symlink) {
            return Err(usage(format!("{path} is a symbolic link; name its target instead")));
        }

        let total = measure(volume, ino)?;
        let mut kept = KeptAround::load(volume, ino)?;
        refuse_beyond_cache(volume, &path, total.bytes, &kept)?;
        if self.keep {
            require_cache(volume)?;
            if ino.is_in_restore_points() {
                return Err(usage(format!(
                    "{path} is in a restore point, which expires; restore it first"
                )));
            }

            if kept.above.is_none() {
                kept.others.insert(ino);
                KeptPaths(kept.others).store(&volume.namespace).map_err(failed)?;
            }
        }

        let interruption = Interruption::of_client(volume, client);
        report(progress, "bytes downloaded", Amount::default(), total);
        let mut finished_bytes = 0;
        let Amount { files, bytes } =
            in_batches(volume, ino, DOWNLOAD_BATCH, &mut |roots, done| {
                interruption.check("the download")?;
                let downloaded = download(volume, roots, &interruption, &mut |bytes| {
                    let bytes = done.bytes.min(finished_bytes + bytes);
                    report(progress, "bytes downloaded", Amount { bytes, ..done }, total);
                })?;
                downloaded
                    .map_err(|error| failed(format!("cannot download all of {path}: {error}")))?;
                finished_bytes = done.bytes;
                report(progress, "bytes downloaded", done, total);
                Ok(())
            })?;

        volume.namespace.engine().persist().map_err(failed)?;
        Ok(CachedPath { path, files, bytes })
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
