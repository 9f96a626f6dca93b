//! Simulated clients, which write files, wait for replicas, change policies and remove files.

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{BackendId, Cid, FileKind, Ino, Name, cid};
use cairnfs_metadata::{
    ContentCommit, ContentRecord, CopyRecord, CopyState, NewNode, PinState, VerifyMethod,
};
use cairnfs_replication::machine::{
    Decision, DomainSet, LevelProgress, Locations, Requirement, Waiter,
};
use cairnfs_replication::{Level, OnDegraded, Policy};

use crate::location::{BlockState, Location, blocks};
use crate::policies;
use crate::world::{TrackedContent, World, short};

/// Maximum number of live pins, enough to cause contention in every per-backend queue.
const CONTENTS: usize = 20;
/// Number of removed files whose content is remembered so that it can be written again.
const REMOVED: usize = 12;

impl World {
    /// Writes a file with a random policy.
    pub fn write(&mut self) {
        // Occasionally access an existing pin, as a read or a duplicate write would.
        let known = self.random.usize(0..8 * CONTENTS);
        if let Some(root) = self.contents.keys().nth(known).copied() {
            self.machine.submit_and_audit(&[root]);
            let now_s = self.clock.now().seconds;
            self.namespace.set_contents_read(&[(root, now_s)], 3600).unwrap();
        }

        if self.contents.len() >= CONTENTS {
            return;
        }

        self.numbers += 1;
        let number = self.numbers;
        let again = self.random.usize(0..3 * REMOVED);
        let root = self.removed.keys().nth(again).copied().unwrap_or_else(|| {
            cid::of_raw(&[self.seed.to_le_bytes(), number.to_le_bytes()].concat())
        });
        let losses = self.removed.remove(&root).unwrap_or(0);
        let (policy_number, policy) = policies::any(&mut self.random);
        let now = self.clock.now();
        let node = NewNode {
            kind: FileKind::File,
            mode: 0o644,
            uid: 0,
            gid: 0,
            umask: None,
            rdev: 0,
            target: Vec::new(),
            now,
        };

        let name = Name::new(format!("file-{number}")).unwrap();
        let created = self.namespace.create(Ino::ROOT, &name, &node).unwrap();
        let local = CopyRecord {
            backend: BackendId::local(),
            state: CopyState::Verified,
            at: now,
            method: VerifyMethod::Written,
        };

        // Half of the files are small, so that they are batched.
        let size = if self.random.bool() { 1 << 12 } else { self.random.u64(1..64 << 20) };
        let below =
            if policy.min > 1 || self.cache { PinState::BelowMin } else { PinState::BelowTarget };
        let record = ContentRecord {
            size,
            tsize: size,
            blocks: 1,
            refs: 0,
            profile: "p".into(),
            min: policy.min,
            target: policy.target,
            max: policy.max,
            pin: below,
            copies: if self.cache { Vec::new() } else { vec![local] },
            holes: 0,
            policies: vec![policy_number],
            created_s: now.seconds,
            accessed_s: now.seconds,
            ignored_refs: 0,
        };

        let commit = ContentCommit {
            ino: created.ino,
            version: created.inode.version,
            root: Some(root),
            record,
            shared: false,
            enqueue: true,
            size,
            mtime: now,
        };
        assert_eq!(self.namespace.commit_contents(&[commit]).unwrap(), [true]);

        self.places[0].put(&root, true, usize::MAX);
        let known = TrackedContent {
            file: (name, created.ino),
            policy,
            acked: None,
            losses,
            durable: false,
        };
        self.contents.insert(root, known);
        if policy.level != Level::LocalDurability {
            self.machine.queues().lock().hurry(&root);
        }

        self.machine.submit_and_audit(&[root]);
        self.note(format!("write {} {policy}", short(&root)));
        self.acknowledge();
    }

    /// Removes a file. A later write may reuse its content.
    pub fn remove(&mut self, root: &Cid) {
        let Some(known) = self.contents.remove(root) else { return };
        let (name, ino) = known.file;
        self.note(format!("{} is removed", short(root)));
        self.namespace.unlink(Ino::ROOT, &name, self.clock.now()).unwrap();
        self.namespace.reap(ino).unwrap();
        self.save();
        self.removed.insert(*root, known.losses);
        if self.removed.len() > REMOVED {
            self.removed.pop_first();
        }
    }

    /// Removes some files whose replicas were all lost to faults, to allow new writes.
    pub fn remove_lost(&mut self) {
        let gone: Vec<Cid> =
            self.contents.keys().filter(|root| self.is_gone(root)).copied().collect();
        for root in gone {
            if self.random.u8(0..4) == 0 {
                self.remove(&root);
            }
        }
    }

    /// Assigns a random policy to a random pin.
    pub fn change_policy(&mut self) {
        let all: Vec<Cid> = self.contents.keys().copied().collect();
        let Some(root) = self.random.choice(all) else { return };
        let (number, policy) = policies::any(&mut self.random);
        self.note(format!("policy of {} is {policy}", short(&root)));

        let change = &mut |_: &Cid, record: &mut ContentRecord, _: &mut _| {
            record.policies = vec![number];
        };
        self.namespace.update_contents(&[root], change).unwrap();
        if let Some(known) = self.contents.get_mut(&root) {
            known.policy = policy;
            // After a policy change, the guarantee is at most the new minimum.
            known.acked = known.acked.map(|acked| acked.min(usize::from(policy.min)));
        }

        self.machine.request_sweep();
        self.save();
    }

