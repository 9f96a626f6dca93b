//! An opendal service for `WebDAV` (RFC 4918).
//!
//! Each object is uploaded under a temporary name in its target directory and then moved into
//! place. Within one directory, every server implements `MOVE` as a rename, so a partial object is
//! never visible. `Overwrite: F` makes the write conditional on the object not existing.
//!
//! opendal's own service (`services-webdav`, 0.59) is unsuitable: it writes in place, so an
//! interrupted upload leaves a partial object; it has no conditional writes; and it panics on
//! listings whose paths a proxy has rewritten.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream, StreamExt, TryStreamExt};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue, RANGE};
use http::{Request, Response, request};
use opendal::raw::{
    OpCopy, OpCreateDir, OpDelete, OpList, OpPresign, OpRead, OpRename, OpStat, OpWrite,
    RpCreateDir, RpPresign, RpRead, RpRename, RpStat, Service, ServiceInfo, oio,
    parse_into_metadata, percent_encode_path,
};
use opendal::{
    Buffer, Builder, BytesRange, Capability, Error, ErrorKind, Metadata, MetadataBuilder,
    OperationContext, Result,
};
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use uuid::Uuid;

use super::propfind::{Resource, children_of, ends_with_error, parse_multistatus};
use crate::http::rejections::{Login, PAUSE_NOTE};
use crate::kinds::object::error::http_status::{
    CONFLICT, FORBIDDEN, METHOD_NOT_ALLOWED, NOT_FOUND,
};
use crate::kinds::object::error::{Cause, Failure, status_of};
use crate::kinds::object::{Space, may_follow};

/// Objects in this directory are written in place, without a temporary name.
const TMP: &str = "tmp/";
/// Name prefix of uploads that are in progress or were abandoned. No block, name or pack starts
/// with it.
const UPLOAD_PREFIX: &str = "NEW-";
/// Age at which a temporary upload is considered abandoned. There is no way to check whether one is
/// in use.
const STALE_AGE: Duration = Duration::from_hours(24);
const CONCURRENT_LISTINGS: usize = 4;
/// The maximum number of attempts at a listing. A server may abort one if a file is renamed
/// meanwhile.
const LIST_ATTEMPTS: usize = 4;
/// Number of retries, with increasing backoff, when the target is locked (HTTP 423).
const LOCKED_RETRIES: u32 = 8;
const LOCKED_BACKOFF: Duration = Duration::from_millis(20);
const LIST_QUERY: &str = "<D:resourcetype/><D:getcontentlength/><D:getlastmodified/>";
const QUOTA_QUERY: &str = "<D:quota-used-bytes/><D:quota-available-bytes/>";

const MULTI_STATUS: u16 = 207;
const UNAUTHORIZED: u16 = 401;
const LOCKED: u16 = 423;
const SERVER_ERROR: u16 = 500;

/// Whether a write may replace an existing object.
#[derive(Clone, Copy)]
enum Overwrite {
    Allowed,
    Forbidden,
}

impl Overwrite {
    /// Returns the value for the `Overwrite` header of a `MOVE` request.
    fn header_value(self) -> &'static str {
        match self {
            Self::Allowed => "T",
            Self::Forbidden => "F",
        }
    }
}

/// The extent of a `PROPFIND` request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    Resource,
    WithChildren,
}

impl Depth {
    /// Returns the value for the `Depth` header.
    fn header_value(self) -> &'static str {
        match self {
            Self::Resource => "0",
            Self::WithChildren => "1",
        }
    }
}

/// An opendal service rooted at a directory on a `WebDAV` server.
#[derive(Clone, Default)]
pub(crate) struct Dav {
    server: Arc<Server>,
}

/// The address, credentials and directory cache that the clones of a [`Dav`] share.
#[derive(Default)]
struct Server {
    /// Base URL, such as `http://HOST:PORT`.
    host: String,
    /// Percent-decoded root directory, with leading and trailing slashes.
    folder: String,
    /// The value of the `Authorization` header.
    secret: Option<HeaderValue>,
    /// Remembers rejections of `secret`, so that a wrong password is not retried at once.
    login: Option<Login>,
    is_read_only: bool,
    /// Directories known to exist. The lock is held while creating one, because Apache rejects one
    /// of two concurrent `MKCOL` requests.
    known_folders: AsyncMutex<HashSet<String>>,
}

impl fmt::Debug for Dav {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Dav({}{})", self.server.host, self.server.folder)
    }
}

