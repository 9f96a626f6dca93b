//! Tests of packs on backends: request cost, compatibility with other tools, and recovery from
//! damage.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::{
    KuboDaemon, Proxy, Random, S3Server, Volume, World, cannot_run, run, snapshot, wait_until,
};

/// Returns `len` bytes that are distinct for each `n`.
fn content(n: u32, len: usize) -> Vec<u8> {
    n.to_le_bytes().into_iter().cycle().take(len).collect()
}

fn copies_at(volume: &Volume<'_>, id: &str) -> u64 {
    let status = volume.status();
    let all = status["backends"].as_array().unwrap();
    all.iter().find(|one| one["id"] == id).and_then(|one| one["copies"].as_u64()).unwrap_or(0)
}

fn settled(volume: &Volume<'_>) -> bool {
    let status = volume.status();
    status["queue"]["pending"] == 0 && status["pins"]["unverified"] == 0
}

fn archives(folder: &Path, form: &str) -> Vec<PathBuf> {
    let names = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    names.filter(|path| path.extension().is_some_and(|ext| ext == form)).collect()
}

#[test]
#[ignore = "long; run by `scripts/soak long`"]
fn ten_thousand_small_files_cost_a_hundred_puts_at_most() {
    const FILES: u32 = 10_000;

    let world = World::mountable();
    let store = S3Server::start(&world);
    let proxy = Proxy::counting(store.port());
    // Use a long batching window in case this machine writes slowly.
    let url = store.url_by(proxy.port(), "many", "&id=s3&gather=5s");

    // Do not wait for replication, which would cost one request per file.
    let policy = "min=1,target=2,max=2,level=LOCAL_DURABILITY";
    let volume = world.volume_on(&[url], policy);
    let mount = volume.mount();
    for folder in 0..10 {
        fs::create_dir(mount.path(&folder.to_string())).unwrap();
    }

    for n in 0..FILES {
        fs::write(mount.path(&format!("{}/{n}", n % 10)), content(n, 4096)).unwrap();
    }
    volume.cairn(&["sync"]).ok();
    wait_until("all files are replicated", || copies_at(&volume, "s3") == u64::from(FILES));

    // In steps, so that only a stall times out.
    for left in (0..FILES).step_by(1000).rev().map(u64::from) {
        wait_until("more copies are verified", || {
            volume.status()["pins"]["unverified"].as_u64().unwrap() <= left
        });
    }

    wait_until("all copies are verified", || settled(&volume));
    let methods = proxy.methods();
    eprintln!("{FILES} files of 4 KiB: {methods:?}");
    assert!(methods["PUT"] <= 100, "{methods:?}");
    // Verification reads share some requests. The saving is smaller on a loaded machine, because
    // pack data is cached only briefly.
    assert!(methods["GET"] < u64::from(FILES) / 2, "{methods:?}");
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn car_packs_open_in_other_tools_and_recover_volume() {
    let world = World::mountable();
    if Command::new("ipfs-car").arg("--version").output().is_err() {
        cannot_run("ipfs-car is not installed (npm install -g ipfs-car@3.1.0)");
    }

    let mut kubo = KuboDaemon::start(&world);
    // Kubo 0.40 imports version 2 archives only when no daemon runs.
    kubo.kill();
    fs::remove_file(kubo.repo().join("api")).unwrap();
    let url = world.archives_url("car", "archives");
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2,max=2");
    let mount = volume.mount();
    fs::create_dir(mount.path("deep")).unwrap();
    for n in 0..40 {
        fs::write(mount.path(&format!("deep/{n}")), content(n, 100 << (n % 8))).unwrap();
    }

    fs::write(mount.path("large"), content(77, 5_000_001)).unwrap();
    let cid = world.cairn(&["cid", &mount.text("large")]).ok().stdout;
    let cid = cid.split_whitespace().next().unwrap().to_owned();
    volume.cairn(&["sync"]).ok();
    wait_until("all replicas are verified", || {
        settled(&volume) && copies_at(&volume, "archives") == 41
    });
    volume.cairn(&["checkpoint", "--now"]).ok();
    let folder = world.path("archives/packs");
    let all = archives(&folder, "car");
    assert!(!all.is_empty() && all.len() < 70, "{}", all.len());

    for car in &all {
        let text = car.to_str().unwrap();
        world.cairn(&["car", "verify", text]).ok();
        let mut command = world.command("ipfs-car");
        command.args(["blocks", text]);
        let blocks = run(command, Duration::from_mins(1)).ok().stdout;
        assert!(blocks.lines().count() >= 2, "{text}: {blocks}");
        // The root has no links, so pinning it fetches nothing.
        kubo.ipfs(&["dag", "import", "--pin-roots=true", text]).ok();
    }

    let mut cat = world.command("ipfs");
    cat.env("IPFS_PATH", kubo.repo()).args(["cat", &cid]);
    let read = cat.output().unwrap();
    assert!(read.stdout == content(77, 5_000_001), "{} bytes", read.stdout.len());

    let before = snapshot(&mount.at);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();

    // Lose everything except the CAR packs.
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &url, "--volume", &volume.text()]).ok();
    let mount = volume.mount();
    let after = snapshot(&mount.at);
    assert_eq!(crate::support::difference(&before, &after), Vec::<String>::new());
    mount.umount().ok();
}

