//! Decides what a restore does with each path. The check, the preview and the restore itself all
//! walk the same [`Plan`], so they cannot disagree.
//!
//! In each compared pair, `old` is the entry of the earlier state, and `new` is the current one.

use std::cell::RefCell;
use std::collections::HashSet;

use cairnfs_archive::backup::manifest::join;
use cairnfs_archive::copy::compare::{Compared, Comparison, Pair};
use cairnfs_archive::copy::node::Node;
use cairnfs_archive::copy::rules::{NewerNames, database_of, is_database};
use cairnfs_archive::copy::saved::{SavedTree, Subtree};
use cairnfs_base::types::error::{Result, failed};
use cairnfs_base::types::{Ino, Name, Timestamp};
use cairnfs_metadata::TreeView;
use cairnfs_volume::Volume;

use super::effect::is_lost;
use crate::timeline::state::{is_hidden, joined};

/// What a restore does with one path.
pub(super) enum Change {
    /// A directory that stays, and whose entries follow. Without `old` it is newer, but has
    /// something that the source leaves out.
    Enter { old: Option<Node>, new: Node },
    /// The end of those entries.
    Leave { old: Option<Node>, new: Node },
    /// The path is right, apart from its flags.
    Same { old: Node, new: Node },
    /// The path stays, because the restore is limited to others.
    Existing(Node),
    /// The path is created or replaced, with everything below it.
    Write { old: Node, new: Option<Node> },
    /// A directory has the name of this file, and stays.
    Blocked { old: Node, new: Node },
    /// The path did not exist then.
    Newer(Node),
    /// The path is ignored, and stays with everything below it.
    Ignored,
    /// A sidecar that the restored database did not have.
    Stale(Node),
    /// The rest of a saved directory cannot be read.
    Damage(String),
}

/// The database that a sidecar belongs to.
#[derive(Clone)]
pub(super) struct Database {
    pub name: Name,
    pub old: Node,
    pub new: Option<Node>,
}

/// A change with its place.
pub(super) struct Planned {
    pub change: Change,
    /// The path in the volume.
    pub names: Vec<Name>,
    /// The path below the top of the restore.
    pub below_top: Vec<u8>,
    /// Set if the path is a sidecar.
    pub database: Option<Database>,
}

/// A sidecar name of a database that is itself the top of a restore.
pub(super) struct Sidecar {
    /// The name that it has beside the restored database.
    pub name: Name,
    pub saved: Option<Node>,
}

/// What a plan has learnt about current files, beyond their metadata.
#[derive(Default)]
pub(super) struct Findings {
    /// The files that may not have the content that the metadata shows.
    pub doubtful_files: HashSet<Ino>,
    /// The databases that stay as they are, because a saved sidecar cannot be read.
    pub databases_without_log: HashSet<Ino>,
}

/// One restore into the volume.
pub(super) struct Plan<'p> {
    pub volume: &'p Volume,
    pub source: Subtree<'p>,
    pub sidecars: Vec<Sidecar>,
    pub destination: &'p [Name],
    pub newer: NewerNames,
    pub only_deleted: bool,
    /// Whether the source has data of its own, and so can replace an equal file that is lost.
    pub has_own_data: bool,
    /// A file that was changed at or after this time stays.
    pub changed_before: Option<Timestamp>,
    pub findings: RefCell<Findings>,
}

/// Visits `top` and everything below it, each with its path from `top`.
pub(super) fn each_below(
    tree: &dyn SavedTree,
    top: &Node,
    visit: &mut dyn FnMut(&[Name], &Node) -> Result<()>,
) -> Result<()> {
    let mut walk = Comparison::new(tree, tree, Pair { old: Some(top.clone()), new: None });
    while let Some(step) = walk.step()? {
        let Compared::Entry(pair) = step else { continue };
        let Some(node) = &pair.old else { continue };
        visit(walk.names(), node)?;
        if node.is_directory() {
            walk.enter(pair);
        }
    }
    Ok(())
}

fn node_at(view: &TreeView<'_>, names: &[Name]) -> Result<Option<Node>> {
    let ino = view.resolve(Ino::ROOT, names)?;
    ino.map(|ino| Node::load(view, ino)).transpose().map_err(failed)
}

fn is_ignored(current: &TreeView<'_>, node: Option<&Node>) -> Result<bool> {
    let Some(ino) = node.and_then(|node| node.inode) else { return Ok(false) };
    Ok(current.inode(ino)?.is_ignored)
}

impl<'p> Plan<'p> {
    /// Returns whether the destination itself is ignored.
    pub fn is_of_ignored_path(&self, current: &TreeView<'_>) -> Result<bool> {
        is_ignored(current, node_at(current, self.destination)?.as_ref())
    }

