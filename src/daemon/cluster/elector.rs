//! Takes part in elections, and changes the volume's session to match their results.
//!
//! A node is in one of three states. The leader writes. A follower applies the leader's changes. A
//! *standby* is a former leader whose term has ended: it keeps its own tree, but accepts no writes.
//!
//! A follower that wins an election becomes the leader. A standby may win again while the backends
//! have nothing newer than its tree, and otherwise becomes a follower.
//!
//! A node also has a fixed role. A *master* is preferred in elections, a *worker* may lead too, and
//! a *leecher* never does. Each change of state replaces the session.
//!
//! To *campaign* is to try to become the leader in etcd.

mod duties;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_admin::conflict::keep_mine;
use cairnfs_admin::status::backups::add_faults;
use cairnfs_admin::status::open_cluster::add_open_cluster;
use cairnfs_admin::status::summary::Diagnosis;
use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed};
use cairnfs_metadata::EventKind;
use cairnfs_replication::{BackendList, Follower, Tombstone};
use cairnfs_vfs::SHARED_TTL;
use cairnfs_volume::follow::handover::{Standing, refusal_to_hand_over};
use cairnfs_volume::follow::leftovers;
use cairnfs_volume::protocol::operations::status::cluster::{ClusterNode, ClusterRole, NodeState};
use cairnfs_volume::protocol::operations::status::report::VolumeState;
use cairnfs_volume::safety::Assessor;
use cairnfs_volume::startup::NodeOptions;
use cairnfs_volume::{Volume, record_event};
use futures_util::future::join_all;
use parking_lot::Mutex;

use self::duties::Duties;
use super::commands::CANDIDATE_TIMEOUT;
use super::directory::{Leader, Successor, View, VolumeRecord};
use super::mount_link::MountLink;
use super::node::{Node, Term};
use super::peer::client::Peer;
use super::peer::messages::PeerRequest;
use super::settings::{SettingsExchange, announce};
use super::stores;
use super::workers::Workers;
use crate::daemon::sessions::Sessions;
use crate::daemon::state::DaemonState;

const CHECK_CANDIDATE: PeerRequest = PeerRequest::CheckCandidate { force: false };
const NO_LEASE: &str = "it holds no lease in etcd";
/// The pause between two steps of the elector.
const TICK: Duration = Duration::from_millis(50);
/// The delay before a worker campaigns, so that a master is elected if there is one.
const WORKER_DELAY: Duration = Duration::from_millis(1500);
/// The period in which a node that has won and could not lead leaves the elections to the others.
const ABSTENTION: Duration = Duration::from_secs(5);
/// The pause after a step that has failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The interval at which a standby reads the backends, and a leader checks on its uploads.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The time for which a leader may be unable to write before it looks for a successor. Eviction may
/// free its disk meanwhile.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(5);

/// The time for which a leader keeps its role while it reaches no majority of the voters.
const MINORITY_TIMEOUT: Duration = Duration::from_secs(8);

/// Tracks what the elector has observed between its steps, and since when. Its lock is held during
/// every change of session.
#[derive(Default)]
struct Tracker {
    /// Set while no other node leads.
    vacancy: Option<Vacancy>,
    /// When [`Tracker::is_check_due`] last returned true.
    last_check: Option<Instant>,
    /// When this node last won an election and could not lead.
    failed_takeover_at: Option<Instant>,
    /// When this node last stopped accepting writes.
    frozen_at: Option<Instant>,
    /// Since when this leader cannot write, or when it last found no successor.
    blocked_since: Option<Instant>,
    /// Since when this leader reaches no majority of the voters.
    in_minority_since: Option<Instant>,
    /// The conflicts that members have announced during this term.
    conflicts: BTreeSet<String>,
    /// Set when the mount is ending. The session is not changed after that.
    is_stopped: bool,
}

/// A period in which the cluster has no leader, as this node has observed it.
#[derive(Clone, Copy)]
struct Vacancy {
    /// The epoch of the last leader.
    epoch: u64,
    since: Instant,
}

impl Tracker {
    /// Returns true at most once per [`CHECK_INTERVAL`].
    fn is_check_due(&mut self) -> bool {
        let is_due = self.last_check.is_none_or(|since| since.elapsed() >= CHECK_INTERVAL);
        if is_due {
            self.last_check = Some(Instant::now());
        }
        is_due
    }

