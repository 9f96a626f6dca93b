//! Tests of authorization for reading and writing files and archives over HTTP.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::process::Command;
use std::time::Duration;

use reqwest::Method;
use serde_json::json;

use crate::support::{HttpMount, Volume, World, cannot_run, run, token};

fn token_of(volume: &Volume<'_>, name: &str, role: &str, user: &str) -> String {
    let words = ["--json", "token", "create", name, "--role", role, "--user", user];
    volume.cairn(&words).ok().json()["token"].as_str().unwrap().to_owned()
}

#[test]
fn user_token_has_that_users_permissions() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root gives files to others");
    }

    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let reader = token_of(&volume, "reader", "operator", "nobody");
    let writer = token_of(&volume, "writer", "admin", "nobody");
    let others = token(&volume, "others", "operator");

    // The conventional UID of `nobody`.
    let nobody = 65534;
    let file = |name: &str, mode: u32, uid: u32| {
        let path = site.mount.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, name).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        chown(&path, Some(uid), None).unwrap();
    };
    file("d/open", 0o644, 0);
    file("d/theirs", 0o600, nobody);
    file("d/private", 0o600, 0);

    let get = |token: &str, path: &str| site.by(token, Method::GET, path, "");
    assert_eq!(get(&reader, "/api/files/d/open").body, "d/open");
    assert_eq!(get(&reader, "/api/files/d/theirs").body, "d/theirs");
    get(&others, "/api/files/d/theirs").is(403, "forbidden");
    get(&reader, "/api/files/d/private").is(403, "forbidden");

    // An ACL grants the user access.
    let acl = run_in(
        &world,
        Command::new("setfacl").args(["-m", "u:nobody:r"]).arg(site.mount.path("d/private")),
    );
    assert_eq!(acl, 0, "setfacl");
    assert_eq!(get(&reader, "/api/files/d/private").body, "d/private");
    // A directory's archive contains all its files, so it must not expose private ones.
    assert_eq!(get(&reader, "/api/files/d?format=car").status, 200);
    get(&others, "/api/files/d?format=car").is(403, "forbidden");
    get(&others, "/api/files/d?format=raw").is(403, "forbidden");

    // Write access depends on the directory's permissions.
    let put = |token: &str, path: &str| site.by(token, Method::PUT, path, "new");
    put(&reader, "/api/files/d/new").is(403, "forbidden");
    put(&writer, "/api/files/d/new").is(403, "forbidden");
    site.by(&writer, Method::DELETE, "/api/files/d/open", "").is(403, "forbidden");

    // Write access to a directory does not allow replacing another user's setuid file.
    fs::set_permissions(site.mount.path("d"), fs::Permissions::from_mode(0o777)).unwrap();
    fs::set_permissions(site.mount.path("d/open"), fs::Permissions::from_mode(0o4755)).unwrap();
    put(&writer, "/api/files/d/open?replace=true").is(403, "forbidden");
    assert_eq!(fs::read_to_string(site.mount.path("d/open")).unwrap(), "d/open");
    assert_eq!(put(&writer, "/api/files/d/theirs?replace=true").status, 200);
    assert_eq!(fs::read_to_string(site.mount.path("d/theirs")).unwrap(), "new");
    fs::set_permissions(site.mount.path("d"), fs::Permissions::from_mode(0o1777)).unwrap();
    assert_eq!(put(&writer, "/api/files/d/new").status, 201);
    assert_eq!(fs::metadata(site.mount.path("d/new")).unwrap().uid(), nobody);

    // The sticky bit protects other users' files.
    site.by(&writer, Method::DELETE, "/api/files/d/open", "").is(403, "forbidden");
    assert_eq!(site.by(&writer, Method::DELETE, "/api/files/d/new", "").status, 204);
    site.by(&writer, Method::POST, "/api/car/export", "{}").is(403, "forbidden");
    put(&writer, "/api/files/tree?format=car").is(403, "forbidden");
    let shown = volume.cairn(&["token", "ls"]).ok().stdout;
    assert!(shown.contains("USER") && shown.contains("  nobody  "), "{shown}");

    let none = ["token", "create", "x", "--user", "nobody-of-that-name"];
    volume.cairn(&none).fails(2, &["no user"]);
}

fn run_in(world: &World, of: &Command) -> i32 {
    let mut command = world.command(of.get_program().to_str().unwrap());
    command.args(of.get_args());
    run(command, Duration::from_mins(1)).code
}

#[test]
fn tree_and_backend_archives_round_trip() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    fs::create_dir(site.mount.path("d")).unwrap();
    fs::write(site.mount.path("d/large"), vec![7; 3_000_000]).unwrap();
    fs::write(site.mount.path("d/small"), "small").unwrap();
    fs::write(site.mount.path("empty"), "").unwrap();
    volume.cairn(&["sync"]).ok();

    let download = |path: &str, body: &serde_json::Value, to: &str| {
        let head = format!("Authorization: Bearer {admin}");
        let url = format!("{}{path}", site.url);
        let mut curl = world.command("curl");
        curl.args(["-fsS", "-H", &head, "--json", &body.to_string(), "-o", to, &url]);
        run(curl, Duration::from_mins(1)).ok();
    };

    // Export a tree over HTTP and import it again.
    download("/api/car/export", &json!({ "path": "d", "metadata": true }), "d.car");
    let head = format!("Authorization: Bearer {admin}");
    let mut curl = world.command("curl");
    let to = format!("{}/api/car/import?path=/again", site.url);
    curl.args(["-fsS", "-H", &head, "--data-binary", "@d.car", &to]);

    let said = run(curl, Duration::from_mins(1)).ok().json();
    let cid = |path: &str| world.cairn(&["cid", &site.mount.text(path)]).ok().stdout;
    assert!(cid("d").starts_with(said["cid"].as_str().unwrap()), "{said}");
    assert_eq!(fs::read(site.mount.path("again/large")).unwrap(), vec![7; 3_000_000]);
    site.by(&admin, Method::POST, "/api/car/export", r#"{"path": "none"}"#).is(404, "not_found");
    site.by(&admin, Method::POST, "/api/car/export", r#"{"version": 3}"#).is(400, "usage");

    // A backend export has each pin by CID, and matches the command's output.
    download("/api/replication/backends/b/export", &json!({}), "b.car");
    let said = volume.cairn(&["--json", "backend", "export", "b", "-o", "b2.car"]).ok().json();
    assert_eq!(said["contents"], 2);
    assert_eq!(fs::read(world.path("b.car")).unwrap(), fs::read(world.path("b2.car")).unwrap());

    world.cairn(&["car", "verify", "b.car"]).ok();
    world.cairn(&["import", "b.car", &site.mount.text("by-cid")]).ok();
    let (large, _) =
        cid("d/large").split_once(' ').map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
    assert_eq!(fs::read(site.mount.path("by-cid").join(&large)).unwrap(), vec![7; 3_000_000]);
    assert_eq!(fs::read_dir(site.mount.path("by-cid")).unwrap().count(), 2);

    let none = "/api/replication/backends/none/export";
    site.by(&admin, Method::POST, none, "{}").is(404, "not_found");
}
