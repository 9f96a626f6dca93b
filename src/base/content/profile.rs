//! Import profiles: the parameters that determine a file's CID.

use std::fmt;
use std::str::FromStr;

/// The method of estimating a directory's size to decide on sharding (IPIP-499).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DirectoryEstimate {
    /// The exact length of the flat directory's block.
    Block,
    /// The sum of name and CID lengths.
    Links,
}

/// The parameters that determine a CID (IPIP-499, "`UnixFS` CID profiles").
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Profile {
    /// The name shown to users and stored in Parquet.
    pub name: &'static str,
    /// The CID version: 0 or 1.
    pub cid_version: u8,
    /// Leaves are raw blocks, not dag-pb nodes.
    pub raw_leaves: bool,
    /// Bytes of content per leaf.
    pub chunk_size: u32,
    /// Maximum links per interior node of a file.
    pub max_links: usize,
    /// Number of buckets per HAMT shard.
    pub hamt_fanout: usize,
    /// A directory whose estimate is above this many bytes is sharded.
    pub hamt_threshold: u64,
    /// The method by which a directory's size is estimated.
    pub estimate: DirectoryEstimate,
}

/// The error for an unknown profile name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a profile: use unixfs-v1-2025 or unixfs-v0-2015")]
pub struct UnknownProfile(pub String);

impl Profile {
    /// The default: `CIDv1`, raw leaves, 1 MiB chunks, 1024 links.
    pub const UNIXFS_V1_2025: Self = Self {
        name: "unixfs-v1-2025",
        cid_version: 1,
        raw_leaves: true,
        chunk_size: 1 << 20,
        max_links: 1024,
        hamt_fanout: 256,
        hamt_threshold: 256 * 1024,
        estimate: DirectoryEstimate::Block,
    };
    /// The defaults of `ipfs add` up to Kubo 0.44.
    pub const UNIXFS_V0_2015: Self = Self {
        name: "unixfs-v0-2015",
        cid_version: 0,
        raw_leaves: false,
        chunk_size: 256 * 1024,
        max_links: 174,
        hamt_fanout: 256,
        hamt_threshold: 256 * 1024,
        estimate: DirectoryEstimate::Links,
    };
}

impl FromStr for Profile {
    type Err = UnknownProfile;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "unixfs-v1-2025" => Ok(Self::UNIXFS_V1_2025),
            "unixfs-v0-2015" => Ok(Self::UNIXFS_V0_2015),
            _ => Err(UnknownProfile(text.to_owned())),
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}
