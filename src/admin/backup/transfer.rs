//! Export and import of CAR archives.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use super::interruption::Interruption;
use crate::admin::error::{Error, failed};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::archive::{
    self, Allowance, Archive, ArchiveError, ExportReport, ImportNode, Step, Tree,
};
use crate::content::{DirectoryEntry, Link, Profile, build_directory};
use crate::metadata::{Change, NewNode, SetAttributes, TreeView};
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::archive::{
    Export, ExportBackend, ExportedBackend, ExportedTree, Import, ImportedTree,
};
use crate::replication::Wanted;
use crate::runtime::{Streamed, failpoint, pipeline};
use crate::store::PackTicket;
use crate::types::{BackendId, Block, Cid, FileKind, Ino, Name};
use crate::vfs::{GraftContent, HIDDEN, Making};
use crate::volume::Volume;
use crate::volume::lookup::{known_backend, resolve, split_path, vfs_failure};
use crate::volume::spool::Spool;

pub(crate) const OPERATIONS: &[Registered] =
    &[register::<Export>(), register::<ExportBackend>(), register::<Import>()];

/// Size in bytes of each batch of blocks that an import appends to the store.
const IMPORT_BATCH: usize = 4 << 20;
/// Number of directory entries between progress reports.
const PROGRESS_EVERY: u64 = 256;
/// Number of rows read per page.
const PAGE: usize = 1024;
/// Maximum number of pins per directory in a backend export.
const PINS_PER_DIRECTORY: usize = 10_000;

/// The file that an archive is read from or written to.
struct ArchiveFile {
    file: File,
    /// The client's file descriptor in `/proc`. It disappears when the client exits.
    client: Option<PathBuf>,
}

/// Opens a file descriptor of the client process through `/proc`. This is permitted because the
/// control socket admits only the daemon's own user.
fn client_file(pid: i32, fd: i32, write: bool) -> Result<ArchiveFile, Error> {
    let path = PathBuf::from(format!("/proc/{pid}/fd/{fd}"));
    // An import that waits for a pipe must still notice an interruption.
    let flags = if write { 0 } else { libc::O_NONBLOCK };
    let opened = File::options().read(!write).write(write).custom_flags(flags).open(&path);
    let file =
        opened.map_err(|e| failed(format!("cannot open the client's file: {e}")).caused_by(e))?;
    Ok(ArchiveFile { file, client: Some(path) })
}

fn archive_error(error: ArchiveError) -> Error {
    let code = if error.is_damage() { ErrorCode::Damaged } else { ErrorCode::Failed };
    Error::from_source(code, error)
}

impl Operation for Export {
    fn run(
        self,
        Context { volume, client, progress, .. }: Context<'_>,
    ) -> Result<ExportedTree, Error> {
        let Self { path, fd, version, metadata } = self;
        let out = client_file(client, fd, true)?;
        let (ino, display_path) = resolve(volume, &path)?;
        // Block garbage collection, so that the tree stays readable even if files are removed.
        let _hold = volume.store.hold();
        volume.vfs.forget_directory_cids();
        let link = volume.vfs.link_of(ino).map_err(|e| vfs_failure(e, &display_path))?;
        let mut roots = vec![link.cid];
        let mut unrestored_rules = 0;
        if metadata {
            let rows = subtree_rows(volume, ino)?;
            unrestored_rules = count_rules(volume, &rows)?;
            let spool = Spool::new(&volume.dir).map_err(failed)?;
            let (root, blocks) =
                archive::encode_metadata(&rows, spool.path()).map_err(archive_error)?;
            volume.store.append(&blocks).map_err(failed)?;
            roots.push(root);
        }
        let report = write(volume, &roots, out.file, version, progress)?;
        Ok(ExportedTree {
            path: display_path,
            cid: link.cid.to_string(),
            roots: roots.iter().map(ToString::to_string).collect(),
            blocks: report.blocks,
            bytes: report.bytes,
            car_version: version,
            unrestored_rules,
        })
    }
}

