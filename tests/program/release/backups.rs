//! Tests of the backup targets that releases 00105881, 95125673 and 91adaaaf wrote.
//!
//! Each has two backups of the tree: one with gzip that has `draft`, and an incremental one with
//! zstd that lacks it.

use std::fs;
use std::path::Path;

use super::stored::{assert_attributes, assert_contents};
use super::{FOURTH, Release, SECOND, SINCE_SECOND, THIRD, names_in, world_of_root};
use crate::support::IDENTITY;

/// Restores both backups of a target, and adds a third to it.
fn check_target(release: &Release, scheme: &str, name: &str, keys: &[&str]) {
    let world = world_of_root();
    release.extract(&world, "backups");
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
    for release in SINCE_SECOND {
        check_target(&release, "", "backups-plain", &[]);
    }
}

#[test]
fn target_with_an_age_key_restores_and_grows() {
    for release in SINCE_SECOND {
        check_target(&release, "", "backups-key", &["--identity", IDENTITY]);
    }
}

#[test]
fn target_with_a_passphrase_restores_and_grows() {
    for release in [SECOND, FOURTH] {
        check_target(&release, "", "backups-passphrase", &["--passphrase-file", "passphrase.txt"]);
    }
}

#[test]
fn encrypted_target_on_a_backend_restores_and_grows() {
    for release in SINCE_SECOND {
        check_target(&release, "car://", "backups-backend", &["--identity", IDENTITY]);
    }
}

/// Zeroes the start of a file, where every format has its header.
fn destroy_header(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    bytes.iter_mut().take(100).for_each(|byte| *byte = 0);
    fs::write(path, bytes).unwrap();
}

#[test]
fn second_copies_replace_destroyed_first_ones() {
    for (name, keys) in [
        ("backups-plain", &[][..]),
        ("backups-passphrase", &["--passphrase-file", "passphrase.txt"]),
    ] {
        let world = world_of_root();
        THIRD.extract(&world, "backups");
        let target = world.path(name);
        for directory in ["config", "backups"].map(|name| target.join(name)) {
            for object in names_in(&directory) {
                assert!(target.join("spare").join(&object).exists(), "{object}");
                destroy_header(&directory.join(object));
            }
        }

        // Each of the two backups wrote its tree twice.
        let parts = target.join("parts");
        let (trees, data): (Vec<_>, Vec<_>) =
            names_in(&parts).into_iter().partition(|part| part.contains("-tree"));
        assert_eq!(trees.len(), 4);
        trees.iter().step_by(2).for_each(|part| fs::write(parts.join(part), "destroyed").unwrap());
        // The index of an encrypted part has a copy of its header.
        if !keys.is_empty() {
            data.iter().for_each(|part| destroy_header(&parts.join(part)));
        }

        world
            .cairn_ok(&[&["backup", "restore", "--from", name, "--to", "restored"], keys].concat());
        assert_contents(&world.path("restored"));
        assert_attributes(&world.path("restored"));
    }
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
    // They record no excludes, so the newest of them stays as a series of its own.
    assert_eq!(count_after_run("three"), 2);
}
