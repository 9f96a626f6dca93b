//! The Parquet pack format: one row group with the columns `cid`, `codec` and `bytes`.
//!
//! Each block is a separate zstd-compressed page of `bytes`, so it can be read on its own. The
//! label (see `label`) follows the pages, and the `cairn.label` metadata key holds its offset,
//! length and CID, so a pack's contents can be read from its last bytes. Other tools read the
//! columns and ignore the label.
//!
//! ```text
//! PAR1  page of cids  page of codecs  page of a block ..  label  page index  metadata  PAR1
//! ```

use std::sync::Arc;

use ::parquet::basic::{Compression, Encoding, ZstdLevel};
use ::parquet::data_type::{ByteArray, ByteArrayType};
use ::parquet::errors::ParquetError;
use ::parquet::file::metadata::{KeyValue, ParquetMetaDataReader};
use ::parquet::file::properties::{EnabledStatistics, WriterProperties};
use ::parquet::file::writer::SerializedFileWriter;
use ::parquet::schema::parser::parse_message_type;
use ::parquet::schema::types::ColumnPath;
use cairnfs_base::types::error::{Result, damaged};
use cairnfs_base::types::{Block, Cid, cid};
use ipld_core::ipld::Ipld;
use uuid::Uuid;

use super::label::{self, BLOCKS_MAX, Label, Offsets, ParsedLabel, Read, Row, Sealed, lost};
use super::parquet_page::Page;

/// Size of the initial read, which usually covers the label and everything after it.
pub(super) const TAIL: u64 = 64 << 10;
/// Magic bytes at the start and end of a Parquet file.
const MAGIC: &[u8] = b"PAR1";
/// Size of the footer: the metadata length and the magic.
const FOOTER_LEN: usize = 8;
/// Size limit for the file metadata, which describes only three columns.
const METADATA_MAX: usize = 64 << 10;
/// Size limit for a label or a page of strings. A row needs at most 100 bytes.
const TEXTS_MAX: usize = BLOCKS_MAX * 128;
/// Page size limit, large enough that each string column is a single page.
const PAGE_BYTES: usize = TEXTS_MAX;
/// The zstd level. It is fast, and its output for text is a third smaller than at the fastest
/// level.
const ZSTD_LEVEL: i32 = 3;
/// The number of pages before the first block: one each for the columns `cid` and `codec`.
const STRING_PAGES: usize = 2;
/// The metadata key whose value is the label's offset, length and CID, separated by spaces.
const LABEL_KEY: &str = "cairn.label";
const BYTES_COLUMN: &str = "bytes";
const SCHEMA: &str = "message blocks {
    required binary cid (STRING);
    required binary codec (STRING);
    required binary bytes;
}";

fn codec_of(id: &Cid) -> &'static str {
    match id.codec() {
        cid::RAW => "raw",
        _ => "dag-pb",
    }
}

fn properties() -> Result<WriterProperties, ParquetError> {
    let bytes = || ColumnPath::from(BYTES_COLUMN);
    Ok(WriterProperties::builder()
        .set_created_by("cairn".into())
        .set_compression(Compression::ZSTD(ZstdLevel::try_new(ZSTD_LEVEL)?))
        .set_encoding(Encoding::PLAIN)
        .set_dictionary_enabled(false)
        .set_data_page_size_limit(PAGE_BYTES)
        .set_data_page_row_count_limit(BLOCKS_MAX + 1)
        .set_column_data_page_row_count_limit(bytes(), 1)
        .set_column_statistics_enabled(bytes(), EnabledStatistics::None)
        .build())
}

