//! The scope of a heal that is requested over HTTP.

use std::fs;

use reqwest::Method;
use serde_json::json;

use crate::support::{HttpMount, World, token, wait_until};

#[test]
fn heal_applies_both_backend_and_path() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,exclude=c");
    let http = HttpMount::new(&volume);
    fs::create_dir(http.mount.path("d")).unwrap();
    fs::write(http.mount.path("d/inside"), "inside").unwrap();
    fs::write(http.mount.path("outside"), "outside").unwrap();
    volume.cairn(&["sync"]).ok();

    let operator = token(&volume, "op", "operator");
    // `None` while a slow heal is answered with its job.
    let examined = |backend: &str, path: Option<&str>| {
        let body = json!({ "operation": "heal", "backend": backend, "path": path }).to_string();
        http.by(&operator, Method::POST, "/api/replication/operation", &body).json()["contents"]
            .as_u64()
    };
    wait_until("both files have a copy at b", || examined("b", None) == Some(2));

    for (backend, expected) in [("b", 1), ("c", 0)] {
        let mut count = None;
        wait_until("the heal responds", || {
            count = examined(backend, Some("/d"));
            count.is_some()
        });
        assert_eq!(count, Some(expected), "{backend}");
    }
}
