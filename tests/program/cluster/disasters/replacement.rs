//! New machines that join while the cluster has not caught up with its last change of stores.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::cluster::site::{Site, await_file, write_synced};
use crate::support::{World, wait_until};

/// A relay to etcd that can cut every transaction, and lets reads and lease renewals pass.
struct Relay {
    port: u16,
    cuts_transactions: Arc<AtomicBool>,
}

impl Relay {
    fn start(etcd_port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let cuts_transactions = Arc::new(AtomicBool::new(false));

        let cuts = Arc::clone(&cuts_transactions);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let cuts = Arc::clone(&cuts);
                thread::spawn(move || relay(client, etcd_port, &cuts));
            }
        });
        Self { port, cuts_transactions }
    }
}

fn relay(mut client: TcpStream, etcd_port: u16, cuts: &AtomicBool) -> io::Result<()> {
    let mut etcd = TcpStream::connect(("127.0.0.1", etcd_port))?;
    let mut responses = etcd.try_clone()?;
    let mut receiver = client.try_clone()?;
    thread::spawn(move || io::copy(&mut responses, &mut receiver));

    let mut buffer = [0; 8192];
    loop {
        let len = client.read(&mut buffer)?;
        let is_cut = cuts.load(Ordering::Acquire) && buffer.starts_with(b"POST /v3/kv/txn");
        // From the list of members, the node would learn etcd's own address and bypass the relay.
        let lists_members = buffer.starts_with(b"POST /v3/cluster/member/list");
        if len == 0 || is_cut || lists_members {
            etcd.shutdown(Shutdown::Both)?;
            return client.shutdown(Shutdown::Both);
        }
        etcd.write_all(&buffer[..len])?;
    }
}

#[test]
fn replacement_adds_its_store_while_etcd_lists_the_old_one() {
    let world = World::mountable();
    let site = Site::start(&world);
    let relay = Relay::start(site.etcd.port);
    let url = site.url("a").replace(&site.etcd.port.to_string(), &relay.port.to_string());
    let _a = world.folder("a").mount_apart(&["--cluster", &url, "--store", &world.text("a.store")]);
    let lost = site.mount_with_store("b");
    let etcd_lists_b =
        || site.etcd.control(&["get", "/cairn/lab/volume"]).ok().stdout.contains("node://b");
    let leader_has_b =
        || site.cairn("a", &["--json", "backend", "ls"]).ok().stdout.contains("node://b");
    wait_until("etcd lists the store", etcd_lists_b);

    relay.cuts_transactions.store(true, Ordering::Release);
    lost.kill();
    site.revoke("b");
    fs::remove_dir_all(world.path("b.store")).unwrap();
    site.cairn("a", &["backend", "remove", "b", "--force"]).ok();
    assert!(etcd_lists_b() && !leader_has_b());

    let _replacement = site.mount_with_store("b");
    relay.cuts_transactions.store(false, Ordering::Release);
    wait_until("the volume has the new store", leader_has_b);
}

#[test]
fn leaving_node_removes_its_store_before_etcd_lists_it() {
    let world = World::mountable();
    let site = Site::start(&world);
    let relay = Relay::start(site.etcd.port);
    let url = site.url("a").replace(&site.etcd.port.to_string(), &relay.port.to_string());
    let _a = world.folder("a").mount_apart(&["--cluster", &url, "--store", &world.text("a.store")]);
    let etcd_lists =
        |store: &str| site.etcd.control(&["get", "/cairn/lab/volume"]).ok().stdout.contains(store);
    let leader_has_b =
        || site.cairn("a", &["--json", "backend", "ls"]).ok().stdout.contains("node://b");
    wait_until("etcd lists the first store", || etcd_lists("node://a"));

    relay.cuts_transactions.store(true, Ordering::Release);
    let _b = site.mount_with_store("b");
    wait_until("the volume has the second store", leader_has_b);
    assert!(!etcd_lists("node://b"));

    let left = site.cairn("b", &["--json", "cluster", "leave"]).ok().json();
    assert_eq!(left["had_store"], true);
    assert!(!leader_has_b());
}

#[test]
fn new_node_passes_over_a_store_without_a_checkpoint() {
    let world = World::mountable();
    let site = Site::start(&world);
    let leader = site.mount_with_store("c");
    write_synced(&leader.path("file"), "data").unwrap();

    let _added = site.mount_with_store("a");
    let etcd_lists_a =
        || site.etcd.control(&["get", "/cairn/lab/volume"]).ok().stdout.contains("node://a");
    wait_until("etcd lists the store", etcd_lists_a);

    // New nodes try the stores in the order of their names. Take from the first one its
    // checkpoints, which it also lacks for a moment after it was added.
    site.cairn("c", &["sync", leader.at.to_str().unwrap()]).ok();
    world.run_ok("find", &["a.store/names", "-name", "manifest-*", "-delete"]);

    let joined = site.join("b");
    await_file(&joined, "file", "data");
}
