//! The encoding of a journal record; see `src/docs/reference/journal-format.md`.
//!
//! A record holds the changes to a volume since the previous record of the same stream. Backends
//! store records back to back in segments.
//!
//! A record consists of a fixed prefix and three parts: a JSON [`Header`], the changed metadata
//! rows, and the file data of its patches. The prefix has the magic, a SHA-256 checksum of all that
//! follows it, and four little-endian `u32`s: the format and the lengths of the three parts.

use std::ops::Range;

use bytes::{Buf, Bytes};
use cairnfs_backends::{RECORD_MAGIC as MAGIC, RecordCipher};
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::types::{Timestamp, WriterId, cid};
use cairnfs_metadata::MetadataError;
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The length of the SHA-256 checksum that follows the magic.
const CHECKSUM_LEN: usize = 32;
/// The checksum covers everything from this offset.
const CHECKED_FROM: usize = MAGIC.len() + CHECKSUM_LEN;
/// The length of the prefix: the magic, the checksum, the format, and the lengths of the three
/// parts.
pub(super) const PREFIX_LEN: usize = CHECKED_FROM + 4 * size_of::<u32>();

/// A change to a file: truncate it to `keep`, extend it to `size`, then write the `ranges`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Edit {
    pub keep: u64,
    pub size: u64,
    pub ranges: Vec<Range<u64>>,
}

impl Edit {
    /// Returns the total length of the ranges.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().fold(0, |sum, range| sum.saturating_add(range.end - range.start))
    }
}

/// An edit and its position in a [`cairnfs_metadata::Chain`], which is the sequence of edits to one
/// file since its last commit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Patch {
    /// The id of the chain.
    pub chain: u64,
    /// The position in the chain, from 0.
    pub index: u64,
    #[serde(flatten)]
    pub edit: Edit,
}

/// The first part of a record, which places it in its stream and describes its file data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Header {
    /// The stream of the session that wrote the record.
    pub stream: WriterId,
    /// The number of this record. It rises within a stream, but not always by one.
    pub sequence: u64,
    /// The sequence of the stream's previous record, or 0.
    pub previous: u64,
    /// The oldest checkpoint to which the rows can be applied.
    pub anchor: u64,
    pub created: Timestamp,
    /// The number of files in the volume.
    pub files: u64,
    /// The total size of those files.
    pub bytes: u64,
    pub patches: Vec<Patch>,
}

/// Encodes a record from its header, rows and data, by putting the prefix in front of them.
pub(super) fn encode_parts(parts: [&[u8]; 3]) -> std::io::Result<Bytes> {
    let mut prefix = [&MAGIC[..], &[0; CHECKSUM_LEN], &FORMAT.to_le_bytes()].concat();
    for part in parts {
        prefix.extend(u32::try_from(part.len()).map_err(std::io::Error::other)?.to_le_bytes());
    }
    debug_assert_eq!(prefix.len(), PREFIX_LEN, "the prefix does not match its declared length");

    let [header, rows, data] = parts;
    let mut record = Buffer::concat(&[&prefix, header, rows, data]);
    let checksum = cid::sha256(&record[CHECKED_FROM..]);
    record[MAGIC.len()..CHECKED_FROM].copy_from_slice(&checksum);
    Ok(record.freeze())
}

impl Header {
    /// Encodes a record. `data` holds the ranges of all patches, in order.
    pub fn encode(&self, rows: &[u8], data: &[u8]) -> std::io::Result<Bytes> {
        encode_parts([&serde_json::to_vec(self)?[..], rows, data])
    }

    /// Returns whether all ranges lie within their files, and add up to the length of `data`.
    fn describes(&self, data: &[u8]) -> bool {
        let mut remaining = data.len() as u64;
        for Patch { edit, .. } in &self.patches {
            if !edit.ranges.iter().all(|range| range.start <= range.end && range.end <= edit.size) {
                return false;
            }
            let Some(rest) = remaining.checked_sub(edit.bytes()) else { return false };
            remaining = rest;
        }
        remaining == 0
    }
}

/// A decoded record whose checksum has been verified.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub header: Header,
    /// The encoded metadata rows that changed since the previous record.
    pub rows: Bytes,
    /// The bytes of the ranges of all patches, in order.
    pub data: Bytes,
    /// The whole record, as it is stored.
    pub encoded: Bytes,
}

/// The format and the lengths of a record's parts.
pub(super) struct Prefix {
    format: u32,
    /// The lengths of the header, the rows and the data.
    lengths: [usize; 3],
}

impl Prefix {
    /// Parses the prefix at the start of `bytes`. Returns `None` if it is too short or lacks the
    /// magic.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        if !bytes.starts_with(MAGIC) {
            return None;
        }

        let mut fields = bytes.get(CHECKED_FROM..PREFIX_LEN)?;
        let format = fields.get_u32_le();
        Some(Self { format, lengths: std::array::from_fn(|_| fields.get_u32_le() as usize) })
    }

    /// Returns the length of the whole record, including the prefix.
    pub fn record_len(&self) -> usize {
        PREFIX_LEN + self.lengths.iter().sum::<usize>()
    }
}

