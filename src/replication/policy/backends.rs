//! The backends that a policy names: which of them it bars, and which have taken their place.
//!
//! Rules outlive backends, in snapshots, restore points, backups and mount options. So a
//! replacement does not rewrite them. The volume records a *succession* instead, and a policy that
//! names a replaced backend then applies to its successor too.

use std::collections::BTreeSet;
use std::fmt;

use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::text_with_hint;
use cairnfs_metadata::Succession;

use super::Policy;

/// Backends that a policy can keep a new file off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Barred<'p> {
    Backend(&'p BackendId),
    Tier(&'p str),
}

impl fmt::Display for Barred<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Backend(id) => write!(f, "backend \"{id}\""),
            Self::Tier(name) => write!(f, "tier \"{name}\""),
        }
    }
}

impl Policy {
    /// Returns this policy with each successor beside its predecessor in `exclude`, `prefer` and
    /// `weights`. A successor that has a weight keeps it.
    #[doc(hidden)]
    #[must_use]
    pub fn with_successors(mut self, successions: &[Succession]) -> Self {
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
    #[doc(hidden)]
    #[must_use]
    pub fn excluding(mut self, ids: &BTreeSet<BackendId>) -> Self {
        self.exclude.extend(ids.iter().cloned());
        self.prefer.retain(|id| !ids.contains(id));
        self
    }

    /// Returns whether the policy keeps new files off these backends, however high its target is.
    fn bars(&self, backends: Barred<'_>) -> bool {
        match backends {
            Barred::Backend(id) => self.exclude.contains(id) || self.has_zero_weight(id),
            Barred::Tier(name) => {
                let rules = self.tiers.iter().filter(|rule| rule.tier == name);
                rules.map(|rule| rule.after).min().is_some_and(|start| !start.is_zero())
            }
        }
    }

    /// Returns the backends that this policy bars, and `other` does not.
    #[doc(hidden)]
    pub fn barred_beyond<'p>(&'p self, other: &'p Self) -> impl Iterator<Item = Barred<'p>> {
        let backends = self.exclude.iter().chain(self.weights.keys()).map(Barred::Backend);
        let tiers = self.tiers.iter().map(|rule| Barred::Tier(&rule.tier));
        backends.chain(tiers).filter(|named| self.bars(*named) && !other.bars(*named))
    }
}

/// Returns the message that refuses `rule`, which would keep a single file off `barred`.
pub fn single_file_refusal(barred: Barred<'_>, rule: &str) -> String {
    let problem = format!(
        "a rule cannot keep a single file off {barred}, because an editor saves under a \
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
