//! A strict streaming CAR reader.
//!
//! A `CARv2` wraps the payload of a `CARv1` in a fixed header, and may append an index. The input
//! is untrusted, so [`CarReader`] validates every length and varint before allocating, and hashes
//! every block.

use std::io::{BufRead, BufReader, ErrorKind, Read};

use bytes::Bytes;

use super::error::CarError;
use super::index::skip_zeros;
use super::{HeaderMap, PRAGMA, V2_DATA_OFFSET, V2_HEADER};
use crate::content::dag_pb::read_varint;
use crate::runtime::buffers;
use crate::types::{Block, Cid, WideCid, cid};

/// Maximum header length, matching go-car's limit.
const MAX_HEADER_BYTES: u64 = 32 << 20;
/// Maximum CID length in a section, which allows identity digests of up to 128 bytes.
const MAX_CID_BYTES: u64 = 160;
/// Buffers grow in steps of this size as data arrives.
const GROWTH_STEP: u64 = 1 << 20;
/// Size of the buffer in front of the input.
const INPUT_BUFFER_BYTES: usize = 128 << 10;

/// The unsigned-varint specification limits a value to this many bits.
const MAX_VARINT_BITS: u32 = 63;
/// The top three bits of a CBOR item's first byte are its major type.
const CBOR_TYPE_SHIFT: u32 = 5;
const CBOR_MAP_TYPE: u8 = 5;
/// The positions of the fields in a `CARv2` header, after its 16 bytes of characteristics.
const V2_DATA_OFFSET_AT: usize = 16;
const V2_DATA_SIZE_AT: usize = 24;
const V2_INDEX_OFFSET_AT: usize = 32;

/// The decoded header of an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CarHeader {
    /// The CAR version: 1 or 2.
    pub version: u8,
    /// The root CIDs.
    pub roots: Vec<Cid>,
    /// Offset of the `CARv1` payload.
    pub data_offset: u64,
    /// Length of the payload. Only a `CARv2` declares it.
    pub data_size: Option<u64>,
    /// Offset of the index, or 0 if there is none.
    pub index_offset: u64,
}

/// One block of an archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Section {
    /// The block's CID.
    pub cid: Cid,
    /// Offset of the section's length varint from the start of the archive.
    pub offset: u64,
    /// The block's data. It is verified, except within a [`ReadSection`] or if read unhashed.
    pub data: Bytes,
}

/// A section whose hash may not match.
pub struct ReadSection {
    /// The section as read.
    pub section: Section,
    /// The result of verifying its hash.
    pub verdict: cid::Verdict,
    /// The encoded CID followed by the data.
    pub body: Bytes,
}

/// A section whose hash has not been checked.
pub struct UnhashedSection {
    pub section: Section,
    /// The encoded CID followed by the data.
    pub body: Bytes,
}

/// Reads a CAR block by block.
pub struct CarReader<R> {
    input: CountingReader<R>,
    header: CarHeader,
    first_section: u64,
    /// Offset of the end of the payload (`CARv2` only).
    end: Option<u64>,
    /// The roots as encoded, including inline CIDs that are too long for a [`Cid`].
    roots: Vec<WideCid>,
    /// Whether zeros may follow the last section.
    allows_padding: bool,
}

/// A reader that tracks its offset.
struct CountingReader<R> {
    input: BufReader<R>,
    offset: u64,
}

