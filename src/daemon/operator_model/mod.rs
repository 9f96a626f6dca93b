//! A seeded model test: real volumes share three directory backends while an operator acts on them
//! at random. These invariants are checked after each step:
//!
//! 1. No block of an acknowledged file in an unresolved history is deleted.
//! 2. Whenever an owner's status is `ok`, a recovery returns every acknowledged file.
//! 3. An owner that was replaced acknowledges no write.
//!
//! The seed fixes the operator's choices, but not the timing of background threads.
//! `CAIRN_SEED` is the first seed, and `CAIRN_SEEDS` their number.

mod actions;
mod ledger;
mod site;

use std::sync::atomic::{AtomicU64, Ordering};

use self::actions::Model;

const STEPS: usize = 30;

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn acknowledged_files_survive_any_sequence_of_operator_actions() {
    run_seeds(crate::runtime::test_size(3, 6), false);
}

#[test]
fn acknowledged_files_survive_operator_actions_on_encrypted_backends() {
    run_seeds(crate::runtime::test_size(1, 12), true);
}

fn run_seeds(seeds: u64, is_encrypted: bool) {
    let first = variable("CAIRN_SEED", 1);
    let count = variable("CAIRN_SEEDS", seeds);
    let next = AtomicU64::new(first);
    let drills = AtomicU64::new(0);

    // A seed mostly waits for its volumes' threads.
    let workers = variable("CAIRN_WORKERS", 2);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        return;
                    }

                    let mut model = Model::new(seed, is_encrypted);
                    if let Err(violation) = (0..STEPS).try_for_each(|_| model.step()) {
                        next.store(first + count, Ordering::Relaxed);
                        panic!("seed {seed}: {violation}\n{}", model.trace());
                    }
                    drills.fetch_add(model.drills(), Ordering::Relaxed);
                }
            });
        }
    });

    let drills = drills.into_inner();
    eprintln!("{count} seeds of {STEPS} steps, {drills} recoveries checked");
    assert!(drills >= count, "the status was almost never ok");
}
