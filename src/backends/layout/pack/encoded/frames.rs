//! Splits a CAR pack into zstd frames that can be read separately.
//!
//! The frame table, its checksum, its copy and the padding are skippable frames, so `zstd -d`
//! yields the CAR. The first section of the CAR is the label.
//!
//! The table has one row for each frame. The first frame holds the CAR's headers and label, and the
//! last one its index. All numbers are little-endian `u32`:
//!
//! ```text
//! TABLE_MAGIC, length of the rest, "CAIRNFT1", then for each frame:
//!   stored length, length of its content, number of blocks
//! ```

use std::io;
use std::ops::Range;

use bytes::Buf;
use cairnfs_base::content::car::{put_section, section_len};
use cairnfs_base::runtime::buffers::Buffer;
use xxhash_rust::xxh3::xxh3_64;
use zstd::bulk::Compressor;

use crate::layout::pack::car::Outline;
use crate::layout::pack::label::{BLOCKS_MAX, Contents, SizedCid};

use cairnfs_base::types::error::{Result, damaged};

const FRAME_MAGIC: u32 = 0xFD2F_B528;
/// The frame header descriptor of an uncompressed frame (RFC 8878, section 3.1.1).
const SINGLE_SEGMENT_WITH_U32_SIZE: u8 = 0xA0;
const TABLE_MAGIC: u32 = 0x184D_2A5C;
const CHECKSUM_MAGIC: u32 = 0x184D_2A5D;
const CHECKSUM_FRAME_BYTES: usize = SKIPPABLE_HEADER + 8;
const PADDING_MAGIC: u32 = 0x184D_2A50;
const SKIPPABLE_HEADER: usize = 8;
const TABLE_TITLE: &[u8; 8] = b"CAIRNFT1";
const ROW_BYTES: usize = 12;

/// Small blocks share a frame up to this size. A larger block has its own. Damage costs whole
/// frames.
const FRAME_BYTES: u64 = 128 << 10;
/// Only a CAR above this size gets a copy of its table. In a smaller one, losing the table costs no
/// more than losing a single frame.
const TABLE_COPY_THRESHOLD: u64 = 64 << 10;
/// Limits on what a table may declare. The largest frame holds one block, or the label.
const MAX_FRAME_BYTES: u64 = 4 << 20;
const MAX_CONTENT_BYTES: u64 = 256 << 20;
/// The largest block that a zstd frame may contain.
const MAX_RAW_BLOCK: usize = 128 << 10;
const COMPRESSION_LEVEL: i32 = 3;
/// From this size on, samples of the data are compressed first, to see whether compressing all of
/// it is worthwhile.
const MIN_SAMPLED_BYTES: usize = 512 << 10;
const SAMPLES: usize = 64;
const SAMPLE_BYTES: usize = 512;

/// One frame: where it is in the zstd stream, and which part of the CAR it holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub stream: Range<u64>,
    pub content: Range<u64>,
    /// The number of sections in it, apart from the label.
    pub blocks: u32,
}

impl Frame {
    /// Decompresses the frame into `out`, which has the length of its content.
    pub fn decode(stored: &[u8], out: &mut [u8]) -> Result<()> {
        match zstd::bulk::decompress_to_buffer(stored, out) {
            Ok(len) if len == out.len() => Ok(()),
            Ok(_) => Err(damaged("a frame is too short")),
            Err(error) => Err(damaged(format!("a frame cannot be decompressed: {error}"))),
        }
    }
}

/// Encodes zstd frames. Without compression, a frame's length depends only on that of its content.
pub(crate) struct FrameWriter {
    compressor: Option<Compressor<'static>>,
}

impl FrameWriter {
    pub fn new(compress: bool) -> io::Result<Self> {
        let compressor = if compress { Some(Compressor::new(COMPRESSION_LEVEL)?) } else { None };
        Ok(Self { compressor })
    }

