//! Decides which CIDs the gateway serves to users other than the volume's owner.
//!
//! Permissions apply to paths, so a CID is served only while a world-readable path has it. There is
//! no index from CIDs to paths: the tree is searched, and the result is cached. Cached paths are
//! only candidates, which every request verifies.
//!
//! The *origin* of a CID is the public path that justifies serving it. A block inside a DAG has the
//! origin of that DAG's root.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_backends::node::{CidPolicy, Source, Tree};
use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::content::{Node, inline_block, ipld, parse_node, unescape_name};
use cairnfs_base::types::{Cid, FileKind, Ino, Name, cid};
use cairnfs_metadata::{InodeRecord, MetadataError, Principal, SNAPSHOTS_FOLDER};
use cairnfs_volume::Volume;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::gateway::{backend_error, upgrade};
use super::state::VolumeRef;

/// Capacity of the cache of admitted roots and of the blocks that served nodes link to.
const ORIGIN_CACHE_ENTRIES: usize = 32_768;
/// Capacity of the cache of file paths that earlier searches visited.
const HINT_CACHE_ENTRIES: usize = 65_536;
/// Timeout for one search, and separately for the wait before it starts.
const SEARCH_DEADLINE: Duration = Duration::from_secs(30);
/// Number of directory entries that a search reads at a time.
const PAGE_ENTRIES: usize = 1024;
/// A value of [`Origin::verified_at`] that equals no real commit count.
const NEVER_VERIFIED: u64 = u64::MAX;

/// The path that makes a DAG public.
struct Origin {
    path: Vec<u8>,
    root: Cid,
    /// The namespace's commit count when the whole tree at `path` was last verified.
    verified_at: AtomicU64,
}

/// The kind of entry that a search must find.
enum Wanted {
    /// A file with this content.
    File(Cid),
    /// A file that had this CID when it was imported, but whose stored content has another CID.
    Imported,
    /// A directory, with the name of one of its entries if the node lists any.
    Directory(Option<Name>),
}

/// A directory that a search has yet to visit.
struct PendingDirectory {
    ino: Ino,
    path: Vec<u8>,
}

/// The gateway's policy for CIDs, with the caches of its searches.
pub(super) struct PublicCids {
    volume: VolumeRef,
    /// The tree as seen by an unprivileged user.
    tree: Arc<dyn Tree>,
    blocks: Arc<dyn Source>,
    /// The last known origin of each CID that was admitted or linked to.
    origins: Cache<Cid, Arc<Origin>>,
    /// The file paths that searches have passed, by the [`hint_key`] of their content.
    hints: Cache<u64, Vec<u8>>,
    /// One search runs at a time, so anonymous requests can occupy one core at most.
    searches: Arc<Semaphore>,
}

/// Returns the same error for private and absent blocks. A difference would confirm a guess of a
/// file's content.
fn refusal(id: &Cid) -> BackendError {
    let message = format!(
        "no file or directory that every user may read has the CID {id}; only the volume's owner \
         can fetch other CIDs, unless the gateway runs with --all"
    );
    BackendError::new(ErrorKind::NotFound, message)
}

fn search_timeout() -> BackendError {
    BackendError::new(ErrorKind::Timeout, "the search for this CID timed out; use /files/PATH")
}

fn metadata_error(error: MetadataError) -> BackendError {
    backend_error(error.into())
}

