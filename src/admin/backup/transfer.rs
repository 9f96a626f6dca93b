//! Exports CAR archives and Filecoin pieces, and creates trees atomically for the imports.
//!
//! An export reads from a cut, which is a consistent view of a tree at one moment, and holds off
//! garbage collection until the archive is written. The daemon writes directly to the client's file
//! descriptor, which it opens through `/proc`.
//!
//! An export of a backend has no tree to read. It contains the backend's pins.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairnfs_archive::pieces::write::{check_piece_size, write_pieces};
use cairnfs_archive::{self as archive, ArchiveError, ExportReport, MetadataEncoder, Preamble};
use cairnfs_base::content::{DirectoryEntry, Link, Profile, build_directory};
use cairnfs_base::runtime::{Streamed, failpoint};
use cairnfs_base::types::error::{Error, Result, damaged, failed, not_found, usage};
use cairnfs_base::types::{BackendId, Block, Cid, FileKind, Ino, Name, WideCid, printable_path};
use cairnfs_metadata::{Change, DIRECTORY_PROFILE, DentryRecord, MetadataError, TreeView};
use cairnfs_vfs::{Cut, Making};
use cairnfs_volume::lookup::{known_backend, resolve, split_path, vfs_failure};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::archive::{
    Export, ExportBackend, ExportPieces, ExportedBackend, ExportedPieces, ExportedTree, Import,
    MetadataLayout,
};
use cairnfs_volume::spool::Spool;
use cairnfs_volume::{Volume, blocks};

use super::interruption::Interruption;
use super::unreadable::{Unreadable, find_unreadable, locate_block};
use crate::files::names::{EntryPath, NameEditor};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<Export>(),
    register::<ExportBackend>(),
    register::<ExportPieces>(),
    register::<Import>(),
];

const PINS_PER_PAGE: usize = 1024;
const WRITE_BUFFER_BYTES: usize = 1 << 20;
/// Maximum number of pins per directory in a backend export.
const PINS_PER_DIRECTORY: usize = 10_000;

/// Returns the path in `/proc` of a client's file descriptor, which disappears when the client
/// exits. It may be opened because the control socket admits only the daemon's own user.
pub(crate) fn client_path(pid: i32, fd: i32) -> PathBuf {
    PathBuf::from(format!("/proc/{pid}/fd/{fd}"))
}

/// Opens a client's file descriptor for writing.
pub(crate) fn client_output(pid: i32, fd: i32) -> Result<File> {
    let file = File::options().write(true).open(client_path(pid, fd));
    file.map_err(|e| failed(format!("cannot open the client's file: {e}")).caused_by(e))
}

/// Takes a cut of the tree at `ino`. All blocks of the cut stay readable while it exists.
pub(super) fn take_cut<'v>(volume: &'v Volume, ino: Ino, display_path: &str) -> Result<Cut<'v>> {
    volume.vfs.cut_to_save(ino).map_err(|error| vfs_failure(error, display_path))
}

/// The DAGs that go into an archive.
pub(super) struct Contents {
    roots: Vec<WideCid>,
    /// The block that precedes the roots' DAGs, and links to the metadata.
    preamble: Option<Cid>,
    /// The preamble and the tables. They stay out of the store, from which blocks are served.
    metadata_blocks: HashMap<Cid, Bytes>,
}

impl Contents {
    /// Returns the tree under `root` alone.
    pub fn plain(root: WideCid) -> Self {
        Self { roots: vec![root], preamble: None, metadata_blocks: HashMap::new() }
    }

    /// Returns the tree under `root` with its `metadata`.
    fn with_metadata(root: WideCid, metadata: Metadata, layout: MetadataLayout) -> Result<Self> {
        debug_assert_ne!(layout, MetadataLayout::Omitted, "a plain archive has no metadata");
        let mut contents = Self::plain(root);
        let mut blocks = metadata.blocks;
        if layout == MetadataLayout::SecondRoot {
            contents.roots.push(metadata.root.into());
        } else {
            let preamble = Preamble { tree: root.narrow(), metadata: metadata.root };
            let block = preamble.encode().map_err(ArchiveError::into_user_error)?;
            contents.preamble = Some(block.cid);
            blocks.push(block);
        }

        contents.metadata_blocks =
            blocks.into_iter().map(|block| (block.cid, block.data)).collect();
        Ok(contents)
    }
}

impl Operation for Export {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<ExportedTree> {
        let layout = self.layout();
        let Self { path, fd, version, salvage, .. } = self;
        let out = client_output(client, fd)?;
        let (ino, display_path) = resolve(volume, &path)?;
        let fail = |error| vfs_failure(error, &display_path);
        let cut = take_cut(volume, ino, &display_path)?;
        let mut unreadable = Unreadable::default();
        if salvage {
            let interruption = Interruption::of_client(volume, client);
            unreadable = find_unreadable(volume, &cut.view, ino, &interruption, progress)?;
        }

