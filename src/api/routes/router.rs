//! Registers the routes and builds their `OpenAPI` document.
//!
//! Each handler describes itself with `#[utoipa::path]`. The router and the document are both built
//! from one list of those handlers, so no route can be served without being documented. The parts
//! that `utoipa` cannot derive are corrected in the generated document.

use std::sync::{Arc, LazyLock};

use axum::{Json, Router};
use serde_json::{Value, json};
use utoipa::openapi::security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, ContentBuilder, PathItem, Ref, ResponseBuilder};
use utoipa::{OpenApi, ToSchema as _};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::maintenance::{
    backups, fsck, gc, ignore, quotas, restore_points, schedules, snapshots, tokens, trash,
};
use crate::api::error::{Problem, ProblemCode};
use crate::api::provider::Provider;
use crate::api::unknown_input::{DocumentedRoute, filtered};

/// The base of the `OpenAPI` document, to which the routes add their paths.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Cairn",
        description = "Access to a volume's state, copies and files. Responses match `cairn --json`. \
                       Errors are RFC 9457 problems with a stable `code` and a `hint`. To fetch \
                       the next page of a list, pass its `next` value as `after`. The response \
                       header `Cairn-Ignored-Parameters` names the input that had no effect."
    ),
    components(schemas(Problem)),
    security(("token" = []), ("session" = []))
)]
struct Document;

/// Returns every route with its description. [`filtered`] makes each one ignore or refuse the input
/// that its description does not declare.
fn documented_routes() -> OpenApiRouter<Arc<Provider>> {
    let groups =
        [status_routes(), file_routes(), node_routes(), replication_routes(), maintenance_routes()];
    let mut router = OpenApiRouter::with_openapi(Document::openapi());
    for route in groups.into_iter().flatten() {
        router = router.routes(filtered(route));
    }
    router
}

fn status_routes() -> Vec<DocumentedRoute> {
    vec![
        routes!(super::health::healthz),
        routes!(super::health::readyz),
        routes!(super::health::metrics),
        routes!(super::health::health),
        routes!(super::health::version),
        routes!(openapi),
        routes!(super::replication::status),
        routes!(super::ipfs_kit::health::health),
        routes!(super::replication::pins),
        routes!(super::replication::pin_status),
        routes!(super::replication::queue),
        routes!(super::events::events),
        routes!(super::events::follow),
        routes!(super::history::history),
    ]
}

fn file_routes() -> Vec<DocumentedRoute> {
    vec![
        routes!(super::files::info),
        routes!(super::files::tree),
        routes!(super::files::root, super::files::add_to_root),
        routes!(super::files::get, super::files::put, super::files::add, super::files::remove),
        routes!(super::car::export),
        routes!(super::car::import),
        routes!(super::sql::query),
        routes!(crate::api::tus::routes::options, crate::api::tus::routes::begin),
        routes!(
            crate::api::tus::routes::show,
            crate::api::tus::routes::send,
            crate::api::tus::routes::forget
        ),
    ]
}

fn node_routes() -> Vec<DocumentedRoute> {
    vec![
        routes!(super::nodes::list),
        routes!(super::nodes::check),
        routes!(super::nodes::recover),
        routes!(super::nodes::cluster),
        routes!(super::nodes::promote),
        routes!(super::nodes::leave),
    ]
}

