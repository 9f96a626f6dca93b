//! Calls a webhook URL, with retries.
//!
//! The URL's path and query and the header values may be secret, so messages identify a hook only
//! by scheme, host and port. Redirects are not followed, because they would forward the headers to
//! another server.

use std::time::Duration;

use cairnfs_backends::url_secrets::has_unescaped_password;
use cairnfs_base::runtime::SecretSource;
use cairnfs_base::types::Secret;
use cairnfs_base::types::error::{Result, usage};
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use reqwest::{Client, StatusCode, Url};
use serde_json::Value;

use super::delivery::{Attempt, HookResult, with_retries};
use crate::config::HookConfig;

/// Returns the webhook URL without its potentially secret parts.
pub(crate) fn redacted_url(webhook: &str) -> String {
    match Url::parse(webhook) {
        Ok(url) if matches!(url.scheme(), "http" | "https") && !has_unescaped_password(webhook) => {
            let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
            format!("{}://{}{port}", url.scheme(), url.host_str().unwrap_or_default())
        }
        // `env:NAME` and `file:PATH` only refer to the URL and are safe to show.
        _ if SecretSource::parse(webhook).is_some() => webhook.to_owned(),
        _ => "with an invalid URL".to_owned(),
    }
}

/// Resolves a literal value, `env:NAME` or `file:PATH`. Rejects a file that other users can read.
fn resolve_secret(text: &str) -> Result<Secret> {
    match SecretSource::parse(text) {
        Some(source @ (SecretSource::Variable(_) | SecretSource::File(_))) => {
            source.read().map_err(usage)
        }
        _ => Ok(Secret::new(text.to_owned())),
    }
}

/// The parts of a hook's request that all attempts share.
struct Endpoint {
    client: Client,
    url: Url,
    headers: HeaderMap,
}

/// Reads a hook's secrets, and builds its HTTP client.
fn prepare(hook: &HookConfig) -> Result<Endpoint> {
    let address = resolve_secret(&hook.webhook)?;
    // The request would take the password to a host that has the user's name.
    if has_unescaped_password(address.expose()) {
        return Err(usage(
            "invalid webhook URL: write `/`, `?` and `#` in a password as %2F, %3F and %23",
        ));
    }

    let url = Url::parse(address.expose())
        .map_err(|error| usage(format!("invalid webhook URL: {error}")))?;
    if !matches!(url.scheme(), "http" | "https") {
        return Err(usage(format!("a webhook must use http or https, not {}", url.scheme())));
    }

    let mut headers = HeaderMap::new();
    for (name, value) in &hook.headers {
        let bad = |part: &str| usage(format!("the header {name} has a bad {part}"));
        let key = HeaderName::from_bytes(name.as_bytes()).map_err(|_| bad("name"))?;
        let mut value =
            HeaderValue::from_str(resolve_secret(value)?.expose()).map_err(|_| bad("value"))?;
        value.set_sensitive(true);
        headers.insert(key, value);
    }

    // The provider is process-wide. An error means that it is already installed.
    drop(rustls::crypto::ring::default_provider().install_default());
    let client = Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(concat!("cairn/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(Duration::from_secs(10))
        .build()
        .map_err(|error| {
            usage(format!("cannot create the HTTP client: {}", error.without_url()))
        })?;
    Ok(Endpoint { client, url, headers })
}

/// Formats an error with its chain of causes, omitting the URL.
fn describe_error(error: reqwest::Error) -> String {
    let error = error.without_url();
    let mut text: String = error.to_string();
    let mut source: Option<&dyn std::error::Error> = std::error::Error::source(&error);
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}

/// Returns whether a response with this status is worth retrying.
fn is_transient(status: StatusCode) -> bool {
    status.is_server_error()
        || status == StatusCode::TOO_MANY_REQUESTS
        || status == StatusCode::REQUEST_TIMEOUT
}

/// Posts `message`, or without one sends a GET. Retries transient failures until the deadline.
pub(super) async fn call(
    hook: &HookConfig,
    message: Option<&Value>,
    deadline: Duration,
) -> HookResult {
    let Endpoint { client, url, headers } = match prepare(hook) {
        Ok(prepared) => prepared,
        Err(reason) => return HookResult::failed(reason),
    };

    with_retries(deadline, || {
        let request = match message {
            Some(message) => (client.post(url.clone()).body(message.to_string()))
                .header(reqwest::header::CONTENT_TYPE, "application/json"),
            None => client.get(url.clone()),
        };
        let sent = request.headers(headers.clone()).send();

        async move {
            match sent.await.map(|response| response.status()) {
                Ok(status) if status.is_success() => Attempt::Delivered(status.to_string()),
                Ok(status) if is_transient(status) => Attempt::Transient(status.to_string()),
                Ok(status) => Attempt::Rejected(status.to_string()),
                Err(error) => Attempt::Transient(describe_error(error)),
            }
        }
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn url_secrets_are_redacted() {
        for (webhook, wanted) in [
            ("https://user:pass@hooks.example.org/T0/B1/x?key=y", "https://hooks.example.org"),
            ("http://127.0.0.1:81/secret", "http://127.0.0.1:81"),
            ("https://user:pa/ss@hooks.example.org", "with an invalid URL"),
            ("https://user:/pass@hooks.example.org", "with an invalid URL"),
            ("env:HOOK_URL", "env:HOOK_URL"),
            ("file:/etc/cairn/url", "file:/etc/cairn/url"),
        ] {
            assert_eq!(redacted_url(webhook), wanted);
        }
    }

    #[test]
    fn a_secret_that_others_can_read_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("token");
        std::fs::write(&path, "Bearer x\n").unwrap();
        let text = format!("file:{}", path.display());
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        assert!(resolve_secret(&text).unwrap_err().to_string().contains("chmod 600"));

        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        assert_eq!(resolve_secret(&text).unwrap().expose(), "Bearer x");
        assert!(
            resolve_secret("env:CAIRN_TEST_NOT_SET")
                .unwrap_err()
                .to_string()
                .contains("CAIRN_TEST_NOT_SET")
        );
        assert_eq!(resolve_secret("plain").unwrap().expose(), "plain");
    }
}
