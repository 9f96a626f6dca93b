//! Tests that acknowledgements and the status rest on what was found, and that no state is a dead end.

use std::fs::{self, File};
use std::io::Write;

use crate::support::{Mounted, Random, S3Server, World, cannot_run, wait_until};

pub(super) fn as_root() -> World {
    if !rustix::process::geteuid().is_root() {
        cannot_run("it needs root");
    }
    World::mountable()
}

#[test]
fn rename_needs_the_sites_that_data_needs() {
    let world = World::mountable();
    let urls = [world.backend_url("near"), world.backend_url("far") + "&site=other"];
    let volume = world.volume_on(&urls, "min=2,target=2,max=3,distinct=site,on_degraded=fail");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();
    fs::rename(world.path("far"), world.path("away")).unwrap();
    fs::rename(mount.path("f1"), mount.path("final")).unwrap();
    assert!(File::open(&mount.at).unwrap().sync_all().is_err());
    mount.kill();
}

#[test]
fn copies_at_a_new_address_are_checked() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let data = Random::new(1).bytes(2 << 20);
    fs::write(mount.path("large"), &data).unwrap();
    volume.cairn(&["pin", "verify", "/", "--wait"]).ok();
    mount.umount().ok();
    fs::rename(world.path("b"), world.path("new")).unwrap();
    world.run_ok("find", &["new", "-type", "f", "-size", "+900k", "-delete"]);

    let mount = volume.mount();
    volume.cairn(&["backend", "add", &world.backend_url("new")]).ok();
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    mount.umount().ok();
    let (mount, _) = world.recover("new", "recovered").0.mount_apart(&["--read-only"]);
    assert!(fs::read(mount.path("large")).unwrap() == data);
}

#[test]
fn upload_replaces_a_damaged_object_of_the_right_length() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let volume = world.volume_on(&[s3.url("p", "")], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    let data = Random::new(1).bytes(500_000);
    let name = cairnfs_base::types::cid::of_raw(&data).to_string();
    let key = format!("blocks/{}/{name}", &name[name.len() - 3..name.len() - 1]);
    let damaged = world.path("damaged").join(&key);
    fs::create_dir_all(damaged.parent().unwrap()).unwrap();
    fs::write(damaged, vec![0; data.len()]).unwrap();
    s3.upload(&world.path("damaged"), "p");
    fs::write(mount.path("file"), &data).unwrap();
    volume.cairn(&["sync"]).ok();
    assert!(fs::read(s3.download("p").join(key)).unwrap() == data);
}

#[test]
fn skipped_leaf_is_not_taken_as_verified() {
    // The sender looks for the first leaf, and leaves those in the middle to the backend. Without a
    // limit, so small an upload would not look outside the packs.
    damaged_leaf_is_repaired("&bandwidth=100MiB", 0);
    damaged_leaf_is_repaired("&packs=0", 1);
}

fn damaged_leaf_is_repaired(settings: &str, index: usize) {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let volume = world.volume_on(&[s3.url("p", settings)], "min=2,target=2");
    let data = Random::new(1).bytes(3 << 20);
    let leaf = &data[index << 20..(index + 1) << 20];
    let name = cairnfs_base::types::cid::of_raw(leaf).to_string();
    let key = format!("blocks/{}/{name}", &name[name.len() - 3..name.len() - 1]);
    fs::write(world.path("damaged"), vec![0; leaf.len()]).unwrap();
    s3.upload(&world.path("damaged"), &format!("p/{key}"));

    let mount = volume.mount();
    fs::write(mount.path("file"), &data).unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("the copy is verified", || volume.is_settled() && volume.status()["state"] == "ok");
    assert!(fs::read(s3.download("p").join(key)).unwrap() == leaf);
}

