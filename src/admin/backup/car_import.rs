//! Imports CAR archives. Everything is validated first, and the tree appears atomically.
//!
//! A CAR archive is the IPFS format for a set of blocks, which form one or more DAGs. A DAG in the
//! `UnixFS` format describes files and directories.
//!
//! An import has three stages. It reads and indexes the archives, walks their tree once to find
//! invalid entries, and walks it again to create the inodes under a hidden name. The blocks enter
//! the local store through an [`Intake`], which batches the writes. The tree gets its real name
//! when it is complete.

use std::cell::RefCell;
use std::fs::File;
use std::io::Seek;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cairnfs_archive::backup::manifest::Problems;
use cairnfs_archive::{
    self as archive, Allowance, Archive, ArchiveError, ImportContent, ImportNode, Interruptible,
    Rereadable, Roots, Scanner, Step, Tolerance, Tree,
};
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::input::cid::parse_cid;
use cairnfs_base::types::{Block, Cid, FileKind, Ino, Name, WideCid, acl, printable};
use cairnfs_metadata::{NewNode, SetAttributes};
use cairnfs_vfs::fuse::FileOwner;
use cairnfs_vfs::{GraftContent, Making, VfsError};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::archive::{Import, ImportedTree};
use cairnfs_volume::spool::Spool;

use super::intake::{Intake, Role, await_copies};
use super::interruption::Interruption;
use super::transfer::{archive_error, client_path, create_atomically, resolve_new_entry};
use crate::operation::{Context, Operation};

/// Number of directory entries between progress reports.
const PROGRESS_EVERY: u64 = 256;
/// The result of a step of the walk that creates no inode. The walk ignores it.
const NO_INODE: u64 = 0;

/// The form in which the DAGs of an archive appear in the volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Unpacking {
    /// `UnixFS` becomes files and directories, and any other DAG a CAR file.
    Files,
    /// Like `Files`, but a tree that no filesystem accepts becomes a CAR file too.
    FilesIfPossible,
    /// Every DAG becomes a CAR file.
    Car,
}

/// The source of the archive: the volume's owner, or a less trusted remote client.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sender {
    Owner,
    Remote,
}

