//! SHA-256 (FIPS 180-4) over vectors of 1, 4, 8 and 16 lanes, and the choice among the kernels.
//!
//! A *kernel* is an implementation of the compression function for one instruction set. It hashes
//! one message in each *lane* of its vectors, so several messages take about the time of one.
//!
//! The compression function is written once, in the `compression_function!` macro. Each kernel's
//! module in this file supplies the vector operations that it uses, such as `add` and `rotate!`.

#[cfg(target_arch = "x86_64")]
mod sha_pairs;

/// The unit of input of the compression function. FIPS 180-4 calls it a block.
type Chunk = [u8; 64];

/// The kernels that can be selected by name.
pub(super) const NAMES: [&str; 3] = ["avx512", "avx2", "scalar"];

/// The standard defines its constants by the square roots and the cube roots of the first primes.
const INITIAL_STATE: [u32; 8] = root_fractions(2);
const ROUND_CONSTANTS: [u32; 64] = root_fractions(3);

/// Returns the first 32 bits of the fractional parts of the roots of the first `N` primes.
const fn root_fractions<const N: usize>(degree: u32) -> [u32; N] {
    let mut fractions = [0; N];
    let mut found = 0;
    let mut candidate: u128 = 2;
    while found < N {
        let mut divisor = 2;
        while !candidate.is_multiple_of(divisor) {
            divisor += 1;
        }

        // For a prime, find its root as a fixed-point number with 32 fractional bits, one bit at a
        // time from the top. The cast to `u32` then drops the integer part.
        if divisor == candidate {
            let mut root: u128 = 0;
            let mut bit = 1 << 36;
            while bit > 0 {
                if (root | bit).pow(degree) <= candidate << (32 * degree) {
                    root |= bit;
                }
                bit >>= 1;
            }
            fractions[found] = root as u32;
            found += 1;
        }
        candidate += 1;
    }

    fractions
}

/// A kernel that this processor can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Kernel(Instructions);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Instructions {
    Scalar,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Avx512,
    #[cfg(target_arch = "x86_64")]
    /// The processor's SHA instructions, applied to two messages at once.
    ShaPairs,
}

impl Kernel {
    pub const SCALAR: Self = Self(Instructions::Scalar);

    /// Returns `None` if the name is not in [`NAMES`], or the processor lacks the instructions.
    pub fn named(name: &str) -> Option<Self> {
        match name {
            "scalar" => Some(Self::SCALAR),
            #[cfg(target_arch = "x86_64")]
            "avx2" if is_x86_feature_detected!("avx2") => Some(Self(Instructions::Avx2)),
            #[cfg(target_arch = "x86_64")]
            "avx512"
                if is_x86_feature_detected!("avx512f")
                    && is_x86_feature_detected!("avx512bw")
                    && is_x86_feature_detected!("avx512vl") =>
            {
                Some(Self(Instructions::Avx512))
            }
            _ => None,
        }
    }

    /// Returns the kernel that uses the processor's SHA instructions, if it has them.
    pub fn with_sha_instructions() -> Option<Self> {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("sha") && is_x86_feature_detected!("ssse3") {
            return Some(Self(Instructions::ShaPairs));
        }
        None
    }

    /// Returns the number of messages that the kernel hashes at once.
    pub fn lanes(self) -> usize {
        match self.0 {
            Instructions::Scalar => scalar::LANES,
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => avx2::LANES,
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx512 => avx512::LANES,
            #[cfg(target_arch = "x86_64")]
            Instructions::ShaPairs => sha_pairs::LANES,
        }
    }

    /// Hashes up to [`Self::lanes`] messages, in the time that the longest takes.
    #[cfg_attr(target_arch = "x86_64", expect(unsafe_code, reason = "run-time dispatch"))]
    pub fn digests(self, messages: &[&[u8]]) -> Vec<[u8; 32]> {
        match self.0 {
            Instructions::Scalar => digests(messages, scalar::compress),
            // SAFETY: `named` has detected the instructions.
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx2 => digests(messages, |state, lanes| unsafe {
                avx2::compress(state, lanes);
            }),
            // SAFETY: `named` has detected the instructions.
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx512 if messages.len() <= avx512_narrow::LANES => {
                digests(messages, |state, lanes| unsafe { avx512_narrow::compress(state, lanes) })
            }
            // SAFETY: `named` has detected the instructions.
            #[cfg(target_arch = "x86_64")]
            Instructions::Avx512 => digests(messages, |state, lanes| unsafe {
                avx512::compress(state, lanes);
            }),
            // SAFETY: `with_sha_instructions` has detected the instructions.
            #[cfg(target_arch = "x86_64")]
            Instructions::ShaPairs => digests(messages, |state, lanes| unsafe {
                sha_pairs::compress(state, lanes);
            }),
        }
    }
}

