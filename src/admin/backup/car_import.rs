//! Imports CAR archives. Everything is validated first, and the tree appears atomically.
//!
//! A CAR archive is the IPFS format for a set of blocks, which form one or more DAGs. A DAG in the
//! `UnixFS` format describes files and directories.
//!
//! An import has three stages. It reads and indexes the archives, walks their tree once to find
//! invalid entries, and walks it again to create the inodes under a hidden name. A [`VolumeSink`]
//! does that. The tree gets its real name when it is complete.

use std::fs::File;
use std::io::Seek;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use cairnfs_archive::copy::car::{CarSink, CarSource};
use cairnfs_archive::copy::node::Node;
use cairnfs_archive::{
    Allowance, Archive, ArchiveError, Interruptible, Rereadable, Roots, Scanner, Tolerance, Tree,
};
use cairnfs_base::types::error::{Error, Result, failed, usage};
use cairnfs_base::types::input::cid::parse_cid;
use cairnfs_base::types::{FileKind, WideCid, acl, printable};
use cairnfs_vfs::fuse::FileOwner;
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::archive::{Import, ImportedTree};
use cairnfs_volume::spool::Spool;

use super::intake::await_copies;
use super::interruption::Interruption;
use super::sink::{Copied, NewEntry, VolumeSink};
use super::transfer::{client_path, create_atomically, resolve_new_entry};
use crate::operation::{Context, Operation};

/// Number of directory entries between progress reports.
const PROGRESS_EVERY: u64 = 256;
/// Number of stored bytes between progress reports.
const PROGRESS_EVERY_BYTES: u64 = 1 << 20;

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
fn strip_privileges(node: &mut Node) {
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
fn take_over(node: &mut Node, former: FileOwner) {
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
        let spool = Spool::new(&volume.dir)?;
        // A damaged index is always accepted. With `salvage`, damaged data is too, and the files
        // that it affects are left out.
        let tolerance = if self.salvage { Tolerance::Damage } else { Tolerance::Index };
        let scanner = scan_archives(&inputs, spool.path(), &allowance, tolerance, progress)?;
        let roots = if roots.is_empty() { Roots::ToImport } else { Roots::Given(&roots) };
        let archive = Archive::complete(scanner, roots).map_err(ArchiveError::into_user_error)?;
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
    let spool = Spool::new(&volume.dir)?;
    let read =
        Archive::read_within(file, spool.path(), &allowance, Tolerance::Index, &mut |done| {
            progress(ProgressReport { what: "blocks checked".into(), done, total: None });
        });
    let archive = &read.map_err(ArchiveError::into_user_error)?;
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
        let mut duplicate = file.try_clone()?;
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
            added.map_err(ArchiveError::into_user_error)?;
        } else if let Err(error) = added.and_then(|()| scanner.require_intact()) {
            let name = path.read_link().unwrap_or_else(|_| path.clone());
            let text = format!("{}: {error}", printable(&name.to_string_lossy()));
            return Err(Error::new(error.into_user_error().code, text));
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
        let validated = match validate_tree(tree.map_err(ArchiveError::into_user_error)?, progress)
        {
            Err(ArchiveError::Unusable(_)) if unpacking == Unpacking::FilesIfPossible => {
                validate_tree(Tree::as_car(archive), progress)
            }
            validated => validated,
        };
        let ValidTree { tree, entries } = validated.map_err(ArchiveError::into_user_error)?;

        // The closure owns the tree, whose files must be dropped before the spool.
        let mountpoint = None;
        let created = create_atomically(
            self.volume,
            mountpoint,
            path,
            spool,
            move |making, parent, name| {
                let entry = NewEntry { making, parent, name, shown_path: b"" };
                self.create_tree(&tree, entries, &entry, progress)
            },
        )?;
        Ok(ImportedTree { path: created.display_path, ..created.output })
    }

    /// Creates `tree`, which has `total_entries` names, as `entry`.
    fn create_tree(
        &self,
        tree: &Tree<'_>,
        total_entries: u64,
        entry: &NewEntry<'_>,
        progress: Progress<'_>,
    ) -> Result<ImportedTree> {
        let archive = self.archive;
        let mut meter = ProgressMeter { progress, archive, total_entries, entries: None, bytes: 0 };
        let mut report_progress = |copied: &Copied| {
            meter.show(copied);
            Ok(())
        };

        // The owner of the archive's top, if the importing user takes over that owner's files. A
        // user other than root could neither read nor delete the private files of another account.
        // Only `--metadata` asks for exact owners.
        let mut former_owner = None;
        let mut adjust = |node: &mut Node, parent| {
            if parent == entry.parent && archive.has_leading_metadata() {
                let owner = node.uid.zip(node.gid).map(|(uid, gid)| FileOwner { uid, gid });
                former_owner = owner.filter(|owner| owner.is_foreign());
            }
            if self.sender == Sender::Remote {
                strip_privileges(node);
            }
            if let Some(former) = former_owner {
                take_over(node, former);
            }
            Ok(())
        };

        let source = CarSource::new(tree, CarSink::Volume);
        let mut sink = VolumeSink::new(self.volume, &self.interruption, &mut report_progress);
        sink.copy(&source, entry, &mut adjust)?;
        let Copied { inodes, damaged, .. } = sink.copied;

        // If damaged files were left out, the archive's root CID does not describe the new tree.
        let root = archive.wide_roots().first().filter(|_| damaged.count == 0);
        Ok(ImportedTree {
            path: String::new(),
            cid: root.map(ToString::to_string),
            nodes: inodes,
            blocks: archive.blocks(),
            car_files: tree.car_files(),
            damaged,
            warnings: archive.warning().into_iter().chain(source.into_notes()).collect(),
            waits: None,
        })
    }
}

/// Reports the progress of creating a tree: by names, and by bytes while a large file is stored.
struct ProgressMeter<'m, 'p> {
    progress: Progress<'p>,
    archive: &'m Archive,
    total_entries: u64,
    /// The number of names at the last call.
    entries: Option<u64>,
    /// The stored bytes at the start of the current name, or at the last report since.
    bytes: u64,
}

impl ProgressMeter<'_, '_> {
    fn show(&mut self, copied: &Copied) {
        let entries = copied.files + copied.directories;
        if self.entries.replace(entries) != Some(entries) {
            self.bytes = copied.loaded_bytes;
            if entries.is_multiple_of(PROGRESS_EVERY) {
                let total = Some(self.total_entries);
                (self.progress)(ProgressReport { what: "files".into(), done: entries, total });
            }
        } else if copied.loaded_bytes - self.bytes > PROGRESS_EVERY_BYTES {
            self.bytes = copied.loaded_bytes;
            // A block that several files share may be loaded for each.
            let total = self.archive.report().bytes;
            let done = total.min(self.bytes);
            (self.progress)(ProgressReport {
                what: "bytes stored".into(),
                done,
                total: Some(total),
            });
        }
    }
}
