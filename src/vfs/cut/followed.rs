//! Takes cuts on a follower.
//!
//! A follower has no uncommitted data of its own. The newest data of a file is in its chain of
//! patches. Sealing such a file hashes its patched leaves into the local cache, which gives it a
//! root CID. No stored record changes, and nothing is uploaded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use cairnfs_base::content::Changed;
use cairnfs_base::runtime::Clock;
use cairnfs_base::types::Ino;
use cairnfs_base::types::macros::component;
use cairnfs_metadata::{Catalog, ContentCommit, InodeRecord, Views};
use cairnfs_replication::PatchedFile;
use cairnfs_store::LocalStore;

use super::{Cut, record_below};
use crate::base::Base;
use crate::base::following::FollowedTree;
use crate::base::inodes::Inodes;
use crate::base::locks::FileLocks;
use crate::error::{Errno, Result, VfsError};
use crate::options::VfsOptions;
use crate::read::content::ContentReader;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::content_builder::{ContentBuilder, Rebuild};

component! {
    /// Takes cuts between two updates of a follower's tree.
    pub(crate) struct FollowerCuts(shared: &Shared, base: &Base, write: &WritePath) {
        catalog: Arc<Catalog> = Arc::clone(&shared.namespace.catalog),
        views: Arc<Views> = Arc::clone(&shared.namespace.views),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        following: Arc<FollowedTree> = Arc::clone(&base.following),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        locks: Arc<FileLocks> = Arc::clone(&base.locks),
        reader: Arc<ContentReader> = Arc::clone(&base.reader),
        builder: Arc<ContentBuilder> = Arc::clone(&write.builder),
    }
}

/// A file of the cut that has journal patches.
struct FileToSeal {
    ino: Ino,
    /// The file's record in the cut's view.
    stored: InodeRecord,
    file: Arc<PatchedFile>,
}

impl FollowerCuts {
    /// Takes a cut of `top` and everything below it, once the patches of its files have arrived.
    pub fn cut(&self, top: Ino) -> Result<Cut<'_>> {
        let hold = self.store.hold();

        // Take new views until one has no file whose patches are still missing.
        let start = Instant::now();
        let (view, files) = loop {
            // Subscribe first, so that no update is missed. The `stable` guard keeps updates out,
            // so that the view and the patches belong to the same moment.
            let updated = self.locks.watch_commits();
            let stable = self.following.stable_view();
            let view = self.views.now()?;
            let patched = self.following.patched_files();
            drop(stable);

            let mut files = Vec::new();
            for (ino, file) in patched {
                if let Some(stored) = record_below(&view, ino, top)? {
                    files.push(FileToSeal { ino, stored, file });
                }
            }

            let Some(incomplete) = files.iter().find(|found| found.file.missing_since.is_some())
            else {
                break (view, files);
            };
            if self.reader.are_patches_overdue(start.elapsed()) {
                let path = self.inodes.event_subject(incomplete.ino);
                let text = format!(
                    "the latest changes to {path} are on no backend that this machine reaches"
                );
                return Err(VfsError::Latched(Errno(libc::EAGAIN), text));
            }
            self.locks.await_commit(updated)?;
        };

        let time = self.clock.now();
        let mut sealed = Vec::new();
        for FileToSeal { ino, stored, file } in files {
            let commit = self.seal(ino, &stored, &file).map_err(|error| {
                let text = format!("cannot read {}: {error}", self.inodes.event_subject(ino));
                VfsError::Latched(error.errno(), text)
            })?;
            // If the writer has committed the file, the view has the right CID already. Sealing it
            // here only supplied the blocks, which the writer may never upload.
            if !file.chain.is_sealed(&stored) {
                sealed.push(commit);
            }
        }

        Ok(Cut { view: view.with_contents(&sealed)?, time, sealed, hold })
    }

    /// Hashes the file as its patches leave it, and stores the new blocks locally.
    fn seal(&self, ino: Ino, stored: &InodeRecord, file: &PatchedFile) -> Result<ContentCommit> {
        let leaf_size = u64::from(self.options.profile.chunk_size);
        let size = file.chain.size;

        // A profile is the way in which content is split into blocks. The leaves of the base can be
        // reused only if it has the volume's own profile, whose name is empty.
        let base = match file.base() {
            Some(root) => self.catalog.content(&root)?.filter(|base| base.profile.is_empty()),
            None => None,
        };

        let staged = file.changed_leaves(leaf_size, base.is_none());
        let mut changes = Changed { leaves: BTreeMap::new(), zeros: staged.zeros };
        for index in staged.data {
            let offset = index * leaf_size;
            let mut bytes = vec![0; leaf_size.min(size - offset) as usize];
            self.reader.read_patched_file(file, offset, &mut bytes)?;
            changes.leaves.insert(index, self.builder.store_leaf(bytes)?);
        }

        let record = InodeRecord {
            content: if base.is_some() { file.base() } else { None },
            profile: String::new(),
            holes: base.map_or(0, |base| base.holes),
            mtime: file.chain.mtime,
            ..stored.clone()
        };
        let rebuild = Rebuild {
            ino,
            record: &record,
            original_size: file.base_size,
            size,
            changes: &changes,
        };

        // The content is never recorded, so it needs no policy.
        self.builder.store_nodes(&rebuild, Vec::new())
    }
}