/// The end of a message with its padding, which takes one or two chunks.
struct Tail {
    bytes: [u8; 128],
    len: usize,
}

impl Tail {
    fn new(message: &[u8]) -> Self {
        let (_, rest) = message.as_chunks::<64>();
        // The padding is the byte 0x80, zeros, and the message's length in bits as 8 bytes.
        let len = (rest.len() + 9).next_multiple_of(64);
        let mut bytes = [0; 128];
        bytes[..rest.len()].copy_from_slice(rest);
        bytes[rest.len()] = 0x80;
        bytes[len - 8..len].copy_from_slice(&(message.len() as u64 * 8).to_be_bytes());
        Self { bytes, len }
    }
}

/// The chunks of a message that are still to be absorbed. `current` is empty only at the end.
struct Lane<'m> {
    current: &'m [Chunk],
    /// The padded tail, until it becomes `current`.
    next: &'m [Chunk],
}

impl<'m> Lane<'m> {
    fn new(message: &'m [u8], tail: &'m Tail) -> Self {
        let (current, _) = message.as_chunks();
        let (next, _) = tail.bytes[..tail.len].as_chunks();
        let mut lane = Self { current, next };
        lane.advance(0);
        lane
    }

    fn advance(&mut self, chunks: usize) {
        self.current = &self.current[chunks..];
        if self.current.is_empty() {
            self.current = std::mem::take(&mut self.next);
        }
    }

    fn is_done(&self) -> bool {
        self.current.is_empty()
    }
}

/// Pads the messages and hashes them with `compress`, one message in each lane.
///
/// `compress` needs the same number of chunks in every lane, so each call takes as many as the
/// shortest unfinished lane has. An idle lane is given a copy of that input, and its result is
/// ignored.
fn digests<const LANES: usize>(
    messages: &[&[u8]],
    compress: impl Fn(&mut [[u32; LANES]; 8], [&[Chunk]; LANES]),
) -> Vec<[u8; 32]> {
    assert!(messages.len() <= LANES);
    let tails: Vec<Tail> = messages.iter().map(|message| Tail::new(message)).collect();
    let mut lanes: Vec<Lane<'_>> =
        messages.iter().zip(&tails).map(|(message, tail)| Lane::new(message, tail)).collect();
    let mut state = INITIAL_STATE.map(|word| [word; LANES]);
    let mut digests = vec![[0; 32]; messages.len()];

    loop {
        let running = lanes.iter().filter(|lane| !lane.is_done()).map(|lane| lane.current);
        let Some(shortest) = running.min_by_key(|chunks| chunks.len()) else { return digests };
        let input = |index: usize| match lanes.get(index) {
            Some(lane) if !lane.is_done() => &lane.current[..shortest.len()],
            _ => shortest,
        };
        compress(&mut state, std::array::from_fn(input));

        for (index, lane) in lanes.iter_mut().enumerate().filter(|(_, lane)| !lane.is_done()) {
            lane.advance(shortest.len());
            if lane.is_done() {
                let words = state.map(|words| words[index].to_be_bytes());
                digests[index].copy_from_slice(words.as_flattened());
            }
        }
    }
}

