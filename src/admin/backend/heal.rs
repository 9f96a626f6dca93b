//! `cairn heal`, `cairn backend recover`, `cairn backend read-only`, and the release of surplus
//! replicas.
//!
//! The replicator creates missing replicas and releases surplus ones in the background. A *heal*
//! makes it reconsider the pins of a [`Scope`] at once, and can wait for the result. A *trim* does
//! the same for the pins that have too many replicas. A pin is *due* while it has an upload,
//! repair, verification or release pending.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use cairnfs_backends::{BackendSpec, Withheld};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, usage};
use cairnfs_base::types::{BackendId, ByteSize, Cid, Ino, Suggestion, counted, grouped};
use cairnfs_metadata::{ContentRecord, EventKind, PinState};
use cairnfs_replication::BackendState;
use cairnfs_replication::machine::{SurveyCounts, VerificationCounts};
use cairnfs_volume::lookup::{known_backend, resolve, withheld_backends};
use cairnfs_volume::open::RECONCILE_DEADLINE;
use cairnfs_volume::protocol::handler::{Progress, ProgressReport};
use cairnfs_volume::protocol::operations::backend::heal::{
    BlockedPins, Heal, HealReport, Trim, TrimReport,
};
use cairnfs_volume::protocol::operations::backend::membership::{
    ReadOnlyState, RecoverBackend, RecoveredBackend, SetReadOnly,
};
use cairnfs_volume::protocol::progress_label::pace_suffix;
use cairnfs_volume::workers::recovery_check::RecoveryCheck;
use cairnfs_volume::{Volume, record_event};

use crate::backup::interruption::Interruption;
use crate::files::tree::each_file;
use crate::operation::{Context, Operation, Registered, register};
use crate::pin::batch::abbreviated_list;

pub(crate) const OPERATIONS: &[Registered] = &[
    register::<Heal>(),
    register::<Trim>(),
    register::<RecoverBackend>(),
    register::<SetReadOnly>(),
];

/// Number of pins processed per batch.
const PINS_PER_PAGE: usize = 512;
/// Maximum number of pins remembered for deduplication below a path. Beyond it, a pin may be
/// counted twice.
const MAX_DEDUPLICATED: usize = 1 << 18;
/// Maximum number of files named for each reason.
const MAX_LISTED_PATHS: usize = 3;
/// Minimum interval between progress scans.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After a slow scan, a heal pauses for this many times its duration, which bounds the CPU use.
const HEAL_PAUSE_FACTOR: u32 = 10;
/// The same, while the replicas of a recovered backend are verified.
const VERIFY_PAUSE_FACTOR: u32 = 5;
/// The wait ends after this long without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The wait fails if a reachable backend verifies nothing for this long.
const VERIFY_STALL_TIMEOUT: Duration = Duration::from_mins(10);

/// The set of pins that an operation covers.
enum Scope {
    All,
    /// The pins that have a replica on this backend.
    Backend(BackendId),
    /// The files below a path; with a backend, only those that have a copy there.
    Below {
        top: Ino,
        path: String,
        backend: Option<BackendId>,
    },
    /// Pins with more replicas than their policy's maximum.
    Surplus,
}

impl Scope {
    fn name(&self) -> String {
        match self {
            Self::All => "volume".into(),
            Self::Backend(id) => id.to_string(),
            Self::Below { path, .. } => path.clone(),
            Self::Surplus => "copies above their max".into(),
        }
    }

    /// Calls `visit` with the pins in this scope, one page at a time.
    fn for_each_page(
        &self,
        volume: &Volume,
        visit: &mut dyn FnMut(&[Cid]) -> Result<()>,
    ) -> Result<()> {
        match self {
            Self::All | Self::Backend(_) | Self::Surplus => {
                self.for_each_page_of_table(volume, visit)
            }
            Self::Below { top, backend, .. } => {
                for_each_page_below(volume, *top, backend.as_ref(), visit)
            }
        }
    }

