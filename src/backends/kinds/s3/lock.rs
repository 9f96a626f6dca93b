//! S3 Object Lock: sets a retention date on each new object, and renews it on the existing ones.
//!
//! Checkpoints share old packs, so an object must stay locked for as long as it is in use. Each gets
//! a quarter more than `lock=` asks for, and all are renewed before that quarter has passed.
//!
//! opendal has no retention options, and their headers must be signed. With `lock=`, requests are
//! therefore signed here.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use data_encoding::BASE64;
use futures_util::TryStreamExt;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderValue, Method, Request, Response};
use md5::{Digest, Md5};
use opendal::raw::percent_encode_path;
use opendal::{
    Buffer, Error, ErrorKind, HttpBody, HttpTransport, HttpTransporter, OperationContext, Operator,
    Result,
};
use parking_lot::Mutex;
use reqsign_aws_v4::{Credential, RequestSigner};
use reqsign_core::{Context, OsEnv, Signer};
use serde::{Deserialize, Serialize};
use tokio::task::AbortHandle;

use super::credentials::Credentials;
use crate::backends::kinds::object::Extension;
use crate::backends::kinds::object::error::{element, explain, status_of};
use crate::backends::kinds::object::transport::Transport;
use crate::backends::notice::{Notices, Topic};
use crate::backends::pacing::{request_rate, with_request_rate};
use crate::runtime::progress::unless_stalled;
use crate::types::Timestamp;

/// The object that records the last complete renewal. Like all of `tmp`, it is not locked.
const LAST_RENEWAL: &str = "tmp/lock-renewal";
/// How often [`LAST_RENEWAL`] is read, and a failed renewal is repeated.
const CHECK_INTERVAL: Duration = Duration::from_mins(30);
const REQUEST_DEADLINE: Duration = Duration::from_mins(2);
const CONCURRENCY: usize = 8;

/// The values of `lock=` and `lock_mode=`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lock {
    pub period: Duration,
    pub mode: &'static str,
}

impl Lock {
    fn retain_until(self) -> SystemTime {
        SystemTime::now() + self.period + self.period / 4
    }
}

fn date(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}

fn unsent(cause: impl std::error::Error + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Unexpected, "cannot build or sign the request").set_source(cause)
}

/// Signs requests, after adding the retention headers to uploads.
#[derive(Clone)]
pub(super) struct LockingTransport {
    inner: Transport,
    signer: Signer<Credential>,
    lock: Lock,
    /// The URL of the backend's prefix, with a slash at its end.
    root: String,
}

impl LockingTransport {
    pub fn new(
        inner: Transport,
        (credentials, region): (Credentials, &str),
        lock: Lock,
        root: String,
    ) -> Self {
        let context = Context::new().with_env(OsEnv);
        let context = context.with_http_send(HttpTransporter::new(inner.clone()));
        let signer = Signer::new(context, credentials, RequestSigner::new("s3", region));
        Self { inner, signer, lock, root }
    }

    /// Returns `operator`, which must not sign, with its requests sent through this transport.
    pub fn serve(&self, operator: Operator) -> Operator {
        let transporter = HttpTransporter::new(self.clone());
        operator.with_context(OperationContext::new().with_http_transport(transporter))
    }

    async fn retention(&self, method: Method, key: &str, body: String) -> Result<Buffer> {
        let url = format!("{}{}?retention", self.root, percent_encode_path(key));
        let request = Request::builder().method(method).uri(url).header(CONTENT_LENGTH, body.len());
        let request = request.body(Buffer::from(body)).map_err(unsent)?;
        in_time(async { self.fetch(request).await?.into_body().to_buffer().await }).await
    }

    async fn renew(&self, key: &str) -> Result<()> {
        let until = self.lock.retain_until();
        let body = format!(
            "<Retention xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><Mode>{}</Mode>\
             <RetainUntilDate>{}</RetainUntilDate></Retention>",
            self.lock.mode,
            date(until)
        );
        let Err(error) = self.retention(Method::PUT, key, body).await else { return Ok(()) };
        match status_of(&error) {
            // The object was deleted after the listing.
            Some(404 | 405) => Ok(()),
            // A lock cannot be shortened, so this is the response after `lock=` was lowered.
            Some(400 | 403) if self.is_locked_until(key, until).await => Ok(()),
            _ => Err(error),
        }
    }

    async fn is_locked_until(&self, key: &str, wanted: SystemTime) -> bool {
        let Ok(body) = self.retention(Method::GET, key, String::new()).await else { return false };
        let until = element(&String::from_utf8_lossy(&body.to_vec()), "RetainUntilDate");
        until.and_then(|text| humantime::parse_rfc3339(&text).ok()).is_some_and(|at| at >= wanted)
    }
}

