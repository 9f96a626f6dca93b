//! Single-block Kubo RPC calls: stat, read, and removal of corrupt data.
//!
//! These calls act on Kubo's block store, whether or not a block is pinned. Kubo stores a block
//! under its hash alone, so a request may address it with any codec.

use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use reqwest::Method;
use serde::Deserialize;

use super::error::of_message;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::error::is_absent;
use crate::http::rpc::Rpc;
use crate::ipfs::holder::{raw, unpinned};

/// How many reads must return corrupt data before a block is removed.
const READS_BEFORE_REMOVAL: usize = 2;

/// The response to `block/stat`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stat {
    size: u64,
}

/// One line of the response to `block/rm`. The error is empty on success.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Removed {
    #[serde(default)]
    error: String,
}

impl Rpc {
    /// Returns the length of a block, or `None` if Kubo does not store it.
    pub async fn length(&self, id: &Cid) -> Result<Option<u64>> {
        match self.call_json::<Stat>("block/stat", &[("arg", &raw(id).to_string())]).await {
            Ok(stat) => Ok(Some(stat.size)),
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads a block from Kubo's local store, without verifying it.
    pub async fn bytes(&self, id: &Cid) -> Result<Bytes> {
        let argument = raw(id).to_string();
        self.read(id, &[("arg", &argument), ("offline", "true")]).await
    }

    /// Reads a block, letting Kubo search the network for up to `timeout`.
    pub async fn fetch(&self, id: &Cid, timeout: Duration) -> Result<Bytes> {
        let argument = raw(id).to_string();
        let timeout = format!("{}s", timeout.as_secs());
        self.read(id, &[("arg", &argument), ("timeout", &timeout)]).await
    }

    /// Runs `block/get`. Fails with `NotFound` if Kubo cannot find block `id`.
    async fn read(&self, id: &Cid, arguments: &[(&str, &str)]) -> Result<Bytes> {
        match self.request(Method::POST, "block/get", arguments).await {
            Ok(response) => response.whole(Block::MAX_LEN).await,
            Err(error) if is_absent(&error) => {
                let message = format!("{} has no block {id}", self.location());
                Err(BackendError::new(ErrorKind::NotFound, message))
            }
            Err(error) => Err(error),
        }
    }

    /// Removes Kubo's copy of `block` if it is corrupt, so that a put can replace it.
    pub async fn remove_if_corrupt(&self, block: &Block) -> Result<()> {
        for _ in 0..READS_BEFORE_REMOVAL {
            match self.bytes(&block.cid).await {
                Ok(bytes) if bytes == block.data => return Ok(()),
                Err(error) if is_absent(&error) => return Ok(()),
                Err(error) if error.kind != ErrorKind::Corrupt => return Err(error),
                // The bytes differ from the block's, or Kubo itself found them corrupt.
                _ => {}
            }
        }

        // Every read returned corrupt data, so removing it loses nothing.
        self.remove(&block.cid).await
    }

    /// Removes a corrupt block even if it is pinned, because Kubo never overwrites a block.
    async fn remove(&self, id: &Cid) -> Result<()> {
        tracing::warn!(backend = %self.location(), %id, "replacing a corrupt block");
        // `block/rm` looks for pins only under the given CID, so use an alias that has none.
        let argument = unpinned(id).to_string();
        let mut response =
            self.command("block/rm", &[("arg", &argument), ("force", "true")]).await?;
        while let Some(line) = response.line::<Removed>().await? {
            if !line.error.is_empty() {
                return Err(of_message(self.location(), &line.error));
            }
        }
        Ok(())
    }
}
