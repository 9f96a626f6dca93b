//! Executes commands for a token that is bound to a local user. Responses contain only the names
//! and CIDs that the user could find in the mount. Commands not listed here are refused.

use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::files::access::{denied, find_as, principal};
use crate::metadata::Principal;
use crate::protocol::auth::Access;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::operations::pins::What;
use crate::protocol::released::command::Command;
use crate::protocol::released::pins::PinCommand;
use crate::types::{FileKind, Ino};
use crate::volume::Volume;
use crate::volume::lookup::split_path;

const LIST: u32 = Principal::READ | Principal::SEARCH;

/// Executes a command on behalf of a user. `run` executes it with the owner's permissions.
pub(crate) fn execute(
    volume: &Volume,
    as_user: &str,
    message: &crate::protocol::request::Message,
    run: impl FnOnce() -> Result<Value, Failure>,
) -> Result<Value, Failure> {
    let command = crate::protocol::released::adapter::to_command(&message.clone().with_user(None))?;
    let who = principal(&Access::User(as_user.to_owned()))?;
    let refusal = || {
        let text = format!(
            "this request covers all files, and the token stands for the user {as_user}; use a \
             token that was created without --user"
        );
        Failure::new(ErrorCode::Denied, text)
    };
    match &command {
        Command::BackendList | Command::History { .. } => {}
        Command::Status => return run().map(redact_status),
        Command::Info { path } | Command::PolicyExplain { path } => {
            check_readable(volume, &who, path)?;
        }
        Command::Pin { pin: PinCommand::Status { of } } => {
            for what in of {
                let What::Path(path) = what else { return Err(refusal()) };
                check_readable(volume, &who, path)?;
            }
        }
        Command::List { path, .. } => {
            let (names, what) = split_path(path)?;
            let top = find_as(volume, &who, (Ino::ROOT, &names), Principal::SEARCH, &what)?;
            let record = volume.namespace.inode(top).map_err(failed)?;
            if record.kind == FileKind::Directory
                && !who.may(&volume.namespace, (top, &record), LIST).map_err(failed)?
            {
                return Err(denied(&what));
            }
            let mut page = run()?;
            let Value::Array(entries) = page["entries"].take() else { return Err(refusal()) };
            let mut shown = Vec::new();
            for entry in entries {
                shown.extend(filter_entry(volume, &who, (top, names.len()), entry)?);
            }
            page["entries"] = shown.into();
            return Ok(page);
        }
        _ => return Err(refusal()),
    }
    run()
}

/// Requires read access to the whole subtree, because a path's CID depends on everything below it.
fn check_readable(volume: &Volume, who: &Principal, path: &[u8]) -> Result<(), Failure> {
    let (names, what) = split_path(path)?;
    let ino = find_as(volume, who, (Ino::ROOT, &names), Principal::SEARCH, &what)?;
    if who.may_read_all(&volume.namespace, ino).map_err(failed)? {
        return Ok(());
    }
    Err(denied(&what))
}

/// Drops an entry that listing the directories below `top` would not reveal, and the CID of a
/// file that cannot be read. `depth` is the number of names in the path of `top`.
fn filter_entry(
    volume: &Volume,
    who: &Principal,
    (top, depth): (Ino, usize),
    mut entry: Value,
) -> Result<Option<Value>, Failure> {
    let path: Vec<u8> = percent_decode_str(entry["href"].as_str().unwrap_or_default()).collect();
    let (names, what) = split_path(&path)?;
    let below = names.get(depth..).unwrap_or_default();
    let ino = match find_as(volume, who, (top, below), LIST, &what) {
        Err(error) if matches!(error.code, ErrorCode::Denied | ErrorCode::NotFound) => {
            return Ok(None);
        }
        ino => ino?,
    };
    if !entry["pin"].is_null() && !who.may_read_all(&volume.namespace, ino).map_err(failed)? {
        entry["pin"] = Value::Null;
    }
    Ok(Some(entry))
}

/// Redacts alarm details, which name files, and checkpoint CIDs, which give access to every name.
fn redact_status(mut status: Value) -> Value {
    let backends = status["backends"].as_array().into_iter().flatten();
    let ids: Vec<Value> = backends.map(|backend| backend["id"].clone()).collect();
    for alarm in status["alarms"].as_array_mut().into_iter().flatten() {
        if !ids.contains(&alarm["subject"]) {
            alarm["subject"] = "volume".into();
        }
        let kind = alarm["alarm"].as_str().unwrap_or_default();
        alarm["detail"] = format!("{kind} (only the volume's owner sees the details)").into();
    }
    status["checkpoint"]["cid"] = Value::Null;
    for conflict in status["safety"]["conflicts"].as_array_mut().into_iter().flatten() {
        conflict["cid"] = "".into();
    }
    status
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn redacted_status_names_no_file() {
        let status = redact_status(json!({
            "backends": [{ "id": "b" }],
            "checkpoint": { "cid": "hidden" },
            "safety": { "conflicts": [{ "cid": "hidden" }] },
            "alarms": [
                { "alarm": "corrupt", "subject": "hidden", "detail": "/hidden: damaged" },
                { "alarm": "backend_down", "subject": "b", "detail": "hidden" },
            ],
        }));
        assert!(!status.to_string().contains("hidden"), "{status}");
        assert_eq!(status["alarms"][1]["subject"], "b");
    }
}
