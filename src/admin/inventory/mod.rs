//! `cairn inventory`: writes one row for each path, with its attributes and its copies.
//!
//! The rows describe one moment: a consistent view of the live tree, or an earlier state (a
//! snapshot or restore point). The tree is walked depth first with an explicit stack, and each
//! directory is read one page at a time.

mod holdings;

use std::collections::HashMap;

use cairnfs_base::types::error::{Error, Result, failed, not_found};
use cairnfs_base::types::{FileKind, HIDDEN, Ino, Name, printable};
use cairnfs_metadata::tabular::{ColumnType, Field, TableWriter, name_text};
use cairnfs_metadata::{InodeRecord, TreeView};
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::{resolve, split_path, vfs_failure};
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::status::sql::{SavedTable, WriteInventory};

use self::holdings::Holdings;
use super::backup::interruption::Interruption;
use super::backup::transfer::client_output;
use super::operation::{Context, Operation, Registered, register};
use super::timeline::select::select_in_volume;

pub(crate) const OPERATIONS: &[Registered] = &[register::<WriteInventory>()];

/// The columns of an inventory, which `docs/guide/inventory.md` describes.
const COLUMNS: [(&str, ColumnType); 18] = [
    ("path", ColumnType::Text),
    ("kind", ColumnType::Text),
    ("size", ColumnType::Integer),
    ("cid", ColumnType::Text),
    ("modified", ColumnType::Time),
    ("accessed", ColumnType::Time),
    ("changed", ColumnType::Time),
    ("created", ColumnType::Time),
    ("owner", ColumnType::Text),
    ("uid", ColumnType::Integer),
    ("gid", ColumnType::Integer),
    ("mode", ColumnType::Integer),
    ("ino", ColumnType::Integer),
    ("links", ColumnType::Integer),
    ("link_target", ColumnType::Text),
    ("good_copies", ColumnType::Integer),
    ("target_copies", ColumnType::Integer),
    ("copies", ColumnType::Copies),
];

/// Number of rows between progress reports.
const PROGRESS_EVERY: u64 = 4096;
/// Number of user names at which their cache is emptied.
const MAX_CACHED_USER_NAMES: usize = 4096;
/// The index of the copies takes at most the memory budget divided by this number.
const INDEX_BUDGET_DIVISOR: u64 = 8;

fn write_error(error: std::io::Error) -> Error {
    failed(format!("cannot write the inventory: {error}"))
}

fn optional_text(value: Option<&str>) -> Field<'_> {
    value.map_or(Field::Null, |text| Field::Text(text.into()))
}

/// A directory whose entries are being listed.
struct Frame {
    ino: Ino,
    /// The length of its path, with the slash that follows it.
    path_len: usize,
    /// The entries that have been read but not visited.
    page: std::vec::IntoIter<(Name, Ino)>,
    /// The last name that has been read.
    after: Option<Name>,
}

impl Frame {
    /// Returns the next entry, and reads another page when the current one is used up.
    fn next_entry(&mut self, view: &TreeView<'_>) -> Result<Option<(Name, Ino)>> {
        if self.page.len() == 0 {
            let page = view.entries_after(self.ino, self.after.as_ref())?;
            self.after = page.last().map(|(name, _)| name.clone());
            self.page = page.into_iter();
        }
        Ok(self.page.next())
    }
}

/// Walks a tree, and writes a row for each path to the output table.
struct Lister<'l> {
    volume: &'l Volume,
    tree: &'l TreeView<'l>,
    holdings: Holdings<'l>,
    /// A cache of the user name of each uid, or `None` if this machine has no such user.
    user_names: HashMap<u32, Option<String>>,
    table: Box<dyn TableWriter>,
    rows: u64,
}

