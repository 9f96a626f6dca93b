//! Tests of the backup targets that release 00105881 wrote.
//!
//! Each has two backups of the tree: one with gzip that has `draft`, and an incremental one with
//! zstd that lacks it.

use std::fs;

use super::stored::{assert_attributes, assert_contents};
use super::{SECOND, world_of_root};
use crate::support::IDENTITY;

/// Restores both backups of a target, and adds a third to it.
fn check_target(scheme: &str, name: &str, keys: &[&str]) {
    let world = world_of_root();
    SECOND.extract(&world, "backups");
    let target = format!("{scheme}{}", world.text(name));
    let backup = |words: &[&str]| {
        world.cairn(&[&["--json", "backup"], words, &["--from", &target], keys].concat()).ok()
    };
    let listed = backup(&["ls"]).json();
    let ids: Vec<&str> = listed["backups"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| one["id"].as_str().unwrap())
        .collect();
    assert_eq!(ids.len(), 2, "{listed}");

    let mount = world.folder("volume").mount();
    for (id, draft) in ids.into_iter().zip([Some("first\n"), None]) {
        backup(&["restore", "--at", id, "--to", &mount.text(id)]);
        let root = mount.path(id);
        assert_contents(&root);
        assert_attributes(&root);
        assert_eq!(fs::read_to_string(root.join("draft")).ok().as_deref(), draft);
        assert_eq!(fs::read(root.join("imported")).unwrap(), b"hello world");
        let policy = world.cairn_ok(&["policy", "show", &mount.text(&format!("{id}/folder"))]);
        assert!(policy.contains("priority"), "{policy}");
    }

    let recipient = world.run_ok("age-keygen", &["-y", IDENTITY]);
    let to_key =
        if keys.contains(&IDENTITY) { vec!["--encrypt-to", recipient.trim()] } else { vec![] };
    world.cairn_ok(&[&["backup", "create", "mnt", "--to", &target], keys, &to_key].concat());
    backup(&["verify"]);
}

#[test]
fn plain_target_restores_and_grows() {
    check_target("", "backups-plain", &[]);
}

#[test]
fn target_with_an_age_key_restores_and_grows() {
    check_target("", "backups-key", &["--identity", IDENTITY]);
}

#[test]
fn target_with_a_passphrase_restores_and_grows() {
    check_target("", "backups-passphrase", &["--passphrase-file", "passphrase.txt"]);
}

#[test]
fn encrypted_target_on_a_backend_restores_and_grows() {
    check_target("car://", "backups-backend", &["--identity", IDENTITY]);
}

#[test]
fn unnamed_backups_go_only_when_no_schedule_keeps_them() {
    let world = world_of_root();
    SECOND.extract(&world, "backups");
    let mount = SECOND.unpack(&world, "unmounted").mount();
    let target = world.text("backups-plain");
    let volume = mount.text("");
    let schedule = |words: String| {
        let words: Vec<&str> = words.split(' ').collect();
        world.cairn_ok(&[&["schedule"], &words[..], &["--volume", &volume]].concat())
    };
    let later = jiff::Zoned::now().checked_add(jiff::SignedDuration::from_hours(12)).unwrap();
    for (name, kept) in [("long", 9), ("short", 1)] {
        let at = later.strftime("%H:%M");
        schedule(format!(
            "add {name} backup --every 1d --at {at} --to {target} --keep-last {kept}"
        ));
    }
    let count_after_run = |text: &str| {
        fs::write(mount.path("changing"), text).unwrap();
        schedule("run short".into());
        let listed = world.cairn(&["--json", "backup", "ls", "--from", &target]).ok().json();
        listed["backups"].as_array().unwrap().len()
    };
    assert_eq!([count_after_run("one"), count_after_run("two")], [3, 3]);
    schedule("rm long".into());
    assert_eq!(count_after_run("three"), 1);
}
