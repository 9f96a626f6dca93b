//! Tests of the pack layout against an in-memory store with injected failures.

mod compaction;
mod damage;
mod golden;
mod memory_store;
mod reads;
mod saved_index;
mod stored_index;
mod whole_files;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use uuid::Uuid;

use self::memory_store::{MemoryStore, Objects};
use super::backend::PackBackend;
use super::format::PackFormat;
use super::head::LISTS_MAX;
use super::limits::Limits;
use super::name::is_pack;
use super::store::PackStore;
use crate::backends::backend::{Backend, Presence};
use crate::backends::error::ErrorKind;
use crate::backends::{MemoryBackend, conformance};
use crate::types::{Block, Cid, cid};

const SMALL: Limits =
    Limits { block: Some(1 << 10), pack: 1 << 14, form: PackFormat::Car, min_blocks: 1 };
const FORMS: [PackFormat; 2] = [PackFormat::Car, PackFormat::Parquet];

/// Storage that outlives the backends opened on it.
struct Fixture {
    inner: Arc<MemoryBackend>,
    objects: Arc<Mutex<Objects>>,
    /// Format of new packs.
    form: PackFormat,
    /// Minimum blocks per pack.
    min_blocks: usize,
    /// Packs per page of a listing.
    page: usize,
    index_dir: Option<PathBuf>,
}

impl Fixture {
    fn new() -> Self {
        Self::of(PackFormat::Car)
    }

    fn of(form: PackFormat) -> Self {
        Self {
            inner: Arc::new(MemoryBackend::new("m")),
            objects: Arc::default(),
            form,
            min_blocks: 1,
            page: 1000,
            index_dir: None,
        }
    }

    /// Opens a backend with its own index, and returns its store for failure injection.
    fn open(&self) -> (Arc<MemoryStore>, PackBackend) {
        self.open_with(Duration::ZERO)
    }

    fn open_with(&self, delay: Duration) -> (Arc<MemoryStore>, PackBackend) {
        let objects = Arc::clone(&self.objects);
        let fixture = Arc::clone(&self.inner);
        let (requests, puts, reads, is_listing_stale) = Default::default();
        let cut = Mutex::new(None);
        let ends = Mutex::default();
        let pack_store = Arc::new(MemoryStore {
            objects,
            requests,
            puts,
            reads,
            listed_packs: AtomicU64::new(0),
            page: self.page,
            ends,
            fixture,
            delay,
            cut,
            is_listing_stale,
        });

        let inner = Arc::clone(&self.inner) as Arc<dyn Backend>;
        let dynamic = Arc::clone(&pack_store) as Arc<dyn PackStore>;
        let limits = Limits { form: self.form, min_blocks: self.min_blocks, ..SMALL };
        (
            pack_store,
            PackBackend::new(
                "memory",
                inner,
                dynamic,
                Uuid::nil(),
                limits,
                self.index_dir.as_deref(),
            )
            .unwrap(),
        )
    }
}

fn block(n: u64, len: usize) -> Block {
    let mut random = fastrand::Rng::with_seed(n);
    Block::raw(std::iter::repeat_with(|| random.u8(..)).take(len).collect())
}

#[tokio::test]
async fn pack_backend_passes_conformance() {
    for form in FORMS {
        for min_blocks in [1, 8] {
            let fixture = || Fixture { min_blocks, ..Fixture::of(form) };
            let made = || async { Arc::new(fixture().open().1) as Arc<dyn Backend> };
            conformance::run(made).await.unwrap();
        }
    }
}

#[tokio::test]
async fn pack_that_a_listing_omits_stays_readable() {
    let (store, backend) = Fixture::new().open();
    let block = block(1, 100);
    backend.put(&block).await.unwrap();

    store.is_listing_stale.store(true, Ordering::SeqCst);
    backend.list(None, 10).await.unwrap();
    assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
}

