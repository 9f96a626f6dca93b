//! Uploads CAR archives to Pinata, in one multipart request or in resumable chunks.
//!
//! See "Upload by CAR File" and "Resumable Uploads" on docs.pinata.cloud (TUS 1.0.0, core protocol
//! and creation extension). Pinata processes an archive after the upload; until then its file has
//! no CID and the gateway cannot serve it.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use ::cid::multibase::Base;
use bytes::Bytes;
use cairnfs_base::runtime::progress::restart_deadline;
use cairnfs_base::types::{Backoff, Cid};
use reqwest::header::HeaderName;
use reqwest::{Body, Method, Url};
use serde_json::Value;

use super::account::PinataAccount;
use super::api::{Data, File, FileKind};
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::multipart::{CONTENT_TYPE, ChunkedBody, in_form};

/// Archives above this size in bytes are uploaded in chunks. This is the limit in Pinata's own
/// client, below the documented 100 MB.
pub(super) const SINGLE_REQUEST_MAX: u64 = 94_371_840;
/// Chunk size for resumable uploads; must be below 50 MB.
const CHUNK_BYTES: u64 = 48_000_000;
/// Maximum time to wait for an archive to be processed or served.
const IMPORT_TIMEOUT: Duration = Duration::from_mins(1);
/// Initial and maximum polling interval.
const POLL_INTERVALS: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(3));
/// Maximum number of consecutive chunk failures.
const ATTEMPTS_MAX: u32 = 3;
/// Maximum number of unfinished uploads to remember.
const UNFINISHED_MAX: usize = 256;

// The headers of TUS, the protocol for resumable uploads.
const RESUMABLE: (HeaderName, &str) = (HeaderName::from_static("tus-resumable"), "1.0.0");
const UPLOAD_LENGTH: HeaderName = HeaderName::from_static("upload-length");
const UPLOAD_METADATA: HeaderName = HeaderName::from_static("upload-metadata");
const UPLOAD_OFFSET: &str = "upload-offset";

/// Progress of an upload that an earlier call did not finish.
#[derive(Debug, Clone)]
pub(super) enum UnfinishedUpload {
    /// The data is uploaded, as the file with this ID.
    File(String),
    /// A resumable upload is in progress at this URL.
    Resumable(String),
}

/// A wait for Pinata, with growing pauses, that lasts at most [`IMPORT_TIMEOUT`].
pub(super) struct Polling {
    backoff: Backoff,
    deadline: Instant,
}

impl Polling {
    pub fn start() -> Self {
        Self { backoff: POLL_INTERVALS, deadline: Instant::now() + IMPORT_TIMEOUT }
    }
}

/// A TUS upload in progress.
struct Session {
    url: String,
    /// The number of bytes that the server has received.
    offset: u64,
}

/// An archive to upload, with the metadata of its file.
pub(super) struct Upload<'u> {
    pub kind: FileKind,
    pub name: &'u str,
    pub root: Cid,
    pub keyvalues: Value,
    pub archive: VecDeque<Bytes>,
}

impl Upload<'_> {
    fn len(&self) -> u64 {
        self.archive.iter().map(|piece| piece.len() as u64).sum()
    }

    /// Returns the TUS `Upload-Metadata` header: keys with base64-encoded values.
    fn metadata(&self) -> String {
        let keyvalues = self.keyvalues.to_string();
        let fields = [
            ("filename", self.name),
            ("filetype", "application/vnd.ipld.car"),
            ("network", "public"),
            ("car", "true"),
            ("keyvalues", &keyvalues),
        ];
        let pair = |(key, value): &(&str, &str)| format!("{key} {}", Base::Base64Pad.encode(value));
        fields.iter().map(pair).collect::<Vec<_>>().join(",")
    }
}

