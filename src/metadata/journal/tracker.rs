//! The in-memory state from which journal records are captured.
//!
//! A journal record carries the rows that changed since the previous record, so that they reach the
//! backends before the next checkpoint. It can be applied to any checkpoint from its anchor on.
//! Checkpoints and records share one series of sequence numbers, and a checkpoint with a higher
//! number than a record contains that record's rows.
//!
//! Records also carry patches. A file's patches form its [`Chain`], and a record must be kept for
//! as long as any chain needs it.
//!
//! Each record and each checkpoint reads its rows from a snapshot of the engine, which this file
//! identifies by the sequence number of that record or checkpoint.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::{Ino, WriterId};

use super::chain::Chain;
use crate::keys;

/// The most changed rows that are tracked. Beyond that, the next record omits its rows and a
/// checkpoint carries them instead.
const MAX_KEYS: usize = 8192;
/// The limit on the length of [`Tracker::first_changes`]. Further changes share the newest entry.
const MAX_FIRST_CHANGES: usize = 1024;
/// The limit on the length of [`Tracker::ended_chains`]. Beyond it, the oldest entries are merged.
const MAX_ENDED_CHAINS: usize = 256;

/// How much of the journal a checkpoint makes obsolete.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JournalCover {
    /// The last record whose rows the checkpoint contains, or 0.
    pub position: u64,
    /// The last record of this session whose patches are no longer needed either.
    pub obsolete: u64,
    /// Whether some file needs patches from an earlier session.
    pub has_inherited: bool,
}

/// The chains of this session that ended between two consecutive snapshots. A copy of the metadata
/// from before they ended still needs their patches.
#[derive(Debug, Clone, Copy)]
struct EndedChains {
    /// The last record or checkpoint that may have their rows.
    last_snapshot: u64,
    /// The lowest [`Chain::after`] among them.
    after: u64,
}

/// The first change of a file after a snapshot.
#[derive(Debug, Clone, Copy)]
struct FirstChange {
    /// The sequence number of that snapshot.
    after: u64,
    time: Instant,
}

/// Tracks what has changed since the last journal record, and numbers the records and checkpoints.
///
/// Its lock is taken after the commit lock.
pub(crate) struct Tracker {
    /// The clock of the session, which times the changes.
    clock: Arc<dyn Clock>,
    /// The journal stream of this session, once it has started.
    stream: Option<WriterId>,
    /// The last record of this session, or 0.
    position: u64,
    /// The last checkpoint that was started.
    last_checkpoint: u64,
    /// The sequence number of the newest snapshot.
    last_snapshot: u64,
    /// The oldest checkpoint to which the next record can be applied.
    anchor: u64,
    /// The keys of the rows that changed since the last record, each with the last checkpoint that
    /// had been started when it changed. `None` if they are unknown: before the first record, and
    /// once there are more than [`MAX_KEYS`].
    changed_rows: Option<HashMap<Vec<u8>, u64>>,
    /// The first file change after each snapshot, oldest first.
    first_changes: VecDeque<FirstChange>,
    /// Whether a record or checkpoint contains every file change so far. It mirrors the note
    /// `Covered`.
    is_covered: bool,
    /// A copy of the chain rows.
    chains: BTreeMap<Ino, Chain>,
    /// The chains that have ended in this session, oldest first.
    ended_chains: VecDeque<EndedChains>,
}

/// The numbers of a journal record, and the keys of its rows.
pub(super) struct NextRecord {
    pub sequence: u64,
    pub previous: u64,
    pub anchor: u64,
    pub keys: Vec<Vec<u8>>,
}

impl Default for Tracker {
    fn default() -> Self {
        Self {
            clock: Arc::new(SystemClock),
            stream: None,
            position: 0,
            last_checkpoint: 0,
            last_snapshot: 0,
            anchor: 0,
            changed_rows: None,
            first_changes: VecDeque::new(),
            is_covered: false,
            chains: BTreeMap::new(),
            ended_chains: VecDeque::new(),
        }
    }
}

impl Tracker {
    /// Sets the state that was read from the engine's rows.
    pub(super) fn load(&mut self, chains: BTreeMap<Ino, Chain>, is_covered: bool) {
        self.chains = chains;
        self.is_covered = is_covered;
    }

