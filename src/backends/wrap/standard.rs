//! The standard stack of wrappers around a backend.

use std::sync::Arc;

use super::around::Wrapped;
use super::credentials::CredentialCheck;
use super::download_limit::DownloadLimit;
use super::limit::Limit;
use super::metered::Metered;
use super::retry::Retry;
use super::timeout::Timeout;
use crate::backend::Backend;
use crate::registry::table::kind_named;
use crate::settings::PlaceSettings;
use crate::spec::BackendSpec;

/// How many writes of journal records and names may run in addition to the usual limit, so that
/// they do not queue behind transfers.
const URGENT_CALLS: usize = 2;

/// Like [`standard`], with the download limit of the URL.
pub fn for_spec(
    inner: Arc<dyn Backend>,
    call_deadline: std::time::Duration,
    spec: &BackendSpec,
) -> Arc<dyn Backend> {
    let backend = standard(inner, call_deadline, &spec.settings());
    let timetable = spec.timetable();
    if timetable.ever_limits_downloads() {
        Arc::new(Wrapped::new(backend, DownloadLimit::new(timetable)))
    } else {
        backend
    }
}

/// Wraps a newly opened backend in the standard middleware.
///
/// The timeout is inside the limiter, so that time spent queueing is not mistaken for a slow
/// backend. `bandwidth=` is not applied here: `replication` limits the uploads of file content and
/// of the journal, so checkpoints are never throttled.
pub fn standard(
    inner: Arc<dyn Backend>,
    call_deadline: std::time::Duration,
    settings: &PlaceSettings,
) -> Arc<dyn Backend> {
    let max_calls = inner.capabilities().parallel_puts.max(1) * 2;
    let kind = inner.kind();
    let confirmation_time = kind_named(kind).map(|kind| kind.confirmation_time).unwrap_or_default();
    let timeout = Timeout::new(call_deadline).with_confirmation_time(confirmation_time);
    // Each layer wraps the previous one, so the innermost comes first.
    let timed = Arc::new(Wrapped::new(inner, timeout));
    let check = CredentialCheck(Arc::clone(&timed) as Arc<dyn Backend>);
    let checked = Arc::new(Wrapped::new(timed, check));
    let mut limit = Limit::new(max_calls).with_urgent_calls(URGENT_CALLS);
    if let Some(requests) = settings.requests {
        limit = limit.requests_per_second(requests);
    }

    let limited = Arc::new(Wrapped::new(checked, limit));
    let retried = Arc::new(Wrapped::new(limited, Retry::default()));
    Arc::new(Wrapped::new(retried, Metered::new(kind)))
}
