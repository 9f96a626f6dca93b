//! Merges the policy sets of files that share one content.

use std::collections::BTreeSet;

/// Prunes an oversized set of policy numbers to the strictest ones.
pub type KeepStrictest = Box<dyn Fn(&mut Vec<u32>) + Send + Sync>;

/// Merges the policy numbers `other` into `into`. The volume's default policy is the empty set when
/// alone, and number 0 when combined with others.
pub fn merge_policies(into: &mut Vec<u32>, other: &[u32]) {
    if into.as_slice() == other {
        return;
    }
    let own = |numbers: &[u32]| numbers.is_empty().then_some(0);
    let first = [own(into), own(other)].into_iter().flatten();
    let all: BTreeSet<u32> =
        first.chain(into.iter().copied()).chain(other.iter().copied()).collect();
    *into = if all.iter().eq(&[0]) { Vec::new() } else { all.into_iter().collect() };
}
