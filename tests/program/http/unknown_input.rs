//! Tests that every route honours each query parameter and body field, reports it as ignored, or
//! refuses it.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use super::api::changed;
use crate::support::{HttpMount, HttpResponse, World, token, wait_until};

/// Asserts that the response is a 400 whose detail contains each of `words`.
#[track_caller]
pub fn assert_rejected(response: &HttpResponse, words: &[&str]) {
    response.is(400, "usage");
    let problem = response.json();
    for word in words {
        assert!(problem["detail"].as_str().unwrap().contains(word), "{word}: {problem}");
    }
}

/// The routes that refuse all unknown input, because a misspelt option could cost data.
const DESTRUCTIVE: [&str; 9] = [
    "DELETE /api/files/{path}",
    "DELETE /api/snapshots/{name}",
    "POST /api/backup/operation",
    "POST /api/gc",
    "POST /api/replication/pins/unpin",
    "POST /api/replication/pins/{cid}/unpin",
    "POST /api/restore",
    "PUT /api/policies",
    "PUT /api/schedules/{name}",
];

fn ignored(response: &HttpResponse) -> Option<&str> {
    response.head.get("cairn-ignored-parameters").map(|value| value.to_str().unwrap())
}

/// Returns the method, the path and the description of every documented operation.
fn operations(document: &Value) -> Vec<(Method, &str, &Value)> {
    let mut all = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            all.push((method.to_uppercase().parse().unwrap(), path.as_str(), operation));
        }
    }
    all
}

