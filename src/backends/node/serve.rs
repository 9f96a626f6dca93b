//! Runs the HTTP servers: listening, TLS, reloading of secrets and graceful shutdown.
//!
//! A storage node and a gateway share the listener code, and differ in their routes and how they
//! stop. A node runs until a signal, and reloads its secrets on SIGHUP. A gateway runs as long as
//! its caller wants, and watches its certificate files for a renewal.

use std::future::IntoFuture as _;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::Router;
use axum_server::Handle;
use axum_server::tls_rustls::{RustlsAcceptor, RustlsConfig};
use cairnfs_base::runtime::SecretSource;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rustls::ServerConfig;
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};

use super::auth::middleware::Authenticator;
use super::auth::socket_owner::PeerAcceptor;
use super::auth::tokens::Tokens;
use super::gateway;
use super::gateway::files::workers;
use super::gateway::state::Gateway;
use super::routes::router;
use super::source::CidPolicy;
use super::state::Node;
use crate::{Backend, BackendError, ErrorKind};

/// Time limit for the first request on a new connection.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Time that in-flight requests get to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between calls to `keep_running`.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks of the certificate files, so that a renewal needs no signal.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Size of the thread pool for blocking file and block reads.
const MAX_BLOCKING_THREADS: usize = 32;

/// Listener, TLS and authentication options of a server.
#[derive(Debug, Clone)]
pub struct Serve {
    /// Address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Paths of the certificate chain and its private key, in PEM format.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// File of `ROLE TOKEN` lines, with mode 0600. Without it, a store or a gateway serves its own
    /// user and root, or everyone if `insecure` is set.
    pub tokens: Option<PathBuf>,
    /// Allows a non-loopback address without TLS or tokens, and admits everyone if there are no
    /// tokens.
    pub insecure: bool,
}

fn invalid(message: String) -> BackendError {
    BackendError::new(ErrorKind::Invalid, message)
}

impl Serve {
    /// Checks that a non-loopback listener has tokens and TLS. `exposure` describes, for the error
    /// message, what an unauthenticated client could do.
    ///
    /// # Errors
    /// Returns `Invalid`, naming the missing option.
    fn check_exposure(&self, exposure: &str) -> Result<(), BackendError> {
        if self.listen.ip().is_loopback() || self.insecure {
            return Ok(());
        }

        let missing = match (&self.tls, &self.tokens) {
            (_, None) => format!("anyone who can connect could {exposure}; pass --tokens FILE"),
            (None, _) => {
                "tokens and data would be sent unencrypted; pass --cert FILE --key FILE".to_owned()
            }
            (Some(_), Some(_)) => return Ok(()),
        };

        Err(invalid(format!(
            "{} is not a loopback address: {missing} (or --insecure)",
            self.listen
        )))
    }

    fn certificate_files(&self) -> Option<CertificateFiles> {
        let (chain, key) = self.tls.clone()?;
        Some(CertificateFiles { chain, key })
    }

    /// Reads and parses the token file, if one is configured. Blocks on I/O.
    fn read_tokens(&self) -> Result<Option<Tokens>, BackendError> {
        let Some(path) = &self.tokens else { return Ok(None) };
        let text = SecretSource::File(path.clone()).read().map_err(invalid)?;
        let tokens = Tokens::parse(text.expose());
        tokens.map(Some).map_err(|reason| invalid(format!("{}: {reason}", path.display())))
    }
}

/// Serves a store until SIGINT or SIGTERM. SIGHUP reloads the tokens and certificates. `ready`
/// receives the bound address.
///
/// # Errors
/// Returns `Invalid` for bad options and `Unsupported` for a store that cannot be served. Also
/// fails on network errors.
pub fn serve(
    backend: Arc<dyn Backend>,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
) -> Result<(), BackendError> {
    options.check_exposure("write and delete")?;
    let node = Node::new(backend)?;
    let auth = Authenticator::for_store(node.store, options.read_tokens()?, options.insecure);
    let app = auth.protect(router(node));
    let shutdown = |tls| handle_signals(Arc::clone(&auth), options.clone(), tls);
    build_runtime()?.block_on(bind_and_serve(options, app, ready, shutdown))
}

