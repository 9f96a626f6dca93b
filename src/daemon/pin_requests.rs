//! The request queue of the IPFS Pinning Service API (`/psa`).
//!
//! A backend of the volume that is a Kubo IPFS node fetches the DAG of a requested CID from its
//! peers. The DAG is then imported as a file or directory in `pinned/` and replicated according to
//! the policy.
//!
//! Registering the CID of a file that the volume already has needs no Kubo. Such a request is
//! `pinned` without a path of its own, so removing it never removes the file.
//!
//! Requests are stored in `pin-requests.json` and processed one at a time. A request that a crash
//! interrupts restarts from the beginning.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::Seek;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use cairnfs_admin::backup::car_import::{Unpacking, import};
use cairnfs_admin::files::info::{describe as describe_path, sync};
use cairnfs_admin::files::names::{EntryPath, NameEditor};
use cairnfs_admin::files::upload::resolve_entry;
use cairnfs_admin::pin::select::find_pin;
use cairnfs_backends::{Retriever, retriever};
use cairnfs_base::runtime::{Bridge, Worker, if_exists, replace_file};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, usage};
use cairnfs_base::types::input::cid::parse_cid;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::MetadataError;
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::operations::pin_requests::{
    AddPinRequest, AddPinRequests, GetPinRequest, ListPinRequests, NameMatch, PinRequest,
    PinRequests, RequestFilter, RequestState, WantedPin,
};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::state::DaemonState;

/// The newest format of `pin-requests.json`.
const FORMAT: u32 = 1;
/// Maximum number of stored requests. Every change rewrites the whole file.
const MAX_REQUESTS: usize = 10_000;
/// The directory in the volume that receives pinned data.
const FOLDER: &str = "pinned";
/// Maximum length of a request name in bytes, as specified by the API.
const MAX_NAME_BYTES: usize = 255;
/// The length to which a name is cut for a file. It leaves space for the suffix that distinguishes
/// duplicate names.
const MAX_FILE_NAME_BYTES: usize = 200;
const QUEUE_FILE_MODE: u32 = 0o600;
const FOLDER_MODE: u32 = 0o755;
/// The time for which the Kubo node's addresses are cached.
const ADDRESS_CACHE_TTL: Duration = Duration::from_mins(5);
/// Timeout for querying the Kubo node's addresses.
const ADDRESS_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for fetching one DAG.
const FETCH_DEADLINE: Duration = Duration::from_hours(24 * 7);
/// Delay after a local failure, as opposed to a failed fetch.
const RETRY_DELAY: Duration = Duration::from_mins(1);
/// The interval at which to check for new or cancelled requests.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A request as stored in `pin-requests.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredRequest {
    id: String,
    state: RequestState,
    /// Creation time in nanoseconds since the Unix epoch. Unique among the requests.
    created: i64,
    pin: WantedPin,
    /// Path of the imported file or directory, relative to the volume root. A pinned request
    /// without one refers to existing files.
    path: Option<String>,
    /// The reason for a failure.
    details: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RequestFile {
    format: u32,
    requests: Vec<StoredRequest>,
}

/// The persistent queue of a volume's pin requests.
pub(crate) struct PinRequestQueue {
    path: PathBuf,
    /// Loaded on first use.
    stored: Mutex<Option<Vec<StoredRequest>>>,
    added_signal: Condvar,
    /// Whether the worker thread has been started.
    worker_started: AtomicBool,
    addresses: Mutex<Option<CachedAddresses>>,
}

/// The Kubo node's addresses, as last fetched.
struct CachedAddresses {
    addresses: Vec<String>,
    fetched_at: Instant,
}

/// A file or directory in the volume.
struct VolumeEntry {
    path: EntryPath,
    kind: FileKind,
}

impl VolumeEntry {
    /// Removes the entry and everything below it.
    fn remove(&self, volume: &Volume, name_editor: &NameEditor) -> Result<()> {
        name_editor.remove_all(volume, &self.path, self.kind)
    }
}

fn not_found(id: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("pin request {} not found", id.escape_debug()))
}

