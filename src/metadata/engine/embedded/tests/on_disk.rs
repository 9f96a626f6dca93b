//! Tests of the log files: byte format, crashes between files, and fjall's unused journal.

use std::fs;
use std::os::unix::fs::FileExt;

use super::*;
use crate::tests::copy_folder;

const GOLDEN: &[u8] = include_bytes!("../../../../../tests/fixtures/golden/metadata-1.log");

fn open(dir: &Path) -> Result<EmbeddedEngine, MetadataError> {
    EmbeddedEngine::open_sized(dir, 1 << 20, 1 << 20)
}

/// Writes `number` to the same 100 rows of each keyspace, about 200 kB in total.
fn commit(engine: &EmbeddedEngine, number: u8) {
    let mut tx = engine.begin().unwrap();
    for row in 0..200 {
        tx.put(&keys::number([b'k', keys::BLOCK][row % 2], row as u64), &[number; 1000]);
    }
    assert_eq!(tx.commit().unwrap(), Commit::Done);
}

/// Returns the number of the last commit in `dir`, and asserts that it is complete.
fn last_commit(dir: &Path) -> u8 {
    let engine = open(dir).unwrap();
    let found = [b'k', keys::BLOCK].map(|table| first_bytes(&engine.view(), table)).concat();
    assert_eq!(found, [found[0]; 200], "the rows mix two commits");
    found[0]
}

/// Writes commits 1 to 14 into three log files without flushing any table, syncs after the
/// commit `persisted`, and copies the folder to `crashed`. Returns the log files of the copy.
fn crash_with_three_logs(dir: &Path, crashed: &Path, persisted: u8) -> Vec<PathBuf> {
    let engine = open(dir).unwrap();
    engine.tree.stop();
    for number in 1..=14 {
        commit(&engine, number);
        if number == persisted {
            engine.persist().unwrap();
        }
    }

    copy_folder(dir, crashed);
    assert_eq!(logs(crashed).len(), 3);
    logs(crashed)
}

fn shorten(path: &Path, by: u64) {
    let file = fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() - by).unwrap();
}

#[test]
fn wal_matches_golden_format() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();

    set(&engine, b'k', 0..3, Some(b"one"));
    engine.persist().unwrap();
    set(&engine, b'k', 1..2, None);
    drop(engine);

    assert_eq!(fs::read(&logs(dir.path())[0]).unwrap(), GOLDEN);
    assert_eq!(first_bytes(&open(dir.path()).unwrap().view(), b'k'), b"oo");
}

#[test]
fn wal_is_preallocated_and_trimmed_on_close() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();

    let lengths = [(); 20].map(|()| {
        set(&engine, b'k', 0..1, Some(&[1; 4096]));
        engine.persist().unwrap();
        logged_bytes(dir.path())
    });
    assert_eq!(lengths, [lengths[0]; 20]);

    drop(engine);
    assert!(logged_bytes(dir.path()) < 21 * 4096);
}

#[test]
fn wal_files_after_torn_file_are_discarded() {
    for (torn, last) in [(0, 5), (1, 11), (2, 13)] {
        let live = tempfile::tempdir().unwrap();
        let crashed = tempfile::tempdir().unwrap();
        shorten(&crash_with_three_logs(live.path(), crashed.path(), 2)[torn], 1);
        assert_eq!(last_commit(crashed.path()), last);

        // This commit ends at the same position as the lost one, where the next file began.
        commit(&open(crashed.path()).unwrap(), 99);
        assert_eq!(last_commit(crashed.path()), 99);
    }
}

#[test]
fn truncated_or_missing_synced_wal_is_corruption() {
    let corruptions: [fn(&Path); 2] =
        [|path| shorten(path, 1), |path| fs::remove_file(path).unwrap()];
    for (corrupted_file, corrupt) in
        [0, 1].into_iter().flat_map(|file| corruptions.map(|corrupt| (file, corrupt)))
    {
        let live = tempfile::tempdir().unwrap();
        let crashed = tempfile::tempdir().unwrap();
        corrupt(&crash_with_three_logs(live.path(), crashed.path(), 13)[corrupted_file]);
        let before = logged_bytes(crashed.path());

        assert!(matches!(open(crashed.path()), Err(MetadataError::Unopenable(_))));
        assert_eq!(logged_bytes(crashed.path()), before, "the log is unchanged");
    }
}

