//! Tables of facts, and the verdicts that they must get.

use cairnfs_base::types::Timestamp;

use super::facts::{BackendFacts, SafetyFacts};
use super::verdict::{conditions, coverage, is_due_to_unplugged_disks};
use crate::protocol::operations::status::safety::{ConditionKind, Following};

type Change = fn(&mut SafetyFacts);

/// Returns the facts of ten files that are all on one backend, after `change`.
fn facts_with(change: Change) -> SafetyFacts {
    let backend = BackendFacts {
        id: "usb".parse().unwrap(),
        is_remote: true,
        is_off_machine: false,
        is_past_grace_period: false,
        is_unplugged: false,
        has_every_change: true,
        lacks_first_checkpoint: false,
        is_being_checked: false,
        is_wiped: false,
        is_out_of_sync: false,
        missing_files: 0,
        omitted_files: 0,
        recovery_checked: None,
        recovery_problem: None,
        last_complete_restore_point: Some(Timestamp::default()),
    };

    let mut facts = SafetyFacts {
        backends: vec![backend],
        has_content: true,
        total_files: 10,
        ..SafetyFacts::default()
    };
    change(&mut facts);
    facts
}

fn follow(facts: &mut SafetyFacts, lag_ms: u64, problem: Option<&str>) {
    let problem = problem.map(str::to_owned);
    facts.following = Some(Following { sequence: 1, lag_ms: Some(lag_ms), problem });
}

fn unplug_with_changes(facts: &mut SafetyFacts) {
    facts.has_unplugged_disk = true;
    facts.backends[0].is_unplugged = true;
    facts.backends[0].has_every_change = false;
}

#[test]
fn each_fact_that_denies_ok_has_its_condition() {
    let table: [(Change, &str, &str); 23] = [
        (|facts| facts.on_machine_files = 2, "no_off_machine_copy", "2 files"),
        (|facts| facts.has_off_machine_destination = true, "no_off_machine_copy", "changes"),
        (|facts| facts.fence_reason = Some("taken over".into()), "fenced", "taken over"),
        (|facts| facts.conflicts = 2, "conflict", "2 conflicts"),
        (|facts| facts.unreadable_files = 1, "unreadable_files", "no reachable copy"),
        (|facts| facts.damaged_files = 1, "unreadable_files", "damaged"),
        (|facts| facts.backends[0].has_every_change = false, "checkpoint_not_replicated", "yet"),
        (
            |facts| facts.backends[0].is_past_grace_period = true,
            "checkpoint_not_replicated",
            "unreachable",
        ),
        (unplug_with_changes, "checkpoint_not_replicated", "only on this machine"),
        (|facts| facts.local_only_files = 3, "local_only_files", "3 files"),
        (|facts| facts.backends[0].is_remote = false, "local_only_files", "no backend"),
        (|facts| facts.backends.clear(), "local_only_files", "no backend"),
        (|facts| facts.has_local_syncs = true, "local_syncs", "synced"),
        (|facts| facts.overdue_files = 1, "open_files_overdue", "overdue"),
        (|facts| facts.backend_with_newer_changes = "usb".parse().ok(), "behind", "newer changes"),
        (|facts| follow(facts, 15_000, Some("no route")), "behind", "no route"),
        (|facts| facts.is_standby = true, "behind", "leader"),
        (|facts| facts.unreplayed_files = 1, "behind", "journal"),
        (|facts| facts.journal_error = Some("EIO".into()), "behind", "EIO"),
        (
            |facts| facts.unchecked_backend = "usb".parse().ok(),
            "backend_unchecked",
            "being checked",
        ),
        (
            |facts| facts.backends[0].lacks_first_checkpoint = true,
            "backend_unchecked",
            "no checkpoint",
        ),
        (
            |facts| facts.backends[0].recovery_problem = Some("rot".into()),
            "recovery_check_failed",
            "rot",
        ),
        (|facts| facts.is_block_check_pending = true, "recovery_unverified", "blocks"),
    ];

    for (row, (change, kind, words)) in table.into_iter().enumerate() {
        let found = conditions(&facts_with(change));
        let kinds: Vec<&str> = found.iter().map(|condition| condition.kind.as_str()).collect();
        assert_eq!(kinds, [kind], "row {row}");
        assert!(found[0].detail.contains(words), "row {row}: {}", found[0].detail);
    }
}

#[test]
fn harmless_facts_have_no_condition() {
    let table: [Change; 6] = [
        |_| {},
        |facts| *facts = SafetyFacts::default(),
        |facts| facts.backends[0].is_unplugged = true,
        |facts| follow(facts, 14_999, Some("no route")),
        |facts| {
            follow(facts, 0, None);
            facts.local_only_files = 1;
            facts.backends[0].has_every_change = false;
        },
        |facts| {
            let lagging = BackendFacts { has_every_change: false, ..facts.backends[0].clone() };
            facts.backends.push(lagging);
        },
    ];
    for (row, change) in table.into_iter().enumerate() {
        assert_eq!(conditions(&facts_with(change)), [], "row {row}");
    }
}

#[test]
fn backend_is_complete_or_whole_only_if_a_recovery_would_work() {
    // Each row has the files that count, and the files that wait if it is whole.
    let table: [(Change, u64, Option<u64>); 9] = [
        (|facts| facts.backends[0].missing_files = 4, 6, Some(4)),
        (|facts| facts.backends[0].has_every_change = false, 10, Some(0)),
        (|facts| facts.has_local_syncs = true, 10, Some(0)),
        (|facts| facts.backends[0].is_being_checked = true, 10, Some(0)),
        (|facts| facts.backends[0].is_out_of_sync = true, 10, Some(0)),
        (|facts| facts.backends[0].is_past_grace_period = true, 0, Some(0)),
        (|facts| facts.backends[0].is_wiped = true, 0, None),
        (|facts| facts.backends[0].recovery_problem = Some("rot".into()), 10, None),
        (
            |facts| {
                facts.backends[0].missing_files = 10;
                facts.backends[0].last_complete_restore_point = None;
            },
            0,
            None,
        ),
    ];

    for (row, (change, files, waiting)) in table.into_iter().enumerate() {
        let facts = facts_with(change);
        let found = coverage(&facts, &facts.backends[0]);
        let whole = found.whole.map(|whole| whole.waiting_files);
        assert_eq!((found.complete, found.files, whole), (false, files, waiting), "row {row}");
    }

    let healthy = facts_with(|_| {});
    assert!(coverage(&healthy, &healthy.backends[0]).complete);
}

#[test]
fn only_what_an_unplugged_disk_explains_waits_for_it() {
    let mut facts = facts_with(unplug_with_changes);
    assert!(is_due_to_unplugged_disks(&facts, ConditionKind::CheckpointNotReplicated));
    assert!(is_due_to_unplugged_disks(&facts, ConditionKind::UnreadableFiles));
    assert!(!is_due_to_unplugged_disks(&facts, ConditionKind::Conflict));

    facts.lost_files = 1;
    assert!(!is_due_to_unplugged_disks(&facts, ConditionKind::UnreadableFiles));

    facts.has_unplugged_disk = false;
    assert!(!is_due_to_unplugged_disks(&facts, ConditionKind::CheckpointNotReplicated));
}
