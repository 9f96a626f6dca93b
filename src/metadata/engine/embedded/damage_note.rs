//! Remembers that a read has met damage, so that later sessions report it before they meet it too.

use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;

use crate::runtime::if_exists;

pub(super) const FILE: &str = "damage.txt";

pub(super) struct DamageNote {
    path: PathBuf,
    text: Mutex<Option<String>>,
}

impl DamageNote {
    pub fn load(dir: &Path) -> io::Result<Self> {
        let path = dir.join(FILE);
        let stored = if_exists(fs::read(&path))?;
        let text = stored.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Ok(Self { path, text: Mutex::new(text) })
    }

    /// Describes the first damage.
    pub fn get(&self) -> Option<String> {
        self.text.lock().clone()
    }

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
