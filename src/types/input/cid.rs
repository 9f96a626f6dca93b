//! Parses a CID in any version and base, bare or as part of an IPFS path or URL.

use url::Url;

use crate::types::error::{Result, usage};
use crate::types::text::printable;
use crate::types::wide_cid::WideCid;

/// Splits a reference into its CID and the path below it, which has no outer slashes.
fn split(text: &str) -> Option<(WideCid, String)> {
    // The `cid` crate skips everything before `/ipfs/`, and base64 has slashes of its own.
    let bare = |text: &str| if text.contains("/ipfs/") { None } else { WideCid::parse(text) };
    let first_segment = |text: &str| {
        let text = text.split(['?', '#']).next()?;
        let (id, path) = text.split_once('/').unwrap_or((text, ""));
        Some((bare(id)?, path.trim_matches('/').to_owned()))
    };

    let subdomain = || {
        let url = Url::parse(text).or_else(|_| Url::parse(&format!("https://{text}"))).ok()?;
        let (id, _) = url.host_str()?.split_once(".ipfs.")?;
        Some((bare(id)?, url.path().trim_matches('/').to_owned()))
    };

    if let Some(id) = bare(text) {
        return Some((id, String::new()));
    }

    let after_prefix = ["ipfs://ipfs/", "ipfs://", "IPFS://", "ipfs:", "ipfs/"]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
        .or_else(|| Some(text.split_once("/ipfs/")?.1));
    subdomain().or_else(|| first_segment(after_prefix.unwrap_or(text)))
}

/// Removes the whitespace, quotes and angle brackets that often surround pasted text.
fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || "\u{feff}\"'<>`".contains(c))
}

/// Returns whether `text` is meant as a CID, even if a path follows it.
pub(crate) fn is_cid_reference(text: &str) -> bool {
    split(trimmed(text)).is_some()
}

/// Parses a CID. A path below it is an error, because it names other content.
pub(crate) fn parse_cid(text: &str) -> Result<WideCid> {
    match split(trimmed(text)) {
        Some((id, path)) if path.is_empty() => Ok(id),
        Some((id, path)) => Err(usage(format!(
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