    /// Returns whether there may be ignored entries that must stay. Only a restore that names an
    /// ignored file replaces one.
    fn spares_ignored(&self, current: &TreeView<'_>) -> Result<bool> {
        if !self.volume.namespace.ignored.is_in_use() {
            return Ok(false);
        }
        let top = node_at(current, self.destination)?;
        Ok(!is_ignored(current, top.as_ref().filter(|top| !top.is_directory()))?)
    }

    pub fn deletes_newer(&self) -> bool {
        self.newer == NewerNames::Delete
    }

    /// Returns the path of the entry `name` beside the destination.
    pub fn beside(&self, name: &Name) -> Vec<Name> {
        let parents = &self.destination[..self.destination.len().saturating_sub(1)];
        parents.iter().chain([name]).cloned().collect()
    }

    /// Returns the current tree, in which the destination has the writes to files that are open.
    pub fn current_tree(&self) -> Result<TreeView<'p>> {
        let view = self.volume.namespace.views.now()?;
        let top = match node_at(&view, self.destination)? {
            None if self.sidecars.is_empty() => return Ok(view),
            Some(node) if self.sidecars.is_empty() => node.inode.filter(|_| node.link.is_none()),
            _ => None,
        };
        match self.volume.vfs.cut(top.unwrap_or(Ino::ROOT)) {
            Ok(cut) => Ok(cut.view),
            // A file whose latest writes cannot be read is a reason to restore, not an obstacle.
            Err(error) => {
                tracing::debug!(%error, "cannot compare the uncommitted data of a file");
                let uncommitted = self.volume.vfs.files_with_uncommitted_data();
                self.findings.borrow_mut().doubtful_files.extend(uncommitted);
                self.volume.namespace.views.now().map_err(failed)
            }
        }
    }

    /// Visits the changes that make `current` equal to the source. Returns early if `visit` fails.
    pub fn walk(
        &self,
        current: &TreeView<'_>,
        visit: &mut dyn FnMut(Planned) -> Result<()>,
    ) -> Result<()> {
        let new_top = node_at(current, self.destination)?;
        let tops = Pair { old: Some(self.source.top.clone()), new: new_top.clone() };
        self.walk_tree(current, tops, visit)?;

        let Some(name) = self.destination.last() else { return Ok(()) };
        let database = Database { name: name.clone(), old: self.source.top.clone(), new: new_top };
        for sidecar in &self.sidecars {
            let names = self.beside(&sidecar.name);
            let pair = Pair { old: sidecar.saved.clone(), new: node_at(current, &names)? };
            if let Some(change) = self.sidecar_change(current, pair, &database)? {
                let database = Some(database.clone());
                visit(Planned { change, names, below_top: Vec::new(), database })?;
            }
        }
        Ok(())
    }

    fn walk_tree(
        &self,
        current: &TreeView<'_>,
        tops: Pair,
        visit: &mut dyn FnMut(Planned) -> Result<()>,
    ) -> Result<()> {
        let spares_ignored = self.spares_ignored(current)?;
        // An ignored folder that is named gets its missing entries back, and keeps the others.
        let is_in_ignored_folder = spares_ignored && is_ignored(current, tops.new.as_ref())?;
        let mut walk = Comparison::new(self.source.tree, current, tops);
        while let Some(step) = walk.step()? {
            let names = [self.destination, walk.names()].concat();
            let below_top = joined(walk.names());
            let mut database = None;
            let change = match step {
                Compared::Damage(reason) => Some(Change::Damage(reason)),
                Compared::Leave(Pair { old, new }) => new.map(|new| Change::Leave { old, new }),
                Compared::Entry(_)
                    if names.last().is_some_and(|name| is_hidden(name.as_bytes())) =>
                {
                    None
                }
                Compared::Entry(pair) => {
                    database = self.database_of(current, &walk, &pair)?;
                    // A sidecar shares the fate of its database.
                    let decisive = database.as_ref().map_or(&pair.new, |database| &database.new);
                    let is_spared = if is_in_ignored_folder {
                        let sides = [&pair.old, &pair.new].map(Option::as_ref);
                        decisive.is_some()
                            && !sides.iter().all(|node| node.is_some_and(Node::is_directory))
                    } else {
                        spares_ignored && is_ignored(current, decisive.as_ref())?
                    };
                    match &database {
                        _ if is_spared => pair.new.map(|_| Change::Ignored),
                        Some(database) => self.sidecar_change(current, pair, database)?,
                        None => self.change_of(current, walk.parents(), &below_top, pair)?,
                    }
                }
            };

            let Some(change) = change else { continue };
            if let Change::Enter { old, new } = &change {
                walk.enter(Pair { old: old.clone(), new: Some(new.clone()) });
            }
            visit(Planned { change, names, below_top, database })?;
        }
        Ok(())
    }

    /// Returns the saved database whose sidecar `pair` is, which `walk` has just returned.
    fn database_of(
        &self,
        current: &TreeView<'_>,
        walk: &Comparison<'_>,
        pair: &Pair,
    ) -> Result<Option<Database>> {
        let name = walk.names().last().and_then(|name| database_of(name.as_bytes()));
        let Some(name) = name.filter(|_| !pair.has_directory()) else { return Ok(None) };
        let Some(Pair { old: Some(old_parent), new: Some(new_parent) }) = walk.parents() else {
            return Ok(None);
        };

        match self.source.tree.child(old_parent, &name)? {
            Some(old) if is_database(self.source.data, &old)? => {
                let new = current.child(new_parent, &name)?;
                Ok(Some(Database { name, old, new }))
            }
            _ => Ok(None),
        }
    }

    /// Returns whether the current entry `new` has work that the restore must keep.
    fn is_later_work(&self, current: &TreeView<'_>, new: Option<&Node>) -> Result<bool> {
        let Some((limit, ino)) = self.changed_before.zip(new.and_then(|new| new.inode)) else {
            return Ok(false);
        };
        Ok(current.inode(ino)?.ctime.as_nanos() >= limit.as_nanos())
    }

    fn sidecar_change(
        &self,
        current: &TreeView<'_>,
        pair: Pair,
        database: &Database,
    ) -> Result<Option<Change>> {
        if pair.has_directory() {
            return Ok(None);
        }
        if (self.only_deleted && database.new.is_some())
            || self.is_later_work(current, database.new.as_ref())?
            || self.is_later_work(current, pair.new.as_ref())?
        {
            return Ok(pair.new.map(Change::Existing));
        }

        Ok(match (pair.old, pair.new) {
            (Some(old), Some(new)) if self.is_right(&old, &new)? => Some(Change::Same { old, new }),
            (Some(old), new) => Some(Change::Write { old, new }),
            (None, new) => new.map(Change::Stale),
        })
    }

    /// Returns whether `new` equals `old`, apart from its flags. A file that awaits recovered
    /// writes never does, because they may still change its content.
    fn is_right(&self, old: &Node, new: &Node) -> Result<bool> {
        let is_unknown = |ino| {
            self.volume.vfs.awaits_patches(ino)
                || self.findings.borrow().doubtful_files.contains(&ino)
        };
        let is_equal = old.has_content_of(new)
            && old.has_ordinary_attributes_of(new)
            && !new.inode.is_some_and(is_unknown);
        Ok(is_equal && !(self.has_own_data && is_lost(self.volume, new)?))
    }

    /// Returns whether the source would have left out anything below the current directory `new`.
    fn has_omitted(&self, current: &TreeView<'_>, path: &[u8], new: &Node) -> Result<bool> {
        let mut has_omitted = false;
        if !new.is_directory() {
            return Ok(false);
        }

        let spares_ignored = self.spares_ignored(current)?;
        if self.has_own_data || spares_ignored {
            each_below(current, new, &mut |names, node| {
                let path = join(path, &joined(names));
                has_omitted |= spares_ignored && is_ignored(current, Some(node))?;
                has_omitted |= self.has_own_data
                    && !names.is_empty()
                    && self.source.tree.omits(None, &path, node.is_directory())?;
                Ok(())
            })?;
        }
        Ok(has_omitted)
    }

    fn change_of(
        &self,
        current: &TreeView<'_>,
        parents: Option<&Pair>,
        below_top: &[u8],
        pair: Pair,
    ) -> Result<Option<Change>> {
        let saved_path = || match below_top {
            [] => self.source.path.clone(),
            _ => join(&self.source.path, below_top),
        };
        let can_remove = |new: &Node| -> Result<bool> {
            Ok(self.deletes_newer() && !self.has_omitted(current, &saved_path(), new)?)
        };

        let Some(new) = pair.new else {
            return Ok(pair.old.map(|old| Change::Write { old, new: None }));
        };
        let Some(old) = pair.old else {
            let directory = parents.and_then(|parents| parents.old.as_ref());
            return Ok(if self.source.tree.omits(directory, &saved_path(), new.is_directory())? {
                None
            } else if self.deletes_newer() && !can_remove(&new)? {
                Some(Change::Enter { old: None, new })
            } else {
                Some(Change::Newer(new))
            });
        };

        Ok(Some(if old.is_directory() && new.is_directory() {
            Change::Enter { old: Some(old), new }
        } else if self.only_deleted {
            Change::Existing(old)
        } else if self.is_right(&old, &new)? {
            Change::Same { old, new }
        } else if self.is_later_work(current, Some(&new))? {
            Change::Existing(old)
        } else if new.is_directory() && !can_remove(&new)? {
            Change::Blocked { old, new }
        } else {
            Change::Write { old, new: Some(new) }
        }))
    }
}