    /// Pages through the table of all pins, and visits those that are in this scope.
    fn for_each_page_of_table(
        &self,
        volume: &Volume,
        visit: &mut dyn FnMut(&[Cid]) -> Result<()>,
    ) -> Result<()> {
        let is_in_scope = |record: &ContentRecord| match self {
            Self::Backend(id) => record.copies.iter().any(|copy| copy.backend == *id),
            Self::Surplus => record.pin == PinState::OverMax,
            Self::All | Self::Below { .. } => true,
        };

        let mut after = None;
        loop {
            let page = volume.namespace.contents_page(after.as_ref(), PINS_PER_PAGE)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(*last);

            let roots: Vec<Cid> = page
                .iter()
                .filter(|(_, record)| record.is_pin() && is_in_scope(record))
                .map(|(root, _)| *root)
                .collect();
            visit(&roots)?;
            if volume.shutdown.is_triggered() {
                return Err(busy("the volume is being unmounted"));
            }
        }
    }
}

/// Visits the pins of the files below `top`. With a `backend`, it visits only those with a
/// copy there.
fn for_each_page_below(
    volume: &Volume,
    top: Ino,
    backend: Option<&BackendId>,
    visit: &mut dyn FnMut(&[Cid]) -> Result<()>,
) -> Result<()> {
    let mut visited = HashSet::new();
    let mut page = Vec::with_capacity(PINS_PER_PAGE);
    each_file(volume, top, &mut |_, root| {
        if visited.len() < MAX_DEDUPLICATED && !visited.insert(root) {
            return Ok(ControlFlow::Continue(()));
        }
        if let Some(id) = backend {
            let record = volume.namespace.content(&root)?;
            let mut copies = record.iter().flat_map(|record| &record.copies);
            if !copies.any(|copy| copy.backend == *id) {
                return Ok(ControlFlow::Continue(()));
            }
        }

        page.push(root);
        if page.len() == PINS_PER_PAGE {
            visit(&std::mem::take(&mut page))?;
        }
        Ok(ControlFlow::Continue(()))
    })?;
    visit(&page)
}

impl Operation for Heal {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<HealReport> {
        let scope = match (self.backend.as_deref(), self.path.as_deref()) {
            (Some(id), None) => Scope::Backend(known_backend(volume, id)?),
            (backend, Some(path)) => {
                let backend = backend.map(|id| known_backend(volume, id)).transpose()?;
                let (top, path) = resolve(volume, path)?;
                Scope::Below { top, path, backend }
            }
            (None, None) => Scope::All,
        };

        refresh_backends(volume);
        if self.off_machine {
            volume.replicator.machine().start_off_machine_copies()?;
        }
        volume.replicator.rescan_all();
        let wait = self.wait.then(|| Interruption::of_client(volume, client));
        let mut report = heal_scope(volume, &scope, wait, progress)?;
        report.cannot.extend(deferred_pins(volume, &scope)?);
        Ok(report)
    }
}

/// Counts the pins in `scope` that get their copy off this machine only when the owner asks.
fn deferred_pins(volume: &Volume, scope: &Scope) -> Result<Option<BlockedPins>> {
    let machine = volume.replicator.machine();
    let locations = machine.locations();
    if !locations.defers_off_machine_copies() {
        return Ok(None);
    }

    let mut contents = 0;
    scope.for_each_page(volume, &mut |roots| {
        for root in roots {
            let Some(record) = volume.namespace.content(root)? else { continue };
            let policy = machine.policy_of(&record);
            let is_deferred = locations.has_off_machine_destination(&policy)
                && !locations.places_off_machine(&record, &policy);
            contents += u64::from(is_deferred);
        }
        Ok(())
    })?;

    let start = Suggestion::cairn("heal --off-machine").on(&volume.dir);
    Ok((contents > 0).then(|| BlockedPins {
        reason: format!("no copy is off this machine, and the upload starts only with {start}"),
        contents,
        below_min: 0,
        first: Vec::new(),
        paths: Vec::new(),
    }))
}

impl Operation for Trim {
    fn run(self, Context { volume, client, progress, .. }: Context<'_>) -> Result<TrimReport> {
        let wait = self.wait.then(|| Interruption::of_client(volume, client));
        heal_scope(volume, &Scope::Surplus, wait, progress).map(TrimReport)
    }
}

