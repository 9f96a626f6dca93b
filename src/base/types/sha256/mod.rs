//! SHA-256 of one message, or of a batch at once. See `src/docs/design/writes.md`.
//!
//! A single hash cannot use vector instructions, because each round needs the one before. Several
//! messages can run in lockstep, one in each lane of a vector. A kernel implements this for one
//! instruction set.

mod kernels;

use std::cmp::Reverse;
use std::sync::LazyLock;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

use self::kernels::Kernel;
use super::error::{Result, usage};

/// The environment variable that selects a kernel, and disables the processor's SHA instructions.
/// It exists for benchmarks.
const KERNEL_VARIABLE: &str = "CAIRN_SHA256";
/// The shortest message that is worth waiting for a batch.
const MIN_BATCHED_BYTES: usize = 64 << 10;
/// A batch takes as long as its longest message, so a kernel pays off only if its lanes are busy
/// enough. The *load* of a batch is its total length, in percent of its longest message. These are
/// the least loads at which each kind of kernel beats the alternative.
const MIN_VECTOR_LOAD: usize = 300;
const MIN_VECTOR_LOAD_WITH_SHA: usize = 1200;
const MIN_PAIR_LOAD: usize = 150;

/// A kernel, and the batches that it is used for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Batcher {
    kernel: Kernel,
    min_load_percent: usize,
}

impl Batcher {
    /// Hashes as many of `messages` as the kernel has lanes, starting at the front. They must be
    /// sorted from the longest to the shortest. Returns `None` if too many lanes would be idle.
    fn digests(self, messages: &[&[u8]]) -> Option<Vec<[u8; 32]>> {
        let batch = &messages[..messages.len().min(self.kernel.lanes())];
        let bytes: usize = batch.iter().map(|message| message.len()).sum();
        let is_worthwhile = bytes * 100 / self.min_load_percent >= batch[0].len().max(1);
        is_worthwhile.then(|| self.kernel.digests(batch))
    }
}

/// The method by which messages are hashed on this processor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Strategy {
    /// The kernels that beat hashing one message at a time, the wider one first.
    batchers: [Option<Batcher>; 2],
    /// Whether single messages use the scalar kernel instead of `ring`, which may use the SHA
    /// instructions. It is set when [`KERNEL_VARIABLE`] selects a kernel.
    avoids_ring: bool,
}

static STRATEGY: LazyLock<Result<Strategy, String>> = LazyLock::new(|| {
    let name = std::env::var_os(KERNEL_VARIABLE).unwrap_or_default();
    Ok(Strategy::named(&name.to_string_lossy())?)
});

impl Strategy {
    /// Returns the strategy of this process. An invalid [`KERNEL_VARIABLE`] is an error only for
    /// the `cairn` program, which checks it at its start.
    fn current() -> Self {
        STRATEGY.as_ref().map_or_else(|_| Self::detect(), |strategy| *strategy)
    }

    /// Chooses the fastest kernels that this processor has.
    fn detect() -> Self {
        let pairs = Kernel::with_sha_instructions();
        let avx2 = if pairs.is_none() { Kernel::named("avx2") } else { None };
        let vectors = Kernel::named("avx512").or(avx2);
        let vector_load = if pairs.is_some() { MIN_VECTOR_LOAD_WITH_SHA } else { MIN_VECTOR_LOAD };

        // Without optimisation, as in the unit tests, the kernels are 200 times slower.
        // They then get a minimum load that no batch reaches.
        let is_slow = cfg!(test);
        let batcher = |kernel: Option<Kernel>, min_load_percent: usize| {
            let min_load_percent = if is_slow { usize::MAX } else { min_load_percent };
            kernel.map(|kernel| Batcher { kernel, min_load_percent })
        };
        let batchers = [batcher(vectors, vector_load), batcher(pairs, MIN_PAIR_LOAD)];
        Self { batchers, avoids_ring: false }
    }

