//! The thread that starts the schedules of a mounted volume when they are due.
//!
//! The volume's writer runs every schedule. Any other machine runs only those whose backup target
//! is one of its own directories, but still raises the alarms of every schedule that it knows
//! about.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_archive::backup::schedule::{ScheduleSpec, ScheduleTask};
use cairnfs_base::runtime::{Next, Schedule, Worker};
use cairnfs_base::types::error::Result;
use cairnfs_volume::Volume;
use cairnfs_volume::config::Config;
use cairnfs_volume::schedule_log::{ALARM_PREFIX, NODE_SEPARATOR};
use cairnfs_volume::settings::shared::is_shared;

use super::faults::{update_alarms, update_remote_alarms};
use super::removable::is_away;
use super::run::Permit;
use crate::backup::interruption::Interruption;
use crate::backup::target::settings;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// The client pid of a run that no process has requested.
const NO_CLIENT: i32 = 0;

/// The state of the scheduler's thread.
pub struct Scheduler {
    mountpoint: Option<PathBuf>,
    is_writer: bool,
    specs: Vec<ScheduleSpec>,
    /// Identifies the version of `cairn.toml` that was read last.
    config_stamp: Option<FileStamp>,
}

/// The attributes of a file that change whenever it is edited or replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileStamp {
    ino: u64,
    ctime_s: i64,
    ctime_ns: i64,
}

impl Scheduler {
    /// Starts the thread. Each run gets a thread of its own, so that a long backup delays no
    /// snapshot.
    pub fn start(
        volume: &Arc<Volume>,
        mountpoint: Option<PathBuf>,
        is_writer: bool,
    ) -> std::io::Result<()> {
        let activity = volume.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
        let volume = Arc::downgrade(volume);
        let mut scheduler = Self { mountpoint, is_writer, specs: Vec::new(), config_stamp: None };
        Worker::new("cairn-schedule").every(schedule, move || {
            let Some(volume) = volume.upgrade() else { return Next::Stop };
            scheduler.reload(&volume);
            update_remote_alarms(&volume);
            let Err(error) = scheduler.start_due(&volume) else { return Next::Continue };
            tracing::warn!(%error, "cannot start a scheduled run; retrying");
            Next::Backoff(RETRY_DELAY)
        })
    }

    /// Reads the schedules if the file has changed. While it is invalid, the previous ones stay.
    fn reload(&mut self, volume: &Volume) {
        let file = std::fs::metadata(Config::path(&volume.dir));
        let config_stamp = file.ok().map(|file| FileStamp {
            ino: file.ino(),
            ctime_s: file.ctime(),
            ctime_ns: file.ctime_nsec(),
        });
        let has_changed = config_stamp != self.config_stamp;
        self.config_stamp = config_stamp;
        if !has_changed || config_stamp.is_none() {
            return;
        }

        match settings(volume) {
            Ok(settings) => self.specs = settings.schedules,
            Err(error) => {
                tracing::warn!(%error, "cannot read the schedules; the previous ones stay in effect");
                return;
            }
        }

        self.clear_alarms_of_removed_schedules(volume);
    }

    /// Clears the alarms of this machine's schedules that no longer exist. The alarm of another
    /// node's schedule has [`NODE_SEPARATOR`] in its subject, and is left alone.
    fn clear_alarms_of_removed_schedules(&self, volume: &Volume) {
        for alarm in volume.events.alarms() {
            let Some(name) = alarm.subject.strip_prefix(ALARM_PREFIX) else { continue };
            let is_remote = name.contains(NODE_SEPARATOR);
            if !is_remote && self.specs.iter().all(|spec| spec.name != name) {
                volume.events.clear(alarm.kind, &alarm.subject);
            }
        }
    }

    /// Returns whether this machine may run a schedule now. On a machine that does not write, a
    /// backup waits while the tree is out of date, and becomes overdue if that lasts.
    fn may_run(&self, volume: &Volume, spec: &ScheduleSpec) -> bool {
        let has_current_source =
            || spec.task != ScheduleTask::Backup || volume.staleness().is_none();
        let can_write = self.is_writer && !volume.vfs.is_frozen();
        can_write || (!is_shared(spec) && has_current_source())
    }

    /// Updates the alarms of each schedule, and starts those that are due and not running.
    fn start_due(&self, volume: &Arc<Volume>) -> Result<()> {
        for spec in &self.specs {
            let may_run = self.may_run(volume, spec);
            update_alarms(volume, spec, may_run)?;
            if !may_run {
                continue;
            }

            let now = volume.clock.now();
            let timing = spec.timing()?;
            let is_due = || {
                let next = volume
                    .schedule_log
                    .read(spec, now, |record| record.next(spec.task, timing, now));
                next.seconds <= now.seconds
            };
            if !is_due() || is_away(volume, spec) {
                continue;
            }
            let is_interrupted = Interruption::of_client(volume, NO_CLIENT).cause()?.is_some();
            if is_interrupted {
                continue;
            }

            let Ok(permit) = Permit::acquire(volume, spec) else { continue };
            // Checked again, because a run may have ended in between.
            if !is_due() {
                continue;
            }

            let mountpoint = self.mountpoint.clone();
            let name = spec.name.clone();
            let run = move || {
                if let Err(error) = permit.run(mountpoint.as_deref(), NO_CLIENT, &mut |_| {}) {
                    tracing::warn!(%error, schedule = name, "a scheduled run did not succeed");
                }
            };
            Worker::new("cairn-scheduled").run(run)?;
        }

        Ok(())
    }
}
