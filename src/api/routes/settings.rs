//! Routes that show and change the policy and the runtime settings of the volume.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use super::types::{JsonResult, ProviderState};
use crate::api::auth::Role;
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, ProblemCode};
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::protocol::operations::settings::{
    ChangedSettings, GetSettings, SetSettings, VolumeSettings,
};

/// The `[replication]` section of `cairn.toml`, except for the deadlines, which apply only from the
/// next mount. Omitted fields stay unchanged.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ReplicationGiven)]
struct ReplicationUpdate {
    /// Automatically replace copies on unreachable backends, scrub all copies and collect garbage.
    automatic: Option<bool>,
    /// Seconds between probes of reachable backends.
    #[schema(minimum = 1, maximum = 316_224_000)]
    probe_interval_s: Option<u64>,
    /// Seconds between probes of unreachable backends.
    #[schema(minimum = 1, maximum = 316_224_000)]
    retry_interval_s: Option<u64>,
    /// Seconds after which copies on an unreachable backend stop counting.
    #[schema(minimum = 0, maximum = 316_224_000)]
    grace_s: Option<u64>,
    /// Seconds between scans that check all content against its policy.
    #[schema(minimum = 1, maximum = 316_224_000)]
    check_interval_s: Option<u64>,
    /// Seconds for which a verification allows another copy to be released.
    #[schema(minimum = 1, maximum = 316_224_000)]
    proof_age_s: Option<u64>,
    /// Days in which the scrub verifies every copy.
    #[schema(minimum = 1, maximum = 3660)]
    scrub_days: Option<u64>,
    /// Maximum scrub rate, in bytes per second.
    #[schema(minimum = 1, maximum = 1_000_000_000_000_000_i64)]
    scrub_bytes_per_second: Option<u64>,
    /// Number of additional pins verified on each backend per day; 0 disables sampling.
    #[schema(minimum = 0, maximum = 4096)]
    sample_contents: Option<u64>,
    /// Seconds for which a verification also covers identical content that is written again.
    #[schema(minimum = 0, maximum = 316_224_000)]
    dedup_proof_s: Option<u64>,
    /// Seconds between garbage collections on a backend; 0 collects only with `cairn gc`.
    #[schema(minimum = 0, maximum = 316_224_000)]
    collect_interval_s: Option<u64>,
    /// Minimum number of seconds that unreferenced data stays on a backend.
    #[schema(minimum = 0, maximum = 316_224_000)]
    collect_grace_s: Option<u64>,
}

/// The `[capacity]` section of `cairn.toml`. Omitted fields stay unchanged.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CapacityGiven)]
struct CapacityUpdate {
    /// Total file size, in bytes, that raises an alarm.
    #[schema(minimum = 0, maximum = 1_000_000_000_000_000_000_i64)]
    alarm_bytes: Option<u64>,
    /// Size of the local store, in bytes, that raises an alarm.
    #[schema(minimum = 0, maximum = 1_000_000_000_000_000_000_i64)]
    local_alarm_bytes: Option<u64>,
    /// Monthly cost ceiling for copies, such as `12.50`; empty for no limit.
    #[schema(pattern = "^([0-9]{1,9}([.][0-9]{1,6})?)?$")]
    cost_ceiling: Option<String>,
}

/// Changes to the volume's policy and replication settings. Omitted fields stay unchanged.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    /// Minimum number of copies; fewer raise an alarm.
    #[schema(minimum = 1, maximum = 100)]
    min: Option<u8>,
    /// Target number of copies.
    #[schema(minimum = 1, maximum = 100)]
    target: Option<u8>,
    /// Maximum number of copies; surplus copies are released.
    #[schema(minimum = 1, maximum = 100)]
    max: Option<u8>,
    /// Durability level at which a write is acknowledged: `LOCAL_DURABILITY`, `SINGLE`, `QUORUM`,
    /// `ALL`, `TIERED` or `PROGRESSIVE`.
    level: Option<String>,
    /// System call that waits for the durability level: `close` or `fsync`.
    wait_on: Option<String>,
    /// Behaviour when too few backends are reachable: `queue` or `fail`.
    on_degraded: Option<String>,
    /// Failure domain that two copies must not share: `device`, `host`, `site` or `provider`.
    distinct: Option<String>,
    /// Placement strategy: `balanced`, `performance`, `cost`, `priority`, `size` or `custom`.
    strategy: Option<String>,
    /// Backends to use first; empty clears the list.
    prefer: Option<Vec<String>>,
    /// Backends that receive no copies; empty clears the list.
    exclude: Option<Vec<String>>,
    /// Replication settings.
    #[serde(skip_serializing)]
    replication: Option<ReplicationUpdate>,
    /// Capacity alarms and the cost ceiling.
    #[serde(skip_serializing)]
    capacity: Option<CapacityUpdate>,
}

/// Flattens a section into the `section.key` pairs that `cairn config set` accepts.
fn values(section: &str, changes: &impl Serialize) -> Result<BTreeMap<String, String>, Problem> {
    let changes = serde_json::to_value(changes)
        .map_err(|error| Problem::new(ProblemCode::Failed, error.to_string()))?;
    let named = changes.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    Ok(named.map(|(key, value)| (format!("{section}.{key}"), text(value))).collect())
}

impl Settings {
    fn text(&self) -> Result<String, Problem> {
        let parts = serde_json::to_value(self)
            .map_err(|error| Problem::new(ProblemCode::Failed, error.to_string()))?;
        let mut text = Vec::new();
        for (name, value) in parts.as_object().into_iter().flatten() {
            let value = match value {
                Value::Null => continue,
                Value::String(value) => value.clone(),
                Value::Array(ids) => {
                    ids.iter().filter_map(Value::as_str).collect::<Vec<_>>().join("/")
                }
                other => other.to_string(),
            };
            if value.contains([',', '=']) {
                let text = format!("invalid value `{value}` for {name}");
                return Err(Problem::new(ProblemCode::Usage, text));
            }
            text.push(format!("{name}={value}"));
        }
        Ok(text.join(","))
    }
}

/// Get the volume's policy and replication settings.
#[utoipa::path(get, path = "/api/replication/settings", tag = "policies", responses((status = 200, body = VolumeSettings)))]
pub(super) async fn settings(State(provider): ProviderState) -> JsonResult<VolumeSettings> {
    provider.call(GetSettings {}).await.map(Json)
}

/// Change the volume's policy and replication settings. Changes apply immediately, including to
/// existing files (admin).
#[utoipa::path(post, path = "/api/replication/settings", tag = "policies", request_body = Settings, responses((status = 200, body = ChangedSettings), (status = 202, body = Job)))]
pub(super) async fn change_settings(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(settings): JsonBody<Settings>,
) -> Result<Response, Problem> {
    let mut changes = BTreeMap::new();
    if let Some(replication) = &settings.replication {
        changes.append(&mut values("replication", replication)?);
    }
    if let Some(capacity) = &settings.capacity {
        changes.append(&mut values("capacity", capacity)?);
    }
    let request = SetSettings { values: changes, policy: settings.text()? };
    change.submit(&provider, Role::Admin, ("change settings", request)).await
}