#[tokio::test]
async fn small_blocks_are_packed_only_above_threshold() {
    let fixture = Fixture { min_blocks: 8, ..Fixture::new() };
    let (pack_store, backend) = fixture.open();
    let puts = || pack_store.puts.load(Ordering::SeqCst);

    let few: Vec<Block> = (0..7).map(|n| block(n, 100)).collect();
    backend.put_many(&few).await.unwrap();
    assert_eq!((puts(), fixture.inner.len()), (0, 7));

    // Interleaved large blocks do not split the pack.
    let mixed: Vec<Block> =
        (10..60).map(|n| block(n, if n % 3 == 0 { 2000 } else { 100 })).collect();
    backend.put_many(&mixed).await.unwrap();
    let large = mixed.iter().filter(|block| block.data.len() == 2000).count();
    assert_eq!((puts(), fixture.inner.len()), (1, 7 + large));
    assert!(
        presence_flags(&fixture, &[few, mixed.clone()].concat()).await.iter().all(|there| *there)
    );

    // An unpacked block is deleted directly, without writing a dead list.
    backend.delete(&block(0, 100).cid).await.unwrap();
    assert_eq!((puts(), fixture.inner.len()), (1, 6 + large));
    assert_eq!(presence_flags(&fixture, &[block(0, 100)]).await, [false]);
}

#[tokio::test]
async fn node_is_written_after_preceding_large_blocks() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let node = |n: u8| {
        let data = Bytes::from(vec![0x0a, 0x03, 0x08, 0x01, n]);
        Block { cid: cid::of_dag_pb(&data), data }
    };
    let all = [block(1, 100), block(2, 2000), node(1), block(3, 2000), node(2)];

    // The second large block is rejected, so the node after it must not be stored.
    fixture.inner.set_capacity(Some(3000));
    assert!(backend.put_many(&all).await.is_err());
    assert_eq!(presence_flags(&fixture, &all[3..]).await, [false; 2]);
    fixture.inner.set_capacity(None);
    backend.put_many(&all).await.unwrap();
    assert_eq!(presence_flags(&fixture, &all).await, [true; 5]);
}

#[tokio::test(start_paused = true)]
async fn concurrent_small_blocks_share_a_request() {
    let fixture = Fixture::new();
    let (pack_store, backend) = fixture.open_with(Duration::from_millis(20));
    let blocks: Vec<Block> = (0..1000).map(|n| block(n, 100)).collect();
    backend.put_many(&blocks).await.unwrap();
    assert_eq!(pack_store.puts.load(Ordering::SeqCst), 7, "each pack holds 16 KiB");

    // Concurrent calls also share packs.
    let backend = Arc::new(backend);
    let calls = (1000..1200).map(|n| {
        let backend = Arc::clone(&backend);
        tokio::spawn(async move { backend.put(&block(n, 50)).await })
    });
    for call in calls.collect::<Vec<_>>() {
        call.await.unwrap().unwrap();
    }

    let puts = pack_store.puts.load(Ordering::SeqCst);
    assert!(puts < 20, "{puts} puts for 200 concurrent blocks");

    // Stored blocks are not uploaded again.
    backend.put_many(&blocks).await.unwrap();
    assert_eq!(pack_store.puts.load(Ordering::SeqCst), puts);

    let (_, other) = fixture.open();
    for n in [0, 999, 1100] {
        let len = if n < 1000 { 100 } else { 50 };
        let one = block(n, len);
        assert_eq!(other.get(&one.cid, None).await.unwrap(), one.data);
    }
}

#[tokio::test]
async fn deleted_blocks_stay_dead_until_put_again() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..300).map(|n| block(n, 100)).collect();
    backend.put_many(&blocks).await.unwrap();

    // Create enough dead lists to force a merge.
    for one in &blocks[..150] {
        backend.delete(&one.cid).await.unwrap();
    }

    backend.put(&blocks[7]).await.unwrap();
    let (_, other) = fixture.open();
    for opened in [&backend, &other] {
        for (n, one) in blocks.iter().enumerate() {
            let there = opened.presence(&[one.cid]).await.unwrap()[0];
            let wanted = if n >= 150 || n == 7 { Presence::Present(100) } else { Presence::Absent };
            assert_eq!(there, wanted, "{n}");
        }
    }

    let lists = fixture.objects.lock().all.keys().filter(|name| name.starts_with("dead-")).count();
    assert!(lists <= LISTS_MAX + 1, "{lists}");
}