/// Maps "not found" and "denied" errors to `None`.
fn if_visible<T>(result: Result<T, BackendError>) -> Result<Option<T>, BackendError> {
    match result {
        Err(error) if matches!(error.kind, ErrorKind::NotFound | ErrorKind::Denied) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns an inode's record, or `None` if it has been removed.
fn visible_inode(volume: &Volume, ino: Ino) -> Result<Option<InodeRecord>, BackendError> {
    if_visible(volume.namespace.inode(ino).map_err(metadata_error))
}

/// Returns the form of `id`, in either CID version, that is the content of some file.
fn file_content(volume: &Volume, id: Cid) -> Result<Option<Cid>, BackendError> {
    for form in [Some(id), cid::other_version(&id)].into_iter().flatten() {
        let record = volume.namespace.content(&form).map_err(metadata_error)?;
        if record.is_some_and(|record| record.refs > 0) {
            return Ok(Some(form));
        }
    }
    Ok(None)
}

/// Hashes only the digest, so that both versions of a CID have the same key.
fn hint_key(id: &Cid) -> u64 {
    xxh3_64(id.hash().digest())
}

impl PublicCids {
    pub fn new(volume: VolumeRef, tree: Arc<dyn Tree>, blocks: Arc<dyn Source>) -> Self {
        Self {
            volume,
            tree,
            blocks,
            origins: Cache::new(ORIGIN_CACHE_ENTRIES),
            hints: Cache::new(HINT_CACHE_ENTRIES),
            searches: Arc::new(Semaphore::new(1)),
        }
    }

    /// Runs `work` on a thread that may block.
    async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self, &Volume) -> Result<T, BackendError> + Send + 'static,
    ) -> Result<T, BackendError> {
        let this = Arc::clone(self);
        let joined =
            tokio::task::spawn_blocking(move || work(&this, &*upgrade(&this.volume)?)).await;
        joined.unwrap_or_else(|error| Err(BackendError::new(ErrorKind::Other, error.to_string())))
    }

    /// Returns whether the path is still public and still has the origin's CID.
    fn is_valid(&self, volume: &Volume, origin: &Origin) -> Result<bool, BackendError> {
        let commits = volume.namespace.commits();
        let Some(found) = if_visible(self.tree.find(&origin.path))? else { return Ok(false) };
        if origin.verified_at.load(Ordering::Acquire) == commits {
            return Ok(true);
        }

        let is_valid = if_visible(self.tree.cid(&found))?
            .is_some_and(|id| cid::is_equivalent(&id, &origin.root));
        if is_valid {
            origin.verified_at.store(commits, Ordering::Release);
        }
        Ok(is_valid)
    }

    /// Returns `path` as the origin of `root`, if it is public and has that CID.
    fn try_path(
        &self,
        volume: &Volume,
        path: Vec<u8>,
        root: Cid,
    ) -> Result<Option<Arc<Origin>>, BackendError> {
        let origin = Origin { path, root, verified_at: AtomicU64::new(NEVER_VERIFIED) };
        Ok(self.is_valid(volume, &origin)?.then(|| Arc::new(origin)))
    }

    /// Looks for an origin among the results and hints of earlier searches.
    fn find_cached(&self, volume: &Volume, id: Cid) -> Result<Option<Arc<Origin>>, BackendError> {
        if let Some(origin) = self.origins.get(&id)
            && self.is_valid(volume, &origin)?
        {
            return Ok(Some(origin));
        }
        let Some(path) = self.hints.get(&hint_key(&id)) else { return Ok(None) };
        self.try_path(volume, path, id)
    }

    /// Returns the kind of entry that could have this CID, or `None` if no path can.
    async fn classify(self: &Arc<Self>, id: Cid) -> Result<Option<Wanted>, BackendError> {
        if let Some(content) = self.run_blocking(move |_, volume| file_content(volume, id)).await? {
            return Ok(Some(Wanted::File(content)));
        }
        if id.codec() == cid::RAW {
            return Ok(None);
        }

        // Do not reveal to this user why a block is unreadable.
        let Ok(data) = self.blocks.whole(&id).await else { return Ok(None) };
        let entries = match parse_node(&id, &data) {
            Ok(Node::Directory { entries, .. } | Node::Shard { entries, .. }) => entries,
            Ok(Node::File { size: 1.., .. }) => return Ok(None),
            _ => return Ok(Some(Wanted::Imported)),
        };
        let name = entries.first().and_then(|entry| Name::new(unescape_name(&entry.name)).ok());
        Ok(Some(Wanted::Directory(name)))
    }

    /// Walks the directories that anyone may search: the live tree, then the snapshots.
    fn search(
        &self,
        volume: &Volume,
        id: Cid,
        wanted: &Wanted,
    ) -> Result<Option<Arc<Origin>>, BackendError> {
        let namespace = &volume.namespace;
        let start = Instant::now();

        let mut pending = vec![
            PendingDirectory { ino: Ino::SNAPSHOTS, path: SNAPSHOTS_FOLDER.to_vec() },
            PendingDirectory { ino: Ino::ROOT, path: Vec::new() },
        ];
        while let Some(PendingDirectory { ino: directory, path }) = pending.pop() {
            let Some(record) = visible_inode(volume, directory)? else { continue };
            let is_searchable =
                Principal::Anyone.may(&namespace.tree, directory, &record, Principal::SEARCH);
            if !is_searchable.map_err(metadata_error)? {
                continue;
            }
            // Looking up one name is a cheap filter before the directory's CID is computed.
            if let Wanted::Directory(name) = wanted
                && name.as_ref().is_none_or(|name| namespace.lookup(directory, name).is_ok())
                && let Some(origin) = self.try_path(volume, path.clone(), id)?
            {
                return Ok(Some(origin));
            }

            let mut next_cookie = Some(0);
            while let Some(cookie) = next_cookie {
                if start.elapsed() > SEARCH_DEADLINE || volume.shutdown.is_triggered() {
                    return Err(search_timeout());
                }

                let page = namespace
                    .read_directory(directory, cookie, PAGE_ENTRIES)
                    .map_err(metadata_error)?;
                next_cookie =
                    if page.last { None } else { page.entries.last().map(|(_, last)| last.cookie) };
                for (name, entry) in page.entries {
                    let child_path = [&path, &b"/"[..], name.as_bytes()].concat();
                    if entry.kind == FileKind::Directory {
                        pending.push(PendingDirectory { ino: entry.ino, path: child_path });
                        continue;
                    }

                    if self.is_candidate(volume, entry.ino, &child_path, id, wanted)?
                        && let Some(origin) = self.try_path(volume, child_path, id)?
                    {
                        return Ok(Some(origin));
                    }
                }
            }
        }

        Ok(None)
    }

    /// Returns whether the file `ino` may have the CID `id`. The path of a file with other content
    /// is kept as a hint for later requests.
    fn is_candidate(
        &self,
        volume: &Volume,
        ino: Ino,
        path: &[u8],
        id: Cid,
        wanted: &Wanted,
    ) -> Result<bool, BackendError> {
        let Some(file) = visible_inode(volume, ino)? else { return Ok(false) };
        if let Wanted::File(root) = wanted {
            let Some(content) = file.content else { return Ok(false) };
            if content != *root {
                self.hints.insert(hint_key(&content), path.to_vec());
            }
            return Ok(content == *root);
        }

        // The tree's "origin" is the record of an import, not an `Origin`. `narrow` converts the
        // imported CID to the form that Cairn uses.
        let import = volume.namespace.tree.origin(ino, &file).map_err(metadata_error)?;
        let imported = import.and_then(|import| import.wide_cid());
        Ok(imported.is_some_and(|imported| cid::is_equivalent(&imported.narrow(), &id)))
    }

    /// Finds a public path with this CID: in the caches, or else by a search.
    async fn origin_of(self: &Arc<Self>, id: Cid) -> Result<Option<Arc<Origin>>, BackendError> {
        if let Some(origin) =
            self.run_blocking(move |this, volume| this.find_cached(volume, id)).await?
        {
            return Ok(Some(origin));
        }

        let Some(wanted) = self.classify(id).await? else { return Ok(None) };
        let permit = Arc::clone(&self.searches).acquire_owned();
        let Ok(Ok(permit)) = tokio::time::timeout(SEARCH_DEADLINE, permit).await else {
            return Err(search_timeout());
        };
        self.run_blocking(move |this, volume| {
            let _permit = permit;
            this.search(volume, id, &wanted)
        })
        .await
    }
}