/// Encodes distinct blocks, in order, as a pack with the given `id`.
///
/// # Errors
/// Fails if there are no blocks, or too many. Encoder errors do not occur in practice.
pub(super) fn seal(backend: Uuid, id: Uuid, created: i64, blocks: &[Block]) -> Result<Sealed> {
    let to_error = |error: ParquetError| damaged(error.to_string());
    let schema = Arc::new(parse_message_type(SCHEMA).map_err(to_error)?);
    let properties = Arc::new(properties().map_err(to_error)?);
    let mut writer = SerializedFileWriter::new(Vec::new(), schema, properties).map_err(to_error)?;
    write_row_group(&mut writer, blocks)?;
    writer.flush().map_err(damaged)?;

    let offsets = page_offsets(writer.inner(), blocks.len())?;
    let end = writer.inner().len() as u64;
    let rows: Vec<Row> = blocks
        .iter()
        .zip(offsets)
        .map(|(block, offset)| Row { cid: block.cid, offset, len: block.data.len() as u32 })
        .collect();

    let encoded_rows = rows.iter().map(|row| {
        vec![
            Ipld::Bytes(row.cid.to_bytes()),
            Ipld::Integer(row.len.into()),
            Ipld::Integer(row.offset.into()),
        ]
    });
    let label = label::encode(backend, id, created, encoded_rows)?;
    writer.write_all(&label).map_err(damaged)?;

    let label_location = format!("{end} {} {}", label.len(), cid::of_raw(&label));
    writer.append_key_value_metadata(KeyValue::new(LABEL_KEY.to_owned(), label_location));
    let bytes = writer.into_inner().map_err(to_error)?.into();
    Ok(Sealed { bytes, label: Label { backend, created, rows, end } })
}

/// Writes the three columns of `blocks`.
fn write_row_group(writer: &mut SerializedFileWriter<Vec<u8>>, blocks: &[Block]) -> Result<()> {
    let to_error = |error: ParquetError| damaged(error.to_string());
    let text = |text: String| ByteArray::from(text.into_bytes());
    let cids: Vec<_> = blocks.iter().map(|block| text(block.cid.to_string())).collect();
    let codecs: Vec<_> = blocks.iter().map(|block| text(codec_of(&block.cid).to_owned())).collect();
    let data: Vec<_> = blocks.iter().map(|block| ByteArray::from(block.data.clone())).collect();

    // The writer ends a page only between batches, so each block is a batch of its own.
    let columns = [vec![&cids[..]], vec![&codecs[..]], data.chunks(1).collect()];
    // The columns are required and not nested, so they have no definition or repetition levels.
    let no_levels = None;

    let mut group = writer.next_row_group().map_err(to_error)?;
    for batches in columns {
        let column = group.next_column().map_err(to_error)?;
        let mut column = column.ok_or_else(|| damaged("the schema lacks the expected columns"))?;
        let typed = column.typed::<ByteArrayType>();
        for batch in batches {
            typed.write_batch(batch, no_levels, no_levels).map_err(to_error)?;
        }
        column.close().map_err(to_error)?;
    }

    group.close().map_err(to_error)?;
    Ok(())
}

/// Returns the offset of each block's page in a partly written file, which must end with the last
/// of them.
fn page_offsets(bytes: &[u8], blocks: usize) -> Result<Vec<u64>> {
    let mut position = MAGIC.len();
    let mut pages = Vec::with_capacity(blocks);
    for number in 0..STRING_PAGES + blocks {
        let page = Page::read(bytes.get(position..).unwrap_or_default())?;
        let is_block_page = number >= STRING_PAGES;
        let expected_values = if is_block_page { 1 } else { blocks };
        if page.values != expected_values {
            return Err(damaged("its pages are not aligned with blocks"));
        }
        if is_block_page {
            pages.push(position as u64);
        }
        position += page.len;
    }

    if position != bytes.len() {
        return Err(damaged("it has more pages than blocks"));
    }
    Ok(pages)
}

/// The position and the CID of a label, as the [`LABEL_KEY`] metadata key records them.
struct LabelLocation {
    offset: u64,
    len: u64,
    cid: Cid,
}

impl LabelLocation {
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.split(' ');
        let offset = fields.next()?.parse().ok()?;
        let len = fields.next()?.parse().ok()?;
        let cid = fields.next()?.parse().ok()?;
        Some(Self { offset, len, cid })
    }
}

