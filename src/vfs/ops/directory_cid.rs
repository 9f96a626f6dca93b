//! Computes the CID of a file, or of a directory tree at one cut.
//!
//! A CID is an IPFS content identifier, and a [`Link`] is a CID with the sizes that a parent node
//! stores for it. A file gets its CID from its commit, but a directory's is computed only on
//! request. A walk builds the directory nodes bottom-up and writes them to the local store. Its
//! results are cached, so the next walk enters only the directories that have changed. An imported
//! inode keeps its original CID, which is stored as its origin, while it is unchanged.

use std::collections::HashSet;
use std::sync::Arc;

use cairnfs_base::content::{
    DirectoryEntry, Link, build_directory, escape_name, inline_block, leaf, symlink, unescape_name,
};
use cairnfs_base::runtime::{Step, Worker};
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{Block, FileKind, Ino, Name, WideCid};
use cairnfs_metadata::{
    DentryRecord, EntriesDigest, InodeRecord, MetadataError, Origin, Tree, TreeView, Views,
};
use cairnfs_store::LocalStore;
use data_encoding::BASE64;
use parking_lot::Mutex;
use rustix::io::Errno;
use tokio::sync::oneshot;

use crate::base::Base;
use crate::base::following::FollowedTree;
use crate::base::inodes::Inodes;
use crate::cache::directory_cids::DirectoryCidCache;
use crate::cut::Cut;
use crate::cut::seal::Cuts;
use crate::error::{Result, VfsError};
use crate::node::NodeTable;
use crate::options::VfsOptions;
use crate::shared::Shared;
use crate::write::WritePath;
use crate::write::commit::{ClosedFiles, Committer};
use crate::write::staged::Flusher;

/// A directory on the stack of a tree walk, whose entries are partly processed.
struct WalkFrame {
    ino: Ino,
    /// The directory's escaped name in its parent, or empty at the top of the walk.
    name: String,
    /// The rest of the current page of entries.
    page: std::vec::IntoIter<(Name, DentryRecord)>,
    /// The last name that was read, after which the next page begins.
    after: Option<Name>,
    /// The entries whose links have been computed.
    built: Vec<DirectoryEntry>,
}

impl WalkFrame {
    fn new(ino: Ino, name: String) -> Self {
        Self { ino, name, page: Vec::new().into_iter(), after: None, built: Vec::new() }
    }

    /// Returns the next name with its entry, and reads another page when necessary.
    fn next_entry(
        &mut self,
        view: &TreeView<'_>,
    ) -> Result<Option<(Name, DentryRecord)>, MetadataError> {
        if self.page.len() == 0 {
            let page = view.dentries_after(self.ino, self.after.as_ref())?;
            self.after = page.last().map(|(name, _)| name.clone());
            self.page = page.into_iter();
        }
        Ok(self.page.next())
    }
}

/// The part of the cache of directory CIDs that is valid for a cut.
struct CacheScope {
    /// The version of the cache before the cut.
    version: u64,
    /// Directories with uncommitted data, which the cache knows nothing of.
    excluded: HashSet<Ino>,
}

/// What a walk leaves out of a tree.
#[derive(Clone, Copy, Default)]
struct Omissions<'o> {
    /// Files to leave out, and imported directories whose nodes must be built anew.
    unreadable: Option<&'o HashSet<Ino>>,
    /// Entries to leave out, each as its directory and its name.
    entries: Option<&'o HashSet<(Ino, Name)>>,
}

impl Omissions<'_> {
    fn is_unreadable(&self, ino: Ino) -> bool {
        self.unreadable.is_some_and(|unreadable| unreadable.contains(&ino))
    }

    fn has_entry(&self, directory: Ino, name: &Name) -> bool {
        self.entries.is_some_and(|entries| entries.contains(&(directory, name.clone())))
    }
}

