//! Parses gateway requests: the path, the response format and the DAG scope.
//!
//! The parameters are those of the IPFS path and trustless gateway specifications. A client selects
//! the format with `?format=` or with `Accept`, and the query takes precedence. For a CAR,
//! `dag-scope` and `entity-bytes` select the blocks that it holds.

use std::collections::HashMap;
use std::ops::Range;

use axum::http::header::ACCEPT;
use axum::http::{HeaderMap, StatusCode, Uri};
use cairnfs_base::content::ipld::{CBOR, DAG_JSON, JSON};
use cairnfs_base::types::cid::DAG_CBOR;
use percent_encoding::percent_decode_str;

use crate::node::error::HttpError;
use crate::peer::wire::{CAR, RAW};
use crate::{BackendError, ErrorKind};

/// The `dag-scope` of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    /// Only the block at the end of the path.
    Block,
    /// A whole file, or a directory without its children.
    Entity,
    /// The entire DAG.
    All,
}

/// The `dag-scope` and `entity-bytes` of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct DagScope {
    pub scope: Scope,
    pub entity_bytes: Option<EntityBytes>,
}

/// The `entity-bytes` parameter: the byte range of a file whose blocks are requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EntityBytes {
    /// First byte. A negative value counts from the end.
    pub(super) from: i64,
    /// Last byte (inclusive), or `None` for the end of the file.
    pub(super) to: Option<i64>,
}

impl EntityBytes {
    /// Parses `FROM:TO`, where `TO` may be `*`.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (from, to) = text.split_once(':')?;
        let to = if to == "*" { None } else { Some(to.parse().ok()?) };
        Some(Self { from: from.parse().ok()?, to })
    }

    /// Resolves the range for a file of `len` bytes. The result is empty if no bytes are requested,
    /// and `None` if the range is entirely outside the file.
    pub(super) fn resolve(self, len: u64) -> Option<Range<u64>> {
        // `i128` holds every sum of a `u64` length and a negative `i64` offset.
        let end = i128::from(len);
        let position = |n: i64| if n < 0 { end + i128::from(n) } else { i128::from(n) };
        let from = position(self.from);
        let last = self.to.map_or(end - 1, position);
        // Offset 0 counts as inside an empty file.
        if from >= end.max(1) || (last < 0 && len > 0) {
            return None;
        }

        let clamp_to_file = |n: i128| u64::try_from(n.clamp(0, end)).unwrap_or(len);
        let from = clamp_to_file(from);
        let to = clamp_to_file(last + 1);
        Some(from..to.max(from))
    }
}

/// The representation that the client requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResponseFormat {
    Raw,
    Car,
    Tar,
    /// The unchanged block, which must have this encoding.
    Codec(Encoding),
    /// The deserialized file or directory.
    Plain,
}

/// A response format for JSON or CBOR blocks, which are not `UnixFS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Encoding {
    /// The value of `format=` that selects this encoding.
    pub name: &'static str,
    pub media_type: &'static str,
    /// The CID codecs whose blocks have this encoding. A block of the first codec is served in this
    /// encoding by default.
    pub codecs: &'static [u64],
}

/// The JSON and CBOR formats, in the order in which they are matched against `Accept`.
pub(super) const ENCODINGS: [Encoding; 4] = [
    Encoding { name: "dag-json", media_type: "application/vnd.ipld.dag-json", codecs: &[DAG_JSON] },
    Encoding { name: "dag-cbor", media_type: "application/vnd.ipld.dag-cbor", codecs: &[DAG_CBOR] },
    Encoding { name: "json", media_type: "application/json", codecs: &[JSON, DAG_JSON] },
    Encoding { name: "cbor", media_type: "application/cbor", codecs: &[CBOR, DAG_CBOR] },
];
/// The media type of a tar archive.
pub(super) const TAR: &str = "application/x-tar";

impl ResponseFormat {
    /// Returns the value of `format=` that selects this format. `Plain` has none.
    pub fn name(self) -> Option<&'static str> {
        match self {
            Self::Raw => Some("raw"),
            Self::Car => Some("car"),
            Self::Tar => Some("tar"),
            Self::Codec(encoding) => Some(encoding.name),
            Self::Plain => None,
        }
    }
}

