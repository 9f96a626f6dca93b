//! The GCS kind, for the JSON API of Google Cloud Storage and compatible stores:
//! `gcs://BUCKET/prefix?...`.
//!
//! The URL never contains secrets. Credentials are taken from `auth=`, or else from Google's
//! default sources: `GOOGLE_APPLICATION_CREDENTIALS`, gcloud's credentials file and the instance
//! metadata. Conditional requests use object generations, because etags are not suitable for that
//! (see "Request preconditions" in the GCS docs).

pub(crate) mod descriptor;

use std::sync::Arc;

use ::cid::multibase::Base;
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, usage};
use opendal::services::Gcs;
use url::Url;

use super::object::open::open_store;
use super::object::settings::{Client, CommonSettings, flag, is_plain, object_store_config};
use super::object::{Description, Store, VersionTags};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::http::client;
use crate::registry::config::{BackendConfig, OpenContext};

/// Describes the credentials that `auth=` must supply, for error messages.
pub(crate) const AUTH_HELP: &str = "a service account's JSON key";

/// Storage classes. All of them allow immediate reads.
const STORAGE_CLASSES: [&str; 4] = ["STANDARD", "NEARLINE", "COLDLINE", "ARCHIVE"];
const HOST: &str = "storage.googleapis.com";

/// Settings parsed from the URL of a GCS backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GoogleSettings {
    bucket: String,
    pub common: CommonSettings,
    /// Whether requests are sent without credentials.
    anonymous: bool,
    /// The storage class of blocks, or `None` for the bucket's default.
    storage_class: Option<String>,
}

impl GoogleSettings {
    /// Parses the bucket and prefix. Query parameters are applied with [`Self::set`].
    pub(crate) fn of(url: &Url) -> Result<Self> {
        client::refuse_credentials(url, AUTH_HELP)?;
        let bucket = url.host_str().unwrap_or_default();
        // Names with dots may have up to 222 characters (see "About Cloud Storage buckets").
        let has_valid_length = (3..=222).contains(&bucket.len());
        let has_valid_characters =
            is_plain(bucket, "-_.") && !bucket.chars().any(|c| c.is_ascii_uppercase());
        if !has_valid_length || !has_valid_characters || url.port().is_some() {
            return Err(usage(format!(
                "`{bucket}` is not a valid bucket name (a-z, 0-9, -, _ and .): write \
                 gcs://BUCKET/PREFIX"
            )));
        }

        let common = CommonSettings::of(url)?;
        Ok(Self { bucket: bucket.to_owned(), common, anonymous: false, storage_class: None })
    }

    /// Returns the store's host, with the port if it is not the default.
    pub(crate) fn host(&self) -> String {
        self.common.host(|| HOST.to_owned())
    }

    /// Returns a string that identifies the backend, independent of credentials and access
    /// settings.
    pub(crate) fn identity(&self) -> String {
        format!("{}/{}/{}", self.host(), self.bucket, self.common.prefix)
    }

    fn location(&self) -> String {
        self.common.location("gcs", &self.bucket, &self.host())
    }

    /// Builds the store and its operators (`opendal` clients) without sending any request.
    pub(crate) fn store(&self, key: Option<&Secret>) -> Result<Store, BackendError> {
        let build_operator = |class: Option<&str>| {
            let mut builder = Gcs::default()
                .bucket(&self.bucket)
                .root(&format!("/{}", self.common.prefix))
                .default_storage_class(class.unwrap_or_default());
            if let Some(url) = &self.common.endpoint {
                builder = builder.endpoint(url.as_str().trim_end_matches('/'));
            }

            if let Some(key) = key {
                let encoded_key = Base::Base64Pad.encode(key.expose());
                builder =
                    builder.credential(&encoded_key).disable_config_load().disable_vm_metadata();
            }

            if self.anonymous {
                builder = builder.skip_signature();
            }
            self.common.operator(builder, &self.location())
        };

        // Only blocks use the configured storage class. Small objects, such as the one that
        // identifies the backend, are accessed too often for a cold class.
        let default_class = None;
        let small = build_operator(default_class)?.operator;
        let Client { operator: blocks, transport } = build_operator(self.storage_class.as_deref())?;
        let description = Description {
            kind: "gcs",
            location: self.location(),
            container: "bucket and prefix",
            domain: format!("gcs:{}/{}", self.host(), self.bucket),
        };

        Ok(Store {
            blocks,
            conditional: self.common.conditional,
            tags: VersionTags::Versions,
            checksums: transport.checksums,
            sends_checksums: true,
            ..Store::new(small, description, transport.notices)
        })
    }

    /// Reads the service account key from the `auth=` source, if one is set. Performs blocking I/O.
    pub(crate) fn read_key(&self) -> Result<Option<Secret>, BackendError> {
        let denied = |reason: String| {
            BackendError::new(ErrorKind::Denied, format!("{}: {reason}", self.location()))
        };
        let Some(source) = &self.common.auth else {
            // Never send Google instance credentials to another provider.
            if !self.anonymous && !self.common.is_at(&[".googleapis.com"]) {
                return Err(denied(format!(
                    "no credentials: use auth=file:PATH to supply {AUTH_HELP}, or set \
                     anonymous=1 if the store needs none"
                )));
            }
            return Ok(None);
        };

        let secret = source
            .read()
            .map_err(|reason| denied(format!("cannot load the auth= key: {reason}")))?;
        let cause = match serde_json::from_str::<serde_json::Value>(secret.expose()) {
            Ok(key) if key.get("private_key").is_some() => return Ok(Some(secret)),
            Ok(_) => "it has no private_key".to_owned(),
            Err(error) => format!("line {} is not valid JSON", error.line()),
        };
        Err(denied(format!("{source} is not {AUTH_HELP}: {cause}")))
    }
}

impl BackendConfig for GoogleSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        let result = match key {
            "anonymous" => flag(key, value).map(|enabled| self.anonymous = enabled),
            "storage_class" if STORAGE_CLASSES.contains(&value) => {
                self.storage_class = Some(value.to_owned());
                Ok(())
            }
            "storage_class" => Err(usage(format!(
                "storage_class={value}: write one of {}",
                STORAGE_CLASSES.join(", ")
            ))),
            _ => self.common.set(key, value, AUTH_HELP)?,
        };
        Some(result.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        if self.anonymous && self.common.auth.is_some() {
            return Err("anonymous=1 conflicts with auth=: remove one of them".into());
        }
        Ok(self.common.check()?)
    }

    fn default_id(&self) -> String {
        self.bucket.clone()
    }

    object_store_config!();

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let key = self.read_key()?;
        let packs = self.common.packs;
        let pack_size = self.common.pack_size;
        open_store(move || self.store(key.as_ref()), packs, pack_size, context)
    }
}
