//! Pins the checkpoint format against golden files, which are never edited.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use cairnfs_base::content::{Profile, import_file};
use cairnfs_base::types::{Cid, FileKind, Ino, Name, Timestamp, cid};

use super::super::{
    Change, ContentRecord, CopyRecord, CopyState, DentryRecord, EventRecord, InodeRecord, PinState,
    Severity, VerifyMethod,
};
use super::*;

/// The sequence numbers of the base and of its deltas.
const BASE: u64 = 41;
const DELTAS: [u64; 2] = [42, 44];
/// The file that uses the optional fields: two links, attributes, a profile and a former content.
const RICH_FILE: u64 = 10;
/// The file that has no content.
const EMPTY_FILE: u64 = 13;

fn golden(version: u64) -> PathBuf {
    let folder = format!("../../tests/fixtures/golden/checkpoint-{version}");
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(folder)
}

/// Resets the columns that `version` lacks. Version 2 added `holes`, 3 the content times, 4 the
/// events' `severity`, `backend` and `count`, 5 `former`, and 6 `ignored` and `ignored_refs`.
fn as_of_version(version: u64, mut rows: Vec<Change>) -> Vec<Change> {
    for row in &mut rows {
        match row {
            Change::Inode(_, Some(inode)) => {
                if version < 2 {
                    inode.holes = 0;
                }
                if version < 5 {
                    inode.former = None;
                }
                inode.is_ignored &= version >= 6;
            }
            Change::Content(_, Some(record)) => {
                if version < 2 {
                    record.holes = 0;
                }
                if version < 3 {
                    record.created_s = 0;
                    record.accessed_s = 0;
                }
                if version < 6 {
                    record.ignored_refs = 0;
                }
            }
            Change::Event(_, event) if version < 4 => {
                event.severity = Severity::Info;
                event.backend.clear();
                event.count = 1;
            }
            _ => {}
        }
    }

    rows
}

fn timestamp(seconds: i64, nanoseconds: u32) -> Timestamp {
    Timestamp { seconds, nanoseconds }
}

fn inode(ino: u64, kind: FileKind) -> Change {
    let content =
        (kind == FileKind::File && ino != EMPTY_FILE).then(|| cid::of_raw(&ino.to_le_bytes()));
    let directory = kind == FileKind::Directory;
    let record = InodeRecord {
        kind,
        mode: 0o4755,
        uid: 1000,
        gid: u32::MAX,
        rdev: if kind == FileKind::BlockDevice { 0x0803 } else { 0 },
        nlink: if ino == RICH_FILE { 2 } else { 1 },
        size: if content.is_some() { 5 << 40 } else { 0 },
        atime: timestamp(1_700_000_000, 1),
        mtime: timestamp(-1, 999_999_999),
        ctime: timestamp(i64::MAX, 0),
        btime: timestamp(i64::MIN, 2),
        content,
        profile: if ino == RICH_FILE { "unixfs-v0-2015".into() } else { String::new() },
        target: if kind == FileKind::Symlink { b"../\xff target".to_vec() } else { Vec::new() },
        parent: Ino(1),
        has_xattrs: ino == RICH_FILE,
        policy: if directory { "min=1,target=2".into() } else { String::new() },
        entries: if directory { 8 } else { 0 },
        next_cookie: if directory { 24 } else { 0 },
        version: ino,
        holes: if content.is_some() { 3 << 40 } else { 0 },
        former: (ino == RICH_FILE).then(|| cid::of_raw(b"former")),
        is_ignored: ino == EMPTY_FILE,
    };
    Change::Inode(Ino(ino), Some(record))
}

fn dentry(name: &[u8], row: Option<(u64, FileKind)>) -> Change {
    let row = row.map(|(ino, kind)| DentryRecord { ino: Ino(ino), kind, cookie: 16 + ino });
    Change::Dentry(Ino(1), Name::new(name).unwrap(), row)
}

