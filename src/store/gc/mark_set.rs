//! A Bloom filter of CIDs, used for the mark phase of garbage collection.

use std::sync::atomic::{AtomicU64, Ordering};

use cairnfs_base::types::Cid;

/// A set of CIDs in bounded memory (a Bloom filter). In the live set, a false positive only causes
/// garbage to be retained.
#[derive(Debug)]
pub struct MarkSet {
    words: Box<[AtomicU64]>,
}

/// One bit of a [`MarkSet`].
struct BitPosition {
    /// The index of the word that has the bit.
    word: usize,
    mask: u64,
}

/// Bits set per CID. At 10 bits of memory per CID, 7 is optimal and gives 0.8% false positives.
const HASHES: u64 = 7;
const BITS_PER_CID: u64 = 10;
const WORD_BITS: u64 = 64;
const WORD_BYTES: u64 = 8;
const MIN_WORDS: u64 = 16;

impl MarkSet {
    /// Creates a set sized for about `blocks` CIDs at 10 bits each, capped at `max_bytes`.
    #[must_use]
    pub fn new(blocks: u64, max_bytes: u64) -> Self {
        let words = (blocks.saturating_mul(BITS_PER_CID) / WORD_BITS)
            .min(max_bytes / WORD_BYTES)
            .max(MIN_WORDS);
        Self { words: (0..words).map(|_| AtomicU64::new(0)).collect() }
    }

    /// Adds `cid` to the set.
    pub fn insert(&self, cid: &Cid) {
        for BitPosition { word, mask } in self.bit_positions(cid) {
            self.words[word].fetch_or(mask, Ordering::Relaxed);
        }
    }

    /// Returns whether `cid` may be in the set. There are no false negatives.
    #[must_use]
    pub fn contains(&self, cid: &Cid) -> bool {
        self.bit_positions(cid)
            .all(|bit| self.words[bit.word].load(Ordering::Relaxed) & bit.mask != 0)
    }

    /// Returns whether over three quarters of the bits are set, making false positives common.
    #[must_use]
    pub fn is_saturated(&self) -> bool {
        let set_bits: u64 = self
            .words
            .iter()
            .map(|word| u64::from(word.load(Ordering::Relaxed).count_ones()))
            .sum();
        set_bits > self.words.len() as u64 * WORD_BITS * 3 / 4
    }

    /// Derives all positions from two words of the digest, which is already uniformly distributed
    /// (Kirsch and Mitzenmacher, "Less hashing, same performance").
    fn bit_positions(&self, cid: &Cid) -> impl Iterator<Item = BitPosition> + '_ {
        let digest = cid.hash().digest();
        let digest_word = |start: usize| {
            let mut bytes = [0; 8];
            for (to, from) in bytes.iter_mut().zip(digest.iter().skip(start)) {
                *to = *from;
            }
            u64::from_le_bytes(bytes)
        };

        let first = digest_word(0);
        let step = digest_word(8) | 1;
        let bits = self.words.len() as u64 * WORD_BITS;
        (0..HASHES).map(move |i| {
            let position = first.wrapping_add(step.wrapping_mul(i)) % bits;
            BitPosition { word: (position / WORD_BITS) as usize, mask: 1 << (position % WORD_BITS) }
        })
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    #[test]
    fn no_false_negatives_and_few_false_positives() {
        let set = MarkSet::new(10_000, 1 << 20);
        let name = |n: u32| cid::of_raw(&n.to_le_bytes());
        (0..10_000).for_each(|n| set.insert(&name(n)));
        assert!((0..10_000).all(|n| set.contains(&name(n))));
        let wrong = (10_000..20_000).filter(|n| set.contains(&name(*n))).count();
        assert!(wrong < 200, "{wrong} false positives in 10,000");
        assert!(!set.is_saturated());
    }

    #[test]
    fn memory_is_bounded_and_saturation_is_reported() {
        let set = MarkSet::new(u64::MAX, 128);
        (0_u32..10_000).for_each(|n| set.insert(&cid::of_raw(&n.to_le_bytes())));
        assert!(set.is_saturated());
    }
}
