//! Multipart request bodies that carry one CAR file without copying its blocks.
//!
//! A CAR file is an IPFS archive of blocks. It is passed as a sequence of shared buffers, and the
//! text of the form is added as one buffer before them and one after.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

/// The multipart boundary, chosen so that no body contains it by accident.
pub(crate) const BOUNDARY: &str = "cairn-5e1f2b7c9a084d36b1c7f0e2d49a6385";

/// The `Content-Type` of the body.
pub(crate) const CONTENT_TYPE: &str =
    "multipart/form-data; boundary=cairn-5e1f2b7c9a084d36b1c7f0e2d49a6385";

/// A request body of known length, sent as a sequence of buffers.
#[derive(Debug)]
pub(crate) struct ChunkedBody {
    pub(crate) pieces: VecDeque<Bytes>,
    remaining_bytes: u64,
}

impl ChunkedBody {
    /// Creates a body that sends `pieces` in order.
    pub fn new(pieces: VecDeque<Bytes>) -> Self {
        let remaining_bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        Self { pieces, remaining_bytes }
    }
}

impl Body for ChunkedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let next = self.pieces.pop_front();
        if let Some(piece) = &next {
            self.remaining_bytes -= piece.len() as u64;
        }
        Poll::Ready(next.map(|piece| Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining_bytes)
    }
}

/// Builds a multipart form from `fields`, followed by `archive` as its file.
pub(crate) fn in_form(fields: &[(&str, &str)], mut archive: VecDeque<Bytes>) -> ChunkedBody {
    archive.push_front(Bytes::from(form_head(fields)));
    archive.push_back(Bytes::from(form_end()));
    ChunkedBody::new(archive)
}

/// Returns the part of the form that precedes the file data.
pub(crate) fn form_head(fields: &[(&str, &str)]) -> String {
    let field = |(name, value): &(&str, &str)| {
        format!(
            "--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"{name}\"\r\n\r\n{value}\r\n"
        )
    };
    let fields: String = fields.iter().map(field).collect();
    format!(
        "{fields}--{BOUNDARY}\r\nContent-Disposition: form-data; name=\"file\"; \
         filename=\"blocks.car\"\r\nContent-Type: application/vnd.ipld.car\r\n\r\n"
    )
}

/// Returns the closing boundary that follows the file data.
pub(crate) fn form_end() -> String {
    format!("\r\n--{BOUNDARY}--\r\n")
}
