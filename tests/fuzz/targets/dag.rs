//! Fuzzes import traversal and limits with DAGs that have valid hashes, which mutating an archive
//! never produces. The input is a list of nodes, each linking to earlier ones.

#![no_main]

#[path = "../../program/archive/limits/dag.rs"]
mod dag;

use cairnfs_archive::Archive;
use cairnfs_base::types::Cid;

#[derive(Clone, Copy)]
struct Built {
    cid: Cid,
    size: u64,
    /// Directory entries under this node, counting repetitions.
    entries: u64,
    /// Like `entries`, but also counting shards.
    work: u64,
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let mut dag = dag::Dag::default();
    let mut root = Built { cid: dag.raw(b"x"), size: 1, entries: 0, work: 0 };
    let mut built = vec![root];
    for &[kind, first, second, count] in input.as_chunks().0.iter().take(80) {
        let pick = |back: u8| built[built.len() - 1 - usize::from(back) % built.len()];
        let children: Vec<Built> =
            (0..count % 32).map(|n| pick(if n == 0 { second } else { first })).collect();
        let mut links: Vec<(String, Cid)> =
            children.iter().enumerate().map(|(n, child)| (format!("{n}"), child.cid)).collect();
        let sum = |of: fn(&Built) -> u64| children.iter().map(of).fold(0, u64::saturating_add);
        let entries = sum(|child| child.entries);
        let work = sum(|child| child.work);
        let len = links.len() as u64;
        let leaf = |cid, size| Built { cid, size, entries: 0, work: 0 };
        let directory = |cid, names: u64| {
            let entries = entries.saturating_add(names);
            let work = work.saturating_add(len);
            Built { cid, size: 0, entries, work }
        };
        root = match kind % 6 {
            0 => leaf(dag.raw(&vec![first; count.into()]), count.into()),
            1 => leaf(dag.symlink(&[first, second]), 0),
            2 => {
                let parts: Vec<_> = children.iter().map(|part| (part.cid, part.size)).collect();
                leaf(dag.file(&parts), sum(|part| part.size))
            }
            3 => directory(dag.directory(links), len),
            4 => directory(dag.shard(&links), len),
            _ => {
                links.iter_mut().for_each(|(name, _)| name.clear());
                directory(dag.shard(&links), 0)
            }
        };
        built.push(root);
    }
    let spool = tempfile::tempdir().unwrap();
    let read = Archive::read(&mut &dag.car(&[root.cid])[..], spool.path(), &mut |_| {});
    let Ok(archive) = read else { return };
    // Between these bounds, planning is allowed but too slow to fuzz.
    if root.work > 8_000_000 {
        assert!(archive.plan().is_err());
    } else if root.work < 2000
        && let Ok(plan) = archive.plan()
    {
        assert_eq!(plan.entries.len() as u64, root.entries);
    }
});
