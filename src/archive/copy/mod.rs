//! Copies a tree from any source to a plain directory or a tar archive.
//!
//! A [`Source`](source::Source) yields the [`Node`](node::Node)s of a tree and the data of its
//! files. It is a CAR archive, a plain file, or a part of a [`SavedTree`](saved::SavedTree): a volume at some
//! moment, a backup or the trash. A *sink* takes any source. [`directory`] and [`tar`] are two of
//! the three sinks; the one that writes into a volume is in the `admin` crate.
//!
//! [`compare`] walks two saved trees side by side, and [`rules`] has what keeps a restore over
//! existing files from mixing two moments.

pub mod car;
pub mod compare;
pub mod directory;
pub mod node;
pub mod path;
pub mod rules;
pub mod saved;
pub mod source;
pub mod tar;
