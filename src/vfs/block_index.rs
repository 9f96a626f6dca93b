//! The local store's block index, kept in the metadata engine so that both share one write-ahead
//! log and one flush.
//!
//! The index maps each block's CID to its location in a segment, and has a mark for each segment.

use std::collections::HashMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use cairnfs_base::types::{Checksum, Cid, RangeChecksums, SegmentId};
use cairnfs_metadata::{Engine, MetadataError, keys, transact};
use cairnfs_store::{BlockIndex, IndexChange, IndexMark, Location, StoreError};

const MAX_CHANGES_PER_TRANSACTION: usize = 4096;

// The fields of the location with which a block's row begins.
const SEGMENT_FIELD: Range<usize> = 0..8;
const OFFSET_FIELD: Range<usize> = 8..16;
const LENGTH_FIELD: Range<usize> = 16..20;
const LOCATION_BYTES: usize = LENGTH_FIELD.end;

/// A block index that is stored in a metadata engine.
///
/// It has one row for each block, under the prefix `B` and the CID, and one for each segment, under
/// the prefix `P`; see `metadata::keys`. A block's row begins with its location, in big-endian
/// order: the segment (8 bytes), the offset (8 bytes) and the length (4 bytes). The checksum of a
/// large block may follow (8 bytes), and then those of its ranges; see [`RangeChecksums`].
pub struct EngineIndex {
    /// The engine that stores the index rows.
    pub engine: Arc<dyn Engine>,
}

fn to_store_error(error: MetadataError) -> StoreError {
    match error {
        MetadataError::NoSpace => StoreError::NoSpace,
        other => index_error(other),
    }
}

fn index_error(error: impl std::fmt::Display) -> StoreError {
    StoreError::Index(error.to_string())
}

fn encode(location: &Location) -> Vec<u8> {
    let SegmentId(segment) = location.segment;
    let mut bytes = Vec::with_capacity(LOCATION_BYTES);
    bytes.extend_from_slice(&segment.to_be_bytes());
    bytes.extend_from_slice(&location.offset.to_be_bytes());
    bytes.extend_from_slice(&location.len.to_be_bytes());
    bytes
}

fn decode(bytes: &[u8]) -> Result<Location, StoreError> {
    let part = |range: Range<usize>| {
        bytes.get(range).ok_or_else(|| index_error("truncated block location"))
    };
    Ok(Location {
        segment: SegmentId(u64::from_be_bytes(
            part(SEGMENT_FIELD)?.try_into().map_err(index_error)?,
        )),
        offset: u64::from_be_bytes(part(OFFSET_FIELD)?.try_into().map_err(index_error)?),
        len: u32::from_be_bytes(part(LENGTH_FIELD)?.try_into().map_err(index_error)?),
    })
}

impl EngineIndex {
    /// Applies `changes`. `append_checksums` completes the row of a block.
    fn write_rows(
        &self,
        changes: &[IndexChange],
        append_checksums: impl Fn(&Cid, &mut Vec<u8>),
    ) -> Result<(), StoreError> {
        // Only each batch is atomic. After a crash between two batches, the earlier changes are
        // applied and the later ones are not, so some stored blocks may have no row.
        for batch in changes.chunks(MAX_CHANGES_PER_TRANSACTION) {
            transact(self.engine.as_ref(), |tx| {
                for change in batch {
                    match change {
                        IndexChange::Put(cid, location) => {
                            let mut row = encode(location);
                            append_checksums(cid, &mut row);
                            tx.put(&keys::of_cid(keys::BLOCK, cid), &row);
                        }
                        IndexChange::Remove(cid) => tx.delete(&keys::of_cid(keys::BLOCK, cid)),
                        // A segment with nothing indexed has no row.
                        IndexChange::Mark(SegmentId(segment), 0) => {
                            tx.delete(&keys::number(keys::PACK, *segment));
                        }
                        IndexChange::Mark(SegmentId(segment), len) => {
                            tx.put(&keys::number(keys::PACK, *segment), &len.to_be_bytes());
                        }
                    }
                }

                Ok(())
            })
            .map_err(to_store_error)?;
        }

        Ok(())
    }
}