impl Builder for Dav {
    type Config = ();

    fn build(self) -> Result<impl Service> {
        Ok(self)
    }
}

fn unexpected(message: &str) -> Error {
    Error::new(ErrorKind::Unexpected, message)
}

fn unsupported() -> Error {
    Error::new(ErrorKind::Unsupported, "unsupported operation")
}

fn metadata_of(resource: &Resource) -> Result<Metadata> {
    if resource.is_folder {
        return Ok(MetadataBuilder::dir().build());
    }
    let len = resource.len.ok_or_else(missing_length)?;
    Ok(MetadataBuilder::file(len).build())
}

fn missing_length() -> Error {
    unexpected("a file without a length")
}

impl Dav {
    /// Creates the service. `folder` must be percent-decoded, without leading or trailing slashes.
    pub fn new(host: &str, folder: &str, secret: Option<HeaderValue>, is_read_only: bool) -> Self {
        let folder = if folder.is_empty() { "/".to_owned() } else { format!("/{folder}/") };
        let host = host.trim_end_matches('/').to_owned();
        let login =
            secret.as_ref().map(|secret| Login::new(&format!("{host}{folder}"), secret.as_bytes()));
        let known_folders = AsyncMutex::default();
        let server = Server { host, folder, secret, login, is_read_only, known_folders };
        Self { server: Arc::new(server) }
    }

    /// Returns the server path for a path relative to the backend root.
    fn server_path(&self, path: &str) -> String {
        format!("{}{}", self.server.folder, path.trim_start_matches('/'))
    }

    fn url(&self, server_path: &str) -> String {
        format!("{}{}", self.server.host, percent_encode_path(server_path))
    }

    fn request(&self, method: &str, server_path: &str) -> request::Builder {
        let mut request = Request::builder().method(method).uri(self.url(server_path));
        if matches!(method, "DELETE" | "MOVE") {
            // Nextcloud would keep deleted and overwritten files in the user's trash.
            request = request.header("X-NC-Skip-Trashbin", "true");
        }
        match &self.server.secret {
            Some(secret) => request.header(AUTHORIZATION, secret.clone()),
            None => request,
        }
    }

    async fn send(
        &self,
        ctx: &OperationContext,
        request: request::Builder,
        body: Buffer,
    ) -> Result<Response<Buffer>> {
        let request = request.body(body);
        let request = request.map_err(|error| unexpected("no request").set_source(error))?;
        self.with_login_backoff(ctx.http_transport().send(request)).await
    }

    /// Awaits `request` and records whether the server accepted the password. Fails without sending
    /// it if the server has rejected the password a short while ago.
    async fn with_login_backoff<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(login) = self.server.login else { return request.await };
        if login.is_paused() {
            return Err(
                Failure::new(Cause::Status(UNAUTHORIZED, String::new()), PAUSE_NOTE).into_library()
            );
        }

