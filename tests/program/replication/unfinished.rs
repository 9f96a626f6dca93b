//! Tests that a command succeeds when its job is done, and only then.

use std::fs;

use serde_json::Value;

use super::policies::{places, until_copies};
use crate::support::{Mount, Volume, World, wait_until};

const FILES: [&str; 3] = ["one", "two", "three"];

/// Writes the files, and waits until each has `copies` verified copies.
fn write_files(volume: &Volume<'_>, mount: &Mount<'_>, copies: usize) {
    for name in FILES {
        fs::write(mount.path(name), name.repeat(1000)).unwrap();
        until_copies(mount, name, copies);
    }
    wait_until("all copies are verified", || volume.status()["pins"]["unverified"] == 0);
}

fn backend(volume: &Volume<'_>, id: &str) -> Value {
    let status = volume.status();
    let all = status["backends"].as_array().unwrap();
    all.iter().find(|one| one["id"] == id).cloned().unwrap_or_default()
}

fn take_away(world: &World, volume: &Volume<'_>, id: &str) {
    fs::rename(world.path(id), world.path("away")).unwrap();
    wait_until("the backend is down", || backend(volume, id)["state"] == "down");
}

/// Lets the disk of `b` lose its data, so that its copies are distrusted, and then die.
fn lose_b_slowly(world: &World, volume: &Volume<'_>, mount: &Mount<'_>) {
    volume.cairn(&["checkpoint", "--now"]).ok();
    volume.cairn(&["queue", "pause", "--backend", "b"]).ok();
    world.run_ok("find", &["b", "-mindepth", "2", "-delete"]);
    wait_until("the copies on b are distrusted", || {
        volume.cairn(&["heal"]).may_fail();
        let status = world.cairn(&["--json", "pin", "status", &mount.text("one")]).ok().json();
        let mut copies = status["pins"][0]["copies"].as_array().unwrap().iter();
        copies.any(|copy| copy["backend"] == "b" && copy["state"] != "verified")
    });
    take_away(world, volume, "b");
    volume.cairn(&["queue", "resume", "--backend", "b"]).ok();
}

#[test]
fn unreachable_copy_does_not_count_towards_the_target() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.probe_often();
    let mount = volume.mount();
    write_files(&volume, &mount, 3);
    let replicate = || world.cairn(&["pin", "replicate", &mount.text("one"), "--wait"]);
    let synced = || world.cairn(&["sync", &mount.text("one")]).ok().stdout;
    replicate().ok();
    assert!(synced().contains("has the target number"));

    take_away(&world, &volume, "c");
    replicate().fails(4, &["/one", "2 of 3 copies; c: unreachable"]);
    assert!(synced().contains("may be below the target"));
}

#[test]
fn umount_and_checkpoint_fail_if_no_backend_gets_the_names() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.probe_often();
    let mount = volume.mount();
    fs::create_dir(mount.path("before")).unwrap();
    volume.cairn(&["sync"]).ok();
    take_away(&world, &volume, "b");
    // The backend has every change so far.
    mount.umount().ok();

    let mount = volume.mount();
    fs::rename(mount.path("before"), mount.path("after")).unwrap();
    let words = ["no backend has the latest changes", "b (down", "--force"];
    volume.cairn(&["umount"]).fails(4, &words);
    volume.cairn(&["checkpoint", "--now"]).fails(4, &["only on this machine", "b: unreachable"]);
    let forced = volume.cairn(&["umount", "--force"]).ok().stderr;
    mount.forget();
    assert!(forced.contains(words[0]), "{forced}");

    let mount = volume.mount();
    volume.cairn(&["umount"]).fails(4, &words);
    fs::rename(world.path("away"), world.path("b")).unwrap();
    wait_until("b is up", || backend(&volume, "b")["state"] == "up");
    mount.umount().ok();
}

#[test]
fn trim_fails_if_a_surplus_copy_stays() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.probe_often();
    let mount = volume.mount();
    write_files(&volume, &mount, 3);
    take_away(&world, &volume, "b");
    fs::rename(world.path("away"), world.path("drawer")).unwrap();
    take_away(&world, &volume, "c");

    volume.cairn(&["policy", "set", "min=2,target=2,max=2"]).ok();
    volume.cairn(&["trim", "--wait"]).fails(4, &["could not be trimmed"]);
}

#[test]
fn heal_and_gc_fail_if_a_backend_is_left_out() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.probe_often();
    let mount = volume.mount();
    take_away(&world, &volume, "c");
    write_files(&volume, &mount, 2);

    volume.cairn(&["heal", "--wait"]).fails(4, &["3 files could not be healed", "c: down"]);
    volume.cairn(&["gc", "--run"]).fails(4, &["1 location could not be scanned"]);
    fs::rename(world.path("away"), world.path("c")).unwrap();
    wait_until("c is up", || backend(&volume, "c")["state"] == "up");
    volume.cairn(&["heal", "--wait"]).ok();
}

#[test]
fn dying_backend_is_replaced_without_a_grace_period() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.probe_often();
    let mount = volume.mount();
    write_files(&volume, &mount, 3);
    lose_b_slowly(&world, &volume, &mount);

    volume.cairn(&["queue", "pause"]).ok();
    volume.cairn(&["backend", "replace", "b", &world.backend_url("new")]).ok();
    let status = volume.status().to_string();
    assert!(status.contains("has replaced") && !status.contains("econnect"), "{status}");

    volume.cairn(&["queue", "resume"]).ok();
    wait_until("b is removed", || backend(&volume, "b").is_null());
    for name in FILES {
        assert_eq!(places(&mount, name), ["c", "local", "new"]);
    }
}

#[test]
fn dying_backend_is_drained_and_removed() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.probe_often();
    let mount = volume.mount();
    write_files(&volume, &mount, 3);
    lose_b_slowly(&world, &volume, &mount);

    volume.cairn(&["backend", "add", &world.backend_url("new")]).ok();
    let drained = volume.cairn(&["backend", "drain", "b", "--wait"]).ok().stdout;
    assert!(drained.contains("is drained"), "{drained}");
    volume.cairn(&["backend", "remove", "b"]).ok();
    for name in FILES {
        assert_eq!(places(&mount, name), ["c", "local", "new"]);
    }
}

#[test]
fn only_backend_is_replaced_under_the_default_policy() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=3");
    let mount = volume.mount();
    write_files(&volume, &mount, 2);
    world.cairn(&["pin", "replicate", &mount.text("one"), "--wait"]).fails(4, &["add a backend"]);

    let new = world.backend_url("new");
    let done = volume.cairn(&["--json", "backend", "replace", "b", &new, "--wait"]).ok().json();
    assert_eq!((&done["done"], &done["moved"]), (&true.into(), &FILES.len().into()), "{done}");
    for name in FILES {
        assert_eq!(places(&mount, name), ["local", "new"]);
    }
}
