//! Hashes two messages in turns with the processor's SHA instructions.
//!
//! Each round waits for the result of the one before, which leaves the processor's SHA unit idle
//! half of the time. The rounds of a second message fill those gaps.

use std::arch::x86_64::{
    __m128i, _mm_add_epi32, _mm_alignr_epi8, _mm_sha256msg1_epu32, _mm_sha256msg2_epu32,
    _mm_sha256rnds2_epu32, _mm_shuffle_epi8, _mm_shuffle_epi32,
};

use zerocopy::transmute;

use super::{BYTE_SWAP, Chunk, ROUND_CONSTANTS};

/// The number of messages that are hashed together. Each has one *lane* of the state.
pub const LANES: usize = 2;

/// The round constants, four to a vector.
const CONSTANTS: [__m128i; 16] = transmute!(ROUND_CONSTANTS);
/// The shuffle that turns the big-endian words of a message into native ones.
const SWAP: __m128i = transmute!(BYTE_SWAP);

/// The working variables `a` to `h` of one message, as the instructions arrange them.
#[derive(Clone, Copy)]
struct Working {
    abef: __m128i,
    cdgh: __m128i,
}

impl Working {
    /// Loads the state of one message. `state[word][lane]` has the variables `a` to `h` as words 0
    /// to 7, and a vector lists its lowest element first, so `abef` is words 5, 4, 1 and 0.
    fn from_state(state: &[[u32; LANES]; 8], lane: usize) -> Self {
        let abef = [5, 4, 1, 0].map(|word| state[word][lane]);
        let cdgh = [7, 6, 3, 2].map(|word| state[word][lane]);
        Self { abef: transmute!(abef), cdgh: transmute!(cdgh) }
    }

    fn store(self, state: &mut [[u32; LANES]; 8], lane: usize) {
        let words: [u32; 8] = transmute!([self.abef, self.cdgh]);
        for (word, value) in [5, 4, 1, 0, 7, 6, 3, 2].into_iter().zip(words) {
            state[word][lane] = value;
        }
    }
}

// These are macros, so that the vectors stay in registers at any level of optimisation.
macro_rules! load {
    ($chunk:expr) => {{
        let words: [__m128i; 4] = transmute!($chunk);
        [
            _mm_shuffle_epi8(words[0], SWAP),
            _mm_shuffle_epi8(words[1], SWAP),
            _mm_shuffle_epi8(words[2], SWAP),
            _mm_shuffle_epi8(words[3], SWAP),
        ]
    }};
}

/// Runs the rounds from `4 * $n` to `4 * $n + 3`. `$words` has the last 16 words of the schedule.
macro_rules! four_rounds {
    ($working:ident, $words:ident, $n:literal) => {
        // The first 16 words are the chunk itself. Later ones are derived, and replace the oldest.
        if $n >= 4 {
            let early = _mm_sha256msg1_epu32($words[$n % 4], $words[($n + 1) % 4]);
            let middle = _mm_alignr_epi8::<4>($words[($n + 3) % 4], $words[($n + 2) % 4]);
            let partial = _mm_add_epi32(early, middle);
            $words[$n % 4] = _mm_sha256msg2_epu32(partial, $words[($n + 3) % 4]);
        }

        let input = _mm_add_epi32($words[$n % 4], CONSTANTS[$n]);
        let upper_half = _mm_shuffle_epi32::<0x0e>(input);
        $working.cdgh = _mm_sha256rnds2_epu32($working.cdgh, $working.abef, input);
        $working.abef = _mm_sha256rnds2_epu32($working.abef, $working.cdgh, upper_half);
    };
}

/// Absorbs the same number of chunks in both lanes.
#[target_feature(enable = "sha,ssse3")]
pub fn compress(state: &mut [[u32; LANES]; 8], lanes: [&[Chunk]; LANES]) {
    let mut first = Working::from_state(state, 0);
    let mut second = Working::from_state(state, 1);

    for (first_chunk, second_chunk) in lanes[0].iter().zip(lanes[1]) {
        let first_before = first;
        let second_before = second;
        let mut first_words = load!(*first_chunk);
        let mut second_words = load!(*second_chunk);

        macro_rules! in_turns {
            ($($n:literal)*) => {$(
                four_rounds!(first, first_words, $n);
                four_rounds!(second, second_words, $n);
            )*};
        }
        in_turns!(0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);

        // SHA-256 ends each chunk by adding the state from before it.
        first.abef = _mm_add_epi32(first.abef, first_before.abef);
        first.cdgh = _mm_add_epi32(first.cdgh, first_before.cdgh);
        second.abef = _mm_add_epi32(second.abef, second_before.abef);
        second.cdgh = _mm_add_epi32(second.cdgh, second_before.cdgh);
    }

    first.store(state, 0);
    second.store(state, 1);
}