/// Updates what is known about each backend, so that the heal plans with current facts: its free
/// space, whether it is reachable again, and whether its checkpoints allow a recovery. With
/// automatic maintenance off, also presumes backends lost that are unreachable beyond the grace
/// period.
fn refresh_backends(volume: &Volume) {
    cairnfs_backends::forget_rejected_passwords();
    volume.replicator.refresh_space_usage();
    volume.replicator.probe_unreachable();
    volume.checkpointer.reconcile_all(RECONCILE_DEADLINE);
    RecoveryCheck::new(volume).run_all();

    let settings = volume.runtime_settings.read().replication.clone();
    if !settings.automatic {
        // With automatic maintenance off, nothing else writes off the replicas on
        // long-unreachable backends.
        let grace = Duration::from_secs(settings.grace_s);
        volume.replicator.machine().give_up(grace);
    }
}

/// Starts the healing of the pins in `scope`. If `wait` is given, also waits for the result, unless
/// that [`Interruption`] ends the wait.
fn heal_scope(
    volume: &Volume,
    scope: &Scope,
    wait: Option<Interruption>,
    progress: Progress<'_>,
) -> Result<HealReport> {
    let mut latest = SurveyCounts::default();
    scope.for_each_page(volume, &mut |roots| {
        volume.replicator.heal(roots, &mut latest).map_err(failed)
    })?;
    let initial = latest.clone();
    if initial.due > 0 {
        let detail =
            format!("{}, {}", counted(initial.due, "file", "files"), ByteSize(initial.due_bytes));
        record_event(volume, EventKind::HealStarted, &scope.name(), &detail);
    }

    if initial.due > 0
        && let Some(interruption) = &wait
    {
        latest = wait_until_healed(volume, scope, &initial, interruption, progress)?;
        let detail =
            format!("{}; {} remaining", counted(initial.due, "file", "files"), grouped(latest.due));
        record_event(volume, EventKind::HealFinished, &scope.name(), &detail);
    }

    let mut hint = None;
    if let Some(backend) = withheld_cause(volume, scope)? {
        let cause = backend.as_cause(&volume.dir);
        if !latest.explain_lack_of_locations(cause.clone()) {
            hint = Some(cause);
        }
    }
    build_report(volume, scope, &initial, &latest, wait.is_some()).map_err(|error| match hint {
        Some(hint) => error.with_hint(hint),
        None => error,
    })
}

/// Returns a withheld backend that could otherwise take a missing copy of a pin in `scope`.
fn withheld_cause(volume: &Volume, scope: &Scope) -> Result<Option<Withheld>> {
    let withheld = withheld_backends(volume);
    if withheld.is_empty() {
        return Ok(None);
    }

    let mut cause = None;
    scope.for_each_page(volume, &mut |roots| {
        for root in roots {
            let Some(record) = volume.namespace.content(root)? else { continue };
            if cause.is_some() || !matches!(record.pin, PinState::BelowMin | PinState::BelowTarget)
            {
                continue;
            }

            let policy = volume.replicator.machine().policy_of(&record);
            cause = withheld.iter().find(|backend| {
                let has_copy = record.copies.iter().any(|copy| copy.backend == backend.id);
                !has_copy && !policy.exclude.contains(&backend.id)
            });
        }
        Ok(())
    })?;
    Ok(cause.cloned())
}

/// Builds the report from the counts before and after the heal. Fails if files are below their
/// minimum number of copies after a wait, or, without a wait, are expected to stay below it. A wait
/// also fails if it ends with work left.
fn build_report(
    volume: &Volume,
    scope: &Scope,
    initial: &SurveyCounts,
    latest: &SurveyCounts,
    waited: bool,
) -> Result<HealReport> {
    let below_min = if waited { latest.below_min } else { latest.stays_below_min() };
    let examples =
        latest.stuck.values().flat_map(|stuck| stuck.first.iter().take(MAX_LISTED_PATHS));
    let paths = volume.paths.paths(examples.copied())?;
    let blocked: Vec<BlockedPins> = latest
        .stuck
        .iter()
        .map(|(reason, stuck)| BlockedPins {
            reason: reason.clone(),
            contents: stuck.contents,
            below_min: stuck.below_min,
            first: stuck.first.iter().map(Cid::to_string).collect(),
            paths: stuck.first.iter().filter_map(|root| paths.get(root).cloned()).collect(),
        })
        .collect();

    if below_min > 0 {
        let files = counted(below_min, "file is", "files are");
        return Err(degraded(
            &format!("{files} still below the minimum number of copies"),
            &blocked,
        ));
    }
    if waited && latest.unfinished() > 0 {
        let files = counted(latest.unfinished(), "file", "files");
        let verb = if matches!(scope, Scope::Surplus) { "trimmed" } else { "healed" };
        return Err(degraded(&format!("{files} could not be {verb} yet"), &blocked));
    }

    let pace = volume.replicator.pace();
    Ok(HealReport {
        scope: scope.name(),
        contents: latest.looked,
        due: initial.due,
        due_bytes: initial.due_bytes,
        healed: initial.due.saturating_sub(latest.due),
        left: latest.due,
        below_min: latest.below_min,
        below_target: latest.below_target,
        bytes_per_second: pace.map(|(rate, _)| rate),
        eta_s: pace.map(|(_, time_left)| time_left.as_secs()),
        cannot: blocked,
    })
}

