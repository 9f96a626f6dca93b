//! `cairn status`, and its exit code for monitoring.

use crate::cli::args::target::MountOrVolume;
use crate::cli::backend::table::print_table;
use crate::cli::client::Target;
use crate::cli::output::{Output, line, or_dash};
use crate::cli::volume::conflict;
use crate::protocol::failure::{ErrorCode, Failure};
use crate::protocol::operations::status::report::{GetStatus, VolumeState};
use crate::protocol::operations::status::volume::VolumeStatus;
use crate::types::{ByteSize, printable};

pub(crate) fn status(target: MountOrVolume, check: bool, output: &Output) -> Result<(), Failure> {
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let status = target.call(&GetStatus {}, output)?;
    print_status(output, &status);
    if !check || status.state == VolumeState::Ok {
        return Ok(());
    }
    let mut conditions = status.safety.iter().flat_map(|safety| &safety.conditions);
    let stuck = conditions.any(|condition| condition.kind.needs_operator());
    Err(Failure::new(if stuck { ErrorCode::Damaged } else { ErrorCode::Degraded }, status.summary))
}

fn print_status(output: &Output, status: &VolumeStatus) {
    if output.printed_json(status) {
        return;
    }
    let (pins, queue, checkpoint) = (&status.pins, &status.queue, &status.checkpoint);
    line(&format!("volume      {}", printable(&status.volume)));
    let safety = status.safety.as_ref();
    let conditions = safety.iter().flat_map(|safety| &safety.conditions);
    let serious =
        conditions.clone().filter(|condition| condition.kind.state() == VolumeState::AtRisk);
    let names: Vec<String> =
        serious.map(|condition| condition.kind.as_str().to_uppercase()).collect();
    let names = if names.is_empty() { String::new() } else { format!(" ({})", names.join(", ")) };
    line(&format!("state       {}{names}", status.state.as_str()));
    line(&format!("            {}", printable(&status.summary)));
    for condition in conditions.filter(|condition| status.summary != condition.detail) {
        line(&format!("            {}", printable(&condition.detail)));
    }
    line(&format!("files       {} ({})", status.files, ByteSize(status.bytes)));
    line(&format!("policy      {}", printable(&status.policy)));
    for name in &status.undefined_policies {
        line(&format!(
            "Files use the policy {}, which is not defined; their inherited policy applies \
             (`cairn policy define`).",
            printable(name)
        ));
    }
    line(&format!(
        "pins        {} total: {} at target, {} below target, {} below min, {} over max, {} unverified",
        pins.total,
        pins.at_target,
        pins.below_target,
        pins.below_min,
        pins.over_max,
        pins.unverified,
    ));
    let paused = if queue.paused { ", PAUSED (`cairn queue resume`)" } else { "" };
    let manual = if queue.automatic { "" } else { ", manual healing (`cairn heal`)" };
    line(&format!(
        "queue       {} pending, {} failed{paused}{manual}",
        queue.pending, queue.failed
    ));
    if let Some(backlog) = safety.and_then(|safety| safety.backlog) {
        line(&format!("            {backlog}"));
    }
    if let Some(safety) = safety.filter(|safety| safety.unreplicated.files > 0) {
        line(&format!("open files  {}", safety.unreplicated));
    }
    line(&format!(
        "checkpoint  {} ({} s old, {} copies) {}",
        checkpoint.sequence,
        checkpoint.age_s,
        checkpoint.copies,
        or_dash(checkpoint.cid.as_ref())
    ));
    let memory = &status.memory;
    line(&format!(
        "memory      {} of {}, peak {}",
        ByteSize(memory.resident_bytes),
        ByteSize(memory.budget_bytes),
        ByteSize(memory.most_resident_bytes),
    ));
    print_table(&status.backends);
    if let Some(safety) = safety {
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
    for job in &status.moves {
        line(&format!(
            "moving      {}: {} contents ({}) moved, {} left",
            printable(&job.what),
            job.moved,
            ByteSize(job.moved_bytes),
            job.left,
        ));
    }
    for alarm in &status.alarms {
        line(&format!(
            "ALARM       {} {} since {}: {}. {}",
            printable(&alarm.alarm),
            printable(&alarm.subject),
            printable(&alarm.since),
            printable(&alarm.detail),
            printable(&alarm.advice),
        ));
    }
    if status.places < status.wanted_places {
        line(&format!(
            "Failure domains: {} available, but the policy needs {}; add a backend on another \
             disk (`cairn backend add`), or change the policy.",
            status.places, status.wanted_places
        ));
    }
}
