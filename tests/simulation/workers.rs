//! Simulated replication workers, which run tasks against a location and report the outcomes.

use cairnfs_backends::ErrorKind;
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{CopyState, VerifyMethod};
use cairnfs_replication::machine::{Content, Job, Outcome, Task};

use crate::location::{BlockState, blocks};
use crate::world::{World, error};

impl World {
    /// Runs `tasks` at `place` and returns the outcome of each.
    pub fn work(&mut self, place: usize, tasks: &[Task]) -> Vec<(Cid, Outcome)> {
        let mut outcomes = Vec::new();
        for task in tasks {
            let outcome = match task.job {
                _ if !self.places[place].member => self.late(place, task),
                Job::Release => Outcome::Released(self.confirmed(place, &task.root)),
                Job::Verify => match self.read_back(place, &task.root) {
                    // The replica is still bad, so repair it if a source is available.
                    Some(Outcome::Bad(bad))
                        if place > 0
                            && matches!(
                                self.state_at(&task.root, &self.places[place].id),
                                Some(CopyState::Corrupt | CopyState::Lost)
                            ) =>
                    {
                        match self.send(place, &Task { job: Job::Repair, ..*task }) {
                            stored @ Outcome::Stored(..) => stored,
                            _ => Outcome::Bad(bad),
                        }
                    }
                    Some(outcome) => outcome,
                    None => Outcome::Failed("not read".into()),
                },
                Job::Audit => match self.audit(place, &task.root) {
                    Some(outcome) => outcome,
                    None => Outcome::Failed("not read".into()),
                },
                Job::Send | Job::Repair if place == 0 => self.bring_here(&task.root),
                Job::Send | Job::Repair => self.send(place, task),
            };
            outcomes.push((task.root, outcome));
        }

        outcomes
    }

    fn tell(&mut self, place: usize, kind: ErrorKind) -> Outcome {
        let id = self.places[place].id.clone();
        let now = self.clock.now();
        self.backend_table.write().failed(&id, &error(kind), now);
        Outcome::Failed(format!("{kind:?}"))
    }

    fn send(&mut self, place: usize, task: &Task) -> Outcome {
        let root = task.root;
        if !self.places[place].up {
            return self.tell(place, ErrorKind::Unavailable);
        }
        if self.random.u8(0..100) < self.places[place].refuses {
            return self.tell(place, ErrorKind::Other);
        }
        if self.places[place].full {
            return self.tell(place, ErrorKind::Full);
        }
        if self.is_read_only(place) {
            return self.tell(place, ErrorKind::ReadOnly);
        }

        // An upload needs no source if the backend already has every block.
        let there = task.job == Job::Send && self.places[place].has(&root);
        if !there && !self.has_source(&root, place, task.job == Job::Repair) {
            return Outcome::Failed("no good copy in reach".into());
        }

        if !self.places[place].lies {
            // An unreliable backend may accept the first blocks and reject the rest.
            let cut = self.random.u8(0..100) < self.places[place].refuses;
            let most = if cut { self.random.usize(0..4) } else { usize::MAX };
            if !self.places[place].put(&root, task.job == Job::Repair, most) {
                return self.tell(place, ErrorKind::Throttled);
            }
        }

        if self.random.u8(0..100) < self.places[place].applied_then_failed {
            return self.tell(place, ErrorKind::Other);
        }

        if !self.places[place].is_good(&root) {
            // A false acknowledgement counts as a lost replica.
            self.places[place].claimed(&root);
            self.lost(&root);
        }

        let now = self.now;
        self.places[place].stored.insert(root, now);
        let id = self.places[place].id.clone();
        let now = self.clock.now();
        self.backend_table.write().reached(&id, now);
        Outcome::Stored(CopyState::Claimed, VerifyMethod::Written)
    }

    /// Returns whether every block of `root` is readable from some location other than `but`, and
    /// if so repairs the local copy. For a repair (`mended`), blocks that are intact on the
    /// destination (`but`) need no source.
    fn has_source(&mut self, root: &Cid, but: usize, mended: bool) -> bool {
        if self.places[0].is_good(root) {
            return true;
        }

        let in_reach = |(n, place): (usize, &crate::location::Location), block| {
            (n == 0 || (n != but && place.up && place.member))
                && place.block(&block) == Some(BlockState::Good)
        };
        let reached = |block| self.places.iter().enumerate().any(|place| in_reach(place, block));
        if blocks(root).all(reached) {
            self.places[0].put(root, true, usize::MAX);
            return true;
        }

        let stays = |block| mended && self.places[but].block(&block) == Some(BlockState::Good);
        blocks(root).all(|block| reached(block) || stays(block))
    }

    fn bring_here(&mut self, root: &Cid) -> Outcome {
        if self.has_source(root, 0, false) {
            return Outcome::Stored(CopyState::Verified, VerifyMethod::ReadBack);
        }
        Outcome::Failed("no good copy in reach".into())
    }

    /// Reads a replica back. Returns `None` if the read fails without revealing its state.
    pub fn read_back(&mut self, place: usize, root: &Cid) -> Option<Outcome> {
        let refused = self.places[place].up && self.random.u8(0..100) < self.places[place].refuses;
        if refused || !self.places[place].up {
            self.tell(place, if refused { ErrorKind::Timeout } else { ErrorKind::Unavailable });
            let id = self.places[place].id.clone();
            let now = self.clock.now();
            self.backend_table.write().unread(&id, now);
            return None;
        }

        if place == 0 && !self.places[0].is_good(root) && !self.has_source(root, 0, false) {
            return Some(Outcome::Bad(CopyState::Corrupt));
        }
        if self.places[place].is_good(root) {
            let now = self.now;
            self.places[place].read.insert(*root, now);
            return Some(Outcome::Verified(VerifyMethod::ReadBack));
        }

        let whole = self.places[place].has(root);
        Some(Outcome::Bad(if whole { CopyState::Corrupt } else { CopyState::Lost }))
    }

    /// Reads a sample of a replica, which can miss corruption. Small replicas are read in full.
    pub fn audit(&mut self, place: usize, root: &Cid) -> Option<Outcome> {
        let looked = self.read_back(place, root)?;
        Some(match looked {
            Outcome::Verified(_) if self.random.u8(0..4) > 0 => Outcome::Audited,
            Outcome::Bad(CopyState::Corrupt) if self.random.u8(0..4) == 0 => Outcome::Audited,
            looked => looked,
        })
    }

    /// Returns the locations other than `place` whose replica is being kept and is confirmed
    /// present.
    pub fn confirmed(&mut self, place: usize, root: &Cid) -> Vec<BackendId> {
        let Some(record) = self.content(root) else { return Vec::new() };
        let places = self.machine.locations();
        let policy = self.machine.policy_of(&record);
        let content = Content { root, record: &record, policy: &policy };
        let own = self.places[place].id.clone();
        let witnesses = content.witnesses(&self.machine.moment(&places));
        witnesses
            .into_iter()
            .filter(|id| *id != own)
            .filter(|id| {
                let witness = self.places.iter().find(|place| place.id == *id);
                witness.is_some_and(|place| place.up && place.truth.contains_key(root))
            })
            .collect()
    }
}
