//! Removes the backups that retention does not keep, and the blocks that only they needed.
//!
//! Nothing is deleted unless the trees of all kept backups were read. A part that still has live
//! blocks is deleted only after another copy of each was stored or verified.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::Progress;
use super::check::Marker;
use super::codec::Compression;
use super::error::BackupError;
use super::index::Index;
use super::lock::Lock;
use super::manifest::{Manifest, Series};
use super::part_writer::PartWriter;
use super::reader::Reader;
use super::repository::{Head, Repository};
use super::retention::Retention;
use crate::runtime::failpoint;
use crate::types::{cid, printable};

/// A part is rewritten once more than one in this many of its bytes are unused.
const REPACK_RATIO: u64 = 4;

/// The decision on one backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Decision {
    pub id: String,
    /// The rules that keep the backup. Without any, it is removed.
    pub kept_by: Vec<Cow<'static, str>>,
}

/// The result of a prune.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Pruned {
    pub dry_run: bool,
    pub backups: Vec<Decision>,
    /// Number of parts deleted, including the rewritten ones.
    pub deleted_parts: u64,
    pub rewritten_parts: u64,
    /// Bytes of the blocks that were dropped, before compression.
    pub freed_bytes: u64,
    /// Number of parts that could not be rewritten without all of the target's recipients.
    pub skipped_parts: u64,
}

/// Applies the rules to `only`, or to each series. An incomplete backup satisfies no rule, so that it never
/// displaces a complete one; it stays until a complete backup follows it.
fn decide(
    backups: &[(&Head, &Manifest)],
    rules: &Retention,
    only: Option<Series<'_>>,
) -> Vec<Decision> {
    let zone = &TimeZone::system();
    let undecided = |(head, _): &(&Head, _)| Decision {
        id: head.id.clone(),
        kept_by: if head.held { vec!["hold".into()] } else { Vec::new() },
    };
    let mut decisions: Vec<Decision> = backups.iter().map(undecided).collect();
    let mut series: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for (position, (_, manifest)) in backups.iter().enumerate() {
        series.entry(manifest.source()).or_default().push(position);
    }
    for (source, positions) in series {
        let rules =
            if only.is_none_or(|only| only == source) { rules } else { &Retention::default() };
        let (complete, incomplete): (Vec<usize>, Vec<usize>) =
            positions.into_iter().partition(|at| backups[*at].1.unreadable_files == 0);
        let times: Vec<_> = complete.iter().map(|at| backups[*at].1.created).collect();
        for (at, reasons) in complete.iter().zip(rules.reasons(&times, zone)) {
            decisions[*at].kept_by.extend(reasons.into_iter().map(Cow::from));
        }
        for at in incomplete {
            if complete.last().is_none_or(|newest| *newest < at) || *rules == Retention::default() {
                decisions[at].kept_by.push("incomplete".into());
            }
        }
    }
    decisions
}

fn unknown_references(id: &str, reason: &str) -> BackupError {
    let id = printable(id);
    BackupError::Damaged(format!(
        "nothing was pruned, because the blocks that backup {id} needs are unknown: {reason}\n\
         hint: run `cairn backup verify`, restore what you need, then `cairn backup rm {id}`"
    ))
}

fn with_manifests(heads: &[Head]) -> Result<Vec<(&Head, &Manifest)>, BackupError> {
    let mut backups = Vec::new();
    for head in heads {
        let manifest = head.manifest.as_ref().map_err(|why| unknown_references(&head.id, why))?;
        backups.push((head, manifest));
    }
    Ok(backups)
}

/// Returns whether [`prune`] would remove a backup. Reads only the heads.
pub(crate) fn has_expired(
    target: &Repository,
    rules: &Retention,
    only: Option<Series<'_>>,
) -> Result<bool, BackupError> {
    let decisions = decide(&with_manifests(&target.heads()?)?, rules, only);
    Ok(decisions.iter().any(|decision| decision.kept_by.is_empty()))
}

/// The bytes of a part, and those of the live blocks for which it is the preferred holder.
#[derive(Debug, Clone, Copy)]
struct PartUse {
    bytes: u64,
    live_bytes: u64,
    live_blocks: u64,
}

/// Assigns each live block to its preferred holder in the table `keepers`.
fn assign_keepers(index: &Index) -> Result<Vec<PartUse>, BackupError> {
    index.db.execute_batch(
        "CREATE TABLE keepers (cid BLOB PRIMARY KEY, part INTEGER) WITHOUT ROWID;
         INSERT INTO keepers SELECT cid, min(part) FROM blocks JOIN seen USING (cid) GROUP BY cid;
         CREATE INDEX blocks_by_part ON blocks (part);",
    )?;
    let mut select = index.db.prepare(
        "SELECT coalesce(sum(len), 0), coalesce(sum(len) FILTER (WHERE k.part = ?1), 0),
                count(*) FILTER (WHERE k.part = ?1)
         FROM blocks b LEFT JOIN keepers k USING (cid) WHERE b.part = ?1",
    )?;
    let usage = (0..index.parts.len() as u32).map(|number| {
        select.query_row([number], |row| {
            let column = |at: usize| row.get::<_, i64>(at).map(i64::cast_unsigned);
            Ok(PartUse { bytes: column(0)?, live_bytes: column(1)?, live_blocks: column(2)? })
        })
    });
    Ok(usage.collect::<Result<_, _>>()?)
}

