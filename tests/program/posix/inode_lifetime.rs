//! Inodes stay usable without a name: atomic replacement, `O_PATH` and `O_TMPFILE`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, RenameFlags, XattrFlags};
use rustix::io::Errno;

use crate::support::{Volume, World, wait_until};

const ROUNDS: usize = 250;

fn single(world: &World) -> Volume<'_> {
    world.volume(&[], "min=1,target=1,max=1,wait_on=fsync")
}

fn tag(path: &Path) -> io::Result<Vec<u8>> {
    let mut value = [0; 64];
    let len = rustix::fs::getxattr(path, "user.tag", &mut value)?;
    Ok(value[..len].to_vec())
}

fn open_path(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?)
}

/// Returns a path through which any process can reach the descriptor's inode.
fn through(descriptor: &impl AsRawFd) -> PathBuf {
    format!("/proc/{}/fd/{}", std::process::id(), descriptor.as_raw_fd()).into()
}

fn make_file(path: &Path) {
    fs::write(path, "whole").unwrap();
    rustix::fs::setxattr(path, "user.tag", b"tag", XattrFlags::empty()).unwrap();
}

fn read_file(path: &Path) -> io::Result<()> {
    assert_eq!(fs::read(path)?, b"whole");
    assert_eq!(fs::metadata(path)?.len(), 5);
    assert_eq!(tag(path)?, b"tag");
    // Once the inode is held, nothing may fail.
    let held = open_path(path)?;
    assert_eq!(fs::read(through(&held)).unwrap(), b"whole");
    assert_eq!(tag(&through(&held)).unwrap(), b"tag");
    Ok(())
}

/// Runs `read` in two threads while `change` runs [`ROUNDS`] times. `ENOENT` is accepted only if
/// the change leaves the name absent for a moment.
fn race(absent_at_times: bool, change: impl Fn(), read: impl Fn() -> io::Result<()> + Sync) {
    struct SetOnDrop<'a>(&'a AtomicBool);
    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Release);
        }
    }

    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                while !done.load(Ordering::Acquire) {
                    match read() {
                        Err(e) if absent_at_times && e.kind() == io::ErrorKind::NotFound => {}
                        result => result.unwrap(),
                    }
                }
            });
        }

        let _done = SetOnDrop(&done);
        (0..ROUNDS).for_each(|_| change());
    });
}

/// Races every kind of change. It also runs on the local disk, to show that the assertions are no
/// stricter than a native filesystem.
fn race_every_change(root: &Path) {
    let at = |name: &str| root.join(name);
    let rename = |from: &str, to: &str, flags| {
        rustix::fs::renameat_with(CWD, at(from), CWD, at(to), flags).unwrap();
    };
    let replace = RenameFlags::empty();
    let listed = |name: &str| {
        let names = fs::read_dir(root)?.collect::<io::Result<Vec<_>>>()?;
        assert!(!names.is_empty());
        read_file(&at(name))
    };

    fs::create_dir(at("elsewhere")).unwrap();
    make_file(&at("file"));
    for temporary in ["new", "elsewhere/new"] {
        let change = || {
            make_file(&at(temporary));
            rename(temporary, "file", replace);
        };
        race(false, change, || listed("file"));
    }

    let exchange = || {
        make_file(&at("other"));
        rename("other", "file", RenameFlags::EXCHANGE);
        fs::remove_file(at("other")).unwrap();
    };
    race(false, exchange, || read_file(&at("file")));

    let relink = || {
        make_file(&at("other"));
        fs::remove_file(at("file")).unwrap();
        fs::hard_link(at("other"), at("file")).unwrap();
        fs::remove_file(at("other")).unwrap();
    };
    race(true, relink, || listed("file"));

    symlink("target", at("link")).unwrap();
    let change = || {
        symlink("target", at("new")).unwrap();
        rename("new", "link", replace);
    };
    race(false, change, || {
        assert_eq!(fs::read_link(at("link"))?, Path::new("target"));
        let held = open_path(&at("link"))?;
        assert_eq!(rustix::fs::readlinkat(&held, "", [])?.as_bytes(), b"target");
        Ok(())
    });

    let make_directory = || {
        fs::create_dir(at("new")).unwrap();
        rustix::fs::setxattr(at("new"), "user.tag", b"tag", XattrFlags::empty()).unwrap();
        rename("new", "directory", replace);
    };

    let read_directory = || {
        assert!(fs::metadata(at("directory"))?.is_dir());
        let held = open_path(&at("directory"))?;
        assert_eq!(tag(&through(&held)).unwrap(), b"tag");
        Ok(())
    };

    make_directory();
    race(false, make_directory, read_directory);
    let recreate = || {
        fs::remove_dir(at("directory")).unwrap();
        make_directory();
    };
    race(true, recreate, read_directory);
}

