//! Tests of garbage collection on an open volume.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::content::Profile;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{CopyState, EventKind, NewNode};
use cairnfs_replication::EventFiles;
use cairnfs_store::IndexChange;
use cairnfs_vfs::OpenOptions;
use cairnfs_volume::protocol::operations::maintenance::{Fsck, FsckReport};
use cairnfs_volume::workers::local_gc::Collector;
use cairnfs_volume::{CreateOptions, Volume, VolumeMode};

use super::fsck::fsck;

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new(backends: &[&str], policy: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let url = |name: &&str| format!("file://{}/{name}?domain={name}", dir.path().display());
        let options = CreateOptions {
            backends: backends.iter().map(url).collect(),
            policy: policy.parse().unwrap(),
            profile: Profile::UNIXFS_V1_2025,
            local: cairnfs_volume::config::LocalChange::default(),
        };
        Volume::create(&dir.path().join("volume"), &options).unwrap();
        Self { dir }
    }

    fn open(&self) -> Volume {
        Volume::open(&self.dir.path().join("volume"), &VolumeMode::default()).unwrap()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}

#[derive(Debug)]
struct DiskUsage {
    bytes: u64,
    files: u64,
}

fn disk_usage(dir: &Path) -> DiskUsage {
    use std::os::unix::fs::MetadataExt;

    let mut bytes = 0;
    let mut files = 0;
    for entry in files_below(dir) {
        bytes += entry.blocks() * 512;
        files += 1;
    }
    DiskUsage { bytes, files }
}

fn files_below(dir: &Path) -> Vec<std::fs::Metadata> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let entry = entry.unwrap();
        if entry.file_type().unwrap().is_dir() {
            found.extend(files_below(&entry.path()));
        } else {
            found.push(entry.metadata().unwrap());
        }
    }

    found
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn random_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

/// Returns the inode of `file` in the root directory, creating the file if it is missing.
fn ino_of(volume: &Volume, file: &str) -> Ino {
    if let Ok((ino, _)) = volume.vfs.lookup(Ino::ROOT, &name(file)) {
        return ino;
    }

    let node = NewNode {
        kind: FileKind::File,
        mode: 0o644,
        umask: None,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Vec::new(),
        now: Timestamp::default(),
    };
    volume.vfs.create(Ino::ROOT, &name(file), &node).unwrap().ino
}

/// Writes `data` at `offset`, emptying the file first if `truncate` is set.
fn write(volume: &Volume, file: &str, offset: u64, data: &[u8], truncate: bool) {
    let options = OpenOptions { write: true, truncate, ..OpenOptions::default() };
    let handle = volume.vfs.open_file(ino_of(volume, file), options).unwrap();
    volume.vfs.write(handle, offset, data).unwrap();
    volume.vfs.flush(handle).unwrap();
    volume.vfs.release(handle).unwrap();
}

fn read(volume: &Volume, file: &str) -> Vec<u8> {
    let (ino, row) = volume.vfs.lookup(Ino::ROOT, &name(file)).unwrap();
    let handle = volume.vfs.open_file(ino, OpenOptions::default()).unwrap();
    let mut data = vec![0; row.size as usize];
    let mut offset = 0;
    while offset < data.len() {
        let count = volume.vfs.read(handle, offset as u64, &mut data[offset..]).unwrap();
        assert!(count > 0, "{file} ends at {offset}");
        offset += count;
    }

    volume.vfs.release(handle).unwrap();
    data
}

fn wait_for_verification(volume: &Volume, file: &str) {
    let root = volume.vfs.link_of(ino_of(volume, file)).unwrap().cid;
    let copies = || volume.namespace.content(&root).unwrap().unwrap().copies;
    let start = Instant::now();
    while copies().iter().any(|copy| !copy.backend.is_local() && copy.state != CopyState::Verified)
    {
        assert!(start.elapsed() < Duration::from_mins(2), "{:?}", copies());
        assert!(!volume.shutdown.wait(Duration::from_millis(10)));
    }
}

fn collector(volume: &Volume) -> Collector {
    Collector::new(volume, volume.shutdown.clone())
}

