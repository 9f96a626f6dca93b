//! `cairn gateway`: serves a volume's files and blocks over HTTP while the command stays connected.
//!
//! The HTTP server itself is in [`cairnfs_backends::node`]. This module supplies its two data sources:
//! [`BlockSource`] serves blocks by CID, and [`FileTree`] serves paths of the live tree with the
//! permissions of the gateway's identity. Both hold the volume weakly, so that a gateway does not
//! keep it open.

use std::any::Any;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_admin::files::access::principal;
use cairnfs_admin::files::names::describe_inode;
use cairnfs_backends::node::{
    CidPolicy, Found, Gateway, Listed, Opened, Serve, Source, Tree, serve_gateway,
};
use cairnfs_backends::{BackendError, ErrorKind};
use cairnfs_base::runtime::{Step, Worker};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, usage};
use cairnfs_base::types::{Cid, FileKind, HIDDEN, Ino, Name};
use cairnfs_metadata::{InodeRecord, Principal};
use cairnfs_replication::{BackendState, ReplicationError};
use cairnfs_vfs::{FetchedBlocks, HandleId, OpenOptions, VfsError};
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::operations::daemon::{GatewayUrls, ServeGateway, ServerStopped};
use cairnfs_volume::protocol::request::Sink;
use cairnfs_volume::{Volume, blocks};
use quick_cache::sync::Cache;
use rustix::io::Errno;
use tokio::sync::Semaphore;

use super::public_cids::PublicCids;
use super::state::{DaemonState, VolumeRef};

/// Maximum number of concurrent gateways per volume.
const MAX_GATEWAYS: usize = 4;
/// Maximum number of concurrent block fetches per gateway.
const MAX_CONCURRENT_FETCHES: usize = 16;
/// The time for which a block that no location has is remembered as missing.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_mins(1);
/// Capacity of the cache of missing blocks.
const NEGATIVE_CACHE_ENTRIES: usize = 10_000;
/// Maximum number of symbolic links followed in one path.
const MAX_SYMLINKS: usize = 40;

fn unmounting_error() -> BackendError {
    BackendError::new(ErrorKind::Unavailable, "the volume is being unmounted")
}

/// Returns the volume, or fails with `Unavailable` if it is being unmounted.
pub(super) fn upgrade(volume: &VolumeRef) -> Result<Arc<Volume>, BackendError> {
    volume.upgrade().ok_or_else(unmounting_error)
}

/// Serves a volume's blocks from any location with a good replica.
struct BlockSource {
    volume: VolumeRef,
    fetch_permits: Arc<Semaphore>,
    /// Negative cache of missing blocks and their lookup times. It limits the cost of requests for
    /// invented CIDs.
    missing: Arc<Cache<Cid, Instant>>,
}

fn block_not_found(id: &Cid) -> BackendError {
    BackendError::new(ErrorKind::NotFound, format!("the volume has no block {id}"))
}

/// Reads a block. One without a good replica is `NotFound` only if every backend is reachable.
/// Otherwise it is `Unavailable`, because an unreachable backend may have it.
fn fetch_block(volume: &Volume, id: &Cid) -> Result<Bytes, BackendError> {
    blocks::fetch(volume, id).map_err(|error| match error {
        ReplicationError::NoGoodCopy { .. } => {
            let is_up = |state| matches!(state, BackendState::Up | BackendState::ReadOnly);
            if volume.registry.statuses().iter().all(|status| is_up(status.state)) {
                return block_not_found(id);
            }
            let message =
                format!("block {id} is not stored locally, and some backends are unreachable");
            BackendError::new(ErrorKind::Unavailable, message)
        }
        other => BackendError::new(ErrorKind::Other, other.to_string()),
    })
}

#[async_trait]
impl Source for BlockSource {
    async fn whole(&self, id: &Cid) -> Result<Bytes, BackendError> {
        if self.missing.get(id).is_some_and(|since| since.elapsed() < NEGATIVE_CACHE_TTL) {
            return Err(block_not_found(id));
        }

        let volume = self.volume.clone();
        let id = *id;
        let missing = Arc::clone(&self.missing);
        let permits = Arc::clone(&self.fetch_permits);
        let permit = permits.acquire_owned().await.map_err(|_| unmounting_error())?;
        let read = move || {
            let _permit = permit;
            let result = fetch_block(&*upgrade(&volume)?, &id);
            if result.as_ref().is_err_and(|error| error.kind == ErrorKind::NotFound) {
                missing.insert(id, Instant::now());
            }
            result
        };
        let joined = tokio::task::spawn_blocking(read).await;
        joined.unwrap_or_else(|error| Err(BackendError::new(ErrorKind::Other, error.to_string())))
    }

