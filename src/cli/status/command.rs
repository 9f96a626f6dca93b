//! `cairn status`, and its exit code for monitoring.

use serde_json::Value;

use crate::cli::args::target::MountOrVolume;
use crate::cli::backend::table::print_backends;
use crate::cli::client::Target;
use crate::cli::output::{Output, line, plain, size};
use crate::cli::volume::conflict;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::operations::status::report::VolumeState;
use crate::protocol::operations::status::safety::{Safety, StatusReport};
use crate::protocol::released::command::Command;
use crate::types::printable;

pub(crate) fn status(target: MountOrVolume, check: bool, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let value = target.send(&Command::Status, output)?;
    print_status(output, &value);
    if !check {
        return Ok(());
    }
    let StatusReport { status, safety, .. } = serde_json::from_value(value).map_err(failed)?;
    if status.state == VolumeState::Ok {
        return Ok(());
    }
    let stuck = safety.conditions.iter().any(|condition| condition.kind.needs_operator());
    Err(Failure::new(if stuck { ErrorCode::Damaged } else { ErrorCode::Degraded }, status.summary))
}

fn print_status(output: &Output, value: &Value) {
    if output.printed_json(value) {
        return;
    }
    let (pins, queue, checkpoint) = (&value["pins"], &value["queue"], &value["checkpoint"]);
    line(&format!("volume      {}", plain(&value["volume"])));
    // Daemons of earlier releases omit this field.
    let safety: Option<Safety> = serde_json::from_value(value["safety"].clone()).ok();
    let conditions = safety.iter().flat_map(|safety| &safety.conditions);
    let serious = conditions.clone().filter(|one| one.kind.state() == VolumeState::AtRisk);
    let names: Vec<String> = serious.map(|one| one.kind.as_str().to_uppercase()).collect();
    let names = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
    line(&format!("state       {}{names}", plain(&value["state"])));
    line(&format!("            {}", plain(&value["summary"])));
    for condition in conditions.filter(|one| value["summary"] != one.detail) {
        line(&format!("            {}", printable(&condition.detail)));
    }
    line(&format!("files       {} ({})", plain(&value["files"]), size(&value["bytes"])));
    line(&format!("policy      {}", plain(&value["policy"])));
    for name in value["undefined_policies"].as_array().into_iter().flatten() {
        line(&format!(
            "Files use the policy {}, which is not defined: what they inherit holds (`cairn policy define`).",
            plain(name)
        ));
    }
    line(&format!(
        "pins        {} total: {} at target, {} below target, {} below min, {} over max, {} unverified",
        pins["total"],
        pins["at_target"],
        pins["below_target"],
        pins["below_min"],
        pins["over_max"],
        pins["unverified"],
    ));
    let paused = if queue["paused"] == true { ", PAUSED (`cairn queue resume`)" } else { "" };
    let by_hand = if queue["automatic"] == false { ", heals by hand (`cairn heal`)" } else { "" };
    line(&format!(
        "queue       {} pending, {} failed{paused}{by_hand}",
        queue["pending"], queue["failed"]
    ));
    if let Some(backlog) = safety.as_ref().and_then(|safety| safety.backlog) {
        line(&format!("            {backlog}"));
    }
    if let Some(safety) = safety.as_ref().filter(|safety| safety.unreplicated.files > 0) {
        line(&format!("open files  {}", safety.unreplicated));
    }
    line(&format!(
        "checkpoint  {} ({} s old, {} copies) {}",
        checkpoint["sequence"],
        checkpoint["age_s"],
        checkpoint["copies"],
        plain(&checkpoint["cid"])
    ));
    let memory = &value["memory"];
    line(&format!(
        "memory      {} of {}, at most {} so far",
        size(&memory["resident_bytes"]),
        size(&memory["budget_bytes"]),
        size(&memory["most_resident_bytes"]),
    ));
    print_backends(output, &value["backends"]);
    if let Some(safety) = &safety {
        for (number, backend) in safety.backends.iter().enumerate() {
            let label = if number == 0 { "restores" } else { "" };
            line(&format!("{label:11} {} alone: {backend}", backend.id));
        }
        for conflict in &safety.conflicts {
            line(&format!("CONFLICT    {}", conflict::describe(conflict)));
        }
        for warning in &safety.warnings {
            line(&format!("warning     {warning}"));
        }
    }
    for one in value["moves"].as_array().into_iter().flatten() {
        line(&format!(
            "moving      {}: {} contents ({}) moved, {} left",
            plain(&one["what"]),
            one["moved"],
            size(&one["moved_bytes"]),
            one["left"],
        ));
    }
    for alarm in value["alarms"].as_array().into_iter().flatten() {
        line(&format!(
            "ALARM       {} {} since {}: {}. {}",
            plain(&alarm["alarm"]),
            plain(&alarm["subject"]),
            plain(&alarm["since"]),
            plain(&alarm["detail"]),
            plain(&alarm["advice"]),
        ));
    }
    if value["places"].as_u64() < value["wanted_places"].as_u64() {
        line(&format!(
            "Places that fail apart: {}, and the policy wants {}: add a backend on another disk (`cairn backend add`), or set the policy.",
            value["places"], value["wanted_places"]
        ));
    }
}
