//! Walks two saved trees side by side, and yields the old and the new node at each path.

use std::cmp::Ordering;
use std::iter::Peekable;

use cairnfs_base::types::Name;

use super::node::Node;
use super::saved::{Entries, SavedTree};
use crate::backup::error::{Result, catch_damage};

/// The nodes that one path has in the old and in the new tree. At least one exists.
#[derive(Debug, Clone)]
pub struct Pair {
    pub old: Option<Node>,
    pub new: Option<Node>,
}

impl Pair {
    /// Returns whether either side is a directory.
    pub fn has_directory(&self) -> bool {
        self.old.iter().chain(&self.new).any(Node::is_directory)
    }

    /// Returns whether both sides are directories that are known to be equal below.
    fn has_same_listing(&self) -> bool {
        let listing_of = |node: &Option<Node>| node.as_ref()?.listing;
        listing_of(&self.old).is_some() && listing_of(&self.old) == listing_of(&self.new)
    }
}

/// A step of a [`Comparison`].
pub enum Compared {
    /// A path, whether or not it differs.
    Entry(Pair),
    /// The rest of the current directory cannot be read on one side. Its `Leave` follows.
    Damage(String),
    /// The end of a directory that was entered.
    Leave(Pair),
}

/// A directory that the walk has entered, with its remaining entries in each tree.
struct OpenDirectory<'t> {
    pair: Pair,
    old: Peekable<Entries<'t>>,
    new: Peekable<Entries<'t>>,
}

fn no_entries<'t>() -> Peekable<Entries<'t>> {
    (Box::new(std::iter::empty()) as Entries<'t>).peekable()
}

/// Lists the entries of `node` in `tree`: all of them, or those of `names`, which must be sorted.
fn entries_of<'t>(
    tree: &'t dyn SavedTree,
    node: Option<&Node>,
    names: Option<&[Name]>,
) -> Peekable<Entries<'t>> {
    let Some(directory) = node.filter(|node| node.is_directory()) else { return no_entries() };
    let entries = match names.map(<[Name]>::to_vec) {
        None => tree.entries(directory),
        // A listing is one file, which is better read once than for each name.
        Some(names) if directory.listing.is_some() => {
            let is_wanted = move |name: &[u8], _| {
                names.binary_search_by(|other| other.as_bytes().cmp(name)).is_ok()
            };
            tree.entries_where(directory, Box::new(is_wanted))
        }
        Some(names) => {
            let directory = directory.clone();
            let look_up = move |name| {
                Some(tree.child(&directory, &name).transpose()?.map(|node| (name, node)))
            };
            Ok(Box::new(names.into_iter().filter_map(look_up)) as Entries<'t>)
        }
    };
    entries.unwrap_or_else(|error| Box::new(std::iter::once(Err(error)))).peekable()
}

impl OpenDirectory<'_> {
    /// Takes the lowest name that is left on either side.
    fn next_pair(&mut self) -> Result<Option<(Name, Pair)>> {
        let order = match (self.old.peek(), self.new.peek()) {
            (None, None) => return Ok(None),
            (Some(Ok((old, _))), Some(Ok((new, _)))) => old.as_bytes().cmp(new.as_bytes()),
            (Some(Err(_)), _) | (Some(_), None) => Ordering::Less,
            (_, Some(_)) => Ordering::Greater,
        };

        let (old_name, old) = self.old.next_if(|_| order.is_le()).transpose()?.unzip();
        let (new_name, new) = self.new.next_if(|_| order.is_ge()).transpose()?.unzip();
        Ok(old_name.or(new_name).map(|name| (name, Pair { old, new })))
    }
}

/// A depth-first walk of two trees. It enters only the directories that the caller passes to
/// [`Comparison::enter`], so memory grows with the depth alone.
pub struct Comparison<'t> {
    old: &'t dyn SavedTree,
    new: &'t dyn SavedTree,
    /// The two starting nodes, until the first step has returned them.
    first: Option<Pair>,
    /// The directories that were entered and not yet left, outermost first.
    stack: Vec<OpenDirectory<'t>>,
    /// The path of the last step, relative to the nodes at which the walk started.
    names: Vec<Name>,
}

impl<'t> Comparison<'t> {
    pub fn new(old: &'t dyn SavedTree, new: &'t dyn SavedTree, tops: Pair) -> Self {
        Self { old, new, first: Some(tops), stack: Vec::new(), names: Vec::new() }
    }

    /// Returns the path of the last step, below the top.
    pub fn names(&self) -> &[Name] {
        &self.names
    }

    /// Returns the directories that contain the entry of the last step, unless that is the top.
    pub fn parents(&self) -> Option<&Pair> {
        self.stack.last().map(|directory| &directory.pair)
    }

    /// Descends into `pair`, which the last step returned, so that the next steps yield its
    /// entries. A side that is not a directory has none, and equal subtrees are skipped unread.
    pub fn enter(&mut self, pair: Pair) {
        let names = pair.has_same_listing().then(Vec::new);
        self.enter_at(pair, names.as_deref());
    }

    /// Like [`Self::enter`]. If `names` is given, which must be sorted, only those are compared.
    pub fn enter_at(&mut self, pair: Pair, names: Option<&[Name]>) {
        let has_entries = names.is_none_or(|names| !names.is_empty());
        let old = entries_of(self.old, pair.old.as_ref().filter(|_| has_entries), names);
        let new = entries_of(self.new, pair.new.as_ref().filter(|_| has_entries), names);
        self.stack.push(OpenDirectory { pair, old, new });
    }

    /// Returns the next step of the walk, or `None` at its end.
    pub fn step(&mut self) -> Result<Option<Compared>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(Compared::Entry(first)));
        }

        // Cut the path back to the innermost entered directory. The top one has no name.
        self.names.truncate(self.stack.len().saturating_sub(1));
        let Some(directory) = self.stack.last_mut() else { return Ok(None) };
        Ok(match catch_damage(directory.next_pair())? {
            Ok(Some((name, pair))) => {
                self.names.push(name);
                Some(Compared::Entry(pair))
            }
            Ok(None) => self.stack.pop().map(|finished| Compared::Leave(finished.pair)),
            Err(reason) => {
                // The other side's remaining names would look as if this one lacked them.
                directory.old = no_entries();
                directory.new = no_entries();
                Some(Compared::Damage(reason))
            }
        })
    }
}