impl<R: Read> CountingReader<R> {
    /// Fills `buf`. `inside` names the element being read, for the error if the input ends early.
    fn read_exact(&mut self, buf: &mut [u8], inside: &'static str) -> Result<(), CarError> {
        let mut filled = 0;
        while filled < buf.len() {
            match self.input.read(&mut buf[filled..]) {
                Ok(0) => return Err(CarError::Truncated { offset: self.offset, inside }),
                Ok(n) => {
                    filled += n;
                    self.offset += n as u64;
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }

        Ok(())
    }

    fn is_at_end(&mut self) -> Result<bool, CarError> {
        loop {
            match self.input.fill_buf() {
                Ok(bytes) => return Ok(bytes.is_empty()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Reads a minimally encoded varint of at most 63 bits (the unsigned-varint specification).
    fn read_length(&mut self) -> Result<u64, CarError> {
        let offset = self.offset;
        let mut byte = [0];
        let next_byte = || self.read_exact(&mut byte, "a length").map(|()| byte[0]);
        read_varint(MAX_VARINT_BITS, next_byte, |reason| CarError::Malformed { offset, reason })
    }

    /// Reads `len` bytes incrementally, so that a bogus length cannot force a large allocation.
    fn read_bytes(&mut self, len: u64, inside: &'static str) -> Result<Vec<u8>, CarError> {
        let mut out = Vec::new();
        while (out.len() as u64) < len {
            let filled = out.len();
            let step = (len - filled as u64).min(GROWTH_STEP);
            out.resize(filled + step as usize, 0);
            self.read_exact(&mut out[filled..], inside)?;
        }
        Ok(out)
    }

    fn skip(&mut self, mut len: u64, inside: &'static str) -> Result<(), CarError> {
        let mut buffer = [0; 4096];
        while len > 0 {
            let step = len.min(buffer.len() as u64);
            self.read_exact(&mut buffer[..step as usize], inside)?;
            len -= step;
        }
        Ok(())
    }

    /// Reads a length-prefixed dag-cbor header: that of a `CARv1`, or the pragma of a `CARv2`.
    fn read_header_map(&mut self) -> Result<HeaderMap, CarError> {
        let start = self.offset;
        let len = self.read_length()?;
        if len == 0 || len > MAX_HEADER_BYTES {
            return Err(CarError::NotACar(format!("a header of {len} bytes at offset {start}")));
        }

        // Check for a map (dag-cbor major type 5) before waiting for the rest of the header.
        let mut first = [0];
        self.read_exact(&mut first, "the header")?;
        if first[0] >> CBOR_TYPE_SHIFT != CBOR_MAP_TYPE {
            return Err(CarError::NotACar(format!("no valid header at offset {start}")));
        }

        let body = [&first[..], &self.read_bytes(len - 1, "the header")?].concat();
        serde_ipld_dagcbor::from_slice(&body)
            .map_err(|error| CarError::NotACar(format!("its header at offset {start}: {error}")))
    }
}

/// Returns the roots of a `CARv1` header, and rejects any other version.
fn version_1_roots(map: HeaderMap) -> Result<Vec<WideCid>, CarError> {
    match map {
        HeaderMap { roots: Some(roots), version: 1 } => Ok(roots),
        HeaderMap { roots: None, version: 1 } => {
            Err(CarError::NotACar("its header has no list of roots".into()))
        }
        HeaderMap { version, .. } => {
            Err(CarError::NotACar(format!("unsupported version {version}")))
        }
    }
}

impl<R: Read> CarReader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// `NotACar`, `Truncated`, `Malformed`.
    pub fn new(input: R) -> Result<Self, CarError> {
        let mut input = CountingReader {
            input: BufReader::with_capacity(INPUT_BUFFER_BYTES, input),
            offset: 0,
        };
        if input.is_at_end()? {
            return Err(CarError::NotACar("it is empty".into()));
        }

        let first = input.read_header_map()?;
        if first.version == 2 && first.roots.is_none() {
            return Self::read_version_2(input);
        }

        let roots = version_1_roots(first)?;
        let header = CarHeader {
            version: 1,
            roots: roots.iter().map(WideCid::narrow).collect(),
            data_offset: 0,
            data_size: None,
            index_offset: 0,
        };
        let first_section = input.offset;
        Ok(Self { input, header, first_section, end: None, roots, allows_padding: false })
    }

    /// Reads the fixed header of a `CARv2`, whose pragma has been read, and its payload's header.
    fn read_version_2(mut input: CountingReader<R>) -> Result<Self, CarError> {
        let header_offset = PRAGMA.len() as u64;
        let malformed = |reason: String| CarError::Malformed { offset: header_offset, reason };
        if input.offset != header_offset {
            return Err(CarError::NotACar("invalid CARv2 pragma".into()));
        }

        let fields = input.read_bytes(V2_HEADER, "the CARv2 header")?;
        let u64_le_at = |position: usize| {
            let bytes = fields[position..position + 8].iter().rev();
            bytes.fold(0u64, |value, byte| (value << 8) | u64::from(*byte))
        };
        let data_offset = u64_le_at(V2_DATA_OFFSET_AT);
        let data_size = u64_le_at(V2_DATA_SIZE_AT);
        let index_offset = u64_le_at(V2_INDEX_OFFSET_AT);
        let end = data_offset
            .checked_add(data_size)
            .ok_or_else(|| malformed("the data size overflows".into()))?;

        if data_offset < V2_DATA_OFFSET {
            return Err(malformed(format!("the data offset {data_offset} is inside the header")));
        }
        if index_offset != 0 && index_offset < end {
            return Err(malformed(format!(
                "the index offset {index_offset} is inside the data, which ends at {end}"
            )));
        }

        input.skip(data_offset - V2_DATA_OFFSET, "the padding before the data")?;
        let roots = version_1_roots(input.read_header_map()?)?;
        if input.offset > end {
            return Err(malformed(format!(
                "the data size {data_size} is shorter than the data's header"
            )));
        }

        let header = CarHeader {
            version: 2,
            roots: roots.iter().map(WideCid::narrow).collect(),
            data_offset,
            data_size: Some(data_size),
            index_offset,
        };
        let first_section = input.offset;
        Ok(Self { input, header, first_section, end: Some(end), roots, allows_padding: false })
    }

    /// Accepts zeros after the last section. In Cairn's own files they would mean a torn write.
    #[must_use]
    pub fn with_padding(self) -> Self {
        Self { allows_padding: true, ..self }
    }

    /// Returns the roots exactly as the header encodes them.
    pub fn wide_roots(&self) -> &[WideCid] {
        &self.roots
    }

    /// Returns the archive's header.
    pub fn header_of(&self) -> &CarHeader {
        &self.header
    }

    /// Returns the next block after verifying it, or `None` at the end.
    ///
    /// # Errors
    /// `Truncated`, `Malformed`, `Mismatch`.
    pub fn next_section(&mut self) -> Result<Option<Section>, CarError> {
        let Some(ReadSection { section, verdict, .. }) = self.next_unchecked()? else {
            return Ok(None);
        };
        match verdict {
            cid::Verdict::Match => Ok(Some(section)),
            cid::Verdict::Mismatch => {
                Err(CarError::Mismatch { cid: section.cid, offset: section.offset })
            }
            cid::Verdict::UnknownHash => {
                let code = section.cid.hash().code();
                let reason =
                    format!("block {} uses an unknown hash function (0x{code:x})", section.cid);
                Err(CarError::Malformed { offset: section.offset, reason })
            }
        }
    }

    /// Returns the next section with its verification result, or `None` at the end.
    ///
    /// # Errors
    /// `Truncated`, `Malformed`, `Io`.
    pub fn next_unchecked(&mut self) -> Result<Option<ReadSection>, CarError> {
        let Some(UnhashedSection { section, body }) = self.next_unhashed()? else {
            return Ok(None);
        };
        let verdict = cid::verify(&section.cid, &section.data);
        Ok(Some(ReadSection { section, verdict, body }))
    }

    /// Returns the next section and its whole body. The caller must verify the block's hash.
    pub fn next_unhashed(&mut self) -> Result<Option<UnhashedSection>, CarError> {
        let start = self.input.offset;
        match self.end {
            Some(end) if start >= end => return Ok(None),
            None if self.input.is_at_end()? => return Ok(None),
            _ => {}
        }

        let malformed = |reason: String| CarError::Malformed { offset: start, reason };
        let len = self.input.read_length()?;
        if len == 0 {
            // A zero length is valid only as the start of padding that fills the rest of the
            // payload.
            let remaining = self.end.map_or(u64::MAX, |end| end.saturating_sub(self.input.offset));
            if self.allows_padding && skip_zeros(&mut self.input.input.by_ref().take(remaining))? {
                self.input.offset = self.end.unwrap_or(start);
                return Ok(None);
            }
            return Err(malformed("an empty section".into()));
        }

        if len > Block::MAX_LEN as u64 + MAX_CID_BYTES {
            return Err(malformed(format!(
                "a section of {len} bytes; blocks have at most {}",
                Block::MAX_LEN
            )));
        }

        if self.end.is_some_and(|end| self.input.offset + len > end) {
            return Err(malformed(format!(
                "a section of {len} bytes extends past the end of the data"
            )));
        }

        let body = buffers::filled(len as usize, |buf| self.input.read_exact(buf, "a section"))?;
        let mut rest = &body[..];
        let id = WideCid::read(&mut rest)
            .map_err(|error| malformed(format!("invalid CID: {error}")))?
            .narrow();
        let data = body.slice(body.len() - rest.len()..);
        if data.len() > Block::MAX_LEN {
            let reason =
                format!("block {id} has {} bytes; the limit is {}", data.len(), Block::MAX_LEN);
            return Err(malformed(reason));
        }
        let section = Section { cid: id, offset: start, data };
        Ok(Some(UnhashedSection { section, body }))
    }

    /// Returns the offset of the first section.
    pub fn first_section(&self) -> u64 {
        self.first_section
    }

    /// Skips the padding and returns a reader positioned at the index. Call after the last section.
    pub fn index(&mut self) -> Result<&mut dyn Read, CarError> {
        let padding = self.header.index_offset.saturating_sub(self.input.offset);
        self.input.skip(padding, "the padding before the index")?;
        Ok(&mut self.input.input)
    }

    /// Consumes the remaining input and returns its length.
    pub fn drain(&mut self) -> Result<u64, CarError> {
        Ok(std::io::copy(&mut self.input.input, &mut std::io::sink())?)
    }
}
