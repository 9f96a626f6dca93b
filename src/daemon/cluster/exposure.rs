//! Checks whether the cluster's etcd is secured, and when its certificates expire.
//!
//! etcd is *open* if it accepts clients without credentials or encryption. Any machine that reaches
//! it, a *stranger*, can then become a member. The cluster's URL shows only which credentials this
//! node offers, not which ones etcd demands, so the node also probes each port without any.
//!
//! Unless the owner has declared the network trusted, an open etcd gets no new cluster, and a
//! cluster that already runs on one is not `ok`.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cairnfs_backends::http_client;
use cairnfs_base::runtime::{Clock, SystemClock};
use cairnfs_base::types::error::{Result, failed, usage};
use cairnfs_base::types::input::time::rfc3339;
use cairnfs_base::types::{Timestamp, printable};
use cairnfs_volume::config::Settings;
use cairnfs_volume::protocol::operations::status::cluster::ClusterStatus;
use futures_util::future::join_all;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use url::Url;

use super::directory::Directory;
use super::url::ClusterUrl;

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Probes are rare, because a protected etcd logs each one that it rejects.
const PROBE_INTERVAL: Duration = Duration::from_mins(15);
/// The time before a certificate's end from which the status warns.
const EXPIRY_NOTICE_S: i64 = 60 * 86_400;

/// The result of the last probe.
#[derive(Clone)]
struct ProbeResult {
    probed_at: Instant,
    /// The reason that etcd is open, if it is.
    open_reason: Option<String>,
}

/// Tracks whether etcd is open, and so whether the other members can be trusted.
pub(super) struct Exposure {
    url: ClusterUrl,
    volume_dir: PathBuf,
    /// `None` until etcd has responded.
    last_probe: Mutex<Option<ProbeResult>>,
}

/// Returns why a cluster with this URL is open, whatever etcd's settings are.
fn open_reason_in(url: &ClusterUrl) -> Option<String> {
    if url.endpoints.iter().any(|endpoint| endpoint.scheme() == "http") {
        return Some("it is used without TLS".to_owned());
    }
    let is_anonymous = url.identity.is_none() && url.auth.is_none();
    is_anonymous.then(|| "it asks for no certificate and no password".to_owned())
}

/// Returns when the first certificate in a PEM file expires. An unreadable file gives `None`,
/// because connecting to etcd reports that.
fn expiry_of(path: &Path) -> Option<Timestamp> {
    let der = CertificateDer::from_pem_file(path).ok()?;
    let (_, certificate) = x509_parser::parse_x509_certificate(&der).ok()?;
    Some(Timestamp { seconds: certificate.validity().not_after.timestamp(), nanoseconds: 0 })
}

/// Returns a warning if the certificate at `path` has expired, or will soon.
fn expiry_warning(path: &Path, now: Timestamp) -> Option<String> {
    let expiry = expiry_of(path)?;
    if expiry.seconds - now.seconds >= EXPIRY_NOTICE_S {
        return None;
    }

    let verb = if expiry < now { "expired" } else { "expires" };
    let problem = format!(
        "the certificate {} {verb} at {}, and the cluster needs it to write",
        printable(&path.to_string_lossy()),
        rfc3339(expiry)
    );
    let remedy = "run `cairn cluster certs --renew`, and install the new files on each machine";
    Some(ClusterStatus::warning(&problem, remedy))
}

async fn is_accepted(request: reqwest::RequestBuilder) -> bool {
    let response = request.timeout(PROBE_TIMEOUT).send().await;
    response.is_ok_and(|response| response.status().is_success())
}

impl Exposure {
    pub fn new(url: &ClusterUrl, volume_dir: &Path) -> Self {
        let open_reason = open_reason_in(url);
        let last_probe =
            open_reason.is_some().then(|| ProbeResult { probed_at: Instant::now(), open_reason });
        Self {
            url: url.clone(),
            volume_dir: volume_dir.to_owned(),
            last_probe: Mutex::new(last_probe),
        }
    }

