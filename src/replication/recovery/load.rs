//! Finds the newest complete checkpoint on the backends and loads it. Writes to no backend.
//!
//! Heads are tried newest first, each with the journal records that follow it. A head whose
//! manifest or files are damaged is skipped and reported. Any other failure of a backend to return
//! them ends the recovery, because that checkpoint may be intact.
//! [`Loaded::check`] then compares the loaded replica records with the backends, and rolls back the
//! files whose data never arrived there.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cairnfs_backends::{Backend, BackendSpec};
use cairnfs_base::runtime::{Bridge, Clock, SystemClock, failpoint, replace_file, side_by_side};
use cairnfs_base::types::{BackendId, Cid, Ino, VolumeId, cid};
use cairnfs_metadata::checkpoint::{Manifest, Table, load_tables};
use cairnfs_metadata::{Change, Namespace};

use super::availability::{CheckedCopies, check_copies};
use super::hidden::remove_hidden;
use super::loss_list::LossList;
use super::pending::PendingRollback;
use super::rollback::{RolledBack, Unsent, rewind_to_chains, roll_back};
use super::survey::{JournalFailure, Survey, Surveyed, ranked};
use crate::checkpoint::checkpointer::INHERITED;
use crate::checkpoint::local_manifests::newest_local;
use crate::checkpoint::transfer::{Source, is_damage};
use crate::error::{ReplicationError, Result};
use crate::history::{Head, LocalHistory, VolumeSummary, manifest_name, volumes_on};
use crate::journal::patches::SavedPatches;
use crate::journal::reader::Changed;
use crate::policy::Policy;

/// The backend and volume to recover from.
pub struct RecoverSource {
    /// The backend that holds the checkpoints.
    pub backend: Arc<dyn Backend>,
    /// The volume to recover. Required if the backend holds several.
    pub volume: Option<VolumeId>,
}

/// The result of a recovery.
#[derive(Debug, Clone)]
pub struct Recovered {
    /// The manifest that was loaded.
    pub manifest: Manifest,
    /// The manifest's CID.
    pub cid: Cid,
    /// The volume's policy.
    pub policy: Policy,
    /// The volume's named policies.
    pub definitions: BTreeMap<String, String>,
    /// The volume's backends, without secrets.
    pub backends: Vec<BackendSpec>,
    /// Number of metadata rows loaded.
    pub rows: u64,
    /// Whether any inode has its own policy.
    pub ruled: bool,
    /// Newer manifests and journal records that were incomplete, with the reason.
    pub skipped: Vec<String>,
    /// Files whose latest content was never uploaded from the lost disk.
    pub unsent: Unsent,
}

/// Formats a summary for the event log.
impl std::fmt::Display for Recovered {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "checkpoint {}", self.manifest.sequence)?;
        let Unsent { earlier, missing } = &self.unsent;
        for (count, outcome) in
            [(earlier.count, "rolled back to their previous content"), (missing.count, "missing")]
        {
            if count > 0 {
                write!(f, ", {count} files {outcome}")?;
            }
        }
        Ok(())
    }
}

/// Finds the newest complete manifest, verifies it, and loads its base and deltas into an empty
/// tree. Records of local replicas are dropped, because the local disk is new. The downloaded files
/// stay in `checkpoints`, and later checkpoints build on them.
///
/// # Errors
/// Returns `NoCheckpoint` if none is complete, or a backend or metadata error.
pub fn recover(
    source: &RecoverSource,
    namespace: &Namespace,
    checkpoints: &Path,
    bridge: &Bridge,
) -> Result<Recovered> {
    let volume = choose_volume(source, bridge)?;
    // The backend's id in the volume is unknown, so its replicas are recorded under a placeholder
    // that is removed afterwards.
    let only = Surveyed::read(BackendId::local(), Arc::clone(&source.backend), volume, bridge)?;
    let mut survey = Survey { volume, bridge: bridge.clone(), backends: vec![only] };
    let loaded = load_newest(&mut survey, namespace, checkpoints, &source.backend.location())?;
    let (recovered, _) = loaded.check(namespace, &survey)?;
    namespace.forget_backend(&BackendId::local())?;
    Ok(recovered)
}

