//! HTTP client setup, transport error classification and credential handling.
//!
//! The client does not retry; retries and deadlines are in `wrap/`. It does not follow redirects
//! either, because a request's signature and credentials are meant for one host.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::cid::multibase::Base;
use cairnfs_base::runtime::progress::unless_stalled_blocking;
use cairnfs_base::runtime::{Bridge, SecretSource};
use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::{Secret, printable};
use reqwest::header::{HeaderMap, HeaderValue, RETRY_AFTER};
use reqwest::{Client, ClientBuilder, Identity};
use url::Host;

use super::send_queues::SendQueues;
use super::trust::Trust;
use crate::error::{BackendError, ErrorKind};

/// Timeout for establishing a connection.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum idle connections kept per host.
const IDLE_CONNECTIONS_MAX: usize = 32;
/// Maximum number of characters quoted from a server's message.
const EXCERPT_MAX: usize = 300;

/// Builds an HTTP client. Loopback servers bypass any proxy. `ca` is a file of PEM certificates to
/// trust instead of the system roots.
///
/// # Errors
/// Fails if the certificates cannot be read or parsed.
pub(crate) fn client(ca: Option<&Path>, is_loopback: bool, queues: &SendQueues) -> Result<Client> {
    queues.attach(builder(ca, is_loopback)?).build().map_err(|error| {
        usage(format!("cannot create the HTTP client: {}", TransportFailure::describe(error)))
    })
}

/// Like [`client`], for a caller that sets more options.
pub(crate) fn builder(ca: Option<&Path>, bypass_proxy: bool) -> Result<ClientBuilder> {
    builder_with_identity(ca, bypass_proxy, None)
}

/// Like [`builder`]. `identity` has the client's certificate and key in PEM form.
pub fn builder_with_identity(
    ca: Option<&Path>,
    bypass_proxy: bool,
    identity: Option<&[u8]>,
) -> Result<ClientBuilder> {
    // The provider is process-wide. An error only means that it is already installed.
    drop(rustls::crypto::ring::default_provider().install_default());

    let mut builder = Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("cairn/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_TIMEOUT)
        .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX);
    if bypass_proxy {
        builder = builder.no_proxy();
    }

    let identity_error =
        || usage("cert= and key= must name a certificate and its key, in PEM form");
    if let Some(path) = ca {
        let trust =
            Trust::read(path).map_err(|reason| usage(format!("ca={}{reason}", path.display())))?;
        let config = trust.into_config(identity).ok_or_else(identity_error)?;
        builder = builder.tls_backend_preconfigured(config);
    } else if let Some(pem) = identity {
        builder = builder.identity(Identity::from_pem(pem).map_err(|_| identity_error())?);
    }

    Ok(builder)
}

/// Builds a client for a server on a Unix socket. It keeps no connections, so any runtime may use
/// it.
///
/// # Errors
/// Fails if the TLS library cannot be initialized.
pub(crate) fn unix_client(socket: &Path) -> Result<Client> {
    drop(rustls::crypto::ring::default_provider().install_default());
    let builder = Client::builder().unix_socket(socket).tls_certs_only([]);
    let builder = builder.redirect(reqwest::redirect::Policy::none()).pool_max_idle_per_host(0);
    builder.no_proxy().build().map_err(|error| usage(TransportFailure::describe(error)))
}

/// The reason a request produced no complete response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransportFailure {
    /// The connection was refused, or the host is unreachable.
    Refused,
    /// DNS resolution failed.
    Name,
    /// The certificate is untrusted, or there is no common TLS version.
    Tls,
    /// The server does not speak TLS.
    Plain,
    /// The connection timed out.
    Late,
    /// The connection was interrupted.
    Broken,
    /// The request could not be built and was never sent.
    Unsent,
}

impl TransportFailure {
    /// Classifies `error` and returns it with the text of its source chain. The URL is omitted
    /// because callers already name the backend.
    pub fn of(error: reqwest::Error) -> (Self, String) {
        let error = error.without_url();
        let mut io_kind = None;
        let mut is_tls = false;
        let mut texts = Vec::new();
        for cause in causes(&error) {
            io_kind = io_kind.or(cause.downcast_ref::<io::Error>().map(io::Error::kind));
            is_tls |= cause.is::<rustls::Error>();
            texts.push(cause.to_string());
        }

        texts.dedup();
        let text = texts.join(": ");
        // rustls reports `InvalidContentType` when the first bytes are not a TLS record.
        let failure = if is_tls && text.contains("InvalidContentType") {
            Self::Plain
        } else if is_tls {
            Self::Tls
        } else if text.contains("dns error") || text.contains("failed to lookup address") {
            Self::Name
        } else if error.is_timeout() || io_kind == Some(io::ErrorKind::TimedOut) {
            Self::Late
        } else if error.is_connect() {
            Self::Refused
        } else if error.is_builder() {
            Self::Unsent
        } else {
            Self::Broken
        };
        (failure, printable_excerpt(&text))
    }

