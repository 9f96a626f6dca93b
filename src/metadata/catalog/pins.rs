//! Secondary indexes of pins: by risk, damage, backend, size and age.
//!
//! The indexes let the replication queue and the listings find pins in a useful order without
//! scanning every record. They are updated in the same transaction as the pin's record.
//!
//! A pin is *at its target* if it has the replicas that its policy requires.
//!
//! An index row has an empty value, and its key ends with the pin's root CID. In the layouts below,
//! a number after a colon is a length in bytes, and a backend id ends with a zero byte.
//!
//! | Key | Pins |
//! |---|---|
//! | `AT_RISK` `QUEUED` risk:9 cid | queued for replication |
//! | `AT_RISK` `QUEUED_BY_STATE` state:1 risk:9 cid | the same pins, grouped by [`PinState`] |
//! | `AT_RISK` `NOT_QUEUED` state:1 risk:9 cid | neither queued nor at their target |
//! | `DAMAGED` state:1 backend 0 cid | with a corrupt or lost replica ([`CopyState`]) there |
//! | `DAMAGED` `Released` "local" 0 cid | that are lost, also if they are written off |
//! | `HELD` backend 0 cid | with an unreleased replica there |
//! | `SORTED` `BY_SIZE` rank:8 cid | all, largest first |
//! | `SORTED` `BY_AGE` rank:8 cid | all, oldest first |

use std::ops::{ControlFlow, Range, RangeInclusive};
use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Cid, cid};

use crate::database::{Database, Tx};
use crate::engine::scan::Scan;
use crate::engine::traits::Reader;
use crate::error::{MetadataError, Result};
use crate::keys::{self, NUMBER_LEN, TABLE_LEN};
use crate::records::{ContentRecord, CopyState, PinState, QueueRecord, damaged, decode};

/// Maximum number of index rows built or cleared per transaction.
const PAGE: usize = 512;

// The sections of the table `keys::AT_RISK`, which the second byte of a key selects.
const QUEUED: u8 = 0;
const QUEUED_BY_STATE: u8 = 1;
const NOT_QUEUED: u8 = 2;

// The sections of the table `keys::SORTED`.
const BY_SIZE: u8 = 0;
const BY_AGE: u8 = 1;

// The lengths of the parts of a key, in bytes.
const SECTION_LEN: usize = 1;
const STATE_LEN: usize = 1;
/// A [`Risk`] is encoded as its rank byte followed by its time.
const RISK_LEN: usize = 1 + NUMBER_LEN;
/// Everything before the CID in a key of the size or age index.
const SORTED_PREFIX_LEN: usize = TABLE_LEN + SECTION_LEN + NUMBER_LEN;

/// Replication priority of a pin; the smallest value is the most urgent. The queue is both
/// processed and listed in this order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Risk {
    /// Number of distinct verified replicas, plus 128 if no replica is missing. Migration, repair
    /// and release of complete pins therefore sort after all under-replicated pins.
    rank: u8,
    /// Time at which the work was requested, in Unix seconds.
    since_s: i64,
}

impl Risk {
    /// Returns the risk of a pin with `verified` replicas. `complete` is true if no replica is
    /// missing.
    #[must_use]
    pub fn new(verified: u8, complete: bool, since_s: i64) -> Self {
        const COMPLETE: u8 = 1 << 7;
        let rank = verified.min(COMPLETE - 1) + if complete { COMPLETE } else { 0 };
        Self { rank, since_s }
    }

    /// Returns the risk of a content record and its queue row.
    #[must_use]
    pub fn of(record: &ContentRecord, row: Option<&QueueRecord>) -> Self {
        // The queue row has the count of distinct replicas, once replication has evaluated it.
        let counted = row.map(|row| row.verified).filter(|n| *n != QueueRecord::NOT_COUNTED);
        let verified = counted.unwrap_or_else(|| {
            let verified = record.copies.iter().filter(|copy| copy.state == CopyState::Verified);
            u8::try_from(verified.count()).unwrap_or(u8::MAX)
        });
        let complete = matches!(record.pin, PinState::AtTarget | PinState::OverMax);
        Self::new(verified, complete, row.map_or(record.created_s, |row| row.since.seconds))
    }

    /// Returns an order-preserving encoding.
    fn encode(self) -> [u8; RISK_LEN] {
        let mut bytes = [0; RISK_LEN];
        let [rank, time @ ..] = &mut bytes;
        *rank = self.rank;
        *time = time_rank(self.since_s).to_be_bytes();
        bytes
    }
}

/// Maps Unix seconds, which may be negative, to an unsigned number with the same order.
fn time_rank(seconds: i64) -> u64 {
    const SIGN_BIT: u64 = 1 << 63;
    seconds.cast_unsigned() ^ SIGN_BIT
}