#[test]
fn upload_does_not_rely_on_a_damaged_pack() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let volume = world.volume_on(&[s3.url("p", "&id=s3")], "min=1,target=2");
    let mount = volume.mount();
    let data = Random::new(1).bytes(5000);
    fs::write(mount.path("file"), &data).unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["backend", "remove", "s3"]).ok();

    for pack in fs::read_dir(s3.download("p/packs")).unwrap().map(|entry| entry.unwrap().path()) {
        let mut bytes = fs::read(&pack).unwrap();
        if let Some(at) = bytes.windows(data.len()).position(|window| window == data) {
            bytes[at] ^= 1;
            fs::write(&pack, bytes).unwrap();
            s3.upload(&pack, &format!("p/packs/{}", pack.file_name().unwrap().display()));
        }
    }

    volume.cairn(&["backend", "add", &s3.url("p", "&id=s3")]).ok();
    wait_until("the copy is verified", || volume.copies_at("s3") == 1 && volume.is_settled());
    mount.umount().ok();
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &s3.url("p", "&id=s3")]).ok();
    assert!(fs::read(recovered.mount().path("file")).unwrap() == data);
}

#[test]
fn heal_and_verify_rewrite_lost_key_files() {
    let world = World::mountable();
    let volume = world.encrypted_volume(&[world.backend_url("b")], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    for check in [&["heal"][..], &["pin", "verify", "/", "--wait"]] {
        world.run_ok("sh", &["-c", "rm b/packs/keys-*.json"]);
        volume.cairn(check).ok();
        assert_eq!(world.run_ok("sh", &["-c", "ls b/packs/keys-*.json"]).lines().count(), 2);
    }
}

#[test]
fn status_shows_the_policy_in_effect() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=2");
    let mount = volume.mount();
    let root = mount.at.to_str().unwrap();
    world.cairn(&["policy", "set", "target=2", root]).ok();
    let changed = volume.cairn(&["policy", "set", "target=3,max=3"]).ok();
    assert!(changed.stderr.contains("a rule on / overrides it"), "{changed:?}");
    assert!(volume.status()["policy"].as_str().unwrap().contains("target=2"));
    world.cairn(&["policy", "set", "", root]).ok();
    assert!(volume.status()["policy"].as_str().unwrap().contains("target=3"));
}

#[test]
fn backend_in_memory_is_degraded_and_accepts_writes() {
    let world = as_root();
    let _memory = Mounted::new(&world, "memory", &["-t", "tmpfs", "tmpfs"]);
    let volume = world.volume_on(&[world.text("memory/b")], "min=2,target=2,on_degraded=fail");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    wait_until("the status names the cause", || {
        let status = volume.status();
        status["state"] == "degraded" && status["summary"].as_str().unwrap().contains("in memory")
    });

    volume.cairn(&["backend", "set", "b", "domain=trusted"]).ok();
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    mount.umount().ok();
}

#[test]
fn copies_avoid_memory_if_there_is_a_disk() {
    let world = as_root();
    let _memory = Mounted::new(&world, "memory", &["-t", "tmpfs", "tmpfs"]);
    let urls = [world.text("memory/m"), world.backend_url("b")];
    let volume = world.volume_on(&urls, "min=2,target=2");
    let mount = volume.mount();
    (0..12).for_each(|number| mount.try_write(number).unwrap());
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    volume.cairn(&["sync"]).ok();
    assert_eq!(volume.copies_at("b"), 12);
    mount.umount().ok();
}

