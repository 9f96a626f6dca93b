//! Tests of the embedded engine: disk space, flushing, bulk commits and memory bounds.

mod model;
mod on_disk;

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::types::{FileKind, Ino};

use super::free_space::{COMMITS_PER_PROBE, DELETE_RESERVE_BYTES, RESERVE_BYTES};
use super::*;
use crate::error::MetadataError;
use crate::{keys, tests};

fn put(engine: &EmbeddedEngine, key: &[u8]) -> Result<Commit, MetadataError> {
    let mut tx = engine.begin()?;
    tx.put(key, b"value");
    tx.commit()
}

#[test]
fn full_disk_allows_deletes_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let free_bytes = Arc::new(AtomicU64::new(u64::MAX));
    let probe = Arc::clone(&free_bytes);
    let space = FreeSpace::new(move || Ok(probe.load(Ordering::Relaxed)));
    let engine = EmbeddedEngine::open_with(dir.path(), 1 << 20, MEMTABLE_BYTES, space).unwrap();
    assert_eq!(put(&engine, b"a").unwrap(), Commit::Done);

    free_bytes.store(RESERVE_BYTES - 1, Ordering::Relaxed);
    let refusal = (0..=COMMITS_PER_PROBE).find_map(|_| put(&engine, b"b").err());
    assert!(matches!(refusal, Some(MetadataError::NoSpace)), "{refusal:?}");
    assert!(matches!(put(&engine, b"c"), Err(MetadataError::NoSpace)));

    let mut tx = engine.begin().unwrap();
    tx.delete(b"a");
    assert_eq!(tx.commit().unwrap(), Commit::Done);

    free_bytes.store(DELETE_RESERVE_BYTES - 1, Ordering::Relaxed);
    let mut tx = engine.begin().unwrap();
    tx.delete(b"b");
    assert!(matches!(tx.commit(), Err(MetadataError::NoSpace)));
    assert_eq!(engine.get(b"c").unwrap(), None, "a refused commit is not visible");

    free_bytes.store(u64::MAX, Ordering::Relaxed);
    assert_eq!(put(&engine, b"c").unwrap(), Commit::Done);
    engine.persist().unwrap();
}

/// Returns the log files in order.
fn logs(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let mut logs: Vec<_> = files.filter(|path| path.extension() == Some("log".as_ref())).collect();
    logs.sort();
    logs
}

fn logged_bytes(dir: &Path) -> u64 {
    logs(dir).iter().map(|path| path.metadata().unwrap().len()).sum()
}

/// Row count at which `set` uses a bulk transaction.
const BULK_ROWS: u64 = 32_768;

/// Writes or deletes numbered keys of a table in one commit.
fn set(engine: &EmbeddedEngine, table: u8, numbers: std::ops::Range<u64>, value: Option<&[u8]>) {
    let is_bulk = numbers.end - numbers.start >= BULK_ROWS;
    let mut tx = if is_bulk { engine.begin_bulk() } else { engine.begin() }.unwrap();
    for key in numbers.map(|number| keys::number(table, number)) {
        match value {
            Some(value) => tx.put(&key, value),
            None => tx.delete(&key),
        }
    }
    assert_eq!(tx.commit().unwrap(), Commit::Done);
}

/// Returns the first byte of each value in a table.
fn first_bytes(reader: &dyn Reader, table: u8) -> Vec<u8> {
    let mut found = Vec::new();
    let mut visit = |_: &[u8], value: &[u8]| {
        found.push(value[0]);
        ControlFlow::Continue(())
    };
    reader.scan(&[table], &[table + 1], &mut visit).unwrap();
    found
}

#[test]
fn close_flushes_long_log_and_later_commits_win() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for (session, len) in [(1, 2000), (2, 1), (3, 2000), (4, 2000), (5, 1), (6, 1)] {
        let engine = EmbeddedEngine::open(dir.path(), 1 << 20).unwrap();
        for table in [b'k', keys::BLOCK] {
            assert_eq!(first_bytes(engine.snapshot().unwrap().as_ref(), table), expected);
            set(&engine, table, 0..1000, Some(&vec![session; len]));
            set(&engine, table, 0..session.into(), None);
        }

        expected = vec![session; 1000 - usize::from(session)];
        drop(engine);
        let bytes = logged_bytes(dir.path());
        assert_eq!(bytes == 0, len > 1, "session {session} left {bytes} bytes");
    }
}

#[test]
fn bulk_commit_keeps_commit_order() {
    let dir = tempfile::tempdir().unwrap();

    let open = || EmbeddedEngine::open(dir.path(), 1 << 20).unwrap();
    let current_values =
        |engine: &EmbeddedEngine| first_bytes(engine.snapshot().unwrap().as_ref(), b'k');
    let engine = open();
    set(&engine, b'k', 0..4, Some(&[1]));

    let mut earlier_tx = engine.begin().unwrap();
    set(&engine, b'k', 1..BULK_ROWS + 1, Some(&[2]));
    assert_eq!(first_bytes(earlier_tx.as_ref(), b'k'), [1; 4]);
    earlier_tx.put(b"x", b"");
    assert_eq!(earlier_tx.commit().unwrap(), Commit::Conflict);

    set(&engine, b'k', 2..3, Some(&[3]));
    set(&engine, b'k', 3..BULK_ROWS + 3, None);
    assert_eq!(current_values(&engine), [1, 2, 3]);
    assert!(logged_bytes(dir.path()) < BULK_ROWS, "the rows bypassed the log");
    drop(engine);

    let engine = open();
    set(&engine, b'k', 9..10, Some(&[4]));
    assert_eq!(current_values(&engine), [1, 2, 3, 4]);
}