#[test]
fn volume_recovers_from_compressed_parquet_packs() {
    let world = World::mountable();
    let url = world.archives_url("parquet", "tables");
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2,max=2");
    let mount = volume.mount();
    fs::create_dir(mount.path("deep")).unwrap();
    for n in 0..40 {
        fs::write(mount.path(&format!("deep/{n}")), content(n, 100 << (n % 8))).unwrap();
    }

    // Files with 1 MiB leaves, one compressible and one not.
    fs::write(mount.path("text"), content(77, 8_000_001)).unwrap();
    fs::write(mount.path("noise"), Random::new(7).bytes(3_000_000)).unwrap();
    let ids = ["text", "noise"].map(|name| world.cairn(&["cid", &mount.text(name)]).ok().stdout);
    volume.cairn(&["sync"]).ok();
    wait_until("all replicas are verified", || {
        settled(&volume) && copies_at(&volume, "tables") == 42
    });
    volume.cairn(&["checkpoint", "--now"]).ok();
    let folder = world.path("tables/packs");
    assert!(archives(&folder, "car").is_empty());

    let all = archives(&folder, "parquet");
    let bytes: u64 = all.iter().map(|path| fs::metadata(path).unwrap().len()).sum();
    assert!((3_000_000..5_000_000).contains(&bytes), "{bytes}");

    let before = snapshot(&mount.at);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();

    // Lose everything except the Parquet packs.
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &url, "--volume", &volume.text()]).ok();
    let mount = volume.mount();
    let after = snapshot(&mount.at);
    assert_eq!(crate::support::difference(&before, &after), Vec::<String>::new());

    // Compression is internal to the backend, so CIDs are unchanged.
    for (name, id) in ["text", "noise"].iter().zip(ids) {
        assert_eq!(world.cairn(&["cid", &mount.text(name)]).ok().stdout, id);
    }
    mount.umount().ok();
}

#[test]
fn corrupt_car_pack_is_repaired_from_replica() {
    damage_is_mended("car");
}

#[test]
fn corrupt_parquet_pack_is_repaired_from_replica() {
    damage_is_mended("parquet");
}

fn damage_is_mended(form: &str) {
    let world = World::mountable();
    let url = world.archives_url(form, "archives");

    // Incompressible data appears verbatim in both formats.
    let content = |n: u32, len: usize| Random::new(u64::from(n) + 1).bytes(len);
    let volume = world.volume_on(&[url], "min=2,target=2,max=2");
    let mount = volume.mount();
    for n in 0..30 {
        fs::write(mount.path(&n.to_string()), content(n, 10_000)).unwrap();
    }

    volume.cairn(&["sync"]).ok();
    wait_until("all replicas are verified", || {
        settled(&volume) && copies_at(&volume, "archives") == 30
    });
    let folder = world.path("archives/packs");

    // Corrupt one byte of one file, where a normal read would not notice.
    let wanted = content(7, 10_000);
    let (path, at) = archives(&folder, form)
        .into_iter()
        .find_map(|path| {
            let bytes = fs::read(&path).unwrap();
            let at = bytes.windows(wanted.len()).position(|part| part == wanted)?;
            Some((path, at))
        })
        .unwrap();

    let file = fs::File::options().write(true).open(&path).unwrap();
    let other = [wanted[5000] ^ 1];
    std::os::unix::fs::FileExt::write_all_at(&file, &other, at as u64 + 5000).unwrap();
    let verify = || world.cairn(&["pin", "verify", &mount.text(""), "--wait"]);
    let found = verify();
    eprintln!("{}{}", found.stdout, found.stderr);
    wait_until("the pack is repaired", || verify().code == 0 && settled(&volume));

    // The repaired block is in a different pack.
    let good = archives(&folder, form)
        .into_iter()
        .filter(|other| *other != path)
        .any(|path| fs::read(path).unwrap().windows(wanted.len()).any(|part| part == wanted));
    assert!(good, "another pack should hold the repaired block");

    let largest = || {
        let all = archives(&folder, form).into_iter();
        all.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap()
    };

    // Truncate a pack, which destroys the trailer that other tools rely on.
    let file = fs::File::options().write(true).open(largest()).unwrap();
    file.set_len(file.metadata().unwrap().len() - 40).unwrap();
    wait_until("the truncated pack passes verification", || verify().code == 0 && settled(&volume));

    // Delete a whole pack.
    fs::remove_file(largest()).unwrap();
    let found = verify();
    eprintln!("{}{}", found.stdout, found.stderr);
    wait_until("the pack is repaired", || {
        verify().code == 0 && settled(&volume) && copies_at(&volume, "archives") == 30
    });
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
