//! Puts a node's own store first among the sources of a read, so that the bytes cross no network.
//!
//! Measured read times cannot do that: an idle network is as fast as a disk, but all nodes share
//! it.

use crate::backends::peer::members::node_of;
use crate::replication::backend::read_source::ReadSource;
use crate::replication::backend::registry::Registry;
use crate::replication::backend::status::BackendState;
use crate::replication::machine::Member;

/// Moves this node's store to the front, unless it is failing. It need not be recorded as a holder,
/// because a follower learns of replicas late, and a miss there costs little.
pub(super) fn prefer_own_store(registry: &Registry, sources: &mut [ReadSource]) {
    let Some(node) = registry.peers().and_then(|peers| peers.own_store()) else { return };
    let is_working_store = |member: &Member| {
        node_of(&member.url) == Some(node) && member.health.state != BackendState::Degraded
    };
    let table = registry.backend_table().read();
    let found =
        sources.iter().position(|source| table.get(&source.id).is_some_and(is_working_store));
    drop(table);

    let Some(position) = found else { return };
    if registry.voting.liveness.is_silent(&sources[position].id) {
        return;
    }
    sources[..=position].rotate_right(1);

    // Another store is tried only if this one hangs, and not whenever it is a little late.
    sources[0].hedge_after = sources[0].patience;
}
