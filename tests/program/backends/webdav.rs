//! Tests of the `WebDAV` backend against three third-party servers on loopback.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairnfs_backends::{
    Backend, BackendSpec, ErrorKind, PlaceSettings, Presence, conformance, open, wrap,
};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid};

use crate::support::{
    DAV_SECRET, DavKind, DavServer, Mounted, Proxy, Volume, World, all_read, cannot_run,
    http_client, open_with_retries, wait_until, write_files,
};

fn opened(url: &str, create: bool) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(url, &[]).unwrap(), create).unwrap()
}

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(Duration::from_mins(10), call).unwrap()
}

fn block(seed: u32, len: usize) -> Block {
    Block::raw(seed.to_le_bytes().into_iter().cycle().take(len).collect::<Vec<u8>>().into())
}

fn with_each(run: impl Fn(&World, DavServer<'_>, &Bridge)) {
    for kind in [DavKind::Rclone, DavKind::Apache, DavKind::Sabre] {
        let world = World::new();
        let server = DavServer::start(&world, kind);
        eprintln!("{kind:?}");
        run(&world, server, &Bridge::start(2).unwrap());
    }
}

#[test]
fn webdav_servers_pass_conformance() {
    with_each(|_, server, bridge| {
        let count = AtomicU32::new(0);
        for more in ["", "&packs=0"] {
            let make = || {
                let folder = format!("My%20Files/c{}", count.fetch_add(1, Ordering::Relaxed));
                let place = opened(&server.url(&folder, more), true);
                // Use the same wrappers as a volume, which retry temporary errors.
                async move { wrap::standard(place, Duration::from_secs(30), &PlaceSettings::default()) }
            };
            if let Err(violation) = wait(bridge, conformance::run(make)) {
                panic!("{more}: {violation}");
            }
        }
    });
}

#[test]
fn webdav_passes_conformance_on_bad_network() {
    let world = World::new();
    let server = DavServer::start(&world, DavKind::Rclone);
    let bridge = Bridge::start(2).unwrap();
    let proxy = Proxy::start(server.port());
    let count = AtomicU32::new(0);
    let make = || {
        let folder = format!("n{}", count.fetch_add(1, Ordering::Relaxed));
        // Bypass the proxy for initialization, because adding a backend does not retry.
        opened(&server.url(&folder, ""), true);
        let spec = BackendSpec::parse(&server.url_by(proxy.port(), &folder, ""), &[]).unwrap();
        async move { open_with_retries(&spec) }
    };
    if let Err(violation) = wait(&bridge, conformance::run(make)) {
        panic!("{violation}");
    }
    assert!(proxy.harmed() > 20, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn refused_upload_hides_nothing_from_a_listing() {
    if !rustix::process::geteuid().is_root() {
        cannot_run("it needs root");
    }

    let world = World::new();
    let _disk = Mounted::new(&world, "dav", &["-t", "tmpfs", "-o", "size=1m", "tmpfs"]);
    let server = DavServer::start(&world, DavKind::Rclone);
    let bridge = Bridge::start(2).unwrap();
    let backend = opened(&server.url("p", ""), true);
    let cid = block(1, 50).cid;
    let stored = [("folder/stored".to_owned(), cid)];
    wait(&bridge, backend.put_name("folder/stored", &cid)).unwrap();
    fs::write(server.dir().join("filler"), vec![0; 2 << 20]).unwrap_err();
    wait(&bridge, backend.put_name("folder/refused", &cid)).unwrap_err();
    assert_eq!(wait(&bridge, backend.names("folder/")).unwrap(), stored);

    // A client that was killed leaves the remains there. Whether they abort a listing depends on
    // rclone's version.
    let remains = format!("http://127.0.0.1:{}/p/names/folder/NEW-0", server.port());
    let upload = http_client().put(remains).basic_auth("cairn", Some(DAV_SECRET)).body("data");
    wait(&bridge, upload.send()).unwrap().error_for_status().unwrap_err();
    match wait(&bridge, backend.names("folder/")) {
        Ok(names) => assert_eq!(names, stored),
        Err(error) => assert!(error.to_string().contains("aborted its listing"), "{error}"),
    }
}

#[test]
fn webdav_delete_survives_server_crash() {
    with_each(|_, server, bridge| {
        let url = server.url("p", "");
        let place = opened(&url, true);
        let blocks: Vec<Block> = (0..12).map(|n| block(n, 50)).collect();
        let ids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
        wait(bridge, place.put_many(&blocks)).unwrap();
        for id in &ids[..3] {
            wait(bridge, place.delete(id)).unwrap();
        }

        // Servers delete an overwritten file before renaming its replacement. Simulate a crash in
        // between.
        let head = format!("http://127.0.0.1:{}/p/packs/head", server.port());
        let gone = http_client().delete(head).basic_auth("cairn", Some(DAV_SECRET)).send();
        wait(bridge, gone).unwrap().error_for_status().unwrap();
        let found = wait(bridge, opened(&url, false).presence(&ids)).unwrap();
        let wanted = |n| if n < 3 { Presence::Absent } else { Presence::Present(50) };
        assert_eq!(found, (0..12).map(wanted).collect::<Vec<_>>());

        wait(bridge, place.delete(&ids[3])).unwrap();
        let found = wait(bridge, opened(&url, false).presence(&ids[3..5])).unwrap();
        assert_eq!(found, [Presence::Absent, Presence::Present(50)]);
    });
}

#[test]
fn webdav_first_writer_wins_and_space_is_reported() {
    with_each(|_, server, bridge| {
        let one = opened(&server.url("n", ""), true);
        let two = opened(&server.url("n", ""), true);
        assert_eq!(one.id(), two.id());

        for n in 0..10 {
            let a = block(n, 9).cid;
            let b = block(n, 8).cid;
            let name = format!("v/n{n}");
            let both = async { tokio::join!(one.put_name(&name, &a), two.put_name(&name, &b)) };
            let ended = wait(bridge, both);
            let found = wait(bridge, one.names(&name)).unwrap();
            let of = |ended: bool, id: Cid| ended && found == [(name.clone(), id)];
            assert!(of(ended.0.is_ok(), a) || of(ended.1.is_ok(), b), "{ended:?} {found:?}");
        }

        // Of the three servers, only Sabre reports free space (RFC 4331).
        let usage = wait(bridge, one.usage()).unwrap();
        let tells = fs::read_to_string(server.dir().join("../sabre.php")).is_ok();
        assert_eq!(usage.available_bytes.is_some_and(|bytes| bytes > 1 << 20), tells, "{usage:?}");

        let small = opened(&server.url("n", "&capacity=1kB"), false);
        let error = wait(bridge, small.put(&block(1, 2000))).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Full, "{error}");
    });
}

#[test]
fn volume_survives_webdav_outage_and_recovers_from_it() {
    let world = World::mountable();
    let mut server = DavServer::start(&world, DavKind::Rclone);
    let url = server.url("volume", "&id=dav");
    let says = |url: &str, hint: &str| {
        let run = world.cairn(&["backend", "test", url]).fails(1, &[hint]);
        assert!(!format!("{run:?}").contains(DAV_SECRET), "{run:?}");
    };
    says(&url, "create a new backend there with `cairn backend add URL`");
    says(url.split("&auth=").next().unwrap(), "check the auth= credentials");

    let volume = Volume { world: &world, dir: world.path("volume") };
    let text = volume.text();
    let init = |url: &str| {
        let policy = "min=1,target=2,max=2,level=QUORUM";
        world.cairn(&["init", "--volume", &text, "--policy", policy, "--backend", url])
    };
    init(&url.replace("durable=1&", "")).fails(1, &["durable=1"]);
    init(&url).ok();
    let told = world.cairn(&["backend", "test", &url]).ok().stdout;
    assert!(told.contains("range") && told.contains("delete"), "{told}");

    volume.probe_often();
    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    wait_until("all replicas are verified", || volume.copies_at("dav") == 8 && volume.is_settled());
    server.kill();
    write_files(&mount.at, 8..12);
    says(&url, "nothing is listening");
    server.up();
    volume.cairn(&["backend", "recover", "dav"]).ok();
    wait_until("the backend catches up", || volume.copies_at("dav") == 12 && volume.is_settled());
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &url, "--volume", &text]).ok();

    let mount = volume.mount();
    all_read(&mount.at, 12);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
