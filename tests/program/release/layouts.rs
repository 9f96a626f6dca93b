//! Tests of the leaf packs, second copies, whole state and range checksums of release 91adaaaf.

use std::fs;
use std::sync::Arc;

use cairnfs_base::types::cid::of_raw;
use cairnfs_metadata::EmbeddedEngine;
use cairnfs_store::BlockIndex;
use cairnfs_vfs::EngineIndex;

use super::stored::{assert_contents, pattern};
use super::{FOURTH, THIRD, names_in, relocate, world_of_root};
use crate::http::dashboard::{Browser, assert_has};
use crate::support::{HttpMount, World, find_stored, token, wait_until};

const MIB: usize = 1 << 20;
/// The size of each file in the fixture `lagging`, in pages.
const LAGGING_PAGES: usize = 384;
/// The number of files in the fixture `shares`.
const SHARED_FILES: usize = 24;

/// Returns a world in which only the backend `directory` of the unmounted volume is left.
fn only_the_directory() -> World {
    let world = world_of_root();
    FOURTH.extract(&world, "unmounted");
    for lost in ["volume", "compressed", "encrypted"] {
        fs::remove_dir_all(world.path(lost)).unwrap();
    }
    world
}

fn assert_directory_recovers(world: &World) {
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.text("directory")]).ok();
    let mount = recovered.mount_with(&["--read-only"]);
    assert_contents(&mount.at);
    assert!(world.cairn_ok(&["cid", "mnt"]).starts_with(FOURTH.root));
}

#[test]
fn directory_serves_leaves_from_their_pack() {
    let world = only_the_directory();
    let single_blocks = world.run_ok("find", &["directory/blocks"]);
    for leaf in pattern(640, 1).chunks(MIB) {
        let stored = find_stored(&world.path("directory"), leaf).unwrap();
        assert!(stored.path.starts_with(world.path("directory/packs")), "{stored:?}");
        assert!(!single_blocks.contains(&of_raw(leaf).to_string()));
    }

    assert_directory_recovers(&world);
}

/// Destroys the first copy of the marker, of every manifest's name and of every table.
fn destroy_first_copies(world: &World) {
    world.run_ok("rm", &["directory/cairn-backend.json"]);
    let first_names = ["directory/names", "-name", "manifest-*", "!", "-name", "*-second-*"];
    world.run_ok("find", &[&first_names[..], &["-delete"]].concat());

    let tables = world.run_ok("grep", &["-rla", "PAR1", "directory/blocks", "directory/packs"]);
    for name in tables.lines().filter(|name| !name.contains("-second")) {
        fs::remove_file(world.path(name)).unwrap();
    }
}

#[test]
fn second_copies_replace_the_marker_names_and_tables() {
    let world = only_the_directory();
    destroy_first_copies(&world);
    assert_directory_recovers(&world);

    let world = only_the_directory();
    destroy_first_copies(&world);
    world.remove_second_copies("directory");
    let run = world.folder("recovered").cairn(&["recover", "--from", &world.text("directory")]);
    assert_ne!(run.code, 0, "a first copy is left: {run:#?}");
}

#[test]
fn index_has_the_range_checksums_of_each_leaf() {
    for (release, has_checksums) in [(THIRD, false), (FOURTH, true)] {
        let world = world_of_root();
        let volume = release.unpack(&world, "unmounted");
        let engine = EmbeddedEngine::open(&volume.dir.join("meta"), MIB as u64).unwrap();
        let index = EngineIndex { engine: Arc::new(engine) };

        for leaf in pattern(640, 1).chunks(MIB) {
            assert!(index.get(&of_raw(leaf)).unwrap().is_some());
            let checksums = index.range_checksums(&of_raw(leaf)).unwrap();
            assert_eq!(checksums.is_some(), has_checksums, "{}", release.commit);
        }
    }
}

