//! The summaries of the indexed packs, by name and by number.
//!
//! The index has one row for each block of a pack. This table holds what is known about each pack
//! as a whole. A backend may have a million packs, so each summary is stored only once, in a
//! vector, and both lookups refer to its position there.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Summary of an indexed pack.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct IndexedPack {
    #[serde(serialize_with = "serialize_name", deserialize_with = "deserialize_name")]
    pub name: Arc<str>,
    /// The number by which rows refer to the pack.
    pub number: u32,
    /// The stored length of the pack.
    pub bytes: u64,
    /// Total uncompressed block bytes, which may exceed `bytes`. Zero for packs indexed by older
    /// versions.
    #[serde(default)]
    pub blocks: u64,
    pub rows: u32,
    /// Rows that are in no run, because the index does not support their CID or position.
    #[serde(default)]
    pub skipped: u32,
    /// The ID of the index object on the backend that has its rows, or 0.
    #[serde(default)]
    pub stored_in: u64,
}

fn serialize_name<S: serde::Serializer>(name: &Arc<str>, out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(name)
}

fn deserialize_name<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Arc<str>, D::Error> {
    String::deserialize(input).map(Arc::from)
}

/// The indexed packs. A *slot* is a position in `slots`, to which both lookups refer.
#[derive(Debug, Default)]
pub(super) struct PackTable {
    slots: Vec<IndexedPack>,
    /// All slots, ordered by name. New packs sort last, so an insertion moves little.
    by_name: Vec<u32>,
    by_number: HashMap<u32, u32>,
}

impl PackTable {
    /// Builds a table of the given packs. Returns `None` if two have the same name or number.
    pub fn of(mut slots: Vec<IndexedPack>) -> Option<Self> {
        slots.sort_unstable_by(|pack, other| pack.name.cmp(&other.name));
        let numbers = slots.iter().enumerate().map(|(slot, pack)| (pack.number, slot as u32));
        let by_number: HashMap<u32, u32> = numbers.collect();

        let has_distinct_names = slots.is_sorted_by(|pack, next| pack.name < next.name);
        let has_distinct_numbers = by_number.len() == slots.len();
        if !has_distinct_names || !has_distinct_numbers {
            return None;
        }
        let by_name = (0..slots.len() as u32).collect();
        Some(Self { slots, by_name, by_number })
    }

    fn pack_in(&self, slot: u32) -> &IndexedPack {
        &self.slots[slot as usize]
    }

    /// Returns the position of a name in `by_name`, or where it belongs.
    fn rank(&self, name: &str) -> Result<usize, usize> {
        self.by_name.binary_search_by(|slot| (*self.pack_in(*slot).name).cmp(name))
    }

    pub fn len(&self) -> usize {
        self.slots.len()
    }

    pub fn get(&self, name: &str) -> Option<&IndexedPack> {
        Some(self.pack_in(self.by_name[self.rank(name).ok()?]))
    }

    pub fn get_by_number(&self, number: u32) -> Option<&IndexedPack> {
        Some(self.pack_in(*self.by_number.get(&number)?))
    }

    /// Iterates in the order of names.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &IndexedPack> {
        self.by_name.iter().map(|slot| self.pack_in(*slot))
    }

    /// Iterates over the packs whose names sort after `name`.
    pub fn after(&self, name: &str) -> impl Iterator<Item = &IndexedPack> {
        let first = match self.rank(name) {
            Ok(rank) => rank + 1,
            Err(next_rank) => next_rank,
        };
        self.by_name[first..].iter().map(|slot| self.pack_in(*slot))
    }

    /// Adds a pack with an unused number. Does nothing if its name is taken.
    pub fn insert(&mut self, pack: IndexedPack) {
        let Err(rank) = self.rank(&pack.name) else { return };
        debug_assert!(!self.by_number.contains_key(&pack.number), "a pack number is reused");
        let slot = self.slots.len() as u32;
        self.by_name.insert(rank, slot);
        self.by_number.insert(pack.number, slot);
        self.slots.push(pack);
    }

    /// Records that the index object `object` has the rows of a pack. Does nothing unless the pack
    /// is `bytes` long.
    pub fn set_stored(&mut self, name: &str, bytes: u64, object: u64) {
        let Ok(rank) = self.rank(name) else { return };
        let pack = &mut self.slots[self.by_name[rank] as usize];
        if pack.bytes == bytes {
            pack.stored_in = object;
        }
    }

    pub fn remove(&mut self, name: &str) -> Option<IndexedPack> {
        let rank = self.rank(name).ok()?;
        let slot = self.by_name[rank];

        // The pack in the last slot moves to the free one.
        let last = self.slots.last()?;
        let last_rank = self.rank(&last.name).ok()?;
        self.by_number.insert(last.number, slot);
        self.by_name[last_rank] = slot;
        self.by_name.remove(rank);
        let removed = self.slots.swap_remove(slot as usize);
        self.by_number.remove(&removed.number);
        debug_assert_eq!(self.by_number.len(), self.slots.len(), "a pack has lost its number");
        Some(removed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn pack(name: &str, number: u32) -> IndexedPack {
        let name = name.into();
        IndexedPack { name, number, bytes: 1, blocks: 1, rows: 1, skipped: 0, stored_in: 0 }
    }

    #[test]
    fn table_agrees_with_a_map() {
        let mut random = fastrand::Rng::with_seed(1);
        let mut table = PackTable::default();
        let mut model: BTreeMap<String, u32> = BTreeMap::new();
        for number in 0..3000 {
            let name = random.u8(..40).to_string();
            if random.bool() {
                table.insert(pack(&name, number));
                model.entry(name.clone()).or_insert(number);
            } else if let Some(removed) = model.remove(&name) {
                assert_eq!(table.remove(&name).unwrap().number, removed);
                assert!(table.get_by_number(removed).is_none());
            } else {
                assert!(table.remove(&name).is_none());
            }

            if number % 500 == 499 {
                table = PackTable::of(table.iter().rev().cloned().collect()).unwrap();
            }
            assert_eq!(table.get(&name).map(|pack| &pack.number), model.get(&name));
            assert!(table.iter().map(|pack| &pack.number).eq(model.values()));

            let later = model.keys().filter(|other| **other > name).map(String::as_str);
            assert!(table.after(&name).map(|pack| &*pack.name).eq(later));
            for (name, number) in &model {
                assert_eq!(&*table.get_by_number(*number).unwrap().name, name);
            }
        }
    }

    #[test]
    fn repeated_name_or_number_is_refused() {
        assert!(PackTable::of(vec![pack("a", 1), pack("a", 2)]).is_none());
        assert!(PackTable::of(vec![pack("a", 1), pack("b", 1)]).is_none());
    }
}
