//! A tree that a Kubo shows to everybody.
//!
//! Its blocks lie there as `ipfs add` would have made them, kept by one pin of ours: the link
//! of its holder (`holder`) leads to the tree's root, and so to all below it. Its folder is that of
//! a *publication*, which no volume has; of one publication there is one pin, and the new one is
//! made before the old one goes. On request the root is in Kubo's MFS, too, and an IPNS name
//! points to it.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame};
use reqwest::Method;
use serde::Deserialize;
use tokio::io::{AsyncRead, AsyncReadExt, ReadBuf};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;
use uuid::Uuid;

use super::error::is_not_pinned;
use super::store::all_pinned;
use crate::backends::error::{BackendError, ErrorKind};
use crate::backends::http::address::Address;
use crate::backends::http::error::is_absent;
use crate::backends::http::multipart::{CONTENT_TYPE, form_end, form_head};
use crate::backends::http::rpc::Rpc;
use crate::backends::ipfs::holder::Holders;
use crate::backends::ipfs::listing::Pins;
use crate::content::car::{CarReader, encode_header};
use crate::types::Cid;

/// Bytes of an archive that are sent at once.
const CHUNK_BYTES: usize = 1 << 18;
/// The header of an archive with one root is shorter.
const HEADER_MAX: u64 = 1024;

/// One publication at one Kubo.
pub struct Publisher {
    rpc: Rpc,
    holders: Holders,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stat {
    hash: String,
}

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

fn broken(error: &io::Error) -> BackendError {
    BackendError::new(ErrorKind::Other, format!("the archive of the tree breaks off: {error}"))
}

/// The root of an archive (`CARv1`), of which the header is read and no more.
async fn root_of(archive: &mut pipe::Receiver) -> Result<Cid, BackendError> {
    let mut header = Vec::new();
    let (mut len, mut shift) = (0u64, 0);
    loop {
        let byte = archive.read_u8().await.map_err(|error| broken(&error))?;
        header.push(byte);
        len |= u64::from(byte & 0x7f) << shift;
        shift += 7;
        if byte < 0x80 {
            break;
        }
        if shift > 14 {
            return Err(broken(&io::ErrorKind::InvalidData.into()));
        }
    }
    if len > HEADER_MAX {
        return Err(broken(&io::ErrorKind::InvalidData.into()));
    }
    let start = header.len();
    header.resize(start + len as usize, 0);
    archive.read_exact(&mut header[start..]).await.map_err(|error| broken(&error))?;
    let reader = CarReader::new(&header[..]);
    let reader = reader.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
    match reader.header_of().roots.as_slice() {
        [root] => Ok(*root),
        _ => Err(broken(&io::ErrorKind::InvalidData.into())),
    }
}

/// A form with an archive that comes through a pipe. Its end alone does not say that it is
/// whole: whoever writes it does.
struct PipeBody {
    head: Option<Bytes>,
    archive: pipe::Receiver,
    is_whole: oneshot::Receiver<()>,
    end: Option<Bytes>,
    buffer: Vec<u8>,
}

impl Body for PipeBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let feed = &mut *self;
        if let Some(head) = feed.head.take() {
            return Poll::Ready(Some(Ok(Frame::data(head))));
        }
        if feed.end.is_none() {
            return Poll::Ready(None);
        }
        let mut read = ReadBuf::new(&mut feed.buffer);
        ready!(Pin::new(&mut feed.archive).poll_read(context, &mut read))?;
        if !read.filled().is_empty() {
            let piece = Bytes::copy_from_slice(read.filled());
            return Poll::Ready(Some(Ok(Frame::data(piece))));
        }
        let said = ready!(Pin::new(&mut feed.is_whole).poll(context));
        let end = feed.end.take();
        let cut = io::Error::new(io::ErrorKind::UnexpectedEof, "the tree was not read to its end");
        Poll::Ready(Some(said.map_err(|_| cut).map(|()| Frame::data(end.unwrap_or_default()))))
    }
}

impl Publisher {
    /// At this Kubo. `name` says what the next publication takes the place of.
    ///
    /// # Errors
    /// `Denied` without the secret, `Invalid` for bad certificates.
    pub(crate) fn new(address: &Address, name: &str) -> Result<Self, BackendError> {
        // No folder of a volume has a colon.
        Ok(Self { rpc: Rpc::new(address)?, holders: Holders::new(&format!("publish:{name}")) })
    }

    /// Takes in an archive (`CARv1`, one root) that comes through a pipe, and pins it. It counts
    /// when `is_whole` was told after its end. Comes back with its root.
    ///
    /// # Errors
    /// Of Kubo, and when the archive breaks off: nothing is pinned then.
    pub async fn take_in(
        &self,
        archive: OwnedFd,
        is_whole: oneshot::Receiver<()>,
    ) -> Result<Cid, BackendError> {
        let archive = pipe::Receiver::from_owned_fd(archive);
        let mut archive = archive.map_err(|error| broken(&error))?;
        let root = root_of(&mut archive).await?;
        let holder = self.holder(&root)?;
        let header = encode_header(&[holder]);
        let header =
            header.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?;
        let head = [form_head(&[]).into_bytes(), header].concat();
        let feed = PipeBody {
            head: Some(head.into()),
            archive,
            is_whole,
            end: Some(form_end().into()),
            buffer: vec![0; CHUNK_BYTES],
        };
        let arguments = [("pin-roots", "true"), ("stats", "false")];
        let body = Some((CONTENT_TYPE, reqwest::Body::wrap(feed)));
        let answer = self.rpc.exchange(Method::POST, ("dag/import", &arguments), &[], body).await?;
        all_pinned(self.rpc.at(), answer, &[holder]).await?;
        Ok(root)
    }