impl Record {
    /// Decodes the record at the start of `bytes`. Returns `None` if it is torn or damaged.
    ///
    /// # Errors
    /// `TooNew` for an intact record of a later format.
    pub fn decode(bytes: &Bytes) -> Result<Option<Self>, MetadataError> {
        let Some(prefix) = Prefix::parse(bytes) else { return Ok(None) };
        if prefix.record_len() > bytes.len() {
            return Ok(None);
        }

        let encoded = bytes.slice(..prefix.record_len());
        if cid::sha256(&encoded[CHECKED_FROM..])[..] != encoded[MAGIC.len()..CHECKED_FROM] {
            return Ok(None);
        }
        if prefix.format > FORMAT {
            return Err(MetadataError::TooNew { found: prefix.format, supported: FORMAT });
        }

        let mut body = encoded.slice(PREFIX_LEN..);
        let [header, rows, data] = prefix.lengths.map(|len| body.split_to(len));
        let Ok(header) = serde_json::from_slice::<Header>(&header) else { return Ok(None) };
        if !header.describes(&data) {
            return Ok(None);
        }
        Ok(Some(Self { header, rows, data, encoded }))
    }
}

/// The records of a segment, up to the first damaged one. Later records are never applied, because
/// file data could imitate one.
#[derive(Debug, Default)]
pub(crate) struct Decoded {
    pub records: Vec<Record>,
    /// Whether the segment has no intact record, or ends in bytes that are not padding.
    pub is_torn: bool,
    /// The bytes after the last intact record.
    pub rest: Bytes,
}

impl Decoded {
    /// Decodes the records of an unencrypted segment.
    pub fn of(mut segment: Bytes) -> Result<Self, MetadataError> {
        let mut records = Vec::new();
        while let Some(record) = Record::decode(&segment)? {
            segment.advance(record.encoded.len());
            records.push(record);
        }
        Ok(Self::ending_with(records, segment))
    }

    /// Like [`Self::of`], for a segment of an encrypted backend. That is a series of encrypted
    /// *envelopes*, each of which holds one or more records.
    pub fn of_encrypted(
        mut segment: Bytes,
        cipher: &dyn RecordCipher,
    ) -> Result<Self, MetadataError> {
        let mut records = Vec::new();
        loop {
            if let Some((plaintext, len)) = cipher.decrypt(&segment) {
                records.append(&mut Self::of(plaintext.into())?.records);
                segment.advance(len);
            } else if cipher.accepts_plaintext()
                && let Some(record) = Record::decode(&segment)?
            {
                segment.advance(record.encoded.len());
                records.push(record);
            } else {
                return Ok(Self::ending_with(records, segment));
            }
        }
    }

    fn ending_with(records: Vec<Record>, rest: Bytes) -> Self {
        // Preallocated space is zeros.
        let is_torn = records.is_empty() || rest.iter().any(|byte| *byte != 0);
        Self { records, is_torn, rest }
    }

    /// Searches the bytes after the damage for intact records. A crash during a write damages only
    /// the end of a segment, so finding one shows that the damage has another cause.
    pub fn records_after_damage(&self, cipher: Option<&dyn RecordCipher>) -> Vec<Record> {
        let mut found = Vec::new();
        let mut rest = self.rest.clone();
        while self.is_torn && !rest.is_empty() {
            if let Some((plaintext, len)) = cipher.and_then(|cipher| cipher.decrypt(&rest)) {
                found.extend(Self::of(plaintext.into()).unwrap_or_default().records);
                rest.advance(len);
            } else if let Ok(Some(record)) = Record::decode(&rest) {
                rest.advance(record.encoded.len());
                found.push(record);
            } else {
                rest.advance(1);
            }
        }

        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header(sequence: u64) -> Header {
        let edit = Edit { keep: 0, size: 9, ranges: vec![0..1, 7..9] };
        Header {
            stream: WriterId::random().stream(),
            sequence,
            previous: sequence - 1,
            anchor: 1,
            created: Timestamp::default(),
            files: 1,
            bytes: 9,
            patches: vec![Patch { chain: u64::MAX, index: 0, edit }],
        }
    }

    #[test]
    fn damage_at_any_byte_ends_the_segment_at_the_last_complete_record() {
        let headers = [header(1), header(2)];
        let [first, second] =
            headers.each_ref().map(|header| header.encode(b"rows", b"abc").unwrap());
        let decode = |tail: &[u8]| Decoded::of([&first, tail, &[0; 500]].concat().into()).unwrap();
        let whole = decode(&second);
        assert!(!whole.is_torn && whole.records.iter().map(|record| &record.header).eq(&headers));

        for offset in 1..second.len() {
            let mut flipped = second.to_vec();
            flipped[offset] ^= 4;
            for found in [decode(&flipped), decode(&second[..offset])] {
                assert!(found.is_torn && found.records.len() == 1, "byte {offset}");
            }
        }
    }

    #[test]
    fn ranges_must_match_the_data() {
        assert!(Record::decode(&header(1).encode(b"", b"ab").unwrap()).unwrap().is_none());
    }

    #[test]
    fn newer_format_is_an_error() {
        let mut record = header(1).encode(b"", b"abc").unwrap().to_vec();
        record[CHECKED_FROM] = 2;
        let checksum = cid::sha256(&record[CHECKED_FROM..]);
        record[MAGIC.len()..CHECKED_FROM].copy_from_slice(&checksum);
        assert!(matches!(Record::decode(&record.into()), Err(MetadataError::TooNew { .. })));
    }
}
