//! Finds the events about a file or directory.
//!
//! Events about copies store CIDs, not paths. A path is therefore resolved to the root CIDs of the
//! files that are now at or below it. The log is queried for the path and for those CIDs, and the
//! results are merged.

use std::collections::{BTreeMap, HashSet};

use cairnfs_base::types::{Cid, FileKind};
use cairnfs_metadata::{EventLog, EventPage, EventQuery, MetadataError, NumberedEvent};
use cairnfs_volume::Volume;
use cairnfs_volume::file_names::cids_in;
use cairnfs_volume::lookup::resolve;

/// Maximum number of inodes read below a directory.
const MAX_INODES: usize = 100_000;
const ENTRIES_PER_PAGE: usize = 1024;

/// Returns the root CIDs of the files at or below `path`, which need not exist.
pub(super) fn contents_at(volume: &Volume, path: &str) -> Result<HashSet<Cid>, MetadataError> {
    let mut contents = HashSet::new();
    let Ok((top, _)) = resolve(volume, path.as_bytes()) else { return Ok(contents) };
    let mut pending = vec![top];
    let mut inodes_left = MAX_INODES;
    while let Some(ino) = pending.pop() {
        let inode = match volume.namespace.inode(ino) {
            Err(MetadataError::NotFound) => continue,
            inode => inode?,
        };
        contents.extend(inode.content);

        let mut cookie = 0;
        while inode.kind == FileKind::Directory && inodes_left > 0 {
            let limit = inodes_left.min(ENTRIES_PER_PAGE);
            let page = match volume.namespace.read_directory(ino, cookie, limit) {
                Err(MetadataError::NotFound) => break,
                page => page?,
            };
            inodes_left = inodes_left.saturating_sub(page.entries.len());
            pending.extend(page.entries.iter().map(|(_, entry)| entry.ino));
            match page.entries.last() {
                Some((_, entry)) if !page.last => cookie = entry.cookie,
                _ => break,
            }
        }
    }

    Ok(contents)
}

/// Returns a page of the events that match `query`, together with those that mention one of
/// `contents` and match `query` in everything but their subject.
///
/// The log can filter by only one subject. The events of several contents, and coalesced events,
/// which list CIDs in their detail, are found by reading one unfiltered page of the maximum size.
pub(super) fn query(
    log: &EventLog,
    query: &EventQuery,
    contents: &HashSet<Cid>,
) -> Result<EventPage, MetadataError> {
    let mut pages = vec![log.query(query)?];
    if contents.len() == 1 {
        let subject = contents.iter().next().map(Cid::to_string);
        pages.push(log.query(&EventQuery { subject, ..query.clone() })?);
    }

    let is_forward = query.after.is_some();
    let mut unfiltered =
        log.query(&EventQuery { subject: None, limit: EventQuery::LIMIT_MAX, ..query.clone() })?;
    unfiltered.events.retain(|NumberedEvent { event, .. }| {
        cids_in(&event.subject).chain(cids_in(&event.detail)).any(|cid| contents.contains(&cid))
    });
    pages.push(unfiltered);
    Ok(merge(pages, is_forward, query.limit.clamp(1, EventQuery::LIMIT_MAX)))
}

/// Merges pages into their first `limit` events if `is_forward`, or else their last.
fn merge(pages: Vec<EventPage>, is_forward: bool, limit: usize) -> EventPage {
    // Each page has searched the log up to its `next`. Later events than the smallest of these are
    // left for the next request, because another page could still find events before them.
    let mut next = pages.iter().map(|page| page.next).min().unwrap_or(0);
    let mut more = pages.iter().any(|page| page.more);

    // An event can be in several pages. The map removes such duplicates and sorts the events.
    let mut by_number = BTreeMap::new();
    for event in pages.into_iter().flat_map(|page| page.events) {
        if event.number <= next {
            by_number.insert(event.number, event);
        }
    }

    let mut events: Vec<NumberedEvent> = by_number.into_values().collect();
    if events.len() > limit {
        more = true;
        if is_forward {
            events.truncate(limit);
            next = events.last().map_or(next, |last| last.number);
        } else {
            events.drain(..events.len() - limit);
        }
    }

    EventPage { events, next, more }
}
