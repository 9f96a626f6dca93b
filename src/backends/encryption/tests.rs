//! Tests of encrypted and compressed directory backends, and of the layout for IPFS in memory.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use cairnfs_base::types::{Block, Secret, cid};

use super::credential::Credential;
use super::epoch::Keys;
use super::key_store::{KeyEdit, KeyStore};
use super::keyring::NewSlot;
use super::merge::Evidence;
use super::open::Plain;
use super::state::{EncryptionState, StateFile};
use crate::open::{open_plain, open_with_keys};
use crate::{
    AgePayload, Backend, BackendSpec, ErrorKind, MemoryBackend, NewAgeFile, Presence, conformance,
};

/// A temporary directory with a volume's keys. The backend that most tests use is its folder `b`.
struct Fixture {
    root: tempfile::TempDir,
    keys: KeyStore,
    recovery: Secret,
}

impl Fixture {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let keys = KeyStore::of_volume(root.path());
        let (slot, recovery) = NewSlot::recovery("", false).unwrap();
        keys.apply(&KeyEdit::Create { post_quantum: false, slots: vec![slot] }).unwrap();
        Self { root, keys, recovery }
    }

    fn spec(&self, name: &str, settings: &str) -> BackendSpec {
        let url = format!("file://{}/{name}?{settings}", self.root.path().display());
        BackendSpec::parse(&url, &[]).unwrap()
    }

    fn state(&self) -> StateFile {
        StateFile::new(self.keys.clone(), &self.spec("b", "").url)
    }

    fn open_as(&self, name: &str, settings: &str) -> Arc<dyn Backend> {
        open_with_keys(&self.spec(name, settings), true, None, Some(self.keys.clone())).unwrap()
    }

    fn open(&self) -> Arc<dyn Backend> {
        self.open_as("b", "encrypt=1")
    }

    async fn create_as(&self, name: &str, settings: &str) -> Arc<dyn Backend> {
        let spec = self.spec(name, settings);
        let state = StateFile::new(self.keys.clone(), &spec.url);
        open_plain(&spec, true).unwrap().set_up(state, true).await.unwrap();
        self.open_as(name, settings)
    }

    async fn create(&self) -> Arc<dyn Backend> {
        self.create_as("b", "encrypt=1").await
    }

    /// Opens the backend on a machine that has only the recovery key.
    async fn open_with_recovery_key(&self) -> Arc<dyn Backend> {
        let spec = self.spec("b", "encrypt=1&read_only=1");
        let files = open_plain(&spec, false).unwrap().key_files().await.unwrap();
        let keys = KeyStore::of_volume(&tempfile::tempdir_in(&self.root).unwrap().keep());
        let (keyring, _) =
            files.unlock(&Credential::Identities(vec![self.recovery.clone()])).unwrap();
        keys.import(&keyring, Evidence::default()).unwrap();
        open_with_keys(&spec, false, None, Some(keys)).unwrap()
    }

    fn rotate(&self) {
        self.keys.apply(&KeyEdit::Rotate { post_quantum: false }).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join("b").join(name)
    }

    fn packs(&self) -> Vec<PathBuf> {
        let mut packs = files(&self.path("packs"));
        packs.retain(|path| path.to_string_lossy().contains(".car"));
        packs.sort();
        packs
    }
}

/// Returns every file below `dir`.
fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn random_blocks(seeds: std::ops::Range<u64>, len: usize) -> Vec<Block> {
    let block = |seed| {
        let mut data = vec![0; len];
        fastrand::Rng::with_seed(seed).fill(&mut data);
        Block::raw(data.into())
    };
    seeds.map(block).collect()
}

async fn assert_readable(backend: &dyn Backend, blocks: &[Block]) {
    for block in blocks {
        assert!(backend.get(&block.cid, None).await.unwrap() == block.data);
    }
}

async fn compact_fully(backend: &dyn Backend) {
    while backend.compact().await.unwrap() {}
}

