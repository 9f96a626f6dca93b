//! The persistent list of condemned blocks: those that a GC pass found unreferenced. A block is
//! deleted only if a later pass finds it unreferenced again after the grace period.
//!
//! Each backend has one text file, `collect/<backend>.condemned`, which is replaced atomically:
//!
//! ```text
//! {"format":1,"backend":"b","written_s":1700000000,"blocks":2}
//! <cid> <length> <Unix time of the first pass that found it unreferenced>
//! ...
//! end
//! ```
//!
//! An unreadable file is treated as empty, which restarts the grace period.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use cairnfs_base::runtime::{if_exists, replace_file_with};
use cairnfs_base::types::cid::sha256;
use cairnfs_base::types::{BackendId, Cid};
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The last line, which shows that the file is not truncated.
const END_LINE: &str = "end";
/// Maximum condemned blocks per backend, at 80 bytes of memory each. Any others wait for the next
/// pass.
pub(super) const MAX_CONDEMNED: usize = 400_000;

/// A block that a GC pass found unreferenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Condemned {
    /// The block's CID.
    pub cid: Cid,
    /// The block's length on the backend.
    pub bytes: u64,
    /// When a pass first found the block unreferenced, in seconds since the Unix epoch.
    pub since_s: i64,
}

/// The first line of the file.
#[derive(Debug, Serialize, Deserialize)]
struct Header {
    format: u32,
    backend: String,
    written_s: i64,
    blocks: u64,
}

fn path(dir: &Path, id: &BackendId) -> PathBuf {
    dir.join(format!("{id}.condemned"))
}

fn invalid(problem: impl Into<String>) -> std::io::Error {
    std::io::Error::new(std::io::ErrorKind::InvalidData, problem.into())
}

/// Reads a backend's list. A missing file yields an empty list.
///
/// # Errors
/// Returns `InvalidData` if the file is malformed, or any other I/O error.
pub fn load(dir: &Path, id: &BackendId) -> std::io::Result<Vec<Condemned>> {
    let Some(file) = if_exists(File::open(path(dir, id)))? else { return Ok(Vec::new()) };
    let mut lines = BufReader::new(file).lines();
    let header = lines.next().ok_or_else(|| invalid("it is empty"))??;
    let header: Header = serde_json::from_str(&header)?;
    if header.format != FORMAT {
        return Err(invalid(format!("unknown format {}", header.format)));
    }

    let mut blocks = Vec::new();
    for line in lines {
        let line = line?;
        if line == END_LINE {
            let is_complete = blocks.len() as u64 == header.blocks;
            return if is_complete { Ok(blocks) } else { Err(invalid("blocks are missing")) };
        }
        if blocks.len() >= MAX_CONDEMNED {
            return Err(invalid("it has too many blocks"));
        }
        blocks.push(parse(&line).ok_or_else(|| invalid(format!("`{}`", line.escape_debug())))?);
    }

    Err(invalid("it is truncated"))
}

/// Returns when a backend's list was written, in seconds since the Unix epoch, or `None` if there
/// is no readable list.
pub fn written_s(dir: &Path, id: &BackendId) -> Option<i64> {
    let mut line = String::new();
    BufReader::new(File::open(path(dir, id)).ok()?).read_line(&mut line).ok()?;
    serde_json::from_str::<Header>(&line).ok().map(|header| header.written_s)
}

fn parse(line: &str) -> Option<Condemned> {
    let mut fields = line.split(' ');
    let cid = fields.next()?;
    let bytes = fields.next()?;
    let since = fields.next()?;
    if fields.next().is_some() {
        return None;
    }

    Some(Condemned {
        cid: cid.parse().ok()?,
        bytes: bytes.parse().ok()?,
        since_s: since.parse().ok()?,
    })
}

/// Replaces a backend's list atomically and durably. It omits the blocks beyond the limit of
/// [`load`], so a later pass begins their grace period again.
///
/// # Errors
/// Fails if the file cannot be written or synced.
pub fn store(dir: &Path, id: &BackendId, blocks: &[Condemned], now_s: i64) -> std::io::Result<()> {
    let blocks = &blocks[..blocks.len().min(MAX_CONDEMNED)];
    fs::create_dir_all(dir)?;
    replace_file_with(&path(dir, id), 0o666, |file| {
        let mut out = BufWriter::new(file);
        let header = Header {
            format: FORMAT,
            backend: id.to_string(),
            written_s: now_s,
            blocks: blocks.len() as u64,
        };
        writeln!(out, "{}", serde_json::to_string(&header)?)?;
        for Condemned { cid, bytes, since_s } in blocks {
            writeln!(out, "{cid} {bytes} {since_s}")?;
        }
        writeln!(out, "{END_LINE}")?;
        out.flush()
    })
}

/// Indexes the condemnation times by block key.
pub(super) fn times_by_key(blocks: Vec<Condemned>) -> HashMap<[u8; 32], i64> {
    blocks.into_iter().map(|block| (key(&block.cid), block.since_s)).collect()
}

/// Returns a compact map key. A `Cid` is larger, with its 64-byte digest buffer.
pub(super) fn key(cid: &Cid) -> [u8; 32] {
    sha256(&cid.to_bytes())
}

#[cfg(test)]
mod tests {
    use cairnfs_base::types::cid;

    use super::*;

    const GOLDEN: &str = include_str!("../../../tests/fixtures/golden/condemned-1.txt");

    fn sample() -> Vec<Condemned> {
        let block = |n: u8, bytes, since_s| Condemned { cid: cid::of_raw(&[n]), bytes, since_s };
        vec![block(1, 1, 1_700_000_000), block(2, 1_048_576, 1_700_086_400)]
    }

    #[test]
    fn condemned_format_1_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let id: BackendId = "b".parse().unwrap();
        store(dir.path(), &id, &sample(), 1_700_100_000).unwrap();
        assert_eq!(fs::read_to_string(path(dir.path(), &id)).unwrap(), GOLDEN);
        assert_eq!(load(dir.path(), &id).unwrap(), sample());
    }

    #[test]
    fn overlong_list_keeps_its_first_blocks() {
        let dir = tempfile::tempdir().unwrap();
        let id: BackendId = "b".parse().unwrap();
        let blocks = vec![sample()[0]; MAX_CONDEMNED + 1];

        store(dir.path(), &id, &blocks, 1_700_100_000).unwrap();
        assert_eq!(load(dir.path(), &id).unwrap().len(), MAX_CONDEMNED);
    }

    #[test]
    fn truncated_or_altered_list_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let id: BackendId = "b".parse().unwrap();
        assert_eq!(load(dir.path(), &id).unwrap(), []);

        for cut in 0..GOLDEN.len() - 1 {
            fs::write(path(dir.path(), &id), &GOLDEN[..cut]).unwrap();
            assert!(load(dir.path(), &id).is_err(), "cut at {cut}");
        }

        for (from, to) in [(":1,", ":2,"), (" 1 ", " x "), (" 1 ", " 1 1 "), ("bafk", "!afk")] {
            fs::write(path(dir.path(), &id), GOLDEN.replacen(from, to, 1)).unwrap();
            assert!(load(dir.path(), &id).is_err(), "{from} to {to}");
        }
    }
}
