//! Byte-exact protobuf encoding and decoding of dag-pb and `UnixFS`.
//!
//! Follows ipfs/specs `src/unixfs.md` ("dag-pb Node" and "Data Field") and the IPLD dag-pb
//! specification. The output matches Kubo's: links precede the data, and every link has a hash, a
//! name (even if empty) and a size.

use bytes::{Buf, Bytes};

use crate::types::error::{Result, damaged};
use crate::types::{Cid, WideCid};

/// Values of the `UnixFS` `Data.Type` field.
pub(super) const TYPE_RAW: u64 = 0;
pub(super) const TYPE_DIRECTORY: u64 = 1;
pub(super) const TYPE_FILE: u64 = 2;
pub(super) const TYPE_SYMLINK: u64 = 4;
pub(super) const TYPE_HAMT: u64 = 5;

/// A dag-pb `PBLink` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PbLink {
    pub cid: Cid,
    pub name: Vec<u8>,
    pub tsize: u64,
}

/// A dag-pb `PBNode` message.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct PbNode {
    pub links: Vec<PbLink>,
    pub data: Option<Bytes>,
    /// The position and block of each link that inlines more than a [`Cid`] holds.
    pub long_inline: Vec<(usize, Bytes)>,
}

/// The `UnixFS` message in a node's data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct UnixFs {
    pub kind: u64,
    pub data: Option<Bytes>,
    pub file_size: Option<u64>,
    pub block_sizes: Vec<u64>,
    pub hash_type: Option<u64>,
    pub fanout: Option<u64>,
    pub mode: Option<u32>,
    pub mtime: Option<(i64, u32)>,
}

pub(super) fn put_varint(out: &mut Vec<u8>, value: u64) {
    out.extend_from_slice(unsigned_varint::encode::u64(value, &mut [0; 10]));
}

/// Reads a minimally encoded varint of at most `bits` bits: 64 in Protocol Buffers, and 63 in CAR
/// files. The `unsigned_varint` crate would drop the excess bits of the tenth byte.
pub(super) fn read_varint<E>(
    bits: u32,
    mut next_byte: impl FnMut() -> Result<u8, E>,
    malformed: impl Fn(String) -> E,
) -> Result<u64, E> {
    let mut value = 0;
    for shift in (0..bits).step_by(7) {
        let byte = next_byte()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte == 0 && shift > 0 {
            return Err(malformed("an over-long varint".into()));
        }
        if byte < 0x80 && (shift < 63 || byte == 1) {
            return Ok(value);
        }
    }

    Err(malformed(format!("a varint over {bits} bits")))
}

/// Returns the length of `value` encoded as a varint.
pub(super) fn varint_len(value: u64) -> u64 {
    u64::from((70 - (value | 1).leading_zeros()) / 7)
}