#[test]
fn files_can_be_deleted_after_another_program_filled_the_disk() {
    let world = as_root();
    let _disk = Mounted::new(&world, "volume", &["-t", "tmpfs", "-o", "size=200m", "tmpfs"]);
    let volume = world.volume(&["b"], "min=2,target=2");
    let free = || {
        let space = rustix::fs::statvfs(&volume.dir).unwrap();
        space.f_bavail * space.f_frsize
    };

    let passes = || {
        let log = fs::read_to_string(volume.dir.join("daemon.log")).unwrap();
        log.lines().filter(|line| line.contains("garbage")).count()
    };
    for after_crash in [false, true] {
        let mut mount = volume.mount();
        fs::write(mount.path("large"), Random::new(after_crash.into()).bytes(20 << 20)).unwrap();
        volume.cairn(&["sync"]).ok();

        // The daemon collects garbage when space runs low, while the other program still writes.
        let mut filler = File::create(volume.dir.join("filler")).unwrap();
        let earlier_passes = passes();
        filler.write_all(&vec![1; free() as usize - (10 << 20)]).unwrap();
        wait_until("the daemon has tried to make room", || passes() > earlier_passes);
        assert!(filler.write_all(&vec![1; 100 << 20]).is_err());
        drop(filler);

        if after_crash {
            mount.kill();
            mount = volume.mount();
        }

        fs::remove_file(mount.path("large")).unwrap();
        volume.cairn(&["gc", "--backend", "local", "--run", "--no-grace"]).ok();
        let reserve_bytes = 32 << 20;
        assert!(free() > reserve_bytes + (10 << 20), "after a crash: {after_crash}");
        fs::remove_file(volume.dir.join("filler")).unwrap();
        mount.umount().ok();
    }
}

#[test]
fn full_disk_mounts_read_only_after_a_crash() {
    let world = as_root();
    let _disk = Mounted::new(&world, "volume", &["-t", "tmpfs", "-o", "size=100m", "tmpfs"]);
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let data = Random::new(1).bytes(300_000);
    let mut file = File::create(mount.path("ledger")).unwrap();
    file.write_all(&data).and_then(|()| file.sync_all()).unwrap();
    mount.kill();
    assert!(fs::write(volume.dir.join("filler"), vec![1; 100 << 20]).is_err());

    let mount = volume.mount_with(&["--read-only"]);
    assert!(fs::read(mount.path("ledger")).unwrap() == data);
    mount.kill();
}

#[test]
fn gc_frees_a_full_backend() {
    for (kind, settings) in [("file", ""), ("car", ""), ("file", "&compress=zstd")] {
        assert_gc_frees_a_full_backend(kind, settings);
    }
}

fn assert_gc_frees_a_full_backend(kind: &str, settings: &str) {
    let world = as_root();
    let _disk = Mounted::new(&world, "disk", &["-t", "tmpfs", "-o", "size=100m", "tmpfs"]);
    let url = format!("{kind}://{}?domain=c&id=c{settings}", world.text("disk/c"));
    let volume = world.volume_on(&[world.backend_url("b"), url], "min=2,target=3");
    let mount = volume.mount();
    fs::write(mount.path("large"), Random::new(1).bytes(12 << 20)).unwrap();
    volume.cairn(&["sync"]).ok();
    assert!(fs::write(world.path("disk/filler"), vec![1; 100 << 20]).is_err());

    fs::remove_file(mount.path("large")).unwrap();
    volume.cairn(&["gc", "--backend", "c", "--run", "--no-grace"]).ok();
    let space = rustix::fs::statvfs(world.path("disk")).unwrap();
    assert!(space.f_bavail * space.f_frsize > 11 << 20, "{kind} {settings}");
    mount.kill();
}

#[test]
fn root_does_not_write_to_another_users_volume() {
    let world = as_root();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    mount.umount().ok();
    world.run_ok("chown", &["-R", "65534", "volume", "b"]);
    world.run_ok("chmod", &["755", "."]);
    volume.cairn(&["gc", "--run"]).ok();
    assert_eq!(world.run_ok("find", &["volume", "b", "-uid", "0"]), "");
    assert_eq!(volume.status()["files"], 1);
    assert_eq!(world.run_ok("find", &["volume", "b", "-uid", "0"]), "");
}

#[test]
fn backend_recover_ends_when_copies_are_only_audited() {
    let world = World::mountable();
    let url = world.backend_url("b") + "&scrub_budget=1MiB";
    let volume = world.volume_on(&[url], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("large"), Random::new(1).bytes(2_500_000)).unwrap();
    volume.cairn(&["sync"]).ok();
    for _ in 0..4 {
        let report = volume.cairn(&["--json", "backend", "recover", "b", "--wait"]).ok().json();
        assert_eq!((&report["proven"], &report["waiting"]), (&1.into(), &0.into()), "{report}");
    }
}
