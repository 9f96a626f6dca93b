//! What a staging's record has, and what the next sync adds to it (decision 0028).

use std::collections::BTreeMap;
use std::ops::Range;

use super::overlay::{Body, Staging};
use crate::store::error::StoreError;

/// Up to so many bytes lie in a record at a time: they are written twice, which costs less than
/// a second flush.
pub(super) const ROW_BYTES: usize = 16 << 10;
/// Leaf indexes of appends that the file may lack after a crash, in their order: 8 bytes offset,
/// little endian, and the bytes. When all are taken, the file is synced.
pub(super) const APPEND_LEAVES: Range<u64> = 1 << 63..(1 << 63) + 64;

/// For a record of staged bytes, by leaf index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StagedPages {
    /// In place of whatever it has.
    All(Vec<(u64, Vec<u8>)>),
    /// Those that differ; an empty one goes.
    Changed(Vec<(u64, Vec<u8>)>),
}

#[derive(Default)]
pub(crate) struct Record {
    /// Its pages; those with bytes of the file are empty here. To ask the engine would cost more
    /// with each sync: a scan steps over all earlier versions of a row.
    pages: BTreeMap<u64, Vec<u8>>,
    /// While nothing else happened to the file since it was synced and recorded.
    tail: Option<Tail>,
}

/// What was appended since the last record. It is not read back from the file: pages that the
/// disk refused may read as zeros.
struct Tail {
    leaf: u64,
    offset: u64,
    bytes: Vec<u8>,
}

impl Record {
    pub fn memory_bytes(&self) -> u64 {
        (self.pages.len() * 96 + self.tail.as_ref().map_or(0, |tail| tail.bytes.capacity())) as u64
    }

    /// The file took these bytes.
    pub fn wrote(&mut self, offset: u64, data: &[u8]) {
        self.tail.take_if(|tail| {
            let held = tail.bytes.len();
            offset != tail.offset + held as u64 || held + data.len() > ROW_BYTES
        });
        if let Some(tail) = &mut self.tail {
            tail.bytes.extend_from_slice(data);
        }
    }
}

impl Staging {
    /// The file changes in a way that only a sync of it makes durable.
    pub(super) fn mark_unsynced(&mut self) {
        (self.synced, self.record.tail) = (false, None);
    }

    /// Whether [`Staging::record`] has all that is new, without a [`Staging::sync`] before.
    #[must_use]
    pub fn fits_record(&self) -> bool {
        self.is_row() || (self.appended().is_some() && self.check_poison().is_ok())
    }

    fn appended(&self) -> Option<&Tail> {
        let fits = |tail: &&Tail| !tail.bytes.is_empty() && APPEND_LEAVES.contains(&tail.leaf);
        self.record.tail.as_ref().filter(fits).filter(|_| !self.synced)
    }

    /// Brings its record up to date by `put`, which does all or nothing.
    ///
    /// # Errors
    /// Of `put`.
    pub fn record<E>(&mut self, put: impl FnOnce(StagedPages) -> Result<(), E>) -> Result<(), E> {
        let mut next = APPEND_LEAVES.start;
        if let Some(&Tail { leaf, offset, ref bytes }) = self.appended() {
            put(StagedPages::Changed(vec![(leaf, [&offset.to_le_bytes(), &bytes[..]].concat())]))?;
            self.record.pages.insert(leaf, Vec::new());
            next = leaf + 1;
        } else {
            let (old, mut new) = (&self.record.pages, BTreeMap::from_iter(self.pages()));
            let other = new.iter().filter(|(leaf, page)| old.get(leaf) != Some(page));
            let mut pages: Vec<_> = other.map(|(leaf, page)| (*leaf, page.clone())).collect();
            let gone = old.keys().filter(|leaf| !new.contains_key(leaf));
            pages.extend(gone.map(|leaf| (*leaf, Vec::new())));
            put(if old.is_empty() {
                StagedPages::All(pages)
            } else {
                StagedPages::Changed(pages)
            })?;
            new.entry(Self::BYTES_LEAF).and_modify(|bytes| *bytes = Vec::new());
            self.record.pages = new;
        }
        let tail = Tail { leaf: next, offset: self.len, bytes: Vec::new() };
        self.record.tail = (!self.is_in_memory()).then_some(tail);
        Ok(())
    }

    /// Writes the appends of a record into the file that a crash left, unless it was cut before
    /// them since.
    pub(super) fn replay(&self, pages: &[(u64, Vec<u8>)]) -> Result<(), StoreError> {
        let Body::File { path, file } = &self.body else { return Ok(()) };
        let io = |error| StoreError::io(path, error);
        for (_, page) in pages.iter().filter(|(leaf, _)| APPEND_LEAVES.contains(leaf)) {
            let short = || StoreError::invalid(path, "an append in its record has no offset");
            let (offset, bytes) = page.split_first_chunk().ok_or_else(short)?;
            let offset = u64::from_le_bytes(*offset);
            if file.stat().map_err(io)?.len >= offset {
                file.write_at(offset, bytes).map_err(io)?;
            }
        }
        Ok(())
    }
}
