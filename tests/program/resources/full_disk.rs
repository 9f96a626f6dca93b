//! Tests of full disks, using small loop-mounted filesystems.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Volume, World, cannot_run, detach, wait_until};

pub(super) const MIB: usize = 1 << 20;

/// A dedicated ext4 filesystem, unmounted on drop.
pub(crate) struct Disk {
    pub at: PathBuf,
}

impl Disk {
    pub fn new(world: &World, name: &str, mib: u64) -> Self {
        Self::format(world, name, mib, &[])
    }

    pub fn with_inodes(world: &World, name: &str, mib: u64, inodes: u32) -> Self {
        Self::format(world, name, mib, &["-N", &inodes.to_string()])
    }

    fn format(world: &World, name: &str, mib: u64, options: &[&str]) -> Self {
        let image = world.path(&format!("{name}.img"));
        let at = world.make_dir(name);
        File::create(&image).unwrap().set_len(mib * MIB as u64).unwrap();
        let run = |program: &str, words: &[&str], paths: &[&Path]| {
            let output = Command::new(program).args(words).args(paths).output();
            match output {
                Ok(output) if output.status.success() => Ok(()),
                Ok(output) => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
                Err(error) => Err(format!("{program}: {error}")),
            }
        };

        let made = run("mkfs.ext4", &[&["-q", "-F", "-m", "0"], options].concat(), &[&image])
            .and_then(|()| run("mount", &["-o", "loop"], &[&image, &at]));
        match made {
            Ok(()) => Self { at },
            Err(reason) => {
                cannot_run(&format!("no filesystem in a file: {}", reason.trim()));
            }
        }
    }

    /// Loses everything that has not reached the disk, and mounts the rest again.
    pub fn cut_power(&self) {
        // EXT4_IOC_SHUTDOWN with EXT4_GOING_FLAGS_NOLOGFLUSH.
        let shut_down = "import fcntl, os, struct, sys\n\
            disk = os.open(sys.argv[1], os.O_RDONLY)\n\
            assert os.major(os.fstat(disk).st_dev) == 7 and os.path.ismount(sys.argv[1])\n\
            fcntl.ioctl(disk, 0x8004587D, struct.pack('I', 2))";

        // A copy gets a new loop device, even if another mount namespace still holds the old one.
        let script = r#"python3 -c "$1" "$0" && umount -l "$0" && cp "$0.img" "$0.new" &&
            mv "$0.new" "$0.img" && mount -o loop "$0.img" "$0""#;
        let done = Command::new("sh").args(["-c", script]).arg(&self.at).arg(shut_down).output();
        assert!(done.as_ref().unwrap().status.success(), "{done:?}");
    }

    /// Lets another program take all free space but `left` bytes.
    pub fn fill(&self, left: u64) {
        let mut ballast =
            File::options().create(true).append(true).open(self.at.join("ballast")).unwrap();
        for size in [MIB, 1024] {
            let zeros = vec![0; size];
            while self.free() >= left + size as u64 && ballast.write_all(&zeros).is_ok() {}
            ballast.sync_all().unwrap();
        }
    }

    pub fn free(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.at).unwrap();
        stat.f_bavail * stat.f_frsize
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        detach(&self.at);
    }
}

fn bytes_of(number: usize) -> Vec<u8> {
    let len = MIB / 2 + (number * 77_777) % MIB;
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(number as u64).fill(&mut bytes);
    bytes
}

/// Writes and syncs a file, returning the first error from any step.
fn copy_in(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

pub(super) fn volume_at<'w>(world: &'w World, dir: PathBuf, words: &[&str]) -> Volume<'w> {
    let text = dir.to_str().unwrap().to_owned();
    let mut all = vec!["init", "--volume", &text];
    all.extend_from_slice(words);
    world.cairn(&all).ok();
    let volume = Volume { world, dir };
    // A point before a deletion keeps the data until the disk is nearly full.
    volume.disable_burst_points();
    volume
}

