//! Tests of the pack index, deltas, journal patches and key endorsements of release 95125673.
//! Release 91adaaaf has journal patches too.

use std::fs;

use cairnfs_base::types::cid::of_raw;
use serde_json::Value;

use super::stored::{assert_contents, assert_synced, keys_of, pattern};
use super::{FOURTH, Release, THIRD, names_in, relocate, world_of_root};
use crate::support::{IDENTITY, World};

const MIB: usize = 1 << 20;
/// The backend `indexed` has this many files, each in a compressed pack of its own.
const INDEXED_FILES: usize = 260;
/// Its stored index has at least this many of the oldest packs.
const INDEXED_PACKS: usize = 250;
const IMAGE_LEAVES: usize = 6;

fn overwrite(data: &mut [u8], offset: usize, text: &str) {
    data[offset..offset + text.len()].copy_from_slice(text.as_bytes());
}

/// Destroys the frame that follows a compressed pack's frame table.
fn destroy_label(pack: &mut [u8]) {
    let table_len = u32::from_le_bytes(pack[4..8].try_into().unwrap());
    overwrite(pack, 8 + table_len as usize, "destroyed");
}

#[test]
fn stored_index_locates_blocks_without_labels() {
    let world = world_of_root();
    THIRD.extract(&world, "indexed");
    let packs = world.path("indexed/packs");
    let names = names_in(&packs);
    let index = names.iter().find(|name| name.starts_with("index-")).unwrap();
    for name in &names[..INDEXED_PACKS] {
        let mut pack = fs::read(packs.join(name)).unwrap();
        destroy_label(&mut pack);
        fs::write(packs.join(name), pack).unwrap();
    }

    let recovery_reads_labels = |volume: &str| {
        let run = world.folder(volume).cairn(&["recover", "--from", &world.text("indexed")]).ok();
        run.stderr.contains("cannot read the pack label")
    };
    assert!(!recovery_reads_labels("recovered"));
    let mount = world.folder("recovered").mount_with(&["--read-only"]);
    for number in 0..INDEXED_FILES {
        let text = fs::read_to_string(mount.path(&number.to_string())).unwrap();
        assert_eq!(text, format!("file {number}\n"));
    }

    // A scan of the packs also finds the blocks, so only the warning tells the two apart.
    fs::remove_file(packs.join(index)).unwrap();
    assert!(recovery_reads_labels("scanned"));
}

/// Returns the file `image` after some rounds of small writes to each leaf. The release took a
/// restore point after each of the first two, and closed the file after the third.
fn image_after(rounds: usize) -> Vec<u8> {
    let mut image = pattern(IMAGE_LEAVES * 256, 4);
    for leaf in image.chunks_mut(MIB) {
        for round in 1..=rounds {
            overwrite(leaf, round * 10_000, &format!("round {round}"));
        }
    }
    image
}

#[test]
fn deltas_rebuild_an_open_file_at_each_point() {
    let world = world_of_root();
    THIRD.extract(&world, "deltas");
    relocate(&world, "volume/cairn.toml");
    let blocks = world.run_ok("find", &["directory/blocks"]);
    let is_stored = |leaf: &&[u8]| blocks.contains(&of_raw(leaf).to_string());
    let stored_leaves = |rounds| image_after(rounds).chunks(MIB).filter(is_stored).count();
    assert_eq!([0, 1, 2].map(stored_leaves), [IMAGE_LEAVES, 0, 0]);

    world.folder("recovered").cairn(&["recover", "--from", &world.text("directory")]).ok();
    for (volume, options) in [("recovered", "ro"), ("volume", "rw")] {
        let mount = world.folder(volume).mount_with(&["-o", options]);
        for (point, rounds) in [("auto-4", 2), ("auto-3", 1)] {
            let image = fs::read(mount.path(&format!(".restore-points/{point}/image"))).unwrap();
            assert!(image == image_after(rounds), "{volume} {point}");
        }
    }
}

fn check_journal_patches(release: &Release) {
    let mut expected = pattern(256, 3);
    overwrite(&mut expected, 5000, "patched in place");
    expected.extend(b"patched at the end");

    let world = world_of_root();
    let volume = release.unpack(&world, "killed");
    let holders = world.run_ok("grep", &["-rlE", "patched (in place|at the end)", "directory"]);
    assert!(holders.lines().all(|path| path.starts_with("directory/journal/")), "{holders}");
    let mount = volume.mount_with(&["--take-over"]);
    assert!(fs::read(mount.path("open")).unwrap() == expected);

    for (_, name) in release.backends {
        let world = world_of_root();
        let recovered = release.recover(&world, "killed", name, keys_of(name));
        let mount = recovered.mount_with(&["--read-only"]);
        assert_synced(&mount.at);
        assert!(fs::read(mount.path("open")).unwrap() == expected, "{name}");
    }
}

#[test]
fn journal_patches_rebuild_an_open_file() {
    [THIRD, FOURTH].iter().for_each(check_journal_patches);
}

fn epochs_in(world: &World, directory: &str) -> Vec<Value> {
    let bytes = fs::read(world.path(directory).join("keyring.json")).unwrap();
    let keyring: Value = serde_json::from_slice(&bytes).unwrap();
    keyring["epochs"].as_array().unwrap().iter().map(|epoch| epoch["id"].clone()).collect()
}

#[test]
fn endorsement_admits_a_diverged_keyring() {
    let world = world_of_root();
    let volume = THIRD.unpack(&world, "unmounted");
    // A copy of the volume has rotated the first epoch too.
    let stored = epochs_in(&world, "volume/keys");
    let diverged = epochs_in(&world, "diverged-keys");
    assert!(stored[0] == diverged[0] && stored[1] != diverged[1]);
    fs::remove_dir_all(world.path("volume/keys")).unwrap();
    fs::rename(world.path("diverged-keys"), world.path("volume/keys")).unwrap();

    // Without an endorsement on the backend, this would need `--trust`.
    volume.cairn(&["key", "unlock", "--identity", "recovery-key.txt"]).ok();
    let merged = epochs_in(&world, "volume/keys");
    assert!(merged.contains(&stored[1]) && merged.contains(&diverged[1]));

    volume.cairn(&["key", "sync", "--wait"]).ok();
    for lost in ["volume", "directory", "compressed"] {
        fs::remove_dir_all(world.path(lost)).unwrap();
    }
    volume.cairn(&["recover", "--from", &world.text("encrypted"), "--identity", IDENTITY]).ok();
    assert_contents(&volume.mount_with(&["--read-only"]).at);
}