fn xattr(name: &[u8], value: Option<&[u8]>) -> Change {
    Change::Xattr(Ino(RICH_FILE), name.to_vec(), value.map(<[u8]>::to_vec))
}

fn copy(backend: &str, state: CopyState, method: VerifyMethod) -> CopyRecord {
    CopyRecord { backend: backend.parse().unwrap(), state, at: timestamp(1_700_000_001, 7), method }
}

fn content(seed: u64, pin: PinState, copies: Vec<CopyRecord>) -> Change {
    let record = ContentRecord {
        size: 5 << 40,
        tsize: (5 << 40) + 4096,
        blocks: 5_242_881,
        refs: 3,
        profile: "unixfs-v1-2025".into(),
        min: 2,
        target: 3,
        max: 255,
        pin,
        copies,
        holes: seed << 20,
        policies: Vec::new(),
        created_s: 1_700_000_000,
        accessed_s: -1,
        ignored_refs: seed % 4,
    };
    Change::Content(cid::of_raw(&seed.to_le_bytes()), Some(record))
}

fn event(number: u64) -> Change {
    let event = EventRecord {
        at: timestamp(11, 12),
        kind: "copy_corrupt".into(),
        subject: "bafy".into(),
        detail: "leaf 3".into(),
        severity: Severity::Warning,
        backend: if number == 1 { String::new() } else { "b-2.eu".into() },
        count: number,
    };
    Change::Event(number, event)
}

/// Returns the rows of the base in key order, as the database yields them, with events last.
fn base_rows() -> Vec<Change> {
    use FileKind::{BlockDevice, CharDevice, Directory, Fifo, File, Socket, Symlink};

    let kinds = [File, Symlink, Fifo, File, Socket, CharDevice, BlockDevice];
    let mut rows = vec![inode(1, Directory)];
    rows.extend((10..).zip(kinds).map(|(ino, kind)| inode(ino, kind)));
    rows.extend((10..).zip(kinds).map(|(ino, kind)| {
        let name = [b"a\xffb".as_slice(), b"b\n", b"c", "d\u{fffd}é".as_bytes(), b"e", b"f", b"g"];
        dentry(name[usize::try_from(ino - 10).unwrap()], Some((ino, kind)))
    }));

    rows.push(dentry(b"second link", Some((10, File))));
    rows.push(xattr(b"user.empty", Some(b"")));
    rows.push(xattr(b"user.\xfe", Some(b"\0\xff value")));
    let copies = vec![
        copy("b-2.eu", CopyState::Claimed, VerifyMethod::None),
        copy("bad", CopyState::Corrupt, VerifyMethod::Service),
        copy("local", CopyState::Verified, VerifyMethod::Written),
        copy("old", CopyState::Lost, VerifyMethod::ReadBack),
    ];

    let mut contents = vec![
        content(10, PinState::BelowTarget, copies),
        content(20, PinState::BelowMin, Vec::new()),
        content(30, PinState::AtTarget, Vec::new()),
        content(
            40,
            PinState::OverMax,
            vec![copy("local", CopyState::Verified, VerifyMethod::ReadBack)],
        ),
    ];

    contents.sort_by_key(|change| match change {
        Change::Content(root, _) => root.to_bytes(),
        _ => Vec::new(),
    });
    rows.extend(contents);
    rows.extend([event(1), event(2)]);
    rows
}

fn delta_rows() -> [Vec<Change>; 2] {
    let local = || vec![copy("local", CopyState::Verified, VerifyMethod::Written)];
    [
        vec![
            inode(11, FileKind::Symlink),
            Change::Inode(Ino(12), None),
            inode(17, FileKind::File),
            dentry(b"c", None),
            dentry(b"new", Some((17, FileKind::File))),
            xattr(b"user.empty", None),
            xattr(b"user.new", Some(b"1")),
            content(17, PinState::BelowMin, Vec::new()),
            content(10, PinState::BelowTarget, local()),
            Change::Content(cid::of_raw(&30u64.to_le_bytes()), None),
            event(3),
        ],
        // Restore deleted rows and delete added ones.
        vec![
            Change::Inode(Ino(17), None),
            dentry(b"c", Some((10, FileKind::File))),
            dentry(b"new", None),
            xattr(b"user.empty", Some(b"again")),
            content(17, PinState::AtTarget, local()),
        ],
    ]
}