    /// Returns the text of the source chain of `error`, without the URL.
    pub fn describe(error: reqwest::Error) -> String {
        let (_, text) = Self::of(error);
        text
    }

    /// Returns the corresponding backend error kind.
    pub fn kind(self) -> ErrorKind {
        match self {
            Self::Refused | Self::Name | Self::Tls | Self::Plain => ErrorKind::Unavailable,
            Self::Late => ErrorKind::Timeout,
            Self::Broken => ErrorKind::Other,
            Self::Unsent => ErrorKind::Invalid,
        }
    }

    /// Returns a troubleshooting hint for the user.
    pub fn hint(self) -> &'static str {
        match self {
            Self::Refused => {
                "nothing is listening: check that the server is running and that the host and \
                 port are correct"
            }
            Self::Name => "cannot resolve the host name: check the spelling and DNS",
            Self::Tls => {
                "TLS handshake failed: for a private certificate, set ca= to its certificate \
                 authority or to the certificate itself, which must name this host"
            }
            Self::Plain => {
                "the server does not speak TLS: use its TLS port, or remove https from the URL \
                 if the network is trusted"
            }
            Self::Late => {
                "the request timed out: check the network and whether a proxy is required"
            }
            Self::Broken => "the connection was lost; retrying",
            Self::Unsent => "cannot build the request: check the settings in the URL",
        }
    }
}

/// Returns `error` and its source chain, including the inner errors that `io::Error::source` skips.
pub fn causes<'e>(error: &'e (dyn Error + 'static)) -> Vec<&'e (dyn Error + 'static)> {
    let mut chain = Vec::new();
    let mut next = Some(error);
    while let Some(cause) = next {
        chain.push(cause);
        let inner_error = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        next = match inner_error {
            Some(inner) => Some(inner as &(dyn Error + 'static)),
            None => cause.source(),
        };
    }

    chain
}

/// Escapes and truncates untrusted text, such as a server's response, for use in a one-line
/// message.
pub fn printable_excerpt(text: &str) -> String {
    let escaped = printable(&text.trim().chars().take(EXCERPT_MAX).collect::<String>());
    // Truncate again, because escaping can lengthen the text.
    escaped.chars().take(EXCERPT_MAX).collect()
}

/// Returns the `Retry-After` delay in milliseconds. Accepts seconds or an HTTP date.
pub(crate) fn retry_after_ms(headers: &HeaderMap) -> Option<u64> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(seconds.saturating_mul(1000));
    }
    let retry_at = humantime::parse_rfc3339(&http_date_to_rfc3339(text)?).ok()?;
    let remaining = retry_at.duration_since(std::time::SystemTime::now()).unwrap_or_default();
    Some(u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX))
}

/// Converts an HTTP date such as `Sun, 06 Nov 1994 08:49:37 GMT` (RFC 9110, 5.6.7) to
/// `1994-11-06T08:49:37Z`.
fn http_date_to_rfc3339(date: &str) -> Option<String> {
    const MONTHS: [&str; 12] =
        ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let (_weekday, rest) = date.split_once(", ")?;
    let mut fields = rest.strip_suffix(" GMT")?.split(' ');
    let day = fields.next()?;
    let month = fields.next()?;
    let year = fields.next()?;
    let time = fields.next()?;
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    Some(format!("{year}-{month:02}-{day}T{time}Z"))
}

/// Returns whether `host` is this machine. For schemes such as `s3:` and `ipfs:`, the URL parser
/// reports an IPv4 address as a domain, so domains are parsed too.
pub(crate) fn is_loopback(host: Option<Host<&str>>) -> bool {
    match host {
        Some(Host::Domain(name)) => {
            name == "localhost"
                || name.parse::<std::net::Ipv4Addr>().is_ok_and(|address| address.is_loopback())
        }
        Some(Host::Ipv4(address)) => address.is_loopback(),
        Some(Host::Ipv6(address)) => address.is_loopback(),
        None => false,
    }
}

/// Parses the value of `ca=`, which must be an absolute path.
pub(crate) fn ca(value: &str) -> Result<PathBuf> {
    let path = PathBuf::from(value);
    if path.is_absolute() {
        Ok(path)
    } else {
        Err(usage(format!("ca={value}: use an absolute path")))
    }
}

/// Parses the value of `auth=`. `auth_help` describes the expected credentials in error messages.
pub fn auth(value: &str, auth_help: &str) -> Result<SecretSource> {
    match SecretSource::parse(value) {
        Some(SecretSource::File(path)) if !path.is_absolute() => {
            Err(usage(format!("auth=file:{}: use an absolute path", path.display())))
        }
        Some(source) => Ok(source),
        None => Err(usage(format!(
            "auth= takes the source of the credentials, not their value: {}",
            secret_in_url_error(auth_help)
        ))),
    }
}

