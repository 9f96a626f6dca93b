//! Clusters on loopback: roles, failover, handover, forwarding, and etcd with TLS and users.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};

use reqwest::Method;

use super::etcd::{Etcd, require_etcd};
use super::site::{Site, assert_read_only, await_file, has_leader, write_synced};
use crate::support::{HttpMount, PATIENCE, Random, SECRET, World, run, token, wait_until};

#[test]
fn worker_takes_over_from_a_dead_leader_without_a_remount() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    let large = Random::new(1).bytes(5 << 20);
    write_synced(&a.path("large"), &large).unwrap();
    let b = site.mount("b", "worker", &[]);
    let c = site.mount("c", "leecher", &[]);
    site.await_states("c", &["leader", "follower", "follower"]);
    wait_until("every node is ok", || site.cairn("b", &["cluster", "status", "--check"]).code == 0);
    assert_read_only(fs::write(b.path("new"), "x"));
    assert_read_only(fs::write(c.path("new"), "x"));
    let stored = site.etcd.control(&["get", "--prefix", "/cairn/"]).ok().stdout;
    assert!(stored.contains("s3://") && !stored.contains(SECRET) && !stored.contains("auth="));

    let reader = File::open(b.path("large")).unwrap();
    let epoch = site.status("b")["epoch"].as_u64();
    let mut log = File::create(a.path("log")).unwrap();
    log.write_all(b"acknowledged").and_then(|()| log.sync_all()).unwrap();
    a.kill();
    drop(log);
    site.revoke("a");
    site.await_states("c", &["down", "leader", "follower"]);
    assert!(site.status("b")["epoch"].as_u64() > epoch);
    site.cairn("c", &["cluster", "status", "--check"]).fails(4, &["node \"a\" is down"]);
    assert_eq!(fs::read_to_string(b.path("log")).unwrap(), "acknowledged");

    let mut read = vec![0; large.len()];
    reader.read_exact_at(&mut read, 0).unwrap();
    assert!(read == large);
    write_synced(&b.path("new"), "from b").unwrap();
    await_file(&c, "new", "from b");

    // The former leader had replicated everything, so it follows without a conflict.
    let a = site.mount("a", "master", &[]);
    await_file(&a, "new", "from b");
    site.await_states("a", &["follower", "leader", "follower"]);
    wait_until("every node is ok", || site.cairn("a", &["cluster", "status", "--check"]).code == 0);
    drop(reader);
    b.umount().ok();
    site.await_states("a", &["leader", "down", "follower"]);
    write_synced(&a.path("newer"), "from a").unwrap();
    a.umount().ok();
    await_file(&c, "newer", "from a");
    for node in ["a", "b"] {
        site.cairn(node, &["fsck", "--deep"]).ok();
    }
}

#[test]
fn unreplicated_changes_of_a_former_leader_become_a_conflict() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &["-o", "level=LOCAL_DURABILITY"]);
    let b = site.mount("b", "worker", &[]);
    site.cairn("a", &["sync"]).ok();
    site.s3.kill();
    let unsent = Random::new(1).bytes(3 << 20);
    write_synced(&a.path("unsent"), &unsent).unwrap();
    a.kill();
    site.s3.restart();
    site.revoke("a");
    site.await_states("b", &["down", "leader"]);
    write_synced(&b.path("later"), "from b").unwrap();

    let a = site.mount("a", "master", &[]);
    await_file(&a, "later", "from b");
    assert!(fs::read(a.path("unsent")).ok().is_none_or(|data| data.is_empty()));
    wait_until("the leader has the conflict", || {
        world.folder("b").conditions().contains(&"conflict".into())
    });
    assert!(site.cairn("a", &["conflict", "show"]).ok().stdout.contains("/unsent"));

    let theirs = world.make_dir("theirs");
    site.cairn("b", &["conflict", "show", "--mount", theirs.to_str().unwrap()]).ok();
    let kept = fs::read(theirs.join("unsent"));
    world.cairn_ok(&["umount", theirs.to_str().unwrap()]);
    assert!(kept.unwrap() == unsent);

    site.cairn("a", &["conflict", "resolve", "--keep", "mine"]).ok();
    let log = fs::read_to_string(a.volume.join("daemon.log")).unwrap();
    assert!(
        !log.contains("diverged"),
        "the former leader took its successor for a conflict: {log}"
    );
    wait_until("every node is ok", || site.cairn("a", &["cluster", "status", "--check"]).code == 0);
}

