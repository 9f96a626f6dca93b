//! Tests of the IPFS Cluster backend against two real peers on loopback, each with its own Kubo.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairnfs_backends::{Backend, BackendSpec, ErrorKind, Presence, conformance, open};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid};

use crate::support::{ClusterPeer, Proxy, Volume, World, open_with_retries, wait_until};

/// Settings that require both peers to store every block.
const EVERYWHERE: &str = "&replication_min=2&replication_max=-1";

fn backend(url: &str) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(url, &[]).unwrap(), true).unwrap()
}

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(Duration::from_mins(10), call).unwrap()
}

fn blocks(seed: u8, count: u32) -> Vec<Block> {
    let data = |n: u32| [n.to_le_bytes().repeat(300), vec![seed; 7]].concat();
    (0..count).map(|n| Block::raw(data(n).into())).collect()
}

fn cids(blocks: &[Block]) -> Vec<Cid> {
    blocks.iter().map(|block| block.cid).collect()
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn a_real_cluster_passes_the_conformance_suite() {
    let world = World::new();
    let peers = ClusterPeer::start(&world, 2);
    let bridge = Bridge::start(2).unwrap();
    let number = AtomicU64::new(0);
    let empty = || {
        let folder = format!("c{}", number.fetch_add(1, Ordering::Relaxed));
        let opened = backend(&peers[0].url(&folder, EVERYWHERE));
        async move { opened }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn cluster_passes_conformance_on_bad_network() {
    let world = World::new();
    let peers = ClusterPeer::start(&world, 2);
    let bridge = Bridge::start(2).unwrap();
    let rest = Proxy::start(peers[0].port);
    let kubo = Proxy::start(peers[0].proxy);
    let number = AtomicU64::new(0);
    let empty = || {
        let folder = format!("n{}", number.fetch_add(1, Ordering::Relaxed));
        let url = format!(
            "ipfs-cluster://127.0.0.1:{}/{folder}?kubo=ipfs://127.0.0.1:{}{EVERYWHERE}",
            rest.port(),
            kubo.port()
        );
        let spec = BackendSpec::parse(&url, &[]).unwrap();
        async move { open_with_retries(&spec) }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
    assert!(rest.harmed() > 20 && kubo.harmed() > 10, "{} {}", rest.harmed(), kubo.harmed());
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn remote_peer_block_is_fetched_only_as_configured() {
    let world = World::new();
    let peers = ClusterPeer::start(&world, 2);
    let bridge = Bridge::start(2).unwrap();
    let one_copy = "&replication_min=1&replication_max=1&durable=1";
    // A single Kubo could not serve all blocks, so this URL is rejected.
    let spec = BackendSpec::parse(&peers[0].url("p", one_copy), &[]).unwrap();
    let refused = open(&spec, true).err().unwrap();
    assert_eq!(refused.kind, ErrorKind::Invalid);
    assert!(refused.message.contains("fetch=1") && refused.message.contains("kubo="), "{refused}");

    let both = format!(
        "ipfs-cluster://127.0.0.1:{}/p?kubo=ipfs://127.0.0.1:{},ipfs://127.0.0.1:{}{one_copy}\
         &metadata=owner:me",
        peers[0].port,
        peers[0].kubo.port(),
        peers[1].kubo.port()
    );
    let place = backend(&both);
    let all = blocks(1, 40);
    for part in all.chunks(10) {
        wait(&bridge, place.put_many(part)).unwrap();
    }

    // Each block is on exactly one peer, chosen by free space.
    let has = |peer: usize, block: &Block| peers[peer].kubo.has(&block.cid.to_string());
    for block in &all {
        assert!(has(0, block) != has(1, block), "{}", block.cid);
        assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
    }

    let found = wait(&bridge, place.presence(&cids(&all))).unwrap();
    assert!(found.iter().all(|found| matches!(found, Presence::Present(1207))), "{found:?}");

    // Read without querying the other peer's Kubo.
    let elsewhere: Vec<&Block> = all.iter().filter(|block| !has(0, block)).collect();
    let here: Vec<&Block> = all.iter().filter(|block| has(0, block)).collect();
    let narrow = open(&spec, false).unwrap();
    for block in here.iter().take(3) {
        assert_eq!(wait(&bridge, narrow.get(&block.cid, None)).unwrap(), block.data);
    }

    // If the first peer has every block, test with the second one instead.
    let (lacks, lacked) = if elsewhere.is_empty() { (1, here) } else { (0, elsewhere) };
    let url = |more: &str| peers[lacks].url("p", &format!("{one_copy}{more}"));
    let narrow = open(&BackendSpec::parse(&url(""), &[]).unwrap(), false).unwrap();
    let said = wait(&bridge, narrow.get(&lacked[0].cid, None)).unwrap_err();
    assert_eq!(said.kind, ErrorKind::Unavailable);
    assert!(said.message.contains("fetch=1"), "{said}");
    assert!(!has(lacks, lacked[0]), "the read should not fetch the block from a peer");

    let found = wait(&bridge, narrow.presence(&[lacked[0].cid])).unwrap();
    assert_eq!(
        found,
        [Presence::Present(1207)],
        "the cluster should still report the block as present"
    );

    let gone = wait(&bridge, narrow.get(&Block::raw("none".into()).cid, None)).unwrap_err();
    assert_eq!(gone.kind, ErrorKind::NotFound);
    let fetches = backend(&url("&fetch=1"));
    assert_eq!(wait(&bridge, fetches.get(&lacked[0].cid, None)).unwrap(), lacked[0].data);
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn put_needs_enough_peers_and_retries_failures() {
    let world = World::new();
    let peers = ClusterPeer::start(&world, 2);
    let bridge = Bridge::start(2).unwrap();
    let two = "&replication_min=2&replication_max=2&fetch=1";
    let place = backend(&peers[0].url("", two));
    let all = blocks(2, 6);
    wait(&bridge, place.put_many(&all[..3])).unwrap();
    for block in &all[..3] {
        assert!(peers.iter().all(|peer| peer.kubo.has(&block.cid.to_string())), "{}", block.cid);
    }

    let usage = wait(&bridge, place.usage()).unwrap();
    assert!(usage.available_bytes.is_some_and(|bytes| bytes > 1 << 30), "{usage:?}");
    wait(&bridge, place.probe()).unwrap();

    // A pin lost on one peer is detected, and the next put restores it.
    let pins = || {
        let all = peers[1].kubo.ipfs(&["pin", "ls", "--type=recursive", "--quiet"]).ok().stdout;
        // Holder nodes are inlined in identity CIDs.
        let ours = all.lines().filter(|pin| pin.starts_with("bafyaa"));
        ours.map(str::to_owned).collect::<std::collections::BTreeSet<String>>()
    };
    let before = pins();
    assert_eq!(before.len(), 3, "{before:?}");

    for pin in &before {
        peers[1].kubo.ipfs(&["pin", "rm", pin]).ok();
    }
    wait(&bridge, place.put_many(&all[..3])).unwrap();
    assert_eq!(pins(), before);
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn put_fails_while_required_peer_is_offline() {
    let world = World::new();
    let mut peers = ClusterPeer::start(&world, 2);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&peers[0].url("", EVERYWHERE));
    let all = blocks(4, 3);
    wait(&bridge, place.put(&all[0])).unwrap();

    // Kill only the second Kubo: its peer stays up but cannot pin.
    peers[1].kubo.kill();
    let refused = wait(&bridge, place.put(&all[1])).unwrap_err();
    assert!(refused.kind != ErrorKind::Invalid, "the error should be retryable: {refused}");
    peers[1].kubo.up();
    wait_until("the block is pinned on both peers", || wait(&bridge, place.put(&all[1])).is_ok());
    assert!(peers.iter().all(|peer| peer.kubo.has(&all[1].cid.to_string())));

    // Kill the peer itself.
    peers[1].kill();
    wait_until("the cluster reports the peer as down", || {
        let told = wait(&bridge, place.probe()).err().map(|error| error.message);
        told.is_some_and(|told| told.contains("1 of 2 required peers"))
    });

    let refused = wait(&bridge, place.put(&all[2])).unwrap_err();
    assert!(refused.kind != ErrorKind::Invalid, "the error should be retryable: {refused}");
    for block in &all[..2] {
        assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
    }

    peers[1].up();
    wait_until("the cluster reports the peer as up", || wait(&bridge, place.probe()).is_ok());
    wait_until("the block is pinned on both peers", || wait(&bridge, place.put(&all[2])).is_ok());
    let found = wait(&bridge, place.presence(&cids(&all))).unwrap();
    assert!(found.iter().all(|found| matches!(found, Presence::Present(_))), "{found:?}");
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn cluster_deletes_blocks_and_repairs_corruption() {
    let world = World::new();
    let mut peers = ClusterPeer::start(&world, 1);
    let bridge = Bridge::start(2).unwrap();

    // Pin options are applied, and pins that expire do not count as durable replicas.
    let brief = backend(&peers[0].url("m", "&durable=1&metadata=owner:me&expire_in=30d"));
    assert!(!brief.capabilities().durable);
    wait(&bridge, brief.put(&Block::raw("brief".into()))).unwrap();
    let pin = peers[0].asks("/allocations?filter=pin");
    assert_eq!(
        (&pin["name"], &pin["metadata"]["owner"]),
        (&"cairn:cluster:m".into(), &"me".into())
    );
    assert!(pin["expire_at"].as_str().is_some_and(|time| time > "2026"), "{pin}");

    let place = backend(&peers[0].url("", "&durable=1"));
    assert!(place.capabilities().durable);

    let all = blocks(3, 4);
    wait(&bridge, place.put_many(&all)).unwrap();
    wait(&bridge, place.put_name("volumes/v/x", &all[0].cid)).unwrap();
    peers[0].kubo.gc();
    let here = |block: &Block| peers[0].kubo.has(&block.cid.to_string());
    assert!(all.iter().all(here), "Kubo's GC should keep the stored blocks");

    wait(&bridge, place.delete(&all[0].cid)).unwrap();
    wait_until("Kubo's GC removes the deleted block", || {
        peers[0].kubo.gc();
        !here(&all[0])
    });

    let file = |block: &Block| peers[0].kubo.file_of(block);
    fs::write(file(&all[1]), vec![9; all[1].data.len()]).unwrap();
    fs::remove_file(file(&all[2])).unwrap();
    let found = wait(&bridge, place.presence(&cids(&all))).unwrap();
    assert_eq!((found[0], found[2]), (Presence::Absent, Presence::Absent));

    let lost = wait(&bridge, place.get(&all[2].cid, None)).unwrap_err();
    assert_eq!(lost.kind, ErrorKind::NotFound, "{lost}");
    wait(&bridge, place.delete(&all[1].cid)).unwrap();
    wait(&bridge, place.put_many(&all)).unwrap();
    for block in &all {
        assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
    }

    let pages = wait(&bridge, place.list(None, 100)).unwrap().blocks;
    assert_eq!(pages.len(), 4);

    // A listing cursor survives a peer restart and works in another process.
    let first = wait(&bridge, place.list(None, 2)).unwrap();
    peers[0].kill();
    peers[0].up();
    let anew = backend(&peers[0].url("", "&durable=1"));
    let rest = wait(&bridge, anew.list(first.next.as_deref(), 100)).unwrap();
    assert_eq!([first.blocks, rest.blocks].concat(), pages);

    let names = wait(&bridge, anew.names("volumes/")).unwrap();
    assert_eq!(names, [("volumes/v/x".to_owned(), all[0].cid)]);
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn cluster_credentials_come_from_file_and_stay_secret() {
    let world = World::new();
    let peer = ClusterPeer::start_guarded(&world, "cairn:hidden");
    let bare = peer.url("", "");
    world.cairn(&["backend", "test", &bare]).fails(1, &["401", "auth=file:", "basic_auth"]);

    let path = world.path("secret");
    let url = format!("{bare}&auth=file:{}", path.display());
    for secret in ["basic:cairn:hidden".to_owned(), format!("bearer:{}", peer.token())] {
        fs::write(&path, &secret).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let run = world.cairn(&["backend", "test", &url]).ok();
        assert!(run.stdout.contains("presence") && !run.stdout.contains("hidden"), "{run:?}");
    }

    let given = bare.replace("127.0.0.1:", "cairn:hidden@127.0.0.1:");
    let refused = world.cairn(&["backend", "test", &given]).fails(2, &["auth=file:", "***"]);
    assert!(!refused.stderr.contains("hidden"), "{refused:?}");
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn volume_survives_cluster_outage_and_recovers_from_it() {
    let world = World::mountable();
    let mut peers = ClusterPeer::start(&world, 2);
    let url = peers[0].url("", EVERYWHERE);
    let volume = Volume { world: &world, dir: world.path("volume") };
    let text = volume.text();
    let policy = "min=2,target=2,max=2,level=QUORUM";
    world.cairn(&["init", "--volume", &text, "--policy", policy, "--backend", &url]).ok();
    volume.probe_often();

    let mount = volume.mount();
    let data = |len: usize, seed: u8| -> Vec<u8> {
        (0..len).map(|i| (i >> 8) as u8 ^ (i as u8).wrapping_mul(31) ^ seed).collect()
    };
    let write = |name: &str, data: &[u8]| {
        let mut file = fs::File::create(mount.path(name)).unwrap();
        std::io::Write::write_all(&mut file, data).unwrap();
        file.sync_all().unwrap();
    };

    let first = data(2_500_000, 1);
    let second = data(300_000, 2);
    write("first", &first);
    assert_eq!(volume.copies_at("cluster"), 1, "fsync should wait for the replica");

    // The file is readable through the second peer's Kubo.
    let cid = world.cairn(&["cid", &mount.text("first")]).ok().stdout;
    let cid = cid.split_whitespace().next().unwrap().to_owned();
    let got = world.path("got");
    peers[1].kubo.gc();
    peers[1].kubo.ipfs(&["--offline", "get", "-o", got.to_str().unwrap(), &cid]).ok();
    assert_eq!(fs::read(&got).unwrap(), first, "the second peer's Kubo should return the file");

    // Writes continue while the peer is down.
    peers[0].kill();
    write("second", &second);
    let small: Vec<Vec<u8>> = (0..10).map(|n| data(3000 + n, n as u8)).collect();
    small.iter().enumerate().for_each(|(n, data)| write(&format!("small-{n}"), data));
    wait_until("the backend is reported down", || {
        volume.status()["backends"].to_string().contains("\"down\"")
    });
    peers[0].up();
    wait_until("all files are replicated", || volume.copies_at("cluster") == 12);
    mount.umount().ok();

    // Lose the local disk, then recover data and metadata from the cluster through the other peer.
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &peers[1].url("", EVERYWHERE)]).ok();
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("first")).unwrap(), first);
    assert_eq!(fs::read(mount.path("second")).unwrap(), second);

    for (n, wanted) in small.iter().enumerate() {
        assert_eq!(fs::read(mount.path(&format!("small-{n}"))).unwrap(), *wanted, "small-{n}");
    }
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn cluster_peers_count_as_separate_copies() {
    let world = World::mountable();
    let mut peers = ClusterPeer::start(&world, 2);
    let ids: Vec<String> =
        peers.iter().map(|peer| peer.asks("/id")["id"].as_str().unwrap().to_owned()).collect();
    let url = |peer: usize| {
        // Both peers are accessed through the first peer's API.
        format!(
            "ipfs-cluster://127.0.0.1:{}/f{peer}?peer={}&kubo=ipfs://127.0.0.1:{}&durable=1\
             &public=1",
            peers[0].port,
            ids[peer],
            peers[peer].kubo.port()
        )
    };

    let one = url(0);
    let two = url(1);
    // A URL that names another peer's Kubo is rejected.
    let wrong = two.replace(&peers[1].kubo.port().to_string(), &peers[0].kubo.port().to_string());
    world.cairn(&["backend", "test", &wrong, "--make"]).fails(1, &["kubo=ipfs://HOST:5001"]);
    let none = one.replace(&ids[0], "12D3KooWnone");
    world.cairn(&["backend", "test", &none, "--make"]).fails(1, &["no online peer", &ids[1]]);

    let volume = world.volume_on(&[one, two], "min=2,target=3,max=3,level=QUORUM");
    volume.probe_often();
    let mount = volume.mount();
    let data = vec![7; 2_500_000];
    fs::write(mount.path("file"), &data).unwrap();
    volume.cairn(&["sync"]).ok();
    wait_until("both backends have a replica", || {
        volume.copies_at("f0") == 1 && volume.copies_at("f1") == 1
    });

    let status = volume.status();
    assert_eq!(
        (&status["places"], &status["pins"]["at_target"]),
        (&3.into(), &1.into()),
        "{status}"
    );

    let cid = world.cairn(&["cid", &mount.text("file")]).ok().stdout;
    let cid = cid.split_whitespace().next().unwrap().to_owned();
    for peer in &peers {
        peer.kubo.gc();
        peer.kubo.ipfs(&["--offline", "cat", "-l", "10", &cid]).ok();
    }

    // One offline peer costs one replica, not both.
    peers[1].kill();
    let state = |id: &str| {
        let status = volume.status();
        let all = status["backends"].as_array().unwrap().clone();
        all.into_iter().find(|one| one["id"] == id).unwrap()["state"].clone()
    };
    wait_until("the backend is reported down", || state("f1") == "down");
    assert_eq!(state("f0"), "up");

    fs::write(mount.path("other"), "2").unwrap();
    wait_until("f0 has both files", || volume.copies_at("f0") == 2);
    peers[1].up();
    wait_until("the backend catches up", || volume.copies_at("f1") == 2);
}
