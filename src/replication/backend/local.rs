//! Exposes the local store through the `Backend` trait.
//!
//! The volume's own commits bypass this adapter. It serves code that moves blocks between locations
//! without regard to which one is local.
//!
//! Each name is a file in one directory, with `/` encoded as `%`, which cannot occur in a name.

use std::io::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_backends::{
    Backend, BackendError, Capabilities, ErrorKind, Layout, ListPage, Presence, Usage, check,
};
use cairnfs_base::types::{Block, Cid};
use cairnfs_metadata::{Engine, MetadataError};
use cairnfs_store::{IndexChange, LocalStore, StoreError};

/// Upper bound on the blocks in a listing page.
const MAX_PAGE_BLOCKS: usize = 10_000;

/// A [`Backend`] backed by the local store.
#[derive(Clone)]
pub struct LocalBackend {
    store: Arc<LocalStore>,
    /// Holds the store's index, which must be durable before a put returns.
    engine: Arc<dyn Engine>,
    /// The directory with one file per name.
    names: PathBuf,
    /// The failure domain of the store's disk. Locations that fail together have the same one.
    domain: String,
}

impl LocalBackend {
    /// Wraps a store whose index is in `engine`. `names` is the directory that holds names, and is
    /// created if missing.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(
        store: Arc<LocalStore>,
        engine: Arc<dyn Engine>,
        names: PathBuf,
        domain: String,
    ) -> Result<Self, BackendError> {
        std::fs::create_dir_all(&names).map_err(|error| io_error(&names, error))?;
        Ok(Self { store, engine, names, domain })
    }

    /// Runs `work` on a blocking thread, because the store does synchronous I/O.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, BackendError> + Send + 'static,
    ) -> Result<T, BackendError> {
        let this = self.clone();
        tokio::task::spawn_blocking(move || work(&this)).await.unwrap_or_else(|error| {
            let message = format!("the local store operation was interrupted: {error}");
            Err(BackendError::new(ErrorKind::Other, message))
        })
    }

    /// Stores the blocks, and returns once their data and the index are durable.
    fn put_all(&self, blocks: &[Block]) -> Result<(), BackendError> {
        blocks.iter().try_for_each(check::block)?;
        let ticket = self.store.append(blocks).map_err(store_error)?;
        self.store.sync(ticket).map_err(store_error)?;
        self.engine.persist().map_err(engine_error)
    }

    fn read(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        let absent = || {
            let message = format!("the local store has no block {cid}");
            BackendError::new(ErrorKind::NotFound, message)
        };
        let data = self.store.get(cid).map_err(store_error)?.ok_or_else(absent)?;
        let range = check::range(cid, range, data.len() as u64)?;
        Ok(data.slice(range.start as usize..range.end as usize))
    }

    fn presence_of(&self, cid: &Cid) -> Presence {
        match (self.store.contains(cid), self.store.locate(cid)) {
            (Ok(true), Ok(Some(location))) => Presence::Present(location.len.into()),
            // A block that is still being written is not durable yet.
            (Ok(true), Ok(None)) | (Err(_), _) | (_, Err(_)) => Presence::Unknown,
            (Ok(false), Ok(_)) => Presence::Absent,
        }
    }

    /// Lists the blocks after the cursor `from`, which is the last CID of the previous page.
    fn list_page(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        let after = match from.map(str::parse::<Cid>) {
            None => None,
            Some(Ok(cid)) => Some(cid),
            Some(Err(_)) => {
                let message = "invalid listing cursor: expected a CID";
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }
        };

        let limit = limit.clamp(1, MAX_PAGE_BLOCKS);
        let blocks = self.store.list(after.as_ref(), limit).map_err(store_error)?;
        let next = match blocks.last() {
            Some((last, _)) if blocks.len() == limit => Some(last.to_string()),
            _ => None,
        };
        Ok(ListPage { blocks, next })
    }

    fn name_path(&self, name: &str) -> Result<PathBuf, BackendError> {
        check::name(name)?;
        Ok(self.names.join(name.replace('/', "%")))
    }

    /// Points `name` at `cid`, atomically and durably.
    fn write_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        let path = self.name_path(name)?;
        let fail = |error| io_error(&path, error);
        // No valid name has this prefix, so listings skip the temporary file.
        let mut file =
            tempfile::Builder::new().prefix("%NEW").tempfile_in(&self.names).map_err(fail)?;
        writeln!(file, "{cid}").and_then(|()| file.as_file().sync_all()).map_err(fail)?;
        file.persist(&path).map_err(|error| fail(error.error))?;
        self.sync_names()
    }

    /// Returns the names that start with `prefix` in order, each with its target.
    fn list_names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        let fail = |error| io_error(&self.names, error);
        let mut found = Vec::new();
        for entry in std::fs::read_dir(&self.names).map_err(fail)? {
            let entry = entry.map_err(fail)?;
            let Some(name) = entry.file_name().to_str().map(|name| name.replace('%', "/")) else {
                continue;
            };
            if check::name(&name).is_err() || !name.starts_with(prefix) {
                continue;
            }
            let bytes = std::fs::read(entry.path()).map_err(fail)?;
            found.push((name, check::name_value(&bytes)));
        }

        found.sort();
        Ok(found)
    }

    fn remove_name(&self, name: &str) -> Result<(), BackendError> {
        let path = self.name_path(name)?;
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(io_error(&path, error))
            }
            _ => self.sync_names(),
        }
    }

    fn sync_names(&self) -> Result<(), BackendError> {
        let synced = std::fs::File::open(&self.names).and_then(|dir| dir.sync_all());
        synced.map_err(|error| io_error(&self.names, error))
    }
}

