//! Tests with corrupt, truncated, missing or foreign files in a volume or backend. Each must be
//! repaired from another replica or reported clearly, without data loss.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::support::{
    Volume, World, difference, find_stored, make_tree, run, snapshot, wait_until,
};

type Tree = std::collections::BTreeMap<PathBuf, crate::support::Entry>;

/// Returns all files under `top`, sorted.
pub(crate) fn files(top: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(top).into_iter().flatten() {
        let path = entry.unwrap().path();
        if path.is_dir() { found.extend(files(&path)) } else { found.push(path) }
    }
    found.sort();
    found
}

/// Corrupts bytes in the middle of a file, preserving its length and mtime.
pub(crate) fn flip(path: &Path) {
    flip_at(path, fs::metadata(path).unwrap().len() / 2);
}

/// Like [`flip`], near the start of the file.
fn flip_early(path: &Path) {
    flip_at(path, fs::metadata(path).unwrap().len().min(200) / 2);
}

pub(crate) fn flip_at(path: &Path, at: u64) {
    let meta = fs::metadata(path).unwrap();
    let file = fs::File::options().read(true).write(true).open(path).unwrap();
    let mut bytes = vec![0; usize::try_from(meta.len() - at).unwrap().min(64)];
    file.read_exact_at(&mut bytes, at).unwrap();
    bytes.iter_mut().for_each(|byte| *byte ^= 0x55);
    file.write_all_at(&bytes, at).unwrap();
    file.set_modified(meta.modified().unwrap()).unwrap();
}

fn halve(path: &Path) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

/// Creates an unmounted, fully replicated volume with two backends and a sample tree.
fn filled(world: &World) -> (Volume<'_>, Tree) {
    make_tree(&world.path("source"));
    for n in 0..20 {
        fs::write(world.path(&format!("source/small-{n}")), format!("{n}").repeat(500)).unwrap();
    }

    let original = snapshot(&world.path("source"));
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    let mount = volume.mount();
    let mut copy = std::process::Command::new("cp");
    copy.arg("-aT").arg(world.path("source")).arg(mount.path("tree"));
    run(copy, std::time::Duration::from_mins(2)).ok();
    mount.umount().ok();
    (volume, original)
}

/// Asserts that the mounted tree is intact and that `fsck` repairs all damage.
fn whole(volume: &Volume<'_>, original: &Tree, what: &str) {
    let mount = volume.mount();
    assert_eq!(difference(original, &snapshot(&mount.path("tree"))), [""; 0], "{what}");
    fs::write(mount.path("still writable"), what).unwrap();
    mount.umount().ok();
    volume.cairn(&["fsck", "--repair", "--deep"]).ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

/// Asserts that the tree can be recovered from `backend` alone.
fn recoverable(world: &World, backend: &str, original: &Tree) {
    let again = Volume { world, dir: world.path(&format!("from-{backend}")) };
    again.cairn(&["recover", "--from", &world.backend_url(backend)]).ok();
    whole(&again, original, &format!("recovered from {backend}"));
    fs::remove_dir_all(&again.dir).unwrap();
}

#[test]
fn corrupt_packs_are_read_from_replica_and_repaired() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let harms: [(&str, fn(&Path)); 3] =
        [("flipped", flip), ("cut", halve), ("gone", |path| fs::remove_file(path).unwrap())];
    for (what, harm) in harms {
        let packs = files(&volume.dir.join("store/packs"));
        assert!(!packs.is_empty(), "no pack to damage");
        packs.iter().for_each(|pack| harm(pack));
        volume.cairn(&["fsck", "--deep"]).fails(6, &["--repair"]);
        whole(&volume, &original, &format!("packs {what}"));
    }
}

#[test]
fn lost_segments_are_read_from_replica_and_repaired() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let harms: [(&str, fn(&Path)); 2] =
        [("cut", halve), ("gone", |path| fs::remove_file(path).unwrap())];
    for (what, harm) in harms {
        let segments = files(&volume.dir.join("store/segments"));
        if segments.is_empty() {
            // Repaired blocks are stored in packs.
            break;
        }
        segments.iter().for_each(|segment| harm(segment));
        volume.cairn(&["fsck"]).fails(6, &["--repair"]);
        whole(&volume, &original, &format!("segments {what}"));
    }
}

