//! Shows the alarms of a mount on its user's desktop, once for each condition.
//!
//! A *condition* is an alarm, or a mass change of files that a restore point can still undo. The
//! conditions that were shown are kept in the volume directory, so a restart does not repeat them.
//! A notification names no file, because a locked screen may show it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::state::DaemonState;
use crate::runtime::{Worker, desktop, if_exists, replace_file};
use crate::types::{Suggestion, printable};
use crate::volume::Volume;
use crate::volume::safety::{MASS_CHANGE_TITLE, alarm_title};

const FILE: &str = "notified.json";
const FILE_MODE: u32 = 0o600;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failed notification doubles up to this. Failures can be permanent: a server
/// may have a session bus, but nothing that shows messages.
const LONGEST_PAUSE: Duration = Duration::from_mins(10);

/// The description of each condition, by a key that stays the same while it lasts.
type Conditions = BTreeMap<String, String>;

fn conditions_of(volume: &Volume) -> Conditions {
    let mut conditions = Conditions::new();
    for alarm in volume.events.alarms() {
        // All damaged files have one title, and so are one condition.
        let title = alarm_title(alarm.kind.as_str(), &alarm.subject);
        conditions.insert(title.clone(), title);
    }

    // After a mass change, the restore point before it is held, and records the lost files.
    let points = volume.namespace.points.list();
    let held = points.all.iter().filter(|point| point.is_held(points.clock.seconds()));
    for point in held.filter(|point| point.lost_files.is_some()) {
        conditions.insert(point.name(), MASS_CHANGE_TITLE.to_owned());
    }
    conditions
}

/// Remembers which conditions have been shown for one mount.
struct Notifier {
    mountpoint: PathBuf,
    file: PathBuf,
    shown: Conditions,
}

impl Notifier {
    fn new(volume: &Path, mountpoint: &Path) -> Self {
        let file = volume.join(FILE);
        // Without the record, the conditions are shown again.
        let stored = std::fs::read(&file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Self { mountpoint: mountpoint.to_owned(), file, shown: stored.unwrap_or_default() }
    }

    /// Shows one notification for the conditions that are new, and saves the present ones.
    fn update(&mut self, present: Conditions) -> io::Result<()> {
        if present == self.shown {
            return Ok(());
        }

        let unshown = present.iter().filter(|(key, _)| !self.shown.contains_key(*key));
        let mut lines: Vec<String> = unshown.map(|(_, title)| format!("{title}.")).collect();
        if !lines.is_empty() {
            let name = self.mountpoint.file_name().unwrap_or_default().to_string_lossy();
            let status = Suggestion::cairn("status").path(&self.mountpoint);
            lines.push(format!("For the next step, run: {}", status.line()));
            desktop::notify(&format!("{} needs attention", printable(&name)), &lines.join("\n"))?;
        }

        self.shown = present;
        if self.shown.is_empty() {
            return if_exists(std::fs::remove_file(&self.file)).map(drop);
        }
        replace_file(&self.file, &serde_json::to_vec(&self.shown)?, FILE_MODE)
    }
}

/// Starts to show the alarms, if this process belongs to a user's session.
pub(super) fn start(state: &DaemonState, volume: &Path, mountpoint: &Path) -> io::Result<()> {
    if !desktop::has_session_bus() {
        return Ok(());
    }
    let mut notifier = Notifier::new(volume, mountpoint);
    let volume = state.volume_ref();
    let stop = state.stop_signal.triggered.clone();

    Worker::new("cairn-desktop").run(move || {
        let mut pause = CHECK_INTERVAL;
        while !stop.wait(pause) {
            let Some(present) = volume.upgrade().map(|volume| conditions_of(&volume)) else {
                continue;
            };
            pause = match notifier.update(present) {
                Ok(()) => CHECK_INTERVAL,
                Err(error) => {
                    tracing::info!(%error, "cannot show an alarm on the desktop");
                    LONGEST_PAUSE.min(pause * 2)
                }
            };
        }
    })
}
