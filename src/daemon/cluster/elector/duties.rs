//! The periodic tasks that every node runs, whether or not it leads.
//!
//! A node reports damage to the leader, obtains the credentials that it would need as the leader,
//! and checks that etcd could record an election. A node of an earlier release rejects these
//! requests, so they are repeated until it has been upgraded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, busy};
use cairnfs_metadata::EventKind;
use cairnfs_replication::cause_and_hint;
use cairnfs_volume::settings::credentials;
use cairnfs_volume::settings::unconfirmed::Unconfirmed;
use cairnfs_volume::{Volume, record_event};
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::daemon::cluster::node::Node;
use crate::daemon::cluster::peer::messages::PeerRequest;
use crate::daemon::cluster::settings::shares_settings;
use crate::daemon::state::DaemonState;

const INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which etcd's alarms are read, and credentials that have failed are tried again.
const SLOW_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for asking a node for its open backends. The response is small, but may wait behind
/// uploads on a slow line.
const FETCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Timeout for a damage report. The leader repairs single blocks before it responds. A report that
/// times out is repeated.
const REPAIR_TIMEOUT: Duration = Duration::from_mins(1);
const ETCD_IS_FULL: &str = "etcd is out of space (alarm NOSPACE), so it can record no election; \
    compact and defragment it, then run `etcdctl alarm disarm`";

type Task = fn(&Duties, &Node, &DaemonState) -> Result<()>;

/// The last attempt to open a backend that another node has open.
#[derive(Clone)]
struct Attempt {
    at: Instant,
    /// Why this node's credentials do not work.
    refusal: Option<String>,
}

/// The latest results of the periodic tasks.
#[derive(Default)]
pub(super) struct Duties {
    attempts: Mutex<BTreeMap<BackendId, Attempt>>,
    etcd_obstacle: Mutex<Option<String>>,
}

impl Duties {
    /// Starts a thread for each task. They end when the node stops.
    pub fn start(self: &Arc<Self>, node: &Arc<Node>, state: &Arc<DaemonState>) {
        let repeat = |name: &'static str, interval: Duration, task: Task| {
            let duties = Arc::clone(self);
            let node = Arc::clone(node);
            let state = Arc::downgrade(state);
            let run = move || {
                while !node.stop.wait(interval)
                    && let Some(state) = state.upgrade()
                {
                    if let Err(error) = task(&duties, &node, &state) {
                        tracing::debug!(%error, worker = name, "a periodic task has failed; retrying");
                    }
                }
            };

            if let Err(error) = Worker::new(name).run(run) {
                tracing::error!(%error, worker = name, "cannot start a background thread");
            }
        };
        repeat("cairn-damage", INTERVAL, |_, node, state| report_damage(node, state));
        repeat("cairn-sources", INTERVAL, Self::find_credentials);
        repeat("cairn-etcd", SLOW_INTERVAL, |duties, node, _| duties.check_etcd(node));
    }

    /// Returns why no node can be elected, as of the last check.
    pub fn etcd_obstacle(&self) -> Option<String> {
        self.etcd_obstacle.lock().clone()
    }

    /// Describes a backend that other nodes have open, but that rejects this node's credentials. It
    /// would get no more copies if this node became the leader.
    pub fn credential_obstacle(&self, volume: &Volume) -> Option<String> {
        let closed_specs = credentials::closed_backends(volume);
        let attempts = self.attempts.lock().clone();
        let (id, cause) = closed_specs.iter().find_map(|spec| {
            let refusal = attempts.get(&spec.id)?.refusal.as_ref()?;
            Some((&spec.id, refusal))
        })?;

        let awaits_confirmation = Unconfirmed::load(&volume.dir)
            .is_ok_and(|unconfirmed| unconfirmed.credentials.iter().any(|spec| spec.id == *id));
        let remedy = if awaits_confirmation {
            "run `cairn config confirm` there"
        } else {
            "give it the credentials that the other nodes use, or mount it with --backend URL"
        };
        Some(format!("it cannot open backend \"{id}\" ({cause}); {remedy}"))
    }

    fn check_etcd(&self, node: &Node) -> Result<()> {
        let is_full = node.bridge.block_on(node.directory.etcd.is_out_of_space())?;
        *self.etcd_obstacle.lock() = is_full.then(|| ETCD_IS_FULL.to_owned());
        Ok(())
    }

    /// Looks for credentials for each backend that another node has open, and this one has not.
    fn find_credentials(&self, node: &Node, state: &DaemonState) -> Result<()> {
        let mut closed_specs = credentials::closed_backends(&*state.volume()?);
        // Forget the attempts on backends that are no longer closed, and skip those that were tried
        // recently.
        let mut attempts = self.attempts.lock();
        attempts.retain(|id, _| closed_specs.iter().any(|spec| spec.id == *id));
        closed_specs.retain(|spec| {
            attempts.get(&spec.id).is_none_or(|last| last.at.elapsed() >= SLOW_INTERVAL)
        });
        drop(attempts);

        // Whether another node's credentials need the user's confirmation is decided only once, and
        // depends on whether etcd's members can be trusted. So that must be known first.
        if closed_specs.is_empty() || !shares_settings(node) || !node.exposure.is_known() {
            return Ok(());
        }

        let other_specs = fetch_open_backends(node);
        for own in closed_specs {
            let mut others = other_specs.clone();
            others.retain(|other| credentials::is_counterpart(&own, other));
            if !others.is_empty() {
                let refusal = try_peer_credentials(node, &*state.volume()?, &own, others)?;
                self.attempts.lock().insert(own.id, Attempt { at: Instant::now(), refusal });
            }
        }
        Ok(())
    }
}

