//! Mock-server tests for responses that a real Kubo cannot produce on demand. Everything else is
//! tested against Kubo itself in `tests/program/backends/kubo.rs`.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::Block;
use parking_lot::Mutex;

use super::backend::{MIN_VERSION, is_durable, is_too_old};
use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::ipfs::holder::Holders;
use crate::{BackendSpec, open};

/// A mock HTTP server that chooses each response by request path and records the request heads.
pub(crate) struct Canned {
    pub port: u16,
    pub requests: Arc<Mutex<Vec<String>>>,
}

fn read_request_head(stream: &mut TcpStream) -> Option<String> {
    let mut bytes = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if let Some(head_len) = text.find("\r\n\r\n") {
            let length = text[..head_len].lines().find_map(|line| {
                let (name, value) = line.split_once(':')?;
                if !name.eq_ignore_ascii_case("content-length") {
                    return None;
                }
                value.trim().parse().ok()
            });
            if bytes.len() >= head_len + 4 + length.unwrap_or(0usize) {
                return Some(text[..head_len].to_owned());
            }
        }

        match stream.read(&mut buffer) {
            Ok(0) | Err(_) => return None,
            Ok(n) => bytes.extend_from_slice(&buffer[..n]),
        }
    }
}

impl Canned {
    pub fn new(respond: impl Fn(&str) -> Vec<u8> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let requests: Arc<Mutex<Vec<String>>> = Arc::default();
        let recorded = Arc::clone(&requests);
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let mut stream = stream.unwrap();
                let Some(head) = read_request_head(&mut stream) else { continue };
                let path = head.split(' ').nth(1).unwrap().to_owned();
                recorded.lock().push(head);
                // The client may disconnect before reading the whole response.
                drop(stream.write_all(&respond(&path)));
            }
        });

        Self { port, requests }
    }

    fn url(&self) -> String {
        format!("ipfs://127.0.0.1:{}", self.port)
    }

    fn open(&self) -> Arc<dyn Backend> {
        open(&BackendSpec::parse(&self.url(), &[]).unwrap(), false).unwrap()
    }
}

pub(crate) fn answer(status: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
        .into()
}

pub(crate) fn ok(body: &str) -> Vec<u8> {
    answer("200 OK", body)
}