/// Returns up to `max` bytes of `pieces` starting at `offset`, without copying.
fn slice_pieces(pieces: &VecDeque<Bytes>, offset: u64, max: u64) -> VecDeque<Bytes> {
    let mut skip = offset;
    let mut remaining = max;
    let mut part = VecDeque::new();
    for piece in pieces {
        let len = piece.len() as u64;
        if skip >= len {
            skip -= len;
            continue;
        }

        let end = len.min(skip.saturating_add(remaining));
        part.push_back(piece.slice(skip as usize..end as usize));
        remaining -= end - skip;
        skip = 0;
        if remaining == 0 {
            break;
        }
    }

    part
}

impl PinataAccount {
    fn protocol_error(&self, message: &str) -> BackendError {
        BackendError::new(ErrorKind::Other, format!("{}: {message}", self.location))
    }

    /// Uploads an archive, resuming an earlier attempt if there is one, and waits until Pinata
    /// reports the expected root CID. The gateway may lag behind. The upload stays resumable until
    /// [`Self::forget_upload`] is called.
    pub(super) async fn upload(&self, upload: &Upload<'_>) -> Result<File> {
        let id = self.transfer(upload).await?;
        let polling = Polling::start();
        if let Some(id) = id {
            self.record_progress(upload.root, UnfinishedUpload::File(id.clone()));
            return self.wait_for_cid(&id, &upload.root, polling).await;
        }

        let file = self.find_file(upload, polling).await?;
        self.record_progress(upload.root, UnfinishedUpload::File(file.id.clone()));
        Ok(file)
    }

    /// Sends the data that Pinata does not have yet. Returns the ID of the file, or `None` after a
    /// resumable upload, which reports no ID.
    async fn transfer(&self, upload: &Upload<'_>) -> Result<Option<String>> {
        let progress = self.unfinished_uploads.lock().remove(&upload.root);
        let session = match progress {
            Some(UnfinishedUpload::File(id)) if self.fetch_file(&id).await?.is_some() => {
                return Ok(Some(id));
            }
            Some(UnfinishedUpload::Resumable(url)) => self.resume_session(upload, url).await?,
            _ if upload.len() > SINGLE_REQUEST_MAX => self.create_session(upload).await?,
            _ => return self.upload_whole(upload).await.map(Some),
        };
        self.upload_chunks(upload, session).await?;
        Ok(None)
    }

    /// Discards the resume state of the upload of `root`.
    pub(super) fn forget_upload(&self, root: &Cid) {
        self.unfinished_uploads.lock().remove(root);
    }

    fn record_progress(&self, root: Cid, progress: UnfinishedUpload) {
        let mut unfinished = self.unfinished_uploads.lock();
        // Forgetting is safe: a forgotten archive is just uploaded again.
        if unfinished.len() >= UNFINISHED_MAX {
            unfinished.clear();
        }
        unfinished.insert(root, progress);
    }

    /// Uploads the archive in one multipart request and returns the file ID.
    async fn upload_whole(&self, upload: &Upload<'_>) -> Result<String> {
        let keyvalues = upload.keyvalues.to_string();
        let fields = [
            ("network", "public"),
            ("name", upload.name),
            ("car", "true"),
            ("keyvalues", &keyvalues),
        ];
        let body = Body::wrap(in_form(&fields, upload.archive.clone()));
        let body = Some((CONTENT_TYPE, body));
        let response = self.uploads.exchange(Method::POST, "files", &[], &[], body).await?;
        let file = response.json::<Data<File>>().await?.data;
        file.map(|file| file.id).ok_or_else(|| self.protocol_error("empty response to an upload"))
    }

    /// Resumes the TUS upload at `url`, or starts a new one if the server no longer knows it.
    async fn resume_session(&self, upload: &Upload<'_>, url: String) -> Result<Session> {
        match self.fetch_offset(&url).await? {
            Some(offset) => Ok(Session { url, offset }),
            None => self.create_session(upload).await,
        }
    }