        let response = request.await;
        match &response {
            Ok(_) => login.note_acceptance(),
            Err(error) if status_of(error) == Some(UNAUTHORIZED) => login.note_rejection(),
            Err(_) => {}
        }
        response
    }

    /// Requests the `properties` of a resource and, depending on `depth`, those of its children.
    /// Repeats a listing that the server has aborted.
    async fn propfind(
        &self,
        ctx: &OperationContext,
        server_path: &str,
        depth: Depth,
        properties: &'static str,
    ) -> Result<Vec<Resource>> {
        let body = format!(
            "<?xml version=\"1.0\" encoding=\"utf-8\"?><D:propfind xmlns:D=\"DAV:\"><D:prop>{properties}\
             </D:prop></D:propfind>"
        );
        for _ in 0..LIST_ATTEMPTS {
            let request =
                self.request("PROPFIND", server_path).header("Depth", depth.header_value());
            let request = request.header(CONTENT_TYPE, "application/xml");
            let response = self.send(ctx, request, Buffer::from(body.clone())).await?;
            let response = response.into_body().to_bytes();
            let invalid = || unexpected("invalid PROPFIND response");
            let xml = std::str::from_utf8(&response).map_err(|_| invalid())?;
            let resources = parse_multistatus(xml)
                .filter(|resources| !resources.is_empty())
                .ok_or_else(invalid)?;
            if depth == Depth::Resource || !ends_with_error(xml) {
                return Ok(resources);
            }
        }

        let text = format!("the server aborted its listing of {server_path}");
        Err(Failure::new(Cause::Status(SERVER_ERROR, String::new()), &text).into_library())
    }

    /// Creates a directory in the backend, along with any missing parents.
    async fn create_folders(&self, ctx: &OperationContext, folder: &str) -> Result<()> {
        let mut known_folders = self.server.known_folders.lock().await;
        if known_folders.contains(folder) {
            return Ok(());
        }

        // `MKCOL` fails if the parent is missing. Go up until it succeeds, and then create the
        // remaining directories downwards.
        let target = self.server_path(folder);
        let mut missing = Vec::new();
        let mut server_path = target.as_str();
        while let Err(error) = self.create_folder(ctx, server_path).await {
            let parent = server_path
                .trim_end_matches('/')
                .rfind('/')
                .map_or("/", |end| &server_path[..=end]);
            if !matches!(status_of(&error), Some(NOT_FOUND | CONFLICT)) || parent == "/" {
                return Err(error);
            }
            missing.push(server_path);
            server_path = parent;
        }

        for server_path in missing.into_iter().rev() {
            self.create_folder(ctx, server_path).await?;
        }
        known_folders.insert(folder.to_owned());
        Ok(())
    }

    async fn create_folder(&self, ctx: &OperationContext, server_path: &str) -> Result<()> {
        match self.send(ctx, self.request("MKCOL", server_path), Buffer::new()).await {
            // The directory already exists.
            Err(error) if status_of(&error) == Some(METHOD_NOT_ALLOWED) => Ok(()),
            other => other.map(drop),
        }
    }

    /// Writes an object atomically. Retries if the name is locked, or if a directory may have been
    /// removed.
    async fn put(
        &self,
        ctx: &OperationContext,
        path: &str,
        data: Buffer,
        overwrite: Overwrite,
    ) -> Result<()> {
        let mut lock_retries = 0;
        let mut has_retried = false;
        loop {
            let result = self.put_once(ctx, path, data.clone(), overwrite).await;
            match result.as_ref().err().and_then(status_of) {
                // Another client is creating or removing this name.
                Some(LOCKED) if lock_retries < LOCKED_RETRIES => {
                    lock_retries += 1;
                    tokio::time::sleep(LOCKED_BACKOFF * lock_retries).await;
                }
                // Either a directory was removed, or an earlier `MOVE` succeeded but its response
                // was lost. Retry once.
                Some(FORBIDDEN | NOT_FOUND | CONFLICT | SERVER_ERROR) if !has_retried => {
                    has_retried = true;
                    self.server.known_folders.lock().await.clear();
                }
                _ => return result,
            }
        }
    }

    /// Uploads an object under a temporary name and moves it into place. An object in [`TMP`] is
    /// written directly.
    async fn put_once(
        &self,
        ctx: &OperationContext,
        path: &str,
        data: Buffer,
        overwrite: Overwrite,
    ) -> Result<()> {
        let folder = path.rfind('/').map_or("", |end| &path[..=end]);
        self.create_folders(ctx, folder).await?;
        if folder == TMP {
            return self
                .send(ctx, self.request("PUT", &self.server_path(path)), data)
                .await
                .map(drop);
        }

        let temporary =
            self.server_path(&format!("{folder}{UPLOAD_PREFIX}{}", Uuid::new_v4().simple()));
        let moved = match self.send(ctx, self.request("PUT", &temporary), data).await {
            Ok(_) => self.move_into_place(ctx, &temporary, path, overwrite).await,
            Err(error) => Err(error),
        };

        // Clean up only after an error response. Without a response the outcome of the `MOVE` is
        // unknown, and any leftover is removed after a day. rclone 1.60 cannot list a folder that
        // has the remains of a refused upload.
        let has_error_status = moved.as_ref().err().and_then(status_of).is_some();
        if has_error_status
            && let Err(error) =
                self.send(ctx, self.request("DELETE", &temporary), Buffer::new()).await
        {
            tracing::debug!(%error, "cannot delete a temporary upload; it expires after a day");
        }
        moved
    }

    async fn move_into_place(
        &self,
        ctx: &OperationContext,
        temporary: &str,
        path: &str,
        overwrite: Overwrite,
    ) -> Result<()> {
        let request = self
            .request("MOVE", temporary)
            .header("Destination", self.url(&self.server_path(path)));
        let request = request.header("Overwrite", overwrite.header_value());
        match self.send(ctx, request, Buffer::new()).await?.status().as_u16() {
            // Multi-Status reports per-resource failures and is not expected for a single file.
            MULTI_STATUS => Err(unexpected("the MOVE request failed")),
            _ => Ok(()),
        }
    }

    /// Lists one directory of the backend in key order, if it exists. Subdirectories end with a
    /// slash.
    async fn list_folder(
        &self,
        ctx: &OperationContext,
        path: &str,
    ) -> Result<Option<Vec<oio::Entry>>> {
        let server_path = self.server_path(path);
        let resources =
            match self.propfind(ctx, &server_path, Depth::WithChildren, LIST_QUERY).await {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
                other => other?,
            };
        let resources = children_of(&server_path, resources)
            .ok_or_else(|| unexpected("the response lists a different folder"))?;
        let (uploads, children): (Vec<_>, Vec<_>) =
            resources.into_iter().partition(|(name, _)| name.starts_with(UPLOAD_PREFIX));
        self.remove_stale(ctx, &server_path, uploads).await;

        let folder = path.trim_start_matches('/');
        let mut entries = Vec::with_capacity(children.len());
        for (name, resource) in children {
            let slash = if resource.is_folder { "/" } else { "" };
            entries
                .push(oio::Entry::new(&format!("{folder}{name}{slash}"), metadata_of(&resource)?));
        }
        entries.sort_unstable_by(|a, b| a.path().cmp(b.path()));
        Ok(Some(entries))
    }

    /// Deletes temporary uploads that are older than [`STALE_AGE`].
    async fn remove_stale(
        &self,
        ctx: &OperationContext,
        server_path: &str,
        uploads: Vec<(String, Resource)>,
    ) {
        let now = SystemTime::now();
        for (name, resource) in uploads {
            let age = resource.modified.and_then(|modified| now.duration_since(modified).ok());
            if self.server.is_read_only || age.is_none_or(|age| age < STALE_AGE) {
                continue;
            }
            let request = self.request("DELETE", &format!("{server_path}{name}"));
            if let Err(error) = self.send(ctx, request, Buffer::new()).await {
                tracing::debug!(%error, name, "cannot delete a stale upload; will retry later");
            }
        }
    }

    /// Streams the files in `entries` and their subdirectories whose keys sort after `after`.
    fn walk(
        self,
        ctx: OperationContext,
        entries: Vec<oio::Entry>,
        after: Option<Arc<str>>,
    ) -> BoxStream<'static, Result<oio::Entry>> {
        let cursor = after.clone().unwrap_or_default();
        let entries = entries.into_iter().filter(move |entry| may_follow(entry.path(), &cursor));

        // Several subdirectories are listed at once. None is listed ahead of the consumer, which may
        // pause, and would then leave that request holding a connection.
        let dav = self.clone();
        let context = ctx.clone();
        let list = move |entry: oio::Entry| {
            let dav = dav.clone();
            let ctx = context.clone();
            async move {
                let is_folder = entry.mode().is_dir();
                let children = if is_folder {
                    Some(dav.list_folder(&ctx, entry.path()).await?.unwrap_or_default())
                } else {
                    None
                };
                Ok::<_, Error>((entry, children))
            }
        };
        let groups = stream::iter(entries).map(list).chunks(CONCURRENT_LISTINGS).then(try_join_all);
        let listed = groups.map_ok(|group| stream::iter(group).map(Ok::<_, Error>)).try_flatten();

        let files = listed.map_ok(move |(entry, children)| match children {
            Some(children) => self.clone().walk(ctx.clone(), children, after.clone()),
            None => stream::iter([Ok(entry)]).boxed(),
        });
        files.try_flatten().boxed()
    }

    /// Returns the used and available bytes, if the server reports them (RFC 4331).
    pub async fn space(&self, ctx: &OperationContext) -> Result<Space> {
        let resources =
            self.propfind(ctx, &self.server.folder, Depth::Resource, QUOTA_QUERY).await?;
        let Some(root) = resources.first() else { return Ok(Space::UNKNOWN) };
        Ok(Space { used: root.used, available: root.available })
    }
}

