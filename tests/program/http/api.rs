//! Tests of a mount's HTTP API and dashboard.

mod files;
mod unfinished_uploads;

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::time::Duration;

use reqwest::Method;
use reqwest::header::{CONTENT_TYPE, LOCATION, SET_COOKIE};
use serde_json::{Value, json};

use crate::backends::s3::certificates;
use crate::support::{HttpMount, HttpResponse, World, cannot_run, detach, run, token, wait_until};

impl HttpMount<'_> {
    fn get(&self, path: &str) -> HttpResponse {
        self.by(&self.viewer, Method::GET, path, "")
    }

    /// Gets `path`, and asserts that the `OpenAPI` document describes the response's fields.
    fn documented(&self, path: &str) -> Value {
        let got = self.get(path);
        assert_eq!(got.status, 200, "{path}: {}", got.body);

        let document = self.get("/api/openapi.json").json();
        let routes = document["paths"].as_object().unwrap().iter();
        let (_, route) = routes
            .filter(|(template, route)| route["get"].is_object() && is_route_of(template, path))
            .min_by_key(|(template, _)| template.matches('{').count())
            .unwrap();
        let schema = &route["get"]["responses"]["200"]["content"]["application/json"]["schema"];
        assert!(schema.is_object(), "{path} has no schema");

        let value = got.json();
        assert_described(&document, schema, &value, path);
        value
    }
}

/// Returns whether `path` fits a route such as `/api/jobs/{id}`.
fn is_route_of(template: &str, path: &str) -> bool {
    let path = path.split('?').next().unwrap();
    let mut segments = template.split('/').zip(path.split('/'));
    template.split('/').count() == path.split('/').count()
        && segments.all(|(expected, segment)| expected.starts_with('{') || expected == segment)
}

/// Returns `schema` and all schemas that it refers to or is composed of.
fn parts_of<'d>(document: &'d Value, schema: &'d Value) -> Vec<&'d Value> {
    if let Some(reference) = schema["$ref"].as_str() {
        return parts_of(document, document.pointer(&reference[1..]).unwrap());
    }

    let mut parts = vec![schema];
    for key in ["allOf", "oneOf"] {
        for part in schema[key].as_array().into_iter().flatten() {
            parts.extend(parts_of(document, part));
        }
    }
    parts
}

/// Asserts that `schema` names each field of `value` that is not null, at any depth. A schema that
/// names no fields at all stands for a map, or for any value.
fn assert_described(document: &Value, schema: &Value, value: &Value, at: &str) {
    let parts = parts_of(document, schema);
    match value {
        Value::Object(fields) if parts.iter().any(|part| part["properties"].is_object()) => {
            for (name, field) in fields.iter().filter(|(_, field)| !field.is_null()) {
                let at = format!("{at}.{name}");
                let property = parts.iter().find_map(|part| part["properties"].get(name));
                let property = property.unwrap_or_else(|| panic!("the document lacks {at}"));
                assert_described(document, property, field, &at);
            }
        }
        Value::Array(items) => {
            let Some(item_schema) = parts.iter().find_map(|part| part.get("items")) else { return };
            for item in items {
                assert_described(document, item_schema, item, at);
            }
        }
        _ => {}
    }
}

