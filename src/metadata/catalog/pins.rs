//! Secondary indexes of pins: by risk, damage, backend, size and age.

use std::ops::{ControlFlow, RangeInclusive};

use super::backends;
use super::stats::StatsDelta;
use crate::metadata::database::{Namespace, Tx};
use crate::metadata::engine::traits::Reader;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{ContentRecord, CopyState, PinState, QueueRecord, damaged, decode};
use crate::types::{BackendId, Cid, cid};

/// Rows that one transaction builds or clears at most.
const PAGE: usize = 512;

/// First byte behind the table's: pins with a row of the queue by risk, and by state,
/// and those without.
const QUEUED: u8 = 0;
const QUEUED_BY_STATE: u8 = 1;
const NOT_QUEUED: u8 = 2;

/// First byte behind that of table `S`.
const BY_SIZE: u8 = 0;
const BY_AGE: u8 = 1;

/// How soon something is to be done for a content: the least comes first. The one order
/// of the queue, where it is worked on and where it is listed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Risk {
    /// Distinct verified copies; 128 more where no copy is missing: what is moved, mended
    /// or given up all the same comes after all that has too few.
    rank: u8,
    /// Since when the work is wanted, in seconds since 1970.
    since_s: i64,
}

impl Risk {
    /// With so many verified copies, which are all that are wanted or not.
    #[must_use]
    pub fn new(verified: u8, complete: bool, since_s: i64) -> Self {
        const COMPLETE: u8 = 1 << 7;
        let rank = verified.min(COMPLETE - 1) + if complete { COMPLETE } else { 0 };
        Self { rank, since_s }
    }

    /// Of a content and its row of the queue.
    #[must_use]
    pub fn of(record: &ContentRecord, row: Option<&QueueRecord>) -> Self {
        let counted = row.map(|row| row.verified).filter(|n| *n != QueueRecord::NOT_COUNTED);
        let verified = counted.unwrap_or_else(|| {
            let verified = record.copies.iter().filter(|copy| copy.state == CopyState::Verified);
            u8::try_from(verified.count()).unwrap_or(u8::MAX)
        });
        let complete = matches!(record.pin, PinState::AtTarget | PinState::OverMax);
        Self::new(verified, complete, row.map_or(record.created_s, |row| row.since.seconds))
    }

    /// In bytes of the same order.
    fn bytes(self) -> [u8; 9] {
        let mut bytes = [self.rank; 9];
        bytes[1..].copy_from_slice(&time_rank(self.since_s).to_be_bytes());
        bytes
    }
}

/// A number of the same order as a time in seconds since 1970, before which others come.
fn time_rank(seconds: i64) -> u64 {
    seconds.cast_unsigned() ^ (1 << 63)
}

/// Which pins are listed, and in which order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinOrder {
    /// All of whose CID the bytes are in this range, by these bytes.
    ByCid(Vec<u8>, Vec<u8>),
    /// Those that wait in the queue, riskiest first ([`Risk`]).
    Waiting,
    /// Those, and then those that are not at their target and wait for nothing.
    ByRisk,
    /// The share of one state in that.
    InState(PinState),
    /// Those with a copy that is known to be bad, at one backend or at any.
    Damaged(CopyState, Option<BackendId>),
    /// Those with a copy at a backend that was not given up; not for the local store,
    /// which has nearly all or none.
    At(BackendId),
    /// All of so many bytes, the largest first.
    BySize(RangeInclusive<u64>),
    /// All that came at these times, in seconds since 1970, the oldest first.
    ByAge(RangeInclusive<i64>),
}

/// A pin that was found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinRow {
    /// Its root.
    pub root: Cid,
    /// Its record.
    pub record: ContentRecord,
    /// Where the list goes on after it.
    pub key: Vec<u8>,
}

/// A part of a list of pins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PinPage {
    /// Those that were wanted.
    pub pins: Vec<PinRow>,
    /// Rows that were looked at.
    pub examined: usize,
    /// Where the list goes on; `None` at its end.
    pub next: Option<Vec<u8>>,
}

impl PinOrder {
    /// All pins.
    #[must_use]
    pub fn all() -> Self {
        Self::ByCid(Vec::new(), vec![0xff])
    }