/// Lists the volumes that have checkpoints on a backend.
pub fn volumes_on_backend(
    backend: &Arc<dyn Backend>,
    bridge: &Bridge,
) -> Result<Vec<VolumeSummary>> {
    volumes_on(&Source { backend, bridge })
}

/// Returns the volume that the user named, or else the only one on the backend.
pub fn choose_volume(source: &RecoverSource, bridge: &Bridge) -> Result<VolumeId> {
    if let Some(volume) = source.volume {
        return Ok(volume);
    }

    let reason = match volumes_on_backend(&source.backend, bridge)?.as_slice() {
        [only] => return Ok(only.id),
        [] => "no volume has written its metadata there".to_owned(),
        several => {
            let lines: Vec<String> = several.iter().map(|volume| format!("\n  {volume}")).collect();
            format!("it holds several volumes; choose one with --volume-id:{}", lines.concat())
        }
    };
    Err(ReplicationError::NoCheckpoint { location: source.backend.location(), reason })
}

/// The origin of a loaded tree's patches, which determines whether missing ones may still be found.
#[derive(Debug, Clone, Copy)]
enum PatchSource {
    /// The journal of some surveyed backend was not read.
    SomeJournals,
    /// The journals of all surveyed backends were read. Other backends may have more patches.
    EverySurveyedJournal,
    /// No further journal will be read.
    Final,
}

/// A tree that was loaded from a checkpoint, with replica records that are not checked yet.
pub struct Loaded {
    pub recovered: Recovered,
    checkpoints: PathBuf,
    patch_source: PatchSource,
    /// Whether damage has destroyed journal records, which may have held acknowledged patches.
    has_damaged_journal: bool,
    /// The inodes that are known to have lost changes, if damage in the journal has lost any.
    pub lost_changes: Option<BTreeSet<Ino>>,
    /// The paths of the files that those changes are known to have created.
    pub lost_creations: Vec<Vec<u8>>,
    /// Whether a checkpoint that is newer than the loaded state is damaged on every backend.
    pub has_lost_checkpoint: bool,
}

impl Loaded {
    /// Treats the saved patches as all that exist, for a tree that no mount will complete.
    pub fn without_further_patches(self) -> Self {
        Self { patch_source: PatchSource::Final, ..self }
    }

    /// Removes the ignored files and unfinished imports, checks the replica records against the
    /// backends, and rolls back each file whose content never reached one. Unless every backend has
    /// answered, the rollback is left pending.
    ///
    /// Returns the result of the recovery, and whether an acknowledged change may have been undone.
    pub fn check(self, namespace: &Namespace, survey: &Survey) -> Result<(Recovered, bool)> {
        let (recovered, rolled_back) =
            self.check_into(namespace, survey, &mut LossList::default())?;
        Ok((recovered, rolled_back.has_undone_acknowledged))
    }

