//! The journal on a storage node.
//!
//! Each write creates one segment, in one request. In a cluster, a node can also be a voter. It
//! records the term of the newest leader, so that it can refuse the writes of former ones (see
//! `journal::vote`).

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::VolumeId;
use reqwest::Method;
use serde_json::json;

use super::wire::MAX_CIDS_PER_REQUEST;
use super::{PeerBackend, RequestBody};
use crate::error::{ErrorKind, Result};
use crate::journal::vote::{InSyncSet, Term, Vote, Voter};
use crate::journal::{JournalMode, JournalStore};

/// The size limit of a listing of segments, in bytes. It is enough for 600,000 segments.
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
        if self.journal?.votes { Some(self) } else { None }
    }

    fn takes_records(&self) -> bool {
        self.capabilities.delete
    }

    async fn create_segment(&self, name: &str, data: Bytes) -> Result<bool> {
        self.refuse_writes()?;
        let body = RequestBody { content_type: "application/octet-stream", data };
        self.node.parse(&self.call(Method::PUT, &format!("v1/journal/{name}"), body).await?)
    }

    async fn read_segment(&self, name: &str, len: u64) -> Result<Option<Bytes>> {
        let path = format!("v1/journal/{name}?length={len}");
        match self.node.send(Method::GET, &path, RequestBody::EMPTY).await {
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            response => self.node.read(response?, len as usize).await.map(Some),
        }
    }

    async fn list_segments(&self) -> Result<Vec<(String, u64)>> {
        let response = self.node.send(Method::GET, "v1/journal", RequestBody::EMPTY).await?;
        self.node.parse(&self.node.read(response, LISTING_MAX).await?)
    }

    async fn delete_segments(&self, names: &[String]) -> Result<()> {
        self.refuse_writes()?;
        for batch in names.chunks(MAX_CIDS_PER_REQUEST) {
            self.call(Method::POST, "v1/trim", RequestBody::text(batch.join("\n").into())).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl Voter for PeerBackend {
    fn bind(&self, term: Term) {
        self.node.term.get_or_init(|| json!(term).to_string());
    }

    async fn read_vote(&self, volume: VolumeId) -> Result<Vote> {
        let body =
            self.call(Method::GET, &format!("v1/votes/{volume}"), RequestBody::EMPTY).await?;
        self.node.parse(&body)
    }

    async fn advance(&self, set: Option<&InSyncSet>) -> Result<Vote> {
        self.refuse_writes()?;
        let body =
            RequestBody { content_type: "application/json", data: json!(set).to_string().into() };
        self.node.parse(&self.call(Method::POST, "v1/votes", body).await?)
    }
}