/// Parses the label from the last bytes of a pack of `len` bytes. If `tail` is too short, returns
/// how many bytes to read instead.
pub(super) fn read_label(tail: &[u8], len: u64) -> Result<Read> {
    let tail_start =
        len.checked_sub(tail.len() as u64).ok_or_else(|| damaged("it is longer than expected"))?;
    let (rest, footer) = tail
        .split_last_chunk::<FOOTER_LEN>()
        .ok_or_else(|| damaged("it is too short to be a pack"))?;
    let (metadata_len, magic) = footer.split_at(FOOTER_LEN - MAGIC.len());
    let metadata_len = metadata_len.try_into().map_or(0, u32::from_le_bytes) as usize;
    if magic != MAGIC || metadata_len > METADATA_MAX {
        return Err(damaged("it has no pack footer"));
    }

    let Some(metadata_start) = rest.len().checked_sub(metadata_len) else {
        return Ok(Read::More((metadata_len + FOOTER_LEN) as u64));
    };
    let metadata = ParquetMetaDataReader::decode_metadata(&rest[metadata_start..])
        .map_err(|error| damaged(format!("its metadata does not decode: {error}")))?;
    let pairs = metadata.file_metadata().key_value_metadata().into_iter().flatten();
    let location_text = pairs
        .filter(|pair| pair.key == LABEL_KEY)
        .find_map(|pair| pair.value.as_deref())
        .ok_or_else(|| damaged("it has no label location"))?;

    let invalid = || damaged("its label location is invalid");
    let location = LabelLocation::parse(location_text).ok_or_else(invalid)?;
    let label_end = match location.offset.checked_add(location.len) {
        Some(label_end) if label_end < len => label_end,
        _ => return Err(invalid()),
    };
    if location.len > TEXTS_MAX as u64 {
        return Err(damaged("its label is too long"));
    }
    if location.offset < tail_start {
        return Ok(Read::More(len - location.offset));
    }

    let range_in_tail = (location.offset - tail_start) as usize..(label_end - tail_start) as usize;
    let data = tail.get(range_in_tail).ok_or_else(invalid)?;
    if cid::verify(&location.cid, data) != cid::Verdict::Match {
        return Err(damaged("its label does not match its hash"));
    }

    let ParsedLabel { backend, created, rows } = label::parse(data, Offsets::Stored)?;
    // The block data ends where the label starts.
    let end = location.offset;
    if rows.iter().any(|row| row.offset >= end) {
        return Err(damaged("its label lists a block beyond the end of the data"));
    }
    Ok(Read::Whole(Label { backend, created, rows, end }))
}

/// Recovers the contents of a pack with an unreadable label by walking its pages until a header is
/// invalid. Corrupt blocks become placeholder rows, so that later blocks keep their positions.
/// Nothing can be recovered without the `cid` page.
pub(super) fn scan(backend: Uuid, bytes: &[u8]) -> Label {
    let mut rows = Vec::new();
    let mut position = MAGIC.len();
    let page_at = |position: usize| Page::read(bytes.get(position..)?).ok();
    let mut cids = Vec::new();
    if let Some(page) = page_at(position).filter(|page| page.values <= BLOCKS_MAX) {
        cids = page.texts(TEXTS_MAX).unwrap_or_default();
        position += page.len;
        position += page_at(position).map_or(0, |codecs| codecs.len);
    }

    for id in &cids {
        let Some(page) = page_at(position) else { break };
        let offset = position as u64;
        rows.push(intact_row(id, &page, offset).unwrap_or_else(|| lost(offset)));
        position += page.len;
    }

    Label { backend, created: 0, rows, end: position as u64 }
}

/// Returns the row of the `page` at `offset`, if its data matches the CID `id`.
fn intact_row(id: &str, page: &Page<'_>, offset: u64) -> Option<Row> {
    let id: Cid = id.parse().ok()?;
    let data = page.value(Block::MAX_LEN).ok()?;
    let is_intact = cid::verify(&id, &data) == cid::Verdict::Match;
    is_intact.then_some(Row { cid: id, offset, len: data.len() as u32 })
}

