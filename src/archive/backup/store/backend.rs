//! A backup target on a storage backend.
//!
//! A backend stores blocks and names, while a target consists of named objects. Each object is
//! therefore imported as a `UnixFS` file, and a name under [`PREFIX`] points to its root. The name
//! is stored after the blocks and deleted before them, so an object that is listed is complete.
//!
//! The objects in `parts/` are the archives that hold the backups' data. An archived block cannot
//! be read.

use std::collections::HashSet;
use std::fs::File;
use std::io::{Seek, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_backends::{
    self as backends, Backend, BackendSpec, ErrorKind, Layout, NoMarker, Presence, Topic, wrap,
};
use cairnfs_base::content::{Profile, import_file};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::error::{Error, ErrorCode};
use cairnfs_base::types::{Block, Cid, cid};
use futures_util::{StreamExt, TryStreamExt, stream};
use tempfile::NamedTempFile;
use xxhash_rust::xxh3::xxh3_64;

use super::OpenMode;
use super::backend_object::{BATCH_BLOCKS, BackendObject, fetch_block, object_blocks};
use super::copied::CopiedStore;
use super::object::{Object, Store, temporary_file};
use crate::backup::error::{BackupError, Message, Result, catch_damage};

/// Prefix of the names of all objects.
const PREFIX: &str = "cairn-backup/";

/// A name that makes the backend appear to be used by another volume. Garbage collection refuses to
/// run on such a backend, so a target that is added to a volume by mistake keeps its backups.
const GC_GUARD: &str = "volumes/00000000-0000-0000-0000-000000000000/backup-target";

const CALL_DEADLINE: Duration = Duration::from_mins(5);

/// A backend lists at most 100,000 names. The rest is left for concurrent backups.
const MAX_PARTS: usize = 99_000;

/// Blocks listed per call.
const LISTING_PAGE: usize = 10_000;

/// Leaves deleted per call.
const DELETE_BATCH: usize = 1024;

/// Threads of the runtime on which the backend's calls run.
const BRIDGE_THREADS: usize = 2;

/// The sorted hashes of the CIDs in a listing, which take 8 MiB for each TiB of backups.
struct ListedBlocks {
    hashes: Vec<u64>,
}

impl ListedBlocks {
    async fn read(backend: &dyn Backend) -> Result<Self> {
        let mut hashes = Vec::new();
        let mut cursor: Option<String> = None;
        loop {
            let page = backend.list(cursor.as_deref(), LISTING_PAGE).await?;
            hashes.extend(page.blocks.iter().map(|(id, _)| xxh3_64(&id.to_bytes())));
            cursor = page.next;
            if cursor.is_none() {
                hashes.sort_unstable();
                return Ok(Self { hashes });
            }
        }
    }

    fn contains(&self, id: &Cid) -> bool {
        self.hashes.binary_search(&xxh3_64(&id.to_bytes())).is_ok()
    }
}

/// A download's handling of a leaf that is missing or damaged.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DamagedLeaf {
    Fail,
    FillWithZeros,
}

/// A [`Store`] that splits each object into blocks on a backend.
pub(super) struct BackendStore {
    spec: BackendSpec,
    backend: Arc<dyn Backend>,
    bridge: Bridge,
    /// The number of parts at the last listing, plus those added since.
    part_count: AtomicUsize,
}

impl BackendStore {
    /// Opens the target at a backend's address. If the address holds the plain files of a directory
    /// target instead of a backend, the result is a [`CopiedStore`].
    pub fn open(url: &str, mode: OpenMode) -> Result<Box<dyn Store>> {
        let create = mode == OpenMode::CreateIfMissing;
        let spec = BackendSpec::parse(url, &[])
            .map_err(|error| BackupError::Usage(error.to_string().into()))?;
        let opened = match backends::open::open_with_folder(&spec) {
            (Ok(backend), _) => Ok(backend),
            (Err(error), folder) => {
                // If the folder cannot be listed either, the backend's error says why.
                if let Some(Ok(Some(copied))) = folder.map(CopiedStore::open) {
                    return Ok(Box::new(copied));
                }
                if create { backends::open(&spec, create) } else { Err(error) }
            }
        };

        let opened = opened.map_err(|error| {
            // The backend's own hint assumes that it belongs to a volume, so it is replaced.
            let Some(cause) = error.source_as::<NoMarker>() else { return error.into() };
            BackupError::NotFound(format!("not a backup target: {cause}").into())
        })?;
        let notices = opened.notices();
        if create
            && let Some(past_versions) =
                notices.iter().find(|notice| notice.topic == Topic::PastVersions)
        {
            return Err(BackupError::Blocked(Message::with_hint(
                format!("{} takes no new backup: {}", opened.location(), past_versions.text),
                "restore from it, and back up to another prefix",
            )));
        }

        // If the target was set up with Object Lock, reopen it with that setting even if this URL
        // lacks `lock=`. A prune or a backup could otherwise move needed data into unlocked
        // objects.
        let opened = match backends::with_recorded_lock(&spec)? {
            Some(locked) => {
                let create = false;
                backends::open(&locked, create)?
            }
            None => opened,
        };
        let backend = wrap::for_spec(opened, CALL_DEADLINE, &spec);
        let bridge = Bridge::start(BRIDGE_THREADS)?;
        Ok(Box::new(Self { spec, backend, bridge, part_count: AtomicUsize::new(0) }))
    }

