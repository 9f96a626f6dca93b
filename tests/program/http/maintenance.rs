//! Tests of the routes for snapshots, the trash, quotas, ignore rules, garbage collection, fsck and
//! tokens.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use super::api::changed;
use super::dashboard::Browser;
use super::unknown_input::assert_rejected;
use crate::support::{HttpMount, World, token};

#[test]
fn snapshots_trash_quotas_gc_and_fsck_work_over_http() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let operator = token(&volume, "bob", "operator");
    let get = |path: &str| site.by(&site.viewer, Method::GET, path, "").json();
    let change = |method, path: &str, body: Value| changed(&site, &admin, method, path, &body);
    let post = |path: &str, body: Value| site.by(&admin, Method::POST, path, &body.to_string());
    let read = |path: &str| fs::read_to_string(site.mount.path(path)).unwrap();
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/file"), "first").unwrap();
    fs::write(site.mount.path("deleted"), "deleted").unwrap();
    volume.cairn(&["sync"]).ok();

    change(Method::POST, "/api/snapshots", json!({ "name": "one", "path": "d" }));
    fs::write(site.mount.path("d/file"), "second").unwrap();
    assert_eq!(get("/api/snapshots")["snapshots"][0]["name"], "one");
    assert_eq!(get("/api/snapshots/one")["files"], 1);
    let restore = "/api/snapshots/one/restore";
    change(Method::POST, restore, json!({ "path": "file", "to": "old" }));
    assert_eq!(read("old"), "first");
    post(restore, json!({ "to": "old" })).is(400, "usage");
    post(restore, json!({ "to": "old/below" })).is(400, "usage");
    site.by(&admin, Method::PUT, "/api/files/.snapshots/one/new", "x").is(409, "busy");
    site.by(&admin, Method::PUT, "/api/files/old/below", "x").is(400, "usage");
    change(Method::DELETE, "/api/snapshots/one", Value::Null);
    assert_eq!(get("/api/snapshots")["snapshots"], json!([]));

    let quota = change(Method::PUT, "/api/quotas", json!({ "path": "d", "size": "1.5 KiB" }));
    assert_eq!(quota["limit_bytes"], 1536);
    assert_eq!(get("/api/quotas?path=d")["quotas"][0]["limit_bytes"], 1536);
    let too_large = site.by(&admin, Method::PUT, "/api/files/d/large", &"x".repeat(2000));
    too_large.is(413, "too_large");
    let beyond_schema = json!({ "path": "d", "size": 1_u64 << 63 }).to_string();
    assert_rejected(&site.by(&admin, Method::PUT, "/api/quotas", &beyond_schema), &["too large"]);
    let on_file = json!({ "path": "old", "inodes": 1 }).to_string();
    site.by(&admin, Method::PUT, "/api/quotas", &on_file).is(400, "usage");
    change(Method::DELETE, "/api/quotas?path=d", Value::Null);
    assert_eq!(get("/api/quotas")["quotas"], json!([]));

    // The default is a dry run, which leaves the trash intact.
    let cid = get("/api/info?path=deleted")["cid"].as_str().unwrap().to_owned();
    fs::remove_file(site.mount.path("deleted")).unwrap();
    let report = changed(&site, &operator, Method::POST, "/api/gc", &Value::Null);
    assert_eq!((&report["dry_run"], &report["places"][1]["backend"]), (&true.into(), &"b".into()));
    assert!(get("/api/trash").to_string().contains(&cid));
    change(Method::POST, &format!("/api/trash/{cid}/restore"), json!({ "to": "back" }));
    assert_eq!(read("back"), "deleted");
    assert_rejected(&post("/api/gc", json!({ "run": true, "dry_run": true })), &["contradict"]);
    assert_rejected(&post("/api/gc", json!({ "no_grace": true })), &["run"]);
    assert_eq!(change(Method::POST, "/api/gc", json!({ "run": true }))["dry_run"], false);

    let report = changed(&site, &operator, Method::POST, "/api/fsck", &json!({ "deep": true }));
    assert_eq!((&report["problems"], &report["deep"]), (&0.into(), &true.into()));
    assert_rejected(&post("/api/fsck", json!({ "repair": true })), &["repair"]);

    let words = ["--json", "token", "create", "bound", "--role", "admin", "--user", "nobody"];
    let bound = volume.cairn(&words).ok().json()["token"].as_str().unwrap().to_owned();
    for (method, path, body) in [
        (Method::POST, "/api/snapshots", "{}"),
        (Method::DELETE, "/api/snapshots/one", ""),
        (Method::POST, restore, r#"{"to": "new"}"#),
        (Method::POST, "/api/trash/bafkqaaa/restore", r#"{"to": "new"}"#),
        (Method::PUT, "/api/quotas", r#"{"path": "d", "size": 1}"#),
        (Method::DELETE, "/api/quotas?path=d", ""),
        (Method::POST, "/api/gc", r#"{"dry_run": false}"#),
        (Method::GET, "/api/tokens", ""),
        (Method::POST, "/api/tokens", r#"{"name": "new"}"#),
        (Method::DELETE, "/api/tokens/ann", ""),
        (Method::DELETE, "/api/files/old?dry_run=true", ""),
    ] {
        for token in [&operator, &bound] {
            site.by(token, method.clone(), path, body).is(403, "forbidden");
        }
    }

    for path in ["/api/snapshots", "/api/trash", "/api/quotas"] {
        site.by(&bound, Method::GET, path, "").is(403, "forbidden");
    }
    site.by(&bound, Method::POST, "/api/fsck", "").is(403, "forbidden");
}

#[test]
fn created_token_never_exceeds_its_creator() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let create =
        |by: &str, body: Value| site.by(by, Method::POST, "/api/tokens", &body.to_string());
    let created = create(&admin, json!({ "name": "day", "role": "admin", "lasts": "1d" }));
    assert_eq!(created.status, 201, "{}", created.body);
    let created = created.json();
    let day = created["token"].as_str().unwrap();

    create(day, json!({ "name": "week", "lasts": "7d" })).is(403, "forbidden");
    let child = create(day, json!({ "name": "child" })).json();
    assert_eq!((&child["expires"], &child["role"]), (&created["expires"], &"viewer".into()));
    for lasts in [json!(0), json!(u64::MAX), json!("soon")] {
        create(&admin, json!({ "name": "bad", "lasts": lasts })).is(400, "usage");
    }
    for path in ["/api/tokens", "/api/jobs", "/api/events"] {
        let listed = site.by(&admin, Method::GET, path, "");
        assert!(listed.status == 200 && !listed.body.contains(day), "{path}: {}", listed.body);
    }

    site.by(day, Method::DELETE, "/api/tokens/day", "").is(403, "forbidden");
    assert_eq!(site.by(&admin, Method::DELETE, "/api/tokens/day", "").json()["name"], "day");
    site.by(day, Method::GET, "/api/tokens", "").is(401, "unauthenticated");
    site.by(&admin, Method::DELETE, "/api/tokens/day", "").is(404, "not_found");
}

#[test]
fn ignore_rules_are_edited_over_http_and_in_the_dashboard() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let rules = || site.by(&site.viewer, Method::GET, "/api/ignore", "").json()["rules"].clone();
    let post = |body: Value| site.by(&admin, Method::POST, "/api/ignore", &body.to_string());
    let change = |body: Value| changed(&site, &admin, Method::POST, "/api/ignore", &body);
    fs::create_dir_all(site.mount.path("d/build")).unwrap();
    fs::write(site.mount.path("d/build/<i>.o"), "object").unwrap();
    volume.cairn(&["sync"]).ok();

    post(json!({ "add": ["build/"] })).is(400, "usage");
    post(json!({ "add": ["- build"] })).is(400, "usage");
    assert_eq!(change(json!({ "add": ["build/"], "dry_run": true }))["unprotected_files"], 1);
    assert_eq!(rules(), json!([]));
    change(json!({ "add": ["build/"], "folder": "d", "confirmed": true }));
    assert_eq!(rules(), json!([{ "pattern": "build/", "folder": "/d", "files": 1, "bytes": 6 }]));

    let page = "/policies/ignore";
    let browser = Browser { site: &site, cookie: site.sign_in(&admin) };
    browser.after(page, "do=remove&pattern=build/&folder=/d");
    assert!(browser.post(page, "do=add&pattern=<i>*").body.contains("Ignore these files?"));
    assert_eq!(rules(), json!([]));
    let listing = browser.after(page, "do=add&pattern=<i>*&confirmed=1");
    assert!(listing.contains("<code>&lt;i&gt;*</code>"), "{listing}");
    assert_eq!(rules()[0]["files"], 1);
}
