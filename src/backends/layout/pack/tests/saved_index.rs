//! Tests of the listings that a large saved index needs before the backend is used.

use std::sync::atomic::Ordering;

use cairnfs_base::types::Block;

use super::{Fixture, block};
use crate::backend::{Backend, Presence};
use crate::layout::pack::name::is_pack;
use crate::layout::pack_layout::PackLayout;

const PACKS: u64 = 50;
const MS_PER_DAY: u64 = 86_400_000;

/// Stores a block in a pack that was written `day` days after the epoch.
async fn put_on_day(fixture: &Fixture, block: &Block, day: u64) {
    let other = Fixture::new();
    other.open().1.put(block).await.unwrap();
    for (name, bytes) in other.objects.lock().by_name.iter().filter(|(name, _)| is_pack(name)) {
        // A pack's name starts with its creation time, as 15 digits of milliseconds.
        let name = format!("{:015}{}", day * MS_PER_DAY, &name[15..]);
        fixture.objects.lock().by_name.insert(name, bytes.clone());
    }
}

/// Returns a fixture with [`PACKS`] packs, whose index is saved in `dir`. Its listing pages are
/// short enough for that index to count as large.
async fn with_saved_index(dir: &tempfile::TempDir) -> Fixture {
    let fixture = Fixture { page: 4, index_dir: Some(dir.path().to_owned()), ..Fixture::new() };
    for day in 1..=PACKS {
        put_on_day(&fixture, &block(day, 20), day).await;
    }
    fixture.open().1.ready().await.unwrap();
    fixture
}

#[tokio::test]
async fn reads_and_writes_list_only_the_newest_packs() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = with_saved_index(&dir).await;
    let newer = block(100, 20);
    put_on_day(&fixture, &newer, 100).await;

    let old = block(1, 20);
    // The second handle is that of a reopened backend.
    for (store, backend) in [fixture.open(), fixture.open()] {
        backend.usage().await.unwrap();
        assert_eq!(backend.presence(&[old.cid]).await.unwrap(), [Presence::Present(20)]);
        assert_eq!(backend.get(&newer.cid, None).await.unwrap(), newer.data);
        backend.put(&block(101, 20)).await.unwrap();
        assert!(store.listed_packs.load(Ordering::SeqCst) <= 3);
        assert!(store.reads.load(Ordering::SeqCst) <= 4);
    }
}

#[tokio::test]
async fn block_is_absent_only_after_a_complete_listing() {
    for is_read in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = with_saved_index(&dir).await;
        let restored = block(100, 20);
        put_on_day(&fixture, &restored, 7).await;

        let (_, backend) = fixture.open();
        if is_read {
            assert_eq!(backend.get(&restored.cid, None).await.unwrap(), restored.data);
        } else {
            assert_eq!(backend.presence(&[restored.cid]).await.unwrap(), [Presence::Present(20)]);
        }
    }
}

#[tokio::test]
async fn pack_that_was_lost_meanwhile_does_not_count() {
    for trusts_listing in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = with_saved_index(&dir).await;
        fixture.objects.lock().by_name.pop_first().unwrap();

        let (_, backend) = fixture.open();
        if trusts_listing {
            backend.trust_listing();
        }
        assert_eq!(backend.presence(&[block(1, 20).cid]).await.unwrap(), [Presence::Absent]);
    }
}
