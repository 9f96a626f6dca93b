//! Lists directories and searches by name, with the attributes and replication state of each entry.
//!
//! A page is produced in two steps. The first selects the entries: in storage order, in sorted
//! order, or by a search of the subtree. Each of these has its own kind of cursor. The second step
//! reads the attributes of the selected entries, and their pins.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{FileKind, HIDDEN, Ino, path_in_url, printable_path};
use cairnfs_metadata::MetadataError;
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::resolve;
use cairnfs_volume::protocol::operations::files::{FileListing, ListFiles, ListedEntry};

use super::sorted::sorted_page;
use super::tree_walk::TreeWalk;
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::cursor::{cursor_error, cursor_of_position, position_of_cursor};
use crate::pin::format::{display_path, listed_pin, rfc3339};
use crate::pin::list::MAX_EXAMINED;
use crate::pin::select::content_of;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListFiles>()];

/// Starts the cursor of an unsorted page. It is followed by the cookie of the page's last entry,
/// which is that entry's position in the directory.
const COOKIE_CURSOR_PREFIX: char = 'd';

/// An entry that has been selected for a page.
struct SelectedEntry {
    path: Vec<u8>,
    ino: Ino,
}

/// The entries of one page, before their attributes are read.
struct Page {
    rows: Vec<SelectedEntry>,
    /// The cursor of the next page, if there may be one.
    next: Option<String>,
}

impl Operation for ListFiles {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<FileListing> {
        list(volume, &self)
    }
}

/// Returns a page of a directory or, if `name` is given, of the entries below it whose names
/// contain `name`.
fn list(volume: &Volume, request: &ListFiles) -> Result<FileListing> {
    let path = request.path.as_slice();
    let after = request.after.as_deref();
    let (ino, display_name) = resolve(volume, path)?;
    let kind = volume.namespace.inode(ino)?.kind;
    if kind != FileKind::Directory {
        return Err(usage(format!("{display_name} is not a directory; use `info` for a file")));
    }

    let limit = usize::from(request.limit.max(1));
    let path = path.strip_prefix(b"/").unwrap_or(path);
    let path = path.strip_suffix(b"/").unwrap_or(path);
    let mut total = None;
    let name = request.name.as_deref().filter(|name| !name.is_empty());
    let Page { rows, next } = if let Some(name) = name {
        search(volume, ino, path, name, limit, after)?
    } else if let Some(order) = request.order {
        let page = sorted_page(volume, ino, order, limit, after)?;
        total = Some(page.total);
        let rows = page
            .entries
            .into_iter()
            .map(|entry| SelectedEntry { path: join(path, &entry.name), ino: entry.ino });
        Page { rows: rows.collect(), next: page.next }
    } else {
        unsorted_page(volume, ino, path, limit, after)?
    };

    Ok(FileListing {
        path: display_path(path),
        entries: describe_entries(volume, rows)?,
        next,
        total,
    })
}

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, b"/", name].concat() }
}

/// Returns the last component of `path`.
fn file_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()
}

/// Returns entries of a directory in the order in which they are stored.
fn unsorted_page(
    volume: &Volume,
    ino: Ino,
    path: &[u8],
    limit: usize,
    after: Option<&str>,
) -> Result<Page> {
    let cookie = match after {
        None => 0,
        Some(cursor) => {
            let digits = cursor.strip_prefix(COOKIE_CURSOR_PREFIX).ok_or_else(cursor_error)?;
            digits.parse().map_err(|_| cursor_error())?
        }
    };
    let page = volume.namespace.read_directory(ino, cookie, limit)?;
    let next = match page.entries.last() {
        Some((_, last)) if !page.last => Some(format!("{COOKIE_CURSOR_PREFIX}{}", last.cookie)),
        _ => None,
    };
    let rows = page
        .entries
        .into_iter()
        .map(|(name, dentry)| SelectedEntry { path: join(path, name.as_bytes()), ino: dentry.ino });
    Ok(Page { rows: rows.collect(), next })
}

/// Returns the entries below `ino` whose names contain `name`, ignoring case. One call examines at
/// most [`MAX_EXAMINED`] entries, so a page may be empty although more matches follow.
fn search(
    volume: &Volume,
    ino: Ino,
    path: &[u8],
    name: &str,
    limit: usize,
    after: Option<&str>,
) -> Result<Page> {
    let lowercase_name = name.to_lowercase();
    let mut walk = match after {
        None => TreeWalk::below(ino, path.to_vec()),
        Some(text) => {
            let position = position_of_cursor(text)?;
            TreeWalk::resume(&volume.namespace, ino, path.to_vec(), &position)?
        }
    };

    let mut rows = Vec::new();
    for _ in 0..MAX_EXAMINED {
        let Some((path, dentry)) = walk.next(&volume.namespace)? else {
            return Ok(Page { rows, next: None });
        };
        let entry_name = file_name(&path);
        if String::from_utf8_lossy(entry_name).to_lowercase().contains(&lowercase_name) {
            rows.push(SelectedEntry { path, ino: dentry.ino });
        }

        if rows.len() >= limit {
            break;
        }
    }

    Ok(Page { rows, next: Some(cursor_of_position(&walk.position())) })
}

/// Reads the attributes and pins of `rows`. Hidden entries and those that have vanished are left
/// out.
fn describe_entries(volume: &Volume, rows: Vec<SelectedEntry>) -> Result<Vec<ListedEntry>> {
    let mut entries = Vec::new();
    let mut contents = Vec::new();
    for SelectedEntry { path, ino } in rows {
        let name = file_name(&path);
        let inode = match volume.vfs.attributes(ino) {
            // The entry was removed concurrently.
            Err(VfsError::Metadata(MetadataError::NotFound)) => continue,
            inode => inode?,
        };
        if name.starts_with(HIDDEN.as_bytes()) {
            continue;
        }

        let content = content_of(volume, ino)?;
        let has_pin = content.is_some();
        contents.extend(content);
        let entry = ListedEntry {
            name: printable_path(name),
            path: display_path(&path),
            href: path_in_url(&path),
            kind: inode.kind.as_str().to_owned(),
            size: inode.size,
            modified: rfc3339(inode.mtime),
            pin: None,
        };
        entries.push((entry, has_pin));
    }

    // The replication state of the whole page is computed in one batch, in the order of `contents`.
    let mut pins = volume.replicator.show_pins(&contents)?.into_iter();
    let mut listed_entries = Vec::with_capacity(entries.len());
    for (mut entry, has_pin) in entries {
        if has_pin && let Some(pin) = pins.next() {
            entry.pin = Some(listed_pin(None, &pin));
        }
        listed_entries.push(entry);
    }
    Ok(listed_entries)
}
