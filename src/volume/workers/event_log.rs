//! The threads that maintain the event log.
//!
//! New events are *flushed* from memory to the metadata. From time to time they are sealed into an
//! immutable file. Sealed files are uploaded to the backends, and expire by age and size.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Activity, Clock, Next, Schedule, Shutdown, Worker};
use cairnfs_metadata::{EventLog, Retention};
use cairnfs_replication::{EventFiles, Events};

use crate::config::EventsConfig;

/// Pause between two attempts to upload sealed files.
const UPLOAD_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which events are flushed to the metadata.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// The time for which urgent events are batched before a flush.
const URGENT_BATCH_DELAY: Duration = Duration::from_millis(50);

/// Interval between checks for events to seal or expire.
const RETENTION_INTERVAL: Duration = Duration::from_secs(30);

/// The components that the event log threads use.
pub(crate) struct EventLogWorker {
    pub events: Events,
    pub log: Arc<EventLog>,
    pub files: EventFiles,
    pub config: EventsConfig,
    pub clock: Arc<dyn Clock>,
    pub shutdown: Shutdown,
    pub activity: Activity,
}

impl EventLogWorker {
    /// Starts two threads: one flushes events, and one uploads sealed files to the backends.
    pub fn start(self) -> std::io::Result<()> {
        let Self { events, log, files, config, clock, shutdown, activity } = self;

        let upload_log = Arc::clone(&log);
        let schedule = Schedule::new(UPLOAD_INTERVAL, shutdown.clone(), activity.clone());
        Worker::new("cairn-events-out").every(schedule, move || {
            files.synchronize(&upload_log);
            Next::Continue
        })?;

        Worker::new("cairn-events").run(move || {
            let retention = Retention { days: config.keep_days, bytes: config.keep_bytes.into() };
            let mut last_retention: Option<Instant> = None;
            while !shutdown.is_triggered() {
                // An idle volume sleeps until it is woken. An active one flushes at intervals.
                if !activity.sleep() {
                    events.wait_for_urgent(FLUSH_INTERVAL);
                }

                if shutdown.wait(URGENT_BATCH_DELAY) {
                    break;
                }

                events.flush();
                if last_retention.is_none_or(|last| last.elapsed() >= RETENTION_INTERVAL) {
                    last_retention = Some(Instant::now());
                    seal_and_expire(&log, retention, clock.as_ref());
                }
            }
        })
    }
}

fn seal_and_expire(log: &EventLog, retention: Retention, clock: &dyn Clock) {
    if let Err(error) = log.seal_if_due(clock.now()) {
        tracing::error!(%error, "cannot seal the event log; retrying");
    }
    if let Err(error) = log.retain(retention, clock.now()) {
        tracing::error!(%error, "cannot remove expired events; retrying");
    }
}
