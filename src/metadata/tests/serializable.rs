//! Tests that concurrent transactions are serializable.
//!
//! One test interleaves transactions on a single thread, and replays them against a map in commit
//! order. Another lets threads append their transaction ids to lists, derives from those lists
//! which transaction must precede which, and checks that this order has no cycle.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use super::super::{Commit, EmbeddedEngine, Engine, MemoryEngine, Reader, Transaction};

type Key = [u8; 2];
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// Key prefixes that cover both keyspaces of the embedded engine.
const PREFIXES: [u8; 2] = [b'k', b'B'];
/// The number of keys with each prefix.
const NUMBERS: u8 = 5;

fn on_embedded_engine(test: impl Fn(&dyn Engine)) {
    let dir = tempfile::tempdir().unwrap();
    test(&EmbeddedEngine::open(dir.path(), 1 << 20).unwrap());
}

fn random_key(random: &mut fastrand::Rng) -> Key {
    [PREFIXES[random.usize(..2)], random.u8(..NUMBERS)]
}

/// Scans at most `limit` rows, like a caller that needs only the first match.
fn scan(reader: &dyn Reader, start: Key, end: Key, limit: usize) -> Rows {
    let mut rows = Vec::new();
    let visit = &mut |key: &[u8], value: &[u8]| {
        rows.push((key.to_vec(), value.to_vec()));
        if rows.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    reader.scan(&start, &end, visit).unwrap();
    rows
}

/// One operation of a transaction, with the result that it read or the value that it wrote.
#[derive(Debug, Clone)]
enum Step {
    Get(Key, Option<Vec<u8>>),
    Scan { start: Key, end: Key, limit: usize, read: Rows },
    Write(Key, Option<Vec<u8>>),
}

type Map = BTreeMap<Key, Vec<u8>>;

fn write(map: &mut Map, key: Key, value: Option<Vec<u8>>) {
    match value {
        Some(value) => map.insert(key, value),
        None => map.remove(&key),
    };
}

/// Replays a transaction's steps serially against `map`, checking its reads and applying its
/// writes.
fn replay(map: &mut Map, steps: &[Step]) -> Result<(), String> {
    for step in steps {
        let agrees = match step {
            Step::Get(key, read) => map.get(key) == read.as_ref(),
            Step::Scan { start, end, limit, read } => {
                let rows = map.iter().filter(|(key, _)| *key >= start && *key < end).take(*limit);
                rows.map(|(key, value)| (key.to_vec(), value.clone())).eq(read.iter().cloned())
            }
            Step::Write(key, value) => {
                write(map, *key, value.clone());
                true
            }
        };
        if !agrees {
            return Err(format!("{step:?} of {steps:?}, but there is {map:?}"));
        }
    }

    Ok(())
}

struct OpenTransaction<'e> {
    tx: Box<dyn Transaction + 'e>,
    /// The rows and the commit count when the transaction began.
    base: Map,
    began: usize,
    steps: Vec<Step>,
}

impl OpenTransaction<'_> {
    fn step(&mut self, random: &mut fastrand::Rng, value: u32) {
        let key = random_key(random);
        let step = match random.u8(..10) {
            0..4 => Step::Get(key, self.tx.get(&key).unwrap()),
            4..6 => {
                let end = [key[0], random.u8(..=NUMBERS)];
                let limit = random.usize(1..4);
                let read = scan(self.tx.as_ref(), key, end, limit);
                Step::Scan { start: key, end, limit, read }
            }
            6..9 => {
                self.tx.put(&key, &value.to_be_bytes());
                Step::Write(key, Some(value.to_be_bytes().to_vec()))
            }
            _ => {
                self.tx.delete(&key);
                Step::Write(key, None)
            }
        };
        self.steps.push(step);
    }

    fn writes(&self) -> BTreeSet<Key> {
        let key = |step: &Step| if let Step::Write(key, _) = step { Some(*key) } else { None };
        self.steps.iter().filter_map(key).collect()
    }

    fn has_read(&self, changed: Key) -> bool {
        let mut has_written = false;
        for step in &self.steps {
            match step {
                Step::Get(key, _) if *key == changed && !has_written => return true,
                Step::Scan { start, end, .. } if *start <= changed && changed < *end => {
                    return true;
                }
                Step::Write(key, _) if *key == changed => has_written = true,
                _ => {}
            }
        }
        false
    }
}

