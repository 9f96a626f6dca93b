//! Reads ranges of the CAR inside a compressed or encrypted pack.
//!
//! The pack's frame table (see `frames`) maps a range of the CAR to the zstd frames that hold it,
//! so only those are fetched, decrypted and decompressed. If the start of the pack is damaged, the
//! header and the table are taken from their copies at its end, or from its spare start.
//!
//! Offsets exist at three levels: in the *content* (the CAR), in the zstd *stream*, and in the
//! *stored* object, which is the stream after any encryption. The first frame holds the label.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::buffers;
use cairnfs_base::types::error::{Result, damaged};
use quick_cache::sync::Cache;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use uuid::Uuid;

use super::age_payload::{CHUNK, Identity, OpenedSuffix, PREFIX_BYTES, Payload, STORED_CHUNK};
use super::encoding::Encoding;
use super::frames::{Frame, Table, with_checksum};
use crate::error::{BackendError, ErrorKind};
use crate::layout::pack::car;
use crate::layout::pack::damage::salvage::read_around_damage;
use crate::layout::pack::label::{DecodedPack, Label, Read, lost};
use crate::layout::pack::name::{key_of, spare_name};
use crate::layout::pack::store::PackStore;

/// Maximum number of cached frame tables. Each takes a few kilobytes.
const CACHED_TABLES: usize = 512;
/// The lifetime of a cached table. It is short, so that verification notices a damaged header.
const TABLE_TTL: Duration = Duration::from_secs(10);
/// The size of a read at the end of a pack that covers the copies of the header and the table.
const SUFFIX_BYTES: u64 = 2 * STORED_CHUNK;

/// The extent of consecutive frames.
#[derive(Default)]
struct Span {
    /// The range of the CAR that the frames hold.
    content: Range<u64>,
    /// The range of the zstd stream that they occupy.
    stream: Range<u64>,
}

/// The frame table of a pack, and its payload key if it is encrypted.
struct OpenPack {
    frames: Vec<Frame>,
    /// The pack can also be opened from its end.
    has_copy: bool,
    payload: Option<Payload>,
    /// The stored length.
    len: u64,
}

impl OpenPack {
    /// Uses the header and the table in the pack's `prefix`. `keys` is `None` for a pack that is
    /// not encrypted.
    fn from_start(prefix: &[u8], len: u64, keys: Option<&[Identity]>) -> Result<Self> {
        let payload = keys.map(|keys| Payload::open(prefix, len, keys)).transpose()?;
        let Table { frames, has_copy } = match &payload {
            Some(payload) => {
                let chunk = clamped_slice(prefix, &payload.stored_range(&(0..CHUNK)));
                Table::parse(&payload.decrypt(&(0..CHUNK), chunk)?)
            }
            None => Table::parse(prefix),
        }?;
        Ok(Self { frames, has_copy, payload, len })
    }

    /// Uses the copies of the header and the table in the pack's `suffix`.
    fn from_end(suffix: &[u8], len: u64, keys: Option<&[Identity]>) -> Result<Self> {
        let Some(keys) = keys else {
            let Table { frames, has_copy } = Table::find_copy(suffix)?;
            return Ok(Self { frames, has_copy, payload: None, len });
        };

        let OpenedSuffix { payload, plaintext } = Payload::open_from_end(suffix, len, keys)?;
        let Table { frames, has_copy } = Table::find_copy(&plaintext)?;
        Ok(Self { frames, has_copy, payload: Some(payload), len })
    }

    /// Returns whether several frames of blocks depend on a table that has neither a checksum nor
    /// encryption, as earlier releases wrote it.
    fn has_unchecked_table(&self) -> bool {
        // The label and the index have a frame each, so more than three means two frames of blocks.
        self.payload.is_none() && !self.has_copy && self.frames.len() > 3
    }

