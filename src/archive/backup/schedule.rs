//! The settings of a schedule in `cairn.toml` and in the API, and the calculation of its next run.
//!
//! A schedule repeats one task (a snapshot, a backup, a verification or a restore drill) while the
//! volume is mounted. A drill is a trial restore that writes no file.
//!
//! [`ScheduleSpec`] holds its settings as text, and its methods parse and validate them.

use std::path::Path;
use std::time::Duration;

use cairnfs_backends::{BackendSpec, Removable, UrlOptions};
use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::macros::named_enum;
use cairnfs_base::types::{Timestamp, printable};
use cairnfs_metadata::AUTOMATIC;
use jiff::tz::TimeZone;
use jiff::{ToSpan, civil};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::check::parse_sample;
use super::codec::Compression;
use super::create::plaintext::PlannedTarget;
use super::patterns::parse_patterns;
use super::retention::{Retention, parse_within};
use super::store::Location;

const DAY_S: u64 = 86_400;
const MAX_NAME_BYTES: usize = 64;
/// Ten years.
const MAX_INTERVAL_S: u64 = 3660 * DAY_S;

named_enum! {
    /// The work of a schedule.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum ScheduleTask {
        /// Keep the state of the whole volume, inside the volume.
        #[default]
        Snapshot = "snapshot",
        /// Back up a directory to a target.
        Backup = "backup",
        /// Read the archives of a target.
        Verify = "verify",
        /// Read every file of the newest backup of each series, as a restore would.
        Drill = "drill",
    }
    pub const ALL: [Self; 4];
}

impl ScheduleTask {
    pub fn parse(text: &str) -> Result<Self> {
        Self::ALL
            .into_iter()
            .find(|task| text.trim().eq_ignore_ascii_case(task.as_str()))
            .ok_or_else(|| usage("expected snapshot, backup, verify or drill"))
    }
}

/// A task that runs at an interval while the volume is mounted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScheduleSpec {
    /// Letters, digits, `-` and `_`.
    pub name: String,
    pub task: ScheduleTask,
    /// The interval, such as `15m` or `1d`.
    pub every: String,
    /// Local time of day (`02:30`), for an interval of whole days.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at: Option<String>,
    /// The directory to back up, from the volume's root (default: the root).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Directory or backend URL of the backups. A new schedule may give the name of one of the
    /// volume's targets instead, or nothing if there is only one. A directory may end in `?removable=1`, and then
    /// `&max_away=14d`. `encrypt=0` accepts plaintext there, and `public=1` its publication.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// `zstd` (default), `gzip` or `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub compress: Option<Compression>,
    /// Patterns of the paths that a backup leaves out, as in a gitignore file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exclude: Vec<String>,
    /// File with more such patterns, which is read at each run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclude_file: Option<String>,
    /// Leave out the contents of directories with a `CACHEDIR.TAG`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exclude_caches: bool,
    /// Public age keys that the target is encrypted to.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub encrypt_to: Vec<String>,
    /// File with the target's private age key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity: Option<String>,
    /// File with the target's passphrase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase_file: Option<String>,
    /// The share of the data that a verification reads, such as `5%` (default: all).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sample: Option<String>,
    /// The directory for a drill's list of blocks (default: the temporary directory).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scratch: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_last: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_hourly: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_daily: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_weekly: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_monthly: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_yearly: Option<u32>,
    /// Keep all that are at most this much older than the newest, such as `30d`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_within: Option<String>,
}

/// The times at which a schedule runs.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    pub every: Duration,
    /// The local time of day. It is set only if `every` is a number of whole days.
    pub at: Option<civil::Time>,
}

impl Timing {
    /// Returns when the run after the one at `last` is due. With a time of day, a late run does not
    /// shift the following ones.
    pub fn after(self, last: Timestamp, zone: &TimeZone) -> Timestamp {
        let every_s = self.every.as_secs().cast_signed();
        let seconds = self
            .next_at_time_of_day(last, zone)
            .unwrap_or_else(|| last.seconds.saturating_add(every_s));
        Timestamp { seconds, nanoseconds: 0 }
    }

