//! Checks of the backends, which are probed from this process with the user's own environment.
//!
//! Each backend is opened and probed as a mount would do it, all in parallel. The result is
//! compared with the mount's view, because a backend that only this process reaches points to
//! credentials that the mount lacks. Every problem comes with a fix, which depends on the kind of
//! error.

use std::collections::BTreeMap;
use std::time::Duration;

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::open::open_with_keys;
use cairnfs_backends::peer::members::node_of;
use cairnfs_backends::{BackendError, BackendSpec, ErrorKind, Usage, Withheld};
use cairnfs_base::runtime::progress::unless_stalled_blocking;
use cairnfs_base::runtime::{Bridge, in_parallel};
use cairnfs_base::types::error::failed;
use cairnfs_base::types::{ByteSize, Suggestion};
use cairnfs_replication::BackendState;
use cairnfs_volume::protocol::operations::status::safety::Safety;
use cairnfs_volume::protocol::operations::status::volume::Location;

use super::directory::is_low;
use super::finding::{Check, Finding};
use super::host::CLOCK_FIX;

/// Deadline for opening and probing one backend.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a successful probe.
struct ProbeReport {
    usage: Usage,
    is_writable: bool,
}

/// Opens a backend without creating it, and runs the probe that a mount runs.
fn probe(spec: BackendSpec, keys: KeyStore) -> Result<ProbeReport, BackendError> {
    let io_failure = |error: std::io::Error| BackendError::new(ErrorKind::Other, error.to_string());
    let timeout = || {
        let text = format!("no response within {} s", PROBE_TIMEOUT.as_secs());
        BackendError::new(ErrorKind::Timeout, text)
    };
    let work = move || {
        let create = false;
        let backend = open_with_keys(&spec, create, None, Some(keys))?;
        let calls = async {
            backend.probe().await?;
            backend.usage().await
        };
        let bridge = Bridge::start(1).map_err(io_failure)?;
        let usage = bridge.wait_unless_stalled(PROBE_TIMEOUT, calls).map_err(|_| timeout())??;
        Ok(ProbeReport { usage, is_writable: !backend.capabilities().read_only })
    };
    // Opening a backend can block too, so the whole probe has a timeout as well as its requests.
    unless_stalled_blocking(PROBE_TIMEOUT, work)
        .map_err(io_failure)?
        .unwrap_or_else(|| Err(timeout()))
}

fn backend_problem(check: Check<'_>, spec: &BackendSpec, error: BackendError) -> Finding {
    let fix = fix_for(spec, &error);
    check.error(&failed(error), &fix)
}

/// Returns the advice for a backend that has failed with `error`.
fn fix_for(spec: &BackendSpec, error: &BackendError) -> String {
    let id = &spec.id;
    let is_directory = spec.path().is_some();
    let recover = Suggestion::cairn("backend recover").arg(id);
    let replace = Suggestion::cairn("backend replace").arg(id).words("URL");
    let then_recover = format!("then run {recover}, which downloads its copies to verify them");
    let replace_if_lost = format!("if it is lost, run {replace}");
    if error.message.contains("RequestTimeTooSkewed") {
        return CLOCK_FIX.to_owned();
    }

    match error.kind {
        ErrorKind::Denied | ErrorKind::ReadOnly if is_directory => {
            format!("make the directory writable for this user, {then_recover}")
        }
        ErrorKind::Denied | ErrorKind::ReadOnly => {
            format!("check the credentials and that they allow writing, {then_recover}")
        }
        ErrorKind::Full => format!("free space there, or run {replace}"),
        ErrorKind::Throttled => format!(
            "lower its rate with {}",
            Suggestion::cairn("backend set").arg(id).words("requests=N")
        ),
        ErrorKind::Invalid | ErrorKind::Unsupported => format!("correct this, {then_recover}"),
        _ if is_directory => format!("connect and mount its disk; {replace_if_lost}"),
        _ => format!("check the network and the server; {replace_if_lost}"),
    }
}

/// Checks the copy of the volume that a cluster's node serves. It admits only the cluster's mounts,
/// so it cannot be probed from here, and the finding relies on `mount_view`.
fn check_node_store(name: &str, node: &str, mount_view: Option<&Location>) -> Finding {
    let check = Check(name);
    let Some(mount_view) = mount_view else {
        return check.warning(
            "not checked, because only a mount in its cluster reaches it",
            "mount the volume with --cluster",
        );
    };

    let fix = format!(
        "check the mount and the disk of node \"{node}\"; see {}",
        Suggestion::cairn("cluster status")
    );
    match mount_view.state {
        BackendState::Down => check.problem(format!("unreachable: {}", mount_view.last_error), fix),
        BackendState::Full => check.problem("full", fix),
        BackendState::Degraded | BackendState::ReadOnly if !mount_view.last_error.is_empty() => {
            check.warning(mount_view.last_error.clone(), fix)
        }
        _ => check.ok("reachable from the mount"),
    }
}

