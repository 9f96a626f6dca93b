//! Keeps the shared settings and the history of the schedules the same across a cluster.
//!
//! Masters and workers, the nodes that can be elected, take part. Leechers keep their own settings.
//!
//! Each node makes an *offer* of its state to the others. In it, the settings are registers, so
//! that two nodes' states can be merged. A node announces a change before its command returns, and
//! a node that misses the announcement finds the change by polling. If etcd is open, some changes
//! wait until the owner confirms them.
//!
//! A schedule whose target is a directory stays on its node. The others learn only its *deadline*:
//! when its next successful run is due.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_admin::settings::change;
use cairnfs_base::types::cid;
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_metadata::EventKind;
use cairnfs_volume::config::{MAX_SCHEDULES, Settings};
use cairnfs_volume::protocol::operations::status::cluster::ClusterRole;
use cairnfs_volume::schedule_log::{Deadline, ScheduleRecord};
use cairnfs_volume::settings::shared::{Registers, SharedSettings, is_shared};
use cairnfs_volume::settings::unconfirmed::Unconfirmed;
use cairnfs_volume::{Volume, record_event};
use futures_util::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::node::Node;
use super::peer::client::Peer;
use super::peer::messages::PeerRequest;
use crate::daemon::state::DaemonState;

const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Covers a fetch from a node that hangs, and the writes of the files.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than any valid name of a schedule.
const MAX_NAME_BYTES: usize = 256;

/// The shared settings and the schedule history that one node offers to the others.
#[derive(Serialize, Deserialize)]
pub(super) struct Offer {
    /// A hash of the other fields, with which a node avoids fetching the same offer twice.
    digest: String,
    registers: Registers,
    /// The history of each schedule, by its name.
    runs: BTreeMap<String, ScheduleRecord>,
    /// The deadlines of the schedules that only the offering node can run. Earlier releases send
    /// none.
    #[serde(default)]
    deadlines: Vec<Deadline>,
}

/// This node's side of the exchange.
#[derive(Default)]
pub(super) struct SettingsExchange {
    /// The digest of each running node's last offer.
    merged_digests: Mutex<BTreeMap<String, String>>,
    /// The error of the last attempt to apply the settings, if it failed.
    problem: Mutex<Option<String>>,
}

impl SettingsExchange {
    /// Returns why this node's settings may differ from the cluster's.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    /// Records this node's changes, and applies those in `offers`. Returns the merged registers.
    fn update(&self, node: &Node, volume: &Volume, offers: &[Offer]) -> Result<Registers> {
        let _lock = SharedSettings::lock();
        let dir = &volume.dir;
        let before = SharedSettings::load(dir)?;
        let mut shared = before.clone();
        let is_master = node.options.role == ClusterRole::Master;
        shared.scan(dir, &node.id, is_master, volume.clock.now())?;

        let registers = offers.iter().map(|offer| offer.registers.clone());
        let unconfirmed =
            Unconfirmed::merge(dir, &mut shared, registers, node.exposure.trusts_members())?;
        for name in unconfirmed.names() {
            record_event(volume, EventKind::SettingChanged, &name, Unconfirmed::EVENT);
        }

        let applied = shared
            .apply(dir, &|key, text| change(volume, &[(key.to_owned(), text)].into()).map(drop));
        self.set_problem(applied.as_ref().err());
        if shared != before || !offers.is_empty() {
            let settings = Settings::load(dir).map_err(failed)?;
            // Reading creates the record of a new schedule, before the offered ones are merged.
            for spec in &settings.schedules {
                volume.schedule_log.read(spec, volume.clock.now(), |_| ());
            }
            for offer in offers {
                volume.schedule_log.merge(offer.runs.clone());
            }
            volume.hooks.set(settings.config.hooks);
        }

        if shared != before {
            shared.store(dir)?;
            volume.registry.activity().note();
        }
        Ok(shared.into_registers())
    }

    fn set_problem(&self, error: Option<&Error>) {
        *self.problem.lock() =
            error.map(|error| format!("cannot apply the cluster's settings: {}", error.one_line()));
    }

    /// Returns this node's state, unless it has the digest `last_digest`.
    pub fn offer(
        &self,
        node: &Node,
        volume: &Volume,
        last_digest: Option<&str>,
    ) -> Result<Option<Offer>> {
        if !shares_settings(node) {
            return Ok(None);
        }

        let registers = self.update(node, volume, &[])?;
        let deadlines = own_deadlines(volume)?;
        let runs = volume.schedule_log.records();
        let state = json!([registers, runs, deadlines]).to_string();
        let digest = cid::of_raw(state.as_bytes()).to_string();
        if last_digest == Some(digest.as_str()) {
            return Ok(None);
        }
        Ok(Some(Offer { digest, registers, runs, deadlines }))
    }