#[test]
fn every_route_refuses_harmful_input_and_is_in_the_reference() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");

    // The token, the snapshot and the file exist, so a request that ran would have an effect.
    token(&volume, "kept", "viewer");
    fs::write(site.mount.path("file"), "kept").unwrap();
    changed(&site, &admin, Method::POST, "/api/snapshots", &json!({ "name": "kept" }));
    let get = |path: &str| site.by(&admin, Method::GET, path, "").json();
    let cid = get("/api/info?path=file")["cid"].as_str().unwrap().to_owned();
    let state = || {
        ["jobs", "tokens", "snapshots", "quotas", "policies", "replication/settings"]
            .map(|list| get(&format!("/api/{list}")))
    };

    let before = state();
    let document = get("/api/openapi.json");
    let reference = include_str!("../../../src/docs/reference/api.md");
    for (method, template, operation) in operations(&document) {
        let row = format!("| `{method} {template}` |");
        assert!(reference.contains(&row), "api.md has no row {row}");

        // The tus protocol has its own rules.
        if template.starts_with("/api/uploads") {
            continue;
        }

        let path = template.replace("{cid}", &cid).replace("{path}", "file");
        let path = path.replace("{id}", "b").replace("{backend}", "b").replace("{name}", "kept");
        let send = |path: &str, body: &str| site.by(&admin, method.clone(), path, body);
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let mut named: Vec<&str> = parameters
            .filter(|parameter| parameter["in"] == "query")
            .map(|parameter| parameter["name"].as_str().unwrap())
            .collect();
        if let Some(name) =
            named.first().filter(|_| !path.starts_with("/api/files/") || method != "GET")
        {
            assert_rejected(&send(&format!("{path}?{name}=1&{name}=2"), ""), &["more than once"]);
        }

        let is_destructive = DESTRUCTIVE.contains(&format!("{method} {template}").as_str());
        if is_destructive {
            named.push("`bogus`");
            assert_rejected(&send(&format!("{path}?bogus=1"), ""), &named);
        }

        if method != "GET" {
            assert_rejected(&send(&format!("{path}?dry-run=1"), ""), &["`dry-run`"]);
        }

        let content = &operation["requestBody"]["content"];
        if content.is_null()
            || template.ends_with("{cid}/replicate")
            || template.ends_with("{cid}/register")
        {
            if is_destructive {
                assert_rejected(&send(&path, r#"{"bogus": 1}"#), &["`bogus`", "no request body"]);
            }
            if method != "GET" {
                assert_rejected(&send(&path, r#"{"dry_run": true}"#), &["`dry_run`"]);
                assert_rejected(&send(&path, "a=1&dry_run=true"), &["`dry_run`"]);
            }
        } else if content["multipart/form-data"].is_object() {
            let bearer = format!("Bearer {admin}");
            let kind = ("content-type", "multipart/form-data; boundary=edge");
            let form =
                "--edge\r\nContent-Disposition: form-data; name=\"bogus\"\r\n\r\n1\r\n--edge--";
            let head = [("authorization", bearer.as_str()), kind];
            assert_rejected(&site.ask(method.clone(), &path, &head, form), &["`bogus`"]);
        } else if let Some(schema) = content["application/json"]["schema"]["$ref"].as_str() {
            assert_rejected(&send(&path, "[]"), &["JSON object"]);

            // The Pinning Service API allows additional fields.
            if template.starts_with("/psa/") {
                continue;
            }

            let schema = document.pointer(&schema[1..]).unwrap();
            let fields = schema["properties"].as_object().into_iter().flatten();
            let mut named: Vec<&str> = fields.map(|(name, _)| name.as_str()).collect();
            named.push("`bogus`");
            let body = match template {
                "/api/replication/operation" => r#"{"operation": "pause", "bogus": 1}"#,
                _ => r#"{"bogus": 1}"#,
            };
            assert_rejected(&send(&path, body), &named);
        } else {
            for media in content.as_object().unwrap().values() {
                assert_eq!(media["schema"]["format"], "binary", "{template}");
            }
        }
    }

    for (method, path, body, reason) in [
        (Method::POST, "/api/replication/backends/b/drain?stop=true", "", "JSON body"),
        (
            Method::POST,
            "/api/replication/operation?stop=true",
            r#"{"operation": "rebalance"}"#,
            "JSON body",
        ),
        (Method::POST, "/api/tokens?lasts=1h", r#"{"name": "t", "role": "admin"}"#, "JSON body"),
        (Method::DELETE, "/api/replication/backends/b", r#"{"force": false}"#, "in the query"),
        (Method::PUT, "/api/files/file?replace=true&fromat=car", "new", "replaces a file"),
    ] {
        assert_rejected(&site.by(&admin, method, path, body), &[reason]);
    }

    assert_eq!(state(), before);
    assert_eq!(fs::read_to_string(site.mount.path("file")).unwrap(), "kept");
    let export = &document["paths"]["/api/car/export"]["post"]["responses"]["200"]["content"];
    assert_eq!(export["application/vnd.ipld.car"]["schema"]["format"], "binary");
}

#[test]
fn other_routes_ignore_unknown_input_and_name_it() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let document = site.by(&admin, Method::GET, "/api/openapi.json", "").json();
    for (method, template, operation) in operations(&document) {
        let route = format!("{method} {template}");
        if template.starts_with("/api/uploads") || DESTRUCTIVE.contains(&route.as_str()) {
            continue;
        }

        // Nothing has this name, so a change has the same result each time.
        let path = ["{cid}", "{path}", "{id}", "{backend}", "{name}"]
            .iter()
            .fold(template.to_owned(), |path, place| path.replace(place, "absent/"));
        let path = path.replace("absent//", "absent/");
        let path = if template.ends_with('}') { path.trim_end_matches('/') } else { &path };
        let query = if template == "/api/events/stream" { "since=1h&limit=1&" } else { "" };
        let send = |more: &str, body: &str| {
            site.by(&admin, method.clone(), &format!("{path}?{query}{more}"), body)
        };

        // These create something, so a repetition fails.
        if route == "POST /api/snapshots" {
            assert_eq!(ignored(&send("bogus=1", r#"{"name": "new"}"#)), Some("bogus"));
            continue;
        } else if method == "PUT" {
            send("", "");
        }

        let plain = send("", "");
        assert_eq!(ignored(&plain), None, "{route}");

        let response = send("bogus=1&_=2&bogus=3", "");
        assert_eq!(
            (response.status, ignored(&response)),
            (plain.status, Some("_, bogus")),
            "{route}"
        );

        if operation["requestBody"].is_null() {
            let response = send("", r#"{"bogus": 1}"#);
            assert_eq!(
                (response.status, ignored(&response)),
                (plain.status, Some("bogus")),
                "{route}"
            );
        }
    }
}

#[test]
fn requests_of_the_first_release_keep_their_results() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let get = |path: &str| site.by(&admin, Method::GET, path, "");
    fs::write(site.mount.path("file"), "kept").unwrap();

    for (query, names) in [
        ("filename=a.txt&download=true", Some("download, filename")),
        ("dag-scope=block&entity-bytes=0:1&car-dups=y", Some("car-dups, dag-scope, entity-bytes")),
        ("after=3", Some("after")),
        ("format=car&format=raw", None),
    ] {
        let response = get(&format!("/api/files/file?{query}"));
        assert_eq!((response.body.as_str(), ignored(&response)), ("kept", names), "{query}");
    }

    let car = get("/api/files/file?format=car&car-version=1&car-order=dfs&car-dups=maybe");
    assert_eq!(ignored(&car), Some("car-dups, car-order, car-version"));
    assert_eq!(car.body, get("/api/files/file?format=car").body);
    assert_eq!(ignored(&get("/api/files/file?format=car&dag-scope=block&car-dups=y")), None);

    let info = get("/api/files/file/info?format=car");
    assert_eq!(ignored(&info), Some("format"));

    let pin = format!("/api/replication/pins/{}", info.json()["cid"].as_str().unwrap());
    for (verb, body, name) in [
        ("replicate?dry_run=false", r#"{"wait": false, "note": 1}"#, "dry_run, note"),
        ("register", r#"{"note": 1}"#, "note"),
        ("verify", "note=1", "body"),
    ] {
        let response = site.by(&admin, Method::POST, &format!("{pin}/{verb}"), body);
        assert!(response.status < 300, "{verb}: {}", response.body);
        assert_eq!(ignored(&response), Some(name), "{verb}");
    }
    for broken in [r#"{"to": "b""#, r#""b""#] {
        let response = site.by(&admin, Method::POST, &format!("{pin}/replicate"), broken);
        assert_rejected(&response, &["request body"]);
    }
}

#[test]
fn options_take_effect() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,prefer=b");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let send = |method, path: &str| site.by(&admin, method, path, "");
    let post = |path: &str, body: Value| changed(&site, &admin, Method::POST, path, &body);
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/file"), "kept").unwrap();
    volume.cairn(&["sync"]).ok();

    // A dry run makes the same checks as the deletion.
    let preview = send(Method::DELETE, "/api/files/d/file?dry_run=true").json();
    assert_eq!(
        preview,
        json!({ "dry_run": true, "path": "d/file", "directory": false, "size": 4 })
    );
    send(Method::DELETE, "/api/files/d?dry_run=true").is(409, "busy");
    send(Method::DELETE, "/api/files/none?dry_run=true").is(404, "not_found");
    assert_rejected(&send(Method::DELETE, "/api/files/d/file?dry_run=maybe"), &["dry_run"]);
    assert_eq!(send(Method::GET, "/api/files/d/file").body, "kept");

    let cid = send(Method::GET, "/api/info?path=d/file").json()["cid"].clone();
    let pin = format!("/api/replication/pins/{}", cid.as_str().unwrap());
    assert_eq!(post(&format!("{pin}/replicate"), json!({ "to": "c" }))["to"], "c");
    wait_until("c has a copy", || {
        let page = send(Method::GET, "/api/replication/pins?backend=c&state=verified").json();
        page["pins"][0]["cid"] == cid
    });

    let refused = send(Method::POST, &format!("{pin}/unpin")).json();
    assert!(refused["hint"].as_str().unwrap().contains(r#"{"files": true}"#), "{refused}");
    let preview = post(&format!("{pin}/unpin?dry_run=true"), json!({ "files": true }));
    assert_eq!((&preview["dry_run"], &preview["unpinned"][0]["cid"]), (&true.into(), &cid));

    let target = || send(Method::GET, &format!("{pin}/status")).json()["pins"][0]["target"].clone();
    assert_eq!(target(), 2);
    post(&format!("{pin}/unpin?files=true"), Value::Null);
    assert_eq!(target(), 1);

    // A stream starts at `since` and ends at `limit`.
    let stream = send(Method::GET, "/api/events/stream?since=1h&kind=token_created&limit=2").body;
    assert_eq!(stream.matches("token_created").count(), 2, "{stream}");
    post("/api/replication/operation", json!({ "operation": "scrub", "older_than_s": "2 hours" }));
}

#[test]
fn settings_round_trip() {
    const PATH: &str = "/api/replication/settings";
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let get = || site.by(&admin, Method::GET, PATH, "").json();
    let post = |body: &Value| changed(&site, &admin, Method::POST, PATH, body);
    let original = get();
    assert_eq!(post(&original)["at_next_mount"], json!([]));
    assert_eq!(get(), original);

    // An edit under one name wins over the unchanged copies under the others.
    let mut edited = original.clone();
    edited["values"]["strategy"] = "custom".into();
    edited["values"]["weights"] = json!({ "b": 3 });
    edited["settings"]["target_replicas"] = 3.into();
    edited["replication"]["grace_s"] = "1h".into();
    edited["capacity"]["alarm_bytes"] = "1.5 GB".into();
    edited["capacity"]["cost_ceiling"] = 12.5.into();
    post(&edited);
    let now = get();
    assert_eq!((&now["values"]["target"], &now["values"]["weights"]["b"]), (&3.into(), &3.into()));
    assert_eq!(now["replication"]["grace_s"], 3600);
    assert_eq!(now["capacity"]["cost_ceiling"], "12.5");
    assert_eq!(now["settings"]["max_total_storage_gb"], 1.5);

    let conflict = json!({ "target": 4, "values": { "target": 2 } }).to_string();
    assert_rejected(&site.by(&admin, Method::POST, PATH, &conflict), &["`target`", "`values`"]);
    let unknown = json!({ "values": { "bogus": 2 } }).to_string();
    assert_rejected(&site.by(&admin, Method::POST, PATH, &unknown), &["`bogus`"]);

    // A saved response restores the settings, and a retry is recognized although they changed.
    let bearer = format!("Bearer {admin}");
    let head = [
        ("authorization", bearer.as_str()),
        ("content-type", "application/json"),
        ("idempotency-key", "restore"),
    ];
    for _ in 0..2 {
        let response = site.ask(Method::POST, PATH, &head, &original.to_string());
        assert!(response.status < 300, "{}", response.body);
        wait_until("the settings are restored", || get() == original);
    }
}
