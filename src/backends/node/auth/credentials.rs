//! Bearer token parsing and token digests, shared by the node, the gateway and the API.
//!
//! A server keeps only the digest of each secret. Each server defines its own roles and error
//! responses.

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use cairnfs_base::types::cid::sha256;
use cairnfs_base::types::hex;
use subtle::ConstantTimeEq;

/// Returns the token of an `Authorization: Bearer TOKEN` header. The scheme is case-insensitive.
pub fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// Returns the SHA-256 of a secret in hexadecimal, the form that `tokens.json` stores.
pub fn token_digest(secret: &str) -> String {
    hex(&sha256(secret.as_bytes()))
}

/// Compares two digests in constant time.
pub fn digests_match(left: &str, right: &str) -> bool {
    left.as_bytes().ct_eq(right.as_bytes()).into()
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn only_the_bearer_scheme_yields_a_token() {
        assert_eq!(bearer_token(&HeaderMap::new()), None);
        for (header, expected) in [
            ("Bearer abc", Some("abc")),
            ("bEARER  abc ", Some("abc")),
            ("Basic abc", None),
            ("Bearer", None),
            ("abc", None),
        ] {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, HeaderValue::from_static(header))]);
            assert_eq!(bearer_token(&headers), expected, "{header}");
        }
    }

    #[test]
    fn digests_match_only_for_equal_secrets() {
        assert!(digests_match(&token_digest("a"), &token_digest("a")));
        assert!(!digests_match(&token_digest("a"), &token_digest("b")));
        assert!(!digests_match(&token_digest("a"), ""));
    }
}