/// Removes the attributes of an imported inode that would give a local user the rights of another,
/// or access to a device.
fn strip_privileges(node: &mut ImportNode) {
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

/// Gives what `former` owns to the user who imports it. A program must not gain that user's rights.
fn take_over(node: &mut ImportNode, former: FileOwner) {
    let uid = node.uid.take_if(|uid| *uid == former.uid);
    let gid = node.gid.take_if(|gid| *gid == former.gid);
    if node.kind == FileKind::File && (uid.is_some() || gid.is_some()) {
        node.mode = node.mode.map(|mode| mode & !acl::SETUID_AND_SETGID);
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
        let allowance =
            memory_allowance(volume, Interruption::new(volume, inputs.first().cloned()));
        // The spool is a temporary directory, which is removed when it is dropped.
        let spool = Spool::new(&volume.dir).map_err(failed)?;
        // A damaged index is always accepted. With `salvage`, damaged data is too, and the files
        // that it affects are left out.
        let tolerance = if self.salvage { Tolerance::Damage } else { Tolerance::Index };
        let scanner = scan_archives(&inputs, spool.path(), &allowance, tolerance, progress)?;
        let roots = if roots.is_empty() { Roots::ToImport } else { Roots::Given(&roots) };
        let archive = Archive::complete(scanner, roots).map_err(archive_error)?;
        let unpacking = if self.as_car { Unpacking::Car } else { Unpacking::Files };
        let interruption = Interruption::new(volume, inputs.first().cloned());
        let job = ImportJob { volume, archive: &archive, sender: Sender::Owner, interruption };
        let imported = job.unpack(&self.path, spool, unpacking, progress)?;
        drop(archive);

        let waits = await_copies(volume, &self.path, &imported.damaged, progress)?;
        Ok(ImportedTree { waits, ..imported })
    }
}

/// Imports the archive of an HTTP client, which is in a regular file, at a new path. It is up to
/// the caller to wait until the files are replicated.
pub fn import(
    volume: &Volume,
    path: &[u8],
    file: File,
    unpacking: Unpacking,
    progress: Progress<'_>,
) -> Result<ImportedTree> {
    resolve_new_entry(volume, path)?;
    let allowance = memory_allowance(volume, Interruption::new(volume, None));
    let spool = Spool::new(&volume.dir).map_err(failed)?;
    let read =
        Archive::read_within(file, spool.path(), &allowance, Tolerance::Index, &mut |done| {
            progress(ProgressReport { what: "blocks checked".into(), done, total: None });
        });
    let archive = &read.map_err(archive_error)?;
    let interruption = Interruption::new(volume, None);
    let job = ImportJob { volume, archive, sender: Sender::Remote, interruption };
    job.unpack(path, spool, unpacking, progress)
}

/// Returns the limits for reading an archive: the volume's memory budget, and a check that cancels
/// the import at an interruption.
fn memory_allowance(volume: &Volume, interruption: Interruption) -> Allowance {
    Allowance::new(volume.memory.budget, move || interruption.check_import())
}

/// Reads the client's archives. Among several, an error names the one that caused it.
fn scan_archives(
    inputs: &[PathBuf],
    spool_dir: &Path,
    allowance: &Allowance,
    tolerance: Tolerance,
    progress: Progress<'_>,
) -> Result<Scanner> {
    let size_of = |path: &PathBuf| {
        path.metadata().ok().filter(std::fs::Metadata::is_file).map(|meta| meta.len())
    };
    let total: Option<u64> = inputs.iter().map(size_of).sum();
    let mut scanner = Scanner::new(spool_dir, allowance).tolerating(tolerance);
    let mut scanned_bytes = 0;
    for path in inputs {
        // An import that waits for a pipe must still notice an interruption.
        let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path);
        let file =
            file.map_err(|e| failed(format!("cannot open the client's file: {e}")).caused_by(e))?;

        // A duplicate shares the file offset, which shows how much of a regular file has been read.
        let mut duplicate = file.try_clone().map_err(failed)?;
        let size = size_of(path);
        let mut input = Interruptible { file, allowance };
        let mut on_block = |blocks| {
            let position = if total.is_some() { duplicate.stream_position().ok() } else { None };
            progress(match position {
                Some(done) => ProgressReport {
                    what: "bytes checked".into(),
                    done: scanned_bytes + done,
                    total,
                },
                None => ProgressReport { what: "blocks checked".into(), done: blocks, total: None },
            });
        };
        let rereadable = size.is_some().then(|| Rereadable::Path(path.clone()));
        let added = scanner.add(&mut input, rereadable, &mut on_block);

        scanned_bytes += size.unwrap_or(0);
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

/// A tree that has no invalid entries.
struct ValidTree<'t> {
    tree: Tree<'t>,
    entries: u64,
}

/// Walks the tree without creating it, to find invalid entries before anything is stored.
fn validate_tree<'t>(
    tree: Tree<'t>,
    progress: Progress<'_>,
) -> Result<ValidTree<'t>, ArchiveError> {
    let mut done = 0u64;
    tree.walk_files(&mut |step| {
        if step.is_entry() {
            done += 1;
            if done.is_multiple_of(PROGRESS_EVERY) {
                progress(ProgressReport { what: "files checked".into(), done, total: None });
            }
        }
        Ok(done)
    })?;
    Ok(ValidTree { tree, entries: done })
}

/// The import of an archive that has been read.
struct ImportJob<'j> {
    volume: &'j Volume,
    archive: &'j Archive,
    sender: Sender,
    interruption: Interruption,
}

impl ImportJob<'_> {
    /// Validates the archive's tree, and then creates it atomically at `path`.
    fn unpack(
        &self,
        path: &[u8],
        spool: Spool,
        unpacking: Unpacking,
        progress: Progress<'_>,
    ) -> Result<ImportedTree> {
        let archive = self.archive;
        let tree =
            if unpacking == Unpacking::Car { Ok(Tree::as_car(archive)) } else { Tree::of(archive) };
        let validated = match validate_tree(tree.map_err(archive_error)?, progress) {
            Err(ArchiveError::Unusable(_)) if unpacking == Unpacking::FilesIfPossible => {
                validate_tree(Tree::as_car(archive), progress)
            }
            validated => validated,
        };
        let ValidTree { tree, entries } = validated.map_err(archive_error)?;

        // The closure owns the tree, whose files must be dropped before the spool.
        let mountpoint = None;
        let created = create_atomically(
            self.volume,
            mountpoint,
            path,
            spool,
            move |making, parent, hidden| {
                let intake = &RefCell::new(Intake::new(self.volume, making, &self.interruption));
                let builder = TreeBuilder {
                    job: self,
                    making,
                    intake,
                    top_parent: parent,
                    hidden_name: hidden,
                    meter: ProgressMeter {
                        progress,
                        files: 0,
                        total_files: entries,
                        bytes: 0,
                        archive,
                    },
                    former_owner: None,
                    nodes: 0,
                    damaged: Problems::default(),
                };
                builder.build(&tree)
            },
        )?;
        Ok(ImportedTree { path: created.display_path, ..created.output })
    }
}

