//! [`PinataAccount`]: stores bundles and names as files of a Pinata account.
//!
//! A name is stored as a tiny archive that contains its holder (see `ipfs::holder`).
//!
//! Files are written through the upload API, managed through the Files API, and read through the
//! account's gateway. A folder separates the backends that share an account.

use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use cairnfs_base::types::{Block, Cid};
use reqwest::Method;
use reqwest::header::ACCEPT;

use super::api::{File, FileKind};
use super::error::is_refused;
use super::upload::{Polling, UnfinishedUploads, Upload};
use crate::backend::{Capabilities, Layout};
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::rpc::Rpc;
use crate::ipfs::car::archive;
use crate::ipfs::holder::{Holders, NamePin};
use crate::ipfs::listing::NameStore;
use crate::kinds::peer::wire::RAW;
use crate::layout::bundle::{Account, Bundle, Dead, Entry, EntryPage, LABEL};
use crate::settings::PlaceOptions;

/// The time for which the gateway may reject a new archive. After that, the gateway is assumed to
/// belong to another account.
const GATEWAY_GRACE: Duration = Duration::from_secs(15);

/// Client for one folder of a Pinata account.
pub(crate) struct PinataAccount {
    pub(super) api: Rpc,
    pub(super) uploads: Rpc,
    pub(super) gateway: Rpc,
    pub(super) holders: Holders,
    pub(super) folder: String,
    /// The backend's address, for messages.
    pub(super) location: String,
    /// The failure domain.
    pub(super) domain: String,
    pub(super) options: PlaceOptions,
    /// The uploads that a later call can resume.
    pub(super) unfinished_uploads: UnfinishedUploads,
}

/// Checks that Pinata accepts the credentials.
pub(super) async fn handshake(rpc: &Rpc) -> Result<()> {
    let response = rpc.request(Method::GET, "files/public", &[("limit", "1")]).await?;
    response.json::<serde_json::Value>().await.map(drop)
}

impl PinataAccount {
    fn entry_of(&self, file: &File) -> Result<Entry> {
        file.entry().ok_or_else(|| {
            let message = format!("{}: {} is not a file of this backend", self.location, file.id);
            BackendError::new(ErrorKind::Corrupt, message)
        })
    }

    /// Waits until the gateway serves the bundle's label.
    async fn wait_until_served(&self, bundle: &Bundle) -> Result<()> {
        let mut polling = Polling::start();
        let grace_end = Instant::now() + GATEWAY_GRACE;
        loop {
            let refusal = match self.read(&bundle.root, LABEL).await {
                Ok(Some(bytes)) if bytes == bundle.label.data => return Ok(()),
                Ok(_) => None,
                // A restricted gateway rejects content outside the account, and a new upload may
                // not be registered yet.
                Err(error) if is_refused(&error) && Instant::now() < grace_end => Some(error),
                Err(error) => return Err(error),
            };
            if let Err(timeout) = self.wait_for_next_poll(&mut polling, &bundle.root).await {
                return Err(refusal.unwrap_or(timeout));
            }
        }
    }
}

#[async_trait]
impl NameStore for PinataAccount {
    fn holders(&self) -> &Holders {
        &self.holders
    }

    async fn name_pins(&self, prefix: &str) -> Result<Vec<NamePin>> {
        Ok(self.name_files(prefix).await?.into_iter().map(|name| name.pin).collect())
    }

    async fn pin_name(&self, pin_name: &str, holder: &Cid, is_listed: bool) -> Result<()> {
        if is_listed {
            return Ok(());
        }

        let block = Block::raw(holder.to_bytes().into());
        let archive = archive(&[block.cid], std::iter::once((block.cid, &block.data)));
        let archive =
            archive.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        let root = block.cid;
        let keyvalues = self.name_metadata(holder);
        let upload = Upload { kind: FileKind::Name, name: pin_name, root, keyvalues, archive };
        self.upload(&upload).await?;
        self.forget_upload(&root);
        Ok(())
    }

    async fn unpin(&self, holder: &Cid) -> Result<bool> {
        let mut was_pinned = false;
        for name in self.name_files("").await? {
            if name.pin.holder == *holder {
                self.remove_file(&name.file.id).await?;
                was_pinned = true;
            }
        }
        Ok(was_pinned)
    }
}

#[async_trait]
impl Account for PinataAccount {
    fn kind(&self) -> &'static str {
        "pinata"
    }

    fn display_url(&self) -> &str {
        &self.location
    }

    fn folder(&self) -> &str {
        &self.folder
    }

    fn options(&self) -> &PlaceOptions {
        &self.options
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            layout: Layout::Packs,
            // Ranges are sliced from the whole downloaded block.
            range_reads: false,
            // Pinata is trusted to keep the data that it reports as stored.
            durable: true,
            ..self.options.capabilities(&self.domain)
        }
    }

    async fn page(&self, from: Option<&str>) -> Result<EntryPage> {
        let page = self.list_files(FileKind::Blocks, &[], from).await?;
        // Skip files without a CID: Pinata is still processing them, and their uploader waits.
        let entries = page.files.iter().filter_map(File::entry).collect();
        Ok(EntryPage { entries, next: page.next })
    }

    async fn fetch_entry(&self, entry: &Entry) -> Result<Option<Entry>> {
        let file = self.fetch_file(&entry.handle).await?;
        Ok(file.as_ref().and_then(File::entry).filter(|current| current.root == entry.root))
    }

    async fn store(&self, bundle: &Bundle) -> Result<Entry> {
        let upload = Upload {
            kind: FileKind::Blocks,
            name: self.holders.block_name(),
            root: bundle.root,
            keyvalues: self.bundle_metadata(&bundle.label.cid, &Dead::default()),
            archive: bundle.archive()?,
        };
        let file = self.upload(&upload).await?;
        self.wait_until_served(bundle).await?;
        self.forget_upload(&bundle.root);
        self.entry_of(&file)
    }

    async fn mark(&self, entry: &Entry, dead: &Dead) -> Result<()> {
        self.update_metadata(&entry.handle, &self.bundle_metadata(&entry.label, dead)).await
    }

    async fn remove(&self, entry: &Entry) -> Result<()> {
        self.remove_file(&entry.handle).await?;
        // The same archive may have been uploaded twice.
        for file in self.files_with_root(FileKind::Blocks, &entry.root).await? {
            self.remove_file(&file.id).await?;
        }
        Ok(())
    }

    async fn read(&self, root: &Cid, name: &str) -> Result<Option<Bytes>> {
        let path = format!("ipfs/{root}/{name}");
        // Request the raw block, so that the gateway does not treat HTML-like data as a web page.
        let arguments = [("format", "raw")];
        let headers = [(ACCEPT, RAW)];
        match self.gateway.exchange(Method::GET, &path, &arguments, &headers, None).await {
            Ok(response) => response.whole(Block::MAX_LEN).await.map(Some),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn probe(&self) -> Result<()> {
        for rpc in [&self.api, &self.uploads, &self.gateway] {
            rpc.renew().await?;
        }
        handshake(&self.api).await
    }
}