    /// Returns the number of frames that can still be decoded if the pack is truncated.
    fn whole_frames(&self) -> usize {
        let stream_end = self.frames.last().map_or(0, |frame| frame.stream.end);
        let readable =
            self.payload.as_ref().map_or(self.len, |payload| payload.readable(stream_end));
        self.frames.partition_point(|frame| frame.stream.end <= readable)
    }

    /// Returns the numbers of the frames that overlap a range of the CAR.
    fn frames_covering(&self, range: &Range<u64>) -> Range<usize> {
        let first = self.frames.partition_point(|frame| frame.content.end <= range.start);
        let end = self.frames.partition_point(|frame| frame.content.start < range.end);
        first..end.max(first)
    }

    /// Returns the extent of consecutive frames, which is empty if there are none.
    fn span(&self, frame_numbers: &Range<usize>) -> Span {
        let frames = &self.frames[frame_numbers.clone()];
        let Some(first) = frames.first() else { return Span::default() };
        let last = &frames[frames.len() - 1];
        Span {
            content: first.content.start..last.content.end,
            stream: first.stream.start..last.stream.end,
        }
    }

    /// Returns the range of the stored object that is needed to decode these frames.
    fn stored_range(&self, frame_numbers: &Range<usize>) -> Range<u64> {
        let stream = self.span(frame_numbers).stream;
        match &self.payload {
            Some(payload) => payload.stored_range(&stream),
            None => stream.start.min(self.len)..stream.end.min(self.len),
        }
    }

    /// Decodes frames from the bytes at [`Self::stored_range`].
    fn decode(&self, frame_numbers: &Range<usize>, stored: &[u8]) -> Result<Bytes> {
        let Span { content, stream } = self.span(frame_numbers);
        let decrypted = match &self.payload {
            Some(payload) => Some(payload.decrypt(&stream, stored)?),
            None => None,
        };
        let mut frames = decrypted.as_deref().unwrap_or(stored);
        buffers::filled(len_of(&content), |out| {
            for frame in &self.frames[frame_numbers.clone()] {
                let (encoded, rest) = frames
                    .split_at_checked(len_of(&frame.stream))
                    .ok_or_else(|| damaged("it is truncated"))?;
                let offset = (frame.content.start - content.start) as usize;
                Frame::decode(encoded, &mut out[offset..offset + len_of(&frame.content)])?;
                frames = rest;
            }
            Ok(())
        })
    }

    /// Decodes frames one by one from the bytes at the offset `start`. Damaged ones become zeros,
    /// which match no block's hash.
    fn decode_intact(&self, frame_numbers: Range<usize>, stored: &[u8], start: u64) -> Vec<u8> {
        let mut content = Vec::with_capacity(len_of(&self.span(&frame_numbers).content));
        for number in frame_numbers {
            let single = number..number + 1;
            let range = self.stored_range(&single);
            let range = range.start.saturating_sub(start)..range.end.saturating_sub(start);
            match self.decode(&single, clamped_slice(stored, &range)) {
                Ok(decoded) => content.extend_from_slice(&decoded),
                Err(_) => content.resize(content.len() + len_of(&self.frames[number].content), 0),
            }
        }

        content
    }

    /// Decodes what is intact of a whole pack.
    fn salvage(&self, backend: Uuid, stored: &[u8]) -> DecodedPack {
        let content = self.decode_intact(0..self.frames.len(), stored, 0);
        if let Ok(Read::Whole(label)) = car::read_label(&content) {
            return DecodedPack { bytes: content.into(), label };
        }

        // The label is lost, so list the sections of each frame. Placeholders for its unreadable
        // blocks keep the positions of the later ones.
        let mut rows = Vec::new();
        for frame in self.frames.iter().filter(|frame| frame.blocks > 0) {
            let Range { start, end } = frame.content;
            let mut frame_rows = car::scan_sections(&content, start as usize..end as usize).rows;
            frame_rows.resize(frame.blocks as usize, lost(start));
            rows.append(&mut frame_rows);
        }

        let end = content.len() as u64;
        DecodedPack { bytes: content.into(), label: Label { backend, created: 0, rows, end } }
    }
}