fn version_response() -> Vec<u8> {
    ok(r#"{"Version":"0.41.0"}"#)
}

/// Builds a chunked response with `body` as its only chunk, followed by the raw terminator `end`.
pub(crate) fn chunked(body: &str, end: &str) -> Vec<u8> {
    format!(
        "HTTP/1.1 200 OK\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\
         Trailer: X-Stream-Error\r\n\r\n{:x}\r\n{body}\r\n{end}",
        body.len()
    )
    .into()
}

pub(crate) fn wait<T>(
    call: impl Future<Output = Result<T, BackendError>>,
) -> Result<T, BackendError> {
    Bridge::start(1).unwrap().wait(Duration::from_secs(20), call).unwrap()
}

/// Returns the error of `call` against an otherwise healthy Kubo that responds to `path` with
/// `bytes`.
fn error_of<T>(
    path: &'static str,
    bytes: Vec<u8>,
    call: impl AsyncFn(Arc<dyn Backend>) -> Result<T, BackendError>,
) -> BackendError {
    let server = Canned::new(move |requested| {
        if requested.contains(path) {
            return bytes.clone();
        }
        if requested.contains("/block/stat") {
            return answer("500 Error", r#"{"Message":"ipld: could not find x","Code":0}"#);
        }
        if requested.contains("/repo/stat") {
            return ok(r#"{"RepoSize":1,"StorageMax":1000000}"#);
        }
        version_response()
    });
    let backend = server.open();
    wait(call(backend)).err().unwrap()
}

#[test]
fn failed_or_truncated_listing_is_an_error() {
    let holder = Holders::new("").of(&Block::raw("x".into()).cid, 1).unwrap();
    let line = format!("{{\"Cid\":\"{holder}\",\"Type\":\"recursive\"}}\n");
    let list = async |backend: Arc<dyn Backend>| backend.list(None, 100).await;
    let names = async |backend: Arc<dyn Backend>| backend.names("").await;
    let error_trailer = "0\r\nX-Stream-Error: no space left on device\r\n\r\n";

    assert_eq!(error_of("/pin/ls", chunked(&line, error_trailer), list).kind, ErrorKind::Full);
    assert_eq!(error_of("/pin/ls", chunked(&line, error_trailer), names).kind, ErrorKind::Full);

    // The response is truncated at a line boundary.
    assert_eq!(error_of("/pin/ls", chunked(&line, ""), list).kind, ErrorKind::Other);
    assert_eq!(error_of("/pin/ls", chunked(&line, ""), names).kind, ErrorKind::Other);
    assert_eq!(error_of("/pin/ls", ok("<html>\n"), list).kind, ErrorKind::Other);

    let endless = "x".repeat((1 << 20) + 4096);
    assert_eq!(error_of("/pin/ls", ok(&endless), list).kind, ErrorKind::Other);

    let complete = Canned::new(move |path| {
        if path.contains("/pin/ls") { chunked(&line, "0\r\n\r\n") } else { version_response() }
    });
    assert_eq!(wait(complete.open().list(None, 100)).unwrap().blocks.len(), 1);
}

#[test]
fn put_requires_pin_confirmation_for_each_block() {
    let block = Block::raw("x".into());
    let holder = Holders::new("").of(&block.cid, 1).unwrap();
    let put = async |backend: Arc<dyn Backend>| backend.put(&Block::raw("x".into())).await;
    let import_line = |pin_error: &str| {
        format!("{{\"Root\":{{\"Cid\":{{\"/\":\"{holder}\"}},\"PinErrorMsg\":\"{pin_error}\"}}}}\n")
    };
    let clean_trailer = "0\r\n\r\n";

    let lost = chunked(&import_line("block was not found locally"), clean_trailer);
    assert_eq!(error_of("/dag/import", lost, put).kind, ErrorKind::Other);

    let full = chunked(&import_line("no space left on device"), clean_trailer);
    assert_eq!(error_of("/dag/import", full, put).kind, ErrorKind::Full);

    let silent = error_of("/dag/import", ok(""), put);
    assert!(silent.message.contains("1 pins"), "{silent}");

    let error_trailer = "0\r\nX-Stream-Error: leveldb: closed\r\n\r\n";
    let late_error = error_of("/dag/import", chunked(&import_line(""), error_trailer), put);
    assert_eq!(late_error.kind, ErrorKind::Unavailable);
    assert_eq!(error_of("/dag/import", chunked(&import_line(""), ""), put).kind, ErrorKind::Other);

    let confirmed = chunked(&import_line(""), clean_trailer);
    let server = Canned::new(move |path| match path {
        _ if path.contains("/dag/import") => confirmed.clone(),
        _ if path.contains("/block/stat") => {
            answer("500 Error", r#"{"Message":"ipld: could not find x","Code":0}"#)
        }
        _ if path.contains("/repo/stat") => ok(r#"{"RepoSize":1,"StorageMax":10000}"#),
        _ => version_response(),
    });
    let backend = server.open();
    wait(backend.put(&block)).unwrap();

    // No request may fetch from the network.
    for head in server.requests.lock().iter() {
        assert!(head.starts_with("POST ") && head.contains("offline=true"), "{head}");
    }

    // The block exceeds the free space.
    let large = Block::raw(vec![1; 20_000].into());
    assert_eq!(wait(backend.put(&large)).unwrap_err().kind, ErrorKind::Full);
}

#[test]
fn wrong_length_block_is_never_returned() {
    let id = Block::raw("x".into()).cid;
    let get = async move |backend: Arc<dyn Backend>| backend.get(&id, None).await;
    let truncated = b"HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf".to_vec();
    assert_eq!(error_of("/block/get", truncated, get).kind, ErrorKind::Other);

    let oversized = "x".repeat(Block::MAX_LEN + 1);
    assert_eq!(error_of("/block/get", ok(&oversized), get).kind, ErrorKind::Corrupt);
    assert_eq!(error_of("/block/get", Vec::new(), get).kind, ErrorKind::Other);
    assert_eq!(error_of("/block/get", b"SSH-2.0-x\r\n".to_vec(), get).kind, ErrorKind::Other);

    let missing = r#"{"Message":"block was not found locally (offline): ipld: could not find x"}"#;
    assert_eq!(error_of("/block/get", answer("500 E", missing), get).kind, ErrorKind::NotFound);

    for (status, kind) in [
        ("401 Unauthorized", ErrorKind::Denied),
        ("403 Forbidden", ErrorKind::Denied),
        ("404 Not Found", ErrorKind::Invalid),
        ("429 Too Many", ErrorKind::Throttled),
        ("502 Bad Gateway", ErrorKind::Unavailable),
        ("503 Busy", ErrorKind::Throttled),
        ("301 Moved", ErrorKind::Invalid),
    ] {
        assert_eq!(error_of("/block/get", answer(status, "x"), get).kind, kind, "{status}");
    }
}

#[test]
fn open_rejects_unresponsive_or_old_kubo() {
    let open_error = |url: &str| open(&BackendSpec::parse(url, &[]).unwrap(), true).err().unwrap();
    let free_port = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let refused = open_error(&format!("ipfs://127.0.0.1:{free_port}"));
    assert_eq!(refused.kind, ErrorKind::Unavailable);
    assert!(refused.message.contains("ipfs daemon"), "{refused}");

    // TLS against a plain HTTP server.
    let plain = Canned::new(|_| version_response());
    let no_tls = open_error(&format!("ipfs+https://127.0.0.1:{}", plain.port));
    assert!(
        no_tls.kind == ErrorKind::Denied || no_tls.kind == ErrorKind::Unavailable,
        "{no_tls:?}"
    );

    let old = Canned::new(|_| ok(r#"{"Version":"0.30.0"}"#));
    assert_eq!(open_error(&old.url()).kind, ErrorKind::Unsupported);

    let gateway = Canned::new(|_| answer("404 Not Found", "404 page not found"));
    assert!(open_error(&gateway.url()).message.contains("Addresses.API"));

    assert!(["0.42.0-dev", "1.0", "mine"].iter().all(|version| !is_too_old(version, MIN_VERSION)));

    for (spec, durable) in [
        (r#"{"mounts":[{"child":{"type":"flatfs","sync":true}}]}"#, true),
        (r#"{"mounts":[{"child":{"type":"flatfs","sync":false}}]}"#, false),
        (r#"{"type":"pebbleds"}"#, true),
    ] {
        assert_eq!(is_durable(&serde_json::from_str(spec).unwrap()), durable, "{spec}");
    }

    let unsynced = Canned::new(|path| match path {
        _ if path.contains("/config") => {
            ok(r#"{"Key":"k","Value":{"type":"flatfs","sync":false}}"#)
        }
        _ => version_response(),
    });
    assert!(!unsynced.open().capabilities().durable);

    let refused = open_error(&unsynced.url());
    assert_eq!(refused.kind, ErrorKind::Invalid);
    assert!(refused.message.contains("durable=1"), "{refused}");

    let durable_url = format!("{}?durable=1", unsynced.url());
    let declared_durable = open(&BackendSpec::parse(&durable_url, &[]).unwrap(), true).unwrap();
    assert!(declared_durable.capabilities().durable);
}

fn write_secret(path: &Path, text: &str) {
    std::fs::write(path, text).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

#[test]
fn secret_is_sent_redacted_and_reloaded_on_denial() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    let valid_token: Arc<Mutex<String>> = Arc::new(Mutex::new("first-hidden".into()));

    // The mock bases its response on the headers of the latest request.
    let requests: Arc<Mutex<Option<Arc<Mutex<Vec<String>>>>>> = Arc::default();
    let server_token = Arc::clone(&valid_token);
    let server_requests = Arc::clone(&requests);
    let server = Canned::new(move |_| {
        let server_requests = server_requests.lock();
        let head = server_requests.as_ref().and_then(|heads| heads.lock().last().cloned());
        let header = format!("authorization: Bearer {}", server_token.lock());
        if head.unwrap_or_default().contains(&header) {
            version_response()
        } else {
            answer("403 Forbidden", "Kubo RPC Access Denied")
        }
    });

    *requests.lock() = Some(Arc::clone(&server.requests));
    let url = format!("{}?auth=file:{}", server.url(), path.display());
    let spec = BackendSpec::parse(&url, &[]).unwrap();
    assert!(open(&spec, false).err().unwrap().message.contains("token"));

    write_secret(&path, "bearer:wrong-hidden\n");
    let refused = open(&spec, false).err().unwrap();
    assert_eq!(refused.kind, ErrorKind::Denied);
    assert!(refused.message.contains("AllowedPaths"), "{refused}");

    write_secret(&path, "bearer:first-hidden\n");
    let backend = open(&spec, false).unwrap();
    wait(backend.probe()).unwrap();

    // Rotate the secret on the server and in the file.
    *valid_token.lock() = "second-hidden".into();
    write_secret(&path, "second-hidden\n");
    assert_eq!(wait(backend.probe()).unwrap_err().kind, ErrorKind::Denied);
    wait(backend.probe()).unwrap();

    for text in [spec.url.clone(), backend.location(), format!("{refused:?}")] {
        assert!(!text.contains("hidden"), "{text}");
    }
    assert!(!spec.without_auth().url.contains("auth"));

    let without_secret = BackendSpec::parse(&server.url(), &[]).unwrap();
    assert!(without_secret.is_same_location(&spec));
    assert_eq!(without_secret.with_auth_of(&spec).url, spec.url);
}
