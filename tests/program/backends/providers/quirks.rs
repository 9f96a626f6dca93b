//! Real local servers behind a proxy that imitates the quirks of hosted stores.

use std::fs;
use std::time::{Duration, Instant};

use cairnfs_backends::{Presence, open, wrap};
use cairnfs_base::runtime::Bridge;

use super::{
    Fake, POLICY, assert_conformance, assert_recovery, await_alarm, block, created, fake, python,
    spec, wait, write_private,
};
use crate::support::{
    Cloud, CloudKind, DavKind, DavServer, Proxy, Random, Run, S3Server, SECRET, World, free_port,
    wait_until, write_files,
};

pub(super) struct Quirks<'w> {
    world: &'w World,
    pub fake: Fake,
}

impl<'w> Quirks<'w> {
    pub fn start(world: &'w World, server: u16, quirks: &str) -> Self {
        fs::write(world.path("quirks"), quirks).unwrap();
        let arguments = [server.to_string(), world.text("")];
        Self { world, fake: Fake::start(python(world).arg(fake("quirks.py")).args(arguments)) }
    }

    pub fn set(&self, quirks: &str) {
        fs::write(self.world.path("quirks"), quirks).unwrap();
    }

    pub fn requests(&self) -> String {
        fs::read_to_string(self.world.path("requests")).unwrap()
    }
}

fn s3(world: &World) -> S3Server {
    S3Server::start(world)
}

#[test]
fn backend_test_passes_in_spite_of_each_quirk() {
    let world = World::new();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "");
    for (quirk, refusal, warns) in [
        ("ceph", " 412 imitated", false),
        ("one-write-a-second", " 429", false),
        ("no-batch-delete", "delete 501", false),
        ("one-checksum", " 400 imitated", false),
        ("no-conditions", "tmp/probe 501", true),
        ("ignores-conditions", "tmp/probe 200", true),
    ] {
        proxy.set(quirk);
        let seen = proxy.requests().len();
        let url = server.url_by(proxy.fake.port(), quirk, "");
        let run = world.cairn(&["backend", "test", "--make", &url]).ok();
        assert!(
            proxy.requests()[seen..].replace("delete= ", "delete ").contains(refusal),
            "{quirk}: {}",
            &proxy.requests()[seen..]
        );
        assert_eq!(
            run.stderr.contains("does not support conditional writes"),
            warns,
            "{quirk}: {run:?}"
        );
    }
}

#[test]
fn backend_test_finds_what_would_fail_later() {
    let world = World::new();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "");
    let test = |quirk| {
        proxy.set(quirk);
        world.cairn(&["backend", "test", "--make", &server.url_by(proxy.fake.port(), quirk, "")])
    };
    test("16m").fails(1, &["full pack", "pack_size="]);
    test("no-deletes").fails(1, &["AccessDenied"]);
    test("ignores-checksums").fails(0, &["does not match its checksum"]);
}

#[test]
fn azure_checks_uploads() {
    let world = World::new();
    let azure = Cloud::start(&world, CloudKind::Azure);
    let run = world.cairn(&["backend", "test", "--make", &azure.url("a b/ä", "")]).ok();
    assert!(run.stdout.contains("wrong checksum") && !run.stderr.contains("checksum"), "{run:?}");
}

#[test]
fn webdav_packs_fit_a_limit_of_16_mib() {
    let world = World::mountable();
    let server = DavServer::start(&world, DavKind::Rclone);
    let proxy = Quirks::start(&world, server.port(), "16m");
    let url = server.url_by(proxy.fake.port(), "p", "");
    world.cairn(&["backend", "test", "--make", &url]).ok();
    let volume = world.volume_on(&[url], POLICY);
    fs::write(volume.mount().path("large"), Random::new(1).bytes(32 << 20)).unwrap();
    assert!(!proxy.requests().contains(" 413 ") && proxy.requests().contains("/packs/"));
}

