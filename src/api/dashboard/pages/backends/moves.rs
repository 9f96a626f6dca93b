//! The page that moves copies between backends, and the progress of all moves.
//!
//! A *migration* moves copies from one backend to another, and a *rebalance* from fuller backends to
//! emptier ones. Each is previewed before it starts, and then runs in the background until it is
//! done or stopped.

use axum::response::IntoResponse;
use cairnfs_volume::protocol::operations::backend::migration::{
    Migrate, MigrationReport, Rebalance, ReplaceBackend,
};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, Move};
use cairnfs_volume::protocol::operations::status::volume::{Location, VolumeStatus};
use cairnfs_volume::protocol::outcome::{Outcome, Report};
use maud::{Markup, html};

use crate::api::action::IntoAction;
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    button, bytes, counted, primary_button, progress, sentence,
};
use crate::api::dashboard::fields::Fields;
use crate::api::dashboard::input::Input;
use crate::api::dashboard::outcome::sentences;
use crate::api::dashboard::response::{FormResult, rejected};
use crate::api::dashboard::view::View;
use crate::api::error::{Problem, ProblemCode};

const FROM: Input =
    Input::new("from", "From", "Its copies are released once the new ones are verified.");
const TO: Input = Input::new("to", "To", "A backend that has a copy already needs no other.");
const FOLDER: Input = Input::new("folder", "Folder", "Leave empty for all files.");

fn migration(fields: &Fields) -> Migrate {
    Migrate {
        from: fields.value("from").to_owned(),
        to: fields.value("to").to_owned(),
        path: fields.non_empty("folder").map(String::into_bytes),
        wait: false,
        dry_run: false,
        stop: false,
    }
}

const REBALANCE: Rebalance = Rebalance { wait: false, dry_run: false, stop: false };

/// What a move would do.
struct Preview {
    outcome: Outcome,
    has_work: bool,
}

impl Preview {
    fn new(outcome: Outcome, report: &MigrationReport) -> Self {
        Self { outcome, has_work: !report.job.is_idle() }
    }

    /// Previews the move that `fields` describe.
    async fn of(view: &View, fields: &Fields) -> Result<Self, Problem> {
        let preview = if fields.value("do") == "rebalance" {
            let report = view.call(Rebalance { dry_run: true, ..REBALANCE }).await;
            report.map(|report| Self::new(report.outcome(), &report.migration))
        } else {
            let report = view.call(Migrate { dry_run: true, ..migration(fields) }).await;
            report.map(|report| Self::new(report.outcome(), &report))
        };

        match preview {
            // A large volume must not keep its copies from being moved.
            Err(problem) if problem.code == ProblemCode::Timeout => {
                let outcome =
                    Outcome::new("The preview takes too long, but the move can be started.");
                Ok(Self { outcome, has_work: true })
            }
            preview => preview,
        }
    }
}

/// Serves `GET /move?from=`: the form, or with `do=migrate` or `do=rebalance` the preview.
pub(crate) async fn page(view: View, mut fields: Fields) -> FormResult {
    view.caller.need(Role::Admin)?;
    if fields.non_empty("do").is_none() {
        return Ok(form_page(&view, &fields).await?.into_response());
    }

    match Preview::of(&view, &fields).await {
        Ok(preview) => Ok(preview_page(&view, &fields, &preview).into_response()),
        Err(problem) if matches!(problem.code, ProblemCode::Usage | ProblemCode::NotFound) => {
            // The backends come from lists, so it is the folder that is not found.
            let field = if problem.code == ProblemCode::NotFound { FOLDER.name } else { TO.name };
            fields.reject(field, problem.detail);
            Ok(rejected(form_page(&view, &fields).await?))
        }
        Err(problem) => Err(problem.into()),
    }
}

async fn form_page(view: &View, fields: &Fields) -> Result<Markup, Problem> {
    let status = view.call(GetStatus {}).await?;
    let ids = status.backends.iter().map(|backend| backend.id.as_str()).filter(|id| *id != "local");
    let choices: Vec<_> = ids.map(|id| (id, id)).collect();
    // The first destination is the default, and should differ from the source.
    let source = fields.raw("from").or(choices.first().map(|(id, _)| *id));
    let mut destinations = choices.clone();
    destinations.sort_by_key(|(id, _)| Some(*id) == source);

    let body = html! {
        nav.way aria-label="Backends" { a href="/backends" { "All backends" } }
        h1 { "Move copies" }
        div #moves data-live { (progress_section(view, &status)) }
        @if choices.len() < 2 {
            p.empty { "Moving copies needs two backends. " a href="/add-backend" { "Add a backend" } }
        } @else {
            form method="get" action="/move" {
                div.grid {
                    (FROM.select(fields, &choices))
                    (TO.select(fields, &destinations))
                    (FOLDER.text(fields))
                }
                p.actions { (primary_button("migrate", "Preview")) }
            }
            h2 { "Rebalance" }
            p { "Moves copies from fuller backends to emptier ones of the same tier." }
            p.actions { a.button href="/move?do=rebalance" { "Preview a rebalance" } }
        }
    };
    Ok(view.page("Backends", &body))
}

