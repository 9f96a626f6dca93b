//! Ticks of the commit timer at chosen times, followed by power cuts.

use std::time::{Duration, Instant};

use cairnfs_backends::MemoryBackend;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::RenameMode;

use super::support::volume::{Storage, TestVolume};
use crate::{CommitIntervals, HandleId, OpenOptions, SetAttr, Vfs};

const INTERVALS: CommitIntervals =
    CommitIntervals { local: Duration::from_mins(50), replication: Duration::from_hours(10) };

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn local_volume() -> TestVolume {
    TestVolume::new(Storage::Simulated, "level=LOCAL_DURABILITY", 1024, 1 << 20)
}

fn create(vfs: &Vfs, parent: Ino, text: &str) -> (Ino, HandleId) {
    let ino = vfs.make(parent, &name(text), FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino;
    (ino, vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap())
}

fn read(vfs: &Vfs, ino: Ino) -> Vec<u8> {
    let handle = vfs.open_file(ino, OpenOptions::default()).unwrap();
    let mut bytes = vec![0; vfs.attributes(ino).unwrap().size as usize];
    assert_eq!(vfs.read(handle, 0, &mut bytes).unwrap(), bytes.len());
    vfs.release(handle).unwrap();
    bytes
}

fn tick_after(vfs: &Vfs, delay: Duration) {
    vfs.write.interval.commit_tick(INTERVALS, Instant::now() + delay).unwrap();
}

/// Ticks at the latest moment at which a flush must start.
fn tick_when_due(vfs: &Vfs) {
    tick_after(vfs, INTERVALS.local * 4 / 5);
}

#[test]
fn open_files_survive_a_power_cut_without_being_hashed() {
    for seed in 0..60 {
        let mut volume = local_volume();
        let mut random = fastrand::Rng::with_seed(seed);
        let (ino, mut handle) = create(volume.vfs(), Ino::ROOT, "file");
        let mut model = Vec::new();
        for _ in 0..3 {
            let vfs = volume.vfs();
            // Commit what the last power cut left, so that the next changes have a base.
            vfs.commit_all().unwrap();
            let hashed = vfs.write.builder.hashed_bytes();
            for _ in 0..random.usize(1..12) {
                let offset = if random.bool() { model.len() } else { random.usize(..=model.len()) };
                if random.u8(..6) == 0 {
                    let size = Some(offset as u64);
                    vfs.set_attributes(ino, &SetAttr { size, ..SetAttr::default() }).unwrap();
                    model.truncate(offset);
                } else {
                    let data = vec![random.u8(1..); random.usize(1..900)];
                    vfs.write(handle, offset as u64, &data).unwrap();
                    model.resize(model.len().max(offset + data.len()), 0);
                    model[offset..][..data.len()].copy_from_slice(&data);
                }

                if random.bool() {
                    tick_when_due(vfs);
                }
            }

            tick_when_due(vfs);
            assert_eq!(vfs.write.builder.hashed_bytes(), hashed, "seed {seed}");

            volume.cut_power(&mut random);
            assert!(read(volume.vfs(), ino) == model, "seed {seed}");

            let write = OpenOptions { write: true, ..OpenOptions::default() };
            handle = volume.vfs().open_file(ino, write).unwrap();
        }
    }
}

#[test]
fn a_rename_and_a_new_mtime_survive_a_power_cut() {
    for seed in 0..20 {
        let mut volume = local_volume();
        let vfs = volume.vfs();
        let created =
            vfs.make(Ino::ROOT, &name("part"), FileKind::Directory, (0o755, 0), (0, 0), b"");
        let (ino, handle) = create(vfs, created.unwrap().ino, "file");
        vfs.write(handle, 0, &vec![1; 20_000]).unwrap();
        tick_when_due(vfs);

        let mtime = Timestamp { seconds: 1234, nanoseconds: 5 };
        vfs.set_attributes(ino, &SetAttr { mtime: Some(Some(mtime)), ..SetAttr::default() })
            .unwrap();

        let from = name("part");
        let to = name("done");
        vfs.rename((Ino::ROOT, &from), (Ino::ROOT, &to), RenameMode::Replace).unwrap();
        tick_when_due(vfs);

        volume.cut_power(&mut fastrand::Rng::with_seed(seed));
        assert_eq!(volume.vfs().resolve(&[to, name("file")]).unwrap(), ino);
        assert_eq!(volume.vfs().attributes(ino).unwrap().mtime, mtime);
    }
}

#[test]
fn young_and_unchanged_files_are_not_flushed() {
    let volume = local_volume();
    let vfs = volume.vfs();
    let (_, handle) = create(vfs, Ino::ROOT, "file");
    vfs.write(handle, 0, &vec![1; 20_000]).unwrap();

    tick_after(vfs, Duration::ZERO);
    assert!(volume.namespace().staged().unwrap().is_empty());

    tick_when_due(vfs);
    assert_eq!(volume.namespace().staged().unwrap().len(), 1);
    assert!(!vfs.write.interval.uncommitted().acknowledged);
    let syncs = volume.disk().unwrap().syncs();

    // Without a backend, the replication interval commits nothing either.
    tick_after(vfs, INTERVALS.replication * 3);
    assert_eq!(volume.disk().unwrap().syncs(), syncs + 1, "only the simulated log is flushed");
    assert_eq!(vfs.write.interval.uncommitted().bytes, 20_000);

    vfs.fsync(handle).unwrap();
    assert!(vfs.write.interval.uncommitted().acknowledged);
}

#[test]
fn replicating_an_open_file_hashes_only_what_changed() {
    let backend = std::sync::Arc::new(MemoryBackend::new("b"));
    let volume =
        TestVolume::with_backend(backend, "min=1,target=2,level=LOCAL_DURABILITY,wait_on=fsync");
    let vfs = volume.vfs();
    let (_, handle) = create(vfs, Ino::ROOT, "log");
    let mut random = fastrand::Rng::with_seed(1);
    let bytes: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(1 << 20).collect();

    let hashed_by_timed_commit = || {
        let late = Instant::now() + INTERVALS.replication * 3;
        assert_eq!(vfs.write.interval.uncommitted_at(late, Some(&INTERVALS)).overdue, 1);

        let before = vfs.write.builder.hashed_bytes();
        let mut commits = vfs.base.locks.watch_commits();
        tick_after(vfs, INTERVALS.replication);
        while vfs.write.interval.uncommitted().files > 0 {
            let ended = async { Ok::<_, crate::VfsError>(commits.changed().await.is_ok()) };
            assert!(vfs.shared.replicator.block_on(ended).unwrap());
        }
        vfs.write.builder.hashed_bytes() - before
    };

    vfs.write(handle, 0, &bytes).unwrap();
    hashed_by_timed_commit();

    vfs.write(handle, 1 << 20, b"one more line").unwrap();
    assert!(hashed_by_timed_commit() < (1 << 20) / 50);
}
