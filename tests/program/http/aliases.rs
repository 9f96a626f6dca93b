//! Tests of the routes that are also served at the root.

use std::fs;

use reqwest::Method;
use serde_json::Value;

use super::api::changed;
use crate::support::{HttpMount, World, token};

#[test]
fn root_routes_match_those_below_api() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let get = |path: &str| site.by(&site.viewer, Method::GET, path, "");
    fs::create_dir(site.mount.path("a b")).unwrap();
    for path in ["/health", "/nodes", "/replication-queue", "/files"] {
        site.ask(Method::GET, path, &[], "").is(401, "unauthenticated");
        site.by("cairn_token_0000", Method::GET, path, "").is(401, "unauthenticated");
    }

    assert!(get("/health").json()["state"].is_string());
    assert_eq!(get("/nodes").json(), get("/api/nodes").json());
    assert_eq!(get("/replication-queue").json()["paused"]["all"], false);
    get("/replication-queue?limit=many").is(400, "usage");
    site.by(&site.viewer, Method::POST, "/nodes/b/recover", "").is(403, "forbidden");
    assert_eq!(changed(&site, &admin, Method::POST, "/nodes/b/recover", &Value::Null)["id"], "b");

    let bearer = format!("Bearer {admin}");
    let head =
        [("authorization", bearer.as_str()), ("content-type", "multipart/form-data; boundary=x")];
    let form = "--x\r\nContent-Disposition: form-data; name=\"file\"; filename=\"f\"\r\n\r\ntext\r\n--x--\r\n";
    let sent = site.ask(Method::POST, "/files?path=a+b&replace=true", &head, form);
    assert_eq!(sent.json()[0]["size"], 4, "{}", sent.body);
    assert_eq!(get("/files?path=a%20b").json()["entries"][0]["name"], "f");
    assert_eq!(site.by(&admin, Method::GET, "/files/a%20b/f", "").body, "text");
    get("/files/a%20b/f").is(403, "forbidden");
    assert_eq!(site.by(&admin, Method::DELETE, "/files/a%20b/f", "").status, 204);

    let page = site.ask(Method::GET, "/files", &[head[0], ("accept", "text/html,*/*")], "");
    assert!(page.body.contains("<h1>Files"));
    assert!(site.by(&admin, Method::GET, "/files/rename?path=a%20b", "").body.contains("<form"));
}
