//! Opens a Pinata account from its settings.

use std::path::Path;
use std::time::Duration;

use super::account::{PinataAccount, handshake};
use super::settings::PinataSettings;
use super::upload::UnfinishedUploads;
use crate::error::{BackendError, Result};
use crate::http::client;
use crate::http::rpc::Rpc;
use crate::ipfs::holder::Holders;
use crate::layout::bundle::BundleBackend;
use crate::settings::PlaceOptions;

/// Timeout for the initial credential check.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(8);

/// Opens the backend: reads the secrets and checks that Pinata accepts them. Blocks the calling
/// thread. Blocks are uploaded in bundles (see [`BundleBackend`]), and the index of those is cached
/// in `cache_dir`.
///
/// # Errors
/// - `Unavailable` if Pinata does not respond.
/// - `Denied` if the credentials are rejected or a secret cannot be read.
/// - `Invalid` for bad settings.
pub(crate) fn open(
    settings: &PinataSettings,
    options: PlaceOptions,
    cache_dir: Option<&Path>,
) -> Result<BundleBackend<PinataAccount>> {
    let address = settings.api();
    let api = Rpc::new(&address)?;
    let handshake_rpc = api.with_new_client(&address)?;
    client::block_on_open(api.location(), HANDSHAKE_TIMEOUT, move || async move {
        handshake(&handshake_rpc).await
    })?;

    let account = PinataAccount {
        uploads: Rpc::new(&settings.uploads())?,
        gateway: Rpc::new(&settings.gateway().map_err(BackendError::invalid)?)?,
        holders: Holders::at_account(&settings.folder),
        folder: settings.folder.clone(),
        location: settings.shown(),
        domain: options.domain_or(&settings.failure_domain()),
        options,
        unfinished_uploads: UnfinishedUploads::default(),
        api,
    };
    BundleBackend::new(account, cache_dir)
}
