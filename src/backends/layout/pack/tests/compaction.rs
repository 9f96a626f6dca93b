//! Compaction frees dead blocks, merges small packs, and keeps every live block.

use super::*;
use crate::layout::pack::head::{Head, Positions};

#[tokio::test]
async fn compaction_ends_while_small_packs_keep_arriving() {
    let (_, backend) = Fixture::new().open();
    let blocks: Vec<Block> = (0..1500).map(|n| block(n, 10)).collect();

    let mut steps = 0;
    for arrivals in blocks.chunks(150) {
        for block in arrivals {
            backend.put(block).await.unwrap();
        }
        steps += 1;
        if !backend.compact().await.unwrap() {
            break;
        }
    }

    assert!((2..10).contains(&steps), "{steps}");

    // The next run merges those that arrived meanwhile.
    assert!(backend.compact().await.unwrap());

    for block in &blocks[..steps * 150] {
        assert_eq!(backend.get(&block.cid, None).await.unwrap(), block.data);
    }
}

#[tokio::test]
async fn repacking_keeps_live_blocks_and_frees_dead_ones() {
    for form in FORMS {
        check_repacking(form).await;
    }
}

async fn check_repacking(form: PackFormat) {
    let fixture = Fixture::of(form);
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..600).map(|n| block(n, 100)).collect();
    for part in blocks.chunks(5) {
        backend.put_many(part).await.unwrap();
    }

    // Two of every three blocks are deleted.
    let dead: Vec<Cid> = blocks
        .iter()
        .enumerate()
        .filter(|(n, _)| n % 3 > 0)
        .map(|(_, dead_block)| dead_block.cid)
        .collect();
    backend.delete_many(&dead).await.unwrap();

    let pack_count = || fixture.objects.lock().by_name.keys().filter(|name| is_pack(name)).count();
    let before = pack_count();
    while backend.compact().await.unwrap() {}

    let (_, other) = fixture.open();
    other.ready().await.unwrap();
    let retired = other.refresh_head().await.unwrap().head.retired.len();
    assert!(
        retired >= 64 && pack_count() - before < retired / 10,
        "{retired} of {before} packs retired"
    );

    let expected: Vec<bool> = (0..600).map(|n| n % 3 == 0).collect();
    assert_eq!(presence_flags(&fixture, &blocks).await, expected);
    assert!(pack_count() > before, "retired packs stay for an hour");
}

#[tokio::test]
async fn concurrent_delete_repack_and_put_match_model() {
    for form in FORMS {
        check_against_model(form).await;
    }
}

async fn check_against_model(form: PackFormat) {
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let fixture = Fixture::of(form);
    let writers = [Arc::new(fixture.open().1), Arc::new(fixture.open().1)];

    // Each writer has its own blocks, and both compact. The model maps the number of a block to
    // whether it is stored.
    let mut model: HashMap<u64, bool> = HashMap::new();
    for _ in 0..40 {
        let mut calls = Vec::new();
        for (n, writer) in writers.iter().enumerate() {
            let block_numbers: Vec<u64> =
                (0..8).map(|_| random.u64(0..60) * 2 + n as u64).collect();
            let blocks: Vec<Block> = block_numbers.iter().map(|n| block(*n, 300)).collect();
            let writer = Arc::clone(writer);
            let operation = random.u8(0..5);
            let is_put = operation < 2;
            let is_compaction = operation == 4;
            if !is_compaction {
                model.extend(block_numbers.iter().map(|n| (*n, is_put)));
            }

            calls.push(tokio::spawn(async move {
                let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
                match operation {
                    0 | 1 => writer.put_many(&blocks).await,
                    2 | 3 => writer.delete_many(&cids).await,
                    _ => writer.compact().await.map(drop),
                }
            }));
        }

        for call in calls {
            call.await.unwrap().unwrap();
        }

        let every_block: Vec<Block> = (0..120).map(|n| block(n, 300)).collect();
        let expected: Vec<bool> =
            (0..120).map(|n| model.get(&n).copied().unwrap_or(false)).collect();
        assert_eq!(presence_flags(&fixture, &every_block).await, expected, "seed {seed}");
    }
}

#[tokio::test]
async fn pack_with_few_but_large_dead_blocks_is_compacted() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let blocks = [block(1, 1000), block(2, 10), block(3, 10)];
    backend.put_many(&blocks).await.unwrap();
    let before = backend.pack_of(&blocks[1].cid);
    backend.delete(&blocks[0].cid).await.unwrap();

    while backend.compact().await.unwrap() {}
    assert_ne!(backend.pack_of(&blocks[1].cid), before);
    assert_eq!(backend.get(&blocks[1].cid, None).await.unwrap(), blocks[1].data);
}

