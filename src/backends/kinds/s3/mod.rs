//! The S3 kind: parses `s3://bucket/prefix?endpoint=&region=&...` and builds its operators.
//!
//! Each store has one operator for blocks, which applies `storage_class=`, and one for small,
//! frequently accessed objects.
//!
//! The URL never contains secrets; `credentials` finds them. `lock` protects objects from deletion
//! with S3 Object Lock, and `versions` reads the protected versions after a deletion.

mod credentials;
pub(crate) mod descriptor;
mod lock;
mod versions;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cairnfs_base::types::Timestamp;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::parse_duration;
use cairnfs_base::types::input::time::{parse_time, rfc3339};
use opendal::Operator;
use opendal::raw::percent_encode_path;
use opendal::services::S3;
use reqsign_core::ProvideCredentialChain;
use url::Url;

use self::credentials::{Credentials, Keys};
use self::lock::{BucketLock, Lock, LockingTransport, Renewal};
use self::versions::PastVersions;
use super::object::adapter::store_of;
use super::object::open::open_store;
use super::object::settings::{CommonSettings, endpoint, flag, is_plain, object_store_config};
use super::object::transport::Transport;
use super::object::{Description, Store};
use super::object_lock::{LockSettings, ObjectLock, Renewed};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::http::client;
use crate::notice::Topic;
use crate::registry::config::{BackendConfig, OpenContext};

/// Describes the credentials that `auth=` must supply, for error messages.
pub(crate) const AUTH_HELP: &str = "the lines AWS_ACCESS_KEY_ID=... and \
    AWS_SECRET_ACCESS_KEY=... (or set them in the environment, or write profile=NAME)";

/// The infrequent-access classes bill a smaller object at this size.
const MIN_BILLED_BYTES: u64 = 128 << 10;

/// Storage classes that allow immediate reads. Archive classes are excluded, because their objects
/// must be restored hours before a file can be read.
const STORAGE_CLASSES: [&str; 8] = [
    "STANDARD",
    "STANDARD_IA",
    "ONEZONE_IA",
    "INTELLIGENT_TIERING",
    "GLACIER_IR",
    "REDUCED_REDUNDANCY",
    "OUTPOSTS",
    "SNOW",
];

/// The valid values of `lock=`. A lock cannot be undone, so a typing error must not last a century.
const LOCK_PERIODS: RangeInclusive<Duration> =
    Duration::from_hours(24)..=Duration::from_hours(3660 * 24);

/// Bucket addressing style.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Style {
    /// `https://endpoint/bucket/key`.
    Path,
    /// `https://bucket.endpoint/key`.
    Virtual,
}

/// The checksum that the store uses to verify an upload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Checksum {
    Crc32c,
    Md5,
    None,
}

/// Whether a store is opened for writing. Only a writable store locks its objects.
#[derive(Clone, Copy)]
enum Access {
    ReadOnly,
    ReadWrite,
}

/// A store, with the handle that tests and renews its locks.
struct LockableStore {
    store: Store,
    /// `None` for a read-only store, and for a URL without `lock=`.
    lock: Option<BucketLock>,
}

/// Settings parsed from the URL of an S3 backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct S3Settings {
    bucket: String,
    common: CommonSettings,
    region: Option<String>,
    style: Option<Style>,
    storage_class: Option<String>,
    /// The method of server-side encryption.
    sse: Option<String>,
    /// The KMS key for server-side encryption.
    sse_key: Option<String>,
    profile: Option<String>,
    checksum: Checksum,
    /// How long Object Lock protects an object after its last use.
    lock: Option<Duration>,
    lock_mode: Option<&'static str>,
    /// If set, the bucket is read as it was at this time.
    as_of: Option<Timestamp>,
}

