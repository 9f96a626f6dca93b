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
    let Some(world) = world_of_root("release::backups") else { return };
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
