//! The requests that a new machine, a refill and a compaction need on a backend of many packs.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};

use super::{FORMS, Fixture, block, presence_flags};
use crate::backend::Backend;
use crate::layout::pack::backend::PackBackend;
use crate::layout::pack::name::{is_index, is_pack};
use crate::layout::pack_layout::PackLayout;

fn blocks(numbers: std::ops::Range<u64>) -> Vec<Block> {
    numbers.map(|n| block(n, 20)).collect()
}

fn cids(blocks: &[Block]) -> Vec<Cid> {
    blocks.iter().map(|block| block.cid).collect()
}

async fn maintain(backend: &PackBackend) {
    for _ in 0..10 {
        if !backend.needs_maintenance() {
            return;
        }
        backend.maintain().await.unwrap();
    }
    panic!("maintenance does not end");
}

/// Writes `blocks` in packs of two.
async fn put_pairs(backend: &PackBackend, blocks: &[Block]) {
    for pair in blocks.chunks(2) {
        backend.put_many(pair).await.unwrap();
    }
}

impl Fixture {
    async fn with_stored_index(self, blocks: &[Block]) -> Self {
        let (_, backend) = self.open();
        put_pairs(&backend, blocks).await;
        maintain(&backend).await;
        self
    }

    /// Returns the objects that a new machine reads before its first block.
    async fn reads_to_open(&self) -> u64 {
        let (store, backend) = self.open();
        backend.ready().await.unwrap();
        store.reads.load(Ordering::SeqCst)
    }

    fn names(&self, is_wanted: fn(&str) -> bool) -> Vec<String> {
        self.objects.lock().by_name.keys().filter(|name| is_wanted(name)).cloned().collect()
    }
}

#[tokio::test]
async fn new_machine_reads_only_the_labels_that_the_index_lacks() {
    for form in FORMS {
        let written = blocks(0..620);
        let fixture = Fixture::of(form).with_stored_index(&written[..600]).await;
        assert_eq!(fixture.reads_to_open().await, 1);

        let (_, backend) = fixture.open();
        put_pairs(&backend, &written[600..]).await;
        assert!(!backend.needs_maintenance());
        assert_eq!(fixture.reads_to_open().await, 11);
        assert_eq!(presence_flags(&fixture, &written).await, [true; 620]);
    }
}

#[tokio::test]
async fn index_stays_a_few_objects_while_it_grows() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    for part in blocks(0..4160).chunks(520) {
        put_pairs(&backend, part).await;
        maintain(&backend).await;
    }
    assert!(fixture.reads_to_open().await <= 3);
}

#[tokio::test]
async fn damaged_or_missing_index_is_rebuilt_from_labels() {
    let damages: [fn(&Bytes) -> Option<Bytes>; 3] = [
        |_| None,
        |bytes| Some(bytes.slice(..bytes.len() / 2)),
        |bytes| {
            let mut flipped = bytes.to_vec();
            flipped[bytes.len() / 2] ^= 1;
            Some(flipped.into())
        },
    ];

    for damage in damages {
        let written = blocks(0..520);
        let fixture = Fixture::new().with_stored_index(&written).await;

        let name = fixture.names(is_index).remove(0);
        let bytes = fixture.objects.lock().by_name.remove(&name).unwrap();
        fixture.objects.lock().by_name.extend(damage(&bytes).map(|bytes| (name, bytes)));
        assert_eq!(presence_flags(&fixture, &written).await, [true; 520]);

        let (_, backend) = fixture.open();
        backend.ready().await.unwrap();
        maintain(&backend).await;
        assert_eq!(fixture.reads_to_open().await, 1);
    }
}

#[tokio::test]
async fn index_brings_back_no_lost_pack_and_no_deleted_block() {
    let written = blocks(0..520);
    let fixture = Fixture::new().with_stored_index(&written).await;
    let packs = fixture.names(is_pack);
    {
        let mut objects = fixture.objects.lock();
        objects.by_name.remove(&packs[0]);
        objects.by_name.get_mut(&packs[1]).unwrap().truncate(10);
    }

    let flags = presence_flags(&fixture, &written).await;
    assert_eq!(flags.iter().filter(|is_present| !**is_present).count(), 4);

    fixture.open().1.delete_many(&cids(&written[..100])).await.unwrap();
    assert_eq!(presence_flags(&fixture, &written[..100]).await, [false; 100]);
}

#[tokio::test]
async fn interrupted_index_update_leaves_no_unrecorded_object() {
    let written = blocks(0..520);
    let prepared = Fixture::new();
    put_pairs(&prepared.open().1, &written).await;

    for takes_effect in [false, true] {
        for step in 1.. {
            let fixture = Fixture::new();
            fixture.objects.lock().clone_from(&prepared.objects.lock());
            let (store, backend) = fixture.open();
            backend.ready().await.unwrap();

            *store.fail_from.lock() =
                Some((store.requests.load(Ordering::SeqCst) + step, takes_effect));
            let outcome = backend.maintain().await;
            assert_eq!(presence_flags(&fixture, &written).await, [true; 520]);

            let head = fixture.open().1.refresh_head().await.unwrap().head.clone();
            for name in fixture.names(is_index) {
                let is_listed = head.index.iter().any(|object| object.name == name);
                assert!(is_listed != head.retired.contains_key(&name), "step {step}");
            }

            if outcome.is_ok() {
                break;
            }
        }
    }
}

#[tokio::test]
async fn index_of_collected_packs_is_retired() {
    let written = blocks(0..520);
    let fixture = Fixture::new().with_stored_index(&written).await;
    let (_, backend) = fixture.open();

    backend.delete_many(&cids(&written[10..])).await.unwrap();
    while backend.compact().await.unwrap() {}
    maintain(&backend).await;

    assert_eq!(backend.refresh_head().await.unwrap().head.index, []);
    let expected: Vec<bool> = (0..520).map(|n| n < 10).collect();
    assert_eq!(presence_flags(&fixture, &written).await, expected);
}

#[tokio::test]
async fn neighbours_are_the_wanted_live_blocks_of_one_pack() {
    for form in FORMS {
        let written = blocks(0..20);
        let (store, backend) = Fixture::of(form).open();
        backend.put_many(&written[..10]).await.unwrap();
        backend.put_many(&written[10..]).await.unwrap();
        backend.delete(&written[3].cid).await.unwrap();

        let before = store.reads.load(Ordering::SeqCst);
        let found =
            backend.get_neighbours(&written[0].cid, &|cid| *cid != written[5].cid).await.unwrap();
        assert_eq!(store.reads.load(Ordering::SeqCst) - before, 1);

        let expected = [0, 1, 2, 4, 6, 7, 8, 9].map(|n| &written[n]);
        assert_eq!(found.len(), expected.len());
        assert!(expected.iter().all(|block| found.contains(block)));
    }
}
