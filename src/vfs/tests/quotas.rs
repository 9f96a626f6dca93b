//! Tests quota accounting before and after writes are committed.

use std::sync::Arc;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{Checks, InodeFlags, QuotaLimits, RenameMode};
use rustix::io::Errno;

use super::support::volume::{Storage, TestVolume};
use crate::{HandleId, OpenOptions, SetAttr, Vfs, VfsError};

const POLICY: &str = "min=1,target=1,max=1,level=LOCAL_DURABILITY,wait_on=fsync";
const FALLOC_KEEP: i32 = 1;

fn name(text: &str) -> Name {
    Name::new(text.as_bytes()).unwrap()
}

fn byte_limit(limit: u64) -> QuotaLimits {
    QuotaLimits { bytes: Some(limit), inodes: None }
}

fn create(vfs: &Vfs, parent: Ino, text: &str, kind: FileKind) -> Ino {
    vfs.make(parent, &name(text), kind, (0o755, 0), (0, 0), b"").unwrap().ino
}

fn open(vfs: &Vfs, ino: Ino) -> HandleId {
    vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap()
}

fn open_truncating(vfs: &Vfs, ino: Ino) -> HandleId {
    let options = OpenOptions { write: true, truncate: true, ..OpenOptions::default() };
    vfs.open_file(ino, options).unwrap()
}

fn new_volume() -> TestVolume {
    TestVolume::new(Storage::Embedded, POLICY, 8 << 10, 64 << 10)
}

/// Asserts that a check of the metadata finds no problem.
#[track_caller]
fn assert_consistent(volume: &TestVolume) {
    assert_eq!(volume.namespace().check(false, &mut |problem| panic!("{problem}")).unwrap(), 0);
}

fn errno<T>(result: Result<T, VfsError>) -> Errno {
    match result {
        Ok(_) => panic!("the operation should fail"),
        Err(error) => Errno::from_raw_os_error(error.errno().0),
    }
}

fn used_bytes(vfs: &Vfs, ino: Ino) -> u64 {
    let quotas = vfs.namespace().quotas_at(ino).unwrap();
    quotas.iter().find(|quota| quota.ino == ino).unwrap().bytes
}

#[test]
fn uncommitted_writes_count_against_quota() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let top = create(vfs, Ino::ROOT, "top", FileKind::Directory);
    vfs.set_quota(top, byte_limit(100_000)).unwrap();
    let file = create(vfs, top, "file", FileKind::File);
    let handle = open(vfs, file);

    vfs.write(handle, 0, &vec![1; 60_000]).unwrap();
    assert_eq!(used_bytes(vfs, top), 60_000, "staged bytes count");
    assert_eq!(errno(vfs.write(handle, 60_000, &vec![1; 40_001])), Errno::DQUOT);
    assert_eq!(
        errno(vfs.write(handle, 1 << 30, &[1])),
        Errno::DQUOT,
        "holes count toward the quota"
    );
    assert_eq!(errno(vfs.fallocate(handle, 0..100_001, 0)), Errno::DQUOT);

    vfs.fallocate(handle, 0..100_001, FALLOC_KEEP).unwrap();
    vfs.write(handle, 0, &vec![2; 60_000]).unwrap();
    assert_eq!(used_bytes(vfs, top), 60_000, "overwrites are allowed");

    vfs.commit_all().unwrap();
    assert_eq!(used_bytes(vfs, top), 60_000, "committed bytes count");
    vfs.write(handle, 60_000, &vec![1; 40_000]).unwrap();
    vfs.release(handle).unwrap();

    // A file can be rewritten at the limit.
    let handle = open_truncating(vfs, file);
    assert_eq!(used_bytes(vfs, top), 0);
    vfs.write(handle, 0, &vec![3; 100_000]).unwrap();
    assert_eq!(errno(vfs.write(handle, 100_000, &[1])), Errno::DQUOT);
    vfs.release(handle).unwrap();

    // A copy that shares content uses no disk space, but its length counts against the quota.
    let second = create(vfs, top, "second", FileKind::File);
    let from = open(vfs, file);
    vfs.commit_all().unwrap();
    let to = open(vfs, second);
    assert_eq!(errno(vfs.copy_range((from, 0), (to, 0), 100_000)), Errno::DQUOT);
    vfs.release(from).unwrap();

    // An unlinked file counts until it is closed.
    vfs.unlink(top, &name("file")).unwrap();
    assert_eq!(used_bytes(vfs, top), 0);
    vfs.write(to, 0, &vec![1; 100_000]).unwrap();
    vfs.unlink(top, &name("second")).unwrap();
    assert_eq!(used_bytes(vfs, top), 100_000);
    vfs.release(to).unwrap();
    assert_eq!(used_bytes(vfs, top), 0);
    assert_consistent(&volume);
}

