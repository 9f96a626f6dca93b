//! Every route of the `OpenAPI` document, with every kind of token.
//!
//! The rule of a route is its row in `src/docs/reference/api.md`.

use std::fs;

use reqwest::Method;

use crate::support::{HttpMount, HttpResponse, World, token};

const REFERENCE: &str = include_str!("../../../src/docs/reference/api.md");
const ROLES: [&str; 4] = ["none", "viewer", "operator", "admin"];

/// The routes that a token with `--user` may call, within its role.
const OPEN_TO_USERS: &str = "\
    GET /api/files/,POST /api/files/,GET /api/files/{path},POST /api/files/{path},\
    PUT /api/files/{path},DELETE /api/files/{path},GET /api/info,GET /api/tree,\
    OPTIONS /api/uploads,POST /api/uploads,HEAD /api/uploads/{id},PATCH /api/uploads/{id},\
    DELETE /api/uploads/{id},GET /api/health,GET /api/history,GET /api/jobs/{id},GET /api/nodes,\
    GET /api/nodes/check,GET /api/openapi.json,GET /api/policies/explain,GET /api/version,\
    GET /api/replication/backends,GET /api/replication/backends/{id},GET /api/replication/health,\
    GET /api/replication/settings,GET /api/replication/status,POST /api/replication/operation,\
    GET /healthz,GET /metrics,GET /readyz";

/// Returns a query and a body with which a request gets as far as the check of its role.
fn input_for(route: &str, cid: &str) -> (&'static str, String) {
    let body = |text: &str| ("", text.replace("CID", cid));
    match route {
        "GET /api/events/stream" => ("?after=0&limit=1", String::new()),
        "POST /api/car/import" | "DELETE /api/quotas" => ("?path=none", String::new()),
        "DELETE /api/policies" => ("?name=none", String::new()),
        "PUT /api/policies" => body(r#"{"name": "new", "text": "min=1"}"#),
        "POST /api/query" => body(r#"{"sql": "select 1"}"#),
        "PUT /api/quotas" => body(r#"{"path": "none", "size": 1}"#),
        "PUT /api/replication/backends/{id}" => body(r#"{"paused": true}"#),
        "POST /api/replication/operation" => body(r#"{"operation": "heal"}"#),
        "POST /api/replication/pins/register" | "POST /api/replication/pins/unpin" => {
            body(r#"{"cids": ["CID"]}"#)
        }
        "POST /api/replication/test-backend" => body(r#"{"url": "none://"}"#),
        "POST /api/restore" => body(r#"{"path": "none"}"#),
        "PUT /api/schedules/{name}" => {
            body(r#"{"name": "none", "task": "snapshot", "every": "1d"}"#)
        }
        "POST /api/snapshots/{name}/restore" | "POST /api/trash/{cid}/restore" => {
            body(r#"{"to": "new"}"#)
        }
        "POST /api/tokens" => body(r#"{"name": "new"}"#),
        _ => body(""),
    }
}

/// Returns the position in [`ROLES`] of the lowest role that may call a route.
fn lowest_role(route: &str) -> usize {
    let row = REFERENCE.split_once(&format!("| `{route}` | "));
    let (_, rest) = row.unwrap_or_else(|| panic!("api.md has no rule for {route}"));
    ROLES.iter().position(|role| rest.starts_with(&format!("{role} |"))).unwrap()
}

/// Returns a world with a backup folder, and its mounted volume with one file.
fn site_in(world: &World) -> HttpMount<'_> {
    let volume = world.volume(&["b"], "min=1,target=2");
    volume.set(&[&format!("backup.folders={}", world.make_dir("backups").display())]);
    let site = HttpMount::new(&volume);
    fs::write(site.mount.path("file"), "text").unwrap();
    site
}

#[test]
fn every_route_admits_only_its_roles() {
    let world = World::mountable();
    let site = site_in(&world);
    let volume = world.folder("volume");
    let get = |path: &str| site.by(&site.viewer, Method::GET, path, "").json();
    let cid = get("/api/info?path=file")["cid"].as_str().unwrap().to_owned();
    let document = get("/api/openapi.json");

    let user = world.run_ok("id", &["-un"]);
    let mut callers = vec![(0, false, String::new())];
    for (rank, role) in ROLES.iter().enumerate().skip(1) {
        callers.push((rank, false, token(&volume, &format!("any-{role}"), role)));
        let words =
            ["token", "create", &format!("own-{role}"), "--role", role, "--user", user.trim()];
        callers.push((rank, true, volume.cairn(&words).ok().stdout.trim().to_owned()));
    }

    let mut wrong = Vec::new();
    let mut routes = 0;
    for (template, item) in document["paths"].as_object().unwrap() {
        for method in item.as_object().unwrap().keys().map(|method| method.to_uppercase()) {
            let route = format!("{method} {template}");
            let is_open_to_users = OPEN_TO_USERS.split(',').any(|open| open == route);
            let (query, body) = input_for(&route, &cid);
            let mut path = template.replace("{cid}", &cid) + query;
            for parameter in ["{id}", "{backend}", "{name}", "{path}"] {
                path = path.replace(parameter, "none");
            }

            for (rank, is_bound, secret) in &callers {
                let bearer = format!("Bearer {secret}");
                let mut head =
                    vec![("content-type", "application/json"), ("tus-resumable", "1.0.0")];
                head.extend((*rank > 0).then_some(("authorization", bearer.as_str())));
                let response = site.ask(method.parse().unwrap(), &path, &head, &body);

                let is_allowed = *rank >= lowest_role(&route) && (!is_bound || is_open_to_users);
                let refusal = if *rank == 0 { 401 } else { 403 };
                let is_right = match response.status {
                    401 | 403 => !is_allowed && response.status == refusal,
                    _ => is_allowed,
                };
                if !is_right {
                    let HttpResponse { status, body, .. } = response;
                    wrong.push(format!(
                        "{route}, {} (user: {is_bound}): {status} {body}",
                        ROLES[*rank]
                    ));
                }
            }
            routes += 1;
        }
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(routes > 100, "{routes}");
}

#[test]
fn operations_of_an_admin_are_closed_to_an_operator() {
    let world = World::mountable();
    let site = site_in(&world);
    let volume = world.folder("volume");
    let operator = token(&volume, "operator", "operator");
    let post = |path: &str, body: &str| site.by(&operator, Method::POST, path, body);

    post("/api/gc", r#"{"run": true}"#).is(403, "forbidden");
    for body in
        [r#"{"operation": "rebalance"}"#, r#"{"operation": "migrate", "from": "b", "to": "c"}"#]
    {
        post("/api/replication/operation", body).is(403, "forbidden");
    }

    for rest in [
        r#""create""#,
        r#""restore", "to": "new""#,
        r#""prune", "keep": {"last": 1}"#,
        r#""hold", "at": "1""#,
        r#""release", "at": "1""#,
        r#""remove", "at": "1""#,
    ] {
        let body = format!(r#"{{"backup_path": "usb", "operation": {rest}}}"#);
        post("/api/backup/operation", &body).is(403, "forbidden");
    }

    world.run_ok("chmod", &["600", "mnt/file"]);
    site.by(&operator, Method::GET, "/api/files/file", "").is(403, "forbidden");
}
