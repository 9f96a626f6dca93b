//! Registers the routes and builds their `OpenAPI` document.

use std::sync::{Arc, LazyLock};

use axum::{Json, Router};
use serde_json::Value;
use utoipa::openapi::security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, ContentBuilder, Ref, RefOr, Required, ResponseBuilder};
use utoipa::{OpenApi, ToSchema as _};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::api::error::{Problem, ProblemCode};
use crate::api::provider::Provider;

/// The base of the `OpenAPI` document, to which the routes add their paths.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Cairn",
        description = "Access to a volume's state, copies and files. Responses match `cairn --json`. \
                       Errors are RFC 9457 problems with a stable `code` and a `hint`. To fetch \
                       the next page of a list, pass its `next` value as `after`."
    ),
    components(schemas(Problem)),
    security(("token" = []), ("session" = []))
)]
struct Document;

fn documented_routes() -> OpenApiRouter<Arc<Provider>> {
    OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(super::health::healthz))
        .routes(routes!(super::health::readyz))
        .routes(routes!(super::health::metrics))
        .routes(routes!(super::health::health))
        .routes(routes!(super::health::version))
        .routes(routes!(openapi))
        .routes(routes!(super::replication::status))
        .routes(routes!(super::replication::pins))
        .routes(routes!(super::replication::pin_status))
        .routes(routes!(super::replication::queue))
        .routes(routes!(super::events::events))
        .routes(routes!(super::events::follow))
        .routes(routes!(super::history::history))
        .routes(routes!(super::files::info))
        .routes(routes!(super::files::tree))
        .routes(routes!(super::files::root, super::files::add_to_root))
        .routes(routes!(
            super::files::get,
            super::files::put,
            super::files::add,
            super::files::remove
        ))
        .routes(routes!(super::car::export))
        .routes(routes!(super::car::import))
        .routes(routes!(super::sql::query))
        .routes(routes!(crate::api::tus::routes::options, crate::api::tus::routes::begin))
        .routes(routes!(
            crate::api::tus::routes::show,
            crate::api::tus::routes::send,
            crate::api::tus::routes::forget
        ))
        .routes(routes!(super::nodes::list))
        .routes(routes!(super::nodes::check))
        .routes(routes!(super::nodes::recover))
        .routes(routes!(super::psa::list, super::psa::add))
        .routes(routes!(super::psa::show, super::psa::replace, super::psa::remove))
        .routes(routes!(super::operations::operate))
        .routes(routes!(super::backends::list, super::backends::add))
        .routes(routes!(super::backends::test_url))
        .routes(routes!(super::backends::show, super::backends::set, super::backends::remove))
        .routes(routes!(super::backends::drain))
        .routes(routes!(super::backends::recover))
        .routes(routes!(super::backends::test))
        .routes(routes!(super::backends::import))
        .routes(routes!(super::backends::export))
        .routes(routes!(super::pins::verify))
        .routes(routes!(super::pins::verify_one))
        .routes(routes!(super::pins::replicate))
        .routes(routes!(super::pins::replicate_one))
        .routes(routes!(super::pins::unpin))
        .routes(routes!(super::pins::unpin_one))
        .routes(routes!(super::pins::register))
        .routes(routes!(super::pins::register_all))
        .routes(routes!(super::pins::retry))
        .routes(routes!(super::pins::retry_one))
        .routes(routes!(super::pins::cancel))
        .routes(routes!(super::pins::cancel_one))
        .routes(routes!(super::policies::policies, super::policies::set, super::policies::remove))
        .routes(routes!(super::policies::explain))
        .routes(routes!(super::settings::settings, super::settings::change_settings))
        .routes(routes!(super::jobs::list))
        .routes(routes!(super::jobs::show, super::jobs::forget))
}

/// Returns the router for all API routes.
pub(crate) fn router() -> Router<Arc<Provider>> {
    documented_routes().split_for_parts().0
}

/// The `OpenAPI` document, including the security schemes and the default error response.
static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut document = documented_routes().into_openapi();
    let components = document.components.get_or_insert_with(Components::new);
    let cookie = ApiKey::Cookie(ApiKeyValue::new("cairn_VOLUME"));
    components
        .add_security_scheme("token", SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer)));
    components.add_security_scheme("session", SecurityScheme::ApiKey(cookie));
    let problem = Ref::from_schema_name(Problem::name());
    let problem = ContentBuilder::new().schema(Some(problem)).build();
    let problem = ResponseBuilder::new()
        .description("What went wrong, and what to do")
        .content("application/problem+json", problem)
        .build();
    // `OpenAPI` has no syntax for wildcard path parameters.
    let paths = std::mem::take(&mut document.paths.paths);
    document
        .paths
        .paths
        .extend(paths.into_iter().map(|(path, item)| (path.replace("{*", "{"), item)));
    for (path, item) in &mut document.paths.paths {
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
            // Derive the operation ID from the path because handler names are not unique.
            let words = path.split(|c: char| !c.is_ascii_alphanumeric());
            let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
            operation.operation_id = Some(format!("{method}_{}", words.join("_")));
            // The body is optional because a file may be empty.
            if let Some(RefOr::T(body)) = &mut operation.request_body
                && body.content.contains_key("application/octet-stream")
            {
                body.required = Some(Required::False);
            }
            operation.responses.responses.insert("default".to_owned(), problem.clone().into());
        }
    }
    // Strings and numbers always serialize.
    serde_json::to_value(document).unwrap_or_default()
});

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
