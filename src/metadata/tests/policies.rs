//! Tests of policy numbers and pending policy walks.

use std::ops::ControlFlow;

use cairnfs_base::types::{FileKind, Ino};

use super::{at, embedded, name, node, on_both_engines, tree_over};
use crate::{RenameMode, merge_policies};

#[test]
fn setting_policy_schedules_walk_atomically() {
    on_both_engines(|tree| {
        let dir = tree.create(Ino::ROOT, &name("d"), &node(FileKind::Directory)).unwrap().ino;
        assert_eq!(tree.policies.walks_due().unwrap(), []);

        tree.policies.set_policy(dir, "archive,min=3").unwrap();
        let due = tree.policies.walks_due().unwrap();
        assert_eq!(due.iter().map(|(ino, _)| *ino).collect::<Vec<_>>(), [dir]);

        // A request made during a walk keeps it pending.
        tree.request_walk(dir).unwrap();
        let (_, first_token) = due[0];
        tree.policies.walk_done(dir, first_token).unwrap();
        let still_due = tree.policies.walks_due().unwrap();
        let [(_, second_token)] = still_due[..] else { panic!("{still_due:?}") };
        assert_ne!(second_token, first_token);

        tree.policies.walk_done(dir, second_token).unwrap();
        assert_eq!(tree.policies.walks_due().unwrap(), []);

        let mut policies = Vec::new();
        tree.each_policy(&mut |ino, text| {
            policies.push((ino, text.to_owned()));
            ControlFlow::Continue(())
        })
        .unwrap();
        assert_eq!(policies, [(dir, "archive,min=3".to_owned())]);
    });
}

#[test]
fn only_cross_policy_rename_leaves_walk_after_crash() {
    let dir = tempfile::tempdir().unwrap();
    let moved = {
        let engine = embedded(dir.path());
        let tree = tree_over(std::sync::Arc::clone(&engine));
        let create_directory = |text: &str| {
            tree.create(Ino::ROOT, &name(text), &node(FileKind::Directory)).unwrap().ino
        };
        let destination = create_directory("to");
        let with_walk = create_directory("one");
        let without_walk = create_directory("other");

        let move_into_destination = |text: &str, walk| {
            let entry = name(text);
            let mode = RenameMode::Replace;
            tree.rename_and_walk((Ino::ROOT, &entry), (destination, &entry), mode, at(5), walk)
                .unwrap();
        };
        move_into_destination("one", true);
        move_into_destination("other", false);
        assert_ne!(with_walk, without_walk);

        tree.keep_policy(7, "archive").unwrap();
        tree.note_policies(99).unwrap();
        engine.persist().unwrap();
        with_walk
    };

    let tree = tree_over(embedded(dir.path()));
    let due: Vec<Ino> =
        tree.policies.walks_due().unwrap().into_iter().map(|(ino, _)| ino).collect();
    assert_eq!(due, [moved]);
    assert_eq!(tree.policy_expressions().unwrap(), [(7, "archive".to_owned())]);
    assert_eq!(tree.noted_policies().unwrap(), Some(99));
}

#[test]
fn volume_policy_is_numbered_only_alongside_others() {
    for (a, b, expected) in [
        (&[][..], &[][..], &[][..]),
        (&[], &[5], &[0, 5]),
        (&[5], &[], &[0, 5]),
        (&[0, 5], &[3, 5], &[0, 3, 5]),
        (&[5], &[5], &[5]),
        (&[5], &[3], &[3, 5]),
    ] {
        let mut merged = a.to_vec();
        merge_policies(&mut merged, b);
        assert_eq!(merged, expected, "{a:?} and {b:?}");
    }
}

#[test]
fn changed_settings_trigger_checkpoint() {
    on_both_engines(|tree| {
        let token = tree.snapshot_rows(false, &mut |_| Ok(())).unwrap();
        tree.clear_marks(&token).unwrap();
        assert!(!tree.has_marks().unwrap());

        tree.note_policies(1).unwrap();
        assert!(tree.has_marks().unwrap());
    });
}