    /// Merges the state of every node that responds.
    pub fn fetch(&self, node: &Node, state: &DaemonState) -> Result<()> {
        if !shares_settings(node) {
            state.volume()?.schedule_log.update_remote(BTreeMap::clear);
            return Ok(());
        }

        // Whether an offer needs the owner's confirmation is decided only once, and depends on
        // whether etcd is open. So no offer is fetched until that is known.
        let peers = if node.exposure.is_known() { node.candidates() } else { Vec::new() };
        let mut merged_digests = self.merged_digests.lock().clone();
        merged_digests.retain(|id, _| peers.iter().any(|peer| peer.id == *id));
        let fetch = async |peer: &Arc<Peer>| {
            let request = PeerRequest::Settings { known: merged_digests.get(&peer.id).cloned() };
            peer.call::<Option<Offer>>(&request, FETCH_TIMEOUT).await
        };

        let replies = node.bridge.block_on(join_all(peers.iter().map(fetch)));
        let volume = state.volume()?;
        let mut offers = Vec::new();
        for (peer, reply) in peers.iter().zip(replies) {
            match reply {
                Ok(Some(offer)) => {
                    merged_digests.insert(peer.id.clone(), offer.digest.clone());
                    store_deadlines(&volume, &peer.id, &offer.deadlines);
                    offers.push(offer);
                }
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "cannot fetch the settings of a node"),
            }
        }

        forget_departed_nodes(node, &volume);
        self.update(node, &volume, &offers).inspect_err(|error| self.set_problem(Some(error)))?;

        // If this session is being replaced, the next one may have read the files before this
        // update. The digests are then not stored, so that the same offers are fetched again.
        if !volume.shutdown.is_triggered() {
            *self.merged_digests.lock() = merged_digests;
        }
        Ok(())
    }
}

/// Returns the deadlines of the schedules that only this node can run.
fn own_deadlines(volume: &Volume) -> Result<Vec<Deadline>> {
    let settings = cairnfs_admin::backup::target::settings(volume)?;
    let now = volume.clock.now();
    let mut deadlines = Vec::new();
    for spec in settings.schedules.iter().filter(|spec| !is_shared(spec)) {
        let timing = spec.timing()?;
        deadlines.push(volume.schedule_log.read(spec, now, |record| record.deadline(spec, timing)));
    }
    Ok(deadlines)
}

/// Stores the deadlines that `node` has offered, within the limits on their number and names.
fn store_deadlines(volume: &Volume, node: &str, offered: &[Deadline]) {
    let valid = offered.iter().filter(|deadline| deadline.name.len() <= MAX_NAME_BYTES);
    let deadlines = valid.take(MAX_SCHEDULES).cloned().collect();
    let has_changed = volume.schedule_log.update_remote(|by_node| {
        by_node.insert(node.to_owned(), deadlines);
    });
    if has_changed {
        volume.registry.activity().note();
    }
}

/// Drops the deadlines of the nodes that have left the cluster, or have become leechers.
fn forget_departed_nodes(node: &Node, volume: &Volume) {
    let view = node.view();
    // Until etcd has been read, every node is missing from the view.
    if !view.nodes.contains_key(&node.id) {
        return;
    }
    let takes_part =
        |id: &String| view.nodes.get(id).is_some_and(|role| *role != ClusterRole::Leecher);
    let has_changed =
        volume.schedule_log.update_remote(|by_node| by_node.retain(|id, _| takes_part(id)));
    if has_changed {
        volume.registry.activity().note();
    }
}

/// Returns whether a node takes part in the exchange. Leechers and nodes that have left do not.
pub(super) fn shares_settings(node: &Node) -> bool {
    node.options.role != ClusterRole::Leecher && !node.has_left()
}

/// Asks the other running nodes to fetch this node's changes. Failures are only logged.
pub(crate) fn announce(node: &Node) {
    let peers = if shares_settings(node) { node.candidates() } else { Vec::new() };
    let request = PeerRequest::FetchSettings;
    let calls = peers.iter().map(|peer| peer.call::<()>(&request, ANNOUNCE_TIMEOUT));
    for error in node.bridge.block_on(join_all(calls)).into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "a node has not received the new settings yet");
    }
}
