//! Sorts pin listings by size or age.
//!
//! A sorted listing normally scans the index for its sort order. If the query's filter matches few
//! pins, it is cheaper to find them through another index and sort them in memory.

use std::collections::BTreeMap;
use std::str::FromStr;

use cairnfs_metadata::{ContentRecord, PinOrder, PinRow};

use super::pins::{PinQuery, ShownPins};
use crate::error::ReplicationError;
use crate::machine::Moment;
use crate::replicator::Replicator;

/// Maximum pins sorted in memory when a more selective index finds them all.
const MAX_SORTED_IN_MEMORY: usize = 4096;

/// Sort order of a pin listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PinSort {
    /// Largest first.
    Size,
    /// Oldest first.
    Age,
}

impl FromStr for PinSort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "size" => Ok(Self::Size),
            "age" => Ok(Self::Age),
            _ => Err(format!("`{text}` is not a sort key: use size or age")),
        }
    }
}

impl PinSort {
    /// Returns the index range that yields `query` in this order.
    pub fn order(self, query: &PinQuery) -> PinOrder {
        let min_size = query.min_size.unwrap_or(0);
        let since = query.since_s.unwrap_or(i64::MIN);
        match self {
            Self::Size => PinOrder::BySize(min_size..=query.max_size.unwrap_or(u64::MAX)),
            Self::Age => PinOrder::ByAge(since..=query.until_s.unwrap_or(i64::MAX)),
        }
    }
}

impl Replicator {
    /// Builds a sorted page in memory, if the index for the query's filter yields few enough pins.
    /// Returns `None` if there are too many. A bounded scan of the sort index would yield mostly
    /// empty pages when the filter excludes most of the volume.
    pub(crate) fn sort_in_memory(
        &self,
        query: &PinQuery,
        order: &PinOrder,
        limit: usize,
        moment: &Moment<'_>,
    ) -> Result<Option<ShownPins>, ReplicationError> {
        let index = query.found_by();
        // These ranges cover all pins, or all pins on one backend, so they are not selective.
        if matches!(index, PinOrder::At(_)) || index == PinOrder::all() {
            return Ok(None);
        }

        let mut sorted: BTreeMap<Vec<u8>, PinRow> = BTreeMap::new();
        let mut may_match = |_: &_, record: &ContentRecord| query.may_match(record, moment);
        let namespace = &self.shared.namespace;
        let max_pins = MAX_SORTED_IN_MEMORY;
        let max_examined = MAX_SORTED_IN_MEMORY;
        let page = namespace.pins_page(&index, None, (max_pins, max_examined), &mut may_match)?;
        if page.next.is_some() {
            return Ok(None);
        }

        for pin in page.pins {
            let Some(key) = order.key_of(&pin.root, &pin.record) else { continue };
            if query.after.as_ref().is_none_or(|after| key > *after) {
                sorted.insert(key, pin);
            }
        }

        let list = ShownPins { examined: page.examined, ..ShownPins::default() };
        self.fill_page(list, sorted, query, limit).map(Some)
    }

    /// Adds the first `limit` of the `sorted` pins that match `query` to `list`. Its cursor is set
    /// to the sort key of the last pin examined, unless no pin is left.
    fn fill_page(
        &self,
        mut list: ShownPins,
        sorted: BTreeMap<Vec<u8>, PinRow>,
        query: &PinQuery,
        limit: usize,
    ) -> Result<ShownPins, ReplicationError> {
        let mut remaining = sorted.into_iter();
        // `matches` may reject some pins of a batch, so several batches may be needed for a page.
        while list.pins.len() < limit {
            let batch: Vec<_> = remaining.by_ref().take(limit - list.pins.len()).collect();
            let Some((last_key, _)) = batch.last() else { break };
            list.next = Some(last_key.clone());

            let records: Vec<_> =
                batch.into_iter().map(|(_, pin)| (pin.root, pin.record)).collect();
            list.pins
                .extend(self.show_pins(&records)?.into_iter().filter(|pin| query.matches(pin)));
        }

        if remaining.len() == 0 {
            list.next = None;
        }
        Ok(list)
    }
}
