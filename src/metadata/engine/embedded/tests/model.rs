//! Model test that compares memtables and tables with an in-memory map.

use std::collections::BTreeMap;

use super::*;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// Returns a key from a small set, so that keys collide. Some differ only in trailing zeros or
/// after the first 16 bytes.
fn key(random: &mut fastrand::Rng, table: u8) -> Vec<u8> {
    let mut key = vec![0; random.choice([1, 13, 15, 30]).unwrap()];
    key[0] = table;
    key.extend((0..random.usize(0..5)).map(|_| random.choice([0, 1, 7, 0xff]).unwrap()));
    key
}

fn table(random: &mut fastrand::Rng) -> u8 {
    random.choice([b'k', keys::BLOCK]).unwrap()
}

fn assert_same(reader: &dyn Reader, model: &Model, random: &mut fastrand::Rng) {
    let table = table(random);
    let mut ends = [key(random, table), key(random, table)];
    ends.sort();
    let [start, end] = if random.bool() { ends } else { [vec![table], vec![table + 1]] };
    assert_eq!(reader.get(&start).unwrap().as_ref(), model.get(&start));

    let limit = random.choice([1, 5, usize::MAX]).unwrap();
    let mut found = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        found.push((key.to_vec(), value.to_vec()));
        if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    reader.scan(&start, &end, &mut visit).unwrap();
    let expected = model.range(start..end).take(limit);
    assert!(found.iter().map(|(key, value)| (key, value)).eq(expected));
}

#[test]
fn snapshots_are_stable_across_flushes_and_reopens() {
    let seed = cairnfs_base::runtime::test_seed();
    println!("seed {seed}");
    let random = &mut fastrand::Rng::with_seed(seed);
    let dir = tempfile::tempdir().unwrap();
    let mut model = Model::new();
    for session in 0..cairnfs_base::runtime::test_size(3, 6) {
        let engine = EmbeddedEngine::open_sized(dir.path(), 1 << 20, 1 << 20).unwrap();
        let mut snapshots = Vec::new();
        for step in 0..random.u32(100..700) {
            let mut tx = engine.begin().unwrap();
            for _ in 0..random.u32(1..30) {
                let table = table(random);
                let key = key(random, table);
                if random.u8(0..3) == 0 {
                    tx.delete(&key);
                    model.remove(&key);
                } else {
                    let value =
                        [session, step].map(u32::to_le_bytes).concat().repeat(random.usize(..90));
                    tx.put(&key, &value);
                    model.insert(key, value);
                }
            }

            assert_same(tx.as_ref(), &model, random);
            assert_eq!(tx.commit().unwrap(), Commit::Done);
            let key = key(random, b'k');
            assert_eq!(engine.get(&key).unwrap().as_ref(), model.get(&key));

            match random.u8(0..200) {
                0..8 if snapshots.len() < 4 => snapshots.push((engine.view(), model.clone())),
                8..12 => snapshots.clear(),
                12..14 => engine.tree.flush_all().unwrap(),
                _ => {}
            }

            for (view, model_at_snapshot) in &snapshots {
                assert_same(view, model_at_snapshot, random);
            }
        }
    }
}
