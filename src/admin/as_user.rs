//! Executes API requests whose access token is bound to a local user.
//!
//! The daemon runs with the permissions of the volume's owner, so this module applies the user's
//! file permissions instead. A response contains only the names and CIDs (content identifiers) that
//! the user could find in the mount. A request that [`execute`] does not list is refused.

use cairnfs_base::types::error::{Error, ErrorCode, Result};
use cairnfs_base::types::{FileKind, Ino};
use cairnfs_metadata::Principal;
use cairnfs_volume::Volume;
use cairnfs_volume::lookup::split_path;
use cairnfs_volume::protocol::auth::Access;
use cairnfs_volume::protocol::operations::backend::heal::{Heal, HealReport, Trim};
use cairnfs_volume::protocol::operations::files::{FileListing, ListFiles, ListedEntry};
use cairnfs_volume::protocol::operations::info::GetInfo;
use cairnfs_volume::protocol::operations::pins::{GetPinStatus, What};
use cairnfs_volume::protocol::operations::policy::ExplainPolicy;
use cairnfs_volume::protocol::operations::status::history::GetHistory;
use cairnfs_volume::protocol::operations::status::report::{GetStatus, ListBackends};
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use cairnfs_volume::protocol::request::{Message, Request, decode, encode};
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::files::access::{denied, find_as, principal};
use super::policy::single_files::WARNING_START;

/// The permissions that listing a directory requires.
const LIST_ACCESS: u32 = Principal::READ | Principal::SEARCH;
/// Stands for a text that may name files.
const OWNER_ONLY: &str = "only the volume's owner sees the details";

/// Executes a request on behalf of `user`. `run` executes it with the owner's permissions.
pub fn execute(
    volume: &Volume,
    user: &str,
    message: &Message,
    run: impl FnOnce() -> Result<Value>,
) -> Result<Value> {
    let caller = principal(&Access::User(user.to_owned()))?;
    let refusal = || {
        let text = format!(
            "this request covers all files, but the token is bound to user {user}; use a token \
             that was created without --user"
        );
        Error::new(ErrorCode::Denied, text)
    };

    match message.name() {
        // These responses name no files.
        ListBackends::NAME | GetHistory::NAME => {}
        GetStatus::NAME => return encode(&redact_status(decode(run()?)?)),
        Heal::NAME | Trim::NAME if message.is_open_to_user_tokens() => return redact_heal(run()),
        GetInfo::NAME => check_readable(volume, &caller, &message.decode::<GetInfo>()?.path)?,
        ExplainPolicy::NAME => {
            check_readable(volume, &caller, &message.decode::<ExplainPolicy>()?.path)?;
        }
        GetPinStatus::NAME => {
            for selector in message.decode::<GetPinStatus>()?.of {
                let What::Path(path) = selector else { return Err(refusal()) };
                check_readable(volume, &caller, &path)?;
            }
        }
        ListFiles::NAME => {
            return list_visible_files(volume, &caller, &message.decode()?, run);
        }
        _ => return Err(refusal()),
    }

    run()
}

/// Runs a listing with `run`, and removes from the response what `caller` may not see.
fn list_visible_files(
    volume: &Volume,
    caller: &Principal,
    request: &ListFiles,
    run: impl FnOnce() -> Result<Value>,
) -> Result<Value> {
    let (names, display_path) = split_path(&request.path)?;
    let top = find_as(volume, caller, Ino::ROOT, &names, Principal::SEARCH, &display_path)?;
    let record = volume.namespace.inode(top)?;
    if record.kind == FileKind::Directory
        && !caller.may(&volume.namespace.tree, top, &record, LIST_ACCESS)?
    {
        return Err(denied(&display_path));
    }

    let mut page: FileListing = decode(run()?)?;
    for entry in std::mem::take(&mut page.entries) {
        page.entries.extend(filter_entry(volume, caller, top, names.len(), entry)?);
    }
    encode(&page)
}

