//! Imports CAR archives. Everything is validated first, and the tree appears atomically.

use std::fs::File;
use std::io::Seek;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use super::interruption::Interruption;
use super::transfer::{archive_error, client_path, create_atomically, resolve_new_entry};
use crate::admin::operation::{Context, Operation};
use crate::archive::{
    self, Allowance, Archive, ArchiveError, ImportContent, ImportNode, Interruptible, Rereadable,
    Roots, Scanner, Step, Tree,
};
use crate::metadata::{NewNode, SetAttributes};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::archive::{Import, ImportedTree};
use crate::runtime::pipeline;
use crate::store::PackTicket;
use crate::types::error::{Error, Result, failed, usage};
use crate::types::input::cid::parse_cid;
use crate::types::{Block, FileKind, Ino, Name, WideCid, acl, cid, printable};
use crate::vfs::{GraftContent, Making};
use crate::volume::Volume;
use crate::volume::lookup::vfs_failure;
use crate::volume::spool::Spool;

/// Size in bytes of each batch of blocks that an import appends to the store.
const IMPORT_BATCH: usize = 4 << 20;
/// Number of directory entries between progress reports.
const PROGRESS_EVERY: u64 = 256;

/// How an import treats the DAGs in its archives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unpacking {
    /// `UnixFS` becomes files and directories, and any other DAG a CAR file.
    Files,
    /// Like `Files`, but a tree that no filesystem accepts becomes a CAR file too.
    FilesIfPossible,
    Car,
}

/// Who has chosen the archive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Owner,
    Remote,
}

/// Removes what would give a local user the rights of another, or access to a device.
fn disarm(node: &mut ImportNode) {
    match node.kind {
        FileKind::File => {
            node.mode = node.mode.map(|mode| mode & !acl::SETUID_AND_SETGID);
            node.xattrs.retain(|(name, _)| name != acl::CAPABILITIES.as_bytes());
        }
        FileKind::CharDevice | FileKind::BlockDevice => {
            node.mode = Some(0);
            node.uid = None;
            node.xattrs.clear();
        }
        _ => {}
    }
}

impl Operation for Import {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<ImportedTree> {
        let roots: Result<Vec<WideCid>, _> =
            self.roots.iter().map(|text| parse_cid(text)).collect();
        let roots = roots.map_err(usage)?;
        // Fail early, before reading the archives.
        resolve_new_entry(volume, &self.path)?;
        let fds = std::iter::once(&self.fd).chain(&self.more_fds);
        let inputs: Vec<PathBuf> = fds.map(|fd| client_path(client, *fd)).collect();
        let (spool, allowance) = prepare(volume, inputs.first().cloned())?;
        let scanner = scan(&inputs, spool.path(), &allowance, progress)?;
        let roots = if roots.is_empty() { Roots::ToImport } else { Roots::Given(&roots) };
        let read = Archive::complete(scanner, roots).map_err(archive_error)?;
        let unpacking = if self.as_car { Unpacking::Car } else { Unpacking::Files };
        unpack(volume, &self.path, (&read, spool), unpacking, Sender::Owner, progress)
    }
}

/// Imports the archive of an HTTP client, which is in a regular file, at a new path.
pub(crate) fn import(
    volume: &Volume,
    path: &[u8],
    (file, unpacking): (File, Unpacking),
    progress: Progress<'_>,
) -> Result<ImportedTree> {
    resolve_new_entry(volume, path)?;
    let (spool, allowance) = prepare(volume, None)?;
    let read = Archive::read_within(file, spool.path(), &allowance, &mut |done| {
        progress(ProgressReport { what: "blocks checked".into(), done, total: None });
    });
    unpack(
        volume,
        path,
        (&read.map_err(archive_error)?, spool),
        unpacking,
        Sender::Remote,
        progress,
    )
}

/// The import is cancelled once the path `client` disappears.
fn prepare(volume: &Volume, client: Option<PathBuf>) -> Result<(Spool, Allowance)> {
    let interruption = Interruption::new(volume, client);
    let allowance = Allowance::new(volume.memory.budget, move || interruption.check());
    Ok((Spool::new(&volume.dir).map_err(failed)?, allowance))
}

/// Reads the client's archives. Among several, an error names the one that caused it.
fn scan(
    inputs: &[PathBuf],
    spool_dir: &Path,
    allowance: &Allowance,
    progress: Progress<'_>,
) -> Result<Scanner> {
    let size_of = |path: &PathBuf| {
        path.metadata().ok().filter(std::fs::Metadata::is_file).map(|meta| meta.len())
    };
    let total: Option<u64> = inputs.iter().map(size_of).sum();
    let (mut scanner, mut before) = (Scanner::new(spool_dir, allowance), 0);
    for path in inputs {
        // An import that waits for a pipe must still notice an interruption.
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path);
        let file =
            file.map_err(|e| failed(format!("cannot open the client's file: {e}")).caused_by(e))?;
        // A duplicate shares the file offset, which shows how much of a regular file has been read.
        let mut duplicate = file.try_clone().map_err(failed)?;
        let (size, mut input) = (size_of(path), Interruptible { file, allowance });
        let added =
            scanner.add(&mut input, size.map(|_| Rereadable::Path(path.clone())), &mut |blocks| {
                progress(match total.and_then(|_| duplicate.stream_position().ok()) {
                    Some(done) => {
                        ProgressReport { what: "bytes checked".into(), done: before + done, total }
                    }
                    None => {
                        ProgressReport { what: "blocks checked".into(), done: blocks, total: None }
                    }
                });
            });
        before += size.unwrap_or(0);
        if inputs.len() == 1 {
            added.map_err(archive_error)?;
        } else if let Err(error) = added.and_then(|()| scanner.require_intact()) {
            let name = path.read_link().unwrap_or_else(|_| path.clone());
            let text = format!("{}: {error}", printable(&name.to_string_lossy()));
            return Err(Error::new(archive_error(error).code, text));
        }
    }
    Ok(scanner)
}

