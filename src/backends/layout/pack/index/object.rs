//! The content of an index object. An index object describes some packs, with one row for each of
//! their blocks, in stored order.
//!
//! ```text
//! "cairn index 1\n", then for each pack:
//!   length of its name (u8), name, stored length (u64), number of rows (u32), then for each row:
//!     key (33 bytes), offset (u32), length (u32)
//! ```
//!
//! Numbers are little-endian. An object is one block, whose CID is recorded in the head.

use cairnfs_base::types::Block;
use cairnfs_base::types::error::{Result, damaged};

use super::runs::Key;
use crate::layout::pack::label::BLOCKS_MAX;
use crate::layout::pack::name::is_pack;

const TITLE: &[u8] = b"cairn index 1\n";
const ROW_BYTES: usize = Key::LEN + 2 * size_of::<u32>();

/// A block's lookup key, with its offset and length in its pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyedRow {
    pub key: Key,
    pub offset: u32,
    pub len: u32,
}

/// A pack and its rows, by position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PackRows {
    pub name: String,
    /// The stored length of the pack.
    pub bytes: u64,
    pub rows: Vec<KeyedRow>,
}

impl PackRows {
    fn encoded_len(&self) -> usize {
        let header_len = size_of::<u8>() + self.name.len() + size_of::<u64>() + size_of::<u32>();
        header_len + self.rows.len() * ROW_BYTES
    }
}

/// Splits packs into groups that each fit in one object.
pub(super) fn groups(packs: &[PackRows]) -> Vec<&[PackRows]> {
    let mut groups = Vec::new();
    let mut start = 0;
    let mut len = TITLE.len();
    for (number, pack) in packs.iter().enumerate() {
        if len + pack.encoded_len() > Block::MAX_LEN {
            groups.push(&packs[start..number]);
            start = number;
            len = TITLE.len();
        }
        len += pack.encoded_len();
    }

    groups.push(&packs[start..]);
    groups.retain(|group| !group.is_empty());
    groups
}

/// Encodes one of the [`groups`] as an index object.
pub(super) fn encode(packs: &[PackRows]) -> Block {
    let mut out = TITLE.to_vec();
    for pack in packs {
        debug_assert!(u8::try_from(pack.name.len()).is_ok(), "a pack's name is too long");
        out.push(pack.name.len() as u8);
        out.extend_from_slice(pack.name.as_bytes());
        out.extend_from_slice(&pack.bytes.to_le_bytes());
        out.extend_from_slice(&(pack.rows.len() as u32).to_le_bytes());
        for row in &pack.rows {
            out.extend_from_slice(&row.key.bytes);
            out.extend_from_slice(&row.offset.to_le_bytes());
            out.extend_from_slice(&row.len.to_le_bytes());
        }
    }

    Block::raw(out.into())
}

/// Consumes the first `N` bytes of `rest`.
fn take<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N]> {
    let (first, remainder) = rest.split_first_chunk().ok_or_else(|| damaged("it is truncated"))?;
    *rest = remainder;
    Ok(*first)
}

/// Parses an index object, and rejects invalid pack names and oversized packs or blocks.
pub(super) fn decode(data: &[u8]) -> Result<Vec<PackRows>> {
    let mut rest = data
        .strip_prefix(TITLE)
        .ok_or_else(|| damaged("it is not an index in a supported format"))?;
    let mut packs = Vec::new();
    while !rest.is_empty() {
        let [name_len] = take(&mut rest)?;
        let name;
        (name, rest) =
            rest.split_at_checked(name_len.into()).ok_or_else(|| damaged("it is truncated"))?;

        let name = std::str::from_utf8(name).ok().filter(|name| is_pack(name));
        let name = name.ok_or_else(|| damaged("a pack's name is invalid"))?.to_owned();
        let bytes = u64::from_le_bytes(take(&mut rest)?);
        let count = u32::from_le_bytes(take(&mut rest)?) as usize;
        if count > BLOCKS_MAX {
            return Err(damaged("a pack has too many blocks"));
        }

        let mut rows = Vec::with_capacity(count);
        for _ in 0..count {
            let key = Key { bytes: take(&mut rest)? };
            let offset = u32::from_le_bytes(take(&mut rest)?);
            let len = u32::from_le_bytes(take(&mut rest)?);
            if len as usize > Block::MAX_LEN {
                return Err(damaged("a block is too long"));
            }
            rows.push(KeyedRow { key, offset, len });
        }
        packs.push(PackRows { name, bytes, rows });
    }

    Ok(packs)
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    fn pack(number: u32, rows: u32) -> PackRows {
        let row = |n: u32| {
            let key = Key::of(&cid::of_raw(&n.to_le_bytes())).unwrap();
            KeyedRow { key, offset: n * 10, len: n }
        };
        let name = format!("{number:015}-{}.car", "a".repeat(52));
        PackRows { name, bytes: 7, rows: (0..rows).map(row).collect() }
    }

    #[test]
    fn full_packs_are_split_into_objects_that_fit_a_block() {
        let most = u32::try_from(BLOCKS_MAX).unwrap();
        let packs = [pack(1, most), pack(2, 3), pack(3, most), pack(4, 1)];
        let objects: Vec<Block> = groups(&packs).into_iter().map(encode).collect();
        assert_eq!(objects.len(), 2);
        assert!(objects.iter().all(|object| object.data.len() <= Block::MAX_LEN));
        let decoded: Vec<_> = objects.iter().flat_map(|one| decode(&one.data).unwrap()).collect();
        assert!(decoded == packs);
    }

    #[test]
    fn truncated_object_is_refused() {
        let object = encode(&[pack(1, 3)]).data;
        for len in (0..object.len()).filter(|len| *len != TITLE.len()) {
            assert!(decode(&object[..len]).is_err(), "{len}");
        }
    }
}
