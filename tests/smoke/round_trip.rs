//! Tests of exporting a mounted tree to a CAR archive and importing it again.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use crate::support::World;

#[test]
fn exports_round_trip_with_and_without_metadata() {
    let world = World::mountable();
    world.make_sample_tree(&world.path("tree"));
    let mount = world.mount_new_volume(&[]);
    world.run_ok("cp", &["-a", &world.text("tree"), &mount.text("copy")]);
    let plain = world.text("plain.car");
    let full = world.text("full.car");
    world.cairn_ok(&["export", &mount.text("copy"), "-o", &plain, "--plain"]);
    world.cairn_ok(&["export", &mount.text("copy"), "-o", &full, "--metadata"]);
    assert!(world.cairn_ok(&["car", "verify", &plain, "--json"]).contains("\"version\":1"));
    assert!(world.cairn_ok(&["car", "verify", &full, "--json"]).contains("\"indexed\":true"));

    world.cairn_ok(&["import", &full, &mount.text("full")]);
    world.assert_same_tree(&world.path("tree"), &mount.path("full"));
    world.cairn_ok(&["import", &plain, &mount.text("plain")]);
    assert_eq!(
        fs::read(mount.path("plain/sub/large")).unwrap(),
        fs::read(world.path("tree/sub/large")).unwrap()
    );
    assert_eq!(fs::read_link(mount.path("plain/link")).unwrap().to_str(), Some("sub/file-1"));

    // The import, its source and the tree on disk have the same CID.
    let cid =
        |path: &str| world.cairn_ok(&["cid", path]).split_whitespace().next().unwrap().to_owned();
    assert_eq!(cid(&mount.text("copy")), cid(&mount.text("plain")));
    assert_eq!(cid(&mount.text("copy")), cid(&world.text("tree")));

    // An imported file can be changed.
    let mut file = fs::OpenOptions::new().append(true).open(mount.path("plain/sub/large")).unwrap();
    file.write_all(b"more").unwrap();
    drop(file);
    assert!(fs::read(mount.path("plain/sub/large")).unwrap().ends_with(b"more"));
    world.cairn_fails(2, &["import", &plain, &mount.text("plain")]);
    mount.umount().ok();
}

#[test]
fn archives_go_through_pipes() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::write(mount.path("file"), vec![7u8; 2_000_000]).unwrap();
    let cairn = env!("CARGO_BIN_EXE_cairn");
    let mut export = world
        .command(cairn)
        .args(["export", &mount.text("file"), "-o", "-"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    let input = export.stdout.take().unwrap();
    let import = world
        .command(cairn)
        .args(["import", "-", &mount.text("again")])
        .stdin(input)
        .output()
        .unwrap();
    assert!(import.status.success(), "{import:?}");
    assert!(export.wait().unwrap().success());
    assert_eq!(fs::read(mount.path("again")).unwrap(), vec![7u8; 2_000_000]);
    mount.umount().ok();
}

#[test]
fn a_damaged_archive_leaves_nothing_behind() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::write(mount.path("file"), vec![7u8; 2_000_000]).unwrap();
    let archive = world.text("a.car");
    world.cairn_ok(&["export", &mount.text("file"), "-o", &archive, "--car-version", "1"]);
    let whole = fs::read(&archive).unwrap();
    let mut flipped = whole.clone();
    flipped[500_000] ^= 1;

    let cut = &whole[..whole.len() - 9];
    for (bytes, word) in
        [(&flipped[..], "does not match its hash"), (cut, "truncated"), (b"nonsense", "not a CAR")]
    {
        fs::write(&archive, bytes).unwrap();
        let message = world.cairn_fails(6, &["import", &archive, &mount.text("bad")]);
        assert!(message.contains(word), "{message}");
        world.cairn_fails(6, &["car", "verify", &archive]);
        assert_eq!(fs::read_dir(&mount.at).unwrap().count(), 1);
    }
    mount.umount().ok();
}