#[test]
fn promote_and_leave_lose_nothing() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    site.cairn("a", &["cluster", "leave"]).fails(5, &["no other node can take over"]);
    let b = site.mount("b", "worker", &[]);
    let c = site.mount("c", "leecher", &[]);
    site.cairn("a", &["cluster", "promote", "--node", "c"]).fails(2, &["is a leecher"]);
    site.cairn("a", &["cluster", "promote", "--node", "d"]).fails(3, &["its nodes: a, b, c"]);
    site.cairn("b", &["policy", "set", "max=7"]).ok();
    site.cairn("b", &["quota", "set", &b.text(""), "--size", "1GiB"]).ok();
    let mut open = File::create(a.path("open")).unwrap();
    open.write_all(b"never synced").unwrap();
    fs::hard_link(a.path("open"), a.path("link")).unwrap();

    assert!(site.cairn("b", &["cluster", "promote"]).ok().stdout.contains("\"b\" is the leader"));
    assert_eq!(fs::read_to_string(b.path("link")).unwrap(), "never synced");
    assert!(world.folder("b").status()["policy"].as_str().unwrap().contains("max=7"));
    assert!(site.cairn("b", &["quota", "ls"]).ok().stdout.contains("1.0 GiB"));
    assert_read_only(open.write_all(b"too late"));
    write_synced(&b.path("open"), "from b").unwrap();
    await_file(&a, "link", "from b");

    let left = site.cairn("c", &["cluster", "leave", "--node", "b"]).ok();
    assert!(left.stdout.contains("read-only follower"));
    site.await_states("c", &["leader", "follower"]);
    assert_read_only(open.write_all(b"from an earlier term"));
    drop(open);
    write_synced(&a.path("open"), "from a").unwrap();
    await_file(&b, "link", "from a");
    assert_read_only(fs::write(b.path("new"), "x"));
    c.umount().ok();
    site.cairn("a", &["cluster", "leave", "--node", "c"]).ok();
    site.await_states("a", &["leader"]);
    assert_eq!(world.folder("a").status()["safety"]["conflicts"], serde_json::json!([]));
    a.umount().ok();
    site.cairn("a", &["fsck", "--deep"]).ok();
}

#[test]
fn follower_forwards_http_writes_and_serves_the_latest_state() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();

    let a = site.mount("a", "master", &[]);
    let volume = world.folder("b");
    let b = site.mount("b", "worker", &["--http", "127.0.0.1:0"]);
    let http = HttpMount::of(&volume, b);
    let admin = token(&volume, "admin", "admin");
    let large = "0123456789".repeat(500_000);
    let put = http.by(&admin, Method::PUT, "/api/files/put", &large);
    assert_eq!(put.status, 201, "{}", put.body);
    assert!(fs::read_to_string(a.path("put")).unwrap() == large);
    assert!(http.by(&admin, Method::GET, "/api/files/put", "").body == large);

    http.by(&admin, Method::PUT, "/api/files/no/folder", "x").is(404, "not_found");
    let bearer = format!("Bearer {admin}");
    let removed = http.ask(
        Method::DELETE,
        "/api/files/put",
        &[("authorization", &bearer), ("if-match", "*")],
        "",
    );
    assert_eq!(removed.status, 204, "{}", removed.body);
    assert!(!a.path("put").exists() && !http.mount.path("put").exists());

    let latest = [("authorization", bearer.as_str()), ("cairn-consistency", "latest")];
    for round in 0..20 {
        write_synced(&a.path("counter"), round.to_string()).unwrap();
        assert_eq!(
            http.ask(Method::GET, "/api/files/counter", &latest, "").body,
            round.to_string()
        );
    }

    volume.cairn(&["snapshot", "create", "forwarded"]).ok();
    assert!(http.mount.path(".snapshots/forwarded/counter").exists());
    volume
        .cairn(&["export", &http.mount.text(".snapshots/forwarded"), "-o", &world.text("all.car")])
        .ok();
    volume
        .cairn(&["import", &world.text("all.car"), &http.mount.text("in")])
        .fails(5, &["node \"a\""]);

    let audited = site.cairn("a", &["events", "--limit", "1000"]).ok().stdout;
    assert!(audited.contains("(through node b)"), "{audited}");

    let nodes = http.by(&admin, Method::GET, "/api/nodes", "").json();
    assert_eq!(
        (&nodes[0]["role"], &nodes[0]["cluster_state"]),
        (&"master".into(), &"leader".into())
    );
    assert!(nodes[1]["lag_ms"].is_u64() && nodes[1]["health"].is_string(), "{nodes}");
    assert_eq!(nodes[1]["epoch"], site.status("a")["epoch"]);

    let metrics = http.by(&admin, Method::GET, "/metrics", "").body;
    assert!(
        metrics.contains("cairn_cluster_node{role=\"worker\",state=\"follower\"} 1"),
        "{metrics}"
    );

    let page = http.by(&admin, Method::GET, "/cluster", "").body;
    assert!(page.contains("is led by <strong>a<") && page.contains("/cluster?promote=b"), "{page}");

    let promoted = http.by(&admin, Method::POST, "/api/cluster/nodes/b/promote", "");
    assert!(matches!(promoted.status, 200 | 202), "{}", promoted.body);
    site.await_states("b", &["follower", "leader"]);
    assert_eq!(http.by(&admin, Method::PUT, "/api/files/own", "own").status, 201);
    assert_eq!(http.ask(Method::GET, "/api/files/own", &latest, "").body, "own");
    await_file(&a, "own", "own");
}