/// Reads the stored requests. Those that were in progress are queued again.
fn load_requests(path: &Path) -> Result<Vec<StoredRequest>> {
    #[derive(Deserialize)]
    struct FormatHeader {
        format: u32,
    }

    let Some(text) = if_exists(fs::read(path))? else { return Ok(Vec::new()) };
    let damaged = |error: serde_json::Error| {
        let text = format!(
            "{} is damaged ({error}); remove it. Pinned data remains in {FOLDER}/",
            path.display()
        );
        Error::new(ErrorCode::Damaged, text)
    };

    let FormatHeader { format } = serde_json::from_slice(&text).map_err(damaged)?;
    if format > FORMAT {
        return Err(failed(format!(
            "{} has unsupported format {format}; use a newer cairn",
            path.display()
        )));
    }

    let RequestFile { mut requests, .. } = serde_json::from_slice(&text).map_err(damaged)?;
    for request in &mut requests {
        // The previous daemon stopped while processing this request.
        if request.state == RequestState::Pinning {
            request.state = RequestState::Queued;
        }
    }
    Ok(requests)
}

fn name_matches(name: &str, pattern: &str, matching: NameMatch) -> bool {
    match matching {
        NameMatch::Exact => name == pattern,
        NameMatch::Iexact => name.to_lowercase() == pattern.to_lowercase(),
        NameMatch::Partial => name.contains(pattern),
        NameMatch::Ipartial => name.to_lowercase().contains(&pattern.to_lowercase()),
    }
}

/// Returns whether both texts are valid CIDs with the same hash.
fn is_same_cid(first: &str, second: &str) -> bool {
    let Ok(first) = parse_cid(first) else { return false };
    let Ok(second) = parse_cid(second) else { return false };
    first.narrow().hash() == second.narrow().hash()
}

impl StoredRequest {
    fn refers_to_existing_files(&self) -> bool {
        self.state == RequestState::Pinned && self.path.is_none()
    }

    fn matches(&self, filter: &RequestFilter) -> bool {
        let name = self.pin.name.as_deref().unwrap_or_default();
        let meta = self.pin.meta.as_ref();
        let has_cid =
            filter.cids.is_empty() || filter.cids.iter().any(|cid| is_same_cid(cid, &self.pin.cid));
        let has_name =
            filter.name.as_ref().is_none_or(|pattern| name_matches(name, pattern, filter.matching));
        // A pinned request is reported as failed once its files have changed.
        let may_have_failed =
            self.state == RequestState::Pinned && filter.states.contains(&RequestState::Failed);
        let has_state = filter.states.contains(&self.state) || may_have_failed;

        has_cid
            && has_name
            && has_state
            && filter.before.is_none_or(|before| self.created < before)
            && filter.after.is_none_or(|after| self.created > after)
            && filter.meta.iter().all(|(key, value)| meta.and_then(|m| m.get(key)) == Some(value))
    }

    /// Converts the request's arbitrary name into a valid file name, falling back to the CID.
    fn file_name(&self) -> String {
        let name = self.pin.name.as_deref().unwrap_or_default().trim();
        let name: String =
            name.chars().map(|c| if c == '/' || c.is_control() { '_' } else { c }).collect();
        let end = name.floor_char_boundary(MAX_FILE_NAME_BYTES);
        match &name[..end] {
            "" | "." | ".." => {
                parse_cid(&self.pin.cid).map_or_else(|_| self.id.clone(), |id| id.to_string())
            }
            name => name.to_owned(),
        }
    }
}

impl PinRequestQueue {
    pub fn new(volume: &Path) -> Self {
        Self {
            path: volume.join("pin-requests.json"),
            stored: Mutex::default(),
            added_signal: Condvar::new(),
            worker_started: AtomicBool::default(),
            addresses: Mutex::default(),
        }
    }

    /// Calls `work` with the stored requests, which are loaded on first use.
    fn with_requests<T>(&self, work: impl FnOnce(&[StoredRequest]) -> T) -> Result<T> {
        let mut requests = self.stored.lock();
        if requests.is_none() {
            *requests = Some(load_requests(&self.path)?);
        }
        Ok(work(requests.get_or_insert_default()))
    }

    /// Applies `work` to the requests atomically: both in memory and on disk, or not at all.
    fn change<T>(&self, work: impl FnOnce(&mut Vec<StoredRequest>) -> Result<T>) -> Result<T> {
        let mut stored = self.stored.lock();
        let mut requests = match stored.take() {
            Some(requests) => requests,
            None => load_requests(&self.path)?,
        };

        let before = requests.clone();
        let result = work(&mut requests).and_then(|value| {
            let text =
                serde_json::to_vec(&RequestFile { format: FORMAT, requests: requests.clone() });
            replace_file(&self.path, &text.map_err(failed)?, QUEUE_FILE_MODE)?;
            Ok(value)
        });
        *stored = Some(if result.is_ok() { requests } else { before });
        result
    }

