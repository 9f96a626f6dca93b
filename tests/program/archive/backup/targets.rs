//! Tests encrypted targets, backends as targets, and restoring with other programs.

use std::fs;

use super::{Site, id};
use crate::support::{Random, S3Server, World, require_programs};

const GUIDE: &str = include_str!("../../../../src/docs/guide/backups.md");
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/backup-1");

/// Creates a key file with `age-keygen`, and returns its public key.
fn new_key(world: &World, name: &str) -> String {
    world.run_ok("age-keygen", &["-o", name]);
    world.run_ok("age-keygen", &["-y", name]).trim().to_owned()
}

#[test]
fn guide_restores_with_age_zstd_and_kubo() {
    let world = World::mountable();
    require_programs(&["age", "zstd", "ipfs"]);
    let mut site = Site::new(&world);
    site.target = world.text("backups");
    site.keys = vec!["--encrypt-to".into(), new_key(&world, "backup.key")];
    site.write("large", &Random::new(6).bytes(5 << 20));
    site.write("dir/empty", b"");
    site.create(&["--split", "4MiB"]);
    site.write("dir/later", b"later");
    std::os::unix::fs::symlink("later", site.tree().join("dir/link")).unwrap();
    let newest = id(&site.create(&[]));

    let block =
        GUIDE.split("<!-- tested -->\n```sh\n").nth(1).unwrap().split("```").next().unwrap();
    let script = format!("set -euo pipefail; ID={newest}\n{block}");
    world.run_ok("bash", &["-c", &script]);
    world.run_ok("diff", &["-r", "--no-dereference", &site.mount.text("tree"), "restored"]);
}

#[test]
fn public_key_alone_makes_incremental_backups() {
    let world = World::mountable();
    require_programs(&["age"]);
    let mut site = Site::new(&world);
    let public = new_key(&world, "key");
    let other = new_key(&world, "other");
    site.write("secret-name", b"secret-content");
    site.write("changing", &Random::new(7).bytes(100_000));
    let first = site.create(&["--encrypt-to", &public, "--compress", "none"]);
    assert_eq!(site.create(&["--encrypt-to", &public])["new_blocks"], 0);
    let cid = first["cid"].as_str().unwrap();
    world.run("grep", &["-rqa", "-e", "secret-", "-e", cid, "-e", &public, "target"]).fails(1, &[]);

    site.run(&["verify", "--dismiss"]).ok();
    site.try_create(&[]).fails(2, &["--encrypt-to"]);
    site.try_create(&["--encrypt-to", &other]).fails(2, &["other age keys"]);
    let private = fs::read_to_string(world.path("key")).unwrap().lines().last().unwrap().to_owned();
    let refused = site.try_create(&["--encrypt-to", &private]).fails(2, &["not an age public key"]);
    assert!(!refused.stderr.contains(&private));
    site.run(&["ls"]).fails(2, &["--identity"]);
    site.run(&["verify", "--identity", "other"]).fails(2, &["not a key of"]);

    fs::remove_dir_all(world.path("volume/backup-cache")).unwrap();
    site.keys = vec!["--identity".into(), "key".into()];
    assert_eq!(site.create(&[])["new_blocks"], 0);
    site.write("changing", b"short");
    site.create(&[]);
    assert_eq!(site.run(&["prune", "--keep-last", "1"]).ok().json()["rewritten_parts"], 1);
    site.assert_restores("out");
}

#[test]
fn passphrase_protects_a_target() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    for (name, text) in [("right", "two words\r\n"), ("wrong", "other"), ("empty", "\n")] {
        fs::write(world.path(name), text).unwrap();
    }

    site.write("file", b"content");
    site.try_create(&["--passphrase-file", "empty"]).fails(2, &["is empty"]);
    site.create(&["--passphrase-file", "right", "--compress", "gzip"]);
    site.run(&["verify", "--dismiss"]).ok();
    site.try_create(&[]).fails(2, &["encrypted with a passphrase"]);
    site.run(&["ls", "--passphrase-file", "wrong"]).fails(2, &["passphrase is wrong"]);
    fs::write(world.path("right"), "two words").unwrap();
    site.keys = vec!["--passphrase-file".into(), "right".into()];
    site.assert_restores("out");
}

