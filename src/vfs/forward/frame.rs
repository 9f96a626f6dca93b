//! The framing of forwarded calls. A node makes one long HTTP request to the leader, whose body
//! carries the calls, while the body of the response carries the answers.
//!
//! A frame is a little-endian 32-bit length, a message in postcard's encoding, and the message's
//! payload. An empty frame is a heartbeat.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use cairnfs_base::runtime::buffers::Buffer;
use futures_util::{Stream, StreamExt};
use http_body::{Body, Frame};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Interval, MissedTickBehavior};

use super::call::{Call, CallNumber, MAX_DATA_BYTES, Outcome, Reply};

/// The version of the forwarding protocol that this release speaks.
pub const PROTOCOL_VERSION: u32 = 3;
const HEADER_BYTES: usize = 4;
const MAX_FRAME_BYTES: usize = MAX_DATA_BYTES + 4096;
/// The interval between heartbeats.
pub(super) const HEARTBEAT: Duration = Duration::from_millis(250);
/// A connection ends after this long without a byte, even if both nodes have their leases.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A message from a node. Each begins with the ID that the connection has given the call.
#[derive(Serialize, Deserialize)]
pub(super) enum ToLeader {
    Call(u64, Box<Call>),
    /// Cancels a call before any later one begins. The cancelled call is still answered.
    Cancel(u64),
    /// A change, with the number by which a later leader recognises it.
    Numbered(u64, CallNumber, Box<Call>),
}

/// A message from the leader.
#[derive(Serialize, Deserialize)]
pub(super) enum FromLeader {
    /// The outcome of the call with this ID.
    Reply(u64, Outcome),
    /// The session has ended cleanly: its changes are durable, and no unanswered call has run.
    Drained,
}

/// The content of a frame, in either direction.
pub(super) trait Message: Serialize + DeserializeOwned {
    /// Returns the file data, which follows the encoded message so that neither end copies it.
    fn payload(&mut self) -> Option<&mut Bytes>;
}

impl Message for ToLeader {
    fn payload(&mut self) -> Option<&mut Bytes> {
        let (Self::Call(_, call) | Self::Numbered(_, _, call)) = self else { return None };
        let Call::Write { data, .. } = &mut **call else { return None };
        Some(data.bytes_mut())
    }
}

impl Message for FromLeader {
    fn payload(&mut self) -> Option<&mut Bytes> {
        let Self::Reply(_, Ok(Reply::Data(data))) = self else { return None };
        Some(data.bytes_mut())
    }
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

/// A frame that is ready to be sent, in two parts so that its payload is not copied.
pub(super) struct EncodedFrame {
    /// The length and the message.
    pub head: Bytes,
    payload: Bytes,
}

/// Encodes a message as a frame. Fails if the frame would exceed `MAX_FRAME_BYTES`.
pub(super) fn encode(mut message: impl Message) -> io::Result<EncodedFrame> {
    let payload = message.payload().cloned().unwrap_or_default();
    let mut head = postcard::to_extend(&message, vec![0; HEADER_BYTES]).map_err(malformed)?;
    let len = check_length(head.len() - HEADER_BYTES + payload.len())?;
    head[..HEADER_BYTES].copy_from_slice(&(len as u32).to_le_bytes());
    Ok(EncodedFrame { head: head.into(), payload })
}

/// Decodes a frame without its header. The message's payload shares the memory of `frame`.
fn decode<T: Message>(frame: &Bytes) -> io::Result<T> {
    let (mut message, trailing_bytes) = postcard::take_from_bytes::<T>(frame).map_err(malformed)?;
    match message.payload() {
        Some(payload) => *payload = frame.slice_ref(trailing_bytes),
        None if trailing_bytes.is_empty() => {}
        None => return Err(malformed("bytes follow the message")),
    }
    Ok(message)
}

/// Moves bytes from `input` until `part` has `len`, or the input is used up.
fn fill_from(part: &mut Vec<u8>, len: usize, input: &mut Bytes) {
    debug_assert!(part.len() <= len, "a part of a frame has outgrown its length");
    part.extend_from_slice(&input.split_to(input.len().min(len - part.len())));
}

/// Reassembles messages from a body that arrives in chunks of any size.
#[derive(Default)]
pub(super) struct Decoder {
    /// The rest of the chunk that arrived last.
    input: Bytes,
    /// The part of the current frame's header that has arrived.
    header: Vec<u8>,
    /// The part of the frame that has arrived after its header.
    partial: Option<Buffer>,
}

impl Decoder {
    /// Reads more input, once [`Self::take`] has returned `None`. Returns false at its end.
    pub async fn fill(
        &mut self,
        input: &mut (impl Stream<Item = io::Result<Bytes>> + Unpin),
    ) -> io::Result<bool> {
        let next = tokio::time::timeout(IDLE_TIMEOUT, input.next()).await?;
        let Some(chunk) = next else { return Ok(false) };
        self.input = chunk?;
        Ok(true)
    }

