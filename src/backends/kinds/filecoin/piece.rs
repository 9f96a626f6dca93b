//! The format of a piece.
//!
//! Filecoin identifies a piece only by its content, so each piece starts with a header of 512 bytes
//! that names the object which follows. The header is three lines, `cairn object 1`, the object's
//! key and the key's SHA-256 in hexadecimal, padded with newlines.

use std::io::Write;

use bytes::Bytes;
use cairnfs_base::content::piece::CommP;
use cairnfs_base::types::{Cid, cid};
use data_encoding::HEXLOWER;

use crate::error::{BackendError, ErrorKind};

pub(super) const HEADER_LEN: u64 = 512;
const TITLE: &str = "cairn object 1";

/// Encodes the header for `key`. Returns `None` if the key is too long.
fn encode_header(key: &str) -> Option<Vec<u8>> {
    let digest = HEXLOWER.encode(&cid::sha256(key.as_bytes()));
    let mut header = format!("{TITLE}\n{key}\n{digest}\n").into_bytes();
    if header.len() as u64 > HEADER_LEN {
        return None;
    }
    header.resize(HEADER_LEN as usize, b'\n');
    Some(header)
}

/// Returns the key in an intact header at the start of `piece`.
pub(super) fn key_of(piece: &[u8]) -> Option<String> {
    let header = piece.get(..HEADER_LEN as usize)?;
    let key = std::str::from_utf8(header).ok()?.lines().nth(1)?;
    // Encoding the key again checks the title, the digest and the padding at once.
    (encode_header(key)? == header).then(|| key.to_owned())
}

/// Computes the piece CID (version 2), by which the provider and the blockchain identify `piece`.
pub(super) fn cid_of(piece: &[u8]) -> Result<Cid, BackendError> {
    let mut hasher = CommP::default();
    let commitment = hasher.write_all(piece).and_then(|()| hasher.finish());
    commitment.map(|commitment| commitment.v2).map_err(|error| {
        BackendError::new(ErrorKind::Other, format!("cannot compute a piece CID: {error}"))
    })
}

/// An object with its header, ready for upload.
pub(super) struct Piece {
    pub cid: Cid,
    pub data: Bytes,
}

/// Builds the piece for an object on the blocking pool, because its CID is costly to compute.
pub(super) async fn build(key: &str, data: Bytes) -> Result<Piece, BackendError> {
    let too_long = || BackendError::new(ErrorKind::Invalid, "the key is too long");
    let mut piece = encode_header(key).ok_or_else(too_long)?;
    let build = move || {
        piece.extend_from_slice(&data);
        Ok(Piece { cid: cid_of(&piece)?, data: piece.into() })
    };
    let result = tokio::task::spawn_blocking(build).await;
    result.map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_holds_the_key_and_detects_damage() {
        let mut piece = encode_header("packs/head").unwrap();
        assert!(piece.starts_with(b"cairn object 1\npacks/head\n") && piece.len() == 512);
        assert_eq!(key_of(&piece).as_deref(), Some("packs/head"));
        piece[20] ^= 1;
        assert_eq!((key_of(&piece), key_of(b"short")), (None, None));
    }
}
