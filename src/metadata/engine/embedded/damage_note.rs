//! Records in a file that a read has found a damaged table.
//!
//! Damage shows only when the affected part is read. With the note, later sessions can report it at
//! once, even if they never read that part.

use std::path::{Path, PathBuf};
use std::{fs, io};

use cairnfs_base::runtime::if_exists;
use parking_lot::Mutex;

/// The name of the note in the engine's directory.
pub(super) const FILE: &str = "damage.txt";

/// The description of the first damage that was found, in memory and in its file.
pub(super) struct DamageNote {
    path: PathBuf,
    text: Mutex<Option<String>>,
}

impl DamageNote {
    /// Loads the note from the engine's directory `dir`, if an earlier session left one.
    pub fn load(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let stored = if_exists(fs::read(&path))?;
        let text = stored.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok(Self { path, text: Mutex::new(text) })
    }

    /// Returns the description of the first damage, if any was recorded.
    pub fn get(&self) -> Option<String> {
        self.text.lock().clone()
    }

    /// Records `damage`, unless earlier damage is recorded. A failure to write the file is only
    /// logged.
    pub fn record(&self, damage: &str) {
        let mut text = self.text.lock();
        if text.is_none() {
            *text = Some(damage.to_owned());
            if let Err(error) = fs::write(&self.path, damage) {
                tracing::warn!(%error, "cannot record the damage for later sessions");
            }
        }
    }

    pub fn clear(&self) -> io::Result<()> {
        *self.text.lock() = None;
        if_exists(fs::remove_file(&self.path)).map(drop)
    }
}