fn flip_bit(path: &Path, offset: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[offset] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encoded_directories_pass_conformance() {
    let fixture = Fixture::new();
    let count = AtomicU32::new(0);
    let name = || count.fetch_add(1, Ordering::Relaxed).to_string();
    for settings in ["encrypt=1", "encrypt=1&compress=none"] {
        conformance::run(|| async { fixture.create_as(&name(), settings).await }).await.unwrap();
    }
    conformance::run(|| async { fixture.open_as(&name(), "compress=zstd") }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packs_as_unixfs_files_pass_conformance() {
    let fixture = Fixture::new();
    let empty = || async {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new("m"));
        let plain = Plain { backend, is_on_ipfs: true };
        plain.set_up(fixture.state(), false).await.unwrap();
        plain.encrypted(fixture.state(), true, None).unwrap()
    };
    conformance::run(empty).await.unwrap();
}

#[tokio::test]
async fn compressed_packs_are_small_and_need_no_setting_to_be_read() {
    let fixture = Fixture::new();
    let text = |n| Block::raw(format!("line {n}\n").repeat(50_000).into());
    let written: Vec<Block> = (0..10).map(text).collect();

    fixture.open_as("b", "compress=zstd").put_many(&written).await.unwrap();

    let [pack] = &fixture.packs()[..] else { panic!("{:?}", fixture.packs()) };
    let stored = fs::read(pack).unwrap();
    let car = zstd::decode_all(&stored[..]).unwrap();
    assert!(stored.len() < 10_000 && car.len() > 3_500_000);
    assert_readable(&*fixture.open_as("b", ""), &written).await;
}

#[tokio::test]
async fn incompressible_data_grows_by_less_than_three_percent() {
    let fixture = Fixture::new();
    fixture.create().await.put_many(&random_blocks(0..8, 1 << 20)).await.unwrap();
    let stored: u64 = fixture.packs().iter().map(|pack| pack.metadata().unwrap().len()).sum();
    assert!((8 << 20..(8 << 20) * 103 / 100).contains(&stored), "{stored}");
}

#[tokio::test]
async fn damage_anywhere_in_a_pack_is_never_served() {
    let fixture = Fixture::new();
    let written = random_blocks(0..12, 100_000);
    fixture.create().await.put_many(&written).await.unwrap();

    let pack = fixture.packs().remove(0);
    let intact = fs::read(&pack).unwrap();
    let mut random = fastrand::Rng::with_seed(cairnfs_base::runtime::test_seed());
    for round in 0..24 {
        let offset = if round < 4 { random.usize(..300) } else { random.usize(70_000..1_200_000) };
        let mut damaged = intact.clone();
        let is_truncated = round % 2 == 1;
        damaged[offset] ^= 1;
        if is_truncated {
            damaged.truncate(offset);
        }
        fs::write(&pack, damaged).unwrap();

        let backend = fixture.open();
        let mut lost = 0;
        for block in &written {
            match backend.get(&block.cid, Some(10..90_000)).await {
                Ok(data) => assert!(data == block.data[10..90_000], "byte {offset}"),
                Err(error) => {
                    assert!(
                        matches!(error.kind, ErrorKind::Corrupt | ErrorKind::NotFound),
                        "{error}"
                    );
                    lost += 1;
                }
            }
        }

        // One chunk can belong to two frames. The header has a copy.
        assert!(is_truncated || lost <= 2, "byte {offset}: {lost} blocks");
        assert!(lost > 0 || (!is_truncated && offset < 300), "byte {offset}");
    }
}

#[tokio::test]
async fn truncated_pack_reports_only_readable_blocks_as_present() {
    for settings in ["encrypt=1", "compress=zstd"] {
        let fixture = Fixture::new();
        let written = random_blocks(0..12, 100_000);
        let backend = if settings == "encrypt=1" {
            fixture.create().await
        } else {
            fixture.open_as("b", settings)
        };
        backend.put_many(&written).await.unwrap();

        let pack = fixture.packs().remove(0);
        let intact = fs::read(&pack).unwrap();
        for len in (150_000..1_200_000).step_by(37_000) {
            fs::write(&pack, &intact[..len]).unwrap();
            let backend = fixture.open_as("b", settings);
            for block in &written {
                let is_present =
                    backend.presence(&[block.cid]).await.unwrap() != [Presence::Absent];
                let is_readable = backend.get(&block.cid, None).await.is_ok();
                assert_eq!(is_present, is_readable, "{settings}, cut at {len}");
            }
        }
    }
}

#[tokio::test]
async fn truncated_pack_is_replaced_by_its_remaining_blocks() {
    for settings in ["encrypt=1", ""] {
        let fixture = Fixture::new();
        let written = random_blocks(0..12, 100_000);
        let backend =
            if settings.is_empty() { fixture.open_as("b", "") } else { fixture.create().await };
        backend.put_many(&written).await.unwrap();
        let pack = fixture.packs().remove(0);
        fs::write(&pack, &fs::read(&pack).unwrap()[..700_000]).unwrap();

        let backend = fixture.open_as("b", settings);
        let copies = backend.pack_layout().unwrap().second_copies().unwrap();
        let damaged = copies.packs_after("", 10).await.unwrap();
        assert!(copies.repair_structure(&damaged[0]).await.unwrap(), "{settings}");
        assert!(!copies.packs_after("", 10).await.unwrap().contains(&damaged[0]));
        assert_readable(&*fixture.open_as("b", settings), &written[..5]).await;
    }
}

#[tokio::test]
async fn lost_first_sector_costs_only_the_first_frame() {
    for is_encrypted in [true, false] {
        let fixture = Fixture::new();
        let written = random_blocks(0..100, 20_000);
        let open =
            || if is_encrypted { fixture.open() } else { fixture.open_as("b", "compress=zstd") };
        let backend = if is_encrypted { fixture.create().await } else { open() };
        backend.put_many(&written).await.unwrap();

        let pack = fixture.packs().remove(0);
        let mut bytes = fs::read(&pack).unwrap();
        bytes[..4096].fill(0);
        fs::write(&pack, bytes).unwrap();

        assert_readable(&*open(), &written[6..]).await;
    }
}

#[tokio::test]
async fn flipped_bit_in_a_frame_table_costs_nothing() {
    let fixture = Fixture::new();
    let written = random_blocks(0..12, 20_000);
    fixture.open_as("b", "compress=zstd").put_many(&written).await.unwrap();
    let pack = fixture.packs().remove(0);

    // The table has four rows, and its checksum follows.
    for offset in 0..16 + 4 * 12 + 16 {
        flip_bit(&pack, offset);
        assert_readable(&*fixture.open_as("b", ""), &written).await;
        flip_bit(&pack, offset);
    }
}

/// Turns the table's checksum into padding, and the copies at the end into zeros. Returns the
/// table's length.
fn remove_table_copies(stream: &mut [u8]) -> usize {
    let table_end = 8 + u32::from_le_bytes(stream[4..8].try_into().unwrap()) as usize;
    stream[table_end] = 0x50;
    let copy = stream.windows(8).rposition(|title| title == b"CAIRNFT1").unwrap();
    stream[copy - 8..].fill(0);
    table_end
}

/// Gives a pack the form that release 95125673 wrote, without copies of its header and its table.
fn remove_copies(fixture: &Fixture, pack: &Path) {
    let keys = Keys::new(fixture.keys.load().unwrap().unwrap()).unwrap();
    let stored = fs::read(pack).unwrap();
    let len = stored.len() as u64;
    let payload = AgePayload::open(&stored, len, &keys.newest.identities()).unwrap();
    let chunks = &stored[payload.stored_range(&(0..len)).start as usize..];
    let mut stream = payload.decrypt(&(0..len), chunks).unwrap().to_vec();
    remove_table_copies(&mut stream);

    let mut released = Vec::new();
    let file = NewAgeFile::new(&keys.newest.recipient(false)).unwrap();
    file.write(&mut released, |out| out.write_all(&stream)).unwrap();
    fs::write(pack, released).unwrap();
}

#[tokio::test]
async fn released_compressed_pack_gains_a_checked_table() {
    let fixture = Fixture::new();
    let written = random_blocks(0..100, 20_000);
    fixture.open_as("b", "compress=zstd").put_many(&written).await.unwrap();

    let pack = fixture.packs().remove(0);
    let mut stream = fs::read(&pack).unwrap();
    let table_end = remove_table_copies(&mut stream);
    fs::write(&pack, stream).unwrap();

    let scrub = || async {
        let backend = fixture.open_as("b", "compress=zstd");
        repair_structures(&*backend).await
    };
    assert_eq!(scrub().await, 0);

    for offset in (0..table_end).step_by(7) {
        flip_bit(&pack, offset);
        assert_readable(&*fixture.open_as("b", ""), &written).await;
        flip_bit(&pack, offset);
    }

    // The stored length of the second frame of blocks.
    flip_bit(&pack, 16 + 2 * 12);
    assert_eq!(scrub().await, 1);
    assert_readable(&*fixture.open_as("b", ""), &written).await;
}

/// Checks the structure of every pack, and returns the number that were rewritten.
async fn repair_structures(backend: &dyn Backend) -> usize {
    let copies = backend.second_copies().unwrap();
    let mut repaired = 0;
    for pack in copies.packs_after("", usize::MAX).await.unwrap() {
        repaired += usize::from(copies.repair_structure(&pack).await.unwrap());
    }
    repaired
}

#[tokio::test]
async fn released_pack_gains_a_spare_start_that_goes_with_it() {
    let fixture = Fixture::new();
    let written = random_blocks(0..100, 20_000);
    fixture.create().await.put_many(&written).await.unwrap();
    let pack = fixture.packs().remove(0);
    remove_copies(&fixture, &pack);

    let backend = fixture.open();
    let spares = || {
        let mut objects = files(&fixture.path("packs"));
        objects.retain(|path| path.to_string_lossy().contains("/start-"));
        objects
    };
    repair_structures(&*backend).await;
    flip_bit(&spares()[0], 40);
    repair_structures(&*backend).await;

    flip_bit(&pack, 40);
    assert_readable(&*fixture.open_with_recovery_key().await, &written).await;

    fixture.rotate();
    let backend = fixture.open();
    compact_fully(&*backend).await;
    compact_fully(&*backend).await;
    assert!(!pack.exists() && spares().is_empty());
    assert_readable(&*backend, &written).await;
}

#[tokio::test]
async fn scrub_rewrites_a_pack_with_one_damaged_header() {
    let fixture = Fixture::new();
    // The padding then fills the last chunk, so no block depends on that.
    let written = random_blocks(0..8, 1 << 20);
    let backend = fixture.create().await;
    backend.put_many(&written).await.unwrap();
    let scrub = async || repair_structures(&*backend).await;

    for is_copy in [false, true] {
        assert_eq!(scrub().await, 0);
        let pack = fixture.packs().pop().unwrap();
        flip_bit(&pack, if is_copy { pack.metadata().unwrap().len() as usize - 40 } else { 40 });
        assert_readable(&*fixture.open_with_recovery_key().await, &written).await;

        assert_eq!(scrub().await, 1);
        fs::remove_file(pack).unwrap();
        assert_readable(&*fixture.open_with_recovery_key().await, &written).await;
    }
}

#[tokio::test]
async fn blocks_survive_a_damaged_label() {
    let fixture = Fixture::new();
    let written = random_blocks(0..6000, 200);
    fixture.create().await.put_many(&written).await.unwrap();

    flip_bit(&fixture.packs()[0], 100_000);
    assert_readable(&*fixture.open(), &written[3000..3010]).await;
}

#[tokio::test]
async fn pack_with_a_damaged_header_is_deleted_after_its_repair() {
    let fixture = Fixture::new();
    let written = random_blocks(0..3, 1000);
    let backend = fixture.create().await;
    backend.put_many(&written).await.unwrap();

    let damaged = fixture.packs().remove(0);
    flip_bit(&damaged, 40);
    assert_eq!(backend.get(&written[0].cid, None).await.unwrap_err().kind, ErrorKind::Corrupt);

    backend.delete_many(&written.iter().map(|block| block.cid).collect::<Vec<_>>()).await.unwrap();
    backend.put_many(&written).await.unwrap();
    fixture.rotate();
    compact_fully(&*backend).await;
    assert!(!damaged.exists());
    assert_readable(&*fixture.open_with_recovery_key().await, &written).await;
}

#[tokio::test]
async fn swapped_and_forged_names_are_listed_as_damaged() {
    let fixture = Fixture::new();
    let written = random_blocks(0..2, 10);
    let backend = fixture.create().await;
    for name in ["a", "b", "c"] {
        backend.put_name(name, &written[0].cid).await.unwrap();
    }

    fs::copy(fixture.path("names/a"), fixture.path("names/b")).unwrap();
    fs::write(fixture.path("names/c"), format!("{}\n", written[1].cid)).unwrap();

    for backend in [backend, fixture.open_with_recovery_key().await] {
        let targets: Vec<_> =
            backend.names("").await.unwrap().into_iter().map(|(_, cid)| cid).collect();
        assert_eq!(targets, [written[0].cid, cid::of_nothing(), cid::of_nothing()]);
    }
}

#[tokio::test]
async fn journal_envelopes_are_authenticated() {
    let fixture = Fixture::new();
    let other = Fixture::new();
    let backend = fixture.create().await;
    let foreign_backend = other.create().await;
    for backend in [&backend, &foreign_backend] {
        backend.probe().await.unwrap();
    }

    let cipher = backend.journal().unwrap().cipher().unwrap();
    let foreign_cipher = foreign_backend.journal().unwrap().cipher().unwrap();
    let envelope = cipher.encrypt(b"records").unwrap();
    assert_eq!(cipher.decrypt(&envelope), Some((b"records".to_vec(), envelope.len())));
    assert!(foreign_cipher.decrypt(&envelope).is_none() && !cipher.accepts_plaintext());

    for offset in 0..envelope.len() {
        let mut flipped = envelope.clone();
        flipped[offset] ^= 1;
        assert!(
            cipher.decrypt(&flipped).is_none() && cipher.decrypt(&envelope[..offset]).is_none()
        );
    }
}

#[tokio::test]
async fn bad_heads_and_dead_lists_lose_no_block_and_are_repaired() {
    let fixture = Fixture::new();
    let written = random_blocks(0..9, 1000);
    let backend = fixture.create().await;
    let head = fixture.path("packs/head");
    backend.put_many(&written).await.unwrap();

    let old_head = fs::read(&head).unwrap();
    let forged = crate::layout::pack::empty_head().unwrap();
    for (round, bad_head) in
        [old_head.clone(), old_head[..50].to_vec(), forged].into_iter().enumerate()
    {
        backend.delete(&written[round].cid).await.unwrap();
        fs::write(&head, &bad_head).unwrap();
        assert_readable(&*fixture.open(), &written[3..]).await;
        assert!(!fixture.state().progress().1, "round {round} went unnoticed");

        compact_fully(&*backend).await;
        assert!(fixture.state().progress().1 && fs::read(&head).unwrap() != bad_head);
    }

    backend.delete(&written[0].cid).await.unwrap();
    for path in files(&fixture.path("packs")) {
        let is_dead_list = path.extension().is_some_and(|extension| extension == "txt");
        if is_dead_list {
            fs::remove_file(path).unwrap();
        }
    }
    assert_readable(&*fixture.open(), &written[3..]).await;
}

#[tokio::test]
async fn one_key_file_is_enough_and_the_other_is_rewritten() {
    let fixture = Fixture::new();
    let written = random_blocks(0..1, 10);
    fixture.create().await.put_many(&written).await.unwrap();

    for name in ["packs/keys-1.json", "packs/keys-2.json"] {
        flip_bit(&fixture.path(name), 200);
        assert_readable(&*fixture.open_with_recovery_key().await, &written).await;
        compact_fully(&*fixture.open()).await;
    }
}

#[tokio::test]
async fn new_key_is_used_only_once_the_backend_has_it() {
    let fixture = Fixture::new();
    let written = random_blocks(0..4, 1000);
    let backend = fixture.create().await;
    backend.put_many(&written[..2]).await.unwrap();

    fixture.rotate();
    backend.put_many(&written[2..]).await.unwrap();
    backend.put_name("a", &written[0].cid).await.unwrap();

    let reader = fixture.open_with_recovery_key().await;
    assert_readable(&*reader, &written).await;
    assert_eq!(reader.names("").await.unwrap()[0].1, written[0].cid);
}

#[tokio::test]
async fn rotation_takes_effect_after_a_failed_read_of_the_keyring() {
    let fixture = Fixture::new();
    let written = random_blocks(0..1, 1000);
    let backend = fixture.create().await;
    backend.put_many(&written).await.unwrap();
    let old_epoch = fixture.keys.load().unwrap().unwrap().epochs[0].id.clone();
    fixture.rotate();

    // The file is unreadable for a moment, and keeps its inode, its time and its length.
    let path = fixture.keys.path("keyring.json");
    let keyring = fs::read(&path).unwrap();
    let modified = fs::metadata(&path).unwrap().modified().unwrap();
    let overwrite = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        fs::File::open(&path).unwrap().set_modified(modified).unwrap();
    };
    overwrite(&vec![0xff; keyring.len()]);
    backend.names("").await.unwrap();
    overwrite(&keyring);

    compact_fully(&*backend).await;
    assert!(fixture.packs().iter().all(|pack| !pack.to_string_lossy().contains(&old_epoch)));
}

#[tokio::test]
async fn rotation_leaves_nothing_for_the_old_key() {
    let fixture = Fixture::new();
    let written = random_blocks(0..4, 300_000);
    let backend = fixture.create().await;
    backend.put_many(&written).await.unwrap();
    backend.put_name("a", &written[0].cid).await.unwrap();
    let old_keyring = fixture.keys.load().unwrap().unwrap();
    let old_name = fs::read(fixture.path("names/a")).unwrap();
    let old_key_file = fs::read(fixture.path("packs/keys-1.json")).unwrap();

    fixture.rotate();
    assert_eq!(fixture.state().progress(), (EncryptionState::Rotating, false));

    compact_fully(&*backend).await;
    assert_eq!(fixture.state().progress(), (EncryptionState::Encrypted, true));
    assert!(
        fixture
            .packs()
            .iter()
            .all(|pack| !pack.to_string_lossy().contains(&old_keyring.epochs[0].id))
    );
    assert_readable(&*fixture.open_with_recovery_key().await, &written).await;
    assert_eq!(backend.names("").await.unwrap()[0].1, written[0].cid);

    let stale = KeyStore::of_volume(&fixture.root.path().join("stale"));
    stale.import(&old_keyring, Evidence::default()).unwrap();
    let locked = open_with_keys(&fixture.spec("b", "encrypt=1"), false, None, Some(stale)).unwrap();
    assert!(locked.probe().await.unwrap_err().message.contains("cairn key unlock"));

    // Replaying the old key files does not bring the old key back.
    fs::write(fixture.path("names/a"), old_name).unwrap();
    for name in ["packs/keys-1.json", "packs/keys-2.json"] {
        fs::write(fixture.path(name), &old_key_file).unwrap();
    }
    assert_eq!(fixture.open().names("").await.unwrap()[0].1, cid::of_nothing());
}

#[tokio::test]
async fn rotation_replaces_the_stored_index() {
    let fixture = Fixture::new();
    let written = random_blocks(0..260, 100);
    let backend = fixture.create().await;
    for block in &written {
        backend.put(block).await.unwrap();
    }

    backend.pack_layout().unwrap().maintain().await.unwrap();
    let old_epoch_id = fixture.keys.load().unwrap().unwrap().epochs[0].id.clone();
    let index_files = || {
        let mut paths = fixture.packs();
        paths.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with("index-"));
        paths
    };
    let stored = fs::read(&index_files()[0]).unwrap();
    assert!(!stored.windows(32).any(|part| part == written[0].cid.hash().digest()));
    assert_readable(&*fixture.open_with_recovery_key().await, &written).await;

    fixture.rotate();
    compact_fully(&*backend).await;
    assert!(fixture.packs().iter().all(|pack| !pack.to_string_lossy().contains(&old_epoch_id)));
    assert_readable(&*fixture.open_with_recovery_key().await, &written).await;
}

