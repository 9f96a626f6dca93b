//! Changes to etcd's users and members under a running node.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::etcd::{Etcd, Process, member_arguments};
use super::site::{Site, has_leader};
use crate::support::{World, free_port, wait_until};

/// Starts the only member of another cluster.
fn start_server(world: &World, port: u16, option: &str) -> Process {
    let peer = &format!("http://127.0.0.1:{}", free_port());
    let all = &format!("second={peer}");
    let mut command = world.command("etcd");
    member_arguments(&mut command, "second", &format!("http://127.0.0.1:{port}"), peer, all);
    command.arg(option);
    let process = Process::start(world, command, "second.log");
    let health = ["--endpoints", &format!("127.0.0.1:{port}"), "endpoint", "health"];
    wait_until("the server is healthy", || world.run("etcdctl", &health).code == 0);
    process
}

/// Ends the term of node `a` with `depose`, and waits until it has won the next election.
fn await_re_election(site: &Site<'_>, depose: impl FnOnce()) {
    let epoch = site.status("a")["epoch"].as_u64();
    depose();
    wait_until("the node is elected again", || {
        let status = site.status("a");
        status["epoch"].as_u64() > epoch && has_leader(&status)
    });
}

fn control(etcd: &Etcd<'_>, command: &str) -> String {
    etcd.control(&command.split(' ').collect::<Vec<_>>()).ok().stdout
}

#[test]
fn credentials_may_precede_authentication_and_change_later() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let secret = world.path("secret");
    fs::write(&secret, "root:first").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    site.settings = format!("{}&auth=file:{}", site.settings, secret.display());
    site.init();

    let _a = site.mount("a", "master", &[]);
    fs::write(&secret, "root:second").unwrap();
    await_re_election(&site, || {
        for command in [
            "user add root:second",
            "user grant-role root root",
            "auth enable",
            "--user root:second del /cairn/lab/leader",
        ] {
            control(&site.etcd, command);
        }
    });
}

#[test]
fn member_without_a_gateway_is_skipped() {
    let world = World::mountable();
    let site = Site::start(&world);
    let port = free_port();
    let _server = start_server(&world, port, "--enable-grpc-gateway=false");
    site.init();
    world.make_dir("at");
    let only = format!("etcd://127.0.0.1:{port}/lab");
    site.cairn("a", &["mount", &world.text("at"), "--cluster", &only])
        .fails(5, &["enable-grpc-gateway"]);

    let both = site.url("a").replace("://", &format!("://127.0.0.1:{port},"));
    let _a = world.folder("a").mount_apart(&["--cluster", &both]);
    site.await_states("a", &["leader"]);
}

#[test]
fn other_cluster_is_not_joined() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    let port = free_port();
    site.settings.clear();
    site.init();
    let both = site.url("a").replace("/lab", &format!(",127.0.0.1:{port}/lab"));
    let _a = world.folder("a").mount_apart(&["--cluster", &both]);
    site.await_states("a", &["leader"]);

    let _server = start_server(&world, port, "--initial-cluster-token=other");
    site.etcd.kill();
    wait_until("the node has no lease", || {
        site.status("a")["etcd_error"].as_str().is_some_and(|text| text.contains("unreachable"))
    });
    let get = ["--endpoints", &format!("127.0.0.1:{port}"), "get", "--prefix", "/cairn/"];
    assert_eq!(world.run_ok("etcdctl", &get).trim(), "");
}
