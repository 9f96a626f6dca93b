//! Streaming upload: reads leaf blocks while they are being sent to Kubo. See
//! `src/docs/design/ipfs.md`.
//!
//! The leaves are listed in an inventory, which is pinned through a holder.
//!
//! The inventory is pinned before its leaves arrive. Raw blocks have no links, so Kubo's garbage
//! collector skips the missing ones and retains each as soon as it is stored. The pin is created
//! with `dag/put`, which does not traverse the DAG, whereas pinning through `dag/import` would read
//! every block again.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use cairnfs_base::content::car::{CarError, encode_header, put_section_head};
use cairnfs_base::types::{Block, Cid};
use http_body::{Body, Frame, SizeHint};
use reqwest::Method;
use serde::Deserialize;
use tokio::task::JoinHandle;

use super::backend::{ACKNOWLEDGEMENT_MAX, KuboBackend};
use super::inventory::{self, Row};
use super::shared_pins::NewInventory;
use super::store::Link;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::multipart::{CONTENT_TYPE, form_end, form_head, in_form};
use crate::ipfs::car::form;
use crate::ipfs::holder::raw;
use crate::ipfs::listing::NameStore;
use crate::leaves::{Leaves, join_read};

/// Number of blocks to read ahead of the connection.
const READAHEAD: usize = 2;
/// Maximum number of attempts when garbage collection removes an inventory before it is pinned.
const ATTEMPTS_MAX: usize = 8;
/// `dag/import` arguments that disable pinning and immediate announcement. Kubo still announces
/// blocks according to its `Provide.Strategy`.
const UNPINNED_IMPORT_ARGUMENTS: [(&str, &str); 3] =
    [("pin-roots", "false"), ("fast-provide-root", "false"), ("fast-provide-dag", "false")];

/// The response to `dag/put`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Put {
    cid: Link,
}

/// One line of a `dag/import` response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Imported {
    stats: Option<Stats>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stats {
    block_count: u64,
}

impl KuboBackend {
    /// Uploads leaves that are expected to be new. Data that Kubo already has is left unchanged.
    pub(crate) async fn put_streamed(&self, leaves: &Leaves) -> Result<()> {
        self.refuse_beyond_capacity(leaves.bytes()).await?;
        for rows in leaves.rows().chunks(inventory::BLOCKS_MAX) {
            let change = self.inventories.begin_change();
            let NewInventory { holder, block: inventory, .. } =
                self.new_inventory(rows.to_vec())?;
            self.pin_inventory(&holder, &inventory).await?;
            if let Err(error) = self.import_streamed(&inventory.cid, rows, leaves).await {
                // Unpin the partial upload so that Kubo can garbage-collect it.
                if let Err(unpin_error) = self.unpin(&holder).await {
                    tracing::debug!(
                        left = %unpin_error, %holder,
                        "cannot remove the pin of a failed upload"
                    );
                }
                return Err(error);
            }

            self.inventories.add(&holder, rows)?;
            change.confirm();
        }

        Ok(())
    }

    /// Stores and pins an inventory, whether or not its blocks exist yet.
    async fn pin_inventory(&self, holder: &Cid, inventory: &Block) -> Result<()> {
        for _ in 0..ATTEMPTS_MAX {
            self.import_unpinned(&[inventory]).await?;
            self.pin(holder).await?;
            // Garbage collection may have removed the inventory before the pin took effect. A pin
            // without its inventory makes later collections abort.
            if self.rpc.length(&inventory.cid).await?.is_some() {
                return Ok(());
            }
        }

        self.unpin(holder).await?;
        let message = format!(
            "garbage collection on {} keeps removing the uploaded blocks",
            self.rpc.location()
        );
        Err(BackendError::new(ErrorKind::Other, message))
    }

    /// Pins a holder without traversing its descendants.
    pub(crate) async fn pin(&self, holder: &Cid) -> Result<()> {
        let arguments = [
            ("pin", "true"),
            ("hash", "identity"),
            ("input-codec", "dag-pb"),
            ("store-codec", "dag-pb"),
        ];

        // A holder's CID uses the identity hash, so its digest is the encoded node itself.
        let node = Bytes::copy_from_slice(holder.hash().digest());
        let body = in_form(&[], VecDeque::from([node]));
        let put: Put =
            self.rpc.command_with_form("dag/put", &arguments, body).await?.json().await?;
        if put.cid.text.parse::<Cid>().is_ok_and(|id| id == *holder) {
            return Ok(());
        }

        let message =
            format!("{} pinned {} instead of {holder}", self.rpc.location(), put.cid.text);
        Err(BackendError::new(ErrorKind::Other, message))
    }

