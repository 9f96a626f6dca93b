//! [`Setting`]: the description of a URL parameter, and the parameters that several kinds share.
//!
//! Each kind of backend declares the settings that it accepts. The declarations are used to reject
//! unknown parameters, to build the dashboard's forms, and to decide which parameters may be copied
//! from a URL that is not trusted.

/// The treatment of a setting when a URL is copied between machines or addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingRole {
    /// The setting is copied unchanged.
    Ordinary,
    /// See [`Setting::connection`].
    Connection,
    /// See [`Setting::credential`].
    Credential,
}

/// Describes one query parameter of a backend URL.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Setting {
    #[doc(hidden)]
    pub key: &'static str,
    #[doc(hidden)]
    pub label: &'static str,
    #[doc(hidden)]
    pub example: &'static str,
    #[doc(hidden)]
    pub help: &'static str,
    #[doc(hidden)]
    pub is_expert: bool,
    #[doc(hidden)]
    pub role: SettingRole,
    /// Whether the setting's value can decide which server receives the credentials.
    pub(crate) names_server: bool,
}

impl Setting {
    /// Describes the parameter `key`. The dashboard shows `label`, and `example` as a placeholder.
    #[must_use]
    pub const fn new(key: &'static str, label: &'static str, example: &'static str) -> Self {
        let role = SettingRole::Ordinary;
        Self { key, label, example, help: "", is_expert: false, role, names_server: false }
    }

    /// Adds one line of help.
    #[must_use]
    pub const fn with_help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }

    /// Marks a setting that most users leave alone. The dashboard lists it under "More settings".
    #[must_use]
    pub const fn expert(self) -> Self {
        Self { is_expert: true, ..self }
    }

    /// Marks a setting that controls how this machine reaches the storage. Recovery takes it from
    /// the URL that the user gives, and it is dropped when the backend's address changes. It may
    /// redirect the credentials, so an HTTP client cannot change it on a backend that has some.
    #[must_use]
    pub const fn connection(self) -> Self {
        Self { role: SettingRole::Connection, names_server: true, ..self }
    }

    /// Like [`Self::connection`], for a setting that cannot redirect the credentials.
    pub(crate) const fn protocol(self) -> Self {
        Self { role: SettingRole::Connection, ..self }
    }

    /// Marks a part of the backend's address that selects a server.
    #[doc(hidden)]
    #[must_use]
    pub const fn server(self) -> Self {
        Self { names_server: true, ..self }
    }

    /// Marks a [connection](Self::connection) setting that selects credentials or can run a
    /// program. It is left out of checkpoint manifests, and recovery never takes it from a backend.
    /// An HTTP client can use only the values that the volume's owner has configured.
    #[must_use]
    pub const fn credential(self) -> Self {
        Self { role: SettingRole::Credential, ..self }
    }

    /// `auth=`: the source of the credentials, such as `file:PATH` or `env:NAME`.
    pub const AUTH: Self =
        Self::new("auth", "Credentials source", "file:/etc/cairn/secret or env:NAME")
            .with_help("Where the secret is read from. Never enter the secret itself.")
            .credential();

    pub(crate) const CA: Self = Self::new("ca", "CA certificates", "/etc/cairn/ca.pem")
        .with_help("A PEM file to trust instead of the system's certificates.")
        .connection();

    pub(crate) const ENDPOINT: Self = Self::new("endpoint", "Endpoint", "https://minio.lan:9000")
        .with_help("Leave empty for the provider's own endpoint.")
        .server();

    pub(crate) const CONDITIONAL: Self = Self::new("conditional", "Conditional writes", "1")
        .with_help("Set to 0 if the store rejects If-Match and If-None-Match.")
        .expert()
        .protocol();

    pub(crate) const VERSIONED: Self = Self::new("versioned", "Accept versioning", "1")
        .with_help("Set to 1 once a lifecycle rule expires old versions, to end the warning.")
        .expert();

    pub(crate) const PACKS: Self = Self::new("packs", "Pack small blocks", "1")
        .with_help("Set to 0 to store each new block separately.")
        .expert();

    pub(crate) const PACK_SIZE: Self = Self::new("pack_size", "Pack size", "8MiB")
        .with_help("Target size of a pack, from 1MiB to 64MiB.")
        .expert();

    #[doc(hidden)]
    pub const ENCRYPT: Self = Self::new("encrypt", "Encrypt", "1")
        .with_help("Set to 1 to encrypt everything. Create the keys first, with `cairn key add`.");

    /// The form of [`Self::ENCRYPT`] for the kinds that do not declare it.
    #[doc(hidden)]
    pub const PLAINTEXT: Self = Self::new("encrypt", "Encrypt", "0")
        .with_help("Set to 0 to accept plaintext. This kind of backend cannot be encrypted.");

    pub(crate) const COMPRESS: Self = Self::new("compress", "Compression", "zstd")
        .with_help("Either zstd or none. An encrypted backend uses zstd by default.");

    pub(crate) const AS_IS: Self = Self::new("as_is", "Read existing files in place", "0")
        .with_help("Set to 1 for read-only access to blocks and archives written by other tools.")
        .expert();

    pub(crate) const DURABLE: Self = Self::new("durable", "Count copies as durable", "1")
        .with_help("Set to 1 to count copies even if the server does not flush its writes.");

    pub(crate) const KUBO_AUTH: Self =
        Self::new("kubo_auth", "Kubo credentials source", "file:/etc/cairn/kubo")
            .with_help("Where the secret for the Kubo RPC is read from.")
            .expert()
            .credential();

    /// `public=1`: the user accepts that the blocks are public. Cairn handles it without calling
    /// [`BackendConfig::set`](crate::BackendConfig::set).
    pub const PUBLIC: Self = Self::new("public", "Accept public access", "1")
        .with_help("Set to 1 to accept that anyone can read the files, or if the node is private.");

    /// Returns the setting with this key that all kinds accept.
    #[doc(hidden)]
    pub fn common(key: &str) -> Option<&'static Self> {
        GENERAL.iter().chain(POLICY).find(|setting| setting.key == key)
    }
}