fn put_bytes(out: &mut Vec<u8>, tag: u8, bytes: &[u8]) {
    out.push(tag);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends one `PBNode.Links` field.
pub(super) fn put_link(out: &mut Vec<u8>, link: &PbLink) {
    let cid = link.cid.to_bytes();
    let len = link_body_len(cid.len() as u64, link.name.len() as u64, link.tsize);
    out.push(0x12);
    put_varint(out, len);
    put_bytes(out, 0x0a, &cid);
    put_bytes(out, 0x12, &link.name);
    out.push(0x18);
    put_varint(out, link.tsize);
}

fn link_body_len(cid: u64, name: u64, tsize: u64) -> u64 {
    1 + varint_len(cid) + cid + 1 + varint_len(name) + name + 1 + varint_len(tsize)
}

/// Returns the encoded length of a link field, including its tag.
pub(super) fn link_field_len(cid: u64, name: u64, tsize: u64) -> u64 {
    let body = link_body_len(cid, name, tsize);
    1 + varint_len(body) + body
}

/// Encodes a node from its links and its `UnixFS` message.
pub(super) fn encode(links: &[PbLink], unixfs: &UnixFs) -> Vec<u8> {
    let data = encode_unixfs(unixfs);
    let mut out = Vec::with_capacity(data.len() + 8 + links.len() * 56);
    for link in links {
        put_link(&mut out, link);
    }
    put_bytes(&mut out, 0x0a, &data);
    out
}

fn encode_unixfs(message: &UnixFs) -> Vec<u8> {
    let inline = message.data.as_ref().map_or(0, Bytes::len);
    let mut out = Vec::with_capacity(inline + 24 + message.block_sizes.len() * 5);
    out.push(0x08);
    put_varint(&mut out, message.kind);
    if let Some(data) = &message.data {
        put_bytes(&mut out, 0x12, data);
    }

    if let Some(size) = message.file_size {
        out.push(0x18);
        put_varint(&mut out, size);
    }

    for size in &message.block_sizes {
        out.push(0x20);
        put_varint(&mut out, *size);
    }

    if let Some(hash) = message.hash_type {
        out.push(0x28);
        put_varint(&mut out, hash);
    }

    if let Some(fanout) = message.fanout {
        out.push(0x30);
        put_varint(&mut out, fanout);
    }

    if let Some(mode) = message.mode {
        out.push(0x38);
        put_varint(&mut out, u64::from(mode));
    }

    if let Some((seconds, nanos)) = message.mtime {
        let mut time = vec![0x08];
        put_varint(&mut time, seconds.cast_unsigned());
        if nanos != 0 {
            time.push(0x15);
            time.extend_from_slice(&nanos.to_le_bytes());
        }
        put_bytes(&mut out, 0x42, &time);
    }

    out
}

/// A sequential reader of protobuf fields.
struct Fields {
    rest: Bytes,
}

enum Value {
    Varint(u64),
    Bytes(Bytes),
    Fixed32(u32),
}

impl Fields {
    fn varint(&mut self) -> Result<u64> {
        let mut rest = self.rest.iter().copied();
        let value =
            read_varint(64, || rest.next().ok_or_else(|| damaged("truncated varint")), damaged)?;
        self.rest.advance(varint_len(value) as usize);
        Ok(value)
    }

    fn next(&mut self) -> Result<Option<(u64, Value)>> {
        if self.rest.is_empty() {
            return Ok(None);
        }

        let key = self.varint()?;
        let value = match key & 7 {
            0 => Value::Varint(self.varint()?),
            2 => {
                let len = usize::try_from(self.varint()?).map_err(damaged)?;
                if len > self.rest.len() {
                    return Err(damaged(format!(
                        "a field of {len} bytes exceeds the remaining {}",
                        self.rest.len()
                    )));
                }
                Value::Bytes(self.rest.split_to(len))
            }
            5 => {
                let Some(bytes) = self.rest.first_chunk::<4>().copied() else {
                    return Err(damaged("truncated fixed32"));
                };
                self.rest.advance(4);
                Value::Fixed32(u32::from_le_bytes(bytes))
            }
            wire => return Err(damaged(format!("wire type {wire}"))),
        };
        Ok(Some((key >> 3, value)))
    }
}

/// Decodes a dag-pb node as strictly as the specification requires: no unknown or duplicate fields,
/// and all links contiguous (before or after the data).
pub(super) fn decode(bytes: &Bytes) -> Result<PbNode> {
    let mut fields = Fields { rest: bytes.clone() };
    let mut node = PbNode::default();
    let mut links_ended = false;
    while let Some((field, value)) = fields.next()? {
        match (field, value) {
            (1, Value::Bytes(data)) if node.data.is_none() => {
                node.data = Some(data);
                links_ended = !node.links.is_empty();
            }
            (1, Value::Bytes(_)) => return Err(damaged("two data fields")),
            (2, Value::Bytes(_)) if links_ended => return Err(damaged("links around the data")),
            (2, Value::Bytes(link)) => {
                let (link, inline) = decode_link(link)?;
                if let Some(block) = inline {
                    node.long_inline.push((node.links.len(), block));
                }
                node.links.push(link);
            }
            (field, _) => return Err(damaged(format!("unknown field {field} in PBNode"))),
        }
    }

    Ok(node)
}

/// Decodes a link. Its fields must be in the order hash, name, size, each at most once.
fn decode_link(bytes: Bytes) -> Result<(PbLink, Option<Bytes>)> {
    let mut fields = Fields { rest: bytes };
    let mut cid = None;
    let mut name = Vec::new();
    let mut tsize = 0;
    let mut last = 0;
    let mut inline = None;
    while let Some((field, value)) = fields.next()? {
        if field <= last {
            return Err(damaged(format!("field {field} after field {last} in PBLink")));
        }

        last = field;
        match (field, value) {
            (1, Value::Bytes(bytes)) => {
                let mut rest = &bytes[..];
                let id = if let Ok(id) = Cid::read_bytes(&mut rest) {
                    id
                } else {
                    rest = &bytes[..];
                    let id =
                        WideCid::read(&mut rest).map_err(|e| damaged(format!("link CID: {e}")))?;
                    inline = id.long_inline_block().map(Bytes::copy_from_slice);
                    id.narrow()
                };

                if !rest.is_empty() {
                    return Err(damaged("trailing bytes after a link CID"));
                }
                cid = Some(id);
            }
            (2, Value::Bytes(bytes)) => name = bytes.to_vec(),
            (3, Value::Varint(value)) => tsize = value,
            (field, _) => return Err(damaged(format!("unknown field {field} in PBLink"))),
        }
    }

    let cid = cid.ok_or_else(|| damaged("a link without a CID"))?;
    Ok((PbLink { cid, name, tsize }, inline))
}

fn set_once<T>(slot: &mut Option<T>, value: T, field_name: &str) -> Result<()> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(damaged(format!("{field_name} occurs twice in UnixFS data"))),
    }
}

