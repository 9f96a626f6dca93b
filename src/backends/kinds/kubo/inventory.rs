//! What lists the blocks that one pin keeps.
//!
//! A pin costs Kubo as much as a few small blocks, whatever hangs below it. So blocks that
//! came together hang below one, by a node of Kubo's own store, in dag-cbor:
//!
//! ```text
//! {"format": 1, "id": 16 bytes, "blocks": [[link, codec, length], ..]}
//! ```
//!
//! A link goes to the block *as raw* (it leads to nothing further), `codec` is that of its own
//! CID (0: `CIDv0`). No two inventories have the same `id`: one that is pinned again would lose
//! its pin for a moment.

use std::collections::BTreeMap;

use ipld_core::ipld::Ipld;
use uuid::Uuid;

use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::ipfs::holder::{cid_of, codec_of, raw};
use crate::types::{Block, Cid, cid};

/// Version of the record.
const FORMAT: i128 = 1;
/// Blocks of one: what a pin costs is shared by so many, and what is written anew when one
/// of them is deleted stays a few kilobytes.
pub(crate) const BLOCKS_MAX: usize = 128;

/// A block, and its length.
pub(crate) type Row = (Cid, u64);

/// The inventory of these blocks; `id` is its own.
///
/// # Errors
/// `Invalid` for a hash function or codec that no block has.
pub(crate) fn encode(id: Uuid, rows: &[Row]) -> Result<Block, BackendError> {
    let row = |(id, len): &Row| {
        let codec = codec_of(id).filter(|_| id.hash().code() == cid::SHA2_256)?;
        let len = Ipld::Integer((*len).into());
        Some(Ipld::List(vec![Ipld::Link(raw(id)), Ipld::Integer(codec.into()), len]))
    };
    let invalid = |why: String| BackendError::new(ErrorKind::Invalid, why);
    let list: Option<Vec<Ipld>> = rows.iter().map(row).collect();
    let list = list.ok_or_else(|| invalid("a CID is none that a block has".into()))?;
    let map = Ipld::Map(BTreeMap::from([
        ("format".to_owned(), Ipld::Integer(FORMAT)),
        ("id".to_owned(), Ipld::Bytes(id.as_bytes().to_vec())),
        ("blocks".to_owned(), Ipld::List(list)),
    ]));
    let data = serde_ipld_dagcbor::to_vec(&map).map_err(|error| invalid(error.to_string()))?;
    Ok(Block { cid: cid::v1(cid::DAG_CBOR, &cid::sha256(&data)), data: data.into() })
}

/// The blocks that an inventory lists.
///
/// # Errors
/// `Corrupt` for what is none, `Unsupported` for one of a newer format.
pub(crate) fn decode(id: &Cid, data: &[u8]) -> Result<Vec<Row>, BackendError> {
    let wrong = || BackendError::new(ErrorKind::Corrupt, format!("{id} is no inventory"));
    if cid::verify(id, data) != cid::Verdict::Match {
        return Err(wrong());
    }
    let Ok(Ipld::Map(map)) = serde_ipld_dagcbor::from_slice::<Ipld>(data) else {
        return Err(wrong());
    };
    match (map.get("format"), map.get("blocks")) {
        (Some(Ipld::Integer(FORMAT)), Some(Ipld::List(list))) => {
            list.iter().map(|row| decode_row(row).ok_or_else(wrong)).collect()
        }
        (Some(Ipld::Integer(format)), _) if *format > FORMAT => {
            let message = format!(
                "the inventory {id} has format {format}, and this cairn knows up to {FORMAT}: use a \
                 newer one"
            );
            Err(BackendError::new(ErrorKind::Unsupported, message))
        }
        _ => Err(wrong()),
    }
}

fn decode_row(row: &Ipld) -> Option<Row> {
    let Ipld::List(row) = row else { return None };
    let [Ipld::Link(link), Ipld::Integer(codec), Ipld::Integer(len)] = row.as_slice() else {
        return None;
    };
    let digest = link.hash().digest().try_into().ok()?;
    let len = u64::try_from(*len).ok().filter(|len| *len <= Block::MAX_LEN as u64)?;
    Some((cid_of(u8::try_from(*codec).ok()?, digest), len))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows() -> Vec<Row> {
        let digest = cid::sha256(b"x");
        vec![
            (cid::v1(cid::RAW, &digest), 1),
            (cid::v0(&digest), 0),
            (cid::v1(cid::DAG_PB, &digest), Block::MAX_LEN as u64),
        ]
    }

    #[test]
    fn an_inventory_lists_blocks_under_their_own_cids_and_links_to_them_as_raw() {
        let block = encode(Uuid::from_u128(7), &rows()).unwrap();
        assert_eq!(decode(&block.cid, &block.data).unwrap(), rows());
        // Of this format, for ever.
        assert_eq!(
            block.cid.to_string(),
            "bafyreicmxv2w2ohvxiwn24jfk6ehbyukqrqeojj23vuf2cmcbryknrk6b4"
        );
        let Ipld::Map(map) = serde_ipld_dagcbor::from_slice(&block.data).unwrap() else { panic!() };
        let Some(Ipld::List(list)) = map.get("blocks") else { panic!() };
        let link = Ipld::Link(cid::of_raw(b"x"));
        assert!(list.iter().all(|row| matches!(row, Ipld::List(row) if row[0] == link)));
        assert_ne!(encode(Uuid::from_u128(8), &rows()).unwrap().cid, block.cid);
        assert!(encode(Uuid::nil(), &[(Cid::default(), 1)]).is_err());
    }

    #[test]
    fn what_is_damaged_or_newer_lists_nothing() {
        let block = encode(Uuid::nil(), &rows()).unwrap();
        for at in 0..block.data.len() {
            let mut bytes = block.data.to_vec();
            bytes[at] ^= 1;
            let refused = decode(&block.cid, &bytes).unwrap_err();
            assert_eq!(refused.kind, ErrorKind::Corrupt, "byte {at}");
        }
        let newer = Ipld::Map(BTreeMap::from([("format".to_owned(), Ipld::Integer(2))]));
        let newer = serde_ipld_dagcbor::to_vec(&newer).unwrap();
        let id = cid::v1(cid::DAG_CBOR, &cid::sha256(&newer));
        assert_eq!(decode(&id, &newer).unwrap_err().kind, ErrorKind::Unsupported);
    }
}
