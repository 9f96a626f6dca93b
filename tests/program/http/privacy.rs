//! No route gives another local user what the permissions along a file's path deny.

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use cairnfs_base::content::{DirectoryEntry, Link, Profile, build_directory};
use cairnfs_base::types::{Block, Cid};
use reqwest::Method;
use serde_json::json;

use crate::http::gateway::Gateway;
use crate::support::{HttpMount, Mount, Run, Volume, World, cannot_run, run, token, wait_until};

const NOBODY: u32 = 65534;
const POLICY: &str = "min=1,target=2";
/// A marker in the content of every private file and in every private name.
const SECRET: &str = "classified";
const PRIVATE_FILES: [&str; 4] = ["own", "closed/sub/classified-name", "not-group", "not-nobody"];

/// Creates a world that other users can enter.
fn shared_world() -> World {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root can act as another user");
    }
    chmod(&world.path(""), 0o755);
    world
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn large() -> Vec<u8> {
    (0..600_000_u32).flat_map(u32::to_le_bytes).collect()
}

/// Creates the public directory `open` and the [`PRIVATE_FILES`], each denied to `nobody` by a
/// different mechanism.
fn fill(mount: &Mount<'_>) {
    for directory in ["open", "closed", "closed/sub"] {
        fs::create_dir(mount.path(directory)).unwrap();
        chmod(&mount.path(directory), 0o755);
    }

    let write = |name: &str, content: &[u8]| {
        fs::write(mount.path(name), content).unwrap();
        chmod(&mount.path(name), 0o644);
    };
    write("closed/classified-copy", b"hello");
    write("open/small", b"hello");
    write("open/large", &large());
    for name in PRIVATE_FILES {
        write(name, format!("{SECRET} {name}").as_bytes());
    }

    chmod(&mount.path("own"), 0o600);
    chmod(&mount.path("closed"), 0o700);
    chown(mount.path("not-group"), None, Some(NOBODY)).unwrap();
    chmod(&mount.path("not-group"), 0o604);
    setfacl(mount, "u:65534:-", "not-nobody");
}

fn setfacl(mount: &Mount<'_>, entry: &str, name: &str) {
    let mut command = mount.world.command("setfacl");
    command.args(["-m", entry, &mount.text(name)]);
    run(command, Duration::from_mins(1)).ok();
}

fn cid(mount: &Mount<'_>, name: &str) -> String {
    let rows = mount.world.cairn(&["--json", "cid", &mount.text(name)]).ok().json();
    rows[0]["cid"].as_str().unwrap().to_owned()
}

fn as_nobody(world: &World, program: &str, arguments: &[&str]) -> Run {
    let mut command = world.command(program);
    command.args(arguments).uid(NOBODY).gid(NOBODY).env("LC_ALL", "C");
    run(command, Duration::from_mins(1))
}

/// Returns the status and body of a GET request sent as `nobody`.
fn curl(world: &World, url: &str) -> (u16, String) {
    let words = ["-q", "-s", "--noproxy", "*", "-w", "%{stderr}%{http_code}", url];
    let done = as_nobody(world, "curl", &words).ok();
    (done.stderr.parse().unwrap(), done.stdout)
}

fn gateway(volume: &Volume<'_>, more: &[&str]) -> Gateway {
    let words = ["gateway", "--volume", &volume.text(), "--listen", "127.0.0.1:0"];
    Gateway::run(volume.world, &[&words, more].concat())
}

/// Returns an identity CID that inlines a directory node linking to `target`.
fn inline_directory(target: &str) -> Cid {
    let link = Link { cid: target.parse().unwrap(), size: 0, tsize: 0 };
    let entries = vec![DirectoryEntry { name: "x".into(), link }];
    let mut node = Vec::new();
    build_directory(&Profile::UNIXFS_V1_2025, entries, &mut |_, data| {
        node = data.to_vec();
        Ok(())
    })
    .unwrap();
    Cid::new_v1(0x70, multihash::Multihash::wrap(0, &node).unwrap())
}