#[test]
fn quota_charge_moves_with_dirty_file() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let small = create(vfs, Ino::ROOT, "small", FileKind::Directory);
    let large = create(vfs, Ino::ROOT, "large", FileKind::Directory);
    vfs.set_quota(small, byte_limit(10_000)).unwrap();
    vfs.set_quota(large, byte_limit(50_000)).unwrap();

    let file = create(vfs, large, "file", FileKind::File);
    let handle = open(vfs, file);
    vfs.write(handle, 0, &[1; 9_000]).unwrap();
    let rename = |from: Ino, to: Ino, text: &str| {
        vfs.rename((from, &name(text)), (to, &name(text)), RenameMode::Replace)
    };

    rename(large, small, "file").unwrap();
    assert_eq!((used_bytes(vfs, small), used_bytes(vfs, large)), (9_000, 0));
    assert_eq!(errno(vfs.write(handle, 9_000, &[1; 1_001])), Errno::DQUOT);

    vfs.commit_all().unwrap();
    rename(small, large, "file").unwrap();
    vfs.write(handle, 9_000, &[1; 3_000]).unwrap();
    assert_eq!(errno(rename(large, small, "file")), Errno::DQUOT);
    assert_eq!((used_bytes(vfs, small), used_bytes(vfs, large)), (0, 12_000));
    assert_eq!(errno(vfs.link(file, small, &name("link"))), Errno::XDEV);

    create(vfs, large, "dir", FileKind::Directory);
    assert_eq!(errno(rename(large, small, "dir")), Errno::XDEV);
    vfs.release(handle).unwrap();
    vfs.commit_all().unwrap();
    assert_eq!((used_bytes(vfs, small), used_bytes(vfs, large)), (0, 12_000));
    assert_consistent(&volume);
}

#[test]
fn new_quota_counts_dirty_data_across_restart() {
    let mut volume = new_volume();
    let vfs = volume.vfs().clone();
    let top = create(&vfs, Ino::ROOT, "top", FileKind::Directory);
    let file = create(&vfs, top, "file", FileKind::File);
    let handle = open(&vfs, file);
    vfs.write(handle, 0, &vec![1; 40_000]).unwrap();

    // Usage is twice the new limit; only growth is rejected.
    let quota = vfs.set_quota(top, byte_limit(20_000)).unwrap();
    assert_eq!(quota.bytes, 40_000);
    assert_eq!(errno(vfs.write(handle, 40_000, &[1])), Errno::DQUOT);

    vfs.write(handle, 0, &vec![2; 40_000]).unwrap();
    vfs.fsync(handle).unwrap();
    vfs.write(handle, 0, &[3; 100]).unwrap();
    drop(vfs);
    volume.kill();

    let vfs = volume.vfs();
    assert_eq!(used_bytes(vfs, top), 40_000, "synced bytes count after a restart");

    vfs.commit_all().unwrap();
    assert_eq!(used_bytes(vfs, top), 40_000);

    vfs.set_quota(Ino::ROOT, byte_limit(41_000)).unwrap();
    let other = create(vfs, Ino::ROOT, "other", FileKind::File);
    let handle = open(vfs, other);
    assert_eq!(
        errno(vfs.write(handle, 0, &[1; 1_001])),
        Errno::NOSPC,
        "the volume quota gives ENOSPC"
    );

    let stat = vfs.stat_fs(Ino::ROOT).unwrap();
    assert_eq!((stat.capacity, stat.free, stat.available), (41_000, 1_000, 1_000));

    let stat = vfs.stat_fs(file).unwrap();
    assert_eq!((stat.capacity, stat.free, stat.available), (20_000, 0, 0));
    vfs.write(handle, 0, &[1; 1_000]).unwrap();
    vfs.release(handle).unwrap();
    assert_consistent(&volume);
}

