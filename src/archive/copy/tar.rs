//! The sink that streams a tree as a tar archive, or one file as it is.
//!
//! The [`Parts`] of a source hold blocks in any order. The output is therefore assembled in a
//! temporary file, one *window* at a time. Headers are written into the window at once, and a *gap*
//! is left for each leaf of file data. When the window is full, each part that it needs is read once
//! to fill the gaps.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use cairnfs_base::content::tar::{self, TarEntry};
use cairnfs_base::types::{Cid, printable_path};

use super::node::Node;
use super::source::{FileData, Parts, Piece, Source, Step, leaf_content};
use crate::backup::Progress;
use crate::backup::error::{BackupError, Result};

/// The size at which a window is sent.
const WINDOW_BYTES: u64 = 128 << 20;
/// The number of distinct leaves at which a window is sent.
const WINDOW_LEAVES: usize = 32_768;

/// Streams one file or directory to a writer. Damage ends the download with an error, so the output
/// never has an unfilled gap.
pub struct Download<'d> {
    data: &'d dyn FileData,
    out: &'d mut dyn Write,
    progress: Progress<'d>,
    /// The temporary file in which the next stretch of the output is assembled.
    window: File,
    /// The length of the window so far, including its gaps and holes.
    window_bytes: u64,
    /// The ranges of the window that each leaf has yet to fill.
    gaps: HashMap<Cid, Vec<Range<u64>>>,
    sent_bytes: u64,
}

impl<'d> Download<'d> {
    pub fn new(
        data: &'d dyn FileData,
        out: &'d mut dyn Write,
        progress: Progress<'d>,
    ) -> Result<Self> {
        let window = tempfile::tempfile()?;
        let gaps = HashMap::new();
        Ok(Self { data, out, progress, window, window_bytes: 0, gaps, sent_bytes: 0 })
    }

    /// Writes the content of a regular file.
    pub fn file(mut self, node: &Node) -> Result<()> {
        self.append_content(node)?;
        self.flush()
    }

    /// Writes an archive that has the top of `source` under `name`.
    pub fn tar(mut self, name: &[u8], source: &dyn Source) -> Result<()> {
        let path_in_archive = |path: Vec<u8>| {
            if path.is_empty() { name.to_vec() } else { [name, b"/", &path].concat() }
        };
        source.walk(&mut |step| {
            match step {
                Step::Entry { path, node, .. } => {
                    self.append_entry(&path_in_archive(path.to_bytes()), &node)?;
                }
                Step::Lost { path, reason } => {
                    let path = printable_path(&path_in_archive(path.to_bytes()));
                    return Err(BackupError::Damaged(format!("{path}: {reason}")));
                }
                Step::Filled { .. } | Step::Block(_) => {}
            }
            Ok(Some(0))
        })?;

        self.append(tar::END)?;
        self.flush()
    }

    fn append_entry(&mut self, path: &[u8], node: &Node) -> Result<()> {
        let entry = TarEntry {
            path,
            kind: node.kind,
            mode: node.mode.unwrap_or_else(|| node.default_mode()),
            uid: node.uid.unwrap_or(0),
            gid: node.gid.unwrap_or(0),
            mtime: node.mtime,
            size: node.size(),
            target: &node.target,
            xattrs: &node.xattrs,
        };
        let Some(header) = entry.header()? else { return Ok(()) };
        self.append(&header)?;
        self.append_content(node)?;
        self.append(tar::padding(node.size()))
    }

    /// Appends the content of a file. Leaves in parts are left as gaps for [`Self::flush`].
    fn append_content(&mut self, node: &Node) -> Result<()> {
        let Some(content) = node.data() else { return Ok(()) };
        let data = self.data;
        data.check(content)?;

        let mut end = 0;
        if let Some(parts) = data.parts() {
            parts.pieces(content, &mut |piece| {
                let range = piece.range();
                self.advance(range.start - end)?;
                end = range.end;
                match piece {
                    Piece::Loaded { data, .. } => self.append(&data),
                    Piece::Leaf { cid, len, .. } => self.append_gap(cid, len),
                }
            })?;
        } else {
            data.read(content, &mut |offset, data| {
                self.advance(offset - end)?;
                end = offset + data.len() as u64;
                self.append(data)
            })?;
        }
        self.advance(content.size - end)
    }

    fn append(&mut self, data: &[u8]) -> Result<()> {
        self.window.write_all_at(data, self.window_bytes)?;
        self.advance(data.len() as u64)
    }

    fn append_gap(&mut self, leaf: Cid, len: u64) -> Result<()> {
        let start = self.window_bytes;
        self.gaps.entry(leaf).or_default().push(start..start.saturating_add(len));
        self.advance(len)
    }

    /// Extends the window by `bytes`, and sends it if it is full. What is not written there is zeros.
    fn advance(&mut self, bytes: u64) -> Result<()> {
        self.window_bytes = self.window_bytes.saturating_add(bytes);
        if self.window_bytes >= WINDOW_BYTES || self.gaps.len() >= WINDOW_LEAVES {
            self.flush()?;
        }
        Ok(())
    }

    /// Copies the leaves of the window into their gaps.
    fn fill_gaps(&mut self, parts: &dyn Parts) -> Result<()> {
        while let Some(needed_leaf) = self.gaps.keys().next().copied() {
            parts.read_around(&needed_leaf, &mut |block| {
                (self.progress)("bytes sent", self.sent_bytes, None)?;
                let Some(ranges) = self.gaps.remove(&block.cid) else { return Ok(()) };
                let data = leaf_content(block)?;
                for range in ranges {
                    if range.end - range.start != data.len() as u64 {
                        let text = format!("block {} has the wrong length for its file", block.cid);
                        return Err(BackupError::Failed(text));
                    }
                    self.window.write_all_at(&data, range.start)?;
                }
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Fills the gaps of the window, sends it, and empties it.
    fn flush(&mut self) -> Result<()> {
        if let Some(parts) = self.data.parts() {
            self.fill_gaps(parts)?;
        }

        self.window.rewind()?;
        let bytes = std::mem::take(&mut self.window_bytes);
        let mut padded = (&self.window).chain(std::io::repeat(0)).take(bytes);
        self.sent_bytes += std::io::copy(&mut padded, self.out)?;
        Ok(self.window.set_len(0)?)
    }
}
