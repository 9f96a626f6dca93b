//! Tests that a target and its key are named only once.

use std::fs;

use serde_json::Value;

use super::{Site, assert_same, flip_middle_byte, id};
use crate::support::{Random, Run, World};

impl Site<'_> {
    /// Runs a command with the mount in the place of a target and its keys.
    fn by_mount(&self, words: &[&str]) -> Run {
        self.world.cairn(&[&["--json", "backup"], words, &[&self.mount.text("tree")]].concat())
    }

    fn targets(&self) -> Value {
        let status = self.world.cairn(&["--json", "status", &self.mount.text("")]);
        status.ok().json()["backup_targets"].take()
    }
}

#[test]
fn later_commands_need_neither_target_nor_passphrase() {
    let world = World::mountable();
    let site = Site::new(&world);
    fs::write(world.path("words"), "seven herons\n").unwrap();
    site.write("file", b"first");
    site.by_mount(&["create"]).fails(2, &["no backup target yet"]);
    site.create(&["--passphrase-file", "words"]);

    site.write("file", b"second");
    let newest = site.by_mount(&["create"]).ok().json();
    assert_eq!(newest["encrypted"], true);
    let listed = site.by_mount(&["ls"]).ok().json();
    assert_eq!(listed["backups"][1]["folder"], site.mount.text("tree"));
    site.by_mount(&["verify"]).ok();
    site.by_mount(&["prune", "--keep-last", "1"]).ok();
    site.by_mount(&["restore", "--to", "out"]).ok();
    assert_same(&site.tree(), &world.path("out"));
    site.schedule("add check verify --every 7d").ok();

    let target = &site.targets()[0];
    assert_eq!(target["last_good_backup"]["id"], newest["id"]);
    assert!(target["last_verification"].is_string());
    world.run("grep", &["-rqa", "herons", "volume", "b", "target"]).fails(1, &[]);

    // A blank disk in the target's place gets nothing, least of all plaintext.
    fs::rename(world.path("target"), world.path("unplugged")).unwrap();
    world.make_dir("target");
    site.by_mount(&["create"]).fails(3, &["no longer holds backups"]);
    site.schedule("add nightly backup --every 1d").fails(3, &["no longer holds backups"]);
    assert_eq!(fs::read_dir(world.path("target")).unwrap().count(), 0);
}

#[test]
fn identity_is_remembered_only_on_request() {
    let world = World::mountable();
    let site = Site::new(&world);
    let public = world.make_identity("key");
    site.create(&["--encrypt-to", &public]);
    site.write("file", b"content");
    assert_eq!(site.by_mount(&["create"]).ok().json()["encrypted"], true);

    site.by_mount(&["ls", "--identity", "key"]).ok();
    site.by_mount(&["ls"]).fails(2, &["--identity"]);
    site.schedule("add check verify --every 7d").fails(2, &["--identity"]);

    site.by_mount(&["ls", "--identity", "key", "--remember-identity"]).ok();
    site.by_mount(&["drill"]).ok();
    site.schedule("add check verify --every 7d").ok();
    world.run("grep", &["-rqa", "AGE-SECRET-KEY", "volume", "b"]).fails(1, &[]);
}

#[test]
fn several_targets_take_a_name_and_have_their_own_status() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    site.write("first", &Random::new(1).bytes(100_000));
    let good = id(&site.create(&["--name", "home"]));
    let first_parts = site.objects("parts", "data");
    site.write("second", &Random::new(2).bytes(100_000));
    let damaged = id(&site.create(&[]));
    let part = site.objects("parts", "data").into_iter().find(|part| !first_parts.contains(part));

    site.target = world.text("other");
    site.try_create(&["--name", "home"]).fails(2, &["another backup target"]);
    site.create(&["--name", "office"]);
    site.by_mount(&["create"]).fails(2, &["--to home", "--to office"]);
    site.by_mount(&["create", "--to", "ofice"]).fails(3, &["home, office", "./ofice"]);
    world.make_dir("office");
    let newest = id(&site.by_mount(&["create", "--to", "office"]).ok().json());
    assert_eq!(fs::read_dir(world.path("office")).unwrap().count(), 0);

    flip_middle_byte(&part.unwrap());
    site.by_mount(&["verify", "--from", "home"]).fails(6, &[]);
    let targets = site.targets();
    assert_eq!(targets[0]["damaged_backups"], serde_json::json!([damaged]));
    assert_eq!(targets[0]["last_good_backup"]["id"], good);
    assert_eq!(targets[1]["last_good_backup"]["id"], newest);
    assert!(targets[1]["last_verification"].is_null());

    site.by_mount(&["verify", "--from", "home", "--dismiss"]).ok();
    site.by_mount(&["verify"]).ok();
}

#[test]
fn schedule_that_could_not_run_is_refused() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    site.target = world.text("locked");
    let public = world.make_identity("key");
    world.make_identity("wrong");
    site.create(&["--encrypt-to", &public]);

    let add = |words: &str| site.schedule(&format!("add it {words} --every 7d"));
    add("drill --identity wrong").fails(2, &["not a key of"]);
    add("drill --identity key --scratch /no/such/folder").fails(1, &["/no/such/folder"]);
    add("verify --from /no/such/folder").fails(3, &["does not exist"]);
    add("backup --to /no/such/folder").fails(3, &["disk is mounted"]);
    add(&format!("backup --to {}", world.text("b"))).fails(2, &["neither empty"]);
    assert_eq!(site.schedule("ls").ok().json()["schedules"], serde_json::json!([]));
}

#[test]
fn recovery_brings_targets_back_and_each_key_is_given_once() {
    let world = World::mountable();
    let site = Site::new(&world);
    fs::write(world.path("words"), "seven herons\n").unwrap();
    site.write("file", b"content");
    let backup = id(&site.create(&["--passphrase-file", "words", "--name", "usb"]));
    site.mount.umount().ok();
    fs::remove_dir_all(world.path("volume")).unwrap();
    fs::rename(world.path("words"), world.path("moved")).unwrap();

    let (recovered, _) = world.recover("b", "recovered");
    recovered.cairn(&["backup", "ls"]).fails(2, &["no backup target yet"]);
    recovered.cairn(&["backup", "create", "/", "--to", "usb"]).fails(2, &["config confirm"]);
    recovered.cairn(&["config", "confirm"]).ok();
    recovered.cairn(&["backup", "create", "/tree"]).fails(2, &["--passphrase-file FILE"]);
    recovered.cairn(&["backup", "verify", "--passphrase-file", "moved"]).ok();
    assert_eq!(recovered.status()["backup_targets"][0]["last_good_backup"]["id"], backup);
    recovered.cairn(&["backup", "create", "/tree"]).ok();
}
