//! Byte-exact protobuf encoding and decoding of dag-pb and `UnixFS`.
//!
//! A dag-pb node is a list of links to other blocks, and opaque data. `UnixFS` is the message in
//! that data which describes the node as a file, directory or symbolic link. A block's CID is the
//! hash of its bytes, so the encoding must match that of other tools exactly.
//!
//! Follows ipfs/specs `src/unixfs.md` ("dag-pb Node" and "Data Field") and the IPLD dag-pb
//! specification. The output matches Kubo's: links precede the data, and every link has a hash, a
//! name (even if empty) and a size.

use bytes::{Buf, Bytes};

use crate::types::error::{Result, damaged};
use crate::types::{Cid, Timestamp, WideCid};

/// Values of the `UnixFS` `Data.Type` field.
pub(super) const TYPE_RAW: u64 = 0;
pub(super) const TYPE_DIRECTORY: u64 = 1;
pub(super) const TYPE_FILE: u64 = 2;
pub(super) const TYPE_SYMLINK: u64 = 4;
pub(super) const TYPE_HAMT: u64 = 5;

/// The protobuf wire types that dag-pb and `UnixFS` use.
const WIRE_VARINT: u8 = 0;
const WIRE_BYTES: u8 = 2;
const WIRE_FIXED32: u8 = 5;

/// A field's key has its wire type in these low bits, and its field number above them.
const WIRE_TYPE_BITS: u32 = 3;
const WIRE_TYPE_MASK: u64 = 0b111;

/// Field numbers of `PBNode`.
const NODE_DATA: u64 = 1;
const NODE_LINKS: u64 = 2;

/// Field numbers of `PBLink`.
const LINK_HASH: u64 = 1;
const LINK_NAME: u64 = 2;
const LINK_TSIZE: u64 = 3;

/// Field numbers of the `UnixFS` message `Data`.
const UNIXFS_TYPE: u64 = 1;
const UNIXFS_DATA: u64 = 2;
const UNIXFS_FILE_SIZE: u64 = 3;
const UNIXFS_BLOCK_SIZES: u64 = 4;
const UNIXFS_HASH_TYPE: u64 = 5;
const UNIXFS_FANOUT: u64 = 6;
const UNIXFS_MODE: u64 = 7;
const UNIXFS_MTIME: u64 = 8;

/// Field numbers of `UnixTime`.
const TIME_SECONDS: u64 = 1;
const TIME_NANOSECONDS: u64 = 2;

/// Typical encoded sizes. They only set the initial capacity of a buffer.
const LINK_BYTES_ESTIMATE: usize = 56;
const DATA_PREFIX_BYTES_ESTIMATE: usize = 8;
const BLOCK_SIZE_BYTES_ESTIMATE: usize = 5;
const OTHER_FIELDS_BYTES_ESTIMATE: usize = 24;

/// A dag-pb `PBLink` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PbLink {
    pub cid: Cid,
    pub name: Vec<u8>,
    /// The total size of the target's block and of all blocks below it.
    pub tsize: u64,
}

/// A dag-pb `PBNode` message.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct PbNode {
    pub links: Vec<PbLink>,
    pub data: Option<Bytes>,
    pub long_inline: Vec<LongInline>,
}

/// A block that a link inlines, and that is longer than a [`Cid`] can hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LongInline {
    /// The position of the link in its node.
    pub position: usize,
    pub block: Bytes,
}

/// The `UnixFS` message in a node's data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct UnixFs {
    /// One of the `TYPE_` constants.
    pub kind: u64,
    pub data: Option<Bytes>,
    pub file_size: Option<u64>,
    /// The content size of each child of a file, in the order of the links.
    pub block_sizes: Vec<u64>,
    /// The multicodec of the function with which a shard hashes names.
    pub hash_type: Option<u64>,
    /// The number of buckets in a shard.
    pub fanout: Option<u64>,
    pub mode: Option<u32>,
    pub mtime: Option<Timestamp>,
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
        // A clear top bit ends the varint. The tenth byte may only supply bit 63.
        if byte < 0x80 && (shift < 63 || byte == 1) {
            return Ok(value);
        }
    }

    Err(malformed(format!("a varint over {bits} bits")))
}

