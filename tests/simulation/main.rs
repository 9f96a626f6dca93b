//! Deterministic simulation of the replication core through years of failures.
//!
//! The daemon's replication code runs against simulated locations and a simulated clock, and the
//! checks in `invariants.rs` run after every event. A seed replays exactly:
//! `CAIRN_SEED=7 CAIRN_SEEDS=1`.

#![expect(clippy::unwrap_used, reason = "a simulation that cannot go on fails")]
#![expect(clippy::panic, reason = "a broken invariant ends the test")]

mod administrator;
mod cache;
mod clients;
mod faults;
mod gc;
mod invariants;
mod location;
mod policies;
mod workers;
mod world;

use std::io::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};

use world::World;

/// Default number of seeds, of which the gate runs a fifth. `scripts/soak simulate N` runs N.
const SEEDS: u64 = 60;
/// Default numbers of seeds for the administrator and cache-mode variants.
const ADMINISTRATOR_SEEDS: u64 = 20;
const CACHE_SEEDS: u64 = 15;

/// Stops all threads when one of them panics.
struct StopOnPanic<'n>(&'n AtomicU64);

impl Drop for StopOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.store(u64::MAX / 2, Ordering::Relaxed);
        }
    }
}

fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().unwrap())
}

#[test]
fn no_acknowledged_content_is_lost_and_state_converges() {
    each_seed(SEEDS, &World::new);
}

/// Runs `count` seeds, or those selected by the environment, on all processors.
fn each_seed(count: u64, world: &(dyn Fn(u64) -> World + Sync)) {
    let count = if std::env::var_os("CAIRN_LONG").is_some() { count } else { count / 5 };
    let first = number("CAIRN_SEED", 1);
    let seeds = number("CAIRN_SEEDS", count);
    let next = AtomicU64::new(first);
    let ended = AtomicU64::new(0);
    let hours = AtomicU64::new(0);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                let _last = StopOnPanic(&next);
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    let mut world = world(seed);
                    world.run();
                    ended.fetch_add(1, Ordering::Relaxed);
                    hours.fetch_add(world.elapsed().as_secs() / 3600, Ordering::Relaxed);
                }
            });
        }
    });

    // Write directly to stderr, because the harness shows captured output only for failed tests.
    let ended = ended.into_inner();
    let hours = hours.into_inner();
    let said = format!("{ended} of {seeds} seeds from {first}: {hours} simulated hours\n");
    std::io::stderr().write_all(said.as_bytes()).unwrap();
    assert!(seeds > 0 && ended == seeds, "{said}");
}

#[test]
fn administrator_actions_lose_nothing_and_converge() {
    each_seed(ADMINISTRATOR_SEEDS, &World::with_administrator);
}

#[test]
fn a_cache_evicts_only_verified_content() {
    each_seed(CACHE_SEEDS, &World::with_cache);
}

#[test]
fn a_seed_replays_exactly() {
    for seed in [3, 11] {
        let traces: Vec<u64> = (0..2)
            .map(|_| {
                let mut world = World::new(seed);
                world.run();
                world.trace_hash()
            })
            .collect();
        assert_eq!(traces[0], traces[1], "seed {seed}");
    }
}