/// Deletes and rewrites parts.
struct Sweep<'t> {
    target: &'t Repository,
    reader: Reader<'t>,
    /// Whether each part that was read is whole.
    verified: HashMap<usize, bool>,
}

impl Sweep<'_> {
    /// Returns whether every other part that keeps a live block of this one is whole.
    fn has_sound_keepers(&mut self, number: usize) -> Result<bool, BackupError> {
        let sql = "SELECT DISTINCT k.part FROM blocks b JOIN keepers k USING (cid)
                   WHERE b.part = ?1 AND k.part != ?1";
        let keepers: Vec<u32> = (self.reader.index.db.prepare_cached(sql)?)
            .query_map([number as u32], |row| row.get(0))?
            .collect::<Result<_, _>>()?;
        for keeper in keepers.into_iter().map(|keeper| keeper as usize) {
            if !self.verified.contains_key(&keeper) {
                let is_whole = self.reader.read_part(keeper, &mut |_, _| Ok(()))?;
                self.record(keeper, is_whole)?;
            }
            if self.verified.get(&keeper) != Some(&true) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn record(&mut self, number: usize, is_whole: bool) -> Result<(), BackupError> {
        self.verified.insert(number, is_whole);
        if is_whole {
            return Ok(());
        }
        self.target.store.put_marker(&self.reader.index.parts[number].marker())
    }

    /// Copies the `count` blocks that a part keeps into a new part. Returns false, and stores
    /// nothing, if any of them is damaged.
    fn rewrite(&mut self, number: usize, count: u64) -> Result<bool, BackupError> {
        let part = &self.reader.index.parts[number];
        let compression = Compression::of_name(&part.name);
        // The new part is smaller than the old one, so the backup's `--split` still holds.
        let limit = u64::MAX;
        let mut writer = PartWriter::new(self.target, part.kind, compression, limit, None);
        let mut copied = 0;
        let is_whole = self.reader.read_part(number, &mut |index, block| {
            let sql = "SELECT 1 FROM keepers WHERE cid = ? AND part = ?";
            let key = rusqlite::params![cid::bytes(&block.cid), number as u32];
            if index.db.prepare_cached(sql)?.exists(key)? {
                writer.push(&block)?;
                copied += 1;
            }
            Ok(())
        })?;
        self.record(number, is_whole)?;
        if copied < count {
            return Ok(false);
        }
        writer.finish()?;
        Ok(true)
    }
}

/// Applies `rules` and frees unused space. With `dry_run`, only reports what it would do.
pub(crate) fn prune(
    target: &Repository,
    rules: &Retention,
    only: Option<Series<'_>>,
    dry_run: bool,
    progress: Progress<'_>,
) -> Result<Pruned, BackupError> {
    let store = target.store.as_ref();
    let lock = if dry_run { Lock::for_reading(store)? } else { Some(Lock::exclusive(store)?) };
    let heads = target.heads()?;
    let backups = with_manifests(&heads)?;
    let decisions = decide(&backups, rules, only);

    let mut reader = Reader::new(target, Index::load(target, None, !dry_run)?)?;
    let mut marker = Marker::new(&mut reader)?;
    let (mut expired, mut lacks_blocks) = (Vec::new(), false);
    for ((head, manifest), decision) in backups.into_iter().zip(&decisions) {
        if decision.kept_by.is_empty() {
            expired.push(head);
            continue;
        }
        let affected = marker.mark(manifest, progress)?;
        // The nodes that an incomplete backup lacks were never stored, so they hide no blocks.
        let is_damaged = affected.count > manifest.unreadable_files;
        if std::mem::take(&mut marker.incomplete) && is_damaged {
            return Err(unknown_references(&head.id, "part of its tree is damaged"));
        }
        lacks_blocks |= is_damaged;
    }
    let usage = assign_keepers(&reader.index)?;
    let confirm = || lock.as_ref().map_or(Ok(()), Lock::confirm);
    if !dry_run {
        confirm()?;
        target.delete_heads(&expired)?;
        failpoint::reach("backup.prune.forgotten");
    }

    let mut pruned = Pruned { dry_run, backups: decisions, ..Pruned::default() };
    let mut sweep = Sweep { target, reader, verified: HashMap::new() };
    let mut obsolete = Vec::new();
    for (number, used) in usage.iter().enumerate() {
        progress("parts checked", number as u64, Some(usage.len() as u64))?;
        let unused = used.bytes - used.live_bytes;
        let is_live = used.live_blocks > 0;
        let part = &sweep.reader.index.parts[number];
        // A missing part keeps its index while backups need it, so that `verify` can name it.
        if is_live && (part.missing || (!part.suspect && unused * REPACK_RATIO <= used.bytes)) {
            continue;
        }
        // A damaged part without its index may hold the blocks that a backup lacks.
        if lacks_blocks && part.suspect {
            continue;
        }
        if is_live && !target.can_write() {
            pruned.skipped_parts += 1;
            continue;
        }
        let is_replaced = dry_run
            || (sweep.has_sound_keepers(number)?
                && (!is_live || sweep.rewrite(number, used.live_blocks)?));
        if is_replaced {
            obsolete.extend(sweep.reader.index.parts[number].objects(target));
            pruned.deleted_parts += 1;
            pruned.rewritten_parts += u64::from(is_live);
            pruned.freed_bytes += unused;
        }
    }
    if !dry_run {
        failpoint::reach("backup.prune.rewritten");
        confirm()?;
        store.delete(&obsolete)?;
        store.reclaim()?;
    }
    Ok(pruned)
}
