//! Shared page components: formatted values, state badges and table cells.
//!
//! Pages are built from these functions so that a size, a time or a state looks the same
//! everywhere. A function that returns [`Markup`] has already escaped its arguments; one that
//! returns a `String` yields plain text, which is escaped when a page includes it.

use std::time::{Duration, SystemTime};

use cairnfs_backends::Removable;
use cairnfs_backends::encryption::state::EncryptionState;
use cairnfs_base::runtime::Mount;
use cairnfs_base::types::error::text_on_one_line;
use cairnfs_base::types::{ByteSize, Timestamp, grouped, path_in_url};
use cairnfs_metadata::{PinState, Severity};
use cairnfs_replication::BackendState;
use cairnfs_volume::protocol::operations::pins::ListedPin;
use cairnfs_volume::protocol::operations::status::report::VolumeState;
use cairnfs_volume::protocol::operations::status::volume::Location;
use maud::{Markup, Render, html};

/// Number of characters of a message shown before it is collapsed.
const COLLAPSED_CHARS: usize = 120;

/// Formats a byte count with a unit.
pub(super) fn bytes(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}

pub(super) use cairnfs_base::types::counted;

/// Formats a duration in the largest unit of which it has at least two.
pub(super) fn format_duration(seconds: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;

    if seconds < 2 * MINUTE {
        format!("{seconds} s")
    } else if seconds < 2 * HOUR {
        format!("{} min", seconds / MINUTE)
    } else if seconds < 2 * DAY {
        format!("{} h", seconds / HOUR)
    } else {
        format!("{} days", grouped(seconds / DAY))
    }
}

/// Renders an RFC 3339 time in UTC. `live.js` converts it to the browser's time zone.
pub(super) fn moment(timestamp: &str) -> Markup {
    html! { time datetime=(timestamp) data-local { (moment_text(timestamp)) } }
}

/// Formats an RFC 3339 time in UTC as plain text, to the second.
pub(super) fn moment_text(timestamp: &str) -> String {
    let to_the_second = timestamp.get(.."YYYY-MM-DDThh:mm:ss".len()).unwrap_or(timestamp);
    format!("{} UTC", to_the_second.replace('T', " "))
}

/// Like [`moment`], for a Unix time.
pub(super) fn unix_moment(seconds: i64) -> Markup {
    let timestamp = Timestamp { seconds, nanoseconds: 0 }.to_system();
    moment(&humantime::format_rfc3339_seconds(timestamp).to_string())
}

/// Renders the age of an RFC 3339 time.
pub(super) fn ago(timestamp: &str) -> Markup {
    let age = match humantime::parse_rfc3339_weak(timestamp) {
        Ok(time) => SystemTime::now().duration_since(time).unwrap_or_default(),
        Err(_) => Duration::ZERO,
    };
    let age = format_duration(age.as_secs());
    html! { time datetime=(timestamp) title=(moment_text(timestamp)) { (age) " ago" } }
}

/// Renders a state label.
pub(super) fn badge(class: &str, label: &str) -> Markup {
    html! { span class={ "badge " (class) } { (label) } }
}

/// The appearance of a state. It renders as a [`badge`].
#[derive(Clone, Copy)]
pub(super) struct BadgeStyle {
    /// The CSS class that gives the badge its colour.
    pub class: &'static str,
    pub label: &'static str,
}

impl BadgeStyle {
    pub const fn plain(label: &'static str) -> Self {
        Self { class: "plain", label }
    }

    const fn good(label: &'static str) -> Self {
        Self { class: "good", label }
    }

    const fn warn(label: &'static str) -> Self {
        Self { class: "warn", label }
    }

    const fn bad(label: &'static str) -> Self {
        Self { class: "bad", label }
    }
}

impl Render for BadgeStyle {
    fn render(&self) -> Markup {
        badge(self.class, self.label)
    }
}

/// Renders an abbreviated CID, with the full value in its `title`.
pub(super) fn cid(cid: &str) -> Markup {
    const HEAD_CHARS: usize = 8;
    const TAIL_CHARS: usize = 6;
    const MAX_UNABBREVIATED_CHARS: usize = 20;

    let tail = cid.len().checked_sub(TAIL_CHARS).and_then(|start| cid.get(start..));
    let short = match (cid.get(..HEAD_CHARS), tail) {
        (Some(head), Some(tail)) if cid.len() > MAX_UNABBREVIATED_CHARS => format!("{head}…{tail}"),
        _ => cid.to_owned(),
    };
    html! { code.cid title=(cid) { (short) } }
}

