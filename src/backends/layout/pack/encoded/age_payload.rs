//! Writes age files, and decrypts any range of one without reading the rest.
//!
//! The `age` crate makes the keys, and writes and checks the header. Its reader seeks only
//! synchronously, and its cipher is several times slower than `ring`'s, so the chunks are sealed
//! and opened here, as the specification at age-encryption.org/v1 describes.
//!
//! A file is a header, a nonce and the *payload*. The header holds a random file key, encrypted for
//! each recipient. The payload is a series of *chunks* of 64 KiB, each encrypted on its own and
//! followed by an authentication tag. To *seal* a chunk is to encrypt it, and to *open* it is to
//! authenticate and decrypt it.

use std::cell::Cell;
use std::collections::HashSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use age::secrecy::ExposeSecret;
use age_core::format::{FileKey, Stanza};
use bytes::Bytes;
use cairnfs_base::runtime::buffers::Buffer;
use cairnfs_base::types::error::{Result, damaged};
use ring::{aead, hkdf};

pub type Recipient = Arc<dyn age::Recipient + Send + Sync>;
pub type Identity = Arc<dyn age::Identity + Send + Sync>;

/// Plaintext bytes per chunk.
pub(super) const CHUNK: u64 = 64 << 10;
const TAG_BYTES: usize = 16;
pub(super) const STORED_CHUNK: u64 = CHUNK + TAG_BYTES as u64;
const NONCE_BYTES: usize = 16;
/// An upper bound on the size of a header, even with a post-quantum recipient.
const HEADER_BYTES: usize = 4 << 10;
/// The size of a read that covers the header and the first chunk.
pub(super) const PREFIX_BYTES: u64 = HEADER_BYTES as u64 + STORED_CHUNK;
const FIRST_LINE: &[u8] = b"age-encryption.org/v1\n";

/// Passes calls on to a recipient or to identities, and records the file key, from which the
/// payload key is derived.
struct KeyRecorder<'k, K: ?Sized> {
    keys: &'k K,
    file_key: Cell<Option<[u8; 16]>>,
}

impl<'k, K: ?Sized> KeyRecorder<'k, K> {
    fn new(keys: &'k K) -> Self {
        Self { keys, file_key: Cell::new(None) }
    }

    /// Derives the payload key. `start` is the file up to its first chunk.
    fn cipher(&self, start: &[u8]) -> Option<ChunkCipher> {
        let salt = hkdf::Salt::new(hkdf::HKDF_SHA256, start.last_chunk::<NONCE_BYTES>()?);
        let secret = salt.extract(&self.file_key.get()?);
        let key = secret.expand(&[b"payload"], &aead::CHACHA20_POLY1305).ok()?;
        Some(ChunkCipher { key: aead::LessSafeKey::new(key.into()) })
    }
}

impl age::Identity for KeyRecorder<'_, [Identity]> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, age::DecryptError>> {
        let unwrapped = self.keys.iter().find_map(|identity| identity.unwrap_stanza(stanza))?;
        if let Ok(key) = &unwrapped {
            self.file_key.set(Some(*key.expose_secret()));
        }
        Some(unwrapped)
    }
}

impl age::Recipient for KeyRecorder<'_, Recipient> {
    fn wrap_file_key(
        &self,
        key: &FileKey,
    ) -> Result<(Vec<Stanza>, HashSet<String>), age::EncryptError> {
        self.file_key.set(Some(*key.expose_secret()));
        self.keys.wrap_file_key(key)
    }
}

/// Encrypts and decrypts the chunks of one file with its payload key.
pub(super) struct ChunkCipher {
    key: aead::LessSafeKey,
}

/// The result of authenticating a file's header.
pub(super) struct OpenedHeader {
    pub cipher: ChunkCipher,
    /// The offset of the first chunk.
    payload_start: u64,
}

/// A file that was opened from the copy of its header.
pub(super) struct OpenedSuffix {
    pub payload: Payload,
    /// The plaintext of the whole chunks in the suffix.
    pub plaintext: Bytes,
}