    /// Changes the request `id`, and saves the queue.
    fn change_one(&self, id: &str, change: impl FnOnce(&mut StoredRequest)) -> Result<()> {
        self.change(|requests| {
            let request = requests.iter_mut().find(|request| request.id == id);
            change(request.ok_or_else(|| not_found(id))?);
            Ok(())
        })
    }

    /// Returns a client for the volume's first Kubo backend.
    fn retriever(volume: &Volume) -> Result<Retriever> {
        for spec in volume.registry.specs() {
            if let Some(kubo) = retriever(&spec).map_err(failed)? {
                return Ok(kubo);
            }
        }
        Err(usage(
            "cannot fetch the CID: the volume has no Kubo backend; run `cairn backend add \
             'ipfs://HOST:5001?encrypt=1'`",
        ))
    }

    /// Returns the Kubo node's addresses. The API calls them *delegates*: clients connect to them.
    fn delegates(&self, volume: &Volume) -> Vec<String> {
        let mut cache = self.addresses.lock();
        if let Some(cached) = &*cache
            && cached.fetched_at.elapsed() < ADDRESS_CACHE_TTL
        {
            return cached.addresses.clone();
        }

        let addresses = Self::retriever(volume).and_then(|kubo| {
            volume.bridge.wait(ADDRESS_DEADLINE, kubo.addresses()).map_err(failed)?.map_err(failed)
        });
        match addresses {
            Ok(addresses) => {
                *cache = Some(CachedAddresses {
                    fetched_at: Instant::now(),
                    addresses: addresses.clone(),
                });
                addresses
            }
            Err(error) => {
                tracing::debug!(%error, "cannot get the Kubo node's addresses");
                Vec::new()
            }
        }
    }

    /// Describes a request for the API. A pinned request whose files have changed is reported as
    /// failed.
    fn to_response(volume: &Volume, request: &StoredRequest, delegates: &[String]) -> PinRequest {
        let mut state = request.state;
        let mut details = request.details.clone();

        // A failed lookup leaves the reported state unchanged.
        let is_gone = |path: &String| matches!(find_if_unchanged(volume, request, path), Ok(None));
        if state == RequestState::Pinned && request.path.as_ref().is_some_and(is_gone) {
            state = RequestState::Failed;
            details = "the pinned path was removed, renamed or changed in the volume".into();
        }

        let mut path = request.path.clone();
        if request.refers_to_existing_files() {
            match existing_path(volume, &request.pin.cid) {
                Ok(file_path) => path = file_path,
                Err(failure) if failure.code == ErrorCode::NotFound => {
                    state = RequestState::Failed;
                    details = "every file with this CID was removed or changed".into();
                }
                Err(failure) => tracing::warn!(%failure, "cannot look up a registered CID"),
            }
        }

        let path = path.into_iter().map(|path| ("path".to_owned(), path));
        let status_details = (!details.is_empty()).then(|| ("status_details".to_owned(), details));
        let created = Timestamp::from_nanos(request.created).to_system();
        PinRequest {
            requestid: request.id.clone(),
            status: state,
            created: humantime::format_rfc3339_nanos(created).to_string(),
            pin: request.pin.clone(),
            delegates: delegates.to_vec(),
            info: path.chain(status_details).collect(),
        }
    }