#[test]
fn without_etcd_reads_continue_and_writes_resume_when_it_returns() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.settings.clear();
    site.init();
    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "leecher", &[]);
    wait_until("the master writes", || write_synced(&a.path("before"), "before").is_ok());
    site.etcd.kill();
    site.await_states("b", &["standby", "follower"]);
    assert_read_only(fs::write(a.path("during"), "x"));
    assert!(site.cairn("b", &["cluster", "status"]).ok().stdout.contains("has no leader"));

    site.cairn("b", &["snapshot", "create", "no"]).fails(5, &["nothing was changed"]);
    b.umount().ok();
    let b = site.mount("b", "leecher", &[]);
    for mount in [&a, &b] {
        assert_eq!(fs::read_to_string(mount.path("before")).unwrap(), "before");
    }

    // Even the loss of its data only interrupts the cluster.
    fs::remove_dir_all(world.path("only.etcd")).unwrap();
    site.etcd.restart();
    wait_until("the master writes again", || write_synced(&a.path("after"), "after").is_ok());
    await_file(&b, "after", "after");
    wait_until("every node is ok", || site.cairn("b", &["cluster", "status", "--check"]).code == 0);
}

#[test]
fn failover_waits_for_every_backend_unless_it_is_forced() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &[]);
    let b = site.mount("b", "worker", &[]);
    site.cairn("b", &["backend", "add", &world.backend_url("disk")]).ok();
    site.cairn("b", &["policy", "set", "min=2,target=2"]).ok();
    write_synced(&a.path("both"), "both").unwrap();
    fs::rename(world.path("disk"), world.path("unplugged")).unwrap();

    write_synced(&a.path("one"), "one").unwrap();
    a.kill();
    site.revoke("a");
    wait_until("the worker says what it waits for", || {
        site.cairn("b", &["cluster", "status"])
            .ok()
            .stdout
            .contains("cannot lead: backend \"disk\"")
    });
    assert_read_only(fs::write(b.path("new"), "x"));

    site.cairn("b", &["cluster", "promote"]).fails(4, &["is unreachable"]);
    site.cairn("b", &["cluster", "promote", "--force"]).ok();
    for name in ["both", "one"] {
        assert_eq!(fs::read_to_string(b.path(name)).unwrap(), name);
    }

    write_synced(&b.path("new"), "x").unwrap();
    fs::rename(world.path("unplugged"), world.path("disk")).unwrap();
    wait_until("the copies are complete", || world.folder("b").status()["state"] == "ok");
}

#[test]
fn leader_acknowledges_no_write_that_is_on_no_backend() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = world.backend_url("disk");
    world.folder("a").cairn(&["init", "--backend", &site.backend]).ok();
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("replicated"), "x").unwrap();
    fs::rename(world.path("disk"), world.path("unplugged")).unwrap();
    for len in [1, 3 << 20] {
        assert!(write_synced(&a.path("local"), Random::new(1).bytes(len)).is_err());
    }
}

#[test]
fn node_joins_an_encrypted_volume_with_its_passphrase() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = site.s3.url("lab", "&encrypt=1");
    let cairn = |node: &str, words: &[&str]| {
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.env("CAIRN_PASSPHRASE", "correct horse battery staple").args(words);
        command.args(["--volume", node, "--backend", &site.backend]);
        run(command, PATIENCE).ok()
    };
    cairn("a", &["init", "--policy", "min=1,target=1", "--local-role", "cache"]);

    let a = site.mount("a", "master", &[]);
    let large = Random::new(1).bytes(3 << 20);
    write_synced(&a.path("large"), &large).unwrap();
    let at = world.make_dir("mnt");
    let join = ["mount", at.to_str().unwrap(), "--cluster", &site.url("b")];
    let refused = site.cairn("b", &[&join[..], &["--backend", &site.backend]].concat());
    assert!(refused.code != 0 && refused.stderr.contains("passphrase"), "{refused:?}");

    cairn("b", &join);
    let b = world.folder("b").mounted();
    write_synced(&a.path("small"), "small").unwrap();
    a.kill();
    site.revoke("a");
    site.await_states("b", &["down", "leader"]);
    assert!(fs::read(b.path("large")).unwrap() == large);
    assert_eq!(fs::read_to_string(b.path("small")).unwrap(), "small");
    write_synced(&b.path("new"), "x").unwrap();
}

