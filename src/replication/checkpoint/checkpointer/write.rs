//! Writes one checkpoint to the local disk: a base or a delta, and then its manifest.
//!
//! The manifest lists the base and the deltas that together make up the tree.
//!
//! The metadata marks each row that has changed. Reading the rows returns a [`MarkToken`], which
//! identifies that snapshot and the marks that it covers. The files become durable before the
//! manifest, and the manifest before those marks are cleared. After a crash, a changed row is
//! therefore either in a checkpoint or still marked.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::time::Instant;

use cairnfs_base::runtime::failpoint;
use cairnfs_base::telemetry;
use cairnfs_base::types::{Cid, cid};
use cairnfs_metadata::checkpoint::{
    BaseEntry, BaseWriter, DeltaWriter, FileEntry, Manifest, MergedDeltas,
};
use cairnfs_metadata::{MarkToken, Note};

use super::{CheckpointCover, CheckpointKind, Checkpointer, INHERITED, State};
use crate::checkpoint::delta_merge::EarlierDeltas;
use crate::checkpoint::local_manifests::{entry, remove_before, remove_merged};
use crate::error::Result;
use crate::history::Version;
use crate::policy::Policy;

/// The limit on the deltas of a manifest, which keeps it within one block whatever the settings
/// are.
const MAX_DELTAS: usize = 4096;

/// The manifest of a checkpoint that is durable on the local disk.
pub(super) struct WrittenCheckpoint {
    pub manifest: Manifest,
    pub cid: Cid,
}

/// A delta file, and the snapshot from which its rows were read.
struct WrittenDelta {
    token: MarkToken,
    file: FileEntry,
}

/// The files that the next manifest lists, and the snapshot that they add up to.
struct CheckpointFiles {
    token: MarkToken,
    base: BaseEntry,
    deltas: Vec<FileEntry>,
}

/// The optional parts of a delta.
#[derive(Default)]
struct DeltaOptions<'t> {
    /// If set, the delta has the changes since this snapshot of a base. Otherwise it has those
    /// since the last checkpoint.
    since: Option<&'t MarkToken>,
    /// Earlier deltas whose rows it takes over.
    merged: MergedDeltas,
    /// An earlier checkpoint to which the delta can also be applied, so that a reader who has that
    /// one does not need the new base.
    continued: Option<u64>,
}

fn sync_dir(dir: &Path) -> std::io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Writes an encoded manifest atomically and durably.
fn store_manifest(dir: &Path, sequence: u64, bytes: &[u8]) -> std::io::Result<()> {
    let path = dir.join(format!("manifest-{sequence:012}.json"));
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    failpoint::reach("checkpoint.manifest.written");

    fs::rename(&temporary, &path)?;
    sync_dir(dir)?;
    failpoint::reach("checkpoint.manifest.named");
    Ok(())
}

/// Adds a checkpoint, whose writing began at `start`, to the metrics.
fn record_metrics(manifest: &Manifest, manifest_bytes: u64, start: Instant) {
    let metrics = telemetry::metrics();
    metrics.checkpoint_deltas_written.inc();
    let new_files = manifest.files().filter(|file| file.sequence == manifest.sequence);
    let new_bytes: u64 = new_files.map(|file| file.bytes).sum();
    metrics.checkpoint_bytes_written.inc_by(new_bytes + manifest_bytes);
    metrics.checkpoint_seconds.observe(start.elapsed().as_secs_f64());
}

impl Checkpointer {
    /// Returns whether rows have changed, or journal records were written, since the last
    /// checkpoint.
    pub(super) fn has_changes(&self) -> Result<bool> {
        // Journal records and checkpoints are numbered from the same sequence.
        let newest = self.newest_sequence();
        Ok(self.namespace.journal.journal_position() > newest || self.namespace.has_marks()?)
    }

    /// Returns the URL of each backend by its name, without credentials, as a manifest lists them.
    fn listed_backends(&self) -> BTreeMap<String, String> {
        let specs = self.registry.specs().into_iter();
        specs.map(|spec| (spec.id.to_string(), spec.without_auth().url)).collect()
    }

    /// Returns whether the next checkpoint must be a base instead of a delta.
    pub(super) fn needs_base(&self, state: &State) -> bool {
        let Some(manifest) = &state.manifest else { return true };
        if manifest.base.files.is_empty() {
            return true;
        }

        // The delta written together with the base counts as part of it.
        let later = manifest.deltas.iter().filter(|delta| delta.sequence > manifest.base.sequence);
        let delta_count = later.clone().count();
        let delta_bytes: u64 = later.map(|delta| delta.bytes).sum();
        let base_bytes: u64 = manifest.base.files.iter().map(|file| file.bytes).sum();

        let is_old =
            state.base_written.is_some_and(|time| time.elapsed() >= self.options.base_interval);
        let has_grown = delta_bytes >= self.options.base_bytes
            || delta_count >= self.options.max_deltas.min(MAX_DELTAS);
        has_grown || (is_old && delta_bytes * 2 >= base_bytes)
    }