/// The formats that a route can respond in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OfferedFormats {
    /// Only raw blocks and CARs, which the client can verify.
    Trustless,
    /// Also deserialized files and directories, which are the default if a request names no format.
    All,
}

/// Like [`response_format`], with the formats that only `/ipfs` has: tar, JSON and CBOR.
pub(super) fn response_format_by_cid(
    query: &HashMap<String, String>,
    headers: &HeaderMap,
    offered: OfferedFormats,
) -> Result<ResponseFormat, HttpError> {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let accepts_trustless = accept.contains(RAW) || accept.contains(CAR);
    let codecs = ENCODINGS.map(|encoding| (ResponseFormat::Codec(encoding), encoding.media_type));

    for (format, media_type) in codecs.into_iter().chain([(ResponseFormat::Tar, TAR)]) {
        let is_requested = match query.get("format") {
            Some(name) => format.name() == Some(name.as_str()),
            // In `Accept`, a raw block or a CAR takes precedence over these formats.
            None => !accepts_trustless && accept.contains(media_type),
        };
        if is_requested && offered == OfferedFormats::All {
            return Ok(format);
        }
    }
    response_format(query, headers, offered)
}

pub(super) fn invalid(message: impl Into<String>) -> HttpError {
    BackendError::new(ErrorKind::Invalid, message).into()
}

/// Selects the response format from `?format=`, or otherwise from `Accept`.
pub(super) fn response_format(
    query: &HashMap<String, String>,
    headers: &HeaderMap,
    offered: OfferedFormats,
) -> Result<ResponseFormat, HttpError> {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    match query.get("format").map(String::as_str) {
        Some("raw") => return Ok(ResponseFormat::Raw),
        Some("car") => return Ok(ResponseFormat::Car),
        None if accept.contains(RAW) => return Ok(ResponseFormat::Raw),
        None if accept.contains(CAR) => return Ok(ResponseFormat::Car),
        None if offered == OfferedFormats::All => return Ok(ResponseFormat::Plain),
        Some(_) | None => {}
    }

    let message =
        format!("unsupported response format; request ?format=raw or ?format=car ({RAW}, {CAR})");
    Err(HttpError::new(StatusCode::NOT_ACCEPTABLE, ErrorKind::Unsupported, message))
}

/// Parses the DAG scope. `entity-bytes=` implies `dag-scope=entity`.
pub(super) fn parse_scope(query: &HashMap<String, String>) -> Result<DagScope, HttpError> {
    if let Some(text) = query.get("entity-bytes") {
        let range = EntityBytes::parse(text).ok_or_else(|| {
            invalid("entity-bytes must be FROM:TO, where both are numbers or TO is *")
        })?;
        return Ok(DagScope { scope: Scope::Entity, entity_bytes: Some(range) });
    }

    let scope = match query.get("dag-scope").map(String::as_str) {
        None | Some("all") => Scope::All,
        Some("entity") => Scope::Entity,
        Some("block") => Scope::Block,
        Some(_) => return Err(invalid("dag-scope must be block, entity or all")),
    };
    Ok(DagScope { scope, entity_bytes: None })
}

/// Returns whether duplicate blocks are requested (`dups=y`). The order is always depth-first.
pub(super) fn wants_dups(query: &HashMap<String, String>, headers: &HeaderMap) -> bool {
    let accept = headers.get(ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let car_media_type =
        accept.split(',').find(|media_type| media_type.trim_start().starts_with(CAR));
    let accepts_dups = car_media_type.is_some_and(|media_type| {
        media_type.split(';').any(|parameter| parameter.trim() == "dups=y")
    });
    query.get("car-dups").map_or(accepts_dups, |value| value == "y")
}

/// Returns the percent-decoded request path after `prefix`.
pub(super) fn path_after(uri: &Uri, prefix: &str) -> Vec<u8> {
    let path = uri.path().strip_prefix(prefix).unwrap_or_default();
    percent_decode_str(path).collect()
}
