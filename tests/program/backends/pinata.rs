//! Tests of the Pinata backend against a fake server that imports archives into a real Kubo.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairnfs_backends::{Backend, BackendSpec, ErrorKind, Presence, conformance, open};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::Block;

use crate::support::{
    Behaviour, FakePinata, JWT, Proxy, Volume, World, all_read, is_public, open_with_retries,
    wait_until, write_files,
};

fn backend(url: &str) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(url, &[]).unwrap(), true).unwrap()
}

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(Duration::from_mins(10), call).unwrap()
}

fn block(seed: u32, len: usize) -> Block {
    Block::raw(seed.to_le_bytes().into_iter().cycle().take(len).collect::<Vec<u8>>().into())
}

#[test]
fn fake_pinata_passes_conformance() {
    let world = World::new();
    let fake = FakePinata::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let number = AtomicU64::new(0);
    for behaviour in [Behaviour::default(), Behaviour { pending_polls: 2, ..Behaviour::default() }]
    {
        fake.set_behaviour(behaviour);
        let empty = || {
            let folder = format!("c{}", number.fetch_add(1, Ordering::Relaxed));
            let opened = backend(&fake.url(&world, &folder));
            async move { opened }
        };
        wait(&bridge, conformance::run(empty)).unwrap();
    }
}

#[test]
fn fake_pinata_passes_conformance_on_bad_network() {
    let world = World::new();
    let fake = FakePinata::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let proxy = Proxy::start(fake.port());
    let number = AtomicU64::new(0);
    let empty = || {
        let folder = format!("n{}", number.fetch_add(1, Ordering::Relaxed));
        let key = world.path("jwt");
        let url =
            format!("{}&auth=file:{}", FakePinata::bare(proxy.port(), &folder), key.display());
        let spec = BackendSpec::parse(&url, &[]).unwrap();
        async move { open_with_retries(&spec) }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
    assert!(proxy.harmed() > 20, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn small_blocks_are_packed_and_public_by_cid() {
    let world = World::new();
    let fake = FakePinata::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&fake.url(&world, "s"));
    let text = Block::raw(b"<!doctype html><html>a page</html>".as_slice().into());
    let mut all: Vec<Block> = (0..1000).map(|n| block(n, 4096)).collect();
    all.push(text.clone());
    wait(&bridge, place.put_many(&all)).unwrap();
    assert_eq!((fake.files(), fake.uploaded().1), (2, 2));
    assert!(is_public(&fake.kubo, &text.cid, &text.data));
    assert_eq!(wait(&bridge, place.get(&text.cid, None)).unwrap(), text.data);

    // Another machine finds the blocks using only the account.
    let other = backend(&fake.url(&world, "s"));
    let asked: Vec<_> = all.iter().map(|block| block.cid).collect();
    let found = wait(&bridge, other.presence(&asked)).unwrap();
    assert!(found.iter().all(|one| matches!(one, Presence::Present(_))));
    assert_eq!(wait(&bridge, other.get(&all[700].cid, Some(3..9))).unwrap(), all[700].data[3..9]);

    // Deleting blocks uploads nothing. Compaction then rewrites the live blocks once.
    wait(&bridge, other.delete_many(&asked[..300])).unwrap();
    assert_eq!((fake.files(), fake.uploaded().1), (2, 2));
    while wait(&bridge, other.compact()).unwrap() {}
    assert_eq!((fake.files(), fake.uploaded().1), (2, 3));

    let listed = wait(&bridge, place.list(None, 10_000)).unwrap();
    assert_eq!(listed.blocks.len(), 701);
    wait(&bridge, place.delete_many(&asked)).unwrap();
    assert_eq!(fake.files(), 0);

    // A third party deletes the account's files.
    wait(&bridge, place.put_many(&all[..9])).unwrap();
    fake.lose_files();
    assert_eq!(wait(&bridge, place.presence(&asked[..1])).unwrap(), [Presence::Absent]);

    let lost = wait(&bridge, place.get(&asked[1], None)).unwrap_err();
    assert_eq!(lost.kind, ErrorKind::NotFound, "{lost}");

    let url = format!("{}&capacity=10kB", fake.url(&world, "small"));
    let small = backend(&url);
    wait(&bridge, small.put_many(&all[..2])).unwrap();
    let full = wait(&bridge, small.put(&all[3])).unwrap_err();
    assert_eq!(full.kind, ErrorKind::Full, "{full}");
}

#[test]
fn large_archive_upload_is_chunked_and_resumable() {
    let world = World::new();
    let fake = FakePinata::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&fake.url(&world, "l"));
    let all: Vec<Block> = (0..110).map(|n| block(n, 1 << 20)).collect();
    let bytes = 110 << 20;

    // A chunk that was stored but got an error response is not uploaded again.
    fake.set_behaviour(Behaviour { breaks: 1, pending_polls: 1, ..Behaviour::default() });
    wait(&bridge, place.put_many(&all)).unwrap();
    let (sent, begun) = fake.uploaded();
    assert!(
        sent > bytes && sent < bytes + 100_000 && begun == 1,
        "{sent} bytes sent in {begun} uploads"
    );

    for block in [&all[0], &all[109]] {
        assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
    }
    wait(&bridge, place.delete_many(&all.iter().map(|b| b.cid).collect::<Vec<_>>())).unwrap();

    // The next call resumes an upload that failed.
    fake.set_behaviour(Behaviour { pieces: Some(1), ..Behaviour::default() });
    let error = wait(&bridge, place.put_many(&all)).unwrap_err();
    assert!(error.message.contains("no more pieces"), "{error}");

    fake.set_behaviour(Behaviour::default());
    wait(&bridge, place.put_many(&all)).unwrap();
    let (again, begun) = fake.uploaded();
    assert!(
        again - sent < bytes + 100_000 && begun == 2,
        "{} bytes sent in {begun} uploads",
        again - sent
    );
    assert_eq!(wait(&bridge, place.get(&all[60].cid, None)).unwrap(), all[60].data);
}

#[test]
fn rejected_or_altered_archive_is_not_a_copy() {
    let world = World::new();
    let fake = FakePinata::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&fake.url(&world, "r"));
    for (behaviour, kind, hint) in [
        (Behaviour { refuses: true, ..Behaviour::default() }, ErrorKind::Other, "was not imported"),
        (
            Behaviour { mangles: true, ..Behaviour::default() },
            ErrorKind::Corrupt,
            "not counted as stored",
        ),
    ] {
        fake.set_behaviour(behaviour);
        let error = wait(&bridge, place.put(&block(1, 100))).unwrap_err();
        assert!(error.kind == kind && error.message.contains(hint), "{error}");
        let found = wait(&bridge, place.presence(&[block(1, 100).cid])).unwrap();
        assert_eq!((found, fake.files()), (vec![Presence::Absent], 0));
    }

    fake.set_behaviour(Behaviour::default());
    wait(&bridge, place.put(&block(1, 100))).unwrap();
    assert_eq!(wait(&bridge, place.get(&block(1, 100).cid, None)).unwrap(), block(1, 100).data);
}

