//! Writes and reads the POSIX metadata that accompanies an exported tree.
//!
//! `UnixFS` cannot express owners, extended attributes or hard links. An export therefore adds a
//! `UnixFS` directory of Parquet tables that describe the exported subtree, in the schema of a
//! volume's checkpoints. The subtree's root inode is its own parent. The archive's preamble links
//! to that directory, or with `cairn export --metadata` it is the second root.
//!
//! Parquet is encoded and decoded in files, so both directions use a temporary directory.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use cairnfs_base::content::{
    ContentError, DirectoryEntry, Node, Profile, build_directory, import_file, leaves,
    measure_file, parse_node, read_directory,
};
use cairnfs_base::types::{Block, ByteSize, Cid, Ino, WideCid};
use cairnfs_metadata::Change;
use cairnfs_metadata::checkpoint::BaseWriter;

use super::error::ArchiveError;
use super::import::Archive;
use super::metadata_db::{MAX_INODE_XATTRS, MetadataDb, TABLES, XATTR_OVERHEAD_BYTES, file_name};
use super::parquet_limits::too_large;
use super::scan::preambles::LeadingMetadata;

/// Bytes by which a table may exceed the total size of the archive's blocks. A real Parquet file
/// hardly repeats any block, so a much larger one can only be crafted to fill the disk.
const TABLE_SLACK: u64 = 64 << 20;

/// Encodes `rows` as Parquet files in a `UnixFS` directory, and returns the directory's CID and all
/// blocks. The exported inode's row must have itself as its parent.
///
/// # Errors
/// Returns `Io` or `Metadata` if the tables cannot be written, and `Unusable` if a file has more
/// extended attributes than an import accepts.
pub fn encode_metadata(rows: &[Change], spool: &Path) -> Result<(Cid, Vec<Block>), ArchiveError> {
    let mut encoder = MetadataEncoder::new(spool)?;
    for row in rows {
        encoder.push(row)?;
    }
    encoder.finish()
}

/// Does the work of [`encode_metadata`] row by row, so that the rows need not be in memory.
pub struct MetadataEncoder {
    writer: BaseWriter,
    /// The memory that an import needs for the extended attributes of each inode.
    xattr_bytes: HashMap<Ino, u64>,
    /// The directory that `writer` writes to. It is removed after `writer` is closed.
    dir: TableFiles,
}

impl MetadataEncoder {
    pub fn new(spool: &Path) -> Result<Self, ArchiveError> {
        let dir = TableFiles::create(spool, "tables-out")?;
        Ok(Self { writer: BaseWriter::create(&dir.path, 0)?, xattr_bytes: HashMap::new(), dir })
    }

    pub fn push(&mut self, row: &Change) -> Result<(), ArchiveError> {
        // Refuse attributes that an import would refuse, counting their memory in the same way.
        if let Change::Xattr(ino, name, Some(value)) = row {
            let bytes = self.xattr_bytes.entry(*ino).or_insert(0);
            *bytes += (XATTR_OVERHEAD_BYTES + name.len() + value.len()) as u64;
            if *bytes > MAX_INODE_XATTRS {
                let limit = ByteSize(MAX_INODE_XATTRS);
                return Err(too_large(&format!("over {limit} of xattrs on one file")));
            }
        }
        Ok(self.writer.push(row)?)
    }

    /// Returns the CID of the directory of tables, and all its blocks.
    pub fn finish(self) -> Result<(Cid, Vec<Block>), ArchiveError> {
        self.writer.finish()?;

        let mut blocks = Vec::new();
        let mut entries = Vec::new();
        let profile = Profile::UNIXFS_V1_2025;
        for table in TABLES {
            let name = file_name(table);
            let mut file = File::open(self.dir.path.join(&name))?;
            let link = import_file(&profile, &mut file, &mut |cid, data| {
                blocks.push(Block { cid, data });
                Ok(())
            })?;
            entries.push(DirectoryEntry { name, link });
        }

        let root = build_directory(&profile, entries, &mut |cid, data: Bytes| {
            blocks.push(Block { cid, data });
            Ok(())
        })?;
        Ok((root.cid, blocks))
    }
}

