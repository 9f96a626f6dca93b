//! Clusters whose backends are replaced, or are storage nodes.

use std::fs;

use super::site::{Site, assert_read_only, await_file, write_synced};
use crate::backends::storage_nodes::Node;
use crate::support::{World, wait_until};

#[test]
fn replaced_backend_is_left_by_workers_and_followers() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("old");
    site.init();
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("first"), "first").unwrap();

    let b = site.join("b");
    let follow = || world.folder("f").mount_apart(&["--follow", &site.backend]).0;
    follow().umount().ok();
    site.cairn("a", &["backend", "replace", "old", &world.backend_url("new"), "--wait"]).ok();
    write_synced(&a.path("later"), "later").unwrap();
    site.fail_over(a);
    assert_eq!(fs::read_to_string(b.path("later")).unwrap(), "later");
    await_file(&follow(), "later", "later");

    // Adding it again cancels the tombstone.
    site.cairn("b", &["backend", "replace", "new", &site.backend, "--wait"]).ok();
    write_synced(&b.path("last"), "last").unwrap();
    await_file(&site.join("a"), "last", "last");
}

#[test]
fn tombstone_stops_a_node_that_etcd_cannot_warn() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("old");
    site.init();

    let a = site.mount("a", "master", &[]);
    let b = site.join("b");
    a.umount().ok();
    site.await_states("b", &["down", "leader"]);
    site.cairn("b", &["backend", "replace", "old", &world.backend_url("new"), "--wait"]).ok();
    write_synced(&b.path("later"), "later").unwrap();
    b.umount().ok();
    site.etcd.control(&["del", "--prefix", "/cairn/"]).ok();
    fs::rename(world.path("new"), world.path("unplugged")).unwrap();

    let a = site.join("a");
    site.cairn("a", &["cluster", "promote", "--force"]).fails(1, &["has been removed"]);
    assert_read_only(fs::write(a.path("stale"), "x"));
    fs::rename(world.path("unplugged"), world.path("new")).unwrap();
    site.await_states("a", &["leader"]);
    assert_eq!(fs::read_to_string(a.path("later")).unwrap(), "later");
}

#[test]
fn etcd_stops_a_node_that_finds_no_tombstone() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("old");
    site.init();

    let a = site.mount("a", "master", &[]);
    site.join("b").umount().ok();
    fs::rename(world.path("old"), world.path("unplugged")).unwrap();
    site.cairn("a", &["backend", "add", &world.backend_url("new")]).ok();
    site.cairn("a", &["backend", "remove", "old", "--force"]).ok();
    write_synced(&a.path("later"), "later").unwrap();
    wait_until("etcd has the new backend", || {
        site.etcd.control(&["get", "/cairn/lab/volume"]).ok().stdout.contains("\"new\"")
    });
    a.umount().ok();
    fs::rename(world.path("unplugged"), world.path("old")).unwrap();

    let b = site.join("b");
    site.await_states("b", &["down", "leader"]);
    assert_eq!(fs::read_to_string(b.path("later")).unwrap(), "later");
}

#[test]
fn closed_files_on_a_storage_node_survive_a_failover() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let store = Node::start(&world, "store");
    site.backend = store.url_by(store.port);
    site.init();

    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    (0..10).for_each(|n| fs::write(a.path(&format!("f{n}")), n.to_string()).unwrap());
    site.fail_over(a);
    for n in 0..10 {
        assert_eq!(fs::read_to_string(b.path(&format!("f{n}"))).unwrap(), n.to_string());
    }
}

#[test]
fn joining_never_creates_a_second_volume() {
    let world = World::mountable();
    let site = Site::start(&world);
    let mounts = std::thread::scope(|scope| {
        let join = |node| {
            let url = site.url(node);
            let volume = world.folder(node);
            let backend = &site.backend;
            scope.spawn(move || volume.mount_apart(&["--cluster", &url, "--backend", backend]).0)
        };
        ["a", "b"].map(join).map(|thread| thread.join().unwrap())
    });

    for mount in mounts {
        mount.umount().ok();
    }

    site.etcd.control(&["del", "--prefix", "/cairn/"]).ok();
    world.make_dir("at");
    let join =
        ["mount", &world.text("at"), "--cluster", &site.url("c"), "--backend", &site.backend];
    site.cairn("c", &join).fails(2, &["already holds a volume"]);
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("file"), "data").unwrap();
    await_file(&site.mount("c", "worker", &[]), "file", "data");
}

#[test]
fn reused_id_leads_to_the_new_backend() {
    for has_tombstone in [false, true] {
        let world = World::mountable();
        let mut site = Site::start(&world);
        site.backend = world.backend_url("old");
        site.init();
        let a = site.mount("a", "master", &[]);
        site.join("b").umount().ok();
        let aside = world.path(if has_tombstone { "old" } else { "unplugged" });
        fs::rename(world.path("old"), &aside).unwrap();
        site.cairn("a", &["backend", "add", &world.backend_url("mid")]).ok();
        site.cairn("a", &["backend", "remove", "old", "--force"]).ok();

        let new = format!("file://{}?domain=new&id=old", world.text("new"));
        site.cairn("a", &["backend", "replace", "mid", &new, "--wait"]).ok();
        write_synced(&a.path("later"), "later").unwrap();
        wait_until("etcd has the new backend", || {
            site.etcd.control(&["get", "/cairn/lab/volume"]).ok().stdout.contains("domain=new")
        });
        a.umount().ok();
        fs::rename(aside, world.path("old")).unwrap();
        let b = site.join("b");
        site.await_states("b", &["down", "leader"]);
        assert_eq!(fs::read_to_string(b.path("later")).unwrap(), "later");
    }
}