/// Builds the `Authorization` value from `bearer:TOKEN`, `basic:USER:PASSWORD` or a bare token.
///
/// # Errors
/// Fails if the secret is malformed. The message never includes the secret.
pub fn authorization(secret: &Secret) -> Result<HeaderValue> {
    let text = secret.expose().trim();
    let (scheme, rest) = text.split_once(':').unwrap_or_default();
    let value = match scheme.to_ascii_lowercase().as_str() {
        "basic" if rest.contains(':') => format!("Basic {}", Base::Base64Pad.encode(rest)),
        "basic" => return Err(usage("`basic:` needs USER:PASSWORD after it")),
        "bearer" => format!("Bearer {rest}"),
        _ => format!("Bearer {text}"),
    };
    secret_header(&value)
}

/// Builds a header value marked as sensitive, so that it is never logged.
///
/// # Errors
/// Fails if `text` contains characters that are invalid in a header.
pub fn secret_header(text: &str) -> Result<HeaderValue> {
    let mut value = HeaderValue::from_str(text)
        .map_err(|_| usage("it contains characters that are not allowed in an HTTP header"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the error message for a secret embedded in a URL, with the safe alternatives.
pub fn secret_in_url_error(auth_help: &str) -> String {
    format!(
        "credentials are not allowed in a URL, because process lists, logs and the volume's \
         metadata expose it: use auth=file:/path (of mode 0600), auth=env:NAME or \
         auth=command:PROGRAM to supply {auth_help}; rotate the exposed credentials"
    )
}

/// Runs the requests needed to open a backend. Blocks until they end, or make no progress for
/// `deadline`.
///
/// Uses a dedicated thread and runtime, because the caller may already be in a runtime. Connections
/// made by `probe` close when the temporary runtime ends.
///
/// # Errors
/// `Unavailable` on timeout, as for a hung disk; otherwise the error from `probe`.
pub(crate) fn block_on_open<T, Probe>(
    location: &str,
    deadline: Duration,
    probe: impl FnOnce() -> Probe + Send + 'static,
) -> Result<T, BackendError>
where
    T: Send + 'static,
    Probe: Future<Output = Result<T, BackendError>>,
{
    let timed_out = || {
        let message = format!("{location}: timed out: check the server and the network");
        BackendError::new(ErrorKind::Unavailable, message)
    };
    let thread_error = |error: io::Error| {
        BackendError::new(
            ErrorKind::Other,
            format!("cannot start a thread to open the backend: {error}"),
        )
    };

    let work = move || Ok(Bridge::start(1)?.wait_unless_stalled(deadline, probe()));
    // Allow an extra second so that the bridge's own timeout fires first.
    let thread_deadline = deadline + Duration::from_secs(1);
    let Some(bridge_result) =
        unless_stalled_blocking(thread_deadline, work).map_err(thread_error)?
    else {
        return Err(timed_out());
    };
    let probe_result = bridge_result.map_err(thread_error)?;
    probe_result.map_err(|_| timed_out())?
}

/// Fails if `url` has a user or a password.
pub(crate) fn refuse_credentials(url: &url::Url, auth_help: &str) -> Result<()> {
    if url.username().is_empty() && url.password().is_none() {
        return Ok(());
    }
    Err(usage(secret_in_url_error(auth_help)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_ca_file_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("ca.pem");
        let open = || client(Some(&file), true, &SendQueues::default()).err();
        assert!(open().unwrap().to_string().contains("ca.pem: "));
        std::fs::write(&file, "nothing").unwrap();
        assert!(open().unwrap().to_string().contains("no certificate"));
    }

    #[test]
    fn recognizes_local_host_names() {
        for (url, is_local) in [
            ("http://localhost:1", true),
            ("http://127.0.0.9", true),
            ("ipfs://127.0.0.1:5001/x", true),
            ("ipfs://[::1]", true),
            ("ipfs://10.0.0.1", false),
            ("https://localhost.example.org", false),
        ] {
            let url: url::Url = url.parse().unwrap();
            assert_eq!(is_loopback(url.host()), is_local, "{url}");
        }
    }

    #[test]
    fn parses_retry_after_seconds_and_date() {
        let delay_ms = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("retry-after", text.parse().unwrap());
            retry_after_ms(&headers)
        };
        assert_eq!(delay_ms("7"), Some(7_000));
        assert_eq!(delay_ms("soon"), None);
        assert_eq!(delay_ms("Sun, 06 Nov 1994 08:49:37 GMT"), Some(0));

        let later = std::time::SystemTime::now() + Duration::from_secs(100);
        let text = humantime::format_rfc3339_seconds(later).to_string();
        let (date, time) = text.trim_end_matches('Z').split_once('T').unwrap();
        let parts: Vec<&str> = date.split('-').collect();
        let month =
            ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"]
                [parts[1].parse::<usize>().unwrap() - 1];
        let http = format!("Mon, {} {month} {} {time} GMT", parts[2], parts[0]);
        let wait = delay_ms(&http).unwrap();
        assert!((90_000..=100_000).contains(&wait), "{http}: {wait}");
    }

    #[test]
    fn unresponsive_server_times_out() {
        let result = block_on_open("p", Duration::from_millis(10), || {
            std::future::pending::<Result<(), BackendError>>()
        });
        assert_eq!(result.unwrap_err().kind, ErrorKind::Unavailable);
    }
}
