//! Checks the replica records of a newly loaded tree against the backends.
//!
//! The *surveyed* backends are those that responded when the recovery began.
//!
//! A checkpoint records where the replicas were when it was written. Since then, a backend may have
//! been restored from a backup, garbage collected or become unreachable.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;

use cairnfs_backends::Presence;
use cairnfs_base::content::{inline_block, is_self_contained};
use cairnfs_base::types::{BackendId, Cid, Ino, Timestamp, printable_path};
use cairnfs_metadata::{
    ContentRecord, CopyRecord, CopyState, MetadataError, Namespace, VerifyMethod,
};

use super::loss_list::{Loss, LossList, path_of_entry};
use super::survey::{Survey, Surveyed};
use crate::error::Result;

/// Number of pins per presence query.
const PINS_PER_QUERY: usize = 1000;
/// Maximum number of unreadable files listed by path.
const MAX_LISTED_PATHS: usize = 100;

/// A file that no reachable backend has.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct UnreadableFile {
    pub path: String,
    /// The unreachable backends that hold the file, according to the checkpoint.
    pub backends: Vec<BackendId>,
}

/// The files, outside snapshots, that cannot be read now.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
pub struct Unreadable {
    pub files: u64,
    /// The number of these files on each unreachable backend.
    pub by_backend: BTreeMap<BackendId, u64>,
    /// The first `MAX_LISTED_PATHS` files.
    pub first: Vec<UnreadableFile>,
}

/// The result of querying the surveyed backends.
pub(crate) struct CheckedCopies {
    /// The pins that have no recorded replica, and that none of these backends has.
    pub unsent: HashSet<Cid>,
    /// Whether every backend has answered every query.
    pub is_conclusive: bool,
}

/// Selects the pins about which a backend is queried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Query {
    /// The pins that record a good replica there.
    Recorded,
    /// The referenced pins that record no good replica there or in the local store, and that no
    /// other backend has been found to hold.
    Unrecorded,
}

/// The responses of the backends about one page of pins.
#[derive(Default)]
struct Findings {
    /// The pins that some backend has, or may have.
    found: HashSet<Cid>,
    /// The replica records to write for each pin.
    corrections: HashMap<Cid, Vec<CopyRecord>>,
}

impl Findings {
    /// Returns the roots in `page` about which `backend` is to be queried.
    fn roots_to_query(
        &self,
        page: &[(Cid, ContentRecord)],
        backend: &BackendId,
        query: Query,
    ) -> Vec<Cid> {
        let mut roots = Vec::new();
        for (root, record) in page {
            let has_record = record.good_copies().any(|copy| copy.backend == *backend);
            let is_selected = match query {
                Query::Recorded => has_record,
                Query::Unrecorded => {
                    !has_record
                        && record.refs > 0
                        && !record.is_here()
                        && !self.found.contains(root)
                }
            };
            if is_selected {
                roots.push(*root);
            }
        }
        roots
    }

    /// Records a backend's response, with a correction if it contradicts the pin's record.
    fn add(
        &mut self,
        root: Cid,
        backend: &BackendId,
        query: Query,
        response: Presence,
        now: Timestamp,
    ) {
        if response != Presence::Absent {
            self.found.insert(root);
        }

        let state = match (query, response) {
            (Query::Recorded, Presence::Absent) => CopyState::Lost,
            // A claimed replica is one that the backend reports, but that is not yet verified.
            (Query::Unrecorded, Presence::Present(_)) => CopyState::Claimed,
            // The response agrees with the record, or is inconclusive.
            _ => return,
        };
        let copy =
            CopyRecord { backend: backend.clone(), state, at: now, method: VerifyMethod::None };
        self.corrections.entry(root).or_default().push(copy);
    }
}

/// Corrects the replica records by querying the surveyed backends for each pin's root, which is
/// always stored after its descendants.
pub(crate) fn check_copies(
    namespace: &Namespace,
    survey: &Survey,
    now: Timestamp,
) -> Result<CheckedCopies> {
    check_pins(namespace, survey, now, &|_| true)
}

/// Like [`check_copies`], but trusts the recorded replicas, and checks only the pins that record no
/// good replica on any backend.
pub(crate) fn find_unrecorded_copies(
    namespace: &Namespace,
    survey: &Survey,
    now: Timestamp,
) -> Result<CheckedCopies> {
    check_pins(namespace, survey, now, &|record| !record.is_elsewhere())
}