#[test]
fn missing_store_is_refilled_from_backends() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    fs::remove_dir_all(volume.dir.join("store")).unwrap();
    whole(&volume, &original, "without its store");
}

#[test]
fn unrepairable_corruption_names_the_block() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1,max=1");
    // Each file gets a segment of its own.
    volume.set(&["mount.memory_file_bytes=16KiB"]);
    let mount = volume.mount();
    let good = vec![7; 300_000];
    fs::write(mount.path("good"), &good).unwrap();
    mount.umount().ok();
    let safe = files(&volume.dir.join("store"));
    let mount = volume.mount();
    fs::write(mount.path("bad"), vec![9; 300_000]).unwrap();
    mount.umount().ok();

    let new = files(&volume.dir.join("store")).into_iter().filter(|path| !safe.contains(path));
    assert!(new.map(|path| flip(&path)).count() > 0);
    volume.cairn(&["fsck", "--deep"]).fails(6, &["bafk"]);
    volume.cairn(&["fsck", "--deep", "--repair"]).fails(6, &["bafk", "another copy"]);
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("bad")).unwrap_err().raw_os_error(), Some(5));
    assert!(fs::read(mount.path("good")).unwrap() == good);
    fs::remove_file(mount.path("bad")).unwrap();
    mount.umount().ok();
}

#[test]
fn corrupt_checkpoints_are_rewritten_not_uploaded() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let checkpoints = volume.dir.join("checkpoints");
    let harmed = |part: &str| -> Vec<PathBuf> {
        let mut all = files(&checkpoints);
        all.retain(|path| path.to_str().unwrap().contains(part));
        assert!(!all.is_empty(), "no {part}");
        all
    };

    for (part, harm) in [
        ("base-", flip as fn(&Path)),
        ("base-", flip_early),
        ("delta-", flip),
        ("manifest-", flip),
        ("base-", halve),
        ("delta-", halve),
        ("manifest-", halve),
        ("dentries.parquet", |path| fs::remove_file(path).unwrap()),
        ("manifest-", |path| fs::remove_file(path).unwrap()),
    ] {
        // Create a delta on top of the existing base, so that there is one to corrupt.
        let mount = volume.mount();
        fs::write(mount.path("change"), part).unwrap();
        mount.umount().ok();
        let what = format!("{part} damaged");
        harmed(part).iter().for_each(|path| harm(path));

        if part != "manifest-" {
            // The checkpoint upload may have found the damage first and written a new one.
            let run = volume.cairn(&["--json", "fsck"]);
            if run.code == 0 {
                assert!(run.stdout.contains("was damaged"), "{run:#?}");
            } else {
                run.fails(6, &["checkpoint"]);
            }
        }

        // A newly added backend receives everything, despite the local damage.
        let late = format!("{}&complete=0", world.backend_url("late"));
        volume.cairn(&["backend", "add", &late]).ok();
        whole(&volume, &original, &what);
        recoverable(&world, "late", &original);
        volume.cairn(&["backend", "remove", "late", "--force"]).ok();
        fs::remove_dir_all(world.path("late")).unwrap();
    }
}

#[test]
fn missing_or_stale_metadata_is_refused_safely() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let meta = volume.dir.join("meta");
    let old = world.path("old meta");
    let mut copy = std::process::Command::new("cp");
    copy.arg("-a").arg(&meta).arg(&old);
    run(copy, std::time::Duration::from_mins(1)).ok();
    let mount = volume.mount();
    fs::write(mount.path("tree/later"), b"later").unwrap();
    mount.umount().ok();

    let at = world.make_dir("mnt");
    let refused = || {
        volume.cairn(&["mount", at.to_str().unwrap()]).fails(6, &["checkpoint", "cairn recover"]);
    };
    fs::remove_dir_all(&meta).unwrap();
    refused();
    fs::remove_dir_all(&meta).unwrap();
    fs::rename(&old, &meta).unwrap();
    refused();

    // Even without local checkpoints, newer checkpoints on a backend are not superseded.
    fs::remove_dir_all(volume.dir.join("checkpoints")).unwrap();
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("tree/later")).unwrap(), b"later");
    mount.umount().ok();

    let mut with_later = original;
    let again = Volume { world: &world, dir: world.path("again") };
    again.cairn(&["recover", "--from", &world.backend_url("b")]).ok();
    let mount = again.mount();
    assert_eq!(fs::read(mount.path("tree/later")).unwrap(), b"later");
    fs::remove_file(mount.path("tree/later")).unwrap();
    let mut back = snapshot(&mount.path("tree"));

    // The removal changed the top directory's mtime.
    with_later.remove(Path::new(""));
    back.remove(Path::new(""));
    assert_eq!(difference(&with_later, &back), [""; 0]);
}

