//! The POSIX and `flock` locks of a whole cluster.
//!
//! The table has the locked byte ranges of each file. A range belongs to an owner, which is a
//! process or an open file on one node. Each node's mount is known by its session number. A new
//! lock replaces those of the same owner in its range, and is merged with neighbours of the same
//! mode.
//!
//! A blocked request fails, or waits in a queue. A released lock goes to its longest waiter, so the
//! leader's own programs cannot starve the others.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use cairnfs_base::types::Ino;
use cairnfs_metadata::ClientId;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

/// Ranges that one session may hold.
const MAX_LOCKS: usize = 16_384;
/// Waiting requests that one session may have. Each counts towards the connection's limit on calls
/// in flight (`MAX_WEIGHT`), part of which must stay free for other calls.
const MAX_WAITERS: usize = 1024;
/// The time after a close within which the release of its `flock` is expected.
pub(super) const RELEASE_DELAY: Duration = Duration::from_millis(500);
/// The session of every lock in a node's copy of its own locks.
const OWN_SESSION: u64 = 0;

/// Returns the session number under which the table has the locks of a *client*, a mount that can
/// resume after a reconnection. It is the client's ID, so that the locks outlast a connection.
pub(super) fn session_of_client(ClientId(number): ClientId) -> u64 {
    number
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LockMode {
    Shared,
    Exclusive,
    Unlocked,
}

/// A lock on the bytes `first..=last` of a file, or a request to take or release one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lock {
    pub ino: Ino,
    /// The kernel's number for a process or an open file.
    pub owner: u64,
    /// The lock is from flock(2). Such locks never conflict with POSIX locks.
    pub is_flock: bool,
    pub mode: LockMode,
    pub first: u64,
    pub last: u64,
    pub pid: u32,
}

impl Lock {
    /// The last byte of a lock that extends to the end of its file.
    pub const END: u64 = i64::MAX as u64;

    fn is_valid(self) -> bool {
        self.first <= self.last && self.last <= Self::END
    }

    /// Returns whether both locks have the same owner, given that they come from one node.
    pub(super) fn has_same_owner(self, other: Self) -> bool {
        self.owner == other.owner && self.is_flock == other.is_flock
    }

    /// Returns the request that releases every lock that this lock's owner has on the file.
    pub(super) fn to_full_unlock(self) -> Self {
        Self { mode: LockMode::Unlocked, first: 0, last: Self::END, ..self }
    }
}

/// Identifies the owner of a lock in the whole cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct OwnerId {
    session: u64,
    /// The number that the session's kernel has for the owner.
    owner: u64,
    is_flock: bool,
}

/// A held or requested lock, with the session that it belongs to.
#[derive(Clone, Copy)]
struct SessionLock {
    session: u64,
    lock: Lock,
    /// When its owner last closed a descriptor that has the lock.
    closed_at: Option<Instant>,
}

impl SessionLock {
    fn new(session: u64, lock: Lock) -> Self {
        Self { session, lock, closed_at: None }
    }

    fn owner(&self) -> OwnerId {
        OwnerId { session: self.session, owner: self.lock.owner, is_flock: self.lock.is_flock }
    }

    /// Returns whether this lock conflicts with the request of another owner.
    fn blocks(&self, requested: &Self) -> bool {
        requested.lock.mode != LockMode::Unlocked
            && self.owner() != requested.owner()
            && self.lock.is_flock == requested.lock.is_flock
            && self.lock.first <= requested.lock.last
            && requested.lock.first <= self.lock.last
            && [self.lock.mode, requested.lock.mode].contains(&LockMode::Exclusive)
    }
}

/// A request that waits until no other lock blocks it.
struct Waiter {
    request: SessionLock,
    /// The number by which the session can cancel the wait.
    ticket: u64,
    granted: oneshot::Sender<()>,
}

