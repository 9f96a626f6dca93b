//! The overview page, which summarizes whether the volume's data is safe.
//!
//! The page leads with the verdict and the next step, followed by the key figures, the backends and
//! recent events. The browser refreshes each part that is marked `data-live`.
//!
//! Copies are counted per pin. Identical files share one pin, so the numbers of pins and of files
//! can differ.

use std::time::Duration;

use cairnfs_base::types::grouped;
use cairnfs_metadata::{EventQuery, Severity};
use cairnfs_volume::protocol::operations::backup::BackupRecord;
use cairnfs_volume::protocol::operations::status::cluster::GetCluster;
use cairnfs_volume::protocol::operations::status::events::ListEvents;
use cairnfs_volume::protocol::operations::status::report::{Alarm, GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::safety::Safety;
use cairnfs_volume::protocol::operations::status::volume::{Location, VolumeStatus};
use maud::{Markup, html};

use super::backends::moves::progress_section;
use super::events::{event_list, kinds_without_requests};
use crate::api::auth::Role;
use crate::api::dashboard::components::{
    BadgeStyle, Share, ago, backend_style, badge, bytes, cell, counted, detail, explained_fact,
    fact, format_duration, head, inline_code, number, privacy_badges, read_time, sentence, shares,
    used_space, volume_style,
};
use crate::api::dashboard::copies::Outages;
use crate::api::dashboard::next_step;
use crate::api::dashboard::response::Page;
use crate::api::dashboard::view::View;
use crate::api::error::Problem;

/// Number of events shown on the overview.
const RECENT_EVENTS: usize = 6;
/// Number of backends that a sentence names before it counts the rest.
const MAX_LISTED_NAMES: usize = 3;
/// Time to wait for the cluster's status before assuming that the volume is in a cluster.
const CLUSTER_STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves `GET /`.
pub(crate) async fn overview(view: View) -> Page {
    let status = view.call(GetStatus {}).await?;
    let query = EventQuery {
        severity: Some(Severity::Notice),
        kinds: kinds_without_requests(),
        limit: RECENT_EVENTS,
        ..EventQuery::default()
    };

    // Events contain file names, so they are hidden from tokens bound to a user.
    let events = match view.caller.user {
        None => Some(view.call(ListEvents::page(query)).await?.into_page()?),
        Some(_) => None,
    };

    let body = html! {
        div #state data-live { (summary(&view, &status)) }
        @if view.caller.user.is_none() {
            p.actions {
                a.button href="/deleted" { "Find deleted files" }
                @if view.may(Role::Admin) { a.button href="/backups/new" { "Back up now…" } }
                (cluster_link(&view, &status).await?)
            }
        }
        div #moves data-live { (progress_section(&view, &status)) }
        div #pins data-live {
            @if status.pins.total > 0 { (copy_states(&status)) }
        }
        section #places data-live aria-labelledby="backends" {
            h2 #backends { "Backends" }
            (backend_table(&status.backends, &status.safety))
            @if status.backends.len() == 1 {
                p {
                    "All data is only on this disk. "
                    a href="/add-backend" { "Add a backend" } " for a second copy."
                }
            }
        }
        @if let Some(events) = &events {
            section #recent data-live aria-labelledby="events" {
                h2 #events { "Recent events" }
                (event_list(&events.events))
            }
        }
    };
    Ok(view.page("Overview", &body))
}

/// Renders the volume's state, its causes, the next step and the key figures.
fn summary(view: &View, status: &VolumeStatus) -> Markup {
    let is_empty = status.files == 0 && status.state == VolumeState::Ok;
    let state = if is_empty {
        BadgeStyle::plain("Empty")
    } else if status.awaits_disk() {
        BadgeStyle::plain("Waiting for a disk")
    } else {
        volume_style(status.state)
    };

    // The daemon sends the summary as one text. Its first sentence is the verdict.
    let verdict_end = status.summary.find(". ").map_or(status.summary.len(), |period| period + 1);
    let (verdict, causes) = status.summary.split_at(verdict_end);
    let shows_paths = view.caller.user.is_none();
    let safety = &status.safety;
    html! {
        // The stylesheet shows the second badge instead of the first while the page is out of date.
        p.state { (state) span.badge.unknown { "Unknown" } }
        h1.summary { (inline_code(verdict)) }
        @if !causes.is_empty() { p { (inline_code(causes)) } }
        @if let Some(step) = &status.next_step {
            p.next { strong { "Next step: " } (sentence(step)) }
            (next_step::controls_or_events(view, step))
        }
        (alarms(view, &status.alarms))
        (unplugged_disks(safety))
        @if safety.unreplicated.files > 0 { p { "Open files: " (safety.unreplicated) "." } }
        (warnings(view, status))
        @for note in &safety.notes { div.notice { p { (sentence(note)) } (next_step::controls(view, note)) } }
        @for hold in &safety.holds { p { "Held restore point: " (hold) "." } }
        @if is_empty {
            p { "Copy files into the mount, or " a href="/files" { "upload them here" } "." }
        }
        (facts(status, shows_paths))
    }
}