    /// Like [`Self::check`], but returns the whole rollback, and adds each of its files to `losses`.
    pub fn check_into(
        mut self,
        namespace: &Namespace,
        survey: &Survey,
        losses: &mut LossList,
    ) -> Result<(Recovered, RolledBack)> {
        remove_hidden(namespace, SystemClock.now())?;
        let ignored = namespace.ignored.remove_ignored()?;
        let CheckedCopies { mut unsent, is_conclusive } =
            check_copies(namespace, survey, SystemClock.now())?;
        let is_covered = self.is_covered_by(survey);
        let has_whole_journal = match self.patch_source {
            PatchSource::SomeJournals => false,
            PatchSource::EverySurveyedJournal => is_covered,
            PatchSource::Final => true,
        };
        let may_find_patches = !has_whole_journal && namespace.chains.count() > 0;
        let is_deferred = !is_conclusive || !is_covered || may_find_patches;
        if is_deferred {
            unsent.clear();
            PendingRollback::begin(namespace)?;
        }

        let patches = SavedPatches::open(&self.checkpoints)?;
        let incomplete =
            rewind_to_chains(namespace, &patches, survey, has_whole_journal, is_deferred)?;
        let mut rolled_back = roll_back(namespace, &unsent, &incomplete, losses)?;
        rolled_back.ignored = ignored;
        for ino in patches.awaiting_files(&namespace.chains)? {
            let changed_s = namespace.inode(ino)?.ctime.seconds;
            rolled_back.has_undone_acknowledged |=
                namespace.facts.has_unreplicated_acknowledgement(changed_s)?;
        }
        self.recovered.unsent = rolled_back.unsent.clone();

        let has_lost_patches =
            self.has_damaged_journal && self.recovered.unsent != Unsent::default();
        if has_lost_patches {
            let reason = "the journal is damaged, so some files lack writes that it had";
            self.recovered.skipped.push(reason.to_owned());
            rolled_back.has_undone_acknowledged = true;
        }
        Ok((self.recovered, rolled_back))
    }

    /// Records why the replay of the journal ended early, and which files have `lost` changes.
    fn note_journal_damage(
        &mut self,
        damage: Option<String>,
        lost: Option<Changed>,
        namespace: &Namespace,
    ) -> Result<()> {
        self.recovered.skipped.extend(damage);
        if let Some(lost) = lost {
            self.lost_creations = lost.created_paths(namespace)?;
            self.lost_changes = Some(lost.inodes(namespace));
        }
        Ok(())
    }

    /// Returns whether every backend of the checkpoint is in the survey. One whose id is unknown is
    /// surveyed as `local`.
    fn is_covered_by(&self, survey: &Survey) -> bool {
        let is_surveyed =
            |id: &str| survey.backends.iter().any(|surveyed| surveyed.id.as_str() == id);
        let absent = self.recovered.manifest.backends.keys().filter(|id| !is_surveyed(id));
        absent.count() <= survey.backends.iter().filter(|surveyed| surveyed.id.is_local()).count()
    }
}

/// A manifest that could not be read, or whose files could not be downloaded.
struct FailedManifest {
    sequence: u64,
    cid: Cid,
    error: ReplicationError,
}

/// Returns whether a backend has failed without showing that the data is missing or corrupt.
fn may_be_intact(error: &ReplicationError) -> bool {
    matches!(error, ReplicationError::Backend(_)) && !is_damage(error)
}

/// Describes the `failures` of the manifests that are newer than the sequence `after`.
fn describe_failures(volume: &VolumeId, failures: &[FailedManifest], after: u64) -> Vec<String> {
    failures
        .iter()
        .filter(|failure| failure.sequence > after)
        .map(|failure| format!("{}: {}", manifest_name(volume, failure.sequence), failure.error))
        .collect()
}

/// The manifests that the surveyed backends have names for.
#[derive(Default)]
struct ListedHeads {
    heads: Vec<Head>,
    failures: Vec<FailedManifest>,
    /// The highest sequence whose manifest is damaged, or 0.
    newest_damaged: u64,
}

impl ListedHeads {
    /// Downloads the manifests. The survey already has the newest intact one of each backend.
    fn read(survey: &Survey) -> Self {
        let mut listed = Self { heads: survey.heads(), ..Self::default() };
        for surveyed in &survey.backends {
            for (sequence, id) in &surveyed.heads.names {
                if listed.heads.iter().any(|head| head.cid == *id) {
                    continue;
                }

                match Head::read(&survey.source(surveyed), id) {
                    Ok(head) => listed.heads.push(head),
                    Err(error) => {
                        // A name without a valid CID may be another program's file.
                        if is_damage(&error) && *id != cid::of_nothing() {
                            listed.newest_damaged = listed.newest_damaged.max(*sequence);
                        }
                        let failure = FailedManifest { sequence: *sequence, cid: *id, error };
                        listed.failures.push(failure);
                    }
                }
            }
        }

        // A failure does not matter if another backend has returned the same manifest.
        let is_read = |id: &Cid| listed.heads.iter().any(|head| head.cid == *id);
        listed.failures.retain(|failure| !may_be_intact(&failure.error) || !is_read(&failure.cid));
        listed
    }
}