/// The locks that are held and awaited. The leader has the table for the cluster, and each node
/// keeps one as a copy of its own locks.
#[derive(Default)]
pub(super) struct LockTable {
    held: HashMap<Ino, Vec<SessionLock>>,
    /// The number of ranges of each session.
    range_counts: HashMap<u64, usize>,
    /// The waiting requests, oldest first.
    waiters: Vec<Waiter>,
    /// The number of changes to the table so far. The leader sends it with each answer, so that a
    /// node can tell which of two answers is the later.
    pub changes: u64,
}

impl LockTable {
    fn blockers(&self, requested: SessionLock) -> impl Iterator<Item = &SessionLock> {
        self.held_on(requested.lock.ino).filter(move |held| held.blocks(&requested))
    }

    fn held_on(&self, ino: Ino) -> impl Iterator<Item = &SessionLock> {
        self.held.get(&ino).into_iter().flatten()
    }

    /// Returns a lock that conflicts with `lock`, if any. A lock of another session is reported
    /// with the process ID 0.
    pub fn test(&self, session: u64, lock: Lock) -> Option<Lock> {
        let found = self.blockers(SessionLock::new(session, lock)).next()?;
        let pid = if found.session == session { found.lock.pid } else { 0 };
        Some(Lock { pid, ..found.lock })
    }

    /// Returns whether the owner of `lock` has any lock on that file.
    pub fn holds(&self, session: u64, lock: Lock) -> bool {
        let owner = SessionLock::new(session, lock).owner();
        self.held_on(lock.ino).any(|held| held.owner() == owner)
    }

    /// Notes that the owner of `lock` is closing a descriptor, so its locks may soon be released.
    pub fn note_close(&mut self, session: u64, lock: Lock) {
        let owner = SessionLock::new(session, lock).owner();
        let locks = self.held.get_mut(&lock.ino).into_iter().flatten();
        for held in locks.filter(|held| held.owner() == owner) {
            held.closed_at = Some(Instant::now());
        }
    }

    /// Returns whether a request is blocked, but only by locks whose owners have just closed a
    /// descriptor, so that their release may be on its way.
    pub fn awaits_release(&self, session: u64, lock: Lock) -> bool {
        let mut blockers = self.blockers(SessionLock::new(session, lock)).peekable();
        blockers.peek().is_some()
            && blockers.all(|held| {
                held.closed_at.is_some_and(|closed_at| closed_at.elapsed() < RELEASE_DELAY)
            })
    }

    /// Replaces the owner's locks in the range, and merges neighbours of one mode.
    fn apply(&mut self, request: SessionLock) {
        let SessionLock { session, lock, .. } = request;
        debug_assert!(lock.is_valid(), "a lock with an invalid range is applied");
        self.changes += 1;

        let old_locks = self.held.remove(&lock.ino).unwrap_or_default();
        let mut merged = lock;
        let mut new_locks = Vec::new();
        for held in &old_locks {
            let old = held.lock;
            let is_separated_by_gap = old.last + 1 < lock.first || lock.last + 1 < old.first;
            if held.owner() != request.owner() || is_separated_by_gap {
                new_locks.push(*held);
            } else if old.mode == lock.mode {
                merged.first = merged.first.min(old.first);
                merged.last = merged.last.max(old.last);
            } else {
                // The parts of the old range before and after the new one keep their mode.
                if old.first < lock.first {
                    new_locks.push(SessionLock::new(session, Lock { last: lock.first - 1, ..old }));
                }
                if old.last > lock.last {
                    new_locks.push(SessionLock::new(session, Lock { first: lock.last + 1, ..old }));
                }
            }
        }
        if lock.mode != LockMode::Unlocked {
            new_locks.push(SessionLock::new(session, merged));
        }

        let count = self.range_counts.entry(session).or_default();
        debug_assert!(
            *count + new_locks.len() >= old_locks.len(),
            "a session's ranges are miscounted"
        );
        *count = *count + new_locks.len() - old_locks.len();
        if !new_locks.is_empty() {
            self.held.insert(lock.ino, new_locks);
        }
    }

