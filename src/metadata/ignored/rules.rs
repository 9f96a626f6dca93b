//! The ignore rules of a volume, compiled, and their verdict on a name.
//!
//! A rule belongs to a directory, and follows it through renames. As with git's files, the rules of
//! the nearest directory that has a matching one decide, and among those the last.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::ControlFlow;

use cairnfs_base::types::{FileKind, Ino, Name};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::patterns::{InvalidPattern, Patterns, Verdict};
use crate::engine::scan::Scan;
use crate::engine::traits::Engine;
use crate::error::{MetadataError, Result};
use crate::keys;
use crate::namespace::entry_name::EntryName;
use crate::namespace::limits::MAX_DEPTH;
use crate::records::{DentryRecord, InodeRecord, damaged, decode};

/// The key of the rules, as JSON. The row exists from a volume's first rule on.
pub(super) const RULES: &[u8] = b"X\0\0\0\0\0\0\0\0i";
/// The start of the names under which Cairn builds a file before it renames it into place. No
/// pattern matches them, so that an upload waits for its replicas even under the rule `.*`.
const WORK_PREFIX: &[u8] = b".cairn-";
/// Maximum number of directories whose position is cached.
const MAX_POSITIONS: usize = 65_536;

/// A pattern that selects the names to ignore below a directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IgnoreRule {
    pub folder: Ino,
    pub pattern: String,
    /// For an exemption of a removed directory, the number of levels that it has moved up.
    #[serde(default)]
    pub levels_up: u32,
}

impl IgnoreRule {
    /// Returns this rule as one of `directory`, if it was kept for a directory at `entry`.
    pub fn returned_to(&self, entry: EntryName<'_>, directory: Ino) -> Option<Self> {
        let levels_up = self.levels_up.checked_sub(1).filter(|_| self.folder == entry.parent)?;
        let pattern = Patterns::exemption_in_child(&self.pattern, entry.name.as_bytes())?;
        Some(Self { folder: directory, pattern, levels_up })
    }
}

/// The position of a directory in the tree.
#[derive(Clone)]
struct Position {
    parent: Ino,
    /// Known only if some pattern is anchored.
    name: Option<Name>,
}

/// Compiled rules.
///
/// Verdicts depend on the committed positions of directories. A transaction that gives an inode a
/// name therefore runs under the read lock of the volume's set, and one that moves a directory under
/// its write lock.
#[derive(Default)]
pub struct RuleSet {
    rules: Vec<IgnoreRule>,
    by_folder: HashMap<Ino, Patterns>,
    /// Whether the volume has ever had a rule. If not, no inode is ignored.
    is_in_use: bool,
    is_anchored: bool,
    /// The directories that keep exemptions for removed ones.
    keepers: HashSet<Ino>,
    positions: Mutex<HashMap<Ino, Position>>,
}

impl RuleSet {
    pub fn new(rules: Vec<IgnoreRule>) -> Result<Self, InvalidPattern> {
        let mut lines: BTreeMap<Ino, Vec<&str>> = BTreeMap::new();
        for rule in &rules {
            lines.entry(rule.folder).or_default().push(&rule.pattern);
        }
        let mut by_folder = HashMap::new();
        for (folder, lines) in lines {
            by_folder.insert(folder, Patterns::parse(lines)?);
        }

        let is_anchored = rules.iter().any(|rule| Patterns::is_anchored(&rule.pattern));
        let kept = rules.iter().filter(|rule| rule.levels_up > 0);
        let keepers = kept.map(|rule| rule.folder).collect();
        let positions = Mutex::default();
        Ok(Self { rules, by_folder, is_in_use: true, is_anchored, keepers, positions })
    }

    pub(crate) fn load(engine: &dyn Engine) -> Result<Self> {
        let Some(json) = engine.get(RULES)? else { return Ok(Self::default()) };
        let rules = serde_json::from_slice(&json).map_err(|e| damaged(RULES, e.to_string()))?;
        Self::new(rules).map_err(|error| damaged(RULES, error.to_string()))
    }

    pub fn rules(&self) -> &[IgnoreRule] {
        &self.rules
    }

    pub(crate) fn is_in_use(&self) -> bool {
        self.is_in_use
    }

    /// Returns whether a directory's move from `from` to `to` can change the verdicts below it.
    pub(super) fn depends_on_move(&self, from: Ino, to: Ino) -> bool {
        self.is_anchored || (from != to && self.has_folder_rules())
    }