/// Returns whether each block is present according to a newly opened backend.
async fn presence_flags(fixture: &Fixture, blocks: &[Block]) -> Vec<bool> {
    let (_, backend) = fixture.open();
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let presence = backend.presence(&cids).await.unwrap();

    let mut listed = BTreeSet::new();
    let mut from = None::<String>;
    loop {
        let page = backend.list(from.as_deref(), 64).await.unwrap();
        listed.extend(page.blocks.into_iter().map(|(id, _)| id));
        from = page.next;
        if from.is_none() {
            break;
        }
    }

    let mut all = Vec::new();
    for (block, found) in blocks.iter().zip(presence) {
        let there = found == Presence::Present(block.data.len() as u64);
        assert_eq!(there, listed.contains(&block.cid), "{}", block.cid);
        let read = backend.get(&block.cid, None).await;
        assert_eq!(there, read.as_ref().is_ok_and(|data| *data == block.data), "{read:?}");
        all.push(there);
    }
    all
}

#[tokio::test]
async fn interruption_neither_loses_nor_resurrects_blocks() {
    for form in FORMS {
        check_interruptions(form).await;
    }
}

async fn check_interruptions(form: PackFormat) {
    let blocks: Vec<Block> = (0..200).map(|n| block(n, 100)).collect();
    let gone: Vec<Cid> = blocks[..120].iter().map(|block| block.cid).collect();
    for step in ["put", "delete", "compact"] {
        let prepared = Fixture::of(form);
        let (_, first) = prepared.open();
        for part in blocks[..130].chunks(2) {
            first.put_many(part).await.unwrap();
        }

        if step == "compact" {
            first.delete_many(&gone).await.unwrap();
        }
        assert!(prepared.inner.is_empty(), "every block is in a pack");

        for done in [false, true] {
            for at in 1.. {
                let fixture = Fixture::of(form);
                fixture.objects.lock().clone_from(&prepared.objects.lock());
                let (pack_store, backend) = fixture.open();
                *pack_store.cut.lock() = Some((at, done));
                let ended = match step {
                    "put" => backend.put_many(&blocks[130..]).await,
                    "delete" => backend.delete_many(&gone).await,
                    _ => backend.compact().await.map(drop),
                };

                // Most failures hit a read and leave the objects unchanged, so that state is
                // checked only once.
                if at > 1 && ended.is_err() && *fixture.objects.lock() == *prepared.objects.lock() {
                    continue;
                }

                let there = presence_flags(&fixture, &blocks).await;
                for (n, there) in there.into_iter().enumerate() {
                    let sure = match (step, n) {
                        ("put", 130..) => ended.is_ok().then_some(true),
                        ("delete", 0..120) => ended.is_ok().then_some(false),
                        ("compact", 0..120) | (_, 130..) => Some(false),
                        _ => Some(true),
                    };
                    let context = format!("{form:?} {step} {done} {at}: block {n}");
                    assert!(sure.is_none_or(|sure| sure == there), "{context}");
                }

                // The operation is atomic.
                if ended.is_ok() {
                    assert!(at > 3, "{step}");
                    break;
                }

                // The next writer completes the operation.
                let (_, next) = fixture.open();
                match step {
                    "put" => next.put_many(&blocks[130..]).await.unwrap(),
                    "delete" => next.delete_many(&gone).await.unwrap(),
                    _ => next.compact().await.map(drop).unwrap(),
                }
            }
        }
    }
}

