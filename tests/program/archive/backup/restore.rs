//! Tests what a restore brings back, and how it treats the destination.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use super::{Site, assert_same, id, paths};
use crate::support::{Random, World, make_tree};

#[test]
fn restore_needs_no_volume_and_keeps_attributes() {
    let world = World::mountable();
    let site = Site::new(&world);
    make_tree(&world.path("source"));
    world.run_ok("cp", &["-aT", &world.text("source"), &site.mount.text("tree")]);
    let cid = world.cairn_ok(&["cid", &site.mount.text("tree")]);
    assert!(cid.contains(site.create(&[])["cid"].as_str().unwrap()));
    let target = site.target.clone();
    site.mount.umount().ok();
    for gone in ["volume", "b", "c"] {
        fs::remove_dir_all(world.path(gone)).unwrap();
    }

    let restore = ["--json", "backup", "restore", "--from", &target, "--to", &world.text("out")];
    let first = world.cairn(&restore).ok().json();
    assert_eq!(first["warnings"]["count"], 0, "{first}");
    assert_same(&world.path("source"), &world.path("out"));
    assert!(fs::metadata(world.path("out/sparse")).unwrap().blocks() * 512 < 2 << 20);
    let second = world.cairn(&restore).ok().json();
    assert_eq!((&second["files"], &second["unchanged"]), (&0.into(), &first["files"]));
    let drilled =
        world.cairn_ok(&["backup", "drill", "--from", &target, "--scratch", &world.text("")]);
    assert!(drilled.contains("compared them"), "{drilled}");
}

#[test]
fn later_backups_write_only_changes() {
    let world = World::mountable();
    let site = Site::new(&world);
    let mut random = Random::new(1);
    let mut large = random.bytes(9 << 20);
    site.write("large", &large);
    site.write("a/small", b"one");
    let first = site.create(&["--split", "4MiB"]);
    let parts = site.objects("parts", "data");
    assert!(
        parts.len() >= 3 && parts.iter().all(|part| fs::metadata(part).unwrap().len() <= 4 << 20)
    );
    assert_eq!(site.create(&[])["new_blocks"], 0);

    let original = large.clone();
    large[5 << 20] ^= 1;
    site.write("large", &large);
    let written = site.create(&[])["written_bytes"].as_u64().unwrap();
    assert!((1 << 20..(1 << 20) + 20_000).contains(&written), "{written}");
    site.assert_restores("newest");
    site.restore("oldest", &["--at", &id(&first)]).ok();
    assert!(fs::read(world.path("oldest/large")).unwrap() == original);
    site.restore("never", &["--at", "2001-01-01"]).fails(3, &["no backup from that time"]);
    site.restore("never", &["--at", "nonsense"]).fails(3, &["neither"]);
    assert!(site.create(&["--full"])["written_bytes"].as_u64().unwrap() > 9 << 20);
}

#[test]
fn policies_and_quotas_return_in_a_mount() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("thesis/f", b"a");
    let thesis = site.mount.text("tree/thesis");
    world.cairn_ok(&["policy", "set", "min=1,target=2,on_degraded=fail", &thesis]);
    world.cairn_ok(&["quota", "set", &thesis, "--size", "1MiB"]);
    site.create(&[]);
    assert_eq!(site.restore("plain", &[]).ok().json()["unapplied_rules"], 2);

    site.run(&["restore", "--to", &site.mount.text("back")]).ok();
    assert_same(&site.tree(), &site.mount.path("back"));
    let policy =
        |path: &str| world.run_ok("getfattr", &["--only-values", "-n", "user.cairn.policy", path]);
    assert_eq!(policy(&site.mount.text("back/thesis")), policy(&thesis));
    assert_ne!(policy(&site.mount.text("back")), policy(&thesis));
    let quotas = world.cairn(&["--json", "quota", "ls", &site.mount.text("back")]).ok().json();
    assert_eq!(quotas["quotas"][0]["limit_bytes"], 1 << 20, "{quotas}");

    let export = ["export", &site.mount.text("tree"), "-o", &world.text("t.car"), "--metadata"];
    let note = world.cairn(&export).ok().stderr;
    assert!(note.contains("does not restore the tree's 2 policy and quota"), "{note}");
}