/// The settings of all kinds that identify a backend or apply when it is opened.
pub(crate) const GENERAL: &[Setting] = &[
    Setting::new("id", "Backend ID", "disk-b")
        .with_help("Leave empty to derive it from the address."),
    Setting::new("domain", "Failure domain", "cellar")
        .with_help("Copies in one failure domain count as one."),
    Setting::new("capacity", "Capacity", "2TB").with_help("Maximum amount of data to store."),
    Setting::new("read_only", "Read-only", "1").with_help("Set to 1 to reject all writes."),
];

/// The settings of all kinds that control how the volume uses a backend.
pub(crate) const POLICY: &[Setting] = &[
    Setting::new("tier", "Tier", "archive").with_help("Policies select backends by tier."),
    Setting::new("host", "Host", "nas").with_help("The machine that holds the storage."),
    Setting::new("site", "Site", "zurich").with_help("The building or region."),
    Setting::new("provider", "Provider", "hetzner")
        .with_help("The company that operates the storage."),
    Setting::new("priority", "Priority", "100").with_help("Lower values are preferred."),
    Setting::new("price_gb_month", "Price per GB-month", "0.023")
        .with_help("Price of storing one GB for a month."),
    Setting::new("price_gb_out", "Price per GB downloaded", "0.09")
        .with_help("Price of reading one GB."),
    Setting::new("price_request", "Price per request", "0.000005").with_help("Price of one call."),
    Setting::new("alarm", "Usage alarm", "1500GB").with_help("Usage that raises an alert."),
    Setting::new("stop", "Usage limit", "1900GB")
        .with_help("Usage at which the backend accepts no new copies."),
    Setting::new("bandwidth", "Upload limit", "10MiB")
        .with_help("Maximum bytes per second. Write UP:DOWN to limit downloads too."),
    Setting::new("requests", "Request limit", "50").with_help("Maximum requests per second."),
    Setting::new("parallel", "Concurrent uploads", "4")
        .with_help("Number of batches uploaded at once."),
    Setting::new("gather", "Batching delay", "1s")
        .with_help("How long small files wait to share an upload."),
    Setting::new("complete", "Complete copy", "1")
        .with_help("Set to 1 to keep a copy of every file here."),
    Setting::new("collect", "Garbage collection", "0")
        .with_help("Set to 0 if other writers share the storage."),
    Setting::new("scrub", "Scrub mode", "audit")
        .with_help("Either full, which reads everything, or audit, which keeps to the budget."),
    Setting::new("scrub_budget", "Scrub budget", "10GiB")
        .with_help("The most that the scrub downloads in a month."),
];
