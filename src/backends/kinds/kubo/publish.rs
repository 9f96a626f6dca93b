//! Publishes a file tree to the IPFS network through Kubo.
//!
//! A *publication* is a named tree that Kubo serves to its peers. Its blocks are stored as
//! `ipfs add` would create them. One pin protects them from Kubo's garbage collection. The pin is
//! on a holder (`ipfs::holder`) that links to the root and is derived from the publication's name,
//! which keeps it apart from the pins of volumes and of the user.
//!
//! When a tree is replaced, the new pin is created before the old one is removed. Optionally, the
//! root is also linked into Kubo's mutable file system (MFS) and published under an IPNS name.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use cairnfs_base::content::car::{CarReader, encode_header};
use cairnfs_base::types::Cid;
use http_body::{Body, Frame};
use reqwest::Method;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::backend::{execute, execute_on_pin};
use super::store::confirm_pins;
use crate::error::{BackendError, ErrorKind, Result};
use crate::http::address::Address;
use crate::http::error::is_absent;
use crate::http::multipart::{CONTENT_TYPE, form_end, form_head};
use crate::http::rpc::Rpc;
use crate::ipfs::holder::Holders;
use crate::ipfs::listing::Pins;

/// Size of the chunks in which an archive is uploaded.
const CHUNK_BYTES: usize = 1 << 18;
/// Upper bound, in bytes, on the header of a single-root archive.
const HEADER_MAX: u64 = 1024;

/// Manages one publication on one Kubo node.
pub struct Publisher {
    rpc: Rpc,
    holders: Holders,
}

/// The response to `files/stat`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stat {
    hash: String,
}

/// The response to `key/list`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Keys {
    keys: Vec<Key>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Key {
    name: String,
}

/// A tree that is pinned for a publication.
struct PinnedTree {
    holder: Cid,
    root: Cid,
}

fn truncation_error(error: &io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("the archive of the tree is truncated: {error}"))
}

/// Reads a varint of at most three bytes, and appends those bytes to `consumed`. Each byte holds
/// seven bits, lowest first, and its top bit says whether another byte follows.
async fn read_short_varint(archive: &mut pipe::Receiver, consumed: &mut Vec<u8>) -> Result<u64> {
    const CONTINUES: u8 = 0x80;

    let mut value = 0;
    for shift in [0, 7, 14] {
        let byte = archive.read_u8().await.map_err(|error| truncation_error(&error))?;
        consumed.push(byte);
        value |= u64::from(byte & !CONTINUES) << shift;
        if byte & CONTINUES == 0 {
            return Ok(value);
        }
    }
    Err(truncation_error(&io::ErrorKind::InvalidData.into()))
}

/// Reads only the header of a `CARv1` archive and returns its root.
async fn read_root(archive: &mut pipe::Receiver) -> Result<Cid> {
    // The header starts with its length.
    let mut header = Vec::new();
    let len = read_short_varint(archive, &mut header).await?;
    if len > HEADER_MAX {
        return Err(truncation_error(&io::ErrorKind::InvalidData.into()));
    }

    let start = header.len();
    header.resize(start + len as usize, 0);
    archive.read_exact(&mut header[start..]).await.map_err(|error| truncation_error(&error))?;
    let reader = CarReader::new(&header[..]);
    let reader = reader.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
    match reader.header_of().roots.as_slice() {
        [root] => Ok(*root),
        _ => Err(truncation_error(&io::ErrorKind::InvalidData.into())),
    }
}

/// A multipart body that streams an archive from a pipe. End of file does not show that the archive
/// is complete, so the writer must confirm through `is_whole`.
struct PipeBody {
    /// The start of the form and the archive's header, until they are sent.
    prefix: Option<Bytes>,
    archive: pipe::Receiver,
    is_whole: oneshot::Receiver<()>,
    /// The end of the form, until it is sent.
    suffix: Option<Bytes>,
    buffer: Vec<u8>,
}

impl Body for PipeBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let this = &mut *self;
        if let Some(prefix) = this.prefix.take() {
            return Poll::Ready(Some(Ok(Frame::data(prefix))));
        }
        if this.suffix.is_none() {
            return Poll::Ready(None);
        }

        let mut read = ReadBuf::new(&mut this.buffer);
        ready!(Pin::new(&mut this.archive).poll_read(context, &mut read))?;
        if !read.filled().is_empty() {
            let chunk = Bytes::copy_from_slice(read.filled());
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }

        // The pipe has ended. Fail the request unless the writer confirms that it has finished.
        let confirmation = ready!(Pin::new(&mut this.is_whole).poll(context));
        let suffix = this.suffix.take().unwrap_or_default();
        if confirmation.is_err() {
            let error =
                io::Error::new(io::ErrorKind::UnexpectedEof, "the tree was not read completely");
            return Poll::Ready(Some(Err(error)));
        }
        Poll::Ready(Some(Ok(Frame::data(suffix))))
    }
}

impl Publisher {
    /// Creates a publisher for the Kubo node at `address`. A publication replaces the previous one
    /// with the same `name`.
    ///
    /// # Errors
    /// `Denied` if the secret cannot be read, `Invalid` for bad certificates.
    pub fn new(address: &Address, name: &str) -> Result<Self> {
        // Volume folders never contain a colon, so this cannot collide with one.
        Ok(Self { rpc: Rpc::new(address)?, holders: Holders::new(&format!("publish:{name}")) })
    }

