//! Routes that show and change the policy and the runtime settings of the volume.
//!
//! A setting has a name in Cairn and may have another in IPFS Kit, and a client may send back the
//! whole response of `GET` with one value edited. A request is therefore compared with the current
//! settings and merged in a [`SettingsPatch`], which yields one [`SetSettings`] request.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_replication::Policy;
use cairnfs_volume::protocol::operations::settings::{
    ChangedSettings, GetSettings, SetSettings, VolumeSettings,
};
use cairnfs_volume::protocol::operations::status::report::ListBackends;
use cairnfs_volume::protocol::request::encode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use utoipa::ToSchema;

use super::ipfs_kit::fields::check_action;
use super::ipfs_kit::settings::IpfsKitSettings;
use super::settings_patch::{SettingsPatch, backend_list};
use super::types::{JsonResult, ProviderState};
use crate::api::auth::Role;
use crate::api::change::ChangeRequest;
use crate::api::error::{Problem, usage};
use crate::api::extract::JsonBody;
use crate::api::jobs::Job;
use crate::api::quantity::{Amount, Quantity};

/// The `[replication]` section of `cairn.toml`. Omitted fields stay unchanged.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = ReplicationGiven)]
struct ReplicationUpdate {
    /// Automatically replace copies on unreachable backends, scrub all copies and collect garbage.
    automatic: Option<bool>,
    /// Timeout of a backend request, in seconds. Applies from the next mount.
    call_deadline_s: Option<Quantity>,
    /// Seconds that a write waits for its durability level. Applies from the next mount.
    level_deadline_s: Option<Quantity>,
    /// Seconds between probes of reachable backends.
    probe_interval_s: Option<Quantity>,
    /// Seconds between probes of unreachable backends.
    retry_interval_s: Option<Quantity>,
    /// Seconds after which copies on an unreachable backend stop counting.
    grace_s: Option<Quantity>,
    /// Seconds between scans that check all content against its policy.
    check_interval_s: Option<Quantity>,
    /// Seconds for which a verification allows another copy to be released.
    proof_age_s: Option<Quantity>,
    /// Days in which the scrub verifies every copy.
    scrub_days: Option<Quantity>,
    /// Maximum scrub rate, in bytes per second.
    scrub_bytes_per_second: Option<Quantity>,
    /// Number of additional pins verified on each backend per day; 0 disables sampling.
    #[schema(minimum = 0, maximum = 4096)]
    sample_contents: Option<u64>,
    /// Seconds for which a verification also covers identical content that is written again.
    dedup_proof_s: Option<Quantity>,
    /// Seconds between garbage collections on a backend; 0 collects only with `cairn gc`.
    collect_interval_s: Option<Quantity>,
    /// Minimum number of seconds that unreferenced data stays on a backend.
    collect_grace_s: Option<Quantity>,
}

/// The `[capacity]` section of `cairn.toml`. Omitted fields stay unchanged.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = CapacityGiven)]
struct CapacityUpdate {
    /// Total file size, in bytes, that raises an alarm.
    alarm_bytes: Option<Quantity>,
    /// Size of the local store, in bytes, that raises an alarm.
    local_alarm_bytes: Option<Quantity>,
    /// Monthly cost ceiling for copies, such as `12.50`; empty for no limit.
    cost_ceiling: Option<Amount>,
}

/// Changes to the volume's policy and replication settings. Omitted fields stay unchanged.
///
/// The response of `GET` is also a valid request. It repeats some settings under several names, of
/// which the ones that differ from the current value apply.
#[derive(Debug, Deserialize, ToSchema)]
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
    /// Policy options in text form, such as `min=2,target=3`.
    policy: Option<String>,
    /// Policy options in the form that `GET` returns, including `weights` and `tiers`.
    #[schema(value_type = Option<Object>)]
    values: Option<Map<String, Value>>,
    /// Replication settings.
    replication: Option<ReplicationUpdate>,
    /// Capacity alarms and the cost ceiling.
    capacity: Option<CapacityUpdate>,
    /// Settings under IPFS Kit's names.
    #[serde(rename = "settings")]
    ipfs_kit: Option<IpfsKitSettings>,
    /// IPFS Kit: the policy's `min`.
    min_replicas: Option<u8>,
    /// IPFS Kit: the policy's `target`.
    target_replicas: Option<u8>,
    /// IPFS Kit: the policy's `max`.
    max_replicas: Option<u8>,
    /// IPFS Kit: `capacity.local_alarm_bytes`, in GB.
    max_size_gb: Option<f64>,
    /// IPFS Kit: `capacity.alarm_bytes`, in GB.
    max_total_storage_gb: Option<f64>,
    /// IPFS Kit: `replication.automatic`.
    auto_replication: Option<bool>,
    /// IPFS Kit: the policy's `strategy`; `size_based` means `size`.
    replication_strategy: Option<String>,
    /// IPFS Kit: the policy's `prefer`. Each backend must exist.
    preferred_backends: Option<Vec<String>>,
    /// IPFS Kit: `update_settings` or `configure`.
    action: Option<String>,
    /// Must be true. Accepted because `GET` returns it.
    success: Option<bool>,
}

