//! Parses a CID in any version and base, bare or as part of an IPFS path or URL.

use url::Url;

use crate::types::error::{Result, usage};
use crate::types::text::printable;
use crate::types::wide_cid::WideCid;

/// A CID, and a path below it.
struct Reference {
    id: WideCid,
    /// The path without outer slashes. It is empty for the CID itself.
    path: String,
}

/// Parses a CID that has no prefix and no path.
fn parse_bare(text: &str) -> Option<WideCid> {
    // The `cid` crate skips everything before `/ipfs/`, and base64 has slashes of its own.
    if text.contains("/ipfs/") { None } else { WideCid::parse(text) }
}

/// Parses the URL of a subdomain gateway, such as `https://CID.ipfs.example.com/PATH`.
fn parse_subdomain_url(text: &str) -> Option<Reference> {
    let url = Url::parse(text).or_else(|_| Url::parse(&format!("https://{text}"))).ok()?;
    let (id, _) = url.host_str()?.split_once(".ipfs.")?;
    Some(Reference { id: parse_bare(id)?, path: url.path().trim_matches('/').to_owned() })
}

/// Parses `CID/PATH`, and ignores a query or a fragment.
fn parse_path(text: &str) -> Option<Reference> {
    let text = text.split(['?', '#']).next()?;
    let (id, path) = text.split_once('/').unwrap_or((text, ""));
    Some(Reference { id: parse_bare(id)?, path: path.trim_matches('/').to_owned() })
}

/// Removes the IPFS scheme or the gateway address that precedes a CID, if there is one.
fn strip_prefix(text: &str) -> &str {
    for prefix in ["ipfs://ipfs/", "ipfs://", "IPFS://", "ipfs:", "ipfs/"] {
        if let Some(rest) = text.strip_prefix(prefix) {
            return rest;
        }
    }
    text.split_once("/ipfs/").map_or(text, |(_, rest)| rest)
}

fn parse_reference(text: &str) -> Option<Reference> {
    if let Some(id) = parse_bare(text) {
        return Some(Reference { id, path: String::new() });
    }
    parse_subdomain_url(text).or_else(|| parse_path(strip_prefix(text)))
}

/// Removes the whitespace, quotes and angle brackets that often surround pasted text.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\"'<>`".contains(c))
}

/// Returns whether `text` is meant as a CID, even if a path follows it.
pub fn is_cid_reference(text: &str) -> bool {
    parse_reference(trimmed(text)).is_some()
}

/// Parses a CID. A path below it is an error, because it names other content.
pub fn parse_cid(text: &str) -> Result<WideCid> {
    match parse_reference(trimmed(text)) {
        Some(Reference { id, path }) if path.is_empty() => Ok(id),
        Some(Reference { id, path }) => Err(usage(format!(
            "`{}` names the path `{}` below {id}; give the CID of that entry, or its path in the mount",
            printable(text),
            printable(&path)
        ))),
        None => Err(usage(format!("`{}` is not a valid CID", printable(text)))),
    }
}

#[cfg(test)]
mod tests {
    use ::cid::multibase::Base;

    use super::*;
    use crate::types::cid;

    #[test]
    fn every_spelling_parses() {
        let v0 = cid::v0(&cid::sha256(b"node"));
        let v1 = cid::of_dag_pb(b"node");
        let bases = [Base::Base32Upper, Base::Base36Lower, Base::Base58Btc, Base::Base16Lower];
        let mut bare = bases.map(|base| v1.to_string_of_base(base).unwrap()).to_vec();
        bare.extend([v0.to_string(), v1.to_string()]);
        let forms = [
            "@",
            " \"@\"\n",
            "/ipfs/@",
            "ipfs://@/",
            "dweb:/ipfs/@",
            "https://gateway.example/ipfs/@/?filename=a#b",
        ];

        let mut all: Vec<String> =
            bare.iter().flat_map(|id| forms.map(|form| form.replace('@', id))).collect();
        all.extend([format!("https://{v1}.ipfs.gateway.example/"), format!("{v1}.ipfs.localhost")]);
        all.push(v1.to_string_of_base(Base::Base64).unwrap());
        for text in all {
            assert!(cid::is_equivalent(&parse_cid(&text).unwrap().narrow(), &v1), "{text}");
        }
    }

    #[test]
    fn path_below_a_cid_is_not_ignored() {
        let text = format!("ipfs://{}/a/b", cid::of_raw(b""));
        assert!(
            is_cid_reference(&text) && parse_cid(&text).unwrap_err().to_string().contains("`a/b`")
        );
        assert!(!is_cid_reference("photos/a") && parse_cid("/ipfs/").is_err());
    }
}
