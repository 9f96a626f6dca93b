//! Renders the responses that need a table or a list of figures.
//!
//! These are the results of jobs that change nothing: the map of pins, a simulated loss and the
//! preview of a policy. Responses count pins in fields named `contents`.

use cairnfs_base::types::{grouped, path_in_url};
use cairnfs_volume::protocol::operations::backend::heal::{LossReport, LossTally};
use cairnfs_volume::protocol::operations::pins::PinMap;
use cairnfs_volume::protocol::operations::policy::PolicyPreview;
use maud::{Markup, html};

use super::components::{bytes, counted, fact, file_link, format_duration, head, price};

/// A column of counts in the heat map.
struct HeatColumn {
    /// The heading in the form that [`head`] takes, where a leading `#` marks a numeric column.
    heading: &'static str,
    /// The CSS class that gives its cells their colour.
    class: &'static str,
}

/// The columns, in the order of the `counts` of a row.
const HEAT_COLUMNS: [HeatColumn; 6] = [
    HeatColumn { heading: "#Below minimum", class: "bad" },
    HeatColumn { heading: "#Below target", class: "warn" },
    HeatColumn { heading: "#Verified today", class: "good" },
    HeatColumn { heading: "#Within a week", class: "good" },
    HeatColumn { heading: "#Within a month", class: "good" },
    HeatColumn { heading: "#Older", class: "warn" },
];

/// Returns the CSS class for a cell that counts `part` of `total` files.
fn intensity(part: u64, total: u64) -> &'static str {
    if part == 0 {
        return "";
    }
    let tenths = part * 10 / total.max(1);
    match tenths {
        0..=2 => "faint",
        3..=7 => "half",
        _ => "full",
    }
}

/// Formats the size of an upload: `3 copies, 1.2 MiB`.
fn upload_size(copies: u64, size: u64) -> String {
    format!("{}, {}", counted(copies, "copy", "copies"), bytes(size))
}

/// Renders `cairn pin map` as a heat map. A cell's intensity is its share of the row's files.
pub(super) fn map(report: &PinMap) -> Markup {
    let path = report.path.trim_end_matches('/');
    let mut headings = vec!["Name", "#Files"];
    headings.extend(HEAT_COLUMNS.iter().map(|column| column.heading));
    html! {
        p {
            "Counted " (counted(report.files, "file", "files"))
            " by number of copies and time of last verification."
        }
        table.heat {
            (head(&headings))
            tbody {
                @for row in &report.rows {
                    @let name = &row.name;
                    @let files = row.files;
                    @let url_path = path_in_url(format!("{path}/{name}").as_bytes());
                    tr {
                        th scope="row" {
                            @if row.directory { a href={ "/files?path=" (url_path) } { (name) "/" } }
                            @else { (name) }
                        }
                        td.number data-column="Files" { div { (grouped(files)) } }
                        @for (&count, column) in row.counts.iter().zip(&HEAT_COLUMNS) {
                            td class={ "number " (column.class) " " (intensity(count, files)) }
                                data-column=(column.heading.trim_start_matches('#')) {
                                div { (grouped(count)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Formats the number and size of the pins in one category of a loss simulation.
fn format_tally(tally: &LossTally) -> String {
    if tally.contents == 0 {
        return "none".to_owned();
    }
    format!("{}, {}", counted(tally.contents, "pin", "pins"), bytes(tally.bytes))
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
    let repair_time = heal.seconds.map_or_else(|| "not measured yet".to_owned(), format_duration);
    let lost_backends = report.gone.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    html! {
        p {
            "Without " strong { (lost_backends) } ", "
            @if report.lost.contents > 0 {
                strong.bad {
                    (counted(report.lost.contents, "pin", "pins")) " would be lost permanently."
                }
            } @else if report.uncertain.contents > 0 {
                (counted(report.uncertain.contents, "pin", "pins")) " would have no verified copy."
            } @else if report.lost_ignored_files > 0 {
                "no protected file would be lost."
            } @else if report.lost_versions > 0 {
                "no present file would be lost."
            } @else {
                "no data would be lost."
            }
        }
        dl.said {
            (fact("Permanently lost", format_tally(&report.lost)))
            @if report.lost_ignored_files > 0 {
                (fact("Ignored, and lost", counted(report.lost_ignored_files, "file", "files")))
            }
            @if report.lost_versions > 0 {
                @let versions = counted(report.lost_versions, "earlier version", "earlier versions");
                (fact("Lost from restore points", versions))
            }
            (fact("Below minimum", format_tally(&report.below_min)))
            (fact("Below target", format_tally(&report.below_target)))
            (fact("To upload", upload_size(heal.copies, heal.bytes)))
            (fact("Time to repair", repair_time))
            @if heal.unplaced_copies > 0 {
                (fact("No backend available for", counted(heal.unplaced_copies, "copy", "copies")))
            }
            @if report.cost.once != "0" {
                (fact("One-time cost", price(Some(report.cost.once.as_str()))))
            }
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

/// Renders the number of pins in each state, after and before a change of policy.
pub(super) fn preview(report: &PolicyPreview) -> Markup {
    let PolicyPreview { before, after, .. } = report;
    let change = |before: u64, after: u64| format!("{} (now {})", grouped(after), grouped(before));
    html! {
        dl.said {
            (fact("Below minimum", change(before.below_min, after.below_min)))
            (fact("Below target", change(before.below_target, after.below_target)))
            (fact("At target", change(before.at_target, after.at_target)))
            (fact("Above maximum", change(before.over_max, after.over_max)))
        }
    }
}
