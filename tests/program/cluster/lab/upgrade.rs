//! A cluster of release 91adaaaf is upgraded one node at a time.

use std::path::Path;

use crate::cluster::etcd::require_etcd;
use crate::cluster::security::guide::{FOUNDERS, Lab};
use crate::support::World;

/// Every node writes a small and a large file under a lock, and reads all files so far.
fn exchange_files(lab: &Lab<'_>, stage: &str) {
    for host in FOUNDERS {
        let write = format!(
            "name={stage}-{host}; head -c 3M /dev/urandom >../expected/$name; echo $name >../expected/$name.txt
             for file in $name $name.txt; do
                 flock /srv/lab/lock dd if=../expected/$file of=/srv/lab/files/$file bs=1M conv=fsync
             done"
        );
        lab.on(host, &write).ok();
    }
    FOUNDERS.for_each(|host| lab.await_success(host, "diff -r ../expected /srv/lab/files"));
}

/// `CAIRN_OLD_BIN` is the binary of that release.
#[test]
#[ignore = "needs a build of release 91adaaaf; in scripts/soak upgrade"]
fn released_cluster_is_upgraded_one_node_at_a_time() {
    require_etcd();
    let released = std::env::var("CAIRN_OLD_BIN").expect("CAIRN_OLD_BIN is not set");
    let world = World::mountable();
    let lab = Lab::boot(&world, Path::new("/usr/bin"));
    world.run_ok("install", &["-D", &released, "released/cairn"]);
    world.make_dir("expected");
    let as_released = |script: &str| format!("PATH=$PWD/../released:$PATH; {script}");

    let mount = lab.start_open_etcd() + " -o writes=forward";
    FOUNDERS.for_each(|host| drop(lab.on(host, &as_released(&mount)).ok()));
    lab.await_leader();
    lab.await_success(0, "mkdir -p /srv/lab/files");
    exchange_files(&lab, "released");

    for upgraded in FOUNDERS {
        lab.on(upgraded, &as_released("cairn umount /srv/lab")).ok();
        lab.on(upgraded, &mount).ok();

        // Each release leads the other.
        for leader in FOUNDERS {
            if lab.await_leader() != leader {
                lab.on(leader, "cairn cluster promote /srv/lab").ok();
            }
            assert_eq!(lab.await_leader(), leader);
            exchange_files(&lab, &format!("{upgraded}-upgraded-{leader}-leads"));
        }
    }

    let leader = lab.await_leader();
    lab.on(leader, "cairn sync /srv/lab; cairn fsck --deep /srv/lab").ok();
    let conflicts = lab.on(leader, "cairn --json conflict ls /srv/lab").ok().json();
    assert_eq!(conflicts["conflicts"], serde_json::json!([]));

    let recover = "cairn recover --from /mnt/disk/lab --volume /mnt/recovered
        mkdir /mnt/alone; cairn mount /mnt/alone --volume /mnt/recovered --read-only
        diff -r ../expected /mnt/alone/files";
    lab.on(0, recover).ok();
}