#[test]
fn gateway_hides_private_files_from_other_users() {
    let world = shared_world();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fill(&mount);

    let server = gateway(&volume, &["--insecure"]);
    let get = |path: &str| curl(&world, &format!("{}{path}", server.url));
    let root = cid(&mount, "");
    let closed = cid(&mount, "closed/sub");
    let mut by_cid = vec![format!("{root}/"), format!("{closed}/")];
    for name in PRIVATE_FILES {
        assert_ne!(as_nobody(&world, "cat", &[&mount.text(name)]).code, 0, "{name}");
        assert_eq!(get(&format!("/files/{name}")).0, 403, "{name}");
        by_cid.extend([cid(&mount, name), format!("{root}/{name}")]);
    }

    by_cid.push(format!("{}/x", inline_directory(&cid(&mount, "own"))));
    for path in &by_cid {
        for format in ["", "?format=raw", "?format=car"] {
            let url = format!("/ipfs/{path}{format}");
            assert_eq!(
                server.ask(Method::GET, &url, &[], "").0,
                200,
                "the owner should have access: {url}"
            );
            let (status, body) = get(&url);
            assert!(status == 404 && !body.contains(SECRET), "{url}: {status} {body}");
        }
    }

    for path in ["/files/?format=car", "/files/?format=raw", "/files/closed/sub/"] {
        assert_eq!(get(path).0, 403, "{path}");
    }

    // A wrong guess of a file's content gets the same response as a correct one.
    let own = cid(&mount, "own");
    let absent = Block::raw("guess".into()).cid.to_string();
    let response = |cid: &str| get(&format!("/ipfs/{cid}")).1.replace(cid, "");
    assert_eq!(response(&own), response(&absent));

    // A proxy running as the owner forwards other users' requests.
    let proxied = [("x-forwarded-for", "192.0.2.1")];
    assert_eq!(server.ask(Method::GET, &format!("/ipfs/{own}"), &proxied, "").0, 404);

    // Sizes and times need search permission.
    chmod(&mount.path("closed"), 0o744);
    assert_eq!(get("/files/closed/").0, 403);

    // The owner can publish everything.
    let all = gateway(&volume, &["--all", "--insecure"]);
    assert_eq!(curl(&world, &format!("{}/ipfs/{own}", all.url)).0, 200);
}

#[test]
fn gateway_serves_cids_while_they_are_public() {
    let world = shared_world();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fill(&mount);

    let server = gateway(&volume, &["--insecure"]);
    let get = |path: &str| curl(&world, &format!("{}/ipfs/{path}", server.url));
    let [open, small, file] = ["open", "open/small", "open/large"].map(|name| cid(&mount, name));
    let leaf = Block::raw(large()[..1 << 20].to_vec().into()).cid;
    let leaf = format!("{leaf}?format=raw");
    assert_eq!(get(&small), (200, "hello".into()));
    // Fetch block by block, as a verifying client does.
    assert_eq!(get(&format!("{file}?format=raw")).0, 200);
    assert_eq!(get(&leaf).0, 200);
    assert_eq!(get(&format!("{open}/small")), (200, "hello".into()));
    assert!(get(&format!("{open}/")).1.contains("large"));
    assert!(get(&format!("{open}?format=car")).1.contains("hello"));

    chmod(&mount.path("open/large"), 0o600);
    for path in [&leaf, &file, &format!("{open}/small")] {
        assert_eq!(get(path).0, 404, "{path}");
    }
    assert_eq!(get(&small).0, 200);
    fs::rename(mount.path("open/small"), mount.path("moved")).unwrap();
    assert_eq!(get(&small).0, 200);
    fs::rename(mount.path("moved"), mount.path("closed/moved")).unwrap();
    assert_eq!(get(&small).0, 404);
}

#[test]
fn responses_to_tokens_stay_out_of_shared_caches() {
    let world = World::mountable();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fs::write(mount.path("f"), "f").unwrap();
    let tokens = world.path("tokens");
    fs::write(&tokens, "read 0123456789abcdef\n").unwrap();
    chmod(&tokens, 0o600);

    let with_tokens = ["--tokens", tokens.to_str().unwrap()];
    for (options, scope) in
        [(&with_tokens[..], "private,"), (&[], "private,"), (&["--insecure"], "public,")]
    {
        let server = gateway(&volume, options);
        for format in ["", "?format=raw", "?format=car"] {
            let path = format!("/ipfs/{}{format}", cid(&mount, "f"));
            let token = [("authorization", "Bearer 0123456789abcdef")];
            let (_, head, _) = server.ask(Method::GET, &path, &token, "");
            assert!(head["cache-control"].to_str().unwrap().starts_with(scope), "{head:?}");
            assert_eq!(head["vary"], "Accept");
        }
    }
}

