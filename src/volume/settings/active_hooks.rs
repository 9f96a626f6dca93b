//! The hooks of an open volume: those that it was opened with, and those confirmed since.

use parking_lot::Mutex;

use crate::config::HookConfig;

pub(crate) struct ActiveHooks(Mutex<Vec<HookConfig>>);

impl ActiveHooks {
    pub fn new(hooks: Vec<HookConfig>) -> Self {
        Self(Mutex::new(hooks))
    }

    pub fn add(&self, hooks: &[HookConfig]) {
        self.0.lock().extend_from_slice(hooks);
    }

    pub fn starting_at(&self, index: usize) -> Vec<HookConfig> {
        self.0.lock().iter().skip(index).cloned().collect()
    }
}