#[test]
fn aborted_compaction_resumes_at_next_open() {
    let dir = tempfile::tempdir().unwrap();
    let engine = EmbeddedEngine::open(dir.path(), 1 << 20).unwrap();
    set(&engine, b'k', 0..BULK_ROWS + 2, Some(&[1]));
    set(&engine, b'k', 2..BULK_ROWS + 2, None);
    set(&engine, b'k', 1..2, Some(&[2]));

    engine.expired.abort_compactions();
    engine.tree.rows.major_compact().unwrap_err();
    drop(engine);

    let engine = EmbeddedEngine::open(dir.path(), 1 << 20).unwrap();
    engine.tree.rows.major_compact().unwrap();
    assert_eq!(first_bytes(engine.snapshot().unwrap().as_ref(), b'k'), [1, 2]);
}

#[test]
fn compaction_drops_only_expired_rows() {
    let dir = tempfile::tempdir().unwrap();
    let engine = EmbeddedEngine::open(dir.path(), 1 << 20).unwrap();
    for number in 0..6 {
        set(&engine, b'k', number..6, Some(&[number as u8]));
        engine.tree.flush_all().unwrap();
    }

    assert!(engine.expire(&keys::number(b'k', 1), &keys::number(b'k', 4)));
    engine.tree.rows.major_compact().unwrap();

    assert_eq!(first_bytes(engine.snapshot().unwrap().as_ref(), b'k'), [0, 4, 5]);
}

#[test]
fn second_open_reports_metadata_in_use() {
    let dir = tempfile::tempdir().unwrap();
    let _first = EmbeddedEngine::open(dir.path(), 1 << 20).unwrap();
    let second = EmbeddedEngine::open(dir.path(), 1 << 20).err().unwrap();
    assert!(second.to_string().contains("in use"), "{second}");
}

#[test]
fn memtables_stay_bounded_under_load() {
    const MEMTABLE: u64 = 1 << 20;

    let dir = tempfile::tempdir().unwrap();
    let engine = EmbeddedEngine::open_sized(dir.path(), 1 << 20, MEMTABLE).unwrap();
    let peak_bytes = AtomicU64::new(0);

    std::thread::scope(|scope| {
        for writer in 0..4u16 {
            let engine = &engine;
            let peak_bytes = &peak_bytes;
            scope.spawn(move || {
                for n in 0..12_000u16 {
                    engine.admit().unwrap();
                    let mut tx = engine.begin().unwrap();
                    for prefix in [b'k', keys::BLOCK] {
                        let number = u32::from(n.wrapping_mul(7919)) << 16 | u32::from(writer);
                        let key = [&[prefix][..], &number.to_be_bytes()].concat();
                        tx.put(&key, &[prefix; 600]);
                    }
                    assert_eq!(tx.commit().unwrap(), Commit::Done);
                    peak_bytes.fetch_max(engine.write_buffer_bytes(), Ordering::Relaxed);
                }
            });
        }
    });

    let peak_bytes = peak_bytes.into_inner();
    assert!(peak_bytes > MEMTABLE && peak_bytes <= 5 * MEMTABLE, "{peak_bytes} bytes of 57 MiB");
}

/// A flushed memtable stays in memory as long as a snapshot can read it.
#[test]
fn base_checkpoint_does_not_pin_new_memtables() {
    const ROW: usize = 1000;

    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(EmbeddedEngine::open_sized(dir.path(), 1 << 20, 1 << 20).unwrap());
    let tree = tests::tree_over(Arc::clone(&engine) as Arc<dyn Engine>);
    for n in 0..60 {
        let name = tests::name(&n.to_string());
        tree.create(Ino::ROOT, &name, &tests::node(FileKind::File)).unwrap();
    }

    let mut rows_written = 0u32;
    let mut peak_bytes = 0;
    let mut write = |_| {
        for _ in 0..400 {
            engine.admit()?;
            let mut tx = engine.begin()?;
            tx.put(&[&[keys::BLOCK][..], &rows_written.to_be_bytes()].concat(), &[1; ROW]);
            tx.commit()?;
            rows_written += 1;
        }
        peak_bytes = peak_bytes.max(engine.write_buffer_bytes());
        Ok(())
    };

    tree.snapshot_rows(false, &mut write).unwrap();

    let total_bytes = u64::from(rows_written) * ROW as u64;
    assert!(peak_bytes < total_bytes / 2, "{peak_bytes} of {total_bytes} bytes are pinned");
}
