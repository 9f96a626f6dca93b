//! Column schemas of the checkpoint tables, and conversion between rows and records.
//!
//! A base has one Parquet file per table, and a delta is a single file.
//!
//! Each [`Table`] has a fixed list of columns. [`visit_encoded_rows`] encodes a record as cells in
//! that order, and [`decode_change`] and [`decode_replica`] decode them in the same order, so the
//! three must change together. Most columns are explained at the record field of the same name.
//!
//! A timestamp is stored in two columns, `_s` (Unix seconds, may be negative) and `_ns` (0 to
//! 999,999,999), because Parquet's nanosecond timestamp overflows in the year 2262.

use std::borrow::Cow;

use cairnfs_base::types::{Cid, FileKind, Ino, Name, Timestamp, cid};
use serde::de::value::{self, StrDeserializer};

use super::change::Change;
use crate::error::{MetadataError, Result};
use crate::events::kind::Severity;
use crate::events::record::EventRecord;
use crate::records::{
    ContentRecord, CopyRecord, CopyState, DentryRecord, InodeRecord, PinState, VerifyMethod,
};
use crate::tabular::name_text;

/// A table of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Table {
    /// Inodes of all kinds.
    Inodes,
    /// Directory entries.
    Dentries,
    /// Extended attributes.
    Xattrs,
    /// Content records, one per root CID.
    Contents,
    /// Replicas, one per root CID and location.
    Copies,
    /// The event log.
    Events,
}

/// A column's type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    U64,
    U32,
    I64,
    Text,
    Bytes,
    Bool,
}

/// One cell, borrowed from its record or its column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Cell<'r> {
    U64(u64),
    U32(u32),
    I64(i64),
    Text(Cow<'r, str>),
    Bytes(Cow<'r, [u8]>),
    Bool(bool),
    Null,
}

/// A decoded row.
pub(super) type Row<'r> = Vec<Cell<'r>>;

/// The name and type of a column.
#[derive(Debug, Clone, Copy)]
pub(super) struct Column {
    pub name: &'static str,
    pub kind: Kind,
}

const fn column(name: &'static str, kind: Kind) -> Column {
    Column { name, kind }
}

/// The effect of a row on the earlier row with the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Put,
    /// The row has only its key cells.
    Delete,
}

impl Operation {
    /// Returns the operation that leaves a row with `value`, where `None` means no row.
    fn resulting_in<T>(value: Option<&T>) -> Self {
        if value.is_some() { Self::Put } else { Self::Delete }
    }

    /// Returns the text in the `op` column of a delta.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Delete => "delete",
        }
    }

    /// Parses the `op` column of a delta. Anything but a put counts as a deletion.
    pub fn from_name(name: &str) -> Self {
        if name == Self::Put.as_str() { Self::Put } else { Self::Delete }
    }
}

/// A callback that receives the cells of one encoded row.
type RowVisitor<'v> = dyn FnMut(Table, Operation, &[Cell<'_>]) + 'v;

use Kind::{Bool, Bytes, I64, Text, U32, U64};

const INODES: &[Column] = &[
    column("ino", U64),
    column("kind", Text),
    column("mode", U32),
    column("uid", U32),
    column("gid", U32),
    column("rdev", U32),
    column("nlink", U32),
    column("size", U64),
    column("atime_s", I64),
    column("atime_ns", U32),
    column("mtime_s", I64),
    column("mtime_ns", U32),
    column("ctime_s", I64),
    column("ctime_ns", U32),
    column("btime_s", I64),
    column("btime_ns", U32),
    column("content", Text),
    column("profile", Text),
    column("target", Bytes),
    column("parent", U64),
    column("has_xattrs", Bool),
    column("policy", Text),
    column("entries", U64),
    column("next_cookie", U64),
    column("version", U64),
    column("holes", U64),
    // The CID of an earlier content, which a recovery uses if `content` is lost.
    column("former", Text),
    column("ignored", Bool),
];
const DENTRIES: &[Column] = &[
    column("parent", U64),
    column("name", Bytes),
    column("name_text", Text),
    column("ino", U64),
    column("kind", Text),
    column("cookie", U64),
];
const XATTRS: &[Column] =
    &[column("ino", U64), column("name", Bytes), column("name_text", Text), column("value", Bytes)];
