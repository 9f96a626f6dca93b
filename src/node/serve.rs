//! What listens: addresses, certificates, signals.

use std::future::IntoFuture as _;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use axum::Router;
use axum_server::Handle;
use axum_server::tls_rustls::{RustlsAcceptor, RustlsConfig};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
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
use crate::backends::{Backend, BackendError, ErrorKind};
use crate::runtime::SecretSource;

/// Who opens a connection asks for something in this time.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// What is under way at the end may take so long.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// A gateway looks so often whether it goes on.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Between two looks at the files of certificates: who renews them need tell nobody.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Threads that wait for files and blocks.
const MAX_BLOCKING_THREADS: usize = 32;

/// How a node is served.
#[derive(Debug, Clone)]
pub struct Serve {
    /// Where it listens; port 0: any.
    pub listen: SocketAddr,
    /// A file of certificates and one of their key, in PEM form.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// A file of lines `ROLE TOKEN`, of mode 0600. Without one a gateway serves everybody, and
    /// a store serves its own user and root, or everybody if it is `insecure`.
    pub tokens: Option<PathBuf>,
    /// Bytes and tokens go unencrypted, or everybody may ask, beyond this machine.
    pub insecure: bool,
}

fn invalid(message: String) -> BackendError {
    BackendError::new(ErrorKind::Invalid, message)
}

impl Serve {
    /// `may`: what strangers could do.
    ///
    /// # Errors
    /// `Invalid` with what is missing before others can be let in.
    fn check(&self, may: &str) -> Result<(), BackendError> {
        if self.listen.ip().is_loopback() || self.insecure {
            return Ok(());
        }
        let missing = match (&self.tls, &self.tokens) {
            (_, None) => format!("everybody who reaches it could {may}: --tokens FILE"),
            (None, _) => "tokens and bytes would go unencrypted: --cert FILE --key FILE".to_owned(),
            (Some(_), Some(_)) => return Ok(()),
        };
        Err(invalid(format!(
            "{} is not this machine alone. {missing} (or --insecure)",
            self.listen
        )))
    }

    /// Blocks while it reads the file.
    fn read_tokens(&self) -> Result<Option<Tokens>, BackendError> {
        let Some(path) = &self.tokens else { return Ok(None) };
        let text = SecretSource::File(path.clone()).read().map_err(invalid)?;
        let tokens = Tokens::parse(text.expose());
        tokens.map(Some).map_err(|why| invalid(format!("{}: {why}", path.display())))
    }
}

/// Serves a store until SIGINT or SIGTERM; SIGHUP reads tokens and certificates anew.
/// `ready` is told the address when it listens.
///
/// # Errors
/// `Invalid` for bad settings, `Unsupported` for a store that cannot be served, else of the
/// network.
pub fn serve(
    backend: Arc<dyn Backend>,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
) -> Result<(), BackendError> {
    options.check("write and delete")?;
    let node = Node::new(backend)?;
    let auth = Authenticator::for_store(node.store, options.read_tokens()?, options.insecure);
    let app = auth.protect(router(node));
    let end = |tls| handle_signals(Arc::clone(&auth), options.clone(), tls);
    runtime()?.block_on(listen(options, app, ready, end))
}

/// Serves a volume's contents while `keep_running` says so, which is asked every now and then.
///
/// # Errors
/// As [`serve`].
pub fn serve_gateway(
    gateway: Gateway,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
    keep_running: impl FnMut() -> bool,
) -> Result<(), BackendError> {
    serve_gateway_with(gateway, None, options, ready, keep_running)
}

/// Like [`serve_gateway`], with a policy for the CIDs that other users may fetch.
pub(crate) fn serve_gateway_with(
    gateway: Gateway,
    policy: Option<Arc<dyn CidPolicy>>,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
    keep_running: impl FnMut() -> bool,
) -> Result<(), BackendError> {
    options.check("read all of it")?;
    let app = Authenticator::for_gateway(options.read_tokens()?, policy)
        .protect(gateway::routes::router(gateway));
    serve_routes(app, options, ready, keep_running)
}

/// Serves routes that ask by themselves who comes, while `keep_running` says so.
///
/// # Errors
/// Of certificates and the network.
pub fn serve_routes(
    app: Router,
    options: &Serve,
    ready: impl FnOnce(SocketAddr),
    mut keep_running: impl FnMut() -> bool,
) -> Result<(), BackendError> {
    let files = options.tls.clone();
    let end = |tls: Option<RustlsConfig>| async move {
        let mut watcher =
            tls.zip(files).map(|(config, files)| CertificateWatcher::new(config, files));
        let mut poll = tokio::time::interval(SHUTDOWN_POLL_INTERVAL);
        while keep_running() {
            poll.tick().await;
            if let Some(watcher) = &mut watcher {
                watcher.poll().await;
            }
        }
        Ok(())
    };
    runtime()?.block_on(listen(options, app, ready, end))
}

