//! Renders the `OpenAPI` document as an HTML reference of routes and types.
//!
//! The page is generated from the same document that `/api/openapi.json` serves. Routes are grouped
//! by their first tag. A part that the document lacks is left empty, so rendering cannot fail.

use std::collections::BTreeMap;

use axum::Extension;
use maud::{Markup, html};
use serde_json::Value;

use crate::api::auth::Caller;
use crate::api::dashboard::components::{capital, inline_code};
use crate::api::dashboard::view::{Layout, Visitor};
use crate::api::routes::document;

/// Returns the string under `key` in a JSON object, or an empty string if there is none.
fn string_field<'v>(value: &'v Value, key: &str) -> &'v str {
    value[key].as_str().unwrap_or_default()
}

/// Returns a short description of a schema: its name or its type.
fn type_name(schema: &Value) -> String {
    if let Some(name) = schema["$ref"].as_str() {
        return name.rsplit('/').next().unwrap_or_default().to_owned();
    }
    if schema["items"].is_object() {
        return format!("list of {}", type_name(&schema["items"]));
    }

    match &schema["type"] {
        Value::String(name) => name.clone(),
        Value::Array(names) => {
            let names = names.iter().filter_map(Value::as_str).filter(|name| *name != "null");
            names.collect::<Vec<_>>().join(" or ")
        }
        _ => "anything".to_owned(),
    }
}

/// Describes the first media type of a `content` object: by its schema if it is JSON, and by its
/// name otherwise.
fn body_type(content: &Value) -> Option<String> {
    let (media_type, media) = content.as_object()?.iter().next()?;
    if media_type.ends_with("json") {
        return Some(type_name(&media["schema"]));
    }
    Some(media_type.clone())
}

/// Renders one route, with its parameters, its request body and its 200 response.
fn route_section(method: &str, path: &str, operation: &Value) -> Markup {
    let parameters = operation["parameters"].as_array().map_or(&[][..], Vec::as_slice);
    html! {
        details {
            summary { code { (method.to_uppercase()) " " (path) } }
            p {
                (inline_code(string_field(operation, "summary"))) " "
                (inline_code(string_field(operation, "description")))
            }
            @if !parameters.is_empty() {
                dl {
                    @for parameter in parameters {
                        dt {
                            code { (string_field(parameter, "name")) } " "
                            span.quiet { (type_name(&parameter["schema"])) }
                        }
                        dd { (inline_code(string_field(parameter, "description"))) }
                    }
                }
            }
            @if let Some(body) = body_type(&operation["requestBody"]["content"]) {
                p { "Request body: " code { (body) } "." }
            }
            @if let Some(response) = body_type(&operation["responses"]["200"]["content"]) {
                p { "Response: " code { (response) } "." }
            }
        }
    }
}

/// Renders a named schema with its fields, and names the schemas whose fields it includes.
fn schema_section(name: &str, schema: &Value) -> Markup {
    let compositions = ["allOf", "anyOf", "oneOf"];
    let parts = compositions.into_iter().filter_map(|key| schema[key].as_array()).flatten();
    let included = parts.clone().filter(|part| part["$ref"].is_string());
    let objects = std::iter::once(schema).chain(parts);
    let fields = objects.filter_map(|object| object["properties"].as_object()).flatten();
    html! {
        details {
            summary { code { (name) } }
            p { (inline_code(string_field(schema, "description"))) }
            @for part in included { p { "See also the fields of " code { (type_name(part)) } "." } }
            dl {
                @for (field, property) in fields {
                    dt { code { (field) } " " span.quiet { (type_name(property)) } }
                    dd { (inline_code(string_field(property, "description"))) }
                }
            }
        }
    }
}

/// Serves `GET /api`.
pub(crate) async fn reference(Extension(caller): Extension<Caller>) -> Markup {
    let document = document();
    let mut routes_by_tag: BTreeMap<&str, Vec<Markup>> = BTreeMap::new();
    for (path, item) in document["paths"].as_object().into_iter().flatten() {
        for (method, definition) in item.as_object().into_iter().flatten() {
            let tag = definition["tags"][0].as_str().unwrap_or("other");
            routes_by_tag.entry(tag).or_default().push(route_section(method, path, definition));
        }
    }

    let schemas = document["components"]["schemas"].as_object();
    let body = html! {
        h1 { "API reference" }
        p { (inline_code(string_field(&document["info"], "description"))) }
        p { a href="/api/openapi.json" { "openapi.json" } " is the machine-readable version." }
        h2 { "Requests" }
        @for (tag, sections) in &routes_by_tag {
            details.reference {
                summary { (capital(tag)) " " span.quiet { "(" (sections.len()) ")" } }
                @for section in sections { (section) }
            }
        }
        h2 { "Types" }
        details.reference {
            summary { "Request and response bodies" }
            @for (name, schema) in schemas.into_iter().flatten() { (schema_section(name, schema)) }
        }
    };
    Layout::new("API", Visitor::Known(&caller)).render(&body)
}