const CONTENTS: &[Column] = &[
    column("cid", Text),
    column("size", U64),
    column("tsize", U64),
    column("blocks", U64),
    column("refs", U64),
    column("profile", Text),
    column("min", U32),
    column("target", U32),
    column("max", U32),
    column("pin", Text),
    column("holes", U64),
    column("created_s", I64),
    column("accessed_s", I64),
    column("ignored_refs", U64),
];
const COPIES: &[Column] = &[
    column("cid", Text),
    column("backend", Text),
    column("state", Text),
    column("at_s", I64),
    column("at_ns", U32),
    column("method", Text),
];
const EVENTS: &[Column] = &[
    column("number", U64),
    column("at_s", I64),
    column("at_ns", U32),
    column("kind", Text),
    column("subject", Text),
    column("detail", Text),
    column("severity", Text),
    column("backend", Text),
    column("count", U64),
];

impl Table {
    /// All tables, in the order in which they are written.
    pub const ALL: [Self; 6] =
        [Self::Inodes, Self::Dentries, Self::Xattrs, Self::Contents, Self::Copies, Self::Events];

    /// Returns the table name. Its file in a base is `<name>.parquet`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Inodes => "inodes",
            Self::Dentries => "dentries",
            Self::Xattrs => "xattrs",
            Self::Contents => "contents",
            Self::Copies => "copies",
            Self::Events => "events",
        }
    }

    /// Parses a name returned by [`Table::name`].
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|table| table.name() == name)
    }

    /// Returns whether `column` is absent from older files, where it reads as null.
    pub(super) fn is_absent_from_older_files(self, column: &str) -> bool {
        matches!(
            (self, column),
            (Self::Inodes | Self::Contents, "holes")
                | (Self::Inodes, "former" | "ignored")
                | (Self::Contents, "created_s" | "accessed_s" | "ignored_refs")
                | (Self::Events, "severity" | "backend" | "count")
        )
    }

    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            Self::Inodes => INODES,
            Self::Dentries => DENTRIES,
            Self::Xattrs => XATTRS,
            Self::Contents => CONTENTS,
            Self::Copies => COPIES,
            Self::Events => EVENTS,
        }
    }
}

fn text(value: &str) -> Cell<'_> {
    Cell::Text(value.into())
}

fn bytes(value: &[u8]) -> Cell<'_> {
    Cell::Bytes(value.into())
}

/// Returns the `name_text` cell for a name, which need not be UTF-8.
fn escaped(bytes: &[u8]) -> Cell<'_> {
    Cell::Text(name_text(bytes))
}

