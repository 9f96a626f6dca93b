//! The backend table: the settings, health, capacity and cost of each of a volume's backends.
//!
//! The table performs no I/O; the caller supplies the time and reports successes and failures. The
//! planner reads an immutable [`Locations`] snapshot of it. Two counters tell the scheduler when to
//! plan again: `epoch` when more work may be possible, and `losses` when replicas may have stopped
//! counting. A replica *counts* as a copy until its backend has been unreachable for the grace
//! period. The backend is then presumed lost, or *given up*; see the `health` module.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{BackendError, Micros, PlaceSettings, Usage, kind_of};
use cairnfs_base::types::{BackendId, Timestamp};
use cairnfs_metadata::{BackendRecord, PlacementFacts};

use super::health::{Health, HealthChange, ReturnCheck};
use super::locations_cache::LocationsCache;
use super::member::{Facts, Member, Share};
use super::monthly_usage::MonthlyUsage;
use super::shared_disks::SharedDisks;
use crate::backend::status::{BackendState, BackendStatus};
use crate::machine::planning::locations::{Candidate, Locations};
use crate::machine::planning::migration_set::Moves;
use crate::machine::time::since;

/// Minimum gain in free space, in bytes, that triggers a rescan of the queue.
const MIN_SPACE_GAIN: u64 = 1 << 20;
/// The gain must also exceed the lowest free space divided by this, which is 5%.
const MIN_SPACE_GAIN_DIVISOR: u64 = 20;

/// The access that this session has to its backends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackendAccess {
    Write,
    /// The session does not own the volume, as in a recovery or a read-only mount.
    Read,
    /// The session lost ownership. The new owner may delete any block, so no remote replica counts.
    Fenced,
}

/// The table of a volume's backends.
#[derive(Debug, Clone)]
pub struct BackendTable {
    /// The local store's device, host, site and provider.
    local_domains: [String; 4],
    /// How long the replicas on an unreachable backend keep counting.
    grace: Duration,
    members: BTreeMap<BackendId, Member>,
    /// Incremented when more work may have become possible.
    epoch: u64,
    /// Incremented when some replicas may have stopped counting.
    losses: u64,
    /// Backends whose records must be persisted.
    unsaved: BTreeSet<BackendId>,
    /// Latest verification time per backend from earlier sessions.
    newest_verifications: BTreeMap<BackendId, Timestamp>,
    /// Whether the user has paused all replication.
    paused: bool,
    /// Replicas being migrated.
    pub moves: Arc<Moves>,
    /// Monthly cost ceiling, in millionths of a currency unit.
    ceiling: Option<Micros>,
    /// Whether the local store is a cache.
    is_local_cache: bool,
    shared_disks: SharedDisks,
    placement: PlacementFacts,
    /// The stores that vote in a cluster, or are being filled to do so.
    voters: BTreeSet<BackendId>,
    access: BackendAccess,
    /// The state of the return check with which a new backend starts.
    initial_return_check: ReturnCheck,
    snapshot: LocationsCache,
}

/// Returns the saturating sum of `costs`.
fn total_cost(costs: impl IntoIterator<Item = Micros>) -> Micros {
    Micros(costs.into_iter().fold(0, |sum: u64, Micros(cost)| sum.saturating_add(cost)))
}

impl BackendTable {
    /// Creates an empty table. `local_domain` is the local store's failure domain, and `grace` is
    /// how long the replicas on an unreachable backend keep counting.
    #[must_use]
    pub fn new(local_domain: String, grace: Duration) -> Self {
        let this_host = || PlaceSettings::THIS_HOST.to_owned();
        Self {
            local_domains: [local_domain, this_host(), this_host(), this_host()],
            grace,
            members: BTreeMap::new(),
            epoch: 0,
            losses: 0,
            unsaved: BTreeSet::new(),
            newest_verifications: BTreeMap::new(),
            paused: false,
            moves: Arc::default(),
            ceiling: None,
            is_local_cache: false,
            shared_disks: SharedDisks::default(),
            placement: PlacementFacts::default(),
            voters: BTreeSet::new(),
            access: BackendAccess::Write,
            initial_return_check: ReturnCheck::Disabled,
            snapshot: LocationsCache::default(),
        }
    }

    /// Sets whether the local store is a cache, whose data does not count as a replica. Must be
    /// called before any planning.
    pub fn set_local_cache(&mut self, cache: bool) {
        self.is_local_cache = cache;
        self.invalidate();
    }

