//! Finds the rules on files and directories that a change of policy would invalidate.
//!
//! A rule sets some fields of a policy, and inherits the others. A change to the inherited ones can
//! therefore contradict it, as the volume's `max=2` contradicts a folder's `min=3`. Such a change is
//! refused. Snapshots are not searched, because nobody can change their rules.

use std::ops::ControlFlow;
use std::rc::Rc;

use cairnfs_base::types::error::text_with_hint;
use cairnfs_base::types::{FileKind, Ino, printable_path};
use cairnfs_metadata::{MetadataError, Namespace};

use super::book::PolicyBook;
use super::syntax::split_rule;
use super::{InvalidPolicy, Policy};
use crate::replicator::Replicator;

/// Maximum number of paths named in a message.
const MAX_LISTED_PATHS: usize = 10;
/// The number of directory entries that are read at a time.
const PAGE_ENTRIES: usize = 1024;

/// A number of inodes, of which the first few are remembered for a message.
#[derive(Default)]
struct PathList {
    listed: Vec<Ino>,
    unlisted: u64,
}

impl PathList {
    fn add(&mut self, ino: Ino) {
        if self.listed.len() < MAX_LISTED_PATHS {
            self.listed.push(ino);
        } else {
            self.unlisted += 1;
        }
    }

    /// Returns the paths, followed by the number of further ones.
    fn text(&self, namespace: &Namespace) -> Result<String, MetadataError> {
        let mut paths = Vec::new();
        for &ino in &self.listed {
            paths.push(match namespace.path_of(ino)? {
                Some(path) => printable_path(&path),
                None => format!("inode {ino} (deleted but still open)"),
            });
        }

        if self.unlisted > 0 {
            paths.push(format!("{} more", self.unlisted));
        }
        Ok(paths.join(", "))
    }
}

/// The policy of an inode now, and after the change.
struct Comparison {
    current: Policy,
    proposed: Policy,
}

/// A walk of the tree that compares each rule under two sets of policies.
struct Search<'s> {
    namespace: &'s Namespace,
    current: &'s PolicyBook,
    proposed: &'s PolicyBook,
    contradicted: PathList,
    first_contradiction: Option<InvalidPolicy>,
}

impl<'s> Search<'s> {
    fn new(namespace: &'s Namespace, current: &'s PolicyBook, proposed: &'s PolicyBook) -> Self {
        let contradicted = PathList::default();
        Self { namespace, current, proposed, contradicted, first_contradiction: None }
    }

    /// Applies the `rule` of an inode, and notes the inode if only the change contradicts it.
    fn apply(&mut self, ino: Ino, rule: &str, inherited: &Rc<Comparison>) -> Rc<Comparison> {
        if rule.is_empty() {
            return Rc::clone(inherited);
        }

        let current = self.current.apply(&inherited.current, rule);
        let proposed = self.proposed.apply(&inherited.proposed, rule);
        if current.contradiction.is_none()
            && let Some(contradiction) = proposed.contradiction
        {
            self.contradicted.add(ino);
            self.first_contradiction.get_or_insert(contradiction);
        }
        Rc::new(Comparison { current: current.policy, proposed: proposed.policy })
    }

    /// Visits everything below the directory `top`. Entries that vanish meanwhile are skipped.
    fn visit_below(&mut self, top: Ino, policies: Rc<Comparison>) -> Result<(), MetadataError> {
        let mut unvisited = vec![(top, policies)];
        while let Some((directory, inherited)) = unvisited.pop() {
            let mut cookie = 0;
            loop {
                let page = match self.namespace.tree.read_directory(directory, cookie, PAGE_ENTRIES)
                {
                    Err(MetadataError::NotFound) => break,
                    page => page?,
                };
                for (_, dentry) in &page.entries {
                    cookie = dentry.cookie;
                    let inode = match self.namespace.tree.inode(dentry.ino) {
                        Err(MetadataError::NotFound) => continue,
                        inode => inode?,
                    };
                    let policies = self.apply(dentry.ino, &inode.policy, &inherited);
                    if inode.kind == FileKind::Directory {
                        unvisited.push((dentry.ino, policies));
                    }
                }

                if page.last {
                    break;
                }
            }
        }

        Ok(())
    }

    /// Returns the message that refuses the change, if it contradicts any rule.
    fn into_refusal(self) -> Result<Option<String>, MetadataError> {
        let Some(contradiction) = self.first_contradiction else { return Ok(None) };
        let paths = self.contradicted.text(self.namespace)?;
        let problem = format!("this change would invalidate the rule of {paths}: {contradiction}");
        let hint = "change that rule first, or remove it with `cairn policy set '' PATH`";
        Ok(Some(text_with_hint(&problem, hint)))
    }
}

impl Replicator {
    /// Returns the reason to refuse the `proposed` default and named policies, if they contradict a
    /// rule.
    pub fn objection_to_policies(
        &self,
        proposed: &PolicyBook,
    ) -> Result<Option<String>, MetadataError> {
        let current = self.policies();
        if current.is_plain() {
            return Ok(None);
        }

        let namespace = &self.shared.namespace;
        let defaults = Comparison {
            current: Policy::clone(&current.base()),
            proposed: Policy::clone(&proposed.base()),
        };
        let mut search = Search::new(namespace, current, proposed);
        let root_rule = namespace.tree.inode(Ino::ROOT)?.policy;
        let policies = search.apply(Ino::ROOT, &root_rule, &Rc::new(defaults));
        search.visit_below(Ino::ROOT, policies)?;
        search.into_refusal()
    }

    /// Returns the reason to refuse a new rule on `directory`, if it contradicts a rule below.
    /// `current` and `proposed` are the rules that apply to the directory, root first.
    pub fn objection_to_rules(
        &self,
        directory: Ino,
        current: &[String],
        proposed: &[String],
    ) -> Result<Option<String>, MetadataError> {
        let book = self.policies();
        let resolve = |rules: &[String]| {
            let base = Policy::clone(&book.base());
            rules.iter().fold(base, |policy, rule| book.apply(&policy, rule).policy)
        };
        let policies = Comparison { current: resolve(current), proposed: resolve(proposed) };
        if book.is_plain() || policies.current == policies.proposed {
            return Ok(None);
        }

        let mut search = Search::new(&self.shared.namespace, book, book);
        search.visit_below(directory, Rc::new(policies))?;
        search.into_refusal()
    }

    /// Lists the paths whose rules use the named policy, or returns `None` if there are none.
    pub fn paths_using_policy(&self, name: &str) -> Result<Option<String>, MetadataError> {
        let namespace = &self.shared.namespace;
        let mut users = PathList::default();
        namespace.each_policy(&mut |ino, rule| {
            let (rule_name, _) = split_rule(rule);
            if rule_name == Some(name) {
                users.add(ino);
            }
            ControlFlow::Continue(())
        })?;

        if users.listed.is_empty() {
            return Ok(None);
        }
        users.text(namespace).map(Some)
    }
}
