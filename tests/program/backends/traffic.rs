//! The requests and bytes that everyday work costs on S3 under the default policy.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use cairnfs_backends::{BackendSpec, open};
use cairnfs_base::runtime::{Bridge, Shutdown};
use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::support::{Mount, Proxy, Random, S3Server, Volume, World, wait_until};

pub(crate) const MIB: usize = 1 << 20;

pub(crate) struct Site<'w> {
    pub volume: Volume<'w>,
    pub proxy: Proxy,
    pub url: String,
    server: S3Server,
}

impl<'w> Site<'w> {
    pub fn start(world: &'w World, settings: &str) -> Self {
        let server = S3Server::start(world);
        let proxy = Proxy::counting(server.port());
        let url = server.url_by(proxy.port(), "p", settings);
        let volume = world.folder("volume");
        match url.strip_suffix("&encrypt=1") {
            Some(plain) => drop(world.encrypted_volume(&[plain.to_owned()], "min=2,target=2")),
            None => drop(volume.cairn(&["init", "--backend", &url]).ok()),
        }

        // The number of periodic checkpoints would depend on the machine's speed.
        volume.set(&["checkpoint.delta_interval_s=3600"]);
        Self { volume, proxy, url, server }
    }

    /// Mounts, and gets the session's first checkpoint out of the way.
    pub fn mount(&self) -> Mount<'w> {
        let mount = self.volume.mount();
        fs::write(mount.path("first"), "first").unwrap();
        self.sync();
        mount
    }

    pub fn sync(&self) {
        self.volume.cairn(&["sync"]).ok();
        wait_until("every copy is verified", || self.volume.status()["pins"]["unverified"] == 0);
    }

    pub fn pack_head(&self) -> serde_json::Value {
        let parse = |text: &str| -> serde_json::Value {
            serde_json::from_str(text.lines().next().unwrap()).unwrap()
        };
        let head = parse(&self.server.read("p/packs/head"));
        let Some(signed) = head["body"].as_str() else { return head };
        parse(parse(signed)["head"].as_str().unwrap())
    }

    /// Flips a bit in the middle of the largest pack.
    pub fn damage_largest_pack(&self, world: &World) {
        self.change_largest_pack(world, |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        });
    }

    fn change_largest_pack(&self, world: &World, change: impl FnOnce(&mut Vec<u8>)) {
        let packs = fs::read_dir(self.server.download("p/packs")).unwrap();
        let pack = packs.map(Result::unwrap).max_by_key(|pack| pack.metadata().unwrap().len());
        let pack = pack.unwrap();
        let mut bytes = fs::read(pack.path()).unwrap();
        change(&mut bytes);
        let changed = tempfile::tempdir_in(world.path("")).unwrap();
        fs::write(changed.path().join(pack.file_name()), bytes).unwrap();
        self.server.upload(changed.path(), "p/packs");
    }

    fn remount_empty(&self, mount: Mount<'_>) -> Mount<'w> {
        mount.umount().ok();
        self.recover();
        let mount = self.volume.mount_with(&["--local-role", "cache", "--cache-size", "4GiB"]);
        self.volume.cairn(&["checkpoint", "--now"]).ok();
        mount
    }
}

fn commit_rows(world: &World, count: usize) {
    let inserts = "insert into t values(randomblob(200));".repeat(count);
    let script =
        format!("pragma journal_mode=wal; pragma synchronous=full; create table t(a); {inserts}");
    world.run_ok("sqlite3", &["mnt/db", &script]);
}

#[test]
fn sqlite_commit_costs_one_small_request() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let _mount = site.mount();
    let traffic = site.proxy.measure(|| {
        commit_rows(&world, 100);
        site.sync();
    });
    assert!((100..=130).contains(&traffic.requests) && traffic.up + traffic.down <= 2 * MIB);
}

