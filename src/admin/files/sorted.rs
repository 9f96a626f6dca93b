//! Lists a directory in sorted order, one page at a time.
//!
//! Directories are stored in creation order, so each page reads the whole directory and keeps only
//! the first entries after the cursor. Memory is bounded by the page size. The cursor is the sort
//! key of the last entry, so it stays valid when entries are added or removed.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use cairnfs_base::types::error::{Result, busy};
use cairnfs_base::types::{FileKind, HIDDEN, Ino, path_in_url};
use cairnfs_metadata::MetadataError;
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::files::{FileOrder, SortBy};
use percent_encoding::percent_decode_str;

use crate::pin::cursor::cursor_error;

/// Number of entries read from the metadata at once.
const ENTRIES_PER_READ: usize = 4096;

/// The fields by which entries are compared, in order of precedence.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SortFields {
    /// The size or the modification time; 0 when sorting by name.
    number: i128,
    /// The name in natural order, as [`collate`] encodes it.
    collation_key: Vec<u8>,
    /// Breaks the tie between names that collate equally, such as `a` and `A`.
    name: Vec<u8>,
}

/// Sort fields that compare in the requested direction. All keys of a listing use one variant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum DirectedFields {
    Ascending(SortFields),
    Descending(Reverse<SortFields>),
}

/// An entry's position in a listing. Directories come first in both directions.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey {
    is_file: bool,
    fields: DirectedFields,
}

impl SortKey {
    pub fn new(order: FileOrder, is_file: bool, number: i128, name: Vec<u8>) -> Self {
        let fields = SortFields { number, collation_key: collate(&name), name };
        let fields = if order.descending {
            DirectedFields::Descending(Reverse(fields))
        } else {
            DirectedFields::Ascending(fields)
        };
        Self { is_file, fields }
    }

    fn fields(&self) -> &SortFields {
        let (DirectedFields::Ascending(fields) | DirectedFields::Descending(Reverse(fields))) =
            &self.fields;
        fields
    }

    /// Encodes the key as `f` for a file or `s` for a subdirectory, followed by `NUMBER.NAME`.
    pub fn to_cursor(&self) -> String {
        let SortFields { number, name, .. } = self.fields();
        format!("{}{number}.{}", if self.is_file { 'f' } else { 's' }, path_in_url(name))
    }

    /// Decodes the result of [`Self::to_cursor`]. Returns `None` if `cursor` is malformed.
    pub fn from_cursor(order: FileOrder, cursor: &str) -> Option<Self> {
        let (number, name) = cursor.strip_prefix(['f', 's'])?.split_once('.')?;
        let name = percent_decode_str(name).collect();
        Some(Self::new(order, cursor.starts_with('f'), number.parse().ok()?, name))
    }
}

/// Returns bytes that sort like a file manager: ignoring case, and with `2` before `10`.
fn collate(name: &[u8]) -> Vec<u8> {
    let lower = String::from_utf8_lossy(name).to_lowercase();
    let mut key = Vec::with_capacity(lower.len() + 4);
    for run in lower.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        if run[0].is_ascii_digit() {
            // Drop leading zeros, and put the number of digits first, so that longer numbers sort
            // later. The `0` before it keeps numbers where digits sort among other characters.
            let leading_zeros = run.iter().take_while(|digit| **digit == b'0').count();
            let digits = &run[leading_zeros..];
            key.extend([b'0', u8::try_from(digits.len()).unwrap_or(u8::MAX)]);
            key.extend(digits);
        } else {
            key.extend(run);
        }
    }

    key
}

/// An entry of a [`SortedPage`].
pub(super) struct SortedEntry {
    pub name: Vec<u8>,
    pub ino: Ino,
}

/// One page of a sorted directory.
pub(super) struct SortedPage {
    pub entries: Vec<SortedEntry>,
    pub next: Option<String>,
    /// Number of entries in the whole directory.
    pub total: u64,
}

/// Returns the number by which an entry is sorted, or `None` if it was removed concurrently.
fn sort_number(volume: &Volume, by: SortBy, ino: Ino, is_file: bool) -> Result<Option<i128>> {
    if by == SortBy::Name || (by == SortBy::Size && !is_file) {
        return Ok(Some(0));
    }

    let inode = match volume.vfs.attributes(ino) {
        Err(VfsError::Metadata(MetadataError::NotFound)) => return Ok(None),
        inode => inode?,
    };
    Ok(Some(if by == SortBy::Size {
        i128::from(inode.size)
    } else {
        i128::from(inode.mtime.seconds) * 1_000_000_000 + i128::from(inode.mtime.nanoseconds)
    }))
}

/// Returns the first `limit` entries of `directory` that follow the cursor `after`.
pub(super) fn sorted_page(
    volume: &Volume,
    directory: Ino,
    order: FileOrder,
    limit: usize,
    after: Option<&str>,
) -> Result<SortedPage> {
    let after = after.map(|cursor| SortKey::from_cursor(order, cursor).ok_or_else(cursor_error));
    let after = after.transpose()?;
    // A max-heap, so that the entry that sorts last is dropped when the page overflows.
    let mut page = BinaryHeap::with_capacity(limit + 1);
    let mut cookie = 0;
    let mut total = 0;
    let mut has_more = false;
    loop {
        if volume.shutdown.is_triggered() {
            return Err(busy("the volume is being unmounted"));
        }

        let batch = volume.namespace.read_directory(directory, cookie, ENTRIES_PER_READ)?;
        for (name, entry) in batch.entries {
            cookie = entry.cookie;
            if name.as_bytes().starts_with(HIDDEN.as_bytes()) {
                continue;
            }

            let is_file = entry.kind != FileKind::Directory;
            let Some(number) = sort_number(volume, order.by, entry.ino, is_file)? else { continue };
            total += 1;
            let key = SortKey::new(order, is_file, number, name.into_bytes());
            if after.as_ref().is_some_and(|after| key <= *after) {
                continue;
            }

            page.push((key, entry.ino));
            if page.len() > limit {
                page.pop();
                has_more = true;
            }
        }

        if batch.last {
            break;
        }
    }

    let page = page.into_sorted_vec();
    debug_assert!(page.len() <= limit, "the page exceeds its limit");
    let next = if has_more { page.last().map(|(key, _)| key.to_cursor()) } else { None };
    let entries = page
        .iter()
        .map(|(key, ino)| SortedEntry { name: key.fields().name.clone(), ino: *ino })
        .collect();
    Ok(SortedPage { entries, next, total })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_sort_naturally() {
        let names = ["1", "02", "10", "a", "B", "img2.png", "IMG10.png", "Ä"];
        assert!(names.is_sorted_by_key(|name| collate(name.as_bytes())));
    }

    #[test]
    fn cursor_round_trips_any_name() {
        let order = FileOrder { by: SortBy::Modified, descending: true };
        let key = SortKey::new(order, true, -5, b"a.b &%41\xff".to_vec());
        assert!(SortKey::from_cursor(order, &key.to_cursor()) == Some(key));
        assert!(SortKey::from_cursor(order, "d12").is_none());
    }
}
