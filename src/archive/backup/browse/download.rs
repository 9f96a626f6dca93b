//! Streams a file of a backup, or a directory as a tar archive.
//!
//! A backup's parts can only be read from their start, and hold blocks in any order. The output is
//! therefore assembled in a temporary file, one *window* at a time. Headers are written into the
//! window at once, and a *gap* is left for each leaf of file data. When the window is full, each
//! part that it needs is read once to fill the gaps.

use std::collections::{BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

use cairnfs_base::content::unescape_name;
use cairnfs_base::types::{Acl, Cid, FileKind, acl, printable_path};
use data_encoding::BASE64;
use tar::{Builder, EntryType, Header};

use super::{Browser, Visit, Walk};
use crate::backup::Progress;
use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Entry;
use crate::backup::reader::{FileWalk, Piece, leaf_content, missing};

/// The size at which a window is sent.
const WINDOW_BYTES: u64 = 128 << 20;
/// The number of distinct leaves at which a window is sent.
const WINDOW_LEAVES: usize = 32_768;
/// The size of a tar record. File data is padded to a multiple of it.
const TAR_RECORD_BYTES: usize = 512;

/// The bits of a mode without the file type.
const PERMISSION_BITS: u32 = 0o7777;

/// Returns the ACL in the extended attribute `name`. It is empty if its base64 is invalid.
fn stored_acl(entry: &Entry, name: &[u8]) -> Option<Vec<u8>> {
    let value = entry.xattrs.get(str::from_utf8(name).ok()?)?;
    Some(BASE64.decode(value.as_bytes()).unwrap_or_default())
}

/// Returns the tar records that precede an entry's data, or `None` for a special file.
fn tar_header(path: &[u8], entry: &Entry) -> std::io::Result<Option<Vec<u8>>> {
    let mut header = Header::new_gnu();
    header.set_entry_type(match entry.kind {
        FileKind::File => EntryType::Regular,
        FileKind::Directory => EntryType::Directory,
        FileKind::Symlink => EntryType::Symlink,
        _ => return Ok(None),
    });

    // `tar` restores ACLs only with `--acls`, and the mode must be safe without them.
    let access_acl = stored_acl(entry, acl::ACCESS);
    let mode = match access_acl.as_deref() {
        Some(list) => acl::common_mode(entry.mode, Some(list)),
        None => entry.mode,
    };
    header.set_mode(mode & PERMISSION_BITS);
    header.set_uid(entry.uid.into());
    header.set_gid(entry.gid.into());
    header.set_mtime(entry.mtime.seconds.try_into().unwrap_or(0));
    header.set_size(if entry.kind == FileKind::File { entry.size } else { 0 });

    let path = OsStr::from_bytes(path);
    let target = unescape_name(&entry.target);
    let mut records = Builder::new(Vec::new());
    let acls = [
        ("SCHILY.acl.access", access_acl),
        ("SCHILY.acl.default", stored_acl(entry, acl::DEFAULT)),
    ];
    let mut acl_texts = Vec::new();
    for (key, encoded) in acls {
        if let Some(encoded) = encoded
            && let Some(parsed) = Acl::parse(&encoded)
        {
            acl_texts.push((key, parsed.to_text()));
        }
    }
    records.append_pax_extensions(acl_texts.iter().map(|(key, text)| (*key, text.as_bytes())))?;

    // `append_link` normalises a target that fits the header, so it gets only the longer ones.
    if header.set_link_name_literal(&target).is_ok() {
        records.append_data(&mut header, path, std::io::empty())?;
    } else {
        records.append_link(&mut header, path, OsStr::from_bytes(&target))?;
    }
    Ok(Some(std::mem::take(records.get_mut())))
}

/// Streams one file or directory to a writer. Damage ends the download with an error, so the output
/// never has an unfilled gap.
pub struct Download<'d, 't> {
    browser: &'d mut Browser<'t>,
    out: &'d mut dyn Write,
    progress: Progress<'d>,
    /// The temporary file in which the next stretch of the output is assembled.
    window: File,
    /// The length of the window so far, including its gaps.
    window_bytes: u64,
    /// The ranges of the window that each leaf has yet to fill.
    gaps: HashMap<Cid, Vec<Range<u64>>>,
    sent_bytes: u64,
}

impl<'d, 't> Download<'d, 't> {
    pub fn new(
        browser: &'d mut Browser<'t>,
        out: &'d mut dyn Write,
        progress: Progress<'d>,
    ) -> Result<Self> {
        let window = tempfile::tempfile()?;
        Ok(Self {
            browser,
            out,
            progress,
            window,
            window_bytes: 0,
            gaps: HashMap::new(),
            sent_bytes: 0,
        })
    }

    /// Writes the content of a regular file.
    pub fn file(mut self, entry: &Entry) -> Result<()> {
        self.append_content(entry)?;
        self.flush()
    }

    /// Writes an archive that has `top` under `name`.
    pub fn tar(mut self, name: &[u8], top: Entry) -> Result<()> {
        let mut walk = Walk::new(name, top);
        while let Some(visit) = walk.step(self.browser)? {
            let entry = match visit {
                Visit::Entry(_, entry) => entry,
                Visit::Leave(_) => continue,
                Visit::Damage(reason) => {
                    let path = printable_path(&walk.path);
                    return Err(BackupError::Damaged(format!("{path}: {reason}")));
                }
            };

            let Some(header) = tar_header(&walk.path, &entry)? else { continue };
            self.append(&header)?;
            if entry.kind == FileKind::File {
                self.append_content(&entry)?;
                let padding = entry.size.next_multiple_of(TAR_RECORD_BYTES as u64) - entry.size;
                self.append(&[0; TAR_RECORD_BYTES][..padding as usize])?;
            }
        }

        // Two empty records end a tar archive.
        self.append(&[0; 2 * TAR_RECORD_BYTES])?;
        self.flush()
    }

    /// Appends the content of a file. Leaves are left as gaps, which [`Self::flush`] fills.
    fn append_content(&mut self, entry: &Entry) -> Result<()> {
        if entry.size == 0 {
            return Ok(());
        }

        let mut walk = FileWalk::new(entry.node_cid()?, entry.size);
        while let Some(piece) = self.browser.reader.next_piece(&mut walk)? {
            match piece {
                Piece::Loaded { data, .. } => self.append(&data)?,
                Piece::Leaf { cid, len, .. } => {
                    let start = self.window_bytes;
                    self.gaps.entry(cid).or_default().push(start..start.saturating_add(len));
                    self.advance(len)?;
                }
            }
        }

        Ok(())
    }

    fn append(&mut self, data: &[u8]) -> Result<()> {
        self.window.write_all_at(data, self.window_bytes)?;
        self.advance(data.len() as u64)
    }

    /// Extends the window by `bytes`, and sends it if it is full.
    fn advance(&mut self, bytes: u64) -> Result<()> {
        self.window_bytes = self.window_bytes.saturating_add(bytes);
        if self.window_bytes >= WINDOW_BYTES || self.gaps.len() >= WINDOW_LEAVES {
            self.flush()?;
        }
        Ok(())
    }

    /// Reads the parts that hold the leaves of the window, each at most once, and copies the leaves
    /// into their gaps.
    fn fill_gaps(&mut self) -> Result<()> {
        let reader = &mut self.browser.reader;
        let mut parts_read = BTreeSet::new();
        while let Some(needed_leaf) = self.gaps.keys().next().copied() {
            let holders = reader.index.holders(&needed_leaf)?;
            let unread_part = holders.into_iter().find(|part| !parts_read.contains(part));
            let part = unread_part.ok_or_else(|| missing(&needed_leaf))?;
            parts_read.insert(part);

            reader.read_part(part, &mut |_, block| {
                (self.progress)("bytes sent", self.sent_bytes, None)?;
                let Some(ranges) = self.gaps.get(&block.cid) else { return Ok(()) };
                let data = leaf_content(&block)?;
                for range in ranges {
                    if range.end - range.start != data.len() as u64 {
                        let text = format!("block {} has the wrong length for its file", block.cid);
                        return Err(BackupError::Failed(text));
                    }
                    self.window.write_all_at(&data, range.start)?;
                }

                self.gaps.remove(&block.cid);
                Ok(())
            })?;
        }

        Ok(())
    }

    /// Fills the gaps of the window, and sends it.
    fn flush(&mut self) -> Result<()> {
        self.fill_gaps()?;
        self.window.rewind()?;
        let bytes = std::mem::take(&mut self.window_bytes);
        self.sent_bytes += std::io::copy(&mut (&self.window).take(bytes), self.out)?;
        Ok(())
    }
}
