//! URL parameters common to all backend kinds: placement labels, prices and limits.
//!
//! They fall into two groups. [`PlaceSettings`] tell the volume how to use a backend.
//! [`PlaceOptions`] change the backend's own behaviour, and are passed to it when it is opened.
//! In both names, a *place* is a backend.

use std::time::Duration;

use cairnfs_base::types::ByteSize;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::input::number::parse_amount;
use cairnfs_base::types::input::timetable::Timetable;
use serde::{Deserialize, Serialize};
use url::Url;

use super::backend::{Capabilities, Layout};
use super::error::{BackendError, ErrorKind};

/// The error for a URL or path that contains a control character.
pub(super) const CONTROL_CHARACTER: &str =
    "a backend URL or path cannot contain a newline or another control character";
/// Default for `alarm=`, in bytes.
const DEFAULT_ALARM_BYTES: u64 = 100_000_000_000;
/// Default for `priority=`, which orders backends under `strategy=priority`.
const DEFAULT_PRIORITY: u32 = 100;
/// Upper limit for `gather=`. A file has one replica fewer while its upload is delayed.
const GATHER_MAX: Duration = Duration::from_hours(1);

/// The range of `parallel=`.
const MIN_PARALLEL: usize = 2;
const MAX_PARALLEL: usize = 64;
/// The number of concurrent puts that a backend is assumed to handle well.
const DEFAULT_PARALLEL_PUTS: usize = 4;
/// The longest label or failure domain.
const MAX_NAME_CHARS: usize = 64;
/// Prices are per decimal gigabyte.
const BYTES_PER_GB: u128 = 1_000_000_000;
const MICROS_PER_UNIT: u64 = 1_000_000;
const DECIMAL_PLACES: usize = 6;

/// An amount of money in millionths of the user's currency unit.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Micros(pub u64);

/// A backend's prices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Price {
    /// Price of storing 10^9 bytes for one month.
    pub gb_month: Micros,
    /// Price of downloading 10^9 bytes.
    pub gb_out: Micros,
    /// Price of one request.
    pub request: Micros,
}

/// Settings that control how a volume uses a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaceSettings {
    /// `tier=`: the tier by which policies select this backend.
    pub tier: Option<String>,
    /// `host=`: the machine. Defaults to this machine for directories, and to the server's host
    /// otherwise.
    pub host: Option<String>,
    /// `site=`: the building or region.
    pub site: Option<String>,
    /// `provider=`: the company that operates the storage.
    pub provider: Option<String>,
    /// `priority=`: lower values are preferred.
    pub priority: u32,
    /// `price_gb_month=`, `price_gb_out=`, `price_request=`.
    pub price: Price,
    /// `alarm=`: usage in bytes that raises an alert. Uploads continue.
    pub alarm_bytes: u64,
    /// `stop=`: usage in bytes at which the backend stops accepting new replicas.
    pub stop_bytes: Option<u64>,
    /// `bandwidth=`: upload limit in bytes per second. For a timetable, this is the limit that was
    /// in effect when the URL was read.
    pub bandwidth: Option<u64>,
    /// `requests=`: maximum requests per second.
    pub requests: Option<u32>,
    /// `parallel=`: number of batches uploaded concurrently.
    pub parallel: Option<usize>,
    /// `gather=`: how long background uploads of small files are delayed so that they can share an
    /// object. `None` selects the default for the backend kind.
    pub gather: Option<Duration>,
    /// `collect=0` disables garbage collection, for backends shared with other writers.
    pub collect: bool,
    /// `scrub=`: how replicas are periodically verified.
    pub scrub: Scrub,
}

/// Options passed to every backend kind when it is opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlaceOptions {
    /// Overrides the detected failure domain (device or bucket).
    pub domain: Option<String>,
    /// Maximum bytes of block data to store.
    pub capacity: Option<u64>,
    /// Rejects all writes.
    pub read_only: bool,
    /// `as_is=1`: reads blocks and archives written by other tools, in place.
    pub as_is: bool,
}

