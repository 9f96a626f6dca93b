//! Restore points of a file that is written in place and never closed.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use crate::backends::traffic::{MIB, Site};
use crate::support::{Mount, Random, World, wait_until};

const PAGE: usize = 4096;

/// No program may be started while it matters that this is open: the child would close its copy of
/// the descriptor, which commits the file.
struct Image {
    file: File,
    data: Vec<u8>,
    random: Random,
    written: usize,
}

impl Image {
    fn create(site: &Site<'_>, mount: &Mount<'_>) -> Self {
        let mut random = Random::new(1);
        let data = random.bytes(24 * MIB + 100);
        fs::write(mount.path("image"), &data).unwrap();
        site.sync();
        let file = File::options().write(true).open(mount.path("image")).unwrap();
        Self { file, data, random, written: 0 }
    }

    fn write(&mut self, start: usize) {
        let bytes = self.random.bytes(PAGE);
        self.data.resize(self.data.len().max(start + PAGE), 0);
        self.data[start..start + PAGE].copy_from_slice(&bytes);
        self.file.write_all_at(&bytes, start as u64).unwrap();
        self.written += PAGE;
    }

    fn resize(&mut self, len: usize) {
        self.data.resize(len, 0);
        self.file.set_len(len as u64).unwrap();
    }

    /// Changes `leaves` leaves, and returns the name and the bytes of the point after the pause.
    fn scatter(&mut self, mount: &Mount<'_>, leaves: usize) -> (String, Vec<u8>) {
        for leaf in 0..leaves {
            let offset = self.random.below(MIB - PAGE);
            self.write(leaf * MIB + offset);
        }

        let mut newest = String::new();
        wait_until("a restore point has the writes", || {
            let points = fs::read_dir(mount.path(".restore-points")).into_iter().flatten();
            let names = points.map(|entry| entry.unwrap().file_name().into_string().unwrap());
            let last = names.max_by_key(|name| (name.len(), name.clone())).unwrap_or_default();
            let is_new = std::mem::replace(&mut newest, last) != newest;
            let path = mount.path(&format!(".restore-points/{newest}/image"));
            is_new && fs::read(path).is_ok_and(|found| found == self.data)
        });
        (newest, self.data.clone())
    }
}

fn assert_browsable(mount: &Mount<'_>, points: &[(String, Vec<u8>)]) {
    for (name, data) in points {
        let found = fs::read(mount.path(&format!(".restore-points/{name}/image"))).unwrap();
        assert!(found == *data, "{name}");
    }
}

fn points_cost_what_was_written(settings: &str, policy: &str, mount_options: &[&str]) {
    let world = World::mountable();
    let site = Site::start(&world, settings);
    let volume = &site.volume;
    volume.cairn(&["policy", "set", policy]).ok();
    volume.set(&["commit.replicate_open_s=3600"]);

    let mount = volume.mount_with(mount_options);
    let mut image = Image::create(&site, &mount);
    let mut points = vec![image.scatter(&mount, 24)];
    let traffic = site.proxy.measure(|| {
        points.push(image.scatter(&mount, 12));
        image.write(24 * MIB + 50);
        points.push(image.scatter(&mount, 24));
        image.file.sync_all().unwrap();
        points.push(image.scatter(&mount, 1));
    });
    assert!(traffic.up <= 10 * image.written, "{} for {}", traffic.up, image.written);

    image.resize(20 * MIB + 7);
    points.push(image.scatter(&mount, 20));
    image.resize(30 * MIB);
    points.push(image.scatter(&mount, 6));
    // The base leaves the tree, and the points still need it.
    fs::write(mount.path("image"), "gone").unwrap();
    drop(image);
    site.sync();
    volume.cairn(&["gc", "--run"]).ok();
    assert_browsable(&mount, &points);
    volume.cairn(&["fsck"]).ok();
    site.sync();
    mount.kill();

    site.recover();
    let mount = volume.mount_with(mount_options);
    let (name, data) = &points[2];
    volume.cairn(&["restore", "/image", "--at", name]).ok();

    let backup = world.text("backup");
    let copy = world.text("copy");
    let source = mount.text(&format!(".restore-points/{}", points[1].0));
    world.cairn_ok(&["backup", "create", &source, "--to", &format!("{backup}?encrypt=0")]);
    world.cairn_ok(&["backup", "restore", "--from", &backup, "--to", &copy]);
    assert!(fs::read(world.path("copy/image")).unwrap() == points[1].1);
    assert_browsable(&mount, &points);

    site.sync();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    volume.cairn(&["fsck"]).ok();
    assert_eq!(volume.status()["pins"]["total"], 1, "{}", volume.cairn(&["pin", "ls"]).stdout);
    mount.umount().ok();
    site.recover();
    assert!(fs::read(volume.mount().path("image")).unwrap() == *data);
}

#[test]
fn points_upload_the_changed_bytes_and_survive_the_disk() {
    points_cost_what_was_written("", "min=2,target=2", &[]);
}

#[test]
fn points_of_an_encrypted_cache_do_the_same() {
    let options = ["--local-role", "cache", "--cache-size", "1GiB"];
    points_cost_what_was_written("&encrypt=1", "min=1,target=1", &options);
}

#[test]
fn held_point_outlives_the_collection_of_its_chain_and_base() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let volume = &site.volume;
    let mount = site.mount();
    let mut image = Image::create(&site, &mount);
    image.scatter(&mount, 24);

    let held = image.scatter(&mount, 12);
    image.scatter(&mount, 1);
    volume.cairn(&["snapshot", "hold", &held.0]).ok();
    fs::write(mount.path("image"), "gone").unwrap();
    drop(image);
    site.sync();
    let reader = File::open(mount.path(&format!(".restore-points/{}/image", held.0))).unwrap();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();

    let mut found = vec![0; held.1.len()];
    reader.read_exact_at(&mut found, 0).unwrap();
    assert!(found == held.1);
    drop(reader);
    mount.umount().ok();
    site.recover();
    assert_browsable(&volume.mount(), &[held]);
}