/// Defines `compress` from the vector operations of the enclosing module.
macro_rules! compression_function {
    ($(#[$features:meta])?) => {
        /// Absorbs the same number of chunks in each lane.
        $(#[$features])?
        pub fn compress(state: &mut [[u32; LANES]; 8], lanes: [&[super::Chunk]; LANES]) {
            let mut sum = [splat(0); 8];
            for word in 0..8 {
                sum[word] = from_words(&state[word]);
            }
            let (passes, _) = super::ROUND_CONSTANTS.as_chunks::<16>();
            for index in 0..lanes[0].len() {
                let mut schedule = load(&lanes, index);
                let mut working = sum;
                for (pass, constants) in passes.iter().enumerate() {
                    if pass > 0 {
                        extend_schedule!(schedule; 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
                    }
                    rounds!(working, schedule, constants; 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
                }
                accumulate!(sum, working; 0 1 2 3 4 5 6 7);
            }
            for word in 0..8 {
                state[word] = to_words(sum[word]);
            }
        }
    };
}

// The next three macros are unrolled, so that the arrays stay in registers at any level of
// optimisation.

/// Replaces the 16 words of the message schedule with the next 16 (FIPS 180-4, 6.2.2, step 1).
macro_rules! extend_schedule {
    ($words:ident; $($n:literal)*) => {$(
        // The standard's W[t-15] and W[t-2]. The array is a ring of the last 16 words.
        let w15 = $words[($n + 1) % 16];
        let w2 = $words[($n + 14) % 16];
        let sigma0 = xor(rotate!(w15, 7), rotate!(w15, 18), shift!(w15, 3));
        let sigma1 = xor(rotate!(w2, 17), rotate!(w2, 19), shift!(w2, 10));
        $words[$n] = add(add($words[$n], sigma0), add($words[($n + 9) % 16], sigma1));
    )*};
}

/// Runs one round for each listed word (step 3). `first` and `second` are T1 and T2.
macro_rules! rounds {
    ($working:ident, $words:ident, $constants:ident; $($n:literal)*) => {$(
        let [a, b, c, d, e, f, g, h] = $working;
        let input = add(h, add($words[$n], splat($constants[$n])));
        let sigma = xor(rotate!(e, 6), rotate!(e, 11), rotate!(e, 25));
        let first = add(add(input, choose(e, f, g)), sigma);
        let second = add(xor(rotate!(a, 2), rotate!(a, 13), rotate!(a, 22)), majority(a, b, c));
        $working = [add(first, second), a, b, c, add(d, first), e, f, g];
    )*};
}

/// Adds the working variables to the hash state (step 4).
macro_rules! accumulate {
    ($sum:ident, $working:ident; $($n:literal)*) => {$(
        $sum[$n] = add($sum[$n], $working[$n]);
    )*};
}

mod scalar {
    pub const LANES: usize = 1;

    macro_rules! rotate {
        ($x:ident, $bits:literal) => {
            $x.rotate_right($bits)
        };
    }

    macro_rules! shift {
        ($x:ident, $bits:literal) => {
            $x >> $bits
        };
    }

    #[inline]
    fn splat(word: u32) -> u32 {
        word
    }

    fn from_words(words: &[u32]) -> u32 {
        words[0]
    }

    fn to_words(word: u32) -> [u32; LANES] {
        [word]
    }

    #[inline]
    fn add(x: u32, y: u32) -> u32 {
        x.wrapping_add(y)
    }

    #[inline]
    fn xor(x: u32, y: u32, z: u32) -> u32 {
        x ^ y ^ z
    }

    #[inline]
    fn choose(x: u32, y: u32, z: u32) -> u32 {
        z ^ (x & (y ^ z))
    }

    #[inline]
    fn majority(x: u32, y: u32, z: u32) -> u32 {
        y ^ ((x ^ y) & (y ^ z))
    }

    #[inline]
    fn load(lanes: &[&[super::Chunk]], index: usize) -> [u32; 16] {
        let (words, _) = lanes[0][index].as_chunks();
        std::array::from_fn(|word| u32::from_be_bytes(words[word]))
    }

    compression_function!();
}

/// Transposes the 32-bit words of four rows, within each 128-bit part of the vectors.
#[cfg(target_arch = "x86_64")]
macro_rules! transpose_words {
    ($rows:expr) => {{
        let [a, b, c, d] = $rows;
        let low = [unpack_low_32(a, b), unpack_low_32(c, d)];
        let high = [unpack_high_32(a, b), unpack_high_32(c, d)];
        [
            unpack_low_64(low[0], low[1]),
            unpack_high_64(low[0], low[1]),
            unpack_low_64(high[0], high[1]),
            unpack_high_64(high[0], high[1]),
        ]
    }};
}

/// The two halves of a byte shuffle that makes four words big-endian.
#[cfg(target_arch = "x86_64")]
const BYTE_SWAP: [i64; 2] = [0x0405_0607_0001_0203, 0x0c0d_0e0f_0809_0a0b];

#[cfg(target_arch = "x86_64")]
#[allow(clippy::wildcard_imports, reason = "intrinsics")]
mod avx2 {
    use std::arch::x86_64::*;
    use std::arch::x86_64::{
        _mm256_add_epi32 as add, _mm256_unpackhi_epi32 as unpack_high_32,
        _mm256_unpackhi_epi64 as unpack_high_64, _mm256_unpacklo_epi32 as unpack_low_32,
        _mm256_unpacklo_epi64 as unpack_low_64,
    };

    use zerocopy::transmute;

    pub const LANES: usize = 8;

    macro_rules! rotate {
        ($x:ident, $bits:literal) => {
            _mm256_or_si256(shift!($x, $bits), _mm256_slli_epi32::<{ 32 - $bits }>($x))
        };
    }

    macro_rules! shift {
        ($x:ident, $bits:literal) => {
            _mm256_srli_epi32::<$bits>($x)
        };
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn splat(word: u32) -> __m256i {
        _mm256_set1_epi32(word.cast_signed())
    }

    fn from_words(words: &[u32; LANES]) -> __m256i {
        transmute!(*words)
    }

    fn to_words(vector: __m256i) -> [u32; LANES] {
        transmute!(vector)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn xor(x: __m256i, y: __m256i, z: __m256i) -> __m256i {
        _mm256_xor_si256(_mm256_xor_si256(x, y), z)
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn choose(x: __m256i, y: __m256i, z: __m256i) -> __m256i {
        _mm256_xor_si256(z, _mm256_and_si256(x, _mm256_xor_si256(y, z)))
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn majority(x: __m256i, y: __m256i, z: __m256i) -> __m256i {
        _mm256_xor_si256(y, _mm256_and_si256(_mm256_xor_si256(x, y), _mm256_xor_si256(y, z)))
    }

    /// Returns the 16 words of chunk `index`, each as a vector over the lanes.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(lanes: &[&[super::Chunk]; LANES], index: usize) -> [__m256i; 16] {
        let swap: __m256i = transmute!([super::BYTE_SWAP; 2]);
        let mut words = [swap; 16];
        for half in 0..2 {
            let row = |lane: usize| {
                let halves: [__m256i; 2] = transmute!(lanes[lane][index]);
                _mm256_shuffle_epi8(halves[half], swap)
            };
            let first = transpose_words!([row(0), row(1), row(2), row(3)]);
            let second = transpose_words!([row(4), row(5), row(6), row(7)]);
            for n in 0..4 {
                words[8 * half + n] = _mm256_permute2x128_si256::<0x20>(first[n], second[n]);
                words[8 * half + n + 4] = _mm256_permute2x128_si256::<0x31>(first[n], second[n]);
            }
        }

        words
    }

    compression_function!(#[target_feature(enable = "avx2")]);
}

#[cfg(target_arch = "x86_64")]
#[allow(clippy::wildcard_imports, reason = "intrinsics")]
mod avx512 {
    use std::arch::x86_64::*;
    use std::arch::x86_64::{
        _mm512_add_epi32 as add, _mm512_shuffle_i32x4 as shuffle_parts,
        _mm512_unpackhi_epi32 as unpack_high_32, _mm512_unpackhi_epi64 as unpack_high_64,
        _mm512_unpacklo_epi32 as unpack_low_32, _mm512_unpacklo_epi64 as unpack_low_64,
    };

    use zerocopy::transmute;

    pub const LANES: usize = 16;

    macro_rules! rotate {
        ($x:ident, $bits:literal) => {
            _mm512_ror_epi32::<$bits>($x)
        };
    }

    macro_rules! shift {
        ($x:ident, $bits:literal) => {
            _mm512_srli_epi32::<$bits>($x)
        };
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn splat(word: u32) -> __m512i {
        _mm512_set1_epi32(word.cast_signed())
    }

    fn from_words(words: &[u32; LANES]) -> __m512i {
        transmute!(*words)
    }

    fn to_words(vector: __m512i) -> [u32; LANES] {
        transmute!(vector)
    }

    // The constant in each of the next three functions is the truth table of its operation.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn xor(x: __m512i, y: __m512i, z: __m512i) -> __m512i {
        _mm512_ternarylogic_epi32::<0x96>(x, y, z)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn choose(x: __m512i, y: __m512i, z: __m512i) -> __m512i {
        _mm512_ternarylogic_epi32::<0xca>(x, y, z)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn majority(x: __m512i, y: __m512i, z: __m512i) -> __m512i {
        _mm512_ternarylogic_epi32::<0xe8>(x, y, z)
    }

    /// Returns the 16 words of chunk `index`, each as a vector over the lanes.
    #[inline]
    #[target_feature(enable = "avx512f,avx512bw")]
    fn load(lanes: &[&[super::Chunk]; LANES], index: usize) -> [__m512i; 16] {
        // These select the even or the odd 128-bit parts of two vectors.
        const EVEN: i32 = 0x88;
        const ODD: i32 = 0xdd;

        let swap: __m512i = transmute!([super::BYTE_SWAP; 4]);
        let row = |lane: usize| _mm512_shuffle_epi8(transmute!(lanes[lane][index]), swap);
        let first = transpose_words!([row(0), row(1), row(2), row(3)]);
        let second = transpose_words!([row(4), row(5), row(6), row(7)]);
        let third = transpose_words!([row(8), row(9), row(10), row(11)]);
        let fourth = transpose_words!([row(12), row(13), row(14), row(15)]);
        let mut words = [swap; 16];
        for n in 0..4 {
            let low = shuffle_parts::<EVEN>(first[n], second[n]);
            let high = shuffle_parts::<EVEN>(third[n], fourth[n]);
            words[n] = shuffle_parts::<EVEN>(low, high);
            words[n + 8] = shuffle_parts::<ODD>(low, high);
            let low = shuffle_parts::<ODD>(first[n], second[n]);
            let high = shuffle_parts::<ODD>(third[n], fourth[n]);
            words[n + 4] = shuffle_parts::<EVEN>(low, high);
            words[n + 12] = shuffle_parts::<ODD>(low, high);
        }

        words
    }

    compression_function!(#[target_feature(enable = "avx512f,avx512bw")]);
}

/// AVX-512's instructions on vectors of 128 bits. For up to four messages, it takes 0.73 of the
/// time of the wide kernel (measured on Zen 5).
#[cfg(target_arch = "x86_64")]
#[allow(clippy::wildcard_imports, reason = "intrinsics")]
mod avx512_narrow {
    use std::arch::x86_64::*;
    use std::arch::x86_64::{
        _mm_add_epi32 as add, _mm_unpackhi_epi32 as unpack_high_32,
        _mm_unpackhi_epi64 as unpack_high_64, _mm_unpacklo_epi32 as unpack_low_32,
        _mm_unpacklo_epi64 as unpack_low_64,
    };

    use zerocopy::transmute;

    pub const LANES: usize = 4;

    macro_rules! rotate {
        ($x:ident, $bits:literal) => {
            _mm_ror_epi32::<$bits>($x)
        };
    }

    macro_rules! shift {
        ($x:ident, $bits:literal) => {
            _mm_srli_epi32::<$bits>($x)
        };
    }

    #[inline]
    #[target_feature(enable = "avx512f,avx512vl")]
    fn splat(word: u32) -> __m128i {
        _mm_set1_epi32(word.cast_signed())
    }

    fn from_words(words: &[u32; LANES]) -> __m128i {
        transmute!(*words)
    }

    fn to_words(vector: __m128i) -> [u32; LANES] {
        transmute!(vector)
    }

    #[inline]
    #[target_feature(enable = "avx512f,avx512vl")]
    fn xor(x: __m128i, y: __m128i, z: __m128i) -> __m128i {
        _mm_ternarylogic_epi32::<0x96>(x, y, z)
    }

    #[inline]
    #[target_feature(enable = "avx512f,avx512vl")]
    fn choose(x: __m128i, y: __m128i, z: __m128i) -> __m128i {
        _mm_ternarylogic_epi32::<0xca>(x, y, z)
    }

    #[inline]
    #[target_feature(enable = "avx512f,avx512vl")]
    fn majority(x: __m128i, y: __m128i, z: __m128i) -> __m128i {
        _mm_ternarylogic_epi32::<0xe8>(x, y, z)
    }

    /// Returns the 16 words of chunk `index`, each as a vector over the lanes.
    #[inline]
    #[target_feature(enable = "avx512f,avx512vl")]
    fn load(lanes: &[&[super::Chunk]; LANES], index: usize) -> [__m128i; 16] {
        let swap: __m128i = transmute!(super::BYTE_SWAP);
        let mut words = [swap; 16];
        for quarter in 0..4 {
            let row = |lane: usize| {
                let quarters: [__m128i; 4] = transmute!(lanes[lane][index]);
                _mm_shuffle_epi8(quarters[quarter], swap)
            };
            let transposed = transpose_words!([row(0), row(1), row(2), row(3)]);
            words[4 * quarter..][..4].copy_from_slice(&transposed);
        }

        words
    }

    compression_function!(#[target_feature(enable = "avx512f,avx512vl")]);
}
