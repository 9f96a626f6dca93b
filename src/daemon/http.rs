//! Runs the HTTP API and the dashboard of a daemon, and implements `cairn token` and `cairn open`.
//!
//! The server starts in one of three ways: with the mount if an address is configured, for the
//! duration of `cairn serve --http`, or on a free loopback port when `cairn open` finds none
//! running. Each runs on its own thread, and ends at the latest when the volume closes.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cairnfs_backends::node::{self, Serve, serve_routes};
use cairnfs_base::runtime::{Shutdown, User, Worker};
use cairnfs_base::types::error::{Error, ErrorCode, Result, busy, failed, usage};
use cairnfs_base::types::{Timestamp, named_path};
use cairnfs_metadata::EventKind;
use cairnfs_volume::protocol::auth::{
    CreateToken, CreatedToken, DelegateToken, RevokeToken, RevokedToken, TokenSummary, Tokens,
};
use cairnfs_volume::protocol::handler::Handler;
use cairnfs_volume::protocol::operations::daemon::{DashboardUrl, ServerStopped, SignInUrl};
use cairnfs_volume::protocol::request::Sink;
use cairnfs_volume::{Volume, record_event};

use super::gateway::gateway_of;
use super::pin_requests;
use super::state::DaemonState;
use crate::api;
use crate::api::{Auth, Files, Provider, SIGN_IN, Site, Token};

/// The time to wait for a listen address that is in use.
const ADDRESS_IN_USE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which to check whether the client has disconnected.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const ADDRESS_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum lifetime of a token. It keeps the expiry within the years that RFC 3339 can express.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_hours(24 * 365 * 5000);

/// Rejects a non-loopback address unless a token exists and either TLS or `http.insecure` is set.
fn check_listen_address(listen: SocketAddr, serve: &Serve, auth: &Auth) -> Result<()> {
    if listen.ip().is_loopback() {
        return Ok(());
    }

    let problem = if auth.tokens()?.is_empty() {
        "No token exists, so nobody could sign in; create one first (`cairn token create NAME \
         --role viewer`)"
    } else if serve.tls.is_none() && !serve.insecure {
        "Tokens and data would be sent unencrypted; set http.cert and http.key in cairn.toml (or \
         http.insecure = true behind a TLS proxy)"
    } else {
        return Ok(());
    };
    Err(usage(format!("{listen} is not a loopback address. {problem}")))
}

/// Returns the dashboard URL for a browser on this machine.
fn dashboard_url(address: SocketAddr, serve: &Serve, hosts: &[String]) -> String {
    let scheme = if serve.tls.is_some() { "https" } else { "http" };
    let port = address.port();
    // Certificates are issued for host names, not addresses.
    if serve.tls.is_some()
        && let Some(host) = hosts.first()
    {
        return format!("{scheme}://{host}:{port}");
    }

    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    format!("{scheme}://{}", SocketAddr::new(ip, port))
}

/// Waits briefly for `listen` to become free, since a daemon that just stopped may still hold it.
fn wait_for_address(listen: SocketAddr) {
    let start = Instant::now();
    let pause = Shutdown::default();
    while TcpListener::bind(listen).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
        if start.elapsed() >= ADDRESS_IN_USE_TIMEOUT || pause.wait(ADDRESS_POLL_INTERVAL) {
            return;
        }
    }
}

/// Starts the HTTP server if an address is set, and runs it until the volume closes. `listen`
/// overrides the configured address.
///
/// # Errors
/// `Usage` for an unsafe configuration; `Failed` for certificate and network errors.
pub(super) fn start(
    daemon_state: &Arc<DaemonState>,
    volume: &Arc<Volume>,
    listen: Option<SocketAddr>,
) -> Result<Option<JoinHandle<()>>> {
    let config = &volume.config.http;
    let listen = match listen {
        Some(listen) => Some(listen),
        None => config.address().map_err(usage)?,
    };
    let Some(listen) = listen else { return Ok(None) };

    let HttpServer { thread, url } =
        spawn_server(daemon_state, volume, listen, &Shutdown::default())?;
    *daemon_state.url.lock() = Some(url);
    Ok(Some(thread))
}

/// A running HTTP server.
struct HttpServer {
    thread: JoinHandle<()>,
    /// The dashboard URL for a browser on this machine.
    url: String,
}

