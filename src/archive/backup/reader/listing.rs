//! Parses the listing of a directory: its entries as lines of JSON, in the order of their names.

use std::io::{BufRead, BufReader, Read};

use cairnfs_base::content::unescape_name;
use cairnfs_base::types::{FileKind, Name};

use crate::backup::error::{BackupError, Result};
use crate::backup::manifest::Entry;

/// Maximum length of one line of a listing.
pub(in crate::backup) const MAX_ENTRY_BYTES: u64 = 64 << 20;

/// Returns the name in a line, and whether it is that of a directory, without parsing the rest. That
/// works for a line as Cairn writes it, if the name has no escape.
fn glance(line: &[u8]) -> Option<(&[u8], bool)> {
    let rest = line.strip_prefix(br#"{"name":""#)?;
    // The escapes of JSON start with a backslash, and those of `UnixFS` with this byte.
    let end = rest.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0xEF))?;
    let (name, rest) = rest.split_at(end);
    let kind = rest.strip_prefix(br#"","kind":""#)?;
    Some((name, kind.starts_with(br#"directory""#)))
}

/// The remaining entries of one directory.
pub(in crate::backup) struct Listing {
    lines: BufReader<Box<dyn Read>>,
    line: Vec<u8>,
    /// The name of the previous entry, which the next one must follow.
    last_name: Vec<u8>,
}

impl Listing {
    pub fn new(text: impl Read + 'static) -> Self {
        Self { lines: BufReader::new(Box::new(text)), line: Vec::new(), last_name: Vec::new() }
    }

    /// Returns the next entry. Names must be valid and ascending, so that no entry can leave its
    /// directory or take the place of another.
    pub fn next_entry(&mut self) -> Result<Option<(Name, Entry)>> {
        self.next_where(&|_, _| true)
    }

    /// Returns the next entry that `filter` accepts, given its name and whether it is a directory.
    pub fn next_where(
        &mut self,
        filter: &dyn Fn(&[u8], bool) -> bool,
    ) -> Result<Option<(Name, Entry)>> {
        loop {
            self.line.clear();
            if self.lines.by_ref().take(MAX_ENTRY_BYTES).read_until(b'\n', &mut self.line)? == 0 {
                return Ok(None);
            }
            if glance(&self.line).is_some_and(|(name, is_directory)| !filter(name, is_directory)) {
                continue;
            }

            let entry: Entry = serde_json::from_slice(&self.line)?;
            let name = match Name::new(unescape_name(&entry.name)) {
                Ok(name) if name.as_bytes() > self.last_name.as_slice() => name,
                _ => {
                    let reason = "the listing has an invalid or repeated name";
                    return Err(BackupError::Damaged(reason.into()));
                }
            };
            name.as_bytes().clone_into(&mut self.last_name);
            if filter(name.as_bytes(), entry.kind == FileKind::Directory) {
                return Ok(Some((name, entry)));
            }
        }
    }
}
