//! Reads the manifests that a backend's names point to.
//!
//! A history can be continued from the newest head on a backend, or from a diverged one that was
//! preserved as a conflict. The journal records after a head can be applied to it.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::runtime::{if_exists, replace_file};
use cairnfs_base::types::{ByteSize, Cid, VolumeId, cid, counted};
use cairnfs_metadata::MetadataError;
use cairnfs_metadata::checkpoint::{Manifest, Table};

use super::names::{manifest_names, manifest_prefix};
use super::tombstone::Tombstone;
use crate::checkpoint::transfer::{Source, has_content, is_damage};
use crate::error::Result;
use crate::journal::reader::{AppliedRecords, Changed, JournalCopy};

/// Returns the prefix of the names under which a volume's diverged heads are preserved.
pub(crate) fn conflict_prefix(volume: &VolumeId) -> String {
    format!("volumes/{volume}/conflict-")
}

/// Returns the volume that a name belongs to, or `None` for a foreign file.
pub(crate) fn volume_of(name: &str) -> Option<VolumeId> {
    let (volume, _) = name.strip_prefix("volumes/")?.split_once('/')?;
    volume.parse().ok()
}

/// A decoded manifest with its CID and encoded bytes.
#[derive(Debug, Clone)]
pub struct Head {
    pub cid: Cid,
    pub bytes: Bytes,
    pub manifest: Arc<Manifest>,
    /// The journal that was applied by [`Head::with_journal`], if any.
    pub journal: Option<AppliedJournal>,
}

/// The journal that was read for a head.
#[derive(Debug, Clone)]
pub struct AppliedJournal {
    /// The records that were downloaded.
    copy: Arc<JournalCopy>,
    /// The manifest's last delta, if it was built from records. No backend has that file.
    delta: Option<Bytes>,
    /// Why the replay stopped before the end of the stream.
    pub damage: Option<String>,
    /// The files that later records change, if damage has made those records unusable.
    pub lost: Option<Changed>,
}

impl Head {
    pub fn decode(bytes: Bytes) -> Result<Self, MetadataError> {
        let manifest = Arc::new(Manifest::decode(&bytes)?);
        Ok(Self { cid: cid::of_raw(&bytes), bytes, manifest, journal: None })
    }