fn entry(file: &WrittenFile, sequence: u64) -> FileEntry {
    let link =
        import_file(&Profile::UNIXFS_V1_2025, &mut File::open(&file.path).unwrap(), &mut |_, _| {
            Ok(())
        });

    FileEntry {
        table: file.table.clone(),
        cid: link.unwrap().cid.to_string(),
        bytes: file.bytes,
        rows: file.rows,
        sequence,
    }
}

/// Writes the checkpoint of the rows above into `dir`.
fn write(dir: &Path) -> Manifest {
    let base = dir.join(format!("base-{BASE:012}"));
    fs::create_dir_all(&base).unwrap();
    let mut writer = BaseWriter::create(&base, BASE).unwrap();
    base_rows().iter().for_each(|change| writer.push(change).unwrap());

    let files = writer.finish().unwrap().iter().map(|file| entry(file, BASE)).collect();
    let mut deltas = Vec::new();
    for (sequence, rows) in DELTAS.into_iter().zip(delta_rows()) {
        let path = dir.join(format!("delta-{sequence:012}.parquet"));
        let mut writer = DeltaWriter::create(path, sequence).unwrap();
        rows.iter().for_each(|change| writer.push(change).unwrap());
        deltas.push(entry(&writer.finish().unwrap(), sequence));
    }

    let manifest = Manifest {
        format: 1,
        volume: "6f3b2a1c-0d4e-4f5a-8b6c-7d8e9fa0b1c2".parse().unwrap(),
        sequence: 44,
        previous: Some(cid::of_raw(b"the manifest before").to_string()),
        base: BaseEntry { sequence: BASE, files },
        deltas,
        policy: "min=2,target=3,max=5".into(),
        policies: BTreeMap::new(),
        profile: "unixfs-v1-2025".into(),
        backends: [("disk".to_owned(), "file:///mnt/disk".to_owned())].into(),
        writer: serde_json::from_str("\"0a1b2c3d-4e5f-4a6b-9c7d-8e9fa0b1c2d3\"").unwrap(),
        versions: [("0a1b2c3d-4e5f-4a6b-9c7d-8e9fa0b1c2d3".to_owned(), 44)].into(),
        created: timestamp(1_700_000_002, 5),
        files: 2,
        bytes: 5 << 40,
    };

    let path = dir.join("manifest-000000000044.json");
    fs::write(path, manifest.encode().unwrap()).unwrap();
    manifest
}

fn local_files(manifest: &Manifest) -> Vec<String> {
    manifest.files().map(Manifest::local_name).collect()
}

#[test]
fn reads_golden_format_1_checkpoint() {
    assert_golden_reads_back(1);
}

#[test]
fn reads_golden_checkpoint_with_holes() {
    assert_golden_reads_back(2);
}

#[test]
fn reads_golden_checkpoint_with_content_times() {
    assert_golden_reads_back(3);
}

#[test]
fn reads_golden_checkpoint_with_event_severities() {
    assert_golden_reads_back(4);
}

#[test]
fn reads_golden_checkpoint_with_former_contents() {
    assert_golden_reads_back(5);
}

#[test]
fn reads_golden_checkpoint_with_ignored_files() {
    let dir = golden(6);
    // Golden files are generated once for a new format and never overwritten.
    if std::env::var_os("CAIRN_WRITE_GOLDEN").is_some() && !dir.exists() {
        fs::create_dir_all(&dir).unwrap();
        write(&dir);
    }
    assert_golden_reads_back(6);
}

