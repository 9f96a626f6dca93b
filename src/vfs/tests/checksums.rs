//! Tests the checksums that protect large blocks on the local disk.

use std::os::unix::fs::FileExt;

use super::support::volume::TestVolume;
use crate::content::Profile;
use crate::store::{LocalStore, StoreError};
use crate::types::{Block, Cid, FileKind, Ino, Name, cid};
use crate::vfs::OpenOptions;

const MIB: usize = 1 << 20;

fn volume() -> TestVolume {
    TestVolume::with_profile(Profile::UNIXFS_V1_2025, "level=QUORUM")
}

/// Returns a leaf that write-behind hashed, one that the commit hashed, and one in a pack.
fn large_blocks(world: &TestVolume) -> [Cid; 3] {
    let vfs = world.vfs();
    let mut bytes = vec![0; MIB + MIB / 2];
    fastrand::Rng::with_seed(1).fill(&mut bytes);
    let name = Name::new("file").unwrap();
    let ino = vfs.make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino;
    let id = vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap();
    vfs.write(id, 0, &bytes).unwrap();
    vfs.link_of(ino).unwrap();
    vfs.release(id).unwrap();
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
    let world = volume();
    let store = &world.vfs().shared.store;
    for id in large_blocks(&world) {
        // An upload has read it intact.
        store.get(&id).unwrap().unwrap();
        damage(store, &id);
        assert!(matches!(store.read(&id, 0, &mut [0; 10]), Err(StoreError::Corrupt { .. })));
        assert!(matches!(store.get(&id), Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn whole_read_checks_a_block_that_was_read_before() {
    let world = volume();
    let store = &world.vfs().shared.store;
    for id in large_blocks(&world) {
        assert!(store.read(&id, 0, &mut [0; 10]).unwrap());
        damage(store, &id);
        assert!(matches!(store.get(&id), Err(StoreError::Corrupt { .. })));
    }
}

#[test]
fn checksums_survive_a_remount() {
    let mut world = volume();
    let ids = large_blocks(&world);
    world.reopen();
    let store = &world.vfs().shared.store;
    for id in ids {
        let data = store.get(&id).unwrap().unwrap();
        assert_eq!(store.checksum_of(&id).unwrap(), Some(crate::types::Checksum::of(&data)));
    }
}

#[test]
fn read_trusts_the_checksum_and_scrub_hashes() {
    let mut world = volume();
    // Only a caller that breaks the contract of `append` can tell the two checks apart.
    let forged = Block { cid: cid::of_raw(b"other"), data: vec![7; MIB].into() };
    let store = &world.vfs().shared.store;
    store.sync(store.append(std::slice::from_ref(&forged)).unwrap()).unwrap();
    world.vfs().write.flusher.persist().unwrap();
    world.reopen();
    let store = &world.vfs().shared.store;
    assert_eq!(store.get(&forged.cid).unwrap(), Some(forged.data));
    assert!(matches!(store.reread(&forged.cid), Err(StoreError::Corrupt { .. })));
    let mut problems = Vec::new();
    store.verify(true, &mut |problem| problems.push(problem.cid), &mut |_, _| {}).unwrap();
    assert_eq!(problems, [forged.cid]);
    // The checksum is not trusted again once the hash has contradicted it.
    assert!(matches!(store.get(&forged.cid), Err(StoreError::Corrupt { .. })));
}