/// Decodes the `UnixFS` message of a node.
pub(super) fn decode_unixfs(bytes: &Bytes) -> Result<UnixFs> {
    let mut fields = Fields { rest: bytes.clone() };
    let mut message = UnixFs::default();
    let mut kind = None;
    while let Some((field, value)) = fields.next()? {
        match (field, value) {
            (1, Value::Varint(value)) => set_once(&mut kind, value, "the type")?,
            (2, Value::Bytes(data)) => set_once(&mut message.data, data, "the data")?,
            (3, Value::Varint(size)) => set_once(&mut message.file_size, size, "the file size")?,
            (4, Value::Varint(size)) => message.block_sizes.push(size),
            // A proto2 reader must accept the packed encoding of a repeated field too.
            (4, Value::Bytes(packed)) => {
                let mut sizes = Fields { rest: packed };
                while !sizes.rest.is_empty() {
                    message.block_sizes.push(sizes.varint()?);
                }
            }
            (5, Value::Varint(hash)) => set_once(&mut message.hash_type, hash, "the hash type")?,
            (6, Value::Varint(fanout)) => set_once(&mut message.fanout, fanout, "the fanout")?,
            (7, Value::Varint(mode)) => {
                let mode = u32::try_from(mode).map_err(|_| damaged("a mode over 32 bits"))?;
                set_once(&mut message.mode, mode, "the mode")?;
            }
            (8, Value::Bytes(time)) => {
                set_once(&mut message.mtime, decode_time(time)?, "the mtime")?;
            }
            (field, _) => return Err(damaged(format!("unknown field {field} in UnixFS data"))),
        }
    }

    message.kind = kind.ok_or_else(|| damaged("UnixFS data without a type"))?;
    Ok(message)
}

fn decode_time(bytes: Bytes) -> Result<(i64, u32)> {
    let mut fields = Fields { rest: bytes };
    let mut seconds = None;
    let mut nanos = 0;
    while let Some((field, value)) = fields.next()? {
        match (field, value) {
            (1, Value::Varint(value)) => seconds = Some(value.cast_signed()),
            (2, Value::Fixed32(value)) if (1..1_000_000_000).contains(&value) => nanos = value,
            (2, Value::Fixed32(value)) => return Err(damaged(format!("{value} nanoseconds"))),
            (field, _) => return Err(damaged(format!("unknown field {field} in UnixTime"))),
        }
    }

    Ok((seconds.ok_or_else(|| damaged("UnixTime without seconds"))?, nanos))
}
