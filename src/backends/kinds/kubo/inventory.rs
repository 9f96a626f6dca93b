//! Inventories: lists of blocks that share one pin.
//!
//! Creating a pin costs about as much as storing a few small blocks, regardless of how much it
//! covers. Blocks that are uploaded together therefore share one pin, through a dag-cbor node in
//! Kubo's block store:
//!
//! ```text
//! {"format": 1, "id": 16 bytes, "blocks": [[link, codec, length], ..]}
//! ```
//!
//! Each link addresses its block *as raw*, so Kubo follows no further links. `codec` is the codec
//! of the block's real CID (0 for `CIDv0`). Every inventory has a unique `id`, because pinning an
//! already pinned inventory would briefly remove its pin.

use std::collections::BTreeMap;

use cairnfs_base::types::{Block, Cid, cid};
use ipld_core::ipld::Ipld;
use uuid::Uuid;

use crate::error::{BackendError, ErrorKind};
use crate::ipfs::holder::{cid_of, codec_of, has_supported_hash, raw};

/// Version of the inventory format.
const FORMAT: i128 = 1;
/// Maximum number of blocks per inventory. Large enough to amortize the pin, and small enough that
/// deleting a block rewrites only a few kilobytes.
pub(crate) const BLOCKS_MAX: usize = 128;

/// A block's CID and its length in bytes.
pub(crate) type Row = (Cid, u64);

/// Encodes an inventory of `rows` with the unique identifier `id`.
///
/// # Errors
/// `Invalid` if a CID uses a hash function or codec that Cairn's blocks never use.
pub(crate) fn encode(id: Uuid, rows: &[Row]) -> Result<Block, BackendError> {
    let list: Option<Vec<Ipld>> = rows.iter().map(encode_row).collect();
    let list = list.ok_or_else(|| {
        BackendError::invalid(
            "a CID has an unsupported hash function or codec; IPFS backends need a 256-bit digest",
        )
    })?;

    let map = Ipld::Map(BTreeMap::from([
        ("format".to_owned(), Ipld::Integer(FORMAT)),
        ("id".to_owned(), Ipld::Bytes(id.as_bytes().to_vec())),
        ("blocks".to_owned(), Ipld::List(list)),
    ]));
    let data = serde_ipld_dagcbor::to_vec(&map).map_err(BackendError::invalid)?;
    Ok(Block { cid: cid::v1(cid::DAG_CBOR, &cid::sha256(&data)), data: data.into() })
}

/// Verifies an inventory against its CID and returns the blocks it lists.
///
/// # Errors
/// `Corrupt` if `data` is not a valid inventory, `Unsupported` if its format is newer.
pub(crate) fn decode(id: &Cid, data: &[u8]) -> Result<Vec<Row>, BackendError> {
    let corrupt = || BackendError::new(ErrorKind::Corrupt, format!("{id} is not an inventory"));
    if cid::verify(id, data) != cid::Verdict::Match {
        return Err(corrupt());
    }

    let Ok(Ipld::Map(map)) = serde_ipld_dagcbor::from_slice::<Ipld>(data) else {
        return Err(corrupt());
    };
    match (map.get("format"), map.get("blocks")) {
        (Some(Ipld::Integer(FORMAT)), Some(Ipld::List(list))) => {
            list.iter().map(|row| decode_row(row).ok_or_else(corrupt)).collect()
        }
        (Some(Ipld::Integer(format)), _) if *format > FORMAT => {
            let message = format!(
                "inventory {id} has format {format}, but this version supports up to {FORMAT}: \
                 use a newer cairn"
            );
            Err(BackendError::new(ErrorKind::Unsupported, message))
        }
        _ => Err(corrupt()),
    }
}

/// Encodes `[link, codec, length]`. Returns `None` for an unsupported hash function or codec.
fn encode_row((cid, len): &Row) -> Option<Ipld> {
    if !has_supported_hash(cid) {
        return None;
    }
    let codec = codec_of(cid)?;
    let len = Ipld::Integer((*len).into());
    Some(Ipld::List(vec![Ipld::Link(raw(cid)), Ipld::Integer(codec.into()), len]))
}

/// Decodes `[link, codec, length]`. Returns `None` if the row is malformed or out of range.
fn decode_row(row: &Ipld) -> Option<Row> {
    let Ipld::List(row) = row else { return None };
    let [Ipld::Link(link), Ipld::Integer(codec), Ipld::Integer(len)] = row.as_slice() else {
        return None;
    };
    let len = u64::try_from(*len).ok().filter(|len| *len <= Block::MAX_LEN as u64)?;
    let codec = u8::try_from(*codec).ok()?;
    let cid = cid_of(codec, link).filter(has_supported_hash)?;
    Some((cid, len))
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
    fn inventory_lists_cids_and_links_as_raw() {
        let block = encode(Uuid::from_u128(7), &rows()).unwrap();
        assert_eq!(decode(&block.cid, &block.data).unwrap(), rows());
        // The encoding of this format version must never change.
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
    fn damaged_or_newer_inventory_is_rejected() {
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
