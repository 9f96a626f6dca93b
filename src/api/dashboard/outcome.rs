//! Renders the result of a job on the page that started it.

use maud::{Markup, html};
use serde_json::{Map, Value};

use super::components::{bytes, counted, fact, format_duration, head, progress, words};
use crate::api::jobs::{Job, JobState};
use crate::types::{grouped, path_in_url};

/// Renders a job as a notice, which refreshes while the job is running.
pub(super) fn notice(job: &Job) -> Markup {
    let (class, word) = match job.state {
        JobState::Running => ("warn", "goes on"),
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
                    a href="/activity" { "It goes on without this page." }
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

/// Renders a command's response, choosing the layout from its fields.
fn describe_result(answer: &Value) -> Markup {
    match answer {
        Value::Object(fields) if fields.contains_key("places_left") => loss(answer),
        Value::Object(fields) if fields.contains_key("copies_to_make") => preview(answer),
        Value::Object(fields) if fields.contains_key("steps") => steps(answer),
        Value::Object(fields) if fields.contains_key("columns") => map(answer),
        Value::Object(fields) => facts(fields),
        _ => html! {},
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

fn steps(answer: &Value) -> Markup {
    html! {
        ul.copies {
            @for step in answer["steps"].as_array().into_iter().flatten() {
                li.badge.good {
                    (step["step"].as_str().unwrap_or_default()) " "
                    (format!("{:.1} ms", step["ms"].as_f64().unwrap_or_default()))
                }
            }
        }
    }
}

/// Renders `cairn pin map` as a heat map. A cell's intensity is its share of the row's files.
fn map(answer: &Value) -> Markup {
    const COLUMNS: [(&str, &str); 6] = [
        ("#Too few copies", "bad"),
        ("#Fewer than wanted", "warn"),
        ("#Proven today", "good"),
        ("#In a week", "good"),
        ("#In a month", "good"),
        ("#Before", "warn"),
    ];
    let number = |value: &Value| value.as_u64().unwrap_or_default();
    let strength = |part: u64, all: u64| match part * 10 / all.max(1) {
        _ if part == 0 => "",
        0..=2 => "faint",
        3..=7 => "half",
        _ => "full",
    };
    let path = answer["path"].as_str().unwrap_or_default().trim_end_matches('/');
    let head_of: Vec<&str> =
        ["Name", "#Files"].into_iter().chain(COLUMNS.iter().map(|column| column.0)).collect();
    html! {
        table.heat {
            (head(&head_of))
            tbody {
                @for row in answer["rows"].as_array().into_iter().flatten() {
                    @let (name, files) = (row["name"].as_str().unwrap_or_default(), number(&row["files"]));
                    @let to = path_in_url(format!("{path}/{name}").as_bytes());
                    tr {
                        th scope="row" {
                            @if row["directory"] == true { a href={ "/files?path=" (to) } { (name) "/" } }
                            @else { (name) }
                        }
                        td.number data-column="Files" { div { (grouped(files)) } }
                        @for (count, (title, class)) in row["counts"].as_array().into_iter().flatten().zip(COLUMNS) {
                            @let count = number(count);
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

fn tally(part: &Value) -> String {
    let contents = part["contents"].as_u64().unwrap_or_default();
    let size = part["bytes"].as_u64().unwrap_or_default();
    format!("{}, {}", counted(contents, "content", "contents"), bytes(size))
}

/// Renders the result of a loss simulation.
pub(super) fn loss(answer: &Value) -> Markup {
    let heal = &answer["heal"];
    let number = |name: &str| heal[name].as_u64().unwrap_or_default();
    let time =
        heal["seconds"].as_u64().map_or_else(|| "not measured yet".to_owned(), format_duration);
    let ids = answer["gone"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let ids = ids.collect::<Vec<_>>().join(", ");
    html! {
        p { "Without " strong { (ids) } ":" }
        dl.said {
            (fact("Lost for good", tally(&answer["lost"])))
            (fact("Below the minimum of copies", tally(&answer["below_min"])))
            (fact("Fewer than wanted", tally(&answer["below_target"])))
            (fact("To be sent", format!("{}, {}", counted(number("copies"), "copy", "copies"), bytes(number("bytes")))))
            (fact("Healed after", time))
            (fact("Without a place for them", counted(number("unplaced_copies"), "copy", "copies")))
            (fact("Costs once", answer["cost"]["once"].as_str().unwrap_or("0").to_owned()))
        }
        @if let Some(paths) = answer["paths"].as_array().filter(|paths| !paths.is_empty()) {
            details {
                summary { "Files that are hit first" }
                ul {
                    @for path in paths {
                        li { (path["path"].as_str().unwrap_or_default()) " "
                            span.quiet { (path["harm"].as_str().unwrap_or_default().replace('_', " ")) } }
                    }
                }
            }
        }
    }
}

/// Renders the result of a policy dry run.
pub(super) fn preview(answer: &Value) -> Markup {
    let number = |part: &Value| part.as_u64().unwrap_or_default();
    let change = |state: &str| {
        let [now, then] = ["before", "after"].map(|when| grouped(number(&answer[when][state])));
        format!("{then} (now {now})")
    };
    let to_make = number(&answer["copies_to_make"]);
    html! {
        dl.said {
            (fact("Too few copies", change("below_min")))
            (fact("Fewer than wanted", change("below_target")))
            (fact("As wanted", change("at_target")))
            (fact("More than wanted", change("over_max")))
            (fact("To be sent", format!("{}, {}", counted(to_make, "copy", "copies"), bytes(number(&answer["bytes_to_send"])))))
            (fact("To be given up", counted(number(&answer["copies_to_give_up"]), "copy", "copies")))
        }
    }
}
