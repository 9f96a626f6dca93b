//! Connects a mount with `writes=forward` to the cluster's leader.
//!
//! Such a mount sends its filesystem calls to the leader over a link, so that programs on every
//! node can write. This file replaces the link when the leader changes. On the leader, it also
//! admits the links of the other nodes: the [`Host`] is the leader's end of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Bridge, Shutdown, Worker};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed};
use cairnfs_vfs::ActiveVfs;
use cairnfs_vfs::forward::{Applicant, ForwardingVfs, Host, Leadership, Link, Session};
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use parking_lot::Mutex;

use super::directory::Member;
use super::node::Node;

/// The interval at which the link is checked.
const TICK: Duration = Duration::from_millis(50);
/// The time that calls wait for a leader, in addition to the lease. Then the mount is read-only.
const FAILOVER_WAIT: Duration = Duration::from_secs(25);
/// The leader waits two leases for a mount to reconnect, but no longer than this.
const MAX_RECONNECT_WAIT: Duration = Duration::from_secs(10);

/// The leader, its epoch and this node's lease. A link is replaced when any of them changes.
#[derive(Clone, PartialEq, Eq)]
struct Target {
    leader: String,
    epoch: u64,
    lease: i64,
}

/// Maintains the link of one mount, and hosts the other nodes' links while this node leads.
pub(crate) struct MountLink {
    node: Arc<Node>,
    /// The volume's runtime, which is separate from the node's.
    bridge: Bridge,
    pub(super) host: Host,
    /// The filesystem that the mount serves. It sends its calls over the current link.
    pub fs: Arc<ForwardingVfs>,
    /// The reason that the mount has no link to the leader.
    problem: Mutex<Option<String>>,
    stop: Shutdown,
}

/// Returns a read-only link to this node's own tree, for a mount that reaches no leader.
fn link_to_own_tree(host: &Host, node: &Node) -> Result<Link> {
    host.admit_reader(&node.id).map(Link::Local).ok_or_else(|| busy("the leader is handing over"))
}

impl MountLink {
    pub(super) fn new(node: &Arc<Node>, active: &Arc<ActiveVfs>) -> Result<Arc<Self>> {
        let host = Host::new(active);
        let fs = ForwardingVfs::new(
            active,
            link_to_own_tree(&host, node)?,
            (node.options.url.lease + FAILOVER_WAIT) * 2,
        );

        let bridge = active.get().bridge().clone();
        Ok(Arc::new(Self {
            node: Arc::clone(node),
            bridge,
            host,
            fs,
            problem: Mutex::default(),
            stop: Shutdown::default(),
        }))
    }

    pub(super) fn start(self: &Arc<Self>) -> Result<()> {
        let link = Arc::clone(self);
        Worker::new("cairn-forward").run(move || link.run()).map_err(failed)
    }

    pub(super) fn stop(&self) {
        self.stop.trigger();
        self.host.close(&self.node.id);
        self.fs.current_link().ended().cancel();
    }

    /// Returns whether the mount has a link on which it can write.
    pub(super) fn is_linked(&self) -> bool {
        let link = self.fs.current_link();
        link.is_writable() && !link.ended().is_cancelled()
    }

    /// Returns whether the mount has lost its leader, and has not given up waiting for the next.
    pub(super) fn awaits_leader(&self) -> bool {
        let link = self.fs.current_link();
        // The link ends only at the next tick after its leader has gone.
        let is_lost = link.ended().is_cancelled()
            || (link.is_writable() && self.node.leader_problem().is_some());
        is_lost && !self.stop.is_triggered()
    }

    pub(super) fn problem(&self) -> Option<String> {
        self.problem
            .lock()
            .as_ref()
            .map(|cause| format!("its mount cannot forward writes: {cause}"))
    }

