//! Holds what is known about one backend: its settings, health, space usage and cost. The backend
//! table has one such [`Member`] for each backend. Performs no I/O.

use std::time::Duration;

use cairnfs_backends::{Micros, PlaceSettings, Removable, UrlOptions, Usage, is_public};
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::BackendRecord;

use super::health::Health;
use super::monthly_usage::MonthlyUsage;
use crate::backend::status::{BackendState, BackendStatus};
use crate::machine::planning::locations::Candidate;
use crate::machine::time::since;

/// Free bytes that a full backend needs before it accepts writes again, so that its state does not
/// flap with each block.
const SPACE_AFTER_FULL: u64 = 64 << 20;
/// A small backend needs less: its capacity divided by this, which is 5%.
const SPACE_AFTER_FULL_DIVISOR: u64 = 20;

/// Properties that an open backend reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// Backend type, such as `dir` or `s3`.
    pub kind: String,
    /// Name of the backend's failure domain.
    pub domain: String,
    /// Whether acknowledged writes survive a crash of the backend.
    pub durable: bool,
    /// Whether the backend currently rejects all writes.
    pub read_only: bool,
}

/// Which files a backend's URL asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Share {
    /// The URL leaves it to placement.
    Unspecified,
    /// Every file: `complete=1`, or a removable disk.
    Complete,
    /// Only a part: `complete=0`.
    Pooled,
}

/// One entry of the backend table.
#[derive(Debug, Clone)]
pub struct Member {
    /// URL with secrets removed.
    pub url: String,
    /// Tier, prices and limits.
    pub settings: PlaceSettings,
    /// State that persists across restarts.
    pub record: BackendRecord,
    /// Reachability and performance statistics.
    pub health: Health,
    /// Last reported space usage.
    pub usage: Usage,
    pub(super) facts: Facts,
    /// Whether the backend has been opened.
    pub(super) open: bool,
    pub(super) share: Share,
    /// Whether the URL makes the backend read-only, or lets it publish plaintext. No file is then
    /// sent there only to get it off this machine.
    pub(super) is_restricted: bool,
    /// The options of a disk that may be unplugged, or `None` for any other backend.
    pub(super) removable: Option<Removable>,
    /// Whether the last attempt to open the backend found its disk absent, as opposed to failing.
    pub(super) is_absent: bool,
    /// Lowest free space seen since contents that did not fit were last rescheduled.
    pub(super) least_free: Option<u64>,
    /// The bytes of the replicas that the backend holds now.
    pub(super) replica_bytes: u64,
    /// The value of `replica_bytes` at the last usage report.
    pub(super) replica_bytes_at_report: u64,
    /// Requests and egress in the current month.
    pub(super) spent: MonthlyUsage,
}

impl Member {
    /// Sets the URL, and the fields that are derived from its options.
    pub(super) fn set_url(&mut self, url: String) {
        self.removable = Removable::of(&url);
        let options = UrlOptions::of(&url);
        self.share = match options.complete {
            Some(true) => Share::Complete,
            Some(false) => Share::Pooled,
            None if self.removable.is_some() => Share::Complete,
            None => Share::Unspecified,
        };

        let publishes_plaintext = !options.is_encrypted() && is_public(&url);
        self.is_restricted = options.read_only || options.as_is || publishes_plaintext;
        self.url = url;
    }

    /// Returns whether the owner's settings let a file be sent here to get it off this machine. The
    /// backend's health does not matter.
    pub(super) fn accepts_off_machine_copies(&self) -> bool {
        let is_in_service = !self.record.read_only && !self.record.draining;
        is_in_service && !self.is_restricted && self.share != Share::Pooled
    }

    pub fn is_absent(&self) -> bool {
        self.is_absent
    }

    /// Returns how long the disk may stay unplugged (its option `max_away=`), if this is a
    /// removable disk that is unplugged and expected to return.
    pub(super) fn allowed_absence(&self) -> Option<Duration> {
        if !self.is_absent || self.record.draining {
            return None;
        }
        self.removable.map(|disk| disk.max_away)
    }

    /// Returns how long a removable disk has been unplugged, unless that exceeds its allowed
    /// absence.
    pub fn unplugged_for(&self, now: Timestamp) -> Option<Duration> {
        let elapsed = since(self.health.away_since?, now);
        (elapsed < self.allowed_absence()?).then_some(elapsed)
    }

    /// Returns the *grace period*: how long the backend's replicas still count as copies in the
    /// current outage. That is the volume's `usual` period, which `max_away=` may extend for an
    /// unplugged disk. An absent disk that is being drained (emptied for removal) gets none.
    pub(super) fn grace(&self, usual: Duration) -> Duration {
        if self.is_absent && self.record.draining {
            // The user is replacing a disk that is gone.
            return Duration::ZERO;
        }
        self.allowed_absence().map_or(usual, |allowed| allowed.max(usual))
    }

