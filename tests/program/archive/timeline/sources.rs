//! Every command sees every source.

use std::fs;

use super::{DAMAGED, History, NOT_FOUND};
use crate::support::{Random, World};

#[test]
fn file_that_only_a_backup_has_is_listed_found_compared_and_restored() {
    let world = World::mountable();
    let history = History::without_points(&world);
    history.write("photos/Beach.jpg", "sand");
    let id = history.back_up(&[]);
    fs::remove_dir_all(history.mount.path("photos")).unwrap();
    history.empty_trash();

    assert_eq!(history.versions("photos/Beach.jpg", "source"), ["backup", "current"]);
    let found = history.json(&["find", "beach"]);
    assert_eq!(found["paths"][0]["path"], "/photos/Beach.jpg");
    assert_eq!(found["paths"][0]["at"]["name"], id.as_str());
    assert_eq!(history.json(&["diff", &id, "now"])["removed"], 2);

    history.volume.cairn(&["restore", "photos/Beach.jpg"]).ok();
    assert_eq!(history.read("photos/Beach.jpg"), "sand");
    history.volume.cairn(&["restore", "photos/never"]).fails(NOT_FOUND, &["cairn find"]);
    history.volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn file_that_only_the_trash_has_is_listed_found_and_restored() {
    let world = World::mountable();
    let history = History::without_points(&world);
    history.write("notes/idea", "brief");
    history.volume.cairn(&["checkpoint", "--now"]).ok();
    fs::remove_file(history.mount.path("notes/idea")).unwrap();
    history.volume.cairn(&["checkpoint", "--now"]).ok();

    assert_eq!(history.versions("notes/idea", "source"), ["trash", "current"]);
    assert_eq!(history.json(&["find", "ide*"])["paths"][0]["at"]["source"], "trash");
    history.volume.cairn(&["restore", "notes/idea"]).ok();
    assert_eq!(history.read("notes/idea"), "brief");
}

#[test]
fn trash_shows_no_version_that_a_file_got_under_a_later_name() {
    let world = World::mountable();
    let history = History::without_points(&world);
    let checkpoint = |kind| history.volume.cairn(&["checkpoint", kind]).ok();
    history.write("notes/moved", "first");
    history.write("notes/deleted", "kept in a base");
    checkpoint("--base");
    fs::rename(history.mount.path("notes/moved"), history.mount.path("elsewhere")).unwrap();
    history.write("elsewhere", "second");
    checkpoint("--now");
    fs::remove_dir_all(history.mount.path("notes")).unwrap();

    history.volume.cairn(&["restore", "notes/moved"]).fails(NOT_FOUND, &["does not exist"]);
    history.volume.cairn(&["restore", "notes/deleted"]).ok();
    assert_eq!(history.read("notes/deleted"), "kept in a base");
}

#[test]
fn versions_follow_renames_of_the_file_and_of_its_folder() {
    let world = World::mountable();
    let history = History::without_points(&world);
    history.write("drafts/one.txt", "first");
    let id = history.back_up(&[]);
    fs::rename(history.mount.path("drafts"), history.mount.path("thesis")).unwrap();
    history.write("thesis/one.txt", "second");
    history.snapshot("middle");
    fs::rename(history.mount.path("thesis/one.txt"), history.mount.path("thesis/intro.txt"))
        .unwrap();
    history.write("thesis/intro.txt", "third");

    for (at, former, text) in
        [(id.as_str(), "/drafts/one.txt", "first"), ("middle", "/thesis/one.txt", "second")]
    {
        let restored = history.json(&["restore", "thesis/intro.txt", "--at", at, "--to", text]);
        assert_eq!(restored["former_path"], former);
        assert_eq!(history.read(text), text);
    }
}

#[test]
fn unplugged_target_is_named_and_holds_up_nothing_nearer() {
    let world = World::mountable();
    let history = History::without_points(&world);
    history.write("far", "only in the backup");
    history.back_up(&[]);
    fs::remove_file(history.mount.path("far")).unwrap();
    history.empty_trash();
    history.write("near", "in a snapshot");
    history.snapshot("kept");
    fs::remove_file(history.mount.path("near")).unwrap();
    fs::rename(world.path("backups"), world.path("unplugged")).unwrap();

    history.volume.cairn(&["restore", "near"]).ok();
    let listed = history.volume.cairn(&["versions", "far"]).ok();
    assert!(listed.stderr.contains("is not connected"), "{}", listed.stderr);
    history.volume.cairn(&["restore", "far"]).fails(DAMAGED, &["backups", "plug it in"]);

    fs::rename(world.path("unplugged"), world.path("backups")).unwrap();
    history.volume.cairn(&["restore", "far"]).ok();
}

#[test]
fn locked_target_is_named_with_the_option_that_opens_it() {
    let world = World::mountable();
    let history = History::without_points(&world);
    let key = world.text("passphrase");
    fs::write(&key, "four words are enough\n").unwrap();
    history.write("secret", "text");
    history.back_up(&["--passphrase-file", &key]);
    fs::remove_file(history.mount.path("secret")).unwrap();
    history.empty_trash();
    let moved = world.text("moved");
    fs::rename(&key, &moved).unwrap();

    history.volume.cairn(&["restore", "secret"]).fails(DAMAGED, &["--passphrase-file"]);
    history.volume.cairn(&["restore", "secret", "--passphrase-file", &moved]).ok();
    assert_eq!(history.read("secret"), "text");
}

#[test]
fn trash_lists_deleted_files_among_many_others() {
    let world = World::mountable();
    let history = History::without_points(&world);
    (0..11_000).for_each(|n| history.write(&format!("{}/{n}", n / 1000), &format!("{n:0100}")));
    history.volume.cairn(&["sync"]).ok();
    (0..90).for_each(|n| fs::remove_file(history.mount.path(&format!("0/{n}"))).unwrap());
    history.volume.cairn(&["sync"]).ok();

    assert_eq!(history.json(&["trash", "ls"])["contents"].as_array().unwrap().len(), 90);
}

#[test]
fn backup_repairs_an_equal_file_whose_loss_nobody_has_noticed() {
    let world = World::mountable();
    let mut history = History::new(&world);
    let data = Random::new(1).bytes(300_000);
    fs::write(history.mount.path("large"), &data).unwrap();
    history.volume.cairn(&["sync"]).ok();
    let id = history.back_up(&[]);
    history.mount.umount().ok();
    let store = format!("{}/store", history.volume.text());
    world.run_ok("find", &[&store, &world.text("b"), "-type", "f", "-size", "+200k", "-delete"]);

    history.mount = history.volume.mount();
    assert_eq!(history.json(&["restore", "large", "--at", &id])["replaced"], 1);
    assert!(fs::read(history.mount.path("large")).unwrap() == data);
}