/// The root is a directory of files named by CID, split into subdirectories of
/// [`PINS_PER_DIRECTORY`] entries if necessary. Each block is read from the fastest location.
impl Operation for ExportBackend {
    fn run(
        self,
        Context { volume, client, progress, .. }: Context<'_>,
    ) -> Result<ExportedBackend, Error> {
        let Self { id, fd, version } = self;
        let out = client_file(client, fd, true)?;
        let id = if id == "local" { BackendId::local() } else { known_backend(volume, &id)? };
        let _hold = volume.store.hold();
        let (mut subdirectories, mut entries) = (Vec::new(), Vec::new());
        let (mut after, mut contents) = (None, 0u64);
        loop {
            let page = volume.namespace.contents_page(after.as_ref(), PAGE).map_err(failed)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (root, record) in page {
                if record.refs == 0 || record.good_copies().all(|copy| copy.backend != id) {
                    continue;
                }
                if entries.len() == PINS_PER_DIRECTORY {
                    let name = format!("{:06}", subdirectories.len());
                    let link = directory(volume, std::mem::take(&mut entries))?;
                    subdirectories.push(DirectoryEntry { name, link });
                }
                contents += 1;
                let link = Link { cid: root, size: record.size, tsize: record.tsize };
                entries.push(DirectoryEntry { name: root.to_string(), link });
            }
            progress(ProgressReport { what: "pins found".into(), done: contents, total: None });
        }
        if contents == 0 {
            let text = format!("nothing to export: {id} holds no good copies");
            return Err(Error::new(ErrorCode::NotFound, text));
        }
        let top = if subdirectories.is_empty() {
            directory(volume, entries)?
        } else {
            let name = format!("{:06}", subdirectories.len());
            subdirectories.push(DirectoryEntry { name, link: directory(volume, entries)? });
            directory(volume, subdirectories)?
        };
        let report = write(volume, &[top.cid], out.file, version, progress)?;
        Ok(ExportedBackend {
            id: id.to_string(),
            cid: top.cid.to_string(),
            contents,
            blocks: report.blocks,
            bytes: report.bytes,
            car_version: version,
        })
    }
}

impl Operation for Import {
    fn run(
        self,
        Context { volume, client, progress, .. }: Context<'_>,
    ) -> Result<ImportedTree, Error> {
        import_archive(volume, &self.path, client_file(client, self.fd, false)?, progress)
    }
}

/// Builds a directory DAG. Its nodes stay in the local store until garbage collection removes them.
fn directory(volume: &Volume, entries: Vec<DirectoryEntry>) -> Result<Link, Error> {
    let profile: Profile = volume.identity.profile.parse().map_err(failed)?;
    let mut blocks = Vec::new();
    let link = build_directory(&profile, entries, &mut |cid, data| {
        blocks.push(Block { cid, data });
        Ok(())
    });
    let link = link.map_err(failed)?;
    volume.store.append(&blocks).map_err(failed)?;
    Ok(link)
}

fn write(
    volume: &Volume,
    roots: &[Cid],
    file: File,
    version: u8,
    progress: Progress<'_>,
) -> Result<ExportReport, Error> {
    let mut out = BufWriter::with_capacity(1 << 20, Streamed::new(&file));
    let replicator = &volume.replicator;
    let mut prefetch = |id: &Cid, len: Option<u64>| {
        // Ignore prefetch errors; the actual read reports them.
        if !replicator.is_here(id).unwrap_or(true) {
            let wanted = Wanted::new(*id);
            let bytes = len.unwrap_or(wanted.bytes);
            replicator.ahead(&Wanted { bytes, ..wanted }, true);
        }
    };
    let report = archive::export_measured(
        &mut out,
        version,
        roots,
        (&mut |id| replicator.fetch(id).map_err(|e| archive::io_error(&e)), &mut prefetch),
        &mut |written| {
            let (what, done, total) = match written.total_bytes {
                Some(total) => ("bytes exported", written.bytes, total),
                None => ("blocks exported", written.blocks, written.total_blocks),
            };
            progress(ProgressReport { what: what.into(), done, total: Some(total) });
        },
    )
    .map_err(archive_error)?;
    out.flush().map_err(failed)?;
    // Sync a regular file, and ignore the `EINVAL` that a pipe returns.
    match file.sync_all() {
        Err(e) if e.raw_os_error() != Some(rustix::io::Errno::INVAL.raw_os_error()) => {
            Err(failed(e))
        }
        _ => Ok(report),
    }
}

/// Counts the policies and quotas of the inodes among `rows`.
fn count_rules(volume: &Volume, rows: &[Change]) -> Result<u64, Error> {
    let view = TreeView::of(&volume.namespace).map_err(failed)?;
    let mut count = 0;
    for row in rows {
        if let Change::Inode(ino, Some(inode)) = row {
            let is_directory = inode.kind == FileKind::Directory;
            let has_quota = is_directory && view.quota(*ino).map_err(failed)?.is_some();
            count += u64::from(!inode.policy.is_empty()) + u64::from(has_quota);
        }
    }
    Ok(count)
}

