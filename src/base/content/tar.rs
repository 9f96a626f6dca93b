//! Encodes the records of a tar archive, for writers that stream the file data themselves.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;

use tar::{Builder, EntryType, Header};

use crate::types::{Acl, FileKind, Timestamp, acl};

/// A tar archive consists of records of this size.
const RECORD_BYTES: usize = 512;
/// The two empty records that end an archive.
pub const END: &[u8] = &[0; 2 * RECORD_BYTES];
/// The bits of a mode without the file type.
const PERMISSION_BITS: u32 = 0o7777;

/// One name in a tar archive.
pub struct TarEntry<'e> {
    pub path: &'e [u8],
    pub kind: FileKind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime: Option<Timestamp>,
    /// The length of the data that follows the header.
    pub size: u64,
    /// The target of a symbolic link.
    pub target: &'e [u8],
    /// The extended attributes, of which only the ACLs are written.
    pub xattrs: &'e [(Vec<u8>, Vec<u8>)],
}

impl TarEntry<'_> {
    fn xattr(&self, name: &[u8]) -> Option<&[u8]> {
        self.xattrs.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_slice())
    }

    /// Returns the records that precede the entry's data, or `None` for a special file.
    pub fn header(&self) -> io::Result<Option<Vec<u8>>> {
        let mut header = Header::new_gnu();
        header.set_entry_type(match self.kind {
            FileKind::File => EntryType::Regular,
            FileKind::Directory => EntryType::Directory,
            FileKind::Symlink => EntryType::Symlink,
            _ => return Ok(None),
        });

        // `tar` restores ACLs only with `--acls`, and the mode must be safe without them.
        let mode = match self.xattr(acl::ACCESS) {
            Some(list) => acl::common_mode(self.mode, Some(list)),
            None => self.mode,
        };
        header.set_mode(mode & PERMISSION_BITS);
        header.set_uid(self.uid.into());
        header.set_gid(self.gid.into());
        header.set_mtime(self.mtime.and_then(|time| time.seconds.try_into().ok()).unwrap_or(0));
        header.set_size(self.size);

        let acls = [("SCHILY.acl.access", acl::ACCESS), ("SCHILY.acl.default", acl::DEFAULT)];
        let mut acl_texts = Vec::new();
        for (key, name) in acls {
            if let Some(parsed) = self.xattr(name).and_then(Acl::parse) {
                acl_texts.push((key, parsed.to_text()));
            }
        }

        let mut records = Builder::new(Vec::new());
        let extensions = acl_texts.iter().map(|(key, text)| (*key, text.as_bytes()));
        records.append_pax_extensions(extensions)?;

        // `append_link` normalises a target that fits the header, so it gets only the longer ones.
        let path = OsStr::from_bytes(self.path);
        if header.set_link_name_literal(self.target).is_ok() {
            records.append_data(&mut header, path, io::empty())?;
        } else {
            records.append_link(&mut header, path, OsStr::from_bytes(self.target))?;
        }

        // Finishing the builder would append the records that end the archive.
        Ok(Some(std::mem::take(records.get_mut())))
    }
}

/// Returns the zeros that fill the last record of a file of `size` bytes.
pub fn padding(size: u64) -> &'static [u8] {
    &END[..(size.wrapping_neg() % RECORD_BYTES as u64) as usize]
}
