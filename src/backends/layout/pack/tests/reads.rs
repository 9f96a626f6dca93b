//! Sequential and adjacent reads share requests, and an isolated read fetches only its block.

use super::*;
use crate::layout::pack::coalesce::ReadCoalescer;

#[tokio::test(start_paused = true)]
async fn adjacent_leaves_share_requests() {
    const LEAF: u64 = 1 << 20;

    let (store, _) = Fixture::new().open();
    let pack = block(1, 12 << 20).data;
    store.put("pack", pack.clone()).await.unwrap();
    let coalescer = ReadCoalescer::default();

    let ranges = [3, 0, 1, 2, 4, 5, 8, 11].map(|n| n * (LEAF + 40)..n * (LEAF + 40) + LEAF);
    let reads = ranges.clone().map(|range| coalescer.read(&*store, "pack", range));
    for (range, data) in ranges.iter().zip(futures_util::future::join_all(reads).await) {
        let end = pack.len().min(range.end as usize);
        assert!(data.unwrap().unwrap() == pack[range.start as usize..end]);
    }
    assert_eq!(store.reads.load(Ordering::SeqCst), 4);
}

#[tokio::test]
async fn sequential_reads_coalesce_and_single_read_is_exact() {
    let fixture = Fixture::new();
    let (pack_store, backend) = fixture.open();
    let blocks: Vec<Block> = (0..160).map(|n| block(n, 100)).collect();
    backend.put_many(&blocks[..80]).await.unwrap();
    backend.put_many(&blocks[80..]).await.unwrap();

    let before = pack_store.reads.load(Ordering::SeqCst);
    for block in &blocks {
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
    }
    let reads = pack_store.reads.load(Ordering::SeqCst) - before;
    assert!((2..20).contains(&reads), "{reads}");

    // Read one pack in random order.
    let before = pack_store.reads.load(Ordering::SeqCst);
    let mut order: Vec<&Block> = blocks[..80].iter().collect();
    fastrand::Rng::with_seed(1).shuffle(&mut order);
    for block in &order {
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
    }

    // Each block was already served once, so it is fetched again on its own.
    assert_eq!(pack_store.reads.load(Ordering::SeqCst) - before, 80);

    let (pack_store, backend) = fixture.open();
    backend.ready().await.unwrap();
    let before = pack_store.reads.load(Ordering::SeqCst);
    for block in &order {
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
    }
    let reads = pack_store.reads.load(Ordering::SeqCst) - before;
    assert!((2..=40).contains(&reads), "{reads}");

    // A repeated read bypasses the cache.
    let location = backend.index.find(&blocks[3].cid).unwrap().unwrap();
    let flip_bit = |offset: usize| {
        let mut objects = fixture.objects.lock();
        let pack = objects.by_name.get_mut(&location.pack).unwrap();
        *pack = [&pack[..offset], &[pack[offset] ^ 1], &pack[offset + 1..]].concat().into();
    };
    flip_bit(location.offset as usize);
    assert_ne!(backend.get(&blocks[3].cid, None).await.unwrap(), blocks[3].data);
}

#[tokio::test]
async fn sequential_parquet_reads_coalesce_within_bounds() {
    let fixture = Fixture::of(PackFormat::Parquet);
    let (pack_store, backend) = fixture.open();

    // Some blocks are much larger than their compressed pages.
    let blocks: Vec<Block> =
        (0..200).map(|n| if n % 3 == 0 { text(n) } else { block(n, 60) }).collect();
    backend.put_many(&blocks[..30]).await.unwrap();
    backend.put_many(&blocks[30..]).await.unwrap();

    let before = pack_store.reads.load(Ordering::SeqCst);
    for block in &blocks {
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
    }
    let reads = pack_store.reads.load(Ordering::SeqCst) - before;
    assert!((2..60).contains(&reads), "{reads}");

    // An isolated read transfers only its block and the page overhead.
    for n in [0, 29, 199] {
        let (pack_store, backend) = fixture.open();
        backend.ready().await.unwrap();
        let written = &blocks[n];
        pack_store.range_ends.lock().clear();
        assert_eq!(backend.get(&written.cid, None).await.unwrap(), written.data);

        let location = backend.index.find(&written.cid).unwrap().unwrap();
        let len = backend.index.length(&location.pack).unwrap();
        let max_end = len.min(location.offset + written.data.len() as u64 + 256);
        let ends = pack_store.range_ends.lock().clone();
        assert!(ends.len() == 1 && ends[0] <= max_end, "{n}: {ends:?}, {max_end}");
    }
}