/// Encodes `change`, and calls `visit` for its row, then for each replica of a content record.
pub(super) fn visit_encoded_rows(change: &Change, visit: &mut RowVisitor<'_>) {
    use Cell::{Null, U32, U64};

    match change {
        Change::Inode(ino, None) => visit(Table::Inodes, Operation::Delete, &[U64(ino.0)]),
        Change::Inode(ino, Some(inode)) => encode_inode(*ino, inode, visit),
        Change::Dentry(parent, name, dentry) => {
            let name = name.as_bytes();
            let [ino, kind, cookie] = dentry.map_or([Null, Null, Null], |dentry| {
                [U64(dentry.ino.0), text(dentry.kind.as_str()), U64(dentry.cookie)]
            });
            let row = [U64(parent.0), bytes(name), escaped(name), ino, kind, cookie];
            visit(Table::Dentries, Operation::resulting_in(dentry.as_ref()), &row);
        }
        Change::Xattr(ino, name, value) => {
            let cell = value.as_deref().map_or(Null, bytes);
            let row = [U64(ino.0), bytes(name), escaped(name), cell];
            visit(Table::Xattrs, Operation::resulting_in(value.as_ref()), &row);
        }
        Change::Content(root, record) => {
            let root = cid::text(root);
            let Some(record) = record else {
                return visit(Table::Contents, Operation::Delete, &[text(&root)]);
            };
            encode_content(&root, record, visit);

            for copy in &record.copies {
                let row = [
                    text(&root),
                    text(copy.backend.as_str()),
                    text(copy.state.as_str()),
                    Cell::I64(copy.at.seconds),
                    U32(copy.at.nanoseconds),
                    text(copy.method.as_str()),
                ];
                visit(Table::Copies, Operation::Put, &row);
            }
        }
        Change::Event(number, event) => {
            let row = [
                U64(*number),
                Cell::I64(event.at.seconds),
                U32(event.at.nanoseconds),
                text(&event.kind),
                text(&event.subject),
                text(&event.detail),
                text(event.severity.as_str()),
                text(&event.backend),
                U64(event.count),
            ];
            visit(Table::Events, Operation::Put, &row);
        }
    }
}

fn encode_inode(ino: Ino, inode: &InodeRecord, visit: &mut RowVisitor<'_>) {
    use Cell::{I64, U32, U64};

    let root =
        |root: Option<Cid>| root.map_or(Cell::Null, |root| Cell::Text(cid::text(&root).into()));
    let row = [
        U64(ino.0),
        text(inode.kind.as_str()),
        U32(inode.mode),
        U32(inode.uid),
        U32(inode.gid),
        U32(inode.rdev),
        U32(inode.nlink),
        U64(inode.size),
        I64(inode.atime.seconds),
        U32(inode.atime.nanoseconds),
        I64(inode.mtime.seconds),
        U32(inode.mtime.nanoseconds),
        I64(inode.ctime.seconds),
        U32(inode.ctime.nanoseconds),
        I64(inode.btime.seconds),
        U32(inode.btime.nanoseconds),
        root(inode.content),
        text(&inode.profile),
        bytes(&inode.target),
        U64(inode.parent.0),
        Cell::Bool(inode.has_xattrs),
        text(&inode.policy),
        U64(inode.entries),
        U64(inode.next_cookie),
        U64(inode.version),
        U64(inode.holes),
        root(inode.former),
        Cell::Bool(inode.is_ignored),
    ];
    visit(Table::Inodes, Operation::Put, &row);
}

fn encode_content(root: &str, record: &ContentRecord, visit: &mut RowVisitor<'_>) {
    use Cell::{I64, U32, U64};

    let row = [
        text(root),
        U64(record.size),
        U64(record.tsize),
        U64(record.blocks),
        U64(record.refs),
        text(&record.profile),
        U32(record.min.into()),
        U32(record.target.into()),
        U32(record.max.into()),
        text(record.pin.as_str()),
        U64(record.holes),
        I64(record.created_s),
        I64(record.accessed_s),
        U64(record.ignored_refs),
    ];
    visit(Table::Contents, Operation::Put, &row);
}

/// Cursor over the cells of a row.
struct Cells<'r> {
    table: Table,
    row: std::vec::IntoIter<Cell<'r>>,
}

impl<'r> Cells<'r> {
    fn undecodable(&self) -> MetadataError {
        MetadataError::Checkpoint(format!("cannot decode a row of table {}", self.table.name()))
    }

    fn u64(&mut self) -> Result<u64> {
        match self.row.next() {
            Some(Cell::U64(value)) => Ok(value),
            _ => Err(self.undecodable()),
        }
    }