impl S3Settings {
    /// Parses the bucket and prefix. Query parameters are applied with [`Self::set`].
    pub(crate) fn of(url: &Url) -> Result<Self> {
        client::refuse_credentials(url, AUTH_HELP)?;
        if url.port().is_some() {
            return Err(usage(
                "a bucket has no port: write s3://BUCKET/PREFIX?endpoint=http://HOST:PORT",
            ));
        }

        let bucket = url.host_str().unwrap_or_default();
        let is_valid_name = (3..=63).contains(&bucket.len())
            && is_plain(bucket, ".-_")
            && bucket.starts_with(|c: char| c.is_ascii_alphanumeric());
        if !is_valid_name {
            return Err(usage(format!(
                "`{bucket}` is not a valid bucket name (3 to 63 letters, digits and .-_): write \
                 s3://BUCKET/PREFIX"
            )));
        }

        if bucket.ends_with("--x-s3") {
            let reason = "directory buckets (S3 Express) are not supported because their listings \
                          are unordered: use another bucket";
            return Err(usage(reason));
        }

        Ok(Self {
            bucket: bucket.to_owned(),
            common: CommonSettings::of(url)?,
            region: None,
            style: None,
            storage_class: None,
            sse: None,
            sse_key: None,
            profile: None,
            checksum: Checksum::Crc32c,
            lock: None,
            lock_mode: None,
            as_of: None,
        })
    }

    fn style(&self) -> Style {
        // AWS is phasing out path style, while other stores rarely have a DNS name per bucket.
        let default = if self.common.endpoint.is_some() { Style::Path } else { Style::Virtual };
        self.style.unwrap_or(default)
    }

    /// Returns the store's host, with the port if it is not the default.
    pub(crate) fn host(&self) -> String {
        self.common.host(|| "s3.amazonaws.com".to_owned())
    }

    /// Returns a string that identifies the backend, independent of credentials and access
    /// settings.
    pub(crate) fn identity(&self) -> String {
        format!("s3://{}/{}/{}", self.host(), self.bucket, self.common.prefix)
    }

    fn is_aws(&self) -> bool {
        self.common.is_at(&[".amazonaws.com", ".amazonaws.com.cn"])
    }

    /// Returns `region=`, or else the region in the environment, or else a default for `endpoint=`.
    /// Without `endpoint=`, there is no default.
    fn region(&self) -> Result<String, BackendError> {
        let from_environment = || {
            let names = ["AWS_REGION", "AWS_DEFAULT_REGION"];
            names.iter().find_map(|name| std::env::var(name).ok()).filter(|name| !name.is_empty())
        };
        let default = || match &self.common.endpoint {
            Some(url) if url.host_str()?.ends_with(".r2.cloudflarestorage.com") => {
                Some("auto".to_owned())
            }
            Some(_) => Some("us-east-1".to_owned()),
            None => None,
        };

        self.region.clone().or_else(from_environment).or_else(default).ok_or_else(|| {
            let message = format!(
                "{} specifies no region: add region= (such as eu-central-1), or set AWS_REGION",
                self.identity()
            );
            BackendError::new(ErrorKind::Invalid, message)
        })
    }

    /// Formats the backend's location for display.
    fn location(&self) -> String {
        self.common.location("s3", &self.bucket, &self.host())
    }

    fn description(&self) -> Description {
        Description {
            kind: "s3",
            location: self.location(),
            container: "bucket and prefix",
            domain: format!("s3:{}/{}", self.host(), self.bucket),
        }
    }

    /// Checks that the bucket enforces Object Lock, if `lock=` is set. The test builds a separate
    /// store, so the backend does not reuse its connections.
    fn test_lock(&self, keys: Option<&Keys>, deadline: Duration) -> Result<(), BackendError> {
        if self.lock.is_none() {
            return Ok(());
        }
        let Some(lock) = self.store_and_lock(keys, Access::ReadWrite)?.lock else { return Ok(()) };
        client::block_on_open(&self.location(), deadline, move || async move { lock.test().await })
    }

    /// Builds the operators without sending any request. Only a writable store renews locks.
    fn store(&self, keys: Option<&Keys>, access: Access) -> Result<Store, BackendError> {
        let LockableStore { store, lock } = self.store_and_lock(keys, access)?;
        Ok(Store { extension: lock.map(|lock| Arc::new(Renewal::new(lock)) as _), ..store })
    }

