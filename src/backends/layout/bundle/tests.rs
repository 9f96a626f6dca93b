//! Tests of the bundle layout against an in-memory account.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::*;
use crate::backend::Layout;
use crate::ipfs::holder::{Holders, NamePin};
use crate::{MemoryBackend, conformance};

/// The data stored in an account.
#[derive(Default)]
struct AccountData {
    /// Each bundle's entry, with its files by name, oldest first.
    bundles: Vec<(Entry, HashMap<String, Bytes>)>,
    /// Each name pin, with its holder.
    names: Vec<(String, Cid)>,
    /// The handle of the newest bundle.
    last_handle: u64,
}

/// An in-memory account. Clones share the same data.
#[derive(Clone)]
struct MemoryAccount {
    holders: Holders,
    options: PlaceOptions,
    contents: Arc<Mutex<AccountData>>,
    /// Bundles per listing page.
    page: usize,
    /// Calls of `store`.
    uploads: Arc<AtomicU64>,
    /// Calls of `read`.
    reads: Arc<AtomicU64>,
}

fn memory_account(page: usize) -> MemoryAccount {
    MemoryAccount {
        holders: Holders::at_account("m"),
        options: PlaceOptions::default(),
        contents: Arc::default(),
        page,
        uploads: Arc::default(),
        reads: Arc::default(),
    }
}

impl MemoryAccount {
    fn backend(&self) -> BundleBackend<Self> {
        BundleBackend::new(self.clone(), None).unwrap()
    }

    fn bundles(&self) -> usize {
        self.contents.lock().bundles.len()
    }
}

#[async_trait]
impl NameStore for MemoryAccount {
    fn holders(&self) -> &Holders {
        &self.holders
    }

    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>, BackendError> {
        let names = self.contents.lock().names.clone();
        let pins = names.iter().filter_map(|(name, holder)| self.holders.name_of(name, holder));
        Ok(pins.filter(|pin| pin.name.starts_with(prefix)).collect())
    }

    async fn pin_name(&self, name: &str, holder: &Cid, listed: bool) -> Result<(), BackendError> {
        if !listed {
            self.contents.lock().names.push((name.to_owned(), *holder));
        }
        Ok(())
    }

    async fn unpin(&self, holder: &Cid) -> Result<bool, BackendError> {
        let names = &mut self.contents.lock().names;
        let before = names.len();
        names.retain(|(_, known)| known != holder);
        Ok(names.len() < before)
    }
}

#[async_trait]
impl Account for MemoryAccount {
    fn kind(&self) -> &'static str {
        "bundles"
    }

    fn display_url(&self) -> &'static str {
        "memory"
    }

    fn folder(&self) -> &'static str {
        "m"
    }

    fn options(&self) -> &PlaceOptions {
        &self.options
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities { layout: Layout::Packs, ..MemoryBackend::new("m").capabilities() }
    }

    async fn page(&self, from: Option<&str>) -> Result<EntryPage, BackendError> {
        let from: u64 = from.map_or(u64::MAX, |text| text.parse().unwrap());
        let number = |entry: &Entry| entry.handle.parse::<u64>().unwrap();
        let mut entries: Vec<Entry> =
            self.contents.lock().bundles.iter().map(|(entry, _)| entry.clone()).collect();
        entries.sort_by_key(|entry| std::cmp::Reverse(number(entry)));
        entries.retain(|entry| number(entry) < from);
        entries.truncate(self.page);

        let next = entries.last().map(|last| last.handle.clone());
        Ok(EntryPage { entries, next })
    }

    async fn fetch_entry(&self, entry: &Entry) -> Result<Option<Entry>, BackendError> {
        let contents = self.contents.lock();
        Ok(contents
            .bundles
            .iter()
            .find(|(known, _)| known.handle == entry.handle)
            .map(|(known, _)| known.clone()))
    }

    async fn store(&self, bundle: &Bundle) -> Result<Entry, BackendError> {
        self.uploads.fetch_add(1, Ordering::Relaxed);
        let bytes: Vec<u8> = bundle.archive()?.iter().flat_map(|piece| piece.to_vec()).collect();
        let mut reader = iroh_car::CarReader::new(&bytes[..]).await.unwrap();
        let mut files = HashMap::new();
        while let Some((id, data)) = reader.next_block().await.unwrap() {
            let name = if id == bundle.label.cid { LABEL.to_owned() } else { id.to_string() };
            files.insert(name, data.into());
        }

        let mut contents = self.contents.lock();
        if let Some((entry, _)) =
            contents.bundles.iter().find(|(known, _)| known.root == bundle.root)
        {
            return Ok(entry.clone());
        }

        contents.last_handle += 1;
        let root = bundle.root;
        let label = bundle.label.cid;
        let handle = contents.last_handle.to_string();
        let entry = Entry { root, label, handle, dead: Dead::default() };
        contents.bundles.push((entry.clone(), files));
        Ok(entry)
    }

    async fn mark(&self, entry: &Entry, dead: &Dead) -> Result<(), BackendError> {
        for (known, _) in &mut self.contents.lock().bundles {
            if known.handle == entry.handle {
                known.dead = dead.clone();
            }
        }
        Ok(())
    }

    async fn remove(&self, entry: &Entry) -> Result<(), BackendError> {
        self.contents.lock().bundles.retain(|(known, _)| known.handle != entry.handle);
        Ok(())
    }

    async fn read(&self, root: &Cid, name: &str) -> Result<Option<Bytes>, BackendError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        let name = match name.parse::<Cid>() {
            Ok(id) => Cid::new_v1(cid::RAW, *id.hash()).to_string(),
            Err(_) => name.to_owned(),
        };
        let contents = self.contents.lock();
        let files = contents.bundles.iter().find(|(entry, _)| entry.root == *root);
        Ok(files.and_then(|(_, files)| files.get(&name).cloned()))
    }

    async fn probe(&self) -> Result<(), BackendError> {
        Ok(())
    }
}

