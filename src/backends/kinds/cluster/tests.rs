//! Mock-server tests for responses that a real cluster cannot produce on demand. Everything else is
//! tested against IPFS Cluster itself in `tests/program/backends/ipfs_cluster.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use cairnfs_base::types::{Block, Cid};

use crate::backend::{Backend, Presence};
use crate::error::{BackendError, ErrorKind};
use crate::ipfs::holder::Holders;
use crate::kinds::kubo::tests::{Canned, answer, chunked, ok, wait};
use crate::{BackendSpec, open};

const CLEAN_TRAILER: &str = "0\r\nX-Stream-Error: \r\n\r\n";
/// An error trailer as IPFS Cluster sends it: an empty value precedes the real one.
const ERROR_TRAILER: &str =
    "0\r\nX-Stream-Error: \r\nX-Stream-Error: no space left on device\r\n\r\n";

fn block() -> Block {
    Block::raw("x".into())
}

fn holder() -> Cid {
    Holders::at_cluster("").of(&block().cid, 0).unwrap()
}

/// Builds a `/pins` line with one peer per entry of `states`.
fn pin_status_line(states: &[&str]) -> String {
    let peers: Vec<String> = states
        .iter()
        .enumerate()
        .map(|(n, state)| {
            format!(
                r#""p{n}":{{"peername":"n{n}","ipfs_peer_id":"k{n}","status":"{state}","error":"no space left on device"}}"#
            )
        })
        .collect();

    format!(
        "{{\"cid\":\"{}\",\"metadata\":{{\"cairn-length\":\"1\"}},\"peer_map\":{{{}}}}}\n",
        holder(),
        peers.join(",")
    )
}

