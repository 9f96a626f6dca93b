//! Errors from building and reading DAGs.

use crate::types::Cid;

/// An error in building or reading a DAG.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// A block is not valid for its codec.
    #[error("block {cid} is not valid {codec}: {reason}")]
    Malformed {
        /// The invalid block.
        cid: Cid,
        /// `dag-pb`, `unixfs` or `hamt`.
        codec: &'static str,
        /// A description of the problem.
        reason: String,
    },
    /// The codec is neither raw nor dag-pb.
    #[error("block {cid} has codec 0x{codec:x}; only raw (0x55) and dag-pb (0x70) hold files")]
    UnsupportedCodec {
        /// The rejected block.
        cid: Cid,
        /// The multicodec code in its CID.
        codec: u64,
    },
    /// The loader has no such block.
    #[error("block {0} is missing")]
    Missing(Cid),
    /// A block does not match its CID.
    #[error("block {0} does not match its hash")]
    Mismatch(Cid),
    /// A directory has two entries with the same name.
    #[error("a directory has two entries named `{0}`")]
    DuplicateName(String),
    /// The DAG exceeds a depth or traversal limit.
    #[error("the DAG below {0} is too deep")]
    TooDeep(Cid),
    /// A sink, loader or reader failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