    /// Returns the strategy that a value of [`KERNEL_VARIABLE`] selects.
    fn named(name: &str) -> Result<Self> {
        if matches!(name, "" | "auto") {
            return Ok(Self::detect());
        }

        let Some(kernel) = Kernel::named(name) else {
            let names = kernels::NAMES.into_iter().filter(|name| Kernel::named(name).is_some());
            let names = names.collect::<Vec<_>>().join(", ");
            return Err(usage(format!(
                "{KERNEL_VARIABLE} is {name:?}, but this processor has only auto, {names}"
            )));
        };
        let batcher = Batcher { kernel, min_load_percent: MIN_VECTOR_LOAD };
        Ok(Self { batchers: [Some(batcher), None], avoids_ring: true })
    }

    fn digest(self, message: &[u8]) -> [u8; 32] {
        if self.avoids_ring {
            return Kernel::SCALAR.digests(&[message])[0];
        }
        let mut digest = [0; 32];
        digest.copy_from_slice(ring::digest::digest(&SHA256, message).as_ref());
        digest
    }

    fn digests(self, messages: &[&[u8]]) -> Vec<[u8; 32]> {
        if let [message] = messages {
            return vec![self.digest(message)];
        }
        let mut order: Vec<usize> = (0..messages.len()).collect();
        order.sort_by_key(|index| Reverse(messages[*index].len()));
        let sorted: Vec<&[u8]> = order.iter().map(|index| messages[*index]).collect();

        // Each pass hashes the longest remaining message: in a batch with the next longest ones if
        // a kernel finds that worthwhile, and otherwise alone.
        let mut digests = vec![[0; 32]; messages.len()];
        let mut hashed_count = 0;
        while hashed_count < sorted.len() {
            let remaining = &sorted[hashed_count..];
            let batch =
                self.batchers.iter().flatten().find_map(|batcher| batcher.digests(remaining));
            for digest in batch.unwrap_or_else(|| vec![self.digest(remaining[0])]) {
                digests[order[hashed_count]] = digest;
                hashed_count += 1;
            }
        }
        digests
    }
}

/// Fails if the environment selects a kernel that this processor lacks.
pub fn check_environment() -> Result<()> {
    STRATEGY.clone().map(drop).map_err(usage)
}

/// Returns the digest of one message. It normally uses `ring`, which TLS already requires, and
/// which is 1.9 times as fast as the `sha2` crate on processors without SHA instructions.
pub(super) fn digest(message: &[u8]) -> [u8; 32] {
    Strategy::current().digest(message)
}

/// Returns the digests of `messages`, in order.
pub(crate) fn digests(messages: &[&[u8]]) -> Vec<[u8; 32]> {
    Strategy::current().digests(messages)
}

/// Returns the digest of `len` zero bytes. The hash's state is cached after each 2 KiB of zeros, up
/// to 2 MiB, so a call within that size normally hashes less than 2 KiB.
pub(crate) fn of_zeros(len: usize) -> [u8; 32] {
    const MAX_STEPS: usize = 1024;
    static STEP: [u8; 2048] = [0; 2048];
    /// The state after each number of steps.
    static STATES: Mutex<Vec<Context>> = Mutex::new(Vec::new());

    let steps = (len / STEP.len()).min(MAX_STEPS);
    let mut states = STATES.lock();
    while states.len() <= steps {
        let next = match states.last() {
            Some(last) => {
                let mut next = last.clone();
                next.update(&STEP);
                next
            }
            None => Context::new(&SHA256),
        };
        states.push(next);
    }

    let mut state = states[steps].clone();
    drop(states);
    for offset in (steps * STEP.len()..len).step_by(STEP.len()) {
        state.update(&STEP[..STEP.len().min(len - offset)]);
    }

    let mut digest = [0; 32];
    digest.copy_from_slice(state.finish().as_ref());
    digest
}