fn assert_fsck_clean(volume: &Volume) -> FsckReport {
    fsck(volume, &Fsck { repair: false, deep: true }, &mut |_| {}).unwrap()
}

#[test]
fn local_gc_frees_dead_files_and_spares_backends() {
    let fixture = Fixture::new(&["b"], "min=1,target=2,max=3");
    let volume = fixture.open();
    write(&volume, "large", 0, &random_bytes(1, 8 << 20), true);
    write(&volume, "changed", 0, &random_bytes(2, 8 << 20), true);
    write(&volume, "kept", 0, &random_bytes(3, 3 << 20), true);
    for n in 0..400 {
        write(&volume, &format!("small-{n}"), 0, &random_bytes(100 + n, 60_000), true);
    }
    assert!(volume.drain(None, &mut |_| {}).unwrap());

    let store = fixture.path("volume/store");
    let backend_usage = || ["b/blocks", "b/packs"].map(|folder| disk_usage(&fixture.path(folder)));
    let before = disk_usage(&store).bytes;
    let backend_usage_before = backend_usage();

    volume.vfs.unlink(Ino::ROOT, &name("large")).unwrap();
    write(&volume, "changed", 1 << 20, &random_bytes(4, 2 << 20), false);
    for n in (0..400).filter(|n| n % 8 != 0) {
        volume.vfs.unlink(Ino::ROOT, &name(&format!("small-{n}"))).unwrap();
    }
    assert!(volume.drain(None, &mut |_| {}).unwrap());

    // The verification of an edit reads the previous root, and would download it again.
    wait_for_verification(&volume, "changed");
    let reclaimable = assert_fsck_clean(&volume).reclaimable_bytes.unwrap();
    assert!(reclaimable > 16 << 20, "{reclaimable}");

    while collector(&volume).collect().unwrap().unwrap().more {}
    let after = disk_usage(&store).bytes;
    // 8 MiB of `large`, 2 of `changed` (offset by its new data) and 20 of the small files, less the
    // 8 reserved for the open pack.
    assert!(after + (21 << 20) <= before, "{before} to {after}");
    assert_eq!(assert_fsck_clean(&volume).reclaimable_bytes, Some(0));

    // The backend has lost no blocks.
    for (after, before) in backend_usage().iter().zip(backend_usage_before) {
        assert!(after.bytes >= before.bytes && after.files >= before.files, "{after:?}");
    }

    // With the backend gone, the remaining files can come only from the local store.
    let mut changed = random_bytes(2, 8 << 20);
    changed[1 << 20..3 << 20].copy_from_slice(&random_bytes(4, 2 << 20));
    volume.close().unwrap();
    std::fs::rename(fixture.path("b"), fixture.path("away")).unwrap();
    let volume = fixture.open();

    assert!(read(&volume, "changed") == changed);
    assert!(read(&volume, "kept") == random_bytes(3, 3 << 20));
    for n in (0..400).filter(|n| n % 8 == 0) {
        assert!(read(&volume, &format!("small-{n}")) == random_bytes(100 + n, 60_000));
    }
    volume.close().unwrap();
}

#[test]
fn gc_keeps_live_data_under_concurrent_changes() {
    let seed = cairnfs_base::runtime::test_seed();
    eprintln!("seed {seed}");

    // Without backends, no other replica can mask a loss.
    let fixture = Fixture::new(&[], "min=1,target=1,max=1");
    let mut expected: BTreeMap<String, Vec<u8>> = BTreeMap::new();
    for session in 0..2 {
        let volume = fixture.open();
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let gc_thread = scope.spawn(|| {
                let collector = collector(&volume);
                let mut removed = 0;
                while !done.load(Ordering::Relaxed) {
                    if let Some(report) = collector.collect().unwrap() {
                        removed += report.blocks_removed;
                    }
                }
                removed
            });

            let workers: Vec<_> = (0..3)
                .map(|worker| {
                    let prefix = format!("w{worker}-");
                    let own_files: BTreeMap<String, Vec<u8>> = expected
                        .iter()
                        .filter(|(file, _)| file.starts_with(&prefix))
                        .map(|(file, data)| (file.clone(), data.clone()))
                        .collect();
                    let volume = &volume;
                    let seed = seed ^ (session * 100 + worker);
                    scope.spawn(move || churn(volume, &prefix, own_files, seed))
                })
                .collect();

            let results: Vec<_> =
                workers.into_iter().map(std::thread::ScopedJoinHandle::join).collect();
            done.store(true, Ordering::Relaxed);
            expected = results.into_iter().flat_map(Result::unwrap).collect();
            assert!(gc_thread.join().unwrap() > 0, "nothing was ever collected");
        });

        assert_fsck_clean(&volume);
        volume.close().unwrap();

        let volume = fixture.open();
        for (file, data) in &expected {
            assert!(read(&volume, file) == *data, "{file} of session {session}, seed {seed}");
        }

        collector(&volume).collect().unwrap().unwrap();
        assert_fsck_clean(&volume);
        volume.close().unwrap();
    }
}

