//! Damage to one object of a backend never costs the volume. `tests/operator/sweep.py` tries every
//! object.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::{
    Random, Volume, World, content, find_stored, has_block_of, wait_until, write_files,
};

const POLICY: &str = "min=2,target=2";
/// Each of these files is one block.
const FILES: usize = 7;

/// Returns the files below `directories` that are not empty.
fn objects(world: &World, directories: &[&str]) -> Vec<PathBuf> {
    let listed = world.run_ok("find", &[directories, &["-type", "f", "-size", "+0"]].concat());
    let mut paths: Vec<PathBuf> = listed.lines().map(|name| world.path(name)).collect();
    paths.sort();
    paths
}

fn second_copies(world: &World) -> Vec<PathBuf> {
    let mut packs = objects(world, &["b/packs"]);
    packs.retain(|path| path.file_name().unwrap().to_str().unwrap().contains("-second"));
    packs
}

fn flip(path: &Path, at: u64) {
    let mut permissions = fs::metadata(path).unwrap().permissions();
    std::os::unix::fs::PermissionsExt::set_mode(&mut permissions, 0o600);
    fs::set_permissions(path, permissions).unwrap();
    let byte = fs::read(path).unwrap()[at as usize];
    fs::File::options().write(true).open(path).unwrap().write_all_at(&[byte ^ 1], at).unwrap();
}

/// Returns an unmounted volume on the backend `b`, whose checkpoint has a base and a delta.
fn volume_with_history(world: &World) -> Volume<'_> {
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    write_files(&mount.at, 0..FILES - 1);
    volume.cairn(&["checkpoint", "--base"]).ok();
    write_files(&mount.at, FILES - 1..FILES);
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    volume
}

/// Recovers from `b` alone. Returns the number of files that read back, none of them wrong.
fn recover_files(world: &World, label: &str) -> usize {
    let volume = world.folder("recovered");
    let run = volume.cairn(&["recover", "--from", &world.backend_url("b")]);
    assert!([0, 6].contains(&run.code), "{label}: {run:#?}");
    let (mount, _) = volume.mount_apart(&["--read-only"]);
    let read = (0..FILES).filter_map(|n| Some((n, fs::read(mount.path(&format!("f{n}"))).ok()?)));
    let intact = read.inspect(|(n, bytes)| assert!(*bytes == content(*n), "{label}: f{n}")).count();
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    intact
}

#[test]
fn marker_and_newest_name_have_a_copy_that_repairs_them() {
    let world = World::mountable();
    let volume = volume_with_history(&world);
    let marker = fs::read(world.path("b/cairn-backend.json")).unwrap();
    let newest_names = || {
        let mut names = objects(&world, &["b/names"]);
        names.split_off(names.len() - 2)
    };

    for (position, name) in ["b/cairn-backend.json", "b/cairn-backend-2.json"].iter().enumerate() {
        flip(&world.path(name), 20);
        fs::remove_file(&newest_names()[position]).unwrap();
        assert_eq!(recover_files(&world, name), FILES);

        let mount = volume.mount();
        world.cairn(&["pin", "verify", &mount.text(""), "--wait"]).ok();
        mount.umount().ok();
        assert_eq!(fs::read(world.path(name)).unwrap(), marker);
        let values: Vec<_> = newest_names().iter().map(|path| fs::read(path).unwrap()).collect();
        assert_eq!(values[0], values[1]);
    }
}

#[test]
fn recovery_needs_neither_the_first_copy_of_a_table_nor_the_pack_head() {
    let world = World::mountable();
    volume_with_history(&world);
    let tables = world.run_ok("grep", &["-rla", "^PAR1", "b/blocks"]);
    assert!(tables.lines().count() > 4, "{tables}");
    for name in tables.lines().chain(["b/packs/head"]) {
        flip(&world.path(name), 20);
    }
    assert_eq!(recover_files(&world, "every table"), FILES);
}

