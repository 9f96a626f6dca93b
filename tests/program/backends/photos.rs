//! Tests of files of several leaves on a directory backend, where each flush and each file costs a
//! spinning disk a seek.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::support::{
    Mount, PATIENCE, Process, Random, Volume, World, data_files, require_programs, run, wait_until,
};

const POLICY: &str = "min=2,target=2,max=2";
const PHOTO_BYTES: usize = 4_000_000;
const LEAF_BYTES: u64 = 1 << 20;

fn photo(number: u64) -> Vec<u8> {
    Random::new(number + 1).bytes(PHOTO_BYTES)
}

fn write_photos(mount: &Mount<'_>, numbers: std::ops::Range<u64>) {
    for number in numbers {
        fs::write(mount.path(&format!("{number}.jpg")), photo(number)).unwrap();
    }
}

/// Returns the files of the backend that are large enough for a full leaf.
fn large_files(world: &World) -> Vec<PathBuf> {
    data_files(&world.path("disk"), LEAF_BYTES)
}

fn assert_recovers(world: &World, numbers: impl Iterator<Item = u64>) {
    let (recovered, _) = world.recover("disk", "recovered");
    let mount = recovered.mount();
    for number in numbers {
        assert!(fs::read(mount.path(&format!("{number}.jpg"))).unwrap() == photo(number));
    }
    mount.umount().ok();
}

/// Returns the paths that the daemon flushes during `work`.
fn flushes_during(world: &World, mount: &Mount<'_>, work: impl FnOnce()) -> Vec<String> {
    let pid = mount.pid().as_raw_nonzero().to_string();
    let mut strace = world.command("strace");
    strace.args(["-qq", "-f", "-y", "-o", "flushes", "-p", &pid]);
    strace.args(["-e", "trace=fsync,fdatasync,syncfs"]);
    let strace = Process::spawn(&mut strace);
    wait_until("every thread is traced", || {
        fs::read_dir(format!("/proc/{pid}/task")).unwrap().all(|task| {
            let status = fs::read_to_string(task.unwrap().path().join("status"));
            status.is_ok_and(|status| !status.contains("TracerPid:\t0\n"))
        })
    });

    work();
    drop(strace);

    let trace = fs::read_to_string(world.path("flushes")).unwrap();
    let path = |line: &str| Some(line.split_once("sync")?.1.split(['<', '>']).nth(1)?.to_owned());
    trace.lines().filter(|line| !line.contains("resumed>")).filter_map(path).collect()
}

/// Writes new files of `len` bytes, and returns the flushes that each costs on the backend and in
/// the volume's directory. Checks that the closes alone have made the files recoverable.
fn flushes_per_file(len: usize) -> (usize, usize) {
    const FILES: usize = 40;
    let world = World::mountable();
    require_programs(&["strace"]);
    let volume = world.volume(&["disk"], POLICY);
    // Timers have flushes of their own, whose number depends on the speed of the machine.
    volume.set(&[
        "commit.interval_s=3600",
        "checkpoint.delta_interval_s=3600",
        "restore_points.interval_s=0",
    ]);
    let mount = volume.mount();
    write_photos(&mount, 100..101);

    let bytes = |number: usize| Random::new(number as u64 + 1).bytes(len);
    let write = |number: usize| fs::write(mount.path(&number.to_string()), bytes(number)).unwrap();
    let flushed = flushes_during(&world, &mount, || (0..FILES).for_each(write));
    // A new shard costs one more flush, but a backend has only 1,024 of them.
    let count = |folder: PathBuf| {
        let paths = flushed.iter().map(Path::new);
        paths.filter(|path| path.starts_with(&folder) && !path.ends_with("blocks")).count()
    };
    // The division drops the fixed costs, such as the flushes of a new journal segment.
    let flushes = (count(world.path("disk")) / FILES, count(volume.dir.clone()) / FILES);
    assert_eq!(data_files(&world.path("disk"), len as u64).len(), FILES + 1);

    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    let (recovered, _) = world.recover("disk", "recovered");
    let mount = recovered.mount();
    for number in 0..FILES {
        assert!(fs::read(mount.path(&number.to_string())).unwrap() == bytes(number));
    }
    flushes
}

