//! A seeded model test: real volumes share three directory backends while an operator acts on them
//! at random. These invariants are checked after each step:
//!
//! 1. No block of an acknowledged file in an unresolved history is deleted.
//! 2. Whenever an owner's status is `ok`, a recovery returns every acknowledged file.
//! 3. An owner that was replaced acknowledges no write.
//!
//! If two mounts have written independently, each has its own *history*, until the operator
//! resolves the conflict by keeping one.
//!
//! The seed fixes the operator's choices, but not the timing of background threads.
//! `CAIRN_SEED` is the first seed, and `CAIRN_SEEDS` their number.

mod actions;
mod ledger;
mod site;

use std::sync::atomic::{AtomicU64, Ordering};

use self::actions::Model;

const STEPS: usize = 30;

fn env_or(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn acknowledged_files_survive_any_sequence_of_operator_actions() {
    let is_encrypted = false;
    run_seeds(cairnfs_base::runtime::test_size(3, 6), is_encrypted);
}

#[test]
fn acknowledged_files_survive_operator_actions_on_encrypted_backends() {
    let is_encrypted = true;
    run_seeds(cairnfs_base::runtime::test_size(1, 12), is_encrypted);
}

fn run_seeds(seeds: u64, is_encrypted: bool) {
    let first_seed = env_or("CAIRN_SEED", 1);
    let count = env_or("CAIRN_SEEDS", seeds);
    let next_seed = AtomicU64::new(first_seed);
    let recoveries_checked = AtomicU64::new(0);

    // A run mostly waits for its volumes' threads, so several run in parallel.
    let workers = env_or("CAIRN_WORKERS", 2);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                loop {
                    let seed = next_seed.fetch_add(1, Ordering::Relaxed);
                    if seed >= first_seed + count {
                        return;
                    }

                    let mut model = Model::new(seed, is_encrypted);
                    if let Err(violation) = (0..STEPS).try_for_each(|_| model.step()) {
                        // Keep the other workers from starting further seeds.
                        next_seed.store(first_seed + count, Ordering::Relaxed);
                        panic!("seed {seed}: {violation}\n{}", model.trace());
                    }
                    recoveries_checked.fetch_add(model.recoveries_checked(), Ordering::Relaxed);
                }
            });
        }
    });

    let recoveries_checked = recoveries_checked.into_inner();
    eprintln!("{count} seeds of {STEPS} steps, {recoveries_checked} recoveries checked");
    assert!(recoveries_checked >= count, "the status was almost never ok");
}
