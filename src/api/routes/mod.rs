//! What programs ask for. Each route is in the document of the API (`/api/openapi.json`), as
//! there is no other way to add one.

mod backends;
mod car;
mod events;
pub(super) mod files;
mod health;
mod history;
mod jobs;
mod nodes;
mod operations;
mod pins;
mod policies;
mod psa;
mod replication;
mod settings;
mod sql;
pub(super) mod types;

use std::sync::{Arc, LazyLock};

use axum::{Json, Router};
use serde_json::Value;
use utoipa::openapi::security::{ApiKey, ApiKeyValue, Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Components, ContentBuilder, Ref, RefOr, Required, ResponseBuilder};
use utoipa::{OpenApi, ToSchema as _};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::error::{Problem, ProblemCode};
use super::provider::Provider;

/// The document without its paths.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "Cairn",
        description = "A volume's state, copies and files. Answers are those of `cairn --json`. \
                       Errors are RFC 9457 problems with a stable `code` and a `hint`. Lists go \
                       on with `next` of the page before as `after`."
    ),
    components(schemas(Problem)),
    security(("token" = []), ("session" = []))
)]
struct Document;

fn described() -> OpenApiRouter<Arc<Provider>> {
    OpenApiRouter::with_openapi(Document::openapi())
        .routes(routes!(health::healthz))
        .routes(routes!(health::readyz))
        .routes(routes!(health::metrics))
        .routes(routes!(health::health))
        .routes(routes!(health::version))
        .routes(routes!(openapi))
        .routes(routes!(replication::status))
        .routes(routes!(replication::pins))
        .routes(routes!(replication::pin_status))
        .routes(routes!(replication::queue))
        .routes(routes!(events::events))
        .routes(routes!(events::follow))
        .routes(routes!(history::history))
        .routes(routes!(files::info))
        .routes(routes!(files::tree))
        .routes(routes!(files::root, files::add_to_root))
        .routes(routes!(files::get, files::put, files::add, files::remove))
        .routes(routes!(car::export))
        .routes(routes!(car::import))
        .routes(routes!(sql::query))
        .routes(routes!(super::tus::routes::options, super::tus::routes::begin))
        .routes(routes!(
            super::tus::routes::show,
            super::tus::routes::send,
            super::tus::routes::forget
        ))
        .routes(routes!(nodes::list))
        .routes(routes!(nodes::check))
        .routes(routes!(nodes::recover))
        .routes(routes!(psa::list, psa::add))
        .routes(routes!(psa::show, psa::replace, psa::remove))
        .routes(routes!(operations::operate))
        .routes(routes!(backends::list, backends::add))
        .routes(routes!(backends::test_url))
        .routes(routes!(backends::show, backends::set, backends::remove))
        .routes(routes!(backends::drain))
        .routes(routes!(backends::recover))
        .routes(routes!(backends::test))
        .routes(routes!(backends::import))
        .routes(routes!(backends::export))
        .routes(routes!(pins::verify))
        .routes(routes!(pins::verify_one))
        .routes(routes!(pins::replicate))
        .routes(routes!(pins::replicate_one))
        .routes(routes!(pins::unpin))
        .routes(routes!(pins::unpin_one))
        .routes(routes!(pins::register))
        .routes(routes!(pins::register_all))
        .routes(routes!(pins::retry))
        .routes(routes!(pins::retry_one))
        .routes(routes!(pins::cancel))
        .routes(routes!(pins::cancel_one))
        .routes(routes!(policies::policies, policies::set, policies::remove))
        .routes(routes!(policies::explain))
        .routes(routes!(settings::settings, settings::change_settings))
        .routes(routes!(jobs::list))
        .routes(routes!(jobs::show, jobs::forget))
}

/// The routes.
pub(super) fn router() -> Router<Arc<Provider>> {
    described().split_for_parts().0
}

/// The document, with what holds for all routes.
static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut document = described().into_openapi();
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
    // A path in a path: the document has no word for that.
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
            // Of the functions' names, several are the same.
            let words = path.split(|c: char| !c.is_ascii_alphanumeric());
            let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
            operation.operation_id = Some(format!("{method}_{}", words.join("_")));
            // An empty file has no body.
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

/// The document, for who reads it here.
pub(super) fn document() -> &'static Value {
    &DOCUMENT
}

/// This document.
#[utoipa::path(get, path = "/api/openapi.json", tag = "about", responses((status = 200, body = Value)))]
async fn openapi() -> Json<&'static Value> {
    Json(document())
}

/// What cannot be done at a path.
pub(super) async fn no_such_method() -> Problem {
    Problem::new(ProblemCode::Method, "this cannot be done at this path")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_says_of_every_route_what_it_answers_and_who_may_ask() {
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