impl ChunkCipher {
    /// Authenticates the header in `prefix`, and derives the payload key.
    pub fn of_header(
        prefix: &[u8],
        identities: &[Identity],
    ) -> Result<OpenedHeader, age::DecryptError> {
        let recorder = KeyRecorder::new(identities);
        let mut rest = prefix;
        age::Decryptor::new_buffered(&mut rest)?.decrypt(std::iter::once(&recorder as _))?;
        let start = &prefix[..prefix.len() - rest.len()];
        let cipher = recorder.cipher(start).ok_or(age::DecryptError::InvalidHeader)?;
        Ok(OpenedHeader { cipher, payload_start: start.len() as u64 })
    }

    /// Builds a chunk's nonce: its number as 11 big-endian bytes, and one byte that marks the last.
    fn nonce(number: u64, is_last: bool) -> aead::Nonce {
        let mut nonce = [0; aead::NONCE_LEN];
        nonce[3..11].copy_from_slice(&number.to_be_bytes());
        nonce[11] = is_last.into();
        aead::Nonce::assume_unique_for_key(nonce)
    }

    /// Encrypts a chunk in place, and returns its tag.
    pub fn seal(&self, number: u64, is_last: bool, chunk: &mut [u8]) -> io::Result<aead::Tag> {
        let nonce = Self::nonce(number, is_last);
        let tag = self.key.seal_in_place_separate_tag(nonce, aead::Aad::empty(), chunk);
        tag.map_err(|_| io::Error::other("cannot encrypt"))
    }

    /// Decrypts a stored chunk in place, and returns the length of its plaintext.
    pub fn open(&self, number: u64, is_last: bool, chunk: &mut [u8]) -> Result<usize> {
        let opened =
            self.key.open_in_place(Self::nonce(number, is_last), aead::Aad::empty(), chunk);
        opened
            .map(|plain| plain.len())
            .map_err(|_| damaged(format!("chunk {number} fails authentication")))
    }
}

/// The header and the key of one new file. Writing the file consumes it, so no key is used twice.
pub struct NewFile {
    /// The file up to its first chunk: the age header and the nonce.
    header: Vec<u8>,
    cipher: ChunkCipher,
}

impl NewFile {
    pub fn new(recipient: &Recipient) -> io::Result<Self> {
        Self::for_all([recipient])
    }