    /// Imports a single-root `CARv1` archive from a pipe, pins it and returns its root. The import
    /// only succeeds if the writer signals `is_whole` after the last byte.
    ///
    /// # Errors
    /// Fails if Kubo fails or the archive is truncated. Nothing is pinned in that case.
    pub async fn take_in(&self, archive: OwnedFd, is_whole: oneshot::Receiver<()>) -> Result<Cid> {
        let archive = pipe::Receiver::from_owned_fd(archive);
        let mut archive = archive.map_err(|error| truncation_error(&error))?;
        // Kubo pins the root that the header names, so the header is replaced by one that names the
        // holder. The rest of the archive is passed on unchanged.
        let root = read_root(&mut archive).await?;
        let holder = self.holder_of(&root)?;
        let header = encode_header(&[holder]);
        let header =
            header.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        let prefix = [form_head(&[]).into_bytes(), header].concat();
        let pipe_body = PipeBody {
            prefix: Some(prefix.into()),
            archive,
            is_whole,
            suffix: Some(form_end().into()),
            buffer: vec![0; CHUNK_BYTES],
        };

        let arguments = [("pin-roots", "true"), ("stats", "false")];
        let body = Some((CONTENT_TYPE, reqwest::Body::wrap(pipe_body)));
        let response = self.rpc.exchange(Method::POST, "dag/import", &arguments, &[], body).await?;
        confirm_pins(self.rpc.location(), response, &[holder]).await?;
        Ok(root)
    }

    fn holder_of(&self, root: &Cid) -> Result<Cid> {
        self.holders.of_tree(root).ok_or_else(|| {
            let message = format!("{root} has a hash function that cannot be pinned here");
            BackendError::new(ErrorKind::Invalid, message)
        })
    }

    /// Returns the trees that are pinned for this publication.
    async fn pinned_trees(&self) -> Result<Vec<PinnedTree>> {
        let arguments = [("type", "recursive"), ("stream", "true")];
        let mut pins = Pins(self.rpc.command("pin/ls", &arguments).await?);
        let mut trees = Vec::new();
        while let Some(holder) = pins.next_pin().await? {
            if let Some(root) = self.holders.tree_of(&holder) {
                trees.push(PinnedTree { holder, root });
            }
        }
        Ok(trees)
    }

    /// Unpins every root of this publication except `root`, and returns how many were unpinned.
    ///
    /// # Errors
    /// Fails if a Kubo request fails.
    pub async fn end_others(&self, root: Option<&Cid>) -> Result<usize> {
        let holder_to_keep = root.map(|root| self.holder_of(root)).transpose()?;
        let mut unpinned = 0;
        for tree in self.pinned_trees().await? {
            if Some(tree.holder) == holder_to_keep {
                continue;
            }
            let holder = tree.holder.to_string();
            execute_on_pin(&self.rpc, "pin/rm", &[("arg", &holder)]).await?;
            unpinned += 1;
        }

        Ok(unpinned)
    }

    /// Runs the MFS command `files/<verb>`.
    async fn run_files_command(&self, verb: &str, arguments: &[(&str, &str)]) -> Result<()> {
        execute(&self.rpc, &format!("files/{verb}"), arguments).await
    }

    /// Links `root` at `path` in Kubo's MFS, or removes the path if `root` is `None`. An existing
    /// entry must belong to this publication.
    ///
    /// # Errors
    /// `Invalid` if `path` is malformed or holds something else.
    pub async fn show_at(&self, path: &str, root: Option<&Cid>) -> Result<()> {
        if !path.starts_with('/') || path.ends_with('/') {
            return Err(BackendError::invalid(format!(
                "{path} is not a valid MFS path: write /NAME"
            )));
        }

        // Never replace or remove an entry that is not one of this publication's trees.
        match self.rpc.call_json::<Stat>("files/stat", &[("arg", path)]).await {
            Ok(Stat { hash }) => {
                let pinned = self.pinned_trees().await?;
                let is_pinned = |id: Cid| pinned.iter().any(|tree| tree.root.hash() == id.hash());
                if !hash.parse().is_ok_and(is_pinned) {
                    let message = format!(
                        "{} already has different content at {path}: choose another path, or \
                         remove it with `ipfs files rm -r {path}`",
                        self.rpc.location()
                    );
                    return Err(BackendError::invalid(message));
                }
            }
            Err(error) if is_absent(&error) || error.message.contains("does not exist") => {
                if root.is_none() {
                    return Ok(());
                }
            }
            Err(error) => return Err(error),
        }

        let removal = [("arg", path), ("recursive", "true"), ("force", "true")];
        let Some(root) = root else { return self.run_files_command("rm", &removal).await };

        // The copy is lazy, so its cost does not depend on the size of the tree.
        let temporary = format!("{path}.{}", Uuid::new_v4().simple());
        let source = format!("/ipfs/{root}");
        let copy = [("arg", source.as_str()), ("arg", temporary.as_str()), ("parents", "true")];
        self.run_files_command("cp", &copy).await?;
        self.run_files_command("rm", &removal).await?;
        self.run_files_command("mv", &[("arg", &temporary), ("arg", path)]).await
    }

    /// Points the IPNS name of `key` at `root`, creating the key if needed, and returns the name.
    /// An offline Kubo node announces the record once it is online.
    ///
    /// # Errors
    /// Fails if a Kubo request fails.
    pub async fn name(&self, key: &str, root: &Cid) -> Result<String> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Entry {
            name: String,
        }

        let Keys { keys } = self.rpc.call_json("key/list", &[]).await?;
        if !keys.iter().any(|existing| existing.name == key) {
            execute(&self.rpc, "key/gen", &[("arg", key)]).await?;
        }

        let root = format!("/ipfs/{root}");
        let arguments =
            [("arg", root.as_str()), ("key", key), ("allow-offline", "true"), ("resolve", "false")];
        // Unlike the other requests, this one needs the network and is not sent with `offline`.
        let response = self.rpc.request(Method::POST, "name/publish", &arguments).await?;
        response.json::<Entry>().await.map(|entry| entry.name)
    }
}