    /// Adds all of `pins`, or none on error. The CIDs in `existing` need not be fetched.
    fn add(
        &self,
        volume: &Volume,
        pins: Vec<WantedPin>,
        existing: &HashSet<String>,
    ) -> Result<Vec<StoredRequest>> {
        pins.iter().try_for_each(|pin| parse_cid(&pin.cid).map(drop)).map_err(usage)?;
        if pins.iter().filter_map(|pin| pin.name.as_ref()).any(|name| name.len() > MAX_NAME_BYTES) {
            return Err(usage(format!("a pin name must be at most {MAX_NAME_BYTES} bytes")));
        }

        // Report a missing Kubo backend now instead of through a failed request.
        if let Some(missing) = pins.iter().find(|pin| !existing.contains(&pin.cid)) {
            Self::retriever(volume).map_err(|failure| {
                Error::new(failure.code, format!("{}: {failure}", missing.cid))
            })?;
        }

        let now = volume.clock.now().as_nanos();
        let added = self.change(|requests| {
            // Clients page through the requests by their creation times, so each gets a distinct
            // one.
            let last_created =
                requests.iter().map(|request| request.created).max().unwrap_or_default();
            let mut added = Vec::new();
            for (pin, created) in pins.into_iter().zip(now.max(last_created + 1)..) {
                let exists = existing.contains(&pin.cid);
                // Registering an existing file again returns the same request.
                let is_duplicate = |old: &&StoredRequest| old.refers_to_existing_files() && old.pin == pin;
                if exists && let Some(old) = requests.iter().find(is_duplicate) {
                    added.push(old.clone());
                    continue;
                }
                if requests.len() >= MAX_REQUESTS {
                    return Err(busy(format!(
                        "the limit of {MAX_REQUESTS} pin requests has been reached; remove some first"
                    )));
                }

                let request = StoredRequest {
                    id: Uuid::new_v4().to_string(),
                    state: if exists { RequestState::Pinned } else { RequestState::Queued },
                    created,
                    pin,
                    path: None,
                    details: String::new(),
                };
                requests.push(request.clone());
                added.push(request);
            }

            Ok(added)
        })?;
        self.added_signal.notify_all();
        Ok(added)
    }

    /// Removes a request, and the entry that it imported unless that has changed since.
    pub fn remove(&self, volume: &Volume, name_editor: &NameEditor, id: &str) -> Result<()> {
        let request = self.change(|requests| {
            let position = requests
                .iter()
                .position(|request| request.id == id)
                .ok_or_else(|| not_found(id))?;
            Ok(requests.remove(position))
        })?;
        let Some(path) = &request.path else { return Ok(()) };
        let _guard = name_editor.lock();

        // Keep the entry if a user has modified it since the import.
        let Some(entry) = find_if_unchanged(volume, &request, path)? else { return Ok(()) };
        entry.remove(volume, name_editor)
    }

    /// Lists the matching requests, newest first.
    pub fn list(
        &self,
        volume: &Volume,
        ListPinRequests { filter }: &ListPinRequests,
    ) -> Result<PinRequests> {
        let mut candidates = self.with_requests(|requests| {
            let matching = requests.iter().filter(|request| request.matches(filter)).cloned();
            matching.collect::<Vec<StoredRequest>>()
        })?;
        candidates.sort_by_key(|request| std::cmp::Reverse(request.created));
        let delegates = if candidates.is_empty() { Vec::new() } else { self.delegates(volume) };
        // Only the response shows whether a pinned request has failed since, so filter again. The
        // count includes the matches beyond the limit.
        let responses =
            candidates.iter().map(|stored| Self::to_response(volume, stored, &delegates));
        let mut matches = responses.filter(|request| filter.states.contains(&request.status));
        let results: Vec<_> = matches.by_ref().take(filter.limit).collect();
        Ok(PinRequests { count: (results.len() + matches.count()) as u64, results })
    }

    pub fn get(&self, volume: &Volume, GetPinRequest { id }: &GetPinRequest) -> Result<PinRequest> {
        let request = self
            .with_requests(|requests| requests.iter().find(|stored| stored.id == *id).cloned())?;
        let request = request.ok_or_else(|| not_found(id))?;
        Ok(Self::to_response(volume, &request, &self.delegates(volume)))
    }

    /// Adds a request, then removes the one that it replaces.
    pub fn add_one(
        &self,
        volume: &Volume,
        name_editor: &NameEditor,
        AddPinRequest { pin, replaces }: AddPinRequest,
    ) -> Result<PinRequest> {
        if let Some(id) = &replaces
            && !self.with_requests(|requests| requests.iter().any(|stored| stored.id == *id))?
        {
            return Err(not_found(id));
        }

        let added = self.add(volume, vec![pin], &HashSet::new())?;
        if let Some(id) = replaces {
            // Shared blocks remain available: garbage collection waits for a day.
            self.remove(volume, name_editor, &id)?;
        }

        let added = added.first().ok_or_else(|| failed("the pin request was not stored"))?;
        Ok(Self::to_response(volume, added, &self.delegates(volume)))
    }

