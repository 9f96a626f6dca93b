//! Kubo 0.40, the oldest supported version.

use super::{POLICY, assert_conformance, assert_recovery, created};
use crate::support::{KuboDaemon, World};

#[test]
fn oldest_kubo_passes_conformance_and_recovers() {
    let Some(world) = World::mountable("old_kubo") else { return };
    let Some(kubo) = KuboDaemon::start_oldest(&world, "old_kubo") else { return };
    assert!(kubo.ipfs(&["version"]).ok().stdout.contains("0.40."));
    assert_conformance(|folder| created(&kubo.url(folder)));
    let url = kubo.url("volume");
    assert_recovery(&world.volume_on(std::slice::from_ref(&url), POLICY), &[&url]).umount().ok();
}
