//! Writes the pieces of a DAG and their manifest into a directory.
//!
//! Each piece is a CAR file that fits a Filecoin sector. It is named after its *commitment*
//! (`CommP`), the Merkle root by which Filecoin identifies it. Each file is written under a
//! temporary name, and renamed once it is synced.

use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use cairnfs_base::content::car::stream::CarStream;
use cairnfs_base::content::piece::{CommP, capacity};
use cairnfs_base::content::{Link, Load};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Block, ByteSize, Cid, WideCid, cid};
use serde::{Deserialize, Serialize};

use super::descriptor::{Descriptor, PieceRoot};
use super::plan::{PlannedBlock, plan};
use crate::error::ArchiveError;
use crate::export::{LOOKAHEAD_BLOCKS, Soon};

pub const MANIFEST_NAME: &str = "manifest.json";
const MANIFEST_FORMAT: u32 = 1;
/// The temporary name of the file that is being written.
const PARTIAL_NAME: &str = "piece.partial";
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// From the smallest useful size to Filecoin's largest sector.
const PIECE_SIZES: std::ops::RangeInclusive<u64> = 4 << 10..=64 << 30;

/// The content of `manifest.json`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    pub root_cid: String,
    pub pieces: Vec<Piece>,
}

/// The manifest's description of one piece.
#[derive(Debug, Serialize, Deserialize)]
pub struct Piece {
    pub file: String,
    /// The root of the DAG in this piece's CAR file.
    pub payload_cid: String,
    #[serde(rename = "piece_cid")]
    pub cid: String,
    #[serde(rename = "piece_cid_v2")]
    pub cid_v2: String,
    pub car_size: u64,
    /// The padded size.
    #[serde(rename = "piece_size")]
    pub size: u64,
}

/// Fails unless `bytes` is a padded piece size.
pub fn check_piece_size(bytes: u64) -> Result<()> {
    if bytes.is_power_of_two() && PIECE_SIZES.contains(&bytes) {
        return Ok(());
    }
    let size = ByteSize(bytes);
    Err(usage(format!(
        "a piece size must be a power of two from 4KiB to 64GiB, such as 32GiB; {size} is not"
    )))
}

/// A writer that feeds the same bytes to a piece's file and to its commitment.
struct Output {
    file: BufWriter<File>,
    commitment: CommP,
}

impl Write for Output {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        self.file.write_all(data)?;
        self.commitment.write_all(data).map(|()| data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Creates a file that only its owner can read, because the tree may have private files.
fn create_partial(dir: &Path) -> io::Result<File> {
    File::options().write(true).create_new(true).mode(0o600).open(dir.join(PARTIAL_NAME))
}

/// Returns the CID under which a block is stored in its piece. A node with descendants in other
/// pieces is stored as a raw block, so that the piece has no dangling links.
fn cid_in_piece(block: &PlannedBlock) -> Cid {
    if block.is_complete { block.key.cid() } else { cid::raw_alias(&block.key.cid()) }
}

/// Writes the CAR file of one piece at a time.
struct Writer<'w, 'l, 's> {
    dir: &'w Path,
    load: &'w mut Load<'l>,
    prefetch: &'w mut Soon<'s>,
    /// Receives the length of each block that was written.
    progress: &'w mut dyn FnMut(u64),
}

impl Writer<'_, '_, '_> {
    /// Writes one piece: first the `root_blocks` that wrap its subtrees, then its planned `blocks`.
    fn write(
        &mut self,
        payload_root: WideCid,
        root_blocks: Vec<Block>,
        blocks: &[PlannedBlock],
    ) -> Result<Piece, ArchiveError> {
        let file = BufWriter::with_capacity(WRITE_BUFFER_BYTES, create_partial(self.dir)?);
        let mut out = Output { file, commitment: CommP::default() };
        let mut stream = CarStream::start(&mut out, &[payload_root])?;
        for block in root_blocks {
            stream.write(&mut out, &block.cid, &block.data)?;
        }

        let mut upcoming = blocks.iter();
        for (position, block) in blocks.iter().enumerate() {
            // Fill the prefetch window at the start, and then advance it by one block at a time.
            let prefetch_count = if position == 0 { LOOKAHEAD_BLOCKS } else { 1 };
            for upcoming_block in upcoming.by_ref().take(prefetch_count) {
                (self.prefetch)(&upcoming_block.key.cid(), Some(upcoming_block.len.into()));
            }
            let data = (self.load)(&block.key.cid())?;
            stream.write(&mut out, &cid_in_piece(block), &data)?;
            (self.progress)(block.len.into());
        }

        out.flush()?;
        out.file.get_ref().sync_all()?;
        let commitment = out.commitment.finish()?;
        let file = format!("{}.car", commitment.v1);
        fs::rename(self.dir.join(PARTIAL_NAME), self.dir.join(&file))?;
        Ok(Piece {
            file,
            payload_cid: payload_root.to_string(),
            cid: commitment.v1.to_string(),
            cid_v2: commitment.v2.to_string(),
            car_size: commitment.data_size,
            size: commitment.piece_size,
        })
    }
}

/// Writes the DAG under `root` into the empty directory `dir`, in pieces of at most `piece_size`.
/// The manifest comes last. `progress` receives the bytes written and their total.
pub fn write_pieces(
    dir: &Path,
    root: WideCid,
    piece_size: u64,
    load: &mut Load<'_>,
    prefetch: &mut Soon<'_>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Manifest, ArchiveError> {
    let pieces = plan(root, capacity(piece_size), load)?;
    let total_bytes = pieces.iter().flatten().map(|block| u64::from(block.len)).sum();
    let mut written_bytes = 0;
    let progress = &mut |bytes| {
        written_bytes += bytes;
        progress(written_bytes, total_bytes);
    };

    let mut writer = Writer { dir, load, prefetch, progress };
    let mut manifest =
        Manifest { format: MANIFEST_FORMAT, root_cid: root.to_string(), pieces: Vec::new() };
    for (number, blocks) in (1..).zip(&pieces) {
        // A DAG that fits into one piece keeps its own root, and needs no descriptor.
        let (payload_root, root_blocks) = if pieces.len() == 1 {
            (root, Vec::new())
        } else {
            let subtree_roots = blocks.iter().filter(|block| block.needs_root_link);
            let links = subtree_roots.map(|block| Link {
                cid: cid_in_piece(block),
                size: 0,
                tsize: block.tsize,
            });
            let PieceRoot { cid, blocks } =
                Descriptor { root }.build(number, pieces.len(), links)?;
            (cid.into(), blocks)
        };

        let piece = writer.write(payload_root, root_blocks, blocks)?;
        if piece.size > piece_size {
            let reason =
                format!("piece {number} is larger than planned; choose another --piece-size");
            return Err(ArchiveError::Unusable(reason));
        }
        manifest.pieces.push(piece);
    }

    write_manifest(dir, &manifest)?;
    Ok(manifest)
}

/// Writes the manifest atomically, and makes it durable together with the names of the pieces.
fn write_manifest(dir: &Path, manifest: &Manifest) -> io::Result<()> {
    let mut file = create_partial(dir)?;
    file.write_all(&serde_json::to_vec_pretty(manifest).map_err(io::Error::other)?)?;
    file.sync_all()?;
    fs::rename(dir.join(PARTIAL_NAME), dir.join(MANIFEST_NAME))?;
    File::open(dir)?.sync_all()
}
