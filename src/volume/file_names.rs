//! Adds file paths next to the CIDs in events and alarms.
//!
//! The lower layers know a file only by its root CID. Users think in paths, so these functions look
//! the paths up when a message is shown.

use std::collections::{HashMap, HashSet};

use cairnfs_base::types::{Cid, printable};
use cairnfs_metadata::{EventRecord, PathFinder};
use cairnfs_replication::{Alarm, AlarmKind};

/// The length of a version 0 CID (`Qm…`). Shorter words are not parsed, although a CID with inline
/// data can be shorter.
const MIN_CID_CHARS: usize = 46;

/// Number of example paths in an alarm that concerns many files.
const MAX_EXAMPLE_PATHS: usize = 3;

/// The text that introduces the example paths at the end of an alarm's detail.
const EXAMPLE_PATHS_PREFIX: &str = "(most at risk";

/// Escapes text for a terminal, but leaves its backslashes alone. The paths in it are escaped
/// already, and must not be escaped a second time.
pub fn printable_once(text: &str) -> String {
    text.split('\\').map(printable).collect::<Vec<_>>().join("\\")
}

/// Returns the example paths, in their parentheses, that [`name_in_alarms`] has added to an alarm's
/// detail. They are kept in the text because the public `Alarm` type has no field for them.
pub fn paths_at_risk(detail: &str) -> Option<&str> {
    detail.find(EXAMPLE_PATHS_PREFIX).map(|start| &detail[start..])
}

/// Returns the CIDs that `text` mentions. Stored events and alarms name contents only in their
/// text.
pub fn cids_in(text: &str) -> impl Iterator<Item = Cid> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| word.len() >= MIN_CID_CHARS).filter_map(|word| word.parse().ok())
}

/// Returns the paths of `roots`. A message is still useful without paths, so a failed lookup is
/// only logged.
fn find_paths(finder: &PathFinder, roots: impl IntoIterator<Item = Cid>) -> HashMap<Cid, String> {
    finder.paths(roots).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot find the paths of files");
        HashMap::new()
    })
}

/// Adds the path to the first mention of each CID in `text`.
fn with_paths(text: &str, paths: &HashMap<Cid, String>) -> String {
    let mut named = HashSet::new();
    let mut result = text.to_owned();
    for cid in cids_in(text) {
        if named.insert(cid)
            && let Some(path) = paths.get(&cid)
        {
            result = result.replacen(&cid.to_string(), &format!("{path} ({cid})"), 1);
        }
    }
    result
}

/// Rewrites each event's detail to name the files that it is about.
pub fn name_in_events(finder: &PathFinder, events: &mut [&mut EventRecord]) {
    let mentioned = events.iter().flat_map(|e| cids_in(&e.subject).chain(cids_in(&e.detail)));
    let paths = find_paths(finder, mentioned);
    for event in events {
        let cids_in_detail: Vec<Cid> = cids_in(&event.detail).collect();
        event.detail = with_paths(&event.detail, &paths);
        // If the detail does not mention the event's subject, put that file's path first.
        let subject = cids_in(&event.subject).next().filter(|cid| !cids_in_detail.contains(cid));
        if let Some(path) = subject.and_then(|cid| paths.get(&cid)) {
            let colon = if event.detail.is_empty() { "" } else { ": " };
            event.detail = format!("{path}{colon}{}", event.detail);
        }
    }
}

/// Returns whether an alarm concerns a group of files instead of a particular one.
fn is_about_many(alarm: &Alarm) -> bool {
    matches!(
        (alarm.kind, alarm.subject.as_str()),
        (AlarmKind::BelowMin, "volume") | (AlarmKind::Corrupt, "unreadable_files")
    )
}

/// Returns the roots whose paths an alarm should show: those in its subject, or for an alarm about
/// many files, the few that are most at risk.
fn roots_to_name(finder: &PathFinder, alarm: &Alarm) -> Vec<Cid> {
    if !is_about_many(alarm) {
        return cids_in(&alarm.subject).collect();
    }
    finder.riskiest(MAX_EXAMPLE_PATHS).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot list the files at risk");
        Vec::new()
    })
}

/// Rewrites each alarm's detail to name files. Returns the paths for each alarm.
pub fn name_in_alarms(finder: &PathFinder, alarms: &mut [Alarm]) -> Vec<Vec<String>> {
    let roots: Vec<Vec<Cid>> = alarms.iter().map(|alarm| roots_to_name(finder, alarm)).collect();
    let paths = find_paths(finder, roots.iter().flatten().copied());

    let mut paths_by_alarm = Vec::new();
    for (alarm, roots) in alarms.iter_mut().zip(roots) {
        let named: Vec<String> = roots.iter().filter_map(|root| paths.get(root).cloned()).collect();
        if !named.is_empty() {
            let detail = &alarm.detail;
            let files = named.join(", ");
            alarm.detail = if is_about_many(alarm) {
                format!("{detail} {EXAMPLE_PATHS_PREFIX}: {files})")
            } else {
                format!("{files}: {detail}")
            };
        }
        paths_by_alarm.push(named);
    }
    paths_by_alarm
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_cid_is_named_once() {
        let cid = cairnfs_base::types::Block::raw("data".into()).cid;
        let named = with_paths(&format!("{cid}: b has no {cid}"), &[(cid, "/a".into())].into());
        assert_eq!(named, format!("/a ({cid}): b has no {cid}"));
    }
}