impl PlaceOptions {
    /// Returns the failure domain set in the URL, or `detected` if there is none.
    pub(super) fn domain_or(&self, detected: &str) -> String {
        match &self.domain {
            Some(name) => format!("domain:{name}"),
            None => detected.to_owned(),
        }
    }

    /// Returns the capabilities of durable storage with one object per block, whose failure domain
    /// is `domain` unless the URL sets one. Each kind overrides what differs.
    pub(super) fn capabilities(&self, domain: &str) -> Capabilities {
        Capabilities {
            layout: Layout::Blocks,
            range_reads: true,
            list: true,
            delete: true,
            verifies: false,
            durable: true,
            read_only: self.read_only,
            failure_domain: self.domain_or(domain),
            parallel_puts: DEFAULT_PARALLEL_PUTS,
        }
    }

    /// Checks that the URL allows writes.
    ///
    /// # Errors
    /// `ReadOnly` if the URL sets `read_only=1`.
    pub(super) fn refuse_writes(&self, location: &str) -> Result<(), BackendError> {
        if !self.read_only {
            return Ok(());
        }
        let message = format!("{location} is read-only: its URL has `read_only=1`");
        Err(BackendError::new(ErrorKind::ReadOnly, message))
    }
}

/// The method by which periodic scrubbing verifies replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Scrub {
    /// Every byte is read back.
    #[default]
    Full,
    /// Checks that every block is present, and reads back only as much as a monthly budget allows.
    /// Intended for backends that charge for downloads.
    Audit,
}

impl Default for PlaceSettings {
    fn default() -> Self {
        Self {
            tier: None,
            host: None,
            site: None,
            provider: None,
            priority: DEFAULT_PRIORITY,
            price: Price::default(),
            alarm_bytes: DEFAULT_ALARM_BYTES,
            stop_bytes: None,
            bandwidth: None,
            requests: None,
            parallel: None,
            gather: None,
            collect: true,
            scrub: Scrub::Full,
        }
    }
}

impl Price {
    /// Returns the cost of storing `bytes` for one month.
    #[must_use]
    pub fn of_month(&self, bytes: u64) -> Micros {
        let micros = u128::from(self.gb_month.0) * u128::from(bytes) / BYTES_PER_GB;
        Micros(u64::try_from(micros).unwrap_or(u64::MAX))
    }

    /// Returns the cost of downloading `bytes_out` and making `requests` requests.
    #[must_use]
    pub fn of_use(&self, bytes_out: u64, requests: u64) -> Micros {
        let download_cost = u128::from(self.gb_out.0) * u128::from(bytes_out) / BYTES_PER_GB;
        let request_cost = u128::from(self.request.0) * u128::from(requests);
        Micros(u64::try_from(download_cost.saturating_add(request_cost)).unwrap_or(u64::MAX))
    }
}

impl Micros {
    /// Parses a decimal such as `0.023`. Returns `None` if it is malformed or has more than six
    /// decimal places.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
        let is_well_formed = is_digits(whole) && (!text.contains('.') || is_digits(fraction));
        if !is_well_formed || fraction.len() > DECIMAL_PLACES {
            return None;
        }

        // Padding with zeros on the right turns the fraction into millionths.
        let fraction_micros: u64 = format!("{fraction:0<DECIMAL_PLACES$}").parse().ok()?;
        let whole_micros = whole.parse::<u64>().ok()?.checked_mul(MICROS_PER_UNIT)?;
        Some(Self(whole_micros.checked_add(fraction_micros)?))
    }
}

impl std::fmt::Display for Micros {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.0 / MICROS_PER_UNIT)?;
        let padded = format!("{:0DECIMAL_PLACES$}", self.0 % MICROS_PER_UNIT);
        let fraction = padded.trim_end_matches('0');
        if fraction.is_empty() { Ok(()) } else { write!(f, ".{fraction}") }
    }
}

