//! Removes the backups that retention does not keep, and the blocks that only they needed.
//!
//! A prune is a mark and sweep. It decides which backups stay, applying the rules to each *series*
//! (the backups of one source with the same excludes) separately, and marks the blocks that they need. It then deletes or
//! rewrites the parts that are wholly or largely unused.
//!
//! A backup is *incomplete* if some files were unreadable when it was made, and *sound* if all its
//! files can be restored.
//!
//! Nothing is deleted unless the trees of all kept backups were read. A part that still has live
//! blocks is deleted only after another copy of each was stored or verified.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap, HashSet};

use cairnfs_base::runtime::failpoint;
use cairnfs_base::types::{Timestamp, cid, printable};
use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::Progress;
use super::check::BlockMarker;
use super::codec::Compression;
use super::error::{BackupError, Message, Result};
use super::heads::Head;
use super::index::{Index, PartKind, RebuiltIndexes};
use super::lock::Lock;
use super::manifest::{BackupSource, Manifest};
use super::part_writer::PartWriter;
use super::reader::Reader;
use super::repository::Repository;
use super::retention::Retention;

/// A part is rewritten once more than one in this many of its bytes are unused.
const REPACK_RATIO: u64 = 4;

/// The decision on one backup.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Decision {
    pub id: String,
    /// The rules that keep the backup. Without any, it is removed.
    pub kept_by: Vec<Cow<'static, str>>,
}

/// The result of a prune.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Pruned {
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

/// A backup whose manifest is readable.
struct Backup<'h> {
    head: &'h Head,
    manifest: &'h Manifest,
}

/// The backups that a schedule may prune.
pub struct ScheduleScope<'s> {
    pub name: &'s str,
    pub source: BackupSource<'s>,
    /// The other schedules of this source and target, with their rules.
    pub others: Vec<(&'s str, Retention)>,
}

impl ScheduleScope<'_> {
    /// Returns whether the schedule `name` may have made a backup. Old manifests, in which
    /// `one_moment` is false, do not record their schedule, so every schedule counts them as its
    /// own.
    fn may_belong_to(name: &str, manifest: &Manifest) -> bool {
        !manifest.one_moment || manifest.schedule.as_deref() == Some(name)
    }

    fn covers(&self, manifest: &Manifest) -> bool {
        manifest.source() == self.source && Self::may_belong_to(self.name, manifest)
    }
}

/// The retention rules and scope of a prune.
pub struct Pruning<'s> {
    pub rules: Retention,
    pub now: Timestamp,
    /// Without a schedule, the rules apply to each series.
    pub schedule: Option<ScheduleScope<'s>>,
}

