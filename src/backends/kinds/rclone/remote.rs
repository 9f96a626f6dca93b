//! [`Remote`]: the objects of one folder, through rclone's remote control API.
//!
//! Every operation is a call to the supervised `rclone rcd` process. Remotes differ in what they
//! guarantee, so the calls adapt to the features that rclone reports: uploads go through a
//! temporary name where a partial file could become visible, and duplicate names are merged where
//! the remote allows them.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::runtime::progress::restart_deadline;
use opendal::OperationContext;
use opendal::raw::percent_encode_path;
use parking_lot::Mutex;
use reqwest::header::{CONTENT_TYPE, RANGE};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Value, json};
use tokio::sync::{OnceCell, Semaphore};
use uuid::Uuid;

use super::error::{CallKind, DAILY_LIMIT_DELAY_MS, is_rejected_login, of_text};
use super::process::{Launcher, Server, Supervisor};
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::client::TransportFailure;
use crate::http::rejections::{Login, PAUSE_NOTE};
use crate::http::{lost_requests, send_queues};
use crate::kinds::object::adapter::{ObjectEntry, Objects};
use crate::kinds::object::transport::read_body;
use crate::kinds::object::{Extension, PACKS, Space};
use crate::marker::{MARKER, SECOND_MARKER};
use crate::pacing::admit_request;

/// Maximum number of concurrent calls.
const CONCURRENT_CALLS: usize = 16;
/// Size limit of a response. A listing of this size has about 400,000 objects.
const RESPONSE_MAX: usize = 80 << 20;
/// An rclone that does not answer a local call within this time is restarted.
const PING_DEADLINE: Duration = Duration::from_secs(8);
const DEDUPE_DEADLINE: Duration = Duration::from_secs(100);
/// The maximum number of objects with one name that a deletion removes.
const DUPLICATES_MAX: usize = 8;
/// A depth limit for listings that exceeds the depth of any folder.
const LISTING_DEPTH_MAX: u32 = 255;

/// The properties of a remote, as `operations/fsinfo` reports them.
#[expect(clippy::struct_excessive_bools, reason = "rclone's own flags")]
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Features {
    /// The remote can report its total and free space.
    about: bool,
    bucket_based: bool,
    /// A folder can hold several files with the same name.
    duplicate_files: bool,
    #[serde(rename = "Move")]
    can_move: bool,
    /// rclone uploads under a temporary name by itself.
    partial_uploads: bool,
    /// The remote can create public links to its files.
    public_link: bool,
}

/// A file or folder, as rclone lists it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Item {
    path: String,
    size: i64,
    is_dir: bool,
}

impl Item {
    fn into_entry(self) -> ObjectEntry {
        let slash = if self.is_dir { "/" } else { "" };
        ObjectEntry { key: self.path + slash, len: self.size.try_into().unwrap_or(0) }
    }
}

/// The extent of a listing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    /// Only the entries of the folder itself.
    Shallow,
    /// Also the entries of its subfolders.
    TwoLevels,
    Recursive,
}

/// A report that the remote's daily upload limit is reached.
#[derive(Clone)]
struct UploadLimit {
    reported_at: Instant,
    message: String,
}

/// An object store on one folder of an rclone remote.
pub(super) struct Remote {
    rclone: Supervisor,
    /// The folder in rclone's notation, `REMOTE:PATH`.
    fs: String,
    /// Pauses requests after the remote has rejected the login. The login is identified by the
    /// folder and by the content of the configuration file when the backend was opened, so a
    /// backend that is reopened with a corrected file is not paused.
    login: Login,
    features: Features,
    writable: bool,
    call_permits: Semaphore,
    /// The latest report of the daily upload limit. Writes fail at once while it is recent.
    upload_limit: Mutex<Option<UploadLimit>>,
    /// Set once [`Self::ensure_clean`] has succeeded.
    cleaned: OnceCell<()>,
    /// Held while `rclone dedupe` runs.
    dedupe_lock: tokio::sync::Mutex<()>,
}

