//! The `CARv1` and `CARv2` formats (<https://ipld.io/specs/transport/car>).
//!
//! A CAR is an archive of blocks: a header that names the roots, followed by one *section* per
//! block with its length, CID and data. A `CARv2` wraps that in a second header and adds an index.
//!
//! The specification of the v2 index differs from what go-car writes. `index` follows go-car,
//! because existing files come from it.

mod error;
mod index;
mod reader;
pub mod search;
pub mod stream;
mod writer;

pub use self::error::CarError;
pub use self::index::IndexBuilder;
pub use self::index::{IndexRow, read_index};
pub use self::reader::{CarHeader, CarReader, ReadSection, Section};
pub use self::writer::encode_wide_header;
pub use self::writer::{
    encode_header, put_section, put_section_head, put_v2_header, section_len, varint_len,
};

use serde::de::{Error, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::types::WideCid;

/// The first 11 bytes of a `CARv2`: a header that declares version 2.
const PRAGMA: &[u8] = &[0x0a, 0xa1, 0x67, b'v', b'e', b'r', b's', b'i', b'o', b'n', 0x02];
/// Length of the `CARv2` header that follows the pragma.
const V2_HEADER: u64 = 40;
/// The smallest valid data offset in a `CARv2`, which is the one the writer uses.
pub const V2_DATA_OFFSET: u64 = PRAGMA.len() as u64 + V2_HEADER;

/// Maximum roots in a header. A root can take as little as 8 bytes encoded, but 160 in memory.
const MAX_ROOTS: usize = 1 << 18;

/// The dag-cbor map of a `CARv1` header, in its canonical order.
#[derive(Serialize, Deserialize)]
struct HeaderMap {
    #[serde(default, deserialize_with = "limited_roots")]
    roots: Option<Vec<WideCid>>,
    version: u64,
}

/// Deserializes the roots of a header, and fails if there are more than [`MAX_ROOTS`].
fn limited_roots<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Vec<WideCid>>, D::Error> {
    deserializer.deserialize_option(RootsVisitor)
}

/// The serde visitor of [`limited_roots`].
struct RootsVisitor;

impl<'de> Visitor<'de> for RootsVisitor {
    type Value = Option<Vec<WideCid>>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a list of CIDs")
    }

    fn visit_none<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_seq(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
        let mut roots = Vec::new();
        while let Some(root) = list.next_element()? {
            if roots.len() == MAX_ROOTS {
                return Err(A::Error::custom(format!("more than {MAX_ROOTS} roots (root limit)")));
            }
            roots.push(root);
        }
        Ok(Some(roots))
    }
}
