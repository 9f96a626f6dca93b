//! Immutable sorted runs, the on-disk files of the pack index.
//!
//! A run consists of 4096-byte pages. Each page holds sorted rows, zero padding, the row count
//! (u16) and an xxh3-64 of the preceding bytes, all little-endian. Runs are a cache: unreadable
//! ones are rebuilt from the packs.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Buf;
use cairnfs_base::runtime::progress::reporting;
use cairnfs_base::types::hash::OTHER_256_BIT_CODES;
use cairnfs_base::types::{Cid, cid};
use xxhash_rust::xxh3::xxh3_64;

const PAGE_BYTES: usize = 4096;
const CHECKSUM_BYTES: usize = size_of::<u64>();
/// Size of the row count and checksum at the end of a page.
const PAGE_TAIL_BYTES: usize = size_of::<u16>() + CHECKSUM_BYTES;
/// The size of an encoded [`Entry`]: key (33 bytes), pack (u32), position (u16), offset (u32) and
/// length (u32).
const ROW_BYTES: usize = 47;
/// Maximum number of rows in a page.
const ROWS_PER_PAGE: usize = (PAGE_BYTES - PAGE_TAIL_BYTES) / ROW_BYTES;

/// A block's lookup key: its digest, followed by one byte for the kind of CID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub bytes: [u8; 33],
}

impl Ord for Key {
    /// Compares bytewise. The first eight bytes almost always decide, which avoids a `memcmp` call.
    fn cmp(&self, other: &Self) -> Ordering {
        let first = |key: &Self| key.bytes.first_chunk().copied().map(u64::from_be_bytes);
        first(self).cmp(&first(other)).then_with(|| self.bytes.cmp(&other.bytes))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Key {
    pub const LEN: usize = 33;
    pub const FIRST: Self = Self { bytes: [0; Self::LEN] };

    /// Returns the key for a CID, or `None` unless it is a 256-bit hash of a raw block or dag-pb
    /// node.
    ///
    /// The last byte is 0 for a `CIDv0`. Otherwise the hash functions are numbered from 0
    /// (SHA-256), and function `n` has the values `2n + 1` for a raw block and `2n + 2` for dag-pb.
    pub fn of(id: &Cid) -> Option<Self> {
        let digest: [u8; 32] = id.hash().digest().try_into().ok()?;
        let function = match id.hash().code() {
            cid::SHA2_256 => 0,
            code => OTHER_256_BIT_CODES.iter().position(|other| *other == code)? as u8 + 1,
        };
        let kind = match (id.version(), id.codec()) {
            (::cid::Version::V0, _) => 0,
            (_, cid::RAW) => 2 * function + 1,
            (_, cid::DAG_PB) => 2 * function + 2,
            _ => return None,
        };

        let mut bytes = [kind; Self::LEN];
        bytes[..32].copy_from_slice(&digest);
        Some(Self { bytes })
    }

    /// Returns the CID that the key stands for. This is the inverse of [`Self::of`].
    pub fn cid(self) -> Cid {
        let mut digest = [0; 32];
        digest.copy_from_slice(&self.bytes[..32]);
        let Some(kind) = self.bytes[32].checked_sub(1) else { return cid::v0(&digest) };
        let function = usize::from(kind / 2);
        let other_code = function.checked_sub(1).and_then(|index| OTHER_256_BIT_CODES.get(index));
        let hash =
            multihash::Multihash::wrap(other_code.copied().unwrap_or(cid::SHA2_256), &digest);
        let codec = if kind % 2 == 0 { cid::RAW } else { cid::DAG_PB };
        Cid::new_v1(codec, hash.unwrap_or_default())
    }
}

/// An index row. Rows sort by block, then by pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Entry {
    pub key: Key,
    /// The pack's number in the index.
    pub pack: u32,
    pub position: u16,
    pub offset: u32,
    pub len: u32,
}

impl Entry {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.key.bytes);
        out.extend_from_slice(&self.pack.to_le_bytes());
        out.extend_from_slice(&self.position.to_le_bytes());
        out.extend_from_slice(&self.offset.to_le_bytes());
        out.extend_from_slice(&self.len.to_le_bytes());
    }

    fn decode(row: &[u8; ROW_BYTES]) -> Self {
        let mut fields = &row[..];
        let mut key = [0; Key::LEN];
        fields.copy_to_slice(&mut key);
        Self {
            key: Key { bytes: key },
            pack: fields.get_u32_le(),
            position: fields.get_u16_le(),
            offset: fields.get_u32_le(),
            len: fields.get_u32_le(),
        }
    }
}

/// Returns the error for a corrupt run.
fn damaged(path: &Path) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, format!("{} is damaged", path.display()))
}

