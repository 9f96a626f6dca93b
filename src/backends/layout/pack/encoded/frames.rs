//! Splits a CAR pack into zstd frames that can be read separately.
//!
//! The frame table and the padding are skippable frames, so `zstd -d` yields the CAR.

use std::io;
use std::ops::Range;

use bytes::Buf;
use zstd::bulk::Compressor;

use crate::backends::layout::pack::car::Outline;
use crate::backends::layout::pack::label::{BLOCKS_MAX, Contents};
use crate::content::car::{put_section, section_len};
use crate::runtime::buffers::Buffer;
use crate::types::Cid;
use crate::types::error::{Result, damaged};

const FRAME_MAGIC: u32 = 0xFD2F_B528;
const TABLE_MAGIC: u32 = 0x184D_2A5C;
const PADDING_MAGIC: u32 = 0x184D_2A50;
const SKIPPABLE_HEADER: usize = 8;
const TABLE_TITLE: &[u8; 8] = b"CAIRNFT1";
const ROW_BYTES: usize = 12;

/// Small blocks share a frame up to this size. A larger block has its own.
const FRAME_BYTES: u64 = 256 << 10;
/// Limits on what a table may declare. The largest frame holds one block, or the label.
const MAX_FRAME_BYTES: u64 = 4 << 20;
const MAX_CONTENT_BYTES: u64 = 256 << 20;
const MAX_RAW_BLOCK: usize = 128 << 10;
const LEVEL: i32 = 3;
const MIN_SAMPLED_BYTES: usize = 512 << 10;
const SAMPLES: usize = 64;
const SAMPLE_BYTES: usize = 512;

/// One frame: where it is in the zstd stream, and which part of the CAR it holds.
#[derive(Debug, Clone)]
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
pub(crate) struct FrameWriter(Option<Compressor<'static>>);

impl FrameWriter {
    pub fn new(compress: bool) -> io::Result<Self> {
        Ok(Self(compress.then(|| Compressor::new(LEVEL)).transpose()?))
    }

    /// Appends a frame with `data` to `out`.
    pub fn append(&mut self, data: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        if let Some(compressor) = &mut self.0
            && may_shrink(compressor, data)?
        {
            out.reserve(zstd::zstd_safe::compress_bound(data.len()));
            let end = out.len() as u64;
            let mut frame = io::Cursor::new(out);
            frame.set_position(end);
            compressor.compress_to_buffer(data, &mut frame)?;
            return Ok(());
        }
        out.extend(FRAME_MAGIC.to_le_bytes());
        // A single segment with a 32-bit size, in raw blocks (RFC 8878, section 3.1.1).
        out.push(0xA0);
        out.extend(u32::try_from(data.len()).map_err(io::Error::other)?.to_le_bytes());
        for start in (0..data.len().max(1)).step_by(MAX_RAW_BLOCK) {
            let end = data.len().min(start + MAX_RAW_BLOCK);
            let header = ((end - start) as u32) << 3 | u32::from(end == data.len());
            out.extend_from_slice(&header.to_le_bytes()[..3]);
            out.extend_from_slice(&data[start..end]);
        }
        Ok(())
    }
}

/// Returns false if an even sample of large `data` does not compress, as with most media files.
fn may_shrink(compressor: &mut Compressor<'_>, data: &[u8]) -> io::Result<bool> {
    if data.len() < MIN_SAMPLED_BYTES {
        return Ok(true);
    }
    let mut sample = Vec::with_capacity(SAMPLES * SAMPLE_BYTES);
    // At regular positions, it could always hit the same part of a database's pages.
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
    let least = out.len() - start + SKIPPABLE_HEADER;
    let exponent = least.ilog2();
    let padded =
        least.next_multiple_of(step.max(1 << exponent.saturating_sub(exponent.ilog2() + 2)));
    out.extend(PADDING_MAGIC.to_le_bytes());
    out.extend(((padded - least) as u32).to_le_bytes());
    out.resize(start + padded, 0);
}

/// Groups the rows of a pack into frames.
fn groups(rows: &[(Cid, u32)]) -> Vec<Range<usize>> {
    let mut groups = Vec::new();
    let mut start = 0;
    while start < rows.len() {
        let mut bytes = 0;
        let fits = |(cid, len): &&(Cid, u32)| {
            bytes += section_len(cid, u64::from(*len));
            bytes <= FRAME_BYTES
        };
        let end = start + rows[start..].iter().take_while(fits).count().max(1);
        groups.push(start..end);
        start = end;
    }
    groups
}

/// Appends the frame table of a CAR pack to `out`, and then its frames.
pub(super) fn encode(
    outline: &Outline,
    contents: &Contents<'_>,
    compress: bool,
    out: &mut Vec<u8>,
) -> io::Result<()> {
    let groups = groups(&contents.rows);
    let mut writer = FrameWriter::new(compress)?;
    let rows = (groups.len() + 2) * ROW_BYTES;
    out.extend(TABLE_MAGIC.to_le_bytes());
    out.extend(((TABLE_TITLE.len() + rows) as u32).to_le_bytes());
    out.extend(TABLE_TITLE);
    let mut row = out.len();
    out.resize(row + rows, 0);
    let mut append = |content: &[u8], blocks: usize| -> io::Result<()> {
        let start = out.len();
        writer.append(content, out)?;
        let fields =
            [out.len() - start, content.len(), blocks].map(|field| (field as u32).to_le_bytes());
        out[row..row + ROW_BYTES].copy_from_slice(fields.as_flattened());
        row += ROW_BYTES;
        Ok(())
    };
    append(&outline.start, 0)?;
    let longest = contents.rows.iter().map(|(cid, len)| section_len(cid, u64::from(*len))).max();
    let mut sections = Buffer::with_capacity(longest.unwrap_or(0) as usize);
    for group in groups {
        sections.clear();
        for index in group.clone() {
            let block = contents.block(index).map_err(io::Error::other)?;
            put_section(&mut *sections, &block.cid, &block.data)?;
        }
        append(&sections, group.len())?;
    }
    append(&outline.index, 0)
}

/// Parses the frame table at the start of a zstd stream. The result is not empty.
pub(super) fn parse_table(mut start: &[u8]) -> Result<Vec<Frame>> {
    let invalid = || damaged("its frame table is invalid");
    if start.try_get_u32_le().ok() != Some(TABLE_MAGIC) {
        return Err(invalid());
    }
    let len = start.try_get_u32_le().map_err(|_| invalid())? as usize;
    let rows = start.get(..len).and_then(|table| table.strip_prefix(TABLE_TITLE));
    let rows = rows.filter(|rows| !rows.is_empty() && rows.len() % ROW_BYTES == 0);
    let (mut stream, mut content, mut all_blocks) = ((SKIPPABLE_HEADER + len) as u64, 0, 0);
    let mut frames = Vec::new();
    for mut row in rows.ok_or_else(invalid)?.chunks(ROW_BYTES) {
        let [stored, plain, blocks] = std::array::from_fn(|_| u64::from(row.get_u32_le()));
        let frame = Frame {
            stream: stream..stream + stored,
            content: content..content + plain,
            blocks: blocks as u32,
        };
        (stream, content, all_blocks) = (frame.stream.end, frame.content.end, all_blocks + blocks);
        if stored.max(plain) > MAX_FRAME_BYTES
            || stream.max(content) > MAX_CONTENT_BYTES
            || all_blocks > BLOCKS_MAX as u64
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