/// Interleaves transactions step by step, with commit order as the serial order. With `exact`, also
/// asserts that every conflict is justified. Returns the numbers of commits and of conflicts.
fn interleave(engine: &dyn Engine, seed: u64, exact: bool) -> (usize, usize) {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut model = Map::new();
    let mut commits: Vec<BTreeSet<Key>> = Vec::new();
    let mut open: Vec<OpenTransaction<'_>> = Vec::new();
    let mut conflicts: usize = 0;
    for value in 0..1000 {
        if open.len() < 4 && random.u8(..4) == 0 {
            let tx = engine.begin().unwrap();
            let base = model.clone();
            open.push(OpenTransaction { tx, base, began: commits.len(), steps: Vec::new() });
        }

        if open.is_empty() {
            continue;
        }

        let index = random.usize(..open.len());
        if random.u8(..6) > 0 {
            open[index].step(&mut random, value);
            continue;
        }

        let finished = open.swap_remove(index);
        replay(&mut finished.base.clone(), &finished.steps).unwrap_or_else(|e| {
            panic!("seed {seed}: reads differ from the starting snapshot: {e}")
        });
        if random.u8(..8) == 0 {
            continue;
        }

        let writes = finished.writes();
        let read_changed_key =
            commits[finished.began..].iter().flatten().any(|key| finished.has_read(*key));
        match finished.tx.commit().unwrap() {
            Commit::Done if writes.is_empty() => {}
            Commit::Done => {
                replay(&mut model, &finished.steps)
                    .unwrap_or_else(|e| panic!("seed {seed}: not serializable: {e}"));
                commits.push(writes);
            }
            Commit::Conflict => {
                assert!(
                    read_changed_key || !exact,
                    "seed {seed}: conflict although no read key changed"
                );
                conflicts += 1;
            }
        }
    }
    drop(open);

    for prefix in PREFIXES {
        let rows = scan(engine.snapshot().unwrap().as_ref(), [prefix, 0], [prefix, 255], 255);
        let expected = model.iter().filter(|(key, _)| key[0] == prefix);
        assert!(rows.into_iter().eq(expected.map(|(k, v)| (k.to_vec(), v.clone()))), "seed {seed}");
    }
    (commits.len(), conflicts)
}

#[test]
fn interleaved_transactions_serialize_in_commit_order() {
    for seed in 0..40 {
        let check_exactly = |engine: &dyn Engine| {
            let (commits, conflicts) = interleave(engine, seed, true);
            assert!(
                commits > 30 && conflicts > 5,
                "seed {seed}: {commits} commits, {conflicts} conflicts"
            );
        };
        on_embedded_engine(check_exactly);

        // The memory engine compares values, so a key that was changed back does not conflict.
        interleave(&MemoryEngine::default(), seed, false);
    }
}

/// A committed transaction of [`append`], with the list that it read from each key before
/// appending.
#[derive(Debug, Default)]
struct Accesses {
    lists: HashMap<Key, Vec<u32>>,
    appended: Vec<Key>,
}

fn list(value: &[u8]) -> Vec<u32> {
    value.as_chunks().0.iter().map(|id| u32::from_be_bytes(*id)).collect()
}

/// Runs one thread's transactions, which read lists and append their id to some.
fn append(engine: &dyn Engine, first_id: u32, random: &mut fastrand::Rng) -> Vec<(u32, Accesses)> {
    let mut committed = Vec::new();
    for id in first_id..first_id + 300 {
        let mut tx = engine.begin().unwrap();
        let mut accesses = Accesses::default();
        for _ in 0..random.u8(1..5) {
            let key = random_key(random);
            match random.u8(..4) {
                0 => {
                    let value = tx.get(&key).unwrap().unwrap_or_default();
                    if !accesses.appended.contains(&key) {
                        accesses.lists.insert(key, list(&value));
                    }
                }
                1 => {
                    let end = [key[0], random.u8(..=NUMBERS)];
                    let rows: HashMap<_, _> =
                        scan(tx.as_ref(), key, end, 255).into_iter().collect();
                    for key in (key[1]..end[1]).map(|number| [key[0], number]) {
                        if !accesses.appended.contains(&key) {
                            let value = rows.get(&key[..]).map_or(&[][..], Vec::as_slice);
                            accesses.lists.insert(key, list(value));
                        }
                    }
                }
                _ if !accesses.appended.contains(&key) => {
                    let mut value = tx.get(&key).unwrap().unwrap_or_default();
                    accesses.lists.insert(key, list(&value));
                    value.extend(id.to_be_bytes());
                    tx.put(&key, &value);
                    accesses.appended.push(key);
                }
                _ => {}
            }
            thread::yield_now();
        }

        if tx.commit().unwrap() == Commit::Done {
            committed.push((id, accesses));
        }
    }

    committed
}