fn replication_routes() -> Vec<DocumentedRoute> {
    vec![
        routes!(super::psa::list, super::psa::add),
        routes!(super::psa::show, super::psa::replace, super::psa::remove),
        routes!(super::operations::operate),
        routes!(super::backends::list, super::backends::add),
        routes!(super::backends::test_url),
        routes!(
            super::backends::show,
            super::backends::add_or_change,
            super::backends::set,
            super::backends::remove
        ),
        routes!(super::backends::drain),
        routes!(super::backends::recover),
        routes!(super::backends::test),
        routes!(super::backends::import),
        routes!(super::backends::export),
        routes!(super::pins::verify),
        routes!(super::pins::verify_one),
        routes!(super::pins::replicate),
        routes!(super::pins::replicate_one),
        routes!(super::pins::unpin),
        routes!(super::pins::unpin_one),
        routes!(super::pins::register),
        routes!(super::pins::register_all),
        routes!(super::pins::retry),
        routes!(super::pins::retry_one),
        routes!(super::pins::cancel),
        routes!(super::pins::cancel_one),
        routes!(super::policies::policies, super::policies::set, super::policies::remove),
        routes!(super::policies::explain),
        routes!(super::settings::settings, super::settings::change_settings),
    ]
}

fn maintenance_routes() -> Vec<DocumentedRoute> {
    vec![
        routes!(super::jobs::list),
        routes!(super::jobs::show, super::jobs::forget),
        routes!(snapshots::list, snapshots::create),
        routes!(snapshots::show, snapshots::remove),
        routes!(snapshots::restore),
        routes!(restore_points::versions),
        routes!(restore_points::diff),
        routes!(restore_points::restore),
        routes!(schedules::list),
        routes!(schedules::set, schedules::remove),
        routes!(schedules::run),
        routes!(backups::operate),
        routes!(backups::export),
        routes!(backups::import),
        routes!(backups::list),
        routes!(backups::verify),
        routes!(trash::list),
        routes!(trash::restore),
        routes!(quotas::list, quotas::set, quotas::remove),
        routes!(ignore::list, ignore::change),
        routes!(gc::collect),
        routes!(fsck::check),
        routes!(tokens::list, tokens::create),
        routes!(tokens::revoke),
    ]
}

/// Returns the router for all API routes.
pub(crate) fn router() -> Router<Arc<Provider>> {
    let (router, _document) = documented_routes().split_for_parts();
    router
}

/// The `OpenAPI` document, including the security schemes and the default error response.
static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut document = documented_routes().into_openapi();
    add_security_schemes(document.components.get_or_insert_with(Components::new));

    // `OpenAPI` has no syntax for wildcard path parameters, so `{*path}` becomes `{path}`.
    for (path, item) in std::mem::take(&mut document.paths.paths) {
        document.paths.paths.insert(path.replace("{*", "{"), item);
    }

    for (path, item) in &mut document.paths.paths {
        complete_operations(path, item);
    }

    // Strings and numbers always serialize.
    let mut document = serde_json::to_value(document).unwrap_or_default();
    describe_bodies(&mut document);
    allow_overlap(&mut document["components"]["schemas"]["GcLocation"]);
    document
});

/// Lets a value match several variants of `schema`, as it can if one variant takes any fields.
/// `utoipa` describes every enum with `oneOf`, which demands exactly one match.
fn allow_overlap(schema: &mut Value) {
    if let Some(variants) = schema.as_object_mut().and_then(|schema| schema.remove("oneOf")) {
        schema["anyOf"] = variants;
    }
}

fn add_security_schemes(components: &mut Components) {
    let bearer = Http::new(HttpAuthScheme::Bearer);
    let cookie = ApiKey::Cookie(ApiKeyValue::new("cairn_VOLUME"));
    components.add_security_scheme("token", SecurityScheme::Http(bearer));
    components.add_security_scheme("session", SecurityScheme::ApiKey(cookie));
}

/// Gives each operation on `path` its ID and the default error response.
fn complete_operations(path: &str, item: &mut PathItem) {
    let schema = Ref::from_schema_name(Problem::name());
    let content = ContentBuilder::new().schema(Some(schema)).build();
    let problem = ResponseBuilder::new()
        .description("What went wrong, and what to do")
        .content("application/problem+json", content)
        .build();

    // Derive the operation ID from the path because handler names are not unique.
    let segments = path.split(|c: char| !c.is_ascii_alphanumeric());
    let segments: Vec<&str> = segments.filter(|segment| !segment.is_empty()).collect();

    let operations = [
        ("get", &mut item.get),
        ("put", &mut item.put),
        ("post", &mut item.post),
        ("delete", &mut item.delete),
        ("patch", &mut item.patch),
        ("head", &mut item.head),
        ("options", &mut item.options),
    ];
    for (method, operation) in operations {
        let Some(operation) = operation else { continue };
        operation.operation_id = Some(format!("{method}_{}", segments.join("_")));
        operation.responses.responses.insert("default".to_owned(), problem.clone().into());
    }
}

