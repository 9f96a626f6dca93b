//! Locks that assert the order in which a thread takes them.
//!
//! Two threads that take the same locks in opposite orders can deadlock, but rarely do so in a
//! test. So each of these locks has a [`Rank`], and a debug build panics as soon as one thread
//! waits for a lock while it holds a later one of the same order. A release build checks nothing.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// The position of a kind of lock in one lock order.
///
/// A thread may hold several locks of one rank. Their owner must then order them itself.
pub struct Rank {
    /// The name of the order's first lock, which identifies the order.
    order: &'static str,
    position: u8,
    name: &'static str,
}

impl Rank {
    /// Begins a new order, which says nothing about the locks of other orders.
    pub const fn first(name: &'static str) -> Self {
        Self { order: name, position: 0, name }
    }

    /// Returns the rank of a lock that may be taken while this one is held, but not the reverse.
    #[must_use]
    pub const fn then(&self, name: &'static str) -> Self {
        Self { order: self.order, position: self.position + 1, name }
    }

    fn is_after(&self, other: &Self) -> bool {
        self.position > other.position && self.order == other.order
    }

    /// Must be called before a thread waits for a lock of this rank.
    fn assert_may_wait(&self) {
        debug_assert!(
            self.later_lock_held().is_none(),
            "{} is locked after {}",
            self.name,
            self.later_lock_held().unwrap_or_default()
        );
    }

    /// Returns the name of a lock that this thread holds and that comes after this rank.
    fn later_lock_held(&self) -> Option<&'static str> {
        HELD.with_borrow(|held| Some(held.iter().find(|rank| rank.is_after(self))?.name))
    }
}

thread_local! {
    /// The ranks of the locks that this thread holds. It stays empty in a release build.
    static HELD: RefCell<Vec<&'static Rank>> = const { RefCell::new(Vec::new()) };
}

/// A lock's guard, which counts as held by this thread until it is dropped.
pub struct Ordered<G> {
    guard: G,
    rank: &'static Rank,
    /// Makes the guard `!Send`, because it must be dropped on the thread that recorded its rank.
    not_send: PhantomData<*const ()>,
}

pub type OrderedMutexGuard<'l, T> = Ordered<MutexGuard<'l, T>>;
pub type OrderedReadGuard<'l, T> = Ordered<RwLockReadGuard<'l, T>>;
pub type OrderedWriteGuard<'l, T> = Ordered<RwLockWriteGuard<'l, T>>;

impl<G> Ordered<G> {
    fn new(rank: &'static Rank, guard: G) -> Self {
        if cfg!(debug_assertions) {
            HELD.with_borrow_mut(|held| held.push(rank));
        }
        Self { guard, rank, not_send: PhantomData }
    }
}

impl<G> Drop for Ordered<G> {
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            HELD.with_borrow_mut(|held| {
                if let Some(index) = held.iter().rposition(|rank| std::ptr::eq(*rank, self.rank)) {
                    held.swap_remove(index);
                }
            });
        }
    }
}

impl<G: Deref> Deref for Ordered<G> {
    type Target = G::Target;

    fn deref(&self) -> &Self::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for Ordered<G> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.guard
    }
}

/// A mutex with a rank.
pub struct OrderedMutex<T> {
    lock: Mutex<T>,
    rank: &'static Rank,
}

impl<T> OrderedMutex<T> {
    pub fn new(rank: &'static Rank, value: T) -> Self {
        Self { lock: Mutex::new(value), rank }
    }

    pub fn lock(&self) -> OrderedMutexGuard<'_, T> {
        self.rank.assert_may_wait();
        Ordered::new(self.rank, self.lock.lock())
    }

    pub fn is_locked(&self) -> bool {
        self.lock.is_locked()
    }
}

/// A reader-writer lock with a rank. The `try_` methods fail instead of deadlocking, so they may
/// be called in any order.
pub struct OrderedRwLock<T> {
    lock: RwLock<T>,
    rank: &'static Rank,
}

impl<T> OrderedRwLock<T> {
    pub fn new(rank: &'static Rank, value: T) -> Self {
        Self { lock: RwLock::new(value), rank }
    }

    pub fn read(&self) -> OrderedReadGuard<'_, T> {
        self.rank.assert_may_wait();
        Ordered::new(self.rank, self.lock.read())
    }

    pub fn write(&self) -> OrderedWriteGuard<'_, T> {
        self.rank.assert_may_wait();
        Ordered::new(self.rank, self.lock.write())
    }

    pub fn try_read(&self) -> Option<OrderedReadGuard<'_, T>> {
        Some(Ordered::new(self.rank, self.lock.try_read()?))
    }

    pub fn try_write(&self) -> Option<OrderedWriteGuard<'_, T>> {
        Some(Ordered::new(self.rank, self.lock.try_write()?))
    }

    pub fn try_read_for(&self, timeout: Duration) -> Option<OrderedReadGuard<'_, T>> {
        Some(Ordered::new(self.rank, self.lock.try_read_for(timeout)?))
    }

    pub fn try_write_for(&self, timeout: Duration) -> Option<OrderedWriteGuard<'_, T>> {
        Some(Ordered::new(self.rank, self.lock.try_write_for(timeout)?))
    }

    pub fn is_locked_exclusive(&self) -> bool {
        self.lock.is_locked_exclusive()
    }
}

#[cfg(test)]
mod tests;
