//! Handles the query parameters and request bodies that a route's `OpenAPI` description does not
//! declare.
//!
//! Such input is normally removed before the handler runs, and named in the response header
//! [`IGNORED`]. The request is refused instead where ignoring the input could destroy data:
//!
//! - on the [`DESTRUCTIVE`] routes;
//! - in an upload that replaces a file;
//! - if the request changes something, and the input asks for a dry run or is a declared option in
//!   the wrong place (the query instead of the body, or the reverse).
//!
//! The fields of a declared JSON body are checked by its type, which denies unknown fields.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, Request, State};
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use cairnfs_base::types::printable;
use http_body::Body as _;
use serde_json::{Map, Value};
use url::form_urlencoded;
use utoipa::openapi::path::{Operation, ParameterIn};
use utoipa::openapi::{Ref, RefOr, Schema};
use utoipa_axum::router::UtoipaMethodRouter;

use super::error::{Problem, usage};
use super::extract::unreadable_body;
use super::provider::Provider;

/// The handlers of one path, with their `OpenAPI` description.
pub(super) type DocumentedRoute = UtoipaMethodRouter<Arc<Provider>>;

/// Lists the ignored names, URL-encoded and separated by commas.
const IGNORED: HeaderName = HeaderName::from_static("cairn-ignored-parameters");
/// Proxies reject responses with large headers, so a longer list ends in `...`.
const MAX_IGNORED_BYTES: usize = 1024;
/// Stands for an ignored body that is not a JSON object.
const WHOLE_BODY: &str = "body";

/// The routes of the tus protocol, which has its own rules for requests and errors.
const TUS_PREFIX: &str = "/api/uploads";
/// The routes of the Pinning Service API, which has its own error format.
const PINNING_PREFIX: &str = "/psa/";
/// The routes of downloads and uploads.
const FILES_PREFIX: &str = "/api/files/";

/// The routes that delete or overwrite data, which the ignored input may have been meant to limit.
const DESTRUCTIVE: &[(Method, &str)] = &[
    (Method::DELETE, "/api/files/{*path}"),
    (Method::DELETE, "/api/snapshots/{name}"),
    (Method::POST, "/api/backup/operation"),
    (Method::POST, "/api/gc"),
    (Method::POST, "/api/replication/pins/unpin"),
    (Method::POST, "/api/replication/pins/{cid}/unpin"),
    (Method::POST, "/api/restore"),
    (Method::PUT, "/api/policies"),
    (Method::PUT, "/api/schedules/{name}"),
];

/// The routes that take options in their body, and ignore its unknown fields. An earlier release
/// (37b5821) ignored their whole body, so existing clients may send anything there.
const OPEN_BODIES: &[&str] =
    &["/api/replication/pins/{cid}/register", "/api/replication/pins/{cid}/replicate"];

/// The request body that a route declares.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeclaredBody {
    /// The route takes no body.
    Absent,
    /// A JSON object, from which only the declared fields reach the handler.
    Open,
    /// The handler checks all of it.
    Checked,
}

/// The named schemas that a route's description can refer to.
type Schemas = [(String, RefOr<Schema>)];

/// Returns the names of the fields of an object, or of all its variants.
fn field_names(schema: &RefOr<Schema>, schemas: &Schemas) -> Vec<String> {
    let variants = match schema {
        RefOr::Ref(reference) => {
            let schema_name = reference.ref_location.rsplit('/').next();
            let definition = schemas.iter().find(|(name, _)| Some(name.as_str()) == schema_name);
            let Some((_, schema)) = definition else { return Vec::new() };
            return field_names(schema, schemas);
        }
        RefOr::T(Schema::Object(object)) => return object.properties.keys().cloned().collect(),
        RefOr::T(Schema::OneOf(one_of)) => &one_of.items,
        RefOr::T(Schema::AllOf(all_of)) => &all_of.items,
        RefOr::T(_) => return Vec::new(),
    };
    variants.iter().flat_map(|variant| field_names(variant, schemas)).collect()
}

/// Returns the names of the fields of an operation's JSON body.
fn body_fields(operation: &Operation, schemas: &Schemas) -> Vec<String> {
    let body = serde_json::to_value(&operation.request_body).unwrap_or_default();
    let reference = body["content"]["application/json"]["schema"]["$ref"].as_str();
    let Some(reference) = reference else { return Vec::new() };
    field_names(&RefOr::Ref(Ref::new(reference)), schemas)
}

