//! The life of a volume on the real servers that self-hosters run, which `scripts/services` starts.

use std::fs;
use std::path::Path;

use super::{Fake, POLICY, fake, python};
use crate::support::{
    PATIENCE, Random, Run, World, all_read, installed, run, wait_until, write_files,
};

/// Below the ports of `free_port`. Each service has its own offset.
const FIRST_PORT: &str = "12000";

struct Service<'w> {
    world: &'w World,
    name: &'static str,
    url: String,
}

impl<'w> Service<'w> {
    fn start(world: &'w World, name: &'static str) -> Self {
        let mut service = Self { world, name, url: String::new() };
        let said = service.script("up").ok().stdout;
        service.url.push_str(said.trim().split_once('\t').unwrap().1);
        service
    }

    fn script(&self, verb: &str) -> Run {
        let mut command =
            self.world.command(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/services"));
        command.args([verb, self.name]).env("CAIRN_SERVICES_PORT", FIRST_PORT);
        command.env("CAIRN_SERVICES_DIR", self.world.path("services"));
        command.env("CARGO_TARGET_DIR", Path::new(env!("CARGO_TARGET_TMPDIR")).parent().unwrap());
        run(command, 2 * PATIENCE)
    }

    fn url(&self, folder: &str) -> String {
        self.url.replacen("/volume?", &format!("/{folder}?"), 1) + "&id=store"
    }

    /// Runs the self-test, a crash, a recovery, GC, a backup and a restore. Returns the warnings of
    /// the self-test.
    fn assert_whole_life(&self) -> String {
        let world = self.world;
        let url = self.url("volume");
        let tested = world.cairn(&["backend", "test", "--make", &url]).ok();
        assert!(["full pack", "batch delete"].iter().all(|step| tested.stdout.contains(step)));
        assert!(
            !tested.stderr.contains("old versions") && !tested.stderr.contains("checksum"),
            "{tested:?}"
        );

        let volume = world.volume_on(std::slice::from_ref(&url), POLICY);
        let mount = volume.mount();
        let large = Random::new(1).bytes(33 << 20);
        fs::write(mount.path("large"), &large).unwrap();
        fs::write(mount.path("garbage"), Random::new(2).bytes(9 << 20)).unwrap();
        write_files(&mount.at, 0..10);
        mount.kill();
        fs::remove_dir_all(&volume.dir).unwrap();
        volume.cairn(&["recover", "--from", &url]).ok();
        let mount = volume.mount();
        wait_until("all replicas are verified", || volume.is_settled());

        fs::remove_file(mount.path("garbage")).unwrap();
        for _ in 0..2 {
            volume.cairn(&["checkpoint", "--now", "--base"]).ok();
            let collected = volume.cairn(&["gc", "--run", "--no-grace"]).ok();
            assert!(!format!("{collected:?}").contains("cannot"), "{collected:?}");
        }
        assert!(volume.cairn(&["events"]).ok().stdout.contains("block_collected"));

        let target = self.url("backups");
        world.cairn_ok(&["backup", "create", &mount.text(""), "--to", &target]);
        world.cairn_ok(&["backup", "restore", "--from", &target, "--to", &world.text("out")]);
        all_read(&world.path("out"), 10);
        assert!(fs::read(world.path("out/large")).unwrap() == large);
        self.assert_lock_is_refused(&mount.text(""));
        mount.umount().ok();

        let drill = world.folder("drill");
        drill.cairn(&["recover", "--from", &url]).ok();
        let (mount, _) = drill.mount_apart(&["--read-only"]);
        all_read(&mount.at, 10);
        assert!(fs::read(mount.path("large")).unwrap() == large);
        tested.stderr
    }

    /// No bucket of these services has Object Lock.
    fn assert_lock_is_refused(&self, mountpoint: &str) {
        if !self.url.starts_with("s3:") {
            return;
        }

        let [volume, backups, new] =
            ["volume", "backups", "new"].map(|name| self.url(name) + "&lock=30d");
        for words in [
            &["backend", "set", "store", "lock=30d", mountpoint][..],
            &["backend", "add", &new.replace("id=store", "id=new&complete=0"), mountpoint],
            &["backend", "test", &volume],
            &["backup", "create", mountpoint, "--to", &backups],
            &["backup", "renew", "--from", &backups],
        ] {
            self.world.cairn(words).fails(1, &["Object Lock"]);
        }
    }

    /// Flips a bit of one journal record on its way, and loses the machine before a checkpoint.
    fn assert_damage_in_transit_loses_nothing(&self) {
        let world = self.world;
        let url = self.url("damage");
        let port = url.split("127.0.0.1:").nth(1).unwrap().split('&').next().unwrap();
        fs::write(world.path("quirks"), "").unwrap();
        let proxy = Fake::start(python(world).arg(fake("quirks.py")).args([port, &world.text("")]));
        let proxied = url.replace(&format!(":{port}"), &format!(":{}", proxy.port()));
        let volume = world.folder("damaged");
        volume.cairn(&["init", "--policy", POLICY, "--backend", &proxied]).ok();

        let (mount, _) = volume.mount_apart(&[]);
        write_files(&mount.at, 0..1);
        fs::write(world.path("quirks"), "flip-journal-once").unwrap();
        write_files(&mount.at, 1..7);
        mount.kill();
        assert!(world.path("flipped").exists());

        let recovered = world.folder("undamaged");
        recovered.cairn(&["recover", "--from", &url]).ok();
        all_read(&recovered.mount_apart(&["--read-only"]).0.at, 7);
    }
}

impl Drop for Service<'_> {
    fn drop(&mut self) {
        self.script("kill");
    }
}

#[test]
fn minio() {
    let world = World::mountable();
    assert!(!Service::start(&world, "s3").assert_whole_life().contains("flush"));
}

#[test]
fn garage() {
    let world = World::mountable();
    let _ = installed("tools/garage/bin/garage");
    let service = Service::start(&world, "garage");
    assert!(service.assert_whole_life().contains("data_fsync"));
    let accepted = world.cairn(&["backend", "test", &(service.url("volume") + "&durable=1")]).ok();
    assert!(!accepted.stderr.contains("data_fsync"), "{accepted:?}");
}

#[test]
fn rclone_serve_s3() {
    let world = World::mountable();
    let _ = super::rclone::program();
    let service = Service::start(&world, "rclone-s3");
    assert!(service.assert_whole_life().contains("does not flush"));
    service.assert_damage_in_transit_loses_nothing();
}

#[test]
#[ignore = "needs SeaweedFS; run by `scripts/soak long`"]
fn seaweedfs() {
    let world = World::mountable();
    let service = Service::start(&world, "seaweedfs");
    assert!(service.assert_whole_life().contains("fs.configure"));
    service.assert_damage_in_transit_loses_nothing();
}

#[test]
#[ignore = "needs nginx; run by `scripts/soak long`"]
fn nginx() {
    let world = World::mountable();
    let service = Service::start(&world, "nginx");
    service.assert_whole_life();
    let too_large = service.url("volume") + "&pack_size=9MiB";
    world.cairn(&["backend", "test", &too_large]).fails(1, &["full pack", "client_max_body_size"]);
}
