//! Runs the checks and prints their findings.
//!
//! `cairn doctor` checks the machine, the volume directory, the settings, the backends and the
//! files, in that order. A failed check becomes a [`Finding`] with a fix. It ends the run early
//! only if the later checks depend on it.

use std::path::{Path, PathBuf};

use cairnfs_backends::BackendSpec;
use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::peer::members::node_of;
use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{ErrorCode, Result, failed};
use cairnfs_base::types::{Suggestion, Timestamp, counted};
use cairnfs_replication::newest_local_head;
use cairnfs_volume::config::Settings;
use cairnfs_volume::file_names::printable_once;
use cairnfs_volume::identity::Lock;
use cairnfs_volume::protocol::operations::status::cluster::{
    ClusterRole, ClusterStatus, GetCluster,
};
use cairnfs_volume::protocol::operations::status::report::{GetStatus, VolumeState};
use cairnfs_volume::protocol::operations::status::volume::VolumeStatus;
use clap::Args;
use serde::Serialize;

use super::finding::{Check, Finding, Outcome};
use super::{backends, directory, host};
use crate::cli::args::target::MountOrVolume;
use crate::cli::client::Target;
use crate::cli::output::Output;

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  cairn doctor\n  cairn doctor ~/data\n\n\
    Without a volume, only this machine is checked. Each writable backend gets a probe of a few \
    bytes; nothing else is changed. The exit code is 1 if there is a problem, and 0 if there are \
    only warnings.")]
pub(crate) struct Doctor {
    #[command(flatten)]
    target: MountOrVolume,
}

/// The output of `cairn doctor`.
#[derive(Serialize)]
struct Report {
    problems: u64,
    warnings: u64,
    checks: Vec<Finding>,
}

/// Runs `cairn doctor`.
pub(crate) fn doctor(arguments: Doctor, output: &Output) -> Result<()> {
    let MountOrVolume { mountpoint, volume } = arguments.target;
    let from_environment = std::env::var_os("CAIRN_VOLUME").filter(|dir| !dir.is_empty());
    let named_dir = volume.clone().or(mountpoint.clone()).or(from_environment.map(PathBuf::from));
    let mut checks = vec![host::fuse()];
    let target = Target::of_volume_or_path(mountpoint, volume).map(Target::for_monitoring);
    let last_written = target.as_ref().ok().and_then(|target| last_written(target.volume()));
    checks.push(host::clock(SystemClock.now(), last_written, host::is_clock_synchronised()));

    match (target, named_dir) {
        (Ok(target), _) => {
            let findings = check_volume(&target, output).into_iter();
            checks.extend(findings.map(|finding| finding.on(target.volume())));
        }
        (Err(failure), None) if failure.code == ErrorCode::NotFound => {
            checks.push(Check("volume").ok("none was named, so only this machine was checked"));
        }
        (Err(failure), named_dir) => {
            if failure.code == ErrorCode::Failed
                && let Some(dir) = &named_dir
            {
                checks.push(directory::permissions(dir));
            }
            let recover = Suggestion::cairn("recover --from URL --volume DIR");
            let fix = format!("if its disk is not mounted, mount it; if it is lost, run {recover}");
            checks.push(Check("volume").error(&failure, &fix));
        }
    }

    let count = |outcome| checks.iter().filter(|check| check.outcome == outcome).count() as u64;
    let report =
        Report { problems: count(Outcome::Problem), warnings: count(Outcome::Warning), checks };
    output.lines(&report, &report_lines(&report));
    match report.problems {
        0 => Ok(()),
        problems => Err(failed(format!("found {}", counted(problems, "problem", "problems")))),
    }
}

/// Returns the time of the newest local checkpoint, which is a saved state of the volume's
/// metadata. An unreadable one gives `None`, and is left for the status check to report.
fn last_written(dir: &Path) -> Option<Timestamp> {
    let checkpoint = newest_local_head(&dir.join("checkpoints")).ok()??;
    Some(checkpoint.manifest.created)
}

