//! Builds pathological DAGs with valid hashes. Shared with the `dag` fuzz target.

use std::collections::BTreeMap;

use cairnfs_base::content::car::{encode_header, put_section};
use cairnfs_base::types::{Cid, cid};

pub fn varint(mut value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
    out
}

fn number(field: u64, value: u64) -> Vec<u8> {
    [varint(field << 3), varint(value)].concat()
}

fn bytes(field: u64, value: &[u8]) -> Vec<u8> {
    [&varint(field << 3 | 2), &varint(value.len() as u64), value].concat()
}

/// The blocks built so far.
#[derive(Default)]
pub struct Dag(BTreeMap<Cid, Vec<u8>>);

impl Dag {
    pub fn raw(&mut self, data: &[u8]) -> Cid {
        self.0.insert(cid::of_raw(data), data.to_vec());
        cid::of_raw(data)
    }

    fn node(&mut self, links: impl IntoIterator<Item = (String, Cid)>, unixfs: &[u8]) -> Cid {
        let mut block = Vec::new();
        for (name, child) in links {
            let link = [bytes(1, &child.to_bytes()), bytes(2, name.as_bytes()), number(3, 1)];
            block.extend(bytes(2, &link.concat()));
        }
        block.extend(bytes(1, unixfs));
        let id = cid::of_dag_pb(&block);
        self.0.insert(id, block);
        id
    }

    pub fn symlink(&mut self, target: &[u8]) -> Cid {
        self.node([], &[number(1, 4), bytes(2, target)].concat())
    }

    pub fn directory(&mut self, entries: impl IntoIterator<Item = (String, Cid)>) -> Cid {
        self.node(entries, &number(1, 1))
    }

    /// Builds a file node from parts and their claimed sizes.
    pub fn file(&mut self, parts: &[(Cid, u64)]) -> Cid {
        let sizes = parts.iter().flat_map(|(_, size)| number(4, *size));
        let unixfs: Vec<u8> = number(1, 2).into_iter().chain(sizes).collect();
        self.node(parts.iter().map(|(part, _)| (String::new(), *part)), &unixfs)
    }

    /// Builds a HAMT shard with up to 256 links in the first buckets. An empty name denotes a child
    /// shard.
    pub fn shard(&mut self, links: &[(String, Cid)]) -> Cid {
        let mut bitmap = [0; 32];
        (0..links.len()).for_each(|bucket| bitmap[31 - bucket / 8] |= 1 << (bucket % 8));
        let unixfs = [number(1, 5), bytes(2, &bitmap), number(5, 0x22), number(6, 256)].concat();
        let links = links.iter().enumerate();
        self.node(links.map(|(bucket, (name, id))| (format!("{bucket:02X}{name}"), *id)), &unixfs)
    }

    /// Returns a `CARv1` archive of all blocks.
    pub fn car(&self, roots: &[Cid]) -> Vec<u8> {
        let mut out = encode_header(roots).unwrap();
        self.0.iter().for_each(|(id, data)| put_section(&mut out, id, data).unwrap());
        out
    }
}