/// The state of one read, write or delete operation.
pub(crate) struct Call {
    dav: Dav,
    ctx: OperationContext,
    path: String,
    overwrite: Overwrite,
}

impl oio::StreamRead for Call {
    async fn open(&self, range: BytesRange) -> Result<(RpRead, Box<dyn oio::ReadStreamDyn>)> {
        let mut request = self.dav.request("GET", &self.dav.server_path(&self.path));
        if !range.is_full() {
            request = request.header(RANGE, range.to_header());
        }
        let request = request.body(Buffer::new());
        let request = request.map_err(|error| unexpected("no request").set_source(error))?;
        let response =
            self.dav.with_login_backoff(self.ctx.http_transport().fetch(request)).await?;
        let reply = RpRead::new(parse_into_metadata(&self.path, response.headers())?);
        Ok((reply, Box::new(response.into_body())))
    }
}

impl oio::OneShotWrite for Call {
    async fn write_once(&self, data: Buffer) -> Result<Metadata> {
        let len = data.len() as u64;
        self.dav.put(&self.ctx, &self.path, data, self.overwrite).await?;
        Ok(MetadataBuilder::file(len).build())
    }
}

impl oio::OneShotDelete for Call {
    async fn delete_once(&self, path: String, _: OpDelete) -> Result<()> {
        let request = self.dav.request("DELETE", &self.dav.server_path(&path));
        self.dav.send(&self.ctx, request, Buffer::new()).await.map(drop)
    }
}