/// Returns whether `value` has 1 to 64 characters from letters, digits and `-_.:/`.
pub(super) fn is_name(value: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
    !value.is_empty() && value.len() <= MAX_NAME_CHARS && value.chars().all(is_allowed)
}

/// Parses a boolean setting, which must be `1` or `0`.
pub(crate) fn flag(key: &str, value: &str) -> Result<bool> {
    match value {
        "0" | "1" => Ok(value == "1"),
        _ => Err(usage(format!("{key}={value}: write 1 or 0"))),
    }
}

/// Parses an unsigned integer that is not 0, which is the default value of `T`.
fn parse_positive<T: std::str::FromStr + PartialEq + Default>(key: &str, value: &str) -> Result<T> {
    match value.parse() {
        Ok(number) if number != T::default() => Ok(number),
        _ => Err(usage(format!("{key}={value}: write a number above 0"))),
    }
}

/// Parses a placement label. A tier cannot contain `/` or `:`.
fn parse_label(key: &str, value: &str) -> Result<String> {
    if !is_name(value) || (key == "tier" && value.contains(['/', ':'])) {
        return Err(usage(format!("{key}= must consist of letters, digits and -_.")));
    }
    Ok(value.to_owned())
}

fn parse_price(key: &str, value: &str) -> Result<Micros> {
    parse_amount(value).map(Micros).map_err(|error| usage(format!("{key}: {error}")))
}

/// Parses a usage threshold in bytes, which must not be 0.
fn parse_threshold(key: &str, value: &str) -> Result<u64> {
    match value.parse::<ByteSize>() {
        Ok(ByteSize(0)) => Err(usage(format!("{key}=0 would block all requests"))),
        Ok(ByteSize(bytes)) => Ok(bytes),
        Err(error) => Err(usage(format!("{key}: {error}"))),
    }
}

fn parse_scrub(value: &str) -> Result<Scrub> {
    match value {
        "full" => Ok(Scrub::Full),
        "audit" => Ok(Scrub::Audit),
        _ => Err(usage(format!("scrub={value}: write full or audit"))),
    }
}

/// Parses a timetable, and returns the upload limit that it sets now.
fn parse_bandwidth(value: &str) -> Result<Option<u64>> {
    match value.parse::<Timetable>() {
        Ok(timetable) => Ok(timetable.now().upload),
        Err(error) => Err(usage(format!("bandwidth: {error}"))),
    }
}

fn parse_gather(value: &str) -> Result<Duration> {
    let delay = parse_duration(value).map_err(|error| usage(format!("gather: {error}")))?;
    if delay > GATHER_MAX {
        return Err(usage(format!("gather={value}: write a time such as 500ms, at most 1h")));
    }
    Ok(delay)
}

/// Parses the number of concurrent uploads. The value 1 is raised to 2.
fn parse_parallel(value: &str) -> Result<usize> {
    let uploads: usize = parse_positive("parallel", value)?;
    if uploads > MAX_PARALLEL {
        return Err(usage(format!(
            "parallel={value}: write a number from {MIN_PARALLEL} to {MAX_PARALLEL}"
        )));
    }
    Ok(uploads.max(MIN_PARALLEL))
}

impl PlaceSettings {
    /// The host, site and provider of this machine, and of a backend that names no others.
    pub const THIS_HOST: &str = "this-host";

