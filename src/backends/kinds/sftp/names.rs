//! Stores the names of an SFTP backend, one small file per name.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::{StreamExt, TryStreamExt, iter};

use super::blocks::CONCURRENCY;
use super::connection::Connection;
use super::error::Failure;
use super::root::RemoteDir;
use crate::backends::check;
use crate::backends::error::{BackendError, ErrorKind};
use crate::types::{Cid, printable};

/// Size limit for a name file, in bytes. A valid file holds a single CID and is much smaller.
const FILE_MAX: u64 = 4096;
/// Maximum directory depth. A name of 200 bytes has at most 100 components.
const DEPTH_MAX: usize = 100;
/// Maximum number of names in one listing. Each volume keeps a few dozen.
const NAMES_MAX: usize = 100_000;

/// Returns a name's directory, relative to the backend root, and its file name.
fn split_path(name: &str) -> (String, &str) {
    match name.rsplit_once('/') {
        Some((folder, leaf)) => (format!("names/{folder}"), leaf),
        None => ("names".to_owned(), name),
    }
}

impl RemoteDir {
    /// Points `name` at `cid`, in the format of the directory backend. A name cannot be the parent
    /// directory of another name (`a` and `a/b`).
    pub(super) async fn put_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        check::name(name)?;
        self.check().await?;
        let (folder, leaf) = &split_path(name);
        let text = &format!("{cid}\n");
        let put = |link: Arc<Connection>| async move {
            let file = link.write(&self.path("tmp"), text.as_bytes()).await?;
            self.publish(&link, file, folder, leaf).await?;
            self.sync(&link, folder).await
        };
        match self.links.on(put).await {
            Ok(()) => Ok(()),
            Err(failure) => {
                let action = format!("write the name `{name}` in");
                Err(self.explain_write(&action, failure, text.len() as u64).await)
            }
        }
    }

    /// Returns the names that start with `prefix`, sorted.
    pub(super) async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        let mut listed = Vec::new();
        let walked = self.walk("", prefix, 0, &mut listed).await;
        walked.map_err(|failure| self.fail("list the names of", failure))?;
        if listed.len() > NAMES_MAX {
            let message = format!("{} has more than {NAMES_MAX} names under `{prefix}`", self.at);
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }
        let reads: Vec<_> = listed.into_iter().map(|name| self.read_name(name)).collect();
        let read: Vec<_> = iter(reads).buffered(CONCURRENCY).try_collect().await?;
        let mut found: Vec<(String, Cid)> = read.into_iter().flatten().collect();
        found.sort();
        Ok(found)
    }

    fn walk<'w>(
        &'w self,
        folder: &'w str,
        prefix: &'w str,
        depth: usize,
        listed: &'w mut Vec<String>,
    ) -> BoxFuture<'w, Result<(), Failure>> {
        Box::pin(async move {
            let path = &self.path(&format!("names/{folder}"));
            let path = path.trim_end_matches('/');
            let found = self.links.on(|link| async move { link.entries(path).await }).await?;
            // A directory that was removed during the walk counts as empty.
            for (entry, found) in found.unwrap_or_default() {
                let name = if folder.is_empty() { entry } else { format!("{folder}/{entry}") };
                // Skip entries that neither match the prefix nor are ancestors of a match.
                if !name.starts_with(prefix) && !prefix.starts_with(&format!("{name}/")) {
                    continue;
                }
                if check::name(&name).is_err() {
                    let name = printable(&name);
                    tracing::debug!(name, "ignoring a file in `names` that is not a valid name");
                    continue;
                }
                if found.file_type().is_dir() && depth < DEPTH_MAX {
                    self.walk(&name, prefix, depth + 1, listed).await?;
                } else if found.file_type().is_file() && name.starts_with(prefix) {
                    listed.push(name);
                }
                if listed.len() > NAMES_MAX {
                    break;
                }
            }
            Ok(())
        })
    }

    async fn read_name(&self, name: String) -> Result<Option<(String, Cid)>, BackendError> {
        let path = &self.path(&format!("names/{name}"));
        let read = |link: Arc<Connection>| async move { link.read(path, None, FILE_MAX).await };
        let text = match self.links.on(read).await {
            Ok(None) => return Ok(None),
            Ok(Some((text, _))) => Some(text),
            Err(Failure::TooLong) => None,
            Err(failure) => return Err(self.fail(&format!("read the name `{name}` of"), failure)),
        };
        Ok(Some((name, check::name_value(text.as_deref().unwrap_or_default()))))
    }

    /// Deletes a name, leaving its parent directories in place.
    pub(super) async fn delete_name(&self, name: &str) -> Result<(), BackendError> {
        check::name(name)?;
        self.check().await?;
        let (folder, leaf) = split_path(name);
        let folder = &self.path(&folder);
        let remove = |link: Arc<Connection>| async move {
            link.remove(&format!("{folder}/{leaf}")).await?;
            match link.sync_dir(folder).await {
                Err(failure) if failure.is_missing() => Ok(()),
                other => other,
            }
        };
        let removed = self.links.on(remove).await;
        removed.map_err(|failure| self.fail(&format!("remove the name `{name}` of"), failure))
    }
}