    /// Returns whether the local store is a cache.
    #[must_use]
    pub fn is_local_cache(&self) -> bool {
        self.is_local_cache
    }

    pub fn set_shared_disks(&mut self, shared: SharedDisks) {
        if shared != self.shared_disks {
            self.shared_disks = shared;
            self.losses += 1;
            self.invalidate();
        }
    }

    pub(crate) fn set_placement(&mut self, placement: PlacementFacts) {
        if placement != self.placement {
            self.placement = placement;
            self.epoch += 1;
            self.invalidate();
        }
    }

    pub fn set_voters(&mut self, voters: BTreeSet<BackendId>) {
        if voters != self.voters {
            self.voters = voters;
            self.epoch += 1;
            self.losses += 1;
            self.invalidate();
        }
    }

    pub fn access(&self) -> BackendAccess {
        self.access
    }

    pub(crate) fn set_access(&mut self, access: BackendAccess) {
        self.access = access;
        self.losses += 1;
        self.invalidate();
    }

    /// Makes all copies on a backend suspect: each counts again once it is verified.
    pub fn distrust(&mut self, id: &BackendId, now: Timestamp) {
        if let Some(member) = self.members.get_mut(id) {
            member.health.distrust(now);
            self.losses += 1;
            self.update_health_record(id);
        }
    }

    /// Makes a backend that returns after the grace period be checked as a whole, instead of
    /// replica by replica. Call this before backends are added, and only if the verifier will run.
    pub fn enable_return_checks(&mut self) {
        self.initial_return_check = ReturnCheck::NotNeeded;
    }

    /// Returns the backends that have returned after the grace period, and are not checked yet.
    pub fn returned(&self) -> Vec<BackendId> {
        let is_pending = |member: &Member| {
            member.health.return_check == ReturnCheck::Pending && !member.is_absent
        };
        self.members().filter(|(_, member)| is_pending(member)).map(|(id, _)| id.clone()).collect()
    }

    /// Records that a returned backend has passed its check.
    pub(crate) fn pass_return_check(&mut self, id: &BackendId) {
        if let Some(member) = self.members.get_mut(id) {
            member.health.end_return_check();
            self.update_health_record(id);
        }
    }

    /// Invalidates the cached planner snapshot.
    pub fn invalidate(&mut self) {
        self.snapshot.clear();
    }

    /// Sets each backend's latest verification time from earlier sessions. When a backend added
    /// after this call is distrusted, the cutoff is later than that time.
    pub fn set_latest_verifications(&mut self, newest: BTreeMap<BackendId, Timestamp>) {
        self.newest_verifications = newest;
    }

    /// Adds a backend that is not open yet. `record` is its state from an earlier session.
    pub fn add(
        &mut self,
        id: BackendId,
        url: String,
        settings: PlaceSettings,
        record: BackendRecord,
        now: Timestamp,
    ) {
        self.invalidate();

        // A backend that is offline at startup keeps its last known failure domain.
        let domain = match record.domain.as_str() {
            "" => format!("unknown:{id}"),
            known => known.to_owned(),
        };
        let kind = kind_of(&url).to_owned();
        let mut health = Health::unknown(&record, now);
        health.return_check = self.initial_return_check;
        health.record_verification(self.newest_verifications.get(&id).copied().unwrap_or_default());

        let mut member = Member {
            url: String::new(),
            share: Share::Unspecified,
            is_restricted: false,
            removable: None,
            is_absent: false,
            settings,
            health,
            record,
            usage: Usage::default(),
            facts: Facts {
                kind,
                domain,
                // Assume durability so that it counts as a future destination.
                durable: true,
                read_only: false,
            },
            open: false,
            least_free: None,
            replica_bytes: 0,
            replica_bytes_at_report: 0,
            spent: MonthlyUsage::default(),
        };
        member.set_url(url);
        self.members.insert(id, member);
        self.epoch += 1;
    }

    /// Replaces a backend's URL and settings.
    pub fn set_settings(&mut self, id: &BackendId, url: String, settings: PlaceSettings) {
        self.invalidate();
        if let Some(member) = self.members.get_mut(id) {
            member.set_url(url);
            member.settings = settings;
        }
        // New work may be possible, and some replicas may stop counting.
        self.epoch += 1;
        self.losses += 1;
    }

