//! The outcomes of changes to pins and to the replication queue.

use cairnfs_base::types::{ByteSize, Suggestion, counted, grouped};

use super::{DRY_RUN, LISTED_PATHS, Outcome, Report, copies, files};
use crate::protocol::operations::pins::{Paused, PinsReplicated, PinsUnpinned, PinsVerified};
use crate::protocol::operations::queue::{PinsCancelled, PinsRetried, QueuePauses};

/// Counts the selected files, and the distinct ones among them if some are identical.
fn selection(file_count: u64, pins: u64) -> String {
    if file_count > pins {
        format!("{} ({} distinct)", files(file_count), grouped(pins))
    } else {
        files(pins)
    }
}

/// Joins the counts that are not zero, each with its label.
pub fn join_nonzero(counts: &[(u64, &str)]) -> String {
    let nonzero = counts.iter().filter(|(count, _)| *count > 0);
    let terms: Vec<String> =
        nonzero.map(|(count, label)| format!("{} {label}", grouped(*count))).collect();
    if terms.is_empty() { "none".into() } else { terms.join(", ") }
}

impl Report for PinsVerified {
    fn outcome(&self) -> Outcome {
        let selected = selection(self.files, self.contents);
        let checked_copies = self.verified + self.audited + self.repaired;
        let mut outcome = Outcome::new(match (self.contents, self.waited) {
            (0, _) => "There are no files with data to verify.".to_owned(),
            (_, false) => format!("Started verifying {selected}."),
            (_, true) if checked_copies == 0 => format!("Read no copies of {selected}."),
            (_, true) => {
                let results = join_nonzero(&[
                    (self.verified, "intact"),
                    (self.audited, "passed the audit"),
                    (self.repaired, "bad and repaired"),
                ]);
                format!("Checked {} of {selected}: {results}.", copies(checked_copies))
            }
        });

        if self.left_out > 0 {
            let skipped =
                counted(self.left_out, "recently verified copy", "recently verified copies");
            outcome.lines.push(format!("Skipped {skipped}."));
        }
        if self.metadata_repaired > 0 {
            let blocks = counted(self.metadata_repaired, "metadata block", "metadata blocks");
            outcome.lines.push(format!("Repaired {blocks}."));
        }
        if self.repaired + self.metadata_repaired > 0 {
            outcome
                .warnings
                .push("stored data had gone bad, so check the health of its disk".into());
        }
        outcome
    }
}

impl Report for PinsReplicated {
    fn outcome(&self) -> Outcome {
        let selected = selection(self.files, self.contents);
        let already_present = self.there_before.unwrap_or(0);
        Outcome::new(match (&self.to, self.complete) {
            _ if self.contents == 0 => "There are no files with data to replicate.".into(),
            (None, None) => format!("Requested the missing copies of {selected}."),
            (None, Some(_)) => format!("No copies of {selected} are missing."),
            (Some(to), _) if already_present == self.contents => {
                format!("{to} already holds {selected}.")
            }
            (Some(to), complete) => {
                let verb = if complete.is_some() { "Copied" } else { "Started copying" };
                let remark = match already_present {
                    0 => String::new(),
                    count => format!("; it already held {}", grouped(count)),
                };
                let count = files(self.contents.saturating_sub(already_present));
                format!("{verb} {count} to {to}{remark}.")
            }
        })
    }
}

impl Report for PinsUnpinned {
    fn outcome(&self) -> Outcome {
        let verb = if self.dry_run { "Would unpin" } else { "Unpinned" };
        let will = if self.dry_run { "would" } else { "will" };
        let mut lines = vec![format!("{verb} {} ({}):", files(self.files), ByteSize(self.bytes))];
        for row in self.unpinned.iter().take(LISTED_PATHS) {
            let cid = row.cid.as_ref().map(|cid| format!("  {cid}")).unwrap_or_default();
            let undo = if self.dry_run { String::new() } else { format!("  (undo: {})", row.undo) };
            lines.push(format!("  {}{cid}{undo}", row.path));
        }
        if self.unpinned.len() > LISTED_PATHS {
            lines.push(format!("  and {} more", self.unpinned.len() - LISTED_PATHS));
        }

        if self.files_kept > 0 {
            lines.push(format!(
                "{} {will} keep several copies, which a more specific policy, a snapshot or an \
                 identical file requires.",
                files(self.files_kept)
            ));
        }

        lines.push(match self.released.iter().map(|backend| backend.copies).sum() {
            0 => format!("No copies {will} be released now."),
            count => {
                format!("{} {will} be released, once a remaining copy is verified:", copies(count))
            }
        });
        for backend in &self.released {
            let size = ByteSize(backend.bytes);
            lines.push(format!("  {}: {} ({size})", backend.id, copies(backend.copies)));
        }

        let notes = Vec::from_iter(self.dry_run.then(|| DRY_RUN.to_owned()));
        Outcome { lines, notes, ..Outcome::default() }
    }
}

/// Describes what is paused, if anything.
pub fn describe_pauses(paused: &Paused) -> Option<String> {
    match (paused.all, paused.backends.as_slice()) {
        (true, _) => Some("the whole queue is paused; run `cairn queue resume`".into()),
        (false, []) => None,
        (false, ids @ [first, ..]) => Some(format!(
            "uploads to {} are paused; run `cairn queue resume --backend {first}`",
            ids.join(", ")
        )),
    }
}

impl Report for QueuePauses {
    fn outcome(&self) -> Outcome {
        let mut resume = Suggestion::cairn("queue resume");
        let mut backends = "all backends".to_owned();
        let mut is_paused = self.paused.all;
        if let Some(id) = &self.backend {
            resume = resume.words("--backend").arg(id);
            backends = format!("backend \"{id}\"");
            is_paused = self.paused.backends.contains(id);
        }

        Outcome::new(match (describe_pauses(&self.paused), &self.backend) {
            _ if is_paused => format!("Paused uploads to {backends}. Run {resume} to continue."),
            (None, _) => format!("Resumed uploads to {backends}."),
            (Some(pauses), Some(id)) => format!("Lifted the pause on {id}, but {pauses}."),
            (Some(pauses), None) => format!("Resumed the queue, but {pauses}."),
        })
    }
}

impl Report for PinsRetried {
    fn outcome(&self) -> Outcome {
        Outcome::new(match self.contents {
            0 => "There is nothing to retry.".to_owned(),
            count => format!("Retrying the replication of {} now.", files(count)),
        })
    }
}

impl Report for PinsCancelled {
    fn outcome(&self) -> Outcome {
        Outcome::new(match self.cancelled {
            0 => "There is nothing to cancel: no selected file is queued.".to_owned(),
            count => format!(
                "Suspended the replication of {} for a day. `cairn queue retry` resumes it.",
                files(count)
            ),
        })
    }
}