#[test]
fn crash_during_flush_loses_nothing() {
    let live = tempfile::tempdir().unwrap();
    let before = tempfile::tempdir().unwrap();
    let after = tempfile::tempdir().unwrap();
    crash_with_three_logs(live.path(), before.path(), 14);
    copy_folder(before.path(), after.path());
    open(after.path()).unwrap().tree.flush_all().unwrap();
    assert_eq!(logged_bytes(after.path()), 0);

    // Fjall numbers keyspaces in creation order. `blocks` (2) is flushed before `rows` (1).
    for written in [&[][..], &["2"], &["2", "1"]] {
        let crashed = tempfile::tempdir().unwrap();
        copy_folder(before.path(), crashed.path());
        fs::write(crashed.path().join(logs(after.path())[0].file_name().unwrap()), "").unwrap();
        for folder in written.iter().map(|number| Path::new("keyspaces").join(number)) {
            fs::remove_dir_all(crashed.path().join(&folder)).unwrap();
            copy_folder(&after.path().join(&folder), &crashed.path().join(&folder));
        }
        assert_eq!(last_commit(crashed.path()), 14, "{written:?}");
        assert_eq!(logs(crashed.path()).len(), 1, "flushed log files are removed");
    }
}

#[test]
fn failed_flush_blocks_commits_and_keeps_wal() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    commit(&engine, 1);

    let tables = engine.tree.rows.path().join("tables");
    let moved = dir.path().join("away");
    fs::rename(&tables, &moved).unwrap();
    for refused in [engine.tree.flush_all(), engine.persist(), put(&engine, b"x").map(drop)] {
        assert!(refused.unwrap_err().to_string().contains("cannot write a table"));
    }

    drop(engine);
    fs::rename(&moved, &tables).unwrap();
    assert_eq!(last_commit(dir.path()), 1);
}

#[test]
fn failed_wal_append_is_invisible_and_hides_nothing() {
    let live = tempfile::tempdir().unwrap();
    let crashed = tempfile::tempdir().unwrap();
    let engine = open(live.path()).unwrap();
    commit(&engine, 1);

    let full_disk = fs::File::options().write(true).open("/dev/full").unwrap();
    let file = engine.tree.log.swap(Arc::new(full_disk));
    assert!(matches!(put(&engine, b"x"), Err(MetadataError::NoSpace)));
    assert_eq!(engine.get(b"x").unwrap(), None);

    // A filling disk accepts only the start of a record. Simulate one that is longer than the next
    // record.
    let end = engine.tree.log.newest().end;
    let log_bytes = fs::read(&logs(live.path())[0]).unwrap();
    file.write_all_at(&log_bytes[..log_bytes.len() / 2], end).unwrap();
    engine.tree.log.swap(file);

    assert_eq!(put(&engine, b"y").unwrap(), Commit::Done);
    engine.persist().unwrap();
    copy_folder(live.path(), crashed.path());
    assert_eq!(last_commit(crashed.path()), 1);

    let engine = open(crashed.path()).unwrap();
    assert_eq!([b"x", b"y"].map(|key| engine.get(key).unwrap().is_some()), [false, true]);
}

#[test]
fn failed_wal_sync_is_sticky_and_keeps_synced_data() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    commit(&engine, 1);
    engine.persist().unwrap();

    // `/dev/null` accepts and discards all writes, and cannot be synced.
    let lossy = fs::File::options().write(true).open("/dev/null").unwrap();
    let file = engine.tree.log.swap(Arc::new(lossy));
    commit(&engine, 2);

    let failed = engine.persist();
    engine.tree.log.swap(file);
    for refused in [failed, engine.persist(), put(&engine, b"x").map(drop), engine.tree.flush_all()]
    {
        assert!(refused.unwrap_err().to_string().contains("a sync failed"));
    }

    drop(engine);
    assert_eq!(last_commit(dir.path()), 1);
}

#[test]
fn commits_in_fjalls_journal_are_refused_untouched() {
    let live = tempfile::tempdir().unwrap();
    let crashed = tempfile::tempdir().unwrap();
    let database = Database::builder(live.path()).open().unwrap();
    let rows = database.keyspace("rows", Default::default).unwrap();
    let mut batch = database.batch();
    batch.insert(&rows, keys::number(b'k', 0), vec![1; 10]);
    batch.commit().unwrap();
    database.persist(fjall::PersistMode::SyncAll).unwrap();
    copy_folder(live.path(), crashed.path());

    let journal = crashed.path().join("0.jnl");
    let before = fs::read(&journal).unwrap();
    assert!(matches!(open(crashed.path()), Err(MetadataError::Unopenable(_))));
    assert!(fs::read(&journal).unwrap() == before, "the journal has changed");
}

#[test]
fn fjalls_journal_stays_empty() {
    let dir = tempfile::tempdir().unwrap();
    let engine = open(dir.path()).unwrap();
    commit(&engine, 1);
    engine.tree.flush_all().unwrap();
    drop(engine);

    assert_eq!(fs::metadata(dir.path().join("0.jnl")).unwrap().len(), 0);
    assert_eq!(last_commit(dir.path()), 1);
}
