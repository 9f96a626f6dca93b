//! `cairn trash ls`: lists the contents that no file refers to any more, but that can still be
//! restored.
//!
//! The trash has no table of its own, so a listing scans the content records and selects those
//! without references.

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::path_in_url;
use cairnfs_base::types::{Cid, input};
use cairnfs_metadata::{ContentRecord, DIRECTORY_PROFILE};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::gc::{ListTrash, TrashEntry, TrashPage};

use super::deleted::{DeletedFile, DeletedFiles, find_deleted};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ListTrash>()];

/// Number of rows read at once.
const ROWS_PER_READ: usize = 1000;

/// Consecutive contents of the trash in CID order, with the files that last had them.
pub(super) struct Batch {
    pub contents: Vec<(Cid, ContentRecord)>,
    pub deleted: DeletedFiles,
    /// The CID to continue after, unless the end was reached.
    pub next: Option<Cid>,
}

impl Batch {
    /// Reads up to `limit` trashed contents that follow the CID `after`.
    pub fn read(volume: &Volume, mut after: Option<Cid>, limit: usize) -> Result<Self> {
        let mut contents = Vec::new();
        let has_more = loop {
            let page = volume.namespace.contents_page(after.as_ref(), ROWS_PER_READ)?;
            if page.is_empty() {
                break false;
            }

            for (cid, record) in page {
                after = Some(cid);
                if is_in_trash(&record) {
                    contents.push((cid, record));
                }

                if contents.len() >= limit {
                    break;
                }
            }

            if contents.len() >= limit {
                break true;
            }
        };

        let roots = contents.iter().map(|(cid, _)| *cid).collect();
        let deleted = find_deleted(volume, &roots)?;
        Ok(Self { contents, deleted, next: if has_more { after } else { None } })
    }
}

/// Returns whether a content is file data that nothing refers to, and of which a good copy remains.
fn is_in_trash(record: &ContentRecord) -> bool {
    record.refs == 0
        && record.ignored_refs == 0
        && record.profile != DIRECTORY_PROFILE
        && record.good_copies().next().is_some()
}

fn trash_entry(cid: &Cid, record: &ContentRecord, deleted: &DeletedFiles) -> TrashEntry {
    TrashEntry {
        path: deleted.files.get(cid).map(DeletedFile::printable_path),
        href: deleted.files.get(cid).map(|file| path_in_url(&file.path())),
        cid: cid.to_string(),
        size: record.size,
        copies: record.good_copies().map(|copy| copy.backend.to_string()).collect(),
        last_used_s: record.accessed_s,
        deleted_s: deleted.times.get(cid).copied().unwrap_or(record.accessed_s),
    }
}

impl Operation for ListTrash {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<TrashPage> {
        let after = self.after.as_deref().map(parse_cid).transpose()?;
        let Batch { contents, deleted, next } = Batch::read(volume, after, self.limit)?;
        let contents = contents.iter().map(|(cid, record)| trash_entry(cid, record, &deleted));
        Ok(TrashPage { contents: contents.collect(), next: next.map(|cid| cid.to_string()) })
    }
}

pub(super) fn parse_cid(text: &str) -> Result<Cid> {
    Ok(input::cid::parse_cid(text).map_err(usage)?.narrow())
}