#[test]
fn gc_and_trim_that_keep_failing_raise_alarms() {
    let world = World::mountable();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "");
    // A pack would be deleted only an hour after its blocks.
    let url = server.url_by(proxy.fake.port(), "p", "&id=s3&packs=0");
    let volume = world.volume_on(&[url], POLICY);
    volume.probe_often();

    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    wait_until("all replicas are verified", || volume.is_settled());
    fs::remove_file(mount.path("f7")).unwrap();
    proxy.set("no-deletes");
    wait_until("GC is reported", || {
        volume.cairn(&["gc", "--run", "--no-grace"]).may_fail();
        volume.alarm("s3/gc").is_some_and(|alarm| alarm.to_string().contains("AccessDenied"))
    });

    let change = || {
        write_files(&mount.at, 0..1);
        volume.cairn(&["checkpoint", "--now"]).may_fail();
    };
    wait_until("the trim is reported", || {
        change();
        volume.alarm("s3/trim").is_some()
    });

    proxy.set("");
    wait_until("both alarms have cleared", || {
        change();
        volume.cairn(&["gc", "--run", "--no-grace"]).may_fail();
        volume.alarm("s3/gc").or(volume.alarm("s3/trim")).is_none()
    });
}

#[test]
fn refused_batch_of_deletions_is_split() {
    let world = World::new();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "small-batches");
    let backend = created(&server.url_by(proxy.fake.port(), "p", "&packs=0"));
    let bridge = Bridge::start(2).unwrap();
    let blocks: Vec<_> = (0..150).map(|seed| block(seed, 100)).collect();
    let cids: Vec<_> = blocks.iter().map(|block| block.cid).collect();
    wait(&bridge, backend.put_many(&blocks)).unwrap();

    wait(&bridge, backend.delete_many(&cids)).unwrap();
    assert_eq!(wait(&bridge, backend.list(None, 1000)).unwrap().blocks, []);
}

#[test]
fn ceph_passes_conformance_and_still_rejects_a_stale_writer() {
    let world = World::new();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "ceph");
    let url = |prefix: &str| server.url_by(proxy.fake.port(), prefix, "");
    assert_conformance(|prefix| created(&url(prefix)));

    // Two writers delete at once. Without a working condition, one deletion would be lost.
    let bridge = Bridge::start(2).unwrap();
    let writers = [created(&url("p")), created(&url("p"))];
    let blocks: Vec<_> = (0..10).map(|seed| block(seed, 100)).collect();
    let cids: Vec<_> = blocks.iter().map(|block| block.cid).collect();
    wait(&bridge, writers[0].put_many(&blocks)).unwrap();
    for pair in cids.chunks(2) {
        let both =
            async { tokio::try_join!(writers[0].delete(&pair[0]), writers[1].delete(&pair[1])) };
        wait(&bridge, both).unwrap();
    }
    assert_eq!(wait(&bridge, created(&url("p")).presence(&cids)).unwrap(), [Presence::Absent; 10]);
}

#[test]
fn archived_objects_are_replaced_and_the_backend_stays_up() {
    let world = World::mountable();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "");
    let url = server.url_by(proxy.fake.port(), "p", "&id=cold");
    let volume = world.volume_on(std::slice::from_ref(&url), POLICY);
    let mount = volume.mount();
    write_files(&mount.at, 0..8);

    // This file is stored as a pack, and `f7` as separate blocks.
    let large: Vec<u8> = (0..3u32 << 20).flat_map(u32::to_le_bytes).collect();
    fs::write(mount.path("large"), &large).unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("all replicas are verified", || volume.is_settled());
    proxy.set("archive");
    volume.cairn(&["backend", "recover", "cold", "--wait"]).may_fail();
    assert!(await_alarm(&volume, "cold/archived").contains("archive tier"));

    wait_until("the copies are replaced", || volume.copies_at("cold") == 9 && volume.is_settled());
    assert!(!volume.cairn(&["events"]).ok().stdout.contains("backend_down"));
    mount.umount().ok();
    let drill = world.folder("drill");
    drill.cairn(&["recover", "--from", &url]).ok();
    let mount = drill.mount_with(&["--read-only"]);
    crate::support::all_read(&mount.at, 8);
    assert!(fs::read(mount.path("large")).unwrap() == large);
}