/// Renders the warnings of `cairn status`.
pub(super) fn warnings(view: &View, status: &VolumeStatus) -> Markup {
    html! {
        @for warning in status.warnings() {
            div.notice.warn { p { (sentence(&warning)) } (next_step::controls(view, &warning)) }
        }
    }
}

/// Renders, for each removable disk that is unplugged, the newest state that it can fully restore.
fn unplugged_disks(safety: &Safety) -> Markup {
    let is_unplugged = |id: &str| safety.unplugged.iter().any(|disk| disk.id == id);
    html! {
        @for disk in safety.backends.iter().filter(|backend| is_unplugged(&backend.id)) {
            @if let Some(whole) = &disk.whole { p { "Disk “" (disk.id) "” " (whole) "." } }
        }
    }
}

/// Renders the active alarms with their advice.
fn alarms(view: &View, active: &[Alarm]) -> Markup {
    html! {
        @for alarm in active {
            div.notice.bad {
                p.whole { strong { "Alarm: " } (sentence(&alarm.detail)) }
                p { (sentence(&alarm.advice)) " " span.quiet { "Started " (ago(&alarm.since)) "." } }
                (next_step::controls(view, &alarm.advice))
            }
        }
    }
}

/// Joins up to [`MAX_LISTED_NAMES`] names and counts the rest.
fn join_names(backends: &[String]) -> String {
    let (shown, others) = backends.split_at(backends.len().min(MAX_LISTED_NAMES));
    let names = shown.join(", ");
    if others.is_empty() { names } else { format!("{names} and {} more", others.len()) }
}

/// Renders a link to the Cluster page, unless the volume is mounted on its own.
pub(super) async fn cluster_link(view: &View, status: &VolumeStatus) -> Result<Markup, Problem> {
    let is_follower = status.safety.following.is_some();
    let is_shown = view.caller.user.is_none() && (is_follower || is_in_cluster(view).await?);
    Ok(html! { @if is_shown { a.button href="/cluster" { "Cluster" } } })
}

async fn is_in_cluster(view: &View) -> Result<bool, Problem> {
    match tokio::time::timeout(CLUSTER_STATUS_TIMEOUT, view.call(GetCluster {})).await {
        Ok(cluster) => Ok(cluster?.is_some()),
        // Only a cluster responds slowly, when it waits for a node that is down.
        Err(_timed_out) => Ok(true),
    }
}

/// Renders the age of the last backup. Its source and target appear only with `shows_paths`.
fn last_backup(record: Option<&BackupRecord>, shows_paths: bool) -> Markup {
    let Some(record) = record else { return html! { "none yet" } };
    html! {
        (ago(&record.time))
        @if record.problems > 0 { " " (badge("warn", "incomplete")) }
        @if shows_paths {
            small.quiet {
                @if record.path == "/" { "All files" } @else { (record.path) }
                " to " a href="/backups" { (record.target) }
            }
        }
    }
}

/// Renders the age of the last checkpoint and the number of locations that store it.
fn last_checkpoint(status: &VolumeStatus) -> Markup {
    let checkpoint = &status.checkpoint;
    if checkpoint.sequence == 0 {
        return html! { "none yet" };
    }

    let locations = counted(checkpoint.places.len() as u64, "location", "locations");
    html! {
        (format_duration(checkpoint.age_s)) " ago"
        small.quiet { "Metadata is saved in " (locations) "." }
    }
}

/// Renders the key figures: files, size, queue, last backup and last checkpoint.
fn facts(status: &VolumeStatus, shows_paths: bool) -> Markup {
    let queue = &status.queue;
    html! {
        dl #figures .facts {
            (fact("Files", grouped(status.files)))
            (fact("Total size", bytes(status.bytes)))
            @if status.pins.total > 0 { (fully_copied_fact(status)) }
            (fact("Waiting for copies", html! {
                a href="/activity" { (counted(queue.pending, "file", "files")) }
                @if queue.paused { " " (badge("warn", "paused")) }
                @if !queue.automatic {
                    " " a href="/policies#maintenance" { (badge("warn", "manual repair")) }
                }
            }))
            (fact("Last backup", last_backup(status.last_backup.as_ref(), shows_paths)))
            (fact("Last checkpoint", last_checkpoint(status)))
        }
    }
}

