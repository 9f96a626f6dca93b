//! Applies the rule for contents that exist nowhere while the volume is mounted.
//!
//! `replication::recovery::lost` has the rule, and this worker decides when its steps run. It reads
//! only counters while every content has a good replica.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Next, Schedule, Shutdown, Worker};
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::Namespace;
use cairnfs_replication::{Registry, ReplicationError, Replicator};

use crate::handle::Volume;
use crate::workers::attempts::Attempts;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the same backends are asked for the lost contents again.
const REPEAT_INTERVAL: Duration = Duration::from_hours(24);
/// A step that scans the metadata is followed by a pause of this many times its duration.
const PAUSE_FACTOR: u32 = 50;

/// Starts the thread, which runs until shutdown.
pub(super) fn start(volume: &Volume) -> std::io::Result<()> {
    let mut watcher = LossWatcher {
        namespace: Arc::clone(&volume.namespace),
        registry: Arc::clone(&volume.registry),
        replicator: Arc::clone(&volume.replicator),
        shutdown: volume.shutdown.clone(),
        round: Round::new(Vec::new()),
        next_write_off: Instant::now(),
        write_off_commits: None,
    };

    let activity = volume.registry.activity().clone();
    let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
    Worker::new("cairn-lost").every(schedule, move || {
        watcher.poll();
        Next::Continue
    })
}

/// The work on one set of reachable backends. It starts over when one comes or goes, and daily.
struct Round {
    backends: Vec<BackendId>,
    start: Instant,
    /// The backends that have not been asked for the lost contents yet.
    unasked: Vec<BackendId>,
    queries: Attempts,
    has_searched: bool,
    searches: Attempts,
    /// The contents without a good replica of which every block was found.
    readable: HashSet<Cid>,
}

impl Round {
    fn new(backends: Vec<BackendId>) -> Self {
        Self {
            unasked: backends.clone(),
            backends,
            start: Instant::now(),
            queries: Attempts::default(),
            has_searched: false,
            searches: Attempts::default(),
            readable: HashSet::new(),
        }
    }
}

struct LossWatcher {
    namespace: Arc<Namespace>,
    registry: Arc<Registry>,
    replicator: Arc<Replicator>,
    shutdown: Shutdown,
    round: Round,
    /// The earliest time of the next scan for lost contents that no file has any more.
    next_write_off: Instant,
    /// The metadata's count of commits when the last such scan began.
    write_off_commits: Option<u64>,
}

impl LossWatcher {
    fn poll(&mut self) {
        if self.registry.is_fenced() {
            return;
        }

        let reachable: Vec<_> = self.registry.reachable().into_iter().map(|(id, _)| id).collect();
        if reachable != self.round.backends || self.round.start.elapsed() >= REPEAT_INTERVAL {
            self.round = Round::new(reachable);
        }

        self.ask_backends();
        self.search();
        self.write_off();
    }

    /// Asks each backend once for the contents that are known to be lost.
    fn ask_backends(&mut self) {
        let losses = self.replicator.lost_contents();
        let registry = &self.registry;
        let Round { unasked, queries, .. } = &mut self.round;
        queries.run(|| {
            unasked.retain(|id| {
                registry.get(id).is_some_and(|backend| !has_succeeded(losses.look_on(id, &backend)))
            });
            unasked.is_empty()
        });
    }

    /// Returns the number of files that have no good replica, and are not known to be lost. The new
    /// files in a cache have no replica record either, and do not count.
    fn suspect_files(&self) -> u64 {
        let is_cache = self.registry.is_local_cache();
        self.namespace.holdings.coverage().files(|holders| {
            holders.copies.is_empty() && !holders.is_lost && (holders.all_bad || !is_cache)
        })
    }

    /// Searches once in each round, and again at growing intervals while any file is suspect.
    fn search(&mut self) {
        if self.round.has_searched && self.suspect_files() == 0 {
            self.round.searches = Attempts::default();
            return;
        }

        let mut searches = std::mem::take(&mut self.round.searches);
        searches.run(|| {
            let is_cancelled = || self.shutdown.is_triggered();
            let losses = self.replicator.lost_contents();
            self.round.has_searched =
                has_succeeded(losses.search_blocks(&mut self.round.readable, &is_cancelled));
            self.round.has_searched && self.suspect_files() == 0
        });
        self.round.searches = searches;
    }

    /// Writes off the lost contents whose last file has been deleted or overwritten.
    fn write_off(&mut self) {
        let commits = self.namespace.commits();
        let has_lost_files =
            self.namespace.holdings.coverage().files(|holders| holders.is_lost) > 0;
        if !has_lost_files || self.write_off_commits == Some(commits) {
            return;
        }

        let start = Instant::now();
        if start < self.next_write_off {
            // An idle volume is not polled.
            self.registry.activity().note();
            return;
        }

        let written_off = self.replicator.lost_contents().write_off_unused();
        self.write_off_commits = has_succeeded(written_off.map_err(Into::into)).then_some(commits);
        self.next_write_off = Instant::now() + start.elapsed() * PAUSE_FACTOR;
    }
}

/// Logs the failure of a step, which is repeated later.
fn has_succeeded(result: Result<(), ReplicationError>) -> bool {
    match result {
        Ok(()) => true,
        Err(ReplicationError::ShuttingDown) => false,
        Err(error) => {
            tracing::warn!(%error, "cannot look for the files that have no good copy; retrying later");
            false
        }
    }
}
