//! The journal on a storage node. Each write creates a segment, in one request.

use async_trait::async_trait;
use bytes::Bytes;
use reqwest::Method;
use serde_json::json;

use super::wire::ASKED_MAX;
use super::{NOTHING, PeerBackend, TEXT};
use crate::backends::error::{ErrorKind, Result};
use crate::backends::journal::vote::{InSyncSet, Term, Vote, Voter};
use crate::backends::journal::{JournalMode, JournalStore};
use crate::types::VolumeId;

/// Enough for 600,000 segments.
const LISTING_MAX: usize = 64 << 20;

#[async_trait]
impl JournalStore for PeerBackend {
    fn mode(&self) -> JournalMode {
        if self.journal.is_some_and(|journal| journal.exclusive) {
            JournalMode::Exclusive
        } else {
            JournalMode::Overwrite
        }
    }

    fn voter(&self) -> Option<&dyn Voter> {
        self.journal.filter(|journal| journal.votes).map(|_| self as &dyn Voter)
    }

    fn takes_records(&self) -> bool {
        self.capabilities.delete
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool> {
        self.refuse_writes()?;
        let body = ("application/octet-stream", data);
        self.way.parse(&self.ask(Method::PUT, &format!("v1/journal/{name}"), body).await?)
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>> {
        let path = format!("v1/journal/{name}?length={len}");
        match self.way.send(Method::GET, &path, NOTHING.0, NOTHING.1, None).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            response => self.way.read(response?, len as usize).await.map(Some),
        }
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>> {
        let response = self.way.send(Method::GET, "v1/journal", NOTHING.0, NOTHING.1, None).await?;
        self.way.parse(&self.way.read(response, LISTING_MAX).await?)
    }

    async fn delete_segments(&self, names: &[String]) -> Result<()> {
        self.refuse_writes()?;
        for part in names.chunks(ASKED_MAX) {
            self.ask(Method::POST, "v1/trim", (TEXT, part.join("\n").into())).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Voter for PeerBackend {
    fn bind(&self, term: Term) {
        self.way.term.get_or_init(|| json!(term).to_string());
    }

    async fn read_vote(&self, volume: VolumeId) -> Result<Vote> {
        self.way.parse(&self.ask(Method::GET, &format!("v1/votes/{volume}"), NOTHING).await?)
    }

    async fn advance(&self, set: Option<&InSyncSet>) -> Result<Vote> {
        self.refuse_writes()?;
        let body = ("application/json", json!(set).to_string().into());
        self.way.parse(&self.ask(Method::POST, "v1/votes", body).await?)
    }
}