#[test]
fn corrupt_metadata_file_is_reported_or_harmless() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let meta = volume.dir.join("meta");
    let kept = world.path("kept");
    let copy = |from: &Path, to: &Path| {
        let mut copy = std::process::Command::new("cp");
        copy.arg("-aT").arg(from).arg(to);
        run(copy, std::time::Duration::from_mins(1)).ok();
    };
    copy(&volume.dir, &kept);

    let at = world.make_dir("mnt");
    let names: Vec<PathBuf> = files(&meta)
        .iter()
        .map(|path| path.strip_prefix(&volume.dir).unwrap().to_owned())
        .collect();
    assert!(!names.is_empty());

    let harms: [(&str, fn(&Path)); 4] = [
        ("flipped", flip),
        ("flipped early", flip_early),
        ("cut", halve),
        ("gone", |path| fs::remove_file(path).unwrap()),
    ];

    let mut refused = 0;
    for name in &names {
        for (what, harm) in harms {
            let path = volume.dir.join(name);
            if fs::metadata(&path).unwrap().len() < 2 && what != "gone" {
                continue;
            }

            harm(&path);
            let label = format!("{} {what}", name.display());
            let mounted = volume.cairn(&["mount", at.to_str().unwrap()]);
            if mounted.code == 0 {
                // If the volume mounts, it is either complete or returns errors. It never silently
                // omits data.
                let seen = std::panic::catch_unwind(|| snapshot(&at.join("tree")));
                world.cairn(&["umount", "--force", at.to_str().unwrap()]).may_fail();
                if let Ok(seen) = seen {
                    assert_eq!(difference(&original, &seen), [""; 0], "{label}");
                }
            } else {
                refused += 1;
                assert_eq!(mounted.code, 6, "{label}: {mounted:?}");
                assert!(mounted.stderr.contains("cairn recover"), "{label}: {mounted:?}");
                assert!(!mounted.stderr.contains("panicked"), "{label}: {mounted:?}");
            }

            fs::remove_dir_all(&volume.dir).unwrap();
            copy(&kept, &volume.dir);
        }
    }
    assert!(refused > 0);
    recoverable(&world, "c", &original);
}

#[test]
fn bad_backend_blocks_are_replaced_never_served() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let blocks = files(&world.path("b/blocks"));
    for (n, pair) in blocks.chunks(2).enumerate() {
        match (n % 3, pair) {
            (0, [one, two]) => {
                let first = fs::read(one).unwrap();
                let second = fs::read(two).unwrap();
                fs::write(one, second).unwrap();
                fs::write(two, first).unwrap();
            }
            (1, [one, ..]) => halve(one),
            (_, [one, ..]) => fs::remove_file(one).unwrap(),
            _ => {}
        }
    }

    // Every block must be fetched from the backends, and b has no good blocks.
    fs::remove_dir_all(volume.dir.join("store")).unwrap();
    whole(&volume, &original, "blocks of b swapped");
    recoverable(&world, "c", &original);
}