    /// Adds one request per CID.
    pub fn add_all(
        &self,
        volume: &Volume,
        AddPinRequests { cids }: AddPinRequests,
    ) -> Result<PinRequests> {
        let mut existing = HashSet::new();
        for cid in &cids {
            match find_pin(volume, cid) {
                Ok(_) => {
                    existing.insert(cid.clone());
                }
                Err(failure) if failure.code == ErrorCode::NotFound => {}
                Err(failure) => return Err(failure),
            }
        }

        let pin = |cid| WantedPin { cid, name: None, origins: None, meta: None };
        let added = self.add(volume, cids.into_iter().map(pin).collect(), &existing)?;
        let delegates = self.delegates(volume);
        let results = added.iter().map(|stored| Self::to_response(volume, stored, &delegates));
        Ok(PinRequests { count: added.len() as u64, results: results.collect() })
    }

    /// Marks the oldest queued request as in progress and returns it.
    fn start_next(&self) -> Result<Option<StoredRequest>> {
        let is_queued = |request: &&StoredRequest| request.state == RequestState::Queued;
        let next = self.with_requests(|requests| {
            requests.iter().filter(is_queued).min_by_key(|request| request.created).cloned()
        })?;
        if let Some(next) = &next {
            self.change_one(&next.id, |request| request.state = RequestState::Pinning)?;
        }
        Ok(next)
    }

    /// Waits until a request is added, or for `timeout`.
    fn await_added(&self, timeout: Duration) {
        let mut requests = self.stored.lock();
        self.added_signal.wait_for(&mut requests, timeout);
    }

    fn contains(&self, id: &str) -> bool {
        self.with_requests(|requests| requests.iter().any(|request| request.id == id))
            .unwrap_or(false)
    }
}

/// Returns the path of a file that has `cid`, if one is found quickly. Fails with `NotFound` if no
/// file has it.
fn existing_path(volume: &Volume, cid: &str) -> Result<Option<String>> {
    let (root, _) = find_pin(volume, cid)?;
    let path = volume.paths.paths([root])?.remove(&root);
    Ok(path.map(|path| path.trim_start_matches('/').to_owned()))
}

/// Returns the entry at `path`, if there is one.
fn find_entry(volume: &Volume, path: &str) -> Result<Option<VolumeEntry>> {
    let entry = match resolve_entry(volume, path.as_bytes()) {
        // The parent directory is missing too.
        Err(failure) if failure.code == ErrorCode::NotFound => return Ok(None),
        entry => entry?,
    };
    match volume.vfs.lookup(entry.parent, &entry.name) {
        Ok((_, record)) => Ok(Some(VolumeEntry { path: entry, kind: record.kind })),
        Err(VfsError::Metadata(MetadataError::NotFound)) => Ok(None),
        Err(error) => Err(vfs_failure(error, &entry.display_path)),
    }
}

/// Returns the entry at `path` if it still has the requested CID.
fn find_if_unchanged(
    volume: &Volume,
    request: &StoredRequest,
    path: &str,
) -> Result<Option<VolumeEntry>> {
    let Some(entry) = find_entry(volume, path)? else { return Ok(None) };
    Ok(is_same_cid(&cid_at(volume, path)?, &request.pin.cid).then_some(entry))
}

/// Returns the CID of the entry at `path`.
fn cid_at(volume: &Volume, path: &str) -> Result<String> {
    Ok(describe_path(volume, path.as_bytes())?.cid)
}

/// Creates `pinned/`, owned by the daemon's user, unless it exists.
fn ensure_folder(volume: &Volume) -> Result<()> {
    let folder = Name::new(FOLDER).map_err(failed)?;
    match volume.vfs.lookup(Ino::ROOT, &folder) {
        Ok(_) => return Ok(()),
        Err(VfsError::Metadata(MetadataError::NotFound)) => {}
        Err(error) => return Err(vfs_failure(error, FOLDER)),
    }

    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let _making = volume.vfs.begin_making(Ino::ROOT, &folder);
    let rdev = 0;
    match volume.vfs.make(
        Ino::ROOT,
        &folder,
        FileKind::Directory,
        (FOLDER_MODE, rdev),
        (uid, gid),
        b"",
    ) {
        // The directory may have been created concurrently.
        Ok(_) | Err(VfsError::Metadata(MetadataError::Exists)) => Ok(()),
        Err(error) => Err(vfs_failure(error, FOLDER)),
    }
}