/// Returns the members of a JSON object.
fn members(object: Option<&mut Value>) -> impl Iterator<Item = (&String, &mut Value)> {
    object.and_then(Value::as_object_mut).into_iter().flatten()
}

/// Describes the bodies that handlers declare as `Vec<u8>` as binary data, not as JSON arrays.
/// Returns whether `body` is a plain byte stream.
fn describe_binary(body: &mut Value) -> bool {
    let mut is_stream = false;
    for (media_type, media) in members(body.get_mut("content")) {
        // `utoipa` describes `Vec<u8>` as an array of integers.
        if media_type == "application/json" || media["schema"]["items"]["type"] != "integer" {
            continue;
        }

        let binary = json!({ "type": "string", "format": "binary" });
        media["schema"] = if media_type == "multipart/form-data" {
            json!({ "type": "object", "properties": { "file": binary }, "required": ["file"] })
        } else {
            is_stream = true;
            binary
        };
    }

    is_stream
}

/// Returns whether `body` refers to one of `schemas` that is an object without required fields.
fn has_only_optional_fields(body: &Value, schemas: &Value) -> bool {
    let Some(reference) = body["content"]["application/json"]["schema"]["$ref"].as_str() else {
        return false;
    };
    let name = reference.rsplit_once('/').map_or(reference, |(_, name)| name);
    schemas[name]["type"] == "object" && schemas[name]["required"].is_null()
}

/// Corrects the descriptions of bodies where `utoipa` cannot derive them from the Rust types.
fn describe_bodies(document: &mut Value) {
    let schemas = document["components"]["schemas"].clone();
    for (_, item) in members(document.get_mut("paths")) {
        for (_, operation) in members(Some(item)) {
            for (_, response) in members(operation.get_mut("responses")) {
                describe_binary(response);
            }
            let Some(body) = operation.get_mut("requestBody") else { continue };
            // A file may be empty, and a missing JSON body is read as `{}`.
            if describe_binary(body) || has_only_optional_fields(body, &schemas) {
                body["required"] = false.into();
            }
        }
    }
}

/// Returns the `OpenAPI` document.
pub(crate) fn document() -> &'static Value {
    &DOCUMENT
}

/// Get this API description.
#[utoipa::path(get, path = "/api/openapi.json", tag = "about", responses((status = 200, body = Value)))]
pub(super) async fn openapi() -> Json<&'static Value> {
    Json(document())
}

/// Responds with 405 for a method that the path does not support.
pub(crate) async fn no_such_method() -> Problem {
    Problem::new(ProblemCode::Method, "method not allowed for this path")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openapi_documents_responses_and_security() {
        let document = document();
        assert!(document["openapi"].as_str().unwrap().starts_with("3.1"));
        let paths = document["paths"].as_object().unwrap();
        assert!(paths.len() > 10);

        let mut ids = std::collections::HashSet::new();
        for (path, item) in paths {
            for (method, operation) in item.as_object().unwrap() {
                let at = format!("{method} {path}");
                assert!(operation["summary"].is_string(), "{at}");
                assert!(ids.insert(operation["operationId"].as_str().unwrap()), "{at}");
                assert!(operation["responses"]["default"].is_object(), "{at}");
                assert!(operation["responses"].as_object().unwrap().len() > 1, "{at}");
            }
        }
        assert!(document["components"]["schemas"]["Problem"].is_object());
    }
}
