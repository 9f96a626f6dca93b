//! Tests that a backend is identified by its marker: aliases, rollbacks, replacements and revoked
//! credentials.

use std::fs;

use crate::support::{S3Server, SECRET, World, has_block_of, wait_until, write_files};

#[test]
fn url_aliases_identify_same_backend() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    write_files(&volume.mount().at, 0..1);
    std::os::unix::fs::symlink("b", world.path("link")).unwrap();
    let url = |name: &str| format!("file://{}{name}?domain=x", world.path("").display());
    for alias in ["b/", "./b", "link"].map(url) {
        let mount = volume.mount_with(&["--backend", &alias]);
        volume.cairn(&["backend", "add", &alias]).fails(2, &["already", "\"b\""]);
        assert_eq!(volume.status()["safety"]["backends"].as_array().unwrap().len(), 1, "{alias}");
        mount.umount().ok();
    }
}

#[test]
fn bind_mount_is_same_backend_but_copy_is_not() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    write_files(&volume.mount().at, 0..1);

    // bindfs has its own device and inode numbers, like a network share of the same directory.
    let bound = world.make_dir("bound");
    match world.command("bindfs").args(["--no-allow-other", "b", "bound"]).status() {
        Ok(status) => assert!(status.success()),
        Err(error) => {
            crate::support::cannot_run(&format!("bindfs: {error}"));
        }
    }

    let added = volume.cairn(&["backend", "add", &world.backend_url("bound")]);
    crate::support::detach(&bound);
    added.fails(2, &["already"]);
    world.copy("b", "copy");
    volume.cairn(&["backend", "add", &world.backend_url("copy")]).ok();
    assert_eq!(volume.status()["safety"]["backends"].as_array().unwrap().len(), 2);
}

#[test]
fn restored_or_replaced_backend_is_refilled() {
    for replaced in [false, true] {
        let world = World::mountable();
        // Repaired blocks could share a pack otherwise.
        let urls = ["b", "c"].map(|name| format!("{}&packs=0", world.backend_url(name)));
        let volume = world.volume_on(&urls, "min=3,target=3");
        write_files(&volume.mount().at, 0..1);
        if replaced {
            world.folder("other").cairn(&["init", "--backend", &world.backend_url("backup")]).ok();
        } else {
            world.copy("b", "backup");
        }

        write_files(&volume.mount().at, 1..4);
        world.restore("b", "backup");
        let _mount = volume.mount();
        wait_until("the status is ok", || volume.status()["state"] == "ok");
        assert!((0..4).all(|n| has_block_of(&world.path("b"), n)), "replaced: {replaced}");
        assert!(volume.cairn(&["events"]).ok().stdout.contains("until they are verified"));
    }
}

#[test]
fn revoked_keys_trigger_replication_elsewhere() {
    let world = World::mountable();
    let store = S3Server::start(&world);
    let volume = world.volume_on(&[store.url("p", "&id=s3"), world.backend_url("c")], "");
    volume.set(&[
        "replication.grace_s=1",
        "replication.probe_interval_s=1",
        "events.alarm_after_s=1",
    ]);

    let mount = volume.mount();
    write_files(&mount.at, 0..3);
    wait_until("every copy is verified", || volume.is_settled());
    volume.cairn(&["backend", "add", &world.backend_url("spare")]).ok();
    mount.umount().ok();

    let keys = fs::read_to_string(store.keys()).unwrap();
    fs::write(store.keys(), keys.replace(SECRET, "a-revoked-secret")).unwrap();
    let _mount = volume.mount();
    wait_until("the alarm is raised", || volume.alarm("s3").is_some());
    wait_until("the spare has the files", || volume.copies_at("spare") == 3);
    let status = volume.status();
    let s3 = status["backends"].as_array().unwrap().iter().find(|one| one["id"] == "s3").unwrap();
    assert_eq!(s3["state"], "down");
    assert_ne!(status["state"], "ok");
}

#[test]
fn same_disk_backends_get_copies_but_do_not_count() {
    let world = World::mountable();
    let urls = ["a", "b"].map(|name| world.path(name).display().to_string());
    let volume = world.volume_on(&urls, "");
    let (mount, run) = volume.mount_apart(&[]);
    assert!(run.stderr.contains("same disk"), "{run:?}");
    write_files(&mount.at, 0..3);
    wait_until("both backends have the files", || {
        ["a", "b"].iter().all(|id| volume.copies_at(id) == 3)
    });
    assert_eq!(volume.status()["places"], 1);

    volume.cairn(&["status", "--check"]).fails(4, &[]);
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    fs::remove_dir_all(world.path("b")).unwrap();
    volume.cairn(&["recover", "--from", &urls[0]]).ok();
    volume.mount().assert_files(&[0, 1, 2]);
}
