//! Shows the progress or the result of a job, on the page that started it.
//!
//! After a form has run a change, the browser is redirected to a page whose URL names the job. The
//! words are those of the response's own [`Outcome`]; a few responses also get a table or a link.

use cairnfs_base::types::path_in_url;
use cairnfs_volume::protocol::operations::backend::heal::SimulateLoss;
use cairnfs_volume::protocol::operations::pins::MapPins;
use cairnfs_volume::protocol::operations::policy::{PolicyChange, SetPolicy};
use cairnfs_volume::protocol::operations::restore_points::RestorePath;
use cairnfs_volume::protocol::outcome::{Outcome, Verdict};
use cairnfs_volume::protocol::request::Request;
use maud::{Markup, html};
use serde::Deserialize;

use super::components::{capital, inline_code, progress, sentence};
use super::reports;
use crate::api::jobs::{Job, JobState};

/// Returns the CSS class that gives a verdict its colour.
pub(super) fn verdict_class(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Success => "good",
        Verdict::Partial => "warn",
        Verdict::Failure => "bad",
    }
}

/// Renders a job as a notice, which refreshes while the job is running.
pub(super) fn notice(job: &Job) -> Markup {
    let (class, body) = match job.state {
        JobState::Running => ("warn", running_body(job)),
        JobState::Failed => ("bad", failure_body(job)),
        JobState::Done => (verdict_class(verdict(job)), result_body(job)),
    };

    html! {
        div id={ "job-" (job.id) } class={ "outcome notice " (class) } role="status"
            data-live[job.state == JobState::Running] data-job=(job.id) { (body) }
    }
}

fn running_body(job: &Job) -> Markup {
    html! {
        p { strong { "In progress: " (job.what) "." } }
        p {
            @if let Some(report) = &job.progress {
                (capital(&report.what)) ": " (progress(&report.what, report.done, report.total)) ". "
            }
            a href="/activity" { "The job continues if you leave this page." }
        }
    }
}

fn failure_body(job: &Job) -> Markup {
    html! {
        p { strong { "Could not " (job.what) "." } }
        @if let Some(problem) = &job.problem { p.lines { (sentence(problem)) } }
    }
}

/// Returns the response of a finished job, if its request was an `R`.
fn response_to<R: Request>(job: &Job) -> Option<R::Response> {
    let answer = job.answer.as_ref().filter(|_| job.operation == R::NAME)?;
    R::Response::deserialize(answer).ok()
}

/// Returns how a finished job went. A simulation that predicts a loss is shown like a failure.
fn verdict(job: &Job) -> Verdict {
    let predicts_loss = response_to::<SimulateLoss>(job)
        .is_some_and(|loss| loss.lost.contents + loss.uncertain.contents > 0);
    if predicts_loss {
        return Verdict::Failure;
    }
    job.outcome.as_ref().map_or(Verdict::Success, Outcome::verdict)
}

fn result_body(job: &Job) -> Markup {
    if let Some(map) = response_to::<MapPins>(job) {
        return reports::map(&map);
    }
    if let Some(loss) = response_to::<SimulateLoss>(job) {
        return reports::loss(&loss);
    }
    let Some(outcome) = &job.outcome else { return html! { p { "Finished: " (job.what) "." } } };

    let restored = response_to::<RestorePath>(job);
    html! {
        (sentences(outcome))
        @if let Some(PolicyChange::Preview(preview)) = response_to::<SetPolicy>(job) {
            (reports::preview(&preview))
        }
        @if let Some(name) = restored.as_ref().and_then(|restored| restored.undo_point()) {
            p {
                "The previous files are in "
                a href={ "/past?at=" (path_in_url(name.as_bytes())) } { (name) } "."
            }
        }
    }
}

/// Renders an outcome. Its failure comes first.
pub(super) fn sentences(outcome: &Outcome) -> Markup {
    html! {
        @if let Some(failure) = &outcome.failure {
            p.lines { strong { (sentence(&failure.to_string())) } }
        }
        // Each group is a sentence, and the items of the list that it introduces.
        @for group in outcome.lines.chunk_by(|_, line| line.starts_with(' ')) {
            // In a line without a command, a backtick is a part of a name.
            p { @if group[0].contains("`cairn ") { (inline_code(&group[0])) } @else { (group[0]) } }
            @if group.len() > 1 { ul.whole { @for item in &group[1..] { li { (item.trim_start()) } } } }
        }
        @for warning in &outcome.warnings { p { strong { "Warning: " } (sentence(warning)) } }
        @for note in &outcome.notes { p.quiet { (sentence(note)) } }
    }
}
