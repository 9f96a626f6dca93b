//! Encryption on each kind of backend, against its real server.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairnfs_backends::{BackendSpec, conformance, open_in, wrap};
use cairnfs_base::runtime::Bridge;

use super::{POLICY, TEXT, assert_secrets, leaks, lose_disk, secrets, write_secrets};
use crate::support::{
    Cloud, CloudKind, ClusterPeer, DavKind, DavServer, FakePinata, IDENTITY, KuboDaemon, PATIENCE,
    Proxy, S3Server, Sshd, World, wait_until,
};

fn passes_conformance(world: &World, longest_name: usize, url_of: &dyn Fn(&str) -> String) {
    let count = AtomicU32::new(0);
    let bridge = Bridge::start(2).unwrap();
    let empty = || {
        let name = format!("c{}", count.fetch_add(1, Ordering::Relaxed));
        let volume = world.init_encrypted(&format!("{name}.volume"), &[url_of(&name)], POLICY);
        let config = volume.cairn(&["--json", "config", "show"]).ok().json();
        let url = config.as_array().unwrap().last().unwrap()["value"].as_str().unwrap();
        let spec = BackendSpec::parse(url, &[]).unwrap();
        let backend = open_in(&spec, false, Some(&volume.dir.join("places"))).unwrap();
        async move { wrap::standard(backend, Duration::from_mins(1), &spec.settings()) }
    };

    bridge
        .wait(5 * PATIENCE, conformance::run_with_names_up_to(longest_name, empty))
        .unwrap()
        .unwrap();
}

/// Checks that nothing readable reaches the directory that `stored` returns, and that the backend
/// alone restores the volume.
fn hides_and_recovers(world: &World, url: &str, stored: Option<&dyn Fn() -> PathBuf>) {
    let volume = world.encrypted_volume(&[url.to_owned()], POLICY);
    let mount = volume.mount();
    write_secrets(&mount);
    let secrets = secrets(world, &mount);
    assert!(!leaks(&volume.dir, &secrets).is_empty(), "the search finds plaintext");

    let assert_hidden = || {
        if let Some(stored) = stored {
            assert_eq!(leaks(&stored(), &secrets), [""; 0].map(Path::new));
        }
    };
    assert_hidden();
    volume.cairn(&["sync"]).ok();
    wait_until("all replicas are verified", || volume.is_settled());
    volume.cairn(&["key", "rotate", "--wait"]).ok();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();

    // Where there is a journal, this file is only there.
    fs::write(mount.path("last"), TEXT.repeat(30)).unwrap();
    fs::File::open(mount.path("last")).unwrap().sync_all().unwrap();
    assert_hidden();

    let mount = lose_disk(&volume, mount, url);
    assert_secrets(&mount);
    assert_eq!(fs::read_to_string(mount.path("last")).unwrap(), TEXT.repeat(30));
    mount.umount().ok();
    volume.cairn(&["fsck", "--deep"]).ok();
    assert_hidden();
}

#[test]
fn directory_holds_nothing_readable() {
    let world = World::mountable();
    // Without compression, only the encryption hides the text.
    let url = world.backend_url("b") + "&compress=none";
    hides_and_recovers(&world, &url, Some(&|| world.path("b")));
}

#[test]
fn s3_passes_conformance_and_holds_nothing_readable() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    passes_conformance(&world, s3.software().longest_name(), &|prefix| s3.url(prefix, ""));
    hides_and_recovers(&world, &s3.url("p", "&compress=none"), Some(&|| s3.download("p")));
}

#[test]
fn sftp_passes_conformance_and_recovers() {
    let world = World::mountable();
    let server = Sshd::start(&world);
    passes_conformance(&world, 200, &|folder| server.url(folder));
    hides_and_recovers(&world, &server.url("p"), None);
}

#[test]
fn webdav_passes_conformance_and_holds_nothing_readable() {
    let world = World::mountable();
    let server = DavServer::start(&world, DavKind::Rclone);
    passes_conformance(&world, 200, &|folder| server.url(folder, ""));
    hides_and_recovers(&world, &server.url("p", ""), Some(&|| server.dir().join("p")));
}

#[test]
fn azure_and_gcs_pass_conformance() {
    for kind in CloudKind::under_test() {
        let world = World::new();
        let cloud = Cloud::start(&world, kind);
        passes_conformance(&world, 200, &|prefix| cloud.url(prefix, ""));
    }
}

#[test]
fn kubo_passes_conformance_and_holds_only_age_files() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    passes_conformance(&world, 200, &|folder| kubo.url(folder));
    hides_and_recovers(&world, &kubo.separate_url("p"), Some(&|| kubo.repo().join("blocks")));

    let pins = kubo
        .ipfs(&["pin", "ls", "--type=direct", "--names", "--name=cairn:p:cairn-packs/0"])
        .ok()
        .stdout;
    let holder = pins.split(' ').next().unwrap();
    let name: serde_json::Value = kubo.ipfs(&["dag", "get", holder]).ok().json();
    let start = kubo.ipfs(&["cat", "--length=42", name[2]["/"].as_str().unwrap()]).ok().stdout;
    assert!(start.starts_with("age-encryption.org/v1\n-> "), "{start}");
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn ipfs_cluster_recovers() {
    let world = World::mountable();
    let peers = ClusterPeer::start(&world, 2);
    hides_and_recovers(&world, &peers[0].url("p", "&replication_min=2&replication_max=-1"), None);
}

#[test]
fn fake_pinata_recovers() {
    let world = World::mountable();
    let fake = FakePinata::start(&world);
    hides_and_recovers(&world, &fake.url(&world, "p"), None);
}

#[test]
fn small_read_of_a_cold_file_fetches_about_one_leaf() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let proxy = Proxy::counting(s3.port());
    let url = s3.url_by(proxy.port(), "p", "");
    let volume = world.encrypted_volume(std::slice::from_ref(&url), POLICY);
    let mount = volume.mount();
    write_secrets(&mount);
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    let cache = ["--local-role", "cache", "--cache-size", "1GiB"];
    volume.cairn(&[&["recover", "--from", &url, "--identity", IDENTITY][..], &cache].concat()).ok();

    // A read-only mount verifies nothing in the background.
    let mount = volume.mount_with(&["--read-only"]);
    let file = fs::File::open(mount.path("large")).unwrap();
    let mut data = [0; 4096];
    file.read_exact_at(&mut data, (7 << 20) + 500_000).unwrap();
    let traffic = proxy.measure(|| file.read_exact_at(&mut data, (3 << 20) + 500_000).unwrap());
    assert!(data[..] == super::large()[(3 << 20) + 500_000..][..4096]);
    assert!((1 << 20..3 << 19).contains(&traffic.down), "{} bytes", traffic.down);
    assert_eq!(s3.objects("p/blocks"), []);
}
