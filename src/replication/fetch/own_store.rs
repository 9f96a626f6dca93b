//! Puts a node's own store first among the sources of a read, so that the bytes cross no network.
//!
//! Latency ranking cannot detect the local store, because an idle network responds as fast as a
//! disk. The local store is still the better source, since all nodes share the network's bandwidth.

use cairnfs_backends::peer::members::node_of;

use crate::backend::read_source::ReadSource;
use crate::backend::registry::Registry;
use crate::backend::status::BackendState;
use crate::machine::Member;

/// Moves this node's store to the front of `sources`, unless it is degraded or unresponsive.
///
/// The store goes first even if the metadata records no replica on it, because a follower learns of
/// new replicas late. If the store lacks the block, the read loses only one local request before it
/// continues with the next source.
pub(super) fn prefer_own_store(registry: &Registry, sources: &mut [ReadSource]) {
    let Some(position) = own_store_position(registry, sources) else { return };
    let is_unresponsive = registry.voting.liveness.is_silent(&sources[position].id);
    if is_unresponsive {
        return;
    }

    sources[..=position].rotate_right(1);

    // Another store is tried only if this one hangs, and not whenever it is a little late.
    let own_store = &mut sources[0];
    own_store.hedge_after = own_store.timeout;
}

/// Returns the index of this node's store in `sources`, or `None` if it is absent or degraded.
fn own_store_position(registry: &Registry, sources: &[ReadSource]) -> Option<usize> {
    let node = registry.peers()?.own_store()?;
    let is_working_store = |member: &Member| {
        node_of(&member.url) == Some(node) && member.health.state != BackendState::Degraded
    };

    let table = registry.backend_table().read();
    sources.iter().position(|source| table.get(&source.id).is_some_and(is_working_store))
}