/// Returns the metadata rows of the subtree rooted at `top`.
fn subtree_rows(volume: &Volume, top: Ino) -> Result<Vec<Change>, Error> {
    let mut rows = Vec::new();
    let mut seen = std::collections::HashSet::new();
    let mut stack = vec![top];
    while let Some(ino) = stack.pop() {
        if !seen.insert(ino) {
            continue;
        }
        let inode = volume.namespace.inode(ino).map_err(failed)?;
        if inode.has_xattrs {
            for name in volume.namespace.list_xattrs(ino).map_err(failed)? {
                let value = volume.namespace.get_xattr(ino, &name).map_err(failed)?;
                rows.push(Change::Xattr(ino, name, Some(value)));
            }
        }
        if inode.kind == FileKind::Directory {
            let mut after = 0;
            loop {
                let page = volume.namespace.read_directory(ino, after, 1024).map_err(failed)?;
                after = page.entries.last().map_or(after, |(_, dentry)| dentry.cookie);
                for (name, dentry) in page.entries {
                    stack.push(dentry.ino);
                    rows.push(Change::Dentry(ino, name, Some(dentry)));
                }
                if page.last {
                    break;
                }
            }
        }
        let mut inode = inode;
        if ino == top {
            // Marks the top of the exported tree.
            inode.parent = ino;
        }
        rows.push(Change::Inode(ino, Some(inode)));
    }
    Ok(rows)
}

/// Resolves a path that must not exist yet. Returns its parent, its name and a printable path.
pub(crate) fn resolve_new_entry(
    volume: &Volume,
    path: &[u8],
) -> Result<(Ino, Name, String), Failure> {
    let (mut names, display_path) = split_path(path)?;
    let name = names.pop().ok_or_else(|| {
        Failure::new(ErrorCode::Usage, "the destination must be a new path, not the root")
    })?;
    let parent = volume.vfs.resolve(&names).map_err(|e| vfs_failure(e, &display_path))?;
    if volume.vfs.lookup(parent, &name).is_ok() {
        let text = format!("{display_path} already exists and is not replaced; choose a new path");
        return Err(Failure::new(ErrorCode::Usage, text));
    }
    Ok((parent, name, display_path))
}

/// Atomically creates a tree at a path that does not exist.
///
/// `make` receives the parent directory and a hidden name, under which it builds the tree. The tree
/// is renamed on success, and removed after a failure or crash.
pub(crate) fn create_atomically<T>(
    volume: &Volume,
    path: &[u8],
    spool: Spool,
    make: impl FnOnce(&Making, (Ino, &Name)) -> Result<T, Error>,
) -> Result<(T, String), Error> {
    let (parent, name, display_path) = resolve_new_entry(volume, path)?;
    let hidden = format!("{HIDDEN}{}", uuid::Uuid::new_v4());
    spool.record(parent, &hidden).map_err(failed)?;
    failpoint::reach("daemon.import.recorded");
    let hidden = Name::new(hidden).map_err(failed)?;
    let builder = volume.vfs.begin_making(parent, &name);
    let finished = make(&builder, (parent, &hidden)).and_then(|made| {
        failpoint::reach("daemon.import.grafted");
        let (from, to) = ((parent, &hidden), (parent, &name));
        let rename = volume.vfs.rename(from, to, crate::metadata::RenameMode::NoReplace);
        rename.map_err(|e| vfs_failure(e, &display_path))?;
        drop(builder);
        failpoint::reach("daemon.import.named");
        // The tree must survive a power failure once success is reported.
        volume.namespace.engine().persist().map_err(failed)?;
        Ok(made)
    });
    if finished.is_err()
        && let Err(left) = volume.remove_import(parent, &hidden)
    {
        tracing::error!(%left, "cannot remove the partially created tree");
        spool.leave();
    }
    finished.map(|made| (made, display_path))
}

/// Imports a CAR archive at a new path. The tree becomes visible only when it is complete.
pub(crate) fn import(
    volume: &Volume,
    path: &[u8],
    file: File,
    progress: Progress<'_>,
) -> Result<ImportedTree, Failure> {
    Ok(import_archive(volume, path, ArchiveFile { file, client: None }, progress)?)
}

fn import_archive(
    volume: &Volume,
    path: &[u8],
    input: ArchiveFile,
    progress: Progress<'_>,
) -> Result<ImportedTree, Error> {
    // Fail early, before reading the whole archive.
    resolve_new_entry(volume, path)?;
    let ArchiveFile { file, client } = input;
    let interruption = Interruption::new(volume, client);
    let allowance = Allowance::new(volume.memory.budget, move || interruption.check());
    let spool = Spool::new(&volume.dir).map_err(failed)?;
    // A duplicate shares the file offset, which shows how much of a regular file has been read.
    let mut duplicate = file.try_clone().map_err(failed)?;
    let total = file.metadata().ok().filter(std::fs::Metadata::is_file).map(|meta| meta.len());
    let read = Archive::read_within(file, spool.path(), &allowance, &mut |blocks| {
        progress(match total.and_then(|_| std::io::Seek::stream_position(&mut duplicate).ok()) {
            Some(done) => ProgressReport { what: "bytes checked".into(), done, total },
            None => ProgressReport { what: "blocks checked".into(), done: blocks, total: None },
        });
    })
    .map_err(archive_error)?;
    let tree = Tree::of(&read).map_err(archive_error)?;
    let names = validate_tree(&tree, progress)?;
    // Block garbage collection: the blocks are unreferenced until the tree is grafted.
    let _hold = volume.store.hold();
    store_blocks(volume, &read, progress)?;
    // The closure owns the tree, whose files must be dropped before the spool.
    let (files, display_path) =
        create_atomically(volume, path, spool, move |builder, destination| {
            create_tree(volume, destination, builder, (&tree, names), progress)
        })?;
    let root = read.roots().first().map(ToString::to_string);
    Ok(ImportedTree { path: display_path, cid: root, nodes: files, blocks: read.blocks() })
}

