//! Tests of the Azure and Google Cloud Storage backends on loopback, against Azurite and a
//! third-party emulator.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use cairnfs_backends::{Backend, BackendSpec, ErrorKind, PlaceSettings, conformance, open, wrap};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid};

use crate::support::{
    CLOUD_KEY, Cloud, CloudKind, Proxy, Volume, World, all_read, free_port, open_with_retries,
    wait_until, write_files,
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

fn with_each(run: impl Fn(&World, Cloud<'_>, &Bridge)) {
    for kind in CloudKind::under_test() {
        let world = World::new();
        let cloud = Cloud::start(&world, kind);
        eprintln!("{kind:?}");
        run(&world, cloud, &Bridge::start(2).unwrap());
    }
}

#[test]
fn azure_and_gcs_pass_conformance() {
    with_each(|_, cloud, bridge| {
        let count = AtomicU32::new(0);
        for more in ["", "&packs=0"] {
            let make = || {
                let url = cloud.url(&format!("c/{}", count.fetch_add(1, Ordering::Relaxed)), more);
                let place = opened(&url, true);
                async move { wrap::standard(place, Duration::from_secs(30), &PlaceSettings::default()) }
            };
            if let Err(violation) = wait(bridge, conformance::run(make)) {
                panic!("{more}: {violation}");
            }
        }
    });
}

#[test]
fn cloud_passes_conformance_on_bad_network() {
    with_each(|_, cloud, bridge| {
        let proxy = Proxy::start(cloud.port());
        let count = AtomicU32::new(0);
        let make = || {
            let prefix = format!("n/{}", count.fetch_add(1, Ordering::Relaxed));
            // Bypass the proxy for initialization, because adding a backend does not retry.
            opened(&cloud.url(&prefix, ""), true);
            let spec = BackendSpec::parse(&cloud.url_by(proxy.port(), &prefix, ""), &[]).unwrap();
            async move { open_with_retries(&spec) }
        };
        if let Err(violation) = wait(bridge, conformance::run(make)) {
            panic!("{violation}");
        }
        assert!(proxy.harmed() > 20, "too few faults injected: {}", proxy.harmed());
    });
}

#[test]
fn cloud_paginates_concurrent_list_count_and_delete() {
    with_each(|_, cloud, bridge| {
        let place = opened(&cloud.url("many", "&packs=0&capacity=30kB"), true);
        let blocks: Vec<Block> = (0..500).map(|n| block(n, 40)).collect();
        wait(bridge, place.put_many(&blocks)).unwrap();

        let page = |from: Option<&str>| wait(bridge, place.list(from, 150)).unwrap();
        let mut seen: Vec<Cid> = Vec::new();
        let mut from = None::<String>;
        loop {
            // Restarting the listing or repeating an earlier page does not affect other cursors.
            let first = page(None);
            assert_eq!(page(first.next.as_deref()), page(first.next.as_deref()));
            let here = page(from.as_deref());
            seen.extend(here.blocks.iter().map(|(id, _)| *id));
            from = here.next;
            if from.is_none() {
                break;
            }
        }

        let distinct: std::collections::BTreeSet<_> = seen.iter().copied().collect();
        assert_eq!((seen.len(), distinct.len()), (500, 500));
        assert_eq!(wait(bridge, place.usage()).unwrap().used_bytes, Some(20_000));

        let error = wait(bridge, place.put(&block(9999, 12_000))).unwrap_err();
        assert_eq!(error.kind, ErrorKind::Full, "{error}");
        wait(bridge, place.delete_many(&seen)).unwrap();
        assert_eq!(wait(bridge, place.list(None, 10)).unwrap().blocks, []);
        wait(bridge, place.put(&block(9999, 12_000))).unwrap();
    });
}

#[test]
fn concurrent_cloud_name_writes_are_atomic() {
    with_each(|_, cloud, bridge| {
        let one = opened(&cloud.url("race", ""), true);
        let two = opened(&cloud.url("race", ""), true);
        let cids: Vec<Cid> = (0..40).map(|n| block(n, 9).cid).collect();
        for pair in cids.chunks(2) {
            let both = async {
                tokio::join!(one.put_name("head", &pair[0]), two.put_name("head", &pair[1]))
            };
            let (first, second) = wait(bridge, both);
            let found = wait(bridge, one.names("head")).unwrap();
            let winners: Vec<Cid> = [(&first, pair[0]), (&second, pair[1])]
                .into_iter()
                .filter(|(ended, _)| ended.is_ok())
                .map(|(_, cid)| cid)
                .collect();
            assert!(winners.contains(&found[0].1), "{first:?} {second:?} {found:?}");
        }
    });
}

fn assert_refused(world: &World, url: &str, hint: &str) {
    let run = world.cairn(&["backend", "test", url]).fails(1, &[hint]);
    assert!(!run.stdout.contains(CLOUD_KEY) && !run.stderr.contains(CLOUD_KEY), "{run:?}");
}

#[test]
fn azure_errors_are_reported_without_secrets() {
    let world = World::new();
    let cloud = Cloud::start(&world, CloudKind::Azure);
    let says = |url: &str, hint: &str| assert_refused(&world, url, hint);
    let url = cloud.url("x", "");
    says(&url, "create a new backend there with `cairn backend add URL`");
    says(&url.replace("//bucket/", "//other/"), "no such container");
    says(url.split("&auth=").next().unwrap(), "AZURE_STORAGE_ACCOUNT_KEY");
    drop(opened(&url, true));
    let run = world.cairn(&["backend", "test", &url]).ok();
    assert!(run.stdout.contains("presence"), "{run:?}");

    let wrong = CLOUD_KEY.replace('N', "M");
    fs::write(world.path("cloud-key"), format!("AZURE_STORAGE_ACCOUNT_KEY={wrong}\n")).unwrap();
    let run =
        world.cairn(&["backend", "test", &url]).fails(1, &["the key does not match the account"]);
    assert!(!run.stderr.contains(&wrong), "{run:?}");
    drop(cloud);
    says(&url, "check that the store is running");
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn missing_gcs_backend_gives_hint() {
    let world = World::new();
    let cloud = Cloud::start(&world, CloudKind::Google);
    let hint = "create a new backend there with `cairn backend add URL`";
    assert_refused(&world, &cloud.url("x", ""), hint);
}

/// Each key is refused before the first request, so no server is needed.
#[test]
fn gcs_errors_are_reported_without_secrets() {
    let world = World::new();
    let url = format!("gcs://bucket/x?endpoint=http://127.0.0.1:{}", free_port());
    assert_refused(&world, &url, "anonymous=1");

    let key_file = world.path("key.json");
    let url = format!("{url}&auth=file:{}", key_file.display());
    for (key, cause) in [
        (format!(r#"{{"client_secret": "{CLOUD_KEY}"}}"#), "it has no private_key"),
        (format!(r#"{{"private_key": "{CLOUD_KEY}"#), "not valid JSON"),
        (CLOUD_KEY.to_owned(), "service account"),
    ] {
        fs::write(&key_file, key).unwrap();
        fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
        assert_refused(&world, &url, cause);
    }
}

#[test]
fn volume_survives_cloud_outage_and_recovers_from_it() {
    for kind in CloudKind::under_test() {
        let world = World::mountable();
        let mut cloud = Cloud::start(&world, kind);
        let url = format!("{}&id=cloud", cloud.url("volume", ""));
        let volume = Volume { world: &world, dir: world.path("volume") };
        let text = volume.text();
        let policy = "min=1,target=2,max=2,level=QUORUM";
        world.cairn(&["init", "--volume", &text, "--policy", policy, "--backend", &url]).ok();
        volume.probe_often();

        let mount = volume.mount();
        write_files(&mount.at, 0..8);
        wait_until("all replicas are verified", || {
            volume.copies_at("cloud") == 8 && volume.is_settled()
        });
        cloud.down();
        write_files(&mount.at, 8..12);
        assert_eq!(volume.copies_at("cloud"), 8);

        cloud.up();
        volume.cairn(&["backend", "recover", "cloud"]).ok();
        wait_until("the backend catches up", || {
            volume.copies_at("cloud") == 12 && volume.is_settled()
        });
        volume.cairn(&["checkpoint", "--now"]).ok();
        mount.umount().ok();
        fs::remove_dir_all(&volume.dir).unwrap();
        world.cairn(&["recover", "--from", &url, "--volume", &text]).ok();

        let mount = volume.mount();
        all_read(&mount.at, 12);
        mount.umount().ok();
        volume.cairn(&["fsck"]).ok();
    }
}