    /// Builds the store, without lock renewal, and the handle for its locks. Sends no request.
    fn store_and_lock(
        &self,
        keys: Option<&Keys>,
        access: Access,
    ) -> Result<LockableStore, BackendError> {
        let region = self.region()?;
        let endpoint = self.endpoint_url(&region);

        let transport = Transport::open(self.common.ca.as_deref(), self.common.is_loopback())
            .map_err(|reason| BackendError::new(ErrorKind::Invalid, reason))?;
        let credentials = || Credentials::new(keys, self.profile.as_deref(), self.is_aws());
        let lock_period = match access {
            Access::ReadWrite => self.lock,
            Access::ReadOnly => None,
        };
        let locking = lock_period.map(|period| {
            let lock = Lock { period, mode: self.lock_mode.unwrap_or("COMPLIANCE") };
            let root = self.root_url(&endpoint);
            LockingTransport::new(transport.clone(), credentials(), &region, lock, root)
        });

        let build_operator = |class: Option<&str>| {
            let chain = ProvideCredentialChain::new().push(credentials());
            let mut builder = self.builder(&region, &endpoint).credential_provider_chain(chain);
            if let Some(class) = class {
                builder = builder.default_storage_class(class);
            }

            let operator = match &locking {
                // The locking transport signs each request itself, after adding its headers.
                Some(locking) => {
                    Operator::new(builder.skip_signature()).map(|operator| locking.serve(operator))
                }
                None => Operator::new(builder).map(|operator| transport.serve(operator)),
            };
            operator.map_err(|error| {
                let message = format!("{}: {}", self.location(), error.message());
                BackendError::new(ErrorKind::Invalid, message).caused_by(error)
            })
        };

        // Small metadata objects are accessed often, so only blocks use `storage_class=`.
        let default_class = None;
        let small = build_operator(default_class)?;
        let blocks = build_operator(self.storage_class.as_deref())?;
        let lock = locking.map(|locking| BucketLock::new(locking, small.clone(), self.location()));
        let store = Store {
            blocks,
            min_class_bytes: MIN_BILLED_BYTES,
            conditional: self.common.conditional,
            checksums: transport.checksums,
            sends_checksums: self.checksum != Checksum::None,
            ..Store::new(small, self.description(), transport.notices)
        };
        Ok(LockableStore { store, lock })
    }

    /// Returns the URL of the store without a trailing slash: `endpoint=`, or else that of AWS.
    fn endpoint_url(&self, region: &str) -> String {
        match &self.common.endpoint {
            Some(url) => url.as_str().trim_end_matches('/').to_owned(),
            None if region.starts_with("cn-") => format!("https://s3.{region}.amazonaws.com.cn"),
            None => format!("https://s3.{region}.amazonaws.com"),
        }
    }

    /// Returns the URL of the prefix, with a slash at its end.
    fn root_url(&self, endpoint: &str) -> String {
        let bucket = match self.style() {
            Style::Path => format!("{endpoint}/{}", self.bucket),
            Style::Virtual => endpoint.replacen("//", &format!("//{}.", self.bucket), 1),
        };
        let slash = if self.common.prefix.is_empty() { "" } else { "/" };
        format!("{bucket}/{}{slash}", percent_encode_path(&self.common.prefix))
    }

    fn past_versions(&self, keys: Option<&Keys>) -> Result<PastVersions, BackendError> {
        let as_of_ms = self.as_of.map(|time| time.as_nanos() / 1_000_000);
        Ok(PastVersions::new(self.store(keys, Access::ReadOnly)?.small, self.location(), as_of_ms))
    }

    /// Returns whether the backend must be read from past versions: either `as_of=` asks for that,
    /// or its objects were deleted and survive only as locked versions. May send requests.
    fn needs_past_versions(
        &self,
        keys: Option<&Keys>,
        deadline: Duration,
    ) -> Result<bool, BackendError> {
        if self.as_of.is_some() {
            return Ok(true);
        }
        if self.lock.is_none() {
            return Ok(false);
        }

        let versions = self.past_versions(keys)?;
        let check = move || async move { versions.is_marker_deleted().await };
        match client::block_on_open(&self.location(), deadline, check) {
            // The store cannot list versions. The Object Lock test reports that it is unsuitable.
            Err(error) if error.kind == ErrorKind::Unsupported => Ok(false),
            result => result,
        }
    }

    /// Builds the read-only store of past versions.
    fn past_versions_store(&self, keys: Option<&Keys>) -> Result<Store, BackendError> {
        let versions = Arc::new(self.past_versions(keys)?);
        let store = store_of(versions, self.description(), Arc::default())?;
        let text = match self.as_of {
            Some(time) => format!("it is read-only, and shows the bucket as of {}", rfc3339(time)),
            None => "its objects were deleted, and it is read from their locked versions".into(),
        };
        store.notices.raise(Topic::PastVersions, text);
        Ok(store)
    }

