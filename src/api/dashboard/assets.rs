//! Static assets embedded in the binary.
//!
//! Each URL includes a content hash, so browsers can cache it indefinitely. Scripts must not import
//! each other, because an import URL would lack the hash.

use std::sync::LazyLock;

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};

use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::PathParam;
use crate::types::cid::sha256;
use crate::types::hex;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Name, media type and content of each asset.
const FILES: &[(&str, &str, &str)] = &[
    ("style.css", "text/css; charset=utf-8", include_str!("assets/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("assets/icon.svg")),
    ("live.js", SCRIPT, include_str!("assets/live.js")),
    ("choose.js", SCRIPT, include_str!("assets/choose.js")),
    ("upload.js", SCRIPT, include_str!("assets/upload.js")),
];

/// URL of the stylesheet.
pub(super) static STYLE: LazyLock<String> = LazyLock::new(|| address("style.css"));
/// URL of the icon.
pub(super) static ICON: LazyLock<String> = LazyLock::new(|| address("icon.svg"));
/// URLs of all scripts.
pub(super) static SCRIPTS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let scripts = FILES.iter().filter(|(_, kind, _)| *kind == SCRIPT);
    scripts.map(|(name, ..)| address(name)).collect()
});

fn address(name: &str) -> String {
    let asset = FILES.iter().find(|(known, ..)| *known == name);
    debug_assert!(asset.is_some(), "no asset is named {name}");
    let bytes = asset.map_or("", |(.., content)| *content);
    let hash = hex(&sha256(bytes.as_bytes())[..6]);
    format!("/assets/{name}?{hash}")
}

/// Serves `GET /assets/NAME`.
pub(super) async fn asset(PathParam(name): PathParam) -> Response {
    let Some((_, kind, bytes)) = FILES.iter().find(|(known, ..)| *known == name) else {
        return Problem::new(ProblemCode::NotFound, "asset not found").into_response();
    };
    let cache_control = "public, max-age=31536000, immutable";
    ([(CONTENT_TYPE, *kind), (CACHE_CONTROL, cache_control)], *bytes).into_response()
}