    /// Records since when no node other than `own_id` has led. A new epoch starts a new vacancy.
    fn track_vacancy(&mut self, view: &View, own_id: &str) {
        let is_vacant = view.leader.is_none() || view.is_led_by(own_id);
        if !is_vacant {
            self.vacancy = None;
        } else if self.vacancy.is_none_or(|vacancy| vacancy.epoch != view.epoch) {
            self.vacancy = Some(Vacancy { epoch: view.epoch, since: Instant::now() });
        }
    }
}

/// The state machine that moves one node between following, leading and standing by. It runs on its
/// own thread, and also serves the other nodes' requests for a handover.
pub(crate) struct Elector {
    pub(super) node: Arc<Node>,
    pub(super) state: Arc<DaemonState>,
    pub(super) settings: SettingsExchange,
    duties: Arc<Duties>,
    sessions: Sessions,
    pub(super) mount: Weak<MountLink>,
    tracker: Mutex<Tracker>,
    /// The error of the last step, if it failed.
    problem: Mutex<Option<String>>,
}

impl Elector {
    pub(super) fn new(
        node: Arc<Node>,
        state: Arc<DaemonState>,
        sessions: Sessions,
        mount: Weak<MountLink>,
    ) -> Self {
        Self {
            node,
            state,
            settings: SettingsExchange::default(),
            duties: Arc::default(),
            sessions,
            mount,
            tracker: Mutex::default(),
            problem: Mutex::default(),
        }
    }

    /// Runs until [`Elector::stop`].
    pub(super) fn run(&self) {
        self.duties.start(&self.node, &self.state);
        let mut pause = Duration::ZERO;
        let sleep = Shutdown::default();
        while !sleep.wait(pause) {
            let mut tracker = self.tracker.lock();
            if tracker.is_stopped {
                return;
            }

            let problem = self.step(&mut tracker).err().map(|failure| failure.to_string());
            pause = if problem.is_some() { RETRY_DELAY } else { TICK };
            let previous_problem = std::mem::replace(&mut *self.problem.lock(), problem.clone());
            if problem != previous_problem
                && let Some(error) = problem
            {
                tracing::warn!(error, "cannot change this node's state in the cluster; retrying");
            }
        }
    }

