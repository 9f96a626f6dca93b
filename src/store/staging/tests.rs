//! Tests of [`Staging`], including a comparison with an in-memory model.

use cairnfs_base::types::Ino;
use proptest::prelude::*;

use crate::*;

/// Committed content that is held in memory.
struct Slice(Vec<u8>);

impl BaseReader for Slice {
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), StoreError> {
        buf.copy_from_slice(&self.0[offset as usize..offset as usize + buf.len()]);
        Ok(())
    }
}

#[derive(Debug, Clone)]
enum Op {
    /// An offset, a length, and the byte to repeat.
    Write(u64, usize, u8),
    Truncate(u64),
    /// An offset, a length, and whether the file keeps its size.
    Zero(u64, u64, bool),
    /// An offset, a length, and whether the file keeps its size.
    Allocate(u64, u64, bool),
    /// Moves the data from memory to a file.
    Spill,
    /// Syncs the staging, and recovers it from its record as after a crash.
    Adopt,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        4 => (0u64..70_000, 1usize..9_000, 1u8..255)
            .prop_map(|(offset, len, byte)| Op::Write(offset, len, byte)),
        2 => (0u64..70_000).prop_map(Op::Truncate),
        1 => (0u64..70_000, 1u64..20_000, any::<bool>()).prop_map(|(a, l, k)| Op::Zero(a, l, k)),
        1 => (0u64..70_000, 1u64..20_000, any::<bool>()).prop_map(|(a, l, k)| Op::Allocate(a, l, k)),
        1 => Just(Op::Spill),
        1 => Just(Op::Adopt),
    ]
}

/// Checks that holes and data alternate up to the end, and that holes read as zeros.
fn check_holes(staging: &Staging, model: &[u8], base: &Slice) {
    let len = model.len() as u64;
    let mut offset = 0;
    let mut hole = 0;
    while let Some(data) = staging.seek(offset, false, base).unwrap() {
        assert!(data >= offset && data < len);
        assert!(model[hole as usize..data as usize].iter().all(|byte| *byte == 0));
        hole = staging.seek(data, true, base).unwrap().unwrap();
        assert!(hole > data && hole <= len);
        offset = hole;
    }

    assert!(model[hole as usize..].iter().all(|byte| *byte == 0));
    assert_eq!(staging.seek(len, true, base).unwrap(), None);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn staging_behaves_like_a_vector(
        base in proptest::collection::vec(1u8..255, 0..50_000),
        memory_limit in prop_oneof![Just(0u64), Just(16_384), Just(1 << 20)],
        ops in proptest::collection::vec(op(), 1..24),
    ) {
        let dir = tempfile::tempdir().unwrap();
        let options = StagingOptions { memory_limit, leaf_size: 16_384 };
        let mut model = base.clone();
        let reader = Slice(base.clone());
        let staging_dir = dir.path().join("staging");
        std::fs::create_dir(&staging_dir).unwrap();
        let dir = staging_dir.as_path();
        let mut staging = Staging::over(dir, Ino(7), base.len() as u64, options);

        for op in ops {
            let generations: Vec<u64> = (0..6).map(|leaf| staging.generation(leaf)).collect();
            let model_before = model.clone();
            let is_adopted = matches!(op, Op::Adopt);

            match op {
                Op::Write(offset, len, byte) => {
                    let end = offset as usize + len;
                    if model.len() < end {
                        model.resize(end, 0);
                    }
                    model[offset as usize..end].fill(byte);
                    staging.write_at(offset, &vec![byte; len], &reader).unwrap();
                }
                Op::Truncate(len) => {
                    model.resize(len as usize, 0);
                    staging.set_len(len, &reader).unwrap();
                }
                Op::Zero(offset, len, keep_size) => {
                    let end = (offset + len) as usize;
                    if !keep_size && model.len() < end {
                        model.resize(end, 0);
                    }
                    let stop = end.min(model.len());
                    if (offset as usize) < stop {
                        model[offset as usize..stop].fill(0);
                    }
                    staging.zero_range(offset..offset + len, keep_size, &reader).unwrap();
                }
                Op::Allocate(offset, len, keep_size) => {
                    let end = (offset + len) as usize;
                    if !keep_size && model.len() < end {
                        model.resize(end, 0);
                    }
                    staging.allocate(offset..offset + len, keep_size, &reader).unwrap();
                }
                Op::Spill => staging.spill().unwrap(),
                Op::Adopt => {
                    staging.sync().unwrap();
                    let sizes = (staging.len(), staging.base_size(), staging.original_size());
                    let pages = staging.pages();
                    drop(staging);
                    staging = Staging::adopt(dir, Ino(7), sizes, &pages, options).unwrap();
                }
            }

            prop_assert_eq!(staging.len(), model.len() as u64);
            let mut read = vec![9; model.len() + 10];
            let n = staging.read_at(0, &mut read, &reader).unwrap();
            prop_assert_eq!(&read[..n], &model[..]);

            // An unchanged generation implies unchanged data, and a leaf reader sees the current
            // data.
            for (leaf, generation) in generations.iter().enumerate() {
                if *generation == staging.generation(leaf as u64) && !is_adopted {
                    let old = model_before.chunks(16_384).nth(leaf);
                    prop_assert_eq!(old, model.chunks(16_384).nth(leaf));
                }
                if let Some(reader) = staging.leaf_reader(leaf as u64) {
                    let bytes = reader.read().unwrap();
                    prop_assert_eq!(Some(&bytes[..]), model.chunks(16_384).nth(leaf));
                }
            }

            check_holes(&staging, &model, &reader);
            prop_assert!(staging.data_bytes(0).unwrap() <= staging.len());
        }

        // Every leaf that differs from the base is dirty, and completes to the model's bytes.
        let dirty = staging.leaves_to_commit(false).unwrap();
        for (index, bytes) in model.chunks(16_384).enumerate() {
            let index = index as u64;
            if dirty.zeros.iter().any(|run| run.contains(&index)) {
                prop_assert!(bytes.len() == 16_384 && bytes.iter().all(|byte| *byte == 0));
                prop_assert!(!dirty.data.contains(&index));
            } else if dirty.data.contains(&index) {
                let mut leaf = Vec::new();
                staging.complete_leaf(index, &reader).unwrap();
                staging.read_leaf(index, &mut leaf).unwrap();
                prop_assert_eq!(&leaf[..], bytes);
            } else {
                prop_assert_eq!(base.chunks(16_384).nth(index as usize), Some(bytes));
            }
        }
    }
}

