//! Tests of the routes for backups, schedules and restore points.

use std::fs;

use reqwest::Method;
use serde_json::{Value, json};

use super::api::changed;
use super::unknown_input::assert_rejected;
use crate::support::{HttpMount, World, difference, make_tree, snapshot, token, wait_until};

#[test]
fn backend_is_exported_and_imported_inside_the_backup_folder() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=2,max=3,prefer=b");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let operator = token(&volume, "bob", "operator");
    let post = |path: &str, body: Value| site.by(&admin, Method::POST, path, &body.to_string());
    let change = |path: &str, body: Value| changed(&site, &admin, Method::POST, path, &body);
    let export = "/api/backup/b/export";
    let operation = "/api/backup/operation";
    make_tree(&world.path("source"));
    fs::write(world.path("source/letter"), "dear").unwrap();
    world.run_ok("cp", &["-aT", &world.text("source"), &site.mount.text("tree")]);
    fs::create_dir(site.mount.path("ruled")).unwrap();
    volume.cairn(&["policy", "set", "max=4", "ruled"]).ok();
    volume.cairn(&["quota", "set", "ruled", "--inodes", "9"]).ok();
    volume.cairn(&["sync"]).ok();

    post(export, json!({})).is(403, "forbidden");
    let folder = world.make_dir("backups");
    volume.cairn(&["config", "set", &format!("backup.folders={}", folder.display())]).ok();
    std::os::unix::fs::symlink(world.make_dir("outside"), folder.join("link")).unwrap();
    for path in ["../outside", &world.text("outside"), "link", "link/new", "file:///tmp"] {
        post(export, json!({ "backup_path": path })).is(403, "forbidden");
        post("/api/backup/verify", json!({ "backup_path": path })).is(403, "forbidden");
    }
    assert_eq!(fs::read_dir(world.path("outside")).unwrap().count(), 0);
    site.by(&operator, Method::POST, export, "").is(403, "forbidden");
    post("/api/backup/none/export", json!({})).is(404, "not_found");

    let list =
        || site.by(&site.viewer, Method::GET, "/api/backup/b/list", "").json()["backups"].take();
    assert_eq!(list(), json!([]));
    let id = change(export, json!({ "include_metadata": true, "compress": true }))["id"].take();
    assert_eq!((&list()[0]["id"], &list()[0]["backend"]), (&id, &json!("b")));
    let files = world
        .cairn(&["backup", "files", "tree/letter", "--from", &world.text("backups/b")])
        .ok()
        .stdout;
    assert!(files.contains("tree/letter") && files.contains("local,b"), "{files}");

    let imported = change("/api/backup/c/import", json!({ "backup_path": "b", "to": "back" }));
    assert_eq!(imported["damaged"]["count"], 0, "{imported}");
    assert_eq!(
        difference(&snapshot(&world.path("source")), &snapshot(&site.mount.path("back/tree"))),
        [""; 0]
    );
    let info = |words: &[&str]| volume.cairn(&[&["--json"], words].concat()).ok().stdout;
    assert!(info(&["pin", "status", "back/tree/letter"]).contains("\"backend\":\"c\""));
    assert!(info(&["policy", "explain", "back/ruled"]).contains("max=4"));
    assert!(info(&["quota", "ls", "back"]).contains("\"limit_inodes\":9"));
    post("/api/backup/c/import", json!({ "backup_path": "b", "to": "back" })).is(400, "usage");

    change(export, json!({ "backup_path": "bare", "include_metadata": false, "compress": false }));
    change(
        operation,
        json!({ "operation": "restore", "backup_path": "bare", "path": "/ruled", "to": "bare" }),
    );
    assert!(!info(&["policy", "explain", "bare"]).contains("max=4"));
    assert!(
        fs::read_dir(folder.join("bare/parts")).unwrap().all(|part| part
            .unwrap()
            .path()
            .extension()
            .unwrap()
            == "car")
    );

    change(operation, json!({ "operation": "hold", "backup_path": "b", "at": id }));
    post(operation, json!({ "operation": "remove", "backup_path": "b", "at": id }))
        .is(400, "usage");
    let misplaced = json!({ "operation": "remove", "backup_path": "b", "at": id, "dry_run": true });
    assert_rejected(&post(operation, misplaced), &["dry_run"]);
    let pruned = change(
        operation,
        json!({ "operation": "prune", "backup_path": "b", "keep": { "last": 1 } }),
    );
    assert_eq!(pruned["backups"][0]["kept_by"], json!(["hold", "last"]));
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn damaged_backup_is_reported_and_the_rest_is_imported() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let change = |path: &str, body: Value| changed(&site, &admin, Method::POST, path, &body);
    volume
        .cairn(&[
            "config",
            "set",
            &format!("backup.folders={}", world.make_dir("backups").display()),
        ])
        .ok();

    let mut first_part = None;
    for name in ["lost", "whole"] {
        fs::write(site.mount.path(name), vec![name.as_bytes()[0]; 3 << 20]).unwrap();
        change("/api/backup/operation", json!({ "operation": "create", "backup_path": "t" }));
        let mut parts =
            fs::read_dir(world.path("backups/t/parts")).unwrap().map(|part| part.unwrap().path());
        first_part =
            first_part.or_else(|| parts.find(|path| path.to_str().unwrap().contains("-data.")));
    }

    fs::write(first_part.unwrap(), "rot").unwrap();
    let verified = change("/api/backup/verify", json!({ "backup_path": "t" }));
    assert_eq!(verified["backups"][1]["affected"]["first"][0]["path"], "lost", "{verified}");
    assert_ne!(verified["success"], true);

    // A new volume has none of the blocks.
    drop(site);
    fs::remove_dir_all(&volume.dir).unwrap();
    let volume = world.volume(&[], "min=1,target=1");
    volume.cairn(&["config", "set", &format!("backup.folders={}", world.text("backups"))]).ok();

    let site = HttpMount::new(&volume);
    let body = json!({ "backup_path": "t", "to": "back" });
    let imported = changed(
        &site,
        &token(&volume, "ann", "admin"),
        Method::POST,
        "/api/backup/local/import",
        &body,
    );
    assert_eq!(
        (&imported["files"], &imported["damaged"]["first"][0]["path"]),
        (&json!(1), &json!("lost"))
    );
    assert_eq!(fs::read(site.mount.path("back/whole")).unwrap(), vec![b'w'; 3 << 20]);
    assert!(!site.mount.path("back/lost").exists());
}

