//! Merges the policy sets of files that share one content.

use std::collections::BTreeSet;

/// Keeps the strictest numbers of policies where there are too many.
pub type KeepStrictest = Box<dyn Fn(&mut Vec<u32>) + Send + Sync>;

/// Adds numbers of policies to a content's; none is the volume's own, 0 among others.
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
