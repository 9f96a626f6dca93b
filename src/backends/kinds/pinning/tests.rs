//! Mock-server tests for responses that a real pinning service cannot produce on demand. Everything
//! else is tested against a real service in `tests/program/backends/pinning_service.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::SystemTime;

use cairnfs_base::types::{Block, Cid};
use url::Url;

use crate::backend::{Backend, Presence};
use crate::error::ErrorKind;
use crate::ipfs::holder::Holders;
use crate::kinds::kubo::tests::{Canned, answer, ok, wait};
use crate::{BackendSpec, open};

fn block() -> Block {
    Block::raw("x".into())
}

fn holder() -> Cid {
    Holders::at_service("").of(&block().cid, 0).unwrap()
}

/// Builds the JSON of a pin request as a service reports it.
fn pin_request_json(id: &str, status: &str, cid: &Cid, created: &str) -> String {
    format!(
        r#"{{"requestid":"{id}","status":"{status}","created":"{created}",
           "pin":{{"cid":"{cid}","name":"cairn:service","meta":{{"cairn-length":"1"}}}},
           "delegates":["/ip4/10.0.0.1/tcp/4001/p2p/x"],
           "info":{{"status_details":"no providers found"}}}}"#
    )
    .replace('\n', "")
}

fn pin_list_response(count: usize, requests: &[String]) -> Vec<u8> {
    ok(&format!(r#"{{"count":{count},"results":[{}]}}"#, requests.join(",")))
}

/// Returns the response of a healthy Kubo node, gateway or empty service.
fn healthy_response(path: &str) -> Vec<u8> {
    match path {
        _ if path.contains("/version") => ok(r#"{"Version":"0.41.0"}"#),
        _ if path.contains("/config") => ok(r#"{"Key":"k","Value":{"type":"pebbleds"}}"#),
        _ if path.contains("/api/v0/id") => {
            ok(r#"{"ID":"k","Addresses":["/ip4/127.0.0.1/tcp/4001/p2p/k"]}"#)
        }
        _ if path.contains("/block/") => {
            answer("500 Error", r#"{"Message":"ipld: could not find x","Code":0}"#)
        }
        _ if path.contains("/repo/stat") => ok(r#"{"RepoSize":1,"StorageMax":1000000}"#),
        _ if path.contains("/dag/import") => {
            let staged = Holders::new("service:").of(&block().cid, 1).unwrap();
            ok(&format!(r#"{{"Root":{{"Cid":{{"/":"{staged}"}},"PinErrorMsg":""}}}}"#))
        }
        _ if path.starts_with("/api/v0/") => ok("{}"),
        _ => pin_list_response(0, &[]),
    }
}

fn open_backend(server: &Canned) -> Arc<dyn Backend> {
    let url = format!(
        "pinning+http://127.0.0.1:{0}?gateway=http://127.0.0.1:{0}&kubo=ipfs://127.0.0.1:{0}",
        server.port
    );
    open(&BackendSpec::parse(&url, &[]).unwrap(), true).unwrap()
}

/// Starts a mock service that reports the next status in `statuses` on each poll and then repeats
/// the last. An empty status means that no pin request exists. It responds to new pin requests with
/// `requested`.
fn mock_server(statuses: &[&'static str], requested: &str) -> Canned {
    let statuses = statuses.to_vec();
    let requested = requested.to_owned();
    let polls = AtomicUsize::new(0);
    Canned::new(move |path| {
        if path.starts_with("/pins?cid") {
            let scripted = statuses[polls.fetch_add(1, Ordering::Relaxed).min(statuses.len() - 1)];
            if scripted.is_empty() {
                return pin_list_response(0, &[]);
            }
            return pin_list_response(
                1,
                &[pin_request_json("r 1", scripted, &holder(), "2026-01-02T03:04:05Z")],
            );
        }
        let is_pin_request = path == "/pins" || path.starts_with("/pins/");
        if is_pin_request { answer("202 Accepted", &requested) } else { healthy_response(path) }
    })
}

/// Returns the method and path of each request that created or removed a pin.
fn pin_changes(server: &Canned) -> Vec<String> {
    let heads = server.requests.lock();
    let lines = heads.iter().filter_map(|head| head.lines().next());
    let changes = lines.filter(|line| line.contains(" /pins ") || line.contains(" /pins/"));
    changes.map(|line| line.trim_end_matches(" HTTP/1.1").to_owned()).collect()
}

#[test]
fn pin_is_requested_once_and_polled_to_completion() {
    let queued_request = pin_request_json("r 1", "queued", &holder(), "2026-01-02T03:04:05Z");
    for (statuses, wanted) in [
        (&["", "queued", "pinning", "pinned"][..], &["POST /pins"][..]),
        // A request remains from a put that crashed or timed out.
        (&["queued", "pinning", "pinned"], &[]),
        (&["pinned"], &[]),
        // The pin failed earlier or fails during this put, and is retried once.
        (&["failed", "pinned"], &["DELETE /pins/r%201", "POST /pins"]),
        (&["", "failed", "queued", "pinned"], &["POST /pins", "DELETE /pins/r%201", "POST /pins"]),
    ] {
        let service = mock_server(statuses, &queued_request);
        wait(open_backend(&service).put(&block())).unwrap();
        assert_eq!(pin_changes(&service), wanted, "{statuses:?}");
    }
}

#[test]
fn repeated_pin_failure_and_wrong_cid_are_errors() {
    let queued_request = pin_request_json("r 1", "queued", &holder(), "2026-01-02T03:04:05Z");
    let failed = wait(open_backend(&mock_server(&["", "failed"], &queued_request)).put(&block()))
        .unwrap_err();
    assert_eq!(failed.kind, ErrorKind::Other);
    assert!(failed.message.contains("no providers found"), "{failed}");

    let other_cid_request = pin_request_json("r 1", "pinned", &block().cid, "2026-01-02T03:04:05Z");
    let wrong =
        wait(open_backend(&mock_server(&[""], &other_cid_request)).put(&block())).unwrap_err();
    assert_eq!(wrong.kind, ErrorKind::Other);
    assert!(wrong.message.contains("but the service reports"), "{wrong}");
}

#[test]
fn queued_or_failed_pin_is_absent() {
    for (status, presence) in [
        ("pinned", Presence::Present(1)),
        ("queued", Presence::Unknown),
        ("pinning", Presence::Unknown),
        ("something new", Presence::Unknown),
        ("failed", Presence::Absent),
        ("", Presence::Absent),
    ] {
        let found =
            wait(open_backend(&mock_server(&[status], "{}")).presence(&[block().cid])).unwrap();
        assert_eq!(found, [presence], "{status}");
    }
}

/// Starts a mock service with `total` pins spread over `seconds`, which returns at most 200 per
/// time window.
fn service_with_pins(total: u32, seconds: u32) -> Canned {
    let holders = Holders::at_service("");
    let pins: Vec<(SystemTime, String)> = (0..total)
        .map(|n| {
            let block = Block::raw(n.to_le_bytes().to_vec().into());
            let second = n * seconds / total;
            let time = format!("2026-01-02T03:{:02}:{:02}Z", second / 60, second % 60);
            let holder = holders.of(&block.cid, 0).unwrap();
            let request = pin_request_json(&n.to_string(), "pinned", &holder, &time);
            (humantime::parse_rfc3339(&time).unwrap(), request)
        })
        .collect();

    Canned::new(move |path| {
        let url = Url::parse(&format!("http://h{path}")).unwrap();
        let time_parameter = |key: &str| {
            let (_, date) = url.query_pairs().find(|(name, _)| name == key)?;
            humantime::parse_rfc3339(&date).ok()
        };
        let Some(after) = time_parameter("after") else { return healthy_response(path) };
        let Some(before) = time_parameter("before") else { return healthy_response(path) };
        // The specification excludes both bounds.
        let is_in_window = |time: &SystemTime| *time > after && *time < before;
        let found: Vec<String> = pins
            .iter()
            .rev()
            .filter(|(time, _)| is_in_window(time))
            .map(|(_, request_json)| request_json.clone())
            .collect();
        pin_list_response(found.len(), &found[..found.len().min(200)])
    })
}

/// Returns every CID that the backend lists, following all pages.
fn list_all(backend: &dyn Backend, limit: usize) -> Vec<Cid> {
    let mut cids = Vec::new();
    let mut cursor = None::<String>;
    loop {
        let page = wait(backend.list(cursor.as_deref(), limit)).unwrap();
        assert!(page.blocks.len() <= limit);
        cids.extend(page.blocks.iter().map(|(id, _)| *id));
        cursor = page.next;
        if cursor.is_none() {
            return cids;
        }
    }
}

#[test]
fn listing_by_time_returns_each_pin_once() {
    // In the last case, most of each second's pins already appeared on an earlier page.
    for (total, seconds, limits) in [(700, 600, &[1000, 150][..]), (300, 2, &[7, 100])] {
        let service = service_with_pins(total, seconds);
        let backend = open_backend(&service);
        for limit in limits {
            let cids = list_all(&*backend, *limit);
            assert_eq!(cids.len(), total as usize, "in pages of {limit}");
            let distinct: BTreeSet<_> = cids.iter().map(Cid::to_bytes).collect();
            assert_eq!(distinct.len(), total as usize, "in pages of {limit}");
        }
        assert_eq!(wait(backend.list(Some("nowhere"), 10)).unwrap_err().kind, ErrorKind::Invalid);
    }

    // Too many pins share one timestamp: the listing fails instead of returning a partial result.
    let crowded = open_backend(&service_with_pins(300, 1));
    let refused = wait(crowded.list(None, 10)).unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Unsupported, "{refused}");
}