#[test]
fn photo_costs_three_flushes_on_a_directory_and_four_locally() {
    assert_eq!(flushes_per_file(PHOTO_BYTES), (3, 4));
}

#[test]
fn file_of_one_leaf_costs_three_flushes_on_a_directory_and_two_locally() {
    assert_eq!(flushes_per_file(750_000), (3, 2));
}

#[test]
fn power_cut_during_the_write_of_a_pack_costs_no_closed_photo() {
    let world = World::mountable();
    let volume = world.volume(&["disk"], POLICY);
    let first = volume.mount();
    write_photos(&first, 0..1);
    first.umount().ok();

    // The daemon dies when the pack of a photo has its name, and the disk then loses a part of it.
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.env("CAIRN_CRASH_AT", "backend.pack.provisional");
    command.arg("mount").arg(world.path("mnt")).args(["--volume", &volume.text()]);
    run(command, PATIENCE).ok();
    let mount = volume.mounted();
    let file = fs::File::create(mount.path("1.jpg")).unwrap();
    file.write_all_at(&photo(1), 0).unwrap();
    file.sync_all().unwrap_err();
    drop(file);
    mount.kill_leftovers();
    let is_provisional = |path: &PathBuf| path.metadata().unwrap().mode() & 0o1000 != 0;
    let pack = large_files(&world).into_iter().find(is_provisional).unwrap();
    let pack = fs::File::options().write(true).open(pack).unwrap();
    pack.write_all_at(&[0; 4096], 2 * LEAF_BYTES).unwrap();

    // The same photo again must not be taken for one that the backend has.
    let mount = volume.mount();
    write_photos(&mount, 1..2);
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    assert_recovers(&world, 0..2);
}

fn collect_garbage(volume: &Volume<'_>) {
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
}

#[test]
fn deleted_photo_frees_its_pack_at_once_and_unread() {
    let world = World::mountable();
    let volume = world.volume(&["disk"], POLICY);
    volume.set(&["restore_points.interval_s=0"]);
    let mount = volume.mount();
    write_photos(&mount, 0..3);
    volume.cairn(&["sync"]).ok();
    let before = large_files(&world);
    assert_eq!(before.len(), 3);

    // A pack that had to be read could not be freed with this damage.
    fs::remove_file(mount.path("1.jpg")).unwrap();
    let dead = fs::File::options().write(true).open(&before[1]).unwrap();
    dead.write_all_at(&vec![0; PHOTO_BYTES], 0).unwrap();
    volume.cairn(&["sync"]).ok();
    collect_garbage(&volume);

    assert_eq!(large_files(&world), [before[0].clone(), before[2].clone()]);
    mount.umount().ok();
    assert_recovers(&world, [0, 2].into_iter());
}

#[test]
fn directory_without_packs_keeps_a_file_for_each_leaf() {
    let world = World::mountable();
    let url = format!("{}&packs=0", world.backend_url("disk"));
    let volume = world.volume_on(&[url], POLICY);
    let mount = volume.mount();
    write_photos(&mount, 0..2);
    mount.umount().ok();

    assert_eq!(large_files(&world).len(), 6);
    assert!(!world.path("disk/packs").exists());
}

#[test]
fn damaged_or_lost_pack_of_a_photo_is_repaired() {
    let world = World::mountable();
    let volume = world.volume(&["disk"], POLICY);
    let mount = volume.mount();
    write_photos(&mount, 0..4);
    volume.cairn(&["sync"]).ok();

    let packs = large_files(&world);
    let open = |path: &Path| fs::File::options().write(true).open(path).unwrap();
    open(&packs[0]).write_all_at(&[0; 4096], 0).unwrap();
    open(&packs[1]).write_all_at(&[0; 4096], 2 * LEAF_BYTES).unwrap();
    open(&packs[2]).set_len(LEAF_BYTES).unwrap();
    fs::remove_file(&packs[3]).unwrap();
    world.cairn(&["pin", "verify", "--wait", &mount.text("")]).may_fail();
    volume.cairn(&["heal", "--wait"]).ok();

    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    assert_recovers(&world, 0..4);
}

