//! The simulated volume and its event loop.
//!
//! Locations, the clock, the disk and clients are simulated. The replication core, the metadata
//! records and their engine are production code.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::{BackendError, ErrorKind, Micros};
use cairnfs_base::runtime::{Clock, ManualClock};
use cairnfs_base::types::{BackendId, Cid, Ino, Name, Timestamp};
use cairnfs_metadata::{
    BackendRecord, ContentRecord, CopyState, Engine, MemoryEngine, MemoryState, Namespace,
};
use cairnfs_replication::Policy;
use cairnfs_replication::machine::{
    BackendTable, Facts, Job, Locations, Machine, MachineOptions, Outcome, Taken, Task, since,
};
use parking_lot::RwLock;

use crate::administrator::{join, settings};
use crate::location::Location;
use crate::policies;

pub const GRACE: Duration = Duration::from_mins(15);
pub const WORKERS: usize = 2;
const MILLIS: u64 = 1;
pub const SECOND: u64 = 1000 * MILLIS;
pub const MINUTE: u64 = 60 * SECOND;
pub const HOUR: u64 = 60 * MINUTE;
/// Scrub period: every replica is read once within this time.
pub const SCRUB: Duration = Duration::from_hours(60);

/// The model's view of a pin, used by clients and invariant checks.
#[derive(Debug, Clone)]
pub struct TrackedContent {
    pub file: (Name, Ino),
    pub policy: &'static Policy,
    /// Number of replicas acknowledged, or `None` before the acknowledgement.
    pub acked: Option<usize>,
    /// Replicas lost to faults since the pin was last healthy.
    pub losses: usize,
    /// Whether the pin is in the saved metadata and so survives a crash.
    pub durable: bool,
}

/// An in-flight batch of tasks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Running {
    ends: u64,
    number: u64,
    place: usize,
    worker: usize,
}

pub struct World {
    pub seed: u64,
    pub random: fastrand::Rng,
    /// Elapsed simulated time in milliseconds, unaffected by wall-clock jumps.
    pub now: u64,
    pub clock: Arc<ManualClock>,
    pub engine: Arc<MemoryEngine>,
    saved: MemoryState,
    pub namespace: Arc<Namespace>,
    pub backend_table: Arc<RwLock<BackendTable>>,
    pub machine: Machine,
    pub places: Vec<Location>,
    pub contents: BTreeMap<Cid, TrackedContent>,
    /// Pins of removed files, with the number of replicas that each lost to faults.
    pub removed: BTreeMap<Cid, usize>,
    running: BinaryHeap<Reverse<Running>>,
    tasks: BTreeMap<u64, (Vec<Task>, bool)>,
    busy: BTreeMap<(usize, usize), u64>,
    pub numbers: u64,
    /// Earliest time at which work delayed by batching or rate limits can start.
    later: Option<u64>,
    pub trace: Vec<(u64, String)>,
    hash: u64,
    pub calm: bool,
    /// Source of random administrator actions, if this world has an administrator.
    pub administrator: Option<fastrand::Rng>,
    /// Whether the local store is a cache, whose copies are evictable and do not count as replicas.
    pub cache: bool,
    /// Commit count and locations at the last check of the replica counters.
    pub counted: Option<(u64, Arc<Locations>)>,
    decoded: RefCell<BTreeMap<Cid, (Vec<u8>, Rc<ContentRecord>)>>,
}

impl World {
    pub fn new(seed: u64) -> Self {
        Self::of(seed, false)
    }

    /// Creates a world whose local store is a cache.
    pub fn with_cache(seed: u64) -> Self {
        Self::of(seed, true)
    }

    fn of(seed: u64, cache: bool) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let backends = random.usize(1..=11);
        let domains = random.usize(1..=backends);
        let mut places = vec![Location::new(BackendId::local(), "here".into())];
        for n in 0..backends {
            let domain = format!("d{}", if n < domains { n } else { random.usize(0..domains) });
            let mut place = Location::new(format!("b{n}").parse().unwrap(), domain);
            place.audits = random.u8(0..4) == 0;
            place.tier = *random.choice(&policies::TIERS).unwrap();
            place.gather = *random.choice(&[0, 0, 2, 60]).unwrap();
            place.price = random.u64(0..4);
            places.push(place);
        }

