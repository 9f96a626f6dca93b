//! A volume remembers its cluster and its store, so that commands work through them.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use serde_json::json;

use crate::cluster::site::{Site, assert_read_only, await_file, write_synced};
use crate::support::{Mount, Random, World, wait_until};

const IN_SYNC: [&str; 3] = ["in_sync"; 3];

/// Mounts three nodes with stores and `writes=forward`, of which the first leads.
fn three<'w>(site: &Site<'w>) -> [Mount<'w>; 3] {
    let mounts = ["a", "b", "c"].map(|node| {
        let store = site.world.text(&format!("{node}.store"));
        let words = ["--cluster", &site.url(node), "--store", &store, "-o", "writes=forward"];
        site.world.folder(node).mount_apart(&words).0
    });
    site.await_stores("a", &IN_SYNC);
    mounts
}

fn rejoin<'w>(site: &Site<'w>, node: &str) -> Mount<'w> {
    site.world.folder(node).mount_apart(&[]).0
}

fn kill(site: &Site<'_>, node: &str, mount: Mount<'_>) {
    mount.kill();
    site.revoke(node);
}

/// Returns more data than the journal takes.
fn large(seed: u64) -> Vec<u8> {
    Random::new(seed).bytes(3 << 20)
}

#[test]
fn former_leader_never_becomes_a_second_writer_unasked() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let [a, b, c] = three(&site);
    let at = a.at.to_str().unwrap().to_owned();
    kill(&site, "a", a);
    wait_until("another node leads", || write_synced(&b.path("large"), large(1)).is_ok());

    let changes: [&[&str]; 3] = [
        &["policy", "set", "max=7"],
        &["serve", "--http", "127.0.0.1:0"],
        &["conflict", "resolve", "--keep", "theirs"],
    ];
    for words in changes {
        site.cairn("a", words).fails(2, &["its cluster would not get this change"]);
    }
    site.cairn("a", &["fsck", "--repair"]).ok();
    let a = rejoin(&site, "a");
    wait_until("it forwards a write", || write_synced(&a.path("result"), "a").is_ok());
    await_file(&b, "result", "a");
    site.await_stores("a", &IN_SYNC);

    // Without the cluster, the files come from the node's own store.
    site.etcd.kill();
    [a, b, c].into_iter().for_each(Mount::kill);
    let (a, _) = world.folder("a").mount_apart(&["--read-only"]);
    assert!(fs::read(a.path("large")).unwrap() == large(1));
    a.umount().ok();
    let (a, mounted) = world.folder("a").mount_apart(&[]);
    assert!(mounted.stderr.contains("--no-cluster"), "{mounted:?}");
    a.kill();

    // An earlier release has remembered nothing.
    fs::remove_file(world.path("a/cluster/mount.json")).unwrap();
    site.cairn("a", &["mount", &at]).fails(2, &["--cluster URL", "--no-cluster"]);
    site.cairn("a", &["mount", &at, "-o", "no_cluster", "--cluster", &site.url("a")])
        .fails(2, &["exclude each other"]);
}

#[test]
fn volume_rejoins_until_it_has_left() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    site.mount("b", "leecher", &[]).umount().ok();
    let b = rejoin(&site, "b");
    assert_eq!(site.status("b")["nodes"][1]["role"], "leecher");
    site.cairn("b", &["cluster", "leave"]).ok();
    let at = b.at.to_str().unwrap().to_owned();
    b.umount().ok();
    site.cairn("b", &["mount", &at]).fails(5, &["the volume is in use"]);

    a.umount().ok();
    site.etcd.kill();
    for words in [&["--no-cluster"][..], &["-o", "no_cluster"]] {
        let (a, _) = world.folder("a").mount_apart(words);
        write_synced(&a.path("alone"), "data").unwrap();
        a.umount().ok();
    }
    let a = rejoin(&site, "a");
    assert_read_only(fs::write(a.path("refused"), ""));
    a.umount().ok();

    site.cairn("a", &["cluster", "leave"]).ok();
    write_synced(&rejoin(&site, "a").path("left"), "data").unwrap();
}