#[test]
fn mount_after_a_crash_does_not_download_the_journal() {
    const COMMITS: usize = 400;
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    let log = fs::File::create(mount.path("log")).unwrap();
    for number in 0..COMMITS {
        log.write_all_at(b"line\n", 5 * number as u64).unwrap();
        log.sync_all().unwrap();
    }
    mount.kill();
    drop(log);

    let mut mount = None;
    let traffic = site.proxy.measure(|| mount = Some(site.volume.mount()));
    assert!(traffic.requests < COMMITS as u64 / 2, "{} requests", traffic.requests);
    assert_eq!(fs::read_to_string(mount.unwrap().path("log")).unwrap(), "line\n".repeat(COMMITS));
}

#[test]
fn sqlite_commits_leave_no_garbage_in_a_directory() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    commit_rows(&world, 300);
    mount.umount().ok();
    let used = world.run_ok("du", &["-sb", "b"]);
    assert!(used.split_whitespace().next().unwrap().parse::<usize>().unwrap() < 3 * MIB, "{used}");
}

#[test]
fn small_files_cost_a_request_each_and_are_read_together() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    let content = |n: usize| Random::new(n as u64 + 1).bytes(500 + n * 7919 % 20_000);
    let written = site.proxy.measure(|| {
        (0..1000).for_each(|n| fs::write(mount.path(&n.to_string()), content(n)).unwrap());
        site.sync();
    });
    assert!((1000..=1050).contains(&written.requests) && written.down < MIB);

    let mount = site.remount_empty(mount);
    let read = site.proxy.measure(|| {
        (0..1000)
            .for_each(|n| assert!(fs::read(mount.path(&n.to_string())).unwrap() == content(n)));
    });
    assert!(read.requests <= 30 && read.down <= 20 * MIB);
}

#[test]
fn stream_is_uploaded_once_in_packs_and_not_read_back() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    let filler = Random::new(1).bytes(MIB - 4);
    let leaf = |n: u32| [&n.to_le_bytes()[..], &filler].concat();
    let written = site.proxy.measure(|| {
        let mut file = File::create(mount.path("large")).unwrap();
        (0..512).for_each(|n| file.write_all(&leaf(n)).unwrap());
        file.sync_all().unwrap();
        site.sync();
    });
    assert!(written.requests <= 100 && written.up < 514 * MIB && written.down < MIB);

    let mount = site.remount_empty(mount);
    let read = site.proxy.measure(|| {
        let mut file = File::open(mount.path("large")).unwrap();
        let mut found = vec![0; MIB];
        for n in 0..512 {
            file.read_exact(&mut found).unwrap();
            assert!(found == leaf(n));
        }
    });
    assert!(read.down < 530 * MIB);
}

#[test]
fn photo_is_one_pack() {
    for settings in ["", "&encrypt=1"] {
        let world = World::mountable();
        let site = Site::start(&world, settings);
        let mount = site.mount();
        let photo = |n: u64| Random::new(n + 1).bytes(3_000_000);
        let objects =
            || site.server.objects("p/packs").len() + site.server.objects("p/blocks").len();
        let before = objects();
        (0..20).for_each(|n| fs::write(mount.path(&n.to_string()), photo(n)).unwrap());
        site.sync();

        // Some more hold checkpoints. A second object per photo would make 40.
        assert!(objects() - before < 38, "{settings}: {}", objects() - before);
        mount.kill();
        site.recover();
        let mount = site.volume.mount();
        (0..20).for_each(|n| assert!(fs::read(mount.path(&n.to_string())).unwrap() == photo(n)));
    }
}

#[test]
fn root_is_read_without_the_leaves_beside_it() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    fs::write(mount.path("photo"), Random::new(1).bytes(1_900_000)).unwrap();

    let info = world.cairn(&["--json", "info", &mount.text("photo")]).ok().json();
    let root = info["cid"].as_str().unwrap().parse().unwrap();
    site.sync();
    mount.umount().ok();
    let backend = open(&BackendSpec::parse(&site.url, &[]).unwrap(), false).unwrap();
    let bridge = Bridge::start(2).unwrap();
    bridge.block_on(backend.presence(&[root])).unwrap();
    let layout = backend.pack_layout().unwrap();
    let read = || drop(bridge.block_on(layout.get_with_neighbours(&root)).unwrap());
    assert!(site.proxy.measure(read).down < 100_000);
}

