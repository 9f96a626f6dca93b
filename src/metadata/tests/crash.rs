//! Power-failure tests of the embedded engine. Each copies its folder and truncates or tears the
//! log after the persisted data.

use std::fs;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use cairnfs_base::types::{FileKind, Ino};

use super::super::{EmbeddedEngine, Engine};
use super::{assert_sound, at, copy_folder, embedded, name, node, tree_over};

const CACHE_BYTES: u64 = 1 << 20;

/// The state of the log after one persist.
#[derive(Clone, Copy)]
struct Persisted {
    log_len: u64,
    commits: usize,
}

/// Returns the path of the only log file.
fn log_path(dir: &Path) -> PathBuf {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut found: Vec<_> = files.filter(|path| path.extension() == Some("log".as_ref())).collect();
    assert_eq!(found.len(), 1, "expected a single log file: {found:?}");
    found.remove(0)
}

/// Returns the length of the log without trailing zeros.
fn written_len(log_path: &Path) -> u64 {
    let bytes = fs::read(log_path).unwrap();
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last as u64 + 1)
}

/// Returns the number of surviving transactions, and asserts that they form a complete prefix.
fn surviving_commits(dir: &Path) -> usize {
    let engine = EmbeddedEngine::open(dir, CACHE_BYTES).unwrap();
    let mut rows = Vec::new();
    let snapshot = engine.snapshot().unwrap();
    snapshot
        .scan(b"k", b"l", &mut |key, value| {
            rows.push((u32::from_be_bytes(key[1..5].try_into().unwrap()), value.to_vec()));
            ControlFlow::Continue(())
        })
        .unwrap();

    for (index, (number, value)) in rows.iter().enumerate() {
        assert_eq!(*number as usize, index, "a commit is missing before a later one");
        let twin = snapshot.get(&[b"B".as_slice(), &number.to_be_bytes()].concat()).unwrap();
        assert_eq!(twin.as_ref(), Some(value), "a transaction is partly visible");
    }
    rows.len()
}

/// Commits one transaction with two rows of equal value, one of which is in the block index.
fn commit_numbered(engine: &EmbeddedEngine, number: u32) {
    let value = vec![number as u8 | 1; 20 + (number as usize * 37) % 300];
    let mut tx = engine.begin().unwrap();
    tx.put(&[b"k".as_slice(), &number.to_be_bytes()].concat(), &value);
    tx.put(&[b"B".as_slice(), &number.to_be_bytes()].concat(), &value);
    tx.commit().unwrap();
}

#[test]
fn truncated_wal_keeps_persisted_prefix() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let engine = EmbeddedEngine::open(&live, CACHE_BYTES).unwrap();

    let mut persisted = vec![Persisted { log_len: 0, commits: 0 }];
    for number in 0..60u32 {
        commit_numbered(&engine, number);
        if number % 7 == 3 {
            engine.persist().unwrap();
            let log_len = written_len(&log_path(&live));
            persisted.push(Persisted { log_len, commits: number as usize + 1 });
        }
    }

    let frozen = dir.path().join("still");
    copy_folder(&live, &frozen);
    let length = written_len(&log_path(&frozen));
    let first_persist_len = persisted[1].log_len;
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");

    let mut random = fastrand::Rng::with_seed(seed);
    for round in 0..cairnfs_base::runtime::test_size(12, 40) {
        let crashed = dir.path().join(format!("crash{round}"));
        copy_folder(&frozen, &crashed);
        let cut = random.u64(first_persist_len..=length);
        let file = fs::OpenOptions::new().write(true).open(log_path(&crashed)).unwrap();
        file.set_len(cut).unwrap();
        if round % 2 == 0 {
            // The file length became durable before the data, so zeros follow.
            file.set_len(64 << 20).unwrap();
        }
        drop(file);

        let kept = surviving_commits(&crashed);
        let durable_commits =
            persisted.iter().rfind(|persist| persist.log_len <= cut).unwrap().commits;
        assert!(
            kept >= durable_commits,
            "cut at {cut} of {length}: {kept} of {durable_commits} persisted"
        );

        // Commits made after the crash survive too.
        let engine = EmbeddedEngine::open(&crashed, CACHE_BYTES).unwrap();
        commit_numbered(&engine, kept as u32);
        drop(engine);
        assert_eq!(surviving_commits(&crashed), kept + 1);
        fs::remove_dir_all(&crashed).unwrap();
    }
}

