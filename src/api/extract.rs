//! Request extractors that report invalid input as a [`Problem`].
//!
//! `axum`'s own extractors reject a request with plain text. These wrap them, so that a client
//! receives every error in the same format. The module also parses query parameters that are times.

use std::time::SystemTime;

use axum::Json;
use axum::body::{Body, Bytes};
use axum::extract::rejection::BytesRejection;
use axum::extract::{FromRequest, FromRequestParts, Path, Query, Request};
use axum::http::StatusCode;
use axum::http::request::Parts;
use cairnfs_base::types::Timestamp;
use cairnfs_base::types::input::time::parse_time;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use super::error::{Problem, ProblemCode, usage};

/// Returns the problem for a value that `axum` could not deserialize. Its message is a generic
/// sentence, a colon and the cause.
fn undecodable(part: &str, message: &str) -> Problem {
    let cause = message.split_once(": ").map_or(message, |(_, cause)| cause);
    usage(format!("invalid {part}: {cause}"))
}

/// Returns the problem for a body that is too large or was cut off.
pub(super) fn unreadable_body(error: BytesRejection) -> Problem {
    let is_too_large = error.status() == StatusCode::PAYLOAD_TOO_LARGE;
    let code = if is_too_large { ProblemCode::TooLarge } else { ProblemCode::Usage };
    Problem::new(code, error.body_text())
}

/// The query string, deserialized into a type that denies unknown fields.
pub(crate) struct QueryParams<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Query(params) = Query::from_request_parts(parts, state)
            .await
            .map_err(|error| undecodable("query", &error.body_text()))?;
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

/// The JSON body, deserialized into a type that denies unknown fields. No body is the same as `{}`.
pub(crate) struct JsonBody<T>(pub T);

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &S) -> Result<Self, Problem> {
        // Buffer the body, because its first non-blank byte decides how it is decoded.
        let (parts, body) = request.into_parts();
        let body = Bytes::from_request(Request::from_parts(parts.clone(), body), state).await;
        let body = body.map_err(unreadable_body)?;

        let decoded = match body.trim_ascii().first() {
            None => Json::<T>::from_bytes(b"{}"),
            Some(b'{') => {
                Json::from_request(Request::from_parts(parts, Body::from(body)), state).await
            }
            // Serde would fill the fields from an array by position.
            Some(_) => return Err(usage("invalid request body: expected a JSON object")),
        };

        let Json(decoded) = decoded.map_err(|error| match error.status() {
            StatusCode::UNSUPPORTED_MEDIA_TYPE => usage(error.body_text()),
            _ => undecodable("request body", &error.body_text()),
        })?;
        Ok(Self(decoded))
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

/// Returns the percent-decoded bytes of the first `path` parameter in a query string.
pub(super) fn path_in(query: &str) -> Option<Vec<u8>> {
    let mut pairs = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let (_, path) = pairs.find(|(name, _)| percent_decode_str(name).eq(*b"path"))?;
    Some(percent_decode_str(&path.replace('+', " ")).collect())
}

/// Parses an age, such as `2h`, a date or a time. Returns `None` for anything else.
#[must_use]
pub fn time_of(text: &str) -> Option<Timestamp> {
    parse_time(text, Timestamp::from_system(SystemTime::now())).ok()
}

/// Parses the value of the query parameter `name` like [`time_of`].
pub(super) fn time_parameter(name: &str, text: Option<&str>) -> Result<Option<Timestamp>, Problem> {
    let Some(text) = text else { return Ok(None) };
    let error = match parse_time(text, Timestamp::from_system(SystemTime::now())) {
        Ok(time) => return Ok(Some(time)),
        Err(error) => error,
    };

    // An unescaped `+` before a UTC offset arrives as a space, so try again with the `+` restored.
    if let Some((local_time, offset)) = text.rsplit_once(' ')
        && local_time.contains(':')
        && let Some(time) = time_of(&format!("{local_time}+{offset}"))
    {
        return Ok(Some(time));
    }
    Err(usage(format!("{name}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_path_preserves_bytes() {
        assert_eq!(path_in("limit=1&path=/a%20b+c%ff%26"), Some(b"/a b c\xff&".to_vec()));
        assert_eq!(path_in("path="), Some(Vec::new()));
        assert_eq!(path_in("p%61th=a"), Some(b"a".to_vec()));
        assert_eq!(path_in("xpath=a"), None);
    }
}