#[async_trait]
impl CidPolicy for PublicCids {
    async fn admit(self: Arc<Self>, root: Cid) -> Result<Arc<dyn Source>, BackendError> {
        // Empty and inline raw blocks reveal nothing. An inline dag-pb node could link to any
        // block.
        let is_empty = cid::verify(&root, b"") == cid::Verdict::Match;
        if root.codec() == cid::RAW && (is_empty || inline_block(&root).is_some()) {
            return Ok(Arc::clone(&self.blocks));
        }
        let origin = self.origin_of(root).await?.ok_or_else(|| refusal(&root))?;
        self.origins.insert(root, Arc::clone(&origin));
        Ok(Arc::new(PublicDag { policy: self, origin }))
    }
}

/// The blocks of a public DAG. Remembers their links, for clients that fetch block by block.
struct PublicDag {
    policy: Arc<PublicCids>,
    origin: Arc<Origin>,
}

#[async_trait]
impl Source for PublicDag {
    async fn whole(&self, id: &Cid) -> Result<Bytes, BackendError> {
        let data = self.policy.blocks.whole(id).await?;
        for child in ipld::children(id, &data).unwrap_or_default() {
            self.policy.origins.insert(child.cid, Arc::clone(&self.origin));
        }
        Ok(data)
    }

    fn hold(&self) -> Option<Box<dyn Any + Send>> {
        self.policy.blocks.hold()
    }
}
