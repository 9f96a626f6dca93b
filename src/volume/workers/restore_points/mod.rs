//! Creates automatic restore points when the tree comes to rest and while it changes, and removes
//! them as they age.
//!
//! A point is created when the tree has been quiet for a while, so that it precedes the next burst
//! of changes, and periodically while changes continue. Before an expired point is removed, the
//! worker checks whether many files have been lost since. Such a mass change may be an accident or
//! an attack, so the point before it is held, and the user is warned.
//!
//! The worker also advances each backend's whole point. A sweep deletes the versions of files that
//! only removed points needed.

mod accident;
mod expiry;
pub mod mass_change;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Clock, Next, Schedule, Shutdown, Worker};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::input::time::rfc3339_exact;
use cairnfs_base::types::{Cid, Timestamp, grouped, shell_word};
use cairnfs_metadata::{MetadataError, Namespace, PointKind, Points, RestorePoint};
use cairnfs_replication::{Events, HeldCopies, Registry, Replicator, WholePoints};
use cairnfs_store::LocalStore;
use cairnfs_vfs::{BurstSign, Vfs};
use parking_lot::RwLock;

use self::accident::Extent;
use self::mass_change::{Held, LossCounter, Suspect};
use crate::config::{RestorePointsConfig, RuntimeSettings};
use crate::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_mins(1);
/// Minimum interval between sweeps, each of which reads every version.
const SWEEP_INTERVAL: Duration = Duration::from_hours(1);
/// The number of attempts to sweep the deltas, which are versions stored as differences. A new
/// point interrupts an attempt. If all are interrupted, the work is left to the next sweep.
const SWEEP_ATTEMPTS: u32 = 8;
/// An overdue periodic point waits this long after the first change, which may be part of a short
/// burst.
const BURST_GRACE: Duration = Duration::from_mins(1);

/// The changes since the newest point, as far as polling shows them.
#[derive(Default)]
struct UnsavedChanges {
    /// The filesystem's count of modifying requests at the last poll.
    changes: u64,
    /// The metadata's count of commits at the last poll.
    commits: u64,
    /// When the first change was seen.
    first_change: Option<Instant>,
    /// When the latest request was seen. Other changes, such as of access times, are no burst.
    latest_request: Option<Instant>,
}

impl UnsavedChanges {
    fn poll(&mut self, vfs: &Vfs) {
        let changes = vfs.bursts().changes();
        let commits = vfs.namespace().commits();
        let now = Instant::now();
        if changes != self.changes {
            self.latest_request = Some(now);
        }

        if changes != self.changes || commits != self.commits {
            self.first_change.get_or_insert(now);
        }
        self.changes = changes;
        self.commits = commits;
    }

    /// Notes that the newest point has all changes.
    fn clear(&mut self) {
        self.first_change = None;
        self.latest_request = None;
    }
}

/// When a mass change is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Warning {
    AtOnce,
    AtItsEnd,
}

/// The state that the worker thread keeps between polls.
struct WorkerState {
    mountpoint: Option<PathBuf>,
    last_sweep: Option<Instant>,
    /// When a poll failed, until the retry is due.
    failed_at: Option<Instant>,
    unsaved: UnsavedChanges,
    losses: LossCounter,
    /// Uploads the versions of files that held points need.
    held_copies: HeldCopies,
    /// The points as of the last time that their cached directory listings were invalidated.
    listed: Arc<Points>,
}

/// Maintains the automatic restore points of a volume.
pub struct RestorePointKeeper {
    namespace: Arc<Namespace>,
    store: Arc<LocalStore>,
    vfs: Weak<Vfs>,
    registry: Arc<Registry>,
    replicator: Arc<Replicator>,
    whole_points: Arc<WholePoints>,
    events: Events,
    clock: Arc<dyn Clock>,
    runtime_settings: Arc<RwLock<RuntimeSettings>>,
    shutdown: Shutdown,
    config: RestorePointsConfig,
    /// The creation of the volume folder, from which the first interval counts.
    created: Timestamp,
    dir: PathBuf,
}

impl RestorePointKeeper {
    pub fn new(volume: &Volume) -> Self {
        Self {
            namespace: Arc::clone(&volume.namespace),
            store: Arc::clone(&volume.store),
            vfs: Arc::downgrade(&volume.vfs),
            registry: Arc::clone(&volume.registry),
            replicator: Arc::clone(&volume.replicator),
            whole_points: Arc::clone(&volume.whole_points),
            events: volume.events.clone(),
            clock: Arc::clone(&volume.clock),
            runtime_settings: Arc::clone(&volume.runtime_settings),
            shutdown: volume.shutdown.clone(),
            config: volume.restore_points,
            created: volume.identity.created,
            dir: volume.dir.clone(),
        }
    }