fn other_error(message: String) -> BackendError {
    BackendError::new(ErrorKind::Other, message)
}

/// Keeps the first entry of each key. Returns whether there were others.
fn remove_duplicates(entries: &mut Vec<ObjectEntry>) -> bool {
    let count = entries.len();
    let mut keys = HashSet::new();
    entries.retain(|entry| keys.insert(entry.key.clone()));
    entries.len() < count
}

impl Remote {
    pub async fn connect(launcher: Launcher, fs: String, writable: bool) -> Result<Self> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Info {
            features: Features,
        }

        // A read error is ignored here, because rclone itself reports it.
        let config = launcher.config.as_ref().and_then(|path| std::fs::read(path).ok());
        let mut remote = Self {
            rclone: Supervisor::new(launcher).await?,
            login: Login::new(&fs, &config.unwrap_or_default()),
            fs,
            features: Features::default(),
            writable,
            call_permits: Semaphore::new(CONCURRENT_CALLS),
            upload_limit: Mutex::default(),
            cleaned: OnceCell::new(),
            dedupe_lock: tokio::sync::Mutex::default(),
        };

        let info: Info =
            remote.call_existing("operations/fsinfo", json!({ "fs": remote.fs })).await?;
        remote.features = info.features;
        Ok(remote)
    }

    /// Returns whether the remote is an object store or a hosted service, which persists an upload
    /// before it responds. Disks and file servers have neither buckets nor public links.
    pub fn is_hosted(&self) -> bool {
        self.features.bucket_based || self.features.public_link
    }

    /// Returns the body of a successful response, or `None` for a missing object or folder.
    async fn send(&self, request: RequestBuilder, kind: CallKind) -> Result<Option<Bytes>> {
        #[derive(Deserialize)]
        struct ErrorBody {
            error: String,
        }
        admit_request().await;
        let _permit =
            self.call_permits.acquire().await.map_err(|error| other_error(error.to_string()))?;
        if self.login.is_paused() {
            return Err(of_text(&format!("401 Unauthorized {PAUSE_NOTE}"), kind));
        }

        let (client, request) = request.build_split();
        let response = async { lost_requests::execute(&client, request?).await };
        let response = response.await.map_err(|error| {
            let (_, cause) = TransportFailure::of(error);
            other_error(format!("rclone did not respond: {cause}; retrying"))
        })?;
        let status = response.status();

        // A download that breaks off says nothing about the stored object.
        let body = read_body(response, RESPONSE_MAX).await;
        let body =
            body.map_err(|error| other_error(format!("rclone's response: {error}; retrying")))?;
        if status.is_success() {
            return Ok(Some(body));
        }

        let text = match serde_json::from_slice::<ErrorBody>(&body) {
            Ok(error_body) => error_body.error,
            Err(_) => format!("{status}: {}", String::from_utf8_lossy(&body)),
        };
        if is_rejected_login(&text) {
            self.login.note_rejection();
        }

        let is_absent = text.ends_with("object not found") || text.ends_with("directory not found");
        if status == StatusCode::NOT_FOUND && is_absent {
            Ok(None)
        } else {
            Err(of_text(&text, kind))
        }
    }

    /// Calls a method of the API on `server`. Returns `None` for a missing object or folder.
    async fn call_on<T: DeserializeOwned>(
        &self,
        server: &Server,
        method: &str,
        arguments: Value,
    ) -> Result<Option<T>> {
        let request = server.request(Method::POST, method).header(CONTENT_TYPE, "application/json");
        let kind = if method == "operations/copyfile" { CallKind::Upload } else { CallKind::Other };
        let body = self.send(request.body(arguments.to_string()), kind).await?;
        let parsed = body.map(|body| serde_json::from_slice(&body)).transpose();
        parsed.map_err(|error| {
            other_error(format!("rclone's response to {method} is invalid: {error}"))
        })
    }

    async fn call<T: DeserializeOwned>(&self, method: &str, arguments: Value) -> Result<Option<T>> {
        self.call_on(&*self.rclone.server().await?, method, arguments).await
    }

    /// Like [`Self::call`], for a call whose object must exist.
    async fn call_existing<T: DeserializeOwned>(
        &self,
        method: &str,
        arguments: Value,
    ) -> Result<T> {
        let response = self.call(method, arguments).await?;
        response.ok_or_else(|| {
            other_error(format!("rclone: {method} found no file or folder; retrying"))
        })
    }

    /// Lists a folder, including any duplicate names. A missing folder has no entries.
    async fn entries(&self, folder: &str, depth: Depth) -> Result<Vec<ObjectEntry>> {
        #[derive(Deserialize)]
        struct Listing {
            list: Vec<Item>,
        }

        let recurse = depth != Depth::Shallow;
        let options = json!({ "recurse": recurse, "noModTime": true, "noMimeType": true });
        let mut arguments =
            json!({ "fs": self.fs, "remote": folder.trim_end_matches('/'), "opt": options });
        let lists_names = folder.split('/').any(|part| part == "names");
        if depth == Depth::TwoLevels {
            arguments["_config"] = json!({ "MaxDepth": 2 });
        } else if recurse && lists_names {
            // A depth limit makes rclone list each folder separately. The recursive listing of a
            // shared drive can omit new files for an hour, including the name by which another
            // writer has taken over the volume.
            arguments["_config"] = json!({ "MaxDepth": LISTING_DEPTH_MAX });
        }

        // rclone responds only when it has the whole listing. The second branch never ends.
        let server = self.rclone.server().await?;
        let response = tokio::select! {
            response = self.call_on(&server, "operations/list", arguments) => response,
            never = server.report_input() => match never {},
        };
        let listing: Option<Listing> = match response {
            // A prefix that names a file has no objects below it.
            Err(error) if !folder.is_empty() && error.message.contains("not a directory") => None,
            result => result?,
        };
        Ok(listing.into_iter().flat_map(|listing| listing.list).map(Item::into_entry).collect())
    }

    /// Lists a folder. Drive allows several files or folders of one name, and a retried request can
    /// create them. They are merged, because reads would reach an arbitrary one.
    async fn distinct_entries(&self, folder: &str, depth: Depth) -> Result<Vec<ObjectEntry>> {
        let mut entries = self.entries(folder, depth).await?;
        let had_duplicates = remove_duplicates(&mut entries);
        if !had_duplicates || !self.writable {
            return Ok(entries);
        }

        self.deduplicate().await?;
        let mut entries = self.entries(folder, depth).await?;
        remove_duplicates(&mut entries);
        Ok(entries)
    }

    /// Merges folders of one name, and keeps the newest file of each name.
    async fn deduplicate(&self) -> Result<()> {
        restart_deadline(tokio::time::Instant::now() + DEDUPE_DEADLINE);
        let _guard = self.dedupe_lock.lock().await;
        tracing::info!(folder = self.fs, "merging files and folders with duplicate names");
        let launcher = &self.rclone.launcher;
        let mut command = tokio::process::Command::from(launcher.command());
        command
            .args(["dedupe", "--quiet", "--dedupe-mode=newest", "--", &self.fs])
            .kill_on_drop(true);
        let output = tokio::time::timeout(DEDUPE_DEADLINE, command.output()).await;
        let output = output.unwrap_or_else(|elapsed| Err(elapsed.into()));

        // The server may have cached the ID of a folder that was merged into another.
        self.call::<IgnoredAny>("fscache/clear", json!({})).await?;
        let output = output.map_err(|error| other_error(format!("rclone dedupe: {error}")))?;
        let log = String::from_utf8_lossy(&output.stderr);
        if output.status.success() {
            Ok(())
        } else {
            Err(of_text(log.lines().last().unwrap_or_default(), CallKind::Other))
        }
    }

    /// Cleans the folder before the first access to it: see [`Self::clean`].
    ///
    /// An access to the *marker*, the object that identifies a backend, does not count. Until the
    /// marker has been read, the folder may be any folder of the user, and must not be changed.
    async fn ensure_clean(&self, key: &str) -> Result<()> {
        if !self.writable || key == MARKER || key == SECOND_MARKER {
            return Ok(());
        }

        self.cleaned.get_or_try_init(|| self.clean()).await?;
        Ok(())
    }

    /// Merges duplicate names, or removes the temporary files of abandoned uploads, depending on
    /// which of the two this remote can have.
    async fn clean(&self) -> Result<()> {
        if self.features.duplicate_files {
            // Duplicates in deeper folders are merged when those are listed.
            self.distinct_entries("", Depth::TwoLevels).await?;
        } else if self.needs_temporary_name() {
            let filter = json!({ "MinAge": "24h", "IncludeRule": ["NEW-*"] });
            let arguments = json!({ "fs": format!("{}/tmp", self.fs), "_filter": filter });
            if let Err(error) = self.call::<IgnoredAny>("operations/delete", arguments).await {
                tracing::debug!(%error, "cannot remove abandoned uploads");
            }
        }
        Ok(())
    }

    /// Returns whether an interrupted upload could leave a partial file under its final name.
    fn needs_temporary_name(&self) -> bool {
        self.features.can_move && !self.features.partial_uploads && !self.is_hosted()
    }

    /// Fails with `Full` if the remote has recently reported its daily upload limit.
    fn refuse_during_upload_limit(&self) -> Result<()> {
        let delay = Duration::from_millis(DAILY_LIMIT_DELAY_MS);
        let limit = self.upload_limit.lock().clone();
        match limit {
            Some(limit) if limit.reported_at.elapsed() < delay => {
                Err(BackendError::new(ErrorKind::Full, limit.message))
            }
            _ => Ok(()),
        }
    }

    /// Remembers `error` if it reports the daily upload limit. That is a `Full` error with a delay.
    fn record_upload_limit(&self, error: &BackendError) {
        if error.kind == ErrorKind::Full && error.retry_after_ms.is_some() {
            let limit = UploadLimit { reported_at: Instant::now(), message: error.message.clone() };
            *self.upload_limit.lock() = Some(limit);
        }
    }

    /// Stages `data` in the server's private directory, and has rclone copy it to `key`.
    async fn upload(&self, key: &str, data: Bytes) -> Result<()> {
        let server = self.rclone.server().await?;
        let staging_server = Arc::clone(&server);
        let stage = move || {
            let mut file = tempfile::NamedTempFile::new_in(staging_server.dir())?;
            std::io::Write::write_all(&mut file, &data).map(|()| file)
        };
        let staged =
            tokio::task::spawn_blocking(stage).await.unwrap_or_else(|error| Err(error.into()));
        let staged = staged.map_err(|error| {
            other_error(format!("cannot stage an upload in {}: {error}", server.dir().display()))
        })?;
        let name = staged.path().file_name().unwrap_or_default().to_string_lossy();

        let source = server.dir().to_string_lossy();
        let arguments =
            json!({ "srcFs": source, "srcRemote": name, "dstFs": self.fs, "dstRemote": key });
        // The second branch never ends. It reports the upload's progress from rclone's sockets.
        let response = tokio::select! {
            result = self.call_on::<IgnoredAny>(&server, "operations/copyfile", arguments) => result?,
            never = send_queues::report_uploads_of(server.pid()) => match never {},
        };
        response
            .map(drop)
            .ok_or_else(|| other_error("rclone lost a file or folder during the upload".into()))
    }
}

