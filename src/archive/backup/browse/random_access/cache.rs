//! A cache that drops its oldest entries first.
//!
//! Blocks that were read ahead must stay until the reader reaches them. A cache that prefers
//! frequently used entries would drop exactly those.

use std::collections::{HashMap, VecDeque};

use cairnfs_base::types::Cid;

pub(super) struct BoundedMap<T> {
    values: HashMap<Cid, T>,
    /// The keys with their weights, oldest first.
    order: VecDeque<(Cid, usize)>,
    weight: usize,
    max_weight: usize,
}

impl<T> BoundedMap<T> {
    pub fn new(max_weight: usize) -> Self {
        Self { values: HashMap::new(), order: VecDeque::new(), weight: 0, max_weight }
    }

    pub fn get(&mut self, key: &Cid) -> Option<&mut T> {
        self.values.get_mut(key)
    }

    /// Adds or replaces an entry. It stays until the next one is added, however heavy it is.
    pub fn insert(&mut self, key: Cid, value: T, weight: usize) {
        if self.values.insert(key, value).is_some() {
            return;
        }

        self.weight += weight;
        while self.weight > self.max_weight
            && let Some((oldest, weight)) = self.order.pop_front()
        {
            self.values.remove(&oldest);
            self.weight -= weight;
        }
        self.order.push_back((key, weight));
    }
}
