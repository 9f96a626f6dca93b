//! Tests of encrypted and compressed directory backends, and of the layout for IPFS in memory.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use super::credential::Credential;
use super::epoch::Keys;
use super::key_store::{KeyEdit, KeyStore};
use super::keyring::NewSlot;
use super::merge::Evidence;
use super::open::Plain;
use super::state::{EncryptionState, StateFile};
use crate::backends::open::{open_plain, open_with_keys};
use crate::backends::{
    AgePayload, Backend, BackendSpec, ErrorKind, MemoryBackend, NewAgeFile, Presence, conformance,
};
use crate::types::{Block, Secret, cid};

struct Site {
    root: tempfile::TempDir,
    keys: KeyStore,
    recovery: Secret,
}

impl Site {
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
    async fn open_elsewhere(&self) -> Arc<dyn Backend> {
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

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn blocks(seeds: std::ops::Range<u64>, len: usize) -> Vec<Block> {
    let block = |seed| {
        let mut data = vec![0; len];
        fastrand::Rng::with_seed(seed).fill(&mut data);
        Block::raw(data.into())
    };
    seeds.map(block).collect()
}

async fn assert_has(backend: &dyn Backend, blocks: &[Block]) {
    for block in blocks {
        assert!(backend.get(&block.cid, None).await.unwrap() == block.data);
    }
}

async fn compact(backend: &dyn Backend) {
    while backend.compact().await.unwrap() {}
}

fn flip(path: &Path, at: usize) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at] ^= 1;
    fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encoded_directories_pass_conformance() {
    let site = Site::new();
    let count = AtomicU32::new(0);
    let name = || count.fetch_add(1, Ordering::Relaxed).to_string();
    for settings in ["encrypt=1", "encrypt=1&compress=none"] {
        conformance::run(|| async { site.create_as(&name(), settings).await }).await.unwrap();
    }
    conformance::run(|| async { site.open_as(&name(), "compress=zstd") }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn packs_as_unixfs_files_pass_conformance() {
    let site = Site::new();
    let empty = || async {
        let backend: Arc<dyn Backend> = Arc::new(MemoryBackend::new("m"));
        let plain = Plain { backend, is_on_ipfs: true };
        plain.set_up(site.state(), false).await.unwrap();
        plain.encrypted(site.state(), true, None).unwrap()
    };
    conformance::run(empty).await.unwrap();
}

#[tokio::test]
async fn compressed_packs_are_small_and_need_no_setting_to_be_read() {
    let site = Site::new();
    let text = |n| Block::raw(format!("line {n}\n").repeat(50_000).into());
    let all: Vec<Block> = (0..10).map(text).collect();
    site.open_as("b", "compress=zstd").put_many(&all).await.unwrap();
    let [pack] = &site.packs()[..] else { panic!("{:?}", site.packs()) };
    let stored = fs::read(pack).unwrap();
    let car = zstd::decode_all(&stored[..]).unwrap();
    assert!(stored.len() < 10_000 && car.len() > 3_500_000);
    assert_has(&*site.open_as("b", ""), &all).await;
}

#[tokio::test]
async fn incompressible_data_grows_by_less_than_three_percent() {
    let site = Site::new();
    site.create().await.put_many(&blocks(0..8, 1 << 20)).await.unwrap();
    let stored: u64 = site.packs().iter().map(|pack| pack.metadata().unwrap().len()).sum();
    assert!((8 << 20..(8 << 20) * 103 / 100).contains(&stored), "{stored}");
}

#[tokio::test]
async fn damage_anywhere_in_a_pack_is_never_served() {
    let site = Site::new();
    let all = blocks(0..12, 100_000);
    site.create().await.put_many(&all).await.unwrap();

    let pack = site.packs().remove(0);
    let intact = fs::read(&pack).unwrap();
    let mut random = fastrand::Rng::with_seed(crate::runtime::test_seed());
    for round in 0..24 {
        let at = if round < 4 { random.usize(..300) } else { random.usize(70_000..1_200_000) };
        let mut damaged = intact.clone();
        let is_cut = round % 2 == 1;
        damaged[at] ^= 1;
        damaged.truncate(if is_cut { at } else { usize::MAX });
        fs::write(&pack, damaged).unwrap();

        let backend = site.open();
        let mut lost = 0;
        for block in &all {
            match backend.get(&block.cid, Some(10..90_000)).await {
                Ok(data) => assert!(data == block.data[10..90_000], "byte {at}"),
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
        assert!(is_cut || lost <= 2, "byte {at}: {lost} blocks");
        assert!(lost > 0 || (!is_cut && at < 300), "byte {at}");
    }
}

#[tokio::test]
async fn lost_first_sector_costs_only_the_first_frame() {
    for is_encrypted in [true, false] {
        let site = Site::new();
        let all = blocks(0..100, 20_000);
        let open = || if is_encrypted { site.open() } else { site.open_as("b", "compress=zstd") };
        let backend = if is_encrypted { site.create().await } else { open() };
        backend.put_many(&all).await.unwrap();

        let pack = site.packs().remove(0);
        let mut bytes = fs::read(&pack).unwrap();
        bytes[..4096].fill(0);
        fs::write(&pack, bytes).unwrap();
        assert_has(&*open(), &all[6..]).await;
    }
}

#[tokio::test]
async fn flipped_bit_in_a_frame_table_costs_nothing() {
    let site = Site::new();
    let all = blocks(0..12, 20_000);
    site.open_as("b", "compress=zstd").put_many(&all).await.unwrap();
    let pack = site.packs().remove(0);
    // The table has four rows, and its checksum follows.
    for at in 0..16 + 4 * 12 + 16 {
        flip(&pack, at);
        assert_has(&*site.open_as("b", ""), &all).await;
        flip(&pack, at);
    }
}

/// Turns the table's checksum into padding, and the copies at the end into zeros. Returns the table's length.
fn remove_table_copies(stream: &mut [u8]) -> usize {
    let table_end = 8 + u32::from_le_bytes(stream[4..8].try_into().unwrap()) as usize;
    stream[table_end] = 0x50;
    let copy = stream.windows(8).rposition(|title| title == b"CAIRNFT1").unwrap();
    stream[copy - 8..].fill(0);
    table_end
}

/// Gives a pack the form that release 95125673 wrote, without copies of its header and its table.
fn remove_copies(site: &Site, pack: &Path) {
    let keys = Keys::new(site.keys.load().unwrap().unwrap()).unwrap();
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
    let site = Site::new();
    let all = blocks(0..100, 20_000);
    site.open_as("b", "compress=zstd").put_many(&all).await.unwrap();
    let pack = site.packs().remove(0);
    let mut stream = fs::read(&pack).unwrap();
    let table_end = remove_table_copies(&mut stream);
    fs::write(&pack, stream).unwrap();

    let scrub = || async {
        let backend = site.open_as("b", "compress=zstd");
        backend.second_copies().unwrap().scrub_packs("").await.unwrap().repaired
    };
    assert_eq!(scrub().await, 0);
    for at in (0..table_end).step_by(7) {
        flip(&pack, at);
        assert_has(&*site.open_as("b", ""), &all).await;
        flip(&pack, at);
    }

    // The stored length of the second frame of blocks.
    flip(&pack, 16 + 2 * 12);
    assert_eq!(scrub().await, 1);
    assert_has(&*site.open_as("b", ""), &all).await;
}

#[tokio::test]
async fn released_pack_gains_a_spare_start_that_goes_with_it() {
    let site = Site::new();
    let all = blocks(0..100, 20_000);
    site.create().await.put_many(&all).await.unwrap();
    let pack = site.packs().remove(0);
    remove_copies(&site, &pack);

    let backend = site.open();
    let spares = || {
        let mut objects = files(&site.path("packs"));
        objects.retain(|path| path.to_string_lossy().contains("/start-"));
        objects
    };
    backend.second_copies().unwrap().scrub_packs("").await.unwrap();
    flip(&spares()[0], 40);
    backend.second_copies().unwrap().scrub_packs("").await.unwrap();

    flip(&pack, 40);
    assert_has(&*site.open_elsewhere().await, &all).await;

    site.rotate();
    let backend = site.open();
    compact(&*backend).await;
    compact(&*backend).await;
    assert!(!pack.exists() && spares().is_empty());
    assert_has(&*backend, &all).await;
}

#[tokio::test]
async fn scrub_rewrites_a_pack_with_one_damaged_header() {
    let site = Site::new();
    // The padding then fills the last chunk, so no block depends on that.
    let all = blocks(0..8, 1 << 20);
    let backend = site.create().await;
    backend.put_many(&all).await.unwrap();
    let scrub = async || backend.second_copies().unwrap().scrub_packs("").await.unwrap().repaired;

    for is_copy in [false, true] {
        assert_eq!(scrub().await, 0);
        let pack = site.packs().pop().unwrap();
        flip(&pack, if is_copy { pack.metadata().unwrap().len() as usize - 40 } else { 40 });
        assert_has(&*site.open_elsewhere().await, &all).await;

        assert_eq!(scrub().await, 1);
        fs::remove_file(pack).unwrap();
        assert_has(&*site.open_elsewhere().await, &all).await;
    }
}

#[tokio::test]
async fn blocks_survive_a_damaged_label() {
    let site = Site::new();
    let all = blocks(0..6000, 200);
    site.create().await.put_many(&all).await.unwrap();
    flip(&site.packs()[0], 100_000);
    assert_has(&*site.open(), &all[3000..3010]).await;
}

#[tokio::test]
async fn pack_with_a_damaged_header_is_deleted_after_its_repair() {
    let site = Site::new();
    let all = blocks(0..3, 1000);
    let backend = site.create().await;
    backend.put_many(&all).await.unwrap();
    let damaged = site.packs().remove(0);
    flip(&damaged, 40);
    assert_eq!(backend.get(&all[0].cid, None).await.unwrap_err().kind, ErrorKind::Corrupt);

    backend.delete_many(&all.iter().map(|block| block.cid).collect::<Vec<_>>()).await.unwrap();
    backend.put_many(&all).await.unwrap();
    site.rotate();
    compact(&*backend).await;
    assert!(!damaged.exists());
    assert_has(&*site.open_elsewhere().await, &all).await;
}

#[tokio::test]
async fn swapped_and_forged_names_are_listed_as_damaged() {
    let site = Site::new();
    let all = blocks(0..2, 10);
    let backend = site.create().await;
    for name in ["a", "b", "c"] {
        backend.put_name(name, &all[0].cid).await.unwrap();
    }

    fs::copy(site.path("names/a"), site.path("names/b")).unwrap();
    fs::write(site.path("names/c"), format!("{}\n", all[1].cid)).unwrap();
    for backend in [backend, site.open_elsewhere().await] {
        let targets: Vec<_> =
            backend.names("").await.unwrap().into_iter().map(|(_, cid)| cid).collect();
        assert_eq!(targets, [all[0].cid, cid::of_nothing(), cid::of_nothing()]);
    }
}

#[tokio::test]
async fn journal_envelopes_are_authenticated() {
    let site = Site::new();
    let other = Site::new();
    let backend = site.create().await;
    let foreign = other.create().await;
    for backend in [&backend, &foreign] {
        backend.probe().await.unwrap();
    }

    let [cipher, foreign] =
        [&backend, &foreign].map(|one| one.journal().unwrap().cipher().unwrap());
    let envelope = cipher.encrypt(b"records").unwrap();
    assert_eq!(cipher.decrypt(&envelope), Some((b"records".to_vec(), envelope.len())));
    assert!(foreign.decrypt(&envelope).is_none() && !cipher.accepts_plaintext());

    for at in 0..envelope.len() {
        let mut flipped = envelope.clone();
        flipped[at] ^= 1;
        assert!(cipher.decrypt(&flipped).is_none() && cipher.decrypt(&envelope[..at]).is_none());
    }
}

#[tokio::test]
async fn bad_heads_and_dead_lists_lose_no_block_and_are_repaired() {
    let site = Site::new();
    let all = blocks(0..9, 1000);
    let backend = site.create().await;
    let head = site.path("packs/head");
    backend.put_many(&all).await.unwrap();

    let old = fs::read(&head).unwrap();
    let forged = crate::backends::layout::pack::empty_head().unwrap();
    for (round, bad) in [old.clone(), old[..50].to_vec(), forged].into_iter().enumerate() {
        backend.delete(&all[round].cid).await.unwrap();
        fs::write(&head, &bad).unwrap();
        assert_has(&*site.open(), &all[3..]).await;
        assert!(!site.state().progress().1, "round {round} went unnoticed");
        compact(&*backend).await;
        assert!(site.state().progress().1 && fs::read(&head).unwrap() != bad);
    }

    backend.delete(&all[0].cid).await.unwrap();
    let lists = files(&site.path("packs")).into_iter();
    lists
        .filter(|path| path.extension().is_some_and(|end| end == "txt"))
        .for_each(|list| fs::remove_file(list).unwrap());
    assert_has(&*site.open(), &all[3..]).await;
}

#[tokio::test]
async fn one_key_file_is_enough_and_the_other_is_rewritten() {
    let site = Site::new();
    let all = blocks(0..1, 10);
    site.create().await.put_many(&all).await.unwrap();
    for name in ["packs/keys-1.json", "packs/keys-2.json"] {
        flip(&site.path(name), 200);
        assert_has(&*site.open_elsewhere().await, &all).await;
        compact(&*site.open()).await;
    }
}

#[tokio::test]
async fn new_key_is_used_only_once_the_backend_has_it() {
    let site = Site::new();
    let all = blocks(0..4, 1000);
    let backend = site.create().await;
    backend.put_many(&all[..2]).await.unwrap();
    site.rotate();
    backend.put_many(&all[2..]).await.unwrap();
    backend.put_name("a", &all[0].cid).await.unwrap();
    let reader = site.open_elsewhere().await;
    assert_has(&*reader, &all).await;
    assert_eq!(reader.names("").await.unwrap()[0].1, all[0].cid);
}

#[tokio::test]
async fn rotation_leaves_nothing_for_the_old_key() {
    let site = Site::new();
    let all = blocks(0..4, 300_000);
    let backend = site.create().await;
    backend.put_many(&all).await.unwrap();
    backend.put_name("a", &all[0].cid).await.unwrap();
    let old = site.keys.load().unwrap().unwrap();
    let old_name = fs::read(site.path("names/a")).unwrap();
    let old_keys = fs::read(site.path("packs/keys-1.json")).unwrap();
    site.rotate();
    assert_eq!(site.state().progress(), (EncryptionState::Rotating, false));
    compact(&*backend).await;
    assert_eq!(site.state().progress(), (EncryptionState::Encrypted, true));
    assert!(site.packs().iter().all(|pack| !pack.to_string_lossy().contains(&old.epochs[0].id)));
    assert_has(&*site.open_elsewhere().await, &all).await;
    assert_eq!(backend.names("").await.unwrap()[0].1, all[0].cid);

    let stale = KeyStore::of_volume(&site.root.path().join("stale"));
    stale.import(&old, Evidence::default()).unwrap();
    let locked = open_with_keys(&site.spec("b", "encrypt=1"), false, None, Some(stale)).unwrap();
    assert!(locked.probe().await.unwrap_err().message.contains("cairn key unlock"));

    // Replaying the old key files does not bring the old key back.
    fs::write(site.path("names/a"), old_name).unwrap();
    for name in ["packs/keys-1.json", "packs/keys-2.json"] {
        fs::write(site.path(name), &old_keys).unwrap();
    }
    assert_eq!(site.open().names("").await.unwrap()[0].1, cid::of_nothing());
}

#[tokio::test]
async fn rotation_replaces_the_stored_index() {
    let site = Site::new();
    let all = blocks(0..260, 100);
    let backend = site.create().await;
    for block in &all {
        backend.put(block).await.unwrap();
    }

    backend.maintain().await.unwrap();
    let old = site.keys.load().unwrap().unwrap().epochs[0].id.clone();
    let index = || {
        let mut paths = site.packs();
        paths.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with("index-"));
        paths
    };
    let stored = fs::read(&index()[0]).unwrap();
    assert!(!stored.windows(32).any(|part| part == all[0].cid.hash().digest()));
    assert_has(&*site.open_elsewhere().await, &all).await;

    site.rotate();
    compact(&*backend).await;
    assert!(site.packs().iter().all(|pack| !pack.to_string_lossy().contains(&old)));
    assert_has(&*site.open_elsewhere().await, &all).await;
}

#[tokio::test]
async fn conversion_keeps_every_block_readable_and_resumes() {
    let site = Site::new();
    let all = [blocks(0..20, 1000), blocks(20..32, 1 << 20)].concat();
    let plain = site.open_as("b", "");
    plain.put_many(&all).await.unwrap();
    plain.delete(&all[0].cid).await.unwrap();
    for (n, block) in all.iter().enumerate() {
        plain.put_name(&format!("n{n:02}"), &block.cid).await.unwrap();
    }
    drop(plain);
    site.create().await;

    let mut more = true;
    while more {
        assert_eq!(site.state().progress().0, EncryptionState::Converting);
        assert_has(&*site.open_elsewhere().await, &all[1..]).await;
        more = site.open().compact().await.unwrap();
    }
    assert_eq!(site.state().progress(), (EncryptionState::Encrypted, true));
    assert!(files(&site.path("blocks")).is_empty());
    assert!(site.packs().iter().all(|pack| pack.extension().unwrap() == "age"));

    let reader = site.open_elsewhere().await;
    assert_has(&*reader, &all[1..]).await;
    assert_eq!(reader.presence(&[all[0].cid]).await.unwrap(), [Presence::Absent]);

    let names = reader.names("").await.unwrap();
    assert!(names.iter().map(|(_, cid)| cid).eq(all.iter().map(|block| &block.cid)));
}

#[tokio::test]
async fn encrypted_backend_takes_no_plaintext() {
    let site = Site::new();
    compact(&*site.create().await).await;
    let spec = site.spec("b", "");
    let known = open_with_keys(&spec, false, None, Some(site.keys.clone())).err().unwrap();
    let unknown = crate::backends::open(&spec, false).unwrap().put(&blocks(0..1, 1 << 20)[0]).await;
    for error in [known, unknown.unwrap_err()] {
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