/// Returns the names of an operation's query parameters.
fn query_parameters(operation: &Operation) -> Vec<String> {
    let mut names = Vec::new();
    for parameter in operation.parameters.iter().flatten() {
        if let RefOr::T(parameter) = parameter
            && parameter.parameter_in == ParameterIn::Query
        {
            names.push(parameter.name.clone());
        }
    }
    names
}

/// The input that one method of a route declares.
struct DeclaredInput {
    /// The names of the query parameters.
    parameters: Vec<String>,
    body: DeclaredBody,
    /// The names of the fields of the JSON body.
    fields: Vec<String>,
    /// Whether the method can change anything, unlike `GET`, `HEAD` and `OPTIONS`.
    is_mutating: bool,
    /// Whether the route is in [`DESTRUCTIVE`].
    is_destructive: bool,
    /// Whether the route is below [`FILES_PREFIX`].
    is_file_route: bool,
}

/// Returns whether `name` is `dry_run` in any spelling, or one typing error away from it.
fn resembles_dry_run(name: &str) -> bool {
    // The client chooses the name, so this bounds the cost of the edit distance.
    const MAX_COMPARED_CHARS: usize = 16;

    let letters: String =
        name.chars().filter(char::is_ascii_alphanumeric).take(MAX_COMPARED_CHARS).collect();
    let letters = letters.to_ascii_lowercase();
    letters.starts_with("dry") || strsim::damerau_levenshtein(&letters, "dryrun") <= 1
}

/// One decoded `name=value` of a query.
struct Parameter<'a> {
    name: Cow<'a, str>,
    value: Cow<'a, str>,
}

impl<'a> Parameter<'a> {
    fn decode(pair: &'a str) -> Self {
        let (name, value) = form_urlencoded::parse(pair.as_bytes()).next().unwrap_or_default();
        Self { name, value }
    }
}

/// A piece of input that its route does not declare.
#[derive(Clone, Copy)]
struct UnknownInput<'a> {
    /// The noun for it in a message, such as "field".
    kind: &'static str,
    name: &'a str,
    /// Whether its value is false. Ignoring `dry_run=false` does no harm.
    is_false: bool,
}

impl DeclaredInput {
    fn new(method: &Method, path: &str, operation: &Operation, schemas: &Schemas) -> Self {
        let body = match &operation.request_body {
            None => DeclaredBody::Absent,
            Some(_) if OPEN_BODIES.contains(&path) => DeclaredBody::Open,
            Some(_) => DeclaredBody::Checked,
        };

        Self {
            parameters: query_parameters(operation),
            body,
            fields: body_fields(operation, schemas),
            is_mutating: !method.is_safe(),
            is_destructive: DESTRUCTIVE.contains(&(method.clone(), path)),
            is_file_route: path.starts_with(FILES_PREFIX),
        }
    }

    /// Fails if `input` must not be ignored.
    fn check_ignorable(&self, input: UnknownInput<'_>) -> Result<(), Problem> {
        let UnknownInput { name, is_false, .. } = input;
        let is_misplaced_option =
            |names: &[String]| self.is_mutating && names.iter().any(|declared| declared == name);
        let reason = if is_misplaced_option(&self.fields) {
            "it belongs in the JSON body"
        } else if is_misplaced_option(&self.parameters) {
            "it belongs in the query"
        } else if self.is_destructive {
            "this route can delete data, so it ignores nothing"
        } else if self.is_mutating && !is_false && resembles_dry_run(name) {
            "a request for a dry run is never ignored"
        } else {
            return Ok(());
        };
        Err(self.refusal(input, reason))
    }

    /// Returns the error for `input`, which also lists the input that the route accepts.
    fn refusal(&self, input: UnknownInput<'_>, reason: &str) -> Problem {
        let UnknownInput { kind, name, .. } = input;
        let parameters = match self.parameters.as_slice() {
            [] => "no query parameters".to_owned(),
            names => format!("the query parameters {}", names.join(", ")),
        };
        let body = if self.body == DeclaredBody::Absent { "no" } else { "a" };
        let name = printable(name);
        usage(format!(
            "unknown {kind} `{name}`: {reason}; the route takes {body} request body, and {parameters}"
        ))
    }