#[test]
fn second_copies_are_added_at_a_mount_and_repaired_by_a_scrub() {
    let world = World::mountable();
    let volume = volume_with_history(&world);
    // A backend of an earlier release has none.
    world.remove_second_copies("b");
    let mount = volume.mount();
    volume.cairn(&["checkpoint", "--now"]).ok();
    wait_until("the mount adds second copies", || !second_copies(&world).is_empty());

    for path in second_copies(&world) {
        let len = fs::metadata(&path).unwrap().len();
        fs::write(&path, vec![0; len as usize]).unwrap();
    }
    world.cairn(&["pin", "verify", &mount.text(""), "--wait"]).ok();
    mount.kill();
    world.run_ok("sh", &["-c", "grep -rla ^PAR1 b/blocks | xargs rm"]);
    assert_eq!(recover_files(&world, "after the scrub"), FILES);
}

#[test]
fn gc_goes_on_past_a_lost_file_of_a_snapshot() {
    let world = World::mountable();
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    let data = Random::new(1).bytes(3 << 20);
    fs::write(mount.path("wedding"), &data).unwrap();
    volume.cairn(&["snapshot", "create", "kept"]).ok();
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    // The root follows the leaves in their pack, so it has the last mention of one.
    let link = cairnfs_base::types::cid::of_raw(&data[..1 << 20]).to_bytes();
    find_stored(&world.path("b"), &link).unwrap().flip(20);

    let volume = world.folder("recovered");
    volume.cairn(&["recover", "--from", &world.backend_url("b")]).may_fail();
    let (mount, _) = volume.mount_apart(&[]);
    fs::remove_file(mount.path("wedding")).unwrap();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    let listed = volume.cairn(&["snapshot", "ls"]).ok().stdout;
    assert!(listed.contains("kept") && listed.contains("incomplete"), "{listed}");

    fs::write(mount.path("scratch"), content(1)).unwrap();
    volume.cairn(&["sync"]).may_fail();
    fs::remove_file(mount.path("scratch")).unwrap();
    wait_until("GC frees the deleted file", || {
        volume.cairn(&["gc", "--run", "--no-grace"]).may_fail();
        !has_block_of(&world.path("b"), 1)
    });
}

#[test]
fn recovery_does_without_the_table_of_events() {
    let world = World::mountable();
    let volume = volume_with_history(&world);
    world.remove_second_copies("b");
    for table in world.run_ok("find", &[&volume.text(), "-name", "events.parquet"]).lines() {
        let block = cairnfs_base::types::cid::of_raw(&fs::read(table).unwrap()).to_string();
        assert_ne!(world.run_ok("find", &["b", "-name", &block, "-print", "-delete"]), "");
    }

    let (recovered, run) = world.recover("b", "first");
    assert!(run.stderr.contains("without a damaged table"), "{run:?}");
    recovered.mount_apart(&[]).0.umount().ok();
    assert_eq!(recover_files(&world, "after the next mount"), FILES);
}

#[test]
fn every_lost_file_is_named() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    let text = |n: usize| format!("the text of file {n}.\n").repeat(50);
    for n in 0..150 {
        fs::write(mount.path(&format!("f{n}")), text(n)).unwrap();
    }
    world.cairn(&["sync", &mount.text("")]).ok();
    mount.umount().ok();
    world.run_ok("sh", &["-c", "grep -rl 'the text of file' b/blocks b/packs | xargs rm"]);

    let recovered = world.folder("recovered");
    let from = world.backend_url("b");
    recovered.cairn(&["recover", "--from", &from]).fails(6, &["and 50 more", "lost-files.txt"]);
    let list = fs::read_to_string(recovered.dir.join("lost-files.txt")).unwrap();
    assert!((0..150).all(|n| list.contains(&format!("\t/f{n}\n"))), "{list}");
}

#[test]
fn every_name_of_a_damaged_content_is_listed() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    for n in 0..150 {
        fs::write(mount.path(&format!("f{n}")), "the same text.\n".repeat(500)).unwrap();
    }
    world.cairn(&["sync", &mount.text("")]).ok();
    mount.umount().ok();
    let damage = "grep -rl 'the same text' b/blocks b/packs | xargs sed -i 's/the same/one more/'";
    world.run_ok("sh", &["-c", damage]);

    let recovered = world.folder("recovered");
    let words = ["recover", "--full", "--from", &world.backend_url("b")];
    recovered.cairn(&words).fails(6, &["150 files have no", "lost-files.txt"]);
    let list = fs::read_to_string(recovered.dir.join("lost-files.txt")).unwrap();
    assert!((0..150).all(|n| list.contains(&format!("not_downloaded\t/f{n}\n"))), "{list}");
}
