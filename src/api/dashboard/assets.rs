//! Static assets embedded in the binary.
//!
//! Each URL includes a content hash, so browsers can cache it indefinitely. Scripts must not import
//! each other, because an import URL would lack the hash.

use std::sync::LazyLock;

use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use cairnfs_base::types::cid::sha256;
use cairnfs_base::types::hex;

use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::PathParam;

const SCRIPT_MEDIA_TYPE: &str = "text/javascript; charset=utf-8";

/// The library that updates a page in place. It is a classic script, which defines a global.
const IDIOMORPH_NAME: &str = "idiomorph.js";

/// Number of bytes of the content's SHA-256 digest that appear in an asset's URL.
const URL_HASH_BYTES: usize = 6;

/// A file that is served at `/assets/NAME`.
struct Asset {
    name: &'static str,
    media_type: &'static str,
    content: &'static str,
}

const FILES: &[Asset] = &[
    Asset {
        name: "style.css",
        media_type: "text/css; charset=utf-8",
        content: include_str!("assets/style.css"),
    },
    Asset {
        name: "icon.svg",
        media_type: "image/svg+xml",
        content: include_str!("assets/icon.svg"),
    },
    Asset {
        name: IDIOMORPH_NAME,
        media_type: SCRIPT_MEDIA_TYPE,
        content: include_str!("assets/vendor/idiomorph-0.8.0.min.js"),
    },
    Asset {
        name: "live.js",
        media_type: SCRIPT_MEDIA_TYPE,
        content: include_str!("assets/live.js"),
    },
    Asset {
        name: "choose.js",
        media_type: SCRIPT_MEDIA_TYPE,
        content: include_str!("assets/choose.js"),
    },
    Asset {
        name: "upload.js",
        media_type: SCRIPT_MEDIA_TYPE,
        content: include_str!("assets/upload.js"),
    },
];

/// URL of the stylesheet.
pub(super) static STYLE: LazyLock<String> = LazyLock::new(|| versioned_url("style.css"));
/// URL of the icon.
pub(super) static ICON: LazyLock<String> = LazyLock::new(|| versioned_url("icon.svg"));
/// URL of the library that `live.js` uses.
pub(super) static IDIOMORPH: LazyLock<String> = LazyLock::new(|| versioned_url(IDIOMORPH_NAME));
/// URLs of the dashboard's own scripts, which are modules.
pub(super) static SCRIPTS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let scripts = FILES
        .iter()
        .filter(|asset| asset.media_type == SCRIPT_MEDIA_TYPE && asset.name != IDIOMORPH_NAME);
    scripts.map(|script| versioned_url(script.name)).collect()
});

/// Returns the URL of an asset, with the hash of its content as the query.
fn versioned_url(name: &str) -> String {
    let asset = FILES.iter().find(|asset| asset.name == name);
    debug_assert!(asset.is_some(), "no asset is named {name}");
    let bytes = asset.map_or("", |asset| asset.content);
    let hash = hex(&sha256(bytes.as_bytes())[..URL_HASH_BYTES]);
    format!("/assets/{name}?{hash}")
}

/// Serves `GET /assets/NAME`.
pub(super) async fn asset(PathParam(name): PathParam) -> Response {
    let Some(asset) = FILES.iter().find(|asset| asset.name == name) else {
        return Problem::new(ProblemCode::NotFound, "asset not found").into_response();
    };
    let cache_control = "public, max-age=31536000, immutable";
    ([(CONTENT_TYPE, asset.media_type), (CACHE_CONTROL, cache_control)], asset.content)
        .into_response()
}
