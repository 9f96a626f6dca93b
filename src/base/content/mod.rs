//! Conversion between bytes and DAGs: chunking, `UnixFS` over dag-pb, HAMT-sharded directories,
//! traversal and verification.
//!
//! This layer uses no files, network or clock. Blocks are written to a [`Sink`] and read through a
//! [`Load`] callback. Its CIDs equal those of `ipfs add` under the same profile (IPIP-499), which
//! `tests/` checks against published vectors.

pub mod block_file;
pub mod car;
mod dag;
mod dag_pb;
mod directory;
mod error;
mod hamt;
mod holes;
pub mod ipld;
mod link;
mod measure;
mod names;
mod node;
pub mod piece;
mod profile;
mod rebuild;
pub mod tar;
mod walk;
mod zeros;

pub use self::dag::encode_leaves;
pub use self::dag::{FileBuilder, import_file, leaf};
pub use self::directory::read_present_shards;
pub use self::directory::{build_directory, read_directory, symlink};
pub use self::error::ContentError;
pub use self::hamt::bucket_of;
pub use self::holes::{holes, seek};
pub use self::link::{DirectoryEntry, Link, Load, Sink};
pub use self::measure::{FileVisitor, Subtree, visit_file};
pub use self::measure::{Measured, measure_file};
pub use self::names::{escape_name, unescape_name};
pub use self::node::is_self_contained;
pub use self::node::{Node, UnixFsMetadata, inline_block, parse_node};
pub use self::profile::{DirectoryEstimate, Profile, UnknownProfile};
pub use self::rebuild::{Changed, Rebuilt, rebuild};
pub use self::walk::{LeafSpan, Run, leaves, runs, walk_post_order};
pub use self::zeros::Zeros;
pub use self::zeros::zeros_for;

#[cfg(test)]
mod dag_tests;
#[cfg(test)]
mod node_tests;