/// Returns an unused path for the request, creating `pinned/` if necessary.
fn unused_path(volume: &Volume, request: &StoredRequest) -> Result<String> {
    ensure_folder(volume)?;

    let name = request.file_name();
    let path = format!("{FOLDER}/{name}");
    Ok(if find_entry(volume, &path)?.is_none() { path } else { format!("{path} ({})", request.id) })
}

/// Downloads the DAG to a temporary CAR file. Returns `None` if the request is removed or the
/// volume is unmounted first.
fn fetch(daemon_state: &DaemonState, request: &StoredRequest) -> Result<Option<File>> {
    // Release the volume, so that an unmount never waits for a peer.
    let (kubo, dir) = {
        let volume = daemon_state.volume()?;
        (PinRequestQueue::retriever(&volume)?, volume.dir.clone())
    };
    let archive = tempfile::tempfile_in(dir)?;
    let root = parse_cid(&request.pin.cid)?.narrow();
    let origins = request.pin.origins.clone().unwrap_or_default();

    let mut output = tokio::fs::File::from_std(archive.try_clone()?);
    let cancelled = async {
        while daemon_state.volume.lock().is_some() && daemon_state.requests.contains(&request.id) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let fetch_or_cancel = async {
        tokio::select! {
            fetched = kubo.archive(&root, &origins, &mut output) => Some(fetched),
            () = cancelled => None,
        }
    };

    let bridge = Bridge::start(1)?;
    match bridge.wait(FETCH_DEADLINE, fetch_or_cancel).map_err(failed)? {
        None => Ok(None),
        Some(fetched) => fetched.map(|()| Some(archive)).map_err(failed),
    }
}

/// Fetches and imports the requested DAG. Returns its path, or `None` if it was cancelled.
fn fetch_and_import(daemon_state: &DaemonState, request: &StoredRequest) -> Result<Option<String>> {
    if let Some(path) = &request.path
        && find_if_unchanged(&*daemon_state.volume()?, request, path)?.is_some()
    {
        // The import finished, but a crash prevented the state update.
        return Ok(Some(path.clone()));
    }

    let Some(mut archive) = fetch(daemon_state, request)? else { return Ok(None) };
    archive.rewind()?;
    let volume = daemon_state.volume()?;
    let path = unused_path(&volume, request)?;
    daemon_state.requests.change_one(&request.id, |stored| stored.path = Some(path.clone()))?;
    import(&volume, path.as_bytes(), archive, Unpacking::FilesIfPossible, &mut |_| {})?;

    let cid = cid_at(&volume, &path)?;
    if !is_same_cid(&cid, &request.pin.cid) {
        if let Some(entry) = find_entry(&volume, &path)? {
            entry.remove(&volume, &daemon_state.name_editor)?;
        }
        return Err(failed(format!("Kubo returned another DAG, whose CID is {cid}")));
    }

    // Missing replicas are created later and do not fail the request.
    if let Err(error) = sync(&volume, path.as_bytes(), &mut |_| {}) {
        tracing::warn!(path, %error, "the pinned data is not fully replicated yet");
    }
    Ok(Some(path))
}

/// Fetches and imports one request, and records whether it is pinned or has failed.
fn process(daemon_state: &DaemonState, request: &StoredRequest) -> Result<()> {
    let requests = &daemon_state.requests;
    let imported = fetch_and_import(daemon_state, request);

    // After an unmount, the next mount restarts the request.
    let Ok(volume) = daemon_state.volume() else { return Ok(()) };
    if !requests.contains(&request.id) {
        // The request was removed in the meantime, so remove its import too.
        if let Ok(Some(path)) = imported
            && let Some(entry) = find_if_unchanged(&volume, request, &path)?
        {
            return entry.remove(&volume, &daemon_state.name_editor);
        }
        return Ok(());
    }

    requests.change_one(&request.id, |stored| match imported {
        Ok(path) => {
            stored.state = RequestState::Pinned;
            stored.path = path;
        }
        Err(failure) => {
            tracing::warn!(cid = stored.pin.cid, %failure, "pin request failed");
            stored.state = RequestState::Failed;
            stored.path = None;
            stored.details = failure.to_string();
        }
    })
}

/// Starts the worker that processes requests until the volume is unmounted. Later calls do nothing.
pub(crate) fn start(daemon_state: &Arc<DaemonState>) -> std::io::Result<()> {
    if daemon_state.requests.worker_started.swap(true, Ordering::AcqRel) {
        return Ok(());
    }

    let daemon_state = Arc::downgrade(daemon_state);
    Worker::new("cairn-requests").run(move || process_queue(&daemon_state))
}

/// The worker's loop.
fn process_queue(daemon_state: &Weak<DaemonState>) {
    while let Some(daemon_state) = daemon_state.upgrade() {
        if daemon_state.volume.lock().is_none() {
            return;
        }

        let queue = &daemon_state.requests;
        let result = match queue.start_next() {
            Ok(Some(request)) => process(&daemon_state, &request),
            Ok(None) => {
                queue.await_added(POLL_INTERVAL);
                Ok(())
            }
            Err(error) => Err(error),
        };

        if let Err(error) = result {
            tracing::error!(%error, "cannot process pin requests; retrying later");
            // The failure may be temporary, such as a full disk.
            queue.await_added(RETRY_DELAY);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CID: &str = "bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku";

    #[test]
    fn old_request_file_loads_and_requeues_active_pins() {
        let golden =
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/pin-requests-1.json");
        let requests = load_requests(Path::new(golden)).unwrap();
        let states: Vec<RequestState> = requests.iter().map(|request| request.state).collect();
        assert_eq!(states, [RequestState::Pinned, RequestState::Queued, RequestState::Failed]);
        assert_eq!(requests[0].path.as_deref(), Some("pinned/a"));
        assert_eq!(requests[1].pin.origins.as_ref().unwrap().len(), 1);

        let dir = tempfile::tempdir().unwrap();
        let newer = dir.path().join("newer.json");
        fs::write(&newer, r#"{"format":2,"requests":[{}]}"#).unwrap();
        assert!(
            load_requests(&newer).is_err_and(|error| error.to_string().contains("newer cairn"))
        );
    }

    #[test]
    fn requests_match_filters_and_get_valid_file_names() {
        let pin = WantedPin {
            cid: CID.into(),
            name: Some("Some/Name".into()),
            origins: None,
            meta: Some([("a".to_owned(), "b".to_owned())].into()),
        };

        let id = "x".to_owned();
        let details = String::new();
        let mut request =
            StoredRequest { id, state: RequestState::Pinned, created: 5, pin, path: None, details };
        let filter = |change: fn(&mut RequestFilter)| {
            let mut filter =
                RequestFilter { states: vec![RequestState::Pinned], ..RequestFilter::default() };
            change(&mut filter);
            filter
        };

        for change in [
            (|_| {}) as fn(&mut RequestFilter),
            |f| f.cids = vec![CID.into()],
            |f| f.name = Some("Some/Name".into()),
            |f| (f.name, f.matching) = (Some("some/name".into()), NameMatch::Iexact),
            |f| (f.name, f.matching) = (Some("/Na".into()), NameMatch::Partial),
            |f| (f.name, f.matching) = (Some("/na".into()), NameMatch::Ipartial),
            |f| (f.before, f.after) = (Some(6), Some(4)),
            |f| f.meta = [("a".to_owned(), "b".to_owned())].into(),
        ] {
            assert!(request.matches(&filter(change)), "{:?}", filter(change));
        }

        for change in [
            (|f: &mut RequestFilter| f.states = vec![RequestState::Queued])
                as fn(&mut RequestFilter),
            |f| f.cids = vec!["bafkqaaa".into()],
            |f| f.name = Some("some/name".into()),
            |f| f.before = Some(5),
            |f| f.after = Some(5),
            |f| f.meta = [("a".to_owned(), "c".to_owned())].into(),
        ] {
            assert!(!request.matches(&filter(change)), "{:?}", filter(change));
        }
        assert_eq!(request.file_name(), "Some_Name");

        for (name, expected) in
            [("..", CID), ("", CID), ("é".repeat(120).as_str(), &*"é".repeat(100))]
        {
            request.pin.name = Some(name.to_owned());
            assert_eq!(request.file_name(), expected);
        }
    }
}