#[test]
fn restore_points_give_up_their_space_on_a_full_disk() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 256);
    let volume = volume_at(&world, disk.at.join("volume"), &["--policy", "min=1,target=1,max=1"]);
    volume.cairn(&["config", "set", "restore_points.quiet_s=2"]).ok();
    let mount = volume.mount();
    for round in 0..5 {
        let numbers = || round * 60..round * 60 + 60;
        let path = |number: usize| mount.path(&number.to_string());
        for number in numbers() {
            wait_until("the file fits", || copy_in(&path(number), &bytes_of(number)).is_ok());
        }
        numbers().for_each(|number| fs::remove_file(path(number)).unwrap());
    }
}

#[test]
fn full_disk_returns_enospc_and_recovers() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 256);
    let volume = volume_at(&world, disk.at.join("volume"), &["--policy", "min=1,target=1,max=1"]);
    let mount = volume.mount();
    let path = |number: usize| mount.path(&format!("file-{number}"));

    // Write a single file larger than the disk.
    let large = mount.path("large");
    let mut file = File::create(&large).unwrap();
    let chunk = bytes_of(1);
    let refused = (0..400).find_map(|_| file.write_all(&chunk).err()).unwrap();
    assert_eq!(refused.kind(), ErrorKind::StorageFull, "{refused}");
    drop(file);
    fs::remove_file(&large).unwrap();
    wait_until("the space is reclaimed", || disk.free() > 150 * MIB as u64);

    for round in 0..2 {
        let mut held: Vec<usize> = Vec::new();
        let mut refused = 0;
        // Continue after ENOSPC, so that small writes use the space that large ones left.
        for number in round * 1000..round * 1000 + 400 {
            match copy_in(&path(number), &bytes_of(number)) {
                Ok(()) => held.push(number),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::StorageFull, "file {number}: {error}");
                    refused += 1;
                    if refused == 5 {
                        break;
                    }
                }
            }
        }

        assert_eq!(refused, 5, "the disk was never full: {} bytes free", disk.free());
        assert!(held.len() > 80, "only {} files fit", held.len());
        for number in &held {
            assert!(fs::read(path(*number)).unwrap() == bytes_of(*number), "file {number}");
        }

        // Deleting needs no free space.
        let (gone, kept) = held.split_at(held.len() / 2);
        for number in gone {
            fs::remove_file(path(*number)).unwrap();
        }

        wait_until("writes succeed again", || copy_in(&mount.path("again"), &bytes_of(7)).is_ok());
        wait_until("the space is reclaimed", || disk.free() > 100 * MIB as u64);
        assert!(fs::read(mount.path("again")).unwrap() == bytes_of(7));
        volume.cairn(&["fsck", "--deep"]).ok();
        for number in kept {
            assert!(fs::read(path(*number)).unwrap() == bytes_of(*number), "file {number}");
        }

        for entry in fs::read_dir(&mount.at).unwrap() {
            fs::remove_file(entry.unwrap().path()).unwrap();
        }
        wait_until("the space is reclaimed", || disk.free() > 150 * MIB as u64);
    }

    fs::write(mount.path("last"), b"x").unwrap();
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("last")).unwrap(), b"x");
    mount.umount().ok();
}