/// Starts a server on `listen`, and returns once it is listening. It runs until `stop` is triggered
/// or the volume closes.
fn spawn_server(
    daemon_state: &Arc<DaemonState>,
    volume: &Arc<Volume>,
    listen: SocketAddr,
    stop: &Shutdown,
) -> Result<HttpServer> {
    let config = &volume.config.http;
    let serve = Serve { listen, tls: config.tls(), tokens: None, insecure: config.insecure };
    check_listen_address(listen, &serve, &daemon_state.auth)?;
    wait_for_address(listen);

    let app = api::router(Arc::new(provider(daemon_state, volume, &serve)));
    let (sender, receiver) = sync_channel(1);
    let state = Arc::clone(daemon_state);
    let stop = stop.clone();
    let options = serve.clone();
    let run_server = move || {
        // The receiver is gone if the mount was abandoned in the meantime.
        let report = |result| sender.send(result).unwrap_or_default();
        let keep_serving = || !stop.is_triggered() && state.volume.lock().is_some();
        if let Err(error) = serve_routes(app, &options, |address| report(Ok(address)), keep_serving)
        {
            tracing::error!(%error, "the HTTP server failed; the API and the dashboard are unavailable");
            report(Err(error.message));
        }
    };

    let thread = Worker::new("cairn-http").spawn(run_server)?;
    let hint = "choose another address: --http ADDRESS:PORT, or http.listen in cairn.toml";
    let address = receiver.recv().map_err(failed)?;
    let address = address.map_err(|error| failed(format!("{error}; {hint}")))?;

    let url = dashboard_url(address, &serve, &config.hosts);
    pin_requests::start(daemon_state)?;
    tracing::info!(%url, "serving the API and the dashboard");
    Ok(HttpServer { thread, url })
}

/// Builds the state that the routes of the API and the dashboard share.
fn provider(daemon_state: &Arc<DaemonState>, volume: &Volume, serve: &Serve) -> Provider {
    let config = &volume.config.http;
    let id = volume.identity.id.to_string();
    let site = Site {
        hosts: config.hosts.clone(),
        is_secure: serve.tls.is_some(),
        // Cookies are not separated by port, so the name includes a part of the volume's ID.
        cookie: format!("cairn_{}", id.split('-').next_back().unwrap_or_default()),
        rate: config.rate,
        gateway: config.gateway.trim_end_matches('/').to_owned(),
    };

    let handler = Arc::clone(daemon_state) as Arc<dyn Handler>;
    let volume_ref = daemon_state.volume_ref();
    let files = Files::new(move |access| node::files(gateway_of(volume_ref.clone(), access)));
    let auth = Arc::clone(&daemon_state.auth);
    let folder = daemon_state.mountpoint.as_ref().unwrap_or(&volume.dir);
    Provider::new(handler, auth, site, files, volume.dir.join("uploads"))
        .for_folder(named_path(folder))
}

fn format_time(timestamp: Timestamp) -> String {
    humantime::format_rfc3339_seconds(timestamp.to_system()).to_string()
}

fn summarize(token: &Token) -> TokenSummary {
    TokenSummary {
        name: token.name.clone(),
        role: token.role,
        created: format_time(token.created),
        expires: token.expires.map(format_time),
        user: token.user.clone(),
    }
}

impl DaemonState {
    /// Creates a token that expires no later than `latest_expiry`.
    pub(super) fn create_token(
        &self,
        volume: &Volume,
        CreateToken { name, role, lasts_s, user }: CreateToken,
        latest_expiry: Option<Timestamp>,
    ) -> Result<CreatedToken> {
        if let Some(user) = &user {
            User::find(user).map_err(usage)?;
        }

        let lifetime = lasts_s.map(Duration::from_secs);
        if lifetime.is_some_and(|lifetime| lifetime > MAX_TOKEN_LIFETIME) {
            return Err(usage("the lifetime is too long; omit it for a token that never expires"));
        }

        let expires = lifetime.map(|lifetime| self.auth.until(lifetime)).or(latest_expiry);
        if let Some(latest_expiry) = latest_expiry
            && expires > Some(latest_expiry)
        {
            let text = format!(
                "the new token would outlive the caller's own, which expires at {}; shorten or \
                 omit `lasts`",
                format_time(latest_expiry)
            );
            return Err(Error::new(ErrorCode::Denied, text));
        }

        let (token, secret) = self.auth.create_until(&name, role, expires, user)?;
        record_event(volume, EventKind::TokenCreated, &name, role.as_str());
        Ok(CreatedToken { summary: summarize(&token), token: secret.expose().into() })
    }

    /// Creates a token on behalf of another one, if any, which it must not outlive.
    pub(super) fn delegate_token(
        &self,
        volume: &Volume,
        DelegateToken { token, creator }: DelegateToken,
    ) -> Result<CreatedToken> {
        let Some(creator) = creator else { return self.create_token(volume, token, None) };
        let Some(parent) = self.auth.tokens()?.into_iter().find(|stored| stored.name == creator)
        else {
            return Err(Error::new(ErrorCode::Denied, format!("token `{creator}` was revoked")));
        };
        self.create_token(volume, token, parent.expires)
    }