    /// Returns the Unix time of the next run. Returns `None` if there is no time of day, or if the
    /// date is out of range.
    fn next_at_time_of_day(self, last: Timestamp, zone: &TimeZone) -> Option<i64> {
        let time_of_day = self.at?;
        let last = jiff::Timestamp::from_second(last.seconds).ok()?;
        let slot_on = |day: civil::Date| day.to_datetime(time_of_day).to_zoned(zone.clone()).ok();

        // A *slot* is the scheduled time on one day. A run that took place before its day's slot
        // was a late run for the day before, so the interval is counted from that day.
        let day = last.to_zoned(zone.clone()).date();
        let is_before_slot = last < slot_on(day)?.timestamp();
        let interval_days = self.every.as_secs().cast_signed() / DAY_S.cast_signed();
        let next_day = day.checked_add((interval_days - i64::from(is_before_slot)).days()).ok()?;
        Some(slot_on(next_day)?.timestamp().as_second())
    }
}

/// Parses a 24-hour time such as `2:30` or `02:30`.
fn parse_time_of_day(text: &str) -> Option<civil::Time> {
    let (hour, minute) = text.trim().split_once(':').filter(|(_, minute)| minute.len() == 2)?;
    civil::Time::new(hour.parse().ok()?, minute.parse().ok()?, 0, 0).ok()
}

/// An error about one key of a schedule. Its text is `key: cause`.
#[derive(Debug, PartialEq, thiserror::Error)]
#[error("{key}: {cause}")]
pub struct InvalidKey {
    pub key: &'static str,
    cause: Error,
}

impl InvalidKey {
    pub fn new(
        key: &'static str,
        cause: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        Self { key, cause: usage(cause) }
    }

    /// Returns the key and the cause in the text of such an error. The dashboard needs this,
    /// because the API's `Job::problem` carries only the text.
    pub fn split(text: &str) -> Option<(&str, &str)> {
        text.split_once(": ")
    }
}

impl From<InvalidKey> for Error {
    fn from(InvalidKey { key, cause }: InvalidKey) -> Self {
        cause.after(key)
    }
}

/// Checks the name of a schedule or a target.
pub fn check_plain_name(name: &str) -> Result<(), InvalidKey> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    if (1..=MAX_NAME_BYTES).contains(&name.len())
        && name.chars().all(is_plain)
        && !name.starts_with('-')
    {
        return Ok(());
    }
    Err(InvalidKey::new("name", format!("use 1 to {MAX_NAME_BYTES} letters, digits, `-` and `_`")))
}

impl ScheduleSpec {
    /// Describes the task and its interval, as in `backup daily` or `verify every 7d`.
    pub fn summary(&self) -> String {
        let task = self.task.as_str();
        let interval = self.every.trim().to_ascii_lowercase();
        // `hourly`, `daily` and the like need no `every`.
        if interval.ends_with("ly") {
            format!("{task} {interval}")
        } else {
            format!("{task} every {interval}")
        }
    }

    /// Parses the keys `every` and `at`.
    pub fn timing(&self) -> Result<Timing, InvalidKey> {
        let every = match self.every.trim().to_ascii_lowercase().as_str() {
            "hour" | "hourly" => Duration::from_hours(1),
            "day" | "daily" => Duration::from_secs(DAY_S),
            "week" | "weekly" => Duration::from_secs(7 * DAY_S),
            "month" | "monthly" => Duration::from_secs(30 * DAY_S),
            _ => parse_duration(&self.every).map_err(|cause| InvalidKey::new("every", cause))?,
        };
        if !(1..=MAX_INTERVAL_S).contains(&every.as_secs()) {
            return Err(InvalidKey::new("every", "use an interval from 1 second to 10 years"));
        }

        let Some(text) = &self.at else { return Ok(Timing { every, at: None }) };
        let at = parse_time_of_day(text).ok_or_else(|| {
            InvalidKey::new(
                "at",
                format!("`{}` is not a time of day; use 24 hours, as in 02:30", printable(text)),
            )
        })?;

        if !every.as_secs().is_multiple_of(DAY_S) {
            return Err(InvalidKey::new(
                "at",
                "a time of day needs an interval of whole days, such as 1d or 30d",
            ));
        }
        Ok(Timing { every, at: Some(at) })
    }

    /// Parses the `keep_*` keys.
    pub fn retention(&self) -> Result<Retention, InvalidKey> {
        let count = |key: &'static str, value: Option<u32>| match value {
            Some(0) => Err(InvalidKey::new(key, "use at least 1, or leave it out")),
            value => Ok(value.unwrap_or(0)),
        };
        let within = match &self.keep_within {
            Some(text) => parse_within(text).map(|(age, _note)| Some(age)),
            None => Ok(None),
        };

