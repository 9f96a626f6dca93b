//! Kubo 0.40, the oldest supported version.

use super::{POLICY, assert_conformance, assert_recovery, created};
use crate::support::{KuboDaemon, World};

#[test]
fn oldest_kubo_passes_conformance_and_recovers() {
    let world = World::mountable();
    let kubo = KuboDaemon::start_oldest(&world);
    assert!(kubo.ipfs(&["version"]).ok().stdout.contains("0.40."));
    assert_conformance(|folder| created(&kubo.url(folder)));
    let url = kubo.separate_url("volume");
    assert_recovery(&world.volume_on(std::slice::from_ref(&url), POLICY), &[&url]).umount().ok();
}