impl Pruning<'_> {
    /// Calls `keep` with each of the backups at `positions` that `rules` keep, and with the reason.
    /// An incomplete backup satisfies no rule, so that it never displaces a complete one. It is
    /// kept until a newer backup is complete.
    fn apply_rules(
        &self,
        rules: &Retention,
        backups: &[Backup<'_>],
        positions: Vec<usize>,
        keep: &mut dyn FnMut(usize, &'static str),
    ) {
        let (complete, incomplete): (Vec<usize>, Vec<usize>) = positions
            .into_iter()
            .partition(|position| backups[*position].manifest.unreadable_files == 0);

        let time_of = |position: &usize| backups[*position].manifest.created;
        let times: Vec<_> = complete.iter().map(time_of).collect();
        let reasons_by_backup = rules.reasons(&times, self.now, &TimeZone::system());
        for (position, reasons) in complete.iter().zip(reasons_by_backup) {
            for reason in reasons {
                keep(*position, reason);
            }
        }

        for position in incomplete {
            let is_superseded = complete.last().is_some_and(|newest| *newest > position);
            let has_rules = *rules != Retention::default();
            if !is_superseded || !has_rules {
                keep(position, "incomplete");
            }
        }
    }

    /// Returns the decision on each of `backups`, from their holds and the retention rules.
    fn decide(&self, backups: &[Backup<'_>]) -> Vec<Decision> {
        let initial_decision = |Backup { head, .. }: &Backup<'_>| Decision {
            id: head.id.clone(),
            kept_by: if head.held { vec!["hold".into()] } else { Vec::new() },
        };

        let mut decisions: Vec<Decision> = backups.iter().map(initial_decision).collect();
        let mut keep =
            |position: usize, reason: &'static str| decisions[position].kept_by.push(reason.into());
        let mut positions_by_series: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for (position, Backup { manifest, .. }) in backups.iter().enumerate() {
            if self.schedule.as_ref().is_none_or(|scope| scope.covers(manifest)) {
                positions_by_series.entry(manifest.series()).or_default().push(position);
            } else {
                keep(position, "not of this schedule");
            }
        }

        for positions in positions_by_series.into_values() {
            self.apply_rules(&self.rules, backups, positions, &mut keep);
        }

        // A backup that records no schedule stays if the rules of any other schedule keep it.
        if let Some(scope) = &self.schedule {
            for (name, rules) in &scope.others {
                let is_of_schedule = |position: &usize| {
                    let manifest = backups[*position].manifest;
                    manifest.source() == scope.source
                        && ScheduleScope::may_belong_to(name, manifest)
                };
                let positions = (0..backups.len()).filter(is_of_schedule).collect();
                self.apply_rules(rules, backups, positions, &mut keep);
            }
        }

        decisions
    }

    /// Returns whether [`prune`] may remove a backup. Reads only the heads.
    pub fn has_expired(&self, target: &Repository) -> Result<bool> {
        let decisions = self.decide(&require_manifests(&target.heads()?)?);
        Ok(decisions.iter().any(|decision| decision.kept_by.is_empty()))
    }

    /// Marks the blocks of the backups that stay, and keeps the newest sound one of each series
    /// whatever the rules say. Returns whether one of them lacks blocks.
    fn mark_kept(
        &self,
        reader: &mut Reader<'_>,
        backups: &[Backup<'_>],
        decisions: &mut [Decision],
        progress: Progress<'_>,
    ) -> Result<bool> {
        // Reading a suspect part removes its lost blocks from the index.
        for number in 0..reader.index.parts.len() {
            if reader.index.parts[number].suspect {
                reader.read_part(number, &mut |_, _| Ok(()))?;
            }
        }

        let mut marker = BlockMarker::new(reader)?;
        let mut groups_with_sound_backup = HashSet::new();
        let mut lacks_blocks = false;
        // Go from the newest backup to the oldest. An expired one is examined only while its group
        // has no sound backup yet. A group is a series, split by the scope of the schedule.
        for (Backup { head, manifest }, decision) in backups.iter().zip(decisions).rev() {
            let is_in_scope = self.schedule.as_ref().map(|scope| scope.covers(manifest));
            let group = (manifest.series(), is_in_scope);
            let is_kept = !decision.kept_by.is_empty();
            let could_be_newest_sound =
                !groups_with_sound_backup.contains(&group) && manifest.unreadable_files == 0;
            if !is_kept && !could_be_newest_sound {
                continue;
            }

            let affected = marker.mark(manifest, progress)?;
            // Files that were unreadable when the backup was made are expected among the affected
            // ones. Their nodes were never stored, so no needed block can hide behind them.
            let is_damaged = affected.count > manifest.unreadable_files;
            let has_unreadable_nodes = std::mem::take(&mut marker.incomplete);
            if has_unreadable_nodes && is_damaged && is_kept {
                return Err(unknown_references(&head.id, "part of its tree is damaged"));
            }

            lacks_blocks |= is_damaged && is_kept;
            let is_newest_sound = affected.count == 0 && groups_with_sound_backup.insert(group);
            if is_newest_sound && !is_kept {
                decision.kept_by.push("newest sound".into());
            }
        }

        Ok(lacks_blocks)
    }
}

/// Returns the error that stops a prune because the blocks of backup `id` cannot be listed.
fn unknown_references(id: &str, reason: &str) -> BackupError {
    let id = printable(id);
    BackupError::BlockedByDamage(Message::with_hint(
        format!(
            "nothing was pruned, because the blocks that backup {id} needs are unknown: {reason}"
        ),
        format!("run `cairn backup verify`, restore what you need, then `cairn backup rm {id}`"),
    ))
}

/// Pairs each head with its manifest. Fails if one is unreadable, because the blocks that it needs
/// are then unknown.
fn require_manifests(heads: &[Head]) -> Result<Vec<Backup<'_>>> {
    let mut backups = Vec::new();
    for head in heads {
        let manifest =
            head.manifest.as_ref().map_err(|reason| unknown_references(&head.id, reason))?;
        backups.push(Backup { head, manifest });
    }
    Ok(backups)
}

/// The live share of a part. A block is live in the part if a kept backup needs it, and this part
/// was chosen to keep it.
#[derive(Debug, Clone, Copy)]
struct PartUsage {
    bytes: u64,
    live_bytes: u64,
    live_blocks: u64,
    /// The part keeps the second copy of at least one tree block.
    has_second_copies: bool,
}

impl PartUsage {
    fn is_live(self) -> bool {
        self.live_blocks > 0
    }

    fn unused_bytes(self) -> u64 {
        debug_assert!(self.live_bytes <= self.bytes, "a part keeps more bytes than it has");
        self.bytes - self.live_bytes
    }
}

/// Chooses the *keeper* of each needed block, which is the most preferred part that holds it. A
/// tree block also gets a second keeper, if another sound part holds it. Records them in the table
/// `keepers`, and returns the usage of each part.
fn assign_keepers(index: &Index) -> Result<Vec<PartUsage>> {
    // `mirrors` lists the parts that may keep a second copy.
    index.db.execute_batch("CREATE TABLE mirrors (part INTEGER PRIMARY KEY)")?;
    for (number, part) in index.parts.iter().enumerate() {
        if part.kind == PartKind::Tree && !part.suspect {
            index.db.prepare_cached("INSERT INTO mirrors VALUES (?)")?.execute([number as u32])?;
        }
    }

    // A lower part number means a more preferred part, so `min(part)` picks the keeper.
    index.db.execute_batch(
        "CREATE TABLE keepers (cid BLOB, part INTEGER, is_second INTEGER, PRIMARY KEY (cid, part))
             WITHOUT ROWID;
         INSERT INTO keepers SELECT cid, min(part), 0 FROM blocks JOIN seen USING (cid) GROUP BY cid;
         INSERT INTO keepers SELECT cid, min(b.part), 1 FROM blocks b JOIN keepers k USING (cid)
             WHERE b.part > k.part AND b.part IN mirrors GROUP BY cid;
         CREATE INDEX blocks_by_part ON blocks (part);",
    )?;

    let mut select = index.db.prepare(
        "SELECT coalesce(sum(len), 0), coalesce(sum(len) FILTER (WHERE k.part IS NOT NULL), 0),
                count(k.part), coalesce(max(is_second), 0)
         FROM blocks b LEFT JOIN keepers k USING (cid, part) WHERE b.part = ?1",
    )?;
    let mut usages = Vec::new();
    for number in 0..index.parts.len() as u32 {
        let usage = select.query_row([number], |row| {
            let column = |field: usize| row.get::<_, i64>(field).map(i64::cast_unsigned);
            Ok(PartUsage {
                bytes: column(0)?,
                live_bytes: column(1)?,
                live_blocks: column(2)?,
                has_second_copies: column(3)? > 0,
            })
        })?;
        usages.push(usage);
    }
    Ok(usages)
}

/// The second phase of a prune, which deletes unused parts and rewrites partly used ones.
struct Sweep<'t> {
    target: &'t Repository,
    reader: Reader<'t>,
    /// Whether each part that was read is whole.
    is_whole_by_part: HashMap<usize, bool>,
    /// The objects of the parts that are no longer needed.
    obsolete_objects: Vec<String>,
}

