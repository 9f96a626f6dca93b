//! Reads an [`Object`] from its start, without a temporary file.

use std::io::{self, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::Mutex;

use super::object::Object;
use crate::backup::error::BackupError;

/// The error that has ended an [`ObjectStream`]. To the decoders that read the stream, any error
/// looks like damage, although the store may merely be unreachable.
pub(crate) type StreamFailure = Arc<Mutex<Option<BackupError>>>;

pub(crate) struct ObjectStream {
    object: Box<dyn Object>,
    /// The offset of the first byte after `buffered`.
    position: u64,
    buffered: Bytes,
    failure: StreamFailure,
}

impl ObjectStream {
    pub fn new(object: Box<dyn Object>, failure: StreamFailure) -> Self {
        Self { object, position: 0, buffered: Bytes::new(), failure }
    }
}

impl Read for ObjectStream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.buffered.is_empty() && self.position < self.object.len() {
            self.buffered = Bytes::new();
            let range = self.position..self.position + self.object.read_size();
            self.buffered = self.object.read(range).map_err(|error| {
                let cause = io::Error::other(error.to_string());
                self.failure.lock().get_or_insert(error);
                cause
            })?;
            self.position += self.buffered.len() as u64;
        }
        (&mut self.buffered).reader().read(buf)
    }
}