fn add_response() -> Vec<u8> {
    ok(&format!(r#"[{{"name":"","cid":"{}","bytes":1}}]"#, holder()))
}

/// Returns the response of a healthy cluster or its Kubo node.
fn healthy_response(path: &str) -> Vec<u8> {
    match path {
        _ if path.contains("/api/v0/id") => ok(r#"{"ID":"k0"}"#),
        _ if path.contains("/api/v0/config") => ok(r#"{"Key":"k","Value":{"type":"pebbleds"}}"#),
        _ if path.contains("/api/v0/block/") => {
            answer("500 Error", r#"{"Message":"ipld: could not find x","Code":0}"#)
        }
        _ if path.contains("/id") => ok(r#"{"version":"1.1.6","cluster_peers":["a","b"]}"#),
        _ if path.contains("freespace") => {
            ok(r#"[{"name":"freespace","peer":"a","value":"1000","valid":true}]"#)
        }
        _ => answer("404 Not Found", r#"{"code":404,"message":"not found"}"#),
    }
}

fn url(server: &Canned) -> String {
    format!("ipfs-cluster://127.0.0.1:{0}?kubo=ipfs://127.0.0.1:{0}", server.port)
}

fn open_backend(server: &Canned) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(&url(server), &[]).unwrap(), false).unwrap()
}

/// Returns the error of `call` against an otherwise healthy cluster that responds to `path` with
/// `bytes`.
fn error_of<T>(
    path: &'static str,
    bytes: Vec<u8>,
    call: impl AsyncFn(Arc<dyn Backend>) -> Result<T, BackendError>,
) -> BackendError {
    let server = Canned::new(move |requested| {
        if requested.starts_with(path) { bytes.clone() } else { healthy_response(requested) }
    });
    wait(call(open_backend(&server))).err().unwrap()
}

#[test]
fn failed_or_truncated_response_is_an_error() {
    let list = async |backend: Arc<dyn Backend>| backend.list(None, 100).await;
    let names = async |backend: Arc<dyn Backend>| backend.names("").await;
    let check_block = async |backend: Arc<dyn Backend>| backend.presence(&[block().cid]).await;
    let line = format!(
        "{{\"cid\":\"{}\",\"name\":\"n\",\"metadata\":{{\"cairn-length\":\"7\"}}}}\n",
        holder()
    );

    assert_eq!(error_of("/allocations", chunked(&line, ERROR_TRAILER), list).kind, ErrorKind::Full);
    assert_eq!(
        error_of("/allocations", chunked(&line, ERROR_TRAILER), names).kind,
        ErrorKind::Full
    );
    assert_eq!(error_of("/allocations", chunked(&line, ""), list).kind, ErrorKind::Other);
    assert_eq!(error_of("/allocations", ok("<html>\n"), names).kind, ErrorKind::Other);
    assert_eq!(
        error_of("/pins", chunked(&pin_status_line(&["pinned"]), ERROR_TRAILER), check_block).kind,
        ErrorKind::Full
    );

    let silent = error_of("/pins", answer("204 No Content", ""), check_block);
    assert!(silent.message.contains("did not report"), "{silent}");

    let complete = Canned::new(move |path| {
        if path.starts_with("/allocations") {
            chunked(&line, CLEAN_TRAILER)
        } else {
            healthy_response(path)
        }
    });
    let page = wait(open_backend(&complete).list(None, 100)).unwrap();
    assert_eq!(page.blocks, [(block().cid, 7)]);
}

/// Starts a mock cluster that reports the next entry of `statuses` on each poll and then repeats
/// the last.
fn mock_server(statuses: Vec<Vec<&'static str>>, add_reply: Vec<u8>) -> Canned {
    let polls = AtomicUsize::new(0);
    Canned::new(move |path| {
        if path.starts_with("/add") {
            return add_reply.clone();
        }
        if path.contains("/recover") {
            return ok("{}");
        }
        if path.starts_with("/pins") {
            let index = polls.fetch_add(1, Ordering::Relaxed).min(statuses.len() - 1);
            return chunked(&pin_status_line(&statuses[index]), CLEAN_TRAILER);
        }
        healthy_response(path)
    })
}

#[test]
fn put_requires_enough_peer_confirmations() {
    let unpinned = vec!["unpinned", "unpinned"];
    let partly_pinned = vec!["pinned", "pinning"];
    let fully_pinned = vec!["pinned", "pinned"];
    let slow = mock_server(
        vec![unpinned.clone(), partly_pinned.clone(), partly_pinned, fully_pinned],
        add_response(),
    );
    wait(open_backend(&slow).put(&block())).unwrap();
    let heads = slow.requests.lock().clone();
    assert_eq!(heads.iter().filter(|head| head.starts_with("GET /pins")).count(), 4, "{heads:?}");

    let add = heads.iter().find(|head| head.starts_with("POST /add")).unwrap();
    for part in ["format=car", "name=cairn%3Acluster", "meta-cairn-length=1"] {
        assert!(add.contains(part), "{add}");
    }

    // No request may fetch from the network.
    let kubo_requests = heads.iter().filter(|head| head.contains("/api/v0/"));
    assert!(
        kubo_requests.clone().count() > 2
            && kubo_requests.clone().all(|head| head.contains("offline=true"))
    );

    // A failed pin is retried once.
    let failed = vec!["pinned", "pin_error"];
    let recovering = mock_server(
        vec![unpinned.clone(), failed.clone(), vec!["pinned", "pinned"]],
        add_response(),
    );
    wait(open_backend(&recovering).put(&block())).unwrap();
    assert!(recovering.requests.lock().iter().any(|head| head.contains("/recover")));

    let full = mock_server(vec![unpinned.clone(), failed], add_response());
    let error = wait(open_backend(&full).put(&block())).unwrap_err();
    assert_eq!(error.kind, ErrorKind::Full);
    assert!(error.message.contains("n1") && error.message.contains("ipfs gc"), "{error}");

    // `/add` returns nothing, another block, a trailing error or an error status.
    for (add, kind) in [
        (ok("null"), ErrorKind::Other),
        (
            ok(r#"[{"cid":"bafkreihdwdcefgh4dqkjv67uzcmw7ojee6xedzdetojuzjevtenxquvyku"}]"#),
            ErrorKind::Other,
        ),
        (chunked("[]", ERROR_TRAILER), ErrorKind::Full),
        (
            answer("500 E", r#"{"code":500,"message":"not enough peers to allocate"}"#),
            ErrorKind::Unavailable,
        ),
    ] {
        let server = mock_server(vec![unpinned.clone()], add);
        assert_eq!(wait(open_backend(&server).put(&block())).unwrap_err().kind, kind);
    }

    let large = Block::raw(vec![1; 20_000].into());
    let error =
        wait(open_backend(&mock_server(vec![unpinned], add_response())).put(&large)).unwrap_err();
    assert!(matches!(error.kind, ErrorKind::Full | ErrorKind::Other), "{error}");
}

#[test]
fn presence_combines_peer_and_kubo_status() {
    let presence_with = |states: &[&'static str], stat: &'static str| {
        let line = chunked(&pin_status_line(states), CLEAN_TRAILER);
        let server = Canned::new(move |path| match path {
            _ if path.starts_with("/pins") => line.clone(),
            _ if path.contains("/block/stat") && !stat.is_empty() => ok(stat),
            _ => healthy_response(path),
        });
        wait(open_backend(&server).presence(&[block().cid])).unwrap()[0]
    };

    let right_size = r#"{"Key":"x","Size":1}"#;
    let wrong_size = r#"{"Key":"x","Size":2}"#;
    assert_eq!(presence_with(&["pinned", "pinning"], right_size), Presence::Present(1));
    // Only the first peer's Kubo node can be queried.
    assert_eq!(presence_with(&["pinned", "pinning"], wrong_size), Presence::Absent);
    assert_eq!(presence_with(&["pinned", "pinning"], ""), Presence::Absent);
    assert_eq!(presence_with(&["pinned", "pinned"], ""), Presence::Present(1));
    assert_eq!(presence_with(&["remote", "pinned"], ""), Presence::Present(1));
    assert_eq!(presence_with(&["pin_error", "pinning"], right_size), Presence::Absent);
    assert_eq!(presence_with(&["pin_error", "cluster_error"], right_size), Presence::Unknown);
    assert_eq!(presence_with(&["unpinned", "unpinned"], right_size), Presence::Absent);
}

#[test]
fn open_rejects_offline_old_or_lossy_cluster() {
    let open_error = |server: &Canned, settings: &str| {
        let spec = BackendSpec::parse(&format!("{}{settings}", url(server)), &[]).unwrap();
        open(&spec, true).err().unwrap()
    };

    let old = Canned::new(|path| match path {
        _ if path.starts_with("/id") => ok(r#"{"version":"0.14.5"}"#),
        _ => healthy_response(path),
    });
    assert_eq!(open_error(&old, "").kind, ErrorKind::Unsupported);

    let gateway = Canned::new(|_| answer("404 Not Found", "404 page not found"));
    assert!(open_error(&gateway, "").message.contains("9094"));

    let unsynced = Canned::new(|path| match path {
        _ if path.contains("/config") => ok(r#"{"Value":{"type":"flatfs","sync":false}}"#),
        _ => healthy_response(path),
    });
    assert!(open_error(&unsynced, "").message.contains("flatfs"));

    let durable_url = format!("{}&durable=1", url(&unsynced));
    let declared_durable = open(&BackendSpec::parse(&durable_url, &[]).unwrap(), true).unwrap();
    assert!(declared_durable.capabilities().durable);

    // No Kubo node is readable.
    let without_kubo = Canned::new(|path| match path {
        _ if path.contains("/api/v0/") => answer("404 Not Found", "no"),
        _ => healthy_response(path),
    });
    assert!(open_error(&without_kubo, "").message.contains("kubo="));

    // Two peers, each block on only one of them, and only one readable Kubo node.
    let healthy = Canned::new(healthy_response);
    let single_copy = open_error(&healthy, "");
    assert!(single_copy.message.contains("replication_min=2"), "{single_copy}");
    assert!(!open_backend(&healthy).capabilities().durable);

    let replicated_url = format!("{}&replication_min=2&replication_max=-1", url(&healthy));
    let replicated = open(&BackendSpec::parse(&replicated_url, &[]).unwrap(), true).unwrap();
    assert!(replicated.capabilities().durable);

    let too_few_replicas = open_error(&healthy, "&replication_max=1");
    assert!(
        too_few_replicas.message.contains("2 peers")
            && too_few_replicas.message.contains("fetch=1"),
        "{too_few_replicas}"
    );

    let free_port =
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let spec = BackendSpec::parse(&format!("ipfs-cluster://127.0.0.1:{free_port}"), &[]).unwrap();
    let unreachable = open(&spec, true).err().unwrap();
    assert_eq!(unreachable.kind, ErrorKind::Unavailable);
    assert!(unreachable.message.contains("ipfs-cluster-service"), "{unreachable}");
}