/// Runs the checks of one volume. It stops early if the directory or the settings are unusable.
fn check_volume(target: &Target, output: &Output) -> Vec<Finding> {
    let dir = target.volume();
    let permissions = directory::permissions(dir);
    if permissions.outcome == Outcome::Problem {
        return vec![permissions];
    }

    let mut checks = vec![
        permissions,
        directory::filesystem(dir),
        directory::free_space(dir),
        directory::mount(dir),
    ];
    let config = match Settings::load(dir) {
        Ok(settings) => settings.config,
        Err(error) => {
            checks.push(Check("settings").error(&failed(error), "correct that line, or remove it"));
            return checks;
        }
    };

    checks.push(Check("settings").ok("cairn.toml is valid"));
    let is_mounted = Lock::is_held(dir);
    let status = target.call(&GetStatus {}, output);
    checks.extend(check_backends(
        target,
        &config.backends,
        status.as_ref().ok(),
        is_mounted,
        output,
    ));

    let has_node_stores = config.backends.iter().any(|spec| node_of(&spec.url).is_some());
    checks.push(match &status {
        Ok(_) if !is_mounted && has_node_stores => Check("files")
            .warning("not checked, because their copies are in the cluster", "mount the volume"),
        Ok(status) => check_replication(status),
        Err(failure) => Check("metadata").error(failure, "run `cairn fsck`"),
    });
    if is_mounted {
        checks.extend(check_cluster(target, output));
    }

    // Accessing the mountpoint could hang unless its daemon has just responded.
    if is_mounted
        && status.is_ok()
        && let Some(mountpoint) = target.mountpoint()
    {
        checks.extend(directory::file_owner(dir, &mountpoint));
    }

    // The "files" check may already have reported the files that the mount hides.
    let is_new = |hidden: &Finding| checks.iter().all(|check| check.detail != hidden.detail);
    let hidden = directory::hidden_files(dir).filter(is_new);
    checks.extend(hidden);
    checks
}

/// Probes the backends with the access that this machine needs to them.
fn check_backends(
    target: &Target,
    specs: &[BackendSpec],
    status: Option<&VolumeStatus>,
    is_mounted: bool,
    output: &Output,
) -> Vec<Finding> {
    let locations = status.map_or(&[][..], |status| &status.backends);
    let safety = status.map(|status| &status.safety);

    // A follower only reads what another machine writes. It needs write access only if it can be
    // elected leader.
    let is_follower = safety.is_some_and(|safety| safety.following.is_some());
    let specs = if is_follower && !can_be_elected(target, output) {
        specs.iter().map(BackendSpec::read_only).collect()
    } else {
        specs.to_vec()
    };

    let keys = KeyStore::of_volume(target.volume());
    backends::check_all(&specs, locations, safety, &keys, is_mounted)
}

/// Returns the warnings of the cluster that a mounted volume belongs to, if any.
fn check_cluster(target: &Target, output: &Output) -> Vec<Finding> {
    // The other checks report a daemon that does not respond.
    let Ok(Some(cluster)) = target.call(&GetCluster {}, output) else { return Vec::new() };

    let finding = |warning: &String| {
        let (detail, fix) =
            ClusterStatus::split_warning(warning).unwrap_or((warning, "see the cluster guide"));
        Check("cluster").warning(detail, fix)
    };
    cluster.warnings.iter().map(finding).collect()
}

/// Returns whether this machine is a cluster node that may become the leader. A leecher only reads.
fn can_be_elected(target: &Target, output: &Output) -> bool {
    let Ok(Some(cluster)) = target.call(&GetCluster {}, output) else { return false };
    cluster.nodes.iter().any(|node| node.id == cluster.node && node.role != ClusterRole::Leecher)
}

fn check_replication(status: &VolumeStatus) -> Finding {
    let check = Check("files");
    let fix = status.next_step.as_deref().unwrap_or("run `cairn status` for details");
    match status.state {
        VolumeState::Ok => check.ok(&status.summary),
        VolumeState::Degraded => check.warning(&status.summary, fix),
        VolumeState::AtRisk => check.problem(&status.summary, fix),
    }
}

fn report_lines(report: &Report) -> Vec<String> {
    let width = report.checks.iter().map(|finding| finding.check.len()).max().unwrap_or(0);
    let one_line = |text: &str| printable_once(&text.replace('\n', " "));
    let mut lines = Vec::new();
    for Finding { check, outcome, detail, fix } in &report.checks {
        let label = match outcome {
            Outcome::Ok => "ok",
            Outcome::Warning => "warning",
            Outcome::Problem => "PROBLEM",
        };
        lines.push(format!("{label:7}  {check:width$}  {}", one_line(detail)));
        if let Some(fix) = fix {
            lines.push(format!("{:9}{:width$}  fix: {}", "", "", one_line(fix)));
        }
    }

    if report.problems == 0 {
        lines.push(match report.warnings {
            0 => "No problems found.".to_owned(),
            warnings => format!("No problems found; {}.", counted(warnings, "warning", "warnings")),
        });
    }
    lines
}