fn store_error(error: StoreError) -> BackendError {
    let kind = match &error {
        StoreError::Corrupt { .. } => ErrorKind::Corrupt,
        StoreError::SegmentMissing { .. } => ErrorKind::NotFound,
        StoreError::NoSpace => ErrorKind::Full,
        StoreError::TooLarge => ErrorKind::Invalid,
        StoreError::Poisoned => ErrorKind::ReadOnly,
        StoreError::Index(_) | StoreError::Io { .. } => ErrorKind::Other,
    };
    BackendError::new(kind, format!("local store: {error}"))
}

fn engine_error(error: MetadataError) -> BackendError {
    let full = matches!(error, MetadataError::NoSpace);
    let kind = if full { ErrorKind::Full } else { ErrorKind::Other };
    BackendError::new(kind, format!("metadata store: {error}"))
}

fn io_error(path: &Path, error: std::io::Error) -> BackendError {
    store_error(StoreError::io(path, error))
}

#[async_trait]
impl Backend for LocalBackend {
    fn kind(&self) -> &'static str {
        "local"
    }

    fn location(&self) -> String {
        self.store.root().display().to_string()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Packs,
            range_reads: true,
            list: true,
            delete: true,
            // The store does not hash on write; callers must have verified the block.
            verifies: false,
            durable: true,
            read_only: false,
            failure_domain: self.domain.clone(),
            parallel_puts: 4,
        }
    }

    async fn put(&self, block: &Block) -> Result<(), BackendError> {
        self.put_many(std::slice::from_ref(block)).await
    }

    async fn put_many(&self, blocks: &[Block]) -> Result<(), BackendError> {
        let blocks = blocks.to_vec();
        self.run_blocking(move |this| this.put_all(&blocks)).await
    }

    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        let cid = *cid;
        self.run_blocking(move |this| this.read(&cid, range)).await
    }

    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        let cids = cids.to_vec();
        self.run_blocking(move |this| Ok(cids.iter().map(|cid| this.presence_of(cid)).collect()))
            .await
    }

    async fn delete(&self, cid: &Cid) -> Result<(), BackendError> {
        let cid = *cid;
        self.run_blocking(move |this| {
            // The next garbage collection reclaims the space.
            this.store.apply(&[IndexChange::Remove(cid)]).map_err(store_error)?;
            this.engine.persist().map_err(engine_error)
        })
        .await
    }

    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        let from = from.map(str::to_owned);
        self.run_blocking(move |this| this.list_page(from.as_deref(), limit)).await
    }

    async fn put_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        let name = name.to_owned();
        let cid = *cid;
        self.run_blocking(move |this| this.write_name(&name, &cid)).await
    }

    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        let prefix = prefix.to_owned();
        self.run_blocking(move |this| this.list_names(&prefix)).await
    }

    async fn delete_name(&self, name: &str) -> Result<(), BackendError> {
        let name = name.to_owned();
        self.run_blocking(move |this| this.remove_name(&name)).await
    }

    async fn usage(&self) -> Result<Usage, BackendError> {
        self.run_blocking(|this| {
            let usage = this.store.usage().map_err(store_error)?;
            Ok(Usage {
                used_bytes: Some(usage.used_bytes),
                capacity_bytes: Some(usage.capacity_bytes),
                available_bytes: Some(usage.available_bytes),
            })
        })
        .await
    }

    async fn probe(&self) -> Result<(), BackendError> {
        self.run_blocking(|this| this.store.check_poison().map_err(store_error)).await
    }
}

#[cfg(test)]
mod tests {
    use cairnfs_backends::conformance;
    use cairnfs_metadata::MemoryEngine;
    use cairnfs_store::{MemoryIndex, StoreOptions};

    use super::*;

    #[tokio::test]
    async fn local_store_passes_backend_conformance() {
        let home = tempfile::tempdir().unwrap();
        let number = std::sync::atomic::AtomicU64::new(0);
        let result = conformance::run(|| async {
            let number = number.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            let dir = home.path().join(number.to_string());
            let index = Arc::new(MemoryIndex::default());
            let store = LocalStore::open(&dir, index, StoreOptions::default()).unwrap();
            let engine = Arc::new(MemoryEngine::default());
            let local =
                LocalBackend::new(Arc::new(store), engine, dir.join("names"), "here".into());
            Arc::new(local.unwrap()) as Arc<dyn Backend>
        })
        .await;
        assert_eq!(result, Ok(()));
    }
}