#[test]
fn killed_namespace_keeps_every_commit() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let tree = tree_over(embedded(&live));
    for n in 0..200u32 {
        let file_name = name(&format!("f{n}"));
        let ino = tree.create(Ino::ROOT, &file_name, &node(FileKind::File)).unwrap().ino;
        if n % 3 == 0 {
            tree.link(ino, Ino::ROOT, &name(&format!("l{n}")), at(2)).unwrap();
        }

        if n % 5 == 0 {
            tree.unlink(Ino::ROOT, &file_name, at(3)).unwrap();
        }

        if n % 40 == 7 {
            // Simulate a process crash, without a close or a persist.
            let killed = dir.path().join(format!("killed{n}"));
            copy_folder(&live, &killed);
            let reopened = tree_over(embedded(&killed));
            assert_eq!(reopened.stats(), tree.stats());

            let entries = reopened.inode(Ino::ROOT).unwrap().entries;
            assert_eq!(entries, tree.inode(Ino::ROOT).unwrap().entries);
            assert_sound(&reopened);

            let created = reopened.create(Ino::ROOT, &name("new"), &node(FileKind::File)).unwrap();
            assert!(created.ino > ino, "an inode number was reused");
        }
    }
}

#[test]
fn truncated_wal_leaves_consistent_namespace() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let tree = tree_over(embedded(&live));
    tree.engine().persist().unwrap();
    let initial_len = written_len(&log_path(&live));

    for n in 0..60u32 {
        let kind = if n % 4 == 0 { FileKind::Directory } else { FileKind::File };
        let created = tree.create(Ino::ROOT, &name(&format!("f{n}")), &node(kind)).unwrap();
        if n % 4 == 1 {
            tree.link(created.ino, Ino::ROOT, &name(&format!("l{n}")), at(2)).unwrap();
        }
        if n % 8 == 4 {
            tree.rmdir(Ino::ROOT, &name(&format!("f{n}")), at(2)).unwrap();
        }
    }

    let length = written_len(&log_path(&live));
    for round in 0..16 {
        let cut = initial_len + (length - initial_len) * round / 16 + round;
        let crashed = dir.path().join(format!("crash{round}"));
        copy_folder(&live, &crashed);
        fs::OpenOptions::new().write(true).open(log_path(&crashed)).unwrap().set_len(cut).unwrap();

        let reopened = tree_over(embedded(&crashed));
        assert_sound(&reopened);
        assert!(reopened.marks.mark_count().unwrap() > 0, "changed rows are marked dirty");
    }
}

#[test]
fn torn_last_commit_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let engine = EmbeddedEngine::open(&live, CACHE_BYTES).unwrap();
    for number in 0..10 {
        commit_numbered(&engine, number);
    }
    engine.persist().unwrap();
    let persisted_len = written_len(&log_path(&live));

    // One large commit spans many pages, some of which never reach the disk.
    let mut tx = engine.begin().unwrap();
    for number in 0..200u32 {
        tx.put(&[b"z".as_slice(), &number.to_be_bytes()].concat(), &[7; 300]);
    }
    tx.commit().unwrap();

    let length = written_len(&log_path(&live));
    for (round, hole) in (persisted_len..length - 4096).step_by(4096).enumerate() {
        let torn = dir.path().join(format!("torn{round}"));
        copy_folder(&live, &torn);
        let path = log_path(&torn);
        let mut bytes = fs::read(&path).unwrap();
        let page = hole.next_multiple_of(4096) as usize;
        bytes[page..page + 4096].fill(0);
        fs::write(&path, &bytes).unwrap();

        assert_eq!(surviving_commits(&torn), 10, "a hole at {page}");
        fs::remove_dir_all(&torn).unwrap();
    }
}

