//! The identifiers of volumes, checkpoint writers, backends and the local store's segments.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use smol_str::SmolStr;
use uuid::Uuid;

/// The permanent identifier of a volume. Recovery preserves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct VolumeId(Uuid);

impl VolumeId {
    /// Generates a random id.
    #[must_use]
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }

    /// Returns whether this is the all-zero id, which no real volume has. A backend that stores
    /// backups has a marker object under this id, so that a volume's garbage collection refuses to
    /// run there.
    pub fn is_nil(self) -> bool {
        self.0.is_nil()
    }
}

impl fmt::Display for VolumeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for VolumeId {
    type Err = uuid::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Uuid::parse_str(text).map(Self)
    }
}

/// Identifies a checkpoint writer. Each volume directory created by init or recover gets a new id,
/// so that two writers can be distinguished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WriterId(Uuid);

impl WriterId {
    /// Generates a random id.
    #[must_use]
    pub fn random() -> Self {
        Self(Uuid::new_v4())
    }

    /// Returns the id of this writer's *journal stream*, the sequence of small changes that it
    /// stores between checkpoints.
    ///
    /// A checkpoint's manifest lists writers and streams in one map, so their ids must differ. A
    /// writer's id is a version 4 UUID, and its stream's id is the same UUID with version 8
    /// (custom). Calling this on a stream's id returns it unchanged.
    #[must_use]
    pub fn stream(self) -> Self {
        Self(
            uuid::Builder::from_bytes(self.0.into_bytes())
                .with_version(uuid::Version::Custom)
                .into_uuid(),
        )
    }

    pub fn parse(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

impl fmt::Display for WriterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Identifies a backend within a volume: `local`, or a name chosen by the user. It has 1 to 64
/// bytes from `a-z`, `0-9`, `-`, `_` and `.`, and starts with a letter or digit.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
// Every replica record holds an id, so short ids are stored inline.
pub struct BackendId(SmolStr);

/// The error for a backend id with an invalid character or length.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{0}` is not a backend id: use 1 to 64 of a-z, 0-9, `-`, `_`, `.`, starting with a letter or digit"
)]
pub struct InvalidBackendId(pub String);

impl BackendId {
    const MAX_LEN: usize = 64;

    /// Returns the id of the local store, which is the same in every volume.
    #[must_use]
    pub fn local() -> Self {
        Self(SmolStr::new_static("local"))
    }

    /// Returns whether this is the id of the local store.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.0 == "local"
    }

    /// Returns the id as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for BackendId {
    type Err = InvalidBackendId;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_allowed =
            |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || matches!(b, b'-' | b'_' | b'.');
        let has_valid_start =
            text.bytes().next().is_some_and(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        if has_valid_start && text.len() <= Self::MAX_LEN && text.bytes().all(is_allowed) {
            Ok(Self(SmolStr::new(text)))
        } else {
            Err(InvalidBackendId(text.to_owned()))
        }
    }
}

impl Serialize for BackendId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for BackendId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BackendIdVisitor;
        impl de::Visitor<'_> for BackendIdVisitor {
            type Value = BackendId;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a backend id")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<BackendId, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_str(BackendIdVisitor)
    }
}

impl fmt::Display for BackendId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Identifies a segment file in the local store. Ids are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SegmentId(pub u64);

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}
