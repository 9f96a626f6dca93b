//! `cairn recover`: builds a volume folder from the backends without writing to them.
//!
//! A recovery starts from the one backend that the user names, and discovers the others from its
//! checkpoints. It loads the newest complete checkpoint and the journal, and reports the files that
//! the backends cannot supply. The identity is written last, so an interrupted recovery never looks
//! like a volume.

mod fit;
pub mod held_folders;
mod known_backends;
pub mod totals;
pub(super) mod unfinished;
pub mod whole;
pub mod wrong_source;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_backends::encryption::credential::Credential;
use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::encryption::state::StateFile;
use cairnfs_backends::{
    Backend, BackendSpec, Topic, archived_error, has_encountered_archived, pinned_disk,
};
use cairnfs_base::runtime::{Bridge, Clock, SystemClock, failpoint, in_parallel};
use cairnfs_base::types::error::{Error, ErrorCode, Failure, Result, damaged, failed, usage};
use cairnfs_base::types::{BackendId, FileKind, Ino, counted};
use cairnfs_metadata::{EventKind, EventRecord, FileTally, MetadataError, Namespace};
use cairnfs_replication::{
    BlockCheck, Loss, LossList, NamedFiles, PendingRollback, RecoverSource, Recovered,
    ReplicationError, SavedPatches, Survey, Surveyed, Unreadable, Unsent, Version, VolumeSummary,
    choose_volume, is_damage, load_newest, recover_events, remove_unsent, unreadable,
    volumes_on_backend,
};
use cairnfs_vfs::fuse::FileOwner;

use self::known_backends::{KnownBackends, MarkerMatch};
use self::totals::Totals;
use self::whole::{Gaps, Wanted, Wholeness};
use super::backend::connect::{PACK_INDEX_DIR, open_reader};
use super::backend::keys::{self, CredentialPrompt};
use super::create::write_settings;
use super::handle::Volume;
use super::identity::{Identity, Lock};
use super::options::{RecoverOptions, VolumeMode, check_local};
use super::rebuild::{new_namespace, note_backends};
use super::settings::saved::{RestoredSettings, SavedSettings};
use super::startup::{Intent, StartOptions};
use crate::config::{Config, LocalChange, LocalRole};

/// Timeout for listing the checkpoints of each backend other than the one the user named.
pub const SURVEY_DEADLINE: Duration = Duration::from_secs(30);
/// Limit on discovery rounds: a newer head may list more backends, which may have a still newer
/// head.
const DISCOVERY_ROUNDS: usize = 8;
/// The time limit for checking the blocks of large files. The mount checks the rest.
const BLOCK_CHECK_TIME: Duration = Duration::from_secs(10);
/// If a volume has more large files than this, the recovery leaves all their blocks to the mount.
const BLOCK_CHECK_FILES: u64 = 10_000;

/// The result of a recovery.
pub struct Recovery {
    /// The checkpoint that was loaded, and the files that were rolled back.
    pub recovered: Recovered,
    /// The files that the reachable backends cannot supply.
    pub unreadable: Unreadable,
    /// The number of files after the rollback, without those that were deleted but still open.
    pub files: u64,
    /// The total size of those files, with the changes that only the journal has.
    pub bytes: u64,
    /// The disk space that a local replica needs.
    stored_bytes: u64,
    /// A notice for the user, if this disk is too small for a local replica.
    pub space_notice: Option<String>,
    /// Number of files that were removed, because they never reached a backend.
    pub removed_files: u64,
    /// Number of unpinned files that were removed or rolled back.
    unpinned_files: u64,
    /// The ignored files, which were left out.
    pub ignored: FileTally,
    /// Number of files of which only the first block was looked for.
    pub unchecked_files: u64,
    /// Present if damage in the journal has lost changes. Lists the files that are known to be
    /// affected.
    pub lost_changes: Option<NamedFiles>,
    /// A newer checkpoint is damaged, so its changes are lost.
    pub has_lost_checkpoint: bool,
    /// Every backend has objects whose names it cannot read, so a newer checkpoint may be hidden.
    pub has_unreadable_names: bool,
    /// Backends that could not be reached. They may have a newer checkpoint.
    pub unreachable: Vec<BackendSpec>,
    /// Some backend has not answered, or not in full, and may still supply what is missing.
    awaits_backends: bool,
    /// The names of the snapshots with files that no backend has.
    pub incomplete_snapshots: Vec<String>,
    pub settings: RestoredSettings,
    /// Number of diverged heads that were not loaded.
    pub conflicts: usize,
    /// Whether the recovered files show a single moment, and otherwise the last state that does.
    pub wholeness: Wholeness,
    /// The owner of the top directory.
    pub owner: FileOwner,
    /// The folder that the volume has adopted, if any. See [`SavedSettings::folder`].
    pub folder: Option<String>,
}