/// Renders text, with backticked spans as code.
pub(super) fn inline_code(text: &str) -> Markup {
    html! {
        @for (number, part) in text.split('`').enumerate() {
            @if number % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// Capitalizes `text`, unless its first word contains non-letters and may be a name.
pub(super) fn capital(text: &str) -> String {
    let first_word = text.split(' ').next().unwrap_or_default();
    if !first_word.chars().all(char::is_alphabetic) {
        return text.to_owned();
    }
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_uppercase().chain(letters).collect())
}

/// Renders a hint as a sentence, with a capital letter and a full stop.
pub(super) fn sentence(text: &str) -> Markup {
    let one_line = text_on_one_line(text);
    // A leading backticked command keeps its case.
    html! { (inline_code(&capital(&one_line))) @if !text.ends_with(['.', '?']) { "." } }
}

/// Renders a path from a response as a link to its page. A path with escapes or replacement
/// characters does not identify the file, so it stays text.
pub(super) fn file_link(path: &str) -> Markup {
    html! {
        @if path.contains(['\\', char::REPLACEMENT_CHARACTER]) {
            (path)
        } @else {
            a href={ "/file?path=" (path_in_url(path.trim_start_matches('/').as_bytes())) } { (path) }
        }
    }
}

/// Renders the name of a pin, which is a file's data together with the copies that it must have.
/// The name consists of a link to one file with that data, and a link that shows the CID.
pub(super) fn pin_name(pin: &ListedPin) -> Markup {
    let id = &pin.details.cid;
    html! {
        @if let Some(path) = &pin.path {
            (file_link(path))
            @if pin.details.files > 1 { span.quiet { " and identical files" } }
            " "
        }
        a.pin href={ "/pins/" (id) } { (cid(id)) }
    }
}

/// Describes a failure domain, which is storage that fails as a unit, for a person. `domain` has
/// the form `KIND:NAME`. A device is named after its shortest mountpoint.
fn domain_name(domain: &str, mounts: &[Mount]) -> String {
    match domain.split_once(':') {
        Some(("device", device)) => {
            let device_mounts = mounts.iter().filter(|mount| mount.device == device);
            match device_mounts.min_by_key(|mount| mount.point.as_os_str().len()) {
                Some(mount) if mount.point.parent().is_none() => "System disk".to_owned(),
                Some(mount) => format!("Disk at {}", mount.point.display()),
                None => "A disk of this machine".to_owned(),
            }
        }
        Some(("cairn", node)) => match node.split_once("/domain:") {
            Some((host, name)) => format!("{name} on {host}"),
            None => format!("A disk of {}", node.split('/').next().unwrap_or(node)),
        },
        Some(("host", host)) => format!("Server {host}"),
        Some(("domain", name)) => name.to_owned(),
        Some((kind, name)) => format!("{name} ({kind})"),
        None => domain.to_owned(),
    }
}

/// Renders whether backups are encrypted.
pub(super) fn encryption_badge(is_encrypted: bool) -> Markup {
    if is_encrypted { badge("good", "encrypted") } else { badge("warn", "not encrypted") }
}

/// Renders a backend's failure domain, with a warning if other `locations` share it.
pub(super) fn failure_domain(backend: &Location, locations: &[Location]) -> Markup {
    let Some(domain) = &backend.domain else { return html! { "–" } };
    let others =
        locations.iter().filter(|other| other.id != backend.id && other.domain == backend.domain);
    let others: Vec<&str> = others.map(|other| other.id.as_str()).collect();
    html! {
        (domain_name(domain, &Mount::all().unwrap_or_default()))
        @if !others.is_empty() {
            small.warn { "Shared with " (others.join(", ")) ": their copies count as one." }
        }
    }
}

/// Renders a message. A long one is collapsed to its beginning or, if it is a chain of errors, to
/// its last clause, which has the advice.
pub(super) fn detail(text: &str) -> Markup {
    let start = text.char_indices().nth(COLLAPSED_CHARS).and_then(|(end, _)| text.get(..end));
    let advice = text.rsplit_once("; ").map(|(_, last)| last);
    let advice = advice.filter(|last| text.starts_with("cannot ") && last.len() <= COLLAPSED_CHARS);
    html! {
        @if let Some(start) = start {
            details {
                summary {
                    @if let Some(advice) = advice { "…" (inline_code(advice)) } @else { (start) "…" }
                }
                (inline_code(text))
            }
        } @else {
            (inline_code(text))
        }
    }
}

/// Formats an amount of money with two decimals.
pub(super) fn money(value: f64) -> String {
    if value > 0.0 && value < 0.01 { "under 0.01".to_owned() } else { format!("{value:.2}") }
}

/// Formats the amount in a response, or a dash if it is unknown or zero.
pub(super) fn price(amount: Option<&str>) -> String {
    let value = amount.and_then(|amount| amount.parse::<f64>().ok());
    value.filter(|value| *value > 0.0).map_or_else(|| "–".to_owned(), money)
}

/// Renders a labelled value in a definition list.
pub(super) fn fact(name: &str, value: impl Render) -> Markup {
    html! { div { dt { (name) } dd { (value) } } }
}

/// Like [`fact`], with a line of help below the value.
pub(super) fn explained_fact(name: &str, value: impl Render, help: &str) -> Markup {
    fact(name, html! { (value) small.quiet { (help) } })
}

/// Renders a table header. A leading `#` marks a numeric column.
pub(super) fn head(columns: &[&str]) -> Markup {
    html! {
        thead { tr {
            @for column in columns {
                @if let Some(title) = column.strip_prefix('#') {
                    th.number scope="col" { (title) }
                } @else {
                    th scope="col" { (column) }
                }
            }
        } }
    }
}

/// Renders a cell that carries its column name, for layouts that show rows as cards.
pub(super) fn cell(column: &str, value: impl Render) -> Markup {
    html! { td data-column=(column) { div { (value) } } }
}

/// Like [`cell`], for a numeric column.
pub(super) fn number(column: &str, value: impl Render) -> Markup {
    html! { td.number data-column=(column) { div { (value) } } }
}

/// Renders a submit button that posts `do=action`.
pub(super) fn button(action: &str, label: &str) -> Markup {
    html! { button type="submit" name="do" value=(action) { (label) } }
}

/// Like [`button`], for the main action of a form.
pub(super) fn primary_button(action: &str, label: &str) -> Markup {
    html! { button.first type="submit" name="do" value=(action) { (label) } }
}

/// Like [`button`], for an action that deletes data or reduces its protection.
pub(super) fn danger_button(action: &str, label: &str) -> Markup {
    html! { button.danger type="submit" name="do" value=(action) { (label) } }
}

/// Renders the buttons of a confirmation page.
pub(super) fn confirm_or_cancel(action: &str, label: &str, back: &str) -> Markup {
    html! {
        p.actions {
            button.danger.first type="submit" name="do" value=(action) { (label) }
            a.button href=(back) { "Cancel" }
        }
    }
}

/// Returns the CSS class and label for a volume state.
pub(super) fn volume_style(state: VolumeState) -> BadgeStyle {
    match state {
        VolumeState::Ok => BadgeStyle::good("OK"),
        VolumeState::Degraded => BadgeStyle::warn("Degraded"),
        VolumeState::AtRisk => BadgeStyle::bad("At risk"),
    }
}

/// Returns the CSS class and label for a backend. States set by the user take precedence over its
/// health, unless it is down.
pub(super) fn backend_style(backend: &Location) -> BadgeStyle {
    match backend.state {
        BackendState::Down if Removable::of(&backend.url).is_some() => BadgeStyle::plain("offline"),
        BackendState::Down => BadgeStyle::bad("unreachable"),
        _ if backend.is(|details| details.draining) => BadgeStyle::warn("draining"),
        _ if backend.is(|details| details.paused) => BadgeStyle::warn("paused"),
        BackendState::ReadOnly => BadgeStyle::warn("read-only"),
        _ if backend.is(|details| details.read_only) => BadgeStyle::warn("read-only"),
        BackendState::Full => BadgeStyle::bad("full"),
        BackendState::Degraded => BadgeStyle::warn("degraded"),
        BackendState::Up => BadgeStyle::good("up"),
    }
}

/// Renders the badges that say whether a backend is encrypted or public.
pub(super) fn privacy_badges(locations: &[Location], id: &str) -> Markup {
    let location = locations.iter().find(|location| location.id == id);
    let (encryption, is_public) = location.map(Location::privacy).unwrap_or_default();
    html! {
        @if let Some(state) = encryption {
            " " (match state {
                EncryptionState::Encrypted => badge("good", "encrypted"),
                EncryptionState::Converting => badge("warn", "being encrypted"),
                EncryptionState::Rotating => badge("warn", "rotating keys"),
                EncryptionState::Locked => badge("bad", "locked"),
            })
        } @else {
            " " (badge("plain", "not encrypted"))
        }
        @if is_public { " " (badge(if encryption.is_some() { "plain" } else { "warn" }, "public")) }
    }
}

/// Returns the CSS class and label for a pin state.
pub(super) fn pin_style(state: PinState) -> BadgeStyle {
    match state {
        PinState::BelowMin => BadgeStyle::bad("below minimum"),
        PinState::BelowTarget => BadgeStyle::warn("below target"),
        PinState::AtTarget => BadgeStyle::good("at target"),
        PinState::OverMax => BadgeStyle::warn("above maximum"),
    }
}

/// Returns the CSS class and label for an event severity.
pub(super) fn event_style(severity: Severity) -> BadgeStyle {
    match severity {
        Severity::Info => BadgeStyle::plain("info"),
        Severity::Notice => BadgeStyle::plain("notice"),
        Severity::Warning => BadgeStyle::warn("warning"),
        Severity::Alarm => BadgeStyle::bad("alarm"),
    }
}

/// One part of a stacked bar.
pub(super) struct Share<'a> {
    /// The CSS class that gives it its colour.
    pub class: &'a str,
    pub label: &'a str,
    pub count: u64,
    /// The target of its entry in the legend.
    pub link: &'a str,
}

/// Width of a stacked bar, in the units of its `viewBox`.
const BAR_WIDTH: u64 = 1000;
/// Minimum width of a nonzero part, so that it stays visible.
const MIN_SHARE_WIDTH: u64 = 6;

/// Renders a stacked bar with a legend.
pub(super) fn shares(parts: &[Share<'_>]) -> Markup {
    let total = parts.iter().map(|part| part.count).sum::<u64>().max(1);
    let width = |count: u64| {
        if count == 0 { 0 } else { (count * BAR_WIDTH / total).max(MIN_SHARE_WIDTH) }
    };
    let offset = |index: usize| parts[..index].iter().map(|part| width(part.count)).sum::<u64>();
    html! {
        svg.shares viewBox="0 0 1000 10" preserveAspectRatio="none" aria-hidden="true" {
            @for (index, part) in parts.iter().enumerate() {
                rect class=(part.class) x=(offset(index)) y="0" width=(width(part.count)) height="10" {}
            }
        }
        ul.legend {
            @for Share { class, label, count, link } in parts.iter().filter(|part| part.count > 0) {
                li { span class={ "dot " (class) } {} a href=(link) { (grouped(*count)) " " (label) } }
            }
        }
    }
}

/// Renders a backend's used space, with a meter if its capacity is known.
pub(super) fn used_space(backend: &Location) -> Markup {
    html! {
        (bytes(backend.used_bytes))
        @if let Some(capacity) = backend.capacity_bytes.filter(|capacity| *capacity > 0) {
            " of " (bytes(capacity))
            meter min="0" max=(capacity) value=(backend.used_bytes.min(capacity))
                aria-label={ "Space used on " (backend.id) } {}
        }
    }
}

/// Formats a backend's read latency, or a dash if none has been measured.
pub(super) fn read_time(backend: &Location) -> String {
    let measured = backend.backend().filter(|details| !details.answers_by_ms.is_empty());
    match measured.map(|details| details.latency_ms) {
        Some(0) => "under 1 ms".to_owned(),
        Some(ms) => format!("{} ms", grouped(ms)),
        None => "–".to_owned(),
    }
}

/// Renders a progress bar, or only a count if the total is unknown.
pub(super) fn progress(name: &str, done: u64, total: Option<u64>) -> Markup {
    html! {
        @if let Some(total) = total.filter(|total| *total > 0) {
            progress max=(total) value=(done.min(total)) aria-label=(name) {}
            " " (grouped(done)) " of " (grouped(total))
        } @else {
            (grouped(done)) " so far"
        }
    }
}

/// Renders links to the first and next pages of a list.
pub(super) fn pager(first: Option<&str>, next: Option<&str>) -> Markup {
    html! {
        @if first.is_some() || next.is_some() {
            p.pager {
                @if let Some(first) = first { a href=(first) { "First page" } }
                @if let Some(next) = next { a rel="next" href=(next) { "Next page" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_one_unit() {
        let shown = [5, 130, 7200, 200_000].map(format_duration);
        assert_eq!(shown, ["5 s", "2 min", "2 h", "2 days"]);
        assert!(moment("2026-12-18T18:39:33.123Z").0.contains(">2026-12-18 18:39:33 UTC<"));
    }

    #[test]
    fn domains_have_no_device_numbers() {
        let mounts = Mount::parse_table("9 1 7:1 / /mnt/usb rw - ext4 /dev/sdb1 rw");
        let shown = ["device:7:1", "cairn:nas/device:7:1", "domain:attic"]
            .map(|one| domain_name(one, &mounts));
        assert_eq!(shown, ["Disk at /mnt/usb", "A disk of nas", "attic"]);
    }

    #[test]
    fn tiny_share_stays_visible() {
        let lost = Share { class: "bad", label: "lost", count: 1, link: "/" };
        let safe = Share { class: "good", label: "safe", count: 999_999, link: "/" };
        let shown = shares(&[lost, safe]).0;
        assert!(shown.contains("width=\"6\"") && shown.contains("999,999 safe"), "{shown}");
    }
}