#[test]
fn lookups_hold_no_inodes_in_memory() {
    let volume = new_volume();
    let vfs = volume.vfs();
    for n in 0..2_000 {
        create(vfs, Ino::ROOT, &format!("f{n}"), FileKind::File);
    }

    let (opened_ino, _) = vfs.lookup(Ino::ROOT, &name("f7")).unwrap();
    let handle = open(vfs, opened_ino);
    assert_eq!(vfs.nodes_held(), 1);

    for n in 0..2_000 {
        let (ino, _) = vfs.lookup(Ino::ROOT, &name(&format!("f{n}"))).unwrap();
        vfs.attributes(ino).unwrap();
        vfs.list_xattrs(ino).unwrap();
        vfs.set_attributes(ino, &SetAttr { mode: Some(0o600), ..SetAttr::default() }).unwrap();
    }
    assert_eq!(vfs.nodes_held(), 1, "only open files are held");

    vfs.release(handle).unwrap();
    assert_eq!(vfs.nodes_held(), 0);
}

/// The quota that concurrent writers share, in bytes.
const SHARED_LIMIT: u64 = 300_000;

/// Appends to a new file in `top` until the quota refuses a write, and returns the file's size.
fn write_until_full(vfs: &Arc<Vfs>, top: Ino, writer: u8) -> u64 {
    let file = create(vfs, top, &format!("f{writer}"), FileKind::File);
    let handle = open(vfs, file);
    let mut offset = 0;
    loop {
        match vfs.write(handle, offset, &[writer; 1_000]) {
            Ok(size) => offset = size,
            Err(error) => {
                assert_eq!(errno::<()>(Err(error)), Errno::DQUOT);
                break;
            }
        }
        assert!(used_bytes(vfs, top) <= SHARED_LIMIT);

        if offset % 7_000 == 0 {
            vfs.fsync(handle).unwrap();
        }
    }

    vfs.release(handle).unwrap();
    offset
}

#[test]
fn concurrent_writers_fill_quota_exactly() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let top = create(vfs, Ino::ROOT, "top", FileKind::Directory);
    vfs.set_quota(top, byte_limit(SHARED_LIMIT)).unwrap();

    let written: u64 = std::thread::scope(|scope| {
        let writers: Vec<_> =
            (0..6).map(|n| scope.spawn(move || write_until_full(vfs, top, n))).collect();
        writers.into_iter().map(|writer| writer.join().unwrap()).sum()
    });
    assert_eq!((written, used_bytes(vfs, top)), (SHARED_LIMIT, SHARED_LIMIT));

    vfs.commit_all().unwrap();
    assert_eq!(used_bytes(vfs, top), SHARED_LIMIT);
    assert_consistent(&volume);
}

#[test]
fn import_overrides_the_flags_of_names() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let top = create(vfs, Ino::ROOT, "top", FileKind::Directory);
    let file = create(vfs, top, "file", FileKind::File);
    let directory = create(vfs, top, "directory", FileKind::Directory);
    for ino in [top, file, directory] {
        vfs.set_inode_flags(ino, InodeFlags { immutable: true, append_only: false }).unwrap();
    }

    assert_eq!(errno(vfs.link(file, top, &name("link"))), Errno::PERM);
    vfs.link_ignoring_flags(file, top, &name("link")).unwrap();
    vfs.rename_ignoring_flags(top, &name("link"), &name("renamed")).unwrap();

    for entry in ["renamed", "file", "directory"].map(name) {
        assert_eq!(errno(vfs.remove_unannounced(top, &entry, Checks::All)), Errno::PERM);
        vfs.remove_unannounced(top, &entry, Checks::IgnoreFlags).unwrap();
    }
    assert_consistent(&volume);
}