    /// Starts a file that each of the recipients can decrypt.
    pub fn for_all<'r>(recipients: impl IntoIterator<Item = &'r Recipient>) -> io::Result<Self> {
        let recorders: Vec<_> = recipients.into_iter().map(KeyRecorder::new).collect();
        let encryptor =
            age::Encryptor::with_recipients(recorders.iter().map(|recorder| recorder as _));
        let mut header = Vec::new();
        // Only the header and the nonce are taken from the `age` crate, so its writer is dropped.
        drop(encryptor.map_err(io::Error::other)?.wrap_output(&mut header)?);
        if header.len() > super::age_stream::MAX_HEADER_BYTES {
            return Err(io::Error::other("too many recipients: the age header exceeds 8 MiB"));
        }

        let cipher = recorders.first().and_then(|recorder| recorder.cipher(&header));
        Ok(Self { header, cipher: cipher.ok_or_else(|| io::Error::other("no payload key"))? })
    }

    /// Writes the file up to its first chunk, and returns the cipher of the chunks.
    pub(super) fn write_header(self, out: &mut impl io::Write) -> io::Result<ChunkCipher> {
        out.write_all(&self.header)?;
        Ok(self.cipher)
    }

    /// Appends the file to `out`. `fill` appends the plaintext, which is encrypted in place.
    pub fn write(
        self,
        out: &mut Vec<u8>,
        fill: impl FnOnce(&mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.write_with(out, |_, out| fill(out))
    }

    /// Returns the length of the file up to its first chunk.
    pub(super) fn header_len(&self) -> usize {
        self.header.len()
    }

    /// Sets the last [`Self::header_len`] bytes of the whole `plaintext` so that they encrypt to
    /// the header. The file then has a copy of it that needs no key, and is still an ordinary age
    /// file.
    ///
    /// The header is public, and that part of the key stream encrypts nothing else.
    pub(super) fn copy_header_into(&self, plaintext: &mut [u8]) -> io::Result<()> {
        let number = plaintext.len().saturating_sub(1) / CHUNK as usize;
        let last_chunk = &mut plaintext[number * CHUNK as usize..];
        let header_start = last_chunk.len().checked_sub(self.header.len());
        let header_start =
            header_start.ok_or_else(|| io::Error::other("the header exceeds the last chunk"))?;

        // Applying the key stream twice restores the header. A second tag for the same nonce would
        // allow forgeries, so this one must never be stored.
        let mut scratch = vec![0; header_start];
        scratch.extend_from_slice(&self.header);
        let is_last = true;
        let _unused_tag = self.cipher.seal(number as u64, is_last, &mut scratch)?;
        last_chunk[header_start..].copy_from_slice(&scratch[header_start..]);
        Ok(())
    }

    /// Like [`Self::write`], for a plaintext that depends on the header.
    pub(super) fn write_with(
        self,
        out: &mut Vec<u8>,
        fill: impl FnOnce(&Self, &mut Vec<u8>) -> io::Result<()>,
    ) -> io::Result<()> {
        const CHUNK_LEN: usize = CHUNK as usize;
        out.extend_from_slice(&self.header);
        let start = out.len();
        fill(&self, out)?;

        let len = out.len() - start;
        let chunks = len.div_ceil(CHUNK_LEN).max(1);
        out.resize(out.len() + chunks * TAG_BYTES, 0);
        let payload = &mut out[start..];
        // From the end, because each chunk moves up by the tags before it.
        for number in (0..chunks).rev() {
            let from = number * CHUNK_LEN..len.min((number + 1) * CHUNK_LEN);
            let to = number * (CHUNK_LEN + TAG_BYTES);
            payload.copy_within(from.clone(), to);
            let (chunk, rest) = payload[to..].split_at_mut(from.len());
            let tag = self.cipher.seal(number as u64, number + 1 == chunks, chunk)?;
            rest[..TAG_BYTES].copy_from_slice(tag.as_ref());
        }
        Ok(())
    }
}

/// The payload of an age file whose header has been authenticated.
pub struct Payload {
    cipher: ChunkCipher,
    /// The stored range of the chunks.
    stored: Range<u64>,
}

impl Payload {
    /// Opens a file of `len` bytes from its `prefix`.
    pub fn open(prefix: &[u8], len: u64, identities: &[Identity]) -> Result<Self> {
        let OpenedHeader { cipher, payload_start } = ChunkCipher::of_header(prefix, identities)
            .map_err(|error| damaged(format!("its header cannot be decrypted: {error}")))?;
        Ok(Self { cipher, stored: payload_start..len })
    }

    /// Opens a file of `len` bytes from the copy of the header in its `suffix`.
    pub(super) fn open_from_end(
        suffix: &[u8],
        len: u64,
        identities: &[Identity],
    ) -> Result<OpenedSuffix> {
        let mut starts = suffix.len().saturating_sub(HEADER_BYTES + TAG_BYTES)..suffix.len();
        let header_start =
            starts.rfind(|header_start| suffix[*header_start..].starts_with(FIRST_LINE));
        let header_start = header_start.ok_or_else(|| damaged("its header has no copy"))?;
        let payload = Self::open(&suffix[header_start..], len, identities)?;

        // Decrypt the chunks that lie wholly within the suffix. Skip chunk 0 unless it is the only
        // one, because it lies beside the header and may share its damage.
        let suffix_start = len.saturating_sub(suffix.len() as u64);
        let first_whole_chunk =
            suffix_start.saturating_sub(payload.stored.start).div_ceil(STORED_CHUNK);
        let has_several_chunks = len > payload.stored.start + STORED_CHUNK;
        let first_chunk =
            if has_several_chunks { first_whole_chunk.max(1) } else { first_whole_chunk };
        let range = first_chunk * CHUNK..len;
        let offset_in_suffix = (payload.stored_range(&range).start - suffix_start) as usize;
        let plaintext = payload.decrypt(&range, &suffix[offset_in_suffix..])?;
        Ok(OpenedSuffix { payload, plaintext })
    }

