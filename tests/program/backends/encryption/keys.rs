//! Creating, changing and losing keys, and converting a backend.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::{POLICY, assert_secrets, leaks, lose_disk, secrets, write_secrets};
use crate::support::{HttpMount, IDENTITY, PATIENCE, Run, Volume, World, run, token, wait_until};

fn with_passphrase(volume: &Volume<'_>, passphrase: &str, words: &[&str]) -> Run {
    let mut command = volume.world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(words).args(["--volume", &volume.text()]).env("CAIRN_PASSPHRASE", passphrase);
    run(command, PATIENCE)
}

fn encryption(volume: &Volume<'_>, id: &str) -> serde_json::Value {
    volume.cairn(&["--json", "backend", "show", id]).ok().json()["encryption"].clone()
}

fn write_private(world: &World, name: &str, text: &str) {
    fs::write(world.path(name), text).unwrap();
    fs::set_permissions(world.path(name), fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
fn passphrase_or_recovery_key_restores_the_volume() {
    let world = World::mountable();
    let volume = world.folder("volume");
    let plain = world.backend_url("b");
    let url = format!("{plain}&encrypt=1");
    let init = ["init", "--policy", POLICY, "--backend", &url];
    volume.cairn(&init).fails(2, &["CAIRN_PASSPHRASE"]);
    with_passphrase(&volume, "", &init).fails(2, &["is empty"]);
    assert!(!volume.dir.exists() && !world.path("b").exists());

    let told = with_passphrase(&volume, "correct horse", &init).fails(0, &["nobody can ever read"]);
    let recovery =
        told.stderr.split_whitespace().find(|word| word.starts_with("AGE-SECRET")).unwrap();

    // The mount needs no passphrase.
    let mount = volume.mount();
    write_secrets(&mount);
    mount.umount().ok();
    let log = fs::read_to_string(volume.dir.join("daemon.log")).unwrap();
    assert!(!log.contains("WARN") && !log.contains("AGE-SECRET"), "{log}");

    let before = world.run_ok("find", &["b", "-printf", "%p %s %T@\n"]);
    let new = world.folder("new");
    let recover = ["recover", "--from", &plain];
    new.cairn(&recover).fails(2, &["is encrypted", "--identity"]);
    with_passphrase(&new, "wrong", &recover)
        .fails(2, &["passphrase is wrong", "nothing was changed"]);
    with_passphrase(&new, &recovery[..70], &recover).fails(2, &["typing error"]);
    with_passphrase(&new, "correct horse", &init).fails(2, &["cairn recover --from"]);
    write_private(&world, "passphrase", "\u{feff}correct horse\r\n");
    new.cairn(&[&recover[..], &["--passphrase-file", "passphrase"]].concat()).ok();

    let command = ["--passphrase-command", "echo correct horse"];
    world.folder("second").cairn(&[&recover[..], &command].concat()).ok();
    with_passphrase(&world.folder("third"), &recovery.to_lowercase(), &recover).ok();
    assert_eq!(world.run_ok("find", &["b", "-printf", "%p %s %T@\n"]), before);
    assert_secrets(&new.mount());
    assert_eq!(encryption(&new, "b"), "encrypted");
}

#[test]
fn removed_slot_opens_nothing() {
    let world = World::mountable();
    let urls = ["b", "c"].map(|name| world.backend_url(name));
    let volume = world.encrypted_volume(&urls, "min=3,target=3,max=3");
    let mount = volume.mount();
    write_secrets(&mount);
    world.run_ok("age-keygen", &["-o", "guest.txt"]);
    let guest = world.run_ok("age-keygen", &["-y", "guest.txt"]);
    let private = fs::read_to_string(world.path("guest.txt")).unwrap();
    let refused = volume.cairn(&["key", "add", "--recipient", private.lines().last().unwrap()]);
    assert!(!refused.fails(2, &["not an age public key"]).stderr.contains("AGE-SECRET"));

    let added = volume.cairn(&["--json", "key", "add", "--recipient", &guest]).ok().json();
    let slot = added["slots"][2]["id"].as_str().unwrap();
    let recover_with = |folder: &str, identity: &str| {
        world.folder(folder).cairn(&["recover", "--from", &urls[1], "--identity", identity])
    };
    recover_with("guest", "guest.txt").ok();
    volume.cairn(&["key", "export", "-o", "old.txt"]).ok();
    volume.cairn(&["key", "rm", "00000000"]).fails(3, &["no slot"]);
    volume.cairn(&["key", "rm", slot]).ok();
    wait_until("the mount has re-encrypted both", || {
        ["b", "c"].iter().all(|id| encryption(&volume, id) == "encrypted")
    });

    for identity in ["guest.txt", "old.txt"] {
        recover_with("late", identity).fails(2, &["opens no slot"]);
    }

    volume.cairn(&["key", "export", "-o", "new.txt"]).ok();
    for pack in super::files(&world.path("b/packs"))
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "age"))
    {
        let open = |identity| {
            world
                .run("age", &["-d", "-i", identity, "-o", "/dev/null", pack.to_str().unwrap()])
                .code
        };
        assert_eq!((open("old.txt"), open("new.txt")), (1, 0));
    }
    mount.umount().ok();

    // The guest's copy of the volume is locked out, until it is given a key that still has a slot.
    let guest = world.folder("guest");
    guest.cairn(&["key", "unlock", "--identity", "guest.txt"]).fails(2, &["opens no slot"]);
    guest.cairn(&["key", "unlock", "--identity", IDENTITY]).ok();
    assert_secrets(&guest.mount());
}