/// Selects which pins to list and in what order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PinOrder {
    /// Pins whose CID bytes are in this range, in byte order.
    ByCid(Vec<u8>, Vec<u8>),
    /// Queued pins, riskiest first ([`Risk`]).
    Waiting,
    /// Queued pins, followed by pins that are neither queued nor at their target.
    ByRisk,
    /// The subset of `ByRisk` that is in this state.
    InState(PinState),
    /// Pins with a replica in this bad state, on the given backend or on any.
    Damaged(CopyState, Option<BackendId>),
    /// Pins with an unreleased replica on this backend. The local store is not indexed, because it
    /// holds nearly all pins or none.
    At(BackendId),
    /// Pins whose size in bytes is in this range, largest first.
    BySize(RangeInclusive<u64>),
    /// Pins created in this range of Unix seconds, oldest first.
    ByAge(RangeInclusive<i64>),
}

/// One pin in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinRow {
    /// Root CID.
    pub root: Cid,
    /// Content record of the root.
    pub record: ContentRecord,
    /// Cursor that resumes the listing after this pin.
    pub key: Vec<u8>,
}

/// One page of a pin listing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PinPage {
    /// The pins that matched the filter.
    pub pins: Vec<PinRow>,
    /// Number of rows examined.
    pub examined: usize,
    /// Cursor for the next page, or `None` on the last page.
    pub next: Option<Vec<u8>>,
}

impl PinOrder {
    /// Returns the order that lists all pins by CID.
    #[must_use]
    pub fn all() -> Self {
        Self::ByCid(Vec::new(), vec![0xff])
    }

    /// Returns the order that lists the lost contents, including those that are written off.
    pub fn lost() -> Self {
        Self::Damaged(CopyState::Released, Some(BackendId::local()))
    }

    /// Returns the key ranges to scan, in order.
    fn ranges(&self) -> Vec<Range<Vec<u8>>> {
        match self {
            Self::ByCid(from, to) => {
                let key = |bytes: &[u8]| [&[keys::CONTENT], bytes].concat();
                vec![key(from)..key(to)]
            }
            Self::Waiting => vec![prefix_range(&[keys::AT_RISK, QUEUED])],
            Self::ByRisk => {
                [QUEUED, NOT_QUEUED].map(|section| prefix_range(&[keys::AT_RISK, section])).into()
            }
            Self::InState(state) => {
                let in_section = |section| prefix_range(&[keys::AT_RISK, section, *state as u8]);
                vec![in_section(QUEUED_BY_STATE), in_section(NOT_QUEUED)]
            }
            Self::Damaged(state, None) => vec![prefix_range(&[keys::DAMAGED, *state as u8])],
            Self::Damaged(state, Some(id)) => vec![prefix_range(&damage_prefix(*state, id))],
            Self::At(id) => vec![prefix_range(&held_prefix(id))],
            Self::BySize(sizes) => {
                // The rank of a size is inverted, so that the largest pin sorts first.
                vec![sorted_range(BY_SIZE, u64::MAX - sizes.end(), u64::MAX - sizes.start())]
            }
            Self::ByAge(times) => {
                vec![sorted_range(BY_AGE, time_rank(*times.start()), time_rank(*times.end()))]
            }
        }
    }

    /// Returns whether `key` is a valid cursor for this order.
    #[must_use]
    pub fn has(&self, key: &[u8]) -> bool {
        let mut ranges = self.ranges().into_iter();
        ranges.any(|Range { start, end }| start.as_slice() <= key && key < end.as_slice())
    }

    /// Returns a pin's key in the size or age index. Returns `None` for other orders and for
    /// unreferenced content.
    #[must_use]
    pub fn key_of(&self, root: &Cid, record: &ContentRecord) -> Option<Vec<u8>> {
        let entry = match self {
            Self::BySize(_) => IndexEntry::by_size(record),
            Self::ByAge(_) => IndexEntry::by_age(record),
            _ => return None,
        };
        record.is_pin().then(|| entry.key(&cid::bytes(root)))
    }

    /// Parses the CID at the end of an index key.
    pub(crate) fn root_in(&self, key: &[u8]) -> Option<Cid> {
        let bytes = match self {
            Self::ByCid(..) => key.get(TABLE_LEN..)?,
            Self::Waiting | Self::ByRisk | Self::InState(_) => {
                let section = *key.get(TABLE_LEN)?;
                let state_len = if section == QUEUED { 0 } else { STATE_LEN };
                key.get(TABLE_LEN + SECTION_LEN + state_len + RISK_LEN..)?
            }
            Self::Damaged(..) => skip_backend_id(key.get(TABLE_LEN + STATE_LEN..)?)?,
            Self::At(_) => skip_backend_id(key.get(TABLE_LEN..)?)?,
            Self::BySize(_) | Self::ByAge(_) => key.get(SORTED_PREFIX_LEN..)?,
        };
        Cid::try_from(bytes).ok()
    }
}

