//! Builds the folder of a follower from the backends, without writing to them.
//!
//! The folder starts from the writer's newest checkpoint. The module `tail` keeps it current
//! afterwards.

use std::path::Path;

use cairnfs_backends::BackendSpec;
use cairnfs_base::runtime::{Clock, SystemClock, if_exists};
use cairnfs_base::types::error::{Result, failed, not_found, usage};
use cairnfs_replication::{Follower, PATCH_FILE, load_head};

use crate::backend::keys::CredentialPrompt;
use crate::config::{Config, LocalChange, LocalRole, Settings};
use crate::create::{prepare_folder, write_settings};
use crate::identity::{Identity, Lock};
use crate::options::{RecoverOptions, check_local};
use crate::rebuild::new_namespace;
use crate::recovery::Discovered;
use crate::recovery::unfinished::empty_on_failure;

/// Creates a follower's folder from the newest checkpoint. Its local store is a cache by default.
///
/// # Errors
/// `Usage` for a non-empty folder; `NotFound` if there is no checkpoint.
pub fn create_follower(
    dir: &Path,
    options: &RecoverOptions,
    prompt: CredentialPrompt<'_>,
) -> Result<()> {
    let local =
        LocalChange { role: options.local.role.or(Some(LocalRole::Cache)), ..options.local };
    check_local(&local, LocalRole::Replica, RecoverOptions::KNOWN_BACKENDS)?;
    prepare_folder(dir)?;

    let _lock = Lock::take(dir)?;
    let identity = empty_on_failure(dir, || load_follower(dir, options, &local, prompt))?;
    Ok(identity.store(dir)?)
}

/// Downloads the newest checkpoint into `dir`, and writes the follower's metadata and settings.
/// Returns the identity, which the caller stores last because it marks the folder as a volume.
fn load_follower(
    dir: &Path,
    options: &RecoverOptions,
    local: &LocalChange,
    prompt: CredentialPrompt<'_>,
) -> Result<Identity> {
    // Find the volume's backends and read their heads, which name their newest checkpoints.
    let discovered = Discovered::starting_at(dir, options, prompt)?;
    let Some(head) = discovered.survey.heads().into_iter().next() else {
        return Err(not_found(format!(
            "the backend has no checkpoint of volume {}",
            discovered.survey.volume
        )));
    };

    let namespace = new_namespace(dir)?;
    let checkpoints = dir.join("checkpoints");
    head.download(&discovered.survey.sources_of(&head), &checkpoints)?;
    // Another machine wrote the checkpoint, so its records of local replicas do not apply here.
    let is_own_checkpoint = false;
    let loaded = load_head(&head, &namespace, &checkpoints, is_own_checkpoint)?.recovered;

    // The checkpoint's file of patches, which are changes to files that are not in blocks yet, is
    // not needed: a follower reads them from its own copy of the journal.
    if_exists(std::fs::remove_file(checkpoints.join(PATCH_FILE)))?;
    namespace.note_cache(local.role == Some(LocalRole::Cache))?;
    namespace.holdings.save_coverage()?;
    Follower::begin(&namespace, Some(&head))?;

    let backends = discovered.identify(&options.from, loaded.backends)?.backends;
    write_settings(dir, &backends.specs, &loaded.policy, &loaded.definitions)?;
    if let Some(saved) = &discovered.saved {
        saved.restore_values(dir);
    }
    Config::set_local(dir, local).map_err(failed)?;
    Ok(Identity::new(loaded.manifest.volume, loaded.manifest.profile, SystemClock.now()))
}

/// Gives the volume's backends the credentials in `urls`. A URL with `id=` may also change that
/// backend's address.
///
/// # Errors
/// `Usage` for a URL that is not one of the volume's backends.
pub fn set_credentials<'u>(dir: &Path, urls: impl IntoIterator<Item = &'u String>) -> Result<()> {
    let before = Settings::load(dir).map_err(usage)?.config.backends;
    let mut specs = before.clone();
    for url in urls {
        let given = BackendSpec::parse(url, &[]).map_err(usage)?;
        let id = BackendSpec::given_id(url).map_err(usage)?;
        let is_addressed =
            |spec: &BackendSpec| spec.is_same_location(&given) || Some(&spec.id) == id.as_ref();
        match specs.iter_mut().find(|spec| is_addressed(spec)) {
            // Only the id matches, so the URL is the backend's new address.
            Some(configured) if !configured.is_same_location(&given) => {
                *configured = configured.moved_to(&given);
            }
            // A URL without credentials keeps those that the folder has.
            Some(_) if given.without_auth() == given => {}
            Some(configured) => *configured = configured.with_auth_of(&given),
            None => {
                let ids: Vec<&str> = before.iter().map(|spec| spec.id.as_str()).collect();
                let problem =
                    format!("{} is not a backend of the volume in {}", given.url, dir.display());
                return Err(usage(problem).with_hint(format!(
                    "for a new address of one of its backends ({}), put id=ID in the URL; add a \
                     backend with `cairn backend add URL`",
                    ids.join(", ")
                )));
            }
        }
    }

    if specs == before { Ok(()) } else { Config::set_backends(dir, &specs).map_err(failed) }
}