    /// Returns whether there is a result yet.
    pub fn is_known(&self) -> bool {
        self.last_probe.lock().is_some()
    }

    fn open_reason(&self) -> Option<String> {
        self.last_probe.lock().as_ref()?.open_reason.clone()
    }

    /// Returns whether the user has set `access.trust_network`.
    pub fn is_network_trusted(&self) -> bool {
        Settings::load(&self.volume_dir).is_ok_and(|settings| settings.access.trust_network)
    }

    /// Returns why etcd is open, if it is and the network is not trusted. Strangers may then be
    /// among the members.
    pub fn untrusted_open_reason(&self) -> Option<String> {
        self.open_reason().filter(|_| !self.is_network_trusted())
    }

    /// Fails if etcd is known to admit strangers.
    pub fn refuse_new_cluster(&self) -> Result<()> {
        let Some(open_reason) = self.untrusted_open_reason() else { return Ok(()) };
        let problem = format!(
            "cannot create cluster \"{}\": {}",
            self.url.name,
            ClusterStatus::open_etcd_problem(&open_reason)
        );
        Err(usage(problem).with_hint(
            "secure etcd with `cairn cluster certs HOST...`, or pass --trust-network on each node \
             if you trust every machine and account that reaches it",
        ))
    }

    /// Returns whether the other members may send hooks, tokens and sources of credentials.
    pub fn trusts_members(&self) -> bool {
        let is_closed =
            self.last_probe.lock().as_ref().is_some_and(|probe| probe.open_reason.is_none());
        is_closed || self.is_network_trusted()
    }

    /// Probes etcd, unless that was done recently or cannot change the result.
    pub async fn refresh(&self, directory: &Directory) -> Result<()> {
        let is_recent = |probe: &ProbeResult| probe.probed_at.elapsed() < PROBE_INTERVAL;
        if open_reason_in(&self.url).is_some()
            || self.last_probe.lock().as_ref().is_some_and(is_recent)
        {
            return Ok(());
        }
        let open_reason = self.probe(directory).await?;
        *self.last_probe.lock() = Some(ProbeResult { probed_at: Instant::now(), open_reason });
        Ok(())
    }

    /// Tries each port of etcd without credentials. Returns why etcd is open, if it is.
    async fn probe(&self, directory: &Directory) -> Result<Option<String>> {
        let ports = directory.etcd.ports().await?;
        let mut urls = ports.clients.iter().chain(&ports.peers);
        if let Some(plain_url) = urls.find(|url| url.scheme() == "http") {
            return Ok(Some(format!("its port {} has no TLS", printable(plain_url.authority()))));
        }

        // A stranger would not verify the server either, and the probe sends no secret.
        let ca = None;
        let bypass_proxy = true;
        let identity = None;
        let builder = http_client::builder_with_identity(ca, bypass_proxy, identity)?;
        let builder = builder.tls_certs_only([]).tls_danger_accept_invalid_certs(true);
        let client = &builder.build().map_err(failed)?;
        let read_request = &directory.probe_request();
        let try_client = async |url: &Url| {
            let request = client.post(format!("{url}v3/kv/range")).body(read_request.to_string());
            is_accepted(request).await.then(|| url.clone())
        };
        let try_peer = async |url: &Url| {
            is_accepted(client.get(format!("{url}version"))).await.then(|| url.clone())
        };

        let clients = join_all(self.url.endpoints.iter().chain(&ports.clients).map(try_client));
        let peers = join_all(ports.peers.iter().map(try_peer));
        let (clients, peers) = tokio::join!(clients, peers);
        let open_url = clients.into_iter().chain(peers).flatten().next();
        Ok(open_url.map(|url| format!("its port {} accepts anyone", printable(url.authority()))))
    }

    /// Returns the warnings about certificates that expire.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        let now = SystemClock.now();
        let own_certificate = self.url.identity.iter().map(|identity| &identity.certificate);
        for path in own_certificate.chain(&self.url.ca) {
            warnings.extend(expiry_warning(path, now));
        }
        warnings
    }
}