    fn hold(&self) -> Option<Box<dyn Any + Send>> {
        let volume = self.volume.upgrade()?;
        Some(Box::new(volume.store.hold()))
    }
}

/// Serves the live file tree.
struct FileTree {
    volume: VolumeRef,
    /// The identity used for permission checks.
    access: Access,
}

/// A path's inode, after symbolic links have been followed.
struct Resolved {
    ino: Ino,
    record: InodeRecord,
}

/// Returns the components of a path as a stack, with the first on top.
fn component_stack(path: &[u8]) -> Vec<Vec<u8>> {
    path.split(|byte| *byte == b'/').rev().map(<[u8]>::to_vec).collect()
}

/// Converts a filesystem error to the kind that selects the HTTP status.
pub(super) fn backend_error(error: VfsError) -> BackendError {
    let errno = Errno::from_raw_os_error(error.errno().0);
    let kind = match errno {
        Errno::NOENT | Errno::NOTDIR | Errno::STALE => ErrorKind::NotFound,
        Errno::ACCESS | Errno::PERM => ErrorKind::Denied,
        _ => ErrorKind::Other,
    };
    let message = match kind {
        ErrorKind::NotFound => "no such file".to_owned(),
        _ => error.to_string(),
    };
    BackendError::new(kind, message)
}

impl FileTree {
    fn principal(&self) -> Result<Principal, BackendError> {
        principal(&self.access)
            .map_err(|error| BackendError::new(ErrorKind::Denied, error.to_string()))
    }

    fn access_denied(&self) -> BackendError {
        let message = match &self.access {
            Access::User(name) => format!("{name} may not read it"),
            _ => "the path is not world-readable; run chmod go+rX, or use `cairn gateway --all`"
                .to_owned(),
        };
        BackendError::new(ErrorKind::Denied, message)
    }

    /// Fails unless the gateway's identity has `permissions` on an inode.
    fn require_permission(
        &self,
        volume: &Volume,
        ino: Ino,
        record: &InodeRecord,
        permissions: u32,
    ) -> Result<(), BackendError> {
        let allowed = self.principal()?.may(&volume.namespace.tree, ino, record, permissions);
        if allowed.map_err(|error| backend_error(error.into()))? {
            Ok(())
        } else {
            Err(self.access_denied())
        }
    }

    /// Looks up `path` for [`Tree::quick`], and reads it too if it is a file of at most
    /// `max_bytes`. The caller discards errors, so every refusal maps to `EAGAIN`.
    fn read_small(
        &self,
        volume: &Volume,
        path: &[u8],
        max_bytes: usize,
    ) -> Result<(Found, Option<Bytes>), VfsError> {
        let to_eagain = |_| VfsError::from(Errno::AGAIN);
        let Resolved { ino, record } = self.resolve(volume, path).map_err(to_eagain)?;
        self.require_permission(volume, ino, &record, Principal::READ).map_err(to_eagain)?;
        let found = describe_inode(ino, &record).ok_or(Errno::AGAIN)?;
        if found.is_directory || found.size > max_bytes as u64 {
            return Ok((found, None));
        }

        let handle = volume.vfs.open_file(ino, OpenOptions::default())?;
        let mut data = vec![0; found.size as usize];
        let bytes_read = volume.vfs.read(handle, 0, &mut data);
        volume.vfs.release(handle)?;
        data.truncate(bytes_read?);
        Ok((found, Some(data.into())))
    }

    /// Returns the volume, once its tree has every write that a failover must restore.
    fn current_volume(&self) -> Result<Arc<Volume>, BackendError> {
        let volume = upgrade(&self.volume)?;
        volume
            .await_replay()
            .map_err(|error| BackendError::new(ErrorKind::Unavailable, error.to_string()))?;
        Ok(volume)
    }

