//! Keeps the keyring of each node equal to the leader's.
//!
//! A keyring's *fingerprint* lets two nodes compare their copies without sending them.
//!
//! The leader announces a change before it stores the new keys on the backends, and a node that has
//! missed that finds it by polling. Without a leader, the nodes ask each other: one that lacks the
//! newest key cannot be elected.

use std::time::Duration;

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::keyring::Keyring;
use cairnfs_backends::encryption::merge::Evidence;
use cairnfs_base::types::error::{Error, Result};
use cairnfs_volume::backend::keys::key_failure;
use futures_util::future::join_all;

use super::elector::Elector;
use super::node::Node;
use super::peer::client::Peer;
use super::peer::messages::PeerRequest;

const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for the other node to fetch the keyring and to flush it to its disk.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(15);

impl Node {
    /// Has the other nodes fetch this leader's keyring. Returns the IDs of those that did not.
    pub(crate) fn announce_keys(&self) -> Vec<String> {
        let announce = async |id: &String| {
            let Some(peer) = self.peer(id) else { return Some(id.clone()) };
            let result = peer.call::<()>(&PeerRequest::FetchKeys, ANNOUNCE_TIMEOUT).await;
            let Err(error) = result else { return None };
            tracing::warn!(%error, node = id, "a node has not received the keys");
            Some(id.clone())
        };

        let view = self.view();
        let others = view.nodes.keys().filter(|id| **id != self.id);
        let failed_ids = self.bridge.block_on(join_all(others.map(announce)));
        failed_ids.into_iter().flatten().collect()
    }
}

impl Elector {
    /// Returns this node's keyring for a peer whose own keyring has the fingerprint `known`.
    /// Returns `None` if the two are equal, or if this node has no keyring.
    pub(super) fn keyring_unless(&self, known: Option<&str>) -> Result<Option<Keyring>> {
        let keyring = KeyStore::of_volume(&self.state.volume()?.dir).load().map_err(key_failure)?;
        Ok(keyring.filter(|keyring| Some(keyring.fingerprint().as_str()) != known))
    }

    /// Merges the keyring of the leader into this node's, or without a leader those of the others.
    pub(super) fn fetch_keys(&self) -> Result<()> {
        let node = &self.node;
        match node.leader() {
            _ if node.has_left() => Ok(()),
            Some(leader) if leader.id == node.id => Ok(()),
            Some(leader) => {
                let evidence = Evidence { is_from_leader: true, ..Evidence::default() };
                self.fetch_keys_of(&leader, evidence)
            }
            None => {
                // Every node is contacted, and the first error is returned.
                let mut result = Ok(());
                for peer in node.candidates() {
                    let fetched = self.fetch_keys_of(&peer, Evidence::default());
                    result = result.and(fetched);
                }
                result
            }
        }
    }

    /// Merges the keyring of `peer` into this node's, if they differ. `evidence` is the reason to
    /// trust that keyring.
    fn fetch_keys_of(&self, peer: &Peer, evidence: Evidence) -> Result<()> {
        let key_store = KeyStore::of_volume(&self.state.volume()?.dir);
        let load_fingerprint =
            || Ok::<_, Error>(key_store.load().map_err(key_failure)?.map(|own| own.fingerprint()));
        let own_fingerprint = load_fingerprint()?;
        let request = PeerRequest::Keyring { known: own_fingerprint.clone() };
        let peer_keyring: Option<Keyring> =
            self.node.bridge.block_on(peer.call(&request, FETCH_TIMEOUT))?;
        let Some(keyring) = peer_keyring else { return Ok(()) };

        key_store.import(&keyring, evidence).map_err(key_failure)?;

        if load_fingerprint()? != own_fingerprint {
            tracing::info!(node = peer.id, epoch = keyring.epoch(), "received the keys");
            self.state.volume()?.registry.activity().note();
        }
        Ok(())
    }
}