/// Walks the tree without creating it, to find invalid entries before anything is stored. Returns
/// the number of entries.
fn validate_tree(tree: &Tree<'_>, progress: Progress<'_>) -> Result<u64, Error> {
    let mut done = 0u64;
    let walked = tree.walk(None, &mut |step| {
        if !matches!(step, Step::Filled { .. }) {
            done += 1;
            if done.is_multiple_of(PROGRESS_EVERY) {
                progress(ProgressReport { what: "files checked".into(), done, total: None });
            }
        }
        Ok(done)
    });
    walked.map(|_| done).map_err(archive_error)
}

fn store_blocks(volume: &Volume, read: &Archive, progress: Progress<'_>) -> Result<(), Error> {
    let (mut ids, mut done, total) = (read.reached(), 0, Some(read.blocks()));
    let load = || {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < IMPORT_BATCH
            && let Some(cid) = ids.next()
        {
            let data = read.load(&cid).map_err(archive_error)?;
            bytes += size_of::<Block>() + data.len();
            batch.push(Block { cid, data });
        }
        progress(ProgressReport { what: "blocks stored".into(), done, total });
        done += batch.len() as u64;
        Ok((!batch.is_empty()).then_some(batch))
    };
    let mut last = PackTicket::default();
    let append = |batch: Vec<Block>| {
        last = volume.store.append(&batch).map_err(failed)?.max(last);
        Ok(())
    };
    pipeline(load, append, failed)?;
    volume.store.sync(last).map_err(failed)
}

/// Creates the tree, which has `names` entries. Returns the number of inodes created.
fn create_tree(
    volume: &Volume,
    (parent, hidden): (Ino, &Name),
    builder: &Making,
    (tree, names): (&Tree<'_>, u64),
    progress: Progress<'_>,
) -> Result<u64, Error> {
    let now = volume.clock.now();
    let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let make = |at: Ino, name: &Name, node: ImportNode| {
        let directory = node.kind == FileKind::Directory;
        let new = NewNode {
            kind: node.kind,
            mode: node.mode.unwrap_or(if directory { 0o755 } else { 0o644 }),
            umask: None,
            uid: node.uid.unwrap_or(owner.0),
            gid: node.gid.unwrap_or(owner.1),
            rdev: node.rdev,
            target: node.target,
            now,
        };
        let times = SetAttributes {
            mode: node.mode,
            uid: node.uid,
            gid: node.gid,
            atime: node.atime,
            mtime: node.mtime,
            btime: node.btime,
            ..SetAttributes::default()
        };
        let content = node.content.map(|content| GraftContent {
            link: content.link,
            blocks: content.blocks,
            profile: content.profile,
        });
        builder.graft(at, name, &new, &times, &node.xattrs, content).map(|ino| ino.0)
    };
    let (mut done, mut nodes, mut failure) = (0u64, 0, None);
    let walked = tree.walk(None, &mut |step| {
        if !matches!(step, Step::Filled { .. }) {
            if done.is_multiple_of(PROGRESS_EVERY) {
                progress(ProgressReport { what: "files".into(), done, total: Some(names) });
            }
            done += 1;
        }
        nodes += u64::from(matches!(step, Step::Make { .. }));
        let made = match step {
            Step::Make { place: Some((at, name)), node } => make(Ino(at), &name, node),
            Step::Make { place: None, node } => {
                make(parent, hidden, node).inspect(|_| volume.vfs.names_changed_behind(parent))
            }
            Step::Link { parent, name, node } => {
                volume.vfs.link(Ino(node), Ino(parent), &name).map(|_| node)
            }
            // Adding entries has changed the directory's times.
            Step::Filled { node, atime, mtime } => {
                let times = SetAttributes { atime, mtime, ..SetAttributes::default() };
                volume.vfs.set_times(Ino(node), &times).map(|()| node)
            }
        };
        made.map_err(|error| {
            // This error only stops the walk; `failure` is the one reported.
            failure = Some(vfs_failure(error, "import").into());
            ArchiveError::Io(std::io::ErrorKind::Other.into())
        })
    });
    failure.map_or_else(|| walked.map(|_| nodes).map_err(archive_error), Err)
}