        let clock = Arc::new(ManualClock::at(Timestamp { seconds: 1_700_000_000, nanoseconds: 0 }));
        let engine = Arc::new(MemoryEngine::default());
        let (namespace, backend_table, machine) = open(&engine, &clock, (&places, cache), seed);
        let saved = engine.state();
        Self {
            seed,
            random,
            now: 0,
            clock,
            engine,
            saved,
            namespace,
            backend_table,
            machine,
            places,
            contents: BTreeMap::new(),
            removed: BTreeMap::new(),
            running: BinaryHeap::new(),
            tasks: BTreeMap::new(),
            busy: BTreeMap::new(),
            numbers: 0,
            later: None,
            trace: Vec::new(),
            hash: 0,
            calm: false,
            administrator: None,
            cache,
            counted: None,
            decoded: RefCell::default(),
        }
    }

    /// Creates a world with an administrator who reconfigures backends and migrates replicas.
    pub fn with_administrator(seed: u64) -> Self {
        Self { administrator: Some(fastrand::Rng::with_seed(!seed)), ..Self::new(seed) }
    }

    pub fn elapsed(&self) -> Duration {
        Duration::from_millis(self.now)
    }

    pub fn trace_hash(&self) -> u64 {
        self.hash
    }

    pub fn note(&mut self, text: String) {
        for byte in text.bytes() {
            self.hash = (self.hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
        if self.trace.len() > 40_000 {
            self.trace.drain(..20_000);
        }
        self.trace.push((self.now, text));
    }

    /// Runs clients and faults for a random number of steps, then stops faults and checks
    /// convergence.
    pub fn run(&mut self) {
        let steps = self.random.usize(20..200);
        for _ in 0..steps {
            self.step();
        }
        self.calm_down();

        // Allow enough time for the scrub to find silent corruption.
        let end = self.now + 3 * u64::try_from(SCRUB.as_millis()).unwrap() + 2 * HOUR;
        while self.now < end {
            let next = (self.now + HOUR).min(end);
            self.pass(next);
        }
        self.check_converged();
    }

    fn step(&mut self) {
        let pause = match self.random.u8(0..10) {
            0..4 => self.random.u64(1..10 * SECOND),
            4..8 => self.random.u64(SECOND..20 * MINUTE),
            _ => self.random.u64(MINUTE..12 * HOUR),
        };
        let until = self.now + pause;
        self.pass(until);
        self.event();
        self.administer();
        self.evict();
        self.pump();
        self.check();
        self.remove_lost();
    }

    /// Advances time to `until`, completing tasks, probing backends and running the scheduler.
    pub fn pass(&mut self, until: u64) {
        loop {
            let work = self.running.peek().map(|Reverse(running)| running.ends);
            let next = work.into_iter().chain(self.later).chain([self.next_turn(), until]);
            let next = next.min().unwrap();
            let next = next.max(self.now).min(until);
            let step = next - self.now;
            self.clock.advance(Duration::from_millis(step));
            self.now = next;
            self.collect();

            if work.is_some_and(|ends| ends <= self.now) {
                self.finish_one();
            } else if self.now >= until {
                break;
            } else {
                self.probe();
            }
            self.pump();
        }

        self.probe();
        self.pump();
    }

    /// Returns the time of the next scheduler tick, at most one check interval away.
    fn next_turn(&self) -> u64 {
        let proven = self.machine.queued_verifications() == 0;
        let pause = match proven && self.places.iter().all(|place| place.up) {
            false => 2 * MINUTE,
            true if self.calm => 30 * MINUTE,
            true if self.namespace.stats().queued > 0 => 5 * MINUTE,
            true => 15 * MINUTE,
        };
        (self.now / pause + 1) * pause
    }

    /// Probes every backend for reachability and free space.
    fn probe(&mut self) {
        let now = self.clock.now();
        let mut backend_table = self.backend_table.write();
        for (number, place) in self.places.iter().enumerate().skip(1) {
            if place.up {
                // Reopen a closed backend, as the daemon does.
                backend_table.opened(&place.id, facts(place), now);
                if self.administrator.is_some() {
                    backend_table.set_usage(&place.id, self.usage(number));
                }
                if place.full {
                    backend_table.failed(&place.id, &error(ErrorKind::Full), now);
                }
            } else {
                backend_table.failed(&place.id, &error(ErrorKind::Unavailable), now);
            }
        }
    }

    /// Runs the scheduler and starts workers until no more work can start.
    pub fn pump(&mut self) {
        for round in 0.. {
            if round > 10_000 {
                self.fail("the scheduler turns for ever");
            }

            if round == 0 {
                self.move_some();
            }

            let turn = self.machine.tick().unwrap();
            // This scans all pins, so run it on only a quarter of the ticks.
            if round == 0 && self.now.is_multiple_of(4) {
                self.check_copy_counts();
            }

            for id in &turn.given_up {
                self.note(format!("given up {id}"));
            }

            let started = self.start_work();
            if !started && !turn.more {
                break;
            }
        }
        self.prove();
    }

    /// Schedules a wake-up for delayed work and checks that the delay is within the batching
    /// window.
    fn wait_until(&mut self, place: usize, until: Timestamp) {
        let pause = since(self.clock.now(), until);
        if pause > Duration::from_secs(self.places[place].gather) {
            self.fail(&format!("work for {} waits for {pause:?}", self.places[place].id));
        }
        let at = self.now + u64::try_from(pause.as_millis()).unwrap() + 1;
        self.later = Some(self.later.map_or(at, |later| later.min(at)));
    }

    fn start_work(&mut self) -> bool {
        let mut started = false;
        self.later = None;
        for place in 0..self.places.len() {
            for worker in 0..WORKERS {
                if self.busy.contains_key(&(place, worker)) {
                    continue;
                }

                let tasks = match self.machine.take(&self.places[place].id, worker) {
                    Taken::Tasks(tasks) => tasks,
                    Taken::Later(until) => {
                        self.wait_until(place, until);
                        continue;
                    }
                    Taken::Empty => continue,
                };

                started = true;
                self.numbers += 1;
                let slow = self.places[place].slow;
                let takes = self.random.u64(10..30 * SECOND) * slow;
                let number = self.numbers;
                let ends = self.now + takes;
                self.busy.insert((place, worker), number);
                self.running.push(Reverse(Running { ends, number, place, worker }));

                // Half of the batches take effect even if a crash interrupts them.
                let early = self.random.bool();
                self.tasks.insert(number, (tasks, early));
            }
        }

        started
    }

    fn finish_one(&mut self) {
        let Some(Reverse(running)) = self.running.pop() else { return };
        self.busy.remove(&(running.place, running.worker));
        let Some((tasks, _)) = self.tasks.remove(&running.number) else { return };
        let outcomes = self.work(running.place, &tasks);
        self.record(running.place, outcomes);
        let roots: Vec<Cid> = tasks.iter().map(|task| task.root).collect();
        self.machine.finished(&self.places[running.place].id, &roots);
        if !self.places[running.place].up {
            self.machine.submit(&roots);
        }
    }

    fn record(&mut self, place: usize, outcomes: Vec<(Cid, Outcome)>) {
        let id = self.places[place].id.clone();
        let before: Vec<Option<CopyState>> =
            outcomes.iter().map(|(root, _)| self.state_at(root, &id)).collect();
        self.machine.record(&id, &outcomes, &mut |_, _, _| {}).unwrap();

        for ((root, outcome), before) in outcomes.iter().zip(before) {
            let after = self.state_at(root, &id);
            self.note(format!("{id} {} {outcome:?}: {before:?} -> {after:?}", short(root)));
            if after == Some(CopyState::Released) && before != after {
                self.check_release(place, root, false);
            }
            if matches!(outcome, Outcome::Failed(_)) {
                self.check_pause(root, &id);
            }
        }
        self.acknowledge();
    }

    /// Returns a pin's record. Decoded records are cached, because the checks read all of them
    /// after every event.
    pub fn content(&self, root: &Cid) -> Option<Rc<ContentRecord>> {
        let row = self.engine.get(&[b"C".as_slice(), &root.to_bytes()].concat()).unwrap()?;
        let mut known = self.decoded.borrow_mut();
        if let Some((of, record)) = known.get(root)
            && *of == row
        {
            return Some(Rc::clone(record));
        }

        let record = Rc::new(self.namespace.content(root).unwrap()?);
        known.insert(*root, (row, Rc::clone(&record)));
        Some(record)
    }

    pub fn state_at(&self, root: &Cid, id: &BackendId) -> Option<CopyState> {
        let record = self.content(root)?;
        record.copies.iter().find(|copy| copy.backend == *id).map(|copy| copy.state)
    }

    /// Verifies some of the replicas that are due.
    fn prove(&mut self) {
        let most = self.random.usize(0..20);
        for (id, root) in self.machine.take_verifications(most) {
            let Some(place) = self.places.iter().position(|place| place.id == id) else { continue };
            // A backend with a budget can afford only some of the reads.
            let looked = if self.places[place].audits && self.random.bool() {
                self.audit(place, &root)
            } else {
                self.read_back(place, &root)
            };
            match looked {
                Some(outcome) => self.record(place, vec![(root, outcome)]),
                // Retry only if the backend is up. An offline one is verified when it returns.
                None if self.places[place].up => self.machine.retry_verification(&id, [&root]),
                None => {}
            }
        }
    }

    pub fn save(&mut self) {
        self.saved = self.engine.state();
        for known in self.contents.values_mut() {
            known.durable = true;
        }
    }

    /// Simulates `kill -9` or a power failure. Unsaved metadata and in-flight tasks are lost,
    /// whether or not the tasks took effect.
    pub fn crash(&mut self) {
        let running: Vec<(usize, Vec<Task>)> = std::mem::take(&mut self.running)
            .into_sorted_vec()
            .into_iter()
            .filter_map(|Reverse(running)| {
                let (tasks, early) = self.tasks.remove(&running.number)?;
                early.then_some((running.place, tasks))
            })
            .collect();

        for (place, tasks) in running {
            // Apply the effect without recording the outcome.
            let sends: Vec<Task> = tasks.into_iter().filter(|t| t.job != Job::Release).collect();
            self.work(place, &sends);
        }

        self.tasks.clear();
        self.busy.clear();
        let known: Vec<(Cid, BackendId)> = self.known_copies();
        self.engine = Arc::new(MemoryEngine::with_state(&self.saved));
        self.counted = None;

        // Pins that were not durable may have left blocks at any location.
        let lost = self.contents.extract_if(.., |_, known| !known.durable);
        self.removed.extend(lost.map(|(root, known)| (root, known.losses)));
        let (namespace, backend_table, machine) =
            open(&self.engine, &self.clock, (&self.places, self.cache), self.random.u64(..));
        (self.namespace, self.backend_table, self.machine) = (namespace, backend_table, machine);

        // An unrecorded replica counts as lost until it is rediscovered.
        let left: BTreeSet<(Cid, BackendId)> = self.known_copies().into_iter().collect();
        for (root, _) in known.iter().filter(|copy| !left.contains(copy)) {
            self.lost(root);
        }
        self.forget_absences();
    }

    /// Returns the replicas that the metadata records as good.
    fn known_copies(&self) -> Vec<(Cid, BackendId)> {
        let copies = |root: &Cid| {
            let record = self.content(root)?;
            Some(record.good_copies().map(|copy| (*root, copy.backend.clone())).collect::<Vec<_>>())
        };
        self.contents.keys().filter_map(copies).flatten().collect()
    }

    pub fn fail(&self, what: &str) -> ! {
        let all = std::env::var_os("CAIRN_TRACE").is_some();
        let from = if all { 0 } else { self.trace.len().saturating_sub(60) };
        let line =
            |(at, text): &(u64, String)| format!("{:>7}.{:03} s  {text}", at / 1000, at % 1000);
        let lines: Vec<String> = self.trace[from..].iter().map(line).collect();
        panic!("seed {}: {what}, after {:?}\n{}", self.seed, self.elapsed(), lines.join("\n"));
    }
}

pub fn short(root: &Cid) -> String {
    let text = root.to_string();
    text[text.len() - 6..].to_owned()
}

pub fn error(kind: ErrorKind) -> BackendError {
    BackendError::new(kind, "a simulated fault")
}

pub fn facts(place: &Location) -> Facts {
    Facts { kind: "sim".into(), domain: place.domain.clone(), durable: true, read_only: false }
}

fn open(
    engine: &Arc<MemoryEngine>,
    clock: &Arc<ManualClock>,
    (places, cache): (&[Location], bool),
    seed: u64,
) -> (Arc<Namespace>, Arc<RwLock<BackendTable>>, Machine) {
    let engine = Arc::clone(engine) as Arc<dyn Engine>;
    let now = clock.now();
    let namespace = Arc::new(Namespace::open(engine, now).unwrap());
    let mut known: BTreeMap<BackendId, BackendRecord> =
        namespace.backend_records().unwrap().into_iter().collect();
    let mut backend_table = BackendTable::new("here".into(), GRACE);
    backend_table.set_local_cache(cache);
    backend_table.set_latest_verifications(namespace.stats().newest);
    for place in places.iter().skip(1).filter(|place| place.member) {
        join(&mut backend_table, place, known.remove(&place.id).unwrap_or_default(), now);
    }

    let backend_table = Arc::new(RwLock::new(backend_table));
    let options = MachineOptions {
        proof_age: Duration::from_hours(24),
        scrub_period: SCRUB,
        // Small enough to be a real sample of the roughly 20 pins.
        sample_contents: 2,
        // In half of the worlds, the replicas exceed the cost ceiling.
        cost_ceiling: seed.is_multiple_of(2).then_some(Micros(1)),
        seed,
        ..MachineOptions::default()
    };

    let clock = Arc::clone(clock) as Arc<dyn Clock>;
    let book = policies::book();
    let names = Arc::clone(&namespace);
    let machine = Machine::new(names, Arc::clone(&backend_table), clock, options, book);
    for place in places {
        machine.queues().lock().limit(&place.id, &settings(place), now);
    }
    machine.load_moves().unwrap();
    (namespace, backend_table, machine)
}
