//! Decides what a rename means for the policy rule and the keep mark of the inode that it moves.
//!
//! - A *save* gives a file's name to a new inode, which inherits both. Most programs rename the new
//!   file over the old one. Others, such as vim, first rename the old one to a backup name, and the
//!   next file that gets the *vacated* name soon afterwards is then its new version.
//! - A file manager deletes by a move into a *trash* (freedesktop.org, "The FreeDesktop.org Trash
//!   specification"). The inode gets a rule that preserves its policy until it leaves the trash.

use std::collections::VecDeque;
use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::macros::component;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{
    EntryName, InodeRecord, MetadataError, Predecessor, RenameMode, Renamer, RuleTransfer,
    TrashNote, Tree,
};
use parking_lot::Mutex;

use super::inodes::Inodes;
use super::policies::Policies;
use crate::error::Result;
use crate::shared::Shared;

/// How long a vacated name waits for the file's new version.
const VACANCY_S: u64 = 60;
/// Maximum number of vacated names. The oldest is forgotten first.
const MAX_VACANCIES: usize = 64;
/// The endings of backup names that need not contain the file's name.
const BACKUP_SUFFIXES: [&[u8]; 3] = [b"~", b".bak", b".tmp"];
/// The directories of a trash that hold deleted files. GNOME empties a trash through `expunged`.
const TRASH_DIRECTORIES: [&str; 2] = ["files", "expunged"];

/// A name whose file has been renamed to a backup name.
struct Vacancy {
    parent: Ino,
    name: Name,
    file: Predecessor,
    /// The Unix time of the rename.
    since_s: i64,
}

/// Returns whether a program might keep the earlier version of the file `name` as `backup`.
fn is_backup_name(name: &Name, backup: &Name) -> bool {
    let name = name.as_bytes();
    let backup = backup.as_bytes();
    BACKUP_SUFFIXES.iter().any(|suffix| backup.ends_with(suffix))
        || backup.windows(name.len()).any(|part| part == name)
}

/// Returns whether `path` is a trash: `.Trash-UID`, `.Trash/UID`, or `Trash`, as in a home's
/// `.local/share`. The volume may start anywhere in that path.
fn is_trash_path(path: &[u8]) -> bool {
    let is_uid = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let mut names = path.rsplit(|byte| *byte == b'/');
    let name = names.next().unwrap_or_default();
    name == b"Trash"
        || name.strip_prefix(b".Trash-").is_some_and(is_uid)
        || (is_uid(name) && names.next() == Some(b".Trash"))
}

component! {
    /// Carries rules and keep marks across saves, and policies into a trash.
    pub struct RuleTransfers(
        shared: &Shared,
        inodes: &Arc<Inodes>,
        policies: &Arc<Policies>,
    ) {
        vacancies: Mutex<VecDeque<Vacancy>> = Mutex::default(),
        tree: Arc<Tree> = Arc::clone(&shared.namespace.tree),
        renamer: Arc<Renamer> = Arc::clone(&shared.namespace.renamer),
        clock: Arc<dyn Clock> = Arc::clone(&shared.clock),
        inodes: Arc<Inodes> = Arc::clone(inodes),
        policies: Arc<Policies> = Arc::clone(policies),
    }
}

impl RuleTransfers {
    /// Returns the transfer that a rename needs. The one from a file that it replaces is left to
    /// the rename's transaction, which reads that file anyway. The caller has locked both
    /// directories.
    pub(crate) fn plan(
        &self,
        from: EntryName<'_>,
        to: EntryName<'_>,
        mode: RenameMode,
    ) -> Result<Option<RuleTransfer>> {
        if mode == RenameMode::Exchange {
            return Ok(None);
        }

        if from.parent != to.parent
            && self.policies.may_have_rules()
            && let Some(transfer) = self.plan_trash_move(from, to.parent)?
        {
            return Ok(Some(transfer));
        }
        Ok(self.take_vacancy(to).map(RuleTransfer::Inherit))
    }

    /// Remembers the name `from` if its file `ino` has been renamed to a backup name, and has
    /// something to pass on.
    pub(crate) fn note_rename(
        &self,
        ino: Ino,
        from: EntryName<'_>,
        to: EntryName<'_>,
    ) -> Result<()> {
        if from.parent != to.parent || !is_backup_name(from.name, to.name) {
            return Ok(());
        }
        let inode = self.inodes.record(ino)?;
        if inode.kind != FileKind::File
            || (inode.policy.is_empty() && !self.renamer.is_kept(ino)?)
        {
            return Ok(());
        }

        let mut vacancies = self.vacancies.lock();
        if vacancies.len() == MAX_VACANCIES {
            vacancies.pop_front();
        }
        vacancies.push_back(Vacancy {
            parent: from.parent,
            name: from.name.clone(),
            file: Predecessor { ino, rule: inode.policy },
            since_s: self.clock.now().seconds,
        });
        Ok(())
    }

