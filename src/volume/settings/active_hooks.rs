//! The hooks of an open volume: those that it was opened with, and those confirmed or shared since.

use parking_lot::Mutex;

use crate::config::HookConfig;

/// The list of hooks in effect, shared between the alarm dispatcher and the code that changes it.
pub struct ActiveHooks(Mutex<Vec<HookConfig>>);

impl ActiveHooks {
    pub fn new(hooks: Vec<HookConfig>) -> Self {
        Self(Mutex::new(hooks))
    }

    pub fn set(&self, hooks: Vec<HookConfig>) {
        *self.0.lock() = hooks;
    }

    pub fn add(&self, hooks: &[HookConfig]) {
        self.0.lock().extend_from_slice(hooks);
    }

    pub fn list(&self) -> Vec<HookConfig> {
        self.0.lock().clone()
    }
}