    /// Sets a backend's upload limit in bytes per second. Returns whether that changed it.
    pub(crate) fn set_bandwidth(&mut self, id: &BackendId, limit: Option<u64>) -> bool {
        let member = self.members.get_mut(id).filter(|member| member.settings.bandwidth != limit);
        let Some(member) = member else { return false };
        member.settings.bandwidth = limit;
        self.epoch += 1;
        self.invalidate();
        true
    }

    /// Removes a backend. Returns whether it was in the table.
    pub fn remove(&mut self, id: &BackendId) -> bool {
        self.invalidate();
        self.unsaved.remove(id);
        self.losses += 1;
        self.members.remove(id).is_some()
    }

    /// Returns the entry for `id`.
    #[must_use]
    pub fn get(&self, id: &BackendId) -> Option<&Member> {
        self.members.get(id)
    }

    /// Iterates over all backends in ID order.
    pub fn members(&self) -> impl Iterator<Item = (&BackendId, &Member)> {
        self.members.iter()
    }

    /// Returns a counter that increases when more work may have become possible.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// Returns a counter that increases when some replicas may have stopped counting.
    #[must_use]
    pub fn losses(&self) -> u64 {
        self.losses
    }

    /// Records that a backend was opened or reopened. Returns true if it became writable.
    pub fn opened(&mut self, id: &BackendId, facts: Facts, now: Timestamp) -> bool {
        let Some(member) = self.members.get_mut(id) else { return false };
        member.is_absent = false;
        if !member.open || member.facts != facts {
            member.facts = facts;
            member.open = true;
            self.update_domain_record(id);
            self.invalidate();
        }
        self.reached(id, now)
    }

    /// Records why a backend that is down could not be opened: its disk is absent, or it is
    /// failing.
    pub(crate) fn set_absent(&mut self, id: &BackendId, is_absent: bool, now: Timestamp) {
        let Some(member) = self.members.get_mut(id) else { return };
        let mut has_changed = member.is_absent != is_absent;
        member.is_absent = is_absent;
        if is_absent {
            member.open = false;
            member.health.forget_flaps();
        }

        // A disk within its allowed absence is not lost. It may be marked as lost because of
        // earlier settings, or because it was unplugged before its last return check had ended.
        if member.health.given_up && member.unplugged_for(now).is_some() {
            member.health.given_up = false;
            member.health.require_return_check(now);
            has_changed = true;
        }

        if has_changed {
            self.epoch += 1;
            self.invalidate();
            self.update_health_record(id);
        }
    }

    /// Updates the properties that an open backend reports.
    pub fn set_facts(&mut self, id: &BackendId, facts: Facts) {
        self.invalidate();
        if let Some(member) = self.members.get_mut(id) {
            member.facts = facts;
            self.update_domain_record(id);
        }
    }

    /// Copies a backend's failure domain into its record, and marks that for saving if it has
    /// changed.
    fn update_domain_record(&mut self, id: &BackendId) {
        if let Some(member) = self.members.get_mut(id)
            && member.record.domain != member.facts.domain
        {
            member.record.domain.clone_from(&member.facts.domain);
            self.unsaved.insert(id.clone());
        }
    }

    /// Records a successful probe or write. Returns true if the backend became writable.
    pub fn reached(&mut self, id: &BackendId, now: Timestamp) -> bool {
        let Some(member) = self.members.get_mut(id).filter(|member| member.open) else {
            return false;
        };
        let state = member.state_when_reachable();
        let previous_state = member.health.state;
        let old_view = member.health.planner_view();
        let absence = member.health.away_since.map(|start| since(start, now));
        let is_back = member.health.reached(state, now) == Some(HealthChange::Back);
        let new_state = member.health.state;
        // A removable disk may be away for longer than the usual grace period without being
        // presumed lost. It then still needs the return check that any other backend would get.
        if member.removable.is_some() && new_state != previous_state && absence >= Some(self.grace)
        {
            member.health.require_return_check(now);
        }

        if old_view != member.health.planner_view() {
            self.invalidate();
        }

        // Returning as read-only is also a change: its replicas count again.
        if is_back || (previous_state == BackendState::Down && new_state != previous_state) {
            self.epoch += 1;
        }
        self.update_health_record(id);
        is_back
    }

    /// Returns a backend's health so that the read path can update it.
    pub(crate) fn health_mut(&mut self, id: &BackendId) -> Option<&mut Health> {
        self.invalidate();
        self.members.get_mut(id).map(|member| &mut member.health)
    }

