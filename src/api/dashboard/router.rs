//! Maps paths to dashboard pages.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};

use super::pages::backends::{add, detail, drain, list, moves};
use super::pages::backups::{create, schedules, target};
use super::pages::past::{browse, deleted, history, restore, trash};
use super::pages::{
    activity, cluster, events, file, file_edits, files, ignore, overview, pin, pins, policies,
    reference, sign_in, snapshots, trends, upload,
};
use super::response::ErrorPage;
use crate::api::auth::middleware::wants_page;
use crate::api::error::{Problem, ProblemCode};
use crate::api::provider::Provider;

/// Responds with `problem` as a page.
pub(crate) fn error_page(problem: Problem) -> Response {
    ErrorPage(problem).into_response()
}

/// Responds with 404 for an unknown path, as HTML or JSON depending on the client.
pub(crate) async fn not_found(uri: Uri, headers: HeaderMap) -> Response {
    let problem = Problem::new(ProblemCode::NotFound, "page or endpoint not found");
    if wants_page(uri.path(), &headers) {
        return error_page(problem.hint("use the navigation links above"));
    }
    problem.into_response()
}

/// Returns the router for the dashboard's pages and assets.
pub(crate) fn router() -> Router<Arc<Provider>> {
    Router::new()
        .route("/", get(overview::overview))
        .route("/files", get(files::files).post(files::upload))
        .route(
            "/files/folder",
            get(file_edits::new_folder_form)
                .post(file_edits::create_folder)
                .put(upload::ensure_folder),
        )
        .route("/files/rename", get(file_edits::rename_form).post(file_edits::rename))
        .route("/files/delete", get(file_edits::delete_form).post(file_edits::delete))
        .route("/file", get(file::file).post(file::change))
        .route("/file/export", get(file::export))
        .route("/pins", get(pins::pins).post(pin::change))
        .route("/pins/{cid}", get(pin::pin))
        .route("/snapshots", get(snapshots::snapshots).post(snapshots::change))
        .route("/backups", get(schedules::backups).post(schedules::change))
        .route("/backups/new", get(create::form_page).post(create::create))
        .route("/backups/download", get(target::download))
        .route("/backups/target", get(target::target).post(target::change))
        .route("/versions", get(history::history))
        .route("/versions/download", get(history::download))
        .route("/restore", get(restore::preview_page).post(restore::restore))
        .route("/deleted", get(deleted::deleted))
        .route("/past", get(browse::browse))
        .route("/trash", get(trash::trash).post(trash::restore))
        .route("/cluster", get(cluster::cluster).post(cluster::change))
        .route("/backends", get(list::backends).post(list::change))
        // These are not below `/backends/`, where they would hide the page of a backend with that ID.
        .route("/add-backend", get(add::choose).post(add::add))
        .route("/move", get(moves::page).post(moves::change))
        .route("/backends/{id}", get(detail::backend).post(detail::change))
        .route("/backends/{id}/drain", get(drain::preview_page))
        .route("/backends/{id}/remove", get(detail::removal))
        .route("/policies/ignore", get(ignore::rules).post(ignore::change))
        .route("/policies", get(policies::policies).post(policies::change))
        .route("/activity", get(activity::activity).post(activity::change))
        .route("/events", get(events::events))
        .route("/trends", get(trends::trends).post(trends::change))
        .route("/api", get(reference::reference))
        .route("/sign-in", get(sign_in::form_page).post(sign_in::begin))
        .route("/sign-out", post(sign_in::end))
        .route("/assets/{name}", get(super::assets::asset))
}