#[test]
fn pinata_keys_come_from_files_and_stay_secret() {
    let world = World::new();
    let fake = FakePinata::start(&world);
    let bare = FakePinata::bare(fake.port(), "k");
    world.cairn(&["backend", "test", &bare]).fails(2, &["auth=file:"]);
    let path = world.path("other");
    fs::write(&path, "not-the-key").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let url = format!("{bare}&auth=file:{}", path.display());
    let run = world.cairn(&["backend", "test", &url]).fails(1, &["401", "auth=file:"]);
    assert!(!run.stderr.contains("not-the-key"), "{run:?}");

    let url = fake.url(&world, "k");
    let run = world.cairn(&["backend", "test", &url]).ok();
    assert!(run.stdout.contains("presence") && !run.stdout.contains(JWT), "{run:?}");
    fake.set_behaviour(Behaviour { key: Some("not-the-key"), ..Behaviour::default() });
    world.cairn(&["backend", "test", &url]).fails(1, &["gateway_auth="]);
    let url = format!("{url}&gateway_auth=file:{}", path.display());
    let run = world.cairn(&["backend", "test", &url]).ok();
    assert!(!run.stdout.contains("not-the-key"), "{run:?}");
}

#[test]
fn volume_recovers_from_fake_pinata() {
    let world = World::mountable();
    let fake = FakePinata::start(&world);
    let url = format!("{}&id=pinata", fake.url(&world, "volume"));
    let volume = Volume { world: &world, dir: world.path("volume") };
    let policy = "min=1,target=2,max=2,level=QUORUM";
    let text = volume.text();
    world.cairn(&["init", "--volume", &text, "--policy", policy, "--backend", &url]).ok();
    volume.probe_often();

    let mount = volume.mount();
    write_files(&mount.at, 0..30);
    wait_until("all replicas are verified", || {
        volume.copies_at("pinata") == 30 && volume.is_settled()
    });

    // The gateway key is temporarily invalid.
    fake.set_behaviour(Behaviour { key: Some("another"), ..Behaviour::default() });
    write_files(&mount.at, 30..34);
    fake.set_behaviour(Behaviour::default());
    volume.cairn(&["heal", "--backend", "pinata"]).ok();
    wait_until("the backend catches up", || {
        volume.copies_at("pinata") == 34 && volume.is_settled()
    });

    fs::remove_file(mount.at.join("f33")).unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &url, "--volume", &text]).ok();
    let mount = volume.mount();
    all_read(&mount.at, 33);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
