//! The links and paths of a block in any supported codec, whether or not it is `UnixFS`.
//!
//! Archives and the gateway also handle DAGs that are not files. [`children`] lists the links of a
//! dag-pb, dag-cbor or dag-json block, and [`follow`] resolves a path inside one of the latter two.
//! A block of any other codec counts as a leaf.

use bytes::Bytes;
use ipld_core::ipld::Ipld;
use serde_json::Value;

use super::dag_pb::{
    self, LongInline, TYPE_DIRECTORY, TYPE_FILE, TYPE_HAMT, TYPE_RAW, TYPE_SYMLINK,
};
use super::error::ContentError;
use super::node::inline_block;
use crate::types::error::{Result, damaged};
use crate::types::{Cid, WideCid, cid};

pub const CBOR: u64 = 0x51;
pub const DAG_JSON: u64 = 0x0129;
pub const JSON: u64 = 0x0200;
/// Encoded as dag-cbor.
const DAG_JOSE: u64 = 0x85;
const CBOR_LINK_TAG: u64 = 42;

/// The major types of CBOR items that have content or nested items.
const CBOR_BYTES: u8 = 2;
const CBOR_TEXT: u8 = 3;
const CBOR_ARRAY: u8 = 4;
const CBOR_MAP: u8 = 5;
const CBOR_TAG: u8 = 6;

/// The first byte of a `UnixFS` type field: field number 1, as a varint. The value takes one more.
const TYPE_FIELD_KEY: u8 = 0x08;
const TYPE_FIELD_BYTES: usize = 2;

/// The target of a link.
#[derive(Debug, Clone)]
pub struct Child {
    pub cid: Cid,
    /// The block, if the link contains it.
    pub inline: Option<Bytes>,
    /// The content size, if the parent is a `UnixFS` file.
    pub size: Option<u64>,
}

impl From<WideCid> for Child {
    fn from(id: WideCid) -> Self {
        Self { cid: id.narrow(), inline: id.inline_block().map(Bytes::copy_from_slice), size: None }
    }
}

impl From<Cid> for Child {
    fn from(cid: Cid) -> Self {
        Self { cid, inline: inline_block(&cid), size: None }
    }
}

/// Returns whether [`children`] finds the links of a codec. Other blocks count as leaves.
pub fn is_known_codec(codec: u64) -> bool {
    matches!(codec, cid::RAW | cid::DAG_PB | cid::DAG_CBOR | DAG_JOSE | DAG_JSON | CBOR | JSON)
}

/// Returns whether a block is meant as `UnixFS`. It may still break the rules of its type.
pub fn is_unixfs(id: &Cid, data: &Bytes) -> bool {
    match id.codec() {
        cid::RAW => true,
        cid::DAG_PB => matches!(
            unixfs_type(data),
            Some(TYPE_RAW | TYPE_DIRECTORY | TYPE_FILE | TYPE_SYMLINK | TYPE_HAMT)
        ),
        _ => false,
    }
}

/// Returns the `UnixFS` type of a dag-pb block. It is the first field, and is readable even if a
/// later one is invalid.
fn unixfs_type(block: &Bytes) -> Option<u64> {
    let message = dag_pb::decode(block).ok()?.data?;
    Some(dag_pb::decode_unixfs(&type_field(message)).ok()?.kind)
}

/// Cuts a `UnixFS` message down to its type field, if it starts with one.
fn type_field(message: Bytes) -> Bytes {
    if message.len() > TYPE_FIELD_BYTES && message[0] == TYPE_FIELD_KEY {
        message.slice(..TYPE_FIELD_BYTES)
    } else {
        message
    }
}

/// Returns the targets of a block's links, in stored order.
pub fn children(id: &Cid, data: &Bytes) -> Result<Vec<Child>, ContentError> {
    let (codec, result) = match id.codec() {
        cid::DAG_PB => ("dag-pb", pb_children(data)),
        cid::DAG_CBOR | DAG_JOSE => ("dag-cbor", cbor_children(data)),
        DAG_JSON => ("dag-json", json_children(data)),
        _ => return Ok(Vec::new()),
    };
    result.map_err(|reason| ContentError::Malformed { cid: *id, codec, reason: reason.into() })
}

fn pb_children(data: &Bytes) -> Result<Vec<Child>> {
    let node = dag_pb::decode(data)?;
    let mut children: Vec<Child> = node.links.iter().map(|link| link.cid.into()).collect();
    for LongInline { position, block } in node.long_inline {
        children[position].inline = Some(block);
    }

    let unixfs = node.data.and_then(|data| dag_pb::decode_unixfs(&data).ok());
    if let Some(file) = unixfs.filter(|message| [TYPE_RAW, TYPE_FILE].contains(&message.kind)) {
        for (child, size) in children.iter_mut().zip(file.block_sizes) {
            child.size = Some(size);
        }
    }
    Ok(children)
}

/// The head of a CBOR item (RFC 8949, section 3).
struct CborHead {
    major: u8,
    /// A length, a count or a tag number, depending on the major type.
    argument: u64,
}

/// Reads the head of the next item. The top three bits of its first byte are the major type. The
/// low five are the argument itself if below 24, and 24 to 27 announce one of 1, 2, 4 or 8 bytes.
/// Larger values are reserved or mean an indefinite length, which dag-cbor forbids.
fn read_cbor_head(rest: &mut &[u8]) -> Option<CborHead> {
    let first = *rest.split_off_first()?;
    let argument = match first & 0x1f {
        short @ ..24 => u64::from(short),
        long @ 24..28 => {
            let bytes = rest.split_off(..1usize << (long - 24))?;
            bytes.iter().fold(0, |value, byte| value << 8 | u64::from(*byte))
        }
        _ => return None,
    };
    Some(CborHead { major: first >> 5, argument })
}