        let is_file = cut.view.inode(ino)?.kind != FileKind::Directory;
        if is_file && let Some(problem) = unreadable.paths.first.first() {
            return Err(damaged(format!("{display_path}: {}", problem.reason)));
        }

        let top = volume.vfs.cid_without(&cut, ino, &unreadable.inodes).map_err(fail)?;
        let mut contents = Contents::plain(top);
        let mut unrestored_rules = 0;
        if layout != MetadataLayout::Omitted {
            let metadata = encode_metadata(volume, &cut.view, ino, &unreadable.inodes);
            let metadata = metadata.map_err(|error| {
                let error = error.after("cannot export the modes, owners and times");
                error.with_hint("--plain exports only names and data")
            })?;
            unrestored_rules = metadata.rules;
            contents = Contents::with_metadata(top, metadata, layout)?;
        }

        let _hold = cut.into_hold();
        let mut failed_block = None;
        let result = write_archive(volume, &contents, out, version, &mut failed_block, progress);
        let report = result.map_err(|error| match failed_block {
            Some(id) => add_file_to_error(volume, ino, &id, error),
            None => error,
        })?;

        Ok(ExportedTree {
            path: display_path,
            cid: top.to_string(),
            roots: contents.roots.iter().map(ToString::to_string).collect(),
            blocks: report.blocks,
            bytes: report.bytes,
            car_version: version,
            unrestored_rules,
            damaged: unreadable.paths,
        })
    }
}

/// Extends `error`, a failure to read the block `id`, with the path of the affected file below
/// `top` and a hint. It stays unchanged if the block belongs to `top` itself.
pub(super) fn add_file_to_error(volume: &Volume, top: Ino, id: &Cid, error: Error) -> Error {
    let error = match locate_and_recheck(volume, top, id) {
        Ok(Some(path)) if path.is_empty() => return error,
        Ok(Some(path)) => error.after(&format!("cannot read {}", printable_path(&path))),
        Ok(None) => error,
        Err(cause) => {
            tracing::warn!(%cause, "cannot find the file of an unreadable block");
            error
        }
    };
    error.with_hint("--salvage exports the files that can be read, and names the others")
}

/// Returns a path below `top` that has the unreadable block `id`, after a recheck of its replicas.
fn locate_and_recheck(volume: &Volume, top: Ino, id: &Cid) -> Result<Option<Vec<u8>>> {
    let view = volume.namespace.views.now()?;
    let Some(location) = locate_block(volume, &view, top, id)? else { return Ok(None) };
    location.recheck_replicas(volume);
    Ok(Some(location.path))
}

/// The root directory of a backend's export, in which each pin is a file named by its CID. It is
/// split into numbered subdirectories if it has more than [`PINS_PER_DIRECTORY`] entries.
#[derive(Default)]
struct PinDirectory {
    subdirectories: Vec<DirectoryEntry>,
    /// The files that are not in a subdirectory yet.
    files: Vec<DirectoryEntry>,
}

impl PinDirectory {
    fn add(&mut self, volume: &Volume, link: Link) -> Result<()> {
        if self.files.len() == PINS_PER_DIRECTORY {
            self.store_subdirectory(volume)?;
        }
        self.files.push(DirectoryEntry { name: link.cid.to_string(), link });
        Ok(())
    }

    fn store_subdirectory(&mut self, volume: &Volume) -> Result<()> {
        let name = format!("{:06}", self.subdirectories.len());
        let link = store_directory(volume, std::mem::take(&mut self.files))?;
        self.subdirectories.push(DirectoryEntry { name, link });
        Ok(())
    }

    fn finish(mut self, volume: &Volume) -> Result<Link> {
        if self.subdirectories.is_empty() {
            return store_directory(volume, self.files);
        }
        self.store_subdirectory(volume)?;
        store_directory(volume, self.subdirectories)
    }
}

