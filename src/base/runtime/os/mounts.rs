//! Parses the mount table, `proc_pid_mountinfo(5)`.

use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

/// One line of the mount table.
#[derive(Debug, PartialEq, Eq)]
pub struct Mount {
    /// `MAJOR:MINOR`.
    pub device: String,
    /// The directory within the filesystem that is mounted at `point`.
    pub root: PathBuf,
    /// The mountpoint.
    pub point: PathBuf,
    /// Mounts that are made later below the original directory do not appear in this one.
    pub is_private: bool,
    /// The filesystem type, such as `ext4`.
    pub filesystem: String,
    /// The mount source, such as `/dev/sda1`. Its meaning depends on the filesystem type.
    pub source: PathBuf,
    /// The filesystem's own options, still escaped.
    options: String,
}

impl Mount {
    /// Reads this process's mount table, without accessing any mount.
    pub fn all() -> std::io::Result<Vec<Self>> {
        Ok(Self::parse_table(&String::from_utf8_lossy(&std::fs::read("/proc/self/mountinfo")?)))
    }

    pub fn parse_table(text: &str) -> Vec<Self> {
        text.lines().filter_map(Self::parse).collect()
    }

    /// Parses `ID PARENT DEVICE ROOT POINT OPTIONS [TAG...] - FILESYSTEM SOURCE OPTIONS`.
    fn parse(line: &str) -> Option<Self> {
        let (mount_fields, filesystem_fields) = line.split_once(" - ")?;
        let mut mount_fields = mount_fields.split(' ').skip(2);
        let mut filesystem_fields = filesystem_fields.split(' ');
        Some(Self {
            device: mount_fields.next()?.to_owned(),
            root: unescape(mount_fields.next()?),
            point: unescape(mount_fields.next()?),
            is_private: !mount_fields
                .any(|field| field.starts_with("shared:") || field.starts_with("master:")),
            filesystem: filesystem_fields.next()?.to_owned(),
            source: unescape(filesystem_fields.next()?),
            options: filesystem_fields.next().unwrap_or_default().to_owned(),
        })
    }

    /// Returns a mount of the filesystem with this `st_dev`.
    pub fn of_device(device: u64) -> Option<Self> {
        let device = format!("{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        Self::all().ok()?.into_iter().find(|mount| mount.device == device)
    }

    pub fn is_cairn(&self) -> bool {
        self.filesystem == "fuse.cairn"
    }

    /// Returns the path in a filesystem option such as `upperdir`.
    pub fn path_option(&self, name: &str) -> Option<PathBuf> {
        self.options
            .split(',')
            .find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
            .map(unescape)
    }

    /// Returns the mount that holds a canonical path.
    pub fn containing<'m>(path: &Path, mounts: &'m [Self]) -> Option<&'m Self> {
        // If several mounts share a mountpoint, the last one listed is visible.
        let ancestors = mounts.iter().filter(|mount| path.starts_with(&mount.point));
        ancestors.max_by_key(|mount| mount.point.components().count())
    }
}

/// Decodes the octal escapes, such as `\040`, of space, tab, newline and backslash.
fn unescape(field: &str) -> PathBuf {
    const ESCAPE_LEN: usize = r"\040".len();

    let bytes = field.as_bytes();
    let mut out = Vec::new();
    let mut position = 0;
    while position < bytes.len() {
        let code = field
            .get(position + 1..position + ESCAPE_LEN)
            .and_then(|digits| u8::from_str_radix(digits, 8).ok());
        if bytes[position] == b'\\'
            && let Some(code) = code
        {
            out.push(code);
            position += ESCAPE_LEN;
        } else {
            out.push(bytes[position]);
            position += 1;
        }
    }
    std::ffi::OsString::from_vec(out).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unescapes_mountinfo_paths() {
        assert_eq!(unescape("/a\\040b\\134c"), PathBuf::from("/a b\\c"));
    }
}
