//! The body of the `metadata_log` fuzz target, which checks the recovery of the write-ahead log.
//!
//! It builds log files from valid records and garbage, and checks that a replay which succeeds
//! returns every commit before the first damage. It lives here because the log's types are private.

use std::path::Path;

use super::{Replayed, VERSION, Wal, checksum, path_of};
use crate::engine::embedded::errors::io_error;
use crate::engine::row_buffer::rows_in;
use crate::error::MetadataError;

/// The number of kinds of step. The low bits of a step's first byte select its kind, and kind 1
/// appends garbage.
const STEP_KINDS: u8 = 4;
const VALID_RECORD: u8 = 0;
const NEW_FILE: u8 = 2;
const VERBATIM_REST: u8 = 3;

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
    let mut file_start = 0;
    let mut file = Vec::new();
    let mut intact_commits = Vec::new();
    let mut is_damaged = false;
    while let [step, len, rest @ ..] = input {
        let kind = step % STEP_KINDS;
        let len =
            if kind == VERBATIM_REST { rest.len() } else { rest.len().min(usize::from(*len)) };
        let bytes = &rest[..len];
        let position = file_start + file.len() as u64;
        input = &rest[len..];
        match kind {
            VALID_RECORD => {
                // The high bits of the step choose how much of the log was not synced yet.
                let unsynced_bytes = u64::from(step / STEP_KINDS) * 8;
                file.extend(valid_record(bytes, position, unsynced_bytes));
                if !is_damaged {
                    intact_commits.push(bytes.to_vec());
                }
            }
            // The new file starts after a gap of `len` bytes.
            NEW_FILE if !file.is_empty() => {
                std::fs::write(path_of(dir, file_start), std::mem::take(&mut file))
                    .map_err(io_error)?;
                file_start = position + len as u64;
                is_damaged |= len > 0;
            }
            _ => {
                file.extend(bytes);
                is_damaged |= len > 0;
            }
        }
    }

    std::fs::write(path_of(dir, file_start), file).map_err(io_error)?;
    let (log, mut commits) = match replay(dir) {
        Err(MetadataError::Unopenable(_)) if is_damaged => return Ok(()),
        result => result?,
    };
    assert!(commits.starts_with(&intact_commits), "an intact commit was lost");

    // Closing appends an empty commit.
    log.close()?;
    commits.push(Vec::new());
    let (_, replayed_again) = replay(dir)?;
    assert_eq!(replayed_again, commits);
    Ok(())
}

/// Encodes `rows` as the record at `position`. Its header says that the log was durable up to
/// `unsynced_bytes` before the record.
fn valid_record(rows: &[u8], position: u64, unsynced_bytes: u64) -> Vec<u8> {
    let durable = position.saturating_sub(unsynced_bytes).to_le_bytes();
    let len = (rows.len() as u32).to_le_bytes();
    let mut record = [&[VERSION][..], &len, &durable, rows].concat();
    let record_checksum = checksum(&record, position);
    record.extend(record_checksum);
    record
}

/// Opens the log, and returns it with the encoded rows of each commit.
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
