//! Tests of access times, which are buffered in memory and overlaid on inode records.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{Ino, Name, Timestamp};
use cairnfs_metadata::{InodeRecord, MetadataError};

use super::support::volume::{Storage, TestVolume, directory};
use crate::{OpenOptions, SetAttr};

fn new_volume() -> TestVolume {
    let mut volume = TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY", 1 << 20, 8 << 20);
    volume.enable_access_times();
    volume
}

fn read(volume: &TestVolume, ino: Ino) {
    read_with(volume, ino, OpenOptions::default());
}

fn read_with_noatime(volume: &TestVolume, ino: Ino) {
    read_with(volume, ino, OpenOptions { no_access_time: true, ..OpenOptions::default() });
}

fn read_with(volume: &TestVolume, ino: Ino, options: OpenOptions) {
    let handle = volume.vfs().open_file(ino, options).unwrap();
    volume.vfs().read(handle, 0, &mut [0; 16]).unwrap();
    volume.vfs().release(handle).unwrap();
}

fn reported_atime(volume: &TestVolume, ino: Ino) -> Timestamp {
    volume.vfs().attributes(ino).unwrap().atime
}

fn stored_inode(volume: &TestVolume, ino: Ino) -> InodeRecord {
    volume.namespace().inode(ino).unwrap()
}

fn advance_clock(volume: &TestVolume, seconds: u64) -> Timestamp {
    volume.clock.advance(Duration::from_secs(seconds));
    volume.clock.now()
}

/// Compares with a tolerance, because the test clock advances on every read.
#[track_caller]
fn assert_close_to(time: Timestamp, expected: Timestamp) {
    assert!(time >= expected && time.seconds - expected.seconds < 2, "{time:?}, not {expected:?}");
}

#[test]
fn reads_follow_relatime_rules() {
    let volume = new_volume();
    let ino = volume.create_file("file");
    let created_at = reported_atime(&volume, ino);

    let first_read = advance_clock(&volume, 10);
    read_with_noatime(&volume, ino);
    assert_eq!(reported_atime(&volume, ino), created_at, "O_NOATIME");

    read(&volume, ino);
    assert_close_to(reported_atime(&volume, ino), first_read);

    let first_read = reported_atime(&volume, ino);
    advance_clock(&volume, 24 * 60 * 60 - 1);
    read(&volume, ino);
    assert_eq!(reported_atime(&volume, ino), first_read, "atime is less than a day old");

    let next_day = advance_clock(&volume, 1);
    read(&volume, ino);
    assert_close_to(reported_atime(&volume, ino), next_day);
    let next_day = reported_atime(&volume, ino);

    // A later attribute change still reports the time of the read.
    advance_clock(&volume, 5);
    let set = SetAttr { mode: Some(0o600), ..SetAttr::default() };
    assert_eq!(volume.vfs().set_attributes(ino, &set).unwrap().atime, next_day);

    let after_change = advance_clock(&volume, 5);
    read(&volume, ino);
    assert_close_to(reported_atime(&volume, ino), after_change);

    // An explicitly set time wins, even if it equals the stored one.
    let stored_time = stored_inode(&volume, ino).atime;
    let set = SetAttr { atime: Some(Some(stored_time)), ..SetAttr::default() };
    assert_eq!(volume.vfs().set_attributes(ino, &set).unwrap().atime, stored_time);
    assert_eq!(reported_atime(&volume, ino), stored_time);
}

#[test]
fn atimes_are_deferred_and_survive_clean_shutdown() {
    let mut volume = new_volume();
    let one = volume.create_file("one");
    let two = volume.create_file("two");
    let marks_before = volume.namespace().marks.mark_count().unwrap();
    let read_at = advance_clock(&volume, 1);
    read(&volume, one);
    let stored_time = stored_inode(&volume, one).atime;
    assert!(stored_time < read_at, "a read commits no transaction");

    volume.vfs().base.read_times.atimes.write_batches(1).unwrap();
    assert_close_to(reported_atime(&volume, one), read_at);
    assert_eq!(stored_inode(&volume, one).atime, reported_atime(&volume, one));
    assert_eq!(
        volume.namespace().marks.mark_count().unwrap(),
        marks_before,
        "no row is marked dirty"
    );

    // An open file's in-memory record picks up the pending time when it is written.
    let handle = volume.vfs().open_file(two, OpenOptions { write: true, ..OpenOptions::default() });
    let handle = handle.unwrap();
    volume.vfs().write(handle, 0, b"bytes").unwrap();
    let read_at = advance_clock(&volume, 1);
    read(&volume, two);
    volume.vfs().base.read_times.atimes.write_batches(1).unwrap();
    assert_close_to(reported_atime(&volume, two), read_at);

    volume.vfs().flush(handle).unwrap();
    volume.vfs().release(handle).unwrap();
    assert_close_to(reported_atime(&volume, two), read_at);
    assert_eq!(stored_inode(&volume, two).atime, reported_atime(&volume, two));

    advance_clock(&volume, 100);
    let three = volume.create_file("three");
    let read_at = advance_clock(&volume, 1);
    read(&volume, three);
    volume.reopen();
    assert_close_to(stored_inode(&volume, three).atime, read_at);
}