/// Reports the progress of creating a tree.
struct ProgressMeter<'m, 'p> {
    progress: Progress<'p>,
    archive: &'m Archive,
    files: u64,
    total_files: u64,
    bytes: u64,
}

impl ProgressMeter<'_, '_> {
    fn count_file(&mut self) {
        if self.files.is_multiple_of(PROGRESS_EVERY) {
            let total = Some(self.total_files);
            (self.progress)(ProgressReport { what: "files".into(), done: self.files, total });
        }
        self.files += 1;
    }

    /// Counts stored bytes. Progress within a file is reported only if the file is large.
    fn count_bytes(&mut self, len: usize, is_large_file: bool) {
        let total = self.archive.report().bytes;
        // A block that several files share may be loaded for each.
        self.bytes = total.min(self.bytes + len as u64);
        if is_large_file {
            let what = "bytes stored".into();
            (self.progress)(ProgressReport { what, done: self.bytes, total: Some(total) });
        }
    }
}

/// Creates the tree of an archive.
struct TreeBuilder<'b, 'i, 'p> {
    job: &'b ImportJob<'b>,
    /// The guard through which inodes are created without the kernel's involvement.
    making: &'b Making,
    intake: &'b RefCell<Intake<'i>>,
    /// The directory in which the tree is created.
    top_parent: Ino,
    /// The name of the tree until it is complete.
    hidden_name: &'b Name,
    meter: ProgressMeter<'b, 'p>,
    /// The owner of the archive's top, if the importing user takes over that owner's files.
    former_owner: Option<FileOwner>,
    /// The number of inodes created so far.
    nodes: u64,
    /// The paths that were left out, because the archive is damaged there.
    damaged: Problems,
}

fn graft_content(ImportContent { link, blocks, profile }: ImportContent) -> GraftContent {
    GraftContent { link, blocks, profile }
}

fn cannot_import(error: VfsError) -> Error {
    vfs_failure(error, "import")
}

