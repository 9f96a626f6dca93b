//! Tests that every saved state is one moment, while writers keep an invariant across files.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::support::{Random, Volume, World, seed, sized};

/// The offsets of the counters in `large`, each in another leaf.
const OFFSETS: [u64; 3] = [5000, (1 << 20) + 100, (2 << 20) + 70_000];

/// Stops the writers, also if the test fails.
struct Stop<'s>(&'s AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}

/// Writes each generation to several places in a fixed order: in place and without a sync to two
/// open files, then by appending, and last by write, fsync and rename.
fn write_generations(dir: &Path, saved: &AtomicU64, stop: &AtomicBool) {
    let open = |name| File::options().write(true).open(dir.join(name)).unwrap();
    let large = open("large");
    let small = open("small");
    let mut log = open("log");
    for generation in (1u64..).take_while(|_| !stop.load(Ordering::Acquire)) {
        let bytes = generation.to_le_bytes();
        OFFSETS.iter().for_each(|offset| large.write_all_at(&bytes, *offset).unwrap());
        small.write_all_at(&bytes, 0).unwrap();
        log.write_all(&bytes).unwrap();
        let mut temporary = File::create(dir.join("temporary")).unwrap();
        temporary.write_all(&bytes).and_then(|()| temporary.sync_all()).unwrap();
        drop(temporary);
        fs::rename(dir.join("temporary"), dir.join("document")).unwrap();
        saved.store(generation, Ordering::Release);
    }
}

/// Checks that `dir` is a state between two writes, and not older than generation `saved`.
#[track_caller]
fn assert_one_moment(dir: &Path, filler: &[u8], saved: u64, what: &str) {
    let read = |name| fs::read(dir.join(name)).unwrap();
    let number = |bytes: &[u8]| {
        u64::from_le_bytes(bytes.try_into().unwrap_or_else(|_| panic!("{what}: a file is empty")))
    };
    let mut large = read("large");
    let log = read("log");
    let mut generations = Vec::new();
    for offset in OFFSETS.map(|offset| offset as usize) {
        generations.push(number(&large[offset..offset + 8]));
        large[offset..offset + 8].fill(0);
    }

    assert!(large == filler, "{what}: the rest of the large file differs");
    assert!(
        (1..).zip(log.chunks(8)).all(|(n, entry)| number(entry) == n),
        "{what}: the log has a gap"
    );

    generations.extend([number(&read("small")), log.len() as u64 / 8, number(&read("document"))]);
    let first = generations[0];
    let last = generations[generations.len() - 1];
    let is_ordered = generations.is_sorted_by(|a, b| a >= b);
    assert!(
        is_ordered && first - last <= 1 && last >= saved,
        "{what}: {generations:?} after {saved}"
    );
}

fn json(volume: &Volume<'_>, words: &[&str], key: &str) -> String {
    volume.cairn(&[&["--json"], words].concat()).ok().json()[key].as_str().unwrap().to_owned()
}

#[test]
fn every_kind_of_cut_is_one_moment() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume
        .cairn(&["config", "set", "restore_points.interval_s=1", "restore_points.quiet_s=1"])
        .ok();

    let mount = volume.mount();
    let mut random = Random::new(seed());
    let dir = mount.path("dir");
    let mut filler = random.bytes(3 << 20);
    OFFSETS.iter().for_each(|offset| filler[*offset as usize..][..8].fill(0));
    fs::create_dir(mount.path("new")).unwrap();
    for (name, data) in
        [("large", &filler[..]), ("small", &[0; 8]), ("log", &[]), ("document", &[0; 8])]
    {
        fs::write(mount.path("new").join(name), data).unwrap();
    }

    fs::rename(mount.path("new"), &dir).unwrap();
    volume.cairn(&["schedule", "add", "point", "snapshot", "--every", "1d", "--at", "03:00"]).ok();

    let saved = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let mut states = Vec::new();
    std::thread::scope(|scope| {
        let _stop = Stop(&stop);
        scope.spawn(|| write_generations(&dir, &saved, &stop));
        for round in 0..sized(4, 50) {
            let name = format!("cut-{round}");
            let mut take = |cut: &dyn Fn() -> std::path::PathBuf| {
                let before = saved.load(Ordering::Acquire);
                states.push((cut(), before));
            };
            take(&|| {
                let id = json(
                    &volume,
                    &["backup", "create", "dir", "--to", &world.text("target")],
                    "id",
                );
                world
                    .cairn(&["backup", "restore", "--from", "target", "--at", &id, "--to", &name])
                    .ok();
                world.path(&name)
            });

            take(&|| {
                volume.cairn(&["snapshot", "create", &name, "--path", "dir"]).ok();
                mount.path(".snapshots").join(&name)
            });
            take(&|| {
                let point = json(&volume, &["schedule", "run", "point"], "detail");
                mount.path(".restore-points").join(point).join("dir")
            });
            take(&|| {
                let car = format!("{name}.car");
                world.cairn(&["export", &mount.text("dir"), "-o", &car]).ok();
                world.cairn(&["import", &car, &mount.text(&name)]).ok();
                mount.path(&name)
            });
        }
    });

    for (dir, saved) in &states {
        assert_one_moment(dir, &filler, *saved, &dir.to_string_lossy());
    }

    // Blocks that only a cut references must survive a collection and a crash.
    volume.cairn(&["gc", "--run"]).ok();
    volume.cairn(&["sync"]).ok();
    mount.kill();

    let mount = volume.mount();
    let points = fs::read_dir(mount.path(".restore-points")).unwrap();
    let points = points.map(|point| point.unwrap().path().join("dir"));
    states.extend(points.filter(|dir| dir.exists()).map(|dir| (dir, 0)));
    for (dir, saved) in states {
        assert_one_moment(&dir, &filler, saved, &dir.to_string_lossy());
    }
    assert!(saved.into_inner() > 4, "the writer has hardly run");
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn directory_cid_is_of_one_moment() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    // The filler keeps the walk busy between the two directories.
    for name in ["a", "filler", "z"] {
        fs::create_dir(mount.path(name)).unwrap();
    }

    (0..200).for_each(|n| fs::write(mount.path(&format!("filler/{n}")), "x").unwrap());
    fs::write(mount.path("a/token"), "token").unwrap();
    let [first, second] = ["a/open", "z/open"].map(|name| File::create(mount.path(name)).unwrap());
    let step = |number: usize| match number % 6 {
        0 => first.write_all_at(b"1", 0),
        1 => second.write_all_at(b"1", 0),
        2 => fs::rename(mount.path("a/token"), mount.path("z/token")),
        3 => first.write_all_at(b"2", 0),
        4 => second.write_all_at(b"2", 0),
        _ => fs::rename(mount.path("z/token"), mount.path("a/token")),
    };

    let cid = || {
        let mut value = [0; 128];
        let len = rustix::fs::getxattr(&mount.at, "user.cairn.cid", &mut value[..]).unwrap();
        String::from_utf8_lossy(&value[..len]).into_owned()
    };
    (0..6).for_each(|number| step(number).unwrap());
    let states: HashSet<String> =
        (0..6).map(|number| step(number).map(|()| cid()).unwrap()).collect();
    assert_eq!(states.len(), 6);

    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = Stop(&stop);
        scope.spawn(|| {
            (0..usize::MAX)
                .take_while(|_| !stop.load(Ordering::Acquire))
                .for_each(|n| step(n).unwrap());
        });
        for _ in 0..sized(100, 2000) {
            assert!(states.contains(&cid()), "the CID is of no state that the tree had");
        }
    });
}