    /// Records a failed request. Returns true if the backend stopped accepting writes.
    pub fn failed(&mut self, id: &BackendId, error: &BackendError, now: Timestamp) -> bool {
        let Some(member) = self.members.get_mut(id) else { return false };
        let previous_state = member.health.state;
        let old_view = member.health.planner_view();
        let change = member.health.failed(error, now);
        let new_state = member.health.state;
        if old_view != member.health.planner_view() {
            self.invalidate();
        }

        if previous_state == BackendState::Down && new_state != previous_state {
            self.epoch += 1;
        }
        self.update_health_record(id);
        change == Some(HealthChange::Lost)
    }

    /// Records an unreadable replica; see [`Health::unread`]. Returns true if this marked the
    /// backend down.
    pub fn unread(&mut self, id: &BackendId, now: Timestamp) -> bool {
        let grace = self.grace;
        let Some(member) = self.members.get_mut(id) else { return false };
        let previous_state = member.health.state;
        member.health.unread(grace, now);
        let went_down = member.health.state != previous_state;
        if went_down {
            self.invalidate();
        }
        self.update_health_record(id);
        went_down
    }

    /// Records that a replica was read, whether valid or corrupt.
    pub fn read(&mut self, id: &BackendId) {
        if let Some(member) = self.members.get_mut(id) {
            member.health.read();
        }
    }

    /// Returns the backends whose grace period just expired; their replicas stop counting.
    pub fn tick(&mut self, now: Timestamp) -> Vec<BackendId> {
        self.give_up(self.grace, now)
    }

    /// Marks backends that have been unreachable for `grace` as presumed lost, and returns them.
    pub fn give_up(&mut self, grace: Duration, now: Timestamp) -> Vec<BackendId> {
        let mut given_up = Vec::new();
        for (id, member) in &mut self.members {
            if member.health.tick(member.grace(grace), now) == Some(HealthChange::GivenUp) {
                given_up.push(id.clone());
            }
        }

        if !given_up.is_empty() {
            self.invalidate();
        }
        for id in &given_up {
            self.update_health_record(id);
        }
        self.losses += given_up.len() as u64;
        given_up
    }

    /// Returns the time at which [`BackendTable::tick`] will next report a change.
    #[must_use]
    pub fn due(&self) -> Option<Timestamp> {
        self.members.values().filter_map(|member| member.health.due(member.grace(self.grace))).min()
    }

    /// Records that a replica on `id` was verified at `at`.
    pub fn record_verification(&mut self, id: &BackendId, at: Timestamp) {
        if let Some(member) = self.members.get_mut(id) {
            member.health.record_verification(at);
        }
    }

    /// Starts or stops draining a backend. Returns false if it is unknown.
    pub fn set_draining(&mut self, id: &BackendId, draining: bool) -> bool {
        self.invalidate();
        let Some(member) = self.members.get_mut(id) else { return false };
        member.record.draining = draining;
        self.unsaved.insert(id.clone());
        self.epoch += 1;
        self.losses += 1;
        true
    }

    /// Pauses or resumes a backend, or all replication if `id` is `None`. A paused backend is
    /// treated as offline for writes but stays readable. Returns false if it is unknown.
    pub fn set_paused(&mut self, id: Option<&BackendId>, paused: bool) -> bool {
        self.invalidate();
        if let Some(id) = id {
            let Some(member) = self.members.get_mut(id) else { return false };
            member.record.paused = paused;
            self.unsaved.insert(id.clone());
        } else {
            self.paused = paused;
        }

        self.epoch += 1;
        true
    }

    /// Returns whether all replication is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Marks a backend read-only or writable. Returns false if it is unknown.
    pub fn set_read_only(&mut self, id: &BackendId, read_only: bool, now: Timestamp) -> bool {
        self.invalidate();
        let Some(member) = self.members.get_mut(id) else { return false };
        member.record.read_only = read_only;
        self.unsaved.insert(id.clone());
        if member.health.state != BackendState::Down {
            self.reached(id, now);
        }

        // Uploads planned for it need another destination.
        self.losses += 1;
        true
    }

    /// Records that the user recovered a backend and it was reopened. Its failure history is
    /// cleared, and each of its replicas counts again once verified.
    pub fn recovered(&mut self, id: &BackendId, facts: Facts, now: Timestamp) -> bool {
        self.invalidate();
        let Some(member) = self.members.get_mut(id) else { return false };
        member.facts = facts;
        member.open = true;
        member.is_absent = false;
        let state = member.state_when_reachable();
        member.health.recovered(state, now);
        self.epoch += 1;
        self.losses += 1;
        self.update_health_record(id);
        true
    }

