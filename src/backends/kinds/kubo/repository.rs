//! Finds the repository of a Kubo node on this machine, whose disk is the node's failure domain.
//!
//! A node is on this machine if it has a loopback address and the path of its repository exists
//! here. The result is kept in a process-wide table, so that code that has only the backend's URL
//! can look it up.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;

use crate::error::Result;
use crate::http::address::Address;
use crate::http::client::block_on_open;
use crate::http::rpc::Rpc;

/// Timeout for `repo/stat`. It names the repository only after counting every block.
const STAT_DEADLINE: Duration = Duration::from_millis(1500);
/// Timeout for `diag/sys`, which reads nothing from the repository.
const SYSTEM_DEADLINE: Duration = Duration::from_secs(1);

/// The repositories on this machine, by the location of their backend.
static REPOSITORIES: Mutex<BTreeMap<String, Repository>> = Mutex::new(BTreeMap::new());

/// A repository on this machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Repository {
    /// The repository, or its nearest parent that this user may examine.
    pub path: PathBuf,
    device: u64,
}

impl Repository {
    /// Returns the repository at `path`, or `None` if this machine has no such path.
    fn at(path: &Path) -> Option<Self> {
        for ancestor in path.ancestors() {
            match std::fs::metadata(ancestor) {
                Ok(metadata) => {
                    return Some(Self { path: ancestor.to_owned(), device: metadata.dev() });
                }
                // The node may run as another user, in a home that is closed to this one.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                Err(_) => return None,
            }
        }
        None
    }

    /// Returns the failure domain that a directory backend on the same filesystem has.
    pub(super) fn failure_domain(&self) -> String {
        format!("device:{}:{}", rustix::fs::major(self.device), rustix::fs::minor(self.device))
    }
}

/// The full response to `repo/stat`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Stat {
    #[serde(default)]
    repo_path: PathBuf,
}

/// Returns the repository that this process has last found for the node at `address`.
pub(crate) fn known(address: &Address) -> Option<Repository> {
    REPOSITORIES.lock().get(&address.shown()).cloned()
}

/// Asks the node for its repository, and returns it if it is on this machine. Blocks the calling
/// thread. Fails only if no HTTP client can be created.
pub(crate) fn find(address: &Address, rpc: &Rpc) -> Result<Option<Repository>> {
    if !address.is_loopback() {
        return Ok(None);
    }

    let repository = match ask_for_path(address, rpc.with_new_client(address)?) {
        Ok(path) if path.is_absolute() || path.as_os_str().is_empty() => Repository::at(&path),
        response => {
            tracing::debug!(?response, "Kubo has not named its repository");
            let rpc = rpc.with_new_client(address)?;
            known(address).or_else(|| Repository::at(&presumed_path(address, rpc)))
        }
    };

    let mut repositories = REPOSITORIES.lock();
    match &repository {
        Some(repository) => repositories.insert(address.shown(), repository.clone()),
        None => repositories.remove(&address.shown()),
    };
    Ok(repository)
}

fn ask_for_path(address: &Address, rpc: Rpc) -> Result<PathBuf> {
    let ask = move || async move { rpc.call_json::<Stat>("repo/stat", &[]).await };
    Ok(block_on_open(&address.shown(), STAT_DEADLINE, ask)?.repo_path)
}

/// Returns a path on the disk of a repository that the node has not named, usually because it is
/// large. That is the node's `IPFS_PATH`, or else the home directory, where Kubo keeps it by
/// default. An unknown repository must not pass for one on another machine.
fn presumed_path(address: &Address, rpc: Rpc) -> PathBuf {
    let ask = move || async move { rpc.call_json::<Value>("diag/sys", &[]).await };
    let system = block_on_open(&address.shown(), SYSTEM_DEADLINE, ask).unwrap_or_else(|error| {
        tracing::debug!(%error, "cannot read Kubo's environment");
        Value::Null
    });

    let configured = system["environment"]["IPFS_PATH"].as_str().map(PathBuf::from);
    configured
        .filter(|path| path.is_absolute())
        .or_else(|| std::env::home_dir().filter(|home| home.exists()))
        .unwrap_or_else(|| PathBuf::from("/"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{Canned, answer, ok};
    use super::*;
    use crate::{BackendSpec, open};

    /// Returns the failure domain of a node that answers `repo/stat` with `stat`.
    fn domain(stat: Vec<u8>, ipfs_path: &Path, settings: &str) -> String {
        let system = json!({ "environment": { "IPFS_PATH": ipfs_path } }).to_string();
        let server = Canned::new(move |path| match path {
            _ if path.contains("/repo/stat") => stat.clone(),
            _ if path.contains("/diag/sys") => ok(&system),
            _ => ok(r#"{"Version":"0.41.0"}"#),
        });
        let url = format!("ipfs://127.0.0.1:{}/repository{settings}", server.port);
        let backend = open(&BackendSpec::parse(&url, &[]).unwrap(), false).unwrap();
        backend.capabilities().failure_domain
    }

    #[test]
    fn node_counts_by_the_disk_of_a_repository_that_exists_here() {
        let dir = tempfile::tempdir().unwrap();
        let here = dir.path();
        let elsewhere = here.join("missing");
        let disk = Repository::at(here).unwrap().failure_domain();
        let naming = |path: &Path| ok(&json!({ "RepoPath": path }).to_string());

        assert_eq!(domain(naming(here), &elsewhere, ""), disk);
        assert_eq!(domain(naming(here), here, "?domain=nas"), "domain:nas");
        assert_eq!(domain(naming(&elsewhere), here, ""), "host:localhost");

        let failure = || answer("500 Error", r#"{"Message":"busy","Code":0}"#);
        assert_eq!(domain(failure(), &elsewhere, ""), "host:localhost");
        assert_eq!(domain(failure(), here, ""), disk);
    }
}