/// Returns one block of four bytes for each number.
fn numbered_blocks(range: Range<u32>) -> Vec<Block> {
    range.map(|n| Block::raw(n.to_le_bytes().to_vec().into())).collect()
}

fn cids(blocks: &[Block]) -> Vec<Cid> {
    blocks.iter().map(|block| block.cid).collect()
}

#[tokio::test]
async fn bundle_backend_passes_conformance() {
    for page in [1, 3, 1000] {
        let empty = || async move { Arc::new(memory_account(page).backend()) as Arc<dyn Backend> };
        conformance::run(empty).await.unwrap();
    }
}

#[tokio::test]
async fn batch_makes_one_bundle_and_one_dead_list() {
    let account = memory_account(1000);
    let backend = account.backend();
    let blocks = numbered_blocks(0..600);

    backend.put_many(&blocks).await.unwrap();
    assert_eq!((account.bundles(), account.uploads.load(Ordering::Relaxed)), (2, 2));

    // Delete all of the second bundle and part of the first.
    backend.delete_many(&cids(&blocks[500..])).await.unwrap();
    assert_eq!(account.bundles(), 1);

    let found = backend.presence(&cids(&blocks)).await.unwrap();
    let is_present = |n: usize| found[n] == Presence::Present(4);
    assert!((0..600).all(|n| is_present(n) == (n < 500)), "{found:?}");

    // Blocks uploaded again are placed in a new bundle.
    backend.put_many(&blocks[510..512]).await.unwrap();
    assert_eq!(account.bundles(), 2);
    assert_eq!(backend.get(&blocks[511].cid, None).await.unwrap(), blocks[511].data);

    // Another instance sees the same state.
    let other = account.backend();
    let found = other.presence(&cids(&blocks)).await.unwrap();
    assert_eq!(found.iter().filter(|presence| **presence == Presence::Present(4)).count(), 502);
    assert_eq!(other.list(None, 10_000).await.unwrap().blocks.len(), 502);
}

#[tokio::test]
async fn half_dead_bundle_is_rewritten() {
    let account = memory_account(1000);
    let backend = account.backend();
    let blocks = numbered_blocks(0..100);
    backend.put_many(&blocks).await.unwrap();

    backend.delete_many(&cids(&blocks[..49])).await.unwrap();
    assert!(!backend.compact().await.unwrap());
    assert_eq!(account.uploads.load(Ordering::Relaxed), 1, "a half-live bundle is not rewritten");

    let used_before = backend.usage().await.unwrap().used_bytes;
    backend.delete(&blocks[49].cid).await.unwrap();
    assert!(!backend.compact().await.unwrap());
    assert_eq!((account.bundles(), account.uploads.load(Ordering::Relaxed)), (1, 2));
    assert_eq!((used_before, backend.usage().await.unwrap().used_bytes), (Some(400), Some(200)));

    for backend in [backend, account.backend()] {
        assert_eq!(backend.list(None, 1000).await.unwrap().blocks.len(), 50);
        for block in &blocks[50..] {
            assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
        }
    }
}