impl TreeBuilder<'_, '_, '_> {
    /// Walks the tree, and creates its inodes.
    fn build(mut self, tree: &Tree<'_>) -> Result<ImportedTree> {
        let intake = self.intake;
        // The walk's callbacks can return only I/O errors. So an error of the volume is kept in
        // `failure`, and the callback returns a stand-in that stops the walk.
        let failure = RefCell::new(None);
        let stop = |error: Error| archive::io_error(failure.borrow_mut().insert(error));

        let mut add_block = |cid, data| intake.borrow_mut().add(Block { cid, data }).map_err(stop);
        let mut apply_step = |step| self.apply_step(step).map_err(|error| stop(error).into());
        let walked = tree.walk(None, Some(&mut add_block), &mut apply_step);
        if let Some(error) = failure.into_inner() {
            return Err(error);
        }
        let notes = walked.map_err(archive_error)?;
        intake.borrow_mut().flush()?;

        let archive = self.job.archive;
        // If damaged files were left out, the archive's root CID does not describe the new tree.
        let root = if self.damaged.count == 0 {
            archive.wide_roots().first().map(ToString::to_string)
        } else {
            None
        };
        Ok(ImportedTree {
            path: String::new(),
            cid: root,
            nodes: self.nodes,
            blocks: archive.blocks(),
            car_files: tree.car_files(),
            damaged: self.damaged,
            warnings: archive.warning().into_iter().chain(notes).collect(),
            waits: None,
        })
    }

    /// Applies one step of the walk. Returns the number of the inode that it has created, or
    /// [`NO_INODE`].
    fn apply_step(&mut self, step: Step) -> Result<u64> {
        let vfs = &self.job.volume.vfs;
        if step.is_entry() {
            self.meter.count_file();
        }

        match step {
            Step::Make { place: Some((parent, name)), node, .. } => {
                return self.create_inode(Ino(parent), &name, node);
            }
            Step::Make { place: None, node, .. } => {
                // A user other than root could neither read nor delete the private files of another
                // account. Only `--metadata` asks for exact owners.
                if self.job.archive.has_leading_metadata() {
                    let owner = node.uid.zip(node.gid).map(|(uid, gid)| FileOwner { uid, gid });
                    self.former_owner = owner.filter(|owner| owner.is_foreign());
                }

                let ino = self.create_inode(self.top_parent, self.hidden_name, node)?;
                // This is the top of the tree. The kernel has not seen its creation, so its cached
                // listing of the parent is out of date.
                vfs.invalidate_listing(self.top_parent);
                return Ok(ino);
            }
            Step::Link { parent, name, node, .. } => {
                vfs.link(Ino(node), Ino(parent), &name).map_err(cannot_import)?;
            }
            // An origin is the CID that a node had in the archive. For a directory, the blocks that
            // encode it are kept too.
            Step::Origin { node, origin, blocks: Some(blocks) } => {
                let role = Role::DirectoryNodes(origin);
                self.intake.borrow_mut().attach(Ino(node), graft_content(blocks), role)?;
            }
            Step::Origin { node, origin, blocks: None } => {
                self.making.set_origin(Ino(node), &origin, None).map_err(cannot_import)?;
            }
            // Adding entries has changed the directory's times.
            Step::Filled { node, atime, mtime } => {
                let times = SetAttributes { atime, mtime, ..SetAttributes::default() };
                vfs.set_times(Ino(node), &times).map_err(cannot_import)?;
            }
            Step::Lost { path, reason } => self.damaged.add(&path.to_bytes(), reason),
        }

        Ok(NO_INODE)
    }

    /// Creates an inode, and returns its number. Attributes that the archive lacks get defaults.
    fn create_inode(&mut self, parent: Ino, name: &Name, mut node: ImportNode) -> Result<u64> {
        if self.job.sender == Sender::Remote {
            strip_privileges(&mut node);
        }
        if let Some(former) = self.former_owner {
            take_over(&mut node, former);
        }

        let default_mode = match node.kind {
            FileKind::Directory => 0o755,
            FileKind::Symlink => 0o777,
            _ => 0o644,
        };
        let new = NewNode {
            kind: node.kind,
            mode: node.mode.unwrap_or(default_mode),
            umask: None,
            uid: node.uid.unwrap_or_else(|| rustix::process::geteuid().as_raw()),
            gid: node.gid.unwrap_or_else(|| rustix::process::getegid().as_raw()),
            rdev: node.rdev,
            target: node.target,
            now: self.job.volume.clock.now(),
        };

        let attributes = SetAttributes {
            mode: node.mode,
            uid: node.uid,
            gid: node.gid,
            atime: node.atime,
            mtime: node.mtime,
            btime: node.btime,
            ..SetAttributes::default()
        };

        let grafted = self.making.graft(parent, name, &new, &attributes, &node.xattrs, None);
        let ino = grafted.map_err(cannot_import)?;
        self.nodes += 1;
        if let Some(content) = node.content {
            self.store_content(ino, content, Role::Data(attributes))?;
        }
        Ok(ino.0)
    }

    /// Stores the blocks of `content`, and attaches it to `ino` in the given role.
    fn store_content(&mut self, ino: Ino, content: ImportContent, role: Role) -> Result<()> {
        let archive = self.job.archive;
        let mut intake = self.intake.borrow_mut();
        if !archive.has(&content.link.cid) {
            // The content is a CAR file that the walk has generated, and whose blocks it has
            // already added to the intake.
            return intake.attach(ino, graft_content(content), role);
        }

        let mut load = |id: &Cid| {
            let block = archive.load_node(id)?;
            self.meter.count_bytes(block.len(), content.blocks > 1);
            Ok(block)
        };
        let copied = intake.copy(ino, &content.link.cid, role, &mut load)?;
        copied.map_err(|error| archive_error(error.into()))
    }
}