#[test]
fn status_shows_the_bytes_in_the_bucket() {
    for settings in ["", "&packs=0", "&encrypt=1"] {
        let world = World::mountable();
        let site = Site::start(&world, settings);
        let assert_status_is_true = || {
            let used = site.volume.status()["backends"][1]["used_bytes"].as_u64().unwrap();
            let stored: u64 = site.server.objects("p").iter().map(|(_, len)| len).sum();
            assert!(used.abs_diff(stored) < 500_000, "{settings}: {used} of {stored}");
        };

        let mount = site.mount();
        for seed in 1..=4 {
            fs::write(mount.path("image"), Random::new(seed).bytes(3 * MIB)).unwrap();
            site.sync();
        }
        assert_status_is_true();

        mount.umount().ok();
        let _mount = site.mount();
        assert_status_is_true();
        site.volume.cairn(&["gc", "--run", "--no-grace"]).ok();
        assert_status_is_true();
    }
}

#[test]
fn month_counts_the_requests_that_were_sent() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    let month = |key: &str| site.volume.status()["backends"][1]["month"][key].as_u64().unwrap();
    let requests_before = month("requests");
    let bytes_before = month("read_bytes");
    let traffic = site.proxy.measure(|| {
        fs::write(mount.path("large"), Random::new(1).bytes(64 * MIB)).unwrap();
        site.sync();

        // Most of each pack dies, so that compaction downloads it.
        let file = File::options().write(true).open(mount.path("large")).unwrap();
        for leaf in (0..64).filter(|leaf| leaf % 4 != 0) {
            file.write_all_at(&[1; 4096], (leaf * MIB) as u64).unwrap();
        }
        drop(file);
        site.volume.cairn(&["cid", "/large"]).ok();
        site.sync();
        site.volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    });

    let requests = month("requests") - requests_before;
    assert!(requests * 2 > traffic.requests && requests < traffic.requests * 2, "{requests}");
    let bytes = usize::try_from(month("read_bytes") - bytes_before).unwrap();
    assert!(bytes >= 8 * MIB && bytes <= traffic.down + MIB, "{bytes}");
}

#[test]
fn upload_limit_keeps_small_edits_in_the_journal() {
    let world = World::mountable();
    let site = Site::start(&world, "&bandwidth=100MiB");
    let mount = site.mount();
    let mut image = Random::new(1).bytes(16 * MIB);
    fs::write(mount.path("image"), &image).unwrap();
    site.sync();

    let file = File::options().write(true).open(mount.path("image")).unwrap();
    let traffic = site.proxy.measure(|| {
        for start in (0..16).map(|leaf| leaf * MIB) {
            image[start..start + 4096].fill(7);
            file.write_all_at(&image[start..start + 4096], start as u64).unwrap();
            file.sync_all().unwrap();
        }
    });
    assert!(traffic.up <= 10 * 16 * 4096);

    mount.kill();
    drop(file);
    site.recover();
    assert!(fs::read(site.volume.mount().path("image")).unwrap() == image);
}

#[test]
fn concurrent_syncs_of_an_image_stay_in_the_journal() {
    const PAGE: usize = 4096;
    const THREADS: usize = 4;
    const ROUNDS: usize = 64;

    let world = World::mountable();
    let site = Site::start(&world, "");
    site.volume.set(&["commit.replicate_open_s=3600"]);
    let mount = site.mount();
    let mut image = Random::new(1).bytes(ROUNDS * MIB);
    fs::write(mount.path("image"), &image).unwrap();
    site.sync();

    let file = File::options().write(true).open(mount.path("image")).unwrap();
    let starts = |thread: usize| (0..ROUNDS).map(move |leaf| leaf * MIB + thread * 2 * PAGE);
    (0..THREADS).flat_map(starts).for_each(|start| image[start..start + PAGE].fill(7));
    let write = |thread: usize| {
        for start in starts(thread) {
            file.write_all_at(&image[start..start + PAGE], start as u64).unwrap();
            file.sync_data().unwrap();
        }
    };

    let traffic = site.proxy.measure(|| {
        std::thread::scope(|scope| {
            for thread in 0..THREADS {
                scope.spawn(move || write(thread));
            }
        });
    });
    assert!(traffic.up <= 10 * THREADS * ROUNDS * PAGE);

    mount.kill();
    drop(file);
    site.recover();
    assert!(fs::read(site.volume.mount().path("image")).unwrap() == image);
}

