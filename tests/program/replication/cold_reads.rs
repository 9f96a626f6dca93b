//! Tests of reading files that are stored only on a backend.

use std::fs;
use std::os::unix::fs::FileExt;

use crate::support::{Volume, World};

const MIB: usize = 1 << 20;

/// Returns the sum of a counter over all its labels.
fn counter(volume: &Volume<'_>, name: &str) -> u64 {
    let text = volume.cairn(&["stats"]).ok().stdout;
    let values = text.lines().filter(|line| line.starts_with(name)).map(|line| {
        let value = line.rsplit(' ').next().unwrap();
        value.parse::<u64>().unwrap_or_else(|error| panic!("{line}: {error}"))
    });
    values.sum()
}

#[test]
fn small_cold_read_fetches_one_leaf() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2,max=2");
    let mount = volume.mount();
    let mut random = fastrand::Rng::with_seed(5);
    let data: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(64 * MIB).collect();
    fs::write(mount.path("file"), &data).unwrap();
    mount.umount().ok();

    // Delete the local leaves, which are in segments. Their parent node is in a pack.
    let segments = volume.dir.join("store/segments");
    fs::remove_dir_all(&segments).unwrap();
    fs::create_dir(&segments).unwrap();
    let mount = volume.mount();
    let file = fs::File::open(mount.path("file")).unwrap();
    let mut part = vec![0; 4096];
    file.read_exact_at(&mut part, 37 * MIB as u64 + 5).unwrap();
    assert!(part == data[37 * MIB + 5..][..4096]);

    let blocks = "cairn_replication_fetched_blocks_total";
    let bytes = "cairn_replication_read_bytes";
    assert_eq!((counter(&volume, blocks), counter(&volume, bytes)), (1, MIB as u64));
    assert_eq!(counter(&volume, "cairn_replication_ahead_blocks_total"), 0);
    drop(file);

    // A sequential read downloads each leaf once, mostly by prefetch.
    assert!(fs::read(mount.path("file")).unwrap() == data);
    assert_eq!(counter(&volume, blocks), 64);

    let ahead = counter(&volume, "cairn_replication_ahead_blocks_total");
    assert!(ahead >= 16, "{ahead} of 64 were prefetched");

    let status = volume.status();
    let backends = status["backends"].as_array().unwrap();
    let b = backends.iter().find(|backend| backend["id"] == "b").unwrap();
    assert_eq!(b["read_bytes"], 64 * MIB as u64, "{b}");
    assert!(b["read_mib_ms"].is_u64(), "{b}");
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}