/// Queries the surveyed backends for the pins that `should_check` selects, and corrects their
/// replica records.
fn check_pins(
    namespace: &Namespace,
    survey: &Survey,
    now: Timestamp,
    should_check: &dyn Fn(&ContentRecord) -> bool,
) -> Result<CheckedCopies> {
    let mut failed = BTreeSet::new();
    let mut after = None;
    let mut unsent = HashSet::new();
    loop {
        let mut page = namespace.contents_page(after.as_ref(), PINS_PER_QUERY)?;
        let Some((last, _)) = page.last() else {
            return Ok(CheckedCopies { unsent, is_conclusive: failed.is_empty() });
        };
        after = Some(*last);
        // An inline root is embedded in its CID, so no backend stores it.
        page.retain(|(root, record)| should_check(record) && inline_block(root).is_none());

        // First confirm the recorded replicas. Then search the other backends for the pins that are
        // still missing.
        let mut findings = Findings::default();
        for query in [Query::Recorded, Query::Unrecorded] {
            for surveyed in &survey.backends {
                let roots = findings.roots_to_query(&page, &surveyed.id, query);
                if roots.is_empty() {
                    continue;
                }

                let responses = query_presence(survey, surveyed, &roots, &mut failed);
                for (root, response) in roots.into_iter().zip(responses) {
                    findings.add(root, &surveyed.id, query, response, now);
                }
            }
        }

        let Findings { found, corrections } = findings;
        let never_sent = page.iter().filter(|(root, record)| {
            record.refs > 0 && !found.contains(root) && record.good_copies().next().is_none()
        });
        unsent.extend(never_sent.map(|(root, _)| *root));

        let changed: Vec<Cid> = corrections.keys().copied().collect();
        namespace.update_contents(&changed, &mut |root, record, _| {
            for copy in corrections.get(root).into_iter().flatten() {
                record.copies.retain(|old| old.backend != copy.backend);
                record.copies.push(copy.clone());
            }
        })?;
    }
}

/// Queries a backend for `roots`. A backend that fails is added to `failed` and not queried again;
/// its records stay unchanged.
fn query_presence<'s>(
    survey: &Survey,
    surveyed: &'s Surveyed,
    roots: &[Cid],
    failed: &mut BTreeSet<&'s BackendId>,
) -> Vec<Presence> {
    if !failed.contains(&surveyed.id) {
        match survey.source(surveyed).call(surveyed.backend.presence(roots)) {
            Ok(responses) => return responses,
            Err(error) => {
                tracing::warn!(
                    %error,
                    backend = %surveyed.id,
                    "cannot check the backend's replicas; keeping their records"
                );
            }
        }
        failed.insert(&surveyed.id);
    }

    vec![Presence::Unknown; roots.len()]
}

/// Reports the files that cannot be read now, and adds them to `losses`. These are the files whose
/// good replicas are all on backends outside `reachable`, and those in `awaiting_journal`, whose
/// latest edits are in a journal that has not been read.
pub fn unreadable(
    namespace: &Namespace,
    reachable: &BTreeSet<BackendId>,
    awaiting_journal: &BTreeSet<Ino>,
    losses: &mut LossList,
) -> Result<Unreadable> {
    let mut report = Unreadable::default();
    let is_reachable = |id: &BackendId| id.is_local() || reachable.contains(id);
    // Consult the counters first, to avoid a walk of the tree if every file is readable.
    let unreachable_files = namespace
        .holdings
        .coverage()
        .files(|holders| !holders.copies.iter().any(|copy| is_reachable(&copy.id)));
    if unreachable_files == 0 && awaiting_journal.is_empty() {
        return Ok(report);
    }

    let mut hard_linked = HashSet::new();
    namespace.each_name(Ino::ROOT, &mut |parent, name, entry| {
        let inode = namespace.inode(entry.ino)?;
        let backends: Vec<_> = match stored_content(namespace, inode.content)? {
            // No record says which backend's journal has the edits, so none can be named.
            _ if awaiting_journal.contains(&entry.ino) => Vec::new(),
            Some(record) => record.good_copies().map(|copy| copy.backend.clone()).collect(),
            None => return Ok(ControlFlow::Continue(())),
        };
        if backends.iter().any(is_reachable) {
            return Ok(ControlFlow::Continue(()));
        }
        let is_already_reported = inode.nlink > 1 && !hard_linked.insert(entry.ino);
        if is_already_reported {
            return Ok(ControlFlow::Continue(()));
        }

        report.files += 1;
        losses.add(Loss::Unreadable, namespace, parent, name)?;
        for id in &backends {
            *report.by_backend.entry(id.clone()).or_default() += 1;
        }

        if report.first.len() < MAX_LISTED_PATHS {
            let path = printable_path(&path_of_entry(namespace, parent, name)?);
            report.first.push(UnreadableFile { path, backends });
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(report)
}

/// Returns the record of a file's content, unless the file needs no stored block.
fn stored_content(
    namespace: &Namespace,
    root: Option<Cid>,
) -> Result<Option<ContentRecord>, MetadataError> {
    match root {
        Some(root) if !is_self_contained(&root) => namespace.content(&root),
        _ => Ok(None),
    }
}

/// Lists every name of the files that the local store lacks. Returns their number.
pub fn list_not_downloaded(namespace: &Namespace, losses: &mut LossList) -> Result<u64> {
    let mut names = 0;
    namespace.each_name(Ino::ROOT, &mut |parent, name, entry| {
        let record = stored_content(namespace, namespace.inode(entry.ino)?.content)?;
        if record.is_some_and(|record| !record.is_here()) {
            names += 1;
            losses.add(Loss::NotDownloaded, namespace, parent, name)?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(names)
}
