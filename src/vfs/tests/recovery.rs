//! The checks of the random tests in `random`, which compare a volume with an in-memory model.
//!
//! After a crash, the tree must equal one of the model's states since its last sync, and each file
//! must have data that its own history allows.

use std::sync::Arc;

use cairnfs_base::content::{
    DirectoryEntry, Link, build_directory, escape_name, import_file, symlink,
};
use cairnfs_base::types::{FileKind, Ino, Name};

use super::random::{History, Run};
use super::support::model::{Entry, Listing, Model};
use crate::{OpenOptions, Vfs};

use super::support::volume::SMALL;

impl Model {
    /// Returns the link that `ipfs add` would compute, or `None` for special files.
    pub fn link_of(&self, ino: Ino) -> Option<Link> {
        let node = self.node(ino);
        match node.kind {
            FileKind::File => {
                Some(import_file(&SMALL, &mut &node.data[..], &mut |_, _| Ok(())).unwrap())
            }
            FileKind::Symlink => Some(symlink(&SMALL, &node.data).0),
            FileKind::Directory => {
                let entry = |(name, child): (&Name, &Ino)| {
                    let link = self.link_of(*child)?;
                    Some(DirectoryEntry { name: escape_name(name.as_bytes()), link })
                };
                let entries = node.entries.iter().filter_map(entry).collect();
                Some(build_directory(&SMALL, entries, &mut |_, _| Ok(())).unwrap())
            }
            _ => None,
        }
    }
}

/// Reads a whole file through a new handle.
pub fn contents(vfs: &Vfs, ino: Ino) -> Vec<u8> {
    let id = vfs.open_file(ino, OpenOptions::default()).unwrap();
    let mut data = vec![9; vfs.attributes(ino).unwrap().size as usize + 10];
    let count = vfs.read(id, 0, &mut data).unwrap();
    data.truncate(count);
    vfs.release(id).unwrap();
    data
}

/// Lists a directory in small pages, and asserts that a lookup of each name finds the same inode.
fn children(vfs: &Vfs, directory: Ino) -> Vec<(Vec<u8>, Ino)> {
    const PAGE_ENTRIES: usize = 3;

    let mut children = Vec::new();
    let mut cookie = 0;
    loop {
        let page = vfs.read_directory(directory, cookie, PAGE_ENTRIES).unwrap();
        let Some(last) = page.last() else { return children };
        cookie = last.cookie;
        for entry in page.into_iter().filter(|entry| !entry.is_dot()) {
            let (found, _) =
                vfs.lookup(directory, &Name::new(entry.name.clone()).unwrap()).unwrap();
            assert_eq!(found, entry.ino);
            children.push((entry.name, found));
        }
    }
}

fn listing(vfs: &Arc<Vfs>) -> Listing {
    let mut listing = Listing::new();
    let mut stack = vec![(Vec::new(), Ino::ROOT)];
    while let Some((path, ino)) = stack.pop() {
        let record = vfs.attributes(ino).unwrap();
        if record.kind == FileKind::Directory {
            for (name, child) in children(vfs, ino) {
                stack.push(([&path[..], b"/", &name].concat(), child));
            }
        }

        let names = vfs.list_xattrs(ino).unwrap();
        let entry = Entry {
            ino,
            kind: record.kind,
            mode: record.mode,
            owner: (record.uid, record.gid),
            nlink: record.nlink,
            target: record.target,
            xattrs: names
                .into_iter()
                .map(|name| (name.clone(), vfs.get_xattr(ino, &name).unwrap()))
                .collect(),
        };
        listing.insert(path, entry);
    }

    listing
}

/// Describes the differences between two trees for a failure message.
fn difference(found: &Listing, expected: &Listing) -> String {
    let text = |listing: &Listing, path: &Vec<u8>| match listing.get(path) {
        Some(Entry { ino, kind, mode, owner, nlink, xattrs, .. }) => {
            let lens: Vec<usize> = xattrs.values().map(Vec::len).collect();
            format!("{ino} {kind:?} {mode:o} {owner:?} nlink {nlink} xattrs {lens:?}")
        }
        None => "nothing".into(),
    };

    let mut lines = Vec::new();
    for path in found.keys().chain(expected.keys()) {
        if found.get(path) != expected.get(path) {
            let found = text(found, path);
            let expected = text(expected, path);
            lines.push(format!("\n  {}: {found}, not {expected}", path.escape_ascii()));
        }
    }
    lines.dedup();
    lines.concat()
}