#[test]
fn racing_lookups_match_local_disk() {
    let world = World::mountable();
    race_every_change(&world.make_dir("disk"));
    let volume = single(&world);
    let mount = volume.mount();
    race_every_change(&mount.at);
    // A leaked kernel reference would keep a replaced file.
    wait_until("replaced files are deleted", || volume.status()["files"] == 1);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn a_program_starts_while_it_is_replaced() {
    let world = World::mountable();
    let volume = single(&world);
    let mount = volume.mount();
    // `cp` writes it: a fork of this process would inherit the descriptor and cause ETXTBSY.
    let install = || {
        assert!(
            Command::new("cp").arg("/bin/true").arg(mount.path("new")).status().unwrap().success()
        );
        fs::rename(mount.path("new"), mount.path("true")).unwrap();
    };

    let run = |path: &Path| Command::new(path).status().map(|status| assert!(status.success()));
    install();
    race(false, install, || run(&mount.path("true")));
    let held = open_path(&mount.path("true")).unwrap();
    fs::remove_file(mount.path("true")).unwrap();
    run(&through(&held)).unwrap();
    drop(held);
    mount.umount().ok();
}

#[test]
fn an_unlinked_inode_lives_until_the_kernel_forgets_it() {
    let world = World::mountable();
    let volume = single(&world);
    let mount = volume.mount();
    make_file(&mount.path("file"));
    volume.cairn(&["sync"]).ok();
    let held = open_path(&mount.path("file")).unwrap();
    fs::remove_file(mount.path("file")).unwrap();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    let path = through(&held);
    assert_eq!(fs::metadata(&path).unwrap().nlink(), 0);
    assert_eq!(tag(&path).unwrap(), b"tag");

    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    File::options().append(true).open(&path).unwrap().write_all(b" and more").unwrap();
    assert_eq!(fs::read(&path).unwrap(), b"whole and more");
    drop(held);
    wait_until("the file is deleted", || volume.status()["files"] == 0);
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn unlink_frees_the_quota_before_it_returns() {
    let world = World::mountable();
    let volume = single(&world);
    let mount = volume.mount();
    fs::create_dir(mount.path("d")).unwrap();
    world.cairn(&["quota", "set", &mount.text("d"), "--size", "1000"]).ok();
    let is_refused = |result: io::Result<()>| {
        result.is_err_and(|error| error.raw_os_error() == Some(Errno::DQUOT.raw_os_error()))
    };
    fs::write(mount.path("d/old"), [1; 900]).unwrap();

    // An open file stays charged, and the kernel's RELEASE is asynchronous.
    let is_closed = || volume.cairn(&["stats"]).ok().stdout.contains("cairn_vfs_open_files 0\n");
    wait_until("the file is closed", is_closed);
    let held = open_path(&mount.path("d/old")).unwrap();
    fs::remove_file(mount.path("d/old")).unwrap();
    fs::write(mount.path("d/new"), [2; 900]).unwrap();

    // Both unlinked files and O_TMPFILE files count towards the quota.
    let reopened = File::options().write(true).open(through(&held)).unwrap();
    assert!(is_refused(reopened.write_all_at(&[3; 50], 900)));

    let unnamed = tmpfile(&mount.path("d"), OFlags::empty());
    assert!(is_refused(unnamed.write_all_at(&[4; 200], 0)));
    drop((held, reopened, unnamed));
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

fn tmpfile(directory: &Path, flags: OFlags) -> File {
    let flags = flags | OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    rustix::fs::open(directory, flags, Mode::from_raw_mode(0o600)).unwrap().into()
}

fn give_name(file: &impl AsRawFd, name: &Path) -> Result<(), Errno> {
    rustix::fs::linkat(CWD, through(file), CWD, name, AtFlags::SYMLINK_FOLLOW)
}

#[test]
fn a_tmpfile_is_invisible_until_it_is_linked() {
    let world = World::mountable();
    let volume = single(&world);
    let mount = volume.mount();
    let [kept, dropped, closed] = [(); 3].map(|()| tmpfile(&mount.at, OFlags::empty()));
    let exclusive = tmpfile(&mount.at, OFlags::EXCL);
    for file in [&kept, &dropped, &closed, &exclusive] {
        file.write_all_at(b"bytes", 0).unwrap();
        let meta = file.metadata().unwrap();
        assert_eq!((meta.nlink(), meta.mode() & 0o7777, meta.len()), (0, 0o600, 5));
    }

    assert_eq!(fs::read_dir(&mount.at).unwrap().count(), 0);
    assert_eq!(give_name(&exclusive, &mount.path("exclusive")), Err(Errno::NOENT));
    give_name(&kept, &mount.path("kept")).unwrap();
    assert_eq!(kept.metadata().unwrap().nlink(), 1);

    let held = rustix::fs::open(through(&closed), OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    let held = held.unwrap();
    drop(closed);
    give_name(&held, &mount.path("closed")).unwrap();
    drop((kept, dropped, exclusive, held));
    wait_until("the unnamed files are deleted", || volume.status()["files"] == 2);
    mount.umount().ok();

    let mount = volume.mount();
    for name in ["kept", "closed"] {
        assert_eq!(fs::read(mount.path(name)).unwrap(), b"bytes");
    }
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn a_tmpfile_synced_before_it_is_linked_can_be_recovered() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,max=2,level=ALL");
    let mount = volume.mount();
    let [linked, unlinked] = [(); 2].map(|()| tmpfile(&mount.at, OFlags::empty()));
    for (file, bytes) in [(&linked, b"linked"), (&unlinked, b"hidden")] {
        file.write_all_at(bytes, 0).unwrap();
        file.sync_all().unwrap();
    }

    give_name(&linked, &mount.path("file")).unwrap();
    File::open(&mount.at).unwrap().sync_all().unwrap();
    mount.kill();
    drop((linked, unlinked));

    let (recovered, _) = world.recover("b", "recovered");
    let mount = recovered.mount_with(&["-o", "ro"]);
    assert_eq!(fs::read(mount.path("file")).unwrap(), b"linked");
    assert_eq!(fs::read_dir(&mount.at).unwrap().count(), 1);
    mount.umount().ok();
}
