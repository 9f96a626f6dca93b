//! Requests that add, change, test and remove backends, and their responses.
//!
//! A new backend is named by its URL, and an existing one by its id. The requests come first in
//! this file, and the responses follow. `admin::backend` implements them.
//!
//! The responses count pins.

use std::collections::BTreeMap;

use cairnfs_base::types::BackendId;
use cairnfs_replication::BackendState;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Adds a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddBackend {
    /// URL of the new backend.
    pub url: String,
}

request!(AddBackend, "backend_add", AddedBackend);

/// Changes the settings in a backend's URL.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetBackend {
    /// Id of the backend.
    pub id: String,
    /// New values by setting name. An empty value removes the setting.
    pub values: BTreeMap<String, String>,
}

impl Request for SetBackend {
    const NAME: &'static str = "backend_set";
    type Response = ChangedBackend;

    /// Encrypting a backend stores the keys on it, and whether it may publish is up to the writer.
    fn is_read_only(&self) -> bool {
        let needs_writer = |key: &String| {
            ["encrypt", "public"].iter().any(|name| key.trim().eq_ignore_ascii_case(name))
        };
        !self.values.keys().any(needs_writer)
    }
}

/// Tests a backend by writing, reading and deleting a block.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Tested)]
pub struct TestBackend {
    /// URL of the backend, as for adding it.
    pub url: String,
    /// Also tests a location that is not a backend yet, and leaves it as it was.
    #[serde(default)]
    pub make: bool,
}

request!(TestBackend, "backend_test", BackendTestReport, read_only);

/// Removes a backend.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveBackend {
    /// Id of the backend.
    pub id: String,
    /// Removes it even if it holds the last replica of some files.
    pub force: bool,
}

request!(RemoveBackend, "backend_remove", RemovedBackend);

/// Makes a backend read-only.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetReadOnly {
    /// Id of the backend.
    pub id: String,
    /// Makes it writable again.
    pub off: bool,
}

request!(SetReadOnly, "backend_read_only", ReadOnlyState);

/// Probes a backend immediately, resets its health history, and verifies its replicas.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecoverBackend {
    /// Id of the backend.
    pub id: String,
    /// Waits until the replicas are verified.
    pub wait: bool,
}

request!(RecoverBackend, "backend_recover", RecoveredBackend);

/// Brings a directory backend up to date, and closes it until its disk is plugged in again.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EjectBackend {
    /// Id of the backend, or the absolute path of its directory or of its disk.
    pub id: String,
    /// Does not wait until it is up to date.
    pub force: bool,
    /// Uses the disk again.
    pub undo: bool,
}

request!(EjectBackend, "backend_eject", EjectedBackend);

/// A backend that was ejected, or returned to service.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EjectedBackend {
    /// Id of the backend.
    pub id: BackendId,
    /// False after `undo`.
    pub ejected: bool,
    /// Whether its absence raises no alarm until `max_away=`.
    pub removable: bool,
    /// Whether it could restore the volume by itself, with the latest changes.
    pub complete: bool,
    /// Number of files of which it has no copy.
    pub missing_files: u64,
}

/// Adopts data that a backend already holds as replicas.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportBackend {
    /// Id of the backend.
    pub id: String,
    /// A folder of files named by CID, whose blocks are uploaded to the backend.
    pub folder: Option<Vec<u8>>,
    /// Only reports what would be adopted.
    pub dry_run: bool,
}

impl Request for ImportBackend {
    const NAME: &'static str = "backend_import";
    type Response = AdoptionReport;

    fn is_read_only(&self) -> bool {
        self.dry_run
    }
}

/// A backend that was added, or found at a new address.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AddedBackend {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Normalized URL of the backend.
    pub url: String,
    /// Number of pins whose placement was planned again.
    pub contents_considered: u64,
    /// Another location in the same failure domain. Replicas on both count as one.
    #[schema(value_type = Option<String>)]
    pub same_place_as: Option<BackendId>,
    /// Present if the URL is the new address of an unreachable backend of this volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub moved: bool,
    /// Present if a moved backend takes no new files, because it would publish them.
    pub warning: Option<String>,
    /// The expected monthly cost, and advice for a distant backend.
    #[serde(default)]
    pub notes: Vec<String>,
}

/// A backend after a change of its settings.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ChangedBackend {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// URL with the new settings.
    pub url: String,
    /// Names of the requested settings. Empty if the URL did not change.
    pub changed: Vec<String>,
    /// Number of pins whose placement was planned again. Absent if the URL did not change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents_considered: Option<u64>,
    /// Present if the change has put it in the failure domain of this other location.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub same_place_as: Option<BackendId>,
    /// Present if a backend has stopped getting every file: which one, and the remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The result of a backend test that passed.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendTestReport {
    /// Normalized URL of the backend.
    pub url: String,
    /// The steps, in the order in which they ran.
    pub steps: Vec<BackendTestStep>,
    /// Properties of the storage that need attention, although it works.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// One timed call of a backend test.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendTestStep {
    /// Name of the step, such as `put`.
    pub step: String,
    /// Always true: a failed step fails the whole test.
    pub ok: bool,
    /// Duration in milliseconds.
    pub ms: f64,
}

/// A removed backend and the data that only it held.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RemovedBackend {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Number of pins that lost their last verified replica.
    pub last_copies_given_up: u64,
    /// Paths of some of the affected files.
    #[serde(default)]
    pub given_up_paths: Vec<String>,
    /// CIDs of the affected pins. A long list is truncated.
    #[serde(default)]
    pub given_up_cids: Vec<String>,
    /// Number of earlier versions in restore points that lost their last replica.
    #[serde(default)]
    pub given_up_versions: u64,
}

/// A backend after it was made read-only or writable.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReadOnlyState {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Whether writes and deletes are blocked.
    pub read_only: bool,
    /// Health of the backend. Null if it was removed concurrently.
    #[schema(value_type = Option<String>)]
    pub state: Option<BackendState>,
}

/// A recovered backend and the verification of its replicas.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RecoveredBackend {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Health of the backend. Null if it was removed concurrently.
    #[schema(value_type = Option<String>)]
    pub state: Option<BackendState>,
    /// Number of verified replicas.
    pub proven: u64,
    /// Number of replicas that await verification.
    pub waiting: u64,
    /// Number of replicas that failed verification.
    pub bad: u64,
}

/// The replicas that an import found on a backend.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AdoptionReport {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Whether the import only reported what it would adopt.
    pub dry_run: bool,
    /// Number of pins examined.
    pub looked: u64,
    /// Number of pins that already had a replica on the backend.
    pub known: u64,
    /// Number of pins adopted.
    pub adopted: u64,
    /// Total size of the adopted pins.
    pub adopted_bytes: u64,
    /// Number of pins of which some blocks are missing.
    pub incomplete: u64,
    /// Number of CAR archives in the source folder.
    #[serde(default)]
    pub archives: usize,
    /// One message for each archive that could not be read completely.
    #[serde(default)]
    pub archives_damaged: Vec<String>,
}