    /// Returns the exemptions of `directory`, which is at `entry`, as rules of its parent.
    pub(super) fn exemptions_in_parent(
        &self,
        directory: Ino,
        entry: EntryName<'_>,
    ) -> Vec<IgnoreRule> {
        let name = entry.name.as_bytes();
        if !self.by_folder.contains_key(&directory) || name.starts_with(WORK_PREFIX) {
            return Vec::new();
        }

        let own = self.rules.iter().filter(|rule| rule.folder == directory);
        let move_up = |rule: &IgnoreRule| {
            let pattern = Patterns::exemption_in_parent(&rule.pattern, name)?;
            Some(IgnoreRule { folder: entry.parent, pattern, levels_up: rule.levels_up + 1 })
        };
        own.filter_map(move_up).collect()
    }

    /// Returns whether the parent of `entry` keeps an exemption for a directory of that name.
    pub(super) fn keeps_exemptions_for(&self, entry: EntryName<'_>) -> bool {
        self.keepers.contains(&entry.parent)
            && self.rules.iter().any(|rule| rule.returned_to(entry, entry.parent).is_some())
    }

    pub(super) fn has_folder_rules(&self) -> bool {
        self.by_folder.keys().any(|folder| *folder != Ino::ROOT)
    }

    /// Returns the index of the rule that matches `name` in `parent`. The directories above are not
    /// tested.
    pub(super) fn matching_rule(
        &self,
        engine: &dyn Engine,
        parent: Ino,
        name: &Name,
        kind: FileKind,
    ) -> Result<Option<usize>> {
        if self.rules.is_empty() || name.as_bytes().starts_with(WORK_PREFIX) {
            return Ok(None);
        }

        let needs_ancestors = self.is_anchored || self.has_folder_rules();
        let mut folder = if needs_ancestors { parent } else { Ino::ROOT };
        let mut path = name.as_bytes().to_vec();
        for _ in 0..MAX_DEPTH {
            let patterns = self.by_folder.get(&folder);
            match patterns.map(|patterns| patterns.verdict(&path, kind == FileKind::Directory)) {
                Some(Verdict::Selected(line)) => {
                    let is_rule = |rule: &IgnoreRule| rule.folder == folder && rule.pattern == line;
                    return Ok(self.rules.iter().rposition(is_rule));
                }
                Some(Verdict::Exempt) => break,
                Some(Verdict::NoMatch) | None => {}
            }

            let Some(position) = self.position_of(engine, folder)? else { break };
            if let Some(name) = position.name {
                path = [name.as_bytes(), b"/", &path].concat();
            }
            folder = position.parent;
        }
        Ok(None)
    }

    /// Returns the position of a directory, or `None` for the root and for one that is removed.
    fn position_of(&self, engine: &dyn Engine, directory: Ino) -> Result<Option<Position>> {
        if directory == Ino::ROOT {
            return Ok(None);
        }
        if let Some(position) = self.positions.lock().get(&directory) {
            return Ok(Some(position.clone()));
        }

        let key = keys::inode(directory);
        let Some(value) = engine.get(&key)? else { return Ok(None) };
        let parent = decode::<InodeRecord>(&key, &value)?.parent;
        if !self.is_anchored {
            return Ok(Some(self.remember(directory, Position { parent, name: None })));
        }

        // Finding the name takes a scan, so the siblings are remembered too.
        let mut found = None;
        let prefix = keys::number(keys::DENTRY, parent.0);
        let end = keys::end_of(&prefix);
        engine.snapshot()?.try_scan::<MetadataError>(&prefix, &end, |key, value| {
            let entry: DentryRecord = decode(key, value)?;
            if entry.kind == FileKind::Directory {
                let name = Name::new(&key[prefix.len()..]).ok();
                let position = self.remember(entry.ino, Position { parent, name });
                if entry.ino == directory {
                    found = Some(position);
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(found)
    }

    fn remember(&self, directory: Ino, position: Position) -> Position {
        let mut positions = self.positions.lock();
        if positions.len() == MAX_POSITIONS {
            positions.clear();
        }
        positions.insert(directory, position.clone());
        position
    }

    /// Notes the position of a directory that has been created, moved or listed.
    pub(crate) fn note_directory(&self, directory: Ino, parent: Ino, name: &Name) {
        if self.is_anchored || self.has_folder_rules() {
            let name = self.is_anchored.then(|| name.clone());
            self.remember(directory, Position { parent, name });
        }
    }
}
