//! Damage to one object stays local.

use std::sync::atomic::Ordering;

use cairnfs_base::types::Block;

use super::{FORMS, Fixture, block};
use crate::backend::{Backend, Presence};
use crate::layout::pack::name::{is_pack, is_second};
use crate::layout::pack_layout::{PackHealth, PackLayout};
use crate::layout::second_copies::SecondCopies;

fn packs(fixture: &Fixture) -> Vec<String> {
    fixture.objects.lock().by_name.keys().filter(|name| is_pack(name)).cloned().collect()
}

#[tokio::test]
async fn bad_sector_costs_only_its_own_blocks() {
    let fixture = Fixture::new();
    let blocks: Vec<Block> = (0..150).map(|n| block(n, 100)).collect();
    fixture.open().1.put_many(&blocks).await.unwrap();
    let [pack] = &packs(&fixture)[..] else { panic!("not one pack") };
    let len = fixture.objects.lock().by_name[pack].len() as u64;

    for sector in (0..len).step_by(4096) {
        fixture.objects.lock().bad_sector = Some((pack.clone(), sector));
        let (_, backend) = fixture.open();
        let mut lost = 0;
        for block in &blocks {
            match backend.get(&block.cid, None).await {
                Ok(data) => assert_eq!(data, block.data),
                Err(_) => lost += 1,
            }
        }

        // The first sector has only the label, and any other at most 31 sections of 138 bytes.
        assert!(lost <= if sector == 0 { 0 } else { 31 }, "{lost} are lost to byte {sector}");
    }
}

#[tokio::test]
async fn either_copy_repairs_the_other() {
    for (form, is_deleted, damages_second) in FORMS.into_iter().flat_map(|form| {
        [(form, false, false), (form, false, true), (form, true, false), (form, true, true)]
    }) {
        let fixture = Fixture::of(form);
        let (_, backend) = fixture.open();
        let blocks = [block(1, 500)];
        let cid = blocks[0].cid;
        backend.put_many(&blocks).await.unwrap();
        assert!(backend.wants_second_copy(&cid));
        backend.put_second_copies(&blocks).await.unwrap();
        assert!(!backend.wants_second_copy(&cid));
        assert!(!backend.read_copies(&cid).await.unwrap().needs_repair);

        let locations = backend.index.find_all(&cid).unwrap();
        let location =
            locations.iter().find(|location| is_second(&location.pack) == damages_second).unwrap();
        if is_deleted {
            fixture.objects.lock().by_name.remove(&location.pack);
        } else {
            fixture.objects.lock().bad_sector = Some((location.pack.clone(), location.offset));
        }
        let copies = backend.read_copies(&cid).await.unwrap();
        assert_eq!((copies.intact.as_ref(), copies.needs_repair), (Some(&blocks[0].data), true));

        backend.repair_copies(&blocks[0]).await.unwrap();
        assert!(!fixture.open().1.read_copies(&cid).await.unwrap().needs_repair);
        backend.delete(&cid).await.unwrap();
        assert_eq!(fixture.open().1.presence(&[cid]).await.unwrap(), [Presence::Absent]);
    }
}

#[tokio::test]
async fn compaction_keeps_the_two_copies_apart() {
    let fixture = Fixture::new();
    let (_, backend) = fixture.open();
    let blocks: Vec<Block> = (0..16).map(|n| block(n, 100)).collect();
    for batch in blocks.chunks(1) {
        backend.put_many(batch).await.unwrap();
        backend.put_second_copies(batch).await.unwrap();
    }
    while backend.compact().await.unwrap() {}

    let mut used_packs = std::collections::BTreeSet::new();
    for block in &blocks {
        assert!(!backend.read_copies(&block.cid).await.unwrap().needs_repair);
        used_packs.extend(
            backend.index.find_all(&block.cid).unwrap().into_iter().map(|location| location.pack),
        );
    }
    assert_eq!(used_packs.len(), 2, "{used_packs:?}");
}

#[tokio::test]
async fn scrub_rewrites_a_pack_whose_label_or_index_is_damaged() {
    for damages_label in [true, false] {
        let fixture = Fixture::new();
        let (_, backend) = fixture.open();
        let blocks: Vec<Block> = (0..20).map(|n| block(n, 100)).collect();
        backend.put_many(&blocks).await.unwrap();
        let pack = packs(&fixture).remove(0);
        assert_eq!(backend.verify_pack(&pack).await.unwrap(), PackHealth::Intact);
        assert!(!backend.repair_structure(&pack).await.unwrap());

        let mut bytes = fixture.objects.lock().by_name[&pack].to_vec();
        let offset = if damages_label { 300 } else { bytes.len() - 1 };
        bytes[offset] ^= 1;
        fixture.objects.lock().by_name.insert(pack.clone(), bytes.into());
        assert_ne!(backend.verify_pack(&pack).await.unwrap(), PackHealth::Intact);
        assert!(backend.repair_structure(&pack).await.unwrap());
        let replacement = backend.packs_after("", 9).await.unwrap().remove(0);
        assert_eq!(backend.verify_pack(&replacement).await.unwrap(), PackHealth::Intact);

        fixture.objects.lock().by_name.remove(&pack);
        let (_, reopened) = fixture.open();
        for block in &blocks {
            assert_eq!(reopened.get(&block.cid, None).await.unwrap(), block.data);
        }
    }
}

#[tokio::test]
async fn whole_pack_is_verified_in_one_read_that_finds_damage_to_any_block() {
    for form in FORMS {
        let fixture = Fixture::of(form);
        let (store, backend) = fixture.open();
        let blocks: Vec<Block> = (0..20).map(|n| block(n, 100)).collect();
        backend.put_many(&blocks).await.unwrap();
        let pack = packs(&fixture).remove(0);
        let intact = fixture.objects.lock().by_name[&pack].clone();

        let reads_before = store.reads.load(Ordering::SeqCst);
        assert_eq!(backend.verify_pack(&pack).await.unwrap(), PackHealth::Intact);
        assert_eq!(store.reads.load(Ordering::SeqCst) - reads_before, 1);

        for block in &blocks {
            let location = backend.index.find(&block.cid).unwrap().unwrap();
            let mut bytes = intact.to_vec();
            bytes[location.offset as usize + 60] ^= 1;
            fixture.objects.lock().by_name.insert(pack.clone(), bytes.into());
            assert_eq!(backend.verify_pack(&pack).await.unwrap(), PackHealth::Damaged);
        }

        fixture.objects.lock().by_name.remove(&pack);
        assert_eq!(backend.verify_pack(&pack).await.unwrap(), PackHealth::Damaged);
    }
}