    /// Uploads the rest of the archive in chunks. TUS reports no file ID, so the caller must look
    /// it up.
    async fn upload_chunks(&self, upload: &Upload<'_>, session: Session) -> Result<()> {
        let Session { url, mut offset } = session;
        let len = upload.len();
        let mut failures = 0;
        while offset < len {
            match self.upload_chunk(&url, upload, offset).await {
                Ok(next) if next > offset && next <= len => {
                    offset = next;
                    failures = 0;
                }
                Ok(next) => {
                    let message = format!(
                        "the offset of an upload of {len} bytes moved from {offset} to {next}"
                    );
                    return Err(self.protocol_error(&message));
                }
                Err(error) => {
                    failures += 1;
                    let is_transient =
                        !matches!(error.kind, ErrorKind::Invalid | ErrorKind::Denied);
                    // Let the next call resume this upload.
                    if is_transient {
                        self.record_progress(upload.root, UnfinishedUpload::Resumable(url.clone()));
                    }

                    // A delay that the server requests is left to the caller.
                    let has_delay = error.retry_after_ms.is_some();
                    if !is_transient || failures >= ATTEMPTS_MAX || has_delay {
                        return Err(error);
                    }

                    // Part of the chunk may have arrived, so continue from the server's offset.
                    let Some(server_offset) = self.fetch_offset(&url).await? else {
                        return Err(error);
                    };
                    offset = server_offset;
                }
            }
        }

        self.forget_upload(&upload.root);
        Ok(())
    }

    /// Creates a TUS upload. Its URL must have the same origin, because chunk requests carry the
    /// API key.
    async fn create_session(&self, upload: &Upload<'_>) -> Result<Session> {
        let len = upload.len().to_string();
        let metadata = upload.metadata();
        let headers =
            [RESUMABLE, (UPLOAD_LENGTH, len.as_str()), (UPLOAD_METADATA, metadata.as_str())];
        let response = self.uploads.exchange(Method::POST, "files", &[], &headers, None).await?;
        let url = response.header("location").unwrap_or_default().to_owned();
        let base = self.uploads.base();
        match base.join(&url) {
            Ok(resolved) if !url.is_empty() && resolved.origin() == Url::origin(base) => {
                Ok(Session { url: resolved.into(), offset: 0 })
            }
            _ => Err(self.protocol_error("the response to a resumable upload has no location")),
        }
    }

