//! Key changes in a cluster, and on a follower that has no connection to the writer.

use std::fs;

use super::site::{Site, await_file, write_synced};
use crate::support::{IDENTITY, Mount, PATIENCE, Volume, World, run, wait_until};

const POLICY: &str = "min=2,target=2";

/// Mounts a new folder, which needs a key.
fn mount_with_identity<'w>(volume: &Volume<'w>, words: &[&str]) -> Mount<'w> {
    let mut command = volume.world.command(env!("CARGO_BIN_EXE_cairn"));
    command
        .arg("mount")
        .arg(volume.world.make_dir("mnt"))
        .args(words)
        .args(["--volume", &volume.text()]);

    command.env(
        "CAIRN_PASSPHRASE_COMMAND",
        format!("grep ^AGE-SECRET {}", volume.world.text(IDENTITY)),
    );
    run(command, PATIENCE).ok();
    volume.mounted()
}

#[test]
fn slot_that_a_worker_removes_opens_nothing_and_the_worker_takes_over() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let url = site.backend.clone();
    site.backend += "&encrypt=1";
    world.init_encrypted("a", std::slice::from_ref(&url), POLICY);
    world.run_ok("age-keygen", &["-o", "guest.txt"]);
    let guest = world.run_ok("age-keygen", &["-y", "guest.txt"]);
    let added = site.cairn("a", &["--json", "key", "add", "--recipient", &guest]).ok().json();
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("before"), "old").unwrap();
    let b = mount_with_identity(
        &world.folder("b"),
        &["--cluster", &site.url("b"), "--backend", &site.backend],
    );
    site.await_states("b", &["leader", "follower"]);

    site.cairn("b", &["key", "rm", added["slots"][2]["id"].as_str().unwrap(), "--wait"]).ok();
    let guest = world.folder("guest");
    guest
        .cairn(&["recover", "--from", &url, "--identity", "guest.txt"])
        .fails(2, &["opens no slot"]);
    site.cairn("a", &["key", "rotate"]).ok();
    write_synced(&a.path("after"), "new").unwrap();
    await_file(&b, "after", "new");
    a.kill();
    site.revoke("a");
    site.await_states("b", &["down", "leader"]);
    write_synced(&b.path("later"), "from b").unwrap();
    assert_eq!(fs::read_to_string(b.path("before")).unwrap(), "old");
}

#[test]
fn follower_without_the_new_key_says_so() {
    let world = World::mountable();
    let url = world.backend_url("b");
    let writer = world.encrypted_volume(std::slice::from_ref(&url), POLICY);
    let (mount, _) = writer.mount_apart(&[]);
    write_synced(&mount.path("before"), "old").unwrap();

    let follower = world.folder("follower");
    let view = mount_with_identity(&follower, &["--follow", &url, "--poll", "100ms"]);
    await_file(&view, "before", "old");
    writer.cairn(&["key", "rotate", "--wait"]).ok();
    write_synced(&mount.path("after"), "new").unwrap();
    wait_until("the follower reports the key", || {
        let run = follower.cairn(&["status", "--check"]);
        run.code != 0 && run.stdout.contains("key unlock")
    });
    follower.cairn(&["key", "unlock", "--identity", IDENTITY]).ok();
    await_file(&view, "after", "new");
}
