//! Routes that create, list, verify, restore and prune backups.
//!
//! A request names a target by a `backup_path` in one of the directories of the `backup.folders`
//! setting, or by a `schedule` that writes to it. These routes accept no encryption key: keys come
//! from the schedules that use the target.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use cairnfs_archive::backup::Compression;
use cairnfs_archive::backup::browse::ListedBackup;
use cairnfs_archive::backup::check::{Verified, parse_sample};
use cairnfs_archive::backup::create::{Created, Options};
use cairnfs_archive::backup::retention::Retention;
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_volume::protocol::operations::backup::{
    BackupChange, ChangeBackup, DrillBackup, ExportBackup, ImportBackup, ImportedBackup,
    ListBackups, PruneBackups, TargetName, VerifyBackups,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::api::action::{Action, IntoAction};
use crate::api::change::{ChangeRequest, Checked};
use crate::api::error::{Problem, usage};
use crate::api::extract::{JsonBody, PathParam, QueryParams};
use crate::api::jobs::Job;
use crate::api::routes::types::{JsonResult, ProviderState};

/// Returns the target that a request names. `default` is a path in the first backup folder.
fn parse_target(
    backup_path: Option<String>,
    schedule: Option<String>,
    default: Option<&str>,
) -> Result<TargetName, Problem> {
    match (backup_path, schedule, default) {
        (Some(_), Some(_), _) => Err(usage("send either `backup_path` or `schedule`, not both")),
        (Some(path), None, _) => Ok(TargetName::Path(path)),
        (None, Some(name), _) => Ok(TargetName::Schedule(name)),
        (None, None, Some(path)) => Ok(TargetName::Path(path.to_owned())),
        (None, None, None) => Err(usage("name the target with `backup_path` or `schedule`")),
    }
}

/// Returns the fraction of the data to verify, which is all of it by default.
fn sample_fraction(sample: Option<&str>) -> Result<f64, Problem> {
    let Some(sample) = sample else { return Ok(1.0) };
    parse_sample(sample).map_err(|cause| usage(format!("sample: {cause}")))
}

/// Returns the options of an incremental backup. Compression and metadata are on by default.
fn incremental_options(compress: Option<bool>, include_metadata: Option<bool>) -> Options {
    let compression = if compress == Some(false) { Compression::None } else { Compression::Zstd };
    Options {
        full: false,
        compression,
        without_metadata: include_metadata == Some(false),
        ..Options::default()
    }
}

/// Converts a path in a backup to its stored form, which has no leading or trailing slash.
fn path_in_backup(path: Option<&str>) -> Vec<u8> {
    path.unwrap_or_default().trim_matches('/').into()
}

/// The name of a backup operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackupOperationKind {
    /// Back up a directory (admin).
    #[serde(alias = "export")]
    Create,
    /// Restore a backup at a new path in the volume (admin).
    #[serde(alias = "import")]
    Restore,
    /// List the backups (operator).
    List,
    /// Read the archives and report damage (operator).
    Verify,
    /// Restore a backup into a temporary directory and check it (operator).
    Drill,
    /// Remove the backups that no rule keeps (admin).
    Prune,
    /// Protect a backup from removal (admin).
    Hold,
    /// End that protection (admin).
    Release,
    /// Remove one backup (admin).
    Remove,
}

/// Retention rules. A backup is kept if any rule selects it.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct KeepRules {
    last: u32,
    hourly: u32,
    daily: u32,
    weekly: u32,
    monthly: u32,
    yearly: u32,
    /// An age, such as `30d`, measured from the newest backup.
    within: Option<String>,
}

/// An operation on a backup target. A field that the operation does not use is an error.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct BackupOperation {
    #[serde(alias = "action")]
    operation: BackupOperationKind,
    /// The target: a directory in `backup.folders`. A relative path starts at the first of them.
    /// Append `?encrypt=0` to accept plaintext although a backend is encrypted.
    backup_path: Option<String>,
    /// The target of this schedule, instead of `backup_path`.
    schedule: Option<String>,
    /// create: the directory to back up. restore: the path in the backup.
    path: Option<String>,
    /// create, list: only what this backend holds. restore: also copy the files there.
    #[serde(alias = "backend_name")]
    backend: Option<String>,
    /// restore, drill: a backup's ID or a time (default: the newest). hold, release, remove: the ID.
    at: Option<String>,
    /// restore: a new path in the volume (default: `restored-ID`).
    to: Option<String>,
    /// create: write every block again.
    full: Option<bool>,
    /// create: compress with zstd (default: true).
    compress: Option<bool>,
    /// create: include extended attributes, policies, quotas and backends (default: true).
    include_metadata: Option<bool>,
    /// verify: the share of the data to read, such as `5%`.
    sample: Option<String>,
    /// prune: the rules.
    keep: Option<KeepRules>,
    /// prune: report the decisions and delete nothing.
    dry_run: Option<bool>,
}