#[test]
fn recovery_uses_newest_intact_checkpoint() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let names = || {
        let mut all = files(&world.path("b/names"));
        all.retain(|path| path.to_str().unwrap().contains("/manifest-"));
        all.retain(|path| !path.to_str().unwrap().contains("-second-"));
        all
    };

    let newest = names().pop().unwrap();
    let cid = fs::read_to_string(&newest).unwrap();
    let cid = cid.trim();
    let shard = &cid[cid.len() - 3..cid.len() - 1];
    let manifest = world.path("b/blocks").join(shard).join(cid);
    let mount = volume.mount();
    fs::write(mount.path("later"), b"x").unwrap();
    mount.umount().ok();
    let later = names().pop().unwrap();
    assert_ne!(newest, later);

    // Corrupt the only copy of the manifest that the newest name points to.
    world.remove_second_copies("b");
    let cid = fs::read_to_string(&later).unwrap();
    let cid = cid.trim();
    let shard = &cid[cid.len() - 3..cid.len() - 1];
    flip(&world.path("b/blocks").join(shard).join(cid));
    let (other, _) = world.recover("b", "with-c");
    assert!(other.mount_with(&["--read-only"]).path("later").exists());

    fs::remove_dir_all(world.path("c")).unwrap();
    let again = Volume { world: &world, dir: world.path("again") };
    let damaged_name = later.file_name().unwrap().to_str().unwrap();
    again.cairn(&["recover", "--from", &world.backend_url("b")]).fails(4, &[damaged_name]);

    let mount = again.mount();
    assert_eq!(difference(&original, &snapshot(&mount.path("tree"))), [""; 0]);
    mount.umount().ok();
    fs::remove_dir_all(&again.dir).unwrap();

    // Corrupt every manifest.
    world.remove_second_copies("b");
    flip(&manifest);
    for name in names() {
        let cid = fs::read_to_string(&name).unwrap();
        let cid = cid.trim();
        let shard = &cid[cid.len() - 3..cid.len() - 1];
        let path = world.path("b/blocks").join(shard).join(cid);
        fs::write(&path, b"{}").unwrap();
    }

    let failed = again.cairn(&["recover", "--from", &world.backend_url("b")]);
    failed.fails(3, &["no complete checkpoint", "manifest-"]);
    assert!(!again.dir.join("volume.json").exists());
}

#[test]
fn corrupt_identity_is_reported_and_changes_nothing() {
    let world = World::new();
    let volume = world.volume(&["b"], "");
    let path = volume.dir.join("volume.json");
    let good = fs::read(&path).unwrap();
    for bad in [&b""[..], b"{", b"{\"format\":1}", b"\xff\xfe"] {
        fs::write(&path, bad).unwrap();
        volume.cairn(&["status"]).fails(6, &["volume.json is damaged", "cairn recover"]);
    }
    fs::write(&path, &good).unwrap();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn a_backend_that_turns_read_only_is_shown_and_catches_up() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        crate::support::cannot_run("a bind mount needs root");
    }

    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    let place = world.path("c");
    let mount_program = |words: &[&str]| {
        let mut command = std::process::Command::new("mount");
        command.args(words);
        run(command, crate::support::PATIENCE).ok();
    };
    let text = place.to_str().unwrap();
    mount_program(&["--bind", text, text]);

    let undo = Unmount(place.clone());
    mount_program(&["-o", "remount,bind,ro", text]);
    let mount = volume.mount();
    fs::write(mount.path("file"), b"not lost").unwrap();
    let state = || {
        let status = volume.status();
        let all = status["backends"].as_array().unwrap().clone();
        all.into_iter().find(|b| b["id"] == "c").unwrap()["state"].as_str().unwrap().to_owned()
    };
    assert_eq!(state(), "read_only");

    mount_program(&["-o", "remount,bind,rw", text]);
    wait_until("the backend takes writes again", || state() == "up");
    world.cairn(&["sync", mount.at.to_str().unwrap()]).ok();
    mount.umount().ok();
    drop(undo);

    let again = Volume { world: &world, dir: world.path("again") };
    again.cairn(&["recover", "--from", &world.backend_url("c")]).ok();
    let mount = again.mount();
    assert_eq!(fs::read(mount.path("file")).unwrap(), b"not lost");
}

struct Unmount(PathBuf);

impl Drop for Unmount {
    fn drop(&mut self) {
        crate::support::detach(&self.0);
    }
}