/// Creates the folder of a running engine with occasional persists. Returns the durable log length
/// and transaction count after each.
fn live_with_persists(live: &Path, random: &mut fastrand::Rng) -> Vec<Persisted> {
    let dir = tempfile::tempdir().unwrap();
    let engine = EmbeddedEngine::open(dir.path(), CACHE_BYTES).unwrap();
    let mut persisted = Vec::new();
    for number in 0..80u32 {
        commit_numbered(&engine, number);
        if random.u8(0..6) == 0 || number == 5 {
            engine.persist().unwrap();
            let log_len = written_len(&log_path(dir.path()));
            persisted.push(Persisted { log_len, commits: number as usize + 1 });
        }
    }

    copy_folder(dir.path(), live);
    persisted
}

#[test]
fn corruption_is_distinguished_from_torn_tail() {
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let persisted = live_with_persists(&live, &mut random);

    // A later commit records that this persist completed.
    let synced_len = persisted[persisted.len() - 2].log_len;
    let intact = fs::read(log_path(&live)).unwrap();
    for round in 0..24 {
        let damaged = dir.path().join(format!("damaged{round}"));
        copy_folder(&live, &damaged);
        let path = log_path(&damaged);
        let mut bytes = intact.clone();
        let offset = random.usize(0..synced_len as usize);
        bytes[offset] ^= 1 << random.u8(0..8);
        fs::write(&path, &bytes).unwrap();

        let error = EmbeddedEngine::open(&damaged, CACHE_BYTES).err().unwrap().to_string();
        assert!(
            error.contains("is damaged at byte"),
            "a flip at {offset} of {synced_len}: {error}"
        );
        assert_eq!(fs::read(&path).unwrap(), bytes, "the damaged file is unchanged");
        fs::remove_dir_all(&damaged).unwrap();
    }
}

#[test]
fn corrupt_last_commit_is_detected_after_clean_close() {
    let dir = tempfile::tempdir().unwrap();
    let engine = EmbeddedEngine::open(dir.path(), CACHE_BYTES).unwrap();
    commit_numbered(&engine, 0);
    let path = log_path(dir.path());
    let last = written_len(&path) as usize - 1;
    drop(engine);

    let mut bytes = fs::read(&path).unwrap();
    bytes[last] ^= 1;
    fs::write(&path, bytes).unwrap();

    let error = EmbeddedEngine::open(dir.path(), CACHE_BYTES).err().unwrap().to_string();
    assert!(error.contains("is damaged at byte 0"), "{error}");
}

#[test]
fn partial_unsynced_writes_keep_persisted_data() {
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let persisted = live_with_persists(&live, &mut random);
    let intact = fs::read(log_path(&live)).unwrap();
    let end = written_len(&log_path(&live)) as usize;

    for round in 0..24 {
        let crashed = dir.path().join(format!("crashed{round}"));
        copy_folder(&live, &crashed);

        // Power fails between this persist and the end of the next. Later sectors may be present in
        // any order, or torn.
        let index = random.usize(0..persisted.len());
        let Persisted { log_len: durable_len, commits: durable_commits } = persisted[index];
        let stop = persisted.get(index + 1).map_or(end, |next| next.log_len as usize);
        let stop = random.usize(durable_len as usize..=stop);
        let mut bytes = intact.clone();
        bytes[stop..].fill(0);

        let sector = if random.bool() { 512 } else { 4096 };
        let mut offset = durable_len as usize;
        while offset < stop {
            let next = ((offset / sector + 1) * sector).min(stop);
            match random.u8(0..4) {
                0 => bytes[offset..next].fill(0),
                1 => bytes[random.usize(offset..next)..next].fill(0),
                _ => {}
            }
            offset = next;
        }

        fs::write(log_path(&crashed), &bytes).unwrap();
        let kept = surviving_commits(&crashed);
        assert!(
            kept >= durable_commits,
            "only {kept} of {durable_commits} persisted commits survived"
        );

        let engine = EmbeddedEngine::open(&crashed, CACHE_BYTES).unwrap();
        commit_numbered(&engine, kept as u32);
        engine.persist().unwrap();
        drop(engine);
        assert_eq!(surviving_commits(&crashed), kept + 1);
        fs::remove_dir_all(&crashed).unwrap();
    }
}