fn unpack(
    volume: &Volume,
    path: &[u8],
    (read, spool): (&Archive, Spool),
    unpacking: Unpacking,
    sender: Sender,
    progress: Progress<'_>,
) -> Result<ImportedTree> {
    let tree = if unpacking == Unpacking::Car { Ok(Tree::as_car(read)) } else { Tree::of(read) };
    let (tree, names) = match validate_tree(tree.map_err(archive_error)?, progress) {
        Err(ArchiveError::Unusable(_)) if unpacking == Unpacking::FilesIfPossible => {
            validate_tree(Tree::as_car(read), progress)
        }
        validated => validated,
    }
    .map_err(archive_error)?;
    // Block garbage collection: the blocks are unreferenced until the tree is grafted.
    let _hold = volume.store.hold();
    store_blocks(volume, read, progress)?;
    let car_files = store_block_files(volume, &tree)?;
    // The closure owns the tree, whose files must be dropped before the spool.
    let (nodes, path) =
        create_atomically(volume, None, path, spool, move |builder, destination| {
            create_tree(volume, destination, builder, (&tree, names), sender, progress)
        })?;
    let cid = read.wide_roots().first().map(ToString::to_string);
    Ok(ImportedTree { path, cid, nodes, blocks: read.blocks(), car_files })
}

/// Stores the blocks that the tree's block files add, and returns the number of CAR files.
fn store_block_files(volume: &Volume, tree: &Tree<'_>) -> Result<u64> {
    let (mut batch, mut bytes, mut last) = (Vec::new(), 0, PackTicket::default());
    let mut sink = |cid, data: bytes::Bytes| {
        bytes += size_of::<Block>() + data.len();
        batch.push(Block { cid, data });
        if bytes >= IMPORT_BATCH {
            let appended = volume.store.append(&std::mem::take(&mut batch));
            (last, bytes) = (appended.map_err(|e| archive::io_error(&e))?.max(last), 0);
        }
        Ok(())
    };
    tree.walk(None, Some(&mut sink), &mut |_| Ok(0)).map_err(archive_error)?;
    let last = volume.store.append(&batch).map_err(failed)?.max(last);
    volume.store.sync(last).map_err(failed)?;
    Ok(tree.car_files())
}

/// Walks the tree without creating it, to find invalid entries before anything is stored. Returns
/// the number of entries.
fn validate_tree<'t>(
    tree: Tree<'t>,
    progress: Progress<'_>,
) -> Result<(Tree<'t>, u64), ArchiveError> {
    let mut done = 0u64;
    let walked = tree.walk(None, Some(&mut |_, _| Ok(())), &mut |step| {
        if step.is_entry() {
            done += 1;
            if done.is_multiple_of(PROGRESS_EVERY) {
                progress(ProgressReport { what: "files checked".into(), done, total: None });
            }
        }
        Ok(done)
    });
    walked.map(|_| (tree, done))
}

fn store_blocks(volume: &Volume, read: &Archive, progress: Progress<'_>) -> Result<()> {
    let (mut ids, mut done, total) = (read.reached(), 0, Some(read.blocks()));
    let load = || {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < IMPORT_BATCH
            && let Some(cid) = ids.next()
        {
            // Blocks of other codecs are stored only as the leaves of block files.
            if ![cid::RAW, cid::DAG_PB].contains(&cid.codec()) {
                continue;
            }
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

fn graft_content(ImportContent { link, blocks, profile }: ImportContent) -> GraftContent {
    GraftContent { link, blocks, profile }
}

/// Creates the tree, which has `names` entries. Returns the number of inodes created.
fn create_tree(
    volume: &Volume,
    (parent, hidden): (Ino, &Name),
    builder: &Making,
    (tree, names): (&Tree<'_>, u64),
    sender: Sender,
    progress: Progress<'_>,
) -> Result<u64> {
    let now = volume.clock.now();
    let owner = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let make = |at: Ino, name: &Name, mut node: ImportNode| {
        if sender == Sender::Remote {
            disarm(&mut node);
        }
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
        let content = node.content.map(graft_content);
        builder.graft(at, name, &new, &times, &node.xattrs, content).map(|ino| ino.0)
    };
    let (mut done, mut nodes, mut failure) = (0u64, 0, None);
    let walked = tree.walk(None, Some(&mut |_, _| Ok(())), &mut |step| {
        if step.is_entry() {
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
            Step::Origin { node, origin, blocks } => {
                builder.set_origin(Ino(node), &origin, blocks.map(graft_content)).map(|()| node)
            }
            // Adding entries has changed the directory's times.
            Step::Filled { node, atime, mtime } => {
                let times = SetAttributes { atime, mtime, ..SetAttributes::default() };
                volume.vfs.set_times(Ino(node), &times).map(|()| node)
            }
        };
        made.map_err(|error| {
            // This error only stops the walk; `failure` is the one reported.
            failure = Some(vfs_failure(error, "import"));
            ArchiveError::Io(std::io::ErrorKind::Other.into())
        })
    });
    failure.map_or_else(|| walked.map(|_| nodes).map_err(archive_error), Err)
}
