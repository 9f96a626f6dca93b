//! `cairn serve` and `cairn gateway`. The first serves a block store to other Cairn volumes, or a
//! volume's API and dashboard. The second serves a volume's files over HTTP.
//!
//! A block store is served by this process. The API and the gateway need the volume, so they run in
//! its daemon for as long as this command stays connected. If there is no daemon, this process
//! opens the volume itself.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use cairnfs_backends::node::{Serve, serve};
use cairnfs_backends::peer::PORT;
use cairnfs_backends::{BackendError, BackendSpec, Destination, ErrorKind, open_in, wrap};
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::input::address::parse_listen_address;
use cairnfs_base::types::{printable, readable_url};
use cairnfs_volume::protocol::operations::daemon::{
    DashboardUrl, ServeGateway, ServeHttp, ServerStopped,
};
use clap::{ArgGroup, Args};
use serde::Serialize;
use url::Url;

use super::args::path::expand_home;
use super::args::target::MountOrVolume;
use super::client::Target;
use super::output::Output;
use crate::daemon::cluster::join::refuse_outside_cluster;
use crate::daemon::run_serve;

const OWNER_ONLY_NOTE: &str = "only you and root have access; use --tokens FILE to allow others";
/// Timeout for one call to the store.
const STORE_CALL_TIMEOUT: Duration = Duration::from_mins(1);

/// Arguments of `cairn serve`.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("what").required(true),
    after_help = "Examples:\n  cairn serve --http 127.0.0.1:7182 --volume ~/volume     (then `cairn open --volume ~/volume`)\n  cairn serve --store /mnt/disk/cairn --tokens ~/tokens\n  cairn serve --store /mnt/disk/cairn --listen 0.0.0.0:7180 --tokens ~/tokens --cert cert.pem --key key.pem\n  cairn backend add 'cairn+https://nas.lan:7180?auth=file:/home/me/token' --volume ~/volume\n\n--http serves the API and the dashboard of a volume, mounted or not, until interrupted. Manage\naccess with `cairn token`, and set up TLS with http.cert and http.key in cairn.toml. --store serves blocks\nto remote volumes.\n\nThe token file must have mode 0600 and one `ROLE TOKEN` per line. Roles: read can read blocks, listings\nand names; write can also store them; only admin can delete. SIGHUP reloads tokens and certificates."
)]
pub(super) struct ServeArguments {
    /// Block store to serve: a directory (created if necessary), `car:///path` or
    /// `parquet:///path`.
    #[arg(long, value_name = "DIR|URL", group = "what", conflicts_with_all = ["mountpoint", "volume"])]
    store: Option<String>,
    /// Serve a volume's API and dashboard on this address, such as 127.0.0.1:7182.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address, group = "what", conflicts_with_all = ["listen", "tokens", "cert", "key", "insecure"])]
    http: Option<SocketAddr>,
    #[command(flatten)]
    target: MountOrVolume,
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address, default_value_t = SocketAddr::from(([127, 0, 0, 1], PORT)))]
    listen: SocketAddr,
    #[command(flatten)]
    access: AccessOptions,
}

/// Authentication and TLS options.
#[derive(Debug, Args)]
struct AccessOptions {
    /// File of `ROLE TOKEN` lines. Without it, only you and root have access.
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
    /// TLS certificate chain, in PEM format.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Private key of the TLS certificate.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Without --tokens, serve all users. Also allow a non-loopback address without TLS or tokens.
    #[arg(long)]
    insecure: bool,
}

/// Arguments of `cairn gateway`.
#[derive(Debug, Args)]
#[command(
    after_help = "Examples:\n  cairn gateway ~/data\n  curl -r 0-99 http://127.0.0.1:7181/files/notes/today.txt\n  ipfs dag import <(curl 'http://127.0.0.1:7181/ipfs/CID?format=car')\n\nOnly you and root have access, unless --tokens or --insecure lets others in.\n/files/PATH serves the world-readable files of the live tree. /ipfs/CID[/PATH] serves blocks, CARs\nor plain files: you and root can fetch anything in the volume, others only what they can read at /files.\nThe gateway runs until it is interrupted or the volume is unmounted."
)]
pub(super) struct GatewayArguments {
    #[command(flatten)]
    target: MountOrVolume,
    /// Address to listen on.
    #[arg(long, value_name = "ADDRESS:PORT", value_parser = parse_listen_address, default_value_t = SocketAddr::from(([127, 0, 0, 1], PORT + 1)))]
    listen: SocketAddr,
    #[command(flatten)]
    access: AccessOptions,
    /// Also serve private files to every client that has access to the gateway.
    #[arg(long)]
    all: bool,
}

/// The output of `cairn serve --store`.
#[derive(Serialize)]
struct ServedStore<'s> {
    url: String,
    store: &'s str,
}

/// Converts an error of the store. An invalid or unsupported request is the user's mistake.
fn store_error(error: BackendError) -> Error {
    let code = match error.kind {
        ErrorKind::Invalid | ErrorKind::Unsupported => ErrorCode::Usage,
        _ => ErrorCode::Failed,
    };
    Error::new(code, error.message)
}

/// Returns the URL for the value of `--store`, which is a URL or the path of a directory.
fn store_url(store: String) -> Result<String> {
    if store.contains("://") {
        return Ok(store);
    }

    let path = std::path::absolute(expand_home(store.into())?)?;
    let url = Url::from_file_path(&path).map_err(|()| {
        Error::new(ErrorCode::Usage, format!("{} is not a valid path", path.display()))
    })?;
    Ok(url.into())
}