#[test]
fn df_space_is_writable_and_enospc_comes_at_write() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 224);
    let volume = volume_at(&world, disk.at.join("volume"), &["--policy", "min=1,target=1,max=1"]);
    // Raise the memory limits above the size of the disk.
    let config = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&config).unwrap();
    let text = text.replace("dirty_bytes = \"64MiB\"", "dirty_bytes = \"400MiB\"");
    fs::write(&config, text.replace("memory_bytes = \"512MiB\"", "memory_bytes = \"2GiB\""))
        .unwrap();

    let mount = volume.mount();
    let left = || {
        let stat = rustix::fs::statvfs(&mount.at).unwrap();
        (stat.f_bavail * stat.f_frsize) as usize
    };

    // Small files that are open and uncommitted all stay in memory.
    let mut open = Vec::new();
    let refused = loop {
        let number = open.len();
        let path = mount.path(&format!("small-{number}"));
        let mut file = match File::create(&path) {
            Ok(file) => file,
            Err(error) => break error,
        };
        let mut bytes = vec![0; 100_000];
        fastrand::Rng::with_seed(number as u64).fill(&mut bytes);

        let before = left();
        match file.write_all(&bytes) {
            Ok(()) => open.push(file),
            Err(error) => {
                assert!(before < 8 * MIB, "refused with {before} bytes left: {error}");
                break error;
            }
        }
        assert!(number < 4000, "writes should fail once the disk is full");
    };
    assert_eq!(refused.kind(), ErrorKind::StorageFull, "{refused}");
    assert!(open.len() > 300, "{}", open.len());

    for (number, file) in open.iter().enumerate() {
        file.sync_all().unwrap_or_else(|e| panic!("file {number} of {}: {e}", open.len()));
    }
    drop(open);
    for entry in fs::read_dir(&mount.at).unwrap() {
        fs::remove_file(entry.unwrap().path()).unwrap();
    }
    wait_until("the space is reclaimed", || left() > 60 * MIB);

    // Write a file as large as df allows, minus 8 MiB that a GC pack may reserve and 8 MiB for
    // metadata.
    let mut bytes = vec![0; left() - 16 * MIB];
    fastrand::Rng::with_seed(9).fill(&mut bytes);
    copy_in(&mount.path("large"), &bytes).unwrap();
    assert!(fs::read(mount.path("large")).unwrap() == bytes);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn full_disk_allows_mount_and_delete() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 192);
    let volume = volume_at(&world, disk.at.join("volume"), &["--policy", "min=1,target=1,max=1"]);
    let mount = volume.mount();
    for number in 0..20 {
        copy_in(&mount.path(&format!("file-{number}")), &bytes_of(number)).unwrap();
    }
    mount.umount().ok();

    // Fill the disk from outside, leaving only the space that metadata needs for deletions.
    let ballast = disk.at.join("ballast");
    let taken = disk.free().saturating_sub(40 * MIB as u64) as usize;
    fs::write(&ballast, vec![7; taken]).unwrap();
    let mount = volume.mount();
    let refused = copy_in(&mount.path("more"), &bytes_of(3)).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::StorageFull, "{refused}");
    assert!(fs::read(mount.path("file-3")).unwrap() == bytes_of(3));

    for number in 0..10 {
        fs::remove_file(mount.path(&format!("file-{number}"))).unwrap();
    }

    fs::remove_file(&ballast).unwrap();
    wait_until("writes succeed again", || copy_in(&mount.path("new"), &bytes_of(50)).is_ok());
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn full_backend_is_reported_and_catches_up() {
    let world = World::mountable();
    let disk = Disk::new(&world, "small", 96);
    let ballast = disk.at.join("ballast");

    // Leave about 12 MiB free.
    let taken = disk.free().saturating_sub(12 * MIB as u64) as usize;
    fs::write(&ballast, vec![7; taken]).unwrap();
    let url = format!("file://{}?id=small&domain=small", disk.at.join("b").display());
    let words = ["--backend", &url, "--policy", "min=1,target=2,max=2"];
    let volume = volume_at(&world, world.path("volume"), &words);
    let mount = volume.mount();
    for number in 0..40 {
        copy_in(&mount.path(&format!("file-{number}")), &bytes_of(number)).unwrap();
    }

    let small = || {
        let status = volume.status();
        let all = status["backends"].as_array().unwrap().clone();
        let backend = all.into_iter().find(|backend| backend["id"] == "small").unwrap();
        (status["queue"]["pending"].as_u64().unwrap(), backend)
    };
    wait_until("the backend is reported full", || small().1["state"] == "full");
    let (pending, backend) = small();
    assert!(pending > 0, "{backend}");
    assert!(!backend["last_error"].as_str().unwrap().is_empty(), "{backend}");

    fs::remove_file(&ballast).unwrap();
    wait_until("the queue is empty", || small().0 == 0);
    assert_eq!(small().1["state"], "up");
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();

    // The backend is complete, so the volume can be recovered from it.
    fs::remove_dir_all(&volume.dir).unwrap();
    let back = world.path("back").to_str().unwrap().to_owned();
    world.cairn(&["recover", "--from", &url, "--volume", &back, "--full"]).ok();
    let volume = Volume { world: &world, dir: world.path("back") };
    let mount = volume.mount();
    for number in 0..40 {
        let bytes = fs::read(mount.path(&format!("file-{number}"))).unwrap();
        assert!(bytes == bytes_of(number), "file {number}");
    }
    mount.umount().ok();
}