#[tokio::test]
async fn missing_or_damaged_pack_is_not_trusted() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let one = block(1, 100);
    let two = block(2, 100);
    backend.put(&one).await.unwrap();
    backend.put(&two).await.unwrap();

    let names = [one.cid, two.cid].map(|id| backend.index.find(&id).unwrap().unwrap().pack);
    fixture.objects.lock().all.remove(&names[0]);
    let found = backend.presence(&[one.cid, two.cid]).await.unwrap();
    assert_eq!(found, [Presence::Absent, Presence::Present(100)]);
    assert_eq!(backend.get(&one.cid, None).await.unwrap_err().kind, ErrorKind::NotFound);
    backend.put(&one).await.unwrap();
    assert_eq!(backend.get(&one.cid, None).await.unwrap(), one.data);

    // Corrupt the start of the pack. A new instance still finds the intact blocks.
    let rot = |at: usize| {
        let mut objects = fixture.objects.lock();
        let rotten = objects.all.get_mut(&names[1]).unwrap();
        *rotten = [&rotten[..at], &[rotten[at] ^ 1], &rotten[at + 1..]].concat().into();
    };
    rot(0);
    let (_, other) = fixture.open();
    assert_eq!(other.presence(&[two.cid]).await.unwrap(), [Presence::Present(100)]);
    assert_eq!(other.get(&two.cid, None).await.unwrap(), two.data);

    // A corrupt block is returned unverified, and a later scan of the pack omits it.
    let at = other.index.find(&two.cid).unwrap().unwrap();
    rot(at.offset as usize + 5);
    assert_ne!(other.get(&two.cid, None).await.unwrap(), two.data);

    let (_, other) = fixture.open();
    assert_eq!(other.presence(&[two.cid]).await.unwrap(), [Presence::Absent]);
    other.put(&two).await.unwrap();
    assert_eq!(other.get(&two.cid, None).await.unwrap(), two.data);
}

#[tokio::test]
async fn damaged_head_or_dead_list_only_revives_deleted_blocks() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let one = block(1, 100);
    let two = block(2, 100);
    backend.put_many(&[one.clone(), two.clone()]).await.unwrap();
    backend.delete(&one.cid).await.unwrap();

    let head = fixture.objects.lock().head.clone();
    let lists = fixture.objects.lock().all.clone();
    let break_head = || {
        let mut objects = fixture.objects.lock();
        let (bytes, tag) = objects.head.clone().unwrap();
        objects.head = Some(([b"{", &bytes[..]].concat().into(), tag + 1));
    };

    let break_list = || {
        let mut objects = fixture.objects.lock();
        let list = objects.all.iter_mut().find(|(name, _)| name.starts_with("dead-")).unwrap();
        *list.1 = Bytes::from_static(b"cairn dead 1\nend\n");
    };
    for harm in [&break_head as &dyn Fn(), &break_list] {
        harm();
        let (_, other) = fixture.open();
        let found = other.presence(&[one.cid, two.cid]).await.unwrap();
        assert_eq!(found, [Presence::Present(100); 2]);
        assert_eq!(other.get(&two.cid, None).await.unwrap(), two.data);

        other.maintain().await.unwrap();
        assert!(super::head::Head::is_intact(&fixture.objects.lock().head.as_ref().unwrap().0));
        other.delete(&one.cid).await.unwrap();
        let found = fixture.open().1.presence(&[one.cid, two.cid]).await.unwrap();
        assert_eq!(found, [Presence::Absent, Presence::Present(100)]);

        fixture.objects.lock().head.clone_from(&head);
        fixture.objects.lock().all.clone_from(&lists);
    }
}

#[tokio::test]
async fn block_deleted_elsewhere_is_absent_until_put() {
    let fixture = Fixture::new();
    let (_, one) = fixture.open();
    let (pack_store, two) = fixture.open();
    let blocks: Vec<Block> = (0..5).map(|n| block(n, 100)).collect();
    one.put_many(&blocks).await.unwrap();
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    assert_eq!(two.presence(&cids).await.unwrap(), [Presence::Present(100); 5]);

    one.delete_many(&cids[..3]).await.unwrap();
    let found = two.presence(&cids).await.unwrap();
    assert_eq!(found[..3], [Presence::Absent; 3]);
    assert_eq!(found[3..], [Presence::Present(100); 2]);
    two.put_many(&blocks).await.unwrap();
    assert_eq!(pack_store.puts.load(Ordering::SeqCst), 1);
    assert_eq!(one.presence(&cids).await.unwrap(), [Presence::Present(100); 5]);
    assert_eq!(presence_flags(&fixture, &blocks).await, [true; 5]);
}

#[tokio::test]
async fn immediate_put_after_delete_survives() {
    for form in FORMS {
        check_put_after_delete(form).await;
    }
}

