//! Request extractors that report invalid input as a [`Problem`].

use std::time::SystemTime;

use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use super::error::{Problem, ProblemCode};
use crate::types::Timestamp;

/// The query string, deserialized into a type that denies unknown fields.
pub(crate) struct QueryParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Query(params) = Query::from_request_parts(parts, state)
            .await
            .map_err(|error| Problem::new(ProblemCode::Usage, error.body_text()))?;
        Ok(Self(params))
    }
}

/// The route's single path parameter.
pub(crate) struct PathParam(pub String);

impl<S: Send + Sync> FromRequestParts<S> for PathParam {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Path(name) = Path::from_request_parts(parts, state)
            .await
            .map_err(|error| Problem::new(ProblemCode::Usage, error.body_text()))?;
        Ok(Self(name))
    }
}

/// The JSON body, deserialized into a type that denies unknown fields.
pub(crate) struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        let Json(given) = Json::from_request(request, state).await.map_err(|error| {
            let too_large = error.status() == StatusCode::PAYLOAD_TOO_LARGE;
            let code = if too_large { ProblemCode::TooLarge } else { ProblemCode::Usage };
            Problem::new(code, error.body_text())
        })?;
        Ok(Self(given))
    }
}

/// The `path=` query parameter, relative to the volume root. The bytes need not be UTF-8.
pub(crate) struct VolumePath(pub Option<Vec<u8>>);

impl<S: Send + Sync> FromRequestParts<S> for VolumePath {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(Self(parts.uri.query().and_then(path_in)))
    }
}

fn path_in(query: &str) -> Option<Vec<u8>> {
    let path = query.split('&').find_map(|part| part.strip_prefix("path="))?;
    Some(percent_decode_str(&path.replace('+', " ")).collect())
}

/// Parses an age, such as `2h`, or an RFC 3339 time. Returns `None` for anything else.
#[must_use]
pub fn time_of(text: &str) -> Option<Timestamp> {
    if let Ok(ago) = humantime::parse_duration(text) {
        let at = SystemTime::now().checked_sub(ago).unwrap_or(SystemTime::UNIX_EPOCH);
        return Some(Timestamp::from_system(at));
    }
    humantime::parse_rfc3339_weak(text).ok().map(Timestamp::from_system)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_path_preserves_bytes() {
        assert_eq!(path_in("limit=1&path=/a%20b+c%ff%26"), Some(b"/a b c\xff&".to_vec()));
        assert_eq!(path_in("path="), Some(Vec::new()));
        assert_eq!(path_in("xpath=a"), None);
    }
}