    /// Appends a frame with `data` to `out`.
    pub fn append(&mut self, data: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        if let Some(compressor) = &mut self.compressor
            && may_shrink(compressor, data)?
        {
            out.reserve(zstd::zstd_safe::compress_bound(data.len()));
            let end = out.len() as u64;
            let mut frame = io::Cursor::new(out);
            frame.set_position(end);
            compressor.compress_to_buffer(data, &mut frame)?;
            return Ok(());
        }
        append_raw_frame(data, out)
    }
}

/// Appends a frame that holds `data` without compression.
fn append_raw_frame(data: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    out.extend(FRAME_MAGIC.to_le_bytes());
    out.push(SINGLE_SEGMENT_WITH_U32_SIZE);
    out.extend(u32::try_from(data.len()).map_err(io::Error::other)?.to_le_bytes());
    for start in (0..data.len().max(1)).step_by(MAX_RAW_BLOCK) {
        let end = data.len().min(start + MAX_RAW_BLOCK);
        // A block header has 24 bits: the flag of the last block, the type (0 for raw), and the
        // size.
        let header = ((end - start) as u32) << 3 | u32::from(end == data.len());
        out.extend_from_slice(&header.to_le_bytes()[..3]);
        out.extend_from_slice(&data[start..end]);
    }
    Ok(())
}

/// Returns false if an even sample of large `data` does not compress, as with most media files.
fn may_shrink(compressor: &mut Compressor<'_>, data: &[u8]) -> io::Result<bool> {
    if data.len() < MIN_SAMPLED_BYTES {
        return Ok(true);
    }

    let mut sample = Vec::with_capacity(SAMPLES * SAMPLE_BYTES);
    // Sample at random offsets: regular ones could hit the same part of each database page.
    let mut positions = fastrand::Rng::with_seed(0);
    for stride in data.chunks_exact(data.len() / SAMPLES) {
        let start = positions.usize(..stride.len() - SAMPLE_BYTES);
        sample.extend_from_slice(&stride[start..start + SAMPLE_BYTES]);
    }
    Ok(compressor.compress(&sample)?.len() < sample.len())
}

/// Appends the frame that pads `out[start..]` to a multiple of at least `step`.
///
/// The lengths are those of Padmé with one more bit of precision, which bounds the overhead of a
/// large pack at 1.6 %.
pub(crate) fn pad(out: &mut Vec<u8>, start: usize, step: usize) {
    pad_before(out, start, step, &[]);
}

/// Like [`pad`], for a stream that ends with the frames in `trailer`.
pub(super) fn pad_before(out: &mut Vec<u8>, start: usize, step: usize, trailer: &[u8]) {
    let unpadded = out.len() - start + SKIPPABLE_HEADER + trailer.len();
    // Keep only the top few bits of the length: about the logarithm of its own bit count.
    let exponent = unpadded.ilog2();
    let rounded_bits = exponent.saturating_sub(exponent.ilog2() + 2);
    let padded = unpadded.next_multiple_of(step.max(1 << rounded_bits));
    append_zeros(out, padded - unpadded);
    out.extend_from_slice(trailer);
}

/// Appends a skippable frame with `len` zeros.
pub(super) fn append_zeros(out: &mut Vec<u8>, len: usize) {
    out.extend(PADDING_MAGIC.to_le_bytes());
    out.extend((len as u32).to_le_bytes());
    out.resize(out.len() + len, 0);
}

fn checksum_frame(table: &[u8]) -> Vec<u8> {
    let checksum = xxh3_64(table).to_le_bytes();
    let len = checksum.len() as u32;
    [&CHECKSUM_MAGIC.to_le_bytes()[..], &len.to_le_bytes(), &checksum].concat()
}

/// Returns a table that has no checksum, followed by one.
pub(super) fn with_checksum(table: &[u8]) -> Vec<u8> {
    [table, &checksum_frame(table)].concat()
}

