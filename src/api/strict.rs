//! Rejects the query parameters and request bodies that a route's `OpenAPI` description does not
//! declare, so that a handler never runs with input that it would ignore.
//!
//! The fields of a declared JSON body are checked by its type, which denies unknown fields.

use std::collections::HashMap;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::{FromRequest as _, Request, State};
use axum::http::Method;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use http_body::Body as _;
use serde_json::{Map, Value};
use utoipa::openapi::RefOr;
use utoipa::openapi::path::{Operation, ParameterIn};
use utoipa_axum::router::UtoipaMethodRouter;

use super::error::{Problem, usage};
use super::extract::unreadable_body;
use super::provider::Provider;
use crate::types::printable;

/// The handlers of one path, with their `OpenAPI` description.
pub(super) type DocumentedRoute = UtoipaMethodRouter<Arc<Provider>>;

/// The routes of the tus protocol, which has its own rules for requests and errors.
const TUS_PREFIX: &str = "/api/uploads";
/// The routes of the Pinning Service API, which has its own error format.
const PINNING_PREFIX: &str = "/psa/";

/// The input that one method of a route declares.
struct DeclaredInput {
    parameters: Vec<String>,
    has_body: bool,
}

impl DeclaredInput {
    fn of(operation: &Operation) -> Self {
        let parameters = operation.parameters.iter().flatten().filter_map(|one| match one {
            RefOr::T(one) if one.parameter_in == ParameterIn::Query => Some(one.name.clone()),
            _ => None,
        });
        Self { parameters: parameters.collect(), has_body: operation.request_body.is_some() }
    }

    fn accepted_parameters(&self) -> String {
        if self.parameters.is_empty() {
            return "this route accepts no query parameters".into();
        }
        format!("accepted parameters: {}", self.parameters.join(", "))
    }

    fn check_query(&self, query: &str) -> Result<(), Problem> {
        let mut seen = Vec::new();
        for (name, _) in url::form_urlencoded::parse(query.as_bytes()) {
            if !self.parameters.iter().any(|known| *known == name) {
                let (name, accepted) = (printable(&name), self.accepted_parameters());
                let body = if self.has_body { " (it also takes a request body)" } else { "" };
                return Err(usage(format!("unknown query parameter `{name}`; {accepted}{body}")));
            }
            if seen.contains(&name) {
                return Err(usage(format!("query parameter `{name}` is given more than once")));
            }
            seen.push(name);
        }
        Ok(())
    }

    /// Accepts an empty body or `{}`, which some clients send with every request.
    fn check_undeclared_body(&self, body: &[u8]) -> Result<(), Problem> {
        if body.trim_ascii().is_empty() {
            return Ok(());
        }
        let unexpected = match serde_json::from_slice::<Map<String, Value>>(body) {
            Ok(fields) => match fields.keys().next() {
                Some(name) => format!("unknown field `{}`", printable(name)),
                None => return Ok(()),
            },
            Err(_) => "unexpected request body".to_owned(),
        };
        let accepted = self.accepted_parameters();
        Err(usage(format!("{unexpected}: this route accepts no request body; {accepted}")))
    }

    async fn check(&self, request: Request) -> Result<Request, Problem> {
        self.check_query(request.uri().query().unwrap_or_default())?;
        if self.has_body || request.body().is_end_stream() {
            return Ok(request);
        }
        let (parts, body) = request.into_parts();
        let body = Bytes::from_request(Request::from_parts(parts.clone(), body), &()).await;
        self.check_undeclared_body(&body.map_err(unreadable_body)?)?;
        Ok(Request::from_parts(parts, Body::empty()))
    }
}

type InputByMethod = HashMap<Method, DeclaredInput>;

async fn check(
    State(declared): State<Arc<InputByMethod>>,
    request: Request,
    next: Next,
) -> Response {
    // A GET handler also serves HEAD.
    let input = declared.get(request.method()).or_else(|| declared.get(&Method::GET));
    let Some(input) = input else { return next.run(request).await };
    let is_pinning = request.uri().path().starts_with(PINNING_PREFIX);
    match input.check(request).await {
        Ok(request) => next.run(request).await,
        Err(problem) if is_pinning => problem.for_pins().into_response(),
        Err(problem) => problem.into_response(),
    }
}

/// Makes `route` reject the input that its description does not declare.
pub(super) fn strict((schemas, paths, handlers): DocumentedRoute) -> DocumentedRoute {
    let mut declared = InputByMethod::new();
    for (_, item) in paths.paths.iter().filter(|(path, _)| !path.starts_with(TUS_PREFIX)) {
        for (method, operation) in [
            (Method::GET, &item.get),
            (Method::HEAD, &item.head),
            (Method::POST, &item.post),
            (Method::PUT, &item.put),
            (Method::PATCH, &item.patch),
            (Method::DELETE, &item.delete),
            (Method::OPTIONS, &item.options),
        ] {
            declared.extend(operation.as_ref().map(|one| (method, DeclaredInput::of(one))));
        }
    }
    (schemas, paths, handlers.route_layer(from_fn_with_state(Arc::new(declared), check)))
}