impl HttpTransport for LockingTransport {
    async fn fetch(&self, request: Request<Buffer>) -> Result<Response<HttpBody>> {
        let (mut parts, body) = request.into_parts();
        let value = |text: String| HeaderValue::try_from(text).map_err(unsent);
        if parts.method == Method::PUT {
            if !parts.headers.contains_key("x-amz-checksum-crc32c") {
                let digest = BASE64.encode(&Md5::digest(body.to_bytes()));
                parts.headers.insert("content-md5", value(digest)?);
            }
            let path = parts.uri.path();
            let is_scratch = path.ends_with("/tmp/probe") || path.ends_with(LAST_RENEWAL);
            if parts.uri.query().is_none() && !is_scratch {
                let until = value(date(self.lock.retain_until()))?;
                parts.headers.insert("x-amz-object-lock-retain-until-date", until);
                let mode = HeaderValue::from_static(self.lock.mode);
                parts.headers.insert("x-amz-object-lock-mode", mode);
            }
        }
        self.signer.sign(&mut parts, None).await.map_err(unsent)?;
        parts.headers.remove(HOST);
        self.inner.fetch(Request::from_parts(parts, body)).await
    }
}

async fn in_time<T>(request: impl Future<Output = Result<T>>) -> Result<T> {
    let late = || Err(Error::new(ErrorKind::Unexpected, "the request timed out"));
    unless_stalled(REQUEST_DEADLINE, None, request).await.unwrap_or_else(late)
}

/// The contents of [`LAST_RENEWAL`], in seconds.
#[derive(Serialize, Deserialize)]
struct LastRenewal {
    started: i64,
    period: u64,
}

impl LastRenewal {
    /// Returns whether this earlier renewal makes `next` unnecessary.
    fn covers(&self, next: &Self) -> bool {
        let age = u64::try_from(next.started.saturating_sub(self.started));
        self.period >= next.period && age.is_ok_and(|age| age < self.period / 6)
    }
}

/// Renews the locks in a background task, which ends with the backend.
pub(super) struct Renewal {
    transport: LockingTransport,
    operator: Operator,
    location: String,
    notices: Arc<Notices>,
    last_check: Mutex<Option<(Instant, AbortHandle)>>,
}

impl Renewal {
    pub fn new(transport: LockingTransport, operator: Operator, location: String) -> Self {
        let notices = Arc::clone(&transport.inner.notices);
        Self { transport, operator, location, notices, last_check: Mutex::default() }
    }
}

impl Drop for Renewal {
    fn drop(&mut self) {
        if let Some((_, task)) = self.last_check.get_mut() {
            task.abort();
        }
    }
}

#[async_trait]
impl Extension for Renewal {
    async fn room(&self, _: &OperationContext) -> Result<(Option<u64>, Option<u64>)> {
        let mut last = self.last_check.lock();
        if last
            .as_ref()
            .is_none_or(|(at, task)| task.is_finished() && at.elapsed() > CHECK_INTERVAL)
        {
            let (transport, operator) = (self.transport.clone(), self.operator.clone());
            let (location, notices) = (self.location.clone(), Arc::clone(&self.notices));
            let task = tokio::spawn(with_request_rate(request_rate(), async move {
                let failure = renew_if_due(&transport, &operator).await.err();
                let failure = failure.map(|error| explain(&location, "renew the locks in", error));
                notices.set(Topic::LockRenewal, failure.map(|error| error.message));
            }));
            *last = Some((Instant::now(), task.abort_handle()));
        }
        Ok((None, None))
    }
}

async fn renew_if_due(transport: &LockingTransport, operator: &Operator) -> Result<()> {
    let started = Timestamp::from_system(SystemTime::now()).seconds;
    let this = LastRenewal { started, period: transport.lock.period.as_secs() };
    let last = match in_time(operator.read(LAST_RENEWAL)).await {
        Ok(text) => serde_json::from_slice::<LastRenewal>(&text.to_vec()).ok(),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => return Err(error),
    };
    if last.is_some_and(|last| last.covers(&this)) {
        return Ok(());
    }
    let lister = in_time(operator.lister_with("").recursive(true).into_future()).await?;
    let entries = futures_util::stream::try_unfold(lister, |mut lister| async move {
        Ok::<_, Error>(in_time(lister.try_next()).await?.map(|entry| (entry, lister)))
    });
    let renew = |entry: opendal::Entry| async move {
        let key = entry.path();
        if key.starts_with("tmp/") || key.ends_with('/') {
            return Ok(());
        }
        // One transient error must not restart a renewal of many objects.
        match transport.renew(key).await {
            Err(_) => {
                tokio::time::sleep(Duration::from_secs(2)).await;
                transport.renew(key).await
            }
            renewed => renewed,
        }
    };
    entries.try_for_each_concurrent(CONCURRENCY, renew).await?;
    let text = serde_json::to_vec(&this).map_err(unsent)?;
    in_time(operator.write(LAST_RENEWAL, text)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_before_the_extra_quarter_has_passed() {
        let at = |day: i64, days: u64| LastRenewal { started: day * 86_400, period: days * 86_400 };
        assert!(at(100, 30).covers(&at(104, 30)) && at(100, 30).covers(&at(104, 7)));
        assert!(!at(100, 30).covers(&at(105, 30)));
        assert!(!at(100, 30).covers(&at(100, 60)), "a longer lock applies at once");
        assert!(!at(100, 30).covers(&at(99, 30)), "a date in the future is not trusted");
    }
}