/// Removes fields that vary over time.
fn settled(mut value: Value) -> Value {
    const PASSING: [&str; 12] = [
        "lag_ms",
        "journal_files",
        "memory",
        "age_s",
        "latency_ms",
        "answers_by_ms",
        "read_mib_ms",
        "send_mib_ms",
        "month",
        "used_bytes",
        "read_bytes",
        "checkpoint",
    ];

    match &mut value {
        Value::Object(fields) => {
            fields.retain(|name, _| !PASSING.contains(&name.as_str()));
            for (_, value) in fields.iter_mut() {
                *value = settled(value.take());
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| *item = settled(item.take())),
        _ => {}
    }

    value
}

#[test]
fn api_matches_cli_output() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let site = HttpMount::new(&volume);
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/file"), vec![7; 3_000_000]).unwrap();
    fs::write(site.mount.path("empty"), "").unwrap();
    volume.cairn(&["policy", "define", "archive", "min=3,target=3"]).ok();
    let at = site.mount.text("d/file");
    world.cairn(&["pin", "replicate", &at, "--wait"]).ok();

    // A background verification that overlaps this one could change a copy's time later.
    wait_until("the new copies are verified", || volume.is_settled());
    world.cairn(&["pin", "verify", &at, "--wait"]).ok();
    let command = |words: &[&str]| {
        let mut all = vec!["--json"];
        all.extend_from_slice(words);
        settled(volume.cairn(&all).ok().json())
    };

    let status = site.documented("/api/replication/status");
    assert_eq!(settled(status.clone()), command(&["status"]));
    assert_eq!(status["summary"], "All 2 files have 3 verified copies.");

    let health = site.documented("/api/health");
    assert_eq!(health["summary"], status["summary"]);

    let backends = site.documented("/api/replication/backends");
    assert_eq!(settled(backends), command(&["backend", "list"]));
    let pins = site.documented("/api/replication/pins?limit=1");
    assert_eq!(settled(pins.clone()), command(&["pin", "ls", "--limit", "1"]));

    let cid = pins["pins"][0]["cid"].as_str().unwrap();
    let pin = site.documented(&format!("/api/replication/pins/{cid}/status"));
    assert_eq!(settled(pin), command(&["pin", "status", cid]));

    let below = site.documented("/api/replication/pins?path=/d");
    assert_eq!(below["pins"][0]["path"], "/d/file");
    assert_eq!(below["pins"][0]["paths"], json!(["/d/file"]));

    let document = site.get("/api/openapi.json").json();
    let schema = &document["components"]["schemas"]["PinDetails"];
    assert_eq!(schema["properties"]["paths"]["type"], "array");

    let tree = site.documented("/api/tree?path=/d");
    let entry = &tree["entries"][0];
    assert_eq!((&entry["href"], &entry["pin"]["cid"]), (&"d/file".into(), &cid.into()));

    let found = site.documented("/api/tree?name=EMP");
    assert_eq!((&found["entries"][0]["path"], &found["next"]), (&"/empty".into(), &Value::Null));
    let none = site.documented("/api/replication/pins?state=corrupt&backend=b");
    assert_eq!(none["pins"], json!([]));

    let queue = site.documented("/api/replication/queue");
    assert_eq!(settled(queue), command(&["queue", "ls"]));
    let policies = site.documented("/api/policies");
    assert_eq!(settled(policies), command(&["policy", "ls"]));

    let explained = site.documented("/api/policies/explain?path=d/file");
    let said = world.cairn(&["--json", "policy", "explain", &at]).ok().json();
    assert_eq!(settled(explained), settled(said));

    let events = site.documented("/api/events?kind=policy_set,token_created");
    let said = volume.cairn(&["--json", "events", "--kind", "policy_set,token_created"]).ok();
    let said: Vec<Value> = said.stdout.lines().map(|l| serde_json::from_str(l).unwrap()).collect();
    assert_eq!(events["events"], Value::from(said));

    let history = || site.documented("/api/history?metric=files,backend_bytes");
    wait_until("the history has data", || {
        history()["series"].as_array().is_some_and(|s| s.len() > 2)
    });
    assert_eq!(history()["series"][0]["metric"], "files");

    let said = volume.cairn(&["--json", "history", "--metric", "files,backend_bytes"]).ok().json();
    assert_eq!(said["series"], history()["series"]);

    let metrics = site.get("/metrics").body;
    assert!(metrics.contains("cairn_store_used_bytes") && metrics.ends_with("# EOF\n"));
    assert_eq!(site.get("/api/version").json()["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(site.get("/api/version").json()["commit"], env!("CAIRN_COMMIT"));
}

#[test]
fn every_documented_route_responds_and_requires_auth() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let document = site.get("/api/openapi.json").json();
    let public = BTreeSet::from(["/healthz", "/readyz"]);
    for (path, item) in document["paths"].as_object().unwrap() {
        for method in item.as_object().unwrap().keys() {
            let method = Method::from_bytes(method.to_uppercase().as_bytes()).unwrap();
            let query = match path.as_str() {
                "/api/diff" => "?from=now",
                _ if path.contains("explain") || path == "/api/info" => "?path=/",
                _ => "",
            };
            let at = path.replace("{cid}", "bafkqaaa").replace("{path}", "x") + query;
            if method == Method::HEAD {
                // A HEAD response has no body, so check only the status.
                assert_eq!(site.ask(method.clone(), &at, &[], "").status, 401, "{path}");
                assert_eq!(site.by(&site.viewer, method, &at, "").status, 403, "{path}");
                continue;
            }

            let without = site.ask(method.clone(), &at, &[], "");
            if public.contains(path.as_str()) {
                assert_eq!(without.status, 200, "{path}");
                continue;
            }

            without.is(401, "unauthenticated");
            assert_eq!(without.head["www-authenticate"], "Bearer");
            site.by("cairn_token_0000", method.clone(), &at, "").is(401, "unauthenticated");
            let restricted = path.starts_with("/api/files/")
                || ["/api/nodes/check", "/api/tokens"].contains(&path.as_str());
            if method == Method::GET && restricted {
                site.get(&at).is(403, "forbidden");
            } else if method == Method::GET && !path.contains('{') && !path.contains("stream") {
                assert_eq!(site.get(&at).status, 200, "{path}");
            } else if method == Method::OPTIONS {
                assert_eq!(site.by(&site.viewer, method, &at, "").status, 204, "{path}");
            } else if method != Method::GET {
                site.by(&site.viewer, method, &at, "").is(403, "forbidden");
            }
        }
    }
}

#[test]
fn revoked_token_and_bad_requests_are_rejected() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let operator = token(&volume, "ann", "operator");
    let post = |token: &str| site.by(token, Method::POST, "/api/replication/status", "");
    post(&site.viewer).is(403, "forbidden");
    post(&operator).is(405, "method_not_allowed");
    let listed = volume.cairn(&["--json", "token", "ls"]).ok().stdout;
    assert!(listed.contains("ann") && !listed.contains(&operator), "{listed}");

    volume.cairn(&["token", "revoke", "ann"]).ok();
    post(&operator).is(401, "unauthenticated");
    volume.cairn(&["token", "revoke", "ann"]).fails(3, &["token `ann` not found"]);
    volume.cairn(&["token", "create", "a b"]).fails(2, &["invalid token name"]);
    volume.cairn(&["token", "create", "a", "--role", "root"]).fails(2, &["viewer, operator"]);

    for (path, hint) in [
        ("/api/replication/pins?limit=0", "1 to 1000"),
        ("/api/replication/pins?state=sad", "below_min"),
        ("/api/replication/pins?after=x", "cursor"),
        ("/api/replication/pins?min_size=big", "big"),
        ("/api/replication/pins?path=/&cid=b", "mutually exclusive"),
        ("/api/replication/pins/x/status", "not a valid CID"),
        ("/api/events?since=soon", "2h"),
        ("/api/events?severity=loud", "warning"),
        ("/api/history?metric=luck", "file_bytes"),
        ("/api/history?from=1h&to=2h", "before it begins"),
        ("/api/policies/explain", "path"),
    ] {
        let got = site.get(path);
        got.is(400, "usage");
        assert!(got.json()["detail"].as_str().unwrap().contains(hint), "{path}: {}", got.body);
    }

    for path in ["/api/none", "/api/policies/explain?path=/none", "/assets/none"] {
        site.get(path).is(404, "not_found");
    }

    // An unknown host name, as in DNS rebinding.
    let bearer = format!("Bearer {}", site.viewer);
    let host = [("host", "evil.example"), ("authorization", bearer.as_str())];
    site.ask(Method::GET, "/api/health", &host, "").is(421, "unknown_host");
}