    /// Lets the new and still empty file `ino` inherit, if it has a vacated name. Returns its record
    /// if it has.
    pub(crate) fn note_creation(
        &self,
        ino: Ino,
        entry: EntryName<'_>,
    ) -> Result<Option<InodeRecord>> {
        let Some(predecessor) = self.take_vacancy(entry) else { return Ok(None) };
        let inode = self.renamer.transfer_rule(ino, &RuleTransfer::Inherit(predecessor))?;
        self.inodes.reload(&[ino])?;
        self.policies.resume_walks();
        Ok(Some(inode))
    }

    /// Returns the file that has recently vacated `entry`, and forgets it.
    fn take_vacancy(&self, entry: EntryName<'_>) -> Option<Predecessor> {
        let mut vacancies = self.vacancies.lock();
        if vacancies.is_empty() {
            return None;
        }

        let now_s = self.clock.now().seconds;
        vacancies.retain(|vacancy| vacancy.since_s.abs_diff(now_s) <= VACANCY_S);
        let is_entry =
            |vacancy: &Vacancy| vacancy.parent == entry.parent && vacancy.name == *entry.name;
        let index = vacancies.iter().position(is_entry)?;
        vacancies.remove(index).map(|vacancy| vacancy.file)
    }

    /// Returns the transfer for a move to another directory, if it enters or leaves a trash.
    fn plan_trash_move(&self, from: EntryName<'_>, to: Ino) -> Result<Option<RuleTransfer>> {
        let ino = self.tree.lookup(from.parent, from.name)?.ino;
        let inode = self.inodes.record(ino)?;
        if let Some(note) = self.renamer.trash_note(ino, &inode)? {
            if self.is_trash(to)? {
                return Ok(None);
            }

            // The rule stays if the user has changed it. It also stays if the directory whose
            // policy it preserves is gone, because a file manager recreates that without its rule.
            let is_reverted =
                inode.policy == note.trash_rule && self.is_in_use(Ino(note.directory))?;
            let rule = if is_reverted { note.own_rule } else { inode.policy };
            return Ok(Some(RuleTransfer::LeaveTrash { rule }));
        }

        if !self.policies.have_different_rules(from.parent, to)? || !self.is_trash(to)? {
            return Ok(None);
        }
        let policy = self.policies.policy_of_all_names(ino, &inode)?;
        let trash_rule = self.policies.rule_to_keep(&policy, to, &inode.policy)?;
        Ok(trash_rule.map(|trash_rule| {
            let directory = from.parent.0;
            RuleTransfer::EnterTrash(TrashNote { directory, own_rule: inode.policy, trash_rule })
        }))
    }

    /// Returns whether `directory` holds the deleted files of a trash.
    fn is_trash(&self, directory: Ino) -> Result<bool> {
        // Finding a path scans directories, so the two possible names are looked up first.
        let parent = self.inodes.record(directory)?.parent;
        for name in TRASH_DIRECTORIES {
            let name = Name::new(name).map_err(|_| MetadataError::Invalid("invalid name"))?;
            match self.tree.lookup(parent, &name) {
                Ok(entry) if entry.ino == directory => {
                    return Ok(self.tree.path_of(parent)?.is_some_and(|path| is_trash_path(&path)));
                }
                Ok(_) | Err(MetadataError::NotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(false)
    }

    /// Returns whether `directory` still exists, outside any trash.
    fn is_in_use(&self, mut directory: Ino) -> Result<bool> {
        while directory != Ino::ROOT {
            match self.tree.linked_inode(directory)? {
                Some(inode) if !self.is_trash(directory)? => directory = inode.parent,
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_trash_paths_match() {
        for path in ["/.Trash-0", "/a/.Trash/1000", "/ann/.local/share/Trash", "/Trash"] {
            assert!(is_trash_path(path.as_bytes()), "{path}");
        }
        for path in ["/", "/.Trash", "/.Trash-", "/.Trash-x", "/1000", "/.Trash/x", "/Trashed"] {
            assert!(!is_trash_path(path.as_bytes()), "{path}");
        }
    }
}