impl KeepRules {
    fn into_retention(self) -> Result<Retention, Problem> {
        let Self { last, hourly, daily, weekly, monthly, yearly, within } = self;
        let within = within.as_deref().map(parse_duration).transpose();
        let within = within.map_err(|cause| usage(format!("keep.within: {cause}")))?;
        Ok(Retention { last, hourly, daily, weekly, monthly, yearly, within })
    }
}

impl BackupOperation {
    /// Fails on the first field that is set although the operation does not use it.
    fn check_fields(&self) -> Result<(), Problem> {
        use BackupOperationKind::{
            Create, Drill, Hold, List, Prune, Release, Remove, Restore, Verify,
        };

        let check = |name: &str, is_set: bool, used_by: &[BackupOperationKind]| {
            if is_set && !used_by.contains(&self.operation) {
                return Err(usage(format!("this operation does not use `{name}`")));
            }
            Ok(())
        };

        check("path", self.path.is_some(), &[Create, Restore])?;
        check("backend", self.backend.is_some(), &[Create, List, Restore])?;
        check("at", self.at.is_some(), &[Restore, Drill, Hold, Release, Remove])?;
        check("to", self.to.is_some(), &[Restore])?;
        check("full", self.full.is_some(), &[Create])?;
        check("compress", self.compress.is_some(), &[Create])?;
        check("include_metadata", self.include_metadata.is_some(), &[Create])?;
        check("sample", self.sample.is_some(), &[Verify])?;
        check("keep", self.keep.is_some(), &[Prune])?;
        check("dry_run", self.dry_run.is_some(), &[Prune])
    }

    /// Validates the fields and converts them to the request of the operation.
    fn into_request(self) -> Result<Action, Problem> {
        self.check_fields()?;
        let Self { backend, at, .. } = self;
        let target = parse_target(self.backup_path, self.schedule, None)?;
        let path = path_in_backup(self.path.as_deref());

        let action = match self.operation {
            BackupOperationKind::Create => {
                let options = Options {
                    full: self.full == Some(true),
                    ..incremental_options(self.compress, self.include_metadata)
                };
                ExportBackup { target, path, backend, options }.into_action()
            }
            BackupOperationKind::Restore => {
                let to = self.to.map(String::into_bytes);
                ImportBackup { target, at, path, to, backend }.into_action()
            }
            BackupOperationKind::List => ListBackups { target, backend }.into_action(),
            BackupOperationKind::Verify => {
                let fraction = sample_fraction(self.sample.as_deref())?;
                VerifyBackups { target, fraction }.into_action()
            }
            BackupOperationKind::Drill => DrillBackup { target, at }.into_action(),
            BackupOperationKind::Prune => {
                let rules = self.keep.unwrap_or_default().into_retention()?;
                PruneBackups { target, rules, dry_run: self.dry_run == Some(true) }.into_action()
            }
            BackupOperationKind::Hold => return change_request(target, at, BackupChange::Held),
            BackupOperationKind::Release => {
                return change_request(target, at, BackupChange::Released);
            }
            BackupOperationKind::Remove => {
                return change_request(target, at, BackupChange::Removed);
            }
        };
        Ok(action?)
    }
}

/// Returns the request that holds, releases or removes the backup `id`, which is required.
fn change_request(
    target: TargetName,
    id: Option<String>,
    change: BackupChange,
) -> Result<Action, Problem> {
    let id = id.ok_or_else(|| usage("name the backup's ID in `at`"))?;
    Ok(ChangeBackup { target, id, change }.into_action()?)
}

/// Run a backup operation: create, restore, list, verify, drill, prune, hold, release or remove.
#[utoipa::path(post, path = "/api/backup/operation", tag = "backup", request_body = BackupOperation, responses((status = 200, body = Value), (status = 202, body = Job)))]
pub(crate) async fn operate(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(operation): JsonBody<BackupOperation>,
) -> Result<Response, Problem> {
    change.submit_with_success(&provider, operation.into_request()?).await
}

/// The backup of a backend.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ExportBackupRequest {
    /// A directory in `backup.folders` (default: the backend's ID in the first of them).
    /// Append `?encrypt=0` to accept plaintext although a backend is encrypted.
    backup_path: Option<String>,
    /// The target of this schedule, instead of `backup_path`.
    schedule: Option<String>,
    /// Include extended attributes, policies, quotas and each file's backends (default: true).
    include_metadata: Option<bool>,
    /// Compress with zstd (default: true).
    compress: Option<bool>,
}