    /// Downloads an object into a temporary file.
    fn download(&self, name: &str, on_damage: DamagedLeaf) -> Result<File> {
        let root = self.required_root_of(name)?;
        let mut leaves = self.bridge.block_on(object_blocks(&*self.backend, root))?;
        leaves.retain(|id| id.codec() == cid::RAW);

        let mut file = self.stage()?.into_file();
        let leaf_size = Profile::UNIXFS_V1_2025.chunk_size as usize;
        self.bridge.block_on(async {
            let mut downloads = stream::iter(leaves)
                .map(|id| fetch_block(&*self.backend, id))
                .buffered(BATCH_BLOCKS);
            while let Some(data) = downloads.next().await {
                match data {
                    Err(BackupError::Damaged(_)) if on_damage == DamagedLeaf::FillWithZeros => {
                        file.write_all(&vec![0; leaf_size])?;
                    }
                    data => file.write_all(&data?)?,
                }
            }

            Ok::<(), BackupError>(())
        })?;

        file.rewind()?;
        Ok(file)
    }

    /// Returns each name that starts with `prefix`, and the root that it points to. Listing the
    /// parts also updates their count.
    fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>> {
        let names = self.bridge.block_on(self.backend.names(prefix))?;
        if prefix.strip_prefix(PREFIX) == Some("parts/") {
            self.part_count.store(names.len(), Ordering::Relaxed);
        }
        Ok(names)
    }

    /// Returns the root of the object `name`, or `None` if there is no such object.
    fn root_of(&self, name: &str) -> Result<Option<Cid>> {
        let name = format!("{PREFIX}{name}");
        let candidates = self.names(&name)?;
        let exact_match = candidates.into_iter().find(|(candidate, _)| *candidate == name);
        Ok(exact_match.map(|(_, root)| root))
    }

    fn required_root_of(&self, name: &str) -> Result<Cid> {
        self.root_of(name)?.ok_or_else(|| BackupError::Damaged("the object is missing".into()))
    }

    /// Like [`object_blocks`], but a damaged object yields only its root.
    fn known_blocks(&self, root: Cid) -> Result<Vec<Cid>> {
        let blocks = catch_damage(self.bridge.block_on(object_blocks(&*self.backend, root)))?;
        Ok(blocks.unwrap_or_else(|_| vec![root]))
    }

    /// Removes the blocks that a remaining part still needs from `unused`.
    fn exclude_shared_blocks(&self, unused: &mut Vec<Cid>) -> Result<()> {
        let mut shared: HashSet<Cid> = HashSet::new();
        let candidates: HashSet<Cid> = unused.iter().copied().collect();
        for (_, root) in self.names(&format!("{PREFIX}parts/"))? {
            let blocks = self.known_blocks(root)?.into_iter();
            shared.extend(blocks.filter(|id| candidates.contains(id)));
        }
        unused.retain(|id| !shared.contains(id));
        Ok(())
    }

    /// Returns whether the leaves of an object can be read, without reading them. `listing` reveals
    /// the deleted leaves. Only the first leaf is checked for being archived: the others have the
    /// same age and size, so a lifecycle rule treats them alike.
    async fn is_available(&self, root: Cid, listing: Option<&ListedBlocks>) -> Result<bool> {
        let Ok(blocks) = catch_damage(object_blocks(&*self.backend, root).await)? else {
            return Ok(false);
        };
        let mut leaves = blocks.into_iter().filter(|id| id.codec() == cid::RAW);

        // A listing can be stale, so each leaf that it omits is checked with the backend.
        let mut to_check = Vec::from_iter(leaves.next());
        to_check.extend(leaves.filter(|id| listing.is_some_and(|listing| !listing.contains(id))));
        Ok(!self.backend.presence(&to_check).await?.contains(&Presence::Absent))
    }
}

impl Store for BackendStore {
    fn stage(&self) -> Result<NamedTempFile> {
        temporary_file()
    }