    /// Grants the waiting requests that nothing blocks any more, oldest first.
    fn grant_waiters(&mut self) {
        while let Some(index) =
            self.waiters.iter().position(|waiter| self.blockers(waiter.request).next().is_none())
        {
            let waiter = self.waiters.remove(index);
            if waiter.granted.send(()).is_ok() {
                self.apply(waiter.request);
            }
        }
    }

    /// Returns whether the owners that block `requested` wait, directly or not, for its owner.
    fn would_deadlock(&self, requested: SessionLock) -> bool {
        let mut reached = HashSet::new();
        let mut requests = vec![requested];
        while let Some(request) = requests.pop() {
            for owner in self.blockers(request).map(SessionLock::owner) {
                if reached.insert(owner) {
                    let waiting = self.waiters.iter().map(|waiter| waiter.request);
                    requests.extend(waiting.filter(|request| request.owner() == owner));
                }
            }
        }

        reached.contains(&requested.owner())
    }

    /// Returns whether a request may add a range to a session that has `MAX_LOCKS` already.
    fn would_exceed_limit(&self, requested: SessionLock) -> bool {
        let SessionLock { session, lock, .. } = requested;
        let is_at_limit = self.range_counts.get(&session).is_some_and(|count| *count >= MAX_LOCKS);

        // An unlock adds a range only if it splits one.
        let is_split = |held: &SessionLock| {
            held.owner() == requested.owner()
                && held.lock.first < lock.first
                && lock.last < held.lock.last
        };
        is_at_limit && (lock.mode != LockMode::Unlocked || self.held_on(lock.ino).any(is_split))
    }

    /// Takes, changes or releases a lock. A blocked request fails with `EAGAIN`, unless it has a
    /// `ticket`. Then this returns a receiver that fires when the lock is granted, and fails if the
    /// ticket is cancelled.
    pub fn set(
        &mut self,
        session: u64,
        lock: Lock,
        ticket: Option<u64>,
    ) -> Result<Option<oneshot::Receiver<()>>, Errno> {
        if !lock.is_valid() {
            return Err(Errno::INVAL);
        }

        let request = SessionLock::new(session, lock);
        if self.would_exceed_limit(request) {
            return Err(Errno::NOLCK);
        }

        if self.blockers(request).next().is_none() {
            self.apply(request);
            self.grant_waiters();
            return Ok(None);
        }

        let ticket = ticket.ok_or(Errno::AGAIN)?;
        let own_waiters = self.waiters.iter().filter(|waiter| waiter.request.session == session);
        if own_waiters.count() >= MAX_WAITERS {
            return Err(Errno::NOLCK);
        }

        if lock.is_flock {
            // As flock(2) describes, a conversion first releases the old lock.
            self.apply(SessionLock::new(session, lock.to_full_unlock()));
        } else if self.would_deadlock(request) {
            return Err(Errno::DEADLK);
        }

        let (granted, wait) = oneshot::channel();
        self.waiters.push(Waiter { request, ticket, granted });
        self.grant_waiters();
        Ok(Some(wait))
    }

    /// Returns whether another session has a POSIX lock of either mode on one byte of a file.
    pub fn is_locked_by_other_session(&self, session: u64, ino: Ino, byte: u64) -> bool {
        let covers = |lock: Lock| !lock.is_flock && (lock.first..=lock.last).contains(&byte);
        self.held_on(ino).any(|held| held.session != session && covers(held.lock))
    }

    /// Replaces all locks of a session. Returns those that conflict with another session's.
    pub fn reclaim(&mut self, session: u64, locks: Vec<Lock>) -> Vec<Lock> {
        self.forget_session(session);

        let mut refused = Vec::new();
        for lock in locks {
            let request = SessionLock::new(session, lock);
            let is_within_limit =
                self.range_counts.get(&session).is_none_or(|count| *count <= MAX_LOCKS);
            if lock.is_valid() && is_within_limit && self.blockers(request).next().is_none() {
                self.apply(request);
            } else {
                refused.push(lock);
            }
        }
        self.grant_waiters();
        refused
    }