fn preview_page(view: &View, fields: &Fields, preview: &Preview) -> Markup {
    let body = html! {
        nav.way aria-label="Backends" {
            a href="/backends" { "All backends" } " / " a href="/move" { "Move copies" }
        }
        h1 { @if preview.has_work { "Move these copies?" } @else { "Nothing to move" } }
        div #preview data-dated { (sentences(&preview.outcome)) }
        form.actions method="post" action="/move" {
            @for Input { name, .. } in [FROM, TO, FOLDER] {
                input type="hidden" name=(name) value=(fields.value(name));
            }
            @if preview.has_work { (primary_button(fields.value("do"), "Start moving")) }
            a.button href="/backends" { "Cancel" }
        }
    };
    view.page("Backends", &body)
}

/// Handles `POST /move`: starts a move, or stops the one whose kind is in the field `stop`.
pub(crate) async fn change(view: View, fields: Fields) -> FormResult {
    let action = match (fields.value("do"), fields.value("stop")) {
        ("migrate", _) => migration(&fields).into_action(),
        ("rebalance", _) => REBALANCE.into_action(),
        (_, "migrate") => Migrate { stop: true, ..migration(&fields) }.into_action(),
        (_, "rebalance") => Rebalance { stop: true, ..REBALANCE }.into_action(),
        (_, "replace") => {
            let old = fields.value("from").to_owned();
            ReplaceBackend { old, url: None, dropped: Vec::new(), wait: false, stop: true }
                .into_action()
        }
        _ => return Err(fields.unknown()),
    };
    view.change(action?, "/backends").await
}

/// Renders the moves and the drains that are in progress, each with its Stop button.
pub(crate) fn progress_section(view: &View, status: &VolumeStatus) -> Markup {
    let can_stop = view.caller.need_all_files().is_ok();
    // A replacement drains its old backend.
    let is_replaced = |backend: &Location| {
        status.moves.iter().filter_map(Move::replacement).any(|(old, _)| old == backend.id)
    };
    let is_drained =
        |backend: &&Location| backend.is(|details| details.draining) && !is_replaced(backend);

    html! {
        @for job in &status.moves { (move_notice(job, can_stop)) }
        @for backend in status.backends.iter().filter(is_drained) {
            (drain_notice(backend, status, can_stop))
        }
    }
}

fn move_notice(job: &Move, can_stop: bool) -> Markup {
    let title = match job.replacement() {
        Some((old, new)) => format!("Replacing {old} with {new}"),
        None => format!("Moving copies {}", job.route()),
    };

    html! {
        div.notice {
            p {
                strong { (title) ":" } " "
                @if job.moved + job.left == 0 {
                    "looking for copies to move."
                } @else {
                    (progress(&title, job.moved, Some(job.moved + job.left)))
                    ", " (bytes(job.left_bytes)) " remaining."
                }
            }
            @for obstacle in job.obstacles() { p.warn { (sentence(&obstacle)) } }
            @if can_stop {
                form.actions method="post" action="/move" {
                    input type="hidden" name="from" value=[&job.from];
                    input type="hidden" name="to" value=[&job.to];
                    button type="submit" name="stop" value=(job.kind) { "Stop" }
                }
            }
        }
    }
}

/// Renders the progress of a drain, and says if the other backends are too few to finish it.
pub(super) fn drain_notice(backend: &Location, status: &VolumeStatus, can_stop: bool) -> Markup {
    let id = &backend.id;
    let is_empty = backend.copies == 0;
    let is_blocked = !is_empty && status.places < status.wanted_places;
    html! {
        div.notice.warn[is_blocked] {
            p {
                @if is_empty {
                    strong { (id) " is drained," } " and can be removed."
                } @else {
                    strong { "Draining " (id) ":" } " "
                    (counted(backend.copies, "copy is", "copies are")) " left to move."
                    @if is_blocked { " The drain is blocked until another backend can take them." }
                }
            }
            @if can_stop {
                form.actions method="post" action={ "/backends/" (id) } {
                    @if is_empty { a.button href={ "/backends/" (id) "/remove" } { "Remove…" } }
                    @if is_blocked { a.button href="/add-backend" { "Add a backend" } }
                    (button("stop_drain", "Stop draining"))
                }
            }
        }
    }
}
