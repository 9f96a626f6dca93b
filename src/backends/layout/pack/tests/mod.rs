//! Tests of the pack layout against an in-memory store with injected failures.

mod compaction;
mod damage;
mod golden;
mod listing;
mod memory_store;
mod power_cuts;
mod reads;
mod saved_index;
mod stored_index;
mod whole_files;

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};
use parking_lot::Mutex;
use uuid::Uuid;

use self::memory_store::{MemoryStore, Objects};
use super::backend::PackBackend;
use super::format::PackFormat;
use super::head::LISTS_MAX;
use super::limits::Limits;
use super::name::is_pack;
use super::store::PackStore;
use crate::backend::{Backend, Presence};
use crate::error::ErrorKind;
use crate::layout::pack_layout::PackLayout;
use crate::{MemoryBackend, conformance};

/// Limits that pack blocks of up to 1 KiB into packs of 16 KiB.
const SMALL: Limits =
    Limits { block: Some(1 << 10), pack: 1 << 14, form: PackFormat::Car, min_blocks: 1 };
const FORMS: [PackFormat; 2] = [PackFormat::Car, PackFormat::Parquet];

/// Storage that outlives the backends opened on it.
struct Fixture {
    kind: &'static str,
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
            kind: "memory",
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
        let pack_store = Arc::new(MemoryStore {
            objects: Arc::clone(&self.objects),
            requests: AtomicU64::new(0),
            puts: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            listed_packs: AtomicU64::new(0),
            page: self.page,
            range_ends: Mutex::default(),
            fixture: Arc::clone(&self.inner),
            delay,
            page_delay: Mutex::default(),
            fail_from: Mutex::new(None),
            is_listing_stale: AtomicBool::new(false),
        });

        let inner = Arc::clone(&self.inner) as Arc<dyn Backend>;
        let store = Arc::clone(&pack_store) as Arc<dyn PackStore>;
        let limits = Limits { form: self.form, min_blocks: self.min_blocks, ..SMALL };
        let index_dir = self.index_dir.as_deref();
        let backend =
            PackBackend::new(self.kind, inner, store, Uuid::nil(), limits, index_dir).unwrap();
        (pack_store, backend)
    }
}

/// Returns a block of `len` random bytes, seeded with `n`.
fn block(n: u64, len: usize) -> Block {
    let mut random = fastrand::Rng::with_seed(n);
    Block::raw(std::iter::repeat_with(|| random.u8(..)).take(len).collect())
}

#[tokio::test]
async fn pack_backend_passes_conformance() {
    for form in FORMS {
        for min_blocks in [1, 8] {
            let fixture = || Fixture { min_blocks, ..Fixture::of(form) };
            let empty_backend = || async { Arc::new(fixture().open().1) as Arc<dyn Backend> };
            conformance::run(empty_backend).await.unwrap();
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
        presence_flags(&fixture, &[few, mixed.clone()].concat())
            .await
            .iter()
            .all(|is_present| *is_present)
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
    let blocks = [block(1, 100), block(2, 2000), node(1), block(3, 2000), node(2)];

    // The second large block is rejected, so the node after it must not be stored.
    fixture.inner.set_capacity(Some(3000));
    assert!(backend.put_many(&blocks).await.is_err());
    assert_eq!(presence_flags(&fixture, &blocks[3..]).await, [false; 2]);

    fixture.inner.set_capacity(None);
    backend.put_many(&blocks).await.unwrap();
    assert_eq!(presence_flags(&fixture, &blocks).await, [true; 5]);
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
        let written = block(n, len);
        assert_eq!(other.get(&written.cid, None).await.unwrap(), written.data);
    }
}

#[tokio::test]
async fn deleted_blocks_stay_dead_until_put_again() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..300).map(|n| block(n, 100)).collect();
    backend.put_many(&blocks).await.unwrap();

    // Create enough dead lists to force a merge.
    for written in &blocks[..150] {
        backend.delete(&written.cid).await.unwrap();
    }
    backend.put(&blocks[7]).await.unwrap();

    let (_, other) = fixture.open();
    for instance in [&backend, &other] {
        for (n, written) in blocks.iter().enumerate() {
            let presence = instance.presence(&[written.cid]).await.unwrap()[0];
            let expected =
                if n >= 150 || n == 7 { Presence::Present(100) } else { Presence::Absent };
            assert_eq!(presence, expected, "{n}");
        }
    }

    let dead_lists =
        fixture.objects.lock().by_name.keys().filter(|name| name.starts_with("dead-")).count();
    assert!(dead_lists <= LISTS_MAX + 1, "{dead_lists}");
}

