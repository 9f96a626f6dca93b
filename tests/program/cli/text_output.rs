//! Tests that commands confirm what they did, and report a repeated error once.

use std::fs;

use crate::support::World;

#[test]
fn commands_confirm_in_sentences() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    world.make_dir("mnt");
    let mounted = volume.cairn(&["mount", "mnt", "--backend", &world.text("b")]).ok();
    let mount = volume.mounted();
    assert!(mounted.stdout.starts_with("Mounted "), "{mounted:?}");
    assert_eq!(mounted.stderr.matches("\"b\" is on the same d").count(), 1, "{mounted:?}");
    fs::write(mount.path("file"), [b'x'; 29]).unwrap();

    for (line, expected) in [
        ("checkpoint --now mnt", "includes every change"),
        ("quota set mnt --size 10GiB", "29 B  10.0 GiB   <1%"),
        ("quota remove mnt", "Removed the quota of /."),
        ("snapshot create one mnt", "Created snapshot \"one\" of the whole volume (1 file, 29 B)."),
        ("snapshot ls mnt", "NAME  CREATED"),
        ("snapshot restore one file --to mnt/old", "to /old."),
        ("snapshot rm one mnt", "Removed snapshot \"one\"."),
        ("export mnt/file -o file.car", "Exported mnt/file to file.car"),
        ("car verify file.car", "The archive is intact"),
        ("import file.car mnt/new", "Imported 1 file"),
        ("fsck mnt", "No problems found."),
    ] {
        let said = world.cairn_ok(&line.split(' ').collect::<Vec<_>>());
        assert!(said.contains(expected), "{line}: {said}");
    }

    world.cairn(&["export", "mnt/file", "-o", "."]).fails(1, &["is a directory"]);
    world.cairn(&["export", "mnt/file", "-o", "no/a.car"]).fails(3, &["cannot write no/a.car:"]);
    for noun in ["quota", "snapshot", "token"] {
        let listed = volume.cairn(&[noun, "ls"]).ok();
        assert!(listed.stdout.is_empty() && listed.stderr.contains(&format!("no {noun}s")));
    }
    assert!(volume.cairn(&["umount"]).ok().stdout.starts_with("Unmounted "));
    mount.forget();
}

#[test]
fn emptied_backend_is_reported_once() {
    const FILES: u8 = 40;
    const SIZE: usize = 300_000;
    let world = World::mountable();
    let mount = world.volume(&["b"], "min=2,target=2").mount();
    for number in 1..=FILES {
        fs::write(mount.path(&format!("f{number}")), vec![number; SIZE]).unwrap();
    }
    mount.umount().ok();
    let exported = world.cairn_ok(&["backend", "export", "b", "-o", "b.car", "volume"]);
    assert!(exported.starts_with("Exported 40 files of backend \"b\" to b.car"), "{exported}");
    let recovered = world.cairn_ok(&["recover", "--from", "b", "--volume", "intact"]);
    assert!(recovered.starts_with("Recovered 40 files"), "{recovered}");
    assert!(recovered.lines().last().unwrap().starts_with("  cairn mount "), "{recovered}");

    world.run_ok("find", &["b", "-type", "f", "-size", &format!("{SIZE}c"), "-delete"]);
    let failed = world.cairn(&["recover", "--from", "b", "--volume", "damaged", "--full"]);
    let failed = failed.fails(6, &["the volume was recovered", "more times"]);
    let (paths, others): (Vec<&str>, Vec<&str>) =
        failed.stderr.lines().partition(|line| line.starts_with("  /f"));
    assert!(paths.len() == usize::from(FILES) && others.len() < 15, "{}", failed.stderr);
    let checked =
        world.cairn(&["fsck", "--deep", "damaged"]).fails(6, &["file /f", "more like these"]);
    assert!(checked.stderr.lines().count() < 20, "{}", checked.stderr);
}
