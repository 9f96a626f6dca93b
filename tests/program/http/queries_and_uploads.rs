//! Tests of SQL queries and form uploads over HTTP.

use std::fs;

use reqwest::Method;
use serde_json::json;

use crate::support::{HttpMount, World, token, wait_until};

#[test]
fn query_stops_when_client_disconnects() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let mount = volume.mount();
    let endless = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) \
                   SELECT max(x) FROM n";
    let mut asks = world.command(env!("CARGO_BIN_EXE_cairn"));
    let mut asks = asks.args(["query", endless, &mount.text("")]).spawn().unwrap();

    // User CPU time in ticks: proc_pid_stat(5), field 14.
    let worked = || {
        let stat =
            fs::read_to_string(format!("/proc/{}/stat", mount.pid().as_raw_nonzero())).unwrap();
        let (_, fields) = stat.rsplit_once(") ").unwrap();
        fields.split(' ').nth(11).unwrap().parse::<u64>().unwrap()
    };
    let before = worked();
    wait_until("the query is running", || worked() > before + 50);
    asks.kill().unwrap();
    asks.wait().unwrap();

    // Queries run one at a time, so this would wait five minutes if the first were not cancelled.
    let count = ["--json", "query", "SELECT count(*) FROM files", &mount.text("")];
    assert_eq!(world.cairn(&count).ok().json()["rows"], json!([[0]]));
}

#[test]
fn form_upload_adds_files_to_directory() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = format!("Bearer {}", token(&volume, "ann", "admin"));
    fs::create_dir(site.mount.path("d e")).unwrap();

    let part = |head: &str, body: &str| {
        format!("--edge\r\nContent-Disposition: form-data; name=\"x\"{head}\r\n\r\n{body}\r\n")
    };
    let send = |path: &str, parts: &[String]| {
        let kind = ("content-type", "multipart/form-data; boundary=edge");
        let head = [("authorization", admin.as_str()), kind];
        site.ask(Method::POST, path, &head, &(parts.concat() + "--edge--\r\n"))
    };

    let one = part("; filename=\"one\"", "1");
    let two = part("; filename=\"C:\\in\\two\"", "2\r\n3");
    let added = send("/api/files/d%20e", &[one.clone(), part("; filename=\"\"", ""), two]);
    assert_eq!(added.status, 201, "{}", added.body);

    let added = added.json();
    assert_eq!((&added[0]["path"], &added[1]["size"]), (&"d e/one".into(), &4.into()));
    assert_eq!(fs::read_to_string(site.mount.path("d e/two")).unwrap(), "2\r\n3");

    // Existing files are replaced only on request. Files earlier in the form are kept.
    let again = send("/api/files/d%20e", &[part("; filename=\"new\"", "n"), one.clone()]);
    again.is(409, "busy");
    assert!(again.json()["detail"].as_str().unwrap().contains("d e/new"), "{}", again.body);
    assert_eq!(send("/api/files/d%20e?replace=true", &[one]).status, 201);

    let root = send("/api/files/", &[part("; filename=\"top\"", "")]);
    assert_eq!((root.status, fs::read(site.mount.path("top")).unwrap().len()), (201, 0));
    send("/api/files/", &[part("", "text"), part("; filename=\"\"", "")]).is(400, "usage");
    send("/api/files/none", &[part("; filename=\"a\"", "")]).is(404, "not_found");
    for name in ["..", ".", "a/.."] {
        send("/api/files/d%20e", &[part(&format!("; filename=\"{name}\""), "")]).is(400, "usage");
    }

    let head = [("authorization", admin.as_str()), ("content-type", "text/plain")];
    site.ask(Method::POST, "/api/files/d%20e", &head, "x").is(415, "unsupported_media_type");

    // A truncated form leaves no partial file.
    let kind = ("content-type", "multipart/form-data; boundary=edge");
    let head = [("authorization", admin.as_str()), kind];
    let cut = part("; filename=\"half\"", "12");
    site.ask(Method::POST, "/api/files/d%20e", &head, &cut[..cut.len() - 2]).is(400, "usage");
    assert!(!site.mount.path("d e/half").exists());
}

#[test]
fn pins_are_sorted_and_found_by_their_age() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    for (name, len) in [("a", 30), ("b", 50), ("c", 10), ("d", 40), ("e", 20)] {
        fs::write(site.mount.path(name), vec![b'x'; len * 1000]).unwrap();
    }

    volume.cairn(&["sync"]).ok();
    let page = |query: &str| {
        let path = format!("/api/replication/pins?{query}");
        let got = site.by(&site.viewer, Method::GET, &path, "").json();
        let sizes = got["pins"].as_array().unwrap_or_else(|| panic!("{got}")).iter();
        let sizes: Vec<u64> = sizes.map(|pin| pin["size"].as_u64().unwrap() / 1000).collect();
        (sizes, got["next"].as_str().map(str::to_owned))
    };
    let (first, next) = page("sort=size&limit=2");
    assert_eq!(first, [50, 40]);

    let (second, next) = page(&format!("sort=size&limit=2&after={}", next.unwrap()));
    assert_eq!(second, [30, 20]);

    let of_size = next.unwrap();
    assert_eq!(page(&format!("sort=size&limit=2&after={of_size}")), (vec![10], None));
    assert_eq!(page("sort=age&max_size=25000").0.len(), 2);
    assert_eq!((page("since=1h").0.len(), page("until=1h").0.len()), (5, 0));

    let refused = |query: &str| {
        let path = format!("/api/replication/pins?{query}");
        site.by(&site.viewer, Method::GET, &path, "").is(400, "usage");
    };
    refused(&format!("sort=age&after={of_size}"));
    refused("sort=name");
    refused("sort=size&path=/");
    refused("since=soon");
    let listed = volume.cairn(&["--json", "pin", "ls", "--sort", "size", "--newer-than", "1h"]);
    assert_eq!(listed.ok().json()["pins"][0]["size"], 50_000);

    // Appending /info to a file's path returns its details.
    let admin = token(&volume, "ann", "admin");
    let about = site.by(&admin, Method::GET, "/api/files/a/info", "").json();
    assert_eq!((&about["path"], &about["size"]), (&"a".into(), &30_000.into()));
    fs::create_dir(site.mount.path("dir")).unwrap();
    fs::write(site.mount.path("dir/info"), "itself").unwrap();
    assert_eq!(site.by(&admin, Method::GET, "/api/files/dir/info", "").body, "itself");
    site.by(&admin, Method::GET, "/api/files/none/info", "").is(404, "not_found");
}

#[test]
fn http_status_includes_prior_changes() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let at = site.mount.text("");
    let viewer = token(&volume, "grafana", "viewer");
    let status = || site.by(&viewer, Method::GET, "/api/replication/status", "").json();
    for number in 1..=20 {
        fs::write(site.mount.path(&number.to_string()), "text").unwrap();
        assert_eq!(status()["files"], number);
        let (verb, paused) = if number % 2 == 1 { ("pause", true) } else { ("resume", false) };
        world.cairn(&["queue", verb, &at]).ok();
        assert_eq!(status()["queue"]["paused"], paused);
    }
}