    /// Removes the unknown parameters from `uri`, and adds their names to `ignored`.
    fn filter_query(&self, uri: &mut Uri, ignored: &mut Vec<String>) -> Result<(), Problem> {
        let Some(query) = uri.query() else { return Ok(()) };
        let is_download = self.is_file_route && !self.is_mutating;
        let asks_to_replace = query
            .split('&')
            .map(Parameter::decode)
            .any(|parameter| parameter.name == "replace" && parameter.value == "true");
        let replaces = self.is_file_route && self.is_mutating && asks_to_replace;

        // The pairs stay encoded, because a path need not be UTF-8.
        let mut known_pairs: Vec<&str> = Vec::new();
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            let Parameter { name, value } = Parameter::decode(pair);
            if !self.parameters.iter().any(|declared| *declared == name) {
                let is_false = value == "false" || value == "0";
                let input = UnknownInput { kind: "query parameter", name: &name, is_false };
                if replaces {
                    let reason = "a request that replaces a file ignores nothing";
                    return Err(self.refusal(input, reason));
                }
                self.check_ignorable(input)?;
                ignored.push(name.into_owned());
                continue;
            }

            // A parameter may be repeated with the same value. In a download, the last value wins.
            match known_pairs.iter_mut().find(|earlier| Parameter::decode(earlier).name == name) {
                None => known_pairs.push(pair),
                Some(earlier) if *earlier == pair || is_download => *earlier = pair,
                Some(_) => {
                    return Err(usage(format!("query parameter `{name}` is given more than once")));
                }
            }
        }

        let filtered_query = known_pairs.join("&");
        if filtered_query != query {
            let filtered_uri = format!("{}?{filtered_query}", uri.path()).parse();
            *uri = filtered_uri.map_err(|error| usage(format!("invalid query: {error}")))?;
        }
        Ok(())
    }

    /// Returns the part of `body` that the handler reads, and adds the rest to `ignored`.
    async fn filter_body(
        &self,
        parts: &mut Parts,
        body: Body,
        ignored: &mut Vec<String>,
    ) -> Result<Body, Problem> {
        let declared: &[String] = match self.body {
            DeclaredBody::Absent if !body.is_end_stream() => &[],
            DeclaredBody::Open => &self.fields,
            DeclaredBody::Absent | DeclaredBody::Checked => return Ok(body),
        };

        let body = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await;
        let body = body.map_err(unreadable_body)?;
        parts.headers.remove(CONTENT_LENGTH);
        let Ok(mut fields) = serde_json::from_slice::<Map<String, Value>>(&body) else {
            return self.filter_non_object(parts, body, ignored);
        };

        for (name, value) in fields.iter().filter(|(name, _)| !declared.contains(name)) {
            self.check_ignorable(UnknownInput { kind: "field", name, is_false: *value == false })?;
            ignored.push(name.clone());
        }

        fields.retain(|name, _| declared.contains(name));
        parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(Value::Object(fields).to_string().into())
    }

    /// Like [`Self::filter_body`], for a body that is not a JSON object.
    fn filter_non_object(
        &self,
        parts: &Parts,
        body: Bytes,
        ignored: &mut Vec<String>,
    ) -> Result<Body, Problem> {
        let text = String::from_utf8_lossy(body.trim_ascii());
        if text.is_empty() {
            return Ok(Body::empty());
        }

        // A form, or broken JSON, may ask for a dry run too.
        let mut words = text.split(|c: char| !c.is_alphanumeric() && !"_-".contains(c));
        let name = words.find(|word| resembles_dry_run(word)).unwrap_or(WHOLE_BODY);
        self.check_ignorable(UnknownInput { kind: "input", name, is_false: false })?;

        let media_type = parts.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
        let is_json = media_type.is_some_and(|name| name.starts_with(b"application/json"));
        if self.body == DeclaredBody::Open && (is_json || text.starts_with(['{', '['])) {
            // The client meant to send options, so the handler reports them as malformed.
            return Ok(body.into());
        }
        ignored.push(WHOLE_BODY.to_owned());
        Ok(Body::empty())
    }

    /// Returns `request` without its undeclared input, whose names are added to `ignored`.
    async fn filter(
        &self,
        request: Request,
        ignored: &mut Vec<String>,
    ) -> Result<Request, Problem> {
        let (mut parts, body) = request.into_parts();
        self.filter_query(&mut parts.uri, ignored)?;
        let body = self.filter_body(&mut parts, body, ignored).await?;
        Ok(Request::from_parts(parts, body))
    }
}

