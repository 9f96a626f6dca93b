//! Builds the request body for `dag/import`: a `CARv1` in a multipart form, without copying block
//! data.
//!
//! `dag/import` is the call by which Kubo, an IPFS node, accepts blocks.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use cairnfs_base::content::car::{CarError, encode_header, put_section_head};
use cairnfs_base::content::parse_node;
use cairnfs_base::types::{Block, Cid, cid};

use super::holder::raw;
use crate::http::multipart::{ChunkedBody, in_form};

/// Encodes `(CID, data)` pairs as a CAR, returned as a sequence of buffers.
///
/// # Errors
/// Propagates encoder errors, which do not occur in practice.
pub(crate) fn archive<'b>(
    roots: &[Cid],
    blocks: impl Iterator<Item = (Cid, &'b Bytes)>,
) -> Result<VecDeque<Bytes>, CarError> {
    let mut pieces = VecDeque::new();
    // The bytes to send before the next block's data. The first of them start with the header.
    let mut framing = encode_header(roots)?;
    for (id, data) in blocks {
        put_section_head(&mut framing, &id, data.len() as u64)?;
        pieces.push_back(Bytes::from(std::mem::take(&mut framing)));
        if !data.is_empty() {
            pieces.push_back(data.clone());
        }
    }

    if !framing.is_empty() {
        pieces.push_back(Bytes::from(framing));
    }
    Ok(pieces)
}

/// Builds a multipart form holding a CAR of `blocks`, each under its raw-codec CID.
///
/// # Errors
/// Propagates encoder errors, which do not occur in practice.
pub(crate) fn form(roots: &[Cid], blocks: &[&Block]) -> Result<ChunkedBody, CarError> {
    let sections = blocks.iter().map(|block| (raw(&block.cid), &block.data));
    Ok(in_form(&[], archive(roots, sections)?))
}

/// Groups blocks into dependency levels, so that no block links to its own or a later level. Raw
/// blocks have no links and form the first level.
pub(crate) fn generations(blocks: &[Block]) -> Vec<Vec<&Block>> {
    let mut level_of: HashMap<Cid, usize> = HashMap::new();
    let mut levels: Vec<Vec<&Block>> = Vec::new();
    for block in blocks {
        let id = raw(&block.cid);
        let level = dependency_level(block, &level_of, levels.len());

        level_of.entry(id).and_modify(|previous| *previous = level.max(*previous)).or_insert(level);
        if levels.len() <= level {
            levels.resize_with(level + 1, Vec::new);
        }
        levels[level].push(block);
    }

    levels
}

/// Returns the level of `block`, given the levels of the blocks before it and how many levels they
/// fill. Level 0 is reserved for raw blocks. Any other block goes above all of its children.
fn dependency_level(block: &Block, level_of: &HashMap<Cid, usize>, level_count: usize) -> usize {
    if block.cid.codec() == cid::RAW {
        return 0;
    }
    let Ok(node) = parse_node(&block.cid, &block.data) else {
        // The links are unknown, so order this block after all preceding ones.
        return level_count.max(1);
    };

    let children = node.children();
    let highest_child = children.iter().filter_map(|child| level_of.get(&raw(child))).max();
    highest_child.map_or(1, |level| level + 1)
}

#[cfg(test)]
mod tests {
    use http_body::Body;

    use super::*;
    use crate::http::multipart::{BOUNDARY, CONTENT_TYPE};

    #[tokio::test]
    async fn multipart_body_holds_valid_car() {
        let blocks = [b"one".to_vec(), Vec::new(), vec![7; 100_000]];
        let blocks = blocks.map(|data| Block::raw(data.into()));
        let holders = super::super::holder::Holders::new("f");
        for count in [1usize, 3, 23, 24, 255, 256, 400, 50_000] {
            let roots: Vec<Cid> =
                (0..count).map(|n| holders.of(&blocks[0].cid, n as u64).unwrap()).collect();
            let mut pieces = form(&roots, &blocks.iter().collect::<Vec<_>>()).unwrap();
            let expected_len = pieces.size_hint().exact().unwrap();
            let mut bytes = Vec::new();
            while let Some(piece) = pieces.pieces.pop_front() {
                bytes.extend_from_slice(&piece);
            }
            assert_eq!(bytes.len() as u64, expected_len);

            let start = bytes.windows(4).position(|four| four == b"\r\n\r\n").unwrap() + 4;
            let end = bytes.len() - format!("\r\n--{BOUNDARY}--\r\n").len();
            let mut reader = iroh_car::CarReader::new(&bytes[start..end]).await.unwrap();
            assert_eq!(reader.header().roots(), roots);

            for block in &blocks {
                let (id, data) = reader.next_block().await.unwrap().unwrap();
                assert_eq!((id, data), (block.cid, block.data.to_vec()));
            }
            assert!(reader.next_block().await.unwrap().is_none());
        }
        assert!(CONTENT_TYPE.ends_with(BOUNDARY));
    }
}
