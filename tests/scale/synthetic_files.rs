//! Adds files to a volume that is not mounted, without their data, for `scripts/bench traffic`.
//!
//! Usage: `synthetic_files VOLUME BACKEND`. Each line of the standard input describes a content that
//! the backend already holds: its CID, size, cumulative size and number of blocks. The file of line
//! `n` is named `<n / 1000>/<n>`.

use std::io::BufRead;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::{BackendId, FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::{
    ContentCommit, ContentRecord, CopyRecord, CopyState, EmbeddedEngine, Namespace, NewNode,
    PinState, VerifyMethod,
};

const FILES_PER_DIRECTORY: usize = 1000;
const ENGINE_CACHE_BYTES: u64 = 256 << 20;

fn new_node(kind: FileKind, now: Timestamp) -> NewNode {
    NewNode {
        kind,
        mode: 0o755,
        umask: None,
        uid: rustix::process::getuid().as_raw(),
        gid: rustix::process::getgid().as_raw(),
        rdev: 0,
        target: Vec::new(),
        now,
    }
}

fn commit_of(
    line: &str,
    ino: Ino,
    version: u64,
    copy: &CopyRecord,
) -> anyhow::Result<ContentCommit> {
    let [root, size, tsize, blocks] = line.split(' ').collect::<Vec<_>>()[..] else {
        bail!("`{line}` does not have four fields");
    };
    let size = size.parse()?;
    let record = ContentRecord {
        size,
        tsize: tsize.parse()?,
        blocks: blocks.parse()?,
        refs: 0,
        profile: String::new(),
        min: 1,
        target: 1,
        max: 1,
        pin: PinState::AtTarget,
        copies: vec![copy.clone()],
        holes: 0,
        policies: Vec::new(),
        created_s: copy.at.seconds,
        accessed_s: 0,
        ignored_refs: 0,
    };

    let root = Some(root.parse()?);
    Ok(ContentCommit {
        ino,
        version,
        root,
        record,
        shared: false,
        enqueue: false,
        size,
        mtime: copy.at,
    })
}

fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let volume = arguments.next().context("the volume is missing")?;
    let backend: BackendId = arguments.next().context("the backend is missing")?.parse()?;
    let now = SystemClock.now();
    let copy =
        CopyRecord { backend, state: CopyState::Verified, at: now, method: VerifyMethod::Service };
    let engine = EmbeddedEngine::open(&Path::new(&volume).join("meta"), ENGINE_CACHE_BYTES)?;
    let namespace = Namespace::open(Arc::new(engine), now)?;
    let create = |parent: Ino, number: usize, kind: FileKind| -> anyhow::Result<_> {
        Ok(namespace.create(parent, &Name::new(number.to_string())?, &new_node(kind, now))?)
    };

    let mut lines = std::io::stdin().lock().lines().enumerate().peekable();
    while let Some(&(first, _)) = lines.peek() {
        let directory = create(Ino::ROOT, first / FILES_PER_DIRECTORY, FileKind::Directory)?.ino;
        let mut commits = Vec::new();
        for (number, line) in lines.by_ref().take(FILES_PER_DIRECTORY) {
            let ino = create(directory, number, FileKind::File)?.ino;
            commits.push(commit_of(&line?, ino, namespace.inode(ino)?.version, &copy)?);
        }
        ensure!(!namespace.commit_contents(&commits)?.contains(&false), "a commit was refused");
    }

    namespace.engine().persist()?;
    Ok(())
}
