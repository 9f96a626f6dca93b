//! The URL of a cluster: `etcd://HOST:PORT,HOST:PORT/NAME?KEY=VALUE`.
//!
//! The URL lists several members of etcd, which a general URL parser rejects, so it is split here.
//! Its settings hold this node's own options and the paths of its certificates, but never a secret.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use cairnfs_backends::http_client;
use cairnfs_backends::url_secrets::has_password;
use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::duration::parse_seconds;
use cairnfs_base::types::printable;
use cairnfs_replication::Host;
use url::Url;

const DEFAULT_PORT: u16 = 2379;
const DEFAULT_LEASE: Duration = Duration::from_secs(5);
/// With its default timing, etcd grants no lease below 2 s.
const LEASE_SECONDS: std::ops::RangeInclusive<u64> = 2..=300;
const MAX_NAME_BYTES: usize = 64;
const EXPECTED_FORM: &str = "expected etcd://HOST:2379,HOST2:2379/NAME, or etcd+https:// for TLS";
const CREDENTIALS_FORM: &str = "USER:PASSWORD";

/// A parsed cluster URL: how to reach etcd, the cluster's name, and this node's options.
#[derive(Debug, Clone)]
pub(crate) struct ClusterUrl {
    /// The URL as the user wrote it.
    pub text: String,
    /// The base URL of each etcd member.
    pub endpoints: Vec<Url>,
    pub name: String,
    /// The certificate authority with which etcd's certificate is verified.
    pub ca: Option<PathBuf>,
    pub identity: Option<ClientIdentity>,
    /// Where to read the user name and the password for etcd.
    pub auth: Option<SecretSource>,
    /// This node's name, if it is not the host name.
    pub node: Option<String>,
    /// The address at which this node listens for the others.
    pub peer: Option<SocketAddr>,
    /// The time after which etcd drops this node's registration unless it is renewed.
    pub lease: Duration,
}

/// The PEM files with which this node authenticates to etcd.
#[derive(Debug, Clone)]
pub(crate) struct ClientIdentity {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl ClusterUrl {
    /// Returns the value of `node=`, or else this machine's host name.
    pub fn node_name(&self) -> Result<String> {
        if let Some(name) = &self.node {
            return Ok(name.clone());
        }
        let name = check_name("node", &Host::current().name);
        name.map_err(|error| error.followed_by("; set node=NAME in the cluster's URL"))
    }

    /// Applies the `KEY=VALUE` pairs of the URL's query.
    fn apply_settings(&mut self, query: &str) -> Result<(), String> {
        let mut cert = None;
        let mut key = None;
        for (name, value) in url::form_urlencoded::parse(query.as_bytes()) {
            match &*name {
                "ca" => self.ca = Some(parse_absolute_path("ca", &value)?),
                "cert" => cert = Some(parse_absolute_path("cert", &value)?),
                "key" => key = Some(parse_absolute_path("key", &value)?),
                "auth" => self.auth = Some(http_client::auth(&value, CREDENTIALS_FORM)?),
                "node" => self.node = Some(check_name("node", &value)?),
                "peer" => self.peer = Some(parse_peer_address(&value)?),
                "lease" => self.lease = parse_lease(&value)?,
                "user" | "password" => {
                    return Err(http_client::secret_in_url_error(CREDENTIALS_FORM));
                }
                _ => {
                    let known = "ca, cert, key, auth, node, peer, lease";
                    return Err(format!("unknown setting `{}`; known: {known}", printable(&name)));
                }
            }
        }

        if cert.is_some() != key.is_some() {
            return Err("cert= and key= must be given together".to_owned());
        }
        self.identity = cert.zip(key).map(|(certificate, key)| ClientIdentity { certificate, key });
        Ok(())
    }
}

/// Checks the name of a cluster or a node, which is part of etcd keys.
pub(crate) fn check_name(kind: &str, name: &str) -> Result<String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(name.to_owned());
    }
    Err(usage(format!(
        "the {kind} name `{}` must be 1 to {MAX_NAME_BYTES} letters, digits, `.`, `_` or `-`",
        printable(name)
    )))
}

/// Returns the base URL of the etcd member `HOST` or `HOST:PORT`.
fn parse_endpoint(scheme: &str, host: &str) -> Result<Url> {
    // The colons inside the brackets of an IPv6 address do not introduce a port.
    let has_port = host.rsplit(']').next().is_some_and(|rest| rest.contains(':'));
    let port = if has_port { String::new() } else { format!(":{DEFAULT_PORT}") };
    let parsed = Url::parse(&format!("{scheme}://{host}{port}/"));
    parsed.map_err(|error| usage(format!("etcd member `{}`: {error}", printable(host))))
}