#[test]
fn any_node_keeps_the_other_side_of_a_conflict() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    write_synced(&a.path("changed"), "old").unwrap();
    kill(&site, "c", c);
    fs::create_dir_all(a.path("new/inner")).unwrap();
    write_synced(&a.path("new/inner/large"), large(1)).unwrap();
    fs::hard_link(a.path("new/inner/large"), a.path("link")).unwrap();
    symlink("inner/large", a.path("new/symlink")).unwrap();
    fs::set_permissions(a.path("new"), fs::Permissions::from_mode(0o750)).unwrap();
    site.cairn("a", &["snapshot", "create", "before"]).ok();
    write_synced(&a.path("changed"), "theirs").unwrap();
    kill(&site, "b", b);
    kill(&site, "a", a);
    fs::remove_dir_all(world.path("a")).unwrap();

    let c = rejoin(&site, "c");
    site.cairn("c", &["cluster", "promote", "--force"]).ok();
    write_synced(&c.path("forced"), "mine").unwrap();
    let b = rejoin(&site, "b");
    let conflicts =
        || site.cairn("c", &["--json", "conflict", "ls"]).ok().json()["conflicts"].take();
    wait_until("there is a conflict", || conflicts() != json!([]));

    let theirs = world.make_dir("theirs");
    site.cairn("c", &["conflict", "show", "--mount", theirs.to_str().unwrap()]).ok();
    let shown = fs::read(theirs.join("link"));
    world.cairn_ok(&["umount", theirs.to_str().unwrap()]);
    assert!(shown.unwrap() == large(1));

    site.cairn("b", &["conflict", "resolve", "--keep", "theirs"]).ok();
    assert_eq!(conflicts(), json!([]));
    for mount in [&b, &c] {
        await_file(mount, "new/symlink", large(1));
        await_file(mount, "changed", "theirs");
        await_file(mount, ".snapshots/before/changed", "old");
        wait_until("this side's file is gone", || !mount.path("forced").exists());
        assert_eq!(fs::metadata(mount.path("link")).unwrap().nlink(), 2);
        assert_eq!(fs::metadata(mount.path("new")).unwrap().mode() & 0o777, 0o750);
    }
    site.cairn("c", &["fsck", "--deep"]).ok();
}

#[test]
fn recovered_store_votes_again_and_outranks_a_blank_machine() {
    let world = World::mountable();
    let site = Site::start(&world);
    let mounts = three(&site);
    write_synced(&mounts[0].path("large"), large(1)).unwrap();
    mounts.into_iter().for_each(Mount::kill);
    let remove = |names: &[&str]| {
        names.iter().for_each(|name| fs::remove_dir_all(world.path(name)).unwrap());
    };
    let clear_etcd = || site.etcd.control(&["del", "--prefix", "/cairn/lab/"]).ok();
    remove(&["a", "b", "c", "a.store", "b.store"]);
    clear_etcd();

    site.cairn("c", &["recover", "--from", &world.text("c.store")]).ok();
    let (alone, _) = world.folder("c").mount_apart(&["--take-over"]);
    for lost in ["a", "b"] {
        site.cairn("c", &["backend", "remove", lost, "--force"]).ok();
    }
    site.cairn("c", &["umount", "--force"]).ok();
    let at = alone.at.to_str().unwrap().to_owned();
    alone.forget();
    let c = site.mount_with_store("c");
    site.await_states("c", &["leader"]);
    assert!(site.cairn("c", &["backend", "ls"]).ok().stdout.contains("cairn+node://c"));

    c.kill();
    clear_etcd();
    let blank = site.mount_with_store("a");
    site.cairn("c", &["mount", &at])
        .fails(2, &["keep this folder", "etcdctl del --prefix /cairn/lab/"]);
    blank.kill();
    remove(&["a", "a.store"]);
    clear_etcd();

    let _c = rejoin(&site, "c");
    site.await_states("c", &["leader"]);
    let others = ["a", "b"].map(|node| site.mount_with_store(node));
    site.await_stores("c", &IN_SYNC);
    others.iter().for_each(|mount| await_file(mount, "large", large(1)));
}
