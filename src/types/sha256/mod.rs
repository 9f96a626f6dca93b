//! SHA-256 of one message, or of a batch at once (decision 0053).
//!
//! A single hash cannot use vector instructions, because each round needs the one before. Several
//! messages can run in lockstep, one in each lane of a vector.

mod kernels;

use std::cmp::Reverse;
use std::sync::LazyLock;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};

use self::kernels::Kernel;
use super::error::{Result, usage};

/// Selects a kernel, and disables the processor's SHA instructions. It exists for benchmarks.
const VARIABLE: &str = "CAIRN_SHA256";
/// Shorter messages do not repay the wait for a batch.
const MIN_BATCHED_BYTES: usize = 64 << 10;
/// With less work than this many of the longest message, the idle lanes cost more than a kernel gains.
const MIN_MESSAGES: usize = 3;
const MIN_MESSAGES_WITH_SHA: usize = 8;

/// How messages are hashed on this processor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Strategy {
    /// The kernel for batches, if it beats hashing one message at a time.
    batches: Option<Kernel>,
    min_messages: usize,
    /// Whether single messages use the scalar kernel instead of `ring`.
    is_forced: bool,
}

static STRATEGY: LazyLock<Result<Strategy, String>> = LazyLock::new(|| {
    let name = std::env::var_os(VARIABLE).unwrap_or_default();
    Ok(Strategy::named(&name.to_string_lossy())?)
});

impl Strategy {
    /// An invalid variable is an error only for the `cairn` program, which checks it at its start.
    fn current() -> Self {
        STRATEGY.as_ref().map_or_else(|_| Self::detect(), |strategy| *strategy)
    }

    fn detect() -> Self {
        let has_sha = kernels::has_sha_instructions();
        let batches = Kernel::named("avx512").or(Kernel::named("avx2").filter(|_| !has_sha));
        // Without optimisation, as in the unit tests, the kernels are 200 times slower.
        let min_messages = if cfg!(test) || option_env!("CAIRN_OPT_LEVEL") == Some("0") {
            usize::MAX
        } else if has_sha {
            MIN_MESSAGES_WITH_SHA
        } else {
            MIN_MESSAGES
        };
        Self { batches, min_messages, is_forced: false }
    }

    fn named(name: &str) -> Result<Self> {
        if matches!(name, "" | "auto") {
            return Ok(Self::detect());
        }
        let Some(kernel) = Kernel::named(name) else {
            let names = kernels::NAMES.into_iter().filter(|name| Kernel::named(name).is_some());
            let names = names.collect::<Vec<_>>().join(", ");
            return Err(usage(format!(
                "{VARIABLE} is {name:?}, but this processor has only auto, {names}"
            )));
        };
        Ok(Self { batches: Some(kernel), min_messages: MIN_MESSAGES, is_forced: true })
    }

    fn digest(self, message: &[u8]) -> [u8; 32] {
        if self.is_forced {
            return Kernel::SCALAR.digests(&[message])[0];
        }
        let mut digest = [0; 32];
        digest.copy_from_slice(ring::digest::digest(&SHA256, message).as_ref());
        digest
    }

    fn digests(self, messages: &[&[u8]]) -> Vec<[u8; 32]> {
        let Some(kernel) = self.batches.filter(|_| messages.len() >= self.min_messages) else {
            return messages.iter().map(|message| self.digest(message)).collect();
        };
        let mut order: Vec<usize> = (0..messages.len()).collect();
        order.sort_by_key(|index| Reverse(messages[*index].len()));

        // The longest message that is left leads a batch, unless the others are too short for that.
        let mut digests = vec![[0; 32]; messages.len()];
        let mut left = order.as_slice();
        while !left.is_empty() {
            let batch: Vec<&[u8]> =
                left.iter().take(kernel.lanes()).map(|index| messages[*index]).collect();
            let bytes: usize = batch.iter().map(|message| message.len()).sum();
            let found = if bytes / self.min_messages >= batch[0].len() {
                kernel.digests(&batch)
            } else {
                vec![self.digest(batch[0])]
            };

            for (index, digest) in left.iter().zip(&found) {
                digests[*index] = *digest;
            }
            left = &left[found.len()..];
        }
        digests
    }
}

/// Fails if the environment selects a kernel that this processor lacks.
pub(crate) fn check_environment() -> Result<()> {
    STRATEGY.clone().map(drop).map_err(usage)
}

/// Uses `ring`, which TLS already requires. It is 1.9 times as fast as the `sha2` crate on
/// processors without SHA instructions.
pub(super) fn digest(message: &[u8]) -> [u8; 32] {
    Strategy::current().digest(message)
}

/// Returns the digests of `messages`, in order.
pub(crate) fn digests(messages: &[&[u8]]) -> Vec<[u8; 32]> {
    Strategy::current().digests(messages)
}

/// Returns the digest of `len` zero bytes. Up to the size of a block, it costs at most one step.
pub(crate) fn of_zeros(len: usize) -> [u8; 32] {
    const MAX_STEPS: usize = 1024;
    static STEP: [u8; 2048] = [0; 2048];
    /// The state after each number of steps.
    static STATES: Mutex<Vec<Context>> = Mutex::new(Vec::new());
    let steps = (len / STEP.len()).min(MAX_STEPS);
    let mut states = STATES.lock();
    while states.len() <= steps {
        let mut next = states.last().cloned();
        next.iter_mut().for_each(|state| state.update(&STEP));
        states.push(next.unwrap_or_else(|| Context::new(&SHA256)));
    }
    let mut state = states[steps].clone();
    drop(states);
    for done in (steps * STEP.len()..len).step_by(STEP.len()) {
        state.update(&STEP[..STEP.len().min(len - done)]);
    }
    let mut digest = [0; 32];
    digest.copy_from_slice(state.finish().as_ref());
    digest
}

/// Returns how many messages of `len` bytes a caller should gather for [`digests`].
pub(crate) fn batch_len(len: usize) -> usize {
    let kernel = Strategy::current().batches.filter(|_| len >= MIN_BATCHED_BYTES);
    kernel.map_or(1, Kernel::lanes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_ring(message: &[u8]) -> [u8; 32] {
        ring::digest::digest(&SHA256, message).as_ref().try_into().unwrap()
    }

    /// The strategies that this processor can run.
    fn strategies() -> impl Iterator<Item = Strategy> {
        kernels::NAMES.into_iter().chain(["auto"]).filter_map(|name| Strategy::named(name).ok())
    }

    fn random_bytes(len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        fastrand::Rng::with_seed(1).fill(&mut bytes);
        bytes
    }

    #[test]
    fn every_kernel_matches_ring_at_every_padding_and_lane_count() {
        let bytes = random_bytes((1 << 17) + 64);
        for kernel in kernels::NAMES.into_iter().filter_map(Kernel::named) {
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
        for kernel in kernels::NAMES.into_iter().filter_map(Kernel::named) {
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