impl Sweep<'_> {
    /// Returns whether a part should be deleted or rewritten. `lacks_blocks` tells whether a kept
    /// backup is damaged.
    fn is_candidate(&self, number: usize, usage: PartUsage, lacks_blocks: bool) -> bool {
        let part = &self.reader.index.parts[number];
        let is_mostly_used = usage.unused_bytes() * REPACK_RATIO <= usage.bytes;

        // A missing part keeps its index while backups need it, so that `verify` can name it.
        if usage.is_live() && part.missing {
            return false;
        }
        if usage.is_live() && !part.suspect && is_mostly_used {
            return false;
        }
        // A damaged part may hold the blocks that a backup lacks.
        !(lacks_blocks && part.suspect)
    }

    /// Makes a part obsolete, by rewriting its live blocks if it has any. Returns false if the part
    /// has to stay.
    fn make_obsolete(&mut self, number: usize, usage: PartUsage, lock: &Lock<'_>) -> Result<bool> {
        if !self.has_sound_keepers(number)? {
            return Ok(false);
        }
        Ok(!usage.is_live() || self.rewrite_if_possible(number, usage, lock)?)
    }

    /// Collects the obsolete parts, and counts them in `pruned`. `lacks_blocks` tells whether a
    /// kept backup is damaged. Without `exclusive_lock`, nothing is rewritten.
    fn collect_obsolete(
        &mut self,
        usages: Vec<PartUsage>,
        lacks_blocks: bool,
        exclusive_lock: Option<&Lock<'_>>,
        pruned: &mut Pruned,
        progress: Progress<'_>,
    ) -> Result<()> {
        // Unused parts come first, because deleting them frees the space to rewrite the others.
        let mut parts: Vec<(usize, PartUsage)> = usages.into_iter().enumerate().collect();
        parts.sort_by_key(|(_, usage)| usage.is_live());

        for (parts_checked, &(number, usage)) in parts.iter().enumerate() {
            progress("parts checked", parts_checked as u64, Some(parts.len() as u64))?;
            if !self.is_candidate(number, usage, lacks_blocks) {
                continue;
            }
            if usage.is_live() && !self.target.can_write() {
                pruned.skipped_parts += 1;
                continue;
            }
            if let Some(lock) = exclusive_lock
                && !self.make_obsolete(number, usage, lock)?
            {
                continue;
            }

            self.obsolete_objects.extend(self.reader.index.parts[number].objects(self.target));
            pruned.deleted_parts += 1;
            pruned.rewritten_parts += u64::from(usage.is_live());
            pruned.freed_bytes += usage.unused_bytes();
        }
        Ok(())
    }

    /// Returns whether every other part that keeps a live block of this one is whole.
    fn has_sound_keepers(&mut self, number: usize) -> Result<bool> {
        let sql = "SELECT DISTINCT k.part FROM blocks b JOIN keepers k USING (cid)
                   WHERE b.part = ?1 AND k.part != ?1";
        let keepers: Vec<u32> = self
            .reader
            .index
            .db
            .prepare_cached(sql)?
            .query_map([number as u32], |row| row.get(0))?
            .collect::<Result<_, _>>()?;
        for keeper in keepers.into_iter().map(|keeper| keeper as usize) {
            if !self.is_whole_by_part.contains_key(&keeper) {
                let is_whole = self.reader.read_part(keeper, &mut |_, _| Ok(()))?;
                self.is_whole_by_part.insert(keeper, is_whole);
            }
            if self.is_whole_by_part.get(&keeper) != Some(&true) {
                return Ok(false);
            }
        }

        Ok(true)
    }

    /// Deletes the parts that were replaced.
    fn delete_obsolete(&mut self, lock: &Lock<'_>) -> Result<()> {
        lock.confirm()?;
        self.target.store.delete(&std::mem::take(&mut self.obsolete_objects))?;
        self.target.store.reclaim()
    }

    /// Rewrites a part. If the target is full, deletes the parts that are already obsolete and
    /// tries once more. Returns whether the part was rewritten.
    fn rewrite_if_possible(
        &mut self,
        number: usize,
        usage: PartUsage,
        lock: &Lock<'_>,
    ) -> Result<bool> {
        let rewritten = match self.rewrite(number, usage) {
            Err(error) if error.is_full() => {
                self.delete_obsolete(lock).and_then(|()| self.rewrite(number, usage))
            }
            rewritten => rewritten,
        };
        match rewritten {
            Err(error) if error.is_full() => {
                tracing::warn!(%error, "a partly unused part stays, because the target has no space to rewrite it");
                Ok(false)
            }
            rewritten => rewritten,
        }
    }

    /// Copies the blocks that a part keeps into a new part. Returns false, and stores
    /// nothing, if any of them is damaged.
    fn rewrite(&mut self, number: usize, usage: PartUsage) -> Result<bool> {
        let part = &self.reader.index.parts[number];
        let compression = Compression::of_name(&part.name);

        // The new part is smaller than the old one, so the backup's `--split` still holds.
        let max_part_bytes = u64::MAX;
        let mut writer = PartWriter::new(self.target, part.kind, compression, max_part_bytes, None);
        if usage.has_second_copies {
            writer = writer.for_second_copies();
        }

        let mut copied_blocks = 0;
        let is_whole = self.reader.read_part(number, &mut |index, block| {
            let sql = "SELECT 1 FROM keepers WHERE cid = ? AND part = ?";
            let key = rusqlite::params![cid::bytes(&block.cid), number as u32];
            if index.db.prepare_cached(sql)?.exists(key)? {
                writer.push(&block)?;
                copied_blocks += 1;
            }
            Ok(())
        })?;

        self.is_whole_by_part.insert(number, is_whole);
        if copied_blocks < usage.live_blocks {
            return Ok(false);
        }
        writer.finish()?;
        Ok(true)
    }
}

