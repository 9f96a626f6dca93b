//! Tells the user what a new backend will cost, in money and in latency.
//!
//! The cost covers storage, requests, and the downloads of the scrub. A backend's *scrub budget*
//! limits those downloads per month.

use std::time::{Duration, Instant};

use cairnfs_backends::{BackendSpec, Micros, Price};
use cairnfs_base::types::{ByteSize, grouped};
use cairnfs_replication::{Level, WaitOn};
use cairnfs_volume::Volume;

/// A round trip of this length or more is slow: if each `close` waits for one, at most 100 files
/// can be copied per second.
const HIGH_LATENCY: Duration = Duration::from_millis(10);
const PROBE_DEADLINE: Duration = Duration::from_secs(2);
/// The size that a forecast assumes for a nearly empty volume: one below a hundredth of this size.
const EXAMPLE_BYTES: u64 = 100 << 30;
const DAYS_PER_MONTH: u64 = 30;
/// The number of requests that an idle mount sends to a bucket in a month. `scripts/bench traffic`
/// measures the daily number in its row `idle`.
const IDLE_REQUESTS_PER_MONTH: u64 = DAYS_PER_MONTH * 1900;
/// The number of requests for an isolated change, which needs a metadata checkpoint of its own.
/// Files that change in quick succession share a checkpoint, and are counted as one request each.
const REQUESTS_PER_SEPARATE_CHANGE: u64 = 20;
/// Number of requests that measure the latency. The fastest one counts.
const LATENCY_PROBES: u32 = 3;
const MICROS_PER_CENT: u64 = 10_000;

/// Returns the notes that are shown when a backend is added: its costs, its latency, and warnings.
pub(super) fn notes_for_new_backend(volume: &Volume, spec: &BackendSpec) -> Vec<String> {
    let scrub_days = volume.runtime_settings.read().replication.scrub_days;
    let cost = describe_cost(spec, volume.namespace.stats().bytes, scrub_days);
    let notices = volume.registry.notices().into_iter().filter(|(id, _)| *id == spec.id);
    let warnings = notices.map(|(_, notice)| format!("warning: {notice}"));
    cost.into_iter()
        .chain(spec.fees())
        .chain(latency_advice(volume, spec))
        .chain(warnings)
        .collect()
}

/// Forecasts the monthly cost of a backend, or its monthly use if it has a scrub budget but no
/// price.
fn describe_cost(spec: &BackendSpec, volume_bytes: u64, scrub_days: u64) -> Option<String> {
    let price = spec.settings().price;
    let budget = spec.scrub_budget();
    let id = &spec.id;
    let is_example = volume_bytes < EXAMPLE_BYTES / 100;
    let bytes = if is_example { EXAMPLE_BYTES } else { volume_bytes };
    let basis = if is_example { "for example" } else { "the whole volume" };

    // The scrub reads every copy back once in `scrub_days`, up to the backend's budget.
    let scrubbed =
        (bytes.saturating_mul(DAYS_PER_MONTH) / scrub_days.max(1)).min(budget.unwrap_or(u64::MAX));
    let usage = format!(
        "{} stored ({basis}) and up to {} downloaded by the scrub",
        ByteSize(bytes),
        ByteSize(scrubbed)
    );

    let has_price = price != Price::default();
    if !has_price && budget.is_none() {
        return None;
    }
    if !has_price {
        return Some(format!(
            "expected use per month: {usage}; to track the cost, run `cairn backend set {id} \
             price_gb_month=PRICE price_gb_out=PRICE price_request=PRICE`"
        ));
    }

    let Micros(use_cost) = price.of_use(scrubbed, IDLE_REQUESTS_PER_MONTH);
    let Micros(storage_cost) = price.of_month(bytes);
    let cents = storage_cost.saturating_add(use_cost).div_ceil(MICROS_PER_CENT);
    let in_series = price.of_use(0, 1000);
    let separate = price.of_use(0, 1000 * REQUESTS_PER_SEPARATE_CHANGE);
    let requests = (in_series != Micros(0)).then(|| {
        format!(
            ", and the {} requests of an idle mount; plus {in_series} per 1,000 files closed or synced \
             in a series, or {separate} if they are minutes apart",
            grouped(IDLE_REQUESTS_PER_MONTH)
        )
    });

    Some(format!(
        "expected cost per month: {}.{:02} for {usage}{}",
        cents / 100,
        cents % 100,
        requests.unwrap_or_default()
    ))
}

/// Measures the backend's round trip. Returns advice if it is slow, and the policy makes `close`
/// wait for it.
fn latency_advice(volume: &Volume, spec: &BackendSpec) -> Option<String> {
    let policy = volume.replicator.policies().base();
    if policy.wait_on == WaitOn::Fsync
        || matches!(policy.level, Level::LocalDurability | Level::Progressive)
    {
        return None;
    }

    let backend = volume.registry.get(&spec.id)?;
    // A failed request gives no advice; the backend's health check reports it.
    let time_request = |_| {
        let start = Instant::now();
        let response = volume.bridge.wait(PROBE_DEADLINE, backend.usage()).ok()?;
        response.is_ok().then(|| start.elapsed())
    };
    let fastest = (0..LATENCY_PROBES).map_while(time_request).min()?;
    if fastest < HIGH_LATENCY {
        return None;
    }

    let millis = fastest.as_millis();
    Some(format!(
        "a request to this backend takes {millis} ms, so copying 1,000 files takes about {millis} s \
         if each `close` waits for it; with `wait_on=fsync` in the policy, closed files are \
         replicated in the background"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_counts_storage_and_the_scrub() {
        let of = |url: &str| {
            describe_cost(&BackendSpec::parse(url, &[]).unwrap(), 1_000_000_000_000, 30)
        };
        let priced = "s3://bucket/p?region=us-east-1&price_gb_month=0.02&price_gb_out=0.1";
        assert!(of(priced).unwrap().contains("month: 21.08 for"));
        assert!(of(&format!("{priced}&scrub=full")).unwrap().contains("month: 120.00 for"));
        assert!(of("s3://bucket/p?region=us-east-1").unwrap().contains("price_gb_month=PRICE"));
        assert_eq!(of("file:///disk"), None);
    }

    #[test]
    fn cost_counts_idle_requests_and_those_of_separate_changes() {
        let spec = BackendSpec::parse("s3://bucket/p?region=us-east-1&price_request=0.001", &[]);
        let text = describe_cost(&spec.unwrap(), 0, 30).unwrap();
        assert!(text.contains("month: 57.00 for"), "{text}");
        assert!(text.contains(&format!("or {} if", Micros(20_000_000))), "{text}");
    }
}