impl Recovery {
    /// Returns whether data that a backend had stored is missing, although all of them answered.
    pub fn has_lost_data(&self) -> bool {
        !self.awaits_backends && (self.unreadable.files > 0 || self.has_lost_changes())
    }

    fn has_lost_changes(&self) -> bool {
        self.lost_changes.is_some() || self.has_lost_checkpoint || self.has_unreadable_names
    }

    /// Fails if changes or unpinned files are lost, or if the state has `unreadable_files`.
    pub fn check(&self, unreadable_files: u64) -> Result<()> {
        if unreadable_files == 0 && !self.has_lost_changes() {
            return whole::check_unpinned(self.unpinned_files);
        }

        let problem = match unreadable_files {
            _ if !self.awaits_backends => {
                "the backends have lost or damaged some of its data".to_owned()
            }
            0 => "the reachable backends have lost some of its changes".to_owned(),
            count => format!("{} cannot be read", counted(count, "file", "files")),
        };
        let error = damaged(format!("the volume was recovered and can be mounted, but {problem}"));
        Err(self.unless_curable(error.with_hint("restore what is missing from a backup")))
    }

    /// Returns `loss`, an error about missing data. While a backend may still supply that data, it
    /// is turned into an error that says so.
    pub fn unless_curable(&self, loss: Error) -> Error {
        if !self.awaits_backends {
            return loss;
        }
        Error::new(ErrorCode::Degraded, loss.problem()).with_hint(
            "attach the other backends, which may have what is missing, and mount the volume",
        )
    }
}

/// Opens backends read-only, skipping unreachable ones.
pub fn open_readers(
    specs: &[BackendSpec],
    dir: &Path,
    keys: &KeyStore,
) -> Vec<(BackendId, Arc<dyn Backend>)> {
    let open = |spec: &BackendSpec| {
        let opened = open_reader(spec, dir, keys.clone());
        match opened.and_then(|opened| opened.map_err(failed)) {
            Ok(backend) => Some((spec.id.clone(), backend)),
            Err(error) => {
                tracing::debug!(%error, backend = %spec.id, "the backend is unreachable");
                None
            }
        }
    };
    in_parallel(specs, open).into_iter().flatten().collect()
}

/// Returns the volumes that already have checkpoints at these URLs. Missing and unreachable
/// backends are skipped.
///
/// # Errors
/// `Usage` for an invalid URL.
pub fn existing_volumes(urls: &[String]) -> Result<Vec<(String, VolumeSummary)>> {
    let scratch = tempfile::tempdir()?;
    let bridge = Bridge::start(1)?;
    let specs = super::backend::connect::parse_backends(urls, &[])?;
    let mut existing: Vec<(String, VolumeSummary)> = Vec::new();
    let keys = KeyStore::of_volume(scratch.path());
    for (id, backend) in open_readers(&specs, scratch.path(), &keys) {
        let url = specs.iter().find(|spec| spec.id == id).map(|spec| spec.url.clone());
        let volumes = volumes_on_backend(&backend, &bridge).unwrap_or_else(|error| {
            tracing::warn!(%error, backend = %id, "cannot check the backend for other volumes");
            Vec::new()
        });
        for volume in volumes {
            if existing.iter().all(|(_, known)| known.id != volume.id) {
                existing.push((url.clone().unwrap_or_default(), volume));
            }
        }
    }

    Ok(existing)
}