    fn holder(&self, root: &Cid) -> Result<Cid, BackendError> {
        self.holders.of_tree(root).ok_or_else(|| {
            let message = format!("{root} has a hash function that cannot be pinned here");
            BackendError::new(ErrorKind::Invalid, message)
        })
    }

    /// The roots that this publication has, each with what is pinned for it.
    async fn pinned_roots(&self) -> Result<Vec<(Cid, Cid)>, BackendError> {
        let arguments = [("type", "recursive"), ("stream", "true")];
        let mut pins = Pins(self.rpc.send("pin/ls", &arguments, None).await?);
        let mut found = Vec::new();
        while let Some(pin) = pins.next_pin().await? {
            found.extend(self.holders.tree_of(&pin).map(|root| (pin, root)));
        }
        Ok(found)
    }

    /// Ends the pins of all roots of this publication but one. How many there were.
    ///
    /// # Errors
    /// Of Kubo.
    pub async fn end_others(&self, root: Option<&Cid>) -> Result<usize, BackendError> {
        let kept = root.map(|root| self.holder(root)).transpose()?;
        let mut ended = 0;
        for (holder, _) in self.pinned_roots().await?.iter().filter(|(pin, _)| Some(*pin) != kept) {
            let argument = holder.to_string();
            match self.rpc.send("pin/rm", &[("arg", &argument)], None).await {
                Ok(answer) => answer.whole(1 << 16).await.map(drop)?,
                Err(error) if is_not_pinned(&error) => {}
                Err(error) => return Err(error),
            }
            ended += 1;
        }
        Ok(ended)
    }

    async fn files(&self, verb: &str, arguments: &[(&str, &str)]) -> Result<(), BackendError> {
        let answer = self.rpc.send(&format!("files/{verb}"), arguments, None).await?;
        answer.whole(1 << 16).await.map(drop)
    }

    /// Takes a path of its MFS for a root, or gives it up. What is there has to be of this
    /// publication.
    ///
    /// # Errors
    /// `Invalid` when something else is there, or for a path that is none.
    pub async fn show_at(&self, path: &str, root: Option<&Cid>) -> Result<(), BackendError> {
        let invalid = |message: String| BackendError::new(ErrorKind::Invalid, message);
        if !path.starts_with('/') || path.ends_with('/') {
            return Err(invalid(format!("{path} is no path in MFS: write /NAME")));
        }
        match self.rpc.ask::<Stat>("files/stat", &[("arg", path)]).await {
            Ok(Stat { hash }) => {
                let ours = self.pinned_roots().await?;
                if !hash
                    .parse()
                    .is_ok_and(|id: Cid| ours.iter().any(|(_, r)| r.hash() == id.hash()))
                {
                    let message = format!(
                        "{} has something else at {path}: name another path, or take it away by \
                         `ipfs files rm -r {path}`",
                        self.rpc.at()
                    );
                    return Err(invalid(message));
                }
            }
            Err(error) if is_absent(&error) || error.message.contains("does not exist") => {
                if root.is_none() {
                    return Ok(());
                }
            }
            Err(error) => return Err(error),
        }
        let gone = [("arg", path), ("recursive", "true"), ("force", "true")];
        let Some(root) = root else { return self.files("rm", &gone).await };
        // Lazily, and so as fast for a large tree.
        let (new, root) = (format!("{path}.{}", Uuid::new_v4().simple()), format!("/ipfs/{root}"));
        self.files("cp", &[("arg", &root), ("arg", &new), ("parents", "true")]).await?;
        self.files("rm", &gone).await?;
        self.files("mv", &[("arg", &new), ("arg", path)]).await
    }

    /// Points the IPNS name of a key to a root; a key that is not there is made. Comes back with
    /// the name. A Kubo that is offline tells the world when it is online.
    ///
    /// # Errors
    /// Of Kubo.
    pub async fn name(&self, key: &str, root: &Cid) -> Result<String, BackendError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct Entry {
            name: String,
        }
        let Keys { keys } = self.rpc.ask("key/list", &[]).await?;
        if !keys.iter().any(|known| known.name == key) {
            let made = self.rpc.send("key/gen", &[("arg", key)], None).await?;
            made.whole(1 << 16).await?;
        }
        let root = format!("/ipfs/{root}");
        let arguments =
            [("arg", root.as_str()), ("key", key), ("allow-offline", "true"), ("resolve", "false")];
        // Not offline, as everything else is: this is what the network is for.
        let answer = self.rpc.request(Method::POST, "name/publish", &arguments, None).await?;
        answer.json::<Entry>().await.map(|entry| entry.name)
    }
}
