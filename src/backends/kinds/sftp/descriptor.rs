//! The registry entry of the SFTP kind.

use std::sync::Arc;

use url::Url;

use super::backend::SftpBackend;
use super::settings::{AUTH_HELP, SftpSettings};
use crate::backends::backend::Backend;
use crate::backends::error::BackendError;
use crate::backends::layout::pack::{self, PackBackend};
use crate::backends::registry::config::{BackendConfig, OpenContext};
use crate::backends::registry::kind::BackendKind;
use crate::backends::registry::setting::Setting;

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

impl BackendConfig for SftpSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Self::set(self, key, value)
    }

    fn default_id(&self) -> String {
        self.slug().to_lowercase()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        other.downcast_ref::<Self>().is_some_and(|other| self.is_same_place(other))
    }

    fn remote_host(&self) -> Option<String> {
        (!self.is_loopback()).then(|| self.host())
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        if let Some(slot) = context.plain_folder {
            slot.offer(super::plain_folder::SftpFolder::new(Self::clone(&self)));
        }
        let backend =
            Arc::new(SftpBackend::open(*self, context.options, context.create, context.deadline)?);
        // Read packs created on the remote machine, but write each new block as its own file.
        let (id, pack_store) = (backend.place_id(), backend.packs());
        let limits = pack::Limits::none(pack::BYTES);
        let packed =
            PackBackend::new(KIND.name, (backend, pack_store), id, limits, context.cache_dir)?;
        Ok(Arc::new(packed))
    }
}