/// Returns the routes of a store, for a server that admits only trusted clients.
pub fn store_routes(backend: Arc<dyn Backend>) -> Result<Router, BackendError> {
    let node = Node::new(backend)?;
    let tokens = None;
    let insecure = true;
    Ok(Authenticator::for_store(node.store, tokens, insecure).protect(router(node)))
}

/// Serves a gateway until `keep_running`, which is polled periodically, returns false. `policy`
/// selects the CIDs that other users may fetch.
///
/// # Errors
/// Fails like [`serve`].
pub fn serve_gateway(
    gateway: Gateway,
    policy: Option<Arc<dyn CidPolicy>>,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
    keep_running: impl FnMut() -> bool,
) -> Result<(), BackendError> {
    options.check_exposure("read all data")?;
    let app = Authenticator::for_gateway(options.read_tokens()?, policy, options.insecure)
        .protect(gateway::routes::router(gateway));
    serve_routes(app, options, ready, keep_running)
}

/// Serves `app`, which must do its own authentication, until `keep_running` returns false.
///
/// # Errors
/// Fails if the certificates cannot be loaded, or on network errors.
pub fn serve_routes(
    app: Router,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
    mut keep_running: impl FnMut() -> bool,
) -> Result<(), BackendError> {
    let files = options.certificate_files();
    let shutdown = |tls: Option<RustlsConfig>| async move {
        let mut watcher = match (tls, files) {
            (Some(config), Some(files)) => Some(CertificateWatcher::new(config, files)),
            _ => None,
        };
        let mut poll = tokio::time::interval(SHUTDOWN_POLL_INTERVAL);
        while keep_running() {
            poll.tick().await;
            if let Some(watcher) = &mut watcher {
                watcher.poll().await;
            }
        }
        Ok(())
    };
    build_runtime()?.block_on(bind_and_serve(options, app, ready, shutdown))
}

/// Returns a function that wraps an I/O error, and puts `context` before its text.
fn with_context(context: String) -> impl FnOnce(io::Error) -> BackendError {
    move |error| BackendError::new(ErrorKind::Other, format!("{context}: {error}")).caused_by(error)
}

fn build_runtime() -> Result<Runtime, BackendError> {
    // The provider is process-wide; an error means that it is already installed.
    drop(rustls::crypto::ring::default_provider().install_default());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("cairn-http")
        .worker_threads(workers())
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .enable_all()
        .build();
    runtime.map_err(with_context("cannot start the async runtime".to_owned()))
}

/// Loads the TLS configuration, or returns `None` if the server uses plain HTTP.
async fn load_tls(options: &Serve) -> Result<Option<RustlsConfig>, BackendError> {
    let Some(files) = options.certificate_files() else { return Ok(None) };
    let config = files.load().await.map(RustlsConfig::from_config);
    let context = format!(
        "cannot load the certificates from {} and {}",
        files.chain.display(),
        files.key.display()
    );
    config.map(Some).map_err(with_context(context))
}

/// Binds the listener and serves `app` until the future from `shutdown` completes.
async fn bind_and_serve<E: Future<Output = io::Result<()>>>(
    options: &Serve,
    app: Router,
    ready: impl FnOnce(SocketAddr),
    shutdown: impl FnOnce(Option<RustlsConfig>) -> E,
) -> Result<(), BackendError> {
    let listener = TcpListener::bind(options.listen);
    let listener =
        listener.map_err(with_context(format!("cannot listen on {}", options.listen)))?;
    let address = listener.local_addr().map_err(with_context("cannot listen".to_owned()))?;
    let tls = load_tls(options).await?;

    let handle = Handle::new();
    let shutdown = shutdown(tls.clone());
    let app = app.into_make_service();
    let cannot_serve = || with_context("cannot serve".to_owned());
    // `PeerAcceptor` sets `TCP_NODELAY`. Headers and body are separate writes, and the second would
    // otherwise wait 40 ms for a delayed ACK.
    let mut serving: BoxFuture<'_, io::Result<()>> = if let Some(config) = tls {
        let server = axum_server::from_tcp(listener).map_err(cannot_serve())?;
        let server = server.acceptor(RustlsAcceptor::new(config).acceptor(PeerAcceptor));
        let server = server.handle(handle.clone()).http1_only();
        server.first_request_timeout(FIRST_REQUEST_TIMEOUT).serve(app).into_future().boxed()
    } else {
        let server = axum_server::from_tcp(listener).map_err(cannot_serve())?;
        let server = server.acceptor(PeerAcceptor);
        let server = server.handle(handle.clone()).http1_only();
        server.first_request_timeout(FIRST_REQUEST_TIMEOUT).serve(app).into_future().boxed()
    };

    ready(address);
    let shutdown_result = tokio::select! {
        served = &mut serving => return served.map_err(cannot_serve()),
        shutdown_result = shutdown => shutdown_result,
    };
    shutdown_result.map_err(cannot_serve())?;
    handle.graceful_shutdown(Some(SHUTDOWN_TIMEOUT));
    serving.await.map_err(cannot_serve())
}

