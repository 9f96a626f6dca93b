//! The kernel's lookup counts, which keep an inode alive after its last name is removed.
//!
//! Every reply that carries an inode (lookup, create, link, readdirplus) adds one reference, and
//! FORGET returns them. Until then the kernel may send any request for the inode, even if no
//! handle is open: for an `O_PATH` descriptor, a working directory, or a path lookup that lost a
//! race with `rename`. An orphan is therefore retained until its count reaches zero.
//!
//! The table has only the inodes that are in the kernel's inode cache, which limits its size. Inode
//! numbers are dense, so consecutive ones form a *group* that shares one entry.

use std::sync::atomic::{AtomicBool, Ordering};

use cairnfs_base::types::Ino;
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::{FxHashMap, FxHashSet};

const SHARDS: u64 = 64;
/// Consecutive inode numbers that share one entry.
const GROUP_SIZE: u64 = 8;
/// A shard with a smaller capacity is not worth shrinking.
const MIN_CAPACITY: usize = 256;

/// The number of references that the kernel has to each inode.
pub(crate) struct References {
    shards: Vec<Mutex<Shard>>,
    in_use: AtomicBool,
}

#[derive(Default)]
struct Shard {
    /// The counts of the inodes in each group, by [`Slot::group`].
    counts: FxHashMap<u64, [u32; GROUP_SIZE as usize]>,
    /// Inodes without a name that wait for their count to reach zero.
    orphans: FxHashSet<Ino>,
}

impl Default for References {
    fn default() -> Self {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Self { shards, in_use: AtomicBool::new(false) }
    }
}

/// The position of an inode's count in the table.
struct Slot {
    /// The key of the inode's group.
    group: u64,
    /// The inode's index in that group.
    index: usize,
}

fn slot(Ino(number): Ino) -> Slot {
    Slot { group: number / GROUP_SIZE, index: (number % GROUP_SIZE) as usize }
}

impl References {
    fn shard(&self, ino: Ino) -> MutexGuard<'_, Shard> {
        self.shards[(slot(ino).group % SHARDS) as usize].lock()
    }

    /// Whether a kernel has ever taken a reference.
    pub fn in_use(&self) -> bool {
        self.in_use.load(Ordering::Acquire)
    }

    pub fn add(&self, ino: Ino) {
        if !self.in_use() {
            self.in_use.store(true, Ordering::Release);
        }
        let Slot { group, index } = slot(ino);
        let mut shard = self.shard(ino);
        let count = &mut shard.counts.entry(group).or_default()[index];
        *count = count.saturating_add(1);
    }

    /// Drops references. Returns true if they were the last ones of a retained orphan.
    pub fn remove(&self, ino: Ino, references: u64) -> bool {
        let Slot { group, index } = slot(ino);
        let mut shard = self.shard(ino);
        let Some(counts) = shard.counts.get_mut(&group) else { return false };
        counts[index] = counts[index].saturating_sub(references.try_into().unwrap_or(u32::MAX));
        if counts[index] > 0 {
            return false;
        }

        if counts.iter().all(|count| *count == 0) {
            shard.counts.remove(&group);
            // Shrink only a mostly empty table, and leave it room to grow, so that this is rare.
            let target_capacity = (shard.counts.len() * 2).max(MIN_CAPACITY);
            if shard.counts.capacity() > target_capacity * 4 {
                shard.counts.shrink_to(target_capacity);
            }
        }
        shard.orphans.remove(&ino)
    }

    /// Retains an orphan until its last reference is dropped. Returns false if it has none.
    pub fn retain_orphan(&self, ino: Ino) -> bool {
        let Slot { group, index } = slot(ino);
        let mut shard = self.shard(ino);
        let referenced = shard.counts.get(&group).is_some_and(|counts| counts[index] > 0);
        if referenced {
            shard.orphans.insert(ino);
        }
        referenced
    }

    /// Takes over the counts of the filesystem that this one replaces.
    pub fn take_from(&self, old: &Self) {
        self.in_use.store(old.in_use(), Ordering::Release);
        for (shard, old) in self.shards.iter().zip(&old.shards) {
            shard.lock().counts = std::mem::take(&mut old.lock().counts);
        }
    }

    /// Drops all references, and returns the orphans that were retained.
    pub fn clear(&self) -> Vec<Ino> {
        self.shards.iter().flat_map(|shard| std::mem::take(&mut *shard.lock()).orphans).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_reference_releases_an_orphan() {
        let table = References::default();
        let ino = Ino(16);
        let neighbour = Ino(17);
        assert!(!table.retain_orphan(ino));

        for referenced in [ino, ino, ino, neighbour] {
            table.add(referenced);
        }
        assert!(table.retain_orphan(ino));
        assert!(!table.remove(neighbour, 1));
        assert!(!table.remove(ino, 2));
        assert!(table.remove(ino, 1));
        assert!(!table.remove(ino, 1));
    }

    #[test]
    fn forgotten_inodes_free_their_memory() {
        let table = References::default();
        let capacity = || table.shards.iter().map(|s| s.lock().counts.capacity()).sum::<usize>();
        (0..1 << 21).for_each(|number| table.add(Ino(number)));
        let full = capacity();
        (0..1 << 21).for_each(|number| assert!(!table.remove(Ino(number), 1)));
        assert!(capacity() < full / 4, "{} of {full}", capacity());
    }
}