/// A temporary directory of table files, removed on drop.
struct TableFiles {
    path: PathBuf,
}

impl TableFiles {
    fn create(parent: &Path, name: &str) -> std::io::Result<Self> {
        let path = parent.join(name);
        std::fs::create_dir(&path)?;
        Ok(Self { path })
    }
}

impl Drop for TableFiles {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.path) {
            tracing::warn!(%error, "cannot remove temporary tables");
        }
    }
}

/// The metadata of an archive, in temporary files.
pub(super) struct Metadata {
    pub tables: MetadataDb,
    /// The directory that holds the database. It is removed after `tables` is closed.
    _files: TableFiles,
}

/// Returns whether the archive has metadata, even if that does not apply to the selected roots.
pub(super) fn is_present(archive: &Archive) -> bool {
    // An error is ignored here. If that root is needed, its walk will report the error.
    let is_metadata = |root: &WideCid| matches!(table_files(archive, &root.narrow()), Ok(Some(_)));
    let has_metadata_root = |roots: &[WideCid]| roots.len() > 1 && roots.iter().any(is_metadata);

    archive.leading_metadata() != LeadingMetadata::Absent
        || has_metadata_root(archive.declared_roots())
        || has_metadata_root(archive.wide_roots())
}

/// Returns the tables under `root`, or `None` if it is not a metadata directory.
fn table_files(archive: &Archive, root: &Cid) -> Result<Option<Vec<DirectoryEntry>>, ArchiveError> {
    if !matches!(parse_node(root, &archive.load(root)?), Ok(Node::Directory { .. })) {
        return Ok(None);
    }

    let mut files = Vec::new();
    read_directory(root, &mut |id| archive.load_node(id), &mut |entry| {
        files.push(entry);
        Ok(())
    })?;

    let mut names: Vec<&str> = files.iter().map(|file| file.name.as_str()).collect();
    names.sort_unstable();
    let mut expected_names = TABLES.map(file_name);
    expected_names.sort_unstable();
    Ok((names == expected_names).then_some(files))
}

/// Reads the tables under `root`, or returns `None` if it is not a metadata directory.
pub(super) fn find(archive: &Archive, root: &Cid) -> Result<Option<Metadata>, ArchiveError> {
    let Some(files) = table_files(archive, root)? else { return Ok(None) };
    let dir = TableFiles::create(archive.spool_dir(), "tables-in")?;
    for file in &files {
        extract_table(archive, &file.link.cid, &dir.path.join(&file.name))?;
    }
    let tables = MetadataDb::read(&dir.path, archive.dag_stats(), archive.allowance())?;
    Ok(Some(Metadata { tables, _files: dir }))
}

/// Copies the table file under `root` from the archive to `path`.
fn extract_table(archive: &Archive, root: &Cid, path: &Path) -> Result<(), ArchiveError> {
    let load = &mut |id: &Cid| archive.load_node(id);
    let link = measure_file(root, load, &mut |id| archive.block_len(id))?.link;
    let max_table_bytes = archive.report().bytes + TABLE_SLACK;
    if link.size > max_table_bytes {
        return Err(too_large(&format!("a table of more than {}", ByteSize(max_table_bytes))));
    }

    let mut out = File::create_new(path)?;
    leaves(&link, 0..link.size, load, &mut |leaf| {
        let block = archive.load_node(&leaf.cid)?;
        match parse_node(&leaf.cid, &block)? {
            Node::Raw(data) | Node::File { data, .. } => {
                out.write_all(&data).map_err(ContentError::Io)
            }
            _ => Err(ContentError::Missing(leaf.cid)),
        }
    })?;
    Ok(())
}