#[test]
fn browser_sign_in_is_single_use_and_csrf_protected() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    fs::write(site.mount.path("<b>file"), "one").unwrap();
    let first = site.ask(Method::GET, "/", &[("accept", "text/html")], "");
    assert_eq!((first.status, &first.head[LOCATION]), (303, &"/sign-in".parse().unwrap()));

    let opened = volume.cairn(&["open"]).ok().stdout;
    let path = opened.trim().strip_prefix(&site.url).unwrap();
    let signed_in = site.ask(Method::GET, path, &[], "");
    let cookie = signed_in.head[SET_COOKIE].to_str().unwrap();
    assert!(cookie.contains("; HttpOnly; SameSite=Strict"), "{cookie}");

    let cookie = cookie.split(';').next().unwrap();
    assert_eq!(
        site.ask(Method::GET, path, &[], "").status,
        403,
        "the sign-in link should work only once"
    );

    let page = site.ask(Method::GET, "/", &[("cookie", cookie)], "");
    assert!(page.status == 200 && page.body.contains("The only file has"), "{}", page.body);

    let policy = page.head["content-security-policy"].to_str().unwrap();
    assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    assert!(!page.body.contains("<script>") && !page.body.contains(" style="));

    for part in page.body.split("href=\"/assets/").skip(1) {
        let name = part.split('"').next().unwrap();
        assert_eq!(site.ask(Method::GET, &format!("/assets/{name}"), &[], "").status, 200);
    }

    // A page from another site, or another local port, can at most send the cookie.
    let post = |origin: &[(&str, &str)]| {
        let head = [&[("cookie", cookie)], origin].concat();
        site.ask(Method::POST, "/api/replication/status", &head, "")
    };
    post(&[]).is(403, "cross_origin");
    post(&[("origin", "http://evil.example")]).is(403, "cross_origin");
    post(&[("origin", "http://127.0.0.1:1")]).is(403, "cross_origin");
    post(&[("origin", &site.url)]).is(405, "method_not_allowed");
    let events = volume.cairn(&["events", "--kind", "http_change"]).ok().stdout;
    assert!(events.contains("POST /api/replication/status the owner"), "{events}");

    let own = [("cookie", cookie), ("origin", site.url.as_str())];
    assert_eq!(site.ask(Method::POST, "/sign-out", &own, "").status, 303);
    site.ask(Method::GET, "/api/health", &[("cookie", cookie)], "").is(401, "unauthenticated");

    // Sign in by submitting a token in the form.
    let form =
        [("origin", site.url.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    assert_eq!(site.ask(Method::POST, "/sign-in", &form, "token=wrong").status, 403);

    let cookie = site.sign_in(&site.viewer);
    assert_eq!(site.ask(Method::GET, "/api/health", &[("cookie", &cookie)], "").status, 200);
}

#[test]
fn remote_listener_needs_token_and_tls() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let at = world.make_dir("mnt");
    let mount = |listen: &str| volume.cairn(&["mount", at.to_str().unwrap(), "--http", listen]);
    mount("0.0.0.0:0").fails(2, &["No token exists", "create one first"]);
    token(&volume, "ann", "admin");
    mount("0.0.0.0:0").fails(2, &["http.cert"]);

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    mount(&address.to_string()).fails(1, &["cannot listen", "http.listen"]);
    drop(taken);
    volume.cairn(&["open"]).fails(2, &["--http"]);
    let mounted = volume.mount();
    assert!(volume.cairn(&["open"]).ok().stdout.starts_with("http://127.0.0.1:"));

    mounted.umount().ok();
    let path = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains("listen = \"\"\n"));
    fs::write(&path, text.replace("listen = \"\"", &format!("listen = \"{address}\""))).unwrap();
    let mounted = volume.mount();
    let opened = volume.cairn(&["open"]).ok().stdout;
    assert!(opened.starts_with(&format!("http://{address}/sign-in?once=")), "{opened}");
    mounted.umount().ok();
    wait_until("the port is released", || TcpListener::bind(address).is_ok());
}