    /// Writes the delta file of checkpoint `sequence`.
    fn write_delta(&self, sequence: u64, options: DeltaOptions<'_>) -> Result<WrittenDelta> {
        let DeltaOptions { since, merged, continued } = options;
        let path = self.options.dir.join(format!("delta-{sequence:012}.parquet"));
        let mut writer = DeltaWriter::create(path, sequence)?;
        if let Some(checkpoint) = continued {
            writer.continue_from(checkpoint);
        }

        let only_marked = true;
        let token = merged.write_with(&mut writer, |push| match since {
            Some(base) => self.namespace.rows_since(base, push),
            None => self.namespace.snapshot_rows(only_marked, push),
        })?;
        let file = entry(&writer.finish()?, sequence)?;
        failpoint::reach("checkpoint.delta.written");
        Ok(WrittenDelta { token, file })
    }

    /// Writes a base, and a delta with the changes that were made meanwhile.
    ///
    /// A cluster's leader adds the changes since `previous` to the delta. The other nodes, its
    /// *followers*, can then apply that delta instead of comparing their trees with the base.
    fn write_base(&self, sequence: u64, previous: Option<&Manifest>) -> Result<CheckpointFiles> {
        let folder = self.options.dir.join(format!("base-{sequence:012}"));
        fs::create_dir_all(&folder)?;
        sync_dir(&self.options.dir)?;
        failpoint::reach("checkpoint.base.begun");

        let mut writer = BaseWriter::create(&folder, sequence)?;
        let only_marked = false;
        let token =
            self.namespace.snapshot_rows(only_marked, &mut |change| writer.push(&change))?;
        let written = writer.finish()?;
        let files = written.iter().map(|file| entry(file, sequence)).collect::<Result<_, _>>()?;
        failpoint::reach("checkpoint.base.written");

        let base = BaseEntry { sequence, files };
        // Only a cluster's leader has a term, and its followers have applied its own checkpoints.
        let is_followed = |old: &&Manifest| {
            old.writer == self.options.writer && self.registry.term().get().is_some()
        };
        let continued = previous.filter(is_followed).map(|old| old.sequence);
        if continued.is_none() && !self.namespace.has_changed_since(&token)? {
            return Ok(CheckpointFiles { token, base, deltas: Vec::new() });
        }

        let since = if continued.is_some() {
            self.namespace.marks.with_earlier_marks(&token)
        } else {
            token
        };
        let options = DeltaOptions { since: Some(&since), continued, ..DeltaOptions::default() };
        let delta = self.write_delta(sequence, options)?;
        Ok(CheckpointFiles { token: delta.token, base, deltas: vec![delta.file] })
    }

    /// Writes a delta that extends `previous` if `kind` allows that, and otherwise a base.
    fn write_files(
        &self,
        previous: Option<&Manifest>,
        kind: CheckpointKind,
        sequence: u64,
    ) -> Result<CheckpointFiles> {
        if kind == CheckpointKind::Delta
            && let Some(previous) = previous
        {
            match EarlierDeltas::load(previous, &self.options.dir) {
                Ok(EarlierDeltas { mut kept, merged }) => {
                    let options = DeltaOptions { merged, ..DeltaOptions::default() };
                    let WrittenDelta { token, file } = self.write_delta(sequence, options)?;
                    kept.push(file);
                    return Ok(CheckpointFiles {
                        token,
                        base: previous.base.clone(),
                        deltas: kept,
                    });
                }
                // An earlier delta that cannot be read cannot be merged, so it forces a new base.
                Err(error) => tracing::error!(%error, "writing a new base"),
            }
        }
        self.write_base(sequence, previous)
    }

    /// Returns the format of a manifest with these named `policies`.
    fn manifest_format(&self, policies: &BTreeMap<String, String>) -> Result<u32> {
        if self.namespace.ignored.is_in_use() {
            return Ok(Manifest::FORMAT_WITH_IGNORE_RULES);
        }
        if self.namespace.points.list().last_number > 0 {
            return Ok(Manifest::FORMAT_WITH_RESTORE_POINTS);
        }
        Ok(Manifest::format_for(policies, self.namespace.has_snapshots()?))
    }

