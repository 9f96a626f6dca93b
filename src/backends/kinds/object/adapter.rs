//! Presents any store with five plain operations as an opendal operator, so that it gets the layout
//! of the object backend. Such a store has no conditional writes and no version tags.
//!
//! A storage kind implements [`Objects`], and [`store_of`] wraps it in an opendal service. Objects
//! are read and written whole, in one call each. A recursive listing descends into subfolders on
//! demand, so that a caller who stops early does not pay for the rest.

use std::collections::VecDeque;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::try_join_all;
use opendal::raw::{
    OpCopy, OpCreateDir, OpDelete, OpList, OpPresign, OpRead, OpRename, OpStat, OpWrite,
    RpCreateDir, RpPresign, RpRead, RpRename, RpStat, Service, ServiceInfo, oio,
};
use opendal::{
    Buffer, Builder, BytesRange, Capability, Error, ErrorKind, Metadata, MetadataBuilder,
    OperationContext, Operator, Result,
};

use super::listing::may_follow;
use super::store::{CONCURRENCY, Description, Store, VersionTags};
use crate::error::BackendError;
use crate::notice::Notices;

/// An object or a subfolder in a listing. Entries sort by key.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ObjectEntry {
    /// The full key. That of a subfolder ends with a slash.
    pub key: String,
    /// The object's length in bytes. It has no meaning for a subfolder.
    pub len: u64,
}

impl ObjectEntry {
    /// Returns the entry of the folder `key`.
    pub fn folder(key: String) -> Self {
        Self { key, len: 0 }
    }

    pub fn is_folder(&self) -> bool {
        self.key.ends_with('/')
    }
}

/// A store of objects by key. `None` means that the object certainly does not exist.
#[async_trait]
pub(crate) trait Objects: Send + Sync + 'static {
    /// Returns the length of an object in bytes.
    async fn length(&self, key: &str) -> Result<Option<u64>, BackendError>;

    /// Reads an object, or the part of a non-empty range that is within it.
    async fn read(
        &self,
        key: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, BackendError>;

    /// Stores an object. A partial object must never be visible.
    async fn write(&self, key: &str, data: Bytes) -> Result<(), BackendError>;

    /// Deletes an object, if it exists.
    async fn delete(&self, key: &str) -> Result<(), BackendError>;

    /// Returns the keys and lengths of the objects below `folder`, which is empty or ends with a
    /// slash. A subfolder may stand for its objects, with a slash at its end. With `recursive`, the
    /// caller then lists it too, unless `folder` is empty.
    async fn list(&self, folder: &str, recursive: bool) -> Result<Vec<ObjectEntry>, BackendError>;
}

/// Wraps `objects` in a [`Store`], on which an object backend can be opened.
pub(crate) fn store_of(
    objects: Arc<dyn Objects>,
    description: Description,
    notices: Arc<Notices>,
) -> Result<Store, BackendError> {
    let operator = Operator::new(ObjectsBuilder { objects: Some(objects) })
        .map_err(|error| super::error::explain(&description.location, "open", error))?;
    Ok(Store {
        conditional: false,
        tags: VersionTags::None,
        ..Store::new(operator, description, notices)
    })
}

/// The opendal builder for an [`Objects`] store. opendal requires a builder to have a default
/// value, which holds no store.
#[derive(Default)]
struct ObjectsBuilder {
    objects: Option<Arc<dyn Objects>>,
}

impl Builder for ObjectsBuilder {
    type Config = ();

    fn build(self) -> Result<impl Service> {
        let objects = self.objects.ok_or_else(unsupported)?;
        Ok(Adapted { objects })
    }
}

/// An [`Objects`] store as an opendal service.
struct Adapted {
    objects: Arc<dyn Objects>,
}

impl fmt::Debug for Adapted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Adapted")
    }
}

/// Wraps a backend error in an opendal error, from which `explain` recovers it.
pub(crate) fn failed(error: impl Into<BackendError>) -> Error {
    Error::new(ErrorKind::Unexpected, "the request failed").set_source(error.into())
}

/// Converts the result of an [`Objects`] call, in which a missing object becomes `NotFound`.
fn require_object<T>(result: Result<Option<T>, BackendError>) -> Result<T> {
    result.map_err(failed)?.ok_or_else(|| Error::new(ErrorKind::NotFound, "no such object"))
}