/// Creates a volume in `dir` from the newest complete checkpoint on its backends. `prompt`
/// is called only if a backend is encrypted.
///
/// # Errors
/// `Usage` for a non-empty folder; `NotFound` if there is no complete checkpoint.
pub fn recover(
    dir: &Path,
    options: &RecoverOptions,
    wanted: Wanted,
    prompt: CredentialPrompt<'_>,
) -> Result<Recovery> {
    check_local(&options.local, LocalRole::Replica, RecoverOptions::KNOWN_BACKENDS)?;
    let dir = &super::owner::own_new_volume(dir)?;
    let lock = unfinished::begin(dir)?;

    // Anyone who knows a public key can make a keyring that its private key opens. Unlocking with
    // such a key therefore does not authenticate the saved settings, as a passphrase does.
    let used_private_key = Cell::new(false);
    let prompt = || {
        let credential = prompt()?;
        if matches!(credential, Some(Credential::Identities(_))) {
            used_private_key.set(true);
        }
        Ok(credential)
    };

    let LoadedVolume { mut recovery, specs, saved } =
        unfinished::run_resumably(dir, || load_volume(dir, options, wanted, &prompt))?;
    let recovered = &recovery.recovered;
    write_settings(dir, &specs, &recovered.policy, &recovered.definitions)?;
    let saved = saved.map(|saved| saved.trusted_if(!used_private_key.get()));
    recovery.settings = SavedSettings::restore(saved.as_ref(), dir)?;

    let mut local = saved.map_or(options.local, |saved| {
        saved.local_store(options.local, &recovered.policy, &mut recovery.settings)
    });
    recovery.space_notice = fit::fit_to_disk(dir, recovery.stored_bytes, &mut local)?;
    let completed = complete_folder(dir, lock, recovered, &local)?;
    recovery.conflicts = completed.conflicts;
    recovery.incomplete_snapshots = completed.incomplete_snapshots;
    Ok(recovery)
}

/// The result of [`complete_folder`]. The fields are those of [`Recovery`].
pub struct CompletedFolder {
    conflicts: usize,
    incomplete_snapshots: Vec<String>,
}

/// Turns a folder with loaded metadata into a volume, by writing its identity. Then opens it once,
/// to plan its replicas and write a first local checkpoint.
pub fn complete_folder(
    dir: &Path,
    lock: Lock,
    recovered: &Recovered,
    local: &LocalChange,
) -> Result<CompletedFolder> {
    Config::set_local(dir, local).map_err(failed)?;
    failpoint::reach("recover.settled");
    let manifest = &recovered.manifest;
    Identity::new(manifest.volume, manifest.profile.clone(), SystemClock.now()).store(dir)?;
    unfinished::end(dir)?;
    failpoint::reach("recover.identified");
    drop(lock);

    let options = StartOptions {
        recovered: Some(Version::of(manifest)),
        ..StartOptions::new(Intent::Inspect)
    };
    let volume = Volume::start(dir, &VolumeMode::default(), &options)?;
    // Committing *seals* the files that the journal has changed, which turns those changes into
    // blocks. For that it fetches the unchanged parts of the affected blocks.
    let sealed = volume.vfs.commit_all();
    // Other file data is downloaded later, by the mount.
    volume.replicator.stop();

    // An automatic restore point references the content of an open file until the next sweep. If
    // that content was never uploaded, it would count as a lost file. The mount sweeps again.
    if let Err(error) = volume.namespace.versions.sweep_versions(SystemClock.now(), &|| false) {
        tracing::warn!(%error, "cannot sweep the restore points");
    }

    let losses = volume.replicator.lost_contents();
    if let Err(error) = losses.search_nodes(&|| false) {
        tracing::warn!(%error, "cannot look for the files that have no copy; the mount retries");
    }
    let incomplete_snapshots = losses.incomplete_snapshots()?.names();

    // Queue the replication that the files' policies require.
    volume.vfs.converge_recovered(recovered.ruled)?;
    failpoint::reach("recover.replanned");
    // The recovery's own changes must not cause a conflict if the original volume advances.
    volume.checkpointer.checkpoint_as(Version::of(manifest))?;
    let conflicts = volume.checkpointer.conflicts().len();
    let completed = CompletedFolder { conflicts, incomplete_snapshots };

    if let Err(error) = sealed {
        // Stop without the final commit of `close`. The changes stay in the journal.
        tracing::warn!(%error, "cannot seal every file from the journal; the mount retries");
        volume.namespace.journal.note_covered(&Version::of(manifest))?;
        volume.namespace.engine().persist()?;
        volume.vfs.stop_committer();
        volume.stop();
        return Ok(completed);
    }
    volume.close()?;
    Ok(completed)
}

