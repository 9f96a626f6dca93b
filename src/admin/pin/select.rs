//! Resolves the paths and CIDs in a request to pins.
//!
//! A *selector* is a path, which stands for every file at or below it, or a CID. A visitor gets
//! each pin with a *label*: the path or CID by which messages name it.

use std::collections::HashSet;

use cairnfs_base::types::error::{Error, ErrorCode, Result, usage};
use cairnfs_base::types::input::cid::parse_cid;
use cairnfs_base::types::{Cid, FileKind, Ino, cid};
use cairnfs_metadata::ContentRecord;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::resolve;
use cairnfs_volume::protocol::operations::pins::What;

use super::format::display_path;
use crate::files::tree_walk::TreeWalk;

/// Maximum number of pins remembered to skip duplicates. Beyond it, a pin may be visited twice.
const MAX_DEDUPLICATED: usize = 1 << 18;

/// Returns the pin of a file's last committed content. An ignored file has none.
pub(crate) fn content_of(volume: &Volume, ino: Ino) -> Result<Option<(Cid, ContentRecord)>> {
    let inode = match volume.namespace.inode(ino) {
        // The file was removed concurrently.
        Err(cairnfs_metadata::MetadataError::NotFound) => return Ok(None),
        inode => inode?,
    };
    let Some(root) = inode.protected_content() else { return Ok(None) };
    let record = volume.namespace.content(&root)?;
    Ok(record.map(|record| (root, record)))
}

/// Looks up a pin by CID. Fails unless a file references it.
pub fn find_pin(volume: &Volume, text: &str) -> Result<(Cid, ContentRecord)> {
    let root = parse_cid(text).map_err(usage)?.narrow();
    let root = stored_cid_version(volume, root)?;
    let not_found = |text: String| Error::new(ErrorCode::NotFound, text);
    match volume.namespace.content(&root)? {
        Some(record) if record.refs > 0 => Ok((root, record)),
        Some(_) => Err(not_found(format!(
            "{root} is no longer pinned: no file references it, and `cairn gc` will collect it"
        ))),
        None => Err(not_found(format!(
            "{root} is not the CID of a file in this volume; `cairn pin ls` lists the pins"
        ))),
    }
}

/// Returns the CID under which the pin of `root` is stored. That may be `root` itself, the same CID
/// in the other CID version, or the alias under which an imported directory's nodes are kept.
/// Returns `root` if none of them is stored.
pub(crate) fn stored_cid_version(volume: &Volume, root: Cid) -> Result<Cid> {
    let alias = (root.codec() == cid::DAG_PB).then(|| cid::raw_alias(&root));
    for candidate in [Some(root), cid::other_version(&root), alias].into_iter().flatten() {
        if volume.namespace.content(&candidate)?.is_some() {
            return Ok(candidate);
        }
    }
    Ok(root)
}

/// Calls `visit` once for every selected pin, with the path of one of its files. Returns the number
/// of selected files.
pub(super) fn each_pin(
    volume: &Volume,
    selectors: &[What],
    visit: &mut dyn FnMut(&str, Cid, ContentRecord) -> Result<()>,
) -> Result<u64> {
    let mut roots_named_by_cid = Vec::new();
    for selector in selectors {
        if let What::Cid(text) = selector {
            let (root, _) = find_pin(volume, text)?;
            roots_named_by_cid.push(root);
        }
    }

    let paths = volume.paths.paths(roots_named_by_cid)?;
    let mut visited = HashSet::new();
    let mut files = 0;
    each_content(volume, selectors, &mut |label, root, record| {
        let is_path = label.starts_with('/');
        let is_new = !visited.contains(&root);
        // A path is one file. A CID stands for all files that have it, but is counted only once.
        if is_path {
            files += 1;
        } else if is_new {
            files += record.refs;
        }
        if !is_new {
            return Ok(());
        }

        if visited.len() < MAX_DEDUPLICATED {
            visited.insert(root);
        }

        match paths.get(&root) {
            Some(path) if !is_path => visit(&format!("{path} ({root})"), root, record),
            _ => visit(label, root, record),
        }
    })?;

    Ok(files)
}

/// Calls `visit` for every selected pin: once per CID, and once per file at or below a path.
pub(crate) fn each_content(
    volume: &Volume,
    selectors: &[What],
    visit: &mut dyn FnMut(&str, Cid, ContentRecord) -> Result<()>,
) -> Result<()> {
    if selectors.iter().any(|selector| matches!(selector, What::Path(_))) {
        volume.vfs.commit_all()?;
    }

    for selector in selectors {
        let path = match selector {
            What::Cid(text) => {
                let (root, record) = find_pin(volume, text)?;
                visit(text, root, record)?;
                continue;
            }
            What::Path(path) => path,
        };

        let (ino, _) = resolve(volume, path)?;
        if let Some((root, record)) = content_of(volume, ino)? {
            visit(&display_path(path), root, record)?;
        }

        let kind = volume.namespace.inode(ino)?.kind;
        if kind != FileKind::Directory {
            continue;
        }

        let mut walk = TreeWalk::below(ino, path.clone());
        while let Some((path, dentry)) = walk.next(&volume.namespace)? {
            if !matches!(dentry.kind, FileKind::File | FileKind::Directory) {
                continue;
            }
            if let Some((root, record)) = content_of(volume, dentry.ino)? {
                visit(&display_path(&path), root, record)?;
            }
        }
    }

    Ok(())
}