    /// Resolves a path, following symbolic links that stay inside the volume.
    fn resolve(&self, volume: &Volume, path: &[u8]) -> Result<Resolved, BackendError> {
        let not_found = || BackendError::new(ErrorKind::NotFound, "no such file");

        let mut ino = Ino::ROOT;
        let mut record = volume.vfs.attributes(Ino::ROOT).map_err(backend_error)?;
        let mut remaining = component_stack(path);
        let mut ancestors = Vec::new();
        let mut followed_links = 0;
        while let Some(component) = remaining.pop() {
            if component.is_empty() || component == b"." {
                continue;
            }
            if record.kind != FileKind::Directory {
                return Err(not_found());
            }
            if component == b".." {
                // `..` must not escape the volume root.
                ino = ancestors.pop().ok_or_else(not_found)?;
                record = volume.vfs.attributes(ino).map_err(backend_error)?;
                continue;
            }

            self.require_permission(volume, ino, &record, Principal::SEARCH)?;
            if component.starts_with(HIDDEN.as_bytes()) {
                return Err(not_found());
            }

            let name = Name::new(component).map_err(|_| not_found())?;
            let entry = volume.vfs.namespace().lookup(ino, &name);
            let child = entry.map_err(|error| backend_error(error.into()))?.ino;
            let child_record = volume.vfs.attributes(child).map_err(backend_error)?;
            if child_record.kind == FileKind::Symlink {
                followed_links += 1;
                if followed_links > MAX_SYMLINKS || child_record.target.starts_with(b"/") {
                    let message = "the symlink points outside the volume or forms a loop";
                    return Err(BackendError::new(ErrorKind::NotFound, message));
                }
                remaining.extend(component_stack(&child_record.target));
                continue;
            }

            ancestors.push(ino);
            ino = child;
            record = child_record;
        }

        Ok(Resolved { ino, record })
    }

    /// Describes the target of the symbolic link `name` in `directory`, if the link can be
    /// followed.
    fn link_target(&self, volume: &Volume, directory: &[u8], name: &[u8]) -> Option<Found> {
        let link = [directory, b"/", name].concat();
        let Resolved { ino, record } = self.resolve(volume, &link).ok()?;
        describe_inode(ino, &record)
    }
}

impl Tree for FileTree {
    fn find(&self, path: &[u8]) -> Result<Found, BackendError> {
        let volume = self.current_volume()?;
        let Resolved { ino, record } = self.resolve(&volume, path)?;
        self.require_permission(&volume, ino, &record, Principal::READ)?;
        describe_inode(ino, &record).ok_or_else(|| {
            BackendError::new(ErrorKind::NotFound, "the path is neither a file nor a directory")
        })
    }

    fn list(&self, path: &[u8], cookie: u64, limit: usize) -> Result<Vec<Listed>, BackendError> {
        let volume = self.current_volume()?;
        let Resolved { ino, record } = self.resolve(&volume, path)?;
        self.require_permission(&volume, ino, &record, Principal::READ | Principal::SEARCH)?;
        let entries = volume.vfs.read_directory(ino, cookie, limit).map_err(backend_error)?;
        let listed = entries.into_iter().map(|entry| {
            let is_dot_entry = entry.name == b"." || entry.name == b"..";
            let found = if is_dot_entry || entry.name.starts_with(HIDDEN.as_bytes()) {
                None
            } else if entry.kind == FileKind::Symlink {
                self.link_target(&volume, path, &entry.name)
            } else {
                match volume.vfs.attributes(entry.ino).map_err(backend_error) {
                    // The entry was removed concurrently.
                    Err(error) if error.kind == ErrorKind::NotFound => None,
                    record => describe_inode(entry.ino, &record?),
                }
            };
            Ok(Listed { name: entry.name, found, cookie: entry.cookie })
        });
        listed.collect()
    }

    fn open(&self, found: &Found) -> Result<Arc<dyn Opened>, BackendError> {
        let volume = upgrade(&self.volume)?;
        let options = OpenOptions::default();
        let handle = volume.vfs.open_file(Ino(found.inode), options).map_err(backend_error)?;
        Ok(Arc::new(OpenFile { volume: self.volume.clone(), handle }))
    }

    fn cid(&self, found: &Found) -> Result<Cid, BackendError> {
        let volume = upgrade(&self.volume)?;
        let cid = volume.vfs.link_of(Ino(found.inode)).map_err(backend_error)?.cid;
        let allowed = self.principal()?.may_read_all(&volume.namespace.tree, Ino(found.inode));
        if allowed.map_err(|error| backend_error(error.into()))? {
            return Ok(cid);
        }
        // Directory nodes reveal the CIDs of private files, and a CID is enough to fetch the data.
        let message = "cannot serve the directory as a DAG: permission is denied for part of it";
        Err(BackendError::new(ErrorKind::Denied, message))
    }