#[test]
fn record_finds_data_after_sealing() {
    let dir = tempfile::tempdir().unwrap();
    let index = std::sync::Arc::new(MemoryIndex::default());
    let store = LocalStore::open(dir.path(), index, StoreOptions::default()).unwrap();
    let options = StagingOptions { memory_limit: 0, leaf_size: 16_384 };
    let base = Slice(vec![1; 40_000]);
    let mut staging = Staging::over(&store.staging_dir(), Ino(7), 40_000, options);
    staging.write_at(20_000, &[2; 5000], &base).unwrap();
    staging.sync().unwrap();
    let sizes = (40_000, 40_000, 40_000);
    let pages = staging.pages();

    staging.complete_leaf(1, &base).unwrap();
    let mut leaf = Vec::new();
    staging.read_leaf(1, &mut leaf).unwrap();
    let cid = cairnfs_base::types::cid::of_raw(&leaf);
    let sealed = vec![SealedLeaf { cid, offset: 16_384, len: 16_384 }];
    store.seal(&mut [(&mut staging, sealed)]).unwrap();
    staging.discard_unless_sealed().unwrap();

    let mut adopted = Staging::adopt(&store.staging_dir(), Ino(7), sizes, &pages, options).unwrap();
    let mut read = vec![0; 40_000];
    adopted.read_at(0, &mut read, &base).unwrap();
    let mut expected = vec![1; 40_000];
    expected[20_000..25_000].fill(2);
    assert_eq!(read, expected);

    // A later write must not modify the segment.
    adopted.write_at(20_000, &[3; 5000], &base).unwrap();
    assert_eq!(store.get(&cid).unwrap().unwrap(), leaf);
}

#[test]
fn truncated_leaf_stays_dirty_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let options = StagingOptions { memory_limit: 0, leaf_size: 8192 };
    let base = Slice(vec![1; 30_000]);
    let mut staging = Staging::over(dir.path(), Ino(7), 30_000, options);
    staging.set_len(10_000, &base).unwrap();
    assert_eq!(staging.dirty_runs().as_slice(), std::slice::from_ref(&(1..2)));

    staging.sync().unwrap();
    let sizes = (staging.len(), staging.base_size(), staging.original_size());
    let adopted = Staging::adopt(dir.path(), Ino(7), sizes, &staging.pages(), options).unwrap();
    assert_eq!(adopted.dirty_runs(), staging.dirty_runs());

    staging.set_len(8192, &base).unwrap();
    assert!(staging.dirty_runs().is_empty());
}

#[test]
fn offsets_past_max_file_size_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let options = StagingOptions { memory_limit: 100, leaf_size: 8192 };
    let base = Slice(Vec::new());
    let mut staging = Staging::empty(dir.path(), Ino(7), options);

    for end in [Staging::MAX_LEN, u64::MAX - 1] {
        assert!(matches!(staging.write_at(end, b"ab", &base), Err(StoreError::TooLarge)));
        assert!(matches!(staging.set_len(end + 1, &base), Err(StoreError::TooLarge)));
        let range = end..u64::MAX;
        assert!(matches!(staging.allocate(range, false, &base), Err(StoreError::TooLarge)));
    }
    assert!(staging.is_empty() && staging.is_in_memory());
}