fn len_of(range: &Range<u64>) -> usize {
    (range.end - range.start) as usize
}

/// Returns as much of `range` as `bytes` has.
fn clamped_slice<'b>(bytes: &'b [u8], range: &Range<u64>) -> &'b [u8] {
    &bytes[(range.start as usize).min(bytes.len())..(range.end as usize).min(bytes.len())]
}

/// Returns as much of a `range` of the CAR as `content` has, which starts at the offset `base`.
fn slice_content(content: &Bytes, base: u64, range: &Range<u64>) -> Bytes {
    content.slice_ref(clamped_slice(content, &(range.start - base..range.end - base)))
}

/// An encoded pack on a store. Methods return `None` if it no longer exists, and `Corrupt` if the
/// bytes that they need are damaged.
#[derive(Clone, Copy)]
pub(in crate::layout::pack) struct EncodedPack<'p> {
    pub store: &'p dyn PackStore,
    pub encoding: &'p Encoding,
    pub tables: &'p TableCache,
    pub name: &'p str,
    /// The stored length.
    pub len: u64,
}

/// The result of opening a pack, which concurrent readers share. It is `None` for a missing pack.
type TableCell = Arc<OnceCell<Option<Arc<OpenPack>>>>;

#[derive(PartialEq, Eq, Hash)]
struct TableKey {
    name: String,
    /// The stored length of the pack.
    len: u64,
}

#[derive(Clone)]
struct CachedTable {
    created_at: Instant,
    cell: TableCell,
}

/// The frame tables that were read recently.
pub(in crate::layout::pack) struct TableCache {
    cache: Cache<TableKey, CachedTable>,
}

impl TableCache {
    /// Returns the cell for a pack's table, or a new one if it has none or that has expired.
    fn cell(&self, key: TableKey) -> TableCell {
        if let Some(cached) = self.cache.get(&key)
            && cached.created_at.elapsed() < TABLE_TTL
        {
            return cached.cell;
        }

        let cell = TableCell::default();
        self.cache.insert(key, CachedTable { created_at: Instant::now(), cell: Arc::clone(&cell) });
        cell
    }
}

impl Default for TableCache {
    fn default() -> Self {
        Self { cache: Cache::new(CACHED_TABLES) }
    }
}