    /// Creates a point if one is due, so that it precedes the changes of this mount, and starts the
    /// thread.
    pub fn start(self, vfs: &Arc<Vfs>, mountpoint: Option<PathBuf>) -> std::io::Result<()> {
        if self.config.interval().is_some() {
            vfs.bursts().enable(self.config.quiet());
        }

        if let Err(error) = self.create_at_mount(vfs) {
            tracing::warn!(%error, "cannot create a restore point");
        }

        let activity = self.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, self.shutdown.clone(), activity);
        let mut state = self.initial_state(mountpoint);

        Worker::new("cairn-points").every(schedule, move || {
            if let Err(error) = self.poll(&mut state) {
                tracing::warn!(%error, "cannot maintain the restore points; retrying");
                state.failed_at.get_or_insert_with(Instant::now);
            }
            Next::Continue
        })
    }

    fn initial_state(&self, mountpoint: Option<PathBuf>) -> WorkerState {
        WorkerState {
            mountpoint,
            last_sweep: None,
            failed_at: None,
            unsaved: UnsavedChanges::default(),
            losses: LossCounter::default(),
            held_copies: HeldCopies::new(&self.replicator),
            listed: self.namespace.points.list(),
        }
    }

    /// Creates, advances and removes the points that are due, and sweeps at intervals.
    fn poll(&self, state: &mut WorkerState) -> Result<()> {
        let Some(vfs) = self.vfs.upgrade() else { return Ok(()) };
        if self.registry.is_fenced() {
            return Ok(());
        }

        // A point that a request has begun blocks eviction and garbage collection, so it is
        // finished even while the other work waits for its retry.
        let finished = vfs.finish_restore_point().map_err(failed);
        state.failed_at.take_if(|time| time.elapsed() >= RETRY_DELAY);
        if state.failed_at.is_some() {
            return finished;
        }

        let created = finished.and_then(|()| self.create_if_due(&vfs, &mut state.unsaved));

        // Removal frees space, so it runs even if the creation has failed.
        let advanced = self.advance_whole_points();
        let mountpoint = state.mountpoint.as_deref();
        let removed = self.expire_points(&vfs, &mut state.losses, mountpoint, Warning::AtItsEnd);
        let replicated = state.held_copies.step().map_err(failed);

        let points = self.namespace.points.list();
        if !Arc::ptr_eq(&state.listed, &points) {
            state.listed = points;
            vfs.invalidate_point_listings();
        }
        drop(vfs);

        removed.and(created).and(advanced).and(replicated)?;
        self.sweep_if_due(&mut state.last_sweep)
    }

    fn sweep_if_due(&self, last_sweep: &mut Option<Instant>) -> Result<()> {
        let saved = match last_sweep {
            Some(last) if last.elapsed() < SWEEP_INTERVAL => return Ok(()),
            Some(_) => self.namespace.points.save_mounted_time().map_err(failed),
            None => Ok(()),
        };
        let swept = saved.and_then(|()| self.sweep());
        *last_sweep = Some(Instant::now());
        swept
    }

    fn advance_whole_points(&self) -> Result<()> {
        match self.config.interval() {
            Some(interval) => self.whole_points.step(interval).map_err(failed),
            None => self.end_whole_points_if_off(),
        }
    }

    /// Returns whether the interval has passed since the newest point.
    fn is_overdue(&self, interval: Duration) -> bool {
        let last =
            self.namespace.points.list().all.last().map_or(self.created, |last| last.created);
        // The distance also counts backwards, so that a clock that was set back stops nothing.
        Duration::from_nanos(self.clock.now().as_nanos().abs_diff(last.as_nanos())) >= interval
    }

    fn create_at_mount(&self, vfs: &Vfs) -> Result<()> {
        let Some(interval) = self.config.interval() else { return Ok(()) };
        let has_files = self.config.quiet().is_some() && self.namespace.stats().files > 0;
        if (has_files || self.is_overdue(interval)) && vfs.unchanged_point_state()?.is_none() {
            vfs.create_restore_point(PointKind::BeforeBurst)?;
        }
        Ok(())
    }

    fn create_if_due(&self, vfs: &Vfs, unsaved: &mut UnsavedChanges) -> Result<()> {
        unsaved.poll(vfs);
        let Some(interval) = self.config.interval() else { return Ok(()) };
        let Some(first_change) = unsaved.first_change else { return Ok(()) };

        let is_quiet = match (self.config.quiet(), unsaved.latest_request) {
            (Some(quiet), Some(latest)) => latest.elapsed() >= quiet,
            _ => false,
        };
        let differs_from_newest_point = vfs.unchanged_point_state()?.is_none();
        if differs_from_newest_point {
            // Points before bursts are rate-limited, so each takes a permit.
            let kind = if is_quiet && vfs.bursts().take_permit(BurstSign::Strong) {
                PointKind::BeforeBurst
            } else if self.is_overdue(interval)
                && first_change.elapsed() >= interval.min(BURST_GRACE)
            {
                PointKind::Periodic
            } else {
                // An idle volume is not polled, so it stays awake until it has its point.
                if unsaved.latest_request.is_some() && self.config.quiet().is_some() {
                    self.registry.activity().note();
                }
                return Ok(());
            };
            vfs.create_restore_point(kind)?;
            unsaved.commits = self.namespace.commits();
            unsaved.clear();
        } else if is_quiet || self.config.quiet().is_none() || unsaved.latest_request.is_none() {
            // The tree still equals the newest point. A request that was counted may be about to
            // change it, so the changes are forgotten only after the quiet time, if there is one.
            unsaved.clear();
        }

        Ok(())
    }

    /// Holds the point before a mass change, and sends a warning with the command that undoes it.
    fn report_mass_change(
        &self,
        losses: &mut LossCounter,
        change: Suspect,
        mountpoint: Option<&Path>,
    ) -> Result<()> {
        let held = losses.hold(&self.namespace, change);
        let extent_of = |held: Held| Ok((Extent::of(&self.namespace, held.point.number)?, held));
        let (extent, Held { point, lost_files, earlier, has_ended }) =
            match held.and_then(extent_of) {
                // The user has just removed it.
                Err(MetadataError::NotFound) => return Ok(()),
                held => held?,
            };

        // The command must be one line of text, so it names only as much of the path as is that.
        let names = extent.directory.iter().filter(|_| has_ended);
        let is_plain = |name: &&str| !name.contains(char::is_control);
        let mut folder = mountpoint.unwrap_or(Path::new("/")).to_owned();
        folder
            .extend(names.map_while(|name| str::from_utf8(name.as_bytes()).ok().filter(is_plain)));
        let quoted = |path: &Path| shell_word(&path.to_string_lossy());
        let volume = if mountpoint.is_some() {
            String::new()
        } else {
            format!(" --volume {}", quoted(&self.dir))
        };
        let choice = match (extent.is_deletion, has_ended) {
            (true, _) => "--only-deleted".to_owned(),
            (false, true) => {
                format!("--keep-newer --changed-before {}", rfc3339_exact(self.clock.now()))
            }
            (false, false) => "--keep-newer".to_owned(),
        };

        let name = point.name();
        let lost = grouped(lost_files);
        let total = grouped(point.files);
        let gaps =
            if point.is_incomplete { ", but has lost some files to a full disk" } else { "" };
        let earlier = earlier.map(|point| {
            format!(", and so does {}, in case the damage began earlier", point.name())
        });
        let detail = format!(
            "at least {lost} of {total} files were overwritten or deleted. The restore point before \
             that stays for a week{gaps}{}; to go back, run: cairn restore {}{volume} --at {name} {choice}",
            earlier.unwrap_or_default(),
            quoted(&folder)
        );
        tracing::warn!("{detail}");
        self.events.warn_of_mass_change(&name, &detail);
        self.namespace.engine().persist().map_err(failed)
    }

    pub fn remove_expired(&self) -> Result<()> {
        let Some(vfs) = self.vfs.upgrade() else { return Ok(()) };
        self.expire_points(&vfs, &mut LossCounter::default(), None, Warning::AtOnce)
    }

    /// Looks for a mass change, and then removes the points that have expired and do not precede
    /// one.
    fn expire_points(
        &self,
        vfs: &Vfs,
        losses: &mut LossCounter,
        mountpoint: Option<&Path>,
        warning: Warning,
    ) -> Result<()> {
        let keep_s = self.runtime_settings.read().replication.collect_grace_s;
        let points = self.namespace.points.list();
        let is_on = self.config.interval().is_some();
        let mut expired = expiry::expired(&points.all, points.clock.seconds(), keep_s, is_on);

        if is_on {
            let suspect_point = losses.suspect(&self.namespace).map(|suspect| suspect.point);
            let is_expiring = expired.iter().any(|number| Some(*number) != suspect_point);
            if !losses.update(vfs, is_expiring)? {
                // An idle volume is not polled, so keep it awake until the losses have been
                // counted.
                if losses.needs_recount(vfs) {
                    self.registry.activity().note();
                }
                return Ok(());
            }

            let suspect = losses.suspect(&self.namespace);
            if warning == Warning::AtItsEnd && losses.awaits_end(suspect) {
                self.registry.activity().note();
                return Ok(());
            }

            if let Some(suspect) = suspect {
                expired.retain(|number| *number != suspect.point);
                if suspect.is_mass_change {
                    self.report_mass_change(losses, suspect, mountpoint)?;
                    let points = self.namespace.points.list();
                    let held =
                        points.all.iter().filter(|point| point.is_kept(points.clock.seconds()));
                    held.for_each(|point| expired.retain(|number| *number != point.number));
                }
            }
        }

        self.namespace.points.remove(&expired).map(drop).map_err(failed)
    }

    /// Ends the whole points if restore points are off, since they could never advance. A recovery
    /// then falls back on each file's earlier content instead, so a backend keeps its whole point
    /// until it has all present data.
    pub fn end_whole_points_if_off(&self) -> Result<()> {
        let has_backend_points =
            self.namespace.points.list().finished().any(RestorePoint::serves_backend);
        if self.config.interval().is_some() || !has_backend_points {
            return Ok(());
        }

        for (id, _) in self.registry.reachable() {
            if self.whole_points.has_caught_up(&id) {
                self.whole_points.abandon(&id)?;
            }
        }
        Ok(())
    }

    /// Removes every automatic point that the user does not hold, and returns their number.
    pub fn remove_all(&self) -> Result<u64> {
        self.remove_automatic(|_| true)
    }

    /// Like [`Self::remove_all`], but keeps the points before mass changes. It first looks for one
    /// that has not been noticed yet.
    pub fn remove_all_but_holds(&self) -> Result<u64> {
        self.remove_expired()?;
        let now_s = self.namespace.points.list().clock.seconds();
        self.remove_automatic(|point| !point.is_kept(now_s))
    }

    fn remove_automatic(&self, is_chosen: impl Fn(&RestorePoint) -> bool) -> Result<u64> {
        let points = self.namespace.points.list();
        let automatic = points.all.iter().filter(|point| !point.is_pinned() && is_chosen(point));
        let numbers: Vec<u64> = automatic.map(|point| point.number).collect();
        self.namespace.points.remove(&numbers).map_err(failed)
    }

    /// Deletes the versions and deltas of removed points, and updates the references of held ones.
    pub fn sweep(&self) -> Result<()> {
        let is_cancelled = || self.shutdown.is_triggered();
        self.namespace.versions.sweep_versions(self.clock.now(), &is_cancelled)?;
        let is_local = |block: &Cid| {
            self.store.contains(block).map_err(|error| MetadataError::Storage(error.to_string()))
        };
        for _ in 0..SWEEP_ATTEMPTS {
            if self.namespace.deltas.sweep_deltas(self.clock.now(), &is_local)? {
                break;
            }
            let Some(vfs) = self.vfs.upgrade() else { break };
            vfs.finish_restore_point()?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::{Ino, Name};

    use super::*;
    use crate::{CreateOptions, VolumeMode};

    #[test]
    fn begun_point_is_finished_while_a_retry_is_awaited() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("volume");
        Volume::create(&dir, &CreateOptions::new(Vec::new())).unwrap();
        let volume = Volume::open(&dir, &VolumeMode::default()).unwrap();
        let keeper = RestorePointKeeper::new(&volume);
        let mut state = keeper.initial_state(None);
        state.failed_at = Some(Instant::now());

        volume.vfs.bursts().enable(Some(Duration::ZERO));
        volume.write_file("file", b"data").unwrap();
        volume.vfs.unlink(Ino::ROOT, &Name::new("file").unwrap()).unwrap();
        assert!(volume.store.begin_collection().is_none(), "the removal has begun a point");

        keeper.poll(&mut state).unwrap();
        assert!(volume.store.begin_collection().is_some(), "the point still blocks eviction");
        assert!(state.last_sweep.is_none(), "the other work has not waited");
        volume.close().unwrap();
    }
}