#[tokio::test]
async fn conversion_keeps_every_block_readable_and_resumes() {
    let fixture = Fixture::new();
    let written = [random_blocks(0..20, 1000), random_blocks(20..32, 1 << 20)].concat();
    let plain = fixture.open_as("b", "");
    plain.put_many(&written).await.unwrap();
    plain.delete(&written[0].cid).await.unwrap();
    for (n, block) in written.iter().enumerate() {
        plain.put_name(&format!("n{n:02}"), &block.cid).await.unwrap();
    }
    drop(plain);

    fixture.create().await;
    let mut has_more_work = true;
    while has_more_work {
        assert_eq!(fixture.state().progress().0, EncryptionState::Converting);
        assert_readable(&*fixture.open_with_recovery_key().await, &written[1..]).await;
        has_more_work = fixture.open().compact().await.unwrap();
    }

    assert_eq!(fixture.state().progress(), (EncryptionState::Encrypted, true));
    assert!(files(&fixture.path("blocks")).is_empty());
    assert!(fixture.packs().iter().all(|pack| pack.extension().unwrap() == "age"));

    let reader = fixture.open_with_recovery_key().await;
    assert_readable(&*reader, &written[1..]).await;
    assert_eq!(reader.presence(&[written[0].cid]).await.unwrap(), [Presence::Absent]);

    let names = reader.names("").await.unwrap();
    assert!(names.iter().map(|(_, cid)| cid).eq(written.iter().map(|block| &block.cid)));
}

