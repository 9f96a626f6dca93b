//! The daemon's part of `cairn key`, and of encrypting an existing backend.
//!
//! These operations change the keyring, store it on the encrypted backends, and start the
//! conversion of a backend. Existing data is encrypted again in passes, each of which consists of
//! short steps.

use std::path::Path;
use std::sync::Weak;
use std::time::{Duration, Instant};

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::state::StateFile;
use cairnfs_backends::{Backend, BackendSpec};
use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_metadata::EventKind;
use cairnfs_volume::backend::keys;
use cairnfs_volume::protocol::handler::ProgressReport;
use cairnfs_volume::protocol::operations::backend::keys::{
    EditKeys, EditedKeys, EncryptedBackend, ListEncrypted, SyncKeys,
};
use cairnfs_volume::workers::encryption::{needs_pass, pass};
use cairnfs_volume::workers::recovery_check::RecoveryCheck;
use cairnfs_volume::{Volume, record_event};

use crate::backup::interruption::Interruption;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<EditKeys>(), register::<ListEncrypted>(), register::<SyncKeys>()];

/// The time that a conversion waits for the uploads that started before it.
const UPLOAD_DEADLINE: Duration = Duration::from_secs(10);
const LISTING_DEADLINE: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of re-encryption passes that a request waits for. More than one may be needed,
/// because a pass ends early when a file still has data in the journal.
const MAX_PASSES: u64 = 5;

/// Stores the keyring on an existing backend, so that it can be opened with `encrypt=1`. Fails if
/// the backend also holds data that is not this volume's.
pub(super) fn start_conversion(volume: &Volume, spec: &BackendSpec) -> Result<()> {
    let id = &spec.id;
    if let Some(backend) = volume.registry.get(id) {
        let names = volume.bridge.wait_unless_stalled(LISTING_DEADLINE, backend.names("volumes/"));
        let own_prefix = format!("volumes/{}/", volume.identity.id);
        // The outer error comes from the wait, and the inner one from the backend.
        let names = names.map_err(failed)?.map_err(failed)?;
        if names.iter().any(|(name, _)| !name.starts_with(&own_prefix)) {
            return Err(usage(format!(
                "backend `{id}` also holds another volume or backups, which could no longer be \
                 read; use `cairn backend replace` with a new location and encrypt=1"
            )));
        }
    }

    keys::start_conversion(spec, &KeyStore::of_volume(&volume.dir)).map_err(keys::key_failure)
}

/// Waits until nothing uses the unencrypted handle of a backend, for at most [`UPLOAD_DEADLINE`].
/// Blocks that a slower upload still writes are encrypted by the next garbage collection.
pub(super) fn wait_for_unencrypted_uploads(volume: &Volume, handle: &Weak<dyn Backend>) {
    let start = Instant::now();
    while handle.strong_count() > 0 && start.elapsed() < UPLOAD_DEADLINE {
        if volume.shutdown.wait(POLL_INTERVAL) {
            break;
        }
    }
}

/// Fails if the backend `old` is encrypted and its replacement at `url` might store plaintext by
/// accident. The URL must mention encryption, or belong to an encrypted backend of the volume.
pub(super) fn check_replacement(volume: &Volume, old: &BackendId, url: &str) -> Result<()> {
    let specs = volume.registry.specs();
    let new = BackendSpec::parse(url, &[]).map_err(usage)?;
    let is_old_and_encrypted = |spec: &BackendSpec| spec.id == *old && spec.is_encrypted();
    let is_new_encrypted =
        specs.iter().any(|spec| spec.is_same_backend(&new) && spec.is_encrypted());
    if !specs.iter().any(is_old_and_encrypted) || new.mentions_encryption() || is_new_encrypted {
        return Ok(());
    }

    Err(usage(format!(
        "`{old}` is encrypted; add encrypt=1 to the new URL, or encrypt=0 to store plaintext there"
    )))
}

/// Returns the last known state of each encrypted backend among `specs`, as recorded in the volume
/// folder `dir`.
pub fn remembered_states(dir: &Path, specs: &[BackendSpec]) -> Vec<EncryptedBackend> {
    let state = |spec: &BackendSpec| {
        let (encryption, has_keys) = StateFile::new(KeyStore::of_volume(dir), &spec.url).progress();
        EncryptedBackend { id: spec.id.to_string(), encryption, has_keys, error: None }
    };
    specs.iter().filter(|spec| spec.is_encrypted()).map(state).collect()
}

/// Returns why a backend is unreachable, if it is. An operation on such a backend fails with an
/// error that does not give this cause.
fn outage_cause(volume: &Volume, id: &BackendId) -> Option<String> {
    let status = volume.registry.statuses().into_iter().find(|status| status.id == *id)?;
    let is_outage = !status.last_error.is_empty() && volume.registry.get(id).is_none();
    is_outage.then_some(status.last_error)
}

impl Operation for ListEncrypted {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<Vec<EncryptedBackend>> {
        Ok(remembered_states(&volume.dir, &volume.registry.specs()))
    }
}

impl Operation for EditKeys {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<EditedKeys> {
        // A fenced volume has been taken over by another copy of it, which would never see the
        // change.
        volume.registry.refuse_if_fenced().map_err(failed)?;
        KeyStore::of_volume(&volume.dir).apply(&self.edit).map_err(keys::key_failure)?;
        volume.registry.activity().note();
        Ok(EditedKeys::default())
    }
}

impl Operation for SyncKeys {
    fn run(
        self,
        Context { volume, client, progress, .. }: Context<'_>,
    ) -> Result<Vec<EncryptedBackend>> {
        if let Some(change) = &self.change {
            record_event(volume, EventKind::SettingChanged, "keys", change);
        }

        let mut report = Vec::new();
        for spec in volume.registry.specs().into_iter().filter(BackendSpec::is_encrypted) {
            let id = &spec.id;
            let state = StateFile::new(KeyStore::of_volume(&volume.dir), &spec.url);
            let mut done = 0;
            let mut on_step = || {
                done += 1;
                progress(ProgressReport {
                    what: format!("re-encryption steps on {id}"),
                    done,
                    total: None,
                });
            };

            // The first step also stores the keyring on the backend, so it runs even without
            // `wait`.
            let mut result = volume.collector.reencrypt_step(id).map(drop);
            for round in 0..MAX_PASSES {
                if !self.wait || result.is_err() || !needs_pass(&state) {
                    break;
                }
                let is_interrupted =
                    Interruption::of_client(volume, client).check("the wait").is_err();
                // The first pass starts at once, and each later one waits a second longer.
                if is_interrupted || volume.shutdown.wait(Duration::from_secs(round)) {
                    break;
                }
                result = pass(&volume.collector, id, &state, &mut on_step);
            }

            // Check again whether the volume could be recovered from this backend.
            RecoveryCheck::new(volume).run(id);
            let (encryption, has_keys) = state.progress();
            let error = result.err().map(|error| match outage_cause(volume, id) {
                Some(cause) => format!("{error}: {cause}"),
                None => error.to_string(),
            });
            let has_keys = has_keys && error.is_none();
            report.push(EncryptedBackend { id: id.to_string(), encryption, has_keys, error });
        }

        Ok(report)
    }
}
