//! Adds and removes hooks while the volume runs, and sends the heartbeats.
//!
//! A *heartbeat* is a hook that is called regularly while the state is `ok`. Whoever receives it
//! notices what no alarm can report: a daemon or a machine that is not running.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::runtime::{Next, Schedule, Worker};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed, not_found, usage};
use cairnfs_base::types::{Timestamp, printable};
use cairnfs_metadata::EventKind;
use cairnfs_volume::config::{Config, HookConfig, Settings};
use cairnfs_volume::protocol::operations::status::events::{AddHook, HookTest, RemoveHook};
use cairnfs_volume::protocol::operations::status::report::VolumeState;
use cairnfs_volume::workers::hooks::{call_now, hook_name, send_heartbeat};
use cairnfs_volume::{Volume, record_event};

use super::report::build_report;
use crate::operation::{Context, Operation, Registered, register};

pub(crate) const OPERATIONS: &[Registered] = &[register::<AddHook>(), register::<RemoveHook>()];

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// While a heartbeat is due and the state is not `ok`, the state is checked at this interval.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the hooks in `cairn.toml`. They run programs, so no HTTP client may change them.
fn editable_hooks(context: &Context<'_>) -> Result<Vec<HookConfig>> {
    if context.client == 0 {
        return Err(Error::new(ErrorCode::Denied, "hooks cannot be changed over HTTP"));
    }
    Ok(Settings::load(&context.volume.dir).map_err(usage)?.config.hooks)
}

/// Puts the hooks in `cairn.toml` into effect.
fn apply(volume: &Volume, name: &str, change: &str) -> Result<()> {
    volume.hooks.set(Settings::load(&volume.dir).map_err(failed)?.config.hooks);
    record_event(volume, EventKind::SettingChanged, name, change);
    volume.registry.activity().note();
    Ok(())
}

impl Operation for AddHook {
    fn run(self, context: Context<'_>) -> Result<HookTest> {
        let volume = context.volume;
        let hooks = editable_hooks(&context)?;
        self.hook.check().map_err(usage)?;

        let test = call_now(volume, &self.hook);
        if test.outcome != "ok" {
            let answer = printable(&test.answer);
            return Err(failed(format!("the test of the {} failed: {answer}", test.hook))
                .with_hint("nothing was added; correct it, and run this again"));
        }

        if !hooks.contains(&self.hook) {
            Config::add_hook(&volume.dir, &self.hook).map_err(failed)?;
        }
        apply(volume, &test.hook, "added")?;
        Ok(test)
    }
}

impl Operation for RemoveHook {
    fn run(self, context: Context<'_>) -> Result<String> {
        let hooks = editable_hooks(&context)?;
        let index = self.number.wrapping_sub(1);
        let name = hooks.get(index).map(hook_name).ok_or_else(|| {
            not_found(format!("there is no hook {}; `cairn hooks ls` lists them", self.number))
        })?;

        Config::remove_hook(&context.volume.dir, index).map_err(failed)?;
        apply(context.volume, &name, "removed")?;
        Ok(name)
    }
}

/// The state of the thread that sends the heartbeats.
pub struct Heartbeats {
    mountpoint: Option<PathBuf>,
    /// When each heartbeat was last sent.
    sent: Vec<(HookConfig, Timestamp)>,
    /// When the state was last found not to be `ok`.
    withheld_at: Option<Instant>,
}

impl Heartbeats {
    pub fn start(volume: &Arc<Volume>, mountpoint: Option<PathBuf>) -> std::io::Result<()> {
        let activity = volume.registry.activity().clone();
        let schedule = Schedule::new(POLL_INTERVAL, volume.shutdown.clone(), activity);
        let volume = Arc::downgrade(volume);
        let mut heartbeats = Self { mountpoint, sent: Vec::new(), withheld_at: None };
        Worker::new("cairn-heartbeat").every(schedule, move || {
            let Some(volume) = volume.upgrade() else { return Next::Stop };
            heartbeats.send_due(&volume);
            Next::Continue
        })
    }

    fn send_due(&mut self, volume: &Volume) {
        let now = volume.clock.now();
        // The distance also counts backwards, so that a clock that was set back stops nothing.
        self.sent.retain(|(hook, time)| now.seconds.abs_diff(time.seconds) < hook.interval_s);
        let mut due = volume.hooks.list();
        due.retain(|hook| hook.is_heartbeat() && self.sent.iter().all(|(other, _)| other != hook));

        self.withheld_at.take_if(|time| time.elapsed() >= RECHECK_INTERVAL);
        if due.is_empty() || self.withheld_at.is_some() {
            return;
        }
        if build_report(volume, self.mountpoint.as_deref()).state != VolumeState::Ok {
            self.withheld_at = Some(Instant::now());
            return;
        }

        for hook in due {
            send_heartbeat(volume, hook.clone());
            self.sent.push((hook, now));
        }
    }
}
