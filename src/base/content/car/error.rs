//! Errors from decoding a CAR.

use crate::types::Cid;

/// An error in decoding a CAR. Offsets are in bytes from the start of the archive.
#[derive(Debug, thiserror::Error)]
pub enum CarError {
    /// The input is not a CAR, or has an unknown version.
    #[error("not a CAR archive: {0}")]
    NotACar(String),
    /// The archive ends unexpectedly.
    #[error("the archive is truncated at offset {offset}, inside {inside}")]
    Truncated {
        /// Offset at which the input ends.
        offset: u64,
        /// The structure that was being read.
        inside: &'static str,
    },
    /// A length, varint or CID is not valid.
    #[error("damaged at offset {offset}: {reason}")]
    Malformed {
        /// Offset of the invalid structure.
        offset: u64,
        /// A description of the problem.
        reason: String,
    },
    /// A block does not match its CID.
    #[error("block {cid} at offset {offset} does not match its hash")]
    Mismatch {
        /// The CID that the archive declares.
        cid: Cid,
        /// Offset of the block's section.
        offset: u64,
    },
    /// Reading failed.
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