/// A listing in progress. The mutex only makes the type `Sync` and is never contended.
pub(crate) struct Listing {
    entries: Mutex<BoxStream<'static, Result<oio::Entry>>>,
}

impl oio::List for Listing {
    async fn next(&mut self) -> Result<Option<oio::Entry>> {
        self.entries.get_mut().try_next().await
    }
}

impl Dav {
    fn call(&self, ctx: &OperationContext, path: &str, overwrite: Overwrite) -> Call {
        Call { dav: self.clone(), ctx: ctx.clone(), path: path.to_owned(), overwrite }
    }
}

impl Service for Dav {
    type Reader = oio::StreamReader<Call>;
    type Writer = oio::OneShotWriter<Call>;
    type Lister = Listing;
    type Deleter = oio::OneShotDeleter<Call>;
    type Copier = ();
    type Composer = ();

    fn info(&self) -> ServiceInfo {
        ServiceInfo::new("webdav", &self.server.folder, "")
    }

    fn capability(&self) -> Capability {
        Capability {
            stat: true,
            read: true,
            write: true,
            write_can_empty: true,
            write_with_if_not_exists: true,
            delete: true,
            list: true,
            list_with_recursive: true,
            list_with_start_after: true,
            shared: true,
            ..Capability::default()
        }
    }

    async fn stat(&self, ctx: &OperationContext, path: &str, _: OpStat) -> Result<RpStat> {
        let resources =
            self.propfind(ctx, &self.server_path(path), Depth::Resource, LIST_QUERY).await?;
        let resource = resources.first().ok_or_else(missing_length)?;
        Ok(RpStat::new(metadata_of(resource)?))
    }

    fn read(&self, ctx: &OperationContext, path: &str, _: OpRead) -> Result<Self::Reader> {
        Ok(oio::StreamReader::new(self.call(ctx, path, Overwrite::Allowed)))
    }

    fn write(&self, ctx: &OperationContext, path: &str, args: OpWrite) -> Result<Self::Writer> {
        let overwrite =
            if args.if_not_exists() { Overwrite::Forbidden } else { Overwrite::Allowed };
        Ok(oio::OneShotWriter::new(self.call(ctx, path, overwrite)))
    }

    fn delete(&self, ctx: &OperationContext) -> Result<Self::Deleter> {
        Ok(oio::OneShotDeleter::new(self.call(ctx, "", Overwrite::Allowed)))
    }

    fn list(&self, ctx: &OperationContext, path: &str, args: OpList) -> Result<Self::Lister> {
        let dav = self.clone();
        let ctx = ctx.clone();
        let path = path.to_owned();
        let after = args.start_after().map(Arc::from);
        let recursive = args.recursive();
        let listing = async move {
            let Some(entries) = dav.list_folder(&ctx, &path).await? else {
                return Ok(stream::empty().boxed());
            };
            Ok::<_, Error>(if recursive {
                dav.walk(ctx, entries, after)
            } else {
                // The top folder lists itself, so that an empty one differs from a missing one.
                let top =
                    (path == "/").then(|| oio::Entry::new("/", MetadataBuilder::dir().build()));
                stream::iter(top.into_iter().chain(entries).map(Ok)).boxed()
            })
        };
        Ok(Listing { entries: Mutex::new(stream::once(listing).try_flatten().boxed()) })
    }

    async fn create_dir(
        &self,
        ctx: &OperationContext,
        path: &str,
        _: OpCreateDir,
    ) -> Result<RpCreateDir> {
        self.create_folders(ctx, path).await.map(|()| RpCreateDir::default())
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