/// Asserts that `usb` recovers the state before `late` was written and `deleted` was removed.
fn assert_whole_state(world: &World, folder: &str) {
    let recovered = world.folder(folder);
    recovered.cairn(&["recover", "--whole", "--from", &world.text("usb")]).ok();

    let (mount, _) = recovered.mount_apart(&["--read-only"]);
    assert_eq!(names_in(&mount.at), ["deleted", "kept"]);
    assert!(fs::read(mount.path("kept")).unwrap() == pattern(LAGGING_PAGES, 5));
    assert!(fs::read(mount.path("deleted")).unwrap() == pattern(LAGGING_PAGES, 6));
}

/// The uploads to `usb` were paused, so it has the name of the file `late` but not its data.
#[test]
fn lagging_backend_keeps_its_last_whole_state() {
    let world = world_of_root();
    FOURTH.extract(&world, "lagging");
    relocate(&world, "volume/cairn.toml");
    let newest = world.folder("newest").cairn(&["recover", "--from", &world.text("usb")]);
    newest.fails(6, &["mixes moments", "--whole"]);
    assert_whole_state(&world, "as-released");

    // Only the mark of the whole state keeps the deleted file from this collection.
    let volume = world.folder("volume");
    let mount = volume.mount_with(&["--take-over"]);
    assert!(fs::read(mount.path("late")).unwrap() == pattern(LAGGING_PAGES, 7));
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    mount.kill();
    assert_whole_state(&world, "collected");
}

fn text_of(number: usize) -> String {
    format!("file {number}\n")
}

/// Returns how many files of the fixture `shares` a backend has.
fn files_on(world: &World, backend: &str) -> usize {
    let backend = world.path(backend);
    let is_stored = |number: &usize| find_stored(&backend, text_of(*number).as_bytes()).is_some();
    (0..SHARED_FILES).filter(is_stored).count()
}

fn assert_offsite_recovers(world: &World) {
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.text("offsite")]).ok();

    let mount = recovered.mount_with(&["--read-only"]);
    for number in 0..SHARED_FILES {
        assert_eq!(fs::read_to_string(mount.path(&number.to_string())).unwrap(), text_of(number));
    }
}

/// A third backend was added with the default settings, so each has only some of the files.
#[test]
fn backends_with_shares_recover_the_volume_together() {
    let world = world_of_root();
    FOURTH.extract(&world, "shares");
    for backend in ["disk", "offsite", "third"] {
        assert!(files_on(&world, backend) < SHARED_FILES, "{backend}");
    }

    relocate(&world, "volume/cairn.toml");
    // This mount records where the backends are now.
    let volume = world.folder("volume");
    let mount = volume.mount();
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();

    assert_offsite_recovers(&world);
}

#[test]
fn missing_off_machine_copies_are_uploaded_only_on_request() {
    let world = world_of_root();
    FOURTH.extract(&world, "shares");
    relocate(&world, "volume/cairn.toml");
    let released = files_on(&world, "offsite");

    let volume = world.folder("volume");
    let site = HttpMount::new(&volume);
    let healed = volume.cairn(&["heal", "--wait"]).ok();
    assert!(healed.stderr.contains("cairn heal --off-machine"), "{healed:#?}");
    assert!(!healed.stdout.contains("Nothing to heal"), "{healed:#?}");
    let expected = format!("{} files have no copy off this machine", SHARED_FILES - released);
    wait_until(&expected, || volume.status()["summary"].as_str().unwrap().contains(&expected));
    let status = volume.status();
    assert_eq!(status["state"], "degraded");
    assert!(status["next_step"].as_str().unwrap().contains("cairn heal --off-machine"), "{status}");
    assert_eq!(files_on(&world, "offsite"), released);

    let admin = Browser { site: &site, cookie: site.sign_in(&token(&volume, "ann", "admin")) };
    assert_has(&admin.page("/activity"), "value=\"off-machine\"");

    let healed = volume.cairn(&["heal", "--off-machine", "--wait"]).ok();
    assert!(!healed.stderr.contains("--off-machine"), "{healed:#?}");
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    site.mount.kill();
    for lost in ["volume", "disk", "third"] {
        fs::remove_dir_all(world.path(lost)).unwrap();
    }
    assert_offsite_recovers(&world);
}
