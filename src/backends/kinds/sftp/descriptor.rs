//! The registry entry of the SFTP kind.

use std::sync::Arc;

use url::Url;

use super::root::{RemoteDir, open_or_create};
use super::settings::{AUTH_HELP, SftpSettings};
use crate::backend::Backend;
use crate::error::BackendError;
use crate::http::client;
use crate::kinds::object::adapter::store_of;
use crate::kinds::object::{Description, ObjectBackend, ObjectFolder, Store};
use crate::layout::pack;
use crate::registry::config::{BackendConfig, OpenContext};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind =
    BackendKind::new("sftp", &[("sftp", "SFTP")], "sftp://USER@HOST/folder", parse)
        .with_title("SFTP", "A directory on an SSH server.")
        .with_address("User, host and directory", "me@nas/srv/cairn")
        .with_settings(SETTINGS)
        .with_auth_help(AUTH_HELP);

const SETTINGS: &[Setting] = &[
    Setting::new("identity", "Private key file", "/etc/cairn/key")
        .with_help("If set, ssh offers only this key.")
        .credential(),
    Setting::new("config", "SSH configuration file", "/etc/cairn/ssh_config")
        .with_help("Replaces ~/.ssh/config and the system configuration.")
        .expert()
        .credential(),
    Setting::new("known_hosts", "Known hosts file", "/etc/cairn/known")
        .with_help("Replaces the user's known hosts.")
        .credential(),
    Setting::DURABLE.expert(),
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    Ok(Box::new(SftpSettings::of(url)?))
}

/// Presents the remote directory as an object store, without connecting. With `is_plain_folder`, it
/// holds ordinary files instead of the layout of a backend.
fn build_store(settings: &SftpSettings, is_plain_folder: bool) -> Result<Store, BackendError> {
    let remote = Arc::new(RemoteDir::new(settings.clone(), is_plain_folder));
    let description = Description {
        kind: KIND.name,
        location: settings.location(),
        container: "folder",
        domain: settings.failure_domain(),
    };
    let store = store_of(Arc::clone(&remote) as _, description, Arc::default())?;
    Ok(Store { is_filesystem: true, extension: Some(remote), ..store })
}

impl BackendConfig for SftpSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(Self::set(self, key, value)?.map_err(String::from))
    }

    fn default_id(&self) -> String {
        self.folder_name().to_lowercase()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.is_same_directory(other))
    }

    fn remote_host(&self) -> Option<String> {
        (!self.is_loopback()).then(|| self.host())
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        if let Some(slot) = context.plain_folder {
            let is_plain_folder = true;
            slot.offer(ObjectFolder(build_store(&self, is_plain_folder)?));
        }

        let is_plain_folder = false;
        let store = build_store(&self, is_plain_folder)?;
        let OpenContext { options, create, cache_dir, deadline, .. } = context;
        let writable = !options.read_only;
        let open = move || async move { open_or_create(&self, create, writable).await };
        let id = client::block_on_open(&store.description.location, deadline, open)?;

        // The directory may hold packs (files of many blocks) that were written on the server.
        // They are read, but each new block is stored as a file of its own.
        let backend = ObjectBackend::new(store, id, options);
        Ok(Arc::new(backend.with_packs(pack::Limits::none(pack::BYTES), cache_dir)?))
    }
}