/// Reloads secrets on SIGHUP, and returns on SIGINT or SIGTERM.
async fn handle_signals(
    auth: Arc<Authenticator>,
    options: Serve,
    tls: Option<RustlsConfig>,
) -> io::Result<()> {
    let mut hang_up = signal(SignalKind::hangup())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    loop {
        tokio::select! {
            _ = hang_up.recv() => reload_secrets(&auth, &options, tls.as_ref()).await,
            _ = terminate.recv() => break,
            _ = interrupt.recv() => break,
        }
    }

    tracing::info!("node is shutting down");
    Ok(())
}

/// The PEM files of a TLS certificate.
struct CertificateFiles {
    chain: PathBuf,
    key: PathBuf,
}

impl CertificateFiles {
    /// Loads a TLS configuration that offers only HTTP/1.1, the one protocol that the servers
    /// speak.
    async fn load(&self) -> io::Result<Arc<ServerConfig>> {
        let loaded = RustlsConfig::from_pem_file(&self.chain, &self.key).await?;
        let mut config = ServerConfig::clone(&loaded.get_inner());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }

    /// Replaces the certificate in `config`. The old one stays if the files cannot be loaded.
    async fn reload(&self, config: &RustlsConfig) {
        match self.load().await {
            Ok(loaded) => {
                config.reload_from_config(loaded);
                tracing::info!("reloaded the certificates");
            }
            Err(error) => {
                tracing::error!(%error, "cannot reload certificates; keeping the old ones");
            }
        }
    }

    /// Returns the modification times of both files, or `None` if one is unknown.
    async fn modified(&self) -> Option<[SystemTime; 2]> {
        let modified = async |path: &Path| tokio::fs::metadata(path).await.ok()?.modified().ok();
        Some([modified(&self.chain).await?, modified(&self.key).await?])
    }
}

/// Reloads the TLS certificate when its files change.
struct CertificateWatcher {
    config: RustlsConfig,
    files: CertificateFiles,
    /// Modification times of the certificate and key at the last check.
    modified: Option<[SystemTime; 2]>,
    checked_at: Instant,
}

impl CertificateWatcher {
    fn new(config: RustlsConfig, files: CertificateFiles) -> Self {
        Self { config, files, modified: None, checked_at: Instant::now() }
    }

    /// Reloads the files if they changed. During a renewal the certificate and key may not match;
    /// the old pair then stays in use until both are replaced.
    async fn poll(&mut self) {
        if self.modified.is_some() && self.checked_at.elapsed() < CERTIFICATE_CHECK_INTERVAL {
            return;
        }

        self.checked_at = Instant::now();
        let Some(modified) = self.files.modified().await else { return };
        let previous = self.modified.replace(modified);
        if previous.is_some_and(|previous| previous != modified) {
            self.files.reload(&self.config).await;
        }
    }
}

/// Reloads the tokens and the certificate. Each stays as it is if its files cannot be loaded.
async fn reload_secrets(auth: &Authenticator, options: &Serve, tls: Option<&RustlsConfig>) {
    let task_options = options.clone();
    match tokio::task::spawn_blocking(move || task_options.read_tokens()).await {
        Ok(Ok(tokens)) => {
            *auth.tokens.write() = tokens;
            tracing::info!("reloaded the tokens");
        }
        Ok(Err(error)) => tracing::error!(%error, "cannot reload tokens; keeping the old ones"),
        Err(error) => tracing::error!(%error, "cannot reload tokens; keeping the old ones"),
    }

    if let Some(config) = tls
        && let Some(files) = options.certificate_files()
    {
        files.reload(config).await;
    }
}