/// Returns whether each block is present according to a newly opened backend.
async fn presence_flags(fixture: &Fixture, blocks: &[Block]) -> Vec<bool> {
    let (_, backend) = fixture.open();
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let presence = backend.presence(&cids).await.unwrap();

    let mut listed = BTreeSet::new();
    let mut cursor = None::<String>;
    loop {
        let page = backend.list(cursor.as_deref(), 64).await.unwrap();
        listed.extend(page.blocks.into_iter().map(|(id, _)| id));
        cursor = page.next;
        if cursor.is_none() {
            break;
        }
    }

    let mut flags = Vec::new();
    for (block, found) in blocks.iter().zip(presence) {
        let is_present = found == Presence::Present(block.data.len() as u64);
        assert_eq!(is_present, listed.contains(&block.cid), "{}", block.cid);
        let read = backend.get(&block.cid, None).await;
        assert_eq!(is_present, read.as_ref().is_ok_and(|data| *data == block.data), "{read:?}");
        flags.push(is_present);
    }
    flags
}

#[tokio::test]
async fn interruption_neither_loses_nor_resurrects_blocks() {
    for form in FORMS {
        check_interruptions(form).await;
    }
}

/// Fails a put, a deletion and a compaction at each of their requests in turn, both before and
/// after that request takes effect. Each time, a new handle must see every block in an allowed
/// state.
async fn check_interruptions(form: PackFormat) {
    let blocks: Vec<Block> = (0..200).map(|n| block(n, 100)).collect();
    let deleted: Vec<Cid> = blocks[..120].iter().map(|block| block.cid).collect();
    for step in ["put", "delete", "compact"] {
        let prepared = Fixture::of(form);
        let (_, first) = prepared.open();
        for part in blocks[..130].chunks(2) {
            first.put_many(part).await.unwrap();
        }

        if step == "compact" {
            first.delete_many(&deleted).await.unwrap();
        }
        assert!(prepared.inner.is_empty(), "every block is in a pack");

        for takes_effect in [false, true] {
            for failing_request in 1.. {
                let fixture = Fixture::of(form);
                fixture.objects.lock().clone_from(&prepared.objects.lock());
                let (pack_store, backend) = fixture.open();
                *pack_store.fail_from.lock() = Some((failing_request, takes_effect));
                let outcome = match step {
                    "put" => backend.put_many(&blocks[130..]).await,
                    "delete" => backend.delete_many(&deleted).await,
                    _ => backend.compact().await.map(drop),
                };

                // Most failures hit a read and leave the objects unchanged, so that state is
                // checked only once.
                let is_unchanged = *fixture.objects.lock() == *prepared.objects.lock();
                if failing_request > 1 && outcome.is_err() && is_unchanged {
                    continue;
                }

                let flags = presence_flags(&fixture, &blocks).await;
                for (n, is_present) in flags.into_iter().enumerate() {
                    // `None` allows either state, because the operation failed.
                    let expected = match (step, n) {
                        ("put", 130..) => outcome.is_ok().then_some(true),
                        ("delete", 0..120) => outcome.is_ok().then_some(false),
                        ("compact", 0..120) | (_, 130..) => Some(false),
                        _ => Some(true),
                    };
                    let context =
                        format!("{form:?} {step} {takes_effect} {failing_request}: block {n}");
                    assert!(expected.is_none_or(|expected| expected == is_present), "{context}");
                }

                // The operation is atomic.
                if outcome.is_ok() {
                    assert!(failing_request > 3, "{step}");
                    break;
                }

                // The next writer completes the operation.
                let (_, next) = fixture.open();
                match step {
                    "put" => next.put_many(&blocks[130..]).await.unwrap(),
                    "delete" => next.delete_many(&deleted).await.unwrap(),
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
    let first = block(1, 100);
    let second = block(2, 100);
    backend.put(&first).await.unwrap();
    backend.put(&second).await.unwrap();

    let names = [first.cid, second.cid].map(|id| backend.index.find(&id).unwrap().unwrap().pack);
    fixture.objects.lock().by_name.remove(&names[0]);
    let found = backend.presence(&[first.cid, second.cid]).await.unwrap();
    assert_eq!(found, [Presence::Absent, Presence::Present(100)]);
    assert_eq!(backend.get(&first.cid, None).await.unwrap_err().kind, ErrorKind::NotFound);

    backend.put(&first).await.unwrap();
    assert_eq!(backend.get(&first.cid, None).await.unwrap(), first.data);

    // Corrupt the start of the pack. A new instance still finds the intact blocks.
    let flip_bit = |offset: usize| {
        let mut objects = fixture.objects.lock();
        let bytes = objects.by_name.get_mut(&names[1]).unwrap();
        *bytes = [&bytes[..offset], &[bytes[offset] ^ 1], &bytes[offset + 1..]].concat().into();
    };
    flip_bit(0);
    let (_, other) = fixture.open();
    assert_eq!(other.presence(&[second.cid]).await.unwrap(), [Presence::Present(100)]);
    assert_eq!(other.get(&second.cid, None).await.unwrap(), second.data);

    // A corrupt block is returned unverified, and a later scan of the pack omits it.
    let location = other.index.find(&second.cid).unwrap().unwrap();
    flip_bit(location.offset as usize + 5);
    assert_ne!(other.get(&second.cid, None).await.unwrap(), second.data);

    let (_, other) = fixture.open();
    assert_eq!(other.presence(&[second.cid]).await.unwrap(), [Presence::Absent]);
    other.put(&second).await.unwrap();
    assert_eq!(other.get(&second.cid, None).await.unwrap(), second.data);
}

#[tokio::test]
async fn damaged_head_or_dead_list_only_revives_deleted_blocks() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let deleted = block(1, 100);
    let kept = block(2, 100);
    backend.put_many(&[deleted.clone(), kept.clone()]).await.unwrap();
    backend.delete(&deleted.cid).await.unwrap();

    let intact_head = fixture.objects.lock().head.clone();
    let intact_objects = fixture.objects.lock().by_name.clone();
    let break_head = || {
        let mut objects = fixture.objects.lock();
        let (bytes, tag) = objects.head.clone().unwrap();
        objects.head = Some(([b"{", &bytes[..]].concat().into(), tag + 1));
    };

    let break_list = || {
        let mut objects = fixture.objects.lock();
        let list = objects.by_name.iter_mut().find(|(name, _)| name.starts_with("dead-")).unwrap();
        *list.1 = Bytes::from_static(b"cairn dead 1\nend\n");
    };

    for damage in [&break_head as &dyn Fn(), &break_list] {
        damage();
        let (_, other) = fixture.open();
        let found = other.presence(&[deleted.cid, kept.cid]).await.unwrap();
        assert_eq!(found, [Presence::Present(100); 2]);
        assert_eq!(other.get(&kept.cid, None).await.unwrap(), kept.data);

        other.maintain().await.unwrap();
        assert!(super::head::Head::is_intact(&fixture.objects.lock().head.as_ref().unwrap().0));
        other.delete(&deleted.cid).await.unwrap();
        let found = fixture.open().1.presence(&[deleted.cid, kept.cid]).await.unwrap();
        assert_eq!(found, [Presence::Absent, Presence::Present(100)]);

        fixture.objects.lock().head.clone_from(&intact_head);
        fixture.objects.lock().by_name.clone_from(&intact_objects);
    }
}

#[tokio::test]
async fn block_deleted_elsewhere_is_absent_until_put() {
    let fixture = Fixture::new();
    let (_, first) = fixture.open();
    let (pack_store, second) = fixture.open();
    let blocks: Vec<Block> = (0..5).map(|n| block(n, 100)).collect();
    first.put_many(&blocks).await.unwrap();
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    assert_eq!(second.presence(&cids).await.unwrap(), [Presence::Present(100); 5]);

    first.delete_many(&cids[..3]).await.unwrap();
    let found = second.presence(&cids).await.unwrap();
    assert_eq!(found[..3], [Presence::Absent; 3]);
    assert_eq!(found[3..], [Presence::Present(100); 2]);

    second.put_many(&blocks).await.unwrap();
    assert_eq!(pack_store.puts.load(Ordering::SeqCst), 1);
    assert_eq!(first.presence(&cids).await.unwrap(), [Presence::Present(100); 5]);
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
    let written = block(1, 100);
    for _ in 0..50 {
        backend.put(&written).await.unwrap();
        assert_eq!(backend.get(&written.cid, None).await.unwrap(), written.data);

        backend.delete(&written.cid).await.unwrap();
        let error = backend.get(&written.cid, None).await.unwrap_err();
        assert_eq!(error.kind, ErrorKind::NotFound);
    }
}

#[tokio::test]
async fn packs_count_toward_capacity() {
    let fixture = Fixture::new();
    fixture.inner.set_capacity(Some(10_000));
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..20).map(|n| block(n, 1000)).collect();

    let mut accepted = 0;
    let full = loop {
        match backend.put(&blocks[accepted]).await {
            Ok(()) => accepted += 1,
            Err(error) => break error,
        }
    };
    assert_eq!((full.kind, accepted), (ErrorKind::Full, 7), "{full}");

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

    let location = backend.index.find(&blocks[7].cid).unwrap().unwrap();
    let intact = fixture.objects.lock().by_name[&location.pack].clone();
    let write =
        |bytes: Vec<u8>| fixture.objects.lock().by_name.insert(location.pack.clone(), bytes.into());
    let flipped_at = |offset: usize| {
        let mut bytes = intact.to_vec();
        bytes[offset] ^= 0x40;
        bytes
    };

    let damaged = &blocks[7];
    // Corrupting one block yields no wrong data and leaves the others intact.
    for distance in [0, 30, 200] {
        write(flipped_at(location.offset as usize + distance));
        let read = backend.get(&damaged.cid, None).await;
        let is_detected = match &read {
            Ok(data) => cid::verify(&damaged.cid, data) != cid::Verdict::Match,
            Err(error) => error.kind == ErrorKind::Corrupt,
        };
        assert!(is_detected, "{distance}: {read:?}");

        let part = backend.get(&damaged.cid, Some(10..20)).await;
        assert_eq!(part.unwrap_err().kind, ErrorKind::Corrupt, "{distance}");
        assert_eq!(backend.get(&blocks[8].cid, None).await.unwrap(), blocks[8].data);
    }

    // Deleting and uploading it again creates a new pack and leaves the damaged one unchanged.
    backend.delete(&damaged.cid).await.unwrap();
    backend.put(damaged).await.unwrap();
    assert_eq!(backend.get(&damaged.cid, None).await.unwrap(), damaged.data);

    // With a corrupt or truncated tail, the surviving blocks are recovered from their pages.
    let all_present: Vec<bool> = vec![true; blocks.len()];
    for bytes in
        [flipped_at(intact.len() - 1), flipped_at(intact.len() - 60), flipped_at(intact.len() - 6)]
    {
        write(bytes);
        assert_eq!(presence_flags(&fixture, &blocks).await, all_present);
    }

    let last = backend.index.find(&blocks[15].cid).unwrap().unwrap();
    write(intact[..last.offset as usize + 9].to_vec());
    let expected: Vec<bool> = (0..20).map(|n| n < 15).collect();
    assert_eq!(presence_flags(&fixture, &blocks).await, expected);

    // Missing blocks are uploaded again.
    let (_, other) = fixture.open();
    other.put_many(&blocks).await.unwrap();
    assert_eq!(presence_flags(&fixture, &blocks).await, all_present);
}
