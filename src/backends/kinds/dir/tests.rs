//! Tests of the directory backend: on-disk format, initialization, crash cleanup, capacity and
//! error mapping.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairnfs_base::types::{Block, cid};

use super::backend::DirBackend;
use super::errno;
use crate::backend::{Backend, Presence};
use crate::error::{BackendError, ErrorKind};
use crate::layout::blocks::shard_of;
use crate::settings::PlaceOptions;

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().unwrap() }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("place")
    }

    fn open(&self, create: bool) -> Result<DirBackend, BackendError> {
        DirBackend::open(&self.root(), PlaceOptions::default(), create)
    }
}

fn block(text: &str) -> Block {
    Block::raw(Bytes::copy_from_slice(text.as_bytes()))
}

fn block_path(root: &Path, block: &Block) -> PathBuf {
    let name = block.cid.to_string();
    root.join("blocks").join(shard_of(&name)).join(name)
}

fn error_kind<T>(result: Result<T, BackendError>) -> ErrorKind {
    result.err().unwrap().kind
}

#[tokio::test]
async fn blocks_persist_across_reopen() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    let block = block("kept");
    backend.put(&block).await.unwrap();
    backend.put_name("volumes/v/1", &block.cid).await.unwrap();
    let id = backend.id();
    drop(backend);

    let reopened = fixture.open(false).unwrap();
    assert_eq!(reopened.id(), id);
    assert_eq!(reopened.get(&block.cid, None).await.unwrap(), block.data);
    assert_eq!(reopened.names("").await.unwrap(), [("volumes/v/1".to_owned(), block.cid)]);
    assert_eq!(reopened.blocks.counter.wait(), Some(4));
    assert_eq!(reopened.usage().await.unwrap().used_bytes, Some(4));
    assert_eq!(reopened.probe().await.ok(), Some(()));
    assert_eq!(fs::read_dir(fixture.root().join("tmp")).unwrap().count(), 0);
}

#[tokio::test]
async fn reads_format_1_directory() {
    // Work on a copy of the fixture, because opening it may create missing directories.
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/golden/dir-1");
    let fixture = Fixture::new();
    copy_tree(&golden, &fixture.root());

    let backend = fixture.open(false).unwrap();
    assert_eq!(backend.id().to_string(), "0d5f9c1e-5a1b-4f6e-9a52-6f2f4b8f7c11");

    let page = backend.list(None, 10).await.unwrap();
    assert_eq!(page.blocks.len(), 3);
    for (cid, _) in &page.blocks {
        let data = backend.get(cid, None).await.unwrap();
        assert_eq!(cid::verify(cid, &data), cid::Verdict::Match);
    }

    let names = backend.names("volumes/").await.unwrap();
    assert_eq!(names, [("volumes/golden/1".to_owned(), cid::of_raw(b"cairn"))]);
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

#[tokio::test]
async fn block_paths_match_documented_layout() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    backend.put(&Block::raw(Bytes::from_static(b"cairn"))).await.unwrap();

    let name = cid::of_raw(b"cairn").to_string();
    let shard = &name[name.len() - 3..name.len() - 1];
    assert_eq!(fs::read(fixture.root().join("blocks").join(shard).join(&name)).unwrap(), b"cairn");

    // Base58 is mixed-case, but shard names are lowercase.
    let zero = cid::v0(&cid::sha256(b"x")).to_string();
    assert!(zero.starts_with("Qm"));
    assert_eq!(shard_of(&zero), zero[43..45].to_lowercase());
}

#[tokio::test]
async fn missing_directory_is_unavailable_and_not_created() {
    let fixture = Fixture::new();
    assert_eq!(error_kind(fixture.open(false)), ErrorKind::Unavailable);
    assert!(!fixture.root().exists());

    // Simulate the empty mountpoint of an unplugged disk.
    fs::create_dir(fixture.root()).unwrap();
    assert_eq!(error_kind(fixture.open(false)), ErrorKind::Unavailable);
    assert_eq!(fs::read_dir(fixture.root()).unwrap().count(), 0);
}

