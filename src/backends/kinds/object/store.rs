//! What a kind supplies to the object backend: its operators and its support for conditional
//! writes.

use std::time::Duration;

use opendal::options::{ReadOptions, WriteOptions};
use opendal::{Metadata, Operator};

use crate::backends::kinds::webdav::service::Dav;

/// Blocks that are sent, asked for or read at a time within one call.
pub(crate) const CONCURRENCY: usize = 16;

/// A place that is not found in this time is not in reach.
pub(crate) const OPEN_DEADLINE: Duration = Duration::from_secs(9);

/// What a kind says of a place.
pub(crate) struct Description {
    pub kind: &'static str,
    /// For people, without secrets.
    pub location: String,
    /// What holds the objects (`bucket`), for messages.
    pub container: &'static str,
    pub domain: String,
}

/// Operators over one place, as a kind makes them.
pub(crate) struct Store {
    /// For blocks, with the storage class that the URL asks for.
    pub blocks: Operator,
    /// For the marker, names and probes.
    pub small: Operator,
    pub about: Description,
    /// Whether the store is asked to write only what is not there or not changed.
    pub conditional: bool,
    pub tags: VersionTags,
    /// What it acknowledged survives a crash there.
    pub durable: bool,
    /// The server itself, where it is one of `WebDAV`.
    pub dav: Option<Dav>,
}

/// What tells two versions of an object apart, and what conditions are about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VersionTags {
    Etags,
    /// Numbers of its versions.
    Versions,
    /// Nothing that could be trusted: the bytes have to do.
    None,
}

impl VersionTags {
    /// Of what was looked at or listed.
    pub(crate) fn of(self, found: &Metadata) -> Option<String> {
        let tag = match self {
            Self::Etags => found.etag(),
            Self::Versions => found.version(),
            Self::None => None,
        };
        tag.map(str::to_owned)
    }

    /// To read this version only.
    pub(crate) fn read(self, tag: Option<String>) -> ReadOptions {
        match self {
            Self::Etags => ReadOptions { if_match: tag, ..ReadOptions::default() },
            Self::Versions => ReadOptions { if_version_match: tag, ..ReadOptions::default() },
            Self::None => ReadOptions::default(),
        }
    }

    /// To write over this version only.
    pub(crate) fn write(self, tag: String) -> WriteOptions {
        match self {
            Self::Etags => WriteOptions { if_match: Some(tag), ..WriteOptions::default() },
            Self::Versions => {
                WriteOptions { if_version_match: Some(tag), ..WriteOptions::default() }
            }
            Self::None => WriteOptions::default(),
        }
    }
}
