//! Shows the alarms of a mount on its user's desktop, once for each condition.
//!
//! A *condition* is an alarm, or a mass change of files that a restore point can still undo. The
//! conditions that were shown are kept in the volume directory, so a restart does not repeat them.
//! A notification names no file, because a locked screen may show it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cairnfs_base::runtime::{Worker, desktop, if_exists, replace_file};
use cairnfs_base::types::{Suggestion, printable};
use cairnfs_volume::Volume;
use cairnfs_volume::safety::{MASS_CHANGE_TITLE, alarm_title};

use super::state::DaemonState;

const STATE_FILE: &str = "notified.json";
const STATE_FILE_MODE: u32 = 0o600;
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a failed notification doubles up to this. Failures can be permanent: a server
/// may have a session bus, but nothing that shows messages.
const MAX_PAUSE: Duration = Duration::from_mins(10);

/// The description of each condition, by a key that stays the same while it lasts.
type Conditions = BTreeMap<String, String>;

/// Returns the conditions that need attention now.
fn conditions_of(volume: &Volume) -> Conditions {
    let mut conditions = Conditions::new();
    for alarm in volume.events.alarms() {
        // All damaged files have one title, and so are one condition.
        let title = alarm_title(alarm.kind.as_str(), &alarm.subject);
        conditions.insert(title.clone(), title);
    }

    // After a mass change, the restore point before it is held (protected from expiry), and records
    // the lost files.
    let points = volume.namespace.points.list();
    let held_points = points.all.iter().filter(|point| point.is_held(points.clock.seconds()));
    for point in held_points.filter(|point| point.lost_files.is_some()) {
        conditions.insert(point.name(), MASS_CHANGE_TITLE.to_owned());
    }
    conditions
}

/// Remembers which conditions have been shown for one mount.
struct Notifier {
    mountpoint: PathBuf,
    state_file: PathBuf,
    shown: Conditions,
}

impl Notifier {
    fn new(volume_dir: &Path, mountpoint: &Path) -> Self {
        let state_file = volume_dir.join(STATE_FILE);
        // Without the record, the conditions are shown again.
        let stored =
            std::fs::read(&state_file).ok().and_then(|json| serde_json::from_slice(&json).ok());
        Self { mountpoint: mountpoint.to_owned(), state_file, shown: stored.unwrap_or_default() }
    }

    /// Shows one notification for the conditions that are new, and saves the current ones.
    fn update(&mut self, current: Conditions) -> io::Result<()> {
        if current == self.shown {
            return Ok(());
        }

        let new_conditions = current.iter().filter(|(key, _)| !self.shown.contains_key(*key));
        let mut lines: Vec<String> = new_conditions.map(|(_, title)| format!("{title}.")).collect();
        if !lines.is_empty() {
            let name = self.mountpoint.file_name().unwrap_or_default().to_string_lossy();
            let status = Suggestion::cairn("status").path(&self.mountpoint);
            lines.push(format!("For the next step, run: {}", status.line()));
            desktop::notify(&format!("{} needs attention", printable(&name)), &lines.join("\n"))?;
        }

        self.shown = current;
        if self.shown.is_empty() {
            return if_exists(std::fs::remove_file(&self.state_file)).map(drop);
        }
        replace_file(&self.state_file, &serde_json::to_vec(&self.shown)?, STATE_FILE_MODE)
    }
}

/// Starts to show the alarms, if this process belongs to a user's session.
pub(super) fn start(state: &DaemonState, volume_dir: &Path, mountpoint: &Path) -> io::Result<()> {
    if !desktop::has_session_bus() {
        return Ok(());
    }
    let mut notifier = Notifier::new(volume_dir, mountpoint);
    let volume = state.volume_ref();
    let stop = state.stop_signal.triggered.clone();

    Worker::new("cairn-desktop").run(move || {
        let mut pause = CHECK_INTERVAL;
        while !stop.wait(pause) {
            let Some(current) = volume.upgrade().map(|volume| conditions_of(&volume)) else {
                continue;
            };
            pause = match notifier.update(current) {
                Ok(()) => CHECK_INTERVAL,
                Err(error) => {
                    tracing::info!(%error, "cannot show an alarm on the desktop");
                    MAX_PAUSE.min(pause * 2)
                }
            };
        }
    })
}