impl EncodedPack<'_> {
    fn corrupt(&self, reason: &str) -> BackendError {
        let message = format!("{} in {} is damaged: {reason}", self.name, self.store.location());
        BackendError::new(ErrorKind::Corrupt, message)
    }

    /// Runs CPU-bound work on the blocking pool.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T, BackendError> {
        let result = tokio::task::spawn_blocking(work).await.map_err(|error| {
            BackendError::new(ErrorKind::Other, format!("cannot decode {}: {error}", self.name))
        })?;
        result.map_err(|reason| self.corrupt(&reason.to_string()))
    }

    async fn fetch(&self, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        if range.is_empty() {
            return Err(self.corrupt("it is truncated"));
        }
        self.store.read(self.name, Some(range)).await
    }

    /// Reads a range, with zeros in place of unreadable sectors.
    async fn fetch_readable(&self, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        if range.is_empty() {
            return Err(self.corrupt("it is truncated"));
        }
        read_around_damage(self.store, self.name, range).await
    }

    /// Reads the start of the pack, which covers its header and its frame table.
    async fn fetch_prefix(&self) -> Result<Option<Bytes>, BackendError> {
        self.fetch_readable(0..self.len.min(PREFIX_BYTES)).await
    }

    /// Returns the identities that may decrypt the pack, or `None` if it is not encrypted.
    fn keys(&self) -> Option<Vec<Identity>> {
        let key_id = key_of(self.name)?;
        match &self.encoding.encryption {
            Some(encryption) => Some(encryption.identities(key_id)),
            None => Some(Vec::new()),
        }
    }

    async fn open_from_start(&self, prefix: &Bytes) -> Result<Arc<OpenPack>, BackendError> {
        let keys = self.keys();
        let prefix = prefix.clone();
        let len = self.len;
        self.run_blocking(move || OpenPack::from_start(&prefix, len, keys.as_deref()).map(Arc::new))
            .await
    }

    async fn open_from_end(&self) -> Result<Arc<OpenPack>, BackendError> {
        let keys = self.keys();
        let len = self.len;
        let suffix = self.fetch_readable(len.saturating_sub(SUFFIX_BYTES)..len).await?;
        let suffix = suffix.unwrap_or_default();
        self.run_blocking(move || OpenPack::from_end(&suffix, len, keys.as_deref()).map(Arc::new))
            .await
    }

    async fn open_from_spare(&self) -> Result<Arc<OpenPack>, BackendError> {
        let spare = self.store.read(&spare_name(self.name), Some(0..PREFIX_BYTES)).await?;
        self.open_from_start(&spare.unwrap_or_default()).await
    }

    /// Returns `None` unless the pack has an intact spare start.
    async fn intact_spare(&self) -> Result<Option<Arc<OpenPack>>, BackendError> {
        match self.open_from_spare().await {
            Ok(pack) => {
                // Only encryption or a checksum shows that the table is intact.
                let is_verified = pack.payload.is_some() || pack.has_copy;
                Ok(is_verified.then_some(pack))
            }
            Err(error) if error.kind == ErrorKind::Corrupt => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens the pack from its `prefix`, or from a copy if that is damaged.
    async fn open(&self, prefix: &Bytes) -> Result<Arc<OpenPack>, BackendError> {
        let start_error = match self.open_from_start(prefix).await {
            Ok(pack) if pack.has_unchecked_table() => {
                return Ok(self.intact_spare().await?.unwrap_or(pack));
            }
            Err(error) if error.kind == ErrorKind::Corrupt => error,
            opened => return opened,
        };
        match self.open_from_end().await {
            Err(error) if error.kind == ErrorKind::Corrupt => {
                self.intact_spare().await?.ok_or(start_error)
            }
            opened => opened,
        }
    }

    /// Opens the pack, or reuses the result of a recent opening.
    async fn open_cached(&self) -> Result<Option<Arc<OpenPack>>, BackendError> {
        let cell = self.tables.cell(TableKey { name: self.name.to_owned(), len: self.len });
        let read = || async {
            match self.fetch_prefix().await? {
                Some(prefix) => self.open(&prefix).await.map(Some),
                None => Ok(None),
            }
        };
        cell.get_or_try_init(read).await.cloned()
    }

    /// Widens a range of the CAR to the frames that reading it decodes anyway.
    pub async fn widen(&self, range: &Range<u64>) -> Result<Option<Range<u64>>, BackendError> {
        Ok(self.open_cached().await?.map(|pack| pack.span(&pack.frames_covering(range)).content))
    }

    /// Reads a range of the CAR, cut at its end.
    pub async fn read(&self, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        let Some(pack) = self.open_cached().await? else { return Ok(None) };
        let frame_numbers = pack.frames_covering(&range);
        let Some(stored) = self.fetch(pack.stored_range(&frame_numbers)).await? else {
            return Ok(None);
        };
        let base = pack.span(&frame_numbers).content.start;
        let content = self.run_blocking(move || pack.decode(&frame_numbers, &stored)).await?;
        Ok(Some(slice_content(&content, base, &range)))
    }

    /// Like [`Self::read`], with zeros in place of damaged frames.
    pub async fn read_intact(&self, range: Range<u64>) -> Result<Option<Bytes>, BackendError> {
        let Some(pack) = self.open_cached().await? else { return Ok(None) };
        let frame_numbers = pack.frames_covering(&range);
        let stored_range = pack.stored_range(&frame_numbers);
        let start = stored_range.start;
        let Some(stored) = self.fetch_readable(stored_range).await? else { return Ok(None) };

        let base = pack.span(&frame_numbers).content.start;
        let decode = move || {
            let whole = pack.decode(&frame_numbers, &stored);
            Ok(whole.unwrap_or_else(|_| pack.decode_intact(frame_numbers, &stored, start).into()))
        };
        let content = self.run_blocking(decode).await?;
        Ok(Some(slice_content(&content, base, &range)))
    }

    /// Reads the whole CAR and its label. Blocks in damaged frames fail their hash check.
    pub async fn read_whole(&self, backend: Uuid) -> Result<Option<DecodedPack>, BackendError> {
        let Some(stored) = self.fetch_readable(0..self.len).await? else { return Ok(None) };
        let pack = self.open(&stored).await?;
        self.run_blocking(move || Ok(Some(pack.salvage(backend, &stored)))).await
    }

    /// Reads the label from the first frame, which may be within `prefix`.
    async fn stored_label(
        &self,
        pack: Arc<OpenPack>,
        prefix: &Bytes,
    ) -> Result<Option<Label>, BackendError> {
        let range = pack.stored_range(&(0..1));
        let stored = if range.end <= prefix.len() as u64 {
            Some(prefix.slice_ref(clamped_slice(prefix, &range)))
        } else {
            self.fetch(range).await?
        };
        let Some(stored) = stored else { return Ok(None) };

        match self.run_blocking(move || car::read_label(&pack.decode(&(0..1), &stored)?)).await? {
            Read::Whole(label) => Ok(Some(label)),
            Read::More(_) => Err(self.corrupt("its label is truncated")),
        }
    }

    /// Fails with `Corrupt` unless the label, and each copy of the header and the table, is intact.
    /// Returns the bytes that open the pack, if it is larger than those and has no copy of them.
    pub async fn verify_structure(&self) -> Result<Option<Bytes>, BackendError> {
        let Some(prefix) = self.fetch_prefix().await? else { return Ok(None) };
        let pack = self.open_from_start(&prefix).await?;
        let has_copy = pack.has_copy;
        if has_copy {
            self.open_from_end().await?;
        }
        let first_chunk = pack.payload.as_ref().map(|payload| payload.stored_range(&(0..CHUNK)));
        self.stored_label(Arc::clone(&pack), &prefix).await?;

        if pack.has_unchecked_table() {
            if self.intact_spare().await?.is_some_and(|spare| spare.frames != pack.frames) {
                return Err(self.corrupt("its frame table differs from the spare one"));
            }
            let table = clamped_slice(&prefix, &(0..pack.frames[0].stream.start));
            return Ok(Some(with_checksum(table).into()));
        }

        if has_copy || self.len <= SUFFIX_BYTES {
            return Ok(None);
        }
        let Some(first_chunk) = first_chunk else { return Ok(None) };
        Ok(Some(prefix.slice_ref(clamped_slice(&prefix, &(0..first_chunk.end)))))
    }

    /// Reads the label, without the blocks that a truncation has removed.
    pub async fn label(&self, backend: Uuid) -> Result<Option<Label>, BackendError> {
        let Some(prefix) = self.fetch_prefix().await? else { return Ok(None) };
        let pack = self.open(&prefix).await?;
        let end = pack.span(&(0..pack.whole_frames())).content.end;

        let label = match self.stored_label(pack, &prefix).await {
            Err(error) if error.kind == ErrorKind::Corrupt => {
                tracing::warn!(pack = self.name, "cannot read the pack label; scanning its frames");
                self.read_whole(backend).await?.map(|decoded| decoded.label)
            }
            label => label?,
        };
        let Some(mut label) = label else { return Ok(None) };
        label.rows.retain(|row| row.offset + u64::from(row.len) <= end);
        Ok(Some(label))
    }
}