/// Returns what follows the zero-terminated backend id at the start of `bytes`.
fn skip_backend_id(bytes: &[u8]) -> Option<&[u8]> {
    let terminator = bytes.iter().position(|byte| *byte == 0)?;
    bytes.get(terminator + 1..)
}

/// Returns the key prefix of the pins whose replica on the backend `id` is in `state`.
fn damage_prefix(state: CopyState, id: &BackendId) -> Vec<u8> {
    let mut key = vec![keys::DAMAGED, state as u8];
    key.extend_from_slice(id.as_str().as_bytes());
    key.push(0);
    key
}

/// Returns the key prefix of the pins that have an unreleased replica on the backend `id`.
fn held_prefix(id: &BackendId) -> Vec<u8> {
    [&[keys::HELD], id.as_str().as_bytes(), &[0]].concat()
}

/// Returns the key prefix of the pins with this `rank` in the size or age index.
fn sorted_prefix(section: u8, rank: u64) -> [u8; SORTED_PREFIX_LEN] {
    let mut key = [0; SORTED_PREFIX_LEN];
    let [table_byte, section_byte, rank_bytes @ ..] = &mut key;
    *table_byte = keys::SORTED;
    *section_byte = section;
    *rank_bytes = rank.to_be_bytes();
    key
}

/// Returns the key range for ranks `first..=last`, which is empty if `last < first`.
fn sorted_range(section: u8, first: u64, last: u64) -> Range<Vec<u8>> {
    sorted_prefix(section, first).to_vec()..keys::end_of(&sorted_prefix(section, last))
}

/// Returns the range of the keys that start with `prefix`.
fn prefix_range(prefix: &[u8]) -> Range<Vec<u8>> {
    prefix.to_vec()..keys::end_of(prefix)
}

/// A pin's key in one index, without the trailing CID.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IndexEntry<'r> {
    Damaged(CopyState, &'r BackendId),
    Lost,
    /// `state` is `None` in the section `QUEUED`, whose keys have no state.
    AtRisk {
        section: u8,
        state: Option<PinState>,
        risk: Risk,
    },
    Held(&'r BackendId),
    Sorted {
        section: u8,
        rank: u64,
    },
}

impl<'r> IndexEntry<'r> {
    /// Returns a pin's entries in all indexes. Unreferenced content has none, and a pin that is at
    /// its target and not queued has no risk entry.
    fn all(record: &'r ContentRecord, row: Option<&QueueRecord>) -> Vec<Self> {
        if record.refs == 0 {
            return Vec::new();
        }
        if record.is_written_off() {
            return vec![Self::Lost];
        }

        let mut entries = Vec::with_capacity(4 + record.copies.len());
        entries.extend(record.is_lost().then_some(Self::Lost));
        entries.extend([Self::by_size(record), Self::by_age(record)]);
        let at_risk = |section, state| Self::AtRisk { section, state, risk: Risk::of(record, row) };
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
        Self::Sorted { section: BY_SIZE, rank: u64::MAX - record.size }
    }

    fn by_age(record: &ContentRecord) -> Self {
        Self::Sorted { section: BY_AGE, rank: time_rank(record.created_s) }
    }

    /// Returns the full key, given the bytes of the pin's CID.
    fn key(self, root: &[u8]) -> Vec<u8> {
        match self {
            Self::Damaged(state, id) => [&damage_prefix(state, id), root].concat(),
            Self::Lost => [&damage_prefix(CopyState::Released, &BackendId::local()), root].concat(),
            Self::AtRisk { section, state, risk } => {
                let state = state.map(|state| state as u8);
                [&[keys::AT_RISK, section], state.as_slice(), &risk.encode(), root].concat()
            }
            Self::Held(id) => [&held_prefix(id), root].concat(),
            Self::Sorted { section, rank } => [&sorted_prefix(section, rank), root].concat(),
        }
    }
}

/// Returns a pin's keys in all indexes.
pub(crate) fn all_keys(
    root: &Cid,
    record: &ContentRecord,
    row: Option<&QueueRecord>,
) -> Vec<Vec<u8>> {
    let root = cid::bytes(root);
    IndexEntry::all(record, row).into_iter().map(|entry| entry.key(&root)).collect()
}

/// The two rows from which a pin's index entries are derived. Each is `None` if it does not exist.
#[derive(Clone, Copy)]
pub(crate) struct IndexedRows<'r> {
    pub record: Option<&'r ContentRecord>,
    pub queue_row: Option<&'r QueueRecord>,
}

