//! Recreates the directories above a restored path that no longer exist.

use cairnfs_archive::copy::node::Node;
use cairnfs_base::types::error::Result;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{MetadataError, NewNode, SetAttributes};
use cairnfs_vfs::VfsError;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::vfs_failure;

use crate::files::names::{EntryPath, NameEditor};
use crate::files::staging::StagingName;
use crate::timeline::state::path_of;

/// The directories above a restored path.
pub(super) struct Parents<'p> {
    /// The innermost one.
    pub directory: Ino,
    /// Those that were created, each with its earlier state if that is known.
    pub created: Vec<(Ino, Option<&'p Node>)>,
}

/// Creates an empty directory with the attributes and the policy of `old`. Without those, it is
/// private to the owner of `owner`.
fn create_directory(
    volume: &Volume,
    parent: Ino,
    name: &Name,
    old: Option<&Node>,
    owner: &Node,
) -> Result<Ino, VfsError> {
    let node = NewNode {
        kind: FileKind::Directory,
        mode: 0o700,
        umask: None,
        uid: owner.uid.unwrap_or_else(|| rustix::process::geteuid().as_raw()),
        gid: owner.gid.unwrap_or_else(|| rustix::process::getegid().as_raw()),
        rdev: 0,
        target: Vec::new(),
        now: volume.clock.now(),
    };

    let making = volume.vfs.begin_making(parent, name);
    let ino = making.graft(parent, name, &node, &SetAttributes::default(), &[], None)?;
    if let Some(old) = old
        && let Some(attributes) = old.saved_attributes()
    {
        volume.vfs.restore_attributes(ino, &attributes, &old.policy)?;
    }
    Ok(ino)
}

impl<'p> Parents<'p> {
    /// Makes the directory `names` exist. `saved` has the earlier states of the last directories of
    /// that path, and `owner` is the node that is going to be restored there.
    pub fn ensure(
        volume: &Volume,
        editor: &NameEditor,
        names: &[Name],
        saved: &'p [Node],
        owner: &Node,
    ) -> Result<Self> {
        let mut parents = Self { directory: Ino::ROOT, created: Vec::new() };
        for (depth, name) in names.iter().enumerate() {
            let parent = parents.directory;
            let display_path = path_of(&names[..=depth]);
            let entry = EntryPath {
                parents: names[..depth].to_vec(),
                parent,
                name: name.clone(),
                display_path,
            };
            let path_error = |error| vfs_failure(error, &entry.display_path);
            match volume.vfs.lookup(parent, name) {
                Ok((ino, inode)) if inode.kind == FileKind::Directory => parents.directory = ino,
                Ok(_) => return Err(path_error(MetadataError::NotADirectory(parent).into())),
                Err(VfsError::Metadata(MetadataError::NotFound)) => {
                    let old = saved.iter().rev().nth(names.len() - 1 - depth);
                    let mut staging = StagingName::new(parent);
                    parents.directory = staging.create(volume, editor, &entry, |hidden| {
                        create_directory(volume, parent, hidden, old, owner).map_err(path_error)
                    })?;
                    staging.close(volume)?;
                    parents.created.push((parents.directory, old));
                }
                Err(error) => return Err(path_error(error)),
            }
        }
        Ok(parents)
    }

    /// Gives the created directories their times, which adding their entries has changed.
    pub fn restore_times(&self, volume: &Volume) -> Result<()> {
        for (ino, old) in &self.created {
            let times =
                SetAttributes { mtime: old.and_then(|old| old.mtime), ..SetAttributes::default() };
            volume.vfs.set_times(*ino, &times)?;
        }
        Ok(())
    }
}