#[tokio::test]
async fn non_empty_directory_is_rejected() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.root()).unwrap();
    fs::write(fixture.root().join("thesis.txt"), "mine").unwrap();

    let error = fixture.open(true).err().unwrap();
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(error.message.contains("thesis.txt"), "{error}");
    assert_eq!(fs::read_dir(fixture.root()).unwrap().count(), 1);
}

#[tokio::test]
async fn interrupted_creation_is_completed() {
    let fixture = Fixture::new();
    fs::create_dir_all(fixture.root().join("blocks")).unwrap();
    fs::create_dir_all(fixture.root().join("lost+found")).unwrap();
    let backend = fixture.open(true).unwrap();
    backend.put(&block("x")).await.unwrap();
}

#[tokio::test]
async fn missing_empty_folders_are_recreated() {
    let fixture = Fixture::new();
    drop(fixture.open(true).unwrap());
    for folder in ["tmp", "names", "blocks"] {
        fs::remove_dir(fixture.root().join(folder)).unwrap();
    }

    fixture.open(false).unwrap().put(&block("x")).await.unwrap();
}

#[tokio::test]
async fn newer_format_and_damaged_marker_are_rejected() {
    let fixture = Fixture::new();
    drop(fixture.open(true).unwrap());
    let marker = fixture.root().join("cairn-backend.json");

    fs::write(&marker, r#"{"format":3,"shape":"unknown"}"#).unwrap();
    assert_eq!(error_kind(fixture.open(false)), ErrorKind::Unsupported);

    fs::write(&marker, "{").unwrap();
    assert_eq!(error_kind(fixture.open(true)), ErrorKind::Invalid);
}

#[tokio::test]
async fn replaced_directory_is_not_written_or_trusted() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    let kept = block("kept");
    backend.put(&kept).await.unwrap();
    fs::rename(fixture.root(), fixture.dir.path().join("moved")).unwrap();

    let absent = block("absent").cid;
    for round in 0..2 {
        let unavailable = ErrorKind::Unavailable;
        assert_eq!(error_kind(backend.put(&block("x")).await), unavailable, "round {round}");
        assert_eq!(error_kind(backend.put(&kept).await), unavailable);
        assert_eq!(error_kind(backend.presence(&[absent]).await), unavailable);
        assert_eq!(error_kind(backend.get(&absent, None).await), unavailable);
        assert_eq!(error_kind(backend.list(None, 10).await), unavailable);
        assert_eq!(error_kind(backend.names("").await), unavailable);
        assert_eq!(error_kind(backend.put_name("n", &absent).await), unavailable);
        assert_eq!(error_kind(backend.delete(&kept.cid).await), unavailable);
        assert_eq!(error_kind(backend.probe().await), unavailable);
        assert_eq!(error_kind(backend.usage().await), unavailable);

        // The second round runs with an empty directory at the original path.
        fs::create_dir_all(fixture.root()).unwrap();
    }
    assert_eq!(fs::read_dir(fixture.root()).unwrap().count(), 0);
    assert!(block_path(&fixture.dir.path().join("moved"), &kept).exists());
}

#[tokio::test]
async fn wrong_length_file_is_replaced_and_counted_once() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    let block = block("whole");
    backend.put(&block).await.unwrap();

    fs::write(block_path(&fixture.root(), &block), "wh").unwrap();
    assert_eq!(backend.presence(&[block.cid]).await.unwrap(), [Presence::Present(2)]);

    backend.put(&block).await.unwrap();
    assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
}

