//! Client for Pinata's Files API v3 (docs.pinata.cloud, `pinata-api-v3.yaml`), which lists, updates
//! and deletes an account's files.
//!
//! Each name is one file, and so is each bundle. Key-value metadata marks the file as Cairn's and
//! names its folder, so that one account can hold several backends beside the user's own files. A
//! bundle cannot be changed, so its metadata also lists the blocks that have been deleted (its
//! *dead list*).

use std::collections::BTreeMap;

use cairnfs_base::types::Cid;
use reqwest::{Body, Method};
use serde::Deserialize;
use serde_json::{Value, json};

use super::account::PinataAccount;
use crate::error::{BackendError, ErrorKind, Result};
use crate::ipfs::holder::NamePin;
use crate::layout::bundle::{Dead, Entry};

/// Number of files per listing page.
const FILES_PER_PAGE: &str = "1000";
/// Size limit for a listing response.
const PAGE_RESPONSE_MAX: usize = 8 << 20;
/// Maximum number of names to list.
const NAMES_MAX: usize = 100_000;

/// Metadata key for the kind of a Cairn file: `blocks` or `name`.
const KIND_KEY: &str = "cairn";
/// Metadata key for the folder that a file belongs to.
const FOLDER_KEY: &str = "cairn-folder";
/// Metadata key for the CID of a bundle's label.
const LABEL_KEY: &str = "cairn-label";
/// Metadata key for the list of a bundle's deleted blocks.
const DEAD_KEY: &str = "cairn-dead";
/// Metadata key for the holder of a name.
const HOLDER_KEY: &str = "cairn-holder";

/// The kinds of file that Cairn stores in an account.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Blocks,
    Name,
}

impl FileKind {
    fn as_str(self) -> &'static str {
        match self {
            Self::Blocks => "blocks",
            Self::Name => "name",
        }
    }
}

/// The envelope of every API response.
#[derive(Deserialize)]
pub(super) struct Data<T> {
    pub data: Option<T>,
}

/// A file in the account.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct File {
    pub id: String,
    /// Missing, empty or `pending` until Pinata has processed the upload.
    #[serde(default)]
    pub cid: Option<String>,
    #[serde(default)]
    pub name: Option<String>,
    #[serde(default)]
    keyvalues: Option<BTreeMap<String, Value>>,
}

#[derive(Deserialize)]
struct Files {
    #[serde(default)]
    files: Option<Vec<File>>,
    #[serde(default)]
    next_page_token: Option<String>,
}

impl File {
    fn metadata_value(&self, key: &str) -> Option<&str> {
        self.keyvalues.as_ref()?.get(key)?.as_str()
    }

    /// Returns the file's CID, or `None` while Pinata is still processing it.
    pub fn root(&self) -> Option<&str> {
        self.cid.as_deref().filter(|text| !matches!(*text, "" | "pending"))
    }

    /// Returns the file as a bundle entry, or `None` if it is not a valid, fully processed bundle.
    pub fn entry(&self) -> Option<Entry> {
        let root: Cid = self.root()?.parse().ok()?;
        let label: Cid = self.metadata_value(LABEL_KEY)?.parse().ok()?;
        let dead = match self.metadata_value(DEAD_KEY) {
            None | Some("") => Dead::default(),
            Some(text) => match Dead::parse(text) {
                Ok(dead) => dead,
                Err(why) => {
                    tracing::warn!(id = self.id, %why, "ignoring a bundle with a bad dead list");
                    return None;
                }
            },
        };
        Some(Entry { root, label, handle: self.id.clone(), dead })
    }
}

/// One page of a listing of files.
#[derive(Default)]
pub(super) struct FilePage {
    pub files: Vec<File>,
    /// The token of the next page, or `None` if this is the last one.
    pub next: Option<String>,
}

/// A name, with the file that stores it.
pub(super) struct NameFile {
    pub file: File,
    pub pin: NamePin,
}

/// Validates a file ID and returns the file's API path.
fn file_path(id: &str) -> Result<String> {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'-' || b == b'_';
    if id.is_empty() || !id.bytes().all(is_allowed) {
        let message = format!("`{}` is not a valid file id", id.escape_debug());
        return Err(BackendError::new(ErrorKind::Other, message));
    }
    Ok(format!("files/public/{id}"))
}

impl PinataAccount {
    /// Returns the metadata for a Cairn file of `kind`, extended with `extra`.
    pub(super) fn keyvalues(&self, kind: FileKind, extra: &[(&str, &str)]) -> Value {
        let mut keyvalues = json!({ KIND_KEY: kind.as_str(), FOLDER_KEY: self.folder_value() });
        for (key, value) in extra {
            keyvalues[*key] = Value::from(*value);
        }
        keyvalues
    }

    /// Returns the metadata for a bundle.
    pub(super) fn bundle_metadata(&self, label: &Cid, dead: &Dead) -> Value {
        self.keyvalues(
            FileKind::Blocks,
            &[(LABEL_KEY, &label.to_string()), (DEAD_KEY, &dead.text())],
        )
    }

    /// Returns the metadata for a name.
    pub(super) fn name_metadata(&self, holder: &Cid) -> Value {
        self.keyvalues(FileKind::Name, &[(HOLDER_KEY, &holder.to_string())])
    }

    /// Returns the folder's metadata value. The prefix keeps it non-empty, as filters require.
    fn folder_value(&self) -> String {
        format!(":{}", self.folder)
    }

    /// Returns whether `file` belongs to this folder and is of `kind`.
    fn is_ours(&self, file: &File, kind: FileKind) -> bool {
        file.metadata_value(KIND_KEY) == Some(kind.as_str())
            && file.metadata_value(FOLDER_KEY) == Some(&self.folder_value())
    }

