//! A file, directory or special file that an import creates.

use cairnfs_base::content::Link;
use cairnfs_base::types::{FileKind, Timestamp};

/// The modes of nodes whose real permissions are unknown.
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;
const PRIVATE_FILE_MODE: u32 = 0o600;

/// The content of a file to import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportContent {
    /// The root of the file's DAG.
    pub link: Link,
    /// Number of blocks in the DAG, including duplicates.
    pub blocks: u64,
    /// Name of the profile that produces this tree, which allows incremental rebuilds. It is empty
    /// for the profile that the plan targets, and `foreign` if no profile matches. Modifying a
    /// foreign file requires importing it again in full.
    pub profile: String,
}

/// A file, directory or special file to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportNode {
    /// The file type.
    pub kind: FileKind,
    /// Permission bits, if the archive records them.
    pub mode: Option<u32>,
    /// Owner id, if the archive records it.
    pub uid: Option<u32>,
    /// Group id, if the archive records it.
    pub gid: Option<u32>,
    /// Device number.
    pub rdev: u32,
    /// Access time.
    pub atime: Option<Timestamp>,
    /// Modification time.
    pub mtime: Option<Timestamp>,
    /// Change time. POSIX has no way to set it.
    pub ctime: Option<Timestamp>,
    /// Creation time.
    pub btime: Option<Timestamp>,
    /// Target of a symlink.
    pub target: Vec<u8>,
    /// Extended attributes.
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether the node may have further names.
    pub is_hard_linked: bool,
    /// Content of a regular file, or `None` if it is empty.
    pub content: Option<ImportContent>,
}

impl ImportNode {
    pub(super) fn of(kind: FileKind) -> Self {
        Self {
            kind,
            mode: None,
            uid: None,
            gid: None,
            rdev: 0,
            atime: None,
            mtime: None,
            ctime: None,
            btime: None,
            target: Vec::new(),
            xattrs: Vec::new(),
            is_hard_linked: false,
            content: None,
        }
    }

    /// Returns the node with access only for its owner, because its real permissions are unknown.
    pub(super) fn into_private(self) -> Self {
        let mode = match self.kind {
            FileKind::Directory => Some(PRIVATE_DIRECTORY_MODE),
            // The mode of a symbolic link has no effect.
            FileKind::Symlink => None,
            _ => Some(PRIVATE_FILE_MODE),
        };
        Self { mode, ..self }
    }
}