    /// Adds the next manifest to the stored history. Returns its *version vector*, which has the
    /// last sequence of each writer from which the manifest descends.
    fn advance_history(&self, sequence: u64) -> Result<BTreeMap<String, u64>> {
        let vector = {
            let mut state = self.state.lock();
            let heads = state.peers.values().filter_map(|peer| peer.note.head.as_ref());
            let on_backends: Vec<String> = heads.map(|head| head.writer.clone()).collect();
            state.history.vector.insert(self.options.writer.to_string(), sequence);
            state.history.prune(&on_backends);
            state.history.vector.clone()
        };
        self.namespace.notes.write(&Note::Lineage, &vector)?;
        Ok(vector)
    }

    /// Writes one base or delta and its manifest durably to the local disk. Returns `None` if there
    /// was nothing to write.
    pub(super) fn write(
        &self,
        previous: Option<&Manifest>,
        kind: CheckpointKind,
        sequence: u64,
        policy: Policy,
        policies: BTreeMap<String, String>,
    ) -> Result<Option<WrittenCheckpoint>> {
        // Other nodes use the list of backends from the newest manifest, so a changed list needs a
        // checkpoint even if no row has changed.
        let has_same_backends = previous.is_none_or(|old| old.backends == self.listed_backends());
        if kind == CheckpointKind::Delta && has_same_backends && !self.has_changes()? {
            return Ok(None);
        }

        let sequence = self.namespace.journal.reserve_checkpoint(sequence);
        debug_assert!(
            previous.is_none_or(|old| sequence > old.sequence),
            "the checkpoint sequence did not rise"
        );
        let start = Instant::now();
        let mut versions = self.advance_history(sequence)?;
        self.namespace.note_checkpoint(sequence)?;
        failpoint::reach("checkpoint.write.noted");

        let CheckpointFiles { token, base, deltas } = self.write_files(previous, kind, sequence)?;
        // The version vector also records the last journal record that the checkpoint contains.
        if token.journal.position > 0 {
            versions.insert(self.options.writer.stream().to_string(), token.journal.position);
            self.state.lock().history.merge(&versions);
        }

        let manifest = Manifest {
            format: self.manifest_format(&policies)?,
            volume: self.options.volume,
            sequence,
            previous: self.state.lock().manifest_cid.map(|id| id.to_string()),
            base,
            deltas,
            policy: policy.to_string(),
            policies,
            profile: self.options.profile.clone(),
            backends: self.listed_backends(),
            writer: self.options.writer,
            versions,
            created: self.clock.now(),
            files: token.files,
            bytes: token.bytes,
        };

        let bytes = manifest.encode()?;
        store_manifest(&self.options.dir, sequence, &bytes)?;
        self.clear_change_marks(&manifest, &token)?;
        failpoint::reach("checkpoint.marks.cleared");

        record_metrics(&manifest, bytes.len() as u64, start);
        self.remove_obsolete(&manifest, previous)?;
        self.state.lock().cover = Some(CheckpointCover { sequence, journal: token.journal });
        Ok(Some(WrittenCheckpoint { manifest, cid: cid::of_raw(&bytes) }))
    }

    /// Removes old local files, if the new `manifest` has a new base or has merged deltas.
    fn remove_obsolete(&self, manifest: &Manifest, previous: Option<&Manifest>) -> Result<()> {
        if manifest.base.sequence == manifest.sequence {
            self.remove_replaced_by_base(previous)?;
        } else if previous.is_some_and(|old| manifest.deltas.len() <= old.deltas.len()) {
            remove_merged(&self.options.dir, manifest);
        }
        Ok(())
    }

    /// Clears the marks of the changed rows that `manifest` has captured. If files are among the
    /// changes, first records the manifest as the last one that changed files.
    fn clear_change_marks(&self, manifest: &Manifest, token: &MarkToken) -> Result<()> {
        if self.history().has_marked_changes(&self.namespace, Some(token))? {
            // The note is stored before the marks are cleared, so that at any moment either the
            // note or the marks show that files have changed.
            let change = Some(Version::of(manifest));
            self.namespace.notes.write(&Note::LastChange, &change)?;
            self.state.lock().history.last_change = change;
        }
        self.namespace.clear_marks(token)?;
        Ok(())
    }

    /// Removes the local files that a new base has made obsolete. The base of `previous` stays.
    fn remove_replaced_by_base(&self, previous: Option<&Manifest>) -> Result<()> {
        let dir = &self.options.dir;
        if self.state.lock().inherited {
            fs::remove_file(dir.join(INHERITED))?;
        }
        remove_before(dir, previous.map_or(0, |manifest| manifest.base.sequence));
        failpoint::reach("checkpoint.old.removed");
        Ok(())
    }
}
