//! The outcomes of changes to a volume's files, policies, settings and cluster, and of its
//! maintenance.

use cairnfs_base::types::error::{Error, ErrorCode, failed};
use cairnfs_base::types::{BackendId, ByteSize, counted, printable};
use cairnfs_replication::CheckpointStatus;

use super::{DRY_RUN, Outcome, Report, copies};
use crate::protocol::operations::files::{EditedFiles, FileEdit};
use crate::protocol::operations::gc::{GcPass, GcReport};
use crate::protocol::operations::policy::ignore::ChangedIgnoreRules;
use crate::protocol::operations::policy::{DefinedPolicy, PolicyChange, RemovedPolicy};
use crate::protocol::operations::settings::ChangedSettings;
use crate::protocol::operations::status::cluster::{Left, Promoted};

impl Report for EditedFiles {
    fn outcome(&self) -> Outcome {
        let path = &self.path;
        // The count includes the deleted path itself.
        let inside = self.entries.saturating_sub(1);
        Outcome::new(match (&self.edit, &self.to) {
            (FileEdit::CreateDirectory, _) => format!("Created the folder {path}."),
            (_, Some(to)) => format!("Renamed {path} to {to}."),
            _ if inside == 0 => format!("Deleted {path}."),
            _ => format!("Deleted {path} and {} in it.", counted(inside, "entry", "entries")),
        })
    }
}

fn unknown_backend_warnings(ids: &[String]) -> impl Iterator<Item = String> {
    ids.iter().map(|id| {
        format!("the volume has no backend `{}` (`cairn backend list` shows them)", printable(id))
    })
}

impl Report for PolicyChange {
    fn outcome(&self) -> Outcome {
        match self {
            Self::Preview(preview) => {
                let policy = printable(&preview.policy);
                let mut outcome = Outcome::new(format!("The volume's policy would be: {policy}"));
                outcome.lines.push(format!(
                    "It would create {} ({}) and release {}.",
                    copies(preview.copies_to_make),
                    ByteSize(preview.bytes_to_send),
                    copies(preview.copies_to_give_up)
                ));
                outcome.notes.push(DRY_RUN.to_owned());
                outcome
                    .with_warnings(preview.last_copy_warning())
                    .with_warnings(preview.unmet_target.clone())
            }
            Self::Path(change) => {
                let path = change.path.trim_start_matches('/');
                let summary = if change.set.is_empty() {
                    format!("/{path} now inherits its policy: {}", change.policy)
                } else {
                    format!("Set the policy of /{path}: {}", change.policy)
                };
                Outcome::new(summary)
                    .with_warnings(unknown_backend_warnings(&change.unknown_backends))
                    .with_warnings(change.warning.clone())
                    .with_warnings(change.unmet_target.clone())
            }
            Self::Volume(change) => {
                let overridden = change.root_policy.as_ref().map(|policy| {
                    format!(
                        "a rule on / overrides it, so files get {policy}; remove that rule with \
                         `cairn policy set '' /`"
                    )
                });
                Outcome::new(format!("Set the volume's policy: {}", change.policy))
                    .with_warnings(change.warning.clone())
                    .with_warnings(change.unmet_target.clone())
                    .with_warnings(overridden)
            }
        }
    }
}

impl Report for DefinedPolicy {
    fn outcome(&self) -> Outcome {
        let verb = if self.changed { "Updated" } else { "Defined" };
        Outcome::new(format!("{verb} the policy {}: {}", self.name, self.policy))
            .with_warnings(unknown_backend_warnings(&self.unknown_backends))
            .with_warnings(self.unmet_target.clone())
    }
}

impl Report for RemovedPolicy {
    fn outcome(&self) -> Outcome {
        Outcome::new(format!("Removed the policy {}.", self.name))
    }
}

impl Report for ChangedIgnoreRules {
    fn outcome(&self) -> Outcome {
        let mut lines = Vec::new();
        for (verb, rules) in [("Added", &self.added), ("Removed", &self.removed)] {
            if !rules.is_empty() {
                lines.push(format!("{verb} {}.", counted(rules.len() as u64, "rule", "rules")));
            }
        }
        if lines.is_empty() {
            lines.push("The volume has these rules already.".to_owned());
        }

        if self.unprotected_files > 0 {
            let files = counted(self.unprotected_files, "file is", "files are");
            lines.push(format!(
                "{files} no longer protected ({}).",
                ByteSize(self.unprotected_bytes)
            ));
        }
        if self.removed.iter().any(|rule| rule.files > 0) {
            lines.push(
                "Files that no rule matches now are replicated in the background.".to_owned(),
            );
        }
        Outcome { lines, ..Outcome::default() }
    }
}

impl Report for ChangedSettings {
    fn outcome(&self) -> Outcome {
        let mut outcome = Outcome::new("Saved the settings.");
        let deferred = self.at_next_mount.iter();
        outcome.lines.extend(deferred.map(|key| format!("{key} applies at the next mount.")));
        outcome.with_warnings(self.warning.clone())
    }
}

impl Report for CheckpointStatus {
    fn outcome(&self) -> Outcome {
        let locations: Vec<&str> = self.places.iter().map(BackendId::as_str).collect();
        let mut outcome = Outcome::new(format!(
            "Checkpoint {} includes every change and has {} ({}).",
            self.sequence,
            copies(self.copies.into()),
            locations.join(", ")
        ));
        outcome.lines.extend(self.cid.as_ref().map(|cid| format!("CID: {cid}")));
        outcome
    }
}

impl Report for GcReport {
    fn outcome(&self) -> Outcome {
        let mut unreferenced = 0;
        let mut deleted = 0;
        for pass in &self.locations {
            let (dead_bytes, deleted_bytes) = match pass {
                GcPass::Failed { .. } => continue,
                GcPass::Local(local) => (local.dead_bytes, local.deleted_bytes),
                GcPass::Backend { collected, .. } => {
                    (collected.dead_bytes, collected.deleted_bytes)
                }
            };
            unreferenced += dead_bytes;
            deleted += deleted_bytes;
        }

        let summary = format!(
            "Found {} of unreferenced data, and deleted {}.",
            ByteSize(unreferenced),
            ByteSize(deleted)
        );
        let failure = if self.locations.iter().all(|pass| matches!(pass, GcPass::Failed { .. })) {
            Some(failed("no location could be scanned"))
        } else {
            self.unfinished.as_ref().map(|text| Error::new(ErrorCode::Degraded, text))
        };
        Outcome { failure, ..Outcome::new(summary) }
    }
}

impl Report for Promoted {
    fn outcome(&self) -> Outcome {
        let leader = printable(&self.leader);
        Outcome::new(format!("Node \"{leader}\" is the leader, in epoch {}.", self.epoch))
    }
}

impl Report for Left {
    fn outcome(&self) -> Outcome {
        let consequence = match (self.had_store, self.is_mounted) {
            (true, true) => " Its store is no longer used; unmount the node.",
            (true, false) => " Its store is no longer used.",
            (false, true) => " Its mount is now a read-only follower.",
            (false, false) => "",
        };
        Outcome::new(format!(
            "Node \"{}\" has left the cluster.{consequence}",
            printable(&self.node)
        ))
    }
}