fn unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "unsupported operation")
}

/// The target of one read, write or delete. A delete ignores `key`, and is given its own.
struct ObjectHandle {
    objects: Arc<dyn Objects>,
    key: String,
}

impl oio::StreamRead for ObjectHandle {
    async fn open(&self, range: BytesRange) -> Result<(RpRead, Box<dyn oio::ReadStreamDyn>)> {
        let end = range.size().map_or(u64::MAX, |size| range.offset().saturating_add(size));
        let range = (!range.is_full()).then(|| range.offset()..end);
        let data = require_object(self.objects.read(&self.key, range).await)?;
        Ok((RpRead::default(), Box::new(data)))
    }
}

impl oio::OneShotWrite for ObjectHandle {
    async fn write_once(&self, data: Buffer) -> Result<Metadata> {
        self.objects.write(&self.key, data.to_bytes()).await.map_err(failed)?;
        Ok(MetadataBuilder::file(data.len() as u64).build())
    }
}

impl oio::OneShotDelete for ObjectHandle {
    async fn delete_once(&self, key: String, _: OpDelete) -> Result<()> {
        self.objects.delete(&key).await.map_err(failed)
    }
}

/// A listing in key order, which fetches a few folders at a time.
struct Listing {
    objects: Arc<dyn Objects>,
    /// Whether the caller asked for a recursive listing. The store may return one by itself.
    recursive: bool,
    /// The folder to list first, until it has been listed.
    root: Option<String>,
    /// The key after which the listing starts.
    after: String,
    /// Whether subfolders are replaced by their entries.
    descends: bool,
    /// The entries that have been fetched but not returned, in key order.
    entries: VecDeque<ObjectEntry>,
}

impl Listing {
    /// Replaces the first `count` entries, which are folders, by their entries.
    async fn expand(&mut self, count: usize) -> Result<()> {
        debug_assert!(count <= self.entries.len(), "more folders to expand than entries");
        let folders = self.entries.iter().take(count);
        let requests: Vec<_> =
            folders.map(|folder| self.objects.list(&folder.key, self.recursive)).collect();
        let mut children = try_join_all(requests).await.map_err(failed)?.concat();
        // A store may list a folder as its own child.
        for folder in self.entries.iter().take(count) {
            children.retain(|child| child.key != folder.key);
        }
        children.retain(|child| may_follow(&child.key, &self.after));
        children.sort_unstable();

        self.entries.drain(..count);
        for entry in children.into_iter().rev() {
            self.entries.push_front(entry);
        }
        Ok(())
    }
}

impl oio::List for Listing {
    async fn next(&mut self) -> Result<Option<oio::Entry>> {
        if let Some(root) = self.root.take() {
            self.entries.push_front(ObjectEntry::folder(root));
            self.expand(1).await?;
        }

        // Expand the folders at the front of the queue, several at once, until an object is first.
        loop {
            let upcoming = self.entries.iter().take(CONCURRENCY);
            let folder_count =
                upcoming.take_while(|entry| self.descends && entry.is_folder()).count();
            if folder_count == 0 {
                break;
            }
            self.expand(folder_count).await?;
        }

        let Some(entry) = self.entries.pop_front() else { return Ok(None) };
        let metadata = if entry.is_folder() {
            MetadataBuilder::dir()
        } else {
            MetadataBuilder::file(entry.len)
        };
        Ok(Some(oio::Entry::new(&entry.key, metadata.build())))
    }
}

impl Adapted {
    fn handle(&self, path: &str) -> ObjectHandle {
        ObjectHandle {
            objects: Arc::clone(&self.objects),
            key: path.trim_start_matches('/').to_owned(),
        }
    }
}

impl Service for Adapted {
    type Reader = oio::StreamReader<ObjectHandle>;
    type Writer = oio::OneShotWriter<ObjectHandle>;
    type Lister = Listing;
    type Deleter = oio::OneShotDeleter<ObjectHandle>;
    type Copier = ();
    type Composer = ();

    fn info(&self) -> ServiceInfo {
        ServiceInfo::new("objects", "/", "")
    }