#[test]
fn dead_packs_are_deleted_unread() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    fs::write(mount.path("large"), Random::new(1).bytes(32 * MIB)).unwrap();
    site.sync();
    fs::remove_file(mount.path("large")).unwrap();

    let traffic = site.proxy.measure(|| {
        site.volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    });
    let head = site.pack_head();
    let is_retired = |key: &str| head["retired"].get(key.rsplit('/').next().unwrap()).is_some();
    let packs = site.server.objects("p/packs");
    assert!(packs.iter().all(|(key, len)| *len < MIB as u64 || is_retired(key)), "{packs:?}");
    assert!(traffic.down < MIB);
}

#[test]
fn small_changes_upload_no_base_checkpoint() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    site.volume.set(&["checkpoint.base_interval_s=1"]);
    site.volume.cairn(&["policy", "set", "min=2,target=2,wait_on=fsync"]).ok();
    let mount = site.mount();
    let mut files: Vec<Vec<u8>> = (1..=5000).map(|n| Random::new(n).bytes(200)).collect();
    for (n, data) in files.iter().enumerate() {
        fs::write(mount.path(&n.to_string()), data).unwrap();
    }

    site.sync();
    site.volume.cairn(&["checkpoint", "--now", "--base"]).ok();
    let traffic = site.proxy.measure(|| {
        for n in (0..5000).step_by(200) {
            files[n].reverse();
            fs::write(mount.path(&n.to_string()), &files[n]).unwrap();
            site.sync();
            assert!(!Shutdown::default().wait(Duration::from_millis(100)));
        }
    });

    // Each checkpoint is stored twice.
    assert!(traffic.up < 2 * MIB);

    let mount = site.remount_empty(mount);
    for (n, data) in files.iter().enumerate() {
        assert!(fs::read(mount.path(&n.to_string())).unwrap() == *data, "{n}");
    }
}

#[test]
fn mount_does_not_upload_the_base_checkpoint_again() {
    for settings in ["", "&encrypt=1"] {
        let world = World::mountable();
        let site = Site::start(&world, settings);
        let mount = site.mount();
        let value = |n: u64| Random::new(n + 1).bytes(60_000);
        for n in 0..150 {
            let path = mount.path(&n.to_string());
            fs::write(&path, "").unwrap();
            setxattr(&path, "user.value", &value(n), XattrFlags::empty()).unwrap();
        }

        site.volume.cairn(&["checkpoint", "--now", "--base"]).ok();
        site.sync();
        mount.umount().ok();
        let traffic = site.proxy.measure(|| drop(site.mount().umount().ok()));
        assert!(traffic.up + traffic.down < 2 * MIB, "{settings}: {traffic:?}");

        site.recover();
        let mount = site.volume.mount();
        let mut found = vec![0; 60_000];
        for n in 0..150 {
            getxattr(mount.path(&n.to_string()), "user.value", &mut found[..]).unwrap();
            assert!(found == value(n));
        }
    }
}

