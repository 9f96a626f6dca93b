//! Tests of backends that are drained, go offline and return.

use std::fs;

use crate::support::{Mount, Volume, World, wait_until};

const FILES: usize = 20;

/// Returns the locations that have a good replica of a file.
fn places(mount: &Mount<'_>, name: &str) -> Vec<String> {
    let info = mount.world.cairn(&["--json", "info", &mount.text(name)]).ok().json();
    let copies = info["copies"].as_array().cloned().unwrap_or_default();
    let good = |state: &serde_json::Value| state == "claimed" || state == "verified";
    let good = copies.iter().filter(|copy| good(&copy["state"]));
    let mut ids: Vec<String> = good.map(|c| c["backend"].as_str().unwrap().to_owned()).collect();
    ids.sort();
    ids
}

fn files(mount: &Mount<'_>) -> Vec<Vec<String>> {
    (0..FILES).map(|n| places(mount, &format!("f{n}"))).collect()
}

fn write(mount: &Mount<'_>) {
    for n in 0..FILES {
        fs::write(mount.path(&format!("f{n}")), format!("content {n}")).unwrap();
    }
}

fn all_read(mount: &Mount<'_>) {
    for n in 0..FILES {
        let text = fs::read_to_string(mount.path(&format!("f{n}"))).unwrap();
        assert_eq!(text, format!("content {n}"));
    }
}

fn copies_at(volume: &Volume<'_>, id: &str) -> u64 {
    let status = volume.status();
    let backends = status["backends"].as_array().unwrap();
    backends.iter().find(|backend| backend["id"] == id).unwrap()["copies"].as_u64().unwrap()
}

#[test]
fn drain_replicates_first_and_keeps_last_copies() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c", "d"], "min=2,target=3,max=3");
    let mount = volume.mount();
    write(&mount);
    wait_until("all files have three replicas", || files(&mount).iter().all(|at| at.len() == 3));
    assert!(copies_at(&volume, "b") > 0, "rendezvous hashing should place some replicas on b");

    let drained = volume.cairn(&["--json", "backend", "drain", "b", "--wait"]).ok().json();
    assert_eq!(drained["copies_left"], 0, "{drained}");
    for at in files(&mount) {
        assert_eq!(at, ["c", "d", "local"]);
    }

    let list = volume.cairn(&["backend", "list"]).ok().stdout;
    assert!(list.contains("draining"), "{list}");
    volume.cairn(&["backend", "remove", "b"]).ok();
    all_read(&mount);

    // No other backend can take over the replicas on `c`.
    let refused = volume.cairn(&["backend", "drain", "c", "--wait"]);
    refused.fails(4, &["20 copies are still at c", "add a backend or lower the target"]);
    for at in files(&mount) {
        assert_eq!(at, ["c", "d", "local"]);
    }

    // The drain does not block an unmount, survives a remount, and can be cancelled.
    mount.umount().ok();
    let mount = volume.mount();
    let list = volume.cairn(&["--json", "backend", "list"]).ok().json();
    assert_eq!(list[1]["draining"], true, "{list}");
    volume.cairn(&["backend", "drain", "c", "--stop"]).ok();
    wait_until("the replication queue is empty", || volume.status()["queue"]["pending"] == 0);
    volume.cairn(&["backend", "drain", "nowhere"]).fails(3, &["there is no backend `nowhere`"]);

    // A backend that is added again is new and is not draining.
    volume.cairn(&["backend", "add", &format!("{}&complete=0", world.backend_url("b"))]).ok();
    mount.umount().ok();
    let mount = volume.mount();
    let list = volume.cairn(&["--json", "backend", "list"]).ok().json();
    let back = list.as_array().unwrap().iter().find(|one| one["id"] == "b").unwrap();
    assert_eq!(back["draining"], false, "{list}");
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn missing_backend_is_healed_and_trimmed_on_return() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c", "d"], "min=2,target=3,max=3");
    volume.probe_often();
    let settings = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&settings).unwrap();
    assert!(text.contains("grace_s = 900"));

    fs::write(&settings, text.replace("grace_s = 900", "grace_s = 2")).unwrap();
    let mount = volume.mount();
    write(&mount);
    wait_until("all files have three replicas", || files(&mount).iter().all(|at| at.len() == 3));
    let there = copies_at(&volume, "b");
    assert!(there > 0, "rendezvous hashing should place some replicas on b");

    let place = world.path("b");
    let away = world.path("b.away");
    fs::rename(&place, &away).unwrap();
    wait_until("all files have three replicas outside b", || {
        files(&mount).iter().all(|at| at.iter().filter(|id| *id != "b").count() == 3)
    });

    let list = volume.cairn(&["backend", "list"]).ok().stdout;
    assert!(list.contains("do not count toward the policy"), "{list}");
    fs::rename(&away, &place).unwrap();
    wait_until("excess replicas are trimmed", || {
        volume.status()["pins"]["over_max"] == 0
            && volume.status()["queue"]["pending"] == 0
            && files(&mount).iter().all(|at| at.len() == 3)
    });

    let list = volume.cairn(&["backend", "list"]).ok().stdout;
    assert!(!list.contains("do not count toward the policy"), "{list}");
    all_read(&mount);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