    /// The ranges of keys that it reads, in their order.
    fn ranges(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let below = |prefix: &[u8]| (prefix.to_vec(), keys::end_of(prefix));
        match self {
            Self::ByCid(from, to) => {
                let key = |bytes: &[u8]| [&[keys::CONTENT], bytes].concat();
                vec![(key(from), key(to))]
            }
            Self::Waiting => vec![below(&[keys::AT_RISK, QUEUED])],
            Self::ByRisk => [QUEUED, NOT_QUEUED].map(|waits| below(&[keys::AT_RISK, waits])).into(),
            Self::InState(state) => {
                let of = |waits| below(&[keys::AT_RISK, waits, *state as u8]);
                vec![of(QUEUED_BY_STATE), of(NOT_QUEUED)]
            }
            Self::Damaged(state, None) => vec![below(&[keys::DAMAGED, *state as u8])],
            Self::Damaged(state, Some(id)) => vec![below(&damage_prefix(*state, id))],
            Self::At(id) => vec![below(&held_prefix(id))],
            Self::BySize(sizes) => {
                vec![sorted_range(BY_SIZE, u64::MAX - sizes.end(), u64::MAX - sizes.start())]
            }
            Self::ByAge(times) => {
                vec![sorted_range(BY_AGE, time_rank(*times.start()), time_rank(*times.end()))]
            }
        }
    }

    /// Whether a list of this order can go on after `key`.
    #[must_use]
    pub fn has(&self, key: &[u8]) -> bool {
        let mut ranges = self.ranges().into_iter();
        ranges.any(|(start, end)| start.as_slice() <= key && key < end.as_slice())
    }

    /// Where a pin is in a list by size or by age; `None` for what is none, and for others.
    #[must_use]
    pub fn key_of(&self, root: &Cid, record: &ContentRecord) -> Option<Vec<u8>> {
        let entry = match self {
            Self::BySize(_) => IndexEntry::by_size(record),
            Self::ByAge(_) => IndexEntry::by_age(record),
            _ => return None,
        };
        (record.refs > 0).then(|| entry.key(&cid::bytes(root)))
    }

    /// The CID at the end of a key.
    pub(crate) fn root_in(&self, key: &[u8]) -> Option<Cid> {
        let bytes = match self {
            Self::ByCid(..) => key.get(1..)?,
            Self::Waiting | Self::ByRisk | Self::InState(_) if key.get(1) == Some(&QUEUED) => {
                key.get(11..)?
            }
            Self::Waiting | Self::ByRisk | Self::InState(_) => key.get(12..)?,
            Self::Damaged(..) => {
                let end = key.get(2..)?.iter().position(|byte| *byte == 0)?;
                key.get(end + 3..)?
            }
            Self::At(_) => {
                let end = key.get(1..)?.iter().position(|byte| *byte == 0)?;
                key.get(end + 2..)?
            }
            Self::BySize(_) | Self::ByAge(_) => key.get(10..)?,
        };
        Cid::try_from(bytes).ok()
    }
}

fn damage_prefix(state: CopyState, id: &BackendId) -> Vec<u8> {
    let mut key = vec![keys::DAMAGED, state as u8];
    key.extend_from_slice(id.as_str().as_bytes());
    key.push(0);
    key
}

fn held_prefix(id: &BackendId) -> Vec<u8> {
    [&[keys::HELD], id.as_str().as_bytes(), &[0]].concat()
}

fn sorted_prefix(by: u8, rank: u64) -> [u8; 10] {
    let mut key = [keys::SORTED; 10];
    key[1] = by;
    key[2..].copy_from_slice(&rank.to_be_bytes());
    key
}

/// Of all from one rank to another one, which may be less: then it is empty.
fn sorted_range(by: u8, first: u64, last: u64) -> (Vec<u8>, Vec<u8>) {
    (sorted_prefix(by, first).into(), keys::end_of(&sorted_prefix(by, last)))
}