#[test]
fn schedules_and_versions_work_over_http() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    // All points share one series of numbers.
    volume.disable_burst_points();

    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let operator = token(&volume, "bob", "operator");
    let get = |path: &str| site.by(&site.viewer, Method::GET, path, "").json();
    let put = |body: Value| {
        site.by(
            &admin,
            Method::PUT,
            &format!("/api/schedules/{}", body["name"].as_str().unwrap()),
            &body.to_string(),
        )
    };

    let target = world.text("target");
    let key = world.text("key");
    world.run_ok("age-keygen", &["-o", &key]);
    fs::write(site.mount.path("file"), "first").unwrap();
    put(json!({ "name": "x", "task": "backup", "every": "1d", "target": target }))
        .is(403, "forbidden");
    volume
        .cairn(&[
            "schedule",
            "add",
            "usb",
            "backup",
            "--every",
            "1d",
            "--to",
            &target,
            "--identity",
            &key,
        ])
        .ok();

    let mut check = json!({ "name": "check", "task": "verify", "every": "7d", "target": target });
    assert_eq!(put(check.clone()).json()["schedule"]["identity"], key.as_str());
    check["identity"] = world.text("other").into();
    put(check).is(403, "forbidden");
    assert_eq!(put(json!({ "name": "daily", "task": "snapshot", "every": "1d" })).status, 200);

    wait_until("the first runs have ended", || {
        let all = get("/api/schedules")["schedules"].take();
        [0, 2]
            .iter()
            .all(|at| all[at]["history"][0]["result"] == "ok" && all[at]["running"].is_null())
    });
    let run = changed(&site, &operator, Method::POST, "/api/schedules/check/run", &Value::Null);
    assert_eq!(run["result"], "ok");

    fs::write(site.mount.path("file"), "second").unwrap();
    assert_eq!(get("/api/diff?from=daily-1&path=file")["changes"][0]["change"], "modified");
    assert_eq!(get("/api/versions?path=file")["versions"][0]["at"]["name"], "daily-1");
    // The zone of an HTTP client is unknown, and in some zones this time is before the snapshot.
    let zoneless = jiff::Timestamp::now().strftime("%FT%T");
    site.by(&admin, Method::GET, &format!("/api/diff?from={zoneless}"), "").is(400, "usage");
    let restore = json!({ "path": "file", "at": "daily-1" });
    site.by(&operator, Method::POST, "/api/restore", &restore.to_string()).is(403, "forbidden");
    changed(&site, &admin, Method::POST, "/api/restore", &restore);
    assert_eq!(fs::read_to_string(site.mount.path("file")).unwrap(), "first");
    assert_eq!(
        changed(&site, &admin, Method::DELETE, "/api/schedules/daily", &Value::Null)["snapshots"],
        1
    );

    let words = ["--json", "token", "create", "bound", "--role", "admin", "--user", "nobody"];
    let bound = volume.cairn(&words).ok().json()["token"].as_str().unwrap().to_owned();
    for path in ["/api/versions", "/api/diff?from=1h", "/api/schedules", "/api/backup/b/list"] {
        site.by(&bound, Method::GET, path, "").is(403, "forbidden");
    }
}