    pub(super) fn list_tokens(&self) -> Result<Tokens> {
        Ok(Tokens { tokens: self.auth.tokens()?.iter().map(summarize).collect() })
    }

    pub(super) fn revoke_token(
        &self,
        volume: &Volume,
        RevokeToken { name }: RevokeToken,
    ) -> Result<RevokedToken> {
        self.auth.revoke(&name)?;
        record_event(volume, EventKind::TokenRevoked, &name, "");
        Ok(RevokedToken { name })
    }

    /// Implements `cairn serve --http` for a mounted volume. Serves until the client behind `sink`
    /// disconnects or the volume is unmounted.
    pub(super) fn http(
        &self,
        listen: SocketAddr,
        sink: Sink<'_, DashboardUrl>,
    ) -> Result<ServerStopped> {
        let daemon_state =
            self.weak_self.upgrade().ok_or_else(|| failed("the volume is closed"))?;
        let stop = Shutdown::default();
        let thread = {
            let volume = self.volume()?;
            let mut current_url = self.url.lock();
            if let Some(url) = &*current_url {
                return Err(busy(format!(
                    "the dashboard is already served at {url}; run `cairn open`"
                )));
            }

            let HttpServer { thread, url } = spawn_server(&daemon_state, &volume, listen, &stop)?;
            sink(Some(DashboardUrl { url: url.clone() }));
            *current_url = Some(url);
            thread
        };

        // `sink(None)` sends nothing, and returns whether the client is still connected.
        while !thread.is_finished() && sink(None) && !stop.wait(POLL_INTERVAL) {}
        let stopped_early = thread.is_finished();
        stop.trigger();
        *self.url.lock() = None;
        if thread.join().is_err() {
            tracing::error!("the HTTP server thread panicked");
        }

        let is_closed = self.volume.lock().is_none();
        if stopped_early && !is_closed {
            return Err(failed(
                "the API server stopped unexpectedly; see daemon.log in the volume",
            ));
        }
        Ok(ServerStopped { ended: is_closed.then(|| "the volume was unmounted".into()) })
    }

    /// Returns the URL of a dashboard on a free port of the loopback interface. The first call
    /// starts it, and it runs until the unmount.
    fn url_on_demand(&self) -> Result<String> {
        if self.mountpoint.is_none() {
            return Err(usage("the volume is not mounted")
                .with_hint("mount it, or run `cairn serve --http 127.0.0.1:7182`"));
        }
        let mut current_url = self.url_on_demand.lock();
        if let Some(url) = &*current_url {
            return Ok(url.clone());
        }

        let daemon_state =
            self.weak_self.upgrade().ok_or_else(|| failed("the volume is closed"))?;
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let HttpServer { url, .. } =
            spawn_server(&daemon_state, &self.volume()?, listen, &Shutdown::default())?;
        Ok(current_url.insert(url).clone())
    }

    /// Implements `cairn open`: returns a one-time sign-in URL for the dashboard.
    pub(super) fn sign_in_url(&self) -> Result<SignInUrl> {
        let running_url = self.url.lock().clone();
        let url = match running_url {
            Some(url) => url,
            None => self.url_on_demand()?,
        };
        let one_time_secret = self.auth.offer()?;
        let address = format!("{url}/sign-in?once={}", one_time_secret.expose());
        Ok(SignInUrl { url: address, lasts_s: SIGN_IN.as_secs() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dashboard_url_uses_a_reachable_host() {
        let mut serve = Serve {
            listen: SocketAddr::from(([0, 0, 0, 0], 7182)),
            tls: None,
            tokens: None,
            insecure: false,
        };
        let of = |serve: &Serve, address: &str, hosts: &[String]| {
            dashboard_url(address.parse().unwrap(), serve, hosts)
        };
        let hosts = ["nas.lan".to_owned()];
        assert_eq!(of(&serve, "0.0.0.0:7182", &hosts), "http://127.0.0.1:7182");
        assert_eq!(of(&serve, "[::]:7182", &[]), "http://[::1]:7182");
        assert_eq!(of(&serve, "192.168.1.7:80", &[]), "http://192.168.1.7:80");
        serve.tls = Some(("cert".into(), "key".into()));
        assert_eq!(of(&serve, "0.0.0.0:7182", &hosts), "https://nas.lan:7182");
    }
}