#[test]
fn lost_keyring_is_fetched_again_and_never_replaced() {
    let world = World::mountable();
    let volume = world.encrypted_volume(&[world.backend_url("b")], POLICY);
    let mount = volume.mount();
    write_secrets(&mount);
    mount.umount().ok();
    fs::remove_dir_all(volume.dir.join("keys")).unwrap();
    let mount = volume.mount();
    assert!(volume.cairn(&["backend", "ls"]).ok().stdout.contains("cairn key unlock"));

    let status = volume.status();
    assert!(status["next_step"].as_str().unwrap().contains("lacks a key of \"b\""), "{status}");
    volume.cairn(&["key", "add", "--recovery"]).fails(2, &["cairn key unlock"]);
    volume.cairn(&["key", "unlock", "--identity", IDENTITY]).ok();
    volume.cairn(&["backend", "recover", "b", "--wait"]).ok();
    volume.cairn(&["backend", "test", "b"]).ok();
    assert!(volume.cairn(&["doctor"]).stdout.contains("readable and writable"));
    assert_secrets(&lose_disk(&volume, mount, &world.backend_url("b")));
}

#[test]
fn plaintext_backend_is_converted_in_place() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=3,target=3,max=3");
    let site = HttpMount::new(&volume);
    write_secrets(&site.mount);
    wait_until("all replicas are verified", || volume.is_settled());
    let secrets = secrets(&world, &site.mount);
    assert!(leaks(&world.path("b"), &secrets).len() > 9);

    let set = ["backend", "set", "b", "encrypt=1"];
    volume.cairn(&set).fails(2, &["needs a passphrase"]);
    with_passphrase(&volume, "correct horse", &set).fails(0, &["recovery key"]);
    wait_until("the conversion has finished", || {
        assert_eq!(volume.status()["pins"]["below_min"], 0);
        encryption(&volume, "b") == "encrypted"
    });
    assert!(leaks(&world.path("b"), &secrets).is_empty());

    let page =
        site.by(&token(&volume, "keys", "admin"), reqwest::Method::GET, "/backends", "").body;
    assert_eq!(page.matches(">encrypted<").count(), 1, "{page}");
    volume.cairn(&["backend", "set", "b", "encrypt=0"]).fails(2, &["cannot be decrypted"]);
    volume
        .cairn(&["backend", "replace", "b", &world.backend_url("d")])
        .fails(2, &["add encrypt=1"]);
    volume.cairn(&["sync"]).ok();
    drop(site);

    // The plaintext backend needs no key. It names the encrypted one, which then stays locked.
    let (open, told) = world.recover("c", "open");
    assert!(told.stderr.contains("cairn key unlock"), "{told:?}");
    assert_secrets(&open.mount_apart(&["--read-only"]).0);
    fs::remove_dir_all(world.path("c")).unwrap();
    let new = world.folder("new");
    with_passphrase(&new, "correct horse", &["recover", "--from", &world.backend_url("b")]).ok();
    assert_secrets(&new.mount_apart(&["--read-only"]).0);
}

#[test]
fn backends_of_other_volumes_are_left_alone() {
    let world = World::new();
    let plain = world.backend_url("b");
    let url = world.backend_url("b") + "&encrypt=1";
    let other = world.folder("other");
    other.cairn(&["init", "--backend", &plain]).ok();
    other.cairn(&["checkpoint", "--now"]).ok();

    let volume = world.encrypted_volume(&[world.backend_url("c")], "min=2,target=2");
    volume.cairn(&["backend", "add", &url]).fails(1, &["holds unencrypted data"]);
    volume.cairn(&["backend", "add", &(plain + "&encrypt=0")]).ok();
    volume.cairn(&["backend", "set", "b", "encrypt=1"]).fails(2, &["another volume"]);
    other.cairn(&["key", "add", "--recovery"]).ok();
    let theirs = world.backend_url("c") + "&encrypt=1";
    other.cairn(&["backend", "add", &theirs]).fails(1, &["keys of another volume"]);
}

