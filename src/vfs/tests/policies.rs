//! Tests that pins follow the policies of the directories that contain their files.
//!
//! After a policy change, a background walk of the tree updates the existing pins.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::RenameMode;
use cairnfs_replication::expression;

use super::support::volume::{Storage, TestVolume};
use crate::{OpenOptions, Vfs};

const POLICY: &str = "min=1,target=1,max=5,level=LOCAL_DURABILITY";
const TIMEOUT: Duration = Duration::from_secs(30);

fn name(text: &str) -> Name {
    Name::new(text.as_bytes()).unwrap()
}

fn create(vfs: &Vfs, parent: Ino, text: &str, kind: FileKind) -> Ino {
    vfs.make(parent, &name(text), kind, (0o755, 0), (0, 0), b"").unwrap().ino
}

fn write(vfs: &Vfs, ino: Ino, data: &[u8]) {
    let handle = vfs.open_file(ino, OpenOptions { write: true, ..OpenOptions::default() }).unwrap();
    vfs.write(handle, 0, data).unwrap();
    vfs.release(handle).unwrap();
}

/// Returns the replica target of a file's pin, and the rules behind its policy numbers.
fn requested_policy(vfs: &Vfs, ino: Ino) -> (u8, Vec<String>) {
    let root = vfs.namespace().inode(ino).unwrap().content.unwrap();
    let record = vfs.namespace().content(&root).unwrap().unwrap();
    let policy_table = vfs.shared.replicator.policies();
    let rules = record.policies.iter().map(|n| policy_table.expression_of(*n).unwrap()).collect();
    assert_eq!(record.target, policy_table.of(&record.policies).target);
    (record.target, rules)
}

#[track_caller]
fn wait_for_walks(vfs: &Vfs) {
    let start = Instant::now();
    let pace = Shutdown::default();
    while !vfs.namespace().policies.walks_due().unwrap().is_empty() {
        assert!(start.elapsed() < TIMEOUT, "the walk did not finish");
        assert!(!pace.wait(Duration::from_millis(1)));
    }
}

#[test]
fn interrupted_walk_resumes_at_next_mount() {
    let mut volume = TestVolume::new(Storage::Simulated, POLICY, 1024, 64 << 20);
    let vfs = volume.vfs();
    let dir = create(vfs, Ino::ROOT, "dir", FileKind::Directory);
    let deep = create(vfs, dir, "deep", FileKind::Directory);
    let files = [create(vfs, dir, "a", FileKind::File), create(vfs, deep, "b", FileKind::File)];
    for (n, file) in files.iter().enumerate() {
        write(vfs, *file, &[u8::try_from(n).unwrap(); 100]);
    }
    vfs.commit_all().unwrap();
    assert_eq!(requested_policy(vfs, files[0]), (1, vec![]));

    // Simulate a crash right after the transaction.
    vfs.namespace().policies.set_policy(dir, "target=3").unwrap();
    vfs.namespace().engine().persist().unwrap();
    volume.kill();

    let vfs = volume.vfs();
    wait_for_walks(vfs);
    for file in files {
        assert_eq!(requested_policy(vfs, file), (3, vec!["target=3".to_owned()]));
    }
}

#[test]
fn walk_during_rule_change_uses_stored_rules() {
    let volume = TestVolume::new(Storage::Simulated, POLICY, 1024, 64 << 20);
    let vfs = volume.vfs();
    let dir = create(vfs, Ino::ROOT, "dir", FileKind::Directory);
    let files = [create(vfs, dir, "a", FileKind::File), create(vfs, dir, "b", FileKind::File)];
    for (n, file) in files.iter().enumerate() {
        write(vfs, *file, &[u8::try_from(n).unwrap(); 100]);
    }
    vfs.commit_all().unwrap();
    assert_eq!(vfs.policy_of(dir).unwrap().target, 1, "the cached policy is updated");

    // The state right after the transaction, before the caches are invalidated.
    vfs.namespace().policies.set_policy(dir, "target=3").unwrap();
    vfs.converge(files[0], &mut |_| {}).unwrap();
    assert_eq!(requested_policy(vfs, files[0]), (3, vec!["target=3".to_owned()]), "a single file");

    vfs.converge(dir, &mut |_| {}).unwrap();
    assert_eq!(
        requested_policy(vfs, files[1]),
        (3, vec!["target=3".to_owned()]),
        "a whole directory"
    );
}