    /// Records a lock without regard to the others, in a node's copy of its own locks.
    pub fn record(&mut self, lock: Lock) {
        if lock.is_valid() {
            self.apply(SessionLock::new(OWN_SESSION, lock));
        }
    }

    /// Returns the ranges that are locked in a file.
    pub fn locks_on(&self, ino: Ino) -> Vec<Lock> {
        self.held_on(ino).map(|held| held.lock).collect()
    }

    /// Ends the wait of the request with this `ticket`, whose receiver then fails.
    pub fn cancel(&mut self, session: u64, ticket: u64) {
        self.waiters.retain(|waiter| waiter.request.session != session || waiter.ticket != ticket);
    }

    /// Drops the locks and waiting requests of a session, and grants those that it has blocked.
    pub fn remove_session(&mut self, session: u64) {
        self.forget_session(session);
        self.grant_waiters();
    }

    fn forget_session(&mut self, session: u64) {
        self.waiters.retain(|waiter| waiter.request.session != session);
        self.range_counts.remove(&session);
        self.held.retain(|_, locks| {
            locks.retain(|held| held.session != session);
            !locks.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::LockMode::{Exclusive, Shared, Unlocked};
    use super::*;

    fn range(mode: LockMode, first: u64, last: u64) -> Lock {
        Lock { ino: Ino(2), owner: 1, is_flock: false, mode, first, last, pid: 7 }
    }

    #[test]
    fn ranges_behave_like_a_mode_for_each_byte() {
        for seed in 0..200 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut table = LockTable::default();
            let mut model = [[Unlocked; 12]; 3];
            for _ in 0..100 {
                let session = random.usize(..3);
                let first = random.usize(..12);
                let last = random.usize(first..12);
                let mode = [Shared, Exclusive, Unlocked][random.usize(..3)];
                let mut others = (0..3)
                    .filter(|other| *other != session)
                    .flat_map(|other| &model[other][first..=last]);
                let is_free = mode == Unlocked
                    || others.all(|held| *held == Unlocked || [*held, mode] == [Shared; 2]);
                let result =
                    table.set(session as u64, range(mode, first as u64, last as u64), None);
                assert_eq!(result.is_ok(), is_free, "seed {seed}");

                if is_free {
                    model[session][first..=last].fill(mode);
                    let runs =
                        model[session].chunk_by(|a, b| a == b).filter(|run| run[0] != Unlocked);
                    assert_eq!(table.range_counts[&(session as u64)], runs.count(), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn limits_apply_to_each_session() {
        let mut table = LockTable::default();
        let whole = range(Exclusive, 0, 9);
        for ino in 0..MAX_LOCKS as u64 {
            table.set(1, Lock { ino: Ino(ino), ..whole }, None).unwrap();
        }

        for further in [range(Shared, 20, 20), range(Unlocked, 5, 5)] {
            assert_eq!(table.set(1, further, None).unwrap_err(), Errno::NOLCK);
        }

        let waits: Vec<_> = (0..2 * MAX_WAITERS as u64)
            .map_while(|ticket| table.set(2, whole, Some(ticket)).ok())
            .collect();
        assert_eq!(waits.len(), MAX_WAITERS);
        assert!(table.set(3, whole, Some(0)).unwrap().is_some());
        table.set(1, whole.to_full_unlock(), None).unwrap();
        table.set(1, range(Shared, 20, 20), None).unwrap();
    }

    #[test]
    fn waiters_take_turns_and_deadlocks_are_refused() {
        let mut table = LockTable::default();
        table.set(1, range(Exclusive, 0, 0), None).unwrap();
        table.set(2, range(Exclusive, 1, 1), None).unwrap();
        let mut waits = [2, 3, 4]
            .map(|session| table.set(session, range(Exclusive, 0, 0), Some(9)).unwrap().unwrap());
        assert_eq!(table.set(1, range(Shared, 1, 1), Some(9)).unwrap_err(), Errno::DEADLK);
        table.cancel(2, 9);
        table.remove_session(1);
        assert_eq!(waits.each_mut().map(|wait| wait.try_recv().is_ok()), [false, true, false]);
    }
}