/// Groups the rows of a pack into frames.
fn group_into_frames(rows: &[SizedCid]) -> Vec<Range<usize>> {
    let mut groups = Vec::new();
    let mut start = 0;
    while start < rows.len() {
        let mut bytes = 0;
        let fits = |row: &&SizedCid| {
            bytes += section_len(&row.cid, row.len.into());
            bytes <= FRAME_BYTES
        };
        let end = start + rows[start..].iter().take_while(fits).count().max(1);
        groups.push(start..end);
        start = end;
    }

    groups
}

/// Appends the frame table of a CAR pack to `out`, and then its frames. Returns the copy of the
/// table that belongs at the end of the stream, if the pack gets one.
pub(super) fn encode(
    outline: &Outline,
    contents: &Contents<'_>,
    compress: bool,
    out: &mut Vec<u8>,
) -> io::Result<Option<Vec<u8>>> {
    let has_copy = outline.label.end > TABLE_COPY_THRESHOLD;
    let groups = group_into_frames(&contents.rows);
    let mut writer = FrameWriter::new(compress)?;
    // The label and the index have a frame each. The rows are filled in as the frames are written.
    let rows_len = (groups.len() + 2) * ROW_BYTES;

    let table_start = out.len();
    out.extend(TABLE_MAGIC.to_le_bytes());
    out.extend(((TABLE_TITLE.len() + rows_len) as u32).to_le_bytes());
    out.extend(TABLE_TITLE);
    let mut row_offset = out.len();
    let table_end = row_offset + rows_len;
    let checksum_end = table_end + if has_copy { CHECKSUM_FRAME_BYTES } else { 0 };
    out.resize(checksum_end, 0);

    // The checksum counts as a part of the first frame, where a reader that does not know it skips
    // it.
    let mut frame_start = table_end;
    let mut append = |content: &[u8], blocks: usize| -> io::Result<()> {
        writer.append(content, out)?;
        let fields = [out.len() - frame_start, content.len(), blocks]
            .map(|field| (field as u32).to_le_bytes());
        out[row_offset..row_offset + ROW_BYTES].copy_from_slice(fields.as_flattened());
        row_offset += ROW_BYTES;
        frame_start = out.len();
        Ok(())
    };

    append(&outline.start, 0)?;
    let longest = contents.rows.iter().map(|row| section_len(&row.cid, row.len.into())).max();
    let mut sections = Buffer::with_capacity(longest.unwrap_or(0) as usize);
    for group in groups {
        sections.clear();
        for index in group.clone() {
            let block = contents.block(index).map_err(io::Error::other)?;
            put_section(&mut *sections, &block.cid, &block.data)?;
        }
        append(&sections, group.len())?;
    }

    append(&outline.index, 0)?;
    debug_assert_eq!(row_offset, table_end, "the table does not have one row for each frame");
    if !has_copy {
        return Ok(None);
    }

    let checksum = checksum_frame(&out[table_start..table_end]);
    out[table_end..checksum_end].copy_from_slice(&checksum);
    Ok(Some(out[table_start..checksum_end].to_vec()))
}

/// The parsed frame table of one pack.
pub(super) struct Table {
    /// The frames in stored order. There is at least one.
    pub frames: Vec<Frame>,
    /// The table has a checksum, and is repeated at the end of the stream.
    pub has_copy: bool,
}

impl Table {
    /// Parses the table at the start of a zstd stream.
    pub fn parse(start: &[u8]) -> Result<Self> {
        let frames = parse_rows(start)?;
        let (table, rest) = start.split_at(frames[0].stream.start as usize);
        let has_copy = rest.starts_with(&CHECKSUM_MAGIC.to_le_bytes());
        if has_copy && !rest.starts_with(&checksum_frame(table)) {
            return Err(damaged("its frame table fails its checksum"));
        }
        Ok(Self { frames, has_copy })
    }