    /// Downloads the volume's journal records from all `sources`.
    pub fn read_journal(&self, sources: &[Source<'_>]) -> Result<Arc<JournalCopy>> {
        let mut copy = JournalCopy::default();
        for source in sources {
            copy.download(source, self.manifest.volume)?;
        }
        Ok(Arc::new(copy))
    }

    /// Returns this head with the records that follow it applied.
    pub fn with_journal(&self, copy: &Arc<JournalCopy>) -> Result<Self> {
        let tail = copy.tail(&self.manifest)?;
        let (head, delta) = match tail.applied {
            Some(AppliedRecords { manifest, delta }) => {
                let manifest = Manifest { previous: Some(self.cid.to_string()), ..manifest };
                (Self::decode(manifest.encode()?.into())?, Some(delta))
            }
            None => (self.clone(), None),
        };
        let journal =
            AppliedJournal { copy: Arc::clone(copy), delta, damage: tail.damage, lost: tail.lost };
        Ok(Self { journal: Some(journal), ..head })
    }

    /// Returns whether the journal has lost a record to damage, before or after this checkpoint.
    /// That would explain why an edit of a file is missing.
    pub(crate) fn has_damaged_journal(&self) -> Result<bool> {
        let Some(journal) = &self.journal else { return Ok(false) };
        journal.copy.has_inner_damage()
    }

    /// Returns whether a journal was applied to this head, and no backend's part of it was left
    /// unread.
    pub(crate) fn has_read_journals(&self) -> bool {
        self.journal.as_ref().is_some_and(|journal| !journal.copy.is_partial())
    }

    /// Downloads and decodes the manifest with the CID `id`.
    pub fn read(source: &Source<'_>, id: &Cid) -> Result<Self> {
        // A listing reports a name whose value is damaged with the CID of empty content.
        if *id == cid::of_nothing() {
            return Err(BackendError::new(ErrorKind::Corrupt, "the name is damaged").into());
        }
        Ok(Self::decode(source.block(id)?)?)
    }

    /// Like [`Head::read`], but a damaged or missing manifest is `None`.
    fn read_if_intact(source: &Source<'_>, id: &Cid) -> Result<Option<Self>> {
        match Self::read(source, id) {
            Err(error) if is_damage(&error) => {
                tracing::warn!(%error, backend = source.backend.location(), "skipping a manifest");
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Downloads and verifies the checkpoint's files and patches into `dir`. Each file comes from
    /// the first source that has it intact.
    pub fn download(&self, sources: &[Source<'_>], dir: &Path) -> Result<()> {
        self.download_tables(sources, dir, None)
    }

    /// Like [`Self::download`], but omits the event log if no source has it intact.
    pub(crate) fn download_essentials(&self, sources: &[Source<'_>], dir: &Path) -> Result<()> {
        self.download_tables(sources, dir, Some(Table::Events))
    }

    /// Downloads the checkpoint into `dir`. Damage to the `dispensable` table is not an error.
    fn download_tables(
        &self,
        sources: &[Source<'_>],
        dir: &Path,
        dispensable: Option<Table>,
    ) -> Result<()> {
        fs::create_dir_all(dir)?;
        // If journal records were applied to this head, its last delta exists only in memory.
        let (copy, delta) = match &self.journal {
            Some(journal) => (Arc::clone(&journal.copy), journal.delta.as_ref()),
            None => (self.read_journal(sources)?, None),
        };
        copy.save_patches(&self.manifest.versions, dir)?;

        for file in self.manifest.files() {
            let path = dir.join(Manifest::local_name(file));
            if let Some(delta) = delta
                && file.sequence == self.manifest.sequence
            {
                replace_file(&path, delta, 0o644)?;
                continue;
            }

            fs::create_dir_all(path.parent().unwrap_or(dir))?;
            let root = file.cid.parse().map_err(std::io::Error::other)?;
            if has_content(&path, &root) {
                // An interrupted recovery has downloaded it.
                fs::File::open(&path)?.sync_all()?;
                continue;
            }

            let result = download_from_any(sources, root, file.bytes, &path);
            let is_dispensable = dispensable.is_some_and(|table| table.name() == file.table);
            match result {
                Err(error) if is_dispensable && is_damage(&error) => {
                    tracing::warn!(%error, table = file.table, "continuing without a damaged table");
                    if_exists(fs::remove_file(&path))?;
                }
                result => result?,
            }
        }

        Ok(())
    }
}

/// Downloads a file of `size` bytes from the first source that has it intact.
fn download_from_any(sources: &[Source<'_>], root: Cid, size: u64, path: &Path) -> Result<()> {
    let mut failure = BackendError::new(ErrorKind::NotFound, "no backend has it").into();
    for source in sources {
        let Err(error) = source.file(root, size, path) else { return Ok(()) };
        // Prefer a transient error to damage on another source, because a retry may succeed.
        if is_damage(&failure) {
            failure = error;
        }
    }
    Err(failure)
}

/// The heads of one volume on one backend.
#[derive(Debug, Clone, Default)]
pub struct Heads {
    /// The CID of each named manifest by its sequence, oldest first, including damaged ones.
    pub names: Vec<(u64, Cid)>,
    /// The newest manifest that is intact.
    pub newest: Option<Head>,
    /// Diverged heads that a writer preserved, by name.
    pub conflicts: Vec<(String, Head)>,
    /// Present if the backend was removed from the volume.
    pub tombstone: Option<Tombstone>,
}

impl Heads {
    /// Lists a volume's names on a backend, and downloads the heads that they point to.
    pub fn read(source: &Source<'_>, volume: &VolumeId) -> Result<Self> {
        let (manifests, conflicts) =
            source.names_of_both(&manifest_prefix(volume), &conflict_prefix(volume))?;
        let mut heads = Self {
            names: manifest_names(volume, &manifests),
            tombstone: Tombstone::read(source, volume, &manifests)?,
            ..Self::default()
        };
        for (_, id) in heads.names.iter().rev() {
            heads.newest = Head::read_if_intact(source, id)?;
            if heads.newest.is_some() {
                break;
            }
        }

        for (name, id) in conflicts {
            if let Some(head) = Head::read_if_intact(source, &id)? {
                heads.conflicts.push((name, head));
            }
        }
        Ok(heads)
    }

    /// Returns the highest sequence that has a name, or 0 if there is none.
    pub fn highest(&self) -> u64 {
        self.names.last().map_or(0, |(sequence, _)| *sequence)
    }
}

/// A volume that has checkpoints on a backend.
#[derive(Debug, Clone)]
pub struct VolumeSummary {
    pub id: VolumeId,
    /// Its newest intact manifest.
    newest: Option<Arc<Manifest>>,
}

impl VolumeSummary {
    /// Describes the newest state.
    pub fn contents(&self) -> String {
        let Some(newest) = &self.newest else {
            return "no readable manifest".to_owned();
        };
        let written = humantime::format_rfc3339_seconds(newest.created.to_system());
        let files = counted(newest.files, "file", "files");
        format!("last written {written}, {files}, {}", ByteSize(newest.bytes))
    }
}

impl std::fmt::Display for VolumeSummary {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ({})", self.id, self.contents())
    }
}

/// Lists the volumes that have checkpoints on a backend.
pub(crate) fn volumes_on(source: &Source<'_>) -> Result<Vec<VolumeSummary>> {
    let names = source.call(source.backend.names("volumes/"))?;
    let ids: BTreeSet<VolumeId> = names.iter().filter_map(|(name, _)| volume_of(name)).collect();
    let mut volumes = Vec::new();
    for id in ids.into_iter().filter(|id| !manifest_names(id, &names).is_empty()) {
        let newest = Heads::read(source, &id)?.newest.map(|head| head.manifest);
        volumes.push(VolumeSummary { id, newest });
    }
    Ok(volumes)
}
