//! Requests and responses that list and edit directories, return CIDs and wait for replication.

use cairnfs_replication::WriteResult;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::pins::ListedPin;
use crate::protocol::request::{Request, request};

/// Returns a page of a directory, with each entry's pin.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListFiles {
    /// The directory to list.
    pub path: Vec<u8>,
    /// Searches the subtree for names that contain this text, ignoring case.
    pub name: Option<String>,
    /// Maximum number of entries.
    pub limit: u16,
    /// The cursor returned with the previous page.
    pub after: Option<String>,
    /// The order of a directory's entries, or `None` for creation order. A search is in tree order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<FileOrder>,
}

/// The order of a listing. Directories always come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileOrder {
    pub by: SortBy,
    pub descending: bool,
}

/// The attribute by which a listing is sorted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SortBy {
    Name,
    Size,
    Modified,
}

request!(ListFiles, "list", FileListing, read_only);

/// Creates, renames or deletes a directory entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EditFiles {
    pub path: Vec<u8>,
    pub edit: FileEdit,
    /// The local user whose permissions apply, or `None` for the volume's owner.
    pub user: Option<String>,
}

impl Request for EditFiles {
    const NAME: &'static str = "edit_files";
    type Response = EditedFiles;

    /// The operation checks the permissions of `user` itself.
    fn is_open_to_user_tokens(&self) -> bool {
        self.user.is_some()
    }
}

/// A change to a directory entry. None of them replaces an existing entry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FileEdit {
    CreateDirectory,
    Rename { to: Vec<u8> },
    Delete { recursive: bool },
}

/// The response to [`EditFiles`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EditedFiles {
    pub edit: FileEdit,
    pub path: String,
    /// The new path of a renamed entry.
    pub to: Option<String>,
    /// Number of entries changed, including those below a deleted directory.
    pub entries: u64,
}

/// Returns the CID of a path.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GetCid {
    /// The file or directory whose CID is returned.
    pub path: Vec<u8>,
}

request!(GetCid, "cid", PathCid, read_only);

/// Waits until a path reaches its policy's durability level.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SyncPath {
    /// The file or directory to sync.
    pub path: Vec<u8>,
}

request!(SyncPath, "sync", SyncedPath);

/// The response to [`GetCid`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PathCid {
    pub cid: String,
}

/// The response to [`SyncPath`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SyncedPath {
    pub path: String,
    pub result: WriteResult,
    /// Set if the policy's level is not reached. The client reports this message as an error.
    pub waits: Option<String>,
}

/// A page of a directory listing or of search results.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Tree)]
pub struct FileListing {
    /// Path of the directory, relative to the volume root.
    pub path: String,
    /// The entries, in creation order.
    pub entries: Vec<ListedEntry>,
    /// Pass this as `after` to get the next page. Null on the last page.
    pub next: Option<String>,
    /// Number of entries in the directory. Only a sorted listing counts them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total: Option<u64>,
}

/// A directory entry.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = Entry)]
pub struct ListedEntry {
    /// Name for display. Invalid UTF-8 is replaced.
    pub name: String,
    /// Path for display, relative to the volume root.
    pub path: String,
    /// URL-encoded path, for use after `/api/files/` and in `path=`.
    pub href: String,
    /// File type, such as `file`, `directory` or `symlink`.
    pub kind: String,
    /// Size in bytes.
    pub size: u64,
    /// Modification time (RFC 3339).
    pub modified: String,
    /// The file's last committed content and its replicas. Null if the entry has no blocks.
    pub pin: Option<ListedPin>,
}

/// The result of an SQL query.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Found {
    /// Column names.
    pub columns: Vec<String>,
    /// Result rows. Each value is a number, a string or null.
    pub rows: Vec<Vec<Value>>,
    /// Whether the result was truncated.
    pub more: bool,
}