#[tokio::test]
async fn oversized_head_opens_and_pauses_compaction() {
    let fixture = Fixture::of(PackFormat::Car);
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..200).map(|n| block(n, 100)).collect();
    for part in blocks.chunks(5) {
        backend.put_many(part).await.unwrap();
    }

    let retire = |head: &mut Head| {
        head.retired.extend((0..50_000).map(|n| (format!("{n:070}.car"), i64::from(u32::MAX))));
        assert!(head.encode().unwrap().len() > 4 << 20);
    };
    let known = backend.refresh_head().await.unwrap();
    assert!(backend.swap_head(known, Positions::new(), retire).await.unwrap());

    let (_, other) = fixture.open();
    while other.compact().await.unwrap() {}
    assert_eq!(other.refresh_head().await.unwrap().head.retired.len(), 50_000);
    assert_eq!(presence_flags(&fixture, &blocks).await, [true; 200]);
}

#[tokio::test]
async fn mixed_pack_formats_coexist_and_converge() {
    let mut fixture = Fixture::of(PackFormat::Car);
    let blocks: Vec<Block> = (0..300).map(|n| block(n, 100)).collect();
    for (part, form) in blocks.chunks(5).zip(FORMS.iter().cycle()) {
        fixture.form = *form;
        fixture.open().1.put_many(part).await.unwrap();
    }

    // Delete most of each pack, so that all are compacted.
    let deleted = blocks.iter().enumerate().filter(|(n, _)| n % 3 > 0);
    let deleted: Vec<Cid> = deleted.map(|(_, block)| block.cid).collect();
    fixture.open().1.delete_many(&deleted).await.unwrap();
    let expected: Vec<bool> = (0..300).map(|n| n % 3 == 0).collect();
    assert_eq!(presence_flags(&fixture, &blocks).await, expected);

    fixture.form = PackFormat::Parquet;
    let (_, backend) = fixture.open();
    while backend.compact().await.unwrap() {}
    assert_eq!(presence_flags(&fixture, &blocks).await, expected);

    let retired = backend.refresh_head().await.unwrap().head.retired.clone();
    let live_packs = |form: PackFormat| {
        let objects = fixture.objects.lock();
        let packs =
            objects.by_name.keys().filter(|name| is_pack(name) && PackFormat::of(name) == form);
        packs.filter(|name| !retired.contains_key(*name)).count()
    };
    assert!(live_packs(PackFormat::Car) == 0 && live_packs(PackFormat::Parquet) > 0);
}

#[tokio::test]
async fn well_compressed_full_packs_are_not_repacked() {
    let fixture = Fixture::of(PackFormat::Parquet);
    let (_, backend) = fixture.open();

    // Each pack compresses to a tenth of its contents.
    let blocks: Vec<Block> = (0..400).map(text).collect();
    backend.put_many(&blocks).await.unwrap();

    let names = || -> Vec<String> {
        fixture.objects.lock().by_name.keys().filter(|name| is_pack(name)).cloned().collect()
    };
    let before = names();
    assert!(before.len() >= 20, "{}", before.len());

    let bytes: usize = fixture.objects.lock().by_name.values().map(Bytes::len).sum();
    assert!(bytes < 400 * 800 / 2, "{bytes}");

    assert!(!backend.compact().await.unwrap());
    assert_eq!(names(), before);
}

#[tokio::test]
async fn pack_that_another_writer_deletes_is_not_activated() {
    // The other writer stops at each of its requests in turn.
    for last_request in 1..12 {
        let fixture = Fixture::new();
        let blocks = [block(1, 1000), block(2, 10)];
        let (_, first) = fixture.open();
        first.put_many(&blocks).await.unwrap();
        first.delete(&blocks[0].cid).await.unwrap();
        let old_pack = first.pack_of(&blocks[1].cid).unwrap();

        // The new pack has waited for its activation for so long that it looks like a leftover.
        let new_pack = first.seal(PackFormat::Car, vec![blocks[1].clone()]).await.unwrap();
        first.edit_head(|head| head.retired.extend([(new_pack.name.clone(), 1)])).await.unwrap();
        first.pack_store.put(&new_pack.name, new_pack.sealed.bytes.clone()).await.unwrap();

        let (store, second) = fixture.open();
        *store.fail_from.lock() = Some((last_request, true));
        drop(second.delete_retired().await);

        let is_deleted = !fixture.objects.lock().by_name.contains_key(&new_pack.name);
        let head = &first.refresh_head().await.unwrap().head;
        assert!(!is_deleted || !head.can_activate(&new_pack.name), "request {last_request}");
        first.activate(&[old_pack], &[new_pack], &[]).await.unwrap();
        let (_, reader) = fixture.open();
        assert_eq!(reader.get(&blocks[1].cid, None).await.unwrap(), blocks[1].data);
    }
}