#[test]
fn removed_holder_cannot_return_through_the_backend() {
    let world = World::mountable();
    let url = world.backend_url("b");
    let volume = world.encrypted_volume(std::slice::from_ref(&url), POLICY);
    world.run_ok("age-keygen", &["-o", "guest.txt"]);
    let guest = world.run_ok("age-keygen", &["-y", "guest.txt"]);
    let added = volume.cairn(&["--json", "key", "add", "--recipient", &guest]).ok().json();
    volume.mount().umount().ok();

    // The guest rotates the keys of a copy, and later puts its key files on the backend.
    world.run_ok("cp", &["-a", "b", "kept"]);
    let theirs = world.folder("guest");
    theirs.cairn(&["recover", "--from", &url, "--identity", "guest.txt"]).ok();
    for _ in 0..2 {
        theirs.cairn(&["key", "rotate", "--wait"]).ok();
    }

    world.run_ok("sh", &["-c", "mv b forged && mv kept b"]);
    volume.cairn(&["key", "rm", added["slots"][2]["id"].as_str().unwrap(), "--wait"]).ok();
    world.run_ok("cp", &["forged/packs/keys-1.json", "forged/packs/keys-2.json", "b/packs"]);

    let keyring = || fs::read(volume.dir.join("keys/keyring.json")).unwrap();
    let before = keyring();
    volume.cairn(&["key", "unlock", "--identity", IDENTITY]).fails(2, &["--trust"]);
    assert!(keyring() == before);
}

#[test]
fn backups_and_backends_read_passphrases_alike() {
    let world = World::mountable();
    let volume = world.folder("volume");
    let url = world.backend_url("b") + "&encrypt=1";
    write_private(&world, "comment", "# my words\ncafé au lait\n");
    write_private(&world, "composed", "café au lait\n");
    write_private(&world, "decomposed", "\u{feff}cafe\u{301} au lait \r\n");

    let init = |file: &str| {
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(["init", "--policy", POLICY, "--backend", &url, "--volume", &volume.text()]);
        command.env("CAIRN_PASSPHRASE_FILE", world.path(file));
        run(command, PATIENCE)
    };
    init("comment").fails(2, &["looks like a comment"]);
    with_passphrase(&volume, "# my words\nsecret", &["init", "--backend", &url])
        .fails(2, &["a comment"]);
    init("composed").ok();

    let mount = volume.mount();
    let create = ["backup", "create", &mount.text(""), "--to"];
    let back_up =
        |file| world.cairn(&[&create[..], &[&world.text("t"), "--passphrase-file", file]].concat());
    back_up("comment").fails(2, &["looks like a comment"]);
    back_up("composed").ok();
    back_up("decomposed").ok();
    let save_as_utf16 = |text: &str| {
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(world.path("utf16"), bytes).unwrap();
    };
    save_as_utf16("\u{feff}café au lait\r\n");
    back_up("utf16").ok();
    save_as_utf16("cafe\u{301} au lait\r\n");
    back_up("utf16").fails(2, &["UTF-16 without a byte order mark", "save the file as UTF-8"]);
    world.cairn(&[&create[..], &[&world.text("plain")]].concat()).fails(2, &["encrypt=0"]);
    mount.umount().ok();
    world.folder("new").cairn(&["recover", "--from", &url, "--passphrase-file", "decomposed"]).ok();
}

#[test]
fn plaintext_backend_is_shown_and_the_configuration_keeps_its_mode() {
    let world = World::new();
    let volume = world.encrypted_volume(&[world.backend_url("b")], "min=2,target=2");
    let config = world.path("linked.toml");
    fs::rename(volume.dir.join("cairn.toml"), &config).unwrap();
    std::os::unix::fs::symlink(&config, volume.dir.join("cairn.toml")).unwrap();
    fs::set_permissions(&config, fs::Permissions::from_mode(0o640)).unwrap();
    volume.cairn(&["backend", "add", &(world.backend_url("c") + "&encrypt=0")]).ok();

    let status = volume.cairn(&["status"]).ok().stdout;
    let row = |id| status.lines().find(|line| line.starts_with(id)).unwrap();
    assert!(row("b ").ends_with(" encrypted") && !row("c ").ends_with(" encrypted"), "{status}");
    volume.set(&["commit.interval_s=7"]);
    assert!(fs::read_to_string(&config).unwrap().contains("interval_s = 7"));
    assert_eq!(config.metadata().unwrap().permissions().mode() & 0o777, 0o640);
}

#[test]
fn golden_encrypted_backend_is_recovered() {
    let world = World::mountable();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/encrypted-1.tar.gz");
    world.run_ok("tar", &["--no-same-owner", "-xzf", archive]);
    let volume = world.folder("volume");
    with_passphrase(&volume, "golden", &["recover", "--from", &world.backend_url("b")]).ok();
    let mount = volume.mount();
    world.run_ok("diff", &["-r", "expected", &mount.text("")]);
}