#[test]
fn scattered_writes_stay_in_the_journal() {
    const PAGE: usize = 4096;

    let world = World::mountable();
    let site = Site::start(&world, "");
    site.volume.set(&["commit.interval_s=1", "commit.replicate_open_s=1"]);
    let mount = site.mount();
    let mut random = Random::new(1);
    let mut image = random.bytes(48 * MIB);
    fs::write(mount.path("image"), &image).unwrap();
    site.sync();

    let follow = ["--follow", &site.server.url("p", ""), "--poll", "100ms"];
    let (copy, _) = world.folder("follower").mount_apart(&follow);
    let file = File::options().write(true).open(mount.path("image")).unwrap();
    let mut written = 0;
    let traffic = site.proxy.measure(|| {
        for round in 0..6 {
            let mut last = 0..0;
            for leaf in round * 8..round * 8 + 8 {
                let start = leaf * MIB + random.below(MIB / PAGE) * PAGE;
                last = start..start + PAGE;
                image[last.clone()].copy_from_slice(&random.bytes(PAGE));
                file.write_all_at(&image[last.clone()], start as u64).unwrap();
                written += PAGE;
            }

            if round == 0 {
                file.sync_all().unwrap();
            }

            // Without an fsync, the changes are sent after `replicate_open_s`.
            wait_until("the follower has the write", || {
                let mut page = [0; PAGE];
                let found = File::open(copy.path("image")).unwrap();
                found.read_exact_at(&mut page, last.start as u64).unwrap();
                page == image[last.clone()]
            });
        }
    });

    assert!(traffic.up <= 10 * written);
    drop(copy);
    mount.kill();
    drop(file);
    site.recover();
    assert!(fs::read(site.volume.mount().path("image")).unwrap() == image);
}

#[test]
fn uploads_are_read_back_only_without_a_checksum_or_on_request() {
    for (settings, reads) in [("", false), ("&checksum=none", true), ("&scrub=full", true)] {
        let world = World::mountable();
        let site = Site::start(&world, settings);
        let mount = site.mount();
        let traffic = site.proxy.measure(|| {
            fs::write(mount.path("file"), Random::new(1).bytes(3 * MIB)).unwrap();
            site.sync();
        });
        assert_eq!(traffic.down >= MIB, reads, "{settings}");
    }
}

#[test]
fn each_gc_repairs_what_a_truncated_pack_has_lost() {
    let world = World::mountable();
    let site = Site::start(&world, "&encrypt=1");
    let mount = site.mount();
    let photos = [1, 2].map(|seed| Random::new(seed).bytes(3 * MIB + seed as usize * 300_000));
    let cuts: [fn(usize) -> usize; 2] = [|len| len / 2, |len| len - 10];
    for (number, (photo, cut)) in photos.iter().zip(cuts).enumerate() {
        fs::write(mount.path(&number.to_string()), photo).unwrap();
        site.sync();
        site.change_largest_pack(&world, |bytes| bytes.truncate(cut(bytes.len())));
        site.volume.cairn(&["gc", "--run"]).ok();
        site.sync();
    }

    let mount = site.remount_empty(mount);
    for (number, photo) in photos.iter().enumerate() {
        assert!(fs::read(mount.path(&number.to_string())).unwrap() == *photo, "{number}");
    }
}

#[test]
fn gc_and_a_verification_of_what_is_due_leave_packs_unread() {
    let world = World::mountable();
    let site = Site::start(&world, "");
    let mount = site.mount();
    for seed in 0..8 {
        let file = File::create(mount.path(&seed.to_string())).unwrap();
        file.write_all_at(&Random::new(seed).bytes(2 * MIB), 3 * MIB as u64).unwrap();
    }
    site.sync();
    site.volume.cairn(&["gc", "--run"]).ok();

    let traffic = site.proxy.measure(|| {
        site.volume.cairn(&["gc", "--run"]).ok();
        site.volume.cairn(&["pin", "verify", &mount.text(""), "--older-than", "1d", "--wait"]).ok();
    });
    assert!(traffic.down < MIB / 2, "{}", traffic.down);
}

#[test]
fn exhausted_scrub_budget_reads_no_data() {
    let world = World::mountable();
    let site = Site::start(&world, "&checksum=none&scrub_budget=512KiB");
    let mount = site.mount();
    let traffic = site.proxy.measure(|| {
        fs::write(mount.path("file"), Random::new(1).bytes(3 * MIB)).unwrap();
        let methods = || site.volume.cairn(&["query", "select method from copies"]).ok().stdout;
        wait_until("the copy is audited", || methods().contains("audit"));
    });
    assert!(traffic.down < MIB / 2);

    let status = site.volume.cairn(&["status"]).ok().stdout;
    let line = "unread for less than a day; a round takes 6 months at 512.0 KiB a month";
    assert!(status.contains(line), "{status}");
}