/// Formats a share, rounded down so that only a complete one shows as 100%.
fn percent(part: u64, total: u64) -> String {
    let per_mille = part.saturating_mul(1000) / total.max(1);
    let whole_percent = per_mille / 10;
    match per_mille % 10 {
        0 => format!("{whole_percent}%"),
        tenths => format!("{whole_percent}.{tenths}%"),
    }
}

/// Returns the unreachable backends whose copies still count, as they do for a grace period.
fn unreachable_but_counted(status: &VolumeStatus) -> Vec<String> {
    let outages = Outages::of(&status.backends);
    let counted = status.backends.iter().filter(|backend| {
        backend.is_counted() && backend.copies > 0 && outages.ids().contains(&backend.id)
    });
    counted.map(|backend| backend.id.clone()).collect()
}

/// Renders the share of the pins that have at least their target number of copies.
fn fully_copied_fact(status: &VolumeStatus) -> Markup {
    let pins = &status.pins;
    let still_counted = unreachable_but_counted(status);
    let value = html! {
        (percent(pins.at_target + pins.over_max, pins.total))
        @if !still_counted.is_empty() {
            small.warn { "Includes unreachable copies on " (join_names(&still_counted)) "." }
        }
    };
    let help = "Files with their target number of copies.";
    explained_fact("Fully copied", value, help)
}

/// Renders the bar that divides the pins by their number of copies.
fn copy_states(status: &VolumeStatus) -> Markup {
    let pins = &status.pins;
    let below_min_class = if status.awaits_disk() { "warn" } else { "bad" };
    let (complete_class, complete_label) = if unreachable_but_counted(status).is_empty() {
        ("good", "with all copies")
    } else {
        ("warn", "with all copies, counting unreachable ones")
    };
    let parts = [
        Share {
            class: below_min_class,
            label: "with too few copies",
            count: pins.below_min,
            link: "/pins?state=below_min",
        },
        Share {
            class: "warn",
            label: "with fewer than wanted",
            count: pins.below_target,
            link: "/pins?state=below_target",
        },
        Share {
            class: complete_class,
            label: complete_label,
            count: pins.at_target,
            link: "/pins?state=at_target",
        },
        Share {
            class: "plain",
            label: "with more than wanted",
            count: pins.over_max,
            link: "/pins?state=over_max",
        },
    ];

    html! {
        h2 { "Copies of the files" }
        (shares(&parts))
        @if pins.total != status.files {
            p.help {
                "Equal files count once, and empty ones not at all. "
                "Versions that snapshots keep count too."
            }
        }
    }
}

fn backend_table(locations: &[Location], safety: &Safety) -> Markup {
    html! {
        table {
            (head(&["Name", "State", "Privacy", "Can restore alone", "#Copies", "#Used", "#Read latency"]))
            tbody {
                @for backend in locations {
                    tr id={ "backend-" (backend.id) } {
                        th scope="row" { a href={ "/backends/" (backend.id) } { (backend.id) } }
                        (cell("State", backend_state(backend)))
                        (cell("Privacy", privacy_badges(locations, &backend.id)))
                        (cell("Can restore alone", restore_coverage(safety, &backend.id)))
                        (number("Copies", grouped(backend.copies)))
                        (number("Used", used_space(backend)))
                        (number("Read latency", read_time(backend)))
                    }
                }
            }
        }
    }
}

/// Renders how much of the volume the backend `id` can restore without the others.
fn restore_coverage(safety: &Safety, id: &str) -> Markup {
    html! {
        @for coverage in safety.backends.iter().filter(|entry| entry.id == id) {
            (coverage)
            @if let Some(whole) = &coverage.whole { div.help { "It " (whole) "." } }
            @if let Some(checked) = &coverage.recovery_checked {
                div.help { "Recovery check passed " (ago(checked)) }
            }
        }
    }
}

/// Renders a backend's state and its last error.
pub(super) fn backend_state(backend: &Location) -> Markup {
    html! {
        (backend_style(backend))
        @if !backend.last_error.is_empty() { div.help { (detail(&backend.last_error)) } }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentage_rounds_down() {
        let shown =
            [(0, 3), (2, 3), (99_999, 100_000), (7, 7)].map(|(part, all)| percent(part, all));
        assert_eq!(shown, ["0%", "66.6%", "99.9%", "100%"]);
    }
}