/// Back up the files that a backend holds, with their names (admin).
#[utoipa::path(post, path = "/api/backup/{backend}/export", tag = "backup", params(("backend" = String, Path, description = "Backend ID, or `local`")), request_body = ExportBackupRequest, responses((status = 200, body = Checked<Created>), (status = 202, body = Job)))]
pub(crate) async fn export(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(backend): PathParam,
    JsonBody(body): JsonBody<ExportBackupRequest>,
) -> Result<Response, Problem> {
    let request = ExportBackup {
        target: parse_target(body.backup_path, body.schedule, Some(&backend))?,
        path: Vec::new(),
        backend: Some(backend),
        options: incremental_options(body.compress, body.include_metadata),
    };
    change.submit_with_success(&provider, request).await
}

/// The backup to restore, and its destination.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ImportBackupRequest {
    /// A directory in `backup.folders` (default: the backend's ID in the first of them).
    backup_path: Option<String>,
    /// The target of this schedule, instead of `backup_path`.
    schedule: Option<String>,
    /// A backup's ID or a time (default: the newest).
    at: Option<String>,
    /// Restore only this path of the backup.
    path: Option<String>,
    /// A new path in the volume (default: `restored-ID`).
    to: Option<String>,
}

/// Restore a backup at a new path, and copy its files to a backend (admin).
#[utoipa::path(post, path = "/api/backup/{backend}/import", tag = "backup", params(("backend" = String, Path, description = "Backend ID, or `local` to leave it to the policy")), request_body = ImportBackupRequest, responses((status = 200, body = Checked<ImportedBackup>), (status = 202, body = Job)))]
pub(crate) async fn import(
    State(provider): ProviderState,
    change: ChangeRequest,
    PathParam(backend): PathParam,
    JsonBody(body): JsonBody<ImportBackupRequest>,
) -> Result<Response, Problem> {
    let request = ImportBackup {
        target: parse_target(body.backup_path, body.schedule, Some(&backend))?,
        at: body.at,
        path: path_in_backup(body.path.as_deref()),
        to: body.to.map(String::into_bytes),
        backend: Some(backend),
    };
    change.submit_with_success(&provider, request).await
}

/// The target to list.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(crate) struct ListParams {
    /// A directory in `backup.folders` (default: the backend's ID in the first of them).
    backup_path: Option<String>,
    /// The target of this schedule, instead of `backup_path`.
    schedule: Option<String>,
}

/// The backups of one backend, oldest first.
#[derive(Serialize, ToSchema)]
pub(crate) struct BackendBackups {
    /// Always true.
    success: bool,
    backups: Vec<ListedBackup>,
}

/// List the backups of a backend.
#[utoipa::path(get, path = "/api/backup/{backend}/list", tag = "backup", params(("backend" = String, Path, description = "Backend ID, or `local`"), ListParams), responses((status = 200, body = BackendBackups)))]
pub(crate) async fn list(
    State(provider): ProviderState,
    PathParam(backend): PathParam,
    QueryParams(ListParams { backup_path, schedule }): QueryParams<ListParams>,
) -> JsonResult<BackendBackups> {
    let target = parse_target(backup_path, schedule, Some(&backend))?;
    let listing = provider.call(ListBackups { target, backend: Some(backend) }).await?;
    Ok(Json(BackendBackups { success: true, backups: listing.backups }))
}

/// The target to verify.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct VerifyBackupsRequest {
    /// A directory in `backup.folders`. A relative path starts at the first of them.
    backup_path: Option<String>,
    /// The target of this schedule, instead of `backup_path`.
    schedule: Option<String>,
    /// The share of the data to read, such as `5%` (default: all).
    sample: Option<String>,
}

/// Read a target's archives, and report the files and backups that damage affects (operator).
#[utoipa::path(post, path = "/api/backup/verify", tag = "backup", request_body = VerifyBackupsRequest, responses((status = 200, body = Checked<Verified>), (status = 202, body = Job)))]
pub(crate) async fn verify(
    State(provider): ProviderState,
    change: ChangeRequest,
    JsonBody(body): JsonBody<VerifyBackupsRequest>,
) -> Result<Response, Problem> {
    let target = parse_target(body.backup_path, body.schedule, None)?;
    let request = VerifyBackups { target, fraction: sample_fraction(body.sample.as_deref())? };
    change.submit_with_success(&provider, request).await
}