fn parse_absolute_path(key: &str, value: &str) -> Result<PathBuf> {
    let path = PathBuf::from(value);
    if !path.is_absolute() {
        return Err(usage(format!("{key}={}: use an absolute path", printable(value))));
    }
    Ok(path)
}

/// Parses `IP:PORT`, or a bare IP address, for which the system then chooses a port.
fn parse_peer_address(value: &str) -> Result<SocketAddr> {
    let address = value.parse().or_else(|_| value.parse().map(|ip| SocketAddr::new(ip, 0)));
    address.ok().filter(|address| !address.ip().is_unspecified()).ok_or_else(|| {
        usage(format!(
            "peer={}: expected the IP:PORT at which other nodes reach this one",
            printable(value)
        ))
    })
}

fn parse_lease(value: &str) -> Result<Duration> {
    let seconds =
        parse_seconds(value).map_err(|error| usage(format!("lease=: {error}")))?.as_secs();
    if LEASE_SECONDS.contains(&seconds) {
        return Ok(Duration::from_secs(seconds));
    }

    Err(usage(format!(
        "lease= must be {} to {} seconds",
        LEASE_SECONDS.start(),
        LEASE_SECONDS.end()
    )))
}

impl FromStr for ClusterUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.trim().split_once("://").ok_or(EXPECTED_FORM)?;
        let scheme = match scheme.to_ascii_lowercase().as_str() {
            "etcd" | "etcd+http" => "http",
            "etcd+https" | "etcds" => "https",
            _ => return Err(EXPECTED_FORM.to_owned()),
        };
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        if rest.contains('@') || has_password(text) {
            return Err(http_client::secret_in_url_error(CREDENTIALS_FORM));
        }

        let missing_name = || format!("the cluster has no name; {EXPECTED_FORM}");
        let (hosts, name) = rest.trim_end_matches('/').split_once('/').ok_or_else(missing_name)?;
        let endpoints = hosts.split(',').map(|host| parse_endpoint(scheme, host.trim()));
        let mut url = Self {
            text: text.to_owned(),
            endpoints: endpoints.collect::<Result<_, _>>()?,
            name: check_name("cluster", name)?,
            ca: None,
            identity: None,
            auth: None,
            node: None,
            peer: None,
            lease: DEFAULT_LEASE,
        };

        url.apply_settings(query)?;
        if scheme == "http" && (url.ca.is_some() || url.identity.is_some()) {
            return Err("ca=, cert= and key= need TLS; use etcd+https://".to_owned());
        }
        Ok(url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_members_name_and_settings() {
        let text =
            "etcd+https://a,10.0.0.2:23790, [::1]/lab/?node=n1&peer=10.0.0.5&lease=10s&ca=/ca";
        let url: ClusterUrl = text.parse().unwrap();
        let endpoints: Vec<_> = url.endpoints.iter().map(Url::as_str).collect();
        assert_eq!(
            endpoints,
            ["https://a:2379/", "https://10.0.0.2:23790/", "https://[::1]:2379/"]
        );
        assert_eq!((url.name.as_str(), url.node.as_deref()), ("lab", Some("n1")));
        assert_eq!((url.peer, url.lease.as_secs()), ("10.0.0.5:0".parse().ok(), 10));
    }

    #[test]
    fn mistakes_are_named_without_secrets() {
        for (text, cause) in [
            ("a:2379/lab", "expected etcd://"),
            ("etcd://a:2379", "no name"),
            ("etcd://a/la/b", "cluster name"),
            ("etcd://a:port/lab", "etcd member `a:port`"),
            ("etcd://root:hunter2@a/lab", "credentials are not allowed"),
            ("etcd://root:hunter2/b?c=d@a/lab", "credentials are not allowed"),
            ("etcd://a/lab?auth=root:hunter2", "credentials are not allowed"),
            ("etcd://a/lab?ca=/ca", "need TLS"),
            ("etcd+https://a/lab?cert=/c", "together"),
            ("etcd://a/lab?peer=0.0.0.0:7183", "other nodes reach"),
            ("etcd://a/lab?lease=1", "2 to 300"),
            ("etcd://a/lab?ttl=5", "unknown setting `ttl`"),
        ] {
            let error = text.parse::<ClusterUrl>().unwrap_err();
            assert!(error.contains(cause) && !error.contains("hunter2"), "{text}: {error}");
        }
    }
}
