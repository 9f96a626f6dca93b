//! Renders the copies of a pin, taking into account which backends are reachable.
//!
//! A pin is a file's content together with the copies that it must have, each on one backend.

use cairnfs_metadata::VerifyMethod;
use cairnfs_replication::{BackendState, CopyStatus};
use cairnfs_volume::protocol::operations::pins::{Copy, PinDetails};
use cairnfs_volume::protocol::operations::status::volume::Location;
use maud::{Markup, html};

use super::components::{badge, cell, head, moment, pin_style, sentence};

/// The IDs of the unreachable backends. A copy on such a backend keeps its recorded state, and
/// counts toward its policy during the grace period, but cannot be read.
pub(super) struct Outages {
    ids: Vec<String>,
}

/// The appearance of a copy's state.
struct Style {
    class: &'static str,
    symbol: &'static str,
    label: &'static str,
}

/// Returns whether the copy is recorded as present, whether or not it has been verified.
fn is_stored(copy: &Copy) -> bool {
    use CopyStatus::{Claimed, Draining, Stale, Verified};
    matches!(copy.state, Verified | Claimed | Stale | Draining)
}

impl Outages {
    pub fn of(backends: &[Location]) -> Self {
        let down = backends.iter().filter(|backend| backend.state == BackendState::Down);
        Self { ids: down.map(|backend| backend.id.clone()).collect() }
    }

    pub fn ids(&self) -> &[String] {
        &self.ids
    }

    /// Returns whether the copy is stored on an unreachable backend.
    fn affects(&self, copy: &Copy) -> bool {
        is_stored(copy) && copy.backend.as_ref().is_some_and(|id| self.ids.contains(id))
    }

    fn style(&self, copy: &Copy) -> Style {
        let style = |class, symbol, label| Style { class, symbol, label };
        match copy.state {
            _ if self.affects(copy) => style("warn", "!", "unreachable"),
            CopyStatus::Verified => style("good", "✓", "verified"),
            CopyStatus::Claimed => style("plain", "✓", "not verified yet"),
            CopyStatus::Wanted => style("plain", "…", "planned"),
            CopyStatus::Queued => style("plain", "…", "queued"),
            CopyStatus::Sending => style("plain", "…", "uploading"),
            CopyStatus::Stale => style("warn", "?", "verification overdue"),
            CopyStatus::Corrupt => style("bad", "✕", "corrupt"),
            CopyStatus::Lost => style("bad", "✕", "lost"),
            CopyStatus::Draining => style("warn", "→", "draining"),
            CopyStatus::Blocked => style("warn", "!", "blocked"),
        }
    }

    /// Renders one badge per copy.
    pub fn badges(&self, pin: &PinDetails) -> Markup {
        html! {
            ul.copies {
                @for copy in &pin.copies {
                    @let Style { class, symbol, label } = self.style(copy);
                    @let backend = copy.backend.as_deref().unwrap_or("no backend");
                    li class={ "badge " (class) } title={ (backend) ": " (label) } {
                        span aria-hidden="true" { (symbol) " " }
                        (backend)
                        @if self.affects(copy) { " " (label) } @else { span.hidden { ", " (label) } }
                    }
                }
            }
        }
    }

    /// Renders the number of reachable copies against the target.
    pub fn count(&self, pin: &PinDetails) -> Markup {
        // `pin.pin` and `pin.have` are the recorded state and count, which ignore a recent outage.
        let mut class = pin_style(pin.pin).class;
        let mut copy_count = pin.have;
        if pin.copies.iter().any(|copy| self.affects(copy)) {
            let reachable = pin.copies.iter().filter(|copy| is_stored(copy) && !self.affects(copy));
            copy_count = copy_count.min(reachable.count() as u64);
            if copy_count == 0 {
                class = "bad";
            } else if class == "good" && copy_count < pin.target {
                class = "warn";
            }
        }

        html! {
            span class=(class) {
                @if copy_count > pin.target {
                    (copy_count) " (target " (pin.target) ")"
                } @else {
                    (copy_count) " of " (pin.target)
                }
            }
        }
    }

    /// Renders each copy in detail, and the reason that any are missing.
    pub fn table(&self, pin: &PinDetails) -> Markup {
        let has_reasons = pin.copies.iter().any(|copy| !copy.reason.is_empty());
        let columns = ["Backend", "State", "Last checked", "Verification", "Reason"];
        let column_count = if has_reasons { columns.len() } else { columns.len() - 1 };
        html! {
            h2 { "Copies" }
            @if !pin.missing.is_empty() { p.notice.warn { (sentence(&pin.missing)) } }
            @if let Some(queued) = pin.queue.as_ref().filter(|queued| !queued.waits.is_empty()) {
                p { (sentence(&queued.waits)) }
            }
            table.narrow {
                (head(&columns[..column_count]))
                tbody {
                    @for copy in &pin.copies {
                        @let Style { class, label, .. } = self.style(copy);
                        tr {
                            th scope="row" { (copy.backend.as_deref().unwrap_or("no backend")) }
                            (cell("State", badge(class, label)))
                            (cell("Last checked", copy.at.as_deref().map(moment).unwrap_or_default()))
                            (cell("Verification", copy.method.map(method_label).unwrap_or_default()))
                            @if has_reasons { (cell("Reason", &copy.reason)) }
                        }
                    }
                }
            }
        }
    }
}

fn method_label(method: VerifyMethod) -> &'static str {
    match method {
        VerifyMethod::None => "none yet",
        VerifyMethod::Written => "hashed on write",
        VerifyMethod::ReadBack => "read back and hashed",
        VerifyMethod::Service => "hashes checked by the backend",
        VerifyMethod::Audit => "sample read back",
    }
}