/// Performs random operations on the files with `prefix`. Returns their expected final data.
fn churn(
    volume: &Volume,
    prefix: &str,
    mut files: BTreeMap<String, Vec<u8>>,
    seed: u64,
) -> BTreeMap<String, Vec<u8>> {
    let mut rng = fastrand::Rng::with_seed(seed);
    for _ in 0..cairnfs_base::runtime::test_size(60, 150) {
        let file = format!("{prefix}{}", rng.u8(0..8));
        // Use few distinct values, so that deleted data is written again.
        let size = *rng.choice(&[3000, 70_000, 200_000, 2_500_000]).unwrap();
        let data = random_bytes(rng.u64(0..6), size);
        match rng.u8(0..10) {
            0..4 => {
                write(volume, &file, 0, &data, true);
                files.insert(file, data);
            }
            4..6 => {
                if let Some(old) = files.get_mut(&file).filter(|old| old.len() > 10) {
                    let offset = rng.usize(0..old.len() - 5);
                    write(volume, &file, offset as u64, b"12345", false);
                    old[offset..offset + 5].copy_from_slice(b"12345");
                }
            }
            6 | 7 => {
                if files.remove(&file).is_some() {
                    volume.vfs.unlink(Ino::ROOT, &name(&file)).unwrap();
                }
            }
            8 => {
                // Make a copy that shares its blocks with a file that is then removed.
                let Some(old) = files.get(&file).cloned() else { continue };
                let copy_name = format!("{prefix}copy-{}", rng.u8(0..4));
                write(volume, &copy_name, 0, b"", true);
                let open = |file: &str, write| {
                    let options = OpenOptions { write, ..OpenOptions::default() };
                    volume.vfs.open_file(ino_of(volume, file), options).unwrap()
                };
                let source = open(&file, false);
                let destination = open(&copy_name, true);
                volume.vfs.unlink(Ino::ROOT, &name(&file)).unwrap();

                let mut offset = 0;
                while offset < old.len() as u64 {
                    offset += volume
                        .vfs
                        .copy_range((source, offset), (destination, offset), old.len() as u64)
                        .unwrap();
                }

                for handle in [source, destination] {
                    volume.vfs.flush(handle).unwrap();
                    volume.vfs.release(handle).unwrap();
                }
                files.remove(&file);
                files.insert(copy_name, old);
            }
            _ => {
                volume.vfs.link_of(Ino::ROOT).unwrap();
            }
        }
    }

    files
}

#[test]
fn unreadable_node_aborts_gc() {
    let fixture = Fixture::new(&[], "min=1,target=1,max=1");
    let volume = fixture.open();
    write(&volume, "damaged", 0, &random_bytes(1, 3 << 20), true);
    write(&volume, "gone", 0, &random_bytes(2, 3 << 20), true);
    let (_, row) = volume.vfs.lookup(Ino::ROOT, &name("damaged")).unwrap();
    volume.store.apply(&[IndexChange::Remove(row.content.unwrap())]).unwrap();
    volume.vfs.unlink(Ino::ROOT, &name("gone")).unwrap();
    let before = disk_usage(&fixture.path("volume/store")).bytes;

    assert!(collector(&volume).collect().is_err());
    assert_eq!(disk_usage(&fixture.path("volume/store")).bytes, before);

    let rows = volume.namespace.contents_page(None, 10).unwrap();
    assert_eq!(rows.len(), 2, "rows go only with a complete mark");
    volume.close().unwrap();
}

