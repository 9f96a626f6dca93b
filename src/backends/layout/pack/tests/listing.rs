//! Tests of backends with many packs: slow listings, subfolders, and the requests of a deletion.

use std::sync::atomic::Ordering;
use std::time::Duration;

use cairnfs_base::types::{Block, Cid};

use super::{Fixture, block, presence_flags};
use crate::Operation;
use crate::backend::{Backend, Presence};
use crate::layout::pack::limits::PACKS_PER_FOLDER;
use crate::layout::pack::name::is_pack;

/// Stores each of `count` blocks in a pack of its own.
async fn put_packs(fixture: &Fixture, count: usize) -> Vec<Block> {
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..count as u64).map(|n| block(n, 100)).collect();
    for block in &blocks {
        backend.put(block).await.unwrap();
    }
    blocks
}

#[tokio::test(start_paused = true)]
async fn index_loads_although_each_call_times_out() {
    let fixture = Fixture { page: 3, ..Fixture::new() };
    let cids = [put_packs(&fixture, 30).await[29].cid];
    let (store, backend) = fixture.open();
    *store.page_delay.lock() = Duration::from_secs(3);

    let mut timeouts = 0;
    while tokio::time::timeout(Duration::from_secs(2), backend.list(None, 1)).await.is_err() {
        timeouts += 1;
        assert!(timeouts < 100, "the listing starts again with each call");
        if backend.opened.initialized() {
            break;
        }
    }

    assert!(timeouts > 10, "{timeouts}");
    assert!(store.listed_packs.load(Ordering::SeqCst) < 60, "each pack is listed about once");
    assert_eq!(backend.presence(&cids).await.unwrap(), [Presence::Present(100)]);
}

#[tokio::test]
async fn further_packs_go_into_a_subfolder_where_listings_need_that() {
    for (kind, expected) in [("webdav", 5), ("s3", 0)] {
        let fixture = Fixture { kind, ..Fixture::new() };
        let blocks = put_packs(&fixture, PACKS_PER_FOLDER + 5).await;
        let names: Vec<String> = fixture.objects.lock().by_name.keys().cloned().collect();
        let is_nested = |name: &&String| is_pack(name) && name.starts_with("f000001/");
        assert_eq!(names.iter().filter(is_nested).count(), expected, "{kind}");

        let (_, other) = fixture.open();
        other.delete(&blocks[PACKS_PER_FOLDER + 4].cid).await.unwrap();
        let flags = presence_flags(&fixture, &blocks[PACKS_PER_FOLDER - 1..]).await;
        assert_eq!(flags, [true, true, true, true, true, false], "{kind}");
    }
}

#[tokio::test]
async fn deletion_names_only_separate_objects_that_exist() {
    let fixture = Fixture::new();
    let blocks = put_packs(&fixture, 10).await;
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    fixture.inner.put(&blocks[9]).await.unwrap();
    let (_, backend) = fixture.open();

    backend.delete_many(&cids[..9]).await.unwrap();
    let deletions =
        [Operation::Delete, Operation::DeleteMany].map(|call| fixture.inner.calls(call));
    assert_eq!(deletions, [0, 0]);

    backend.delete_many(&cids[9..]).await.unwrap();
    assert!(fixture.inner.is_empty());
    assert_eq!(presence_flags(&fixture, &blocks).await, [false; 10]);
}