fn not_found(error: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::NotFound, error.to_string())
}

/// Converts an error from loading a checkpoint. The failure of a backend is not reported as missing
/// data, because it has not shown that the backend lacks anything.
fn cannot_load(error: ReplicationError) -> Error {
    match error {
        ReplicationError::Backend(_) if !is_damage(&error) => failed(error),
        other => not_found(other),
    }
}

/// Converts the error of choosing a volume on `source`, which is at `url`. If that holds backups
/// instead of volumes, the error says so.
fn cannot_choose_volume(
    error: ReplicationError,
    source: &RecoverSource,
    url: &str,
    bridge: &Bridge,
) -> Error {
    if !matches!(error, ReplicationError::NoCheckpoint { .. }) {
        return cannot_load(error);
    }

    let is_empty =
        volumes_on_backend(&source.backend, bridge).is_ok_and(|volumes| volumes.is_empty());
    if is_empty && let Some(mut explained) = wrong_source::explain_backups(url) {
        explained.code = ErrorCode::NotFound;
        return explained;
    }
    not_found(error)
}

/// A volume's backends, as found from the one that the user named.
pub(super) struct Discovered {
    /// The address of the backend that the user named.
    named: BackendSpec,
    /// That backend, opened for reading.
    source: Arc<dyn Backend>,
    /// The address of each surveyed backend.
    addresses: Vec<BackendSpec>,
    pub survey: Survey,
    /// The settings that the volume's last owner has published.
    pub saved: Option<SavedSettings>,
}

impl Discovered {
    /// Opens the backend that the user named, and surveys every backend that it leads to.
    pub fn starting_at(
        dir: &Path,
        options: &RecoverOptions,
        prompt: CredentialPrompt<'_>,
    ) -> Result<Self> {
        let named = BackendSpec::parse(&options.from, &[]).map_err(usage)?;
        let named = unlock_source(named, dir, prompt)?;
        let backend = open_reader(&named, dir, KeyStore::of_volume(dir))?.map_err(|error| {
            let explained = wrong_source::explain_directory(&named, dir);
            explained.unwrap_or_else(|| failed(error.to_string())).caused_by(error)
        })?;

        let bridge = Bridge::start(2)?;
        let source = RecoverSource { backend, volume: options.volume_id };
        let volume = choose_volume(&source, &bridge)
            .map_err(|error| cannot_choose_volume(error, &source, &options.from, &bridge))?;

        let first = Surveyed::read(named.id.clone(), Arc::clone(&source.backend), volume, &bridge);
        let mut survey = Survey { volume, bridge, backends: vec![first.map_err(cannot_load)?] };
        // A backend that was removed from the volume holds a *tombstone*, which lists the others.
        for tombstone in survey.backends.iter().flat_map(|surveyed| &surveyed.heads.tombstone) {
            let remaining = &tombstone.remaining.backends;
            tracing::warn!(
                ?remaining,
                "this backend was removed from the volume; prefer a remaining one"
            );
        }

        // Removable disks that are mounted at one path in turn differ only in their markers. If the
        // volume ties any URL to a disk, tie the named one to the disk that is there now.
        let pins_disks = (survey.heads().iter())
            .any(|head| head.manifest.backends.iter().any(|(_, url)| pinned_disk(url).is_some()));
        let named = match source.backend.id() {
            Some(marker) if pins_disks && named.path().is_some() => named.pinned(marker),
            _ => named,
        };

        let addresses = discover_backends(&mut survey, &named, dir, prompt)?;
        let authentic = authenticated_backends(&survey, &addresses, &named, dir);
        let saved = SavedSettings::latest(survey.owners(), || authentic.owners());
        Ok(Self { named, source: source.backend, addresses, survey, saved })
    }