#[async_trait]
impl Objects for Remote {
    async fn length(&self, key: &str) -> Result<Option<u64>> {
        #[derive(Deserialize)]
        struct Stat {
            item: Option<Item>,
        }
        self.ensure_clean(key).await?;
        let options = json!({ "filesOnly": true, "noModTime": true, "noMimeType": true });
        let arguments = json!({ "fs": self.fs, "remote": key, "opt": options });
        let stat: Option<Stat> = self.call("operations/stat", arguments).await?;
        Ok(stat.and_then(|stat| stat.item).map(|item| item.into_entry().len))
    }

    async fn read(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>> {
        self.ensure_clean(key).await?;
        let server = self.rclone.server().await?;
        let mut request =
            server.request(Method::GET, &percent_encode_path(&format!("[{}]/{key}", self.fs)));
        if let Some(range) = range {
            request = request.header(RANGE, format!("bytes={}-{}", range.start, range.end - 1));
        }

        match self.send(request, CallKind::Other).await {
            // The download route also answers with 404 if it cannot open an object that exists.
            Err(error) if error.kind == ErrorKind::Other && self.length(key).await?.is_none() => {
                Ok(None)
            }
            result => result,
        }
    }

    async fn write(&self, key: &str, data: Bytes) -> Result<()> {
        self.refuse_during_upload_limit()?;
        self.ensure_clean(key).await?;
        if !self.needs_temporary_name() || key.starts_with("tmp/") {
            let uploaded = self.upload(key, data).await;
            if let Err(error) = &uploaded {
                self.record_upload_limit(error);
            }
            return uploaded;
        }

        let temporary = format!("tmp/NEW-{}", Uuid::new_v4().simple());
        self.upload(&temporary, data).await?;
        let arguments =
            json!({ "srcFs": self.fs, "srcRemote": temporary, "dstFs": self.fs, "dstRemote": key });
        self.call_existing::<IgnoredAny>("operations/movefile", arguments).await.map(drop)
    }

    async fn delete(&self, key: &str) -> Result<()> {
        let max_copies = if self.features.duplicate_files { DUPLICATES_MAX } else { 1 };
        for _ in 0..max_copies {
            let arguments = json!({ "fs": self.fs, "remote": key });
            match self.call::<IgnoredAny>("operations/deletefile", arguments).await {
                Ok(Some(_)) => {}
                Ok(None) => break,
                // A retried request fails if the first one has deleted the object.
                Err(_) if self.length(key).await?.is_none() => break,
                Err(error) => return Err(error),
            }
        }

        Ok(())
    }

    async fn list(&self, folder: &str, recursive: bool) -> Result<Vec<ObjectEntry>> {
        // The top level is listed only to see whether it is empty. It may be any folder of the
        // user.
        if folder.is_empty() {
            return self.entries("", Depth::Shallow).await;
        }
        self.ensure_clean(folder).await?;
        // All packs together would exceed the size of a response, and are seldom all needed.
        let recursive = recursive && folder != PACKS;
        let depth = if recursive { Depth::Recursive } else { Depth::Shallow };
        let mut entries = self.distinct_entries(folder, depth).await?;
        if recursive {
            entries.retain(|entry| !entry.is_folder());
        }
        Ok(entries)
    }
}

#[async_trait]
impl Extension for Remote {
    async fn space(&self, _: &OperationContext) -> opendal::Result<Space> {
        #[derive(Default, Deserialize)]
        struct About {
            total: Option<u64>,
            free: Option<u64>,
        }

        if !self.features.about {
            return Ok(Space::UNKNOWN);
        }

        let about = self.call_existing("operations/about", json!({ "fs": self.fs })).await;
        // Many servers lack a quota although their type of remote can report one.
        let About { total, free } = about.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot query the free space");
            About::default()
        });
        let used = match (total, free) {
            (Some(total), Some(free)) => Some(total.saturating_sub(free)),
            _ => None,
        };
        Ok(Space { used, available: free })
    }

    async fn probe(&self) -> Result<()> {
        let server = self.rclone.server().await?;
        if server.request(Method::POST, "rc/noop").timeout(PING_DEADLINE).send().await.is_ok() {
            return Ok(());
        }
        Supervisor::kill(&server);
        Err(other_error("rclone has stopped responding; restarting it".into()))
    }
}
