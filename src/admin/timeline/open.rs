//! Lists the saved states of a volume for one command, and opens them.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Instant;

use cairnfs_archive::backup::browse::tree::{BackupTree, OpenTarget, TargetReader};
use cairnfs_archive::backup::keys::Credentials;
use cairnfs_archive::backup::repository::Repository;
use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::saved::{SavedTree, Subtree};
use cairnfs_archive::copy::source::FileData;
use cairnfs_base::types::error::{Error, Result};
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::TreeView;
use cairnfs_volume::Volume;

use super::sources::VolumeData;
use super::state::{Backup, Source, State, joined, put_in_order};
use super::targets::{BRIEF_WAIT, Target, targets_of};
use crate::backup::interruption::Interruption;
use crate::trash::tree::TrashTree;

/// How far a command goes to learn which backups there are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Contact {
    /// It takes what the catalogs have.
    None,
    /// It briefly waits for the targets that have never been listed.
    Unlisted,
    /// It briefly waits for all targets.
    Brief,
    /// It waits until every target has answered or failed.
    Patient,
}

/// The history of a volume.
pub(crate) struct Timeline<'t> {
    pub volume: &'t Volume,
    pub interruption: &'t Interruption,
    /// The restore points and snapshots, oldest first.
    pub in_volume: Vec<State>,
    targets: &'t [Target],
    /// One for each target.
    readers: Vec<TargetReader<'t>>,
    /// Whether the backups of other volumes are listed. HTTP clients have no right to them.
    shows_other_volumes: bool,
    /// The reasons for which single backups could not be read.
    failures: RefCell<Vec<Error>>,
    remarks: RefCell<Vec<String>>,
}

/// The tree of an open state.
enum Tree<'t> {
    Volume(TreeView<'t>),
    Trash(Rc<TrashTree>),
    Backup(Box<dyn SavedTree + 't>, &'t dyn FileData),
}

/// A state whose tree can be read.
pub(crate) struct OpenState<'t> {
    pub state: &'t State,
    tree: Tree<'t>,
    /// The directory that the state is of.
    pub top: Node,
    /// Supplies the files, unless the state is a backup.
    pub volume_data: VolumeData<'t>,
}

impl OpenState<'_> {
    pub fn tree(&self) -> &dyn SavedTree {
        match &self.tree {
            Tree::Volume(view) => view,
            Tree::Trash(trash) => trash.as_ref(),
            Tree::Backup(tree, _) => tree.as_ref(),
        }
    }

    /// Returns the tree if it is stored in the volume's metadata.
    pub fn view(&self) -> Option<&TreeView<'_>> {
        if let Tree::Volume(view) = &self.tree { Some(view) } else { None }
    }

    /// Returns the nodes along a path from the state's top, as far as they exist.
    pub fn nodes_along(&self, below_top: &[Name]) -> Result<Vec<Node>> {
        let mut nodes = Vec::new();
        for name in below_top {
            let Some(node) = self.tree().child(nodes.last().unwrap_or(&self.top), name)? else {
                break;
            };
            nodes.push(node);
        }
        Ok(nodes)
    }

    /// Returns the node at a path from the volume's root.
    pub fn node_at(&self, names: &[Name]) -> Result<Option<Node>> {
        let Some(below_top) = self.state.scope(names) else { return Ok(None) };
        let mut nodes = self.nodes_along(below_top)?;
        let exists = nodes.len() == below_top.len();
        Ok(exists.then(|| nodes.pop().unwrap_or_else(|| self.top.clone())))
    }

    /// Returns the subtree of `top`, which is at the path `below_top` from the state's top.
    pub fn subtree(&self, below_top: &[Name], top: Node) -> Subtree<'_> {
        let data = match &self.tree {
            Tree::Backup(_, data) => *data,
            Tree::Volume(_) | Tree::Trash(_) => &self.volume_data,
        };
        Subtree { tree: self.tree(), data, top, path: joined(below_top) }
    }
}