    /// Records a usage report. If free space grew significantly, contents that did not fit are
    /// rescheduled.
    pub fn set_usage(&mut self, id: &BackendId, usage: Usage) {
        self.invalidate();
        let Some(member) = self.members.get_mut(id) else { return };
        let has_grown = match (member.least_free, usage.available_bytes) {
            (Some(least), Some(free)) => {
                free > least + (least / MIN_SPACE_GAIN_DIVISOR).max(MIN_SPACE_GAIN)
            }
            (Some(_), None) => true,
            (None, _) => false,
        };
        let least = if has_grown { None } else { member.least_free };
        member.least_free = match (least, usage.available_bytes) {
            (Some(least), Some(free)) => Some(least.min(free)),
            (_, free) => free,
        };

        let was_stopped = member.stopped();
        member.usage = usage;
        member.replica_bytes_at_report = member.replica_bytes;
        if has_grown || (was_stopped && !member.stopped()) {
            self.epoch += 1;
        }
    }

    /// Updates the replica bytes of each backend from its `(count, bytes)` counters.
    pub fn set_held(&mut self, held: &BTreeMap<BackendId, (u64, u64)>) {
        let mut has_resumed = false;
        let mut has_changed = false;
        for (id, member) in &mut self.members {
            let was_stopped = member.stopped();
            let bytes = held.get(id).map_or(0, |(_, bytes)| *bytes);
            has_changed |= bytes != member.replica_bytes;
            member.replica_bytes = bytes;
            has_resumed |= was_stopped && !member.stopped();
        }

        if has_changed {
            self.invalidate();
        }

        if has_resumed {
            self.epoch += 1;
        }
    }

    /// Sets how long the replicas on an unreachable backend keep counting.
    pub fn set_grace(&mut self, grace: Duration) {
        self.grace = grace;
    }

    /// Sets the monthly cost ceiling.
    pub fn set_ceiling(&mut self, ceiling: Option<Micros>) {
        self.invalidate();
        self.ceiling = ceiling;
    }

    /// Returns the monthly storage cost plus this month's egress and request cost, and the ceiling.
    #[must_use]
    pub fn costs(&self) -> (Micros, Option<Micros>) {
        let costs = self.members.values().flat_map(|member| [member.cost(), member.used_up()]);
        (total_cost(costs), self.ceiling)
    }

    /// Returns the cost of egress and requests so far this month.
    #[must_use]
    pub fn used_up(&self) -> Micros {
        total_cost(self.members.values().map(Member::used_up))
    }

    /// Extrapolates the total cost to the end of the month.
    #[must_use]
    pub fn forecast(&self, now: Timestamp) -> Micros {
        let traffic = |member: &Member| member.spent.forecast(&member.settings.price, now);
        total_cost(self.members.values().flat_map(|member| [member.cost(), traffic(member)]))
    }

    /// Returns whether costs exceed the ceiling, in which case cheaper backends are preferred.
    fn exceeds_cost_ceiling(&self) -> bool {
        let (costs, ceiling) = self.costs();
        ceiling.is_some_and(|ceiling| costs > ceiling)
    }

    /// Adds `(requests, bytes read)` per backend. Counters from a past month are reset first.
    pub fn spend(&mut self, used: &[(BackendId, (u64, u64))], now: Timestamp) {
        let exceeded_ceiling = self.exceeds_cost_ceiling();
        for member in self.members.values_mut() {
            member.spent.roll_over(now);
        }

        for (id, (requests, bytes_out)) in used {
            let Some(member) = self.members.get_mut(id) else { continue };
            let spent = &mut member.spent;
            spent.requests = spent.requests.saturating_add(*requests);
            spent.bytes_out = spent.bytes_out.saturating_add(*bytes_out);
        }

        if self.exceeds_cost_ceiling() != exceeded_ceiling {
            self.invalidate();
        }
    }

    /// Returns each backend's usage in the current month.
    #[must_use]
    pub fn spent(&self) -> BTreeMap<BackendId, MonthlyUsage> {
        self.members.iter().map(|(id, member)| (id.clone(), member.spent)).collect()
    }

    /// Restores the usage that an earlier session recorded in the same month.
    pub fn resume_spent(&mut self, spent: &BTreeMap<BackendId, MonthlyUsage>, now: Timestamp) {
        for (id, member) in &mut self.members {
            if let Some(saved) = spent.get(id) {
                member.spent = *saved;
            }
            member.spent.roll_over(now);
        }
        self.invalidate();
    }