/// Completes a `page` of encoded rows with its padding and tail, writes it, and clears it.
fn write_page(page: &mut Vec<u8>, out: &mut impl Write) -> std::io::Result<()> {
    let rows = (page.len() / ROW_BYTES) as u16;
    page.resize(PAGE_BYTES - PAGE_TAIL_BYTES, 0);
    page.extend_from_slice(&rows.to_le_bytes());
    let hash = xxh3_64(page);
    page.extend_from_slice(&hash.to_le_bytes());
    out.write_all(page)?;
    page.clear();
    Ok(())
}

/// An open run file.
#[derive(Debug)]
pub(super) struct Run {
    path: PathBuf,
    file: File,
    /// The first key of each page.
    first_keys: Vec<Key>,
    pub rows: u64,
    /// The highest pack number in its rows.
    pub newest_pack: u32,
}

impl Run {
    /// Writes sorted rows to a new run, which appears at `path` atomically.
    pub fn write(
        path: &Path,
        rows: &mut dyn Iterator<Item = std::io::Result<Entry>>,
    ) -> std::io::Result<Self> {
        let parent = path.parent().unwrap_or(Path::new("."));
        let temporary = tempfile::NamedTempFile::new_in(parent)?;
        let mut out = BufWriter::with_capacity(1 << 20, temporary.as_file());
        let mut first_keys = Vec::new();
        let mut count = 0u64;
        let mut page = Vec::with_capacity(PAGE_BYTES);
        let mut previous_row = None;
        let mut newest_pack = 0;

        for row in rows {
            let row = row?;
            debug_assert!(previous_row < Some(row), "the rows are not sorted");
            previous_row = Some(row);
            newest_pack = newest_pack.max(row.pack);
            if page.is_empty() {
                first_keys.push(row.key);
            }

            row.encode(&mut page);
            count += 1;
            if page.len() == ROWS_PER_PAGE * ROW_BYTES {
                write_page(&mut page, &mut out)?;
            }
        }

        if !page.is_empty() {
            write_page(&mut page, &mut out)?;
        }
        out.flush()?;
        drop(out);

        // Sync first: a run that a power cut has truncated forces a rebuild of the whole index.
        temporary.as_file().sync_data()?;
        let file = temporary.persist(path).map_err(|error| error.error)?;
        // The temporary file was opened read-write, so its handle can be reused.
        Ok(Self { path: path.to_owned(), file, first_keys, rows: count, newest_pack })
    }

    /// Opens a run, verifying every page and collecting its first key.
    pub fn open(path: &Path) -> std::io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        if !len.is_multiple_of(PAGE_BYTES as u64) {
            return Err(damaged(path));
        }

        let mut run =
            Self { path: path.to_owned(), file, first_keys: Vec::new(), rows: 0, newest_pack: 0 };
        for number in reporting(0..(len / PAGE_BYTES as u64) as usize) {
            let page = run.read_page(number)?;
            let first = page.first().ok_or_else(|| damaged(path))?;
            run.first_keys.push(first.key);
            run.rows += page.len() as u64;
            run.newest_pack = page.iter().map(|row| row.pack).fold(run.newest_pack, u32::max);
        }
        Ok(run)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads and verifies one page.
    fn read_page(&self, number: usize) -> std::io::Result<Vec<Entry>> {
        let mut bytes = [0; PAGE_BYTES];
        self.file.read_exact_at(&mut bytes, number as u64 * PAGE_BYTES as u64)?;
        let (body, hash) = bytes.split_at(PAGE_BYTES - CHECKSUM_BYTES);
        if hash != xxh3_64(body).to_le_bytes() {
            return Err(damaged(&self.path));
        }

        let count = u16::from_le_bytes([
            body[PAGE_BYTES - PAGE_TAIL_BYTES],
            body[PAGE_BYTES - PAGE_TAIL_BYTES + 1],
        ]);
        if usize::from(count) > ROWS_PER_PAGE {
            return Err(damaged(&self.path));
        }

        let (rows, _) = body.as_chunks::<ROW_BYTES>();
        Ok(rows[..usize::from(count)].iter().map(Entry::decode).collect())
    }

    /// Returns the page at which a search for `key` must start.
    fn page_of(&self, key: &Key) -> usize {
        self.first_keys.partition_point(|first| first < key).saturating_sub(1)
    }

    /// Appends all rows with `key` to `matches`.
    pub fn find(&self, key: &Key, matches: &mut Vec<Entry>) -> std::io::Result<()> {
        for row in self.rows_from(*key) {
            let row = row?;
            if row.key != *key {
                break;
            }
            matches.push(row);
        }
        Ok(())
    }

    /// Iterates in order over the rows from `key` onwards.
    pub fn rows_from(&self, key: Key) -> Rows<'_> {
        Rows {
            run: self,
            start_key: key,
            next_page: self.page_of(&key),
            page: Vec::new().into_iter(),
        }
    }
}

/// Iterator over a run that reads one page at a time.
pub(super) struct Rows<'r> {
    run: &'r Run,
    start_key: Key,
    next_page: usize,
    page: std::vec::IntoIter<Entry>,
}