impl Timeline<'_> {
    /// Runs `work` on the history of `volume`. `client` is the pid of the requesting process, or 0
    /// for an HTTP client. `keys` are for the targets whose keys the volume lacks.
    pub fn with<T>(
        volume: &Volume,
        client: i32,
        keys: &Credentials,
        work: impl FnOnce(&Timeline<'_>) -> Result<T>,
    ) -> Result<T> {
        Self::of_targets(volume, client, &targets_of(volume, keys)?, work)
    }

    /// Like [`Self::with`], for a command that reads no backups.
    pub fn without_backups<T>(
        volume: &Volume,
        work: impl FnOnce(&Timeline<'_>) -> Result<T>,
    ) -> Result<T> {
        let no_client = 0;
        Self::of_targets(volume, no_client, &[], work)
    }

    fn of_targets<T>(
        volume: &Volume,
        client: i32,
        targets: &[Target],
        work: impl FnOnce(&Timeline<'_>) -> Result<T>,
    ) -> Result<T> {
        let interruption = Interruption::of_client(volume, client);
        let mut readers = Vec::new();
        for target in targets {
            let open: OpenTarget<'_> = Box::new(move || Ok(target.repository()?));
            readers.push(TargetReader::with_catalog(open, target.catalog()));
        }

        work(&Timeline {
            volume,
            interruption: &interruption,
            in_volume: State::in_volume(volume)?,
            targets,
            readers,
            shows_other_volumes: client != 0,
            failures: RefCell::default(),
            remarks: RefCell::default(),
        })
    }

    fn list_targets(&self, contact: Contact) -> Result<()> {
        let is_contacted = |target: &&Target| match contact {
            Contact::None => false,
            Contact::Unlisted => !target.catalog().manifests().1,
            Contact::Brief | Contact::Patient => true,
        };
        let contacted: Vec<&Target> = self.targets.iter().filter(is_contacted).collect();
        contacted.iter().for_each(|target| target.start_listing());

        let deadline = (contact != Contact::Patient).then(|| Instant::now() + BRIEF_WAIT);
        contacted.iter().try_for_each(|target| target.await_listing(deadline, self.interruption))
    }

    /// Returns the restore points, snapshots and backups, oldest first.
    pub fn states(&self, contact: Contact) -> Result<Vec<State>> {
        // The backups that failed for want of an answer are about to be read again.
        if contact == Contact::Patient {
            self.failures.borrow_mut().clear();
        }
        self.list_targets(contact)?;
        let volume_id = self.volume.identity.id.to_string();
        let mut states = self.in_volume.clone();
        for (position, target) in self.targets.iter().enumerate() {
            for manifest in target.catalog().manifests().0 {
                let is_own = manifest.volume == volume_id;
                if !is_own && !self.shows_other_volumes {
                    continue;
                }

                let name = manifest.id.clone();
                let time = manifest.created;
                let sequence = if is_own { manifest.place_in_order() } else { time.as_nanos() };
                let location = target.location().to_string();
                let backup = Backup { target: position, location, manifest, is_own };
                states.push(State::new(name, time, sequence, Source::Backup(Rc::new(backup))));
            }
        }

        put_in_order(&mut states);
        Ok(states)
    }

    /// Returns whether a target has been contacted, and has not answered yet.
    pub(super) fn is_waiting_for_target(&self) -> bool {
        self.targets.iter().any(Target::is_being_listed)
    }

    /// Opens a state. The current one lacks the writes that are not committed.
    pub fn open<'s>(&'s self, state: &'s State) -> Result<OpenState<'s>> {
        let (tree, top) = match &state.source {
            Source::Trash(trash) => (Tree::Trash(Rc::clone(trash)), TrashTree::root()),
            Source::Backup(backup) => {
                let reader = &self.readers[backup.target];
                let tree = Box::new(BackupTree::new(reader, &backup.manifest)?);
                (Tree::Backup(tree, reader), backup.manifest.root.to_node()?)
            }
            Source::Current | Source::Point(_) | Source::Snapshot { .. } => {
                let (view, top) = state.view(self.volume)?;
                let top = Node::load(&view, top)?;
                (Tree::Volume(view), top)
            }
        };
        Ok(OpenState { state, tree, top, volume_data: VolumeData::of(self.volume) })
    }

    /// Like [`Self::open`], and the current state has the writes to files that are still open.
    pub fn open_exactly<'s>(&'s self, state: &'s State) -> Result<OpenState<'s>> {
        let mut open = self.open(state)?;
        if state.is_current() {
            let view = self.volume.vfs.cut(Ino::ROOT)?.view;
            open.tree = Tree::Volume(self.volume.namespace.views.protected_part(view));
        }
        Ok(open)
    }

    /// Opens the target of a backup that the command needs, however long that takes.
    pub fn await_target(&self, backup: &Backup) -> Result<&Repository> {
        self.need(backup);
        self.targets[backup.target].repository()
    }

    /// Lets reads of a backup wait for its target.
    pub fn need(&self, backup: &Backup) {
        self.targets[backup.target].await_from_now_on();
    }

    /// Records that the backup `state` could not be searched, and so is unknown.
    pub(super) fn note_failure(&self, state: &State, error: Error) {
        // If the whole target cannot be opened, the error names it, and is the same for each backup.
        let is_open = |backup: &Backup| self.targets[backup.target].repository().is_ok();
        let error = if state.backup().is_some_and(is_open) {
            error.after(&format!("backup {} cannot be read", state.moment().name))
        } else {
            error
        };
        self.failures.borrow_mut().push(error);
    }

    /// Adds a remark for the user to the response.
    pub fn remark(&self, text: String) {
        self.remarks.borrow_mut().push(text);
    }

    /// Returns why there may be versions that the command has not seen, if there may be.
    pub(super) fn first_unknown(&self) -> Option<Error> {
        let obstacles = self.targets.iter().filter_map(Target::obstacle);
        let mut unlisted = obstacles.filter(|(_, is_listed)| !is_listed).map(|(error, _)| error);
        unlisted.next().or_else(|| self.failures.borrow().first().cloned())
    }

    /// Returns what the user should know about the targets and the choice of a state.
    pub fn notes(&self) -> Vec<String> {
        const MAX_NOTES: usize = 10;
        let obstacles = self.targets.iter().filter_map(Target::obstacle).map(|(error, _)| error);
        let mut notes = self.remarks.borrow().clone();
        for note in obstacles.chain(self.failures.borrow().clone()).map(|error| error.one_line()) {
            if notes.len() < MAX_NOTES && !notes.contains(&note) {
                notes.push(note);
            }
        }
        notes
    }
}