/// Returns the error for a `problem`, with the reasons why files are blocked.
fn degraded(problem: &str, blocked: &[BlockedPins]) -> Error {
    let mut reasons = Vec::new();
    for pins in blocked {
        let names = if pins.paths.is_empty() { &pins.first } else { &pins.paths };
        reasons.push(format!("{}: {}", abbreviated_list(names, pins.contents), pins.reason));
    }

    let reason = if reasons.is_empty() { "see `cairn status`".into() } else { reasons.join("; ") };
    Error::new(ErrorCode::Degraded, format!("{problem}; {reason}"))
}

/// Polls until no pin in `scope` needs work or the heal stalls, and returns the last counts.
fn wait_until_healed(
    volume: &Volume,
    scope: &Scope,
    initial: &SurveyCounts,
    interruption: &Interruption,
    progress: Progress<'_>,
) -> Result<SurveyCounts> {
    let mut previous_counts = SurveyCounts::default();
    let mut previous_bytes_sent = 0;
    let mut progressed_at = Instant::now();
    loop {
        volume.replicator.flush_batches();
        let start = Instant::now();
        let mut latest = SurveyCounts::default();
        scope.for_each_page(volume, &mut |roots| {
            volume.replicator.survey(roots, &mut latest).map_err(failed)
        })?;
        progress(ProgressReport {
            what: format!("files processed{}", pace_suffix(volume.replicator.pace())),
            done: initial.due.saturating_sub(latest.due),
            total: Some(initial.due),
        });

        if latest.due == 0 {
            return Ok(latest);
        }

        interruption.check("the wait")?;
        let bytes_sent = volume.replicator.progress().bytes_sent;
        if latest != previous_counts || bytes_sent != previous_bytes_sent {
            previous_counts.clone_from(&latest);
            previous_bytes_sent = bytes_sent;
            progressed_at = Instant::now();
        }

        if progressed_at.elapsed() >= STALL_TIMEOUT
            || volume.shutdown.wait(POLL_INTERVAL.max(start.elapsed() * HEAL_PAUSE_FACTOR))
        {
            return Ok(latest);
        }
    }
}

impl Operation for RecoverBackend {
    fn run(
        self,
        Context { volume, client, progress, .. }: Context<'_>,
    ) -> Result<RecoveredBackend> {
        let id = known_backend(volume, &self.id)?;
        reconnect(volume, &id)?;

        let mut verification = volume.replicator.verification_counts(&id)?;
        let interruption = Interruption::of_client(volume, client);
        if self.wait {
            verification = wait_until_verified(volume, &id, verification, &interruption, progress)?;
        }

        Ok(RecoveredBackend {
            state: backend_state(volume, &id),
            id,
            proven: verification.good,
            waiting: verification.waiting,
            bad: verification.bad,
        })
    }
}