#[test]
fn unsuitable_targets_are_refused() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    site.run(&["ls"]).fails(3, &["does not exist"]);
    for (target, code, cause) in [
        (site.mount.text("backups"), 2, "own mount"),
        (world.text("volume/backups"), 2, "own directory"),
        (world.text("b"), 2, "neither empty nor a backup target"),
        (world.text("unplugged/backups"), 3, "disk is mounted"),
    ] {
        site.target = target;
        site.try_create(&[]).fails(code, &[cause]);
    }

    site.target = world.text("target");
    site.try_create(&["--split", "1MiB"]).fails(2, &["at least"]);
    site.try_create(&["--backend", "typo"]).fails(3, &["typo"]);
    site.write("file", b"");
    let file = site.mount.text("tree/file");
    site.backup(&["create", &file, "--to", &site.target]).fails(2, &["not a directory"]);
    assert!(!world.path("target").exists());

    site.create(&[]);
    fs::write(world.path("passphrase"), "late").unwrap();
    site.try_create(&["--passphrase-file", "passphrase"]).fails(2, &["is not encrypted"]);
    site.backup(&["create", &site.mount.text(""), "--to", &site.target]).ok();
    site.restore("out", &[]).fails(2, &["several directories"]);
}

#[test]
fn backup_of_one_backend_has_only_its_files() {
    let world = World::mountable();
    let site = Site::new(&world);
    let backends = world.cairn(&["--json", "backend", "ls", &site.mount.text("")]).ok().stdout;
    assert!(backends.contains("\"b\""), "{backends}");

    fs::create_dir(site.tree().join("here")).unwrap();
    world.cairn_ok(&["policy", "set", "min=1,target=1,max=1", &site.mount.text("tree/here")]);
    site.write("here/local", b"one copy");
    site.write("everywhere", b"three copies");
    world.cairn_ok(&["heal", &site.mount.text(""), "--wait"]);
    site.create(&["--backend", "b", "--compress", "none"]);
    site.restore("out", &[]).ok();
    assert!(world.path("out/everywhere").exists() && !world.path("out/here/local").exists());
    world.run_ok("grep", &["-rqa", r#""backends":\[[^]]*"c""#, "target/parts"]);
}

#[test]
fn s3_target_is_pruned_and_safe_from_volume_gc() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let mut site = Site::new(&world);
    let mut random = Random::new(8);
    site.target = server.url("backups", "");
    site.write("constant", &random.bytes(3 << 20));
    site.write("removed", &random.bytes(3 << 20));
    site.create(&["--compress", "none"]);
    site.create(&["--compress", "none", "--full"]);
    fs::remove_file(site.tree().join("removed")).unwrap();
    site.create(&[]);
    site.run(&["prune", "--keep-last", "1"]).ok();
    let stored: u64 = server.objects("backups").iter().map(|(_, len)| len).sum();
    assert!(stored < 4 << 20, "{stored}");
    site.run(&["verify"]).ok();

    // The mistake of adding the target to a volume must not cost the backups.
    let mount = site.mount.text("");
    world.cairn(&["backend", "add", &site.target, "--id", "mistake", "--volume", &mount]).ok();
    let collect = ["gc", &mount, "--backend", "mistake", "--run", "--no-grace"];
    world.cairn(&collect).fails(1, &["also a backup target"]);
    site.assert_restores("out");

    let url = server.url("volume-backend", "");
    world.cairn_ok(&["backend", "add", &url, "--id", "own", "--volume", &mount]);
    world.cairn_ok(&["checkpoint", "--now", &mount]);
    site.target = url;
    site.try_create(&[]).fails(2, &["is a backend of a volume"]);
}

#[test]
fn format_1_restores() {
    let world = World::new();
    world.run_ok("cp", &["-r", GOLDEN, "golden"]);
    let from = ["--from", "golden/backups", "--identity", "golden/test-only.key"];
    world.cairn_ok(&[&["backup", "verify"], &from[..]].concat());
    world.cairn_ok(&[&["backup", "restore", "--to", "out"], &from[..]].concat());
    let listing = "cd out && find . -mindepth 1 -printf '%P %y %m %T@ %l\\n' | LC_ALL=C sort && \
                   sha256sum dir/* && stat -c %h dir/hard && getfattr -d dir/small";
    let expected = fs::read_to_string(world.path("golden/expected.txt")).unwrap();
    assert_eq!(world.run_ok("sh", &["-c", listing]), expected);
}