fn assert_golden_reads_back(version: u64) {
    let dir = golden(version);
    let manifest =
        Manifest::decode(&fs::read(dir.join("manifest-000000000044.json")).unwrap()).unwrap();
    for file in manifest.files() {
        let path = dir.join(Manifest::local_name(file));
        let written = WrittenFile {
            bytes: fs::metadata(&path).unwrap().len(),
            path,
            table: file.table.clone(),
            rows: file.rows,
        };
        assert_eq!(&entry(&written, file.sequence), file);
    }

    let base = dir.join(format!("base-{BASE:012}"));
    let mut rows = Vec::new();
    for table in [Table::Inodes, Table::Dentries, Table::Xattrs, Table::Contents, Table::Events] {
        rows.extend(read_table(&base, table).unwrap().map(Result::unwrap));
    }
    assert_eq!(rows, as_of_version(version, base_rows()));

    for (sequence, rows) in DELTAS.into_iter().zip(delta_rows()) {
        let path = dir.join(format!("delta-{sequence:012}.parquet"));
        assert_eq!(read_delta(&path).unwrap(), as_of_version(version, rows), "delta {sequence}");
    }
}

#[test]
fn deltas_merge_to_latest_row_versions() {
    let dir = golden(4);
    let deltas = DELTAS.map(|sequence| dir.join(format!("delta-{sequence:012}.parquet")));
    let base = dir.join(format!("base-{BASE:012}"));

    let rows: Vec<Change> = load_checkpoint(&base, &deltas).unwrap().map(Result::unwrap).collect();

    let inodes: Vec<u64> = rows
        .iter()
        .filter_map(|row| if let Change::Inode(ino, Some(_)) = row { Some(ino.0) } else { None })
        .collect();
    assert_eq!(inodes, [1, 10, 11, 13, 14, 15, 16], "12 and 17 were removed");
    assert!(
        rows.contains(&dentry(b"c", Some((10, FileKind::File)))),
        "the recreated entry is present"
    );
    assert!(
        !rows.iter().any(|row| matches!(row, Change::Dentry(_, n, _) if n.as_bytes() == b"new"))
    );
    assert!(rows.contains(&xattr(b"user.empty", Some(b"again"))));
    assert!(rows.contains(&xattr(b"user.new", Some(b"1"))));

    let copies = |seed: u64| {
        let wanted: Cid = cid::of_raw(&seed.to_le_bytes());
        rows.iter().find_map(|row| match row {
            Change::Content(root, Some(record)) if *root == wanted => Some(record.copies.len()),
            _ => None,
        })
    };
    assert_eq!(copies(10), Some(1), "a later row's replicas replace the earlier row's");
    assert_eq!(copies(17), Some(1));
    assert_eq!(copies(30), None);
    assert_eq!(copies(40), Some(1), "content absent from the deltas keeps its replicas");
}

#[test]
fn merged_delta_has_each_latest_row_once_and_all_events_in_order() {
    let dir = tempfile::tempdir().unwrap();
    let create = |sequence: u64| {
        DeltaWriter::create(dir.path().join(sequence.to_string()), sequence).unwrap()
    };

    let mut rng = fastrand::Rng::with_seed(1);
    let mut events = Vec::new();
    let mut latest = BTreeMap::new();
    // Enough rows for a content's copies to straddle batches.
    let mut next_rows = || {
        let mut rows = Vec::new();
        for n in 0..3000 {
            let copies =
                ["a", "b", "c"].map(|id| copy(id, CopyState::Claimed, VerifyMethod::Audit));
            let row = match rng.u8(..4) {
                0 => event(events.len() as u64 + 1),
                1 => xattr(n.to_string().as_bytes(), rng.bool().then_some(&[rng.u8(..)][..])),
                _ => content(n, PinState::AtTarget, copies[..rng.usize(..4)].to_vec()),
            };
            match super::apply::key_of(&row) {
                Some(key) => {
                    latest.insert(key, row.clone());
                }
                None => events.push(row.clone()),
            }
            rows.push(row);
        }

        rows
    };

    let mut merged = MergedDeltas::default();
    for sequence in 0..4 {
        let mut writer = create(sequence);
        next_rows().iter().try_for_each(|row| writer.push(row)).unwrap();
        merged.add(&writer.finish().unwrap().path).unwrap();
    }

    let mut writer = create(4);
    merged.write_with(&mut writer, |push| next_rows().into_iter().try_for_each(push)).unwrap();

    let mut read = read_delta(&writer.finish().unwrap().path).unwrap();
    // Events have no key, so the stable sort puts them first in file order.
    read.sort_by_cached_key(super::apply::key_of);
    assert!(read.into_iter().eq(events.into_iter().chain(latest.into_values())));
}

