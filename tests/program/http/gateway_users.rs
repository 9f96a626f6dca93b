//! Tests of who may use a gateway that has no tokens.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;

use super::gateway::Gateway;
use crate::support::{PATIENCE, World, cannot_run, run};

const NOBODY: u32 = 65534;

/// Returns the status of a GET request that another user sends.
fn status_for_nobody(world: &World, url: &str) -> u16 {
    let mut command = world.command("curl");
    command.args(["-q", "-s", "--noproxy", "*", "-w", "%{stderr}%{http_code}", url]);
    command.current_dir("/").uid(NOBODY).gid(NOBODY);
    run(command, PATIENCE).ok().stderr.parse().unwrap()
}

#[test]
fn gateway_without_tokens_serves_only_its_owner() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root can act as another user");
    }
    let volume = world.volume(&["a"], "min=1,target=2");
    let mount = volume.mount();
    fs::write(mount.path("file"), "data").unwrap();
    fs::set_permissions(mount.path("file"), fs::Permissions::from_mode(0o644)).unwrap();
    let rows = world.cairn(&["--json", "cid", &mount.text("file")]).ok().json();
    let by_cid = format!("/ipfs/{}", rows[0]["cid"].as_str().unwrap());

    for (options, expected) in [(&[][..], 403), (&["--all"], 403), (&["--insecure"], 200)] {
        let gateway = Gateway::start(&world, &volume, options);
        for path in ["/files/", "/files/file", &by_cid] {
            let url = format!("{}{path}", gateway.url);
            assert_eq!(gateway.get(path).0, 200, "{options:?} {path}");
            assert_eq!(status_for_nobody(&world, &url), expected, "{options:?} {path}");
            let proxied = gateway.get_with(path, &[("x-forwarded-for", "192.0.2.1")]);
            assert_eq!(proxied.0, expected, "{options:?} {path}");
        }
    }
}