/// Where a pin is in one index: its key there, but for the CID at the end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexEntry<'r> {
    Damaged(CopyState, &'r BackendId),
    AtRisk(u8, Option<PinState>, Risk),
    Held(&'r BackendId),
    Sorted(u8, u64),
}

impl<'r> IndexEntry<'r> {
    /// In all indexes; nowhere for what is no pin, and not at risk when it is as it should be.
    fn all(record: &'r ContentRecord, row: Option<&QueueRecord>) -> Vec<Self> {
        if record.refs == 0 {
            return Vec::new();
        }
        let mut entries = Vec::with_capacity(4 + record.copies.len());
        entries.extend([Self::by_size(record), Self::by_age(record)]);
        let at_risk = |waits, state| Self::AtRisk(waits, state, Risk::of(record, row));
        if row.is_some() {
            entries.extend([at_risk(QUEUED, None), at_risk(QUEUED_BY_STATE, Some(record.pin))]);
        } else if record.pin != PinState::AtTarget {
            entries.push(at_risk(NOT_QUEUED, Some(record.pin)));
        }
        for copy in &record.copies {
            if matches!(copy.state, CopyState::Corrupt | CopyState::Lost) {
                entries.push(Self::Damaged(copy.state, &copy.backend));
            }
            if copy.state != CopyState::Released && !copy.backend.is_local() {
                entries.push(Self::Held(&copy.backend));
            }
        }
        entries
    }

    fn by_size(record: &ContentRecord) -> Self {
        Self::Sorted(BY_SIZE, u64::MAX - record.size)
    }

    fn by_age(record: &ContentRecord) -> Self {
        Self::Sorted(BY_AGE, time_rank(record.created_s))
    }

    /// `root`: the bytes of the pin's CID.
    fn key(self, root: &[u8]) -> Vec<u8> {
        match self {
            Self::Damaged(state, id) => [&damage_prefix(state, id), root].concat(),
            Self::AtRisk(waits, state, risk) => {
                let state = state.map(|state| state as u8);
                [&[keys::AT_RISK, waits], state.as_slice(), &risk.bytes(), root].concat()
            }
            Self::Held(id) => [&held_prefix(id), root].concat(),
            Self::Sorted(by, rank) => [&sorted_prefix(by, rank), root].concat(),
        }
    }
}

/// Keys of all indexes of a pin.
pub(crate) fn all_keys(
    root: &Cid,
    record: &ContentRecord,
    row: Option<&QueueRecord>,
) -> Vec<Vec<u8>> {
    let root = cid::bytes(root);
    IndexEntry::all(record, row).into_iter().map(|entry| entry.key(&root)).collect()
}

/// A content and its row of the queue.
pub(crate) type Indexed<'i> = (Option<&'i ContentRecord>, Option<&'i QueueRecord>);

impl Tx<'_> {
    /// Brings the indexes of a pin in line with its change. A content that goes the
    /// usual way has a row for as long as it waits in the queue.
    pub(crate) fn index_pin(&mut self, root: &Cid, before: Indexed<'_>, after: Indexed<'_>) {
        let [old, new] = [before, after].map(|(record, row)| {
            record.map_or_else(Vec::new, |record| IndexEntry::all(record, row))
        });
        let root = cid::bytes(root);
        for entry in old.iter().filter(|entry| !new.contains(entry)) {
            self.inner.delete(&entry.key(&root));
        }
        for entry in new.iter().filter(|entry| !old.contains(entry)) {
            self.inner.put(&entry.key(&root), &[]);
        }
    }
}

