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
use crate::protocol::released::command::Command;

/// `[replication]` of `cairn.toml` but for deadlines, which hold from the next mount on; what is
/// absent stays.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ReplicationGiven)]
struct ReplicationUpdate {
    /// Copies of backends that are away are made elsewhere, all are read back, and what nothing
    /// needs is collected, without being asked.
    automatic: Option<bool>,
    /// Seconds between questions to backends that are up.
    #[schema(minimum = 1, maximum = 316_224_000)]
    probe_interval_s: Option<u64>,
    /// Seconds between questions to backends that are away.
    #[schema(minimum = 1, maximum = 316_224_000)]
    retry_interval_s: Option<u64>,
    /// Seconds after which copies at a backend that is away stop counting.
    #[schema(minimum = 0, maximum = 316_224_000)]
    grace_s: Option<u64>,
    /// Seconds between two looks at all contents.
    #[schema(minimum = 1, maximum = 316_224_000)]
    check_interval_s: Option<u64>,
    /// Seconds for which a proof lets another copy go.
    #[schema(minimum = 1, maximum = 316_224_000)]
    proof_age_s: Option<u64>,
    /// Days in which every copy is read back.
    #[schema(minimum = 1, maximum = 3660)]
    scrub_days: Option<u64>,
    /// Bytes a second that are read back at most.
    #[schema(minimum = 1, maximum = 1_000_000_000_000_000_i64)]
    scrub_bytes_per_second: Option<u64>,
    /// Contents of each place that are proven each day besides; 0: none.
    #[schema(minimum = 0, maximum = 4096)]
    sample_contents: Option<u64>,
    /// Seconds for which a proof stands for a content that is written again.
    #[schema(minimum = 0, maximum = 316_224_000)]
    dedup_proof_s: Option<u64>,
    /// Seconds between collections of a backend; 0: only `cairn gc`.
    #[schema(minimum = 0, maximum = 316_224_000)]
    collect_interval_s: Option<u64>,
    /// Seconds that what nothing needs stays on a backend at least.
    #[schema(minimum = 0, maximum = 316_224_000)]
    collect_grace_s: Option<u64>,
}

/// `[capacity]` of `cairn.toml`; what is absent stays.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CapacityGiven)]
struct CapacityUpdate {
    /// Bytes of files that are an alarm.
    #[schema(minimum = 0, maximum = 1_000_000_000_000_000_000_i64)]
    alarm_bytes: Option<u64>,
    /// Bytes in the local store that are an alarm.
    #[schema(minimum = 0, maximum = 1_000_000_000_000_000_000_i64)]
    local_alarm_bytes: Option<u64>,
    /// What copies may cost a month, as `12.50`; empty: anything.
    #[schema(pattern = "^([0-9]{1,9}([.][0-9]{1,6})?)?$")]
    cost_ceiling: Option<String>,
}

/// Parts of the volume's policy, and how copies are kept; what is absent stays.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Settings {
    /// Fewer copies are an alarm.
    #[schema(minimum = 1, maximum = 100)]
    min: Option<u8>,
    /// Copies that are made.
    #[schema(minimum = 1, maximum = 100)]
    target: Option<u8>,
    /// More are given up.
    #[schema(minimum = 1, maximum = 100)]
    max: Option<u8>,
    /// What an acknowledgement waits for: `LOCAL_DURABILITY`, `SINGLE`, `QUORUM`, `ALL`,
    /// `TIERED`, `PROGRESSIVE`.
    level: Option<String>,
    /// `close` or `fsync`.
    wait_on: Option<String>,
    /// `queue` or `fail`, with too few places in reach.
    on_degraded: Option<String>,
    /// What two copies must not share: `device`, `host`, `site`, `provider`.
    distinct: Option<String>,
    /// `balanced`, `performance`, `cost`, `priority`, `size`, `custom`.
    strategy: Option<String>,
    /// Backends that come first; empty: none.
    prefer: Option<Vec<String>>,
    /// Backends that get no copy; empty: none.
    exclude: Option<Vec<String>>,
    /// How copies are kept.
    #[serde(skip_serializing)]
    replication: Option<ReplicationUpdate>,
    /// What is an alarm, and what copies may cost.
    #[serde(skip_serializing)]
    capacity: Option<CapacityUpdate>,
}

/// Values as `cairn config set` takes them.
fn values(section: &str, given: &impl Serialize) -> Result<BTreeMap<String, String>, Problem> {
    let given = serde_json::to_value(given)
        .map_err(|error| Problem::new(ProblemCode::Failed, error.to_string()))?;
    let named = given.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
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
                let text = format!("`{value}` is no value of {name}");
                return Err(Problem::new(ProblemCode::Usage, text));
            }
            text.push(format!("{name}={value}"));
        }
        Ok(text.join(","))
    }
}

/// The volume's policy, and how copies are kept.
#[utoipa::path(get, path = "/api/replication/settings", tag = "policies", responses((status = 200, body = Value)))]
pub(super) async fn settings(State(provider): ProviderState) -> JsonResult {
    provider.value(Command::Settings).await.map(Json)
}

/// Change the volume's policy and how copies are kept; it holds at once, and for what is there
/// already (admin).
#[utoipa::path(post, path = "/api/replication/settings", tag = "policies", request_body = Settings, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(super) async fn change_settings(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(settings): JsonBody<Settings>,
) -> Result<Response, Problem> {
    let mut given = BTreeMap::new();
    if let Some(replication) = &settings.replication {
        given.append(&mut values("replication", replication)?);
    }
    if let Some(capacity) = &settings.capacity {
        given.append(&mut values("capacity", capacity)?);
    }
    let command = Command::Set { values: given, policy: settings.text()? };
    change.submit(&provider, Role::Admin, ("change settings", command)).await
}