/// Fails if a manifest after the sequence `after` could not be read, but may be intact. A recovery
/// that went past it would lose changes that the backend still has.
fn ensure_none_unread(failures: &mut Vec<FailedManifest>, after: u64) -> Result<()> {
    let is_unread =
        |failure: &FailedManifest| failure.sequence > after && may_be_intact(&failure.error);
    match failures.iter().position(is_unread) {
        Some(index) => Err(failures.remove(index).error),
        None => Ok(()),
    }
}

/// Loads the newest head on the surveyed backends whose files are all intact on one of them, with
/// the journal records after it. The journal of the first backend must be readable.
pub fn load_newest(
    survey: &mut Survey,
    namespace: &Namespace,
    checkpoints: &Path,
    location: &str,
) -> Result<Loaded> {
    let journal = survey.read_journal();
    let mut unread_journals = Vec::new();
    for JournalFailure { id, error } in journal.failures {
        if survey.backends.first().is_some_and(|first| first.id == id) {
            return Err(error);
        }
        unread_journals.push(format!("the journal of backend \"{id}\": {error}"));
    }

    let ListedHeads { heads, mut failures, mut newest_damaged } = ListedHeads::read(survey);

    for (rank, head) in ranked(heads).into_iter().enumerate() {
        // The first head is the best of the survey, so no unread manifest can be better.
        if rank > 0 {
            ensure_none_unread(&mut failures, head.manifest.sequence)?;
        }

        let tip = head.with_journal(&journal.copy)?;
        match tip.download_essentials(&survey.sources_of(&head), checkpoints) {
            Ok(()) => {
                failpoint::reach("recover.fetched");
                let is_own_checkpoint = false;
                let mut loaded = load_head(&tip, namespace, checkpoints, is_own_checkpoint)?;
                loaded.recovered.skipped =
                    describe_failures(&survey.volume, &failures, head.manifest.sequence);
                loaded.has_lost_checkpoint = newest_damaged > tip.manifest.sequence;
                loaded.recovered.skipped.extend(unread_journals);
                if let Some(journal) = tip.journal {
                    loaded.note_journal_damage(journal.damage, journal.lost, namespace)?;
                }
                return Ok(loaded);
            }
            // The checkpoint may be intact, so an older one must not take its place.
            Err(error) if may_be_intact(&error) => return Err(error),
            Err(error) => {
                let sequence = head.manifest.sequence;
                if is_damage(&error) {
                    newest_damaged = newest_damaged.max(sequence);
                }
                failures.push(FailedManifest { sequence, cid: head.cid, error });
            }
        }
    }

    ensure_none_unread(&mut failures, 0)?;
    let reasons = describe_failures(&survey.volume, &failures, 0);
    let reason = if reasons.is_empty() {
        format!("none found for volume {}", survey.volume)
    } else {
        reasons.join("; ")
    };
    Err(ReplicationError::NoCheckpoint { location: location.to_owned(), reason })
}

/// Returns the newest checkpoint in the volume's own directory, if all its files exist.
pub fn newest_local_head(checkpoints: &Path) -> Result<Option<Head>> {
    let Some((manifest, _)) = newest_local(checkpoints)? else { return Ok(None) };
    if manifest.base.files.is_empty() {
        return Ok(None);
    }
    Ok(Some(Head::decode(manifest.encode()?.into())?))
}

