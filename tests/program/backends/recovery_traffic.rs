//! The requests and bytes that a recovery from S3 and the refill after it cost.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use super::traffic::{MIB, Site};
use crate::support::{IDENTITY, Random, World, wait_until};

fn small_file(n: usize) -> Vec<u8> {
    Random::new(n as u64 + 1).bytes(20_000)
}

impl Site<'_> {
    /// Loses the local disk, and recovers the volume.
    pub(crate) fn recover(&self) {
        fs::remove_dir_all(&self.volume.dir).unwrap();
        let mut words = vec!["recover", "--from", &self.url];
        if self.url.contains("encrypt=1") {
            words.extend(["--identity", IDENTITY]);
        }
        self.volume.cairn(&words).ok();
    }
}

#[test]
fn recovery_reads_no_label_of_an_indexed_pack() {
    const FILES: usize = 600;

    // With a bandwidth limit the journal takes no new file, so each close writes a pack.
    for settings in ["&bandwidth=1GiB", "&bandwidth=1GiB&encrypt=1"] {
        let world = World::mountable();
        let site = Site::start(&world, settings);
        let mount = site.mount();
        (0..FILES).for_each(|n| fs::write(mount.path(&n.to_string()), small_file(n)).unwrap());
        site.sync();
        wait_until("the index is stored", || {
            let objects = site.pack_head()["index"].as_array().cloned().unwrap_or_default();
            let packs: u64 = objects.iter().map(|one| one["packs"].as_u64().unwrap()).sum();
            packs + 256 > FILES as u64
        });

        mount.umount().ok();
        let traffic = site.proxy.measure(|| site.recover());
        assert!(traffic.requests < 256 + 200, "{settings}");

        let mount = site.volume.mount();
        (0..FILES)
            .for_each(|n| assert!(fs::read(mount.path(&n.to_string())).unwrap() == small_file(n)));
    }
}

#[test]
fn refill_downloads_each_pack_once() {
    const FILES: usize = 1500;

    for settings in ["", "&encrypt=1"] {
        let world = World::mountable();
        let site = Site::start(&world, settings);
        site.volume.cairn(&["policy", "set", "min=2,target=2,wait_on=fsync"]).ok();
        let mount = site.mount();
        let large = Random::new(0x1234).bytes(20 * MIB);
        (0..FILES).for_each(|n| fs::write(mount.path(&n.to_string()), small_file(n)).unwrap());
        fs::write(mount.path("large"), &large).unwrap();
        site.sync();
        mount.umount().ok();
        site.recover();

        let mut mount = None;
        let traffic = site.proxy.measure(|| {
            mount = Some(site.volume.mount());
            wait_until("every file is local", || {
                site.volume.copies_at("local") >= FILES as u64 + 2
            });
        });
        assert!(traffic.down * 10 <= (FILES * 20_000 + large.len()) * 11, "{settings}");

        let mount = mount.unwrap();
        assert!(fs::read(mount.path("large")).unwrap() == large);
        (0..FILES)
            .for_each(|n| assert!(fs::read(mount.path(&n.to_string())).unwrap() == small_file(n)));
    }
}

#[test]
fn fsync_does_not_wait_for_the_refill() {
    let world = World::mountable();
    let site = Site::start(&world, "&id=s3");
    let mount = site.mount();
    let mut data = Random::new(1).bytes(128 * MIB);
    fs::write(mount.path("database"), &data).unwrap();
    site.sync();
    mount.umount().ok();
    site.recover();
    site.volume.cairn(&["backend", "set", "s3", "bandwidth=off:1MiB"]).ok();

    let change = 100 * MIB..100 * MIB + 4096;
    data[change.clone()].fill(7);
    let traffic = site.proxy.measure(|| {
        let mount = site.volume.mount();
        let file = File::options().write(true).open(mount.path("database")).unwrap();
        file.write_all_at(&data[change.clone()], change.start as u64).unwrap();
        file.sync_all().unwrap();
        drop(file);
        mount.kill();
    });
    assert!(traffic.down < 96 * MIB);

    site.recover();
    site.volume.cairn(&["backend", "set", "s3", "bandwidth="]).ok();
    assert!(fs::read(site.volume.mount().path("database")).unwrap() == data);
}

#[test]
fn damaged_pack_is_not_downloaded_for_each_file() {
    const FILES: usize = 200;
    let world = World::mountable();
    let site = Site::start(&world, "&encrypt=1");
    site.volume.cairn(&["policy", "set", "min=2,target=2,wait_on=fsync"]).ok();
    let mount = site.mount();
    (0..FILES).for_each(|n| fs::write(mount.path(&n.to_string()), small_file(n)).unwrap());
    site.sync();
    mount.umount().ok();
    site.damage_largest_pack(&world);

    let recovered = world.folder("recovered");
    let traffic = site.proxy.measure(|| {
        let words = ["recover", "--from", &site.url, "--identity", IDENTITY, "--full"];
        recovered.cairn(&words).fails(6, &["no reachable intact copy"]);
    });
    // Each lost file is also requested alone, with readahead. A pack for each file would be 200 times.
    assert!(traffic.down < 25 * FILES * 20_000);
    let lost = fs::read_to_string(recovered.dir.join("lost-files.txt")).unwrap();
    assert!((1..=20).contains(&lost.lines().count()), "{lost}");
}