    /// Returns the next message, if it is complete. Heartbeats are skipped.
    pub fn take<T: Message>(&mut self) -> io::Result<Option<T>> {
        loop {
            fill_from(&mut self.header, HEADER_BYTES, &mut self.input);
            let Some(header) = self.header.first_chunk() else { return Ok(None) };
            let len = check_length(u32::from_le_bytes(*header) as usize)?;

            let mut frame = self.partial.take().unwrap_or_else(|| Buffer::with_capacity(len));
            fill_from(&mut frame, len, &mut self.input);
            if frame.len() < len {
                self.partial = Some(frame);
                return Ok(None);
            }

            self.header.clear();
            if len > 0 {
                return decode(&frame.freeze()).map(Some);
            }
        }
    }
}

/// A frame that waits to be sent.
pub(super) struct QueuedFrame {
    frame: EncodedFrame,
    /// The call's share of the connection's memory limit, which is held until the frame is sent.
    /// That bounds the length of the queue.
    weight: Option<OwnedSemaphorePermit>,
}

impl QueuedFrame {
    pub fn weighted(frame: EncodedFrame, weight: OwnedSemaphorePermit) -> Self {
        Self { frame, weight: Some(weight) }
    }

    pub fn unweighted(frame: EncodedFrame) -> Self {
        Self { frame, weight: None }
    }
}

/// Queues frames for an [`Outgoing`] body.
pub(super) type Sender = mpsc::UnboundedSender<QueuedFrame>;

/// An HTTP body that sends the queued frames, and heartbeats. It ends when its last [`Sender`] is
/// dropped.
pub struct Outgoing {
    frames: mpsc::UnboundedReceiver<QueuedFrame>,
    /// The rest of the frame whose head was sent last.
    payload: Bytes,
    heartbeat: Interval,
}

/// Returns an HTTP body, and the sender that queues frames for it.
pub(super) fn channel() -> (Sender, Outgoing) {
    let (sender, frames) = mpsc::unbounded_channel();
    let mut heartbeat = tokio::time::interval(HEARTBEAT);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    (sender, Outgoing { frames, payload: Bytes::new(), heartbeat })
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        if !self.payload.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(std::mem::take(&mut self.payload)))));
        }
        if let Poll::Ready(next) = self.frames.poll_recv(context) {
            let Some(QueuedFrame { frame, weight: _weight }) = next else {
                return Poll::Ready(None);
            };
            self.payload = frame.payload;
            return Poll::Ready(Some(Ok(Frame::data(frame.head))));
        }

        let empty_frame = Bytes::from_static(&[0; HEADER_BYTES]);
        self.heartbeat.poll_tick(context).map(|_| Some(Ok(Frame::data(empty_frame))))
    }
}

#[cfg(any(test, fuzzing))]
fn decoder_of(input: &[u8]) -> Decoder {
    Decoder { input: Bytes::copy_from_slice(input), ..Decoder::default() }
}

/// Decodes `input` as each direction of a forwarding connection, and as the content of one frame.
#[cfg(any(test, fuzzing))]
pub fn fuzz_forwarding(input: &[u8]) {
    let header = (input.len() as u32).to_le_bytes();
    let framed = [header.as_slice(), input].concat();
    for stream in [input, framed.as_slice()] {
        let mut calls = decoder_of(stream);
        while let Ok(Some(_)) = calls.take::<ToLeader>() {}
        let mut answers = decoder_of(stream);
        while let Ok(Some(_)) = answers.take::<FromLeader>() {}
    }
}

#[cfg(test)]
mod golden_tests;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::call::Data;

    #[test]
    fn messages_survive_any_split() {
        let payload = |id: u64| (0..id).map(|byte| byte as u8).collect::<Bytes>();
        let frames = (0..300).map(|id| {
            let frame = encode(FromLeader::Reply(id, Ok(Reply::Data(Data(payload(id)))))).unwrap();
            [&frame.head[..], &frame.payload, &[0; 4]].concat()
        });
        let stream: Vec<u8> = frames.flatten().collect();
        for size in 1..20 {
            let mut decoder = Decoder::default();
            let mut ids = Vec::new();
            for chunk in stream.chunks(size) {
                decoder.input = Bytes::copy_from_slice(chunk);
                while let Some(FromLeader::Reply(id, Ok(Reply::Data(data)))) =
                    decoder.take().unwrap()
                {
                    assert_eq!(data.0, payload(id));
                    ids.push(id);
                }
            }
            assert!(ids.into_iter().eq(0..300));
        }
    }

    #[test]
    fn malformed_frames_are_errors() {
        for frame in [&[255; 4][..], &[1, 0, 0, 0, 9], &[3, 0, 0, 0, 1, 1, 1]] {
            assert!(decoder_of(frame).take::<ToLeader>().is_err());
        }
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let input: Vec<_> =
                (0..random.usize(..60)).map(|_| random.u8(..) >> random.u8(..8)).collect();
            fuzz_forwarding(&input);
        }
    }
}
