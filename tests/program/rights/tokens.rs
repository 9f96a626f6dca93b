//! A token is not a shell.

use std::fs;
use std::os::unix::fs::MetadataExt;

use reqwest::Method;
use serde_json::json;

use super::{password_command, sh};
use crate::support::{HttpMount, HttpResponse, S3Server, World, free_port, token};

fn assert_refused(response: &HttpResponse, request: &str) {
    assert!(response.status >= 400, "{request}: {}", response.body);
    assert!(response.body.contains("over HTTP"), "{request}: {}", response.body);
}

#[test]
fn no_route_or_form_takes_a_new_source_of_credentials() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let urls = [world.backend_url("b"), server.url("lab", "&id=bucket")];
    let volume = world.volume_on(&urls, "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let command = password_command(&world, "password", &format!("touch {}", world.text("ran")));
    let config = || fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    let before = config();

    let host = format!("127.0.0.1:{}", free_port());
    for url in [
        format!("webdav://{host}/x?durable=1&auth=command:{command}"),
        format!("WebDAV://{host}/x?durable=1&Auth=command%3A{command}"),
        format!("webdav://{host}/x?durable=1&auth=file:{command}"),
        format!("webdav://{host}/x?durable=1&auth=env:HOME"),
        format!("s3://bucket/x?endpoint=http://{host}&profile=default"),
        format!("sftp://{host}/x?config={command}"),
        format!("rclone://remote/x?program={command}"),
        format!("rclone://remote/x?config={command}"),
        // The owner's source, for a server of the client's choice.
        server.url("other", "").replace("endpoint=http://127.0.0.1:", "endpoint=http://localhost:"),
    ] {
        for (path, body) in [
            ("/api/replication/test-backend", json!({ "url": url })),
            ("/api/replication/backends", json!({ "url": url })),
            ("/api/replication/backends/new", json!({ "url": url })),
        ] {
            let response = site.by(&admin, Method::POST, path, &body.to_string());
            assert_refused(&response, &format!("{path} {url}"));
        }
    }

    let source = format!("command:{command}");
    let body = json!({ "settings": { "auth": source } }).to_string();
    for method in [Method::PUT, Method::POST] {
        assert_refused(&site.by(&admin, method, "/api/replication/backends/bucket", &body), &body);
    }

    let cookie = site.sign_in(&admin);
    let kind = ("content-type", "application/x-www-form-urlencoded");
    let head = [("origin", site.url.as_str()), ("cookie", cookie.as_str()), kind];
    for action in ["test", "add"] {
        let place = format!("{host}/x?durable=1");
        let whole = format!("{place}&auth={source}");
        let fields = [("kind", "webdavs"), ("scheme", "webdav"), ("do", action)];
        for more in
            [[("place", whole.as_str()), ("auth", "")], [("place", &place), ("auth", &source)]]
        {
            let mut form = url::form_urlencoded::Serializer::new(String::new());
            let form = form.extend_pairs(fields).extend_pairs(more).finish();
            assert_refused(&site.ask(Method::POST, "/add-backend", &head, &form), &form);
        }
    }

    assert!(!world.path("ran").exists());
    assert_eq!(config(), before);
}

#[test]
fn owner_decides_which_sources_a_token_may_use() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let volume = world.volume_on(&[server.url("lab", "")], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let post = |path: &str, body: serde_json::Value| {
        site.by(&admin, Method::POST, &format!("/api/replication/{path}"), &body.to_string())
    };

    let added = post("backends", json!({ "url": server.url("second", "&id=second") }));
    assert!(added.status < 300, "{}", added.body);

    let command = password_command(&world, "password", &format!("touch {}", world.text("ran")));
    let url = format!("webdav://127.0.0.1:{}/x?durable=1&auth=command:{command}", free_port());
    for body in [json!({ "access": { "http_sources": ["*"] } }), json!({ "http_sources": ["*"] })] {
        assert!(post("settings", body).status >= 400);
    }
    assert_refused(&post("test-backend", json!({ "url": url })), &url);
    assert!(!world.path("ran").exists());

    volume.set(&[&format!("access.http_sources=auth=command:{command}")]);
    assert_ne!(post("test-backend", json!({ "url": url })).status, 403);
    crate::support::wait_until("the allowed command runs", || world.path("ran").exists());
}

#[test]
fn token_creates_no_privileged_program_or_device() {
    let world = super::shared_world();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    sh(&world, "mkdir mnt/d; install -m 6755 /usr/bin/id mnt/d/id; mknod -m 666 mnt/d/null c 1 3");
    world.cairn_ok(&["export", "mnt/d", "--metadata", "-o", "d.car"]);
    let mode = |name: &str| fs::metadata(site.mount.path(name)).unwrap().mode() & 0o7777;

    let bearer = format!("Authorization: Bearer {admin}");
    let url = &site.url;
    let import = format!("{url}/api/car/import?path=/imported");
    world.run_ok(
        "curl",
        &["-fsS", "--noproxy", "*", "-H", &bearer, "--data-binary", "@d.car", &import],
    );
    assert_eq!([mode("imported/id"), mode("imported/null")], [0o755, 0]);

    assert_eq!(site.by(&admin, Method::PUT, "/api/files/d/id?replace=true", "mine").status, 200);
    assert_eq!(mode("d/id"), 0o755);
}
