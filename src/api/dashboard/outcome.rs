//! Renders the result of a job on the page that started it.

use maud::{Markup, html};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::components::{bytes, counted, fact, format_duration, head, progress, words};
use crate::api::jobs::{Job, JobState};
use crate::protocol::operations::backend::heal::{LossReport, LossTally};
use crate::protocol::operations::backend::membership::BackendTestReport;
use crate::protocol::operations::pins::PinMap;
use crate::protocol::operations::policy::PolicyPreview;
use crate::types::{grouped, path_in_url};

/// Renders a job as a notice, which refreshes while the job is running.
pub(super) fn notice(job: &Job) -> Markup {
    let (class, word) = match job.state {
        JobState::Running => ("warn", "running"),
        JobState::Done => ("good", "done"),
        JobState::Failed => ("bad", "failed"),
    };
    let runs = job.state == JobState::Running;
    html! {
        div #outcome class={ "notice " (class) } role="status" data-live[runs] {
            p { strong { (capital(&job.what)) ": " (word) } }
            @if runs {
                p {
                    @if let Some(report) = &job.progress {
                        (capital(&report.what)) ": " (progress(&report.what, report.done, report.total)) ". "
                    }
                    a href="/activity" { "The job continues if you leave this page." }
                }
            }
            @if let Some(problem) = &job.problem { p.lines { (words(problem)) } }
            @if let Some(answer) = &job.answer { (describe_result(answer)) }
        }
    }
}

/// Capitalizes `text`, unless its first word contains non-letters and may be a name.
pub(super) fn capital(text: &str) -> String {
    let first = text.split(' ').next().unwrap_or_default();
    if !first.chars().all(char::is_alphabetic) {
        return text.to_owned();
    }
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// Renders a hint as a sentence, with a capital letter and a full stop.
pub(super) fn sentence(text: &str) -> Markup {
    // A leading backticked command keeps its case.
    html! { (words(&capital(text))) @if !text.ends_with('.') { "." } }
}

/// The responses that have their own layout. A job stores its response as JSON.
#[derive(Deserialize)]
#[serde(untagged)]
enum JobResponse {
    Loss(Box<LossReport>),
    Preview(PolicyPreview),
    Test(BackendTestReport),
    Map(PinMap),
    Other(Map<String, Value>),
}

fn describe_result(response: &Value) -> Markup {
    match JobResponse::deserialize(response) {
        Ok(JobResponse::Loss(report)) => loss(&report),
        Ok(JobResponse::Preview(report)) => preview(&report),
        Ok(JobResponse::Test(report)) => steps(&report),
        Ok(JobResponse::Map(report)) => map(&report),
        Ok(JobResponse::Other(fields)) => facts(&fields),
        Err(_) => html! {},
    }
}

/// Renders the scalar fields of a response.
fn facts(fields: &Map<String, Value>) -> Markup {
    let shown = |name: &str, value: &Value| match value {
        Value::Number(number) => match number.as_u64() {
            Some(number) if name.ends_with("bytes") => Some(bytes(number)),
            Some(seconds) if name.ends_with("_s") => Some(format_duration(seconds)),
            Some(number) => Some(grouped(number)),
            None => Some(number.to_string()),
        },
        Value::String(text) if !text.is_empty() => Some(text.clone()),
        Value::Bool(true) => Some("yes".to_owned()),
        _ => None,
    };
    html! {
        dl.said {
            @for (name, value) in fields {
                @if let Some(value) = shown(name, value) {
                    (fact(&capital(&name.trim_end_matches("_s").replace('_', " ")), value))
                }
            }
        }
    }
}

fn steps(report: &BackendTestReport) -> Markup {
    html! {
        ul.copies {
            @for step in &report.steps {
                li.badge.good {
                    (step.step) " "
                    (format!("{:.1} ms", step.ms))
                }
            }
        }
    }
}

/// Renders `cairn pin map` as a heat map. A cell's intensity is its share of the row's files.
fn map(report: &PinMap) -> Markup {
    const COLUMNS: [(&str, &str); 6] = [
        ("#Below minimum", "bad"),
        ("#Below target", "warn"),
        ("#Verified today", "good"),
        ("#Within a week", "good"),
        ("#Within a month", "good"),
        ("#Older", "warn"),
    ];
    let strength = |part: u64, all: u64| match part * 10 / all.max(1) {
        _ if part == 0 => "",
        0..=2 => "faint",
        3..=7 => "half",
        _ => "full",
    };
    let path = report.path.trim_end_matches('/');
    let head_of: Vec<&str> =
        ["Name", "#Files"].into_iter().chain(COLUMNS.iter().map(|column| column.0)).collect();
    html! {
        table.heat {
            (head(&head_of))
            tbody {
                @for row in &report.rows {
                    @let (name, files) = (&row.name, row.files);
                    @let to = path_in_url(format!("{path}/{name}").as_bytes());
                    tr {
                        th scope="row" {
                            @if row.directory { a href={ "/files?path=" (to) } { (name) "/" } }
                            @else { (name) }
                        }
                        td.number data-column="Files" { div { (grouped(files)) } }
                        @for (&count, (title, class)) in row.counts.iter().zip(COLUMNS) {
                            td class={ "number " (class) " " (strength(count, files)) } data-column=(title.trim_start_matches('#')) {
                                div { (grouped(count)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn tally(part: &LossTally) -> String {
    format!("{}, {}", counted(part.contents, "pin", "pins"), bytes(part.bytes))
}

/// Renders the result of a loss simulation.
pub(super) fn loss(report: &LossReport) -> Markup {
    let heal = &report.heal;
    let time = heal.seconds.map_or_else(|| "not measured yet".to_owned(), format_duration);
    let ids = report.gone.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    html! {
        p { "Without " strong { (ids) } ":" }
        dl.said {
            (fact("Permanently lost", tally(&report.lost)))
            (fact("Below minimum", tally(&report.below_min)))
            (fact("Below target", tally(&report.below_target)))
            (fact("To upload", format!("{}, {}", counted(heal.copies, "copy", "copies"), bytes(heal.bytes))))
            (fact("Time to heal", time))
            (fact("No backend available for", counted(heal.unplaced_copies, "copy", "copies")))
            (fact("One-time cost", report.cost.once.clone()))
        }
        @if !report.paths.is_empty() {
            details {
                summary { "Most affected files" }
                ul {
                    @for file in &report.paths {
                        li { (file.path) " " span.quiet { (file.harm.replace('_', " ")) } }
                    }
                }
            }
        }
    }
}

/// Renders the result of a policy dry run.
pub(super) fn preview(report: &PolicyPreview) -> Markup {
    let PolicyPreview { before, after, .. } = report;
    let change = |before: u64, after: u64| format!("{} (now {})", grouped(after), grouped(before));
    html! {
        dl.said {
            (fact("Below minimum", change(before.below_min, after.below_min)))
            (fact("Below target", change(before.below_target, after.below_target)))
            (fact("At target", change(before.at_target, after.at_target)))
            (fact("Above maximum", change(before.over_max, after.over_max)))
            (fact("To upload", format!("{}, {}", counted(report.copies_to_make, "copy", "copies"), bytes(report.bytes_to_send))))
            (fact("To release", counted(report.copies_to_give_up, "copy", "copies")))
        }
    }
}
