//! The registry entries of the rclone and Google Drive kinds.

use std::sync::Arc;
use std::time::Duration;

use super::process::Launcher;
use super::remote::Remote;
use super::settings::{DRIVE_USAGE, RcloneSettings, USAGE};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::http::client;
use crate::kinds::object::adapter::store_of;
use crate::kinds::object::open::open_store;
use crate::kinds::object::{Description, Store};
use crate::registry::config::{BackendConfig, OpenContext};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

/// Opening starts rclone, which may renew a token and resolve each folder of the path.
const OPEN_DEADLINE: Duration = Duration::from_secs(30);
const CREATE_DEADLINE: Duration = Duration::from_mins(2);

pub(crate) static KIND: BackendKind =
    BackendKind::new("rclone", &[("rclone", "rclone")], USAGE, |url| {
        Ok(Box::new(RcloneSettings::of(url)?))
    })
    .with_title("rclone", "A folder on any remote that rclone is configured for.")
    .with_address("Remote and path", "dropbox/cairn")
    .with_settings(&[
        CONFIG,
        PROGRAM,
        Setting::DURABLE,
        Setting::PACK_SIZE,
        Setting::ENCRYPT,
        Setting::COMPRESS,
    ])
    .with_auth_help("nothing: rclone's configuration holds the credentials")
    .with_open_deadlines(OPEN_DEADLINE, CREATE_DEADLINE);

pub(crate) static DRIVE: BackendKind =
    BackendKind::new("gdrive", &[("gdrive", "Google Drive")], DRIVE_USAGE, |url| {
        Ok(Box::new(RcloneSettings::of_drive(url)?))
    })
    .with_title(
        "Google Drive",
        "A folder in Google Drive. Sign in first, with `cairn backend login`.",
    )
    .with_address("Folder", "cairn")
    .without_host()
    .with_settings(&[
        ACCOUNT,
        CONFIG.expert(),
        PROGRAM,
        Setting::PACK_SIZE,
        Setting::ENCRYPT,
        Setting::COMPRESS,
    ])
    .with_auth_help("nothing: sign in with `cairn backend login`")
    .with_gather(Duration::from_secs(10))
    .with_open_deadlines(OPEN_DEADLINE, CREATE_DEADLINE);

const ACCOUNT: Setting = Setting::new("account", "Account name", "work")
    .with_help("Tells several Google accounts apart.");
const CONFIG: Setting =
    Setting::new("config", "rclone configuration file", "/etc/cairn/rclone.conf")
        .with_help("Replaces the default file.")
        .credential();
const PROGRAM: Setting = Setting::new("program", "rclone program", "/usr/local/bin/rclone")
    .with_help("Replaces the rclone in the PATH.")
    .expert()
    .credential();

/// Fails with `Denied` if `launcher` names a configuration file that does not exist.
fn require_config_file(
    settings: &RcloneSettings,
    launcher: &Launcher,
    location: &str,
) -> Result<(), BackendError> {
    let Some(config) = launcher.config.as_ref().filter(|config| !config.exists()) else {
        return Ok(());
    };
    let hint = match settings.account {
        Some(_) => format!("sign in with `cairn backend login '{location}'`"),
        None => "correct config=".to_owned(),
    };
    let message = format!("{location}: {} does not exist; {hint}", config.display());
    Err(BackendError::new(ErrorKind::Denied, message))
}

impl BackendConfig for RcloneSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(Self::set(self, key, value)?.map_err(String::from))
    }

    fn default_id(&self) -> String {
        self.slug().to_lowercase()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.location() == other.location())
    }

    fn remote_host(&self) -> Option<String> {
        Some(self.slug().to_owned())
    }

    fn delays_small_uploads(&self) -> bool {
        true
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let location = self.location();
        let launcher = self.launcher()?;
        let kind = if self.account.is_some() { DRIVE.name } else { KIND.name };
        require_config_file(&self, &launcher, &location)?;

        let fs = self.fs();
        let writable = !context.options.read_only;
        let connect = move || Remote::connect(launcher, fs, writable);
        let remote = client::block_on_open(&location, context.deadline, connect);
        let remote =
            Arc::new(remote.map_err(|error| error.after(&format!("cannot open {location}")))?);
        let durable = self.durable || remote.is_hosted();
        if !durable && context.create {
            let message = format!(
                "{location}: rclone does not flush files on this kind of remote, so a power \
                 failure may lose the last seconds of acknowledged writes. Set durable=1 in the \
                 URL to count its copies anyway"
            );
            return Err(BackendError::new(ErrorKind::Invalid, message));
        }

        let pack_size = self.pack_size;
        let make_store = move || {
            let location = self.location();
            let domain = self.domain();
            let description = Description { kind, location, container: "remote and path", domain };
            let store = store_of(Arc::clone(&remote) as _, description, Arc::default())?;
            Ok(Store {
                durable,
                packs_only: true,
                extension: Some(Arc::clone(&remote) as _),
                ..store
            })
        };
        let uses_packs = true;
        open_store(make_store, uses_packs, pack_size, context)
    }
}