    /// Returns an opendal builder with the settings that both operators share.
    fn builder(&self, region: &str, endpoint: &str) -> S3 {
        let mut builder = S3::default()
            .bucket(&self.bucket)
            .root(&format!("/{}", self.common.prefix))
            .region(region)
            .endpoint(endpoint);
        if self.style() == Style::Virtual {
            builder = builder.enable_virtual_host_style();
        }

        match self.checksum {
            Checksum::Crc32c => builder = builder.checksum_algorithm("crc32c"),
            Checksum::Md5 => builder = builder.checksum_algorithm("md5"),
            Checksum::None => {}
        }

        if let Some(sse) = &self.sse {
            builder = builder.server_side_encryption(sse);
        }

        if let Some(key) = &self.sse_key {
            builder = builder.server_side_encryption_aws_kms_key_id(key);
        }

        if !self.is_aws() || self.common.auth.is_some() {
            builder = builder.disable_ec2_metadata();
        }

        if self.common.auth.is_some() {
            builder = builder.disable_config_load();
        }
        builder
    }

    /// Reads the keys from the `auth=` source, if one is set. Performs blocking I/O.
    fn keys(&self) -> Result<Option<Keys>, BackendError> {
        let Some(source) = &self.common.auth else { return Ok(None) };
        let denied = |reason: String| {
            let message = format!("{}: cannot load the auth= keys: {reason}", self.location());
            BackendError::new(ErrorKind::Denied, message)
        };

        let section = self.profile.as_deref().unwrap_or("default");
        let variables = source.read_named(section).map_err(denied)?;
        let mut missing = vec!["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"];
        missing.retain(|name| !variables.contains_key(&name.to_ascii_lowercase()));
        let incomplete = || denied(format!("{source} has no {}", missing.join(" and ")));
        Keys::of(variables).map(Some).ok_or_else(incomplete)
    }
}

fn parse_style(value: &str) -> Result<Style> {
    match value {
        "path" => Ok(Style::Path),
        "virtual" => Ok(Style::Virtual),
        _ => Err(usage(format!("style={value}: write path or virtual"))),
    }
}

fn parse_checksum(value: &str) -> Result<Checksum> {
    match value {
        "crc32c" => Ok(Checksum::Crc32c),
        "md5" => Ok(Checksum::Md5),
        "none" => Ok(Checksum::None),
        _ => Err(usage(format!("checksum={value}: write crc32c, md5 or none"))),
    }
}

fn parse_lock_period(value: &str) -> Result<Duration> {
    match parse_duration(value) {
        Ok(period) if LOCK_PERIODS.contains(&period) => Ok(period),
        _ => Err(usage(format!("lock={value}: write a time from 1d to 10y, such as 30d"))),
    }
}

/// Parses `lock_mode=` into the name that S3 uses for the mode.
fn parse_lock_mode(value: &str) -> Result<&'static str> {
    match value {
        "compliance" => Ok("COMPLIANCE"),
        "governance" => Ok("GOVERNANCE"),
        _ => Err(usage(format!("lock_mode={value}: write compliance or governance"))),
    }
}

/// Parses `as_of=`. The URL is stored, so its meaning must not depend on when it is read.
fn parse_absolute_time(value: &str) -> Result<Timestamp> {
    let parse_at = |now| parse_time(value, Timestamp::from_system(now));
    // A relative time gives different results for two different values of `now`.
    match parse_at(SystemTime::now()) {
        Ok(time) if parse_at(SystemTime::UNIX_EPOCH) == Ok(time) => Ok(time),
        _ => Err(usage(format!(
            "as_of={value}: write a date and time, such as 2026-12-24T18:00:00Z"
        ))),
    }
}

impl LockSettings for S3Settings {
    fn object_lock(&self) -> Result<Option<Box<dyn ObjectLock>>, BackendError> {
        if self.lock.is_none() || self.as_of.is_some() {
            return Ok(None);
        }
        let lock = self.store_and_lock(self.keys()?.as_ref(), Access::ReadWrite)?.lock;
        Ok(lock.map(|lock| Box::new(lock) as Box<dyn ObjectLock>))
    }

    fn recorded_lock(&self, deadline: Duration) -> Result<Option<Renewed>, BackendError> {
        if self.lock.is_some() || self.as_of.is_some() {
            return Ok(None);
        }
        let operator = self.store(self.keys()?.as_ref(), Access::ReadOnly)?.small;
        let location = self.location();
        let read = move || async move { lock::read_record(&operator, &location).await };
        client::block_on_open(&self.location(), deadline, read)
    }
}