    /// Makes each backend rely on its first listing, which saves requests in a short-lived reader.
    fn trust_listings(&self) {
        for surveyed in &self.survey.backends {
            if let Some(layout) = surveyed.backend.pack_layout() {
                layout.trust_listing();
            }
        }
    }

    /// Returns the error for a backend that has objects in archival storage, which cannot be read
    /// now. Missing data may be in them, so it must be neither rolled back nor reported as lost.
    fn archive_error(&self) -> Option<Error> {
        let mut backends = self.addresses.iter().zip(&self.survey.backends);
        let (spec, surveyed) =
            backends.find(|(_, surveyed)| has_encountered_archived(&*surveyed.backend))?;
        Some(archived_error(ErrorCode::Failed, spec, &*surveyed.backend))
    }

    /// Matches a checkpoint's backends, `specs`, with those that were found. `url` is the one that
    /// the user gave.
    pub fn identify(&self, url: &str, specs: Vec<BackendSpec>) -> Result<Identified> {
        let surveyed_at = |spec: &BackendSpec| {
            let index = self.addresses.iter().position(|address| address.is_same_location(spec))?;
            self.survey.backends.get(index)
        };
        let by_marker = |spec: &BackendSpec| {
            let saved = self.saved.as_ref().and_then(|saved| saved.markers.get(&spec.id).copied());
            let marker = surveyed_at(spec).map_or(saved, |surveyed| surveyed.backend.id());
            let is_source = marker.is_some() && marker == self.source.id();
            if !is_source {
                MarkerMatch::OtherBackend
            } else if surveyed_at(spec).is_some() {
                MarkerMatch::Alias
            } else {
                MarkerMatch::Relocated
            }
        };

        let backends = KnownBackends::with_source(url, &self.named, specs, &by_marker)?;
        let renamed = backends.specs.iter().filter_map(|spec| {
            surveyed_at(spec).map(|surveyed| Surveyed { id: spec.id.clone(), ..surveyed.clone() })
        });
        let survey = Survey { backends: renamed.collect(), ..self.survey.clone() };
        Ok(Identified { backends, survey })
    }
}

/// The result of [`Discovered::identify`].
pub(super) struct Identified {
    pub backends: KnownBackends,
    /// The surveyed backends, under the ids that the checkpoint gives them.
    survey: Survey,
}

/// Returns the part of `survey` that only a holder of the volume's keys can have written.
/// `addresses` has the address of each surveyed backend, in the same order.
fn authenticated_backends(
    survey: &Survey,
    addresses: &[BackendSpec],
    named: &BackendSpec,
    dir: &Path,
) -> Survey {
    debug_assert_eq!(addresses.len(), survey.backends.len(), "a backend has no address");
    let keys = KeyStore::of_volume(dir);
    let authenticates = |spec: &BackendSpec| {
        spec.is_encrypted() && StateFile::new(keys.clone(), &spec.url).rejects_plaintext()
    };

    let mut backends = Vec::new();
    for (address, surveyed) in addresses.iter().zip(&survey.backends) {
        // A backend without encryption could name any other as the source of the settings.
        if authenticates(address) && authenticates(named) {
            backends.push(surveyed.clone());
        }
    }
    Survey { backends, ..survey.clone() }
}

/// The result of [`load_volume`].
struct LoadedVolume {
    recovery: Recovery,
    /// The volume's backends.
    specs: Vec<BackendSpec>,
    /// The settings that the volume's last owner has published.
    saved: Option<SavedSettings>,
}

