//! Requests that restore the number of replicas or predict the effect of a loss, and their
//! responses.
//!
//! [`Heal`] and [`Trim`] act on the volume, and both respond with a [`HealReport`].
//! [`SimulateLoss`] changes nothing, and responds with a [`LossReport`].
//!
//! The reports count pins.

use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, usage};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::protocol::request::{Request, request};

/// Creates missing replicas immediately.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Heal {
    /// Heals only pins with a replica on this backend.
    pub backend: Option<String>,
    /// Heals only files below this path.
    pub path: Option<Vec<u8>>,
    /// Waits until healing completes.
    pub wait: bool,
    /// Also uploads the older files that have no copy off this machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub off_machine: bool,
}

impl Request for Heal {
    const NAME: &'static str = "heal";
    type Response = HealReport;

    fn validate(&self) -> Result<()> {
        if self.off_machine && (self.backend.is_some() || self.path.is_some()) {
            return Err(usage("off_machine cannot be combined with backend or path"));
        }
        Ok(())
    }

    fn is_open_to_user_tokens(&self) -> bool {
        self.path.is_none() && !self.off_machine
    }
}

/// Releases replicas that exceed their policy's maximum.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Trim {
    /// Waits until they are released.
    pub wait: bool,
}

impl Request for Trim {
    const NAME: &'static str = "trim";
    type Response = TrimReport;

    fn is_open_to_user_tokens(&self) -> bool {
        true
    }
}

/// Reports the effect of losing some storage locations.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SimulateLoss {
    /// Backend ids, or `local` for the local store.
    pub ids: Vec<String>,
}

request!(SimulateLoss, "simulate_loss", LossReport, read_only);

/// The result of a heal or a trim.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct HealReport {
    /// Description of the pins that were covered.
    pub scope: String,
    /// Number of pins examined.
    pub contents: u64,
    /// Number of pins that needed work at the start.
    pub due: u64,
    /// Bytes to replicate at the start.
    pub due_bytes: u64,
    /// Number of pins completed.
    pub healed: u64,
    /// Number of pins that still need work.
    pub left: u64,
    /// Number of pins below their policy's minimum.
    pub below_min: u64,
    /// Number of pins that meet their policy's minimum but not its target.
    pub below_target: u64,
    /// Current replication rate, if known.
    pub bytes_per_second: Option<u64>,
    /// Estimated seconds until replication is idle, if known.
    pub eta_s: Option<u64>,
    /// Pins that cannot be healed, by reason.
    pub cannot: Vec<BlockedPins>,
}

/// The result of a trim.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TrimReport(pub HealReport);

/// Pins that cannot be healed for the same reason.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BlockedPins {
    /// Why they cannot be healed.
    pub reason: String,
    /// Number of pins.
    pub contents: u64,
    /// How many of them are below their policy's minimum.
    pub below_min: u64,
    /// CIDs of the first few.
    pub first: Vec<String>,
    /// Paths of the first few.
    #[serde(default)]
    pub paths: Vec<String>,
}

/// The predicted effect of losing some storage locations.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LossReport {
    /// The locations treated as lost.
    #[schema(value_type = Vec<String>)]
    pub gone: Vec<BackendId>,
    /// Number of locations that remain.
    pub places_left: usize,
    /// Number of pins examined.
    pub contents: u64,
    /// Pins with no replica left.
    pub lost: LossTally,
    /// Pins with no verified replica left.
    pub uncertain: LossTally,
    /// Pins that have no replica even without the loss.
    pub lost_before: LossTally,
    /// Pins that fall below their policy's minimum.
    pub below_min: LossTally,
    /// Pins that fall below their policy's target.
    pub below_target: LossTally,
    /// Earlier versions in restore points with no replica left.
    #[serde(default)]
    pub lost_versions: u64,
    /// Their size in bytes.
    #[serde(default)]
    pub lost_version_bytes: u64,
    /// Ignored files that are lost with the local store.
    #[serde(default)]
    pub lost_ignored_files: u64,
    /// The replication needed to recover.
    pub heal: HealEstimate,
    /// The price of that replication.
    pub cost: HealCost,
    /// Some of the affected files, worst first.
    pub paths: Vec<AffectedPath>,
    /// False if the search for `paths` stopped at its limit.
    pub paths_of_all_files: bool,
}

/// A number of pins and their size.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct LossTally {
    /// Number of pins.
    pub contents: u64,
    /// Number of files that have these pins.
    pub files: u64,
    /// Total size of the pins.
    pub bytes: u64,
}

/// The replication needed after a loss.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct HealEstimate {
    /// Number of replicas to create.
    pub copies: u64,
    /// Their total size.
    pub bytes: u64,
    /// The share of each destination.
    pub backends: Vec<BackendHealEstimate>,
    /// Estimated duration. Null unless `not_measured` is empty.
    pub seconds: Option<u64>,
    /// Destinations whose upload rate is unknown.
    #[schema(value_type = Vec<String>)]
    pub not_measured: Vec<BackendId>,
    /// Number of replicas that no remaining backend can take.
    pub unplaced_copies: u64,
    /// Their total size.
    pub unplaced_bytes: u64,
    /// Why backends cannot take them. A long list is truncated.
    pub unplaced_because: Vec<PlacementRejection>,
}

/// The replicas that one backend would receive after a loss.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct BackendHealEstimate {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Number of replicas.
    pub copies: u64,
    /// Their total size.
    pub bytes: u64,
    /// Estimated duration, if the upload rate is known.
    pub seconds: Option<u64>,
    /// Measured upload rate, rounded to a whole number.
    pub bytes_per_second: Option<f64>,
    /// Configured bandwidth limit in bytes per second.
    pub limit: Option<u64>,
}

/// A reason for which the planner skipped a backend.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PlacementRejection {
    /// Id of the backend.
    #[schema(value_type = String)]
    pub id: BackendId,
    /// Why it was skipped.
    pub reason: String,
    /// How often it was skipped for this reason.
    pub times: u64,
}

/// The price of healing, as decimal amounts.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct HealCost {
    /// One-time cost.
    pub once: String,
    /// Monthly storage cost.
    pub per_month: String,
}

/// A file that a loss would affect.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct AffectedPath {
    /// One of `lost`, `uncertain`, `below_min` and `below_target`.
    pub harm: String,
    /// Path of the file.
    pub path: String,
}
