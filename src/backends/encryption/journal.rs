//! Encrypts and authenticates the records of the journal, the replicated log of recent changes.
//!
//! Records are stored in *envelopes*. An envelope holds one zstd frame, encrypted in the age
//! format, and an HMAC. Each segment of the journal holds a series of envelopes.
//!
//! A record names its stream, its sequence and its predecessor, so an authentic envelope that is
//! moved or replayed changes nothing.
//!
//! An envelope has this layout:
//!
//! ```text
//! "CAIRNENC", key ID (8 bytes), HMAC of the file (32 bytes), its length (u32 LE), age file
//! ```

use std::io::Read;

use parking_lot::Mutex;

use super::age_keys::{self, failure};
use super::session::Session;
use crate::error::BackendError;
use crate::journal::RECORD_MAGIC;
use crate::layout::pack::encoded::age_payload::NewFile;
use crate::layout::pack::encoded::frames::{self, FrameWriter};

const MAGIC: &[u8; 8] = b"CAIRNENC";
/// Keeps the HMACs of envelopes apart from other uses of the same key.
const PURPOSE: &str = "journal";
const KEY_ID_BYTES: usize = 8;
const HMAC_BYTES: usize = 32;
/// Records are padded in steps of this many bytes, so that an envelope hides their exact size.
const PADDING_STEP: usize = 1 << 10;
/// The limit for the decompressed records of one envelope. It is more than a writer ever queues.
const MAX_RECORD_BYTES: u64 = 256 << 20;

/// The fields of an envelope that has been parsed, but not authenticated.
struct Envelope<'b> {
    key_id: &'b str,
    /// The HMAC of `file`.
    tag: &'b [u8],
    file: &'b [u8],
    /// The length of the whole envelope, in bytes.
    len: usize,
}

impl<'b> Envelope<'b> {
    fn parse(bytes: &'b [u8]) -> Option<Self> {
        let (key_id, rest) = bytes.strip_prefix(MAGIC)?.split_at_checked(KEY_ID_BYTES)?;
        let (tag, rest) = rest.split_at_checked(HMAC_BYTES)?;
        let (file_len, rest) = rest.split_first_chunk()?;
        let (file, rest) = rest.split_at_checked(u32::from_le_bytes(*file_len) as usize)?;
        let key_id = std::str::from_utf8(key_id).ok()?;
        Some(Self { key_id, tag, file, len: bytes.len() - rest.len() })
    }
}

/// Encrypts journal records into envelopes.
pub(super) struct EnvelopeWriter {
    compress: bool,
    next_header: Mutex<Option<PreparedHeader>>,
}

/// The header of the next envelope, computed in advance.
struct PreparedHeader {
    key_id: String,
    header: NewFile,
}

impl EnvelopeWriter {
    pub fn new(compress: bool) -> Self {
        Self { compress, next_header: Mutex::default() }
    }

    /// Does the key agreement for the next envelope in advance. A failure is ignored here, because
    /// encrypting that envelope will report it.
    pub fn prepare(&self, session: &Session) {
        let key = session.key();
        let header = NewFile::new(&key.recipient(session.uses_post_quantum()));
        *self.next_header.lock() =
            header.ok().map(|header| PreparedHeader { key_id: key.id.clone(), header });
    }

    /// Returns an envelope of `records`. The prepared header is used if its key is still current.
    pub fn encrypt(&self, session: &Session, records: &[u8]) -> Result<Vec<u8>, BackendError> {
        let key = session.key();
        let prepared = self.next_header.lock().take().filter(|prepared| prepared.key_id == key.id);
        // The capacity is a generous estimate for incompressible records, padding and the header.
        let mut file = Vec::with_capacity(records.len() + records.len() / 16 + 4 * PADDING_STEP);
        let write_plaintext = |out: &mut Vec<u8>| {
            let start = out.len();
            FrameWriter::new(self.compress)?.append(records, out)?;
            frames::pad(out, start, PADDING_STEP);
            Ok(())
        };

        let header = match prepared {
            Some(prepared) => Ok(prepared.header),
            None => NewFile::new(&key.recipient(session.uses_post_quantum())),
        };
        header.map_err(failure)?.write(&mut file, write_plaintext).map_err(failure)?;

        let len = u32::try_from(file.len()).map_err(failure)?.to_le_bytes();
        let tag = key.mac(PURPOSE, &file);
        Ok([MAGIC, key.id.as_bytes(), tag.as_ref(), &len, &file].concat())
    }
}

/// Returns the records in the envelope at the start of `bytes`, and the envelope's length. Returns
/// `None` unless the envelope is authentic and its epoch is still accepted.
pub(super) fn decrypt(session: &Session, bytes: &[u8]) -> Option<(Vec<u8>, usize)> {
    let envelope = Envelope::parse(bytes)?;
    let keys = session.keys();
    let Some(key) = keys.find(envelope.key_id) else {
        session.note_unknown_key();
        return None;
    };
    if key.number < session.oldest_epoch() || !key.verifies(PURPOSE, envelope.file, envelope.tag) {
        return None;
    }

    let compressed = age_keys::open(envelope.file, &key.identities())?;
    let decoder = zstd::Decoder::new(compressed).ok()?;
    let mut records = Vec::new();
    decoder.take(MAX_RECORD_BYTES).read_to_end(&mut records).ok()?;
    Some((records, envelope.len))
}

/// Returns whether a segment has plaintext records, or envelopes of another key than `key_id`.
pub(super) fn is_outdated(mut segment: &[u8], key_id: &str) -> bool {
    while let Some(envelope) = Envelope::parse(segment) {
        if envelope.key_id != key_id {
            return true;
        }
        segment = &segment[envelope.len..];
    }
    // Only the magic is checked, because a partly written record exposes plaintext too.
    segment.starts_with(RECORD_MAGIC)
}
