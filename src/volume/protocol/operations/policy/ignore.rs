//! Requests and responses of `cairn ignore`.

use cairnfs_base::types::{ByteSize, counted};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::request;
use crate::protocol::text_or_bytes;

/// Lists the ignore rules.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ListIgnoreRules {}

request!(ListIgnoreRules, "ignore_list", IgnoreRules, read_only);

/// Adds and removes ignore rules.
#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
#[schema(as = ChangeIgnoreRulesRequest)]
pub struct ChangeIgnoreRules {
    /// The directory of the rules. Without one, rules are added to the root, and removed from the
    /// one directory that has them.
    #[serde(deserialize_with = "text_or_bytes::optional_path")]
    #[schema(value_type = Option<String>)]
    pub folder: Option<Vec<u8>>,
    /// Patterns to add, in the syntax of gitignore(5).
    pub add: Vec<String>,
    /// Patterns to remove.
    pub remove: Vec<String>,
    /// Allows a change that ends the protection of files.
    pub confirmed: bool,
    /// Only reports what would change.
    pub dry_run: bool,
}

request!(ChangeIgnoreRules, "ignore_change", ChangedIgnoreRules);

/// A pattern, and the files that it ignores.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct IgnoreRule {
    /// The pattern, in the syntax of gitignore(5).
    pub pattern: String,
    /// The directory below which it applies.
    pub folder: String,
    /// Number of regular files that it selects.
    pub files: u64,
    /// Their total size.
    pub bytes: u64,
}

/// The ignore rules of a volume.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct IgnoreRules {
    /// The rules, oldest first.
    pub rules: Vec<IgnoreRule>,
}

/// The result of a change of the ignore rules.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ChangedIgnoreRules {
    /// The new rules. A pattern that existed already is not among them.
    pub added: Vec<IgnoreRule>,
    /// The removed rules, with the files that they selected.
    pub removed: Vec<IgnoreRule>,
    /// Number of files whose protection the change ends.
    pub unprotected_files: u64,
    /// Their total size.
    pub unprotected_bytes: u64,
    /// Whether nothing was changed, because only a preview was requested.
    pub dry_run: bool,
}

impl ChangedIgnoreRules {
    /// Returns what the user must confirm, if anything.
    pub fn warning(&self) -> Option<String> {
        (self.unprotected_files > 0).then(|| {
            format!(
                "this ends the protection of {} ({}): only this disk will keep ignored files, and \
                 their earlier versions expire like those of deleted files",
                counted(self.unprotected_files, "file", "files"),
                ByteSize(self.unprotected_bytes)
            )
        })
    }
}
