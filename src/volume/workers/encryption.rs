//! Keeps the encrypted backends up to date: it stores new keys, repairs key files and heads, and
//! finishes conversions and rotations.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::backends::BackendSpec;
use crate::backends::encryption::key_store::KeyStore;
use crate::backends::encryption::state::{EncryptionState, StateFile};
use crate::replication::{BackendCollector, Registry, ReplicationError};
use crate::runtime::{Next, Schedule, Worker};
use crate::types::BackendId;
use crate::volume::backend::keys;
use crate::volume::handle::Volume;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after an unfinished pass doubles up to this.
const MAX_DELAY: Duration = Duration::from_mins(10);
const KEY_FILE_INTERVAL: Duration = Duration::from_hours(24);

fn is_unfinished(state: &StateFile) -> bool {
    matches!(state.progress().0, EncryptionState::Converting | EncryptionState::Rotating)
}

/// Returns whether a backend lacks the current keys, or holds data that they do not protect.
pub(crate) fn needs_pass(state: &StateFile) -> bool {
    !state.progress().1 || is_unfinished(state)
}

/// Does all the work that is possible now.
pub(crate) fn pass(
    collector: &BackendCollector,
    (id, state): (&BackendId, &StateFile),
    on_step: &mut dyn FnMut(),
) -> Result<(), ReplicationError> {
    collector.reencrypt(id, on_step)?;
    if is_unfinished(state) {
        collector.retire_journal(id)?;
        collector.reencrypt(id, on_step)?;
    }
    Ok(())
}

/// Reads the key files of each reachable encrypted backend as a recovery would, and rewrites those
/// that are missing or damaged.
pub(crate) fn repair_key_files(
    collector: &BackendCollector,
    registry: &Registry,
) -> Result<(), ReplicationError> {
    if registry.write_refusal().is_some() {
        return Ok(());
    }
    for spec in registry.specs().iter().filter(|spec| spec.is_encrypted()) {
        if registry.get(&spec.id).is_none_or(|backend| backend.capabilities().read_only) {
            continue;
        }
        match keys::key_files(spec) {
            Ok(files) if files.is_complete() => {}
            Ok(_) => {
                tracing::warn!(backend = %spec.id, "a key file is missing or damaged; rewriting it");
                collector.reencrypt_step(&spec.id)?;
            }
            Err(error) => {
                tracing::warn!(%error, backend = %spec.id, "cannot read the key files");
                registry.failed(&spec.id, &error);
            }
        }
    }
    Ok(())
}

pub(crate) fn start(volume: &Volume) -> std::io::Result<()> {
    let (collector, registry) = (Arc::clone(&volume.collector), Arc::clone(&volume.registry));
    let keys = KeyStore::of_volume(&volume.dir);
    let schedule =
        Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), registry.activity().clone());
    let mut retries: HashMap<BackendId, (Instant, Duration)> = HashMap::new();
    let mut checked = Instant::now();
    Worker::new("cairn-encrypt").every(schedule, move || {
        if checked.elapsed() >= KEY_FILE_INTERVAL {
            checked = Instant::now();
            if let Err(error) = repair_key_files(&collector, &registry) {
                tracing::error!(%error, "cannot rewrite the key files of a backend");
            }
        }
        let mut specs = registry.specs();
        specs.retain(|spec| spec.is_encrypted() && !spec.is_read_only());
        let state_of = |spec: &BackendSpec| StateFile::new(keys.clone(), &spec.url);
        specs.retain(|spec| registry.get(&spec.id).is_some() && needs_pass(&state_of(spec)));
        retries.retain(|id, _| specs.iter().any(|spec| spec.id == *id));
        for spec in specs {
            let (due, delay) = retries.entry(spec.id.clone()).or_insert((Instant::now(), POLL_INTERVAL));
            if *delay < MAX_DELAY {
                registry.activity().note();
            }
            if *due > Instant::now() {
                continue;
            }
            // `backend set encrypt=1` holds this lock until the unencrypted uploads have ended.
            drop(registry.arrange());
            match pass(&collector, (&spec.id, &state_of(&spec)), &mut || ()) {
                Ok(()) => {}
                Err(ReplicationError::ShuttingDown) => return Next::Stop,
                Err(error) => {
                    tracing::warn!(backend = %spec.id, %error, "cannot re-encrypt the backend; retrying later");
                }
            }
            *delay = (*delay * 2).min(MAX_DELAY);
            *due = Instant::now() + *delay;
        }
        Next::Continue
    })
}