    /// Returns the offset of a TUS upload (`HEAD`), or `None` if the server does not know the
    /// upload.
    async fn fetch_offset(&self, url: &str) -> Result<Option<u64>> {
        let response = self.uploads.exchange(Method::HEAD, url, &[], &[RESUMABLE], None).await;
        match response {
            Ok(response) => Ok(response.header(UPLOAD_OFFSET).and_then(|text| text.parse().ok())),
            // Servers report an unknown upload as 404, 410 or a bare 403. Restart it.
            Err(error)
                if matches!(
                    error.kind,
                    ErrorKind::NotFound | ErrorKind::Invalid | ErrorKind::Denied
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Uploads one chunk (TUS `PATCH`) and returns the new offset.
    async fn upload_chunk(&self, url: &str, upload: &Upload<'_>, offset: u64) -> Result<u64> {
        debug_assert!(offset < upload.len(), "a chunk starts beyond the end of the archive");

        let offset_text = offset.to_string();
        let headers = [RESUMABLE, (HeaderName::from_static(UPLOAD_OFFSET), offset_text.as_str())];
        let body = Body::wrap(ChunkedBody::new(slice_pieces(&upload.archive, offset, CHUNK_BYTES)));
        let body = Some(("application/offset+octet-stream", body));
        let response = self.uploads.exchange(Method::PATCH, url, &[], &headers, body).await?;
        if let Some(reported) = response.header("upload-cid")
            && reported != upload.root.to_string()
        {
            return Err(self.root_mismatch_error(&upload.root, reported));
        }

        let next = response.header(UPLOAD_OFFSET).and_then(|text| text.parse().ok());
        // If the server reports no offset, assume that it has the whole chunk.
        Ok(next.unwrap_or_else(|| (offset + CHUNK_BYTES).min(upload.len())))
    }

    fn root_mismatch_error(&self, root: &Cid, reported: &str) -> BackendError {
        let excerpt: String = reported.chars().take(100).collect();
        let message = format!(
            "{} returned `{}` for the archive of {root}; its blocks are not counted as stored",
            self.location,
            excerpt.escape_debug()
        );
        BackendError::new(ErrorKind::Corrupt, message)
    }

    /// Polls for the file of a resumable upload by its CID, since TUS reports no file ID.
    async fn find_file(&self, upload: &Upload<'_>, mut polling: Polling) -> Result<File> {
        loop {
            let mut files = self.files_with_root(upload.kind, &upload.root).await?;
            if let Some(file) = files.pop() {
                return Ok(file);
            }
            self.wait_for_next_poll(&mut polling, &upload.root).await?;
        }
    }

    /// Polls until the file has a CID. Deletes the file and fails if the CID is not `root`.
    async fn wait_for_cid(&self, id: &str, root: &Cid, mut polling: Polling) -> Result<File> {
        loop {
            let Some(file) = self.fetch_file(id).await? else {
                self.forget_upload(root);
                let message = format!(
                    "the archive of {root} was not imported: check that the account has a \
                         paid plan"
                );
                return Err(self.protocol_error(&message));
            };

            match file.root() {
                Some(text) if text == root.to_string() => return Ok(file),
                Some(reported) => {
                    let error = self.root_mismatch_error(root, reported);
                    self.forget_upload(root);
                    self.remove_file(id).await?;
                    return Err(error);
                }
                None => self.wait_for_next_poll(&mut polling, root).await?,
            }
        }
    }

    /// Sleeps until the next poll for the archive of `root`. Fails with `Timeout` if the sleep
    /// would end after the deadline.
    pub(super) async fn wait_for_next_poll(&self, polling: &mut Polling, root: &Cid) -> Result<()> {
        if Instant::now() + polling.backoff.delay() > polling.deadline {
            let message = format!(
                "{} received the archive of {root} but has not imported it after \
                 {IMPORT_TIMEOUT:?}; it will be checked again",
                self.location
            );
            return Err(BackendError::new(ErrorKind::Timeout, message));
        }

        restart_deadline(tokio::time::Instant::now());
        tokio::time::sleep(polling.backoff.advance()).await;
        Ok(())
    }
}

/// Unfinished uploads by root CID.
pub(super) type UnfinishedUploads = parking_lot::Mutex<HashMap<Cid, UnfinishedUpload>>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_returns_bytes_of_its_range() {
        let pieces: VecDeque<Bytes> =
            ["abc", "", "defg", "h"].map(|text| Bytes::from_static(text.as_bytes())).into();
        let all = b"abcdefgh";
        for from in 0..=all.len() {
            for max in 1..=all.len() {
                let part = slice_pieces(&pieces, from as u64, max as u64);
                let found: Vec<u8> = part.iter().flat_map(|piece| piece.to_vec()).collect();
                assert_eq!(found, all[from..(from + max).min(all.len())], "{from} {max}");
            }
        }
    }

    #[test]
    fn upload_metadata_is_base64_pairs() {
        let upload = Upload {
            kind: FileKind::Blocks,
            name: "n",
            root: cairnfs_base::types::cid::of_raw(b""),
            keyvalues: serde_json::json!({"a": "b"}),
            archive: VecDeque::new(),
        };
        let text = "filename bg==,filetype YXBwbGljYXRpb24vdm5kLmlwbGQuY2Fy,network cHVibGlj,\
                    car dHJ1ZQ==,keyvalues eyJhIjoiYiJ9";
        assert_eq!(upload.metadata(), text);
    }
}