/// Returns the edges of the precedence graph. A reader of a list prefix precedes the next appender.
fn precedence_edges(
    committed: &[(u32, Accesses)],
    final_lists: &HashMap<Key, Vec<u32>>,
) -> Vec<(u32, u32)> {
    let mut edges = Vec::new();
    for ids in final_lists.values() {
        edges.extend(ids.windows(2).map(|pair| (pair[0], pair[1])));
    }

    for (id, accesses) in committed {
        for (key, read) in &accesses.lists {
            let final_list = final_lists.get(key).map_or(&[][..], Vec::as_slice);
            assert!(final_list.starts_with(read), "{id} read {read:?} of {final_list:?}");
            edges.extend(read.last().map(|before| (*before, *id)));
            edges.extend(final_list.get(read.len()).map(|after| (*id, *after)));
        }
    }

    edges.retain(|(from, to)| from != to);
    edges
}

/// Returns the number of transactions that cannot be sorted topologically.
fn count_on_cycles(committed: &[(u32, Accesses)], edges: &[(u32, u32)]) -> usize {
    let mut successors: HashMap<u32, Vec<u32>> = HashMap::new();
    let mut in_degrees: HashMap<u32, usize> = HashMap::new();
    for (from, to) in edges {
        successors.entry(*from).or_default().push(*to);
        *in_degrees.entry(*to).or_default() += 1;
    }

    let mut ready: Vec<u32> =
        committed.iter().map(|(id, _)| *id).filter(|id| !in_degrees.contains_key(id)).collect();
    let mut ordered = 0;
    while let Some(id) = ready.pop() {
        ordered += 1;
        for next in successors.get(&id).into_iter().flatten() {
            let in_degree = in_degrees.get_mut(next).unwrap();
            *in_degree -= 1;
            if *in_degree == 0 {
                ready.push(*next);
            }
        }
    }

    committed.len() - ordered
}

#[test]
fn concurrent_transactions_are_serializable() {
    for seed in 0..6u64 {
        on_embedded_engine(|engine| {
            let work = |thread_id: u32| {
                let mut random = fastrand::Rng::with_seed(seed * 100 + u64::from(thread_id));
                append(engine, thread_id * 1000, &mut random)
            };
            let committed: Vec<(u32, Accesses)> = thread::scope(|scope| {
                let threads: Vec<_> =
                    (0..4).map(|thread_id| scope.spawn(move || work(thread_id))).collect();
                threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
            });

            let keys = PREFIXES.iter().flat_map(|p| (0..NUMBERS).map(|number| [*p, number]));
            let final_lists: HashMap<Key, Vec<u32>> = keys
                .map(|key| (key, list(&engine.get(&key).unwrap().unwrap_or_default())))
                .collect();
            for (key, ids) in &final_lists {
                let mut found = ids.clone();
                found.sort_unstable();
                let appended = |(id, accesses): &(u32, Accesses)| {
                    accesses.appended.contains(key).then_some(*id)
                };
                let mut expected: Vec<u32> = committed.iter().filter_map(appended).collect();
                expected.sort_unstable();
                assert_eq!(found, expected, "seed {seed}: each commit appears exactly once");
            }

            assert!(committed.len() > 100, "seed {seed}: {}", committed.len());
            assert_eq!(
                count_on_cycles(&committed, &precedence_edges(&committed, &final_lists)),
                0,
                "seed {seed}"
            );
        });
    }
}

#[test]
fn commits_stay_atomic_during_flush_and_compaction() {
    const ROWS: u16 = 4000;

    let dir = tempfile::tempdir().unwrap();
    let engine = EmbeddedEngine::open_sized(dir.path(), 1 << 20, 1 << 20).unwrap();
    let key = |n: u16| [&b"k"[..], &n.to_be_bytes()].concat();
    let put_all = |round: u8| {
        let mut tx = engine.begin().unwrap();
        (0..ROWS).for_each(|n| tx.put(&key(n), &[round; 100]));
        assert_eq!(tx.commit().unwrap(), Commit::Done);
    };
    put_all(0);
    let is_done = AtomicBool::new(false);

    // Read a commit's last row before its first, to detect a partially visible commit.
    let assert_atomic = |reader: &dyn Reader| {
        let last = reader.get(&key(ROWS - 1)).unwrap();
        assert_eq!(reader.get(&key(0)).unwrap(), last, "a transaction is partly visible");
        thread::yield_now();
        assert_eq!(reader.get(&key(ROWS - 1)).unwrap(), last, "the snapshot changed between reads");
    };

    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_atomic(engine.snapshot().unwrap().as_ref());
            }
        });
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                assert_atomic(engine.begin().unwrap().as_ref());
            }
        });
        (1..=100).for_each(put_all);
        is_done.store(true, Ordering::Relaxed);
    });
}