async fn check_put_after_delete(form: PackFormat) {
    let fixture = Fixture::of(form);
    let (_, backend) = fixture.open();
    let one = block(1, 100);
    for _ in 0..50 {
        backend.put(&one).await.unwrap();
        assert_eq!(backend.get(&one.cid, None).await.unwrap(), one.data);
        backend.delete(&one.cid).await.unwrap();
        let gone = backend.get(&one.cid, None).await.unwrap_err();
        assert_eq!(gone.kind, ErrorKind::NotFound);
    }
}

#[tokio::test]
async fn packs_count_toward_capacity() {
    let fixture = Fixture::new();
    fixture.inner.set_capacity(Some(10_000));
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..20).map(|n| block(n, 1000)).collect();
    let mut taken = 0;
    let full = loop {
        match backend.put(&blocks[taken]).await {
            Ok(()) => taken += 1,
            Err(error) => break error,
        }
    };
    assert_eq!((full.kind, taken), (ErrorKind::Full, 7), "{full}");

    let used = backend.usage().await.unwrap().used_bytes.unwrap();
    assert!((7000..10_000).contains(&used), "{used}");

    // Large blocks share the same capacity.
    let large = backend.put(&block(1, 2000)).await.unwrap_err();
    assert_eq!(large.kind, ErrorKind::Full);

    // A new instance reports the same usage.
    let (_, other) = fixture.open();
    assert_eq!(other.usage().await.unwrap().used_bytes, Some(used));

    // Dead blocks occupy space until an hour after compaction.
    backend.delete(&blocks[0].cid).await.unwrap();
    assert_eq!(backend.usage().await.unwrap().used_bytes, Some(used));
}

/// Returns a block that compresses about tenfold.
fn text(n: u64) -> Block {
    Block::raw(n.to_le_bytes().repeat(100).into())
}

#[tokio::test]
async fn damaged_parquet_pack_serves_only_intact_blocks() {
    let fixture = Fixture::of(PackFormat::Parquet);
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..20).map(|n| block(n, 500)).collect();
    backend.put_many(&blocks).await.unwrap();

    let at = backend.index.find(&blocks[7].cid).unwrap().unwrap();
    let whole = fixture.objects.lock().all[&at.pack].clone();
    let write = |bytes: Vec<u8>| fixture.objects.lock().all.insert(at.pack.clone(), bytes.into());
    let rotten = |at: usize| {
        let mut bytes = whole.to_vec();
        bytes[at] ^= 0x40;
        bytes
    };

    let one = &blocks[7];
    // Corrupting one block yields no wrong data and leaves the others intact.
    for off in [0, 30, 200] {
        write(rotten(at.offset as usize + off));
        let read = backend.get(&one.cid, None).await;
        assert!(
            read.as_ref().map_or_else(
                |error| error.kind == ErrorKind::Corrupt,
                |data| cid::verify(&one.cid, data) != cid::Verdict::Match
            ),
            "{off}: {read:?}"
        );

        let part = backend.get(&one.cid, Some(10..20)).await;
        assert_eq!(part.unwrap_err().kind, ErrorKind::Corrupt, "{off}");
        assert_eq!(backend.get(&blocks[8].cid, None).await.unwrap(), blocks[8].data);
    }

    // Deleting and uploading it again creates a new pack and leaves the damaged one unchanged.
    backend.delete(&one.cid).await.unwrap();
    backend.put(one).await.unwrap();
    assert_eq!(backend.get(&one.cid, None).await.unwrap(), one.data);

    // With a corrupt or truncated tail, the surviving blocks are recovered from their pages.
    let all: Vec<bool> = blocks.iter().map(|_| true).collect();
    for bytes in [rotten(whole.len() - 1), rotten(whole.len() - 60), rotten(whole.len() - 6)] {
        write(bytes);
        assert_eq!(presence_flags(&fixture, &blocks).await, all);
    }

    let last = backend.index.find(&blocks[15].cid).unwrap().unwrap();
    write(whole[..last.offset as usize + 9].to_vec());
    let wanted: Vec<bool> = (0..20).map(|n| n < 15).collect();
    assert_eq!(presence_flags(&fixture, &blocks).await, wanted);

    // Missing blocks are uploaded again.
    let (_, other) = fixture.open();
    other.put_many(&blocks).await.unwrap();
    assert_eq!(presence_flags(&fixture, &blocks).await, all);
}