/// Builds the metadata of the recovered volume in `dir`, and finds out what the backends lack.
fn load_volume(
    dir: &Path,
    options: &RecoverOptions,
    wanted: Wanted,
    prompt: CredentialPrompt<'_>,
) -> Result<LoadedVolume> {
    let mut discovered = Discovered::starting_at(dir, options, prompt)?;
    discovered.trust_listings();

    let namespace = new_namespace(dir)?;
    let checkpoints = dir.join("checkpoints");
    let location = discovered.source.location();
    let loaded = load_newest(&mut discovered.survey, &namespace, &checkpoints, &location)
        .map_err(|error| discovered.archive_error().unwrap_or(cannot_load(error)))?;

    // Give the surveyed backends the ids that the checkpoint uses for them.
    let Identified { backends, survey } =
        discovered.identify(&options.from, loaded.recovered.backends.clone())?;
    let markers = discovered.saved.as_ref().map(|saved| saved.markers.clone()).unwrap_or_default();
    backends.forget_aliases(&namespace)?;

    // Roll back the files whose data reached no backend, and list every loss.
    let lost_changes = loaded.lost_changes.clone();
    let lost_creations = loaded.lost_creations.clone();
    let has_lost_checkpoint = loaded.has_lost_checkpoint;
    let mut losses = LossList::of_volume(dir);
    let (recovered, rolled_back) = loaded.check_into(&namespace, &survey, &mut losses)?;
    unfinished::remove_other_downloads(&checkpoints, &recovered.manifest)?;

    let lost_changes = match lost_changes {
        Some(inodes) => {
            Some(files_with_lost_changes(&namespace, &inodes, &lost_creations, &mut losses)?)
        }
        None => None,
    };
    let removed_files = remove_missing_files(&namespace, &recovered.unsent)?;
    let unchecked_files = check_blocks(&namespace, &survey)?;
    backends.distrust_moved(&namespace, SystemClock.now())?;
    note_backends(&namespace, &backends.specs, &survey, &recovered.manifest, &markers)?;

    restore_event_log(dir, &discovered, &recovered, &namespace, &survey.bridge)?;

    let reachable: BTreeSet<BackendId> =
        survey.backends.iter().map(|surveyed| surveyed.id.clone()).collect();
    let unreadable = find_unreadable(&namespace, &checkpoints, &reachable, losses)?;

    let gaps = Gaps { rolled_back: &rolled_back, has_unreadable_files: unreadable.files > 0 };
    let has_gaps = recovered.unsent != Unsent::default()
        || gaps.has_unreadable_files
        || has_lost_checkpoint
        || lost_changes.is_some();
    if has_gaps && let Some(error) = discovered.archive_error() {
        return Err(error);
    }

    // If there are gaps, find the last restore point that has none.
    let wholeness = whole::examine(&namespace, &reachable, gaps, wanted)?;
    namespace.holdings.save_coverage()?;
    namespace.engine().persist()?;

    let mut unreachable = backends.specs.clone();
    unreachable.retain(|spec| !reachable.contains(&spec.id));

    let awaits_backends = !unreachable.is_empty() || PendingRollback::exists(&namespace)?;

    let Totals { files, bytes } = Totals::of(&namespace)?;
    let root = namespace.inode(Ino::ROOT)?;
    let recovery = Recovery {
        files,
        bytes,
        stored_bytes: fit::stored_bytes(&namespace)?,
        space_notice: None,
        recovered,
        unreadable,
        removed_files,
        unpinned_files: rolled_back.unpinned_files,
        ignored: rolled_back.ignored,
        unchecked_files,
        lost_changes,
        has_lost_checkpoint,
        has_unreadable_names: survey.backends.iter().all(has_unreadable_names)
            && !survey.backends.is_empty(),
        unreachable,
        awaits_backends,
        incomplete_snapshots: Vec::new(),
        settings: RestoredSettings::default(),
        conflicts: 0,
        wholeness,
        owner: FileOwner { uid: root.uid, gid: root.gid },
        folder: discovered.saved.as_ref().and_then(|saved| saved.folder.clone()),
    };
    Ok(LoadedVolume { recovery, specs: backends.specs, saved: discovered.saved })
}

