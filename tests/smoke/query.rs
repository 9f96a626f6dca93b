//! Tests of SQL queries of the Parquet metadata.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use crate::support::{HttpMount, World, token};

#[test]
fn sql_works_from_cli_and_http() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let operator = token(&volume, "bob", "operator");
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/file"), vec![7; 3000]).unwrap();
    volume.cairn(&["sync"]).ok();

    let sql = "SELECT path, size, backend FROM files JOIN copies USING (cid) ORDER BY backend";
    let wanted = json!([["d/file", 3000, "b"], ["d/file", 3000, "local"]]);
    let ask =
        |token: &str, body: Value| site.by(token, Method::POST, "/api/query", &body.to_string());
    let found = ask(&admin, json!({ "sql": sql }));
    assert_eq!((&found.json()["rows"], &found.json()["more"]), (&wanted, &json!(false)));

    let at = site.mount.text("");
    assert_eq!(world.cairn(&["--json", "query", sql, &at]).ok().json()["rows"], wanted);

    let shown = world.cairn(&["query", sql, &at, "--limit", "1"]).ok();
    assert_eq!(shown.stdout, "path    size  backend\nd/file  3000  b\n");
    assert!(shown.stderr.contains("--limit"), "{}", shown.stderr);

    ask(&operator, json!({ "sql": sql })).is(403, "forbidden");
    ask(&admin, json!({ "sql": "DELETE FROM inodes" })).is(400, "usage");
    ask(&admin, json!({ "sql": sql, "limit": 0 })).is(400, "usage");
    world.cairn(&["query", "SELECT x FROM files", &at]).fails(2, &["no such column: x"]);
    // Queries also work on an unmounted volume.
    drop(site);
    let count = volume.cairn(&["--json", "query", "SELECT count(*) FROM files"]).ok().json();
    assert_eq!(count["rows"], json!([[1]]));
}