    /// Begins the host's term, if this node leads.
    fn lead(&self) -> Result<()> {
        let Some(epoch) = self.node.leading_epoch() else { return Ok(()) };
        let view = self.node.view();
        let mut electable =
            view.members.values().filter(|member| member.role != ClusterRole::Leecher);

        let node = Arc::clone(&self.node);
        let leadership = Leadership {
            epoch,
            is_valid: Arc::new(move || node.leading_epoch() == Some(epoch)),
            is_known_to_resume: electable.all(|member| member.resumes),
            patience: (self.node.options.url.lease * 2).min(MAX_RECONNECT_WAIT),
        };
        self.host.lead(leadership).map_err(failed)
    }

    /// Begins a session for the member `id`, which lasts for this term and that member's lease.
    pub(super) fn admit(&self, id: &str) -> Result<Arc<Session>> {
        let view = self.node.view();
        let may_write = |member: &&Member| member.role != ClusterRole::Leecher;
        let Some(member) = view.members.get(id).filter(may_write) else {
            return Err(Error::new(ErrorCode::Denied, "only a master or a worker may write"));
        };
        let refusal = || busy(format!("node \"{}\" is taking or handing over", self.node.id));
        if self.stop.is_triggered() {
            return Err(refusal());
        }
        self.lead()?;

        let lease = view.lease_of(id);
        let node = Arc::clone(&self.node);
        let name = id.to_owned();
        let has_lease = Arc::new(move || node.view().lease_of(&name) == lease);
        let applicant = Applicant { node: id.to_owned(), has_lease, has_store: member.has_store };
        self.host.admit(applicant).ok_or_else(refusal)
    }

    /// Returns what the mount should be linked to, or `None` without a leader or a valid lease.
    fn target(&self) -> Option<Target> {
        let leader = self.node.view().leader.clone()?;
        Some(Target { leader: leader.node, epoch: leader.epoch, lease: self.node.valid_lease()? })
    }

    /// Opens a link to the leader, which is local if this node leads.
    fn connect(&self, target: &Target) -> Result<Link> {
        if target.leader == self.node.id {
            return self.admit(&target.leader).map(Link::Local);
        }

        let peer = self.node.peer(&target.leader).filter(|peer| peer.member.forwards);
        let peer = peer.ok_or_else(|| {
            failed(format!(
                "the leader, node \"{}\", is not mounted with writes=forward",
                target.leader
            ))
        })?;

        // Use the volume's runtime. File data on the node's own could delay renewing the lease.
        self.bridge.block_on(peer.connect_mount(&self.node.access.authorization)).map(Link::Remote)
    }

    /// Replaces the link whenever it has ended or its target has changed, until the mount stops.
    fn run(&self) {
        let mut linked_target = None;
        let mut last_linked_at = Instant::now();
        while !self.stop.wait(TICK) {
            if let Err(error) = self.lead() {
                tracing::warn!(%error, "cannot load the list of the mounts; retrying");
            }
            let view = self.node.view();
            self.host.sweep(&|node| view.members.contains_key(node));
            self.fs.refresh_mappings();

            let target = self.target();
            if self.is_linked() {
                last_linked_at = Instant::now();
                if target == linked_target {
                    continue;
                }
                self.fs.current_link().ended().cancel();
            }

            let connected = target.as_ref().map(|target| self.connect(target)).transpose();
            *self.problem.lock() = connected.as_ref().err().map(ToString::to_string);
            let is_overdue = self.node.has_left()
                || last_linked_at.elapsed() >= self.node.options.url.lease + FAILOVER_WAIT;
            if let Ok(Some(link)) = connected {
                self.fs.set_link(link);
                linked_target = target;
            } else if is_overdue {
                self.fall_back_to_own_tree();
            }
        }
    }

    /// Replaces a link that has ended by a read-only one to this node's own tree.
    fn fall_back_to_own_tree(&self) {
        if self.fs.current_link().ended().is_cancelled()
            && let Ok(link) = link_to_own_tree(&self.host, &self.node)
        {
            tracing::warn!(
                cause = self.problem(),
                "the mount is read-only until it reaches a leader"
            );
            self.fs.set_link(link);
        }
    }
}