    /// Copies a backend's health into its record, and marks the record for saving if it has
    /// changed.
    fn update_health_record(&mut self, id: &BackendId) {
        let Some(member) = self.members.get_mut(id) else { return };
        let health = &member.health;
        let record = BackendRecord {
            away_since: health.away_since,
            // The next session repeats a check that this one does not finish.
            given_up: health.given_up || health.return_check == ReturnCheck::Pending,
            trusted_since: health.trusted_since,
            ..member.record.clone()
        };
        if record != member.record {
            member.record = record;
            self.unsaved.insert(id.clone());
            self.invalidate();
        }
    }

    /// Takes the records that changed since the last call, for the caller to persist.
    pub fn take_unsaved(&mut self) -> Vec<(BackendId, BackendRecord)> {
        let unsaved = std::mem::take(&mut self.unsaved);
        let record = |id: BackendId| {
            let record = self.members.get(&id)?.record.clone();
            Some((id, record))
        };
        unsaved.into_iter().filter_map(record).collect()
    }

    /// Returns a snapshot of all locations for the planner.
    #[must_use]
    pub fn locations(&self) -> Arc<Locations> {
        self.snapshot.get_or_build(|| self.build_locations())
    }

    fn local_candidate(&self) -> Candidate {
        Candidate {
            id: BackendId::local(),
            domains: self.local_domains.clone(),
            durable: true,
            cache: self.is_local_cache,
            state: BackendState::Up,
            readable: true,
            available: true,
            space: None,
            room: None,
            stopped: false,
            draining: false,
            paused: self.paused,
            given_up: false,
            trusted_since: Timestamp::default(),
            latency: Duration::ZERO,
            mebibyte: Duration::ZERO,
            settings: PlaceSettings::default(),
        }
    }

    fn backend_candidate(&self, id: &BackendId, member: &Member) -> Candidate {
        let mut candidate = member.candidate(id, &self.local_domains);
        candidate.paused |= self.paused;
        candidate.given_up |= self.access == BackendAccess::Fenced;
        candidate
    }

    fn build_locations(&self) -> Locations {
        let backends = self.members.iter().map(|(id, member)| self.backend_candidate(id, member));
        let candidates = std::iter::once(self.local_candidate())
            .chain(backends)
            .map(|location| self.without_stale_device(self.shared_disks.applied_to(location)));
        let mut locations = Locations::new(candidates.collect());
        locations.moves = Arc::clone(&self.moves);
        locations.thrifty = self.exceeds_cost_ceiling();

        let unplugged =
            self.members.iter().filter(|(_, member)| member.allowed_absence().is_some());
        locations.unplugged = unplugged.filter_map(|(id, _)| locations.number(id)).collect();
        locations.voters.clone_from(&self.voters);
        locations.placement = self.placement;

        for (id, member) in &self.members {
            let Some(index) = locations.number(id) else { continue };
            if member.share == Share::Complete || self.voters.contains(id) {
                locations.complete.push(index);
            }
            if member.accepts_off_machine_copies() && locations.is_off_machine(index) {
                locations.off_machine.push(index);
            }
            locations.has_pooled_backend |=
                member.share == Share::Pooled || member.settings.tier.is_some();
        }
        locations
    }

    /// Makes an absent disk a failure domain of its own. Its domain is named after its last device
    /// number, which the next disk to be plugged in may get.
    fn without_stale_device(&self, mut location: Candidate) -> Candidate {
        let device = &mut location.domains[0];
        let is_absent = self.members.get(&location.id).is_some_and(|member| member.is_absent);
        if is_absent && device.starts_with("device:") && *device != self.local_domains[0] {
            *device = format!("disk:{}", location.id);
        }
        location
    }

    /// Returns the per-backend rows that `status` shows.
    #[must_use]
    pub fn statuses(&self) -> Vec<BackendStatus> {
        self.members.iter().map(|(id, member)| member.status(id)).collect()
    }

    /// Returns the failure domain of a backend or of the local store.
    #[must_use]
    pub fn domain_of(&self, id: &BackendId) -> Option<&str> {
        if id.is_local() {
            return Some(&self.local_domains[0]);
        }
        self.members.get(id).map(|member| member.facts.domain.as_str())
    }
}

#[cfg(test)]
mod tests;