#[test]
fn encoding_is_deterministic() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [first, second] = dirs.each_ref().map(|dir| write(dir.path()));

    assert_eq!(first, second, "the CIDs are deterministic");
    for name in local_files(&first) {
        let [first_bytes, second_bytes] =
            dirs.each_ref().map(|dir| fs::read(dir.path().join(&name)).unwrap());
        assert!(first_bytes == second_bytes, "{name} differs");
    }
}

#[test]
fn reads_golden_manifest_with_policies() {
    let folder =
        PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/golden/manifest-2");
    let path = folder.join("manifest-000000000044.json");
    let old = fs::read(golden(1).join("manifest-000000000044.json")).unwrap();
    let policies = [("archive", "min=3,distinct=site"), ("scratch", "min=1,target=1")];
    let policies: BTreeMap<String, String> =
        policies.map(|(name, text)| (name.to_owned(), text.to_owned())).into();
    let manifest = Manifest {
        format: Manifest::format_for(&policies, false),
        policies,
        ..Manifest::decode(&old).unwrap()
    };
    assert_eq!(manifest.format, 2);

    if std::env::var_os("CAIRN_WRITE_GOLDEN").is_some() && !path.exists() {
        fs::create_dir_all(&folder).unwrap();
        fs::write(&path, manifest.encode().unwrap()).unwrap();
    }

    let stored = fs::read(&path).unwrap();
    assert_eq!(Manifest::decode(&stored).unwrap(), manifest);
    assert_eq!(manifest.encode().unwrap(), stored);
    // Without named policies, older versions can read the manifest.
    assert_eq!(Manifest::format_for(&BTreeMap::new(), false), 1);
    // With snapshots, older versions must reject it, because they would reuse the snapshots' inode
    // numbers.
    assert_eq!(Manifest::format_for(&BTreeMap::new(), true), 3);
}

#[test]
fn newer_manifest_is_not_reported_as_corrupt() {
    let text = fs::read_to_string(golden(1).join("manifest-000000000044.json")).unwrap();
    let newer = text.replacen("\"format\": 1", "\"format\": 6, \"unknown\": 3", 1);
    assert_ne!(newer, text);

    let error = Manifest::decode(newer.as_bytes()).unwrap_err();
    assert!(
        matches!(error, super::super::MetadataError::TooNew { found: 6, supported: 5 }),
        "{error}"
    );

    let truncated_error =
        Manifest::decode(&text.as_bytes()[..text.len() - 2]).unwrap_err().to_string();
    assert!(truncated_error.contains("cannot decode the manifest"), "{truncated_error}");
}

#[test]
fn format_doc_lists_every_column() {
    // Read at run time, so that an edit of the page compiles nothing.
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/formats.md");
    let text = std::fs::read_to_string(page).unwrap();
    for table in Table::ALL {
        let begin = text.find(&format!("**{}** - ", table.name())).unwrap();
        let section = text[begin..].split("\n**").next().unwrap();
        for column in table.columns().iter().map(|column| column.name) {
            let stem = column.trim_end_matches("_ns").trim_end_matches("_s");
            let named = [format!("`{column}`"), format!("`{stem}_`"), format!("`{stem}_s`")];
            assert!(named.iter().any(|name| section.contains(name)), "{}.{column}", table.name());
        }
    }
}
