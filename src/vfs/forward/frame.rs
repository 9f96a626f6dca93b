//! The frames in the two bodies of a node's HTTP request to the leader: a little-endian 32-bit
//! length, and a message in postcard's encoding. An empty frame is a heartbeat.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt};
use http_body::{Body, Frame};
use postcard::ser_flavors::Size;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Interval, MissedTickBehavior};

use super::call::{Call, MAX_DATA_BYTES, Outcome};
use crate::runtime::buffers::Buffer;

pub(crate) const PROTOCOL_VERSION: u32 = 1;
const HEADER_BYTES: usize = 4;
const MAX_FRAME_BYTES: usize = MAX_DATA_BYTES + 4096;
pub(super) const HEARTBEAT: Duration = Duration::from_millis(250);
/// A connection ends after this long without a byte, even if both nodes have their leases.
const SILENCE: Duration = Duration::from_secs(30);

#[derive(Serialize, Deserialize)]
pub(super) enum ToLeader {
    Call(u64, Box<Call>),
    /// Ends a call before any later one begins. It is still answered.
    Cancel(u64),
}

#[derive(Serialize, Deserialize)]
pub(super) enum FromLeader {
    Answer(u64, Outcome),
    /// The session has ended in order: its changes are durable, and no unanswered call has run.
    Drained,
}

pub(super) fn malformed(cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed frame: {cause}"))
}

fn check_length(len: usize) -> io::Result<usize> {
    if len > MAX_FRAME_BYTES {
        return Err(malformed(format!("{len} bytes exceed the limit of {MAX_FRAME_BYTES}")));
    }
    Ok(len)
}

pub(super) fn encode(message: &impl Serialize) -> io::Result<Bytes> {
    let len = check_length(
        postcard::serialize_with_flavor(message, Size::default()).map_err(malformed)?,
    )?;
    let mut frame = Buffer::with_capacity(HEADER_BYTES + len);
    frame.extend_from_slice(&(len as u32).to_le_bytes());
    postcard::to_io(message, &mut *frame).map_err(malformed)?;
    Ok(frame.freeze())
}

#[derive(Default)]
pub(super) struct Decoder(BytesMut);

impl Decoder {
    /// Reads more input. Returns false at its end.
    pub async fn fill(
        &mut self,
        input: &mut (impl Stream<Item = io::Result<Bytes>> + Unpin),
    ) -> io::Result<bool> {
        let chunk = tokio::time::timeout(SILENCE, input.next()).await?.transpose()?;
        Ok(chunk.inspect(|chunk| self.0.extend_from_slice(chunk)).is_some())
    }

    /// Returns the next message, if it is complete.
    pub fn take<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        while let Some((header, rest)) = self.0.split_first_chunk() {
            let len = check_length(u32::from_le_bytes(*header) as usize)?;
            let Some(frame) = rest.get(..len) else { break };
            let message = match (len > 0)
                .then(|| postcard::take_from_bytes(frame))
                .transpose()
                .map_err(malformed)?
            {
                Some((message, [])) => Some(message),
                Some(_) => return Err(malformed("bytes follow the message")),
                None => None,
            };
            self.0.advance(HEADER_BYTES + len);
            if message.is_some() {
                return Ok(message);
            }
        }
        Ok(None)
    }
}

/// A frame, and the weight that it holds until it is sent. The calls' weights bound the queue.
type Queued = (Bytes, Option<OwnedSemaphorePermit>);
pub(super) type Sender = mpsc::UnboundedSender<Queued>;

/// A body of frames, which ends with its last sender.
pub(crate) struct Outgoing {
    frames: mpsc::UnboundedReceiver<Queued>,
    heartbeat: Interval,
}

pub(super) fn channel() -> (Sender, Outgoing) {
    let (sender, frames) = mpsc::unbounded_channel();
    let mut heartbeat = tokio::time::interval(HEARTBEAT);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    (sender, Outgoing { frames, heartbeat })
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if let Poll::Ready(next) = self.frames.poll_recv(context) {
            return Poll::Ready(next.map(|(frame, _)| Ok(Frame::data(frame))));
        }
        self.heartbeat
            .poll_tick(context)
            .map(|_| Some(Ok(Frame::data(Bytes::from_static(&[0; HEADER_BYTES])))))
    }
}

/// Decodes `input` as each direction of a forwarding connection, and as the content of one frame.
#[cfg(any(test, fuzzing))]
pub fn fuzz_forwarding(input: &[u8]) {
    for stream in [input, &[&(input.len() as u32).to_le_bytes(), input].concat()] {
        let mut calls = Decoder(stream.into());
        while let Ok(Some(_)) = calls.take::<ToLeader>() {}
        let mut answers = Decoder(stream.into());
        while let Ok(Some(_)) = answers.take::<FromLeader>() {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_survive_any_split() {
        let frames =
            (0..300).map(|id| [&encode(&ToLeader::Cancel(id)).unwrap()[..], &[0; 4]].concat());
        let stream: Vec<u8> = frames.flatten().collect();
        for size in 1..20 {
            let mut decoder = Decoder::default();
            let mut ids = Vec::new();
            for chunk in stream.chunks(size) {
                decoder.0.extend_from_slice(chunk);
                while let Some(ToLeader::Cancel(id)) = decoder.take().unwrap() {
                    ids.push(id);
                }
            }
            assert!(ids.into_iter().eq(0..300));
        }
    }

    #[test]
    fn malformed_frames_are_errors() {
        for frame in [&[255; 4][..], &[1, 0, 0, 0, 9], &[3, 0, 0, 0, 1, 1, 1]] {
            assert!(Decoder(frame.into()).take::<ToLeader>().is_err());
        }
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let input: Vec<_> =
                (0..random.usize(..60)).map(|_| random.u8(..) >> random.u8(..8)).collect();
            fuzz_forwarding(&input);
        }
    }
}
