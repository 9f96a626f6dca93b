//! Renders the responses that need a table or a list of figures.

use maud::{Markup, html};

use super::components::{bytes, counted, fact, file_link, format_duration, head, price};
use crate::protocol::operations::backend::heal::{LossReport, LossTally};
use crate::protocol::operations::pins::PinMap;
use crate::protocol::operations::policy::PolicyPreview;
use crate::types::{grouped, path_in_url};

/// Renders `cairn pin map` as a heat map. A cell's intensity is its share of the row's files.
pub(super) fn map(report: &PinMap) -> Markup {
    const COLUMNS: [(&str, &str); 6] = [
        ("#Below minimum", "bad"),
        ("#Below target", "warn"),
        ("#Verified today", "good"),
        ("#Within a week", "good"),
        ("#Within a month", "good"),
        ("#Older", "warn"),
    ];

    let strength = |part: u64, total: u64| match part * 10 / total.max(1) {
        _ if part == 0 => "",
        0..=2 => "faint",
        3..=7 => "half",
        _ => "full",
    };

    let path = report.path.trim_end_matches('/');
    let headings: Vec<&str> =
        ["Name", "#Files"].into_iter().chain(COLUMNS.iter().map(|column| column.0)).collect();
    html! {
        p { "Counted " (counted(report.files, "file", "files")) " by number of copies and time of last verification." }
        table.heat {
            (head(&headings))
            tbody {
                @for row in &report.rows {
                    @let name = &row.name;
                    @let files = row.files;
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
    if part.contents == 0 {
        return "none".to_owned();
    }
    format!("{}, {}", counted(part.contents, "pin", "pins"), bytes(part.bytes))
}

/// Returns the words for the effect that a simulated loss has on a file.
fn harm_label(name: &str) -> &str {
    match name {
        "uncertain" => "no verified copy left",
        "below_min" => "below minimum",
        "below_target" => "below target",
        other => other,
    }
}

/// Renders the result of a loss simulation.
pub(super) fn loss(report: &LossReport) -> Markup {
    let heal = &report.heal;
    let time = heal.seconds.map_or_else(|| "not measured yet".to_owned(), format_duration);
    let ids = report.gone.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    html! {
        p {
            "Without " strong { (ids) } ", "
            @if report.lost.contents > 0 {
                strong.bad { (counted(report.lost.contents, "pin", "pins")) " would be lost permanently." }
            } @else if report.uncertain.contents > 0 {
                (counted(report.uncertain.contents, "pin", "pins")) " would have no verified copy."
            } @else if report.lost_versions > 0 {
                "no present file would be lost."
            } @else {
                "no data would be lost."
            }
        }
        dl.said {
            (fact("Permanently lost", tally(&report.lost)))
            @if report.lost_versions > 0 {
                (fact("Lost from restore points", counted(report.lost_versions, "earlier version", "earlier versions")))
            }
            (fact("Below minimum", tally(&report.below_min)))
            (fact("Below target", tally(&report.below_target)))
            (fact("To upload", format!("{}, {}", counted(heal.copies, "copy", "copies"), bytes(heal.bytes))))
            (fact("Time to repair", time))
            @if heal.unplaced_copies > 0 { (fact("No backend available for", counted(heal.unplaced_copies, "copy", "copies"))) }
            @if report.cost.once != "0" { (fact("One-time cost", price(Some(report.cost.once.as_str())))) }
        }
        @if !report.paths.is_empty() {
            details {
                summary { "Most affected files" }
                ul {
                    @for file in &report.paths {
                        li { (file_link(&file.path)) " " span.quiet { (harm_label(&file.harm)) } }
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
        p { "Preview only: nothing has changed. With this policy, the pins would be:" }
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