    /// Begins a session whose records and checkpoints are numbered above `floor`.
    pub(super) fn start(&mut self, stream: WriterId, floor: u64, clock: Arc<dyn Clock>) {
        self.clock = clock;
        self.stream = Some(stream);
        self.position = 0;
        self.changed_rows = None;
        self.ended_chains.clear();
        self.last_checkpoint = floor;
        self.last_snapshot = floor;
    }

    pub fn stream(&self) -> Option<WriterId> {
        self.stream
    }

    pub fn position(&self) -> u64 {
        self.position
    }

    pub fn chains(&self) -> &BTreeMap<Ino, Chain> {
        &self.chains
    }

    pub fn is_covered(&self) -> bool {
        self.is_covered
    }

    pub(super) fn note_covered(&mut self) {
        self.is_covered = true;
    }

    /// Returns the sequence for a new checkpoint: at least `lowest`, and above the last record.
    pub(super) fn reserve_checkpoint(&mut self, lowest: u64) -> u64 {
        self.last_checkpoint = lowest.max(self.position + 1);
        self.last_checkpoint
    }

    /// Advances to the next record, without the rows that `base_checkpoint` contains. If none is
    /// needed, its sequence equals the previous one.
    pub(super) fn next_record(&mut self, base_checkpoint: u64, force: bool) -> NextRecord {
        let previous = self.position;
        let sequence = previous.max(self.last_checkpoint) + 1;
        // If the changed rows are unknown, only a checkpoint after this record can supply them.
        let anchor =
            if self.changed_rows.is_some() { self.anchor.max(base_checkpoint) } else { sequence };
        self.anchor = anchor;
        if let Some(changed) = &mut self.changed_rows {
            // A row that changed before `base_checkpoint` was started is in that checkpoint.
            changed.retain(|_, checkpoint| *checkpoint >= base_checkpoint);
            // Content rows say where replicas are. Changes to them alone do not justify a record.
            let has_only_contents = changed.keys().all(|key| key.first() == Some(&keys::CONTENT));
            if !force && has_only_contents {
                return NextRecord { sequence: previous, previous, anchor, keys: Vec::new() };
            }
        }

        self.position = sequence;
        self.last_snapshot = sequence;
        let keys =
            self.changed_rows.replace(HashMap::new()).unwrap_or_default().into_keys().collect();
        NextRecord { sequence, previous, anchor, keys }
    }

    /// Notes that record `sequence` omits its rows, so that later ones need a newer checkpoint.
    pub(super) fn require_checkpoint(&mut self, sequence: u64) {
        self.anchor = sequence;
    }

    /// Records a commit that changed the rows whose keys are in `marked`.
    pub fn committed(&mut self, marked: &[Vec<u8>], effects: &JournalEffects) {
        for (ino, chain) in &effects.chains {
            match chain {
                Some(chain) => {
                    self.chains.insert(*ino, chain.clone());
                }
                None => self.end_chain(*ino),
            }
        }

        if let Some(keys) = &mut self.changed_rows {
            keys.extend(marked.iter().map(|key| (key.clone(), self.last_checkpoint)));
            if keys.len() > MAX_KEYS {
                self.changed_rows = None;
            }
        }

        if !effects.changes_files(marked) {
            return;
        }

        self.is_covered = false;
        self.note_file_change();
    }

    /// Keeps the time of a change if it is the first since the newest snapshot. If too many are
    /// kept, the newest time stands for this change too, which can only overstate the lag.
    fn note_file_change(&mut self) {
        let after = self.last_snapshot;
        let is_full = self.first_changes.len() == MAX_FIRST_CHANGES;
        match self.first_changes.back_mut() {
            Some(newest) if is_full || newest.after == after => newest.after = after,
            _ => self.first_changes.push_back(FirstChange { after, time: self.clock.instant() }),
        }
    }

    fn age_of(&self, change: &FirstChange) -> Duration {
        self.clock.instant().duration_since(change.time)
    }