#[tokio::test]
async fn non_block_files_are_ignored() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    let good = block("good");
    let bad = block("bad");
    backend.put_many(&[good.clone(), bad.clone()]).await.unwrap();

    let shard = block_path(&fixture.root(), &good).parent().unwrap().to_owned();
    fs::write(shard.join(".DS_Store"), "junk").unwrap();
    fs::write(shard.join("bafybeinvalid"), "junk").unwrap();
    fs::write(shard.join(cid::of_raw(b"elsewhere").to_string()), "elsewhere").unwrap();
    fs::create_dir(fixture.root().join("blocks/snapshots")).unwrap();

    let page = backend.list(None, 10).await.unwrap();
    assert_eq!(page.blocks.len(), 2);
    assert!(backend.ignored_files() >= 2);

    let path = block_path(&fixture.root(), &bad);
    let huge = fs::File::create(&path).unwrap();
    huge.set_len(1 << 40).unwrap();
    assert_eq!(error_kind(backend.get(&bad.cid, None).await), ErrorKind::Corrupt);

    fs::remove_file(&path).unwrap();
    symlink("/etc/passwd", &path).unwrap();
    assert!(backend.get(&bad.cid, None).await.is_err());
    assert_eq!(backend.presence(&[bad.cid]).await.unwrap(), [Presence::Unknown]);
}

#[tokio::test]
async fn cleanup_removes_only_stale_temporary_files() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    fs::write(fixture.root().join("tmp/stale"), "half").unwrap();
    let running = backend.blocks.root_dir.write_temporary(b"in use").unwrap();

    drop(fixture.open(false).unwrap());
    assert!(!fixture.root().join("tmp/stale").exists());
    assert_eq!(fs::read_dir(fixture.root().join("tmp")).unwrap().count(), 1);

    drop(running);
    assert_eq!(fs::read_dir(fixture.root().join("tmp")).unwrap().count(), 0);
}

#[tokio::test]
async fn concurrent_opens_do_not_interfere() {
    let fixture = Fixture::new();
    let first = fixture.open(true).unwrap();
    let second = fixture.open(false).unwrap();

    for i in 0..20 {
        let shared = block(&format!("block {i}"));
        let (first_put, second_put) = tokio::join!(first.put(&shared), second.put(&shared));
        first_put.unwrap();
        second_put.unwrap();
        assert_eq!(first.get(&shared.cid, None).await.unwrap(), shared.data);
    }
    assert_eq!(second.list(None, 100).await.unwrap().blocks.len(), 20);
}

#[tokio::test]
async fn capacity_holds_across_reopens_and_deletes() {
    let fixture = Fixture::new();
    let options = || PlaceOptions { capacity: Some(10), ..PlaceOptions::default() };
    let backend = DirBackend::open(&fixture.root(), options(), true).unwrap();
    backend.put(&block("12345")).await.unwrap();
    assert_eq!(error_kind(backend.put(&block("123456")).await), ErrorKind::Full);
    drop(backend);

    let backend = DirBackend::open(&fixture.root(), options(), false).unwrap();
    assert_eq!(error_kind(backend.put(&block("123456")).await), ErrorKind::Full);
    backend.put(&block("12345")).await.unwrap();
    let usage = backend.usage().await.unwrap();
    assert_eq!((usage.used_bytes, usage.capacity_bytes), (Some(5), Some(10)));
    assert_eq!(usage.available_bytes, Some(5));

    backend.delete(&block("12345").cid).await.unwrap();
    backend.put(&block("1234567890")).await.unwrap();
}

#[tokio::test]
async fn read_only_directory_rejects_writes() {
    let fixture = Fixture::new();
    let kept = block("kept");
    fixture.open(true).unwrap().put(&kept).await.unwrap();
    fs::remove_dir(fixture.root().join("tmp")).unwrap();

    let options = PlaceOptions { read_only: true, ..PlaceOptions::default() };
    let backend = DirBackend::open(&fixture.root(), options.clone(), true).unwrap();
    assert!(backend.capabilities().read_only);
    assert_eq!(backend.get(&kept.cid, None).await.unwrap(), kept.data);
    assert_eq!(backend.presence(&[kept.cid]).await.unwrap(), [Presence::Present(4)]);
    backend.probe().await.unwrap();

    // The probe must read from the disk, because a listing could be served from the cache.
    let marker = fixture.root().join("cairn-backend.json");
    fs::rename(&marker, fixture.dir.path().join("aside")).unwrap();
    assert_eq!(error_kind(backend.probe().await), ErrorKind::Unavailable);
    fs::rename(fixture.dir.path().join("aside"), &marker).unwrap();
    backend.probe().await.unwrap();

    assert_eq!(error_kind(backend.put(&block("new")).await), ErrorKind::ReadOnly);
    assert_eq!(error_kind(backend.delete(&kept.cid).await), ErrorKind::ReadOnly);
    assert_eq!(error_kind(backend.put_name("n", &kept.cid).await), ErrorKind::ReadOnly);
    assert_eq!(error_kind(backend.delete_name("n").await), ErrorKind::ReadOnly);
    assert!(!fixture.root().join("tmp").exists());

    // Opening read-only does not create a missing backend.
    let nowhere = fixture.dir.path().join("nowhere");
    assert_eq!(error_kind(DirBackend::open(&nowhere, options, true)), ErrorKind::Unavailable);
    assert!(!nowhere.exists());
}