#[test]
fn pending_atimes_are_bounded_and_skip_deleted_files() {
    let volume = new_volume();
    // Exceeding the limit would take too long, so test with a few batches.
    let inos: Vec<Ino> = (0..1500).map(|n| volume.create_file(&format!("f{n}"))).collect();
    let read_at = advance_clock(&volume, 1);
    for ino in &inos {
        read(&volume, *ino);
    }

    volume.vfs().unlink(Ino::ROOT, &Name::new("f7").unwrap()).unwrap();
    volume.vfs().base.read_times.atimes.write_batches(2).unwrap();
    let stored_count =
        || inos.iter().filter(|ino| stored_atime(&volume, **ino) >= Some(read_at)).count();
    // Two batches of 512, of which one time may be that of the deleted file.
    assert!((1023..=1024).contains(&stored_count()), "{} atimes are stored", stored_count());

    volume.vfs().base.read_times.atimes.write_batches(usize::MAX).unwrap();
    assert_eq!(stored_count(), 1499);
}

fn stored_atime(volume: &TestVolume, ino: Ino) -> Option<Timestamp> {
    match volume.namespace().inode(ino) {
        Ok(record) => Some(record.atime),
        Err(MetadataError::NotFound) => None,
        Err(error) => panic!("{error}"),
    }
}

/// An inode can have 65,000 links and a directory as many subdirectories, as on ext4.
#[test]
fn link_limit_is_65000() {
    let volume = new_volume();
    let vfs = volume.vfs();
    let name = |text: &str| Name::new(text).unwrap();
    let file = volume.create_file("file");
    let directory = directory(volume.clock.now());
    let dir = vfs.create(Ino::ROOT, &name("dir"), &directory).unwrap().ino;

    // Set the count directly instead of making 64,998 calls.
    for (ino, links) in [(file, 64_999), (dir, 64_999)] {
        let set = &mut |inode: &mut InodeRecord| {
            inode.nlink = links;
            Ok(())
        };
        volume.namespace().inodes.update_inode(ino, set).unwrap();
        vfs.base.inodes.reload(&[ino]).unwrap();
    }
    assert_eq!(vfs.link(file, Ino::ROOT, &name("last")).unwrap().nlink, 65_000);

    let emlink = rustix::io::Errno::MLINK.raw_os_error();
    assert_eq!(vfs.link(file, Ino::ROOT, &name("more")).unwrap_err().errno().0, emlink);
    vfs.create(dir, &name("last"), &directory).unwrap();
    assert_eq!(vfs.create(dir, &name("more"), &directory).unwrap_err().errno().0, emlink);

    let other = vfs.create(Ino::ROOT, &name("other"), &directory).unwrap();
    let into = (dir, &name("moved"));
    let moved =
        vfs.rename((Ino::ROOT, &name("other")), into, cairnfs_metadata::RenameMode::Replace);
    assert_eq!(moved.unwrap_err().errno().0, emlink);
    assert_eq!(vfs.lookup(Ino::ROOT, &name("other")).unwrap().0, other.ino);
}

#[test]
fn reported_times_never_go_backwards() {
    const ROUNDS: i64 = 20_000;

    let volume = new_volume();
    let ino = volume.create_file("file");
    let last_reported = AtomicI64::new(0);
    let observe = || {
        let before = last_reported.load(Ordering::SeqCst);
        let reported = volume.vfs().attributes(ino).unwrap().mtime.seconds;
        assert!(reported >= before || before == 0, "{reported} after {before}");
        before < ROUNDS
    };

    std::thread::scope(|scope| {
        scope.spawn(|| {
            for n in 1..=ROUNDS {
                let mtime = Some(Some(Timestamp { seconds: n, nanoseconds: 0 }));
                let set = SetAttr { mtime, ..SetAttr::default() };
                volume.vfs().set_attributes(ino, &set).unwrap();
                last_reported.store(n, Ordering::SeqCst);
            }
        });

        let observe = &observe;
        let volume = &volume;
        for opens in [false, false, true] {
            scope.spawn(move || {
                while observe() {
                    if opens {
                        read_with_noatime(volume, ino);
                    }
                }
            });
        }
    });
}