#[test]
fn unreferenced_content_is_copied_not_shared() {
    let fixture = Fixture::new(&[], "min=1,target=1,max=1");
    let volume = fixture.open();
    write(&volume, "a", 0, &random_bytes(1, 100_000), true);
    write(&volume, "b", 0, b"", true);
    let a = ino_of(&volume, "a");
    let b = ino_of(&volume, "b");
    let root = volume.namespace.inode(a).unwrap().content.unwrap();
    let shared = volume.namespace.content(&root).unwrap().unwrap();
    volume.vfs.unlink(Ino::ROOT, &name("a")).unwrap();

    let inode = volume.namespace.inode(b).unwrap();
    let commit = cairnfs_metadata::ContentCommit {
        shared: true,
        ino: b,
        version: inode.version,
        root: Some(root),
        record: shared,
        enqueue: false,
        size: 100_000,
        mtime: Timestamp::default(),
    };

    assert_eq!(volume.namespace.commit_contents(&[commit]).unwrap(), [false]);
    volume.close().unwrap();
}

#[test]
fn long_running_work_blocks_gc() {
    let fixture = Fixture::new(&[], "min=1,target=1,max=1");
    let volume = fixture.open();
    write(&volume, "gone", 0, &random_bytes(2, 3 << 20), true);

    let hold = volume.store.hold();
    volume.vfs.unlink(Ino::ROOT, &name("gone")).unwrap();
    assert_eq!(collector(&volume).collect().unwrap(), None);

    drop(hold);
    assert!(collector(&volume).collect().unwrap().unwrap().bytes_freed >= 3 << 20);
    volume.close().unwrap();
}

#[test]
fn fsck_restores_damaged_event_file_from_backend() {
    let fixture = Fixture::new(&["a"], "min=1,target=2");
    let volume = fixture.open();
    let check = |repair| fsck(&volume, &Fsck { repair, deep: false }, &mut |_| {});
    volume.events.emit(EventKind::PolicySet, "volume", "target=2");
    volume.events.flush();
    assert!(volume.log.seal().unwrap());
    check(false).unwrap();

    let path = volume.log.dir().join(volume.log.files()[0].name());
    let intact = std::fs::read(&path).unwrap();
    let truncate_file = || std::fs::write(&path, &intact[..intact.len() / 2]).unwrap();
    truncate_file();

    // No backend has the file yet, so the damage is reported and the remainder is kept.
    let failure = check(true).unwrap_err();
    for words in ["events: ", "cannot repair", "no reachable backend"] {
        assert!(failure.to_string().contains(words), "{failure:?}");
    }
    assert_eq!(std::fs::read(&path).unwrap().len(), intact.len() / 2);

    std::fs::write(&path, &intact).unwrap();
    let registry = Arc::clone(&volume.registry);
    let stop = volume.shutdown.clone();
    let files = EventFiles::new(registry, volume.bridge.clone(), stop, volume.identity.id);
    files.synchronize(&volume.log);

    truncate_file();
    assert!(check(false).unwrap_err().to_string().contains("--repair"));
    assert_eq!(check(true).unwrap().repaired, 1);
    assert_eq!(std::fs::read(&path).unwrap(), intact);
    check(false).unwrap();
}

#[test]
fn status_shows_damage_before_it_is_recorded() {
    let fixture = Fixture::new(&["b"], "min=2,target=2");
    let volume = fixture.open();
    write(&volume, "file", 0, &random_bytes(1, 4096), true);
    assert!(volume.drain(None, &mut |_| {}).unwrap());

    let assessor = cairnfs_volume::safety::Assessor::new(&volume);
    let id = "b".parse().unwrap();

    // Nothing is verified again while the queue is paused.
    volume.registry.backend_table().write().set_paused(None, true);
    assert!(assessor.assess().backends[0].complete);

    volume.registry.distrust(&id).unwrap();
    assert!(!assessor.assess().backends[0].complete);
}