    /// Returns the stored range of the chunks that hold `range`, cut at the end of the file.
    pub fn stored_range(&self, range: &Range<u64>) -> Range<u64> {
        let offset_of =
            |chunk: u64| (self.stored.start + chunk * STORED_CHUNK).min(self.stored.end);
        offset_of(range.start / CHUNK)..offset_of(range.end.div_ceil(CHUNK))
    }

    /// Returns how many of the first `len` bytes of the plaintext can be decrypted. If the file is
    /// too short for them, it is truncated, and its last chunk fails the authentication.
    pub(super) fn readable(&self, len: u64) -> u64 {
        let stored_len = self.stored.end.saturating_sub(self.stored.start);
        let chunks = stored_len.div_ceil(STORED_CHUNK);
        let is_truncated = stored_len < len + chunks * TAG_BYTES as u64;
        if is_truncated { chunks.saturating_sub(1) * CHUNK } else { len }
    }

    fn is_last_chunk(&self, number: u64) -> bool {
        self.stored.start + (number + 1) * STORED_CHUNK >= self.stored.end
    }

    /// Decrypts the stored chunk that holds `offset`, and returns its bytes from there on. Damage
    /// changes only the bytes that it hit, and the caller must detect it.
    pub fn decrypt_unauthenticated<'c>(&self, offset: u64, chunk: &'c mut [u8]) -> &'c [u8] {
        let number = offset / CHUNK;
        let len = chunk.len();
        let is_last = self.is_last_chunk(number);

        // A truncated file ends with a chunk that is not the last, which then reads as garbage.
        let data = &mut chunk[..len.saturating_sub(TAG_BYTES)];
        // Encryption applies the same key stream. Its tag is never used.
        match self.cipher.seal(number, is_last, data) {
            Ok(_) => data.get((offset % CHUNK) as usize..).unwrap_or_default(),
            Err(_) => &[],
        }
    }

    /// Authenticates and decrypts the chunks at [`Self::stored_range`]. Returns `range`, cut at the
    /// end of the payload.
    pub fn decrypt(&self, range: &Range<u64>, chunks: &[u8]) -> Result<Bytes> {
        let mut out = Buffer::with_capacity(chunks.len());
        for (number, chunk) in (range.start / CHUNK..).zip(chunks.chunks(STORED_CHUNK as usize)) {
            let is_last = self.is_last_chunk(number);
            let chunk_start = out.len();
            out.extend_from_slice(chunk);
            let len = self.cipher.open(number, is_last, &mut out[chunk_start..])?;
            out.truncate(chunk_start + len);
        }

        let base = range.start / CHUNK * CHUNK;
        let start = ((range.start - base) as usize).min(out.len());
        let end = ((range.end - base) as usize).min(out.len());
        Ok(out.freeze().slice(start..end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_agree_with_the_age_crate() {
        let identity = age::pq::Identity::generate();
        let recipient = identity.to_public();
        let ours: Recipient = Arc::new(recipient.clone());
        let identities: [Identity; 1] = [Arc::new(identity.clone())];
        for len in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK] {
            let mut plain = vec![0; len as usize];
            let mut file = Vec::new();
            fastrand::fill(&mut plain);
            let fill = |out: &mut Vec<u8>| io::Write::write_all(out, &plain);
            NewFile::new(&ours).unwrap().write(&mut file, fill).unwrap();
            assert!(age::decrypt(&identity, &file).unwrap() == plain, "{len}");

            let file = age::encrypt(&recipient, &plain).unwrap();
            let range = len / 2..len;
            let payload = Payload::open(&file, file.len() as u64, &identities).unwrap();
            let stored = payload.stored_range(&range);
            let part = payload.decrypt(&range, &file[stored.start as usize..stored.end as usize]);
            assert!(part.unwrap() == plain[range.start as usize..], "{len}");
        }
    }
}