/// Checks one backend. `location` is its entry in the volume's status.
fn check_backend(
    spec: &BackendSpec,
    location: Option<&Location>,
    keys: &KeyStore,
    is_mounted: bool,
) -> Finding {
    let name = format!("backend {}", spec.id);
    let check = Check(&name);
    let is_set_read_only =
        location.is_some_and(|location| location.is(|details| details.read_only));
    let read_only = is_set_read_only || spec.is_read_only();
    let mount_view = if is_mounted { location } else { None };
    if let Some(node) = node_of(&spec.url) {
        return check_node_store(&name, node, mount_view);
    }

    if let Some(withheld) = Withheld::of(spec) {
        return check.problem(withheld.problem(), Withheld::remedy(spec.id.as_str(), None));
    }

    let spec_to_probe = if read_only { spec.read_only() } else { spec.clone() };
    let report = match probe(spec_to_probe, keys.clone()) {
        Ok(report) => report,
        Err(error) => return backend_problem(check, spec, error),
    };

    if let Some(mount_view) = mount_view.filter(|mount_view| mount_view.state == BackendState::Down)
    {
        return check.problem(
            format!("reachable from here, but not from the mount: {}", mount_view.last_error),
            format!(
                "run {}; if it stays down, the mount's user or environment lacks the credentials",
                Suggestion::cairn("heal")
            ),
        );
    }

    if !report.is_writable && !read_only {
        let error = BackendError::new(ErrorKind::ReadOnly, "readable, but not writable");
        return backend_problem(check, spec, error);
    }

    let access = if read_only { "readable (set to read-only)" } else { "readable and writable" };
    let Usage { available_bytes, capacity_bytes, .. } = report.usage;
    let Some(free) = available_bytes else { return check.ok(access) };
    let detail = format!("{access}, {} free", ByteSize(free));
    if !read_only && capacity_bytes.is_some_and(|total| is_low(free, total)) {
        return check.warning(detail, fix_for(spec, &BackendError::new(ErrorKind::Full, "")));
    }
    check.ok(detail)
}

/// Reports locations (backends and the local store) that share a failure domain, such as a disk.
/// They can fail together, so their copies count as one.
fn check_failure_domains(locations: &[Location]) -> Vec<Finding> {
    let mut by_domain = BTreeMap::<&str, Vec<&str>>::new();
    for location in locations {
        if !location.is_cache()
            && let Some(domain) = location.domain.as_deref()
        {
            by_domain.entry(domain).or_default().push(&location.id);
        }
    }

    let mut findings = Vec::new();
    for (domain, ids) in by_domain.into_iter().filter(|(_, ids)| ids.len() > 1) {
        let id = ids.iter().rfind(|id| **id != "local").unwrap_or(&"ID");
        let replace = Suggestion::cairn("backend replace").arg(id).words("URL");
        findings.push(Check("failure domains").warning(
            format!("{} share {domain}, so their copies count as one", ids.join(" and ")),
            format!("put each backend on its own disk, machine or service ({replace})"),
        ));
    }
    findings
}

/// Checks every configured backend. `locations` is empty if the status is not available.
pub(super) fn check_all(
    specs: &[BackendSpec],
    locations: &[Location],
    safety: Option<&Safety>,
    keys: &KeyStore,
    is_mounted: bool,
) -> Vec<Finding> {
    if specs.is_empty() {
        let detail = "the volume has none, so its files exist only on this disk";
        let fix = format!("run {}", Suggestion::cairn("backend add URL"));
        return vec![Check("backends").warning(detail, fix)];
    }

    let mut findings = in_parallel(specs, |spec| {
        // A probe would write to a disk that has been ejected.
        let mut unplugged = safety.into_iter().flat_map(|safety| &safety.unplugged);
        if let Some(disk) = unplugged.find(|disk| disk.id == spec.id.as_str()) {
            return Check(&format!("backend {}", spec.id)).ok(&disk.detail);
        }
        let location = locations.iter().find(|location| location.id == spec.id.as_str());
        check_backend(spec, location, keys, is_mounted)
    });

    findings.extend(check_failure_domains(locations));
    findings
}