/// Returns the links of a dag-cbor block. A link is tag 42 followed by a byte string, which holds a
/// zero byte and the CID. The items are scanned without being built, so nesting costs no memory,
/// and inline CIDs that are too long for a [`Cid`] can be read.
fn cbor_children(mut rest: &[u8]) -> Result<Vec<Child>> {
    let mut children = Vec::new();
    let mut remaining_items = 1u64;
    let mut is_link_tag = false;
    while remaining_items > 0 {
        let CborHead { major, argument } =
            read_cbor_head(&mut rest).ok_or_else(|| damaged("an invalid or truncated item"))?;
        let follows_link_tag = is_link_tag;
        is_link_tag = major == CBOR_TAG && argument == CBOR_LINK_TAG;

        let nested_items = match major {
            CBOR_BYTES | CBOR_TEXT => {
                let bytes = rest
                    .split_off(..argument as usize)
                    .ok_or_else(|| damaged("a truncated string"))?;
                if follows_link_tag {
                    let mut id = bytes
                        .strip_prefix(&[0])
                        .ok_or_else(|| damaged("a link without its prefix"))?;
                    children.push(WideCid::read(&mut id)?.into());
                }
                0
            }
            CBOR_ARRAY => argument,
            CBOR_MAP => argument.saturating_mul(2),
            CBOR_TAG => 1,
            _ => 0,
        };
        remaining_items = (remaining_items - 1).saturating_add(nested_items);
    }

    if rest.is_empty() { Ok(children) } else { Err(damaged("trailing bytes")) }
}

/// Returns the target if `value` is a dag-json link: `{"/": "CID"}`.
fn json_link(value: &Value) -> Option<WideCid> {
    let object = value.as_object()?;
    if object.len() != 1 {
        return None;
    }
    WideCid::parse(object.get("/")?.as_str()?)
}

fn json_children(data: &[u8]) -> Result<Vec<Child>> {
    let document: Value = serde_json::from_slice(data).map_err(damaged)?;
    let mut children = Vec::new();
    let mut stack = vec![&document];
    while let Some(value) = stack.pop() {
        match (json_link(value), value) {
            (Some(link), _) => children.push(link.into()),
            (None, Value::Array(items)) => stack.extend(items.iter().rev()),
            (None, Value::Object(map)) => stack.extend(map.values().rev()),
            _ => {}
        }
    }

    Ok(children)
}

/// The end of a path inside a dag-cbor or dag-json block.
#[derive(Debug, PartialEq, Eq)]
pub enum PathEnd {
    /// The path reaches a link after `consumed` of its names.
    Link { target: Cid, consumed: usize },
    /// The path ends at a value that is not a link.
    Value,
    /// The block has no such path.
    Missing,
}

/// Follows `names` through the maps and lists of a block, up to the first link.
pub fn follow(id: &Cid, data: &[u8], names: &[&str]) -> PathEnd {
    /// `member` looks up a name in a map or list, and `link` returns the target of a value that is
    /// a link. The result is `None` if the block did not decode or has no such path.
    fn walk<T>(
        document: Option<T>,
        names: &[&str],
        member: impl for<'v> Fn(&'v T, &str) -> Option<&'v T>,
        link: impl Fn(&T) -> Option<Cid>,
    ) -> Option<PathEnd> {
        let mut value = document.as_ref()?;
        for (position, name) in names.iter().enumerate() {
            value = member(value, name)?;
            if let Some(target) = link(value) {
                return Some(PathEnd::Link { target, consumed: position + 1 });
            }
        }
        Some(PathEnd::Value)
    }

    let end = match id.codec() {
        DAG_JSON => walk(
            serde_json::from_slice::<Value>(data).ok(),
            names,
            |value, name| value.get(name).or_else(|| value.get(name.parse::<usize>().ok()?)),
            |value| json_link(value).map(|link| link.narrow()),
        ),
        cid::DAG_CBOR | DAG_JOSE => walk(
            serde_ipld_dagcbor::from_slice::<Ipld>(data).ok(),
            names,
            |value, name| value.get(name).ok().flatten(),
            |value| if let Ipld::Link(target) = value { Some(*target) } else { None },
        ),
        _ => None,
    };
    end.unwrap_or(PathEnd::Missing)
}

#[cfg(test)]
mod tests {
    use ipld_core::ipld;

    use super::*;

    #[test]
    fn links_and_paths_agree_in_both_codecs() {
        let a = cid::of_raw(b"a");
        let b = cid::of_raw(b"b");
        let cbor = ipld!({"k": [1.5, a, "text"], "m": {"n": b}});
        let cbor = serde_ipld_dagcbor::to_vec(&cbor).unwrap();
        let json = format!(r#"{{"k":[1.5,{{"/":"{a}"}},"text"],"m":{{"n":{{"/":"{b}"}}}}}}"#);
        for (codec, data) in [(cid::DAG_CBOR, cbor), (DAG_JSON, json.into_bytes())] {
            let id = cid::v1(codec, &cid::sha256(&data));
            let data = Bytes::from(data);
            let found: Vec<Cid> =
                children(&id, &data).unwrap().iter().map(|child| child.cid).collect();
            assert_eq!(found, [a, b]);
            assert_eq!(
                follow(&id, &data, &["k", "1", "below"]),
                PathEnd::Link { target: a, consumed: 2 }
            );
            assert_eq!(follow(&id, &data, &["m"]), PathEnd::Value);
            assert_eq!(follow(&id, &data, &["m", "x"]), PathEnd::Missing);
            assert!((0..data.len()).all(|len| children(&id, &data.slice(..len)).is_err()));
        }
    }
}
