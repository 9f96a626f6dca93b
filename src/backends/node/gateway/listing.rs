//! Renders directory listings as HTML or JSON.
//!
//! The file tree and the DAGs share one [`Page`] type. Names come from users, so the HTML escapes
//! them and is served with a policy that forbids scripts.

use axum::Json;
use axum::http::HeaderValue;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use cairnfs_base::types::{ByteSize, Cid, path_in_url};
use serde_json::json;

/// One entry of a listing.
pub(super) struct Line {
    pub name: Vec<u8>,
    pub is_directory: bool,
    pub size: Option<u64>,
    /// Modification time, formatted for display.
    pub modified: Option<String>,
    pub cid: Option<String>,
}

impl Line {
    /// Returns the line for a link that has no name.
    pub fn of_link(target: &Cid) -> Self {
        let cid = Some(target.to_string());
        Self { name: Vec::new(), is_directory: false, size: None, modified: None, cid }
    }
}

/// One page of a listing.
pub(super) struct Page<'p> {
    /// The URL path of the directory, without percent-encoding.
    pub path: &'p str,
    pub cid: Option<String>,
    pub lines: Vec<Line>,
    /// Query string of the next page.
    pub next: Option<String>,
}

/// Escapes text for HTML and replaces control characters.
fn escape_html(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            c if c.is_control() => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }

    out
}

/// Returns the link to an entry: by its name, or by its CID if it has no name.
fn href(line: &Line) -> String {
    if line.name.is_empty()
        && let Some(cid) = &line.cid
    {
        return format!("/ipfs/{cid}");
    }
    // The `./` prefix keeps a name with a colon from being parsed as a URL scheme.
    format!("./{}{}", path_in_url(&line.name), if line.is_directory { "/" } else { "" })
}

/// Renders a page as JSON, for programs.
pub(super) fn json(page: &Page<'_>) -> Response {
    let entries: Vec<_> = page.lines.iter().map(json_entry).collect();
    let body = json!({ "path": page.path, "cid": page.cid, "entries": entries, "next": page.next });
    Json(body).into_response()
}

fn json_entry(line: &Line) -> serde_json::Value {
    json!({
        "name": String::from_utf8_lossy(&line.name),
        "href": href(line),
        "kind": if line.is_directory { "directory" } else { "file" },
        "bytes": line.size,
        "modified": line.modified,
        "cid": line.cid,
    })
}

/// Renders one row of the table. A link without a name is shown as its CID.
fn html_row(line: &Line) -> String {
    let name = match &line.cid {
        Some(cid) if line.name.is_empty() => cid.clone(),
        _ => escape_html(&String::from_utf8_lossy(&line.name)),
    };
    let slash = if line.is_directory { "/" } else { "" };
    let size = line.size.map(|bytes| ByteSize(bytes).to_string()).unwrap_or_default();
    let time = line.modified.as_deref().unwrap_or_default();
    let href = href(line);
    format!("<tr><td><a href=\"{href}\">{name}{slash}</a><td>{size}<td>{time}")
}

/// Renders a page as HTML, for browsers.
pub(super) fn html(page: &Page<'_>) -> Response {
    let title = escape_html(page.path);
    let mut out = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width\"><title>{title}</title>\
         <style>:root{{color-scheme:light dark}}body{{font:1rem/1.5 system-ui,sans-serif;\
         margin:1rem auto;max-width:60rem;padding:0 1rem}}table{{border-collapse:collapse;\
         width:100%}}td,th{{padding:.2rem .5rem;text-align:left;overflow-wrap:anywhere}}\
         td:nth-child(n+2),th:nth-child(n+2){{text-align:right;white-space:nowrap}}\
         </style><h1>Index of {title}</h1>"
    );

    if let Some(cid) = &page.cid {
        out.extend(["<p><code>", &escape_html(cid), "</code></p>"]);
    }

    out.push_str(
        "<table><thead><tr><th scope=\"col\">Name<th scope=\"col\">Size<th scope=\"col\">Modified \
         (UTC)<tbody>",
    );
    let is_below_files = page.path.starts_with("/files/") && page.path != "/files/";
    let has_parent = page.path.trim_matches('/').contains('/') || is_below_files;
    if has_parent {
        out.push_str("<tr><td><a href=\"../\">../</a><td><td>");
    }

    out.extend(page.lines.iter().map(html_row));

    out.push_str("</table>");
    if page.lines.is_empty() {
        out.push_str("<p>This directory is empty.</p>");
    }

    if let Some(next) = &page.next {
        out.extend(["<p><a href=\"?", &escape_html(next), "\">More</a></p>"]);
    }

    out.push_str("</html>");
    html_response(out)
}

/// Returns a response with an HTML document that may not load or run anything.
fn html_response(out: String) -> Response {
    let content_type = HeaderValue::from_static("text/html; charset=utf-8");
    let policy = HeaderValue::from_static("default-src 'none'; style-src 'unsafe-inline'");
    let mut response =
        ([(CONTENT_TYPE, content_type), (CONTENT_SECURITY_POLICY, policy)], out).into_response();
    let no_sniffing = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, no_sniffing);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_escapes_names_in_text_and_links() {
        let line = |name: &[u8]| Line {
            name: name.to_vec(),
            is_directory: false,
            size: None,
            modified: None,
            cid: None,
        };
        assert_eq!(escape_html("<a href='&\">\u{7}"), "&lt;a href=&#39;&amp;&quot;&gt;\u{fffd}");
        assert_eq!(href(&line(b"javascript:a b")), "./javascript%3Aa%20b");
        assert_eq!(href(&line(b"\xff?#%")), "./%FF%3F%23%25");
    }
}