/// Requests a change and returns its result, waiting for the job if it starts one.
pub fn changed(
    site: &HttpMount<'_>,
    token: &str,
    method: Method,
    path: &str,
    body: &Value,
) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let got = site.by(token, method, path, &body);
    if got.status == 200 {
        return got.json();
    }
    assert_eq!(got.status, 202, "{path}: {}", got.body);

    let at = got.head[LOCATION].to_str().unwrap().to_owned();
    let job = || site.documented(&at);
    wait_until("the job has ended", || job()["state"] != "running");
    let job = job();
    assert_eq!(job["state"], "done", "{job}");
    job["answer"].clone()
}

#[test]
fn http_operations_are_audited() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/file"), vec![7; 300_000]).unwrap();

    let operator = token(&volume, "op", "operator");
    let admin = token(&volume, "ann", "admin");
    let operate = |token: &str, body: Value| {
        changed(&site, token, Method::POST, "/api/replication/operation", &body)
    };
    assert_eq!(operate(&operator, json!({ "operation": "pause" }))["paused"]["all"], true);
    assert_eq!(site.get("/api/replication/queue").json()["paused"]["all"], true);
    assert_eq!(operate(&operator, json!({ "operation": "resume" }))["paused"]["all"], false);

    operate(&operator, json!({ "operation": "heal", "wait": true }));
    operate(&operator, json!({ "operation": "checkpoint" }));
    let scrubbed = operate(&operator, json!({ "operation": "scrub", "path": "/d" }));
    assert_eq!(scrubbed["contents"], 1, "{scrubbed}");

    let lost = operate(&operator, json!({ "operation": "simulate_loss", "backends": ["b"] }));
    assert!(lost.is_object(), "{lost}");

    // Operations that the operator role may not perform.
    let rebalance = json!({ "operation": "rebalance", "dry_run": true });
    let path = "/api/replication/operation";
    site.by(&operator, Method::POST, path, &rebalance.to_string()).is(403, "forbidden");
    operate(&admin, rebalance);
    site.by(&admin, Method::POST, path, "{\"operation\":\"explode\"}").is(400, "usage");
    site.by(&admin, Method::POST, path, &"x".repeat((1 << 20) + 1)).is(413, "too_large");

    // Backends.
    let url = json!({ "url": world.backend_url("c") });
    let backends = "/api/replication/backends";
    site.by(&operator, Method::POST, backends, &url.to_string()).is(403, "forbidden");
    let added = changed(&site, &admin, Method::POST, backends, &url);
    assert_eq!(added["id"], "c");

    let at = format!("{backends}/c");
    let steps = changed(&site, &operator, Method::POST, &format!("{at}/test"), &Value::Null);
    assert!(steps["steps"].as_array().unwrap().len() > 5, "{steps}");

    changed(&site, &admin, Method::PUT, &at, &json!({ "read_only": true }));
    assert_eq!(site.documented(&at)["read_only"], true);
    changed(&site, &admin, Method::PUT, &at, &json!({ "read_only": false }));
    changed(&site, &operator, Method::POST, &format!("{at}/recover"), &Value::Null);
    changed(&site, &admin, Method::POST, &format!("{at}/import"), &json!({}));
    changed(&site, &admin, Method::POST, &format!("{at}/drain"), &json!({}));
    changed(&site, &admin, Method::POST, &format!("{at}/drain"), &json!({ "stop": true }));
    changed(&site, &admin, Method::DELETE, &format!("{at}?force=true"), &Value::Null);
    site.get(&at).is(404, "not_found");

    // Pins and the queue.
    let cid =
        site.get("/api/replication/pins").json()["pins"][0]["cid"].as_str().unwrap().to_owned();
    let one = format!("/api/replication/pins/{cid}/verify");
    assert_eq!(changed(&site, &operator, Method::POST, &one, &Value::Null)["contents"], 1);

    for action in ["retry", "cancel"] {
        let one = format!("/api/replication/queue/{cid}/{action}");
        changed(&site, &operator, Method::POST, &one, &Value::Null);
    }

    // A file has this CID, so unpinning needs `files`. Only an unknown CID needs a Kubo.
    for action in [format!("{cid}/unpin"), "bafkqaaa/register".to_owned()] {
        let one = format!("/api/replication/pins/{action}");
        site.by(&admin, Method::POST, &one, "").is(400, "usage");
    }

    let one = format!("/api/replication/pins/{cid}/register");
    assert_eq!(changed(&site, &admin, Method::POST, &one, &Value::Null)["status"], "pinned");

    let named = json!({ "paths": ["/d"] });
    for (path, body) in [
        ("/api/replication/pins/verify", &named),
        ("/api/replication/pins/replicate", &named),
        ("/api/replication/queue/retry", &json!({})),
        ("/api/replication/queue/cancel", &named),
    ] {
        changed(&site, &operator, Method::POST, path, body);
    }

    let unpin = json!({ "paths": ["/d/file"], "dry_run": true });
    changed(&site, &admin, Method::POST, "/api/replication/pins/unpin", &unpin);
    site.by(&operator, Method::POST, "/api/replication/pins/verify", "{}").is(400, "usage");
    let tried = json!({ "text": "target=4,max=4", "dry_run": true });
    let tried = changed(&site, &admin, Method::PUT, "/api/policies", &tried);
    assert_eq!((&tried["copies_to_make"], &tried["after"]["below_target"]), (&0.into(), &1.into()));

    // Policies and settings.
    let archive = json!({ "name": "archive", "text": "min=1,target=1" });
    changed(&site, &admin, Method::PUT, "/api/policies", &archive);
    let of_path = json!({ "path": "/d", "text": "archive" });
    changed(&site, &admin, Method::PUT, "/api/policies", &of_path);
    site.by(&admin, Method::DELETE, "/api/policies?name=archive", "").is(409, "busy");
    let settings = json!({ "min": 1, "target": 1, "level": "SINGLE", "exclude": [] });
    let set = changed(&site, &admin, Method::POST, "/api/replication/settings", &settings);
    assert_eq!(set["policy"], volume.status()["policy"]);
    assert!(set["policy"].as_str().unwrap().contains("level=SINGLE"), "{set}");

    let events = volume.cairn(&["events", "--kind", "http_change", "--limit", "1000"]).ok().stdout;
    assert!(events.contains("POST /api/replication/backends token ann: 200 OK"), "{events}");
}