    /// Returns whether the backend is on another host, by its URL or by `host=`.
    pub fn is_off_machine(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host != Self::THIS_HOST)
    }

    /// Applies a URL parameter. Returns `None` if `key` is not one of these settings.
    pub(super) fn set(&mut self, key: &str, value: &str) -> Option<Result<()>> {
        Some(match key {
            "collect" => flag(key, value).map(|collect| self.collect = collect),
            "scrub" => parse_scrub(value).map(|scrub| self.scrub = scrub),
            "tier" => parse_label(key, value).map(|label| self.tier = Some(label)),
            "host" => parse_label(key, value).map(|label| self.host = Some(label)),
            "site" => parse_label(key, value).map(|label| self.site = Some(label)),
            "provider" => parse_label(key, value).map(|label| self.provider = Some(label)),
            "price_gb_month" => parse_price(key, value).map(|price| self.price.gb_month = price),
            "price_gb_out" => parse_price(key, value).map(|price| self.price.gb_out = price),
            "price_request" => parse_price(key, value).map(|price| self.price.request = price),
            "alarm" => parse_threshold(key, value).map(|bytes| self.alarm_bytes = bytes),
            "stop" => parse_threshold(key, value).map(|bytes| self.stop_bytes = Some(bytes)),
            "bandwidth" => parse_bandwidth(value).map(|limit| self.bandwidth = limit),
            "priority" => parse_positive(key, value).map(|priority| self.priority = priority),
            "gather" => parse_gather(value).map(|delay| self.gather = Some(delay)),
            "requests" => parse_positive(key, value).map(|limit| self.requests = Some(limit)),
            "parallel" => parse_parallel(value).map(|uploads| self.parallel = Some(uploads)),
            _ => return None,
        })
    }

    /// Defaults host, site and provider to the remote `host`, so that a remote backend does not
    /// share them with this machine. Explicit settings are kept.
    #[must_use]
    pub(super) fn with_default_host(mut self, host: Option<String>) -> Self {
        let Some(host) = host else { return self };
        for name in [&mut self.host, &mut self.site, &mut self.provider] {
            name.get_or_insert_with(|| host.clone());
        }
        self
    }

    /// Reads the settings from a URL that was validated when it was added. Invalid values are
    /// logged and ignored.
    pub(super) fn from_url(url: &Url) -> Self {
        let mut settings = Self::default();
        for (key, value) in url.query_pairs() {
            if let Some(Err(reason)) = settings.set(&key, &value) {
                tracing::warn!(%reason, "ignoring an invalid backend setting");
            }
        }
        settings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn money_is_read_and_written_without_rounding() {
        for (text, micros) in [("0", 0), ("0.023", 23_000), ("12", 12_000_000), ("1.5", 1_500_000)]
        {
            assert_eq!(Micros::parse(text), Some(Micros(micros)));
            assert_eq!(Micros(micros).to_string(), text);
        }
        for bad in ["", ".", "1.", ".5", "-1", "1e3", "0.1234567", "99999999999999999999"] {
            assert_eq!(Micros::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn settings_are_taken_from_a_url_and_wrong_ones_say_what_to_write() {
        let url =
            "file:///x?tier=cloud&site=zurich&price_gb_month=0.023&bandwidth=10MiB&parallel=1";
        let settings = PlaceSettings::from_url(&url.parse().unwrap());
        assert_eq!(settings.tier.as_deref(), Some("cloud"));
        assert_eq!(settings.price.gb_month, Micros(23_000));
        assert_eq!((settings.bandwidth, settings.parallel), (Some(10 << 20), Some(2)));
        assert_eq!((settings.alarm_bytes, settings.stop_bytes), (100_000_000_000, None));

        let stops = PlaceSettings::from_url(&"file:///x?stop=2GB&alarm=1GB".parse().unwrap());
        assert_eq!((stops.alarm_bytes, stops.stop_bytes), (1_000_000_000, Some(2_000_000_000)));

        for (key, value) in [
            ("tier", "a/b"),
            ("alarm", "0"),
            ("priority", "x"),
            ("price_request", "free"),
            ("scrub", "x"),
        ] {
            let error = PlaceSettings::default().set(key, value).unwrap().unwrap_err();
            assert!(error.to_string().starts_with(key), "{error}");
        }
        assert!(PlaceSettings::default().set("colour", "red").is_none());
    }
}