#[test]
fn damaged_end_of_a_shared_pack_costs_one_photo() {
    const PHOTOS: u64 = 24;
    let small_photo = |number: u64| Random::new(number + 1).bytes(1_200_000);
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=2");
    let mount = volume.mount();
    for number in 0..PHOTOS {
        fs::write(mount.path(&format!("{number}.jpg")), small_photo(number)).unwrap();
    }

    // A backend that is added later gets the photos in batches.
    volume.cairn(&["backend", "add", &world.backend_url("disk")]).ok();
    volume.cairn(&["heal", "--wait"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    let packs = large_files(&world);
    assert!((1..PHOTOS as usize).contains(&packs.len()), "{packs:#?}");

    for pack in &packs {
        let file = fs::File::options().write(true).open(pack).unwrap();
        file.set_len(file.metadata().unwrap().len() - 8192).unwrap();
    }
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.backend_url("disk")]).may_fail();

    let mount = recovered.mount();
    let is_lost = |number: &u64| match fs::read(mount.path(&format!("{number}.jpg"))) {
        Ok(bytes) => {
            assert!(bytes == small_photo(*number));
            false
        }
        Err(_) => true,
    };
    assert_eq!((0..PHOTOS).filter(is_lost).count(), packs.len());
    mount.kill();
}

#[test]
fn edit_of_a_lost_leaf_is_named_and_can_be_overwritten() {
    let world = World::mountable();
    let volume = world.volume(&["disk"], POLICY);
    let mount = volume.mount();
    write_photos(&mount, 0..1);
    mount.umount().ok();

    let segment = world.run_ok("find", &["volume/store/segments", "-name", "*.seg"]);
    for path in [world.path(segment.trim()), large_files(&world).remove(0)] {
        fs::File::options().write(true).open(path).unwrap().write_all_at(&[0; 100], 5000).unwrap();
    }

    // A whole page is written without a look at the rest of its leaf.
    let mount = volume.mount();
    let file = fs::File::options().write(true).open(mount.path("0.jpg")).unwrap();
    file.write_all_at(&[1; 4096], LEAF_BYTES / 2).unwrap();
    drop(file);
    write_photos(&mount, 1..2);
    world.cairn(&["sync", &mount.text("1.jpg")]).ok();

    // Each failure also doubles the delay of the next retry, which then cannot meet the overwrite.
    for _ in 0..3 {
        volume.cairn(&["sync"]).fails(1, &["/0.jpg"]);
        volume.cairn(&["checkpoint", "--now"]).fails(1, &["/0.jpg"]);
    }

    write_photos(&mount, 0..1);
    volume.cairn(&["sync"]).ok();
    assert!(fs::read(mount.path("0.jpg")).unwrap() == photo(0));
    mount.umount().ok();
}

#[test]
fn edit_does_not_carry_local_damage_into_a_new_version() {
    const AT: u64 = 300_000;
    let world = World::mountable();
    let volume = world.volume(&["disk"], POLICY);
    let mount = volume.mount();
    write_photos(&mount, 0..1);
    mount.umount().ok();

    // The page is intact when it is first read, and damaged when the edit needs it.
    let mount = volume.mount();
    let file = fs::File::options().read(true).write(true).open(mount.path("0.jpg")).unwrap();
    file.read_exact_at(&mut [0; 10], AT).unwrap();
    let segment = world.run_ok("find", &["volume/store/segments", "-name", "*.seg"]);
    let segment = fs::File::options().write(true).open(world.path(segment.trim())).unwrap();
    segment.write_all_at(&[0; 100], AT + 10).unwrap();
    file.write_all_at(b"x", AT).unwrap();
    drop(file);
    mount.umount().ok();

    let mut edited = photo(0);
    edited[AT as usize] = b'x';
    let mount = volume.mount();
    assert!(fs::read(mount.path("0.jpg")).unwrap() == edited);
    mount.umount().ok();
}