    /// Uploads small blocks without pinning them; the caller pins them separately.
    pub(crate) async fn import_unpinned(&self, blocks: &[&Block]) -> Result<()> {
        let Some(first) = blocks.first() else { return Ok(()) };
        let body = form(&[first.cid], blocks)
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        let arguments = [&UNPINNED_IMPORT_ARGUMENTS[..], &[("stats", "false")]].concat();
        let response = self.rpc.command_with_form("dag/import", &arguments, body).await?;
        response.whole(ACKNOWLEDGEMENT_MAX).await.map(drop)
    }

    /// Streams the leaves `rows` in one archive, and checks that Kubo acknowledges all of them.
    async fn import_streamed(&self, root: &Cid, rows: &[Row], leaves: &Leaves) -> Result<()> {
        debug_assert!(rows.len() <= inventory::BLOCKS_MAX, "more leaves than one inventory lists");

        let archive = Archive::new(root, rows, leaves)?;
        let body = Some((CONTENT_TYPE, reqwest::Body::wrap(archive)));
        let arguments =
            [&UNPINNED_IMPORT_ARGUMENTS[..], &[("stats", "true"), ("offline", "true")]].concat();
        let mut response =
            self.rpc.exchange(Method::POST, "dag/import", &arguments, &[], body).await?;
        let mut acknowledged = 0;
        while let Some(line) = response.line::<Imported>().await? {
            acknowledged += line.stats.map_or(0, |stats| stats.block_count);
        }

        if acknowledged == rows.len() as u64 {
            return Ok(());
        }

        let message =
            format!("{} acknowledged {acknowledged} of {} blocks", self.rpc.location(), rows.len());
        Err(BackendError::new(ErrorKind::Other, message))
    }
}

/// A segment of an [`Archive`].
enum Part {
    /// Multipart and CAR headers that surround the leaves.
    Framing(Vec<u8>),
    /// Placeholder for the data of the next leaf in `reads`.
    Leaf,
}

/// A multipart body that streams leaves as a CAR archive.
struct Archive {
    parts: VecDeque<Part>,
    /// The leaves whose reads have not started.
    unread_rows: VecDeque<Row>,
    /// The reads in progress, in archive order.
    reads: VecDeque<JoinHandle<Result<Bytes>>>,
    leaves: Leaves,
    /// Number of bytes still to send.
    remaining_bytes: u64,
}

impl Archive {
    /// Lays out an archive of the leaves `rows`. No leaf is read until the body is polled.
    fn new(root: &Cid, rows: &[Row], leaves: &Leaves) -> Result<Self> {
        let encoding_error =
            |error: CarError| BackendError::new(ErrorKind::Other, error.to_string());
        let mut framing = form_head(&[]).into_bytes();
        framing.extend(encode_header(&[*root]).map_err(encoding_error)?);

        let mut parts = VecDeque::with_capacity(rows.len() * 2 + 1);
        let mut remaining_bytes = 0;
        for (id, len) in rows {
            put_section_head(&mut framing, &raw(id), *len)
                .map_err(|error| encoding_error(error.into()))?;
            remaining_bytes += framing.len() as u64 + len;
            parts.extend([Part::Framing(std::mem::take(&mut framing)), Part::Leaf]);
        }

        framing.extend(form_end().into_bytes());
        remaining_bytes += framing.len() as u64;
        parts.push_back(Part::Framing(framing));

        Ok(Self {
            parts,
            unread_rows: rows.iter().copied().collect(),
            reads: VecDeque::new(),
            leaves: leaves.clone(),
            remaining_bytes,
        })
    }
}

impl Body for Archive {
    type Data = Bytes;
    type Error = BackendError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>>>> {
        while self.reads.len() < READAHEAD
            && let Some((id, len)) = self.unread_rows.pop_front()
        {
            let read = self.leaves.begin(id, len);
            self.reads.push_back(read);
        }

        let data = match self.parts.pop_front() {
            None => return Poll::Ready(None),
            Some(Part::Framing(framing)) => Bytes::from(framing),
            Some(Part::Leaf) => {
                // Every `Part::Leaf` has a matching read.
                let Some(read) = self.reads.front_mut() else { return Poll::Ready(None) };
                let Poll::Ready(result) = Pin::new(read).poll(context) else {
                    self.parts.push_front(Part::Leaf);
                    return Poll::Pending;
                };
                self.reads.pop_front();
                join_read(result)?
            }
        };

        self.remaining_bytes -= data.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(data))))
    }

    fn is_end_stream(&self) -> bool {
        self.parts.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes)
    }
}
