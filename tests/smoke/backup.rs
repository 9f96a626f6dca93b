//! Tests of backups as the only copy that is left.

use std::fs;

use crate::support::{IDENTITY, World};

/// Backs up a tree before and after a change, destroys all else, and restores the later backup.
fn check_backup(world: &World, create_options: &[&str], restore_options: &[&str]) {
    let target = world.text("backups");
    let create = [&["backup", "create", "mnt", "--to", &target], create_options].concat();
    let mount = world.mount_new_volume(&[]);
    world.make_sample_tree(&mount.path("tree"));
    world.cairn_ok(&create);

    fs::write(mount.path("tree/sub/file-9"), "changed").unwrap();
    fs::remove_file(mount.path("tree/sub/file-10")).unwrap();
    world.cairn_ok(&create);
    world.copy("mnt/tree", "expected");

    mount.kill();
    for lost in ["volume", "b", "c"] {
        fs::remove_dir_all(world.path(lost)).unwrap();
    }

    let from = [&["--from", &target], restore_options].concat();
    world.cairn_ok(&[&["backup", "verify"], &from[..]].concat());
    world.cairn_ok(&[&["backup", "restore", "--to", "restored"], &from[..]].concat());
    world.assert_same_tree(&world.path("expected"), &world.path("restored/tree"));
}

#[test]
fn incremental_backup_outlives_volume_and_backends() {
    check_backup(&World::mountable(), &[], &[]);
}

#[test]
fn encrypted_backup_restores_only_with_its_key() {
    let world = World::mountable();
    let recipient = world.make_identity(IDENTITY);
    check_backup(&world, &["--encrypt-to", &recipient], &["--identity", IDENTITY]);

    world.make_identity("stranger.txt");
    let restore = ["backup", "restore", "--from", "backups", "--to", "stolen"];
    world.cairn_fails(2, &[&restore[..], &["--identity", "stranger.txt"]].concat());
    assert!(!world.path("stolen/tree").exists());
}
