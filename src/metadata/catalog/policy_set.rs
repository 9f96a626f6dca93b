//! Merges the policy sets of files that share one content.
//!
//! Identical files have one content record, even if their directories have different policies. The
//! record therefore lists the numbers of all policies that apply to it.

use std::collections::BTreeSet;

/// Prunes an oversized set of policy numbers to the strictest ones.
pub type KeepStrictest = Box<dyn Fn(&mut Vec<u32>) + Send + Sync>;

/// Merges the policy numbers `other` into `into`. The volume's default policy is the empty set when
/// alone, and number 0 when combined with others.
pub fn merge_policies(into: &mut Vec<u32>, other: &[u32]) {
    if into.as_slice() == other {
        return;
    }

    let mut merged: BTreeSet<u32> = into.iter().chain(other).copied().collect();
    if into.is_empty() || other.is_empty() {
        merged.insert(0);
    }
    let is_only_default = merged.iter().eq(&[0]);
    *into = if is_only_default { Vec::new() } else { merged.into_iter().collect() };
}