impl BackendConfig for S3Settings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "endpoint" => endpoint(value, AUTH_HELP).map(|url| self.common.endpoint = Some(url)),
            "region" if !value.is_empty() && is_plain(value, "-_") => {
                self.region = Some(value.to_owned());
                Ok(())
            }
            "region" => Err(usage(format!("region={value}: write its name, such as eu-central-1"))),
            "style" => parse_style(value).map(|style| self.style = Some(style)),
            "profile" if !value.is_empty() && is_plain(value, "-_.@+ ") => {
                self.profile = Some(value.to_owned());
                Ok(())
            }
            "profile" => Err(usage(format!("profile={value}: write the name of a profile"))),
            "storage_class" if STORAGE_CLASSES.contains(&value) => {
                self.storage_class = Some(value.to_owned());
                Ok(())
            }
            "storage_class" => Err(usage(format!(
                "storage_class={value}: write one of {}; objects in archive classes cannot be \
                 read on demand",
                STORAGE_CLASSES.join(", ")
            ))),
            "sse" if matches!(value, "AES256" | "aws:kms") => {
                self.sse = Some(value.to_owned());
                Ok(())
            }
            "sse" => Err(usage(format!("sse={value}: write AES256 or aws:kms"))),
            "sse_key" if !value.is_empty() && is_plain(value, "-_:/") => {
                self.sse_key = Some(value.to_owned());
                Ok(())
            }
            "sse_key" => Err(usage("sse_key= is the id or ARN of a KMS key (not the key)")),
            "checksum" => parse_checksum(value).map(|checksum| self.checksum = checksum),
            // The value is only validated here. Its effect is to end the warning about a server
            // that may not flush its writes.
            "durable" => flag(key, value).map(drop),
            "lock" => parse_lock_period(value).map(|period| self.lock = Some(period)),
            "lock_mode" => parse_lock_mode(value).map(|mode| self.lock_mode = Some(mode)),
            "as_of" => parse_absolute_time(value).map(|time| self.as_of = Some(time)),
            _ => self.common.set(key, value, AUTH_HELP)?,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        if self.sse_key.is_some() && self.sse.as_deref() != Some("aws:kms") {
            return Err("sse_key= needs sse=aws:kms".to_owned());
        }
        if self.lock_mode.is_some() && self.lock.is_none() {
            return Err("lock_mode= needs lock=, such as lock=30d".to_owned());
        }
        if self.style() == Style::Virtual && self.bucket.contains('.') {
            return Err(format!("no certificate covers {}.HOST: write style=path", self.bucket));
        }
        Ok(self.common.check()?)
    }

    fn default_id(&self) -> String {
        self.bucket.to_lowercase()
    }

    object_store_config!();

    fn open(
        self: Box<Self>,
        mut context: OpenContext<'_>,
    ) -> Result<Arc<dyn Backend>, BackendError> {
        let keys = self.keys()?;
        let packs = self.common.packs;
        let pack_size = self.common.pack_size;
        if self.needs_past_versions(keys.as_ref(), context.deadline)? {
            context.options.read_only = true;
            let make_store = move || self.past_versions_store(keys.as_ref());
            return open_store(make_store, packs, pack_size, context);
        }

        let access = if context.options.read_only { Access::ReadOnly } else { Access::ReadWrite };
        if matches!(access, Access::ReadWrite) && context.create {
            self.test_lock(keys.as_ref(), context.deadline)?;
        }
        open_store(move || self.store(keys.as_ref(), access), packs, pack_size, context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aws_instance_credentials_go_only_to_aws() {
        let is_aws = |endpoint: &str| {
            let mut settings = S3Settings::of(&"s3://bucket".parse().unwrap()).unwrap();
            settings.common.endpoint = Url::parse(endpoint).ok();
            settings.is_aws()
        };
        for yes in ["", "https://s3.eu-central-1.amazonaws.com", "https://s3.cn-1.amazonaws.com.cn"]
        {
            assert!(is_aws(yes), "{yes}");
        }

        for no in ["http://s3.amazonaws.com", "https://amazonaws.com.evil.org", "http://127.0.0.1"]
        {
            assert!(!is_aws(no), "{no}");
        }
    }
}
