//! `cairn mount --follow`.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::site::{assert_read_only, await_file, write_synced};
use crate::posix::kernel::counted;
use crate::support::{
    Mount, PATIENCE, Proxy, Random, S3Server, Volume, World, difference, make_tree, run, seed,
    snapshot, wait_until,
};

fn follow<'w>(world: &'w World, url: &str, more: &[&str]) -> (Volume<'w>, Mount<'w>) {
    let volume = world.folder("follower");
    let (mount, _) = volume.mount_apart(&[&["--follow", url, "--poll", "100ms"], more].concat());
    (volume, mount)
}

/// Starts a writer with one directory backend, which has a checkpoint.
fn writer(world: &World) -> (Volume<'_>, Mount<'_>) {
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    write_synced(&mount.path("first"), "first").unwrap();
    (volume, mount)
}

/// Waits until the follower has every change so far, and compares the trees.
#[track_caller]
fn assert_follows(writer: &Mount<'_>, follower: &Mount<'_>, marker: &str) {
    write_synced(&writer.path("marker"), marker).unwrap();
    await_file(follower, "marker", marker);
    let differences = difference(&snapshot(&writer.at), &snapshot(&follower.at));
    assert!(differences.is_empty(), "{marker}: {}", differences.join("\n"));
}

/// Makes a random change below `top`. Those that do not apply to the current tree fail.
fn change(top: &Path, random: &mut Random) -> std::io::Result<()> {
    let mut path =
        || top.join(["", "d0/", "d1/"][random.below(3)]).join(format!("f{}", random.below(5)));
    let one = path();
    let other = path();
    let directory = top.join(format!("d{}", random.below(3)));
    let len = [0, 10, 5000, 3 << 20][random.below(4)];
    let open = || File::options().write(true).open(&one);
    match random.below(11) {
        // Without a write, a close does not wait for the truncation.
        0 | 1 if len == 0 => write_synced(&one, random.bytes(len)),
        0 | 1 => fs::write(&one, random.bytes(len)),
        2 | 3 => {
            let file = open()?;
            file.write_all_at(&random.bytes(len.min(5000)), random.below(10_000) as u64)?;
            file.sync_all()
        }
        4 => open()?.set_len(len as u64),
        5 => fs::rename(&one, other),
        6 => fs::hard_link(&one, other),
        7 => fs::remove_file(&one),
        8 => Ok(rustix::fs::setxattr(
            &one,
            "user.note",
            &random.bytes(4),
            rustix::fs::XattrFlags::empty(),
        )?),
        9 => fs::create_dir(directory),
        _ => fs::rename(directory, top.join(format!("d{}", random.below(3)))),
    }
}

