//! Decodes the paths of the requests that are also bodies in the HTTP API.
//!
//! The control socket sends a path as an array of bytes, because it need not be UTF-8. An HTTP
//! client sends a string.

use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a path as a string")]
enum Path {
    Text(String),
    Bytes(Vec<u8>),
}

impl From<Path> for Vec<u8> {
    fn from(path: Path) -> Self {
        match path {
            Path::Text(text) => text.into_bytes(),
            Path::Bytes(bytes) => bytes,
        }
    }
}

pub(super) fn path<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<u8>, D::Error> {
    Path::deserialize(input).map(Vec::from)
}

pub(super) fn optional_path<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<Vec<u8>>, D::Error> {
    Ok(Option::<Path>::deserialize(input)?.map(Vec::from))
}