    /// Reads a column that older files lack, defaulting to 0.
    fn u64_or_0(&mut self) -> Result<u64> {
        match self.row.next() {
            Some(Cell::U64(value)) => Ok(value),
            Some(Cell::Null) => Ok(0),
            _ => Err(self.undecodable()),
        }
    }

    /// Like [`Self::u64_or_0`], for a signed column.
    fn i64_or_0(&mut self) -> Result<i64> {
        match self.row.next() {
            Some(Cell::I64(value)) => Ok(value),
            Some(Cell::Null) => Ok(0),
            _ => Err(self.undecodable()),
        }
    }

    fn u32(&mut self) -> Result<u32> {
        match self.row.next() {
            Some(Cell::U32(value)) => Ok(value),
            _ => Err(self.undecodable()),
        }
    }

    fn u8(&mut self) -> Result<u8> {
        self.u32()?.try_into().map_err(|_| self.undecodable())
    }

    fn text(&mut self) -> Result<String> {
        self.str().map(Cow::into_owned)
    }

    fn str(&mut self) -> Result<Cow<'r, str>> {
        match self.row.next() {
            Some(Cell::Text(value)) => Ok(value),
            _ => Err(self.undecodable()),
        }
    }

    fn optional_cid(&mut self) -> Result<Option<Cid>> {
        match self.row.next() {
            Some(Cell::Null) => Ok(None),
            Some(Cell::Text(root)) => {
                Ok(Some(cid::parse(&root).ok_or_else(|| self.undecodable())?))
            }
            _ => Err(self.undecodable()),
        }
    }

    fn bytes(&mut self) -> Result<Vec<u8>> {
        match self.row.next() {
            Some(Cell::Bytes(value)) => Ok(value.into_owned()),
            _ => Err(self.undecodable()),
        }
    }

    fn time(&mut self) -> Result<Timestamp> {
        match (self.row.next(), self.row.next()) {
            (Some(Cell::I64(seconds)), Some(Cell::U32(nanoseconds))) => {
                Ok(Timestamp { seconds, nanoseconds })
            }
            _ => Err(self.undecodable()),
        }
    }

    fn cid(&mut self) -> Result<Cid> {
        self.optional_cid()?.ok_or_else(|| self.undecodable())
    }

    fn kind(&mut self) -> Result<FileKind> {
        let name = self.str()?;
        FileKind::from_name(&name).ok_or_else(|| self.undecodable())
    }

    /// Reads the name of an enum variant, as serde spells it.
    fn variant<T: serde::de::DeserializeOwned>(&mut self) -> Result<T> {
        let name = self.str()?;
        T::deserialize(StrDeserializer::<value::Error>::new(&name)).map_err(|_| self.undecodable())
    }
}

/// Decodes a row of `copies` into its root CID and replica.
pub(super) fn decode_replica(row: Row<'_>) -> Result<(Cid, CopyRecord)> {
    let mut cells = Cells { table: Table::Copies, row: row.into_iter() };
    let root = cells.cid()?;
    let backend = cells.str()?.parse().map_err(|_| cells.undecodable())?;
    let state: CopyState = cells.variant()?;
    let at = cells.time()?;
    let method: VerifyMethod = cells.variant()?;
    Ok((root, CopyRecord { backend, state, at, method }))
}

