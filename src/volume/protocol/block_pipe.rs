//! Lets the daemon load blocks from its client during a request, through a pair of pipes.
//!
//! A *frame* is a length, as a little-endian `u32`, followed by that many bytes. A request is a
//! frame with a binary CID. A response is one byte for its kind, and then a frame with the block or
//! with the reason why the client lacks it.

use std::io::{self, ErrorKind, Read, Write};

use bytes::Bytes;
use cairnfs_base::types::{Block, Cid, cid};

/// The kind byte of a response that contains the block.
const KIND_BLOCK: u8 = 0;
/// The kind byte of a response that contains the reason why the block is unavailable.
const KIND_UNAVAILABLE: u8 = 1;

/// A block, or why it is damaged or missing.
pub type BlockResult = Result<Bytes, String>;

/// Writes `kind`, the length of `data`, and `data`. `kind` is empty for a request.
fn write_frame(out: &mut impl Write, kind: &[u8], data: &[u8]) -> io::Result<()> {
    out.write_all(&[kind, &(data.len() as u32).to_le_bytes()].concat())?;
    out.write_all(data)
}

/// Reads a length and that many bytes. For a response, the caller has read the kind byte already.
fn read_frame(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut len = [0; 4];
    input.read_exact(&mut len)?;
    let len = u32::from_le_bytes(len) as usize;
    if len > Block::MAX_LEN {
        return Err(io::Error::other(format!("a frame of {len} bytes is longer than any block")));
    }

    let mut data = vec![0; len];
    input.read_exact(&mut data)?;
    Ok(data)
}

/// Requests a block from the client, and verifies it. The outer error is a failure of the pipes,
/// and the inner one concerns only this block.
pub fn request_block(
    requests: &mut impl Write,
    responses: &mut impl Read,
    id: &Cid,
) -> io::Result<BlockResult> {
    write_frame(requests, &[], &cid::bytes(id))?;
    let mut kind = [0];
    responses.read_exact(&mut kind)?;
    let data = read_frame(responses)?;

    Ok(match kind {
        [KIND_BLOCK] if cid::verify(id, &data) == cid::Verdict::Match => Ok(data.into()),
        [KIND_BLOCK] => Err(format!("block {id} does not match its hash")),
        _ => Err(String::from_utf8_lossy(&data).into_owned()),
    })
}

/// Responds to requests until the daemon has closed one of the pipes.
pub fn serve_blocks<E: From<io::Error>>(
    mut requests: impl Read,
    mut responses: impl Write,
    load: &mut dyn FnMut(&Cid) -> Result<BlockResult, E>,
) -> Result<(), E> {
    loop {
        let id = match read_frame(&mut requests) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(()),
            frame => Cid::try_from(frame?).map_err(io::Error::other)?,
        };
        let write_result = match load(&id)? {
            Ok(block) => write_frame(&mut responses, &[KIND_BLOCK], &block),
            Err(reason) => write_frame(&mut responses, &[KIND_UNAVAILABLE], reason.as_bytes()),
        };
        match write_result {
            // The daemon has stopped reading. Its response to the command will say why.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
            write_result => write_result?,
        }
    }
}
