//! Writes the archive that `cairn publish` sends to IPFS, and keeps hidden, private and ignored
//! files out of it.
//!
//! The check and the archive read the same cut, so a file that appears in between is in neither.
//! The directories above an entry that is left out are built anew, and contain neither its name nor
//! its CID.

use std::collections::HashSet;
use std::ops::ControlFlow;

use cairnfs_archive::backup::manifest::Problems;
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::{FileKind, Ino, Name, counted, printable_path};
use cairnfs_metadata::{InodeRecord, MetadataError, Principal, TreeView};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, split_path, vfs_failure};
use cairnfs_volume::protocol::operations::archive::publication::{
    ExportPublication, ExportedPublication, SensitiveFiles, sensitive_lines,
};

use super::transfer::{Contents, add_file_to_error, client_output, take_cut, write_archive};
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<ExportPublication>()];

const CAR_VERSION: u8 = 1;

/// The hidden, private and ignored entries of a tree, without those inside another such entry.
#[derive(Default)]
struct SensitiveEntries {
    /// The directory and the name of each. Another name of the same file may be public.
    names: HashSet<(Ino, Name)>,
    paths: Problems,
}

impl Operation for ExportPublication {
    fn run(self, context: Context<'_>) -> Result<ExportedPublication> {
        let Context { volume, client, progress, .. } = context;
        let out = client_output(client, self.fd)?;
        let (top, display_path) = resolve(volume, &self.path)?;
        let cut = take_cut(volume, top, &display_path)?;

        if self.sensitive != SensitiveFiles::Include {
            refuse_private_path(volume, &cut.view, &self.path, top)?;
        }
        let SensitiveEntries { names, paths } = find_sensitive(&cut.view, top)?;
        let left_out = match self.sensitive {
            SensitiveFiles::Refuse if paths.count > 0 => {
                return Err(refusal(&display_path, &paths));
            }
            SensitiveFiles::Refuse | SensitiveFiles::Include => HashSet::new(),
            SensitiveFiles::LeaveOut => names,
        };

        let root = volume.vfs.cid_without_entries(&cut, top, &left_out);
        let root = root.map_err(|error| vfs_failure(error, &display_path))?;
        let _hold = cut.into_hold();

        let mut failed_block = None;
        let contents = Contents::plain(root);
        let result =
            write_archive(volume, &contents, out, CAR_VERSION, &mut failed_block, progress);
        result.map_err(|error| match failed_block {
            Some(id) => add_file_to_error(volume, top, &id, error),
            None => error,
        })?;
        Ok(ExportedPublication { sensitive: paths })
    }
}

fn refusal(display_path: &str, paths: &Problems) -> Error {
    let count = counted(paths.count, "path is", "paths are");
    let list = sensitive_lines(paths).join("\n");
    usage(format!(
        "nothing was published, because {count} hidden, private or ignored in {display_path}:\n{list}"
    ))
    .with_hint("--public-only leaves them out, and --all publishes them to everyone")
}

/// Returns whether every user may read the inode, given that they can reach it.
fn is_public(view: &TreeView<'_>, ino: Ino, record: &InodeRecord) -> Result<bool, MetadataError> {
    match record.kind {
        FileKind::Directory => view.allows_anyone(ino, record, Principal::READ | Principal::SEARCH),
        FileKind::File => view.allows_anyone(ino, record, Principal::READ),
        // Whoever can search a directory can read the symlinks in it.
        _ => Ok(true),
    }
}

/// Fails if `top`, the inode at `path`, is private, or lies in a directory that some user may not
/// enter. The user has typed the names in `path`, and they are not published, so they may be hidden.
fn refuse_private_path(volume: &Volume, view: &TreeView<'_>, path: &[u8], top: Ino) -> Result<()> {
    let (names, display_path) = split_path(path)?;
    let refuse = |cause: String| {
        usage(format!("nothing was published, because {display_path} is private: {cause}"))
            .with_hint("change the permissions, or pass --all to publish everything in it")
    };

    let mut directory_path = Vec::new();
    for (depth, name) in names.iter().enumerate() {
        let directory = volume.vfs.resolve(&names[..depth]);
        let directory = directory.map_err(|error| vfs_failure(error, &display_path))?;
        // The folder of the restore points has no record, and admits only the owner.
        let is_searchable = match view.find_inode(directory)? {
            Some(record) => view.allows_anyone(directory, &record, Principal::SEARCH),
            None => Ok(false),
        };
        if !is_searchable? {
            let shown = match depth {
                0 => "the volume's root".to_owned(),
                _ => printable_path(&directory_path),
            };
            return Err(refuse(format!("not every user may enter {shown}")));
        }

        directory_path.push(b'/');
        directory_path.extend_from_slice(name.as_bytes());
    }

    let record = view.inode(top)?;
    if !is_public(view, top, &record)? {
        return Err(refuse("not every user may read it".to_owned()));
    }
    Ok(())
}

/// Finds the hidden, private and ignored entries below `top`.
fn find_sensitive(view: &TreeView<'_>, top: Ino) -> Result<SensitiveEntries, MetadataError> {
    // Whoever names an ignored folder, such as a site's build output, means what is in it.
    let is_top_ignored = view.inode(top)?.is_ignored;
    let mut sensitive = SensitiveEntries::default();
    let mut directories = vec![(top, Vec::new())];
    while let Some((directory, prefix)) = directories.pop() {
        let mut entries = Vec::new();
        view.each_entry(directory, &mut |name, ino| {
            entries.push((name.clone(), ino));
            ControlFlow::Continue(())
        })?;

        for (name, ino) in entries {
            let record = view.inode(ino)?;
            let mut path = [&prefix, name.as_bytes()].concat();
            match record.kind {
                FileKind::Directory => path.push(b'/'),
                FileKind::File | FileKind::Symlink => {}
                // An archive has no special files.
                _ => continue,
            }

            let is_hidden = name.as_bytes().starts_with(b".");
            let reason = match (is_hidden, is_public(view, ino, &record)?) {
                (true, true) => "hidden",
                (true, false) => "hidden and private",
                (false, false) => "private",
                (false, true) if record.is_ignored && !is_top_ignored => "ignored",
                (false, true) => {
                    if record.kind == FileKind::Directory {
                        directories.push((ino, path));
                    }
                    continue;
                }
            };
            sensitive.paths.add(&path, reason);
            sensitive.names.insert((directory, name));
        }
    }

    Ok(sensitive)
}