impl BlockIndex for EngineIndex {
    fn get(&self, cid: &Cid) -> Result<Option<Location>, StoreError> {
        let value = self.engine.get(&keys::of_cid(keys::BLOCK, cid)).map_err(index_error)?;
        value.map(|value| decode(&value)).transpose()
    }

    fn checksum(&self, cid: &Cid) -> Result<Option<Checksum>, StoreError> {
        let value = self.engine.get(&keys::of_cid(keys::BLOCK, cid)).map_err(index_error)?;
        let bytes = value.and_then(|value| value.get(LOCATION_BYTES..)?.first_chunk().copied());
        Ok(bytes.map(|bytes| Checksum(u64::from_be_bytes(bytes))))
    }

    fn apply(&self, changes: &[IndexChange]) -> Result<(), StoreError> {
        self.apply_with_checksums(changes, &HashMap::new())
    }

    fn apply_with_checksums(
        &self,
        changes: &[IndexChange],
        checksums: &HashMap<Cid, Checksum>,
    ) -> Result<(), StoreError> {
        self.write_rows(changes, |cid, row| {
            if let Some(Checksum(checksum)) = checksums.get(cid) {
                row.extend(checksum.to_be_bytes());
            }
        })
    }

    fn apply_with_range_checksums(
        &self,
        changes: &[IndexChange],
        checksums: &HashMap<Cid, RangeChecksums>,
    ) -> Result<(), StoreError> {
        self.write_rows(changes, |cid, row| {
            if let Some(ranges) = checksums.get(cid) {
                ranges.encode(row);
            }
        })
    }

    fn range_checksums(&self, cid: &Cid) -> Result<Option<RangeChecksums>, StoreError> {
        let Some(row) = self.engine.get(&keys::of_cid(keys::BLOCK, cid)).map_err(index_error)?
        else {
            return Ok(None);
        };
        let location = decode(&row)?;
        Ok(RangeChecksums::decode(&row[LOCATION_BYTES..], location.len as usize))
    }

    fn set_range_checksums(&self, cid: &Cid, checksums: &RangeChecksums) -> Result<(), StoreError> {
        let key = keys::of_cid(keys::BLOCK, cid);
        // The location is read in the transaction, because the block may be moved or removed.
        let updated = transact(self.engine.as_ref(), |tx| {
            if let Some(old) = tx.get(&key)?
                && let Some(location) = old.get(..LOCATION_BYTES)
            {
                let mut row = location.to_vec();
                checksums.encode(&mut row);
                tx.put(&key, &row);
            }
            Ok(())
        });
        updated.map_err(to_store_error)
    }

    fn page(&self, after: Option<&Cid>, limit: usize) -> Result<Vec<(Cid, Location)>, StoreError> {
        // With a zero byte appended, a key becomes the smallest one after itself.
        let start = match after {
            Some(cid) => {
                let mut key = keys::of_cid(keys::BLOCK, cid);
                key.push(0);
                key
            }
            None => vec![keys::BLOCK],
        };

        // The keys are collected without their prefix byte, which leaves the CID.
        let mut rows = Vec::new();
        let snapshot = self.engine.snapshot().map_err(index_error)?;
        snapshot
            .scan(&start, &[keys::BLOCK + 1], &mut |key, value| {
                rows.push((key[1..].to_vec(), value.to_vec()));
                if rows.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })
            .map_err(index_error)?;

        rows.iter()
            .map(|(key, value)| {
                Ok((Cid::try_from(key.as_slice()).map_err(index_error)?, decode(value)?))
            })
            .collect()
    }

    fn marks(&self) -> Result<Vec<IndexMark>, StoreError> {
        let mut marks = Vec::new();
        let snapshot = self.engine.snapshot().map_err(index_error)?;
        snapshot
            .scan(&[keys::PACK], &[keys::PACK + 1], &mut |key, value| {
                let len = value.try_into().map(u64::from_be_bytes);
                if let Some(id) = keys::number_in(key)
                    && let Ok(len) = len
                {
                    marks.push(IndexMark { segment: SegmentId(id), len });
                }
                ControlFlow::Continue(())
            })
            .map_err(index_error)?;
        Ok(marks)
    }
}
