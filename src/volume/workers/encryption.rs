//! Keeps the encrypted backends up to date: it stores new keys, repairs key files and other
//! records that a recovery needs, and finishes conversions and rotations.
//!
//! A conversion encrypts a backend that was written in plaintext, and a rotation re-encrypts one
//! with a new key. Both can take long, so they proceed in passes while the volume is in use.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_backends::BackendSpec;
use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::state::{EncryptionState, StateFile};
use cairnfs_base::runtime::{Next, Schedule, Worker};
use cairnfs_base::types::{BackendId, Backoff};
use cairnfs_replication::{BackendCollector, Registry, ReplicationError};

use super::recovery_check::RecoveryCheck;
use crate::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The limit of the delay between passes, which doubles after each pass that leaves work undone.
const MAX_DELAY: Duration = Duration::from_mins(10);

const DELAYS: Backoff = Backoff::new(POLL_INTERVAL, MAX_DELAY);

/// Returns whether a conversion or a rotation of the backend is in progress.
fn is_unfinished(state: &StateFile) -> bool {
    let (encryption, _) = state.progress();
    matches!(encryption, EncryptionState::Converting | EncryptionState::Rotating)
}

/// Returns whether a backend lacks the current keys, or holds data that they do not protect.
pub fn needs_pass(state: &StateFile) -> bool {
    let (_, is_current) = state.progress();
    !is_current || is_unfinished(state)
}

/// Stores the current keys on backend `id`, and re-encrypts as much as is possible now. Calls
/// `on_step` after each step.
///
/// The backend's journal of recent changes is never rewritten. If work remains, the journal is
/// deleted once a checkpoint covers it, and re-encryption runs once more.
pub fn pass(
    collector: &BackendCollector,
    id: &BackendId,
    state: &StateFile,
    on_step: &mut dyn FnMut(),
) -> Result<(), ReplicationError> {
    collector.reencrypt(id, on_step)?;
    if is_unfinished(state) {
        collector.retire_journal(id)?;
        collector.reencrypt(id, on_step)?;
    }
    Ok(())
}

/// Starts the thread that runs a [`pass`] on each encrypted backend that needs one.
pub fn start(volume: &Volume) -> std::io::Result<()> {
    let activity = volume.registry.activity().clone();
    let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
    let mut worker = EncryptionWorker {
        collector: Arc::clone(&volume.collector),
        registry: Arc::clone(&volume.registry),
        keys: KeyStore::of_volume(&volume.dir),
        recovery_check: RecoveryCheck::new(volume),
        next_passes: HashMap::new(),
    };
    Worker::new("cairn-encrypt").every(schedule, move || worker.run_due_passes())
}

/// The state of the thread that [`start`] creates.
struct EncryptionWorker {
    collector: Arc<BackendCollector>,
    registry: Arc<Registry>,
    keys: KeyStore,
    recovery_check: RecoveryCheck,
    /// Has an entry for each backend that still needs a pass.
    next_passes: HashMap<BackendId, NextPass>,
}

/// When the next pass on a backend is due, and how the delay grows if work remains after it.
struct NextPass {
    due: Instant,
    backoff: Backoff,
}

impl EncryptionWorker {
    /// Returns the open, writable, encrypted backends that need a pass.
    fn backends_needing_pass(&self) -> Vec<BackendSpec> {
        let mut specs = self.registry.specs();
        specs.retain(|spec| {
            spec.is_encrypted()
                && !spec.is_read_only()
                && self.registry.get(&spec.id).is_some()
                && needs_pass(&StateFile::new(self.keys.clone(), &spec.url))
        });
        specs
    }

    /// Runs the passes that are due. After each successful one, checks that a recovery could still
    /// start from that backend.
    fn run_due_passes(&mut self) -> Next {
        let specs = self.backends_needing_pass();
        self.next_passes.retain(|id, _| specs.iter().any(|spec| spec.id == *id));

        for spec in specs {
            let first_pass = NextPass { due: Instant::now(), backoff: DELAYS };
            let next_pass = self.next_passes.entry(spec.id.clone()).or_insert(first_pass);
            // Pending work keeps the volume from going idle, until the delay is at its maximum.
            if next_pass.backoff.delay() < MAX_DELAY {
                self.registry.activity().note();
            }
            if next_pass.due > Instant::now() {
                continue;
            }

            wait_for_backend_changes(&self.registry);
            let state = StateFile::new(self.keys.clone(), &spec.url);
            match pass(&self.collector, &spec.id, &state, &mut || ()) {
                Ok(()) => {
                    self.recovery_check.run(&spec.id);
                }
                Err(ReplicationError::ShuttingDown) => return Next::Stop,
                Err(error) => {
                    tracing::warn!(backend = %spec.id, %error, "cannot re-encrypt the backend; retrying later");
                }
            }

            next_pass.backoff.advance();
            next_pass.due = Instant::now() + next_pass.backoff.delay();
        }

        Next::Continue
    }
}

/// Blocks while a command is changing the backends, by taking its lock and releasing it at once.
/// `backend set encrypt=1` holds that lock until the unencrypted uploads have ended.
fn wait_for_backend_changes(registry: &Registry) {
    let _membership_lock = registry.arrange();
}
