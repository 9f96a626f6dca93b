//! Tests that no backup is displaced by a lesser one, and that one which skips unchanged
//! directories equals one that visits them.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::{Site, assert_same, id};
use crate::support::{PATIENCE, World, faketime_library, run, seed, sized};

#[test]
fn partial_backups_displace_no_full_one() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("videos/holiday", b"large");
    site.write("notes", b"monday");
    let full = id(&site.create(&[]));
    let partial = [b"2", b"3"].map(|text| {
        site.write("notes", text);
        id(&site.create(&["--exclude", "videos"]))
    });

    assert!(world.cairn_ok(&["backup", "ls", "--from", "target"]).contains("excludes videos"));
    site.restore("out", &[]).fails(2, &[&full, &partial[1]]);
    site.run(&["prune", "--keep-last", "1"]).ok();
    assert_eq!(site.ids(), [full.as_str(), &partial[1]]);

    site.create(&[]);
    site.assert_restores("out");
}

#[test]
fn backups_of_an_earlier_release_are_their_own_series() {
    let world = World::mountable();
    let mut site = Site::new(&world);
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/backup-1");
    world.run_ok("cp", &["-r", golden, "golden"]);
    site.target = world.text("golden/backups");
    site.keys = vec!["--identity".into(), "golden/test-only.key".into()];
    let old = site.ids().pop().unwrap();

    site.create(&[]);
    let new = id(&site.create(&[]));
    site.run(&["prune", "--keep-last", "1"]).ok();
    assert_eq!(site.ids(), [old, new]);
}

#[test]
fn newest_goes_by_creation_after_the_clock_was_wrong() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mut ids = Vec::new();
    for offset in ["-1d", "-400d"] {
        let mount = volume.mount();
        fs::write(mount.path("file"), offset).unwrap();
        mount.umount().ok();

        let mut create = world.command(env!("CARGO_BIN_EXE_cairn"));
        create.args(["--json", "backup", "create", "/", "--to", "target", "--volume", "volume"]);
        create.env("LD_PRELOAD", faketime_library());
        create.envs([("FAKETIME", offset), ("DONT_FAKE_MONOTONIC", "1"), ("NO_FAKE_STAT", "1")]);
        ids.push(id(&run(create, PATIENCE).ok().json()));
    }

    volume.cairn(&["backup", "prune", "--keep-last", "1"]).ok();
    assert_eq!(
        id(&volume.cairn(&["--json", "backup", "restore", "--to", "out"]).ok().json()),
        ids[1]
    );
    assert_eq!(fs::read(world.path("out/file")).unwrap(), b"-400d");
}

/// Makes one random change. One that the tree does not allow fails, and changes nothing.
fn change(site: &Site<'_>, random: &mut fastrand::Rng) -> std::io::Result<()> {
    let mut directory = || {
        let depth = random.usize(1..4);
        (0..depth).fold(site.tree(), |path, _| path.join(format!("d{}", random.u8(..3))))
    };
    let first = directory();
    let second = directory();
    let file = first.join(format!("f{}", random.u8(..2)));
    match random.u8(..10) {
        0 => fs::remove_file(file),
        1 => fs::rename(first, second.with_file_name(format!("d{}", random.u8(..4)))),
        2 => fs::rename(file, second.join("f0")),
        3 => fs::hard_link(file, second.join("f1")),
        4 => fs::set_permissions(file, fs::Permissions::from_mode(0o600 | random.u32(..0o100))),
        5 => {
            let path = if random.bool() { file } else { first };
            let flags = rustix::fs::XattrFlags::empty();
            Ok(rustix::fs::setxattr(path, "user.note", &[random.u8(..)], flags)?)
        }
        6 => fs::write(first.join("skipped.tmp"), "excluded"),
        _ => fs::create_dir_all(first).and_then(|()| fs::write(file, random.u64(..).to_string())),
    }
}

#[test]
fn skipping_unchanged_directories_changes_no_backup() {
    let world = World::mountable();
    let site = Site::new(&world);
    let mut random = fastrand::Rng::with_seed(seed());
    let volume = world.folder("volume");
    volume.cairn(&["schedule", "add", "point", "snapshot", "--every", "1d"]).ok();
    let create = |target: &str, option: &[&str]| {
        let words = ["create", &site.mount.text("tree"), "--exclude", "*.tmp", "--to", target];
        site.backup(&[&words[..], option].concat()).ok().json()
    };

    for round in 0..sized(14, 200) {
        for _ in 0..if round == 0 { 150 } else { random.usize(..8) } {
            drop(change(&site, &mut random));
        }
        if round % 3 == 0 {
            // The scheduler may be running it just now.
            volume.cairn(&["schedule", "run", "point"]).may_fail();
        }

        let skipping = create("target", &[]);
        let visiting = create(&format!("./whole-{round}"), &["--full"]);
        for key in ["cid", "files", "directories", "bytes", "excluded"] {
            assert_eq!(skipping[key], visiting[key], "{key} in round {round}");
        }
        for (from, to) in [("target", "a"), (&format!("whole-{round}"), "b")] {
            site.backup(&["restore", "--from", from, "--to", &format!("{to}-{round}")]).ok();
        }
        assert_same(&world.path(&format!("a-{round}")), &world.path(&format!("b-{round}")));
    }

    // The blocks of a lost part are stored again, although no file has changed.
    fs::remove_file(&site.objects("parts", "data")[0]).unwrap();
    create("target", &[]);
    site.restore("repaired", &[]).ok();
}
