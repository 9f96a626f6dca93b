//! The workloads that the hot-path benchmarks measure.

use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::content::{DirectoryEntry, Link, Profile, build_directory, import_file};
use cairnfs_base::types::{BackendId, Block, Cid, FileKind, Ino, Name, Timestamp, cid};
use cairnfs_metadata::checkpoint::{DeltaWriter, read_delta};
use cairnfs_metadata::{
    Change, ContentRecord, CopyRecord, CopyState, EmbeddedEngine, Engine, MemoryEngine, Namespace,
    NewNode, PinState, VerifyMethod,
};
use cairnfs_replication::Policy;
use cairnfs_replication::machine::{BackendTable, Content, Facts, Moment, plan};
use cairnfs_store::{LocalStore, MemoryIndex, StoreOptions};
use tempfile::TempDir;

const NOW: Timestamp = Timestamp { seconds: 1_700_000_000, nanoseconds: 0 };
const PROFILE: &Profile = &Profile::UNIXFS_V1_2025;

type Work = Box<dyn FnMut()>;

/// Named benchmarks. Each function does its setup and returns a closure that repeats the same work.
pub const PATHS: &[(&str, fn() -> Work)] = &[
    ("hash 4 MiB of a file", hash),
    ("build a directory of 4,000 entries", directory),
    ("create 500 files", || create(Arc::new(MemoryEngine::default()), None)),
    ("create 500 files in the embedded engine", create_embedded),
    ("append 500 blocks of 4 KiB", append),
    ("write 2,000 rows as Parquet", write_rows),
    ("read 2,000 rows from Parquet", read_rows),
    ("plan 5,000 contents over 20 backends", plans),
];

fn hash() -> Work {
    let data: Vec<u8> = (0..1u32 << 20).flat_map(u32::to_le_bytes).collect();
    Box::new(move || {
        let mut blocks = 0;
        let take = &mut |_, _| {
            blocks += 1;
            Ok(())
        };
        import_file(PROFILE, &mut Cursor::new(&data), take).unwrap();
        assert_eq!(blocks, 5);
    })
}

fn directory() -> Work {
    let entry = |n: u64| {
        let link = Link { cid: cid::of_raw(&n.to_le_bytes()), size: n, tsize: n };
        DirectoryEntry { name: format!("file {n}"), link }
    };
    let entries: Vec<DirectoryEntry> = (0..4000).map(entry).collect();
    Box::new(move || {
        build_directory(PROFILE, entries.clone(), &mut |_, _| Ok(())).unwrap();
    })
}

fn create_embedded() -> Work {
    let dir = tempfile::tempdir().unwrap();
    create(Arc::new(EmbeddedEngine::open(dir.path(), 8 << 20).unwrap()), Some(dir))
}

fn create(engine: Arc<dyn Engine>, dir: Option<TempDir>) -> Work {
    // The tuple drops the engine before its directory.
    let held = (Namespace::open(engine, NOW).unwrap(), dir);
    let node = |kind| NewNode {
        kind,
        mode: 0o644,
        umask: None,
        uid: 1000,
        gid: 1000,
        rdev: 0,
        target: Vec::new(),
        now: NOW,
    };

    let file = node(FileKind::File);
    let folder = node(FileKind::Directory);
    let mut folders = 0u32;
    Box::new(move || {
        let namespace = &held.0;
        let _kept = &held;
        folders += 1;
        let name = |n: u32| Name::new(format!("{n:08}").into_bytes()).unwrap();
        let parent = namespace.create(Ino::ROOT, &name(folders), &folder).unwrap().ino;
        for n in 0..500 {
            namespace.create(parent, &name(n), &file).unwrap();
        }
    })
}

fn append() -> Work {
    let dir = tempfile::tempdir().unwrap();
    let index = Arc::new(MemoryIndex::default());
    let store = LocalStore::open(dir.path(), index, StoreOptions::default()).unwrap();
    let mut number = 0u32;
    Box::new(move || {
        let _kept = &dir;
        let block = |_| {
            number += 1;
            Block::raw(Bytes::from(number.to_le_bytes().repeat(1024)))
        };
        let blocks: Vec<Block> = (0..500).map(block).collect();
        store.append(&blocks).unwrap();
    })
}

fn backend(n: u64) -> BackendId {
    format!("backend-{:02}", n % 20).parse().unwrap()
}

/// Returns a pin with a local replica and two on backends. One pin in ten is missing a replica.
fn content(n: u64) -> (Cid, ContentRecord) {
    let copy = |backend: BackendId| CopyRecord {
        backend,
        state: CopyState::Verified,
        at: NOW,
        method: VerifyMethod::ReadBack,
    };
    let mut copies = vec![copy(BackendId::local()), copy(backend(n))];
    if n % 10 != 1 {
        copies.push(copy(backend(n + 1 + n / 20 % 19)));
    }

    let record = ContentRecord {
        size: 4096 + n % 1000,
        tsize: 4096 + n % 1000,
        blocks: 1,
        refs: 1,
        profile: String::new(),
        min: 2,
        target: 3,
        max: 5,
        pin: PinState::AtTarget,
        copies,
        holes: 0,
        policies: Vec::new(),
        created_s: NOW.seconds,
        accessed_s: 0,
        ignored_refs: 0,
    };
    (cid::of_raw(&n.to_le_bytes()), record)
}

fn write_rows() -> Work {
    let dir = tempfile::tempdir().unwrap();
    let rows: Vec<Change> =
        (0..2000).map(content).map(|(root, record)| Change::Content(root, Some(record))).collect();
    Box::new(move || {
        let mut writer = DeltaWriter::create(dir.path().join("delta.parquet"), 1).unwrap();
        rows.iter().for_each(|row| writer.push(row).unwrap());
        writer.finish().unwrap();
    })
}

fn read_rows() -> Work {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("delta.parquet");
    let mut writer = DeltaWriter::create(path.clone(), 1).unwrap();
    for (root, record) in (0..2000).map(content) {
        writer.push(&Change::Content(root, Some(record))).unwrap();
    }

    writer.finish().unwrap();
    Box::new(move || {
        let _kept = &dir;
        assert_eq!(read_delta(&path).unwrap().len(), 2000);
    })
}

fn plans() -> Work {
    let mut backend_table = BackendTable::new("here".into(), Duration::from_mins(15));
    for n in 0..20 {
        let domain = format!("disk-{n}");
        let facts = Facts { kind: "sim".into(), domain, durable: true, read_only: false };
        let (settings, row) = Default::default();
        backend_table.add(backend(n), String::new(), settings, row, NOW);
        backend_table.opened(&backend(n), facts, NOW);
    }

    let places = backend_table.locations();
    let policy = "min=2,target=3,max=5".parse::<Policy>().unwrap();
    let contents: Vec<_> = (0..5000).map(content).collect();
    Box::new(move || {
        let moment = Moment { places: &places, now: NOW, proof_age: Duration::from_hours(24) };
        for (root, record) in &contents {
            std::hint::black_box(plan(&Content { root, record, policy: &policy }, &moment));
        }
    })
}