/// Exports the pins (distinct file contents) that have a good copy on the backend. Each block is
/// read from the fastest location, which need not be that backend.
impl Operation for ExportBackend {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<ExportedBackend> {
        let Self { id, fd, version } = self;
        let out = client_output(client, fd)?;
        let id = if id == "local" { BackendId::local() } else { known_backend(volume, &id)? };
        let _hold = volume.store.hold();
        let mut directory = PinDirectory::default();
        let mut after = None;
        let mut contents = 0u64;
        loop {
            let page = volume.namespace.contents_page(after.as_ref(), PINS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(*last);
            for (root, record) in page {
                let is_file_data = record.refs > 0 && record.profile != DIRECTORY_PROFILE;
                if !is_file_data || record.good_copies().all(|copy| copy.backend != id) {
                    continue;
                }

                let link = Link { cid: root, size: record.size, tsize: record.tsize };
                directory.add(volume, link)?;
                contents += 1;
            }
            progress(ProgressReport { what: "pins found".into(), done: contents, total: None });
        }

        if contents == 0 {
            return Err(not_found(format!("nothing to export: {id} holds no good copies")));
        }

        let top = directory.finish(volume)?;

        let plain = Contents::plain(top.cid.into());
        let mut failed_block = None;
        let report = write_archive(volume, &plain, out, version, &mut failed_block, progress)?;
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

impl Operation for ExportPieces {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<ExportedPieces> {
        check_piece_size(self.piece_size).map_err(usage)?;
        let (ino, path) = resolve(volume, &self.path)?;
        let cut = take_cut(volume, ino, &path)?;
        let root = volume.vfs.cid_at(&cut, ino).map_err(|error| vfs_failure(error, &path))?;
        let _hold = cut.into_hold();
        let dir = client_path(client, self.fd);
        let interruption = Interruption::new(volume, Some(client_path(client, self.fd)));
        let mut load = |id: &Cid| {
            interruption.check("the export").map_err(|e| archive::io_error(&e))?;
            blocks::fetch(volume, id).map_err(|e| archive::io_error(&e))
        };
        let mut prefetch = |id: &Cid, len| blocks::prefetch(volume, id, len);
        let mut report_progress = |done, total| {
            progress(ProgressReport { what: "bytes exported".into(), done, total: Some(total) });
        };
        let result = write_pieces(
            &dir,
            root,
            self.piece_size,
            &mut load,
            &mut prefetch,
            &mut report_progress,
        );

        let pieces = result.map_err(ArchiveError::into_user_error)?.pieces;
        Ok(ExportedPieces {
            path,
            cid: root.to_string(),
            pieces: pieces.len() as u64,
            bytes: pieces.iter().map(|piece| piece.car_size).sum(),
            padded_bytes: pieces.iter().map(|piece| piece.size).sum(),
        })
    }
}

/// Builds a directory DAG. Its nodes stay in the local store until garbage collection removes them.
fn store_directory(volume: &Volume, entries: Vec<DirectoryEntry>) -> Result<Link> {
    let profile: Profile = volume.identity.profile.parse().map_err(failed)?;
    let mut blocks = Vec::new();
    let link = build_directory(&profile, entries, &mut |cid, data| {
        blocks.push(Block { cid, data });
        Ok(())
    });
    let link = link.map_err(failed)?;
    volume.store.append(&blocks)?;
    Ok(link)
}

fn cannot_write(error: std::io::Error) -> Error {
    failed(format!("cannot write the archive: {error}")).caused_by(error)
}

/// Writes an archive. If a block cannot be read, `failed_block` is set to it.
pub(super) fn write_archive(
    volume: &Volume,
    contents: &Contents,
    file: File,
    version: u8,
    failed_block: &mut Option<Cid>,
    progress: Progress<'_>,
) -> Result<ExportReport> {
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, Streamed::new(&file));
    let mut prefetch = |id: &Cid, len| {
        if !contents.metadata_blocks.contains_key(id) {
            blocks::prefetch(volume, id, len);
        }
    };
    let mut load = |id: &Cid| {
        if let Some(data) = contents.metadata_blocks.get(id) {
            return Ok(data.clone());
        }
        blocks::fetch(volume, id).map_err(|error| {
            *failed_block = Some(*id);
            archive::io_error(&error)
        })
    };

    let report = archive::export_measured(
        &mut out,
        version,
        contents.preamble,
        &contents.roots,
        &mut load,
        &mut prefetch,
        &mut |written| {
            progress(match written.total_bytes {
                Some(total) => ProgressReport {
                    what: "bytes exported".into(),
                    done: written.bytes,
                    total: Some(total),
                },
                None => ProgressReport {
                    what: "blocks exported".into(),
                    done: written.blocks,
                    total: Some(written.total_blocks),
                },
            });
        },
    )
    .map_err(|error| match error {
        ArchiveError::Io(error) if failed_block.is_none() => cannot_write(error),
        other => other.into_user_error(),
    })?;
    out.flush().map_err(cannot_write)?;

    // Sync a regular file, and ignore the `EINVAL` that a pipe returns.
    match file.sync_all() {
        Err(e) if e.raw_os_error() != Some(rustix::io::Errno::INVAL.raw_os_error()) => {
            Err(cannot_write(e))
        }
        _ => Ok(report),
    }
}

/// Reads all entries of a directory, in name order.
fn all_entries(
    view: &TreeView<'_>,
    directory: Ino,
) -> Result<Vec<(Name, DentryRecord)>, MetadataError> {
    let mut entries = view.dentries_after(directory, None)?;
    while let Some((last, _)) = entries.last() {
        let page = view.dentries_after(directory, Some(last))?;
        if page.is_empty() {
            break;
        }
        entries.extend(page);
    }
    Ok(entries)
}

/// The metadata tables of an exported tree.
struct Metadata {
    /// The CID of the directory of tables.
    root: Cid,
    blocks: Vec<Block>,
    /// The number of policies and quotas in the tree.
    rules: u64,
}

/// Encodes the metadata of the subtree rooted at `top`, without the files among `unreadable`.
fn encode_metadata(
    volume: &Volume,
    view: &TreeView<'_>,
    top: Ino,
    unreadable: &HashSet<Ino>,
) -> Result<Metadata> {
    let spool = Spool::new(&volume.dir)?;
    let mut encoder = MetadataEncoder::new(spool.path()).map_err(ArchiveError::into_user_error)?;
    let mut push = |row| encoder.push(&row).map_err(ArchiveError::into_user_error);
    let mut rules = 0;
    let mut visited = HashSet::new();
    let mut stack = vec![top];
    while let Some(ino) = stack.pop() {
        if !visited.insert(ino) {
            continue;
        }

        let mut inode = view.inode(ino)?;
        rules += u64::from(!inode.policy.is_empty());
        if inode.has_xattrs {
            for (name, value) in view.xattrs(ino)? {
                push(Change::Xattr(ino, name, Some(value)))?;
            }
        }

        if inode.kind == FileKind::Directory {
            rules += u64::from(view.quota(ino)?.is_some());
            let mut entries = all_entries(view, ino)?;
            entries.retain(|(_, dentry)| {
                dentry.kind == FileKind::Directory || !unreadable.contains(&dentry.ino)
            });
            // Cookies give the order in which the directory lists its entries.
            entries.sort_by_key(|(_, dentry)| dentry.cookie);
            for (name, dentry) in entries {
                stack.push(dentry.ino);
                push(Change::Dentry(ino, name, Some(dentry)))?;
            }
        }

        if ino == top {
            // The top of the exported tree is marked by being its own parent.
            inode.parent = ino;
        }
        push(Change::Inode(ino, Some(inode)))?;
    }

    let (root, blocks) = encoder.finish().map_err(ArchiveError::into_user_error)?;
    Ok(Metadata { root, blocks, rules })
}

/// Resolves a path that must not exist yet.
pub(crate) fn resolve_new_entry(volume: &Volume, path: &[u8]) -> Result<EntryPath> {
    let (mut parents, display_path) = split_path(path)?;
    let name =
        parents.pop().ok_or_else(|| usage("the destination must be a new path, not the root"))?;
    let parent = volume.vfs.resolve(&parents).map_err(|e| vfs_failure(e, &display_path))?;
    if volume.vfs.lookup(parent, &name).is_ok() {
        return Err(usage(format!(
            "{display_path} already exists and is not replaced; choose a new path"
        )));
    }
    Ok(EntryPath { parents, parent, name, display_path })
}

/// The result of [`create_atomically`].
pub(crate) struct Created<T> {
    /// The value that the builder returned.
    pub output: T,
    pub display_path: String,
}

/// Atomically creates a tree at a path that does not exist.
///
/// `build` receives the parent directory and a hidden name, under which it builds the tree. The
/// tree is renamed on success, through `mountpoint` if watchers must see that, and removed after a
/// failure or crash. `spool` records the hidden name for the cleanup after a crash.
pub(crate) fn create_atomically<T>(
    volume: &Volume,
    mountpoint: Option<&Path>,
    path: &[u8],
    spool: Spool,
    build: impl FnOnce(&Making, Ino, &Name) -> Result<T>,
) -> Result<Created<T>> {
    let entry = resolve_new_entry(volume, path)?;
    let parent = entry.parent;
    let hidden = Name::hidden();
    spool.record(parent, &hidden)?;
    failpoint::reach("daemon.import.recorded");

    let making = volume.vfs.begin_making(parent, &hidden);
    let result = build(&making, parent, &hidden).and_then(|output| {
        failpoint::reach("daemon.import.grafted");
        NameEditor::new(mountpoint.map(Into::into)).publish(volume, &hidden, &entry)?;
        drop(making);
        failpoint::reach("daemon.import.named");
        // The tree must survive a power failure once success is reported.
        volume.namespace.engine().persist()?;
        Ok(output)
    });

    if result.is_err()
        && let Err(error) = volume.remove_import(parent, &hidden)
    {
        tracing::error!(left = %error, "cannot remove the partially created tree");
        spool.leave();
    }
    result.map(|output| Created { output, display_path: entry.display_path })
}