impl History {
    /// Returns whether a crash may leave the file with this data.
    fn allows(&self, found: &[u8]) -> bool {
        if !self.in_place {
            return self.states.iter().any(|state| state.as_slice() == found);
        }
        let longest = self.states.iter().map(|state| state.len()).max().unwrap_or(0);
        found.len() <= longest
            && found.iter().enumerate().all(|(offset, byte)| {
                self.states.iter().any(|state| state.get(offset).copied().unwrap_or(0) == *byte)
            })
    }
}

impl Run {
    /// Asserts that the volume matches the model.
    pub fn check(&mut self) {
        if let Some(disk) = self.volume.disk() {
            disk.disarm();
        }

        if self.volume.is_off() {
            return;
        }

        self.note("check");
        let vfs = Arc::clone(self.volume.vfs());

        let found = listing(&vfs);
        let expected = self.model.listing();
        assert!(found == expected, "the tree differs:{}", difference(&found, &expected));

        for ino in self.model.inos(FileKind::File) {
            let node = self.model.node(ino);
            let record = vfs.attributes(ino).unwrap();
            assert_eq!(record.size, node.data.len() as u64, "size of {ino}");
            assert!(node.mtime.is_none_or(|mtime| mtime == record.mtime), "mtime of {ino}");
            assert!(contents(&vfs, ino) == **node.data, "bytes of {ino}");
        }
    }

    /// Crashes and reopens the volume, then checks that everything durable survived.
    pub fn crash(&mut self) {
        if self.cuts_power {
            self.note("power cut");
            let mut random = self.random.clone();
            self.volume.cut_power(&mut random);
            self.random = random;
        } else {
            self.note("kill");
            self.volume.kill();
        }

        self.drop_open_state();

        let vfs = Arc::clone(self.volume.vfs());
        let found = listing(&vfs);

        // Writes handed to the operating system survive a kill.
        let possible =
            if self.cuts_power { &self.states[..] } else { &self.states[self.states.len() - 1..] };
        let state = possible.iter().rev().find(|state| state.listing() == found);
        let Some(state) = state else {
            let last = possible.last().map(|state| difference(&found, &state.listing()));
            let first = possible.first().map(|state| difference(&found, &state.listing()));
            panic!(
                "the tree matches no past state; diff against the last:{last:?}\nthe durable:{first:?}"
            );
        };

        self.model = state.clone();
        self.model.drop_orphans();
        for ino in self.model.inos(FileKind::File) {
            let data = contents(&vfs, ino);
            let history = self.histories.remove(&ino);
            let history =
                history.unwrap_or(History { states: vec![Arc::default()], in_place: false });
            let sizes: Vec<usize> = history.states.iter().map(|state| state.len()).collect();
            assert!(
                history.allows(&data),
                "{ino} has {} bytes matching no past state; sizes: {sizes:?}, in place: {}",
                data.len(),
                history.in_place
            );

            let node = self.model.node_mut(ino);
            node.data = Arc::new(data);
            node.mtime = None;
            let states = vec![Arc::clone(&self.model.node(ino).data)];
            self.histories.insert(ino, History { states, in_place: true });
        }

        self.states = vec![self.model.clone()];
        self.check_deep();
        self.maybe_schedule_power_cut();
    }

    /// Checks that the metadata is consistent and that the content matches its CIDs.
    fn check_deep(&mut self) {
        let namespace = Arc::clone(self.volume.namespace());
        assert_eq!(namespace.orphans().unwrap(), [], "orphans remain");

        let mut problems = Vec::new();
        namespace.check(false, &mut |problem| problems.push(problem.to_string())).unwrap();
        assert!(problems.is_empty(), "{problems:?}");

        if self.random.u8(0..3) == 0 {
            let link = self.volume.vfs().link_of(Ino::ROOT).unwrap();
            assert_eq!(Some(link), self.model.link_of(Ino::ROOT), "CID of the root");
        }
        self.check();
    }
}
