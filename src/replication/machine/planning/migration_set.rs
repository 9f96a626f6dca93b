//! The bounded set of contents that are being migrated, with the source and destination of each.
//!
//! A migration moves replicas from a *source* backend to its *successor*. Only a window of the
//! contents is worked on at a time, which bounds memory. The job itself is stored as a
//! `metadata::MoveRecord`; this set exists only in memory.

use std::collections::HashMap;

use cairnfs_base::types::{BackendId, Cid};

/// Maximum number of contents being migrated at once.
pub const WINDOW: usize = 16_384;

/// The replicas being migrated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moves {
    /// `(source, successor)` pairs. A source is the last choice for new replicas, and its successor
    /// is the first choice for the missing replicas of its contents.
    pairs: Vec<(BackendId, BackendId)>,
    /// The distinct `(source, destination)` routes of the contents in the window.
    routes: Vec<(BackendId, BackendId)>,
    /// Maps the root CID of each content being migrated to its index in `routes`.
    window: HashMap<Cid, usize>,
}

impl Moves {
    /// Creates a set with these `(source, successor)` pairs and no contents.
    #[must_use]
    pub fn of_pairs(pairs: Vec<(BackendId, BackendId)>) -> Self {
        Self { pairs, ..Self::default() }
    }

    /// Replaces the pairs, keeping the contents in the window.
    pub fn set_pairs(&mut self, pairs: Vec<(BackendId, BackendId)>) {
        self.pairs = pairs;
    }

    /// Returns whether `id` is a migration source, and thus the last choice for new replicas.
    #[must_use]
    pub fn is_retiring(&self, id: &BackendId) -> bool {
        self.pairs.iter().any(|(from, _)| from == id)
    }

    /// Returns the backend that replaces `id`.
    #[must_use]
    pub fn successor(&self, id: &BackendId) -> Option<&BackendId> {
        self.pairs.iter().find(|(from, _)| from == id).map(|(_, to)| to)
    }

    /// Returns the source and destination of a content in the window.
    #[must_use]
    pub fn of(&self, root: &Cid) -> Option<&(BackendId, BackendId)> {
        self.routes.get(*self.window.get(root)?)
    }

    /// Adds a content to the window. Returns false if the window is full.
    pub fn add(&mut self, root: Cid, from: &BackendId, to: &BackendId) -> bool {
        if self.window.len() >= WINDOW && !self.window.contains_key(&root) {
            return false;
        }

        let existing_route = self
            .routes
            .iter()
            .position(|(source, destination)| source == from && destination == to);
        let route = existing_route.unwrap_or_else(|| {
            self.routes.push((from.clone(), to.clone()));
            self.routes.len() - 1
        });
        self.window.insert(root, route);
        debug_assert!(self.window.len() <= WINDOW, "the window exceeds its limit");
        true
    }

    /// Removes a finished or unmovable content from the window.
    pub fn drop(&mut self, root: &Cid) {
        self.window.remove(root);
        if self.window.is_empty() {
            self.routes.clear();
        }
    }

    /// Iterates over the contents in the window.
    pub fn contents(&self) -> impl Iterator<Item = &Cid> {
        self.window.keys()
    }

    /// Returns the number of contents in the window.
    #[must_use]
    pub fn len(&self) -> usize {
        self.window.len()
    }

    /// Returns whether the window is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.window.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    #[test]
    fn active_migrations_are_bounded_and_unique() {
        let [a, b, c] = ["a", "b", "c"].map(|id| id.parse::<BackendId>().unwrap());
        let mut moves = Moves::of_pairs(vec![(a.clone(), b.clone())]);
        assert!(moves.is_retiring(&a) && !moves.is_retiring(&b));
        assert_eq!(moves.successor(&a), Some(&b));

        for n in 0..WINDOW {
            assert!(moves.add(cid::of_raw(&n.to_le_bytes()), &a, &b));
        }

        let first = cid::of_raw(&0usize.to_le_bytes());
        let other = cid::of_raw(b"other");
        assert!(!moves.add(other, &a, &b), "the set is full");
        assert!(moves.add(first, &a, &c), "an existing migration can be retargeted");
        assert_eq!(moves.of(&first), Some(&(a.clone(), c)));
        moves.drop(&first);
        assert!(moves.of(&first).is_none() && moves.add(other, &a, &b));
        assert_eq!(moves.len(), WINDOW);
    }
}