#[test]
fn gateway_token_changes_nothing() {
    let world = World::mountable();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fs::write(mount.path("f"), "f").unwrap();
    fs::write(mount.path("private"), "private").unwrap();
    chmod(&mount.path("private"), 0o600);
    fs::write(world.path("tokens"), "admin 0123456789abcdef\n").unwrap();
    chmod(&world.path("tokens"), 0o600);
    let server = gateway(&volume, &["--tokens", &world.text("tokens")]);
    let token = [("authorization", "Bearer 0123456789abcdef")];

    for path in ["/files/f".to_owned(), format!("/ipfs/{}", cid(&mount, "f"))] {
        for method in [Method::PUT, Method::POST, Method::PATCH, Method::DELETE] {
            assert_eq!(server.ask(method, &path, &token, "new").0, 405, "{path}");
        }
        assert_eq!(server.get_with(&path, &token).2, b"f");
        assert_eq!(server.get(&path).0, 401);
    }
    assert!(server.get_with("/files/private", &token).0 >= 400);
}

#[test]
fn node_without_tokens_serves_only_its_user() {
    let world = shared_world();
    for (options, expected) in [(&[][..], 403), (&["--insecure"], 200)] {
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(["serve", "--store", "store", "--listen", "127.0.0.1:0"]).args(options);
        let mut node = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(node.stdout.take().unwrap()).lines();
        let line = output.next().unwrap().unwrap();
        let url = line.split_whitespace().last().unwrap();
        let by_owner = world.cairn(&["backend", "test", url]);
        let http = url.replace("cairn://", "http://");
        let statuses = ["/v1/blocks", "/v1/names", "/health"]
            .map(|path| curl(&world, &format!("{http}{path}")).0);
        node.kill().unwrap();
        node.wait().unwrap();
        by_owner.ok();
        assert_eq!(statuses, [expected, expected, 200]);
    }
}