    /// Removes the chain of `ino`. If it belongs to this session, remembers that older copies of
    /// the metadata still need its patches.
    fn end_chain(&mut self, ino: Ino) {
        let Some(Chain { stream, after, .. }) = self.chains.remove(&ino) else { return };
        if Some(stream) != self.stream {
            return;
        }

        let last_snapshot = self.last_snapshot;
        match self.ended_chains.back_mut() {
            Some(last) if last.last_snapshot == last_snapshot => last.after = last.after.min(after),
            _ => self.ended_chains.push_back(EndedChains { last_snapshot, after }),
        }

        // Merging the oldest two is safe: a backend that lags far behind then needs more records.
        if self.ended_chains.len() > MAX_ENDED_CHAINS
            && let Some(oldest) = self.ended_chains.pop_front()
            && let Some(next) = self.ended_chains.front_mut()
        {
            next.after = next.after.min(oldest.after);
        }
    }

    /// Like [`Self::patches_needed_after`], for a copy of the metadata as of the record or
    /// checkpoint `copied`. That copy may contain chains that have ended since.
    pub fn patches_needed_after_for(&self, copied: u64) -> Option<u64> {
        let ended = self.ended_chains.iter().filter(|ended| ended.last_snapshot >= copied);
        ended.map(|ended| ended.after).chain(self.patches_needed_after()).min()
    }

    /// Returns the age of the oldest file change that no record or checkpoint has.
    pub fn uncaptured_age(&self) -> Option<Duration> {
        let newest = self.first_changes.back()?;
        if newest.after == self.last_snapshot { Some(self.age_of(newest)) } else { None }
    }

    /// Returns the age of the oldest file change after the record or checkpoint `replicated`, and
    /// forgets the changes before it.
    pub fn lag(&mut self, replicated: u64) -> Duration {
        self.first_changes.retain(|change| change.after >= replicated);
        self.first_changes.front().map_or(Duration::ZERO, |oldest| self.age_of(oldest))
    }

    /// Returns the sequence of a record that precedes all patches of this session's chains, or
    /// `None` if the session has no chains.
    pub fn patches_needed_after(&self) -> Option<u64> {
        let own = self.chains.values().filter(|chain| Some(chain.stream) == self.stream);
        own.map(|chain| chain.after).min()
    }

    /// Notes that the current checkpoint is taking its snapshot, and returns how much of the
    /// journal that checkpoint makes obsolete.
    pub fn snapshot(&mut self) -> JournalCover {
        // A base takes a second snapshot, for the changes that were made while it was written.
        // Those then belong to this checkpoint, and not after it.
        if let Some(newest) = self.first_changes.back_mut()
            && newest.after == self.last_checkpoint
        {
            newest.after = newest.after.saturating_sub(1);
        }

        self.last_snapshot = self.last_snapshot.max(self.last_checkpoint);
        JournalCover {
            position: self.position,
            obsolete: self.patches_needed_after().unwrap_or(self.position),
            has_inherited: self.chains.values().any(|chain| Some(chain.stream) != self.stream),
        }
    }
}

/// The journal state that a metadata transaction changes.
#[derive(Default)]
pub(crate) struct JournalEffects {
    /// The chains that the transaction writes, or removes (`None`).
    pub chains: Vec<(Ino, Option<Chain>)>,
    /// Inodes whose rows change although their files do not, as when a chain is sealed.
    pub unchanged: BTreeSet<u64>,
}

impl JournalEffects {
    /// Returns whether a user could see the difference that the transaction makes.
    pub fn changes_files(&self, marked: &[Vec<u8>]) -> bool {
        // Inode 0 is not a file. It owns Cairn's own rows, such as restore points.
        let is_file = |key: &Vec<u8>| {
            key.first() != Some(&keys::CONTENT)
                && keys::number_in(key)
                    .is_some_and(|ino| ino != 0 && !self.unchanged.contains(&ino))
        };
        marked.iter().any(is_file) || self.chains.iter().any(|(_, chain)| chain.is_some())
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::runtime::PausedClock;

    use super::*;

    #[test]
    fn change_during_a_base_is_replicated_with_it() {
        let clock = Arc::new(PausedClock::default());
        let mut tracker = Tracker { clock: clock.clone(), ..Tracker::default() };
        let base = tracker.reserve_checkpoint(1);
        tracker.snapshot();
        tracker.note_file_change();
        tracker.snapshot();

        clock.advance(Duration::from_secs(1));
        assert_eq!(tracker.lag(base - 1), Duration::from_secs(1));
        assert_eq!(tracker.lag(base), Duration::ZERO);
    }
}
