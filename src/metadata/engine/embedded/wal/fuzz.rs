//! The body of the `metadata_log` fuzz target, which needs the private log.

use std::path::Path;

use super::{Replayed, VERSION, Wal, checksum, path_of};
use crate::metadata::engine::embedded::errors::io_error;
use crate::metadata::engine::row_buffer::rows_in;
use crate::metadata::error::MetadataError;

/// Writes the log files that `input` describes into the empty `dir` and replays them.
///
/// The input is a list of steps, each a kind, a length and that many bytes: a record with a valid
/// checksum, garbage, the start of a new file, or the rest of the input verbatim.
///
/// # Errors
/// Fails on I/O errors, or if a log that opened once does not open again.
///
/// # Panics
/// Panics if an intact commit is lost, or if a second replay differs from the first.
pub fn fuzz_log(dir: &Path, mut input: &[u8]) -> Result<(), MetadataError> {
    let mut start = 0;
    let mut file = Vec::new();
    let mut intact = Vec::new();
    let mut is_damaged = false;
    while let [kind, len, rest @ ..] = input {
        let len = if kind % 4 == 3 { rest.len() } else { rest.len().min(usize::from(*len)) };
        let bytes = &rest[..len];
        let position = start + file.len() as u64;
        input = &rest[len..];
        match kind % 4 {
            0 => {
                let durable = position.saturating_sub(u64::from(kind / 4) * 8).to_le_bytes();
                let len = (len as u32).to_le_bytes();
                let record = [&[VERSION][..], &len, &durable, bytes].concat();
                file.extend(record.iter().copied().chain(checksum(&record, position)));
                if !is_damaged {
                    intact.push(bytes.to_vec());
                }
            }
            2 if !file.is_empty() => {
                std::fs::write(path_of(dir, start), std::mem::take(&mut file)).map_err(io_error)?;
                start = position + len as u64;
                is_damaged |= len > 0;
            }
            _ => {
                file.extend(bytes);
                is_damaged |= len > 0;
            }
        }
    }

    std::fs::write(path_of(dir, start), file).map_err(io_error)?;
    let (log, mut commits) = match replay(dir) {
        Err(MetadataError::Unopenable(_)) if is_damaged => return Ok(()),
        opened => opened?,
    };
    assert!(commits.starts_with(&intact), "an intact commit was lost");

    // Closing appends an empty commit.
    log.close()?;
    commits.push(Vec::new());
    assert_eq!(replay(dir)?.1, commits);
    Ok(())
}

fn replay(dir: &Path) -> Result<(Wal, Vec<Vec<u8>>), MetadataError> {
    let mut commits = Vec::new();
    let log = Wal::open(dir, Some(0), &mut |replayed| {
        if let Replayed::Commit(rows) = replayed {
            assert!(rows_in(rows).count() * 8 <= rows.len());
            commits.push(rows.to_vec());
        }
    })?;
    Ok((log, commits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_seeds_pass() {
        for input in [&b""[..], b"\0\x01a\x02\0\0\x01b\x01\x03abc", b"\0\x01a\x01\x01z\0\x01b"] {
            fuzz_log(tempfile::tempdir().unwrap().path(), input).unwrap();
        }
    }
}