/// Asserts that a command has listed exactly the objects below `prefix` that the proxy archives.
fn assert_lists_large_objects(run: &Run, server: &S3Server, prefix: &str) {
    let (_, rest) = run.stderr.split_once("--files-from ").unwrap();
    let path = rest.split('`').next().unwrap();
    let list = fs::read_to_string(path).unwrap();
    fs::remove_file(path).unwrap();

    let listed: Vec<String> = list.lines().map(|name| format!("{prefix}{name}")).collect();
    let large = server.objects(prefix).into_iter().filter(|(_, len)| *len >= 128 << 10);
    assert!(!listed.is_empty());
    assert_eq!(listed, large.map(|(key, _)| key).collect::<Vec<_>>());
}

#[test]
fn backups_name_archived_data_and_build_on_none_that_is_archived_or_gone() {
    let world = World::mountable();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "");
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    let data = Random::new(1).bytes(4 << 20);
    fs::write(mount.path("film"), &data).unwrap();

    for prefix in ["gone", "archived"] {
        let target = server.url_by(proxy.fake.port(), prefix, "");
        let create = || volume.cairn(&["backup", "create", "/", "--to", &target]).ok();
        let restore = || world.cairn(&["backup", "restore", "--from", &target, "--to", prefix]);
        create();

        if prefix == "gone" {
            let objects = server.objects("gone/blocks/");
            server.delete(&objects.iter().rfind(|(_, len)| *len == 1 << 20).unwrap().0);
        } else {
            proxy.set("archive");
            for run in [restore(), world.cairn(&["backup", "verify", "--from", &target])] {
                assert_lists_large_objects(
                    &run.fails(6, &["archived objects"]),
                    &server,
                    "archived/",
                );
            }
            assert_eq!(server.objects("archived/names/cairn-backup/damaged/"), []);
        }

        assert!(create().stdout.contains("1 existing part is archived or gone"));
        restore().ok();
        assert!(fs::read(world.path(prefix).join("film")).unwrap() == data);
    }
}

#[test]
fn recovery_stops_at_archived_objects_and_succeeds_once_they_thaw() {
    let world = World::mountable();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "");
    let url = server.url_by(proxy.fake.port(), "p", "");
    let mount = world.volume_on(std::slice::from_ref(&url), POLICY).mount();
    write_files(&mount.at, 0..8);
    mount.umount().ok();

    proxy.set("archive");
    let drill = world.folder("drill");
    let run = drill.cairn(&["recover", "--from", &url]).fails(1, &["rclone backend restore"]);
    assert_lists_large_objects(&run, &server, "p/");
    proxy.set("");
    drill.cairn(&["recover", "--from", &url]).ok();
    crate::support::all_read(&drill.mount_with(&["--read-only"]).at, 8);
}

#[test]
fn azure_directories_are_not_taken_for_names() {
    let world = World::mountable();
    let azure = Cloud::start(&world, CloudKind::Azure);
    let proxy = Quirks::start(&world, azure.port(), "directories");
    let url = azure.url_by(proxy.fake.port(), "p", "");
    assert_recovery(&world.volume_on(std::slice::from_ref(&url), POLICY), &[&url]).umount().ok();
    let names = |url: &str| {
        wait(&Bridge::start(1).unwrap(), open(&spec(url), false).unwrap().names("")).unwrap()
    };
    assert_eq!(names(&url), names(&azure.url("p", "")));
}

#[test]
fn webdav_deletions_skip_the_trash() {
    let world = World::new();
    let server = DavServer::start(&world, DavKind::Rclone);
    let proxy = Quirks::start(&world, server.port(), "");
    world.cairn(&["backend", "test", "--make", &server.url_by(proxy.fake.port(), "p", "")]).ok();
    let requests = proxy.requests();
    let deletions: Vec<_> = requests.lines().filter(|line| line.starts_with("DELETE")).collect();
    assert!(!deletions.is_empty() && deletions.iter().all(|line| line.ends_with("trash=true")));
}

#[test]
fn request_limit_counts_http_requests() {
    let world = World::new();
    let server = s3(&world);
    let proxy = Proxy::counting(server.port());
    let url = server.url_by(proxy.port(), "p", "&requests=20&packs=0");
    let backend = wrap::standard(created(&url), Duration::from_secs(30), &spec(&url).settings());
    let bridge = Bridge::start(2).unwrap();
    let start = Instant::now();
    let cids: Vec<_> = (0..40).map(|seed| block(seed, 10).cid).collect();
    let traffic = proxy.measure(|| drop(wait(&bridge, backend.presence(&cids)).unwrap()));

    // Load can only make the requests slower.
    let allowed = start.elapsed().as_millis() as u64 / 50 + 1;
    assert!((40..=allowed).contains(&traffic.requests), "{traffic:?}, {allowed} allowed");
}

