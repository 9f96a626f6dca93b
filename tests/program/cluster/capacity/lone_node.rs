//! A node that starts while the other nodes and etcd are gone.

use std::fs::{self, File};
use std::io::Write;

use crate::cluster::site::{Site, await_file, write_synced};
use crate::support::{Random, World, wait_until};

#[test]
fn lone_node_reads_what_its_store_has_after_a_power_cut() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let [a, b, c] = ["a", "b", "c"].map(|node| site.mount_with_store(node));
    site.await_stores("a", &["in_sync"; 3]);

    let large = Random::new(1).bytes(3 << 20);
    write_synced(&a.path("large"), &large).unwrap();
    write_synced(&a.path("small"), "small").unwrap();
    let mut log = File::create(a.path("log")).unwrap();
    log.write_all(b"synced").and_then(|()| log.sync_all()).unwrap();
    wait_until("the node has the last write", || {
        fs::metadata(b.path("log")).is_ok_and(|found| found.len() == 6)
    });

    b.kill();
    c.kill();
    a.kill();
    site.etcd.kill();
    // A follower does not sync the journal records that it downloads.
    fs::remove_dir_all(world.path("b/follow/records")).unwrap();

    let b = site.mount_with_store("b");
    for (name, expected) in [("log", "synced"), ("small", "small")] {
        // A read that hangs must fail the test, and not hold it up.
        assert_eq!(world.run_ok("cat", &[&b.text(name)]), expected);
    }
    await_file(&b, "large", large);
}