impl Lister<'_> {
    /// Lists `top`, whose path is `names`, and everything below it in name order. The root of the
    /// volume has no path, and so no row.
    fn list(
        mut self,
        top: Ino,
        names: &[Name],
        interruption: &Interruption,
        progress: Progress<'_>,
    ) -> Result<u64> {
        let names: Vec<_> = names.iter().map(|name| name_text(name.as_bytes())).collect();
        let mut path = names.join("/");
        let mut stack = Vec::from_iter(self.visit(top, &mut path)?);

        while let Some(frame) = stack.last_mut() {
            let Some((name, ino)) = frame.next_entry(self.tree)? else {
                stack.pop();
                continue;
            };
            if name.as_bytes().starts_with(HIDDEN.as_bytes()) {
                continue;
            }
            path.truncate(frame.path_len);
            path.push_str(&name_text(name.as_bytes()));
            stack.extend(self.visit(ino, &mut path)?);

            if self.rows.is_multiple_of(PROGRESS_EVERY) {
                interruption.check("the inventory")?;
                progress(ProgressReport {
                    what: "paths listed".into(),
                    done: self.rows,
                    total: None,
                });
            }
        }

        self.table.finish().map_err(write_error)?;
        Ok(self.rows)
    }

    /// Writes the row of an inode. For a directory, appends a slash to `path` and returns its
    /// frame.
    fn visit(&mut self, ino: Ino, path: &mut String) -> Result<Option<Frame>> {
        let inode = self.tree.inode(ino)?;
        if !path.is_empty() {
            self.write_row(path, ino, &inode)?;
            path.push('/');
        }
        let frame = Frame { ino, path_len: path.len(), page: Vec::new().into_iter(), after: None };
        Ok((inode.kind == FileKind::Directory).then_some(frame))
    }

    fn write_row(&mut self, path: &str, ino: Ino, inode: &InodeRecord) -> Result<()> {
        let is_file = inode.kind == FileKind::File;
        let cid = self
            .volume
            .vfs
            .leaf_cid(self.tree, ino, inode)
            .map_err(|error| vfs_failure(error, &printable(path)))?;
        let cid = cid.map(|cid| cid.to_string());
        let link_target = (inode.kind == FileKind::Symlink).then(|| name_text(&inode.target));

        let holding = match &inode.content {
            Some(root) if is_file && !inode.is_ignored => self.holdings.look_up(root)?,
            _ => None,
        };
        let holding = holding.as_deref();
        let copies = holding.iter().flat_map(|holding| &holding.copies);
        let copies: Vec<_> = copies.map(|(id, status)| (id.as_str(), status.name())).collect();
        let good_copies = holding.map(|holding| (holding.good_copies() as u64).cast_signed());

        if self.user_names.len() == MAX_CACHED_USER_NAMES {
            self.user_names.clear();
        }
        let owner = self.user_names.entry(inode.uid).or_insert_with(|| {
            nix::unistd::User::from_uid(inode.uid.into()).ok().flatten().map(|user| user.name)
        });

        let row: [Field<'_>; COLUMNS.len()] = [
            Field::Text(path.into()),
            Field::Text(inode.kind.as_str().into()),
            Field::Integer(if is_file { inode.size.cast_signed() } else { 0 }),
            optional_text(cid.as_deref()),
            Field::time(inode.mtime),
            Field::time(inode.atime),
            Field::time(inode.ctime),
            Field::time(inode.btime),
            optional_text(owner.as_deref()),
            Field::Integer(inode.uid.into()),
            Field::Integer(inode.gid.into()),
            Field::Integer(inode.mode.into()),
            Field::Integer(ino.0.cast_signed()),
            Field::Integer(inode.nlink.into()),
            optional_text(link_target.as_deref()),
            good_copies.map_or(Field::Null, Field::Integer),
            holding.map_or(Field::Null, |holding| Field::Integer(holding.target_copies.into())),
            holding.map_or(Field::Null, |_| Field::Copies(&copies)),
        ];
        self.rows += 1;
        self.table.push(&row).map_err(write_error)
    }
}

impl Operation for WriteInventory {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<SavedTable> {
        let (names, display_path) = split_path(&self.path)?;
        let state =
            self.at.as_deref().map(|at| select_in_volume(volume, &names, Some(at))).transpose()?;
        let state = state.filter(|state| !state.is_current());
        let interruption = Interruption::of_client(volume, client);

        // `tree` supplies the paths. The copies always come from the current metadata, `catalog`.
        let mut list = |tree: &TreeView<'_>, catalog: &TreeView<'_>, top| {
            let output = client_output(client, self.fd)?;
            let states = volume.replicator.copy_states();
            let contents = volume.namespace.stats().pins;
            let memory = volume.memory.budget / INDEX_BUDGET_DIVISOR;
            let lister = Lister {
                volume,
                tree,
                holdings: Holdings::new(catalog, states, contents, memory),
                user_names: HashMap::new(),
                table: self.format.writer(output, &COLUMNS).map_err(write_error)?,
                rows: 0,
            };
            lister.list(top, &names, &interruption, progress)
        };

        let rows = if let Some(state) = &state {
            let (view, top) = state.view_of(volume, &names)?;
            let catalog = volume.namespace.views.now()?;
            let Some(top) = top else {
                let at = printable(&state.name);
                return Err(not_found(format!("{display_path} did not exist at {at}")));
            };
            list(&view, &catalog, top)?
        } else {
            let (top, _) = resolve(volume, &self.path)?;
            let view = volume.vfs.cut(top).map_err(|error| vfs_failure(error, &display_path))?.view;
            list(&view, &view, top)?
        };
        Ok(SavedTable { rows, format: self.format, at: state.map(|state| state.moment()) })
    }
}
