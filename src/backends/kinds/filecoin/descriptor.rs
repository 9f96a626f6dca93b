//! The registry entry of the Filecoin kind.
//!
//! A backend is one data set. Opening it presents the data set as an object store. Every write is a
//! blockchain transaction with a fee, so blocks are always grouped into packs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::catalog::Catalog;
use super::data_set::DataSet;
use super::settings::{AUTH_HELP, FilecoinSettings};
use super::signer::Signer;
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::kinds::object::adapter::store_of;
use crate::kinds::object::open::open_store;
use crate::kinds::object::{Description, Store};
use crate::registry::config::{BackendConfig, OpenContext};
use crate::registry::kind::BackendKind;
use crate::registry::setting::Setting;

pub(crate) static KIND: BackendKind = BackendKind::new(
    "filecoin",
    &[("filecoin", "HTTPS"), ("filecoin+http", "HTTP")],
    "filecoin://PROVIDER/FOLDER",
    |url| Ok(Box::new(FilecoinSettings::of(url)?)),
)
.with_title("Filecoin", "Experimental. A data set with a Filecoin storage provider.")
.with_address("Provider and folder", "pdp.example.org/photos")
.with_settings(SETTINGS)
.with_auth_help(AUTH_HELP)
.with_read_only_probe()
.with_gather(Duration::from_mins(1))
.with_confirmation_time(Duration::from_mins(5))
.with_fees(
    "Filecoin fees in August 2026: $2.50 per TiB and month, $0.0005 per transaction plus $0.0003 per \
     piece that it adds, and $0.002 per removal. A volume that changes every minute can cost $70 a \
     month in transactions; with gather=1h, the changes of an hour share them",
)
// Creating an encrypted backend takes several transactions in a row.
.with_open_deadlines(Duration::from_secs(30), Duration::from_mins(15));

const SETTINGS: &[Setting] = &[
    Setting::new("wallet", "Wallet address", "0x1111111111111111111111111111111111111111")
        .with_help("Required. The account that pays."),
    Setting::new("payee", "Provider address", "0x2222222222222222222222222222222222222222")
        .with_help("Required. The account that is paid."),
    Setting::new("rpc", "Chain RPC", "https://node.example.org/rpc/v1")
        .with_help("Required. It selects the network.")
        .connection(),
    Setting::AUTH,
    Setting::new("rpc_auth", "RPC token source", "file:/etc/cairn/rpc")
        .with_help("Where the token for the chain RPC is read from.")
        .expert()
        .credential(),
    Setting::new("funds_alarm", "Funds alarm", "30d")
        .with_help("Raises an alarm when the funds last for less than this.")
        .expert(),
    Setting::CA.expert(),
    Setting::PACK_SIZE,
    Setting::PUBLIC,
    Setting::ENCRYPT,
    Setting::COMPRESS,
];

/// Presents the data set of `settings` as an object store, without sending any request.
fn build_store(
    settings: &FilecoinSettings,
    signer: Option<Signer>,
    catalog: Arc<Catalog>,
    location: String,
) -> Result<Store, BackendError> {
    let data_set = Arc::new(DataSet::new(settings, signer, catalog)?);
    let description = Description {
        kind: KIND.name,
        location,
        container: "folder, wallet=, payee= and rpc=",
        domain: format!("filecoin:{:x}", settings.payee),
    };
    let store = store_of(Arc::clone(&data_set) as _, description, Arc::clone(&data_set.notices))?;
    Ok(Store { packs_only: true, is_on_chain: true, extension: Some(data_set), ..store })
}

impl BackendConfig for FilecoinSettings {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        Some(Self::set(self, key, value)?.map_err(String::from))
    }

    fn check(&self) -> Result<(), String> {
        Ok(Self::check(self)?)
    }

    fn default_id(&self) -> String {
        self.provider.slug().to_owned()
    }

    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        let identity = |settings: &Self| (settings.wallet, settings.client_data_set_id());
        other.downcast_ref::<Self>().is_some_and(|other| identity(self) == identity(other))
    }

    fn remote_host(&self) -> Option<String> {
        (!self.provider.is_loopback()).then(|| self.provider.host().to_owned())
    }

    fn delays_small_uploads(&self) -> bool {
        true
    }

    fn exposure(&self) -> Option<&'static str> {
        Some("the chain lists every piece, and the provider serves them without authentication")
    }

    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let location = self.provider.shown();
        let key_source = if context.options.read_only { None } else { self.key_source.as_ref() };
        let signer = key_source.map(|source| Signer::new(&source.read_token()?)).transpose();
        let signer = signer.map_err(|reason| {
            let message = format!("{location}: cannot load the auth= key: {reason}");
            BackendError::new(ErrorKind::Denied, message)
        })?;

        let catalog = Arc::new(Catalog::new(context.listing_cache.map(Path::to_owned)));
        let pack_size = self.pack_size;
        let make_store =
            move || build_store(&self, signer.clone(), Arc::clone(&catalog), location.clone());
        let uses_packs = true;
        open_store(make_store, uses_packs, pack_size, context)
    }
}
