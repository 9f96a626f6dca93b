//! The periodic tasks that every node runs, whether or not it leads.
//!
//! A node reports damage to the leader, obtains the credentials that it would need as the leader,
//! and checks that etcd could record an election. A node of an earlier release rejects these
//! requests, so they are repeated until it has been upgraded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::backends::BackendSpec;
use crate::daemon::cluster::node::Node;
use crate::daemon::cluster::peer::messages::PeerRequest;
use crate::daemon::cluster::settings::shares_settings;
use crate::daemon::state::DaemonState;
use crate::metadata::EventKind;
use crate::replication::cause_and_hint;
use crate::runtime::Worker;
use crate::types::BackendId;
use crate::types::error::{Result, busy};
use crate::volume::settings::credentials;
use crate::volume::settings::unconfirmed::Unconfirmed;
use crate::volume::{Volume, record_event};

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

    /// Names a backend that would get no more copies if this node led.
    pub fn credential_obstacle(&self, volume: &Volume) -> Option<String> {
        let closed = credentials::closed_backends(volume);
        let attempts = self.attempts.lock().clone();
        let (id, cause) = closed
            .iter()
            .find_map(|spec| Some((&spec.id, attempts.get(&spec.id)?.refusal.as_ref()?)))?;

        let is_held = Unconfirmed::load(&volume.dir)
            .is_ok_and(|unconfirmed| unconfirmed.credentials.iter().any(|spec| spec.id == *id));
        let remedy = if is_held {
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
        let mut closed = credentials::closed_backends(&*state.volume()?);
        let mut attempts = self.attempts.lock();
        attempts.retain(|id, _| closed.iter().any(|spec| spec.id == *id));
        closed.retain(|spec| {
            attempts.get(&spec.id).is_none_or(|last| last.at.elapsed() >= SLOW_INTERVAL)
        });
        drop(attempts);
        // Whether an offer is held is decided once, so etcd must have been examined.
        if closed.is_empty() || !shares_settings(node) || !node.exposure.is_known() {
            return Ok(());
        }

        let offers = fetch_open_backends(node);
        for own in closed {
            let mut others = offers.clone();
            others.retain(|other| credentials::is_counterpart(&own, other));
            if !others.is_empty() {
                let refusal = open_like(node, &*state.volume()?, &own, others)?;
                self.attempts.lock().insert(own.id, Attempt { at: Instant::now(), refusal });
            }
        }
        Ok(())
    }
}

fn fetch_open_backends(node: &Node) -> Vec<BackendSpec> {
    let peers = node.candidates();
    let request = PeerRequest::OpenBackends;
    let calls = peers.iter().map(|peer| peer.call::<Vec<BackendSpec>>(&request, FETCH_TIMEOUT));

    let mut offers = Vec::new();
    for reply in node.bridge.block_on(join_all(calls)) {
        match reply {
            Ok(specs) => offers.extend(specs),
            Err(error) => tracing::debug!(%error, "cannot list the backends of a node"),
        }
    }
    offers
}

/// Tries the sources of `others`, if those of `own` are refused. Returns the refusal if none works.
fn open_like(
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

    let on_held = |spec: &BackendSpec| {
        record_event(volume, EventKind::SettingChanged, spec.id.as_str(), Unconfirmed::EVENT);
    };
    let is_trusted = node.exposure.trusts_members();
    let allowed = Unconfirmed::admit_credentials(&volume.dir, &others, is_trusted, on_held)?;
    let is_open = credentials::adopt(volume, own, &allowed)?;
    Ok((!is_open).then(|| cause_and_hint(&refusal.message)))
}

fn report_damage(node: &Node, state: &DaemonState) -> Result<()> {
    let replicator = Arc::clone(&state.volume()?.replicator);
    replicator.report_damage(|found| {
        let leader = node.leader().ok_or_else(|| busy("the cluster has no leader"))?;
        node.bridge.block_on(leader.call(&PeerRequest::Repair(found.to_vec()), REPAIR_TIMEOUT))
    })
}
