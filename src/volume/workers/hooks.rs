//! Delivers alarms to commands, webhooks and e-mail recipients.
//!
//! A `Fire` is a change of an alarm, which was raised or cleared. A per-hook rate limit decides
//! whether it is sent at once as a `Notice`, deferred or only counted.
//!
//! Each delivery runs as a separate task with a timeout. Its outcome is logged and counted in the
//! metrics, and a failure also emits an event. Secrets are read at delivery time and never appear
//! in logs, metrics or events.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Bridge, Clock, Shutdown, Worker};
use cairnfs_base::telemetry::metrics;
use cairnfs_base::types::{Timestamp, VolumeId, name_volume};
use cairnfs_metadata::{EventKind, PathFinder};
use cairnfs_replication::{Alarm, AlarmKind, Events, Fire, Notice, RateLimit};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;

use super::delivery::{AlarmState, HookOutcome, HookResult, Payload};
use super::{email, webhook};
use crate::config::{ConfigError, HookConfig, Settings};
use crate::handle::Volume;
use crate::protocol::operations::status::events::{HookTest, HookTests};
use crate::settings::active_hooks::ActiveHooks;

/// Interval between checks for alarm changes and finished deliveries.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_HOOKS: usize = 8;
/// Maximum bytes kept from each of a command's stdout and stderr.
const MAX_OUTPUT_BYTES: usize = 4096;
/// The time to wait for output after the command exits.
const OUTPUT_DEADLINE: Duration = Duration::from_millis(500);
/// The version of the JSON that hooks receive.
const PAYLOAD_VERSION: u32 = 1;
/// Environment variables that a command inherits from the daemon.
const INHERITED_VARIABLES: &[&str] = &["PATH", "HOME", "LANG", "LC_ALL", "TZ", "USER", "LOGNAME"];

/// Builds the payload for a hook.
fn build_payload(
    volume: &VolumeId,
    volume_dir: &str,
    notice: &Notice,
    finder: &PathFinder,
) -> Payload {
    // This also rewrites the copy of the alarm, so that it refers to files by their paths.
    let mut alarms = [notice.fire.alarm.clone()];
    let paths = crate::file_names::name_in_alarms(finder, &mut alarms).concat();
    let [alarm @ Alarm { kind, subject, detail, since, .. }] = &alarms;
    Payload {
        advice: name_volume(&crate::safety::advice(alarm), volume_dir.as_ref()),
        alarm: *kind,
        detail: name_volume(detail, volume_dir.as_ref()),
        held_back: notice.held_back,
        paths,
        since: humantime::format_rfc3339_seconds(since.to_system()).to_string(),
        state: if notice.fire.cleared { AlarmState::Cleared } else { AlarmState::Raised },
        subject: subject.clone(),
        version: PAYLOAD_VERSION,
        volume: *volume,
        volume_dir: volume_dir.to_owned(),
    }
}

/// Returns a hook's name for messages. It never contains secrets.
#[must_use]
pub fn hook_name(hook: &HookConfig) -> String {
    match (hook.command.first(), hook.email()) {
        (Some(program), _) => format!("command {program}"),
        (None, Some(Ok(email))) => format!("e-mail via {}", email.server()),
        (None, Some(Err(_))) => "e-mail".to_owned(),
        (None, None) if hook.is_heartbeat() => {
            format!("heartbeat {}", webhook::redacted_url(&hook.webhook))
        }
        (None, None) => format!("webhook {}", webhook::redacted_url(&hook.webhook)),
    }
}

/// Runs a hook once and records the outcome in the metrics.
async fn run_hook(hook: &HookConfig, payload: &Payload) -> HookResult {
    let deadline = Duration::from_secs(hook.deadline_s);
    let (transport, result) = match (hook.email(), serde_json::to_value(payload)) {
        (Some(Ok(config)), _) => ("email", email::send(config, payload, deadline).await),
        (Some(Err(reason)), _) => ("email", HookResult::failed(reason)),
        (None, Err(error)) => {
            return HookResult::failed(format!("cannot encode the alarm: {error}"));
        }
        (None, Ok(body)) if hook.command.is_empty() => {
            let message = (!hook.is_heartbeat()).then_some(&body);
            ("webhook", webhook::call(hook, message, deadline).await)
        }
        (None, Ok(body)) => {
            ("command", run_command(hook, payload, format!("{body}\n"), deadline).await)
        }
    };
    metrics().hook_run(transport, result.outcome.as_str());
    result
}

