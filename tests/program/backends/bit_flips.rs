//! Tests network backends behind a proxy that corrupts responses.

use std::fs;

use crate::backends::storage_nodes::Node;
use crate::support::{
    ClusterPeer, KuboDaemon, Proxy, S3Implementation, S3Server, World, all_read, content,
    wait_until, write_files,
};

const FILES: usize = 16;

/// Recovers, reads and verifies a volume whose only backend is behind `proxies`, which flip a bit
/// in every fifth response.
fn serves_no_wrong_byte(world: &World, url: &str, proxies: &[Proxy]) {
    let flip = |flips| proxies.iter().for_each(|proxy| proxy.flip(flips));
    let volume = world.volume(&[], "min=1,target=2,max=2");
    volume.cairn(&["backend", "add", url]).ok();
    let mount = volume.mount();
    write_files(&mount.at, 0..FILES / 2);
    write_files(&mount.at, FILES / 2..FILES);
    wait_until("all replicas are verified", || volume.is_settled());
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    flip(true);

    // A corrupted manifest is rejected, so recovery may fall back to an older one.
    wait_until("recovery succeeds", || {
        drop(fs::remove_dir_all(&volume.dir));
        world.cairn(&["recover", "--from", url, "--volume", &volume.text()]).code == 0
            && volume.cairn(&["--json", "fsck"]).code == 0
            && volume.status()["pins"]["total"] == FILES
    });

    let mount = volume.mount();
    for n in 0..FILES {
        let mut errors = 0;
        wait_until("the read succeeds", || match fs::read(mount.at.join(format!("f{n}"))) {
            Ok(bytes) => {
                assert!(bytes == content(n), "f{n} has wrong bytes");
                true
            }
            Err(error) => {
                errors += 1;
                eprintln!("f{n}: {error}");
                assert!(errors < 20, "f{n}: {error}");
                false
            }
        });
    }

    // Verification must not mistake corruption in transit for a lost replica.
    drop(world.cairn(&["pin", "verify", &mount.text(""), "--wait"]));
    wait_until("all replicas are verified", || volume.is_settled());
    let harmed: usize = proxies.iter().map(Proxy::harmed).sum();
    assert!(harmed > 5, "too few faults injected: {harmed}");
    mount.umount().ok();

    // Without bit flips, everything is recovered.
    flip(false);
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", url, "--volume", &volume.text()]).ok();
    let mount = volume.mount();
    all_read(&mount.at, FILES);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn s3_bit_flips_cause_no_bad_reads_or_loss() {
    for software in S3Implementation::under_test() {
        let world = World::mountable();
        let store = S3Server::start_with(&world, software, None);
        let proxy = Proxy::counting(store.port());
        let url = store.url_by(proxy.port(), "bits", "&id=s3");
        serves_no_wrong_byte(&world, &url, &[proxy]);
    }
}

#[test]
fn kubo_bit_flips_cause_no_bad_reads_or_loss() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let proxy = Proxy::counting(kubo.port());
    let url =
        kubo.separate_url("bits").replace(&kubo.port().to_string(), &proxy.port().to_string());
    serves_no_wrong_byte(&world, &url, &[proxy]);
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn cluster_bit_flips_cause_no_bad_reads_or_loss() {
    let world = World::mountable();
    let peers = ClusterPeer::start(&world, 1);
    let rest = Proxy::counting(peers[0].port);
    let kubo = Proxy::counting(peers[0].proxy);
    let url = format!(
        "ipfs-cluster://127.0.0.1:{}/bits?kubo=ipfs://127.0.0.1:{}&durable=1&public=1",
        rest.port(),
        kubo.port()
    );
    serves_no_wrong_byte(&world, &url, &[rest, kubo]);
}

#[test]
fn node_bit_flips_cause_no_bad_reads_or_loss() {
    let world = World::mountable();
    let node = Node::start(&world, "bits");
    let proxy = Proxy::counting(node.port);
    let url = node.url_by(proxy.port());
    serves_no_wrong_byte(&world, &url, &[proxy]);
}