    /// Waits for the step in progress, and allows no further change of session.
    pub(super) fn stop(&self) {
        self.tracker.lock().is_stopped = true;
        self.sessions.detach();
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    pub(super) fn fetch_settings(&self) -> Result<()> {
        self.settings.fetch(&self.node, &self.state)
    }

    /// On the leader, discards a former leader's unacknowledged changes once they have expired.
    pub(super) fn expire_leftovers(&self) -> Result<()> {
        let volume = self.state.volume()?;
        let Some(expired) = leftovers::expired(&volume) else { return Ok(()) };
        if self.accepts_changes() {
            keep_mine(&volume, Some(&expired.id))?;
        }
        Ok(())
    }

    /// Compares the node's session with the cluster's state, and takes the next action: it leads,
    /// starts to follow, campaigns, or waits.
    fn step(&self, tracker: &mut Tracker) -> Result<()> {
        let node = &self.node;
        let volume = self.state.volume()?;
        if node.leading_epoch().is_some() {
            return self.lead(tracker, &volume);
        }

        // This node's term has just ended, so it becomes a standby.
        if node.term.lock().take().is_some() {
            tracker.frozen_at = Some(Instant::now());
            volume.quiesce();
        }

        // Replace a session that has been stopped, such as that of an ended term.
        if volume.shutdown.is_triggered() {
            return self.switch(&volume, NodeOptions::default()).map(drop);
        }

        let view = node.view();
        if let Some(list) = registered_backends(&view, &volume) {
            volume.merge_backend_list(list)?;
        }
        volume.registry.voting.note_reported_set(view.in_sync.as_ref());

        tracker.track_vacancy(&view, &node.id);

        let should_campaign = tracker
            .vacancy
            .is_some_and(|vacancy| self.should_campaign(&view, &volume, vacancy.since));

        // A standby must follow instead of campaigning if the backends have newer changes.
        let is_standby = volume.follower.is_none();
        if is_standby
            && (should_campaign || tracker.is_check_due())
            && let Standing::Superseded { conflict } = volume.compare_standby()?
        {
            return self.follow(tracker, &volume, conflict);
        }

        if !should_campaign {
            return Ok(());
        }
        let has_just_failed =
            tracker.failed_takeover_at.is_some_and(|since| since.elapsed() < ABSTENTION);
        if has_just_failed && view.successor.is_none() {
            // Repeating the last error keeps it in the status while this node abstains.
            return match self.problem() {
                Some(problem) => Err(failed(problem)),
                None => Ok(()),
            };
        }

        let result = self.campaign(tracker, &view, &volume);
        if result.is_err() {
            self.resign()?;
        }
        result
    }

    /// Returns whether this node should try to fill a vacancy that it has seen `since`.
    fn should_campaign(&self, view: &View, volume: &Volume, since: Instant) -> bool {
        let node = &self.node;
        let role = self.node.options.role;
        if role == ClusterRole::Leecher
            || node.has_left()
            || node.valid_lease().is_none()
            || node.forwarding_obstacle().is_some()
        {
            return false;
        }

        if let Some(successor) = &view.successor {
            return successor.node == node.id;
        }

        // A node with a disk problem lets all others go first. It still leads if none of them does,
        // so that the user can remove the problem.
        if !node.candidates().is_empty() && volume.disk_obstacle().is_some() {
            return since.elapsed() >= WORKER_DELAY * 2;
        }

        // A standby is preferred too. It may have changes that are on no backend, and those would
        // become a conflict if another node were elected.
        let has_master = view.members.values().any(|member| member.role == ClusterRole::Master);
        let is_preferred = role == ClusterRole::Master || !has_master || volume.follower.is_none();
        is_preferred || since.elapsed() >= WORKER_DELAY
    }

    /// Replaces the session `old` with a new one, which writes if `options` has an epoch.
    fn switch(&self, old: &Volume, options: NodeOptions) -> Result<Arc<Volume>> {
        self.sessions.switch(old, options, Workers::new(&self.node))
    }

    /// Tries to win the election in etcd and, if that succeeds, takes over the backends as the
    /// writer.
    fn campaign(&self, tracker: &mut Tracker, view: &View, volume: &Volume) -> Result<()> {
        let node = &self.node;
        let force = view.successor.as_ref().is_some_and(|successor| successor.force);
        let highest_backend_epoch = volume.check_backends(force).map_err(cannot_lead)?;

        let is_reachable =
            |id: &String| id.parse().is_ok_and(|id| volume.registry.get(&id).is_some());
        let newer_backend_list =
            registered_backends(view, volume).filter(|list| volume.is_before(list.sequence));
        // etcd may list other backends than this node knows. If none of those is reachable, the
        // node would lead from backends that have been removed from the volume.
        if force && newer_backend_list.is_some_and(|list| !list.backends.keys().any(is_reachable)) {
            return Err(cannot_lead(failed(Tombstone::ONLY_REMOVED)));
        }

        let Some(lease) = node.valid_lease() else { return Ok(()) };
        let epoch = view.epoch.max(highest_backend_epoch) + 1;
        let leader = Leader { node: node.id.clone(), epoch };
        let election_revision =
            node.bridge.block_on(node.directory.campaign(view, &leader, lease))?;
        let Some(revision) = election_revision else {
            node.bridge.block_on(node.refresh())?;
            return Ok(());
        };

        tracing::info!(epoch, "elected; taking over the backends");
        let switched = self
            .switch(volume, NodeOptions { epoch: Some(epoch), force, ..NodeOptions::default() });
        tracker.failed_takeover_at = switched.is_err().then(Instant::now);
        let was_following = volume.follower.is_some();
        let volume = switched.map_err(cannot_lead)?;
        if !node.options.forwards {
            volume.vfs.forget_clients()?;
        }

        let checkpointer = Arc::downgrade(&volume.checkpointer);
        *node.term.lock() = Some(Term { epoch, lease, revision, checkpointer });
        tracker.in_minority_since = None;
        tracker.conflicts = announced_conflicts(view);
        tracing::info!(epoch, "this node is the leader");
        let detail = format!("leader of cluster {} in epoch {epoch}", node.options.url.name);
        record_event(&volume, EventKind::Mount, &node.id, &detail);

        // The other nodes follow a leader from its first checkpoint.
        let as_base = false;
        if let Err(error) = volume.checkpointer.checkpoint_within(as_base, Duration::ZERO) {
            tracing::warn!(%error, "cannot write the first checkpoint as the leader");
        }
        update_replication_marker(&volume, was_following);
        Ok(())
    }

    /// Gives up the leadership without naming a successor.
    fn resign(&self) -> Result<()> {
        self.vacate(None)
    }

    /// Removes this node's leader key, if etcd has one, and reserves the election for `successor`.
    fn vacate(&self, successor: Option<&Successor>) -> Result<()> {
        let node = &self.node;
        node.bridge.block_on(async {
            let view = node.refresh().await?;
            if view.is_led_by(&node.id) {
                node.directory.vacate(&view, successor).await?;
                node.refresh().await?;
            }
            Ok(())
        })
    }

    /// Turns a standby into a follower. `conflict` names its unreplicated changes, if it has
    /// uploaded any.
    fn follow(&self, tracker: &Tracker, volume: &Volume, conflict: Option<String>) -> Result<()> {
        if let Some(id) = &conflict {
            tracing::warn!(
                conflict = id,
                "uploaded this node's unreplicated changes; see `cairn conflict ls`"
            );
            *self.node.conflict.lock() = conflict;
        }

        // The kernel may still cache directory entries from the time when this node led. Wait until
        // they have expired, before the tree changes under them.
        let frozen_for = tracker.frozen_at.map_or(SHARED_TTL, |since| since.elapsed());
        self.node.pause(SHARED_TTL.saturating_sub(frozen_for))?;
        volume.quiesce();
        Follower::begin(&volume.namespace, None)?;
        self.switch(volume, NodeOptions::default())?;
        tracing::info!("this node follows");
        Ok(())
    }

    /// Performs the leader's periodic duties.
    fn lead(&self, tracker: &mut Tracker, volume: &Volume) -> Result<()> {
        if !tracker.is_check_due() {
            return Ok(());
        }

        let node = &self.node;
        let view = self.node.view();
        let is_freshly_loaded = false;
        update_replication_marker(volume, is_freshly_loaded);

        // If a member has uploaded a new conflict, look for it on the backends.
        let announced = announced_conflicts(&view);
        if !announced.is_subset(&tracker.conflicts) {
            volume.checkpointer.reconcile_all(Duration::ZERO);
        }
        tracker.conflicts = announced;

        // Keep etcd's record of the volume current, because new nodes load the volume from it.
        if view.volume.as_ref().is_none_or(|record| !record.describes(volume)) {
            node.bridge.block_on(node.directory.set_volume(&view, &VolumeRecord::of(volume)?))?;
        }

        let minority_cause =
            volume.possible_election(None).and_then(|election| election.obstacle());
        if let Some(cause) = minority_cause {
            return self.resign_if_long_in_minority(tracker, volume, cause);
        }
        tracker.in_minority_since = None;

        // A leader that reaches etcd but not its backends keeps its lease, and so would block all
        // writes in the cluster. It steps down if another node does reach them.
        let is_stalled = volume.vfs.journal().lag() > node.options.url.lease
            || volume.registry.reachable().is_empty();
        let force = true;
        if is_stalled
            && volume.check_backends(force).is_err()
            && let Some(peer) = self.find_candidate(&CHECK_CANDIDATE)
        {
            tracing::warn!(successor = peer.id, "cut off from the backends; stepping down");
            return self.step_down(tracker, volume, &unforced_successor(&peer));
        }

        self.yield_if_blocked(tracker, volume)
    }

    /// Handles a check at which this leader reaches no majority of the voters, because of `cause`.
    /// Once that has lasted for [`MINORITY_TIMEOUT`], it stops writing and resigns.
    fn resign_if_long_in_minority(
        &self,
        tracker: &mut Tracker,
        volume: &Volume,
        cause: String,
    ) -> Result<()> {
        let since = tracker.in_minority_since.get_or_insert_with(Instant::now);
        if since.elapsed() < MINORITY_TIMEOUT {
            return Ok(());
        }

        tracker.in_minority_since = None;
        volume.checkpointer.fence(cause);
        self.resign()
    }

    /// Hands over if this leader's disk or credentials have stopped its writes.
    fn yield_if_blocked(&self, tracker: &mut Tracker, volume: &Volume) -> Result<()> {
        let Some(cause) = write_obstacle(volume) else {
            tracker.blocked_since = None;
            return Ok(());
        };
        let blocked_since = tracker.blocked_since.get_or_insert_with(Instant::now);
        if blocked_since.elapsed() < BLOCKED_TIMEOUT {
            return Ok(());
        }

        tracker.blocked_since = None;
        let is_refused = volume.is_refused_by_backends();
        // A disk that is full of pending uploads empties by itself, and only it has that data.
        if !is_refused && volume.local_only_files() > 0 {
            return Ok(());
        }

        let check = if is_refused { &PeerRequest::CheckWrites } else { &CHECK_CANDIDATE };
        let Some(peer) = self.find_candidate(check) else {
            return Ok(());
        };
        tracing::warn!(successor = peer.id, cause, "cannot write; stepping down");
        if !is_refused && let Err(error) = volume.flush_for_successor() {
            tracing::warn!(%error, "cannot upload every change before stepping down");
        }
        self.step_down(tracker, volume, &unforced_successor(&peer))
    }

    /// Returns another node that passes `check`.
    fn find_candidate(&self, check: &PeerRequest) -> Option<Arc<Peer>> {
        let peers = self.node.candidates();
        let checks = peers.iter().map(|peer| peer.call::<()>(check, CANDIDATE_TIMEOUT));
        let results = self.node.bridge.block_on(join_all(checks));
        peers.into_iter().zip(results).find_map(|(peer, result)| result.is_ok().then_some(peer))
    }

    /// Stops writing at once, without uploading pending changes, and resigns in favour of
    /// `successor`.
    fn step_down(
        &self,
        tracker: &mut Tracker,
        volume: &Volume,
        successor: &Successor,
    ) -> Result<()> {
        volume.vfs.set_frozen(true);
        tracker.frozen_at = Some(Instant::now());
        self.node.term.lock().take();
        volume.registry.fence(format!("node \"{}\" takes over as the leader", successor.node));
        let resigned = self.vacate(Some(successor));
        volume.quiesce();
        resigned
    }

    /// Uploads all changes, and then gives up the leadership in favour of `successor`.
    pub(super) fn hand_over(&self, successor: &Successor) -> Result<()> {
        let mut tracker = self.tracker.lock();
        if tracker.is_stopped || self.node.leading_epoch().is_none() {
            return Err(busy("the leader has just changed; try again"));
        }
        if successor.node == self.node.id {
            return Ok(());
        }

        let volume = self.state.volume()?;
        announce(&self.node);
        let mount = self.mount.upgrade();
        // Draining the forwarded mounts, below, ends the file locks of the nodes that cannot resume
        // their sessions. So try the flush first, while they are only paused: if it fails, the
        // handover is refused and they have lost nothing.
        if let Some(mount) = &mount {
            let flush = || volume.flush_for_successor().map(|()| volume.vfs.set_frozen(false));
            mount.host.while_paused(flush).ok_or_else(|| {
                refusal_to_hand_over("writes are still waiting for the backends")
            })??;
        }

        let _drained = mount.as_ref().map(|mount| mount.host.drain(&self.node.id));
        volume.flush_for_successor()?;

        // Without its monitor, the session raises no alarm for being fenced.
        volume.quiesce();
        tracing::info!(successor = successor.node, "handing over");
        self.step_down(&mut tracker, &volume, successor)
    }

    /// Ends this node's membership. Its mount goes on as a follower of the backends.
    pub(super) fn leave(&self) -> Result<()> {
        let node = &self.node;
        if node.leading_epoch().is_some() {
            let peer = self.find_candidate(&CHECK_CANDIDATE).ok_or_else(|| {
                busy("no other node can take over from the leader")
                    .with_hint("mount a worker first, or stop this node with `cairn umount`")
            })?;
            self.hand_over(&unforced_successor(&peer))?;
            node.await_leader(&peer)?;
        }

        let _tracker = self.tracker.lock();
        if node.term.lock().is_some() {
            return Err(busy("the node has just been elected; try again"));
        }

        node.set_left();
        tracing::info!("this node has left its cluster");
        node.bridge.block_on(node.release_lease())
    }

    /// Returns whether this node leads and its filesystem is not frozen.
    pub(super) fn accepts_changes(&self) -> bool {
        self.node.leading_epoch().is_some()
            && self.state.volume().is_ok_and(|volume| !volume.vfs.is_frozen())
    }

    /// Fails with the reason why this node could not lead now. `force` relaxes the checks of its
    /// disk and of the backends.
    pub(super) fn check_candidate(&self, force: bool) -> Result<()> {
        let volume = self.state.volume()?;
        let has_lease = self.node.valid_lease().is_some();
        let obstacle = match volume.disk_obstacle() {
            Some(obstacle) if !force => Some(obstacle),
            _ => self.node.forwarding_obstacle(),
        };

        if !has_lease {
            return Err(busy(NO_LEASE));
        }
        if let Some(obstacle) = obstacle {
            return Err(busy(obstacle));
        }
        volume.check_backends(force).map(drop)
    }

    /// Returns this node's entry in `cairn cluster status`.
    pub(super) fn describe(&self) -> Result<ClusterNode> {
        let node = &self.node;
        let volume = self.state.volume()?;
        let stats = volume.namespace.stats();
        let backends = volume.registry.statuses();
        let mut safety = Assessor::new(&volume).assess();
        let mut verdict = Diagnosis::new(&volume, &stats, &backends).verdict(&safety, None);
        add_open_cluster(&volume, &mut verdict, &mut safety);
        add_faults(&volume, &mut verdict, &mut safety);

        let state = node.state(&volume);
        let lag_ms = safety.following.and_then(|following| following.lag_ms);
        let health_problem = (verdict.state != VolumeState::Ok).then_some(verdict.summary);
        let is_electable = node.options.role != ClusterRole::Leecher;
        let obstacle = if is_electable { self.leadership_obstacle(&volume, state) } else { None };

        // Without a majority of the voters, the last step's error only repeats `obstacle`.
        let mut problem = self.problem();
        if problem.is_some()
            && state != NodeState::Leader
            && volume.possible_election(None).is_some_and(|election| election.obstacle().is_some())
        {
            problem = None;
        }

        Ok(ClusterNode {
            stores: stores::describe(&volume),
            can_lead: is_electable && obstacle.is_none(),
            obstacle,
            id: node.id.clone(),
            role: node.options.role,
            state,
            address: None,
            health: Some(verdict.state),
            epoch: node.leading_epoch().or(Some(node.view().epoch)),
            lag_ms: if state == NodeState::Leader { Some(0) } else { lag_ms },
            problem: problem
                .or_else(|| self.mount.upgrade()?.problem())
                .or(health_problem)
                .or_else(|| self.settings.problem()),
        })
    }

    /// Returns why an electable node in `state` cannot write as the leader, or could not take over.
    fn leadership_obstacle(&self, volume: &Volume, state: NodeState) -> Option<String> {
        let node = &self.node;
        if state == NodeState::Leader {
            return write_obstacle(volume).or_else(|| volume.registry.voting.obstacle());
        }
        if node.valid_lease().is_none() {
            return Some(NO_LEASE.to_owned());
        }
        if node.forwarding_obstacle().is_some() {
            return node.forwarding_obstacle();
        }

        let leader_store =
            node.leader_name().and_then(|leader| stores::backend_of(&node.view(), &leader));
        volume
            .failover_obstacle(leader_store.as_ref())
            .or_else(|| self.duties.credential_obstacle(volume))
            .or_else(|| self.duties.etcd_obstacle())
    }
}

/// Returns the conflicts that the running nodes have uploaded last.
fn announced_conflicts(view: &View) -> BTreeSet<String> {
    view.members.values().filter_map(|member| member.conflict.clone()).collect()
}

/// Returns `peer` as a successor that must pass all checks before it leads.
fn unforced_successor(peer: &Peer) -> Successor {
    Successor { node: peer.id.clone(), force: false }
}

/// Adds context to the error of a takeover. If backends are unreachable, it also points the user to
/// the help of `cairn cluster promote`.
fn cannot_lead(error: Error) -> Error {
    let remark = if error.code == ErrorCode::Degraded {
        " (see `cairn cluster promote --help`)"
    } else {
        ""
    };
    error.after("cannot lead").followed_by(remark)
}

/// Returns the backends that etcd lists, unless its record is of another volume.
fn registered_backends<'v>(view: &'v View, volume: &Volume) -> Option<&'v BackendList> {
    view.volume.as_ref().filter(|record| record.id == volume.identity.id).map(|record| &record.list)
}

/// Returns why a leader accepts no writes.
fn write_obstacle(volume: &Volume) -> Option<String> {
    if volume.is_refused_by_backends() {
        return Some("the backends reject its writes".to_owned());
    }
    volume.disk_obstacle()
}

/// Updates the marker file whose presence says that all acknowledged changes are replicated.
/// `is_freshly_loaded` means that the leader's tree has just been loaded from the backends.
///
/// A failure is only logged, because it must not keep a leader with a full disk from stepping down.
fn update_replication_marker(volume: &Volume, is_freshly_loaded: bool) {
    if let Err(error) = leftovers::update_marker(volume, is_freshly_loaded) {
        tracing::warn!(%error, "cannot note whether all acknowledged changes are replicated");
    }
}