/// Returns the length of `value` encoded as a varint.
pub(super) fn varint_len(value: u64) -> u64 {
    // Each byte holds seven bits, and zero needs one byte like any other small value.
    let significant_bits = u64::BITS - (value | 1).leading_zeros();
    u64::from(significant_bits.div_ceil(7))
}

/// Appends the key of a field. Every field number is below 16, so the key is one byte.
fn put_key(out: &mut Vec<u8>, field: u64, wire_type: u8) {
    out.push(((field as u8) << WIRE_TYPE_BITS) | wire_type);
}

fn put_varint_field(out: &mut Vec<u8>, field: u64, value: u64) {
    put_key(out, field, WIRE_VARINT);
    put_varint(out, value);
}

fn put_bytes_field(out: &mut Vec<u8>, field: u64, bytes: &[u8]) {
    put_key(out, field, WIRE_BYTES);
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Appends one `PBNode.Links` field.
pub(super) fn put_link(out: &mut Vec<u8>, link: &PbLink) {
    let cid = link.cid.to_bytes();
    let len = link_body_len(cid.len() as u64, link.name.len() as u64, link.tsize);
    put_key(out, NODE_LINKS, WIRE_BYTES);
    put_varint(out, len);
    put_bytes_field(out, LINK_HASH, &cid);
    put_bytes_field(out, LINK_NAME, &link.name);
    put_varint_field(out, LINK_TSIZE, link.tsize);
}

/// Returns the encoded length of a `PBLink`. Each of its three fields starts with a one-byte key.
fn link_body_len(cid_len: u64, name_len: u64, tsize: u64) -> u64 {
    let hash_field = 1 + varint_len(cid_len) + cid_len;
    let name_field = 1 + varint_len(name_len) + name_len;
    let tsize_field = 1 + varint_len(tsize);
    hash_field + name_field + tsize_field
}

/// Returns the encoded length of a link field, including its tag.
pub(super) fn link_field_len(cid_len: u64, name_len: u64, tsize: u64) -> u64 {
    let body = link_body_len(cid_len, name_len, tsize);
    1 + varint_len(body) + body
}

/// Encodes a node from its links and its `UnixFS` message.
pub(super) fn encode(links: &[PbLink], unixfs: &UnixFs) -> Vec<u8> {
    let data = encode_unixfs(unixfs);
    let capacity = data.len() + DATA_PREFIX_BYTES_ESTIMATE + links.len() * LINK_BYTES_ESTIMATE;
    let mut out = Vec::with_capacity(capacity);
    for link in links {
        put_link(&mut out, link);
    }
    put_bytes_field(&mut out, NODE_DATA, &data);
    out
}

fn encode_unixfs(message: &UnixFs) -> Vec<u8> {
    let data_len = message.data.as_ref().map_or(0, Bytes::len);
    let block_sizes_len = message.block_sizes.len() * BLOCK_SIZE_BYTES_ESTIMATE;
    let mut out = Vec::with_capacity(data_len + block_sizes_len + OTHER_FIELDS_BYTES_ESTIMATE);

    put_varint_field(&mut out, UNIXFS_TYPE, message.kind);
    if let Some(data) = &message.data {
        put_bytes_field(&mut out, UNIXFS_DATA, data);
    }
    if let Some(size) = message.file_size {
        put_varint_field(&mut out, UNIXFS_FILE_SIZE, size);
    }
    for size in &message.block_sizes {
        put_varint_field(&mut out, UNIXFS_BLOCK_SIZES, *size);
    }
    if let Some(hash) = message.hash_type {
        put_varint_field(&mut out, UNIXFS_HASH_TYPE, hash);
    }
    if let Some(fanout) = message.fanout {
        put_varint_field(&mut out, UNIXFS_FANOUT, fanout);
    }
    if let Some(mode) = message.mode {
        put_varint_field(&mut out, UNIXFS_MODE, u64::from(mode));
    }
    if let Some(mtime) = message.mtime {
        put_bytes_field(&mut out, UNIXFS_MTIME, &encode_time(mtime));
    }
    out
}

fn encode_time(time: Timestamp) -> Vec<u8> {
    let mut out = Vec::new();
    put_varint_field(&mut out, TIME_SECONDS, time.seconds.cast_unsigned());
    if time.nanoseconds != 0 {
        put_key(&mut out, TIME_NANOSECONDS, WIRE_FIXED32);
        out.extend_from_slice(&time.nanoseconds.to_le_bytes());
    }
    out
}

/// A sequential reader of protobuf fields.
struct FieldReader {
    rest: Bytes,
}

/// The value of a protobuf field, by its wire type.
enum Value {
    Varint(u64),
    Bytes(Bytes),
    Fixed32(u32),
}

impl FieldReader {
    fn next_varint(&mut self) -> Result<u64> {
        let mut rest = self.rest.iter().copied();
        let value =
            read_varint(64, || rest.next().ok_or_else(|| damaged("truncated varint")), damaged)?;
        self.rest.advance(varint_len(value) as usize);
        Ok(value)
    }

    /// Returns the number and value of the next field, or `None` at the end of the message.
    fn next_field(&mut self) -> Result<Option<(u64, Value)>> {
        if self.rest.is_empty() {
            return Ok(None);
        }

        let key = self.next_varint()?;
        let value = match (key & WIRE_TYPE_MASK) as u8 {
            WIRE_VARINT => Value::Varint(self.next_varint()?),
            WIRE_BYTES => {
                let len = usize::try_from(self.next_varint()?).map_err(damaged)?;
                if len > self.rest.len() {
                    return Err(damaged(format!(
                        "a field of {len} bytes exceeds the remaining {}",
                        self.rest.len()
                    )));
                }
                Value::Bytes(self.rest.split_to(len))
            }
            WIRE_FIXED32 => {
                let Some(bytes) = self.rest.first_chunk::<4>().copied() else {
                    return Err(damaged("truncated fixed32"));
                };
                self.rest.advance(4);
                Value::Fixed32(u32::from_le_bytes(bytes))
            }
            wire => return Err(damaged(format!("wire type {wire}"))),
        };
        Ok(Some((key >> WIRE_TYPE_BITS, value)))
    }
}

/// Decodes a dag-pb node as strictly as the specification requires: no unknown or duplicate fields,
/// and all links contiguous (before or after the data).
pub(super) fn decode(bytes: &Bytes) -> Result<PbNode> {
    let mut fields = FieldReader { rest: bytes.clone() };
    let mut node = PbNode::default();
    let mut links_ended = false;
    while let Some((field, value)) = fields.next_field()? {
        match (field, value) {
            (NODE_DATA, Value::Bytes(data)) if node.data.is_none() => {
                node.data = Some(data);
                links_ended = !node.links.is_empty();
            }
            (NODE_DATA, Value::Bytes(_)) => return Err(damaged("two data fields")),
            (NODE_LINKS, Value::Bytes(_)) if links_ended => {
                return Err(damaged("links around the data"));
            }
            (NODE_LINKS, Value::Bytes(link)) => decode_link(link, &mut node)?,
            (field, _) => return Err(damaged(format!("unknown field {field} in PBNode"))),
        }
    }

    Ok(node)
}

/// Decodes a link and appends it to `node`. Its fields must be in the order hash, name, size, each
/// at most once.
fn decode_link(bytes: Bytes, node: &mut PbNode) -> Result<()> {
    let mut fields = FieldReader { rest: bytes };
    let mut cid = None;
    let mut name = Vec::new();
    let mut tsize = 0;
    let mut previous_field = 0;
    let mut inline = None;
    while let Some((field, value)) = fields.next_field()? {
        if field <= previous_field {
            return Err(damaged(format!("field {field} after field {previous_field} in PBLink")));
        }

        previous_field = field;
        match (field, value) {
            (LINK_HASH, Value::Bytes(bytes)) => {
                let mut rest = &bytes[..];
                let id = if let Ok(id) = Cid::read_bytes(&mut rest) {
                    id
                } else {
                    // The link may inline a block that is too long for a `Cid`.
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
            (LINK_NAME, Value::Bytes(bytes)) => name = bytes.to_vec(),
            (LINK_TSIZE, Value::Varint(value)) => tsize = value,
            (field, _) => return Err(damaged(format!("unknown field {field} in PBLink"))),
        }
    }

    let cid = cid.ok_or_else(|| damaged("a link without a CID"))?;
    if let Some(block) = inline {
        node.long_inline.push(LongInline { position: node.links.len(), block });
    }
    node.links.push(PbLink { cid, name, tsize });
    Ok(())
}

/// Stores the value of a field that is not repeated, and fails if it already has one.
fn set_once<T>(slot: &mut Option<T>, value: T, field_name: &str) -> Result<()> {
    match slot.replace(value) {
        None => Ok(()),
        Some(_) => Err(damaged(format!("{field_name} occurs twice in UnixFS data"))),
    }
}

/// Decodes the `UnixFS` message of a node.
pub(super) fn decode_unixfs(bytes: &Bytes) -> Result<UnixFs> {
    let mut fields = FieldReader { rest: bytes.clone() };
    let mut message = UnixFs::default();
    let mut kind = None;
    while let Some((field, value)) = fields.next_field()? {
        match (field, value) {
            (UNIXFS_TYPE, Value::Varint(value)) => set_once(&mut kind, value, "the type")?,
            (UNIXFS_DATA, Value::Bytes(data)) => set_once(&mut message.data, data, "the data")?,
            (UNIXFS_FILE_SIZE, Value::Varint(size)) => {
                set_once(&mut message.file_size, size, "the file size")?;
            }
            (UNIXFS_BLOCK_SIZES, Value::Varint(size)) => message.block_sizes.push(size),
            // A proto2 reader must accept the packed encoding of a repeated field too.
            (UNIXFS_BLOCK_SIZES, Value::Bytes(packed)) => {
                let mut sizes = FieldReader { rest: packed };
                while !sizes.rest.is_empty() {
                    message.block_sizes.push(sizes.next_varint()?);
                }
            }
            (UNIXFS_HASH_TYPE, Value::Varint(hash)) => {
                set_once(&mut message.hash_type, hash, "the hash type")?;
            }
            (UNIXFS_FANOUT, Value::Varint(fanout)) => {
                set_once(&mut message.fanout, fanout, "the fanout")?;
            }
            (UNIXFS_MODE, Value::Varint(mode)) => {
                let mode = u32::try_from(mode).map_err(|_| damaged("a mode over 32 bits"))?;
                set_once(&mut message.mode, mode, "the mode")?;
            }
            (UNIXFS_MTIME, Value::Bytes(time)) => {
                set_once(&mut message.mtime, decode_time(time)?, "the mtime")?;
            }
            (field, _) => return Err(damaged(format!("unknown field {field} in UnixFS data"))),
        }
    }

    message.kind = kind.ok_or_else(|| damaged("UnixFS data without a type"))?;
    Ok(message)
}

fn decode_time(bytes: Bytes) -> Result<Timestamp> {
    let mut fields = FieldReader { rest: bytes };
    let mut seconds = None;
    let mut nanoseconds = 0;
    while let Some((field, value)) = fields.next_field()? {
        match (field, value) {
            (TIME_SECONDS, Value::Varint(value)) => seconds = Some(value.cast_signed()),
            (TIME_NANOSECONDS, Value::Fixed32(value)) if (1..1_000_000_000).contains(&value) => {
                nanoseconds = value;
            }
            (TIME_NANOSECONDS, Value::Fixed32(value)) => {
                return Err(damaged(format!("{value} nanoseconds")));
            }
            (field, _) => return Err(damaged(format!("unknown field {field} in UnixTime"))),
        }
    }

    let seconds = seconds.ok_or_else(|| damaged("UnixTime without seconds"))?;
    Ok(Timestamp { seconds, nanoseconds })
}