impl Iterator for Rows<'_> {
    type Item = std::io::Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(row) = self.page.next() {
                if row.key < self.start_key {
                    continue;
                }
                return Some(Ok(row));
            }

            if self.next_page >= self.run.first_keys.len() {
                return None;
            }

            match self.run.read_page(self.next_page) {
                Ok(page) => self.page = page.into_iter(),
                Err(error) => {
                    self.next_page = self.run.first_keys.len();
                    return Some(Err(error));
                }
            }
            self.next_page += 1;
        }
    }
}

/// A k-way merge of sorted row iterators.
pub(super) struct MergedRows<I: Iterator<Item = std::io::Result<Entry>>> {
    sources: Vec<I>,
    heads: BinaryHeap<Reverse<SourceHead>>,
    /// An error of a source, which the next call returns and which ends the merge.
    error: Option<std::io::Error>,
}

/// The next row of one source of a merge.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SourceHead {
    row: Entry,
    /// The index of the source.
    source: usize,
}

impl<I: Iterator<Item = std::io::Result<Entry>>> MergedRows<I> {
    pub fn new(sources: Vec<I>) -> Self {
        let mut merged = Self { sources, heads: BinaryHeap::new(), error: None };
        (0..merged.sources.len()).for_each(|source| merged.advance(source));
        merged
    }

    fn advance(&mut self, source: usize) {
        match self.sources[source].next() {
            Some(Ok(row)) => self.heads.push(Reverse(SourceHead { row, source })),
            Some(Err(error)) => self.error = Some(error),
            None => {}
        }
    }
}

impl<I: Iterator<Item = std::io::Result<Entry>>> Iterator for MergedRows<I> {
    type Item = std::io::Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(error) = self.error.take() {
            self.heads.clear();
            return Some(Err(error));
        }
        let Reverse(SourceHead { row, source }) = self.heads.pop()?;
        self.advance(source);
        Some(Ok(row))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(n: u64, pack: u32) -> Entry {
        let digest = cid::sha256(&n.to_le_bytes());
        let id = [cid::v0(&digest), cid::v1(cid::RAW, &digest), cid::v1(cid::DAG_PB, &digest)]
            [n as usize % 3];
        let key = Key::of(&id).unwrap();
        assert_eq!(key.cid(), id);
        Entry { key, pack, position: n as u16, offset: n as u32 * 3, len: pack + 7 }
    }

    #[test]
    fn rows_are_found_across_run_files() {
        let dir = tempfile::tempdir().unwrap();
        for count in [0u64, 1, 85, 86, 87, 1000] {
            // Every tenth block is in two packs.
            let mut rows: Vec<Entry> = (0..count).map(|n| entry(n, 1)).collect();
            rows.extend((0..count).step_by(10).map(|n| entry(n, 9)));
            rows.sort_unstable();

            let path = dir.path().join(count.to_string());
            let written = Run::write(&path, &mut rows.iter().map(|row| Ok(*row))).unwrap();
            let opened = Run::open(&path).unwrap();
            for run in [&written, &opened] {
                assert_eq!(run.rows, rows.len() as u64);
                let all: Vec<Entry> = run.rows_from(Key::FIRST).map(Result::unwrap).collect();
                assert_eq!(all, rows);

                for n in 0..count + 5 {
                    let mut found = Vec::new();
                    run.find(&entry(n, 0).key, &mut found).unwrap();
                    let packs: Vec<u32> = found.iter().map(|row| row.pack).collect();
                    let wanted: &[u32] = match n {
                        _ if n >= count => &[],
                        _ if n % 10 == 0 => &[1, 9],
                        _ => &[1],
                    };
                    assert_eq!(packs, wanted, "{n} of {count}");
                }
            }

            let (odd, even): (Vec<Entry>, Vec<Entry>) =
                rows.iter().partition(|row| row.position % 2 == 1);
            let sources = vec![odd.into_iter().map(Ok), even.into_iter().map(Ok)];
            let merged: Vec<Entry> = MergedRows::new(sources).map(Result::unwrap).collect();
            assert_eq!(merged, rows);
        }
    }

    #[test]
    fn any_flipped_bit_in_a_run_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("run");
        let mut rows: Vec<Entry> = (0..100).map(|n| entry(n, 1)).collect();
        rows.sort_unstable();
        Run::write(&path, &mut rows.into_iter().map(Ok)).unwrap();

        let whole = std::fs::read(&path).unwrap();
        for at in (0..whole.len()).step_by(61) {
            let mut bytes = whole.clone();
            bytes[at] ^= 4;
            std::fs::write(&path, &bytes).unwrap();
            assert!(Run::open(&path).is_err(), "byte {at}");
        }
        std::fs::write(&path, &whole[..whole.len() - 1]).unwrap();
        assert!(Run::open(&path).is_err());
    }
}