/// Returns the backends that a manifest lists, without credentials. Skips any whose id is invalid.
fn backend_specs(manifest: &Manifest) -> Vec<BackendSpec> {
    manifest
        .backends
        .iter()
        .filter_map(|(id, url)| Some(BackendSpec { id: id.parse().ok()?, url: url.clone() }))
        .map(|spec| spec.without_auth())
        .collect()
}

/// Loads a head, whose files are in `checkpoints`, into an empty tree. `is_own_checkpoint` means
/// that this volume directory wrote the head, so its records of local replicas are kept.
pub fn load_head(
    head: &Head,
    namespace: &Namespace,
    checkpoints: &Path,
    is_own_checkpoint: bool,
) -> Result<Loaded> {
    let manifest = Manifest::clone(&head.manifest);
    let path = checkpoints.join(format!("manifest-{:012}.json", manifest.sequence));
    replace_file(&path, &head.bytes, 0o644)?;

    // Creating the empty tree marked its root as changed.
    let only_marked = true;
    namespace.clear_marks(&namespace.snapshot_rows(only_marked, &mut |_| Ok(()))?)?;
    if !is_own_checkpoint {
        fs::write(checkpoints.join(INHERITED), "")?;
    }

    let LoadedRows { count, ruled } =
        load_rows(&manifest, namespace, checkpoints, is_own_checkpoint)?;
    failpoint::reach("recover.loaded");
    LocalHistory::of(&manifest).store(namespace)?;
    namespace.note_checkpoint(manifest.sequence)?;

    let policy = manifest
        .policy
        .parse()
        .map_err(|error| ReplicationError::Io(std::io::Error::other(error)))?;
    let backends = backend_specs(&manifest);

    let definitions = manifest.policies.clone();
    let recovered = Recovered {
        cid: head.cid,
        policy,
        definitions,
        backends,
        rows: count,
        ruled,
        skipped: Vec::new(),
        manifest,
        unsent: Unsent::default(),
    };

    Ok(Loaded {
        recovered,
        checkpoints: checkpoints.to_owned(),
        patch_source: if head.has_read_journals() {
            PatchSource::EverySurveyedJournal
        } else {
            PatchSource::SomeJournals
        },
        has_damaged_journal: head.has_damaged_journal()?,
        lost_changes: None,
        lost_creations: Vec::new(),
        has_lost_checkpoint: false,
    })
}

/// The result of loading a checkpoint's tables.
struct LoadedRows {
    count: u64,
    /// Whether any inode has its own policy.
    ruled: bool,
}

/// Loads the tree and the content records of a checkpoint in parallel. The records of local
/// replicas are dropped, unless this volume directory wrote the checkpoint.
fn load_rows(
    manifest: &Manifest,
    namespace: &Namespace,
    checkpoints: &Path,
    is_own_checkpoint: bool,
) -> Result<LoadedRows> {
    let base = checkpoints.join(format!("base-{:012}", manifest.base.sequence));
    let deltas: Vec<_> =
        manifest.deltas.iter().map(|file| checkpoints.join(Manifest::local_name(file))).collect();

    let mut ruled = false;
    let load_tree = || {
        let rows = load_tables(&base, &deltas, &[Table::Inodes, Table::Dentries, Table::Xattrs])?;
        namespace.load_rows(&mut rows.inspect(|row| {
            ruled |= matches!(row, Ok(Change::Inode(_, Some(inode))) if !inode.policy.is_empty());
        }))
    };
    let load_contents = || {
        let rows = load_tables(&base, &deltas, &[Table::Contents])?;
        namespace.load_in_bulk(&mut rows.map(|mut row| {
            if let Ok(Change::Content(_, Some(record))) = &mut row {
                record.copies.retain(|copy| is_own_checkpoint || !copy.backend.is_local());
            }
            row
        }))
    };

    let (tree_rows, content_rows) = side_by_side(load_tree, load_contents)?;
    Ok(LoadedRows { count: tree_rows? + content_rows?, ruled })
}