#[test]
fn idempotency_key_applies_change_once() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let bearer = format!("Bearer {}", token(&volume, "ann", "admin"));
    let add = |name: &str| {
        let head = [
            ("authorization", bearer.as_str()),
            ("content-type", "application/json"),
            ("idempotency-key", "one"),
        ];
        let body = json!({ "url": world.backend_url(name) }).to_string();
        site.ask(Method::POST, "/api/replication/backends", &head, &body)
    };

    let first = add("c");
    assert_eq!((first.status, &first.json()["id"]), (200, &"c".into()));
    // Without the idempotency key, this would fail because the backend exists.
    assert_eq!(add("c").json(), first.json());
    add("d").is(400, "usage");
    assert_eq!(site.get("/api/jobs").json().as_array().unwrap().len(), 1);
}

#[test]
fn a_renewed_certificate_is_used_by_the_running_mount() {
    let world = World::mountable();
    let made = [certificates(&world.make_dir("one")), certificates(&world.make_dir("two"))];
    let [Some(one), Some(two)] = made else {
        cannot_run("openssl cannot be run");
    };

    let volume = world.volume(&["b"], "min=1,target=2");
    let cert = world.path("cert.pem");
    let key = world.path("key.pem");
    let renew = |(of, key_of, _): &(PathBuf, PathBuf, PathBuf)| {
        fs::copy(of, &cert).and_then(|_| fs::copy(key_of, &key)).unwrap();
    };
    renew(&one);

    let settings = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&settings).unwrap();
    let text = text.replace("cert = \"\"", &format!("cert = \"{}\"", cert.display()));
    let text = text.replace("key = \"\"", &format!("key = \"{}\"", key.display()));
    fs::write(&settings, text).unwrap();

    let site = HttpMount::new(&volume);
    let is_trusted = |(_, _, ca): &(PathBuf, PathBuf, PathBuf)| {
        let ca = reqwest::Certificate::from_pem(&fs::read(ca).unwrap()).unwrap();
        let client = reqwest::Client::builder().no_proxy().tls_certs_only([ca]).build().unwrap();
        let asked = client.get(format!("{}/healthz", site.url)).send();
        site.runtime.block_on(asked).is_ok()
    };
    assert!(is_trusted(&one) && !is_trusted(&two));

    renew(&two);
    wait_until("the new certificate is used", || is_trusted(&two));
    assert!(!is_trusted(&one));
}