    fn commit(&self, name: &str, file: NamedTempFile) -> Result<()> {
        if name.starts_with("parts/")
            && self.part_count.fetch_add(1, Ordering::Relaxed) >= MAX_PARTS
        {
            let text = format!("a target on a backend holds at most {MAX_PARTS} parts");
            let full = backends::BackendError::new(ErrorKind::Full, text);
            return Err(full
                .with_hint("prune it, or use a new target and a larger --split")
                .into());
        }

        let mut file = file.into_file();
        file.rewind()?;
        let upload = |batch: &[Block]| -> Result<()> {
            Ok(self.bridge.block_on(self.backend.put_many(batch))?)
        };

        let mut batch = Vec::new();
        let link = import_file(&Profile::UNIXFS_V1_2025, &mut file, &mut |cid, data| {
            if batch.len() == BATCH_BLOCKS {
                upload(&std::mem::take(&mut batch))?;
            }
            batch.push(Block { cid, data });
            Ok(())
        })?;
        upload(&batch)?;
        Ok(self.bridge.block_on(self.backend.put_name(&format!("{PREFIX}{name}"), &link.cid))?)
    }

    fn get(&self, name: &str) -> Result<File> {
        self.download(name, DamagedLeaf::Fail)
    }

    fn open(&self, name: &str) -> Result<Box<dyn Object>> {
        let root = self.required_root_of(name)?;
        Ok(Box::new(BackendObject::open(Arc::clone(&self.backend), self.bridge.clone(), root)?))
    }

    fn get_damaged(&self, name: &str) -> Result<File> {
        self.download(name, DamagedLeaf::FillWithZeros)
    }

    fn list(&self, folder: &str) -> Result<Vec<String>> {
        let prefix = format!("{PREFIX}{folder}/");
        let names = self.names(&prefix)?;
        Ok(names.iter().filter_map(|(name, _)| Some(name.strip_prefix(&prefix)?.into())).collect())
    }

    fn delete(&self, names: &[String]) -> Result<()> {
        let mut unused = Vec::new();
        for name in names {
            if let Some(root) = self.root_of(name)? {
                unused.extend(self.known_blocks(root)?);
                self.bridge.block_on(self.backend.delete_name(&format!("{PREFIX}{name}")))?;
            }
        }

        // Only parts can share blocks: unencrypted ones may have equal leaves, whereas every other
        // object contains its own name.
        if names.iter().any(|name| name.starts_with("parts/")) {
            self.exclude_shared_blocks(&mut unused)?;
        }

        // A backend that has a node must have its children, so nodes are deleted first.
        let (leaves, nodes): (Vec<Cid>, Vec<Cid>) =
            unused.into_iter().partition(|id| id.codec() == cid::RAW);
        for node in &nodes {
            self.bridge.block_on(self.backend.delete(node))?;
        }

        for batch in leaves.chunks(DELETE_BATCH) {
            self.bridge.block_on(self.backend.delete_many(batch))?;
        }
        Ok(())
    }

    fn claim(&self) -> Result<()> {
        if self.names("volumes/")?.iter().any(|(name, _)| name != GC_GUARD) {
            return Err(BackupError::Usage(Message::with_hint(
                format!("{} is a backend of a volume", self.backend.location()),
                "give the backups a folder or bucket of their own",
            )));
        }
        let guard = Block::raw(Bytes::from_static(GC_GUARD.as_bytes()));
        self.bridge.block_on(self.backend.put(&guard))?;
        Ok(self.bridge.block_on(self.backend.put_name(GC_GUARD, &guard.cid))?)
    }

    fn unavailable(&self, folder: &str) -> Result<HashSet<String>> {
        let prefix = format!("{PREFIX}{folder}/");
        let names = self.names(&prefix)?;
        // Only backends that store packs are listed. The listing of an IPFS node would also include
        // everything else that the node stores.
        let needs_listing =
            self.backend.capabilities().layout == Layout::Packs && !names.is_empty();
        let listing = if needs_listing {
            Some(self.bridge.block_on(ListedBlocks::read(&*self.backend))?)
        } else {
            None
        };

        let checks =
            stream::iter(&names).map(|(_, root)| self.is_available(*root, listing.as_ref()));
        let availability: Vec<bool> =
            self.bridge.block_on(checks.buffered(BATCH_BLOCKS).try_collect())?;

        let mut unavailable = HashSet::new();
        for ((name, _), is_available) in names.iter().zip(availability) {
            if !is_available && let Some(object) = name.strip_prefix(&prefix) {
                unavailable.insert(object.to_owned());
            }
        }
        Ok(unavailable)
    }

    fn has_encountered_archived(&self) -> bool {
        backends::has_encountered_archived(&*self.backend)
    }

    fn archived_error(&self) -> Option<Error> {
        if !self.has_encountered_archived() {
            return None;
        }
        Some(backends::archived_error(ErrorCode::Damaged, &self.spec, &*self.backend))
    }

    fn reclaim(&self) -> Result<()> {
        // Each call does part of the work, and returns whether to call again.
        while self.bridge.block_on(self.backend.compact())? {}
        Ok(())
    }
}