    /// Acknowledges every write that has reached its durability level.
    pub fn acknowledge(&mut self) {
        let places = self.machine.locations();
        let mut acked = Vec::new();
        for (root, known) in self.contents.iter().filter(|(_, known)| known.acked.is_none()) {
            let Some(record) = self.content(root) else { continue };
            let mut record = (*record).clone();
            record.copies.retain(|copy| !self.machine.needs_audit(root, copy));
            let policy = self.machine.policy_of(&record);
            let progress = LevelProgress::of(Some(&record), &policy, &places);

            // The daemon does not wait for more replicas than are possible; it reports that.
            let possible = self.possible_copies(&record, &policy, &places);
            let level = Requirement::new(progress.have, progress.want, possible);
            if Waiter::new(OnDegraded::Queue).decide(&[level]) != Decision::Wait {
                self.check_promise(root, known, possible);
                // Replicas above the target are not guaranteed, because they may be trimmed.
                acked.push((*root, progress.held.min(policy.target.into())));
            }
        }

        if acked.is_empty() {
            return;
        }

        for (root, have) in acked {
            let well = self.good_domains(&root);
            self.note(format!("acknowledged {} with {have}, {well} good", short(&root)));
            if let Some(known) = self.contents.get_mut(&root) {
                known.acked = Some(have);
            }
        }

        // An acknowledgement makes the metadata durable.
        self.save();
    }

    /// Returns the number of failure domains that could hold a replica counting towards the level.
    fn possible_copies(
        &self,
        record: &ContentRecord,
        policy: &Policy,
        places: &Locations,
    ) -> usize {
        let held = places.held(&record.copies, policy.distinct);
        if policy.level != Level::Tiered {
            return places.configured(&held, policy);
        }

        let mut domains = DomainSet::default();
        for (number, place) in places.all.iter().enumerate() {
            let simulated = self.places.iter().find(|known| known.id == place.id);
            if place.holds_copies()
                && simulated.is_some_and(|known| is_first(known, policy))
                && (place.id.is_local() || !place.draining)
            {
                domains.insert(places.domain(number, policy.distinct));
            }
        }

        domains.len()
    }

    /// Checks that a pin has the good replicas that the documentation guarantees for its durability
    /// level, minus those lost to faults.
    fn check_promise(&self, root: &Cid, known: &TrackedContent, possible: usize) {
        let policy = known.policy;
        let here = usize::from(!self.cache);
        let promised = match policy.level {
            Level::LocalDurability => here,
            // One replica besides the local disk, capped at the policy's target.
            Level::Single => (here + 1).min(policy.target.into()),
            Level::Quorum => usize::from(policy.min.max(policy.target / 2 + 1)),
            Level::All => policy.target.into(),
            Level::Tiered => policy.tiers[0].copies.into(),
            Level::Progressive => 1,
        };

        let tiered = policy.level == Level::Tiered;
        let counts = |place: &&Location| {
            place.is_good(root) && place.member && (!tiered || is_first(place, policy))
        };
        let good = self.places.iter().skip(1 - here).filter(counts);
        let good = good.map(|place| &place.domain).collect::<std::collections::BTreeSet<_>>().len();
        if good + known.losses < promised.min(possible) {
            self.fail(&format!(
                "{} is acknowledged at {} with {good} good copies of {promised}, faults took {}",
                short(root),
                policy.level.as_str(),
                known.losses
            ));
        }
    }

    /// Records that a fault destroyed a replica of `root`.
    pub fn lost(&mut self, root: &Cid) {
        if let Some(known) = self.contents.get_mut(root) {
            known.losses += 1;
        } else if let Some(losses) = self.removed.get_mut(root) {
            *losses += 1;
        }
    }

    /// Returns the number of failure domains with a good replica, reachable or not. A cache does
    /// not count.
    pub fn good_domains(&self, root: &Cid) -> usize {
        let good = self.places.iter().skip(usize::from(self.cache));
        let good = good.filter(|place| place.is_good(root));
        good.map(|place| &place.domain).collect::<std::collections::BTreeSet<_>>().len()
    }

    /// Returns whether some block of `root` has no good copy anywhere, including the cache.
    pub fn is_gone(&self, root: &Cid) -> bool {
        let good =
            |place: &Location, block| place.member && place.block(&block) == Some(BlockState::Good);
        !self.places[0].is_good(root)
            && !blocks(root).all(|block| self.places.iter().any(|place| good(place, block)))
    }
}

/// Returns whether `place` belongs to the policy's first tier. The local store always does.
fn is_first(place: &Location, policy: &Policy) -> bool {
    let first = policy.tiers.first().map(|rule| rule.tier.as_str());
    place.id.is_local() || (first.is_some() && place.tier == first)
}