#[test]
fn follower_matches_the_writer_through_checkpoints_and_restarts() {
    let world = World::mountable();
    let (volume, mut mount) = writer(&world);
    make_tree(&mount.path("tree"));

    let url = world.backend_url("b");
    let (_, mut copy) = follow(&world, &url, &[]);
    let mut random = Random::new(seed());
    for round in 0..18 {
        for _ in 0..12 {
            drop(change(&mount.at, &mut random));
        }

        match round % 9 {
            1 => drop(volume.cairn(&["checkpoint", "--now"]).ok()),
            3 => drop(volume.cairn(&["checkpoint", "--base"]).ok()),
            4 => drop(volume.cairn(&["snapshot", "create", &format!("s{round}")]).ok()),
            5 => {
                copy.kill();
                copy = follow(&world, &url, &[]).1;
            }
            6 => {
                mount.umount().ok();
                mount = volume.mount();
            }
            7 => {
                mount.kill();
                mount = volume.mount();
            }
            _ => {}
        }
        assert_follows(&mount, &copy, &format!("round {round}"));
    }

    world.assert_same_tree(&mount.path(".snapshots/s4"), &copy.path(".snapshots/s4"));
    assert_read_only(fs::write(copy.path("new"), "x"));

    // The folder is a warm standby.
    let standby = world.folder("follower");
    let at = copy.text("");
    copy.umount().ok();
    standby.cairn(&["fsck"]).fails(2, &["on the writer"]);
    standby.cairn(&["mount", &at]).fails(5, &["in use"]);
    standby.cairn(&["snapshot", "create", "no"]).fails(2, &["follows another machine"]);
    let before = snapshot(&mount.at);
    mount.kill();
    let (promoted, _) = standby.mount_apart(&[]);
    assert_eq!(difference(&before, &snapshot(&promoted.at)), [""; 0]);
    write_synced(&promoted.path("new"), "x").unwrap();
    promoted.umount().ok();
    standby.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn follower_never_shows_a_later_change_without_an_earlier_one() {
    let world = World::mountable();
    let (_volume, mount) = writer(&world);
    let (_, copy) = follow(&world, &world.backend_url("b"), &[]);
    let at = mount.at.clone();
    let rounds = 150;
    let writing = std::thread::spawn(move || {
        let mut log = File::create(at.join("log")).unwrap();
        for round in 1..=rounds {
            write_synced(&at.join(format!("data-{round}")), round.to_string()).unwrap();
            log.write_all(b"+").and_then(|()| log.sync_all()).unwrap();
            write_synced(&at.join("next"), round.to_string()).unwrap();
            fs::rename(at.join("next"), at.join("current")).unwrap();
        }
    });

    let mut last = 0;
    wait_until("the follower has the last round", || {
        let Ok(text) = fs::read_to_string(copy.path("current")) else {
            assert_eq!(last, 0, "the name has vanished");
            return false;
        };
        let round: usize = text.parse().unwrap();
        assert!(round >= std::mem::replace(&mut last, round));

        let log = fs::read(copy.path("log")).unwrap();
        assert!(log.len() >= round && log.iter().all(|byte| *byte == b'+'), "{round}: {log:?}");
        assert_eq!(fs::read_to_string(copy.path(&format!("data-{round}"))).unwrap(), text);
        round == rounds
    });
    writing.join().unwrap();
}

#[test]
fn backup_and_export_have_the_synced_data_of_open_files() {
    const MIB: u64 = 1 << 20;

    let world = World::mountable();
    let (volume, mount) = writer(&world);
    let mut random = Random::new(seed());
    fs::create_dir(mount.path("dir")).unwrap();
    write_synced(&mount.path("dir/old"), random.bytes(3 << 20)).unwrap();
    volume.cairn(&["sync"]).ok();

    let (follower, copy) = follow(&world, &world.backend_url("b"), &[]);
    let files = [
        File::options().write(true).open(mount.path("dir/old")).unwrap(),
        File::create(mount.path("dir/new")).unwrap(),
    ];
    for (round, size) in [3 * MIB, 2 * MIB, MIB + 7, 9 * MIB + 1, 200].into_iter().enumerate() {
        for file in &files {
            file.set_len(size).unwrap();
            file.write_all_at(&random.bytes(100), random.below(size as usize - 100) as u64)
                .unwrap();
            file.sync_all().unwrap();
        }

        let name = format!("round-{round}");
        assert_follows(&mount, &copy, &name);

        let target = world.text("target");
        follower.cairn(&["backup", "create", &copy.text("dir"), "--to", &target]).ok();
        world.cairn(&["backup", "restore", "--from", &target, "--to", &world.text(&name)]).ok();
        for file in ["old", "new"] {
            let restored = fs::read(world.path(&name).join(file)).unwrap();
            assert!(restored == fs::read(mount.path("dir").join(file)).unwrap(), "{name}: {file}");
        }

        let export = |from: &Mount<'_>, car: &str| {
            let car = world.text(&format!("{name}-{car}"));
            world.cairn(&["--json", "export", &from.text("dir"), "-o", &car]).ok().json()["cid"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        assert_eq!(export(&copy, "follower.car"), export(&mount, "writer.car"), "{name}");
    }
}

#[test]
fn open_file_outlives_its_deletion_and_the_cache_stays_bounded() {
    let world = World::mountable();
    let (volume, mount) = writer(&world);
    let mut random = Random::new(1);
    let files: Vec<Vec<u8>> = (0..12).map(|_| random.bytes(16 << 20)).collect();
    for (number, data) in files.iter().enumerate() {
        write_synced(&mount.path(&number.to_string()), data).unwrap();
    }

    let (follower, copy) = follow(&world, &world.backend_url("b"), &["--cache-size", "64MiB"]);
    let mut open = File::open(copy.path("0")).unwrap();
    fs::remove_file(mount.path("0")).unwrap();
    volume.cairn(&["checkpoint", "--base"]).ok();
    volume.cairn(&["gc", "--run"]).ok();
    wait_until("the name is gone", || !copy.path("0").exists());
    for (number, data) in files.iter().enumerate().skip(1) {
        assert!(fs::read(copy.path(&number.to_string())).unwrap() == *data);
    }

    let mut read = Vec::new();
    open.read_to_end(&mut read).unwrap();
    assert!(read == files[0]);
    wait_until("the cache is within its limit", || {
        follower.status()["backends"][0]["used_bytes"].as_u64().unwrap() <= 64 << 20
    });
}

#[test]
fn follower_only_reads_from_s3_and_reports_its_lag() {
    let world = World::mountable();
    let mut s3 = S3Server::start(&world);
    let volume = world.volume_on(&[s3.url("p", "&id=s3")], "min=2,target=2");
    let mount = volume.mount();
    write_synced(&mount.path("first"), "first").unwrap();
    let proxy = Proxy::counting(s3.port());
    let (follower, copy) = follow(&world, &s3.url_by(proxy.port(), "p", "&id=s3"), &[]);
    make_tree(&mount.path("tree"));
    assert_follows(&mount, &copy, "tree");

    volume.cairn(&["policy", "set", "max=7"]).ok();
    volume.cairn(&["checkpoint", "--now"]).ok();
    wait_until("the policy arrives", || follower.status()["policy"] == volume.status()["policy"]);
    let status = follower.status();
    assert_eq!(status["state"], "ok", "{status}");
    assert!(status["safety"]["following"]["lag_ms"].is_u64(), "{status}");
    assert!(follower.cairn(&["status"]).ok().stdout.contains("behind the writer"));

    follower.cairn(&["snapshot", "create", "no"]).fails(1, &["on a follower"]);
    let export = ["export", &copy.text("tree"), "-o", &world.text("tree.car")];
    follower.cairn(&export).ok();
    assert!(
        proxy.methods().keys().all(|method| method == "GET" || method == "HEAD"),
        "{:?}",
        proxy.methods()
    );
    drop(proxy);

    wait_until("the follower says that it is behind", || {
        follower.conditions().contains(&"behind".into())
    });
    assert_eq!(fs::metadata(copy.path("marker")).unwrap().len(), 4);
    drop((copy, mount));
    s3.kill();
}

#[test]
fn crash_during_an_update_or_a_promotion_loses_nothing() {
    let world = World::mountable();
    let (_volume, mount) = writer(&world);
    let (follower, copy) = follow(&world, &world.backend_url("b"), &[]);
    let at = copy.at.clone();
    copy.umount().ok();
    make_tree(&mount.path("tree"));
    write_synced(&mount.path("last"), "last").unwrap();
    let before = snapshot(&mount.at);
    mount.kill();

    for (point, more) in [("follow.applied", &["--read-only"][..]), ("follow.promoting", &[])] {
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.env("CAIRN_CRASH_AT", point).arg("mount").arg(&at).args(more);
        command.arg("--volume").arg(&follower.dir);
        run(command, PATIENCE).fails(1, &["the daemon exited"]);
        let log = fs::read_to_string(follower.dir.join("daemon.log")).unwrap();
        assert!(log.contains(&format!("killed at {point}")), "{log}");
    }

    for more in [&["--read-only"][..], &[]] {
        let (mount, _) = follower.mount_apart(more);
        assert_eq!(difference(&before, &snapshot(&mount.at)), [""; 0]);
        mount.umount().ok();
    }
    follower.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn mistakes_are_explained() {
    let world = World::mountable();
    let url = world.backend_url("b");
    let at = world.make_dir("at");
    let mount = |folder: &str, url: &str| {
        world.folder(folder).cairn(&["mount", at.to_str().unwrap(), "--follow", url])
    };
    let volume = world.volume(&["b"], "");
    mount("early", &url).fails(3, &["no volume has written its metadata"]);
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount("volume", &url).fails(2, &["is a writer's folder"]);
    follow(&world, &url, &[]).1.umount().ok();
    mount("follower", &world.backend_url("other")).fails(2, &["is not a backend of the volume"]);
    volume.cairn(&["cluster", "status"]).fails(2, &["not mounted in a cluster"]);
}

#[test]
fn changes_appear_although_sizes_and_times_stay() {
    let world = World::mountable();
    let (_volume, mount) = writer(&world);
    let (_follower, followed) = follow(&world, &world.backend_url("b"), &[]);
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_secs(1_000_000_001);
    fs::create_dir(mount.path("app")).unwrap();

    let mut open = None;
    for (count, release) in (1..).zip(["one", "two", "six"]) {
        fs::write(mount.path("app").join(release), "").unwrap();
        fs::write(mount.path("version"), release).unwrap();
        for name in ["app", "version"] {
            File::open(mount.path(name)).unwrap().set_modified(time).unwrap();
        }

        write_synced(&mount.path("marker"), release).unwrap();
        await_file(&followed, "marker", release);
        assert_eq!(fs::read_dir(followed.path("app")).unwrap().count(), count);

        let file = open.get_or_insert_with(|| File::open(followed.path("version")).unwrap());
        let mut read = [0; 3];
        assert_eq!(file.metadata().unwrap().modified().unwrap(), time);
        file.read_exact_at(&mut read, 0).unwrap();
        assert_eq!(read, release.as_bytes());
        assert_eq!(file.metadata().unwrap().modified().unwrap(), time);
    }
}

/// The kernel would show the zeros behind the end of a cached page while the file grows.
#[test]
fn only_settled_files_are_read_from_the_page_cache() {
    let world = World::mountable();
    let (_volume, mount) = writer(&world);
    let (follower, followed) = follow(&world, &world.backend_url("b"), &[]);
    File::open(mount.path("first")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    write_synced(&mount.path("log"), "line").unwrap();
    await_file(&followed, "log", "line");

    let requests = |name| {
        let before = counted(&follower)["read"];
        let file = File::open(followed.path(name)).unwrap();
        (0..50).for_each(|_| file.read_exact_at(&mut [0; 4], 0).unwrap());
        counted(&follower)["read"] - before
    };
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release.split('.').take(2).map(|part| part.parse().unwrap()).collect();
    assert_eq!(requests("log") >= 50, version >= vec![6, 6]);
    assert!(requests("first") < 50);

    let map = "import mmap, os, sys; print(mmap.mmap(os.open(sys.argv[1], 0), 0, prot=1)[:])";
    assert_eq!(world.run_ok("python3", &["-c", map, &followed.text("log")]).trim(), "b'line'");
}

#[test]
fn follower_reports_current_quotas() {
    let world = World::mountable();
    let (volume, mount) = writer(&world);
    let (follower, followed) = follow(&world, &world.backend_url("b"), &[]);
    fs::create_dir_all(mount.path("outer/inner")).unwrap();
    for directory in ["/outer", "/outer/inner"] {
        volume.cairn(&["quota", "set", directory, "--size", "2MiB"]).ok();
    }

    write_synced(&mount.path("outer/inner/file"), "data").unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();
    assert_follows(&mount, &followed, "set");

    for (verb, path) in [("ls", "/"), ("show", "/outer/inner/file")] {
        let words = ["--json", "quota", verb, path];
        let found = follower.cairn(&words).ok().json();
        assert_eq!(found["quotas"].as_array().unwrap().len(), 2);
        assert_eq!(found, volume.cairn(&words).ok().json());
    }
}
