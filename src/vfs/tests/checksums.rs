//! Tests the checksums that protect large blocks on the local disk.

use std::os::unix::fs::FileExt;

use cairnfs_base::content::Profile;
use cairnfs_base::types::{Block, Cid, cid};
use cairnfs_metadata::{keys, transact};
use cairnfs_store::{LocalStore, StoreError};

use super::support::volume::TestVolume;
use crate::OpenOptions;

const MIB: usize = 1 << 20;

fn new_volume() -> TestVolume {
    TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM")
}

/// Returns a leaf that write-behind hashed, one that the commit hashed, and one in a pack.
fn large_blocks(volume: &TestVolume) -> [Cid; 3] {
    let vfs = volume.vfs();
    let mut bytes = vec![0; MIB + MIB / 2];
    fastrand::Rng::with_seed(1).fill(&mut bytes);

    let ino = volume.create_file("file");
    let handle = vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap();
    vfs.write(handle, 0, &bytes).unwrap();
    vfs.link_of(ino).unwrap();
    vfs.release(handle).unwrap();

    let packed = Block::raw(vec![7; MIB].into());
    vfs.shared.store.sync(vfs.shared.store.append(std::slice::from_ref(&packed)).unwrap()).unwrap();
    [cid::of_raw(&bytes[..MIB]), cid::of_raw(&bytes[MIB..]), packed.cid]
}

fn damage(store: &LocalStore, id: &Cid) {
    let location = store.locate(id).unwrap().unwrap();
    let file = std::fs::File::options().write(true).open(store.segment_path(location.segment));
    file.unwrap().write_all_at(b"damage", location.offset + 5000).unwrap();
}

#[test]
fn block_that_rots_after_its_commit_is_not_served_or_uploaded() {
    let volume = new_volume();
    let store = &volume.vfs().shared.store;
    for id in large_blocks(&volume) {
        // An upload has read it intact.
        store.get(&id).unwrap().unwrap();
        damage(store, &id);
        assert!(matches!(store.read(&id, 0, &mut [0; 10]), Err(StoreError::Corrupt { .. })));
        assert!(matches!(store.get(&id), Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn whole_read_checks_a_block_that_was_read_before() {
    let volume = new_volume();
    let store = &volume.vfs().shared.store;
    for id in large_blocks(&volume) {
        assert!(store.read(&id, 0, &mut [0; 10]).unwrap());
        damage(store, &id);
        assert!(matches!(store.get(&id), Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn small_read_checks_only_its_own_ranges() {
    let mut volume = new_volume();
    let ids = large_blocks(&volume);
    volume.reopen();
    let store = &volume.vfs().shared.store;
    for id in ids {
        let intact = store.reread(&id).unwrap().unwrap();
        damage(store, &id);

        // Within a range, across two, whole ranges, and the end of the block.
        let len = intact.len();
        for part in [70_000..74_096, 131_000..132_000, 65_536..196_608, len - 7..len] {
            let mut read = vec![0; part.len()];
            assert!(store.read(&id, part.start as u64, &mut read).unwrap());
            assert!(read == intact[part]);
        }

        // Those reads vouch for no other range.
        for part in [60_000..70_000, 0..65_536, 4096..8192] {
            let read = store.read(&id, part.start, &mut vec![0; (part.end - part.start) as usize]);
            assert!(matches!(read, Err(StoreError::Corrupt { .. })));
        }
    }
}

#[test]
fn small_read_checks_a_range_that_was_read_before() {
    let volume = new_volume();
    let store = &volume.vfs().shared.store;
    for id in large_blocks(&volume) {
        assert!(store.read(&id, 4096, &mut [0; 4096]).unwrap());
        damage(store, &id);
        assert!(matches!(store.read(&id, 4096, &mut [0; 4096]), Err(StoreError::Corrupt { .. })));
    }
}

/// Replaces what follows the location in a block's row.
fn edit_checksums(volume: &TestVolume, id: &Cid, edit: impl FnOnce(&mut Vec<u8>)) {
    let engine = volume.vfs().shared.namespace.engine();
    let key = keys::of_cid(keys::BLOCK, id);
    let mut row = engine.get(&key).unwrap().unwrap();
    let mut checksums = row.split_off(20);
    edit(&mut checksums);
    row.extend(checksums);
    let put = transact(engine.as_ref(), |tx| {
        tx.put(&key, &row);
        Ok(())
    });
    put.unwrap();
}

#[test]
fn block_without_range_checksums_is_checked_whole() {
    let volume = new_volume();
    let store = &volume.vfs().shared.store;
    for id in large_blocks(&volume) {
        // The row of an earlier release.
        edit_checksums(&volume, &id, |checksums| checksums.truncate(8));
        damage(store, &id);
        let read = store.read(&id, 70_000, &mut [0; 10]);
        assert!(matches!(read, Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn block_of_an_earlier_release_is_checked_at_every_read() {
    for checksum_bytes in [0, 8] {
        let mut volume = new_volume();
        let ids = large_blocks(&volume);
        for id in &ids {
            edit_checksums(&volume, id, |checksums| checksums.truncate(checksum_bytes));
        }
        volume.reopen();

        let store = &volume.vfs().shared.store;
        for id in ids {
            assert!(store.read(&id, 4096, &mut [0; 4096]).unwrap());
            edit_checksums(&volume, &id, |checksums| assert!(checksums.len() > 8));
            damage(store, &id);
            let read = store.read(&id, 4096, &mut [0; 4096]);
            assert!(matches!(read, Err(StoreError::Corrupt { .. })));
        }
    }
}

#[test]
fn damaged_range_checksum_costs_no_data() {
    let volume = new_volume();
    let store = &volume.vfs().shared.store;
    for id in large_blocks(&volume) {
        let intact = store.reread(&id).unwrap().unwrap();
        edit_checksums(&volume, &id, |checksums| checksums[8] ^= 1);
        for part in [0..65_536, 100..200, 65_536..131_072] {
            let mut read = vec![0; part.len()];
            assert!(store.read(&id, part.start as u64, &mut read).unwrap());
            assert!(read == intact[part]);
        }
    }
}

#[test]
fn checksums_survive_a_remount() {
    let mut volume = new_volume();
    let ids = large_blocks(&volume);
    volume.reopen();
    let store = &volume.vfs().shared.store;
    for id in ids {
        let data = store.get(&id).unwrap().unwrap();
        assert_eq!(store.checksum_of(&id).unwrap(), Some(cairnfs_base::types::Checksum::of(&data)));
    }
}

#[test]
fn read_trusts_the_checksum_and_scrub_hashes() {
    let mut volume = new_volume();
    // Only a caller that breaks the contract of `append` can tell the two checks apart.
    let forged = Block { cid: cid::of_raw(b"other"), data: vec![7; MIB].into() };
    let store = &volume.vfs().shared.store;
    store.sync(store.append(std::slice::from_ref(&forged)).unwrap()).unwrap();
    volume.vfs().write.flusher.persist().unwrap();
    volume.reopen();

    let store = &volume.vfs().shared.store;
    assert_eq!(store.get(&forged.cid).unwrap(), Some(forged.data));
    assert!(matches!(store.reread(&forged.cid), Err(StoreError::Corrupt { .. })));

    let mut problems = Vec::new();
    store.verify(true, &mut |problem| problems.push(problem.cid), &mut |_, _| {}).unwrap();
    assert_eq!(problems, [forged.cid]);

    // The checksum is not trusted again once the hash has contradicted it.
    assert!(matches!(store.get(&forged.cid), Err(StoreError::Corrupt { .. })));
}