#[test]
fn user_token_reveals_only_what_its_user_can_see() {
    let world = shared_world();
    let volume = world.volume(&["a"], POLICY);
    let site = HttpMount::new(&volume);
    fill(&site.mount);
    volume.cairn(&["sync"]).ok();

    let words = ["--json", "token", "create", "n", "--role", "admin", "--user", "nobody"];
    let made = volume.cairn(&words).ok().json();
    let user = made["token"].as_str().unwrap();
    let hidden = ["", "own", "not-nobody", "closed"].map(|name| cid(&site.mount, name));
    let ask = |method: Method, path: &str, body: &str| {
        let got = site.by(user, method, path, body);
        let body = got.body.replace(path, "");
        assert!(!body.contains(SECRET), "{path}: {body}");
        assert!(hidden.iter().all(|cid| !body.contains(cid)), "{path}: {body}");
        got
    };

    let get = |path: &str| ask(Method::GET, path, "");
    for path in [
        "/api/tree?path=closed",
        "/api/tree?path=closed/sub",
        "/api/tree?path=closed/absent",
        "/api/info?path=own",
        "/api/info?path=/",
        "/api/files/own/info",
        "/api/policies/explain?path=own",
        "/api/replication/pins",
        "/api/events",
        "/api/jobs",
        "/files?path=closed",
        "/file?path=own",
        "/files/own",
        "/replication-queue",
    ] {
        assert_eq!(get(path).status, 403, "{path}");
    }

    for path in [
        "/api/health",
        "/api/replication/status",
        "/api/info?path=open",
        "/api/tree",
        "/api/tree?name=c",
        "/",
        "/backends",
        "/files",
        "/file?path=open/small",
    ] {
        assert_eq!(get(path).status, 200, "{path}");
    }

    let bearer = format!("Bearer {user}");
    let head = [("authorization", bearer.as_str()), ("accept", "text/html")];
    for (path, status) in [("/files", 200), ("/files?path=closed", 403)] {
        let page = site.ask(Method::GET, path, &head, "");
        assert_eq!(page.status, status, "{path}");
        assert!(!page.body.contains(SECRET) && hidden.iter().all(|cid| !page.body.contains(cid)));
    }

    let found = get("/api/tree?name=small").json();
    assert_eq!(found["entries"][0]["pin"]["cid"], cid(&site.mount, "open/small"), "{found}");

    // Every documented route, so that a new one is covered too.
    for path in get("/api/openapi.json").json()["paths"].as_object().unwrap().keys() {
        get(&path.replace(['{', '}'], ""));
    }

    let operation = "/api/replication/operation";
    for (path, body) in [
        ("/api/query", json!({ "sql": "SELECT path FROM files" })),
        ("/api/car/export", json!({})),
        ("/api/replication/backends", json!({ "url": world.backend_url("theirs") })),
        (operation, json!({ "operation": "map", "path": "closed" })),
    ] {
        ask(Method::POST, path, &body.to_string()).is(403, "forbidden");
    }
    assert_eq!(ask(Method::POST, operation, r#"{"operation": "heal"}"#).status, 200);

    // A heal does not name the files that it cannot change.
    world.cairn(&["policy", "set", "exclude=a", &site.mount.text("closed")]).ok();
    wait_until("the heal reports a blocked file", || {
        let report = ask(Method::POST, operation, r#"{"operation": "heal"}"#).json();
        report["cannot"][0]["contents"].is_u64()
    });
    ask(Method::POST, operation, r#"{"operation": "heal", "wait": true}"#);

    // Errors do not reveal which names exist.
    for path in ["/api/files/closed/sub/x", "/api/files/closed/absent/x"] {
        ask(Method::PUT, path, "").is(403, "forbidden");
        ask(Method::DELETE, path, "").is(403, "forbidden");
    }

    // Anonymous requests are rejected, and an operator can read only public files.
    assert_eq!(curl(&world, &format!("{}/api/tree", site.url)).0, 401);

    let operator = token(&volume, "operator", "operator");
    for name in PRIVATE_FILES {
        site.by(&operator, Method::GET, &format!("/api/files/{name}"), "").is(403, "forbidden");
    }
}

#[test]
fn directory_cid_needs_read_access_to_the_whole_tree() {
    let world = shared_world();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fill(&mount);
    let read = |name: &str| {
        as_nobody(&world, "getfattr", &["--only-values", "-n", "user.cairn.cid", &mount.text(name)])
    };
    for name in ["", "own", "closed"] {
        read(name).fails(1, &["Permission denied"]);
    }

    for name in ["open", "open/small"] {
        assert_eq!(read(name).ok().stdout, cid(&mount, name));
    }

    chmod(&mount.path("open/small"), 0o640);
    read("open").fails(1, &["Permission denied"]);
    setfacl(&mount, "g:65534:r", "open/small");
    read("open").ok();
}

#[test]
fn snapshot_keeps_ancestor_access_restrictions() {
    let world = shared_world();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fill(&mount);
    let snapshot = |name: &str, path: &str| {
        world.cairn(&["snapshot", "create", name, "--path", &mount.text(path)]).ok();
    };
    let can_read = |path: &str| {
        as_nobody(&world, "cat", &[&mount.text(&format!(".snapshots/{path}"))]).code == 0
    };
    let server = gateway(&volume, &["--insecure"]);
    snapshot("all", "");
    snapshot("open", "open");
    assert!(can_read("all/open/small") && can_read("open/small"));
    assert!(PRIVATE_FILES.iter().all(|name| !can_read(&format!("all/{name}"))));

    snapshot("plain", "closed/sub");
    setfacl(&mount, "u:65534:rx", "closed/sub");
    snapshot("acl", "closed/sub");
    chown(mount.path("closed/sub"), Some(NOBODY), Some(NOBODY)).unwrap();
    snapshot("owned", "closed/sub");
    for name in ["plain", "acl", "owned"] {
        let path = format!("{name}/classified-name");
        assert!(!can_read(&path), "{name}");
        assert_eq!(curl(&world, &format!("{}/files/.snapshots/{path}", server.url)).0, 403);
    }
    // A user with access to the ancestor keeps access to the snapshot.
    chown(mount.path("closed"), Some(NOBODY), None).unwrap();
    snapshot("theirs", "closed/sub");
    assert!(can_read("theirs/classified-name"));
}

#[test]
fn exports_trash_and_folders_are_private() {
    let world = shared_world();
    let volume = world.volume(&["a"], POLICY);
    let mount = volume.mount();
    fill(&mount);
    volume.cairn(&["sync"]).ok();
    fs::write(world.path("all.car.partial"), "left by an interrupted export").unwrap();
    world.cairn(&["export", &mount.text(""), "-o", "all.car"]).ok();

    let own = cid(&mount, "own");
    fs::remove_file(mount.path("own")).unwrap();
    world.cairn(&["trash", "restore", &own, &mount.text("restored")]).ok();
    for file in [world.path("all.car"), mount.path("restored"), volume.dir.join("control.sock")] {
        assert_eq!(fs::metadata(&file).unwrap().mode() & 0o077, 0, "{file:?}");
    }

    for folder in [volume.dir.clone(), world.path("a")] {
        as_nobody(&world, "ls", &[folder.to_str().unwrap()]).fails(2, &["Permission denied"]);
    }

    let warns = || volume.cairn(&["status"]).ok().stdout.contains("chmod 700");
    assert!(!warns());
    chmod(&volume.dir, 0o755);
    assert!(warns());
}