/// Removes the files that never reached a backend, and returns their number.
fn remove_missing_files(namespace: &Namespace, unsent: &Unsent) -> Result<u64> {
    if unsent.missing.count == 0 {
        return Ok(0);
    }
    // A new folder has no cached blocks.
    let removed = remove_unsent(namespace, |_| Ok(false), SystemClock.now())?;
    Ok(removed.count)
}

/// Downloads the volume's event log from the backend that the user named, and adds the event of
/// this recovery.
fn restore_event_log(
    dir: &Path,
    discovered: &Discovered,
    recovered: &Recovered,
    namespace: &Namespace,
    bridge: &Bridge,
) -> Result<()> {
    let checkpoints = dir.join("checkpoints");
    let events = dir.join("events");
    recover_events(
        &discovered.source,
        &recovered.manifest,
        (&checkpoints, &events),
        namespace,
        bridge,
    )?;

    let backend = discovered.named.id.as_str();
    let event = EventRecord::new(SystemClock.now(), EventKind::Recover, backend);
    namespace.append_event(&event.detail(recovered.to_string()))?;
    Ok(())
}

/// Finds the files that the `reachable` backends cannot supply, and completes `losses` with them.
fn find_unreadable(
    namespace: &Namespace,
    checkpoints: &Path,
    reachable: &BTreeSet<BackendId>,
    mut losses: LossList,
) -> Result<Unreadable> {
    let patches = SavedPatches::open(checkpoints)?;
    let awaiting = patches.awaiting_files(&namespace.chains)?;
    let files = unreadable(namespace, reachable, &awaiting, &mut losses)?;
    losses.finish()?;
    Ok(files)
}

fn has_unreadable_names(surveyed: &Surveyed) -> bool {
    surveyed.backend.notices().iter().any(|notice| notice.topic == Topic::UnreadableNames)
}

/// Starts to check that the backends have every block of each file. Returns the number of files
/// that the next mount still has to check.
fn check_blocks(namespace: &Namespace, survey: &Survey) -> Result<u64, MetadataError> {
    BlockCheck::begin(namespace)?;
    let files = BlockCheck::remaining_files(namespace)?;
    if files > BLOCK_CHECK_FILES {
        return Ok(files);
    }

    let backends = survey.opened();
    let check = BlockCheck {
        namespace,
        backends: &backends,
        bridge: &survey.bridge,
        now: SystemClock.now(),
    };
    if let Err(error) = check.run_for(BLOCK_CHECK_TIME) {
        tracing::warn!(%error, "cannot look for the blocks of every file; the mount continues");
    }
    BlockCheck::remaining_files(namespace)
}