/// Returns the first `MAX_OUTPUT_BYTES` of a stream, and reads and discards the rest.
async fn capture_output(stream: Option<impl AsyncRead + Unpin>) -> String {
    let Some(mut stream) = stream else { return String::new() };
    let mut kept = Vec::new();
    let mut buffer = [0u8; 1024];
    while let Ok(count @ 1..) = stream.read(&mut buffer).await {
        let remaining = MAX_OUTPUT_BYTES - kept.len();
        kept.extend(buffer.iter().take(count.min(remaining)));
    }
    String::from_utf8_lossy(&kept).trim().to_owned()
}

/// Kills a command's whole process group on drop.
struct ProcessGroup {
    /// `None` once the group has been killed or released.
    leader: Option<rustix::process::Pid>,
}

impl ProcessGroup {
    fn led_by(child: &Child) -> Self {
        let pid = child.id().and_then(|id| i32::try_from(id).ok());
        Self { leader: pid.and_then(rustix::process::Pid::from_raw) }
    }

    /// Leaves the processes of the group running.
    fn release(&mut self) {
        self.leader = None;
    }

    fn kill(&mut self) {
        let Some(group) = self.leader.take() else { return };
        if let Err(error) =
            rustix::process::kill_process_group(group, rustix::process::Signal::KILL)
        {
            tracing::debug!(%error, "cannot kill the hook's process group; it has probably exited");
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts a command in its own process group, with a minimal environment and piped streams.
fn spawn(program: &str, arguments: &[String], payload: &Payload) -> std::io::Result<Child> {
    let mut command = Command::new(program);
    command.args(arguments).env_clear().current_dir("/").process_group(0);
    for name in INHERITED_VARIABLES {
        if let Some(value) = std::env::var_os(name) {
            command.env(name, value);
        }
    }

    command.env("CAIRN_ALARM", payload.alarm.as_str());
    command.env("CAIRN_ALARM_STATE", payload.state.as_str());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn()
}

/// Runs a hook's command with `line` on its standard input.
async fn run_command(
    hook: &HookConfig,
    payload: &Payload,
    line: String,
    deadline: Duration,
) -> HookResult {
    let Some((program, arguments)) = hook.command.split_first() else {
        return HookResult::failed("it has no command");
    };
    let mut child = match spawn(program, arguments, payload) {
        Ok(child) => child,
        Err(error) => return HookResult::failed(format!("cannot start {program}: {error}")),
    };
    let mut group = ProcessGroup::led_by(&child);
    let stdin = child.stdin.take();
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();

    // A command that does not read its input can still succeed.
    let input = tokio::spawn(async move {
        if let Some(mut stdin) = stdin
            && let Err(error) = stdin.write_all(line.as_bytes()).await
        {
            tracing::debug!(%error, "the hook did not read its input");
        }
    });

    let output =
        tokio::spawn(async move { tokio::join!(capture_output(stdout), capture_output(stderr)) });
    let output_task = output.abort_handle();

    let result = match tokio::time::timeout(deadline, child.wait()).await {
        Err(_) => {
            group.kill();
            // Reap the killed process.
            drop(child.wait().await);
            HookResult::timeout(format!("killed after {deadline:?}"))
        }
        Ok(Err(error)) => HookResult::failed(format!("{program}: {error}")),
        Ok(Ok(status)) => {
            // The command exited, so leave any background processes in its group running.
            group.release();
            if status.success() {
                HookResult::ok(status.to_string())
            } else {
                HookResult::failed(status.to_string())
            }
        }
    };

    let captured = tokio::time::timeout(OUTPUT_DEADLINE, output).await;
    input.abort();
    output_task.abort();

    let Ok(Ok((stdout, stderr))) = captured else { return result };
    let mut response = result.response;
    append_output(&mut response, "stdout", &stdout);
    append_output(&mut response, "stderr", &stderr);
    HookResult { response, ..result }
}

/// Appends the `text` that a command wrote to `stream`, if it wrote any.
fn append_output(response: &mut String, stream: &str, text: &str) {
    if !text.is_empty() {
        *response = format!("{response}; {stream}: {text}");
    }
}

/// The result of delivering one alarm change to one hook.
struct Delivery {
    /// The hook's index in [`Hooks::targets`].
    target_index: usize,
    fire: Fire,
    result: HookResult,
}

/// A hook and its rate limit.
struct Target {
    hook: Arc<HookConfig>,
    limit: RateLimit,
}

impl Target {
    fn new(hook: HookConfig) -> Self {
        let limit = RateLimit::new(Duration::from_secs(hook.interval_s));
        Self { hook: Arc::new(hook), limit }
    }
}

/// Dispatches the alarms of a mounted volume to its hooks.
pub struct Hooks {
    /// The hooks that are configured now.
    active: Arc<ActiveHooks>,
    /// Every hook since the start, with its rate limit.
    targets: Vec<Target>,
    events: Events,
    clock: Arc<dyn Clock>,
    bridge: Bridge,
    volume: VolumeId,
    dir: String,
    paths: Arc<PathFinder>,
    delivery_permits: Arc<Semaphore>,
    /// Delivery tasks report their results here, so that they hold no reference to the volume.
    delivery_sender: Sender<Delivery>,
    deliveries: Receiver<Delivery>,
}

impl Hooks {
    /// Starts the dispatcher thread.
    pub fn start(volume: &Volume) -> std::io::Result<()> {
        let (delivery_sender, deliveries) = channel();
        let mut dispatcher = Self {
            active: Arc::clone(&volume.hooks),
            targets: volume.hooks.list().into_iter().map(Target::new).collect(),
            events: volume.events.clone(),
            clock: Arc::clone(&volume.clock),
            bridge: volume.bridge.clone(),
            volume: volume.identity.id,
            dir: cairnfs_base::types::named_path(&volume.dir).display().to_string(),
            paths: Arc::clone(&volume.paths),
            delivery_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_HOOKS)),
            delivery_sender,
            deliveries,
        };

        let shutdown: Shutdown = volume.shutdown.clone();
        let activity = volume.registry.activity().clone();
        Worker::new("cairn-hooks").run(move || {
            dispatcher.resume_alarms();
            while !activity.pause(&shutdown, POLL_INTERVAL) {
                dispatcher.poll();
            }
        })
    }

    /// Resumes the previous session's alarms, and sends those that were never delivered.
    fn resume_alarms(&mut self) {
        let (delivered, undelivered): (Vec<Alarm>, Vec<Alarm>) =
            self.events.alarms().into_iter().partition(|alarm| alarm.told);
        for Target { hook, limit } in &mut self.targets {
            for alarm in delivered.iter().filter(|alarm| hook.on.contains(&alarm.kind)) {
                limit.resume(alarm);
            }
        }

        let undelivered: Vec<Fire> =
            undelivered.into_iter().map(|alarm| Fire { alarm, cleared: false }).collect();
        self.offer_to_all(&undelivered);
    }

    /// Records finished deliveries, follows changes to the list of hooks, and sends new alarms.
    fn poll(&mut self) {
        self.record_deliveries();

        let added = self.sync_targets();

        let fires = self.events.take_fires();
        self.offer_to_all(&fires);

        // A new hook gets the alarms that are active already.
        let first_new = self.targets.len();
        self.targets.extend(added.into_iter().map(Target::new));
        if self.targets.len() > first_new {
            let raised =
                self.events.alarms().into_iter().map(|alarm| Fire { alarm, cleared: false });
            self.offer(&raised.collect::<Vec<_>>(), first_new);
        }
    }

    /// Disables the targets whose hooks have been removed, and returns the hooks that have no
    /// target yet.
    fn sync_targets(&mut self) -> Vec<HookConfig> {
        let mut hooks = self.active.list();
        // A removed hook keeps its index for the deliveries in progress. It only stops matching
        // alarms.
        for target in self.targets.iter_mut().filter(|target| !hooks.contains(&target.hook)) {
            Arc::make_mut(&mut target.hook).on.clear();
        }

        hooks.retain(|hook| self.targets.iter().all(|target| *target.hook != *hook));
        hooks
    }

    /// Records the results of the deliveries that have finished.
    fn record_deliveries(&mut self) {
        for Delivery { target_index, fire, result } in self.deliveries.try_iter() {
            let Some(Target { hook, limit }) = self.targets.get_mut(target_index) else { continue };
            let alarm = &fire.alarm;
            if result.outcome == HookOutcome::Ok {
                self.events.mark_notified(alarm.kind, &alarm.subject);
                continue;
            }

            limit.failed(&fire);
            let outcome = result.outcome.as_str();
            let detail = format!("{}: {outcome}: {}", alarm.kind.as_str(), result.response);
            self.events.emit(EventKind::HookFailed, &hook_name(hook), &detail);
        }
    }

    fn offer_to_all(&mut self, fires: &[Fire]) {
        self.offer(fires, 0);
    }

    /// Passes alarm changes through the rate limit of each target from index `first` on. Sends
    /// those that it allows, and the deferred ones that have become due.
    fn offer(&mut self, fires: &[Fire], first: usize) {
        let now = self.clock.now();
        let mut notices: Vec<(usize, Notice)> = Vec::new();
        for (index, Target { hook, limit }) in self.targets.iter_mut().enumerate().skip(first) {
            notices.extend(limit.due(now).into_iter().map(|notice| (index, notice)));
            for fire in fires.iter().filter(|fire| hook.on.contains(&fire.alarm.kind)) {
                notices.extend(limit.offer(fire, now).map(|notice| (index, notice)));
            }
        }

        for (index, notice) in notices {
            self.deliver(index, notice);
        }
    }

    /// Starts a task that sends `notice` to the hook at `index`.
    fn deliver(&self, index: usize, notice: Notice) {
        let Some(Target { hook, .. }) = self.targets.get(index) else { return };
        let payload = build_payload(&self.volume, &self.dir, &notice, &self.paths);
        let hook = Arc::clone(hook);
        let delivery_permits = Arc::clone(&self.delivery_permits);
        let sender = self.delivery_sender.clone();
        self.bridge.spawn(async move {
            // The semaphore is never closed.
            let Ok(_permit) = delivery_permits.acquire().await else { return };
            let start = Instant::now();
            let name = hook_name(&hook);
            let result = run_hook(&hook, &payload).await;
            let took_ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
            let alarm = notice.fire.alarm.kind.as_str();
            let answer = &result.response;
            if result.outcome == HookOutcome::Ok {
                tracing::info!(hook = name, alarm, took_ms, answer, "delivered an alarm");
            } else {
                tracing::error!(hook = name, alarm, took_ms, answer, "cannot deliver an alarm");
            }

            // The volume may be closed already.
            drop(sender.send(Delivery { target_index: index, fire: notice.fire, result }));
        });
    }
}

/// Sends a test alarm to a hook, or calls it if it is a heartbeat, and waits for the result.
pub fn call_now(volume: &Volume, hook: &HookConfig) -> HookTest {
    let alarm = Alarm {
        kind: AlarmKind::Test,
        subject: "volume".into(),
        detail: "this is a test of the alert hooks".into(),
        since: Timestamp { nanoseconds: 0, ..volume.clock.now() },
        told: false,
    };
    let notice = Notice { fire: Fire { alarm, cleared: false }, held_back: 0 };
    let dir = cairnfs_base::types::named_path(&volume.dir).display().to_string();
    let payload = build_payload(&volume.identity.id, &dir, &notice, &volume.paths);

    let start = Instant::now();
    let result = volume.bridge.block_on(run_hook(hook, &payload));
    HookTest {
        hook: hook_name(hook),
        on: hook.on.clone(),
        outcome: result.outcome.as_str().to_owned(),
        answer: result.response,
        took_ms: u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX),
    }
}

/// Starts a call of a heartbeat. A failure is reported like that of any other hook.
pub fn send_heartbeat(volume: &Volume, hook: HookConfig) {
    let events = volume.events.clone();
    volume.bridge.spawn(async move {
        // A call ends before the next one starts.
        let deadline = Duration::from_secs(hook.deadline_s.min(hook.interval_s));
        let HookResult { outcome, response } = webhook::call(&hook, None, deadline).await;
        metrics().hook_run("webhook", outcome.as_str());
        if outcome != HookOutcome::Ok {
            let detail = format!("heartbeat: {}: {response}", outcome.as_str());
            events.emit(EventKind::HookFailed, &hook_name(&hook), &detail);
        }
    });
}

/// Implements `cairn hooks test`. It tests the hooks that `cairn.toml` has now, so that they can be
/// corrected without a remount.
pub fn test(volume: &Volume) -> Result<HookTests, ConfigError> {
    let configured = Settings::load(&volume.dir)?.config.hooks;
    let hooks = configured.iter().map(|hook| call_now(volume, hook)).collect();
    Ok(HookTests { hooks, needs_remount: configured != volume.hooks.list() })
}