impl<'r> IndexedRows<'r> {
    /// The rows of a content that is not in the catalog.
    pub const ABSENT: Self = Self { record: None, queue_row: None };

    pub fn new(record: &'r ContentRecord, queue_row: Option<&'r QueueRecord>) -> Self {
        Self { record: Some(record), queue_row }
    }

    pub fn unqueued(record: &'r ContentRecord) -> Self {
        Self { record: Some(record), queue_row: None }
    }

    fn entries(self) -> Vec<IndexEntry<'r>> {
        match self.record {
            Some(record) => IndexEntry::all(record, self.queue_row),
            None => Vec::new(),
        }
    }
}

/// Updates a pin's index entries after a change. Normally a pin has risk entries only while it
/// is queued.
pub(crate) fn index_pin(
    tx: &mut Tx<'_>,
    root: &Cid,
    before: IndexedRows<'_>,
    after: IndexedRows<'_>,
) {
    let old = before.entries();
    let new = after.entries();

    let root = cid::bytes(root);
    for entry in old.iter().filter(|entry| !new.contains(entry)) {
        tx.inner.delete(&entry.key(&root));
    }
    for entry in new.iter().filter(|entry| !old.contains(entry)) {
        tx.inner.put(&entry.key(&root), &[]);
    }
}

/// Returns the pin to which a row in the key ranges of `order` refers. Returns `None` if its
/// content record is missing or unreferenced. Only [`PinOrder::lost`] lists what is written off.
fn read_pin(
    reader: &dyn Reader,
    order: &PinOrder,
    key: &[u8],
    value: &[u8],
) -> Result<Option<PinRow>> {
    let root = order.root_in(key).ok_or_else(|| damaged(key, "invalid content ID"))?;
    let record: ContentRecord = if matches!(order, PinOrder::ByCid(..)) {
        // This order scans the content records themselves.
        decode(key, value)?
    } else {
        let record_key = keys::of_cid(keys::CONTENT, &root);
        let Some(encoded) = reader.get(&record_key)? else { return Ok(None) };
        decode(&record_key, &encoded)?
    };

    if record.refs == 0 || (record.is_written_off() && *order != PinOrder::lost()) {
        return Ok(None);
    }
    Ok(Some(PinRow { root, record, key: key.to_vec() }))
}

component! {
    /// Lists the pins in the order of an index.
    pub struct PinIndexes(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl PinIndexes {
    /// Returns the next page of queued roots after the key `after`, riskiest first ([`Risk`]), each
    /// with its index key. An empty page marks the end.
    pub fn waiting_page(&self, after: Option<&[u8]>) -> Result<Vec<(Vec<u8>, Cid)>> {
        let order = PinOrder::Waiting;
        let first = [keys::AT_RISK, QUEUED];
        let start = after.map_or_else(|| first.to_vec(), keys::successor);
        let page = self.db.snapshot()?.key_page(&start, &keys::end_of(&first), PAGE)?;
        let with_root = |key: Vec<u8>| match order.root_in(&key) {
            Some(root) => Ok((key, root)),
            None => Err(damaged(&key, "invalid content ID")),
        };
        page.into_iter().map(with_root).collect()
    }

    /// Returns up to `limit` pins that match `wanted`, in key order, after the key `after`.
    ///
    /// At most `max_examined` rows are read, so the cost does not depend on how selective the
    /// filter is. A page may therefore be empty without being the last.
    pub fn pins_page(
        &self,
        order: &PinOrder,
        after: Option<&[u8]>,
        limit: usize,
        max_examined: usize,
        wanted: &mut dyn FnMut(&Cid, &ContentRecord) -> bool,
    ) -> Result<PinPage> {
        let mut page = PinPage::default();
        let snapshot = self.db.snapshot()?;
        let reader = snapshot.as_ref();
        let mut last: Option<Vec<u8>> = None;
        for Range { mut start, end } in order.ranges() {
            if let Some(after) = after
                && *after >= *start
            {
                start = keys::successor(after);
            }
            if start >= end {
                continue;
            }

            reader.try_scan::<MetadataError>(&start, &end, |key, value| {
                if page.pins.len() >= limit || page.examined >= max_examined {
                    // More rows remain. Resume after the last examined row.
                    page.next.clone_from(&last);
                    return Ok(ControlFlow::Break(()));
                }
                last = Some(key.to_vec());
                page.examined += 1;

                if let Some(pin) = read_pin(reader, order, key, value)?
                    && wanted(&pin.root, &pin.record)
                {
                    page.pins.push(pin);
                }
                Ok(ControlFlow::Continue(()))
            })?;

            if page.next.is_some() {
                break;
            }
        }

        Ok(page)
    }
}
