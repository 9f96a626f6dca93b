//! A child process that does not outlive its test.

use std::process::{Child, Command};

/// Is killed on drop.
pub struct Process(Child);

impl Process {
    pub fn spawn(command: &mut Command) -> Self {
        Self(command.spawn().unwrap_or_else(|error| {
            super::require_programs(&[&command.get_program().to_string_lossy()]);
            panic!("{command:?}: {error}")
        }))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
