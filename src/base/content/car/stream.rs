//! Writes a `CARv1` stream with `iroh-car`. See `src/docs/design/ipfs.md`.
//!
//! That crate's writer is asynchronous and owns its output, but Cairn's callers are synchronous.
//! [`CarStream`] therefore lets it write to a buffer in memory, and moves the bytes from there to
//! the caller's output after each call.

use std::io::{self, Write};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use iroh_car::{CarHeader, CarWriter};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;

use super::writer::encode_wide_header;
use crate::types::{Cid, WideCid};

/// Collects the output of the asynchronous writer. It is always ready.
#[derive(Clone, Default)]
struct Buffer {
    bytes: Arc<Mutex<Vec<u8>>>,
}

impl AsyncWrite for Buffer {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(self.bytes.lock().write(data))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Runs a call of the writer, which never has to wait for a [`Buffer`].
fn complete_now(write: impl Future<Output = Result<usize, iroh_car::Error>>) -> io::Result<()> {
    let written = write.now_or_never().ok_or(io::ErrorKind::WouldBlock)?;
    written.map(drop).map_err(io::Error::other)
}

/// A `CARv1` encoder. Each call names its output, which may be a file, a pipe or a response chunk.
pub struct CarStream {
    writer: CarWriter<Buffer>,
    buffer: Buffer,
}

impl CarStream {
    /// Writes the header.
    pub fn start(out: &mut dyn Write, roots: &[WideCid]) -> io::Result<Self> {
        let header = CarHeader::new_v1(roots.iter().map(WideCid::narrow).collect());
        let buffer = Buffer::default();
        let mut stream = Self { writer: CarWriter::new(header, buffer.clone()), buffer };
        complete_now(stream.writer.write_header())?;

        // `iroh-car` cannot represent an inline CID of more than 64 bytes, so Cairn's own encoding
        // replaces the header in that case.
        if roots.iter().any(|root| root.long_inline_block().is_some()) {
            *stream.buffer.bytes.lock() = encode_wide_header(roots)?;
        }
        stream.drain(out)?;
        Ok(stream)
    }

    /// Writes one section.
    pub fn write(&mut self, out: &mut dyn Write, id: &Cid, data: &[u8]) -> io::Result<()> {
        complete_now(self.writer.write(*id, data))?;
        self.drain(out)
    }

    /// Moves the buffered bytes to `out`.
    fn drain(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut buffer = self.buffer.bytes.lock();
        let written = out.write_all(&buffer);
        buffer.clear();
        written
    }
}