    fn quick(&self, path: &[u8], max_bytes: usize) -> Option<(Found, Option<Bytes>)> {
        // Resolving a user name may block on the network.
        if matches!(self.access, Access::User(_)) {
            return None;
        }

        let volume = self.volume.upgrade().filter(|volume| !volume.vfs.awaits_replay())?;
        // The read uses local data only, and reports if it would have to wait.
        let step = volume
            .vfs
            .with_fetched(&FetchedBlocks::default(), || self.read_small(&volume, path, max_bytes));
        if let Some(last_reference) = Arc::into_inner(volume) {
            // Dropping the last reference closes the volume, which is slow and must not happen on
            // an async worker thread.
            drop(Worker::new("cairn-close").run(move || drop(last_reference)));
        }

        match step {
            Ok(Step::Done(found)) => Some(found),
            Ok(Step::Wait(_)) | Err(_) => None,
        }
    }
}

/// A file that is open for an HTTP response. Dropping it releases the handle.
struct OpenFile {
    volume: VolumeRef,
    handle: HandleId,
}

impl Opened for OpenFile {
    fn read(&self, offset: u64, max_bytes: usize) -> Result<Bytes, BackendError> {
        let volume = upgrade(&self.volume)?;
        let mut data = vec![0; max_bytes];
        let len = volume.vfs.read(self.handle, offset, &mut data).map_err(backend_error)?;
        data.truncate(len);
        Ok(data.into())
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        if let Some(volume) = self.volume.upgrade()
            && let Err(error) = volume.vfs.release(self.handle)
        {
            tracing::warn!(%error, "cannot close a file opened for an HTTP read");
        }
    }
}

/// Returns a gateway to the volume's blocks and to the files that `access` may read.
pub(super) fn gateway_of(volume: VolumeRef, access: Access) -> Gateway {
    let source = Arc::new(BlockSource {
        volume: volume.clone(),
        fetch_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_FETCHES)),
        missing: Arc::new(Cache::new(NEGATIVE_CACHE_ENTRIES)),
    });
    Gateway { source, tree: Some(Arc::new(FileTree { volume, access })) }
}

/// Returns a policy that admits only the CIDs of world-readable paths.
fn public_cids(volume: VolumeRef, blocks: Arc<dyn Source>) -> Arc<dyn CidPolicy> {
    let tree = Arc::new(FileTree { volume: volume.clone(), access: Access::Others });
    Arc::new(PublicCids::new(volume, tree, blocks))
}

/// Converts a failure of the HTTP server. Invalid options are a usage error.
fn server_error(error: BackendError) -> Error {
    let code = match error.kind {
        ErrorKind::Invalid | ErrorKind::Unsupported => ErrorCode::Usage,
        _ => ErrorCode::Failed,
    };
    Error::new(code, error.message)
}

impl DaemonState {
    /// Runs a gateway until the client behind `sink` disconnects or the volume is unmounted. Holds
    /// the volume only during reads.
    pub(super) fn gateway(
        &self,
        request: &ServeGateway,
        sink: Sink<'_, GatewayUrls>,
    ) -> Result<ServerStopped> {
        let listen: SocketAddr = request.listen.parse().map_err(|error| {
            usage(format!("--listen {}: {error}; expected ADDRESS:PORT", request.listen))
        })?;
        let other_gateways = self.gateways.fetch_add(1, Ordering::AcqRel);
        let _slot = super::follow::SlotGuard(&self.gateways);
        if other_gateways >= MAX_GATEWAYS {
            return Err(busy(format!(
                "{MAX_GATEWAYS} gateways are already running; stop one of them"
            )));
        }

        // This fails if the volume is being unmounted.
        self.volume()?;
        let volume = self.volume_ref();
        let access = if request.all { Access::All } else { Access::Others };
        let gateway = gateway_of(volume.clone(), access);
        let policy = (!request.all).then(|| public_cids(volume, Arc::clone(&gateway.source)));
        let options = Serve {
            listen,
            tls: request.tls.clone(),
            tokens: request.tokens.clone(),
            insecure: request.insecure,
        };

        let scheme = if request.tls.is_some() { "https" } else { "http" };
        // Both callbacks use the sink. The first announces the URLs, and the second is polled to
        // find out whether the gateway should go on.
        let sink = RefCell::new(sink);
        let served = serve_gateway(
            gateway,
            policy,
            &options,
            |address| {
                let url = format!("{scheme}://{address}");
                let urls = GatewayUrls {
                    files: format!("{url}/files/"),
                    blocks: format!("{url}/ipfs/"),
                    url,
                };
                sink.borrow_mut()(Some(urls));
            },
            || self.volume.lock().is_some() && sink.borrow_mut()(None),
        );

        served.map_err(server_error)?;
        let ended = self.volume.lock().is_none().then(|| "the volume was unmounted".into());
        Ok(ServerStopped { ended })
    }
}