    /// Finds the copy of the table in the `end` of a zstd stream.
    pub fn find_copy(end: &[u8]) -> Result<Self> {
        let magic = TABLE_MAGIC.to_le_bytes();
        let starts = (0..end.len()).rev().filter(|offset| end[*offset..].starts_with(&magic));
        let mut tables = starts.filter_map(|offset| Self::parse(&end[offset..]).ok());
        tables.find(|table| table.has_copy).ok_or_else(|| damaged("its frame table has no copy"))
    }
}

/// Parses the rows of the table at the `start` of a stream, and checks them against the limits.
fn parse_rows(mut start: &[u8]) -> Result<Vec<Frame>> {
    let invalid = || damaged("its frame table is invalid");
    if start.try_get_u32_le().ok() != Some(TABLE_MAGIC) {
        return Err(invalid());
    }

    let len = start.try_get_u32_le().map_err(|_| invalid())? as usize;
    let table = start.get(..len).ok_or_else(invalid)?;
    let rows = table.strip_prefix(TABLE_TITLE).ok_or_else(invalid)?;
    if rows.is_empty() || !rows.len().is_multiple_of(ROW_BYTES) {
        return Err(invalid());
    }

    let mut stream_end = (SKIPPABLE_HEADER + len) as u64;
    let mut content_end = 0;
    let mut total_blocks = 0;
    let mut frames = Vec::new();
    for mut row in rows.chunks(ROW_BYTES) {
        let [stored_len, content_len, blocks] =
            std::array::from_fn(|_| u64::from(row.get_u32_le()));
        let frame = Frame {
            stream: stream_end..stream_end + stored_len,
            content: content_end..content_end + content_len,
            blocks: blocks as u32,
        };

        stream_end = frame.stream.end;
        content_end = frame.content.end;
        total_blocks += blocks;
        if stored_len.max(content_len) > MAX_FRAME_BYTES
            || stream_end.max(content_end) > MAX_CONTENT_BYTES
            || total_blocks > BLOCKS_MAX as u64
        {
            return Err(invalid());
        }
        frames.push(frame);
    }

    Ok(frames)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uncompressed_frames_and_padding_are_valid_zstd() {
        for len in [0, 1, 300, MAX_RAW_BLOCK, MAX_RAW_BLOCK + 1, 1 << 20] {
            let data = vec![7; len];
            let mut stream = Vec::new();
            FrameWriter::new(false).unwrap().append(&data, &mut stream).unwrap();
            assert!(stream.len() > len);
            pad(&mut stream, 0, 4096);
            assert_eq!(stream.len() % 4096, 0);
            assert!(zstd::decode_all(&stream[..]).unwrap() == data, "{len}");
        }
    }

    #[test]
    fn only_data_without_compressible_parts_skips_compression() {
        let mut data = vec![0; 1 << 20];
        fastrand::Rng::with_seed(1).fill(&mut data);
        let encode = |data: &[u8], compress| {
            let mut stream = b"before".to_vec();
            FrameWriter::new(compress).unwrap().append(data, &mut stream).unwrap();
            assert!(zstd::decode_all(&stream[6..]).unwrap() == data);
            stream
        };
        assert!(encode(&data, true) == encode(&data, false));
        assert!(encode(&data[..3000].repeat(350), true).len() < 10_000);

        let mut pages = data.clone();
        pages.chunks_mut(8192).for_each(|page| page[1000..6000].fill(0));
        assert!(encode(&pages, true).len() < pages.len() / 2);
        data[500_000..540_000].fill(0);
        assert!(encode(&data, true).len() < data.len() - 30_000);
    }

    #[test]
    fn padding_of_large_packs_is_below_two_percent() {
        for len in [1 << 18, (1 << 20) + 1, (8 << 20) + 900, (16 << 20) + 900, (64 << 20) - 1] {
            let mut stream = vec![0; len];
            pad(&mut stream, 0, 4096);
            assert!((stream.len() - len) * 50 < len, "{len}");
        }
    }
}