#[tokio::test]
async fn encrypted_backend_takes_no_plaintext() {
    let fixture = Fixture::new();
    compact_fully(&*fixture.create().await).await;

    let spec = fixture.spec("b", "");
    let with_keys = open_with_keys(&spec, false, None, Some(fixture.keys.clone())).err().unwrap();
    let without_keys =
        crate::open(&spec, false).unwrap().put(&random_blocks(0..1, 1 << 20)[0]).await;
    for error in [with_keys, without_keys.unwrap_err()] {
        assert!(error.message.contains("add encrypt=1"), "{error}");
    }
}

#[test]
fn contradictory_settings_are_refused() {
    for (url, hint) in [
        ("/b?encrypt=1&packs=0", "remove packs=0"),
        ("/b?encrypt=1&as_is=1", "cannot encrypt"),
        ("/b?compress=gzip", "write zstd or none"),
        ("/b?encrypt=aes", "write 1 or 0"),
        ("ipfs://127.0.0.1:1/x?compress=zstd", "needs encrypt=1"),
        ("car:///b?encrypt=1", "not a setting"),
    ] {
        let error = BackendSpec::parse(url, &[]).unwrap_err().to_string();
        assert!(error.contains(hint), "{error}");
    }
    assert!(BackendSpec::parse("/b?Encrypt=yes&compress=ZSTD", &[]).unwrap().is_encrypted());
}