/// Returns the backends that the other nodes have open. A node that does not respond is skipped.
fn fetch_open_backends(node: &Node) -> Vec<BackendSpec> {
    let peers = node.candidates();
    let request = PeerRequest::OpenBackends;
    let calls = peers.iter().map(|peer| peer.call::<Vec<BackendSpec>>(&request, FETCH_TIMEOUT));

    let mut other_specs = Vec::new();
    for reply in node.bridge.block_on(join_all(calls)) {
        match reply {
            Ok(specs) => other_specs.extend(specs),
            Err(error) => tracing::debug!(%error, "cannot list the backends of a node"),
        }
    }
    other_specs
}

/// Tries to open the backend `own` as other nodes do. `others` are their URLs for it, which name
/// the *sources* of their credentials, such as files.
///
/// Returns why the backend has refused this node's credentials, or `None` if it has not, or if
/// another node's source works.
fn try_peer_credentials(
    node: &Node,
    volume: &Volume,
    own: &BackendSpec,
    mut others: Vec<BackendSpec>,
) -> Result<Option<String>> {
    let Some(refusal) = credentials::refusal(volume, own, &others)? else { return Ok(None) };
    others.retain(|other| {
        let sources = other.local_sources();
        !sources.is_empty() && sources != own.local_sources()
    });

    let on_unconfirmed = |spec: &BackendSpec| {
        record_event(volume, EventKind::SettingChanged, spec.id.as_str(), Unconfirmed::EVENT);
    };
    let is_trusted = node.exposure.trusts_members();
    let admitted_specs =
        Unconfirmed::admit_credentials(&volume.dir, &others, is_trusted, on_unconfirmed)?;
    let is_open = credentials::adopt(volume, own, &admitted_specs)?;
    Ok((!is_open).then(|| cause_and_hint(&refusal.message)))
}

/// Sends the damage that this node's reads have found to the leader, which repairs it.
fn report_damage(node: &Node, state: &DaemonState) -> Result<()> {
    let replicator = Arc::clone(&state.volume()?.replicator);
    replicator.report_damage(|damage| {
        let leader = node.leader().ok_or_else(|| busy("the cluster has no leader"))?;
        node.bridge.block_on(leader.call(&PeerRequest::Repair(damage.to_vec()), REPAIR_TIMEOUT))
    })
}