#[test]
fn conflicts_follow_the_chosen_action() {
    let world = World::mountable();
    let site = Site::new(&world);
    for name in ["letter", "other", "sub/inner"] {
        site.write(name, b"backup");
    }
    site.create(&[]);
    let out = world.make_dir("out");
    let outside = world.make_dir("outside");
    fs::set_permissions(&out, fs::Permissions::from_mode(0o1777)).unwrap();
    fs::write(out.join("letter"), b"edited").unwrap();
    symlink(&outside, out.join("sub")).unwrap();
    let read = |name: &str| fs::read_to_string(out.join(name)).unwrap();

    site.restore("out", &[]).fails(1, &["2 existing files differ", "--on-conflict"]);
    assert!(!out.join("other").exists());

    let skipped = site.restore("out", &["--on-conflict", "skip"]).ok().json();
    assert_eq!(paths(&skipped["skipped"]), ["letter", "sub"]);
    assert_eq!([read("letter"), read("other")], ["edited", "backup"]);

    for renamed in [2, 0] {
        assert_eq!(
            site.restore("out", &["--on-conflict", "rename"]).ok().json()["renamed"],
            renamed
        );
    }
    assert_eq!([read("letter"), read("letter.restored")], ["edited", "backup"]);
    assert_eq!(read("sub.restored/inner"), "backup");

    site.restore("out", &["--on-conflict", "overwrite"]).fails(2, &["letter.restored"]);
    site.restore("out", &["--on-conflict", "overwrite", "--keep-newer"]).ok();
    assert_eq!([read("letter"), read("sub/inner")], ["backup", "backup"]);
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0, "the link was followed");
    assert_eq!(fs::metadata(&out).unwrap().mode() & 0o7777, 0o1777);
}

#[test]
fn include_selects_whole_names() {
    let world = World::mountable();
    let site = Site::new(&world);
    for name in ["a/b/one", "a/b2", "a/c", "ab"] {
        site.write(name, name.as_bytes());
    }

    site.create(&[]);
    site.restore("out", &["--include", "a/b/", "--include", "/a/c", "--priority", "a/c"]).ok();
    let found = world.run_ok("sh", &["-c", "cd out && find . -type f | sort"]);
    assert_eq!(found, "./a/b/one\n./a/c\n");
    site.restore("none", &["--include", "a/typo"]).fails(3, &["has no `a/typo`"]);
    assert!(!world.path("none").exists());
}

#[test]
fn killed_restore_continues() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("a-small", b"first");
    site.write("large", &Random::new(2).bytes(6 << 20));
    site.create(&[]);

    // The file size limit kills the restore in the middle of `large`.
    let limited = "ulimit -f 8192; \"$0\" backup restore --from target --to out; test $? -gt 128";
    world.run_ok("sh", &["-c", limited, env!("CARGO_BIN_EXE_cairn")]);
    assert!(world.path("out/a-small").exists() && !world.path("out/large").exists());

    let resumed = site.restore("out", &[]).ok().json();
    assert_eq!((&resumed["files"], &resumed["unchanged"]), (&1.into(), &1.into()));
    assert_same(&site.tree(), &world.path("out"));
}

#[test]
fn priority_paths_are_restored_first() {
    let world = World::mountable();
    let site = Site::new(&world);
    let mut random = Random::new(5);
    let names = ["a", "b", "urgent/c", "z"];
    names.iter().for_each(|name| site.write(name, &random.bytes(3 << 20)));
    site.create(&["--split", "4MiB"]);
    site.restore("out", &["--priority", "urgent"]).ok();

    // The rename that completes a file sets its change time.
    let completed = names.map(|name| {
        let file = fs::metadata(world.path("out").join(name)).unwrap();
        (file.ctime(), file.ctime_nsec())
    });
    assert_eq!(completed.iter().min(), Some(&completed[2]), "{completed:?}");
}

#[test]
fn restore_copies_the_files_to_a_chosen_backend() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=2,max=3,prefer=b");
    let mount = volume.mount();
    let target = world.text("target");
    fs::write(mount.path("file"), "text").unwrap();
    volume.cairn(&["backup", "create", "/", "--to", &target]).ok();

    let restore = |to: &str, id| {
        world.cairn(&["backup", "restore", "--from", &target, "--to", to, "--backend", id])
    };
    restore(&world.text("plain"), "c").fails(2, &["in a Cairn mount"]);
    restore(&mount.text("back"), "d").fails(3, &["no backend `d`"]);
    assert!(!mount.path("back").exists());
    restore(&mount.text("back"), "c").ok();
    let status = volume.cairn(&["--json", "pin", "status", "back/file"]).ok().stdout;
    assert!(status.contains("\"backend\":\"c\""), "{status}");
}