/// Decodes a row of any table except `copies`. Content records are returned without replicas.
pub(super) fn decode_change(table: Table, operation: Operation, row: Row<'_>) -> Result<Change> {
    let is_put = operation == Operation::Put;
    let mut cells = Cells { table, row: row.into_iter() };
    Ok(match table {
        Table::Inodes => {
            let ino = Ino(cells.u64()?);
            Change::Inode(ino, if is_put { Some(decode_inode(&mut cells)?) } else { None })
        }
        Table::Dentries => {
            let parent = Ino(cells.u64()?);
            let name = Name::new(cells.bytes()?).map_err(|_| cells.undecodable())?;
            cells.row.next(); // `name_text` is derived from `name`.
            Change::Dentry(
                parent,
                name,
                if is_put { Some(decode_dentry(&mut cells)?) } else { None },
            )
        }
        Table::Xattrs => {
            let ino = Ino(cells.u64()?);
            let name = cells.bytes()?;
            cells.row.next(); // `name_text` is derived from `name`.
            Change::Xattr(ino, name, if is_put { Some(cells.bytes()?) } else { None })
        }
        Table::Contents => {
            let root = cells.cid()?;
            Change::Content(root, if is_put { Some(decode_content(&mut cells)?) } else { None })
        }
        Table::Events => {
            let number = cells.u64()?;
            Change::Event(number, decode_event(&mut cells)?)
        }
        Table::Copies => return Err(cells.undecodable()),
    })
}

fn decode_inode(cells: &mut Cells<'_>) -> Result<InodeRecord> {
    Ok(InodeRecord {
        kind: cells.kind()?,
        mode: cells.u32()?,
        uid: cells.u32()?,
        gid: cells.u32()?,
        rdev: cells.u32()?,
        nlink: cells.u32()?,
        size: cells.u64()?,
        atime: cells.time()?,
        mtime: cells.time()?,
        ctime: cells.time()?,
        btime: cells.time()?,
        content: cells.optional_cid()?,
        profile: cells.text()?,
        target: cells.bytes()?,
        parent: Ino(cells.u64()?),
        has_xattrs: match cells.row.next() {
            Some(Cell::Bool(value)) => value,
            _ => return Err(cells.undecodable()),
        },
        policy: cells.text()?,
        entries: cells.u64()?,
        next_cookie: cells.u64()?,
        version: cells.u64()?,
        holes: cells.u64_or_0()?,
        former: cells.optional_cid()?,
        is_ignored: matches!(cells.row.next(), Some(Cell::Bool(true))),
    })
}

fn decode_dentry(cells: &mut Cells<'_>) -> Result<DentryRecord> {
    Ok(DentryRecord { ino: Ino(cells.u64()?), kind: cells.kind()?, cookie: cells.u64()? })
}

fn decode_event(cells: &mut Cells<'_>) -> Result<EventRecord> {
    Ok(EventRecord {
        at: cells.time()?,
        kind: cells.text()?,
        subject: cells.text()?,
        detail: cells.text()?,
        // Older files lack these columns. An unknown severity from a newer version maps to
        // `Notice`, so that it stays visible.
        severity: match cells.row.next() {
            Some(Cell::Text(name)) => Severity::from_name(&name).unwrap_or(Severity::Notice),
            _ => Severity::Info,
        },
        backend: match cells.row.next() {
            Some(Cell::Text(backend)) => backend.into_owned(),
            _ => String::new(),
        },
        count: match cells.row.next() {
            Some(Cell::U64(count)) => count,
            _ => 1,
        },
    })
}

fn decode_content(cells: &mut Cells<'_>) -> Result<ContentRecord> {
    Ok(ContentRecord {
        size: cells.u64()?,
        tsize: cells.u64()?,
        blocks: cells.u64()?,
        refs: cells.u64()?,
        profile: cells.text()?,
        min: cells.u8()?,
        target: cells.u8()?,
        max: cells.u8()?,
        pin: cells.variant::<PinState>()?,
        copies: Vec::new(),
        holes: cells.u64_or_0()?,
        // Policy numbers are local to one database, so they are recomputed from the tree.
        policies: Vec::new(),
        created_s: cells.i64_or_0()?,
        accessed_s: cells.i64_or_0()?,
        ignored_refs: cells.u64_or_0()?,
    })
}

/// A key in the Parquet metadata of a delta that is written together with a new base. Its value is
/// the sequence number of an earlier checkpoint. The delta has every change since that checkpoint,
/// so a reader that has the checkpoint does not need the new base.
pub(super) const CONTINUES_KEY: &str = "cairn.continues";