component! {
    /// Computes CIDs, and fills the cache of directory CIDs.
    pub(crate) struct CidCalculator(
        shared: &Shared,
        base: &Base,
        write: &WritePath,
        cuts: &Arc<Cuts>,
    ) {
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        views: Arc<Views> = Arc::clone(&shared.namespace.views),
        store: Arc<LocalStore> = Arc::clone(&shared.store),
        options: Arc<VfsOptions> = Arc::clone(&shared.options),
        nodes: Arc<NodeTable> = Arc::clone(&shared.nodes),
        directory_cids: Arc<DirectoryCidCache> = Arc::clone(&shared.directory_cids),
        following: Arc<FollowedTree> = Arc::clone(&base.following),
        inodes: Arc<Inodes> = Arc::clone(&base.inodes),
        flusher: Arc<Flusher> = Arc::clone(&write.flusher),
        committer: Arc<Committer> = Arc::clone(&write.committer),
        cuts: Arc<Cuts> = Arc::clone(cuts),
    }
}

impl CidCalculator {
    /// Returns the steps that compute the link to an inode's current content. A dirty file is
    /// committed first, and a directory is walked on another thread.
    pub fn link_steps(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl FnMut() -> Result<Step<Link, VfsError>> + Send + use<> {
        let cids = Arc::clone(self);
        // The wait for a walk leaves its result here, for the step that follows it.
        let walk_result = Arc::new(Mutex::new(None));
        // A file is committed at most once, and never on a read-only mount.
        let mut skips_commit = self.options.read_only;
        move || {
            if let Some(link) = walk_result.lock().take() {
                return Ok(Step::Done(link));
            }

            if cids.inodes.record(ino)?.kind == FileKind::Directory {
                if let Some(link) = cids.directory_cids.get(ino)
                    && cids.nodes.dirty_count() == 0
                {
                    return Ok(Step::Done(link));
                }

                let walk = cids.walk_on_thread(ino);
                let walk_result = Arc::clone(&walk_result);
                return Ok(Step::wait(async move {
                    let link = walk.await?;
                    *walk_result.lock() = Some(link);
                    Ok(())
                }));
            }

            if !skips_commit {
                skips_commit = true;
                if let Some(node) = cids.nodes.get(ino) {
                    return Ok(Step::wait(cids.committer.begin_commit(&node)));
                }
            }

            cids.committed_link(ino).map(Step::Done)
        }
    }

    /// Returns the link to the committed content of a file or symlink.
    fn committed_link(&self, ino: Ino) -> Result<Link> {
        // On a follower, the newest data may exist only as patches in the writer's journal.
        if self.following.patched(ino).is_some_and(|file| !file.is_sealed) {
            let text = "the writer has not computed the CID of a changed file yet; try again";
            return Err(VfsError::Latched(crate::error::Errno(libc::EAGAIN), text.to_owned()));
        }

        let view = self.views.now()?;
        let record = match view.find_inode(ino)? {
            Some(record) => record,
            None => self.inodes.record(ino)?,
        };
        self.file_link(&view, ino, &record)?.ok_or_else(|| Errno::INVAL.into())
    }

    /// Computes a directory's CID on a thread of its own, which stops if the future is dropped.
    fn walk_on_thread(
        self: &Arc<Self>,
        ino: Ino,
    ) -> impl Future<Output = Result<Link>> + Send + use<> {
        let cids = Arc::clone(self);
        let permit = self.directory_cids.walk_permit();
        async move {
            let permit = permit.await.map_err(|_| Errno::SHUTDOWN)?;
            let (sender, receiver) = oneshot::channel();
            let walk = move || {
                let link = cids.walk_with_cache(ino, &|| sender.is_closed());
                drop((cids, permit));
                // The caller may have been interrupted.
                drop(sender.send(link));
            };
            Worker::new("cairn-cid").run(walk).map_err(|e| VfsError::Replication(e.into()))?;
            receiver.await.map_err(|_| Errno::IO)?
        }
    }

    /// Computes a directory's link at a new cut, using and filling the cache of directory CIDs.
    fn walk_with_cache(&self, ino: Ino, is_cancelled: &dyn Fn() -> bool) -> Result<Link> {
        self.committer.commit_closed_files(ClosedFiles::All);
        let version = self.directory_cids.version();
        let cut = self.cuts.cut_now(ino)?;

        // A change before the cut may not have invalidated its directories yet.
        self.inodes.await_directory_changes();
        let scope = cut.uncommitted_directories()?.map(|excluded| CacheScope { version, excluded });
        if !self.options.read_only {
            self.flusher.persist()?;
        }
        self.walk_tree(&cut.view, ino, scope.as_ref(), Omissions::default(), is_cancelled)
    }

    /// Returns the CID to show for `ino` at a cut, and stores the directory nodes that lead to its
    /// files.
    pub fn cid_at(&self, cut: &Cut<'_>, ino: Ino) -> Result<WideCid> {
        self.cid_omitting(cut, ino, Omissions::default())
    }

    /// Like [`Self::cid_at`], but leaves out the files in `unreadable`. A directory in that set is
    /// not left out: its nodes are built anew, even if it has an origin.
    pub fn cid_without(
        &self,
        cut: &Cut<'_>,
        ino: Ino,
        unreadable: &HashSet<Ino>,
    ) -> Result<WideCid> {
        self.cid_omitting(cut, ino, Omissions { unreadable: Some(unreadable), entries: None })
    }

    /// Like [`Self::cid_at`], but leaves out `entries`, each given as its directory and its name.
    pub fn cid_without_entries(
        &self,
        cut: &Cut<'_>,
        ino: Ino,
        entries: &HashSet<(Ino, Name)>,
    ) -> Result<WideCid> {
        self.cid_omitting(cut, ino, Omissions { unreadable: None, entries: Some(entries) })
    }

    fn cid_omitting(&self, cut: &Cut<'_>, ino: Ino, omissions: Omissions<'_>) -> Result<WideCid> {
        let record = cut.view.find_inode(ino)?.ok_or(MetadataError::NotFound)?;
        let link = match record.kind {
            FileKind::Directory => {
                let cache = None;
                let never_cancelled = || false;
                self.walk_tree(&cut.view, ino, cache, omissions, &never_cancelled)?
            }
            _ => self.file_link(&cut.view, ino, &record)?.ok_or(Errno::INVAL)?,
        };
        Ok(shown_cid(cut.view.origin(ino, &record)?.as_ref(), &link))
    }

    /// Returns the CID to show for an inode's current `link`.
    pub fn public_cid(&self, ino: Ino, link: &Link) -> Result<WideCid> {
        Ok(shown_cid(self.tree.origin(ino, &self.inodes.record(ino)?)?.as_ref(), link))
    }

    /// Returns the CID to show for a file or symlink in a view, and stores nothing.
    pub fn leaf_cid(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        record: &InodeRecord,
    ) -> Result<Option<WideCid>> {
        let profile = &self.options.profile;
        let own_cid = match (record.kind, record.content) {
            (FileKind::File, Some(root)) => root,
            (FileKind::File, None) => {
                let (link, _) = leaf(profile, &[]);
                link.cid
            }
            (FileKind::Symlink, _) => {
                let (link, _) = symlink(profile, &record.target);
                link.cid
            }
            _ => return Ok(None),
        };
        let applies = |origin: &Origin| origin.state == Origin::state_of(record.content.as_ref());
        let imported =
            view.origin(ino, record)?.filter(applies).and_then(|origin| origin.wide_cid());
        Ok(Some(imported.unwrap_or_else(|| own_cid.into())))
    }

    /// Returns the link to the content of a file or symlink, or `None` for a special file.
    fn file_link(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        record: &InodeRecord,
    ) -> Result<Option<Link>> {
        let state = || Origin::state_of(record.content.as_ref());
        if let Some(link) = self.imported_link(view, ino, record, state)? {
            return Ok(Some(link));
        }

        let profile = &self.options.profile;
        Ok(match (record.kind, &record.content) {
            (FileKind::File, Some(root)) => {
                let tsize = view.find_content(root)?.map_or(record.size, |content| content.tsize);
                Some(Link { cid: *root, size: record.size, tsize })
            }
            (FileKind::File, None) => {
                let (link, block) = leaf(profile, &[]);
                self.store.append(&[Block { cid: link.cid, data: block.unwrap_or_default() }])?;
                Some(link)
            }
            (FileKind::Symlink, _) => {
                let (link, data) = symlink(profile, &record.target);
                self.store.append(&[Block { cid: link.cid, data }])?;
                Some(link)
            }
            _ => None,
        })
    }

    /// Returns the link that an inode was imported with, if it is unchanged. `state` computes a
    /// fingerprint of its current content or entries, to compare with the one in its origin.
    fn imported_link(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        record: &InodeRecord,
        state: impl FnOnce() -> String,
    ) -> Result<Option<Link>> {
        let origin = view.origin(ino, record)?.filter(|origin| origin.state == state());
        let Some(origin) = origin else { return Ok(None) };
        let cid = origin.wide_cid().ok_or(Errno::IO)?.narrow();
        if let Some(block) = origin.block
            && inline_block(&cid).is_none()
        {
            let data = BASE64.decode(block.as_bytes()).map_err(|_| Errno::IO)?.into();
            self.store.append(&[Block { cid, data }])?;
        }
        let size = if record.kind == FileKind::Directory { 0 } else { record.size };
        Ok(Some(Link { cid, size, tsize: origin.tsize }))
    }

    /// Returns the link to a directory with these entries, and stores any new nodes. If
    /// `may_use_origin` is set, an unchanged directory keeps the link that it was imported with.
    fn directory_link(
        &self,
        view: &TreeView<'_>,
        ino: Ino,
        entries: Vec<DirectoryEntry>,
        may_use_origin: bool,
    ) -> Result<Link> {
        let state = || {
            let mut digest = EntriesDigest::default();
            for entry in &entries {
                digest.add(&unescape_name(&entry.name), &entry.link.cid);
            }
            digest.state()
        };
        let record = view.find_inode(ino)?.ok_or(MetadataError::NotFound)?;
        if may_use_origin && let Some(link) = self.imported_link(view, ino, &record, state)? {
            return Ok(link);
        }

        let mut nodes = Vec::new();
        let link = build_directory(&self.options.profile, entries, &mut |cid, data| {
            nodes.push(Block { cid, data });
            Ok(())
        })?;
        self.store.append(&nodes)?;
        Ok(link)
    }

    /// Builds the DAG of a directory bottom-up. The stack is explicit, because a deep tree could
    /// overflow the thread's.
    fn walk_tree(
        &self,
        view: &TreeView<'_>,
        top: Ino,
        cache: Option<&CacheScope>,
        omissions: Omissions<'_>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Result<Link> {
        // The cache version for a directory, or `None` if the cache must not be used for it.
        let version_for =
            |ino| cache.filter(|scope| !scope.excluded.contains(&ino)).map(|scope| scope.version);
        let cached = |ino| self.directory_cids.get_since(ino, version_for(ino)?);
        if let Some(link) = cached(top) {
            return Ok(link);
        }

        let mut frame = WalkFrame::new(top, String::new());
        let mut ancestors = Vec::new();
        while !is_cancelled() {
            let Some((name, DentryRecord { ino, kind, .. })) = frame.next_entry(view)? else {
                // The directory has no further entries, so build it and return to its parent.
                let may_use_origin = !omissions.is_unreadable(frame.ino);
                let link = self.directory_link(view, frame.ino, frame.built, may_use_origin)?;
                if let Some(version) = version_for(frame.ino) {
                    self.directory_cids.insert(frame.ino, link, version);
                }

                let entry = DirectoryEntry { name: frame.name, link };
                let Some(parent) = ancestors.pop() else { return Ok(link) };
                frame = parent;
                frame.built.push(entry);
                continue;
            };

            if omissions.has_entry(frame.ino, &name) {
                continue;
            }

            let name = escape_name(name.as_bytes());
            if kind != FileKind::Directory {
                if omissions.is_unreadable(ino) {
                    continue;
                }
                if let Some(link) = self.file_link(view, ino, &view.inode(ino)?)? {
                    frame.built.push(DirectoryEntry { name, link });
                }
            } else if let Some(link) = cached(ino) {
                frame.built.push(DirectoryEntry { name, link });
            } else {
                ancestors.push(std::mem::replace(&mut frame, WalkFrame::new(ino, name)));
            }
        }

        Err(Errno::INTR.into())
    }
}

/// Returns the CID to show for `link`. A [`Link`] cannot hold a long inline CID (one that contains
/// its data), and has a shorter, *narrow* one instead. The long one comes from the inode's origin.
fn shown_cid(origin: Option<&Origin>, link: &Link) -> WideCid {
    let imported = origin.and_then(Origin::wide_cid);
    imported.filter(|id| id.narrow() == link.cid).unwrap_or_else(|| link.cid.into())
}
