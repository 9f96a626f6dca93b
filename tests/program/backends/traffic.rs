//! The requests and bytes that everyday work costs on S3 under the default policy.

use std::fs::{self, File};
use std::io::{Read, Write};

use crate::support::{Mount, Proxy, Random, S3Server, Volume, World, wait_until};

const MIB: usize = 1 << 20;

struct Site<'w> {
    volume: Volume<'w>,
    proxy: Proxy,
    url: String,
    server: S3Server,
}

impl<'w> Site<'w> {
    fn start(world: &'w World, settings: &str) -> Option<Self> {
        let server = S3Server::start(world, "traffic")?;
        let proxy = Proxy::counting(server.port());
        let url = server.url_by(proxy.port(), "p", settings);
        let volume = world.folder("volume");
        volume.cairn(&["init", "--backend", &url]).ok();
        // The number of periodic checkpoints would depend on the machine's speed.
        volume.set(&["checkpoint.delta_interval_s=3600"]);
        Some(Self { volume, proxy, url, server })
    }

    /// Mounts, and gets the session's first checkpoint out of the way.
    fn mount(&self) -> Mount<'w> {
        let mount = self.volume.mount();
        fs::write(mount.path("first"), "first").unwrap();
        self.sync();
        mount
    }

    fn sync(&self) {
        self.volume.cairn(&["sync"]).ok();
        wait_until("every copy is verified", || self.volume.status()["pins"]["unverified"] == 0);
    }

    fn remount_empty(&self, mount: Mount<'_>) -> Mount<'w> {
        mount.umount().ok();
        fs::remove_dir_all(&self.volume.dir).unwrap();
        self.volume.cairn(&["recover", "--from", &self.url]).ok();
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
    let Some(world) = World::mountable("traffic::sqlite") else { return };
    let Some(site) = Site::start(&world, "") else { return };
    let _mount = site.mount();
    let traffic = site.proxy.measure(|| {
        commit_rows(&world, 100);
        site.sync();
    });
    assert!((100..=130).contains(&traffic.requests) && traffic.up + traffic.down <= 2 * MIB);
}

#[test]
fn sqlite_commits_leave_no_garbage_in_a_directory() {
    let Some(world) = World::mountable("traffic::space") else { return };
    let mount = world.mount_new_volume(&[]);
    commit_rows(&world, 300);
    mount.umount().ok();
    let used = world.run_ok("du", &["-sb", "b"]);
    assert!(used.split_whitespace().next().unwrap().parse::<usize>().unwrap() < 3 * MIB, "{used}");
}

#[test]
fn small_files_cost_a_request_each_and_are_read_together() {
    let Some(world) = World::mountable("traffic::small") else { return };
    let Some(site) = Site::start(&world, "") else { return };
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
    let Some(world) = World::mountable("traffic::stream") else { return };
    let Some(site) = Site::start(&world, "") else { return };
    let (mount, filler) = (site.mount(), Random::new(1).bytes(MIB - 4));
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
        let (mut file, mut found) = (File::open(mount.path("large")).unwrap(), vec![0; MIB]);
        for n in 0..512 {
            file.read_exact(&mut found).unwrap();
            assert!(found == leaf(n));
        }
    });
    assert!(read.down < 530 * MIB);
}

#[test]
fn dead_packs_are_deleted_unread() {
    let Some(world) = World::mountable("traffic::dead_packs") else { return };
    let Some(site) = Site::start(&world, "") else { return };
    let mount = site.mount();
    fs::write(mount.path("large"), Random::new(1).bytes(32 * MIB)).unwrap();
    site.sync();
    fs::remove_file(mount.path("large")).unwrap();
    let traffic = site.proxy.measure(|| {
        site.volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    });
    let head = fs::read_to_string(site.server.download("p/packs").join("head")).unwrap();
    let head: serde_json::Value = serde_json::from_str(head.lines().next().unwrap()).unwrap();
    let is_retired = |key: &str| head["retired"].get(key.rsplit('/').next().unwrap()).is_some();
    let packs = site.server.objects("p/packs");
    assert!(packs.iter().all(|(key, len)| *len < MIB as u64 || is_retired(key)), "{packs:?}");
    assert!(traffic.down < MIB);
}

#[test]
fn uploads_are_read_back_only_without_a_checksum_or_on_request() {
    for (settings, reads) in [("", false), ("&checksum=none", true), ("&scrub=full", true)] {
        let Some(world) = World::mountable("traffic::read_back") else { return };
        let Some(site) = Site::start(&world, settings) else { return };
        let mount = site.mount();
        let traffic = site.proxy.measure(|| {
            fs::write(mount.path("file"), Random::new(1).bytes(3 * MIB)).unwrap();
            site.sync();
        });
        assert_eq!(traffic.down >= MIB, reads, "{settings}");
    }
}

#[test]
fn exhausted_scrub_budget_reads_no_data() {
    let Some(world) = World::mountable("traffic::budget") else { return };
    let Some(site) = Site::start(&world, "&checksum=none&scrub_budget=512KiB") else { return };
    let mount = site.mount();
    let traffic = site.proxy.measure(|| {
        fs::write(mount.path("file"), Random::new(1).bytes(3 * MIB)).unwrap();
        let methods = || site.volume.cairn(&["query", "select method from copies"]).ok().stdout;
        wait_until("the copy is audited", || methods().contains("audit"));
    });
    assert!(traffic.down < MIB / 2);
}