#[cfg(test)]
mod tests {
    use ::parquet::arrow::arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder};
    use ::parquet::file::metadata::PageIndexPolicy;
    use arrow_array::cast::AsArray;
    use bytes::Bytes;

    use super::*;
    use crate::layout::pack::format::PackFormat;

    const CREATED: i64 = 1_794_000_000;

    /// Returns a mix of empty, small, large, compressible and incompressible blocks. The last has a
    /// `CIDv0`.
    fn blocks(count: usize) -> Vec<Block> {
        let mut random = fastrand::Rng::with_seed(count as u64);
        let data = |n: usize| -> Bytes {
            let len = [0, 1, 100, 4096, Block::MAX_LEN - 8][n % 5];
            let len = if n < 10 { len } else { len.min(64) };
            let letters = if n.is_multiple_of(2) { 0..=255 } else { 97..=99 };
            let bytes = std::iter::repeat_with(|| random.u8(letters.clone()));
            bytes.take(len).chain(n.to_le_bytes()).collect()
        };

        let mut blocks: Vec<Block> = (0..count).map(data).map(Block::raw).collect();
        if let Some(last) = blocks.last_mut() {
            last.cid = cid::v0(&cid::sha256(&last.data));
        }

        if count > 2 {
            blocks[1] = Block::raw(Bytes::new());
        }
        blocks
    }

    fn made(count: usize) -> (Vec<Block>, Sealed) {
        let blocks = blocks(count);
        let sealed = seal(Uuid::nil(), Uuid::new_v4(), CREATED, &blocks).unwrap();
        (blocks, sealed)
    }

    fn data(bytes: &Bytes, row: &Row, part: &std::ops::Range<u64>) -> Result<Bytes> {
        let range = PackFormat::Parquet.range(row.offset, row.len, part);
        let end = (range.end as usize).min(bytes.len());
        let read = bytes.slice((range.start as usize).min(end)..end);
        PackFormat::Parquet.data(read, &row.cid, row.len, part)
    }

    #[test]
    fn parquet_pack_lists_and_serves_each_block() {
        for count in [1, 2, 9, 300, 5000, BLOCKS_MAX] {
            let (blocks, sealed) = made(count);
            let Sealed { bytes, label } = sealed;
            let len = bytes.len() as u64;

            // The label is readable from the end of the pack in at most two reads.
            let mut wanted = TAIL.min(len);
            let mut steps = 0;
            let read = loop {
                steps += 1;
                match read_label(&bytes[(len - wanted) as usize..], len).unwrap() {
                    Read::More(more) if more > wanted && more <= len => wanted = more,
                    Read::More(more) => panic!("{more} of {len}"),
                    Read::Whole(label) => break label,
                }
            };

            assert!(steps <= 2, "{steps}");
            assert_eq!((&read, read.created, read.rows.len()), (&label, CREATED, count));
            assert_eq!(scan(Uuid::nil(), &bytes).rows, label.rows);

            for (row, block) in label.rows.iter().zip(&blocks) {
                assert_eq!(row.cid, block.cid);
                let whole = 0..u64::from(row.len);
                assert_eq!(data(&bytes, row, &whole).unwrap(), block.data);
                if row.len > 2 {
                    let part = 1..whole.end - 1;
                    let inner = block.data.slice(1..block.data.len() - 1);
                    assert_eq!(data(&bytes, row, &part).unwrap(), inner);
                }
            }
        }
        assert!(seal(Uuid::nil(), Uuid::nil(), 0, &[]).is_err());
    }

    #[test]
    fn parquet_readers_see_one_page_per_block() {
        let (blocks, sealed) = made(300);
        let options = ArrowReaderOptions::new().with_page_index_policy(PageIndexPolicy::Required);
        let reader =
            ParquetRecordBatchReaderBuilder::try_new_with_options(sealed.bytes.clone(), options)
                .unwrap();
        let metadata = reader.metadata();
        assert_eq!(metadata.num_row_groups(), 1);

        let pages = metadata.page_index_for_row_group(0);
        let offsets =
            pages.page_locations(2).unwrap().iter().map(|page| page.offset.cast_unsigned());
        let rows = sealed.label.rows.iter().map(|row| row.offset);
        assert_eq!(offsets.collect::<Vec<_>>(), rows.collect::<Vec<_>>());

        let mut read = Vec::new();
        for batch in reader.build().unwrap() {
            let batch = batch.unwrap();
            let cids = batch.column_by_name("cid").unwrap().as_string::<i32>();
            let codecs = batch.column_by_name("codec").unwrap().as_string::<i32>();
            let bytes = batch.column_by_name("bytes").unwrap().as_binary::<i32>();
            for n in 0..batch.num_rows() {
                let id: Cid = cids.value(n).parse().unwrap();
                let codec = if id.codec() == cid::RAW { "raw" } else { "dag-pb" };
                assert_eq!(codecs.value(n), codec);
                read.push(Block { cid: id, data: Bytes::copy_from_slice(bytes.value(n)) });
            }
        }
        assert!(read == blocks);

        // Text is compressed.
        let text = Block::raw(b"to be or not to be, ".repeat(5000).into());
        let sealed = seal(Uuid::nil(), Uuid::nil(), 0, std::slice::from_ref(&text)).unwrap();
        assert!(sealed.bytes.len() < text.data.len() / 10);
    }

    #[test]
    fn modified_or_truncated_footer_is_rejected() {
        let (_, Sealed { bytes, label }) = made(9);
        let len = bytes.len();
        let end = label.end as usize;
        for offset in end..len {
            for bit in [0, 3, 7] {
                let mut tail = bytes[end..].to_vec();
                tail[offset - end] ^= 1 << bit;
                match read_label(&tail, len as u64) {
                    Err(_) | Ok(Read::More(_)) => {}
                    Ok(Read::Whole(other)) => assert_eq!(other, label, "byte {offset}"),
                }
            }
        }

        for cut in end..len {
            assert!(!matches!(read_label(&bytes[end..cut], cut as u64), Ok(Read::Whole(_))));
        }

        // A scan still finds the blocks.
        assert_eq!(scan(Uuid::nil(), &bytes[..end]).rows, label.rows);
    }

    #[test]
    fn modified_page_never_yields_a_different_block() {
        let (blocks, Sealed { bytes, label }) = made(4);
        let last = &label.rows[3];
        for offset in label.rows[2].offset as usize..label.end as usize {
            let mut bad = bytes.to_vec();
            bad[offset] ^= 0x10;
            let bad = Bytes::from(bad);
            for (row, block) in label.rows[2..].iter().zip(&blocks[2..]) {
                for part in [0..u64::from(row.len), 1..u64::from(row.len)] {
                    let Ok(found) = data(&bad, row, &part) else { continue };
                    let wanted = block.data.slice(part.start as usize..);
                    // The caller verifies whole blocks.
                    let is_reported =
                        part.start == 0 && cid::verify(&row.cid, &found) != cid::Verdict::Match;
                    assert!(found == wanted || is_reported, "byte {offset}");
                }
            }

            let found = scan(Uuid::nil(), &bad).rows;
            assert_eq!(found[..2], label.rows[..2], "byte {offset}");
            let hit = offset < last.offset as usize;
            assert!(found.get(2) == Some(&label.rows[2]) || hit, "byte {offset}");
        }

        // Without the `cid` page, the blocks cannot be identified.
        let mut bad = bytes.to_vec();
        bad[MAGIC.len() + 40] ^= 1;
        assert!(scan(Uuid::nil(), &bad).rows.iter().all(|row| !label.rows.contains(row)));
        assert!(scan(Uuid::nil(), b"").rows.is_empty());
    }

    #[test]
    fn random_bytes_are_not_a_page() {
        let seed = cairnfs_base::runtime::test_seed();
        println!("seed {seed}");
        let mut random = fastrand::Rng::with_seed(seed);
        for _ in 0..20_000 {
            let len = random.usize(..200);
            let mut bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(len).collect();
            // Give half of the inputs a header that parses.
            if random.bool() {
                bytes.splice(0..0, [0x15, 0, 0x15, random.u8(..128), 0x15, random.u8(..128)]);
                bytes.splice(6..6, [0x2c, 0x15, 2, 0x15, 0, 0x15, 6, 0x15, 6, 0, 0]);
            }

            if let Ok(page) = Page::read(&bytes) {
                assert!(page.len <= bytes.len(), "seed {seed}");
                assert!(page.value(1000).is_err() && page.texts(1000).is_err(), "seed {seed}");
            }
            assert!(read_label(&bytes, bytes.len() as u64).is_err(), "seed {seed}");
        }
    }
}