    fn capability(&self) -> Capability {
        Capability {
            stat: true,
            read: true,
            write: true,
            write_can_empty: true,
            delete: true,
            list: true,
            list_with_recursive: true,
            list_with_start_after: true,
            shared: true,
            ..Capability::default()
        }
    }

    async fn stat(&self, _: &OperationContext, path: &str, _: OpStat) -> Result<RpStat> {
        let len = require_object(self.objects.length(path).await)?;
        Ok(RpStat::new(MetadataBuilder::file(len).build()))
    }

    fn read(&self, _: &OperationContext, path: &str, _: OpRead) -> Result<Self::Reader> {
        Ok(oio::StreamReader::new(self.handle(path)))
    }

    fn write(&self, _: &OperationContext, path: &str, args: OpWrite) -> Result<Self::Writer> {
        if args.if_not_exists() {
            return Err(unsupported());
        }
        Ok(oio::OneShotWriter::new(self.handle(path)))
    }

    fn delete(&self, _: &OperationContext) -> Result<Self::Deleter> {
        Ok(oio::OneShotDeleter::new(self.handle("")))
    }

    fn list(&self, _: &OperationContext, path: &str, args: OpList) -> Result<Self::Lister> {
        let ObjectHandle { objects, key } = self.handle(path);
        let recursive = args.recursive();
        let descends = recursive && !key.is_empty();
        let after = args.start_after().unwrap_or_default().to_owned();
        Ok(Listing {
            objects,
            recursive,
            root: Some(key),
            after,
            descends,
            entries: VecDeque::new(),
        })
    }

    async fn create_dir(
        &self,
        _: &OperationContext,
        _: &str,
        _: OpCreateDir,
    ) -> Result<RpCreateDir> {
        Err(unsupported())
    }

    fn copy(&self, _: &OperationContext, _: &str, _: &str, _: OpCopy) -> Result<Self::Copier> {
        Err(unsupported())
    }

    async fn rename(
        &self,
        _: &OperationContext,
        _: &str,
        _: &str,
        _: OpRename,
    ) -> Result<RpRename> {
        Err(unsupported())
    }

    async fn presign(&self, _: &OperationContext, _: &str, _: OpPresign) -> Result<RpPresign> {
        Err(unsupported())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::TryStreamExt;

    use super::*;

    /// 100 folders with two objects each, listed one folder at a time. Counts the listings.
    #[derive(Default)]
    struct Shards(AtomicUsize);

    #[async_trait]
    impl Objects for Shards {
        async fn length(&self, _: &str) -> Result<Option<u64>, BackendError> {
            unreachable!()
        }

        async fn read(
            &self,
            _: &str,
            _: Option<Range<u64>>,
        ) -> Result<Option<Bytes>, BackendError> {
            unreachable!()
        }

        async fn write(&self, _: &str, _: Bytes) -> Result<(), BackendError> {
            unreachable!()
        }

        async fn delete(&self, _: &str) -> Result<(), BackendError> {
            unreachable!()
        }

        async fn list(&self, folder: &str, _: bool) -> Result<Vec<ObjectEntry>, BackendError> {
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(match folder {
                "top/" => {
                    (0..100).rev().map(|n| ObjectEntry::folder(format!("top/{n:02}/"))).collect()
                }
                _ => ["b", "a"]
                    .map(|name| ObjectEntry { key: format!("{folder}{name}"), len: 1 })
                    .into(),
            })
        }
    }

    #[tokio::test]
    async fn subfolders_are_listed_in_order_and_on_demand() {
        let shards = Arc::new(Shards::default());
        let operator =
            Operator::new(ObjectsBuilder { objects: Some(Arc::clone(&shards) as _) }).unwrap();
        let mut lister = operator.lister_with("top/").recursive(true).await.unwrap();
        let mut keys = vec![lister.try_next().await.unwrap().unwrap().path().to_owned()];
        assert_eq!(shards.0.load(Ordering::Relaxed), 1 + CONCURRENCY);

        while let Some(entry) = lister.try_next().await.unwrap() {
            keys.push(entry.path().to_owned());
        }

        let expected = (0..100).flat_map(|n| ["a", "b"].map(|name| format!("top/{n:02}/{name}")));
        assert_eq!(keys, expected.collect::<Vec<_>>());
    }
}