/// A response extension with the declared parameters that had no effect on this request.
#[derive(Debug, Clone, Default)]
pub(super) struct UnusedParameters(pub Vec<&'static str>);

/// Returns the value of the header [`IGNORED`], or `None` without names.
fn ignored_header_value(mut names: Vec<String>) -> Option<HeaderValue> {
    names.retain(|name| !name.is_empty());
    names.sort();
    names.dedup();

    let mut encoded_names = Vec::new();
    let mut bytes = 0;
    for name in names {
        let encoded: String = form_urlencoded::byte_serialize(name.as_bytes()).collect();
        bytes += encoded.len() + ", ".len();
        if bytes > MAX_IGNORED_BYTES {
            encoded_names.push("...".to_owned());
            break;
        }
        encoded_names.push(encoded);
    }

    // Encoded names are always a valid value.
    HeaderValue::try_from(encoded_names.join(", ")).ok().filter(|value| !value.is_empty())
}

type InputByMethod = HashMap<Method, DeclaredInput>;

/// The middleware that filters a request, and reports the ignored names in the response.
async fn filter_request(
    State(declared): State<Arc<InputByMethod>>,
    request: Request,
    next: Next,
) -> Response {
    // A GET handler also serves HEAD.
    let method = if request.method() == Method::HEAD { &Method::GET } else { request.method() };
    let input = declared.get(request.method()).or_else(|| declared.get(method));
    let Some(input) = input else { return next.run(request).await };

    let is_pinning = request.uri().path().starts_with(PINNING_PREFIX);
    let mut ignored = Vec::new();
    let mut response = match input.filter(request, &mut ignored).await {
        Ok(request) => next.run(request).await,
        Err(problem) if is_pinning => return problem.for_pins().into_response(),
        Err(problem) => return problem.into_response(),
    };

    let UnusedParameters(unused) = response.extensions_mut().remove().unwrap_or_default();
    ignored.extend(unused.into_iter().map(str::to_owned));
    if let Some(value) = ignored_header_value(ignored) {
        response.headers_mut().insert(IGNORED, value);
    }
    response
}

/// Makes `route` ignore or refuse the input that its description does not declare.
pub(super) fn filtered((schemas, paths, handlers): DocumentedRoute) -> DocumentedRoute {
    let mut declared = InputByMethod::new();
    for (path, item) in paths.paths.iter().filter(|(path, _)| !path.starts_with(TUS_PREFIX)) {
        for (method, operation) in [
            (Method::GET, &item.get),
            (Method::HEAD, &item.head),
            (Method::POST, &item.post),
            (Method::PUT, &item.put),
            (Method::PATCH, &item.patch),
            (Method::DELETE, &item.delete),
            (Method::OPTIONS, &item.options),
        ] {
            let Some(operation) = operation else { continue };
            let input = DeclaredInput::new(&method, path, operation, &schemas);
            declared.insert(method, input);
        }
    }

    (schemas, paths, handlers.route_layer(from_fn_with_state(Arc::new(declared), filter_request)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dry_run_is_recognized_in_any_spelling() {
        for name in ["dry_run", "dry-run", "dryRun", "DRYRUN", "dry", "dyr_run", "dr_run"] {
            assert!(resembles_dry_run(name), "{name}");
        }
        for name in ["run", "rerun", "download", "_", "", "laundry"] {
            assert!(!resembles_dry_run(name), "{name}");
        }
    }

    #[test]
    fn ignored_names_are_encoded_and_bounded() {
        let value =
            |names: &[&str]| ignored_header_value(names.iter().map(|n| (*n).to_owned()).collect());
        assert_eq!(value(&[]), None);
        assert_eq!(value(&["b", "a\r\nX: 1", "b", "ä,"]).unwrap(), "a%0D%0AX%3A+1, b, %C3%A4%2C");
        assert_eq!(value(&["a", &"x".repeat(5000)]).unwrap(), "a, ...");
    }
}