/// Keys of a range, at most a page.
fn key_page(reader: &dyn Reader, start: &[u8], end: &[u8]) -> Result<Vec<Vec<u8>>, MetadataError> {
    let mut page = Vec::new();
    reader.scan(start, end, &mut |key, _| {
        page.push(key.to_vec());
        if page.len() == PAGE { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(page)
}

impl Namespace {
    /// Contents with a row of the queue, riskiest first ([`Risk`]), after one key of this
    /// list; with their keys. Empty at its end.
    ///
    /// # Errors
    /// `Damaged`, `Storage`.
    pub fn waiting_page(&self, after: Option<&[u8]>) -> Result<Vec<(Vec<u8>, Cid)>, MetadataError> {
        let order = PinOrder::Waiting;
        let first = [keys::AT_RISK, QUEUED];
        let start = after.map_or_else(|| first.to_vec(), |after| [after, &[0]].concat());
        let page = key_page(self.engine.snapshot()?.as_ref(), &start, &keys::end_of(&first))?;
        let named = |key: Vec<u8>| match order.root_in(&key) {
            Some(root) => Ok((key, root)),
            None => Err(damaged(&key, "it names no content")),
        };
        page.into_iter().map(named).collect()
    }

    /// Pins that `wanted` wants, at most `limit`, after one key, in the order of their
    /// keys. Looks at `max_examined` rows at most, so that it costs the same however few are
    /// wanted: a page may be empty and not the last.
    ///
    /// # Errors
    /// `Damaged`, `Storage`.
    pub fn pins_page(
        &self,
        order: &PinOrder,
        after: Option<&[u8]>,
        (limit, max_examined): (usize, usize),
        wanted: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
    ) -> Result<PinPage, MetadataError> {
        let mut page = PinPage::default();
        let snapshot = self.engine.snapshot()?;
        let reader = snapshot.as_ref();
        let mut outcome = Ok(());
        let mut last: Option<Vec<u8>> = None;
        let mut examine = |page: &mut PinPage, key: &[u8], value: &[u8]| {
            page.examined += 1;
            let root = order.root_in(key).ok_or_else(|| damaged(key, "it names no content"))?;
            let record: Option<ContentRecord> = if matches!(order, PinOrder::ByCid(..)) {
                Some(decode(key, value)?)
            } else {
                let key = keys::of_cid(keys::CONTENT, &root);
                reader.get(&key)?.map(|value| decode(&key, &value)).transpose()?
            };
            if let Some(record) = record.filter(|record| record.refs > 0 && wanted(&root, record)) {
                page.pins.push(PinRow { root, record, key: key.to_vec() });
            }
            Ok(())
        };
        for (mut start, end) in order.ranges() {
            if let Some(after) = after.filter(|after| **after >= *start) {
                start = [after, &[0]].concat();
            }
            if start >= end {
                continue;
            }
            reader.scan(&start, &end, &mut |key, value| {
                if page.pins.len() >= limit || page.examined >= max_examined {
                    // There is more: the page goes on after the last row that was looked at.
                    page.next.clone_from(&last);
                    return ControlFlow::Break(());
                }
                last = Some(key.to_vec());
                outcome = examine(&mut page, key, value);
                if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            if outcome.is_err() || page.next.is_some() {
                break;
            }
        }
        outcome.map(|()| page)
    }

    /// Makes the indexes of pins of a tree that has none, in bounded pages; done again
    /// from the start when it is cut off. Counts copies by their states.
    pub(crate) fn build_pin_indexes(&self) -> Result<StatsDelta, MetadataError> {
        let since = backends::trusted_since(self.engine.snapshot()?.as_ref())?;
        let pins = self.stats().pins;
        tracing::info!(pins, "an older volume: the indexes of its pins are made");
        for table in [keys::AT_RISK, keys::DAMAGED, keys::HELD, keys::SORTED] {
            // What an earlier try left; who has not known of it may have changed contents.
            let mut start = vec![table];
            loop {
                let page = key_page(self.engine.snapshot()?.as_ref(), &start, &[table + 1])?;
                let Some(last) = page.last() else { break };
                self.run(|tx| {
                    page.iter().for_each(|key| tx.inner.delete(key));
                    Ok(())
                })?;
                start = [last.as_slice(), &[0]].concat();
            }
        }
        let (mut start, mut counted) = (vec![keys::CONTENT], StatsDelta::default());
        loop {
            let page = key_page(self.engine.snapshot()?.as_ref(), &start, &[keys::CONTENT + 1])?;
            let Some(last) = page.last() else { return Ok(counted) };
            let records = self.run(|tx| {
                let mut records = Vec::new();
                for key in &page {
                    // What does not decode is told by a check; it stops no start.
                    let Ok(Some(record)) = tx.get::<ContentRecord>(key) else { continue };
                    let Ok(root) = Cid::try_from(&key[1..]) else { continue };
                    let row = tx.get(&keys::of_cid(keys::QUEUE, &root)).ok().flatten();
                    tx.index_pin(&root, (None, None), (Some(&record), row.as_ref()));
                    records.push(record);
                }
                Ok(records)
            })?;
            records.iter().for_each(|record| counted.content(None, Some(record), &since));
            start = [last.as_slice(), &[0]].concat();
        }
    }
}