/// Fails unless `caller` may read `path` and everything below it. The whole subtree is required,
/// because the CID of a path depends on all of it.
fn check_readable(volume: &Volume, caller: &Principal, path: &[u8]) -> Result<()> {
    let (names, display_path) = split_path(path)?;
    let ino = find_as(volume, caller, Ino::ROOT, &names, Principal::SEARCH, &display_path)?;
    if caller.may_read_all(&volume.namespace.tree, ino)? {
        return Ok(());
    }
    Err(denied(&display_path))
}

/// Returns what `caller` may see of one entry of a listing of the directory `top`, whose path has
/// `depth` components.
///
/// Returns `None` if `caller` could not find the entry by listing directories. If `caller` may not
/// read the entry, its `pin` field is removed, because that contains its CID.
fn filter_entry(
    volume: &Volume,
    caller: &Principal,
    top: Ino,
    depth: usize,
    mut entry: ListedEntry,
) -> Result<Option<ListedEntry>> {
    let path: Vec<u8> = percent_decode_str(&entry.href).collect();
    let (names, display_path) = split_path(&path)?;
    let below = names.get(depth..).unwrap_or_default();
    let ino = match find_as(volume, caller, top, below, LIST_ACCESS, &display_path) {
        Err(error) if matches!(error.code, ErrorCode::Denied | ErrorCode::NotFound) => {
            return Ok(None);
        }
        ino => ino?,
    };
    if entry.pin.is_some() && !caller.may_read_all(&volume.namespace.tree, ino)? {
        entry.pin = None;
    }
    Ok(Some(entry))
}

/// Redacts the files that a heal or a trim could not change, in its report or in its error.
fn redact_heal(outcome: Result<Value>) -> Result<Value> {
    let mut report: HealReport = match outcome {
        Err(error) if error.code == ErrorCode::Degraded => {
            let text = format!("some files could not be changed ({OWNER_ONLY})");
            return Err(Error::new(ErrorCode::Degraded, text));
        }
        outcome => decode(outcome?)?,
    };

    for blocked in &mut report.cannot {
        OWNER_ONLY.clone_into(&mut blocked.reason);
        blocked.first.clear();
        blocked.paths.clear();
    }
    encode(&report)
}

/// Redacts alarm details and backup sources, which name files, and checkpoint CIDs, which give
/// access to every name.
fn redact_status(mut status: VolumeStatus) -> VolumeStatus {
    for alarm in &mut status.alarms {
        if !status.backends.iter().any(|backend| backend.id == alarm.subject) {
            alarm.subject = "volume".into();
        }
        alarm.detail = format!("{} ({OWNER_ONLY})", alarm.alarm);
    }

    for record in status.last_backup.iter_mut().chain(&mut status.last_drill) {
        record.path.clear();
    }

    let warnings = status.safety.warnings.iter_mut();
    for warning in warnings.filter(|warning| warning.starts_with(WARNING_START)) {
        *warning = format!("{WARNING_START} ({OWNER_ONLY})");
    }

    status.checkpoint.cid = None;
    for conflict in &mut status.safety.conflicts {
        conflict.cid.clear();
    }
    status
}

#[cfg(test)]
mod tests {
    use cairnfs_volume::{CreateOptions, VolumeMode};
    use serde_json::json;

    use super::*;
    use crate::status::report::status_json;

    #[test]
    fn redacted_status_names_no_file() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("volume");
        Volume::create(&dir, &CreateOptions::new(Vec::new())).unwrap();

        let mut status = status_json(&Volume::open(&dir, &VolumeMode::default()).unwrap());
        let alarm = |kind: &str, subject: &str| json!({ "alarm": kind, "subject": subject, "detail": "/hidden", "since": "", "advice": "" });
        status["alarms"] = json!([alarm("corrupt", "hidden"), alarm("capacity", "local")]);
        status["checkpoint"]["cid"] = "hidden".into();
        status["safety"]["conflicts"] = json!([
            { "id": "1", "cid": "hidden", "written": "", "files": 0, "bytes": 0, "readable": true },
        ]);

        let status = encode(&redact_status(decode(status).unwrap())).unwrap();
        assert!(!status.to_string().contains("hidden"), "{status}");
        assert_eq!(status["alarms"][1]["subject"], "local");
    }
}