#[tokio::test]
async fn repeated_put_reuses_bundle_without_dead_blocks() {
    let account = memory_account(1000);
    let backend = account.backend();
    let blocks = numbered_blocks(0..4);
    backend.put_many(&blocks).await.unwrap();

    // Simulate a retry after a lost response by repeating the put from a new instance.
    account.backend().put_many(&blocks).await.unwrap();
    assert_eq!(account.bundles(), 1);

    backend.delete_many(&cids(&blocks[..3])).await.unwrap();
    let entry = account.contents.lock().bundles[0].0.clone();
    let bundle = Bundle::of(backend.backend_id, 0, &blocks).unwrap();
    assert_eq!(account.store(&bundle).await.unwrap(), entry);

    // Only one of the four is live, so the other three form a new bundle.
    backend.put_many(&blocks).await.unwrap();
    assert_eq!(account.bundles(), 2);
    backend.delete_many(&cids(&blocks)).await.unwrap();
    assert_eq!(account.bundles(), 0);

    // Upload the same four while the old bundle still exists with every block dead.
    account.contents.lock().bundles.push((
        Entry { dead: Dead { positions: (0..4).collect() }, ..entry.clone() },
        HashMap::from([(LABEL.to_owned(), bundle.label.data.clone())]),
    ));
    backend.put_many(&blocks).await.unwrap();
    assert_eq!(account.bundles(), 2);

    let found = backend.presence(&cids(&blocks)).await.unwrap();
    assert_eq!(found, vec![Presence::Present(4); 4]);
    assert_eq!(account.backend().presence(&cids(&blocks)).await.unwrap(), found);
}

#[tokio::test]
async fn two_instances_see_each_others_changes() {
    let account = memory_account(2);
    let first = account.backend();
    let second = account.backend();
    let blocks = numbered_blocks(0..6);
    for pair in blocks.chunks(2) {
        first.put_many(pair).await.unwrap();
        let found = second.presence(&cids(pair)).await.unwrap();
        assert_eq!(found, vec![Presence::Present(4); 2]);
    }

    second.delete(&blocks[0].cid).await.unwrap();
    first.delete_many(&cids(&blocks[4..])).await.unwrap();
    for backend in [&first, &second] {
        let found = backend.presence(&cids(&blocks)).await.unwrap();
        let present = Presence::Present(4);
        let absent = Presence::Absent;
        assert_eq!(found, [absent, present, present, present, absent, absent]);
        assert_eq!(backend.list(None, 10).await.unwrap().blocks.len(), 3);
    }

    // Remove the bundles outside Cairn.
    account.contents.lock().bundles.clear();
    assert_eq!(first.presence(&cids(&blocks[..2])).await.unwrap(), vec![Presence::Absent; 2]);
    assert!(second.list(None, 10).await.unwrap().blocks.is_empty());
}

#[tokio::test]
async fn bundle_index_persists_across_opens() {
    let dir = tempfile::tempdir().unwrap();
    let account = memory_account(1000);
    let blocks = numbered_blocks(0..1000);
    let open = || BundleBackend::new(account.clone(), Some(dir.path())).unwrap();

    let backend = open();
    backend.put_many(&blocks).await.unwrap();
    backend.delete(&blocks[3].cid).await.unwrap();
    assert_eq!(backend.list(None, 10_000).await.unwrap().blocks.len(), 999);
    drop(backend);

    let reads_before = account.reads.load(Ordering::Relaxed);
    let backend = open();
    let found = backend.presence(&cids(&blocks)).await.unwrap();
    assert_eq!(found.iter().filter(|presence| **presence == Presence::Absent).count(), 1);
    assert_eq!(
        account.reads.load(Ordering::Relaxed),
        reads_before,
        "bundle indexes are read only once"
    );
}

#[tokio::test]
async fn corrupt_bundle_does_not_hide_others() {
    let account = memory_account(1000);
    let backend = account.backend();
    backend.put_many(&numbered_blocks(0..2)).await.unwrap();
    backend.put_many(&numbered_blocks(2..4)).await.unwrap();
    backend.put_many(&numbered_blocks(4..6)).await.unwrap();
    {
        let mut contents = account.contents.lock();
        contents.bundles[0].1.remove(LABEL);
        contents.bundles[1].1.insert(LABEL.to_owned(), Bytes::from_static(b"no label"));
    }

    let other = account.backend();
    assert_eq!(other.list(None, 10).await.unwrap().blocks.len(), 2);

    // A block with wrong data is rejected.
    let block = &numbered_blocks(4..5)[0];
    for file in account.contents.lock().bundles[2].1.values_mut() {
        *file = Bytes::from_static(b"evil");
    }
    let error = other.get(&block.cid, None).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Corrupt);

    account.contents.lock().bundles[2].1.clear();
    let error = other.get(&block.cid, None).await.unwrap_err();
    assert_eq!(error.kind, ErrorKind::Unavailable, "the block is still indexed");
}