/// Returns the files that have lost changes through damage in the journal, and adds them to
/// `losses`. These are the paths in `created`, whose creation is lost, and those `inodes` that are
/// regular files in the tree.
fn files_with_lost_changes(
    namespace: &Namespace,
    inodes: &BTreeSet<Ino>,
    created: &[Vec<u8>],
    losses: &mut LossList,
) -> Result<NamedFiles, MetadataError> {
    let mut files = NamedFiles::default();
    for path in created {
        files.add_path(path);
        losses.add_path(Loss::Removed, path)?;
    }

    namespace.each_name(Ino::ROOT, &mut |parent, name, entry| {
        if entry.kind == FileKind::File && inodes.contains(&entry.ino) {
            files.add(namespace, parent, name)?;
            losses.add(Loss::Outdated, namespace, parent, name)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(files)
}

/// Obtains the keys of the backend that the user named, and adds `encrypt=1` if it needs that.
fn unlock_source(
    named: BackendSpec,
    dir: &Path,
    prompt: CredentialPrompt<'_>,
) -> Result<BackendSpec> {
    let files = match keys::key_files(&named) {
        Ok(files) if !files.is_empty() => files,
        Ok(_) if named.is_encrypted() => {
            let text = "the URL has encrypt=1, but the backend has no intact key file";
            return Err(Error::new(ErrorCode::NotFound, text));
        }
        Err(error) if named.is_encrypted() => return Err(failed(error)),
        // If the backend is at fault, the recovery reports it.
        _ => return Ok(named),
    };

    if keys::unlock(&files, &KeyStore::of_volume(dir), prompt, None)?.is_some() {
        Ok(named.encrypted())
    } else {
        Err(keys::credential_needed())
    }
}

/// Obtains the keys of further backends. One that stays locked counts as unreachable.
fn unlock_others(
    specs: &[BackendSpec],
    keys: &KeyStore,
    prompt: CredentialPrompt<'_>,
) -> Result<()> {
    let encrypted: Vec<_> = specs.iter().filter(|spec| spec.is_encrypted()).cloned().collect();
    for (spec, files) in encrypted.iter().zip(in_parallel(&encrypted, keys::key_files)) {
        let Some(files) = files.ok().filter(|files| !files.is_empty()) else { continue };
        match keys::unlock(&files, keys, prompt, None) {
            Ok(Some(_)) => {}
            // No backend has accepted the credential, so it is probably mistyped.
            Err(failure) if !keys.exists() => return Err(failure),
            _ => {
                tracing::warn!(backend = %spec.id, "the backend is locked; run `cairn key unlock`");
            }
        }
    }

    Ok(())
}

/// Adds the backends that the best head or a tombstone lists to `survey`, which starts with `named`
/// alone. This is repeated, because those backends may have a newer head.
///
/// Returns the address of each surveyed backend, in the same order.
fn discover_backends(
    survey: &mut Survey,
    named: &BackendSpec,
    dir: &Path,
    prompt: CredentialPrompt<'_>,
) -> Result<Vec<BackendSpec>> {
    let keys = KeyStore::of_volume(dir);
    let mut addresses = vec![named.clone()];
    let mut tried = vec![named.clone()];
    for _ in 0..DISCOVERY_ROUNDS {
        let Some(best) = survey.heads().into_iter().next() else { break };
        let mut untried = Vec::new();
        let tombstones = survey.backends.iter().flat_map(|surveyed| &surveyed.heads.tombstone);
        let successors = tombstones.flat_map(|tombstone| &tombstone.remaining.backends);
        for (id, url) in best.manifest.backends.iter().chain(successors) {
            let Ok(id) = id.parse() else { continue };
            let spec = BackendSpec { id, url: url.clone() }.without_auth();
            if !tried.iter().any(|known| known.is_same_location(&spec)) {
                tried.push(spec.clone());
                untried.push(spec);
            }
        }

        if untried.is_empty() {
            break;
        }
        unlock_others(&untried, &keys, prompt)?;

        // Pack indexes are cached by backend id, and one of these ids may equal that of the named
        // backend. So each round caches them in a directory of its own.
        let scratch = dir.join(PACK_INDEX_DIR).join(format!(".{}", tried.len()));
        let opened = open_readers(&untried, &scratch, &keys);
        let round = Survey::run(survey.volume, &opened, &survey.bridge, SURVEY_DEADLINE);
        for surveyed in round.backends {
            addresses.extend(untried.iter().find(|spec| spec.id == surveyed.id).cloned());
            survey.backends.push(surveyed);
        }
    }

    Ok(addresses)
}

impl Volume {
    /// Creates a volume from the newest complete checkpoint on a backend and on the other backends
    /// that it lists. Writes to none of them, so a running owner is not disturbed. The passphrase
    /// of an encrypted backend is read from `CAIRN_PASSPHRASE`.
    ///
    /// # Errors
    /// `Usage` for a non-empty folder; `NotFound` if there is no complete checkpoint.
    ///
    /// `Damaged` if files cannot be read, changes are lost or the files mix moments, or `Degraded`
    /// if a backend that has not answered may have the data. The volume is created in those cases,
    /// and its `lost-files.txt` names the files.
    pub fn recover(dir: &Path, options: &RecoverOptions) -> Result<Recovered, Failure> {
        let recovery = recover(dir, options, Wanted::Newest, &keys::from_environment)?;
        if recovery.wholeness.is_mixed {
            return Err(whole::mixed_error().into());
        }
        recovery.check(recovery.unreadable.files)?;
        Ok(recovery.recovered)
    }
}
