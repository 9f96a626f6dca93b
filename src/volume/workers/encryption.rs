//! Keeps the encrypted backends up to date: it stores new keys, repairs key files and heads, and
//! finishes conversions and rotations.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::recovery_check::RecoveryCheck;
use crate::backends::BackendSpec;
use crate::backends::encryption::key_store::KeyStore;
use crate::backends::encryption::state::{EncryptionState, StateFile};
use crate::replication::{BackendCollector, ReplicationError};
use crate::runtime::{Next, Schedule, Worker};
use crate::types::{BackendId, Backoff};
use crate::volume::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after an unfinished pass doubles up to this.
const MAX_DELAY: Duration = Duration::from_mins(10);

const DELAYS: Backoff = Backoff::new(POLL_INTERVAL, MAX_DELAY);

fn is_unfinished(state: &StateFile) -> bool {
    let (encryption, _) = state.progress();
    matches!(encryption, EncryptionState::Converting | EncryptionState::Rotating)
}

/// Returns whether a backend lacks the current keys, or holds data that they do not protect.
pub(crate) fn needs_pass(state: &StateFile) -> bool {
    let (_, is_current) = state.progress();
    !is_current || is_unfinished(state)
}

/// Does all the work that is possible now.
pub(crate) fn pass(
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

pub(crate) fn start(volume: &Volume) -> std::io::Result<()> {
    let collector = Arc::clone(&volume.collector);
    let registry = Arc::clone(&volume.registry);
    let keys = KeyStore::of_volume(&volume.dir);
    let schedule =
        Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), registry.activity().clone());

    let mut retries: HashMap<BackendId, (Instant, Backoff)> = HashMap::new();
    let check = RecoveryCheck::new(volume);
    Worker::new("cairn-encrypt").every(schedule, move || {
        let mut specs = registry.specs();
        specs.retain(|spec| spec.is_encrypted() && !spec.is_read_only());
        let state_of = |spec: &BackendSpec| StateFile::new(keys.clone(), &spec.url);
        specs.retain(|spec| registry.get(&spec.id).is_some() && needs_pass(&state_of(spec)));
        retries.retain(|id, _| specs.iter().any(|spec| spec.id == *id));

        for spec in specs {
            let (due, delay) = retries.entry(spec.id.clone()).or_insert((Instant::now(), DELAYS));
            if delay.delay() < MAX_DELAY {
                registry.activity().note();
            }

            if *due > Instant::now() {
                continue;
            }

            // `backend set encrypt=1` holds this lock until the unencrypted uploads have ended.
            drop(registry.arrange());
            match pass(&collector, &spec.id, &state_of(&spec), &mut || ()) {
                Ok(()) => { check.run(&spec.id); }
                Err(ReplicationError::ShuttingDown) => return Next::Stop,
                Err(error) => {
                    tracing::warn!(backend = %spec.id, %error, "cannot re-encrypt the backend; retrying later");
                }
            }
            delay.advance();
            *due = Instant::now() + delay.delay();
        }

        Next::Continue
    })
}