#[test]
fn concurrent_commits_get_latest_policy() {
    let volume = TestVolume::new(Storage::Simulated, POLICY, 1024, 64 << 20);
    let vfs = volume.vfs();
    let dir = create(vfs, Ino::ROOT, "dir", FileKind::Directory);
    let is_done = AtomicBool::new(false);
    let files: Vec<Ino> = std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut files = Vec::new();
            for n in 0..60 {
                let file = create(vfs, dir, &format!("f{n}"), FileKind::File);
                write(vfs, file, format!("{n} of {dir}").as_bytes());
                vfs.commit_all().unwrap();
                files.push(file);
            }
            is_done.store(true, Ordering::Release);
            files
        });

        let mut n = 0;
        while !is_done.load(Ordering::Acquire) {
            n += 1;
            vfs.set_policy_at(dir, &format!("target={}", n % 4 + 1)).unwrap();
            let moved = format!("f{}", n % 60);
            for (from, to) in [(dir, Ino::ROOT), (Ino::ROOT, dir)] {
                // The file may not exist yet, or may be busy.
                let from = (from, &name(&moved));
                let to = (to, &name(&moved));
                vfs.rename(from, to, RenameMode::NoReplace).unwrap_or(());
            }
        }

        vfs.set_policy_at(dir, "target=5").unwrap();
        writer.join().unwrap()
    });

    vfs.commit_all().unwrap();
    wait_for_walks(vfs);
    for file in files {
        let inside = vfs.namespace().inode(file).unwrap().parent == dir;
        let expected =
            if inside { (5, vec![expression("", &["target=5".into()])]) } else { (1, vec![]) };
        assert_eq!(requested_policy(vfs, file), expected, "{file}");
    }
}

#[test]
fn only_root_walk_lowers_shared_content_policy() {
    let volume = TestVolume::new(Storage::Simulated, POLICY, 1024, 64 << 20);
    let vfs = volume.vfs();
    let a = create(vfs, Ino::ROOT, "a", FileKind::Directory);
    let b = create(vfs, Ino::ROOT, "b", FileKind::Directory);
    vfs.set_policy_at(a, "target=4").unwrap();
    vfs.set_policy_at(b, "min=2,target=2").unwrap();
    let file_in_a = create(vfs, a, "f", FileKind::File);
    let file_in_b = create(vfs, b, "f", FileKind::File);
    for file in [file_in_a, file_in_b] {
        write(vfs, file, b"the same in both");
    }

    vfs.commit_all().unwrap();
    let both = vec!["target=4".to_owned(), "min=2,target=2".to_owned()];
    assert_eq!(requested_policy(vfs, file_in_a), (4, both.clone()));

    vfs.set_policy_now(a, "", &mut |_| {}).unwrap();
    assert_eq!(requested_policy(vfs, file_in_a).0, 4, "content shared with b keeps its target");

    vfs.converge(Ino::ROOT, &mut |_| {}).unwrap();
    assert_eq!(requested_policy(vfs, file_in_a), (2, vec![String::new(), both[1].clone()]));

    // A pin used by a single file gets its exact policy immediately.
    vfs.unlink(a, &name("f")).unwrap();
    vfs.set_policy_now(b, "target=3", &mut |_| {}).unwrap();
    assert_eq!(requested_policy(vfs, file_in_b), (3, vec!["target=3".to_owned()]));
}
