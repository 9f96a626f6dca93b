//! An in-memory pack store with injected failures.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;

use crate::MemoryBackend;
use crate::error::{BackendError, ErrorKind};
use crate::layout::pack::store::PackReader;
use crate::layout::pack::{HeadState, PackStore, Tag, is_pack};

/// Objects by name.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Objects {
    pub by_name: BTreeMap<String, Bytes>,
    pub head: Option<(Bytes, u64)>,
    /// The object and the offset of an unreadable byte.
    pub bad_sector: Option<(String, u64)>,
}

/// An in-memory pack store. Requests are numbered from 1.
pub(super) struct MemoryStore {
    pub objects: Arc<Mutex<Objects>>,
    pub requests: AtomicU64,
    pub puts: AtomicU64,
    pub reads: AtomicU64,
    pub listed_packs: AtomicU64,
    /// End offset of each range read.
    pub range_ends: Mutex<Vec<u64>>,
    pub fixture: Arc<MemoryBackend>,
    pub page: usize,
    /// Latency of each put.
    pub delay: Duration,
    /// Latency of each page of a listing.
    pub page_delay: Mutex<Duration>,
    /// Number of the first request to fail, and whether that request still takes effect.
    pub fail_from: Mutex<Option<(u64, bool)>>,
    /// Listings omit every pack.
    pub is_listing_stale: AtomicBool,
}

impl MemoryStore {
    /// Returns whether the next request takes effect, and whether it reports success.
    fn next_outcome(&self) -> (bool, bool) {
        let number = self.requests.fetch_add(1, Ordering::SeqCst) + 1;
        match *self.fail_from.lock() {
            Some((first_failure, takes_effect)) if number == first_failure => (takes_effect, false),
            Some((first_failure, _)) if number > first_failure => (false, false),
            _ => (true, true),
        }
    }

    fn request<T>(&self, work: impl FnOnce(&mut Objects) -> T) -> Result<T, BackendError> {
        let (takes_effect, succeeds) = self.next_outcome();
        let error = || BackendError::new(ErrorKind::Unavailable, "the power is gone");
        if !takes_effect {
            return Err(error());
        }
        let value = work(&mut self.objects.lock());
        if succeeds { Ok(value) } else { Err(error()) }
    }
}

#[async_trait]
impl PackStore for MemoryStore {
    fn location(&self) -> String {
        "memory".into()
    }

    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), BackendError> {
        self.puts.fetch_add(1, Ordering::SeqCst);
        if !self.delay.is_zero() {
            tokio::time::sleep(self.delay).await;
        }
        self.request(|objects| {
            objects.by_name.insert(name.to_owned(), bytes);
        })
    }

    async fn read(
        &self,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<Bytes>, BackendError> {
        self.reads.fetch_add(1, Ordering::SeqCst);
        self.range_ends.lock().extend(range.as_ref().map(|range| range.end));
        if let Some((damaged_object, offset)) = &self.objects.lock().bad_sector
            && damaged_object == name
            && range.as_ref().is_none_or(|range| range.contains(offset))
        {
            return Err(BackendError::new(ErrorKind::Corrupt, "a sector is unreadable"));
        }

        self.request(|objects| {
            objects.by_name.get(name).map(|bytes| {
                let len = bytes.len() as u64;
                let range = range.unwrap_or(0..len);
                bytes.slice(range.start.min(len) as usize..range.end.min(len) as usize)
            })
        })
    }

    async fn length(&self, name: &str) -> Result<Option<u64>, BackendError> {
        self.request(|objects| objects.by_name.get(name).map(|bytes| bytes.len() as u64))
    }

    fn page(&self) -> usize {
        self.page
    }

    async fn list(&self, after: &str, limit: usize) -> Result<Vec<(String, u64)>, BackendError> {
        let delay = *self.page_delay.lock();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }

        let page: Vec<(String, u64)> = self.request(|objects| {
            if self.is_listing_stale.load(Ordering::SeqCst) {
                return Vec::new();
            }
            let later =
                objects.by_name.iter().filter(|(name, _)| name.as_str() > after && is_pack(name));
            later.take(limit).map(|(name, bytes)| (name.clone(), bytes.len() as u64)).collect()
        })?;

        self.listed_packs.fetch_add(page.len() as u64, Ordering::SeqCst);
        Ok(page)
    }

    async fn delete(&self, names: &[String]) -> Result<(), BackendError> {
        if names.is_empty() {
            return Ok(());
        }
        self.request(|objects| objects.by_name.retain(|name, _| !names.contains(name)))
    }

    async fn head(&self, known: Option<&Tag>) -> Result<HeadState, BackendError> {
        self.request(|objects| match &objects.head {
            None => HeadState::None,
            Some((_, tag)) if known == Some(&Tag(tag.to_string())) => HeadState::Same,
            Some((bytes, tag)) => HeadState::Is(bytes.clone(), Tag(tag.to_string())),
        })
    }

    async fn swap(&self, before: Option<&Tag>, head: Bytes) -> Result<bool, BackendError> {
        self.request(|objects| {
            let current = objects.head.as_ref().map(|(_, tag)| Tag(tag.to_string()));
            if current.as_ref() != before {
                return false;
            }
            let tag = objects.head.as_ref().map_or(1, |(_, tag)| tag + 1);
            objects.head = Some((head, tag));
            true
        })
    }

    fn hold(&self, bytes: u64) {
        self.fixture.hold(bytes);
    }

    async fn refuse_beyond_capacity(&self, more: u64) -> Result<(), BackendError> {
        if self.fixture.free_space().is_none_or(|room| room >= more) {
            return Ok(());
        }
        Err(BackendError::new(ErrorKind::Full, "there is no room"))
    }
}

#[async_trait]
impl PackReader for MemoryStore {
    async fn read_content(
        &self,
        pack: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, BackendError> {
        self.read(pack, Some(range)).await
    }
}
