//! The backends that a policy names: which of them it bars, and which have taken their place.
//!
//! Rules outlive backends, in snapshots, restore points, backups and mount options. So a
//! replacement does not rewrite them. The volume records a *succession* instead, and a policy that
//! names a replaced backend then applies to its successor too.

use std::collections::BTreeSet;

use super::Policy;
use crate::metadata::Succession;
use crate::types::BackendId;
use crate::types::error::text_with_hint;

impl Policy {
    /// Returns this policy with each successor beside its predecessor in `exclude`, `prefer` and
    /// `weights`. A successor that has a weight keeps it.
    pub(crate) fn with_successors(mut self, successions: &[Succession]) -> Self {
        // A successor may have been replaced in turn, so repeat until nothing is added.
        let mut has_grown = !successions.is_empty();
        while has_grown {
            has_grown = false;
            for Succession { old, new } in successions {
                for list in [&mut self.exclude, &mut self.prefer] {
                    has_grown |= list.contains(old) && list.insert(new.clone());
                }
                if let Some(&weight) = self.weights.get(old)
                    && !self.weights.contains_key(new)
                {
                    self.weights.insert(new.clone(), weight);
                    has_grown = true;
                }
            }
        }

        self.prefer.retain(|id| !self.exclude.contains(id));
        self
    }

    /// Returns this policy with the backends `ids` excluded too.
    pub(crate) fn excluding(mut self, ids: &BTreeSet<BackendId>) -> Self {
        self.exclude.extend(ids.iter().cloned());
        self.prefer.retain(|id| !ids.contains(id));
        self
    }

    /// Returns whether the policy keeps files off a backend, however high its target is.
    fn bars(&self, id: &BackendId) -> bool {
        self.exclude.contains(id) || self.has_zero_weight(id)
    }

    /// Returns the backends that this policy bars, and `other` does not.
    pub(crate) fn barred_beyond<'p>(
        &'p self,
        other: &'p Self,
    ) -> impl Iterator<Item = &'p BackendId> {
        let named = self.exclude.iter().chain(self.weights.keys());
        named.filter(|id| self.bars(id) && !other.bars(id))
    }
}

/// Returns the message that refuses `rule`, which would keep a single file off the backend `id`.
pub(crate) fn single_file_refusal(id: &BackendId, rule: &str) -> String {
    let problem = format!(
        "a rule cannot keep a single file off backend \"{id}\", because an editor saves under a \
         temporary name, which is uploaded first"
    );
    let hint = format!(
        "set the rule on a folder with `cairn policy set {rule} PATH`, and move the file there"
    );
    text_with_hint(&problem, &hint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successors_follow_chains_and_cycles() {
        let succession = |(old, new): (&str, &str)| Succession {
            old: old.parse().unwrap(),
            new: new.parse().unwrap(),
        };
        let successions = [("b", "c"), ("a", "b"), ("c", "a"), ("p", "q")].map(succession);
        for (text, expected) in [
            ("exclude=a,prefer=p", "exclude=a/b/c,prefer=p/q"),
            ("exclude=p,prefer=q", "exclude=p/q"),
            ("exclude=q", "exclude=q"),
            ("strategy=custom,weights=p:0", "strategy=custom,weights=p:0/q:0"),
            ("strategy=custom,weights=p:2/q:5", "strategy=custom,weights=p:2/q:5"),
        ] {
            let policy = text.parse::<Policy>().unwrap().with_successors(&successions);
            assert_eq!(policy, expected.parse().unwrap(), "{text}");
        }
    }
}
