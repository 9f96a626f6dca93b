//! CIDs as other tools write them, which may inline more bytes than a [`Cid`] holds.
//!
//! A CID (content identifier) normally has the hash of a block. An *identity* CID has the block
//! itself in place of the hash, which is called *inlining* it.

use std::fmt;

use ::cid::CidGeneric;
use serde::{Deserialize, Serialize};

use super::cid::{self, Cid};
use super::error::{Result, usage};

/// Kubo's limit on the block inside an identity CID.
const MAX_INLINE_BYTES: usize = 128;
/// The longest digest or inline block that a [`Cid`] holds.
const MAX_NARROW_BYTES: usize = 64;

/// A CID that may inline a block of up to 128 bytes.
///
/// [`Cid`] holds 64. A longer inline block is stored like any other, under its sha2-256 CID, which
/// [`WideCid::narrow`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WideCid(CidGeneric<MAX_INLINE_BYTES>);

impl WideCid {
    /// Decodes the binary CID at the start of `bytes`, and advances past it.
    pub fn read(bytes: &mut &[u8]) -> Result<Self> {
        CidGeneric::read_bytes(bytes).map_err(usage).and_then(Self::checked)
    }

    /// Parses a `CIDv0`, or a `CIDv1` in any multibase.
    pub fn parse(text: &str) -> Option<Self> {
        Self::checked(CidGeneric::try_from(text).ok()?).ok()
    }

    /// Rejects a digest that is too long for a [`Cid`]. Only an inline block may be longer.
    fn checked(id: CidGeneric<MAX_INLINE_BYTES>) -> Result<Self> {
        let hash = id.hash();
        if usize::from(hash.size()) > MAX_NARROW_BYTES && hash.code() != cid::IDENTITY {
            return Err(usage(format!("a digest of {} bytes", hash.size())));
        }
        Ok(Self(id))
    }

    /// Returns the identity CID of `data`, if it is short enough.
    pub fn inline(codec: u64, data: &[u8]) -> Option<Self> {
        let hash = multihash::Multihash::wrap(cid::IDENTITY, data).ok()?;
        Some(Self(CidGeneric::new_v1(codec, hash)))
    }

    /// Returns the block inside an identity CID.
    pub fn inline_block(&self) -> Option<&[u8]> {
        (self.0.hash().code() == cid::IDENTITY).then(|| self.0.hash().digest())
    }

    /// Returns the inline block if [`Cid`] cannot hold it.
    pub fn long_inline_block(&self) -> Option<&[u8]> {
        self.inline_block().filter(|block| block.len() > MAX_NARROW_BYTES)
    }

    /// Returns the CID under which Cairn refers to the block.
    pub fn narrow(&self) -> Cid {
        let version = self.0.version();
        let codec = self.0.codec();
        let hash = self.0.hash();

        // The conversion fails only for a long inline block, which is then hashed.
        let unchanged = hash.resize().ok().and_then(|hash| Cid::new(version, codec, hash).ok());
        unchanged.unwrap_or_else(|| cid::v1(codec, &cid::sha256(hash.digest())))
    }
}

impl From<Cid> for WideCid {
    fn from(id: Cid) -> Self {
        // Every `Cid` fits, so the default is unreachable.
        let hash = id.hash().resize().unwrap_or_default();
        Self(CidGeneric::new(id.version(), id.codec(), hash).unwrap_or_default())
    }
}

impl fmt::Display for WideCid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