fn fail(what: String) -> impl FnOnce(io::Error) -> BackendError {
    move |error| BackendError::new(ErrorKind::Other, format!("{what}: {error}")).caused_by(error)
}

fn runtime() -> Result<Runtime, BackendError> {
    // Set once in a process; who comes second finds the same one.
    drop(rustls::crypto::ring::default_provider().install_default());
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .thread_name("cairn-http")
        .worker_threads(workers())
        .max_blocking_threads(MAX_BLOCKING_THREADS)
        .enable_all()
        .build();
    runtime.map_err(fail("no threads".to_owned()))
}

/// Listens, and serves until `end` has come to its end.
async fn listen<E: Future<Output = io::Result<()>>>(
    options: &Serve,
    app: Router,
    ready: impl FnOnce(SocketAddr),
    end: impl FnOnce(Option<RustlsConfig>) -> E,
) -> Result<(), BackendError> {
    let listener = TcpListener::bind(options.listen);
    let listener = listener.map_err(fail(format!("cannot listen at {}", options.listen)))?;
    let address = listener.local_addr().map_err(fail("cannot listen".to_owned()))?;
    let tls = match &options.tls {
        Some((cert, key)) => {
            let config = RustlsConfig::from_pem_file(cert, key).await;
            let what = format!("certificates of {} and {}", cert.display(), key.display());
            Some(config.map_err(fail(what))?)
        }
        None => None,
    };
    let handle = Handle::new();
    let end = end(tls.clone());
    let app = app.into_make_service();
    let broken = || fail("cannot serve".to_owned());
    // A head and its body are two writes: the second would wait 40 ms for the other side's word.
    let serving: BoxFuture<'_, io::Result<()>> = if let Some(config) = tls {
        let server = axum_server::from_tcp(listener).map_err(broken())?;
        let server = server.acceptor(RustlsAcceptor::new(config).acceptor(PeerAcceptor));
        let server = server.handle(handle.clone()).http1_only();
        server.first_request_timeout(FIRST_REQUEST_TIMEOUT).serve(app).into_future().boxed()
    } else {
        let server = axum_server::from_tcp(listener).map_err(broken())?;
        let server = server.acceptor(PeerAcceptor);
        let server = server.handle(handle.clone()).http1_only();
        server.first_request_timeout(FIRST_REQUEST_TIMEOUT).serve(app).into_future().boxed()
    };
    ready(address);
    let mut serving = serving;
    let ended = tokio::select! {
        served = &mut serving => return served.map_err(broken()),
        ended = end => ended,
    };
    ended.map_err(broken())?;
    handle.graceful_shutdown(Some(SHUTDOWN_TIMEOUT));
    serving.await.map_err(broken())
}

/// Comes to its end with a signal, or reads secrets anew when it is told to.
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
    tracing::info!("the node ends");
    Ok(())
}

/// Certificates that are read anew when their files have changed.
struct CertificateWatcher {
    config: RustlsConfig,
    files: (PathBuf, PathBuf),
    /// When the files changed, as of the last look.
    changed: Option<[SystemTime; 2]>,
    checked_at: Instant,
}

impl CertificateWatcher {
    fn new(config: RustlsConfig, files: (PathBuf, PathBuf)) -> Self {
        Self { config, files, changed: None, checked_at: Instant::now() }
    }

    /// Half of a renewal does not fit together: then the old ones hold until the other half is
    /// there.
    async fn poll(&mut self) {
        if self.changed.is_some() && self.checked_at.elapsed() < CERTIFICATE_CHECK_INTERVAL {
            return;
        }
        self.checked_at = Instant::now();
        let (cert, key) = &self.files;
        let changed = async |path: &PathBuf| tokio::fs::metadata(path).await.ok()?.modified().ok();
        let (Some(of_cert), Some(of_key)) = (changed(cert).await, changed(key).await) else {
            return;
        };
        let before = self.changed.replace([of_cert, of_key]);
        if before.is_some_and(|before| before != [of_cert, of_key]) {
            reload_certificates(&self.config, &self.files).await;
        }
    }
}

async fn reload_certificates(config: &RustlsConfig, (cert, key): &(PathBuf, PathBuf)) {
    match config.reload_from_pem_file(cert, key).await {
        Ok(()) => tracing::info!("certificates were read anew"),
        Err(error) => tracing::error!(%error, "the old certificates hold"),
    }
}

async fn reload_secrets(auth: &Authenticator, options: &Serve, tls: Option<&RustlsConfig>) {
    let read = options.clone();
    match tokio::task::spawn_blocking(move || read.read_tokens()).await {
        Ok(Ok(tokens)) => {
            *auth.tokens.write() = tokens;
            tracing::info!("tokens were read anew");
        }
        Ok(Err(error)) => tracing::error!(%error, "the old tokens hold"),
        Err(error) => tracing::error!(%error, "the old tokens hold"),
    }
    if let (Some(config), Some(files)) = (tls, &options.tls) {
        reload_certificates(config, files).await;
    }
}