    /// Lists one page of this folder's files of `kind`, newest first. Filters again locally in case
    /// the service ignores the query filters.
    pub(super) async fn list_files(
        &self,
        kind: FileKind,
        extra: &[(&str, &str)],
        from: Option<&str>,
    ) -> Result<FilePage> {
        let kind_filter = format!("keyvalues[{KIND_KEY}]");
        let folder_filter = format!("keyvalues[{FOLDER_KEY}]");
        let folder = self.folder_value();
        let mut arguments = vec![
            ("limit", FILES_PER_PAGE),
            ("order", "DESC"),
            (kind_filter.as_str(), kind.as_str()),
            (folder_filter.as_str(), folder.as_str()),
        ];
        arguments.extend(extra);
        arguments.extend(from.map(|from| ("pageToken", from)));

        let response = self.api.request(Method::GET, "files/public", &arguments).await?;
        let page: Data<Files> = response.json_of(PAGE_RESPONSE_MAX).await?;
        let Some(page) = page.data else { return Ok(FilePage::default()) };
        let files = page.files.unwrap_or_default();
        let next = page.next_page_token.filter(|next| !next.is_empty() && !files.is_empty());
        let files = files.into_iter().filter(|file| self.is_ours(file, kind)).collect();
        Ok(FilePage { files, next })
    }

    /// Returns this folder's files of `kind` whose CID is `root`.
    pub(super) async fn files_with_root(&self, kind: FileKind, root: &Cid) -> Result<Vec<File>> {
        let root_text = root.to_string();
        let first_page = None;
        let FilePage { files, .. } =
            self.list_files(kind, &[("cid", &root_text)], first_page).await?;
        Ok(files.into_iter().filter(|file| file.root() == Some(&root_text)).collect())
    }

    /// Fetches a file's current record, or `None` if it does not exist.
    pub(super) async fn fetch_file(&self, id: &str) -> Result<Option<File>> {
        match self.api.request(Method::GET, &file_path(id)?, &[]).await {
            Ok(response) => Ok(response.json::<Data<File>>().await?.data),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Updates a file's metadata. Sends every key, because Pinata does not document whether omitted
    /// keys are preserved.
    pub(super) async fn update_metadata(&self, id: &str, keyvalues: &Value) -> Result<()> {
        let text = json!({ "keyvalues": keyvalues }).to_string();
        let body = Some(("application/json", Body::from(text)));
        let path = file_path(id)?;
        let response = self.api.exchange(Method::PUT, &path, &[], &[], body).await?;
        let updated = response.json::<Data<File>>().await?.data;

        let expected_dead_list = keyvalues.get(DEAD_KEY).and_then(Value::as_str);
        if updated.as_ref().is_some_and(|file| file.metadata_value(DEAD_KEY) != expected_dead_list)
        {
            let message = format!("{} did not store the dead list of {id}", self.location);
            return Err(BackendError::new(ErrorKind::Other, message));
        }
        Ok(())
    }

    /// Deletes a file. Succeeds if it does not exist.
    pub(super) async fn remove_file(&self, id: &str) -> Result<()> {
        match self.api.request(Method::DELETE, &file_path(id)?, &[]).await {
            Ok(_) => Ok(()),
            Err(error) if error.kind == ErrorKind::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the names that start with `prefix`, each with its file.
    pub(super) async fn name_files(&self, prefix: &str) -> Result<Vec<NameFile>> {
        let mut from = None::<String>;
        let mut names = Vec::new();
        let file_name_prefix = self.holders.pin_name(prefix);
        loop {
            let FilePage { files, next } =
                self.list_files(FileKind::Name, &[], from.as_deref()).await?;
            for file in files {
                let Some(name) =
                    file.name.clone().filter(|name| name.starts_with(&file_name_prefix))
                else {
                    continue;
                };

                let holder =
                    file.metadata_value(HOLDER_KEY).and_then(|text| text.parse::<Cid>().ok());
                let pin = holder.and_then(|holder| self.holders.name_of(&name, &holder));
                if let Some(pin) = pin {
                    names.push(NameFile { file, pin });
                } else {
                    tracing::warn!(id = file.id, name, "ignoring a file that is not a valid name");
                }
            }

            if names.len() > NAMES_MAX {
                let message = format!("{} has more than {NAMES_MAX} names", self.location);
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }

            // A token that repeats also ends the listing, which would otherwise loop forever.
            match next {
                Some(next) if from.as_ref() != Some(&next) => from = Some(next),
                _ => return Ok(names),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_file_metadata() {
        let root = cairnfs_base::types::cid::of_raw(b"x");
        let text = format!(
            r#"{{"data":{{"id":"0191-a","cid":"{root}","size":3,"name":"n","is_duplicate":true,
               "keyvalues":{{"cairn-label":"{root}","cairn-dead":"AQI","other":7}}}}}}"#
        );
        let file = serde_json::from_str::<Data<File>>(&text).unwrap().data.unwrap();
        let entry = file.entry().unwrap();
        assert_eq!((entry.root, entry.handle.as_str()), (root, "0191-a"));
        assert_eq!(entry.dead.text(), "AQI");

        for bare in [r#"{"id":"1"}"#, r#"{"id":"1","cid":"pending","keyvalues":null}"#] {
            let file: File = serde_json::from_str(bare).unwrap();
            assert!(file.root().is_none() && file.entry().is_none());
        }

        let empty: Data<Files> = serde_json::from_str(r#"{"data":{"files":null}}"#).unwrap();
        assert!(empty.data.unwrap().files.is_none());
        assert!(file_path("../x").is_err() && file_path("").is_err());
        assert_eq!(file_path("0191-a").unwrap(), "files/public/0191-a");
    }
}