        Ok(Retention {
            last: count("keep_last", self.keep_last)?,
            hourly: count("keep_hourly", self.keep_hourly)?,
            daily: count("keep_daily", self.keep_daily)?,
            weekly: count("keep_weekly", self.keep_weekly)?,
            monthly: count("keep_monthly", self.keep_monthly)?,
            yearly: count("keep_yearly", self.keep_yearly)?,
            within: within.map_err(|cause| InvalidKey::new("keep_within", cause))?,
        })
    }

    /// Returns the target. A relative path is refused, because a daemon has no working directory.
    pub fn location(&self) -> Result<Location, InvalidKey> {
        let task = self.task.as_str();
        let text = self.target.as_deref().map(str::trim).filter(|text| !text.is_empty());
        let text =
            text.ok_or_else(|| InvalidKey::new("target", format!("a {task} schedule needs one")))?;
        if !text.starts_with('/') && !text.contains("://") {
            return Err(InvalidKey::new("target", "use an absolute path or a backend URL"));
        }
        Location::parse(text).map_err(|error| InvalidKey::new("target", Error::from(error)))
    }

    /// Returns the settings of the target, if it is a directory with `removable=1`.
    pub fn removable(&self) -> Option<Removable> {
        let text = self.target.as_deref().filter(|text| text.contains('?'))?;
        let removable = Removable::of(&BackendSpec::absolute_url(text.trim()).ok()?)?;
        matches!(self.location(), Ok(Location::Directory(_))).then_some(removable)
    }

    /// Refuses a new target whose `max_away=` would have no effect.
    pub fn check_max_away(target: &str) -> Result<()> {
        let url = BackendSpec::absolute_url(target.trim()).map_err(usage)?;
        let options = UrlOptions::of(&url);
        if options.max_away.is_some() && !options.removable {
            return Err(usage("max_away= applies only to a removable disk")
                .with_hint("add removable=1 to the target, or remove max_away="));
        }
        Ok(())
    }

    /// Splits the text of a directory target before the `?` of its settings. The second half is
    /// empty if it has none.
    pub fn split_settings(target: &str) -> (&str, &str) {
        let starts = ["?removable=", "?max_away=", "?encrypt="].map(|key| target.find(key));
        target.split_at(starts.into_iter().flatten().min().unwrap_or(target.len()))
    }

    /// Returns the `encrypt=` setting of the target.
    fn encrypt_setting(&self) -> Option<bool> {
        let url = BackendSpec::absolute_url(self.target.as_deref()?.trim()).ok()?;
        UrlOptions::of(&url).encrypt
    }

    /// Returns whether the target has `encrypt=0`.
    pub fn accepts_plaintext(&self) -> bool {
        self.encrypt_setting() == Some(false)
    }

    /// Returns whether the schedule names a key or a passphrase.
    pub fn has_keys(&self) -> bool {
        !self.encrypt_to.is_empty() || self.identity.is_some() || self.passphrase_file.is_some()
    }

    /// Makes a target removable for all of `schedules` that use it, if it is so for one of them.
    pub fn share_removable_targets(schedules: &mut [Self]) {
        let sources: Vec<Self> =
            schedules.iter().filter(|spec| spec.removable().is_some()).cloned().collect();
        for spec in schedules.iter_mut().filter(|spec| spec.removable().is_none()) {
            if let Some(source) = sources.iter().find(|other| other.location() == spec.location()) {
                let keeps_choice = spec.accepts_plaintext() && source.encrypt_setting().is_none();
                let choice = if keeps_choice { "&encrypt=0" } else { "" };
                spec.target = source.target.as_ref().map(|text| format!("{}{choice}", text.trim()));
            }
        }
    }

    /// Returns the target of a backup schedule. Refuses one whose URL asks for an encryption that
    /// would not be applied.
    pub fn planned_target(&self) -> Result<PlannedTarget, InvalidKey> {
        debug_assert!(self.task == ScheduleTask::Backup, "only a backup sends files");
        self.location()?;
        let text = self.target.as_deref().unwrap_or_default().trim();
        PlannedTarget::parse(text, self.has_keys())
            .map_err(|error| InvalidKey::new("target", error))
    }

    /// Returns the share of the data that a verification reads.
    pub fn fraction(&self) -> Result<f64, InvalidKey> {
        let fraction = self.sample.as_deref().map_or(Ok(1.0), parse_sample);
        fraction.map_err(|cause| InvalidKey::new("sample", cause))
    }

    /// Returns the directory to back up as manifests record it: absolute, and without empty or `.`
    /// components.
    pub fn source_path(&self) -> String {
        let parts = self.path.as_deref().unwrap_or_default().split('/');
        let parts: Vec<&str> = parts.filter(|part| !matches!(*part, "" | ".")).collect();
        format!("/{}", parts.join("/"))
    }

    /// Checks everything that needs neither the volume nor the target.
    pub fn check(&self) -> Result<(), InvalidKey> {
        self.check_name()?;
        self.timing()?;
        self.fraction()?;
        parse_patterns(self.exclude.iter().map(String::as_str))
            .map_err(|error| InvalidKey::new("exclude", Error::from(error)))?;
        let has_retention_rules = self.retention()? != Retention::default();
        self.check_paths()?;
        self.check_applicability(has_retention_rules)?;

        if self.task != ScheduleTask::Snapshot {
            self.location()?;
        }
        self.check_keys(has_retention_rules)
    }

    fn check_name(&self) -> Result<(), InvalidKey> {
        check_plain_name(&self.name)?;
        if self.name == AUTOMATIC {
            return Err(InvalidKey::new(
                "name",
                format!("`{AUTOMATIC}` is reserved for automatic restore points"),
            ));
        }
        Ok(())
    }

    /// Refuses relative paths, because a daemon has no working directory.
    fn check_paths(&self) -> Result<(), InvalidKey> {
        let files = [
            ("identity", &self.identity),
            ("passphrase_file", &self.passphrase_file),
            ("scratch", &self.scratch),
            ("exclude_file", &self.exclude_file),
        ];
        for (key, path) in files {
            if path.as_ref().is_some_and(|path| !Path::new(path).is_absolute()) {
                return Err(InvalidKey::new(key, "use the absolute path of a file or directory"));
            }
        }

        Ok(())
    }

    /// Refuses a key that is set although the task has no use for it.
    fn check_applicability(&self, has_retention_rules: bool) -> Result<(), InvalidKey> {
        use ScheduleTask::{Backup, Drill, Snapshot, Verify};

        let only_for = |key: &'static str, is_set: bool, tasks: &[ScheduleTask]| {
            if is_set && !tasks.contains(&self.task) {
                let task = self.task.as_str();
                return Err(InvalidKey::new(
                    key,
                    format!(
                        "a {task} schedule has no such setting; leave it out, or choose another task"
                    ),
                ));
            }
            Ok(())
        };

        let with_target = [Backup, Verify, Drill];
        only_for("exclude", !self.exclude.is_empty(), &[Backup])?;
        only_for("exclude_file", self.exclude_file.is_some(), &[Backup])?;
        only_for("exclude_caches", self.exclude_caches, &[Backup])?;
        only_for("path", self.path.is_some(), &[Backup, Drill])?;
        only_for("target", self.target.is_some(), &with_target)?;
        only_for("compress", self.compress.is_some(), &[Backup])?;
        only_for("encrypt_to", !self.encrypt_to.is_empty(), &with_target)?;
        only_for("identity", self.identity.is_some(), &with_target)?;
        only_for("passphrase_file", self.passphrase_file.is_some(), &with_target)?;
        only_for("sample", self.sample.is_some(), &[Verify])?;
        only_for("scratch", self.scratch.is_some(), &[Drill])?;
        only_for("keep", has_retention_rules, &[Snapshot, Backup])
    }

    /// Checks that the encryption keys fit together, and suffice for the task.
    fn check_keys(&self, has_retention_rules: bool) -> Result<(), InvalidKey> {
        if self.encrypt_to.iter().any(|key| !key.trim().starts_with("age1")) {
            // The text is not repeated, because it may be a private key.
            return Err(InvalidKey::new("encrypt_to", "expected an age public key (age1…)"));
        }

        let has_public_key = !self.encrypt_to.is_empty();
        if self.passphrase_file.is_some() && (has_public_key || self.identity.is_some()) {
            return Err(InvalidKey::new(
                "passphrase_file",
                "give either a passphrase or age keys, not both",
            ));
        }

        let reads_target = has_retention_rules || self.task != ScheduleTask::Backup;
        if reads_target && has_public_key && self.identity.is_none() {
            return Err(InvalidKey::new(
                "identity",
                "pruning, verifying and drills need the private key (--identity FILE)",
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(text: &str) -> ScheduleSpec {
        toml::from_str(&format!("name = 'n'\n{}", text.replace("; ", "\n"))).unwrap()
    }

    fn next(every: &str, at: &str, last: &str, zone: &TimeZone) -> String {
        let timing = spec(&format!("task = 'snapshot'; every = '{every}'; at = '{at}'")).timing();
        let seconds = last.parse::<jiff::Timestamp>().unwrap().as_second();
        let next = timing.unwrap().after(Timestamp { seconds, nanoseconds: 0 }, zone);
        jiff::Timestamp::from_second(next.seconds).unwrap().to_string()
    }

    #[test]
    fn summary_reads_well_for_each_spelling_of_an_interval() {
        for (every, summary) in [
            ("Daily", "snapshot daily"),
            ("day", "snapshot every day"),
            ("6h", "snapshot every 6h"),
        ] {
            assert_eq!(spec(&format!("task = 'snapshot'; every = '{every}'")).summary(), summary);
        }
    }

    #[test]
    fn late_run_does_not_shift_the_time_of_day() {
        let utc = TimeZone::UTC;
        assert_eq!(next("daily", "2:30", "2026-01-05T02:30:00Z", &utc), "2026-01-06T02:30:00Z");
        assert_eq!(next("1d", "02:30", "2026-01-05T23:00:00Z", &utc), "2026-01-06T02:30:00Z");
        assert_eq!(next("1d", "02:30", "2026-01-06T01:00:00Z", &utc), "2026-01-06T02:30:00Z");
        assert_eq!(next("7d", "02:30", "2026-01-05T02:30:09Z", &utc), "2026-01-12T02:30:00Z");
    }

    #[test]
    fn daylight_saving_neither_skips_nor_repeats_a_run() {
        let zone = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        assert_eq!(next("1d", "02:30", "2026-03-28T01:30:00Z", &zone), "2026-03-29T01:30:00Z");
        assert_eq!(next("1d", "02:30", "2026-03-29T01:30:00Z", &zone), "2026-03-30T00:30:00Z");
        assert_eq!(next("1d", "02:30", "2026-10-25T00:30:00Z", &zone), "2026-10-26T01:30:00Z");
    }

    #[test]
    fn shared_removable_target_keeps_the_choice_of_plaintext() {
        let mut schedules = [
            spec("task = 'backup'; every = '1d'; target = '/b?encrypt=0'"),
            spec("task = 'verify'; every = '1d'; target = '/b?removable=1'"),
        ];
        ScheduleSpec::share_removable_targets(&mut schedules);
        assert!(schedules[0].removable().is_some() && schedules[0].accepts_plaintext());
    }

    #[test]
    fn invalid_schedule_names_its_key() {
        for (text, key) in [
            ("task = 'snapshot'; every = '5'", "every"),
            ("task = 'snapshot'; every = '0s'", "every"),
            ("task = 'snapshot'; every = '6h'; at = '02:00'", "at"),
            ("task = 'snapshot'; every = '1d'; at = '2pm'", "at"),
            ("task = 'snapshot'; every = '1d'; target = '/b'", "target"),
            ("task = 'snapshot'; every = '1d'; keep_last = 0", "keep_last"),
            ("task = 'backup'; every = '1d'", "target"),
            ("task = 'backup'; every = '1d'; target = 'usb'", "target"),
            (
                "task = 'backup'; every = '1d'; target = '/b'; encrypt_to = ['AGE-SECRET']",
                "encrypt_to",
            ),
            (
                "task = 'backup'; every = '1d'; target = '/b'; encrypt_to = ['age1']; keep_last = 1",
                "identity",
            ),
            ("task = 'verify'; every = '1d'; target = '/b'; sample = '5'", "sample"),
            ("task = 'drill'; every = '1d'; target = '/b'; keep_daily = 1", "keep"),
        ] {
            let error = spec(text).check().unwrap_err();
            assert_eq!(error.key, key, "{text}: {error}");
            assert!(error.to_string().starts_with(&format!("{key}: ")), "{text}: {error}");
        }
    }
}