#[tokio::test]
async fn damaged_name_lists_as_empty_cid() {
    let fixture = Fixture::new();
    let backend = fixture.open(true).unwrap();
    backend.put_name("volumes/v/1", &block("1").cid).await.unwrap();
    fs::write(fixture.root().join("names/volumes/v/2"), "").unwrap();

    let values: Vec<_> = backend.names("").await.unwrap().into_iter().map(|(_, id)| id).collect();
    assert_eq!(values, [block("1").cid, cairnfs_base::types::cid::of_nothing()]);
    assert_eq!(backend.names("other").await.unwrap(), []);

    // A name cannot be the parent directory of another name.
    assert_eq!(error_kind(backend.put_name("volumes", &block("1").cid).await), ErrorKind::Invalid);
}

#[tokio::test]
async fn same_disk_shares_failure_domain_by_default() {
    let fixture = Fixture::new();
    let first_domain = fixture.open(true).unwrap().capabilities().failure_domain;
    let second_root = fixture.dir.path().join("second");
    let second = DirBackend::open(&second_root, PlaceOptions::default(), true).unwrap();
    assert_eq!(first_domain, second.capabilities().failure_domain);
    assert!(first_domain.starts_with("device:"), "{first_domain}");

    let options = PlaceOptions { domain: Some("attic".into()), ..PlaceOptions::default() };
    let named = DirBackend::open(&second_root, options, false).unwrap();
    assert_eq!(named.capabilities().failure_domain, "domain:attic");
}

#[test]
fn errno_maps_to_error_kind() {
    use rustix::io::Errno;

    for (errno, kind, temporary) in [
        (Errno::NOENT, ErrorKind::Unavailable, true),
        (Errno::ACCESS, ErrorKind::Denied, false),
        (Errno::PERM, ErrorKind::Denied, false),
        (Errno::ROFS, ErrorKind::ReadOnly, false),
        (Errno::NOSPC, ErrorKind::Full, true),
        (Errno::DQUOT, ErrorKind::Full, true),
        (Errno::STALE, ErrorKind::Unavailable, true),
        (Errno::IO, ErrorKind::Other, true),
    ] {
        let error = errno::explain(Path::new("/mnt/b"), "write in", errno);
        assert_eq!((error.kind, error.is_temporary()), (kind, temporary), "{errno}");
        assert!(error.message.contains("/mnt/b") && error.message.contains("; "), "{error}");
    }
}

#[test]
fn inaccessible_directory_is_denied() {
    use std::os::unix::fs::PermissionsExt;

    use rustix::thread::{CapabilitySet, CapabilitySets};

    let fixture = Fixture::new();
    drop(fixture.open(true).unwrap());
    fs::set_permissions(fixture.root(), fs::Permissions::from_mode(0o000)).unwrap();

    std::thread::scope(|scope| {
        scope.spawn(|| {
            // Root bypasses permission checks, so drop this thread's capabilities.
            rustix::thread::set_capabilities(
                None,
                CapabilitySets {
                    effective: CapabilitySet::empty(),
                    permitted: CapabilitySet::empty(),
                    inheritable: CapabilitySet::empty(),
                },
            )
            .unwrap();
            assert_eq!(error_kind(fixture.open(false)), ErrorKind::Denied);
        });
    });

    fs::set_permissions(fixture.root(), fs::Permissions::from_mode(0o700)).unwrap();
}
