//! External merge sort for any number of rows in bounded memory.
//!
//! Bulk transactions use it, because tables must be written in key order. Rows are buffered, sorted
//! into *runs* that are appended to a temporary file, and merged at the end.

use std::cmp::Reverse;
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use crate::engine::row_buffer::{BufferedRow, Row, RowBuffer};

/// Size of a run that is sorted in memory.
const RUN_BYTES: usize = if cfg!(test) { 4096 } else { 16 << 20 };
/// Bytes buffered per run during the merge, about a thousandth of the data.
const CHUNK_BYTES: usize = if cfg!(test) { 256 } else { 16 << 10 };

/// A sequence of complete rows in the spill file.
struct Chunk {
    offset: u64,
    len: usize,
    /// The file is never synced, so only this checksum detects a failed writeback.
    hash: u64,
}

/// Accepts rows in any order, and returns them in key order.
pub(super) struct ExternalSorter {
    file: File,
    /// The length of `file`.
    written: u64,
    /// The sorted runs in `file`, oldest first.
    runs: Vec<VecDeque<Chunk>>,
    buffered: RowBuffer,
    /// Offsets of the buffered rows, grouped by the first two key bytes. Rows of one table or index
    /// mostly arrive in order, so sorting each group separately is nearly free.
    starts: BTreeMap<u16, Vec<u32>>,
}

impl ExternalSorter {
    /// Creates a sorter that spills to an unnamed file in `dir`.
    pub fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self {
            file: tempfile::tempfile_in(dir)?,
            written: 0,
            runs: Vec::new(),
            buffered: RowBuffer::default(),
            starts: BTreeMap::new(),
        })
    }

    pub fn push(&mut self, row: Row<'_>) -> io::Result<()> {
        let (key, _) = row;
        let key_byte = |index: usize| key.get(index).copied().unwrap_or(0);
        let group = u16::from_be_bytes([key_byte(0), key_byte(1)]);
        self.starts.entry(group).or_default().push(self.buffered.bytes.len() as u32);
        self.buffered.push(row);
        if self.buffered.bytes.len() < RUN_BYTES { Ok(()) } else { self.spill() }
    }

    /// Sorts the buffered rows, and appends them to the file as one run.
    fn spill(&mut self) -> io::Result<()> {
        let row_at =
            |start: &u32| self.buffered.row_at(*start as usize).map(|buffered| buffered.row);
        for starts in self.starts.values_mut() {
            starts.sort_by_key(|start| row_at(start).map(|(key, _)| key));
        }

        let mut file = io::BufWriter::with_capacity(RUN_BYTES / 16, &self.file);
        let mut rows = self.starts.values().flatten().filter_map(row_at).peekable();
        let mut chunks = VecDeque::new();
        let mut chunk = RowBuffer::default();
        while let Some(row @ (key, _)) = rows.next() {
            // The sort is stable, so the last of several rows with one key is the newest.
            if rows.peek().is_none_or(|(next_key, _)| *next_key != key) {
                chunk.push(row);
            }

            let len = chunk.bytes.len();
            if len >= CHUNK_BYTES || rows.peek().is_none() {
                file.write_all(&chunk.bytes)?;
                chunks.push_back(Chunk { offset: self.written, len, hash: xxh3_64(&chunk.bytes) });
                self.written += len as u64;
                chunk.bytes.clear();
            }
        }

        self.runs.push(chunks);
        self.buffered.bytes.clear();
        self.starts.clear();
        file.flush()
    }

    /// Visits the last row pushed for each key, in key order. Keys must not be empty.
    pub fn merge<E: From<io::Error>>(
        mut self,
        mut visit: impl FnMut(Row<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        self.spill()?;
        let newest_first = self.runs.into_iter().rev();
        let mut cursors: Vec<Cursor> = newest_first
            .map(|chunks| Cursor { chunks, rows: RowBuffer::default(), position: 0 })
            .collect();
        // The heap has the next key of each run, smallest first, with the run's index in `cursors`.
        let mut heads = BinaryHeap::new();
        for (run_index, cursor) in cursors.iter_mut().enumerate() {
            heads
                .extend(cursor.peek_key(&self.file)?.map(|key| Reverse((key.to_vec(), run_index))));
        }

        let mut previous_key = Vec::new();
        while let Some(mut head) = heads.peek_mut() {
            let Reverse((key, run_index)) = &mut *head;
            let cursor = &mut cursors[*run_index];
            // Of equal keys, the heap yields the one from the newest run first.
            if let Some(row) = cursor.next_row()
                && *key != previous_key
            {
                visit(row)?;
            }

            // Advance the run in place. Swapping the two buffers avoids an allocation per row.
            std::mem::swap(key, &mut previous_key);
            match cursor.peek_key(&self.file)? {
                Some(next) => next.clone_into(key),
                None => {
                    PeekMut::pop(head);
                }
            }
        }

        Ok(())
    }
}

/// The read position in one sorted run.
struct Cursor {
    /// The chunks that are not loaded yet.
    chunks: VecDeque<Chunk>,
    /// The rows of the current chunk.
    rows: RowBuffer,
    /// The byte offset of the next row in `rows`.
    position: usize,
}

impl Cursor {
    /// Returns the key of the next row, loading a chunk if needed.
    fn peek_key(&mut self, file: &File) -> io::Result<Option<&[u8]>> {
        if self.position == self.rows.bytes.len()
            && let Some(chunk) = self.chunks.pop_front()
        {
            self.rows.bytes.resize(chunk.len, 0);
            file.read_exact_at(&mut self.rows.bytes, chunk.offset)?;
            if xxh3_64(&self.rows.bytes) != chunk.hash {
                return Err(io::Error::other(
                    "data read back from the disk differs from what was written",
                ));
            }
            self.position = 0;
        }

        Ok(self.rows.row_at(self.position).map(|BufferedRow { row: (key, _), .. }| key))
    }

    /// Returns the row whose key [`Self::peek_key`] returned, and moves past it.
    fn next_row(&mut self) -> Option<Row<'_>> {
        let BufferedRow { row, next } = self.rows.row_at(self.position)?;
        self.position = next;
        Some(row)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_spilled_rows_are_detected() {
        let mut sorter = ExternalSorter::new(&std::env::temp_dir()).unwrap();
        sorter.push((b"key", Some(&[1; RUN_BYTES]))).unwrap();
        sorter.file.write_all_at(&[0], 100).unwrap();
        sorter.merge::<io::Error>(|_| panic!("a corrupt row was accepted")).unwrap_err();
    }
}