#[test]
fn prefix_may_have_spaces_and_symbols() {
    let world = World::new();
    let server = s3(&world);
    for (typed, stored) in
        [("Lab Data/cairn", "Lab Data/cairn"), ("a+b/%C3%A4 (1)&%25", "a+b/ä (1)&%")]
    {
        let url = server.url(typed, "");
        world.cairn(&["backend", "test", "--make", &url]).ok();
        drop(created(&url));
        assert_eq!(server.objects(&format!("{stored}/cairn-backend.json")).len(), 1, "{stored}");
    }
}

#[test]
fn credential_process_supplies_the_keys() {
    let world = World::new();
    let server = s3(&world);
    let keys =
        format!(r#"{{"Version":1,"AccessKeyId":"cairn-test-key","SecretAccessKey":"{SECRET}"}}"#);
    write_private(&world.path("keys.sh"), &format!("#!/bin/sh\necho '{keys}'\n"), 0o700);
    let config = format!("[profile lab]\ncredential_process = {}\n", world.text("keys.sh"));
    fs::write(world.make_dir(".aws").join("config"), config).unwrap();
    let url = format!("s3://bucket/p?endpoint={}&profile=lab", server.endpoint());
    world.cairn(&["backend", "test", "--make", &url]).ok();
}

#[test]
fn sftp_server_without_fsync_needs_durable() {
    let rclone = super::rclone::program();
    assert_sftp_needs_durable(&rclone);
    // The distribution's rclone may be one that ignores requests for hard links.
    assert_sftp_needs_durable(std::path::Path::new("rclone"));
}

fn assert_sftp_needs_durable(rclone: &std::path::Path) {
    let world = World::mountable();
    for key in ["id", "host"] {
        world.run_ok("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", key]);
    }

    let port = free_port();
    let host = fs::read_to_string(world.path("host.pub")).unwrap();
    fs::write(world.path("known"), format!("[127.0.0.1]:{port} {host}")).unwrap();
    write_private(&world.path("ssh_config"), "", 0o600);
    world.make_dir("served");

    // The shell stops the server when the test's end of the pipe closes.
    let serve = format!(
        "{} serve sftp served --addr 127.0.0.1:{port} --key host --authorized-keys id.pub \
         >/dev/null 2>&1 & echo {port}; read -r _; kill $!",
        rclone.display()
    );
    let _server = Fake::start(world.command("sh").args(["-c", &serve]));
    wait_until("rclone listens", || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok());

    let [id, known, config] = ["id", "known", "ssh_config"].map(|name| world.text(name));
    let url =
        format!("sftp://me@127.0.0.1:{port}/p?identity={id}&known_hosts={known}&config={config}");
    world.cairn(&["backend", "test", "--make", &url]).fails(1, &["lacks fsync", "durable=1"]);
    let url = url + "&durable=1";
    world.cairn(&["backend", "test", "--make", &url]).ok();
    assert_recovery(&world.volume_on(std::slice::from_ref(&url), POLICY), &[&url]).umount().ok();
}

#[test]
fn mount_and_backup_share_a_limit_of_four_connections() {
    let world = World::mountable();
    let server = s3(&world);
    let proxy = Quirks::start(&world, server.port(), "four-connections");
    let url = server.url_by(proxy.fake.port(), "backend", "");
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    fs::write(mount.path("large"), Random::new(1).bytes(40 << 20)).unwrap();
    write_files(&mount.at, 0..20);
    volume.cairn(&["sync"]).ok();

    let target = server.url_by(proxy.fake.port(), "backups", "");
    world.cairn(&["backup", "create", &mount.text(""), "--to", &target]).ok();
    mount.umount().ok();

    world.cairn(&["backup", "restore", "--from", &target, "--to", "restored"]).ok();
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &url, "--full"]).ok();
    world.assert_same_tree(&recovered.mount().at, &world.path("restored"));
}