#[test]
fn corrupt_backend_metadata_is_uploaded_again() {
    let world = World::mountable();
    let (volume, original) = filled(&world);
    let base = files(&volume.dir.join("checkpoints"));
    let base: Vec<Vec<u8>> = base
        .iter()
        .filter(|path| path.to_str().is_some_and(|path| path.contains("/base-")))
        .map(|path| fs::read(path).unwrap())
        .collect();

    // Search every file on the backend, because small blocks are packed.
    let mut harmed = 0;
    for path in files(&world.path("b")) {
        let bytes = fs::read(&path).unwrap();
        for file in &base {
            let part = &file[file.len() / 2..][..32.min(file.len() / 2)];
            if let Some(at) = bytes.windows(part.len()).position(|window| window == part) {
                flip_at(&path, at as u64);
                harmed += 1;
            }
        }
    }
    assert!(harmed > 0, "none of the {} metadata files was found", base.len());

    let mount = volume.mount();
    let verify = || {
        let words = ["--json", "pin", "verify", &mount.text(""), "--backend", "b", "--wait"];
        world.cairn(&words).ok().json()
    };
    let first = verify();
    assert!(first["metadata_repaired"].as_u64().is_some_and(|blocks| blocks > 0), "{first}");
    assert_eq!(verify()["metadata_repaired"], 0);

    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    fs::remove_dir_all(world.path("c")).unwrap();
    volume.cairn(&["recover", "--from", &world.backend_url("b")]).ok();
    let mount = volume.mount();
    let found = snapshot(&mount.path("tree"));
    assert!(difference(&original, &found).is_empty());
}

#[test]
fn damage_in_the_mount_that_wrote_a_file_is_not_served() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2");
    let mount = volume.mount();
    let mut data = vec![0; 9 << 20];
    fastrand::Rng::with_seed(1).fill(&mut data);
    fs::write(mount.path("file"), &data).unwrap();
    world.cairn(&[Path::new("sync"), &mount.at]).ok();
    let segments = files(&volume.dir.join("store/segments"));
    assert!(!segments.is_empty());

    segments.iter().for_each(|segment| flip(segment));
    let file = fs::File::open(mount.path("file")).unwrap();
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    let middle = data.len() / 2;
    let mut part = [0; 4096];
    file.read_exact_at(&mut part, middle as u64).unwrap();
    assert!(part == data[middle..][..4096]);
    drop(file);
    mount.umount().ok();
}

/// Leaves are hashed in batches, and the last batch is not full.
#[test]
fn verification_finds_damage_in_any_leaf() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2");
    let mount = volume.mount();
    let data = crate::support::Random::new(1).bytes(39 << 19);
    fs::write(mount.path("large"), &data).unwrap();
    volume.cairn(&["sync"]).ok();

    for index in [0, 7, 17, 19] {
        let leaf = data.chunks(1 << 20).nth(index).unwrap();
        let intact_copy = || find_stored(&world.path("b"), leaf);
        volume.cairn(&["heal", "--wait"]).ok();
        intact_copy().unwrap().flip(100);
        world.cairn(&["pin", "verify", &mount.text("large"), "--wait"]).may_fail();
        wait_until("the leaf is repaired", || intact_copy().is_some());
    }
}

#[test]
fn damaged_block_index_is_reported_and_rebuilt_without_loss() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    let files = (0..1500).map(|n| (format!("f{n}"), format!("{n:2000}")));
    files.clone().for_each(|(name, text)| fs::write(mount.path(&name), text).unwrap());
    mount.umount().ok();
    let tables = fs::read_dir(volume.dir.join("meta/keyspaces/2/tables")).unwrap();
    let tables = tables.map(|entry| entry.unwrap().path());
    flip(&tables.max_by_key(|path| path.metadata().unwrap().len()).unwrap());

    let mount = volume.mount();
    let failures = files.clone().filter(|(name, _)| fs::read(mount.path(name)).is_err()).count();
    assert!(failures > 0);
    assert!(volume.conditions().contains(&"metadata_damaged".to_owned()));
    wait_until("the alarm is raised", || volume.alarm("metadata_damaged").is_some());
    mount.kill();
    assert!(volume.conditions().contains(&"metadata_damaged".to_owned()));
    volume.cairn(&["fsck"]).fails(6, &["--repair"]);

    volume.cairn(&["fsck", "--repair"]).fails(0, &["no change is lost"]);
    let mount = volume.mount();
    files.for_each(|(name, text)| assert_eq!(fs::read_to_string(mount.path(&name)).unwrap(), text));
    assert!(!volume.conditions().contains(&"metadata_damaged".to_owned()));
}
