//! Tests of a cluster of release 95125673, whose three nodes were killed at once.
//!
//! The fixture has each node's volume directory and voting store, and nothing of etcd.

use std::fs;

use serde_json::Value;

use super::stored::{assert_attributes, assert_contents, assert_synced};
use super::{THIRD, names_in, world_of_root};
use crate::cluster::etcd::{Etcd, require_etcd};
use crate::support::{Mount, World, wait_until};

/// Returns the newest vote in the store of a node that is not running.
fn vote_of(world: &World, node: &str) -> Value {
    let journal = world.path(&format!("{node}.store/journal"));
    let names = names_in(&journal).into_iter().filter(|name| name.starts_with("vote."));
    let files = names.map(|name| fs::read(journal.join(name)).unwrap());
    let votes = files.filter_map(|bytes| serde_json::from_slice(&bytes).ok());
    votes.max_by_key(epoch_of).unwrap()
}

fn epoch_of(vote: &Value) -> u64 {
    vote["term"]["epoch"].as_u64().unwrap()
}

fn assert_acknowledged(mount: &Mount<'_>) {
    assert_contents(&mount.at);
    assert_attributes(&mount.at);
    assert_synced(&mount.at);
}

#[test]
fn one_voting_store_recovers_the_volume() {
    let world = world_of_root();
    THIRD.extract(&world, "voting");
    assert_eq!(vote_of(&world, "c")["in_sync"]["members"].as_array().unwrap().len(), 3);
    for lost in ["a", "a.store", "b", "b.store", "c"] {
        fs::remove_dir_all(world.path(lost)).unwrap();
    }

    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.text("c.store")]).ok();
    assert_acknowledged(&recovered.mount_with(&["--read-only"]));
}

#[test]
fn two_of_the_stored_voters_elect_a_leader() {
    require_etcd();
    let world = world_of_root();
    THIRD.extract(&world, "voting");
    let before = vote_of(&world, "b");
    let etcd = Etcd::start(&world, Default::default());
    let port = etcd.port;

    let mounts = ["a", "b"].map(|node| {
        let url = format!("etcd://127.0.0.1:{port}/lab?node={node}&lease=60");
        let store = world.text(&format!("{node}.store"));
        world.folder(node).mount_apart(&["--cluster", &url, "--store", &store]).0
    });
    wait_until("a node accepts writes", || {
        mounts.iter().any(|mount| fs::write(mount.path("new"), "new").is_ok())
    });

    for mount in &mounts {
        wait_until("the node has the write", || {
            fs::read(mount.path("new")).is_ok_and(|bytes| bytes == b"new")
        });
        assert_acknowledged(mount);
    }
    mounts.into_iter().for_each(Mount::kill);

    // Two stores never begin to vote, so these three voters come from the stored votes.
    let after = vote_of(&world, "b");
    assert!(epoch_of(&after) > epoch_of(&before), "{after}");
    assert_eq!(after["in_sync"]["voters"], before["in_sync"]["voters"]);
    assert_eq!(after["in_sync"]["members"].as_array().unwrap().len(), 2);
}