/// Applies the rules and frees unused space. With `dry_run`, only reports what it would do.
pub fn prune(
    target: &Repository,
    pruning: &Pruning<'_>,
    dry_run: bool,
    progress: Progress<'_>,
) -> Result<Pruned> {
    let store = target.store.as_ref();
    let lock = if dry_run { Lock::for_reading(store)? } else { Some(Lock::exclusive(store)?) };
    let exclusive_lock = if dry_run { None } else { lock.as_ref() };
    let heads = target.heads()?;
    let backups = require_manifests(&heads)?;
    let mut decisions = pruning.decide(&backups);

    let rebuilt = if dry_run { RebuiltIndexes::Discard } else { RebuiltIndexes::Store };
    let mut reader = Reader::new(target, Index::load(target, rebuilt)?)?;
    if !reader.index.parts.is_empty() && target.has_lost_its_heads()? {
        return Err(BackupError::BlockedByDamage(Message::with_hint(
            "nothing was pruned, because the target has data but lists no backup",
            "put the files of its folder `backups` back, or finish a backup that was interrupted",
        )));
    }

    let lacks_blocks = pruning.mark_kept(&mut reader, &backups, &mut decisions, progress)?;
    let usages = assign_keepers(&reader.index)?;
    if let Some(lock) = exclusive_lock {
        let mut expired_heads = Vec::new();
        for (head, decision) in heads.iter().zip(&decisions) {
            if decision.kept_by.is_empty() {
                expired_heads.push(head);
            }
        }

        // Heads are deleted before parts, so that a crash leaves no listed backup without blocks.
        lock.confirm()?;
        target.delete_heads(&expired_heads)?;
        failpoint::reach("backup.prune.forgotten");
    }

    let mut pruned = Pruned { dry_run, backups: decisions, ..Pruned::default() };
    let mut sweep =
        Sweep { target, reader, is_whole_by_part: HashMap::new(), obsolete_objects: Vec::new() };
    sweep.collect_obsolete(usages, lacks_blocks, exclusive_lock, &mut pruned, progress)?;

    if let Some(lock) = exclusive_lock {
        failpoint::reach("backup.prune.rewritten");
        sweep.delete_obsolete(lock)?;
    }
    Ok(pruned)
}