/// Runs `cairn serve` until it is interrupted.
pub(super) fn run(arguments: ServeArguments, output: &Output) -> Result<()> {
    let usage = |text: String| Error::new(ErrorCode::Usage, text);
    let store = match (arguments.http, arguments.store) {
        (Some(listen), _) => return serve_http(listen, arguments.target, output),
        (None, _) if arguments.target.volume.is_some() => {
            return Err(usage("--store serves a block store, not a volume; omit --volume".into()));
        }
        (None, store) => store.unwrap_or_default(),
    };

    let url = store_url(store)?;

    let spec = BackendSpec::parse(&url, &[]).map_err(|error| usage(error.to_string()))?;
    // A node stores the plaintext that its clients send, and they cannot see what it is put in.
    if !spec.has_read_only_url() {
        let name = "the store".to_owned();
        Destination { name, how_to_encrypt: None, ..Destination::of_backend(&spec) }.check(&[])?;
    }

    let create = true;
    let store = open_in(&spec, create, None).map_err(store_error)?;
    let store = wrap::standard(store, STORE_CALL_TIMEOUT, &spec.settings());
    let AccessOptions { tokens, cert, key, insecure } = arguments.access;
    let tls = cert.zip(key);
    let scheme = if tls.is_some() { "cairn+https" } else { "cairn" };
    let options = Serve { listen: arguments.listen, tls, tokens, insecure };
    let note = match (&options.tokens, insecure) {
        (Some(_), _) => None,
        (None, true) => {
            Some("any client can read, write and delete; restrict access with --tokens FILE")
        }
        (None, false) => Some(OWNER_ONLY_NOTE),
    };

    serve(store, &options, |address| {
        let listening =
            ServedStore { url: format!("{scheme}://{address}"), store: spec.url.as_str() };
        let store = printable(&readable_url(listening.store));
        output.sentence(&listening, &format!("Serving the store {store} at {}", listening.url));
        if let Some(note) = note {
            output.note(note);
        }
    })
    .map_err(store_error)
}

/// Serves a volume's API and dashboard until interrupted. Uses the running daemon, or acts as the
/// daemon if there is none.
fn serve_http(listen: SocketAddr, target: MountOrVolume, output: &Output) -> Result<()> {
    super::mount::allocator::reexec_with_settings();
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let announce = |listening: &DashboardUrl| {
        output.sentence(listening, &format!("Serving the API and dashboard at {}", listening.url));
        output.note("use `cairn open` for a browser sign-in URL, or `cairn token` for API access");
    };
    let mut has_listened = false;
    let result = target.subscribe(&ServeHttp { listen }, &mut |listening| {
        announce(&listening);
        has_listened = true;
        true
    });
    if let Some(outcome) = result {
        return report_shutdown(outcome, has_listened, &target, output);
    }

    refuse_outside_cluster(target.volume())?;
    Ok(run_serve(target.volume(), listen, |url| announce(&DashboardUrl { url: url.to_owned() }))?)
}

/// Reports why the daemon stopped serving. `has_listened` says whether its server had started.
fn report_shutdown(
    outcome: Result<Option<ServerStopped>>,
    has_listened: bool,
    target: &Target,
    output: &Output,
) -> Result<()> {
    match outcome {
        // On a clean shutdown the daemon removes its socket first.
        Err(_) if has_listened && !target.volume().join("control.sock").exists() => {
            output.note("the volume was unmounted");
        }
        Err(failure) => return Err(failure),
        Ok(Some(ServerStopped { ended: Some(reason) })) => output.note(&reason),
        Ok(_) => {}
    }

    Ok(())
}

/// Serves a volume's contents until it is interrupted.
pub(super) fn gateway(arguments: GatewayArguments, output: &Output) -> Result<()> {
    let AccessOptions { tokens, cert, key, insecure } = arguments.access;
    let is_owner_only = tokens.is_none() && !insecure;
    if arguments.all && tokens.is_none() && insecure {
        output.note(
            "warning: with --all, anyone who reaches the gateway can read every file, whatever \
             its permissions; restrict access with --tokens FILE",
        );
    }

    // Send absolute paths: the daemon has a different working directory.
    let absolute = |path: PathBuf| std::path::absolute(path).map_err(failed);
    let request = ServeGateway {
        listen: arguments.listen.to_string(),
        tokens: tokens.map(absolute).transpose()?,
        tls: match cert.zip(key) {
            Some((cert, key)) => Some((absolute(cert)?, absolute(key)?)),
            None => None,
        },
        insecure,
        all: arguments.all,
    };

    let target = arguments.target;
    let target = Target::of_volume_or_path(target.mountpoint, target.volume)?;
    let mut has_listened = false;
    let outcome = target.serve(&request, &mut |listening| {
        let lines = [
            format!("Serving the gateway at {}", listening.url),
            format!("Files by path: {}", listening.files),
            format!("Content by CID: {}", listening.blocks),
        ];
        output.lines(&listening, &lines);
        if is_owner_only {
            output.note(OWNER_ONLY_NOTE);
        }
        has_listened = true;
        true
    });
    report_shutdown(outcome, has_listened, &target, output)
}