/// Polls until no replica on a backend awaits verification, and returns the last counts.
/// `verification` holds the counts at the start. Fails if the backend becomes unreachable, the
/// verification stalls, or the wait is interrupted.
fn wait_until_verified(
    volume: &Volume,
    id: &BackendId,
    mut verification: VerificationCounts,
    interruption: &Interruption,
    progress: Progress<'_>,
) -> Result<VerificationCounts> {
    let total = verification.waiting;
    let mut progressed_at = Instant::now();
    while verification.waiting > 0 {
        interruption.check("the wait")?;
        progress(ProgressReport {
            what: format!("copies at {id} verified"),
            done: total.saturating_sub(verification.waiting),
            total: Some(total),
        });

        let is_down = backend_state(volume, id) == Some(BackendState::Down);
        let start = Instant::now();
        let before = verification;
        if is_down
            || progressed_at.elapsed() >= VERIFY_STALL_TIMEOUT
            || volume.shutdown.wait(POLL_INTERVAL)
        {
            let reason = if is_down {
                "the backend is unreachable again"
            } else {
                "verification has stalled"
            };
            return Err(unverified_error(id, verification.waiting, reason));
        }

        verification = volume.replicator.verification_counts(id)?;
        if verification != before {
            progressed_at = Instant::now();
        }

        // Counting the replicas can be slow, so pause in proportion to the length of this round.
        let pause =
            start.elapsed().saturating_mul(VERIFY_PAUSE_FACTOR).saturating_sub(POLL_INTERVAL);
        if !pause.is_zero() && volume.shutdown.wait(pause) {
            return Err(busy("the volume is being unmounted"));
        }
    }

    Ok(verification)
}

/// Returns a backend to service, and has its copies verified. Fails if it is still unreachable.
fn reconnect(volume: &Volume, id: &BackendId) -> Result<()> {
    cairnfs_backends::forget_rejected_passwords();
    volume.replicator.recover_backend(id).map_err(|error| {
        let text = format!(
            "backend `{id}` is unreachable: {error}; reconnect it and try again, or rebuild \
             its copies on other backends (`cairn heal --backend {id}`)"
        );
        Error::new(ErrorCode::Degraded, text).caused_by(error)
    })?;

    // Have its checkpoints checked again too, because it may be a different disk now.
    volume.checkpointer.schedule_recheck(id);
    let detail = "recovered manually; verifying its copies";
    record_event(volume, EventKind::BackendBack, id.as_str(), detail);
    Ok(())
}

fn unverified_error(id: &BackendId, copies: u64, reason: &str) -> Error {
    let text = format!(
        "{} at {id} could not be verified: {reason}; verification resumes when the backend \
         responds",
        counted(copies, "copy", "copies")
    );
    Error::new(ErrorCode::Degraded, text)
}

impl Operation for SetReadOnly {
    fn run(self, Context { volume, .. }: Context<'_>) -> Result<ReadOnlyState> {
        let id = known_backend(volume, &self.id)?;
        let off = self.off;
        if off && let Some(spec) = volume.registry.specs().iter().find(|spec| spec.id == id) {
            require_writable_url(volume, spec)?;
        }

        volume.replicator.set_read_only(&id, !off)?;
        let detail = if off { "writable again" } else { "set manually" };
        let kind = if off { EventKind::BackendBack } else { EventKind::BackendReadOnly };
        record_event(volume, kind, id.as_str(), detail);
        Ok(ReadOnlyState { state: backend_state(volume, &id), id, read_only: !off })
    }
}

/// Fails if the URL keeps the backend read-only, whatever the owner's switch says.
fn require_writable_url(volume: &Volume, spec: &BackendSpec) -> Result<()> {
    let id = &spec.id;
    if let Some(backend) = Withheld::of(spec) {
        let remedy = Withheld::remedy(id.as_str(), Some(&volume.dir));
        return Err(usage(backend.problem()).with_hint(remedy));
    }

    let options = spec.options();
    if options.as_is {
        return Err(usage(format!("backend \"{id}\" is always read-only: its URL has as_is=1")));
    }
    if options.read_only {
        let set = Suggestion::cairn("backend set").arg(id).words("read_only=0").on(&volume.dir);
        return Err(usage(format!("backend \"{id}\" stays read-only: its URL has read_only=1"))
            .with_hint(format!("run {set}")));
    }
    Ok(())
}

fn backend_state(volume: &Volume, id: &BackendId) -> Option<BackendState> {
    volume
        .registry
        .statuses()
        .into_iter()
        .find(|status| status.id == *id)
        .map(|status| status.state)
}
