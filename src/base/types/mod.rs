//! Basic types shared by all layers: CIDs, blocks, inode numbers, names, ids, times and sizes.
//!
//! Input is validated when it is converted to one of these types, so code that receives a value can
//! rely on it. This module performs no I/O.

pub mod acl;
mod backoff;
mod block;
mod checksum;
pub mod cid;
pub mod error;
pub mod hash;
mod ids;
mod inode;
pub mod input;
pub mod macros;
mod name;
mod pinned;
mod secret;
pub mod sha256;
mod suggestion;
mod text;
mod units;
mod wide_cid;

pub use self::acl::Acl;
pub use self::backoff::Backoff;
pub use self::block::Block;
pub use self::checksum::{Checksum, RangeChecksums};
pub use self::cid::Cid;
pub use self::ids::{BackendId, InvalidBackendId, SegmentId, VolumeId, WriterId};
pub use self::inode::{AccessTimes, FileKind, Ino};
pub use self::name::{HIDDEN, InvalidName, Name};
pub use self::pinned::{DirectoryId, named_path, pin_directory};
pub use self::secret::Secret;
pub use self::suggestion::{Suggestion, name_volume, shell_word};
pub use self::text::{counted, readable_url};
pub use self::text::{grouped, hex, path_in_url, printable, printable_path};
pub use self::units::{ByteSize, InvalidByteSize, Timestamp};
pub use self::wide_cid::WideCid;
