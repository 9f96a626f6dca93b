//! Encrypts and decrypts age files as streams, with the chunk cipher of `age_payload`.

use std::io::{self, BufRead, Cursor, Read, Write};

use super::age_payload::{CHUNK, ChunkCipher, Identity, NewFile, STORED_CHUNK};

/// The limit for readers and writers. It is enough for 5,000 post-quantum recipients.
pub(super) const MAX_HEADER_BYTES: usize = 8 << 20;
const NONCE_BYTES: usize = 16;

/// Reads an age file up to its first chunk: the header, and the payload's nonce. Returns `None` if
/// the header does not end.
pub fn read_header(input: impl BufRead) -> io::Result<Option<Vec<u8>>> {
    let mut input = input.take(MAX_HEADER_BYTES as u64);
    let mut header = Vec::new();
    loop {
        let line_start = header.len();
        if input.read_until(b'\n', &mut header)? == 0 {
            return Ok(None);
        }
        // The last line of the header holds its MAC.
        if header[line_start..].starts_with(b"--- ") {
            let read = input.take(NONCE_BYTES as u64).read_to_end(&mut header)?;
            return Ok((read == NONCE_BYTES).then_some(header));
        }
    }
}

/// Writes an age file. Without [`Self::finish`], the file is truncated.
pub struct Writer<W> {
    out: W,
    cipher: ChunkCipher,
    /// A full chunk waits for the next byte, which shows that it is not the last.
    chunk: Vec<u8>,
    chunk_number: u64,
}

impl<W: Write> Writer<W> {
    pub fn new(file: NewFile, mut out: W) -> io::Result<Self> {
        let cipher = file.write_header(&mut out)?;
        Ok(Self { out, cipher, chunk: Vec::new(), chunk_number: 0 })
    }

    fn write_chunk(&mut self, is_last: bool) -> io::Result<()> {
        debug_assert!(self.chunk.len() <= CHUNK as usize, "a chunk is too long");
        let tag = self.cipher.seal(self.chunk_number, is_last, &mut self.chunk)?;
        // Counted before the write, so that a retry after an error cannot reuse the nonce.
        self.chunk_number += 1;
        self.chunk.extend_from_slice(tag.as_ref());
        let written = self.out.write_all(&self.chunk);
        self.chunk.clear();
        written
    }

    pub fn finish(mut self) -> io::Result<W> {
        let is_last = true;
        self.write_chunk(is_last).map(|()| self.out)
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK as usize && !bytes.is_empty() {
            let is_last = false;
            self.write_chunk(is_last)?;
        }
        let len = bytes.len().min(CHUNK as usize - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Reads an age file. It returns only authenticated bytes, and fails if the file is truncated.
pub struct Reader<R> {
    input: R,
    cipher: ChunkCipher,
    chunk: Cursor<Vec<u8>>,
    chunk_number: u64,
    has_ended: bool,
}

impl<R: BufRead> Reader<R> {
    pub fn new(mut input: R, identities: &[Identity]) -> Result<Self, age::DecryptError> {
        let header = read_header(&mut input)?.ok_or(age::DecryptError::InvalidHeader)?;
        let cipher = ChunkCipher::of_header(&header, identities)?.cipher;
        Ok(Self { input, cipher, chunk: Cursor::default(), chunk_number: 0, has_ended: false })
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        let mut chunk = std::mem::take(&mut self.chunk).into_inner();
        chunk.clear();
        self.input.by_ref().take(STORED_CHUNK).read_to_end(&mut chunk)?;
        let is_last = self.input.fill_buf()?.is_empty();
        let opened = self.cipher.open(self.chunk_number, is_last, &mut chunk);
        let len = opened.map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
        chunk.truncate(len);
        self.chunk = Cursor::new(chunk);
        self.chunk_number += 1;
        self.has_ended = is_last;
        Ok(())
    }
}

impl<R: BufRead> Read for Reader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.chunk.fill_buf()?.is_empty() && !self.has_ended {
            self.read_chunk()?;
        }
        self.chunk.read(out)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::age_payload::Recipient;
    use super::*;

    fn decrypt(file: &[u8], identity: &age::pq::Identity) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        let reader = Reader::new(file, &[Arc::new(identity.clone())]);
        reader.map_err(io::Error::other)?.read_to_end(&mut plain).map(|_| plain)
    }

    #[test]
    fn streams_agree_with_the_age_crate() {
        let identities = [(); 2].map(|()| age::pq::Identity::generate());
        let recipients = identities.each_ref().map(|one| Arc::new(one.to_public()) as Recipient);
        for len in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 4 * CHUNK, 5 * CHUNK + 7] {
            let mut plain = vec![0; len as usize];
            fastrand::fill(&mut plain);
            let file = NewFile::for_all(&recipients).unwrap();
            let mut writer = Writer::new(file, Vec::new()).unwrap();
            plain.chunks(50_000).for_each(|piece| writer.write_all(piece).unwrap());
            let ours = writer.finish().unwrap();
            for identity in &identities {
                assert!(age::decrypt(identity, &ours).unwrap() == plain, "{len}");
                let theirs = age::encrypt(&identity.to_public(), &plain).unwrap();
                assert!(decrypt(&theirs, identity).unwrap() == plain, "{len}");
            }
        }
    }

    #[test]
    fn long_header_is_read() {
        let identity = age::pq::Identity::generate();
        let recipients = vec![Arc::new(identity.to_public()) as Recipient; 200];
        let mut writer = Writer::new(NewFile::for_all(&recipients).unwrap(), Vec::new()).unwrap();
        writer.write_all(b"text").unwrap();
        let file = writer.finish().unwrap();
        assert!(read_header(&file[..]).unwrap().unwrap().len() > 256 << 10);
        assert_eq!(decrypt(&file, &identity).unwrap(), b"text");
    }

    #[test]
    fn truncated_extended_or_changed_file_fails() {
        let identity = age::pq::Identity::generate();
        let file = age::encrypt(&identity.to_public(), &vec![7; 2 * CHUNK as usize]).unwrap();
        for missing in [1, STORED_CHUNK - 1, STORED_CHUNK, 2 * STORED_CHUNK] {
            assert!(decrypt(&file[..file.len() - missing as usize], &identity).is_err());
        }
        assert!(decrypt(&[&file[..], b"x"].concat(), &identity).is_err());

        for position in [30, file.len() / 2, file.len() - 1] {
            let mut changed = file.clone();
            changed[position] ^= 1;
            assert!(decrypt(&changed, &identity).is_err(), "{position}");
        }
    }
}