#[test]
fn joining_explains_mistakes() {
    let world = World::mountable();
    let site = Site::start(&world);
    let at = world.make_dir("at");
    let join = |folder: &str, url: &str, more: &[&str]| {
        site.cairn(folder, &[&["mount", at.to_str().unwrap(), "--cluster", url], more].concat())
    };
    join("b", "etcd://127.0.0.1:1/lab", &[]).fails(5, &["etcd is unreachable", "127.0.0.1:1"]);
    join("b", &site.url("b"), &[]).fails(2, &["etcd has no cluster \"lab\""]);
    let a = site.mount("a", "master", &[]);
    write_synced(&a.path("file"), "data").unwrap();
    join("b", &site.url("b"), &[]).fails(1, &["etcd holds no credentials"]);
    join("b", &site.url("a"), &["--backend", &site.backend]).fails(2, &["named \"a\" already"]);
    world.volume(&["other"], "");
    join("volume", &site.url("c"), &[]).fails(2, &["this folder holds volume"]);

    let address = site.status("a")["nodes"][0]["address"].as_str().unwrap().to_owned();
    let url = format!("https://{address}/v1/request");
    let words = [
        "-sk",
        "--noproxy",
        "*",
        "-w",
        "%{http_code}",
        "-H",
        "Authorization: Bearer x",
        "-d",
        "\"state\"",
        &url,
    ];
    assert_eq!(world.run_ok("curl", &words), "401");
}

#[test]
fn etcd_with_tls_client_certificates_and_a_user() {
    require_etcd();
    let world = World::mountable();

    // etcd's gateway rejects a client certificate that has a common name once users are enabled.
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(rcgen::DnType::OrganizationName, "test");
    let pair = rcgen::KeyPair::generate().unwrap();
    let private = |name: &str, text: &str| {
        fs::write(world.path(name), text).unwrap();
        fs::set_permissions(world.path(name), fs::Permissions::from_mode(0o600)).unwrap();
        world.text(name)
    };

    let cert = private("cert.pem", &params.self_signed(&pair).unwrap().pem());
    let key = private("key.pem", &pair.serialize_pem());
    let words = |text: String| text.split(' ').map(str::to_owned).collect();
    let etcd = Etcd::start(
        &world,
        [
            words(format!(
                "--cert-file {cert} --key-file {key} --trusted-ca-file {cert} --client-cert-auth"
            )),
            words(format!("--cacert {cert} --cert {cert} --key {key}")),
        ],
    );

    for command in [
        "user add root:root-password",
        "user grant-role root root",
        "user add cairn:right-password",
        "role add cairn",
        "role grant-permission cairn --prefix=true readwrite /cairn/lab/",
        "user grant-role cairn cairn",
        "auth enable",
    ] {
        etcd.control(&command.split(' ').collect::<Vec<_>>()).ok();
    }

    let right = private("right", "cairn:right-password\n");
    let wrong = private("wrong", "cairn:wrong");
    let base = format!("etcd+https://127.0.0.1:{}/lab?lease=60", etcd.port);
    let tls = format!("{base}&ca={cert}&cert={cert}&key={key}");
    let volume = world.volume(&["b"], "");
    let at = world.make_dir("at");
    let join = |url: String| volume.cairn(&["mount", at.to_str().unwrap(), "--cluster", &url]);
    join(base.clone()).fails(5, &["set ca="]);
    join(format!("{base}&ca={cert}")).fails(5, &["etcd is unreachable"]);
    join(tls.clone()).fails(1, &["etcd refused"]);
    join(format!("{tls}&auth=file:{wrong}")).fails(1, &["authentication failed"]);

    let url = |node: &str| format!("{tls}&auth=file:{right}&node={node}");
    // Whoever reaches this etcd's peer port can join it, whatever the client port demands.
    world.distrust_network();
    join(url("a")).fails(2, &["has no TLS", "--trust-network"]);
    let (a, _) = volume.mount_apart(&["--cluster", &url("a"), "--trust-network"]);
    let status = || volume.cairn(&["--json", "cluster", "status"]).ok().json();
    wait_until("there is a leader", || has_leader(&status()));
    let (b, _) =
        world.folder("second").mount_apart(&["-o", &format!("cluster={},role=worker", url("b"))]);
    world.folder("second").cairn(&["cluster", "promote"]).ok();
    write_synced(&b.path("file"), "data").unwrap();
    await_file(&a, "file", "data");
    assert!(!fs::read_to_string(volume.dir.join("daemon.log")).unwrap().contains("right-password"));
    assert!(world.folder("second").status()["summary"].to_string().contains("has no TLS"));
}