/// Returns how many messages of `len` bytes a caller should gather for [`digests`].
pub fn batch_len(len: usize) -> usize {
    let widest = Strategy::current().batchers.into_iter().flatten().next();
    match widest {
        Some(batcher) if len >= MIN_BATCHED_BYTES => batcher.kernel.lanes(),
        _ => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_ring(message: &[u8]) -> [u8; 32] {
        ring::digest::digest(&SHA256, message).as_ref().try_into().unwrap()
    }

    fn all_kernels() -> impl Iterator<Item = Kernel> {
        let named = kernels::NAMES.into_iter().filter_map(Kernel::named);
        named.chain(Kernel::with_sha_instructions())
    }

    /// The strategies that this processor can run.
    fn strategies() -> impl Iterator<Item = Strategy> {
        let mut optimised = Strategy::detect();
        let loads = [MIN_VECTOR_LOAD_WITH_SHA, MIN_PAIR_LOAD];
        for (batcher, min_load_percent) in optimised.batchers.iter_mut().zip(loads) {
            *batcher = batcher.map(|batcher| Batcher { min_load_percent, ..batcher });
        }

        let names = kernels::NAMES.into_iter().chain(["auto"]);
        names.filter_map(|name| Strategy::named(name).ok()).chain([optimised])
    }

    fn random_bytes(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        fastrand::Rng::with_seed(1).fill(&mut bytes);
        bytes
    }

    #[test]
    fn every_kernel_matches_ring_at_every_padding_and_lane_count() {
        let bytes = random_bytes((1 << 17) + 64);
        for kernel in all_kernels() {
            for len in (0..200).chain([4095, 4096, 1 << 17]) {
                // The offsets also vary the alignment.
                let count = kernel.lanes() - len % kernel.lanes();
                let messages: Vec<&[u8]> = (0..count).map(|n| &bytes[3 * n..][..len]).collect();
                let expected: Vec<_> = messages.iter().map(|message| of_ring(message)).collect();
                assert_eq!(kernel.digests(&messages), expected, "{kernel:?}, {len} bytes");
            }
        }
    }

    #[test]
    fn lanes_of_unequal_length_match_ring() {
        let bytes = random_bytes(400);
        let mut random = fastrand::Rng::with_seed(2);
        for kernel in all_kernels() {
            for _ in 0..300 {
                let count = random.usize(1..=kernel.lanes());
                let messages: Vec<&[u8]> =
                    (0..count).map(|n| &bytes[n..][..random.usize(..300)]).collect();
                let expected: Vec<_> = messages.iter().map(|message| of_ring(message)).collect();
                assert_eq!(kernel.digests(&messages), expected, "{kernel:?}");
            }
        }
    }

    #[test]
    fn mixed_lengths_keep_their_order() {
        let bytes = random_bytes(1000);
        let len = |n: usize| [700, 700, 64, 700, n][n % 5];
        for strategy in strategies() {
            for count in [0, 1, 3, 4, 16, 17, 90] {
                let messages: Vec<&[u8]> = (0..count).map(|n| &bytes[n..][..len(n)]).collect();
                let expected: Vec<_> = messages.iter().map(|message| of_ring(message)).collect();
                assert_eq!(strategy.digests(&messages), expected, "{strategy:?}, {count}");
            }
        }
    }

    #[test]
    fn digests_of_zeros_match_ring() {
        for len in [5000, 0, 1, 2047, 2048, 2049, (1 << 20) - 1, 2 << 20, (2 << 20) + 4097] {
            assert_eq!(of_zeros(len), of_ring(&vec![0; len]), "{len}");
        }
    }

    #[test]
    fn unknown_kernel_is_refused_with_the_choices() {
        let error = Strategy::named("sse").unwrap_err();
        assert!(
            error.to_string().contains("\"sse\"") && error.to_string().contains("scalar"),
            "{error}"
        );
    }
}