/// Adds the fields of a `cairn.toml` section that differ from the `current` section.
fn add_section(
    patch: &mut SettingsPatch,
    section: &str,
    requested: &impl Serialize,
    current: &impl Serialize,
) -> Result<(), Problem> {
    let requested = encode(requested)?;
    let current = encode(current)?;
    for (name, value) in requested.as_object().into_iter().flatten() {
        if !value.is_null() && *value != current[name] {
            let key = format!("{section}.{name}");
            let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
            patch.set(&key, &key, Some(text))?;
        }
    }
    Ok(())
}

/// Returns `current` with the given options replaced.
fn override_options(current: &Policy, values: Map<String, Value>) -> Result<Policy, Problem> {
    let mut merged = encode(current)?;
    for (key, value) in values {
        merged[key] = value;
    }
    serde_json::from_value(merged).map_err(|error| usage(format!("values: {error}")))
}

impl Settings {
    /// Returns the changes to `current`. `backends` has the IDs of the volume's locations.
    fn into_request(
        self,
        current: &VolumeSettings,
        backends: &[String],
    ) -> Result<SetSettings, Problem> {
        check_action(self.action.as_deref(), &["update_settings", "configure"])?;
        if self.success == Some(false) {
            return Err(usage("`success` is not a setting; omit it"));
        }

        let mut patch = SettingsPatch::default();
        for (key, count) in [("min", self.min), ("target", self.target), ("max", self.max)] {
            patch.set(key, key, count)?;
        }

        for (key, text) in [
            ("level", self.level),
            ("wait_on", self.wait_on),
            ("on_degraded", self.on_degraded),
            ("distinct", self.distinct),
            ("strategy", self.strategy),
            ("prefer", self.prefer.map(backend_list)),
            ("exclude", self.exclude.map(backend_list)),
        ] {
            patch.set(key, key, text)?;
        }

        let current_policy = &current.values;
        let policy_from_values = override_options(current_policy, self.values.unwrap_or_default())?;
        patch.set_policy("values", &policy_from_values, current_policy)?;
        if let Some(text) = &self.policy {
            // The text omits options at their defaults, so it may be valid only with `values`.
            let policy_from_text = current_policy
                .overridden_by(text)
                .or_else(|_| policy_from_values.overridden_by(text))
                .map_err(usage)?;
            patch.set_policy("policy", &policy_from_text, current_policy)?;
        }

        add_section(&mut patch, "replication", &self.replication, &current.replication)?;
        add_section(&mut patch, "capacity", &self.capacity, &current.capacity)?;
        self.ipfs_kit
            .unwrap_or_default()
            .without_unchanged(current)
            .add_to(&mut patch, backends)?;

        // IPFS Kit's names may also appear outside `settings`. `GET` does not return them there, so
        // they always count as a request, even if they repeat the current value.
        let top_level = IpfsKitSettings {
            min_replicas: self.min_replicas,
            target_replicas: self.target_replicas,
            max_replicas: self.max_replicas,
            max_size_gb: self.max_size_gb,
            max_total_storage_gb: self.max_total_storage_gb,
            auto_replication: self.auto_replication,
            replication_strategy: self.replication_strategy,
            preferred_backends: self.preferred_backends,
            ..IpfsKitSettings::default()
        };
        top_level.add_to(&mut patch, backends)?;
        Ok(patch.into_request())
    }
}

/// The fields that IPFS Kit clients read in a settings response.
#[derive(Debug, Serialize, ToSchema)]
struct IpfsKitView {
    /// Always true.
    success: bool,
    settings: IpfsKitSettings,
}

impl IpfsKitView {
    fn of(settings: &VolumeSettings) -> Self {
        Self { success: true, settings: IpfsKitSettings::of(settings) }
    }
}

/// The volume's settings, under Cairn's names and under IPFS Kit's.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct CurrentSettings {
    #[serde(flatten)]
    cairn: VolumeSettings,
    #[serde(flatten)]
    ipfs_kit: IpfsKitView,
}

/// The result of changing settings, under Cairn's names and under IPFS Kit's.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct UpdatedSettings {
    #[serde(flatten)]
    cairn: ChangedSettings,
    #[serde(flatten)]
    ipfs_kit: IpfsKitView,
}

/// Get the volume's policy and replication settings.
#[utoipa::path(get, path = "/api/replication/settings", tag = "policies", responses((status = 200, body = CurrentSettings)))]
pub(super) async fn settings(State(provider): ProviderState) -> JsonResult<CurrentSettings> {
    let cairn = provider.call(GetSettings {}).await?;
    Ok(Json(CurrentSettings { ipfs_kit: IpfsKitView::of(&cairn), cairn }))
}

/// Change the volume's policy and replication settings. Changes apply immediately, including to
/// existing files (admin).
#[utoipa::path(post, path = "/api/replication/settings", tag = "policies", request_body = Settings, responses((status = 200, body = UpdatedSettings), (status = 202, body = Job)))]
pub(super) async fn change_settings(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(settings): JsonBody<Settings>,
) -> Result<Response, Problem> {
    change.need(Role::Admin)?;
    let current = provider.call(GetSettings {}).await?;
    let locations = provider.call(ListBackends {}).await?;
    let backends: Vec<String> = locations.into_iter().map(|location| location.id).collect();

    // The request depends on the current settings, so only the body can identify a retry.
    let change = change.identified_by(&settings);
    let request = settings.into_request(&current, &backends)?;
    let respond = |cairn: ChangedSettings| {
        Ok(UpdatedSettings { ipfs_kit: IpfsKitView::of(&cairn.settings), cairn })
    };
    change.submit_with(&provider, request, respond).await
}