    /// Returns the state that the backend enters when it responds.
    pub(super) fn state_when_reachable(&self) -> BackendState {
        let capacity = self.usage.capacity_bytes;
        let required_free_bytes = capacity.map_or(SPACE_AFTER_FULL, |total| {
            SPACE_AFTER_FULL.min(total / SPACE_AFTER_FULL_DIVISOR)
        });
        let is_still_full = self.health.state == BackendState::Full
            && self.usage.available_bytes.is_some_and(|free| free < required_free_bytes);

        if self.facts.read_only || self.record.read_only {
            BackendState::ReadOnly
        } else if is_still_full {
            BackendState::Full
        } else {
            BackendState::Up
        }
    }

    /// Estimates the bytes in use: the backend's last report plus the replicas added since. If the
    /// backend reports no usage, this is the size of its replicas.
    #[must_use]
    pub fn used(&self) -> u64 {
        let added = self.replica_bytes.saturating_sub(self.replica_bytes_at_report);
        self.usage.used_bytes.map_or(self.replica_bytes, |used| used.saturating_add(added))
    }

    /// Returns used plus free bytes at the last usage report. This includes released replicas that
    /// are not yet deleted, so it does not vary while replicas migrate.
    pub(super) fn usable_bytes(&self) -> Option<u64> {
        let used = self.usage.used_bytes.unwrap_or(self.replica_bytes_at_report);
        self.usage.available_bytes.map(|free| free.saturating_add(used))
    }

    /// Returns whether usage has reached the configured `stop_bytes`, which blocks new replicas.
    #[must_use]
    pub fn stopped(&self) -> bool {
        self.settings.stop_bytes.is_some_and(|stop| self.used() >= stop)
    }

    /// Returns the monthly storage cost of the replicas on this backend.
    #[must_use]
    pub fn cost(&self) -> Micros {
        self.settings.price.of_month(self.replica_bytes)
    }

    /// Returns the cost of egress and requests so far this month.
    #[must_use]
    pub fn used_up(&self) -> Micros {
        self.spent.cost(&self.settings.price)
    }

    /// Returns the planner's view of this backend. The host, site and provider that its settings do
    /// not name are those in `local_domains`.
    pub(super) fn candidate(&self, id: &BackendId, local_domains: &[String; 4]) -> Candidate {
        let [_, host, site, provider] = local_domains;
        let domains = [
            self.facts.domain.clone(),
            self.settings.host.as_ref().unwrap_or(host).clone(),
            self.settings.site.as_ref().unwrap_or(site).clone(),
            self.settings.provider.as_ref().unwrap_or(provider).clone(),
        ];

        let state = self.health.state;
        let (latency, mebibyte) = self.health.pace();
        Candidate {
            id: id.clone(),
            domains,
            durable: self.facts.durable,
            cache: false,
            state,
            readable: self.open && state != BackendState::Down,
            available: self.open && matches!(state, BackendState::Up | BackendState::Degraded),
            space: self.usage.capacity_bytes.zip(self.usage.available_bytes),
            room: self.usable_bytes(),
            stopped: self.stopped(),
            draining: self.record.draining,
            paused: self.record.paused,
            given_up: self.health.given_up,
            trusted_since: self.health.trusted_since,
            latency,
            mebibyte,
            settings: self.settings.clone(),
        }
    }

    /// Returns the row that `status` shows for this backend.
    pub(super) fn status(&self, id: &BackendId) -> BackendStatus {
        let health = &self.health;
        let errors = health.errors.iter().map(|(kind, count)| (kind.as_str().to_owned(), *count));
        BackendStatus {
            id: id.clone(),
            kind: self.facts.kind.clone(),
            url: self.url.clone(),
            state: health.state,
            domain: self.facts.domain.clone(),
            usage: self.usage,
            last_error: health.last_error.clone(),
            draining: self.record.draining,
            read_only: self.record.read_only,
            paused: self.record.paused,
            used: self.used(),
            stopped: self.stopped(),
            cost: self.cost(),
            spent: self.spent,
            used_up: self.used_up(),
            given_up: health.given_up,
            away_since: health.away_since,
            latency: health.latency,
            mebibyte: health.speed.expected(1 << 20),
            read_bytes: health.read_bytes,
            send_mebibyte: Some(health.send_mib).filter(|time| !time.is_zero()),
            latencies: health.latencies.to_vec(),
            errors: errors.collect(),
            settings: self.settings.clone(),
        }
    }
}