#[test]
fn event_stream_is_live_and_resumable() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let first = |head: &[(&str, &str)]| {
        site.runtime.block_on(async {
            let at = format!("{}/api/events/stream?kind=policy_set", site.url);
            let mut request = site.client.get(at).bearer_auth(&site.viewer);
            for (name, value) in head {
                request = request.header(*name, *value);
            }

            let mut answer = request.send().await.unwrap();
            assert_eq!(answer.headers()[CONTENT_TYPE], "text/event-stream");
            if head.is_empty() {
                volume.cairn(&["policy", "set", "min=1,target=1"]).ok();
            }

            let mut text = String::new();
            while !text.contains("\n\n") {
                let piece = tokio::time::timeout(Duration::from_secs(30), answer.chunk()).await;
                text.push_str(std::str::from_utf8(&piece.unwrap().unwrap().unwrap()).unwrap());
            }
            text
        })
    };
    let event = first(&[]);
    assert!(event.contains("\"kind\":\"policy_set\"") && event.contains("target=1"), "{event}");

    let id = event.lines().find_map(|line| line.strip_prefix("id:")).unwrap().trim();
    volume.cairn(&["policy", "set", "min=1,target=2"]).ok();
    let next = first(&[("last-event-id", id)]);
    assert!(next.contains("target=2") && !next.contains("target=1"), "{next}");
}

#[test]
fn api_doc_commands_work() {
    let world = World::mountable();
    let page = include_str!("../../../src/docs/reference/api.md");
    let block = page.split("<!-- tested -->\n```sh\n").nth(1).unwrap();
    let port = crate::support::free_port();
    let block = block.split("```").next().unwrap().replace("7182", &port.to_string());
    let bin = std::path::Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
    let mut command = world.command("bash");
    command.args(["-euo", "pipefail", "-c", &block]);
    command.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH").unwrap()));

    let ran = run(command, Duration::from_mins(2));
    if ran.code != 0 {
        detach(&world.path("data"));
    }
    assert!(ran.ok().stdout.contains("\"summary\":"));
}
