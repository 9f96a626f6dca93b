//! Tests of the Kubo backend against a real offline daemon on loopback, including concurrent
//! garbage collection.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairnfs_backends::{Backend, BackendSpec, ErrorKind, Presence, conformance, open};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid, cid};

use crate::support::{
    KuboDaemon, Mount, Proxy, Random, Volume, World, open_with_retries, wait_until,
};

fn backend(kubo: &KuboDaemon<'_>, folder: &str) -> Arc<dyn Backend> {
    open(&BackendSpec::parse(&kubo.url(folder), &[]).unwrap(), true).unwrap()
}

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(Duration::from_mins(10), call).unwrap()
}

/// Returns the blocks of a file, root last.
fn content(seed: u8) -> Vec<Block> {
    let mut blocks = Vec::new();
    // No two leaves are the same.
    let data: Vec<u8> = (0..3 << 20).map(|i: u32| ((i >> 12) ^ (i >> 16)) as u8 ^ seed).collect();
    cairnfs_base::content::import_file(
        &cairnfs_base::content::Profile::UNIXFS_V1_2025,
        &mut data.as_slice(),
        &mut |cid, data| {
            blocks.push(Block { cid, data });
            Ok(())
        },
    )
    .unwrap();

    blocks
}

#[test]
fn a_real_kubo_passes_the_conformance_suite() {
    let world = World::new();
    let kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let number = AtomicU64::new(0);
    // Each folder is an empty backend that does not see other blocks in the same Kubo.
    let empty = || {
        let folder = format!("c{}", number.fetch_add(1, Ordering::Relaxed));
        let opened = backend(&kubo, &folder);
        async move { opened }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
}

#[test]
fn kubo_passes_conformance_on_bad_network() {
    let world = World::new();
    let kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let proxy = Proxy::start(kubo.port());
    let number = AtomicU64::new(0);
    let empty = || {
        let folder = format!("n{}", number.fetch_add(1, Ordering::Relaxed));
        let url = kubo.url(&folder).replace(&kubo.port().to_string(), &proxy.port().to_string());
        let spec = BackendSpec::parse(&url, &[]).unwrap();
        async move { open_with_retries(&spec) }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
    assert!(proxy.harmed() > 20, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn kubo_gc_removes_only_deleted_blocks() {
    let world = World::new();
    let mut kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&kubo, "");
    let kept = content(1);
    let gone = content(2);

    // Put children before parents, with a GC run after each put.
    for part in kept.chunks(2) {
        wait(&bridge, place.put_many(part)).unwrap();
        kubo.gc();
    }
    wait(&bridge, place.put_many(&gone)).unwrap();
    wait(&bridge, place.put_name("volumes/v/x", &kept[0].cid)).unwrap();

    // Also run GC concurrently with a large put.
    let many: Vec<Block> =
        (0..200u32).map(|n| Block::raw(n.to_le_bytes().repeat(300).into())).collect();
    std::thread::scope(|scope| {
        let collector = scope.spawn(|| (0..3).for_each(|_| kubo.gc()));
        for part in many.chunks(20) {
            wait(&bridge, place.put_many(part)).unwrap();
        }
        collector.join().unwrap();
    });

    // Two folders pin the same block independently.
    let other = backend(&kubo, "other");
    wait(&bridge, other.put(&gone[0])).unwrap();
    let cids = |blocks: &[Block]| blocks.iter().map(|block| block.cid).collect::<Vec<Cid>>();
    wait(&bridge, place.delete_many(&cids(&gone))).unwrap();
    kubo.gc();

    // Pins survive a daemon crash.
    kubo.kill();
    kubo.up();
    kubo.gc();
    for block in kept.iter().chain(&many).chain(&gone[..1]) {
        let data = wait(&bridge, place.get(&block.cid, None)).unwrap();
        assert_eq!(data, block.data, "{}", block.cid);
    }

    let there = wait(&bridge, place.presence(&cids(&kept))).unwrap();
    assert!(there.iter().all(|found| matches!(found, Presence::Present(_))), "{there:?}");
    let lost = wait(&bridge, place.presence(&cids(&gone))).unwrap();
    assert!(lost.iter().all(|found| *found == Presence::Absent), "{lost:?}");

    let here = wait(&bridge, other.presence(&cids(&gone[..1]))).unwrap();
    assert!(matches!(here[0], Presence::Present(_)), "{here:?}");
    for block in &gone[1..] {
        assert!(!kubo.has(&block.cid.to_string()), "{} should be deleted", block.cid);
    }

    let names = wait(&bridge, place.names("volumes/")).unwrap();
    assert_eq!(names, [("volumes/v/x".to_owned(), kept[0].cid)]);
}

#[test]
fn blocks_sharing_a_pin_are_deleted_individually() {
    let world = World::new();
    let mut kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let one = backend(&kubo, "shared");
    let two = backend(&kubo, "shared");
    let blocks: Vec<Block> =
        (0..300u32).map(|n| Block::raw(n.to_le_bytes().repeat(10).into())).collect();
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let pins = |kubo: &KuboDaemon<'_>| {
        let all = kubo.ipfs(&["pin", "ls", "--type=recursive", "--quiet"]).ok().stdout;
        all.lines().count()
    };
    let before = pins(&kubo);
    wait(&bridge, one.put_many(&blocks)).unwrap();
    assert_eq!(pins(&kubo) - before, 3);

    // Both instances load the current pins.
    for place in [&one, &two] {
        let found = wait(&bridge, place.presence(&cids)).unwrap();
        assert!(found.iter().all(|found| *found == Presence::Present(40)));
    }

    // The second instance deletes from a list that the first has already replaced.
    wait(&bridge, one.delete_many(&cids[..10])).unwrap();
    wait(&bridge, two.delete_many(&cids[5..20])).unwrap();
    wait(&bridge, one.delete(&cids[299])).unwrap();
    // A deleted block can be stored again, alone or in a batch.
    wait(&bridge, two.put(&blocks[0])).unwrap();
    wait(&bridge, one.put_many(&blocks[1..3])).unwrap();
    kubo.gc();
    kubo.kill();
    kubo.up();

    let anew = backend(&kubo, "shared");
    for place in [&one, &two, &anew] {
        let found = wait(&bridge, place.presence(&cids)).unwrap();
        for (n, found) in found.into_iter().enumerate() {
            let gone = (3..20).contains(&n) || n == 299;
            let wanted = if gone { Presence::Absent } else { Presence::Present(40) };
            assert_eq!(found, wanted, "block {n}");
        }
    }

    let mut listed = 0;
    let mut from = None::<String>;
    loop {
        let page = wait(&bridge, anew.list(from.as_deref(), 1000)).unwrap();
        listed += page.blocks.len();
        from = page.next;
        if from.is_none() {
            break;
        }
    }

    assert_eq!(listed, 300 - 18);
    wait(&bridge, anew.delete_many(&cids)).unwrap();
    assert_eq!(pins(&kubo), before, "no pins should be left behind");
    kubo.gc();
    assert!(!kubo.has(&cids[100].to_string()));
}

#[test]
fn published_name_is_stable_until_unpublished() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = volume(&world, &[kubo.separate_url("")], "min=1,target=1,max=2");
    let mount = volume.mount();
    fs::create_dir_all(mount.path("site/sub")).unwrap();

    let data = write(&mount, "site/sub/large", 2_500_000, 1);
    fs::write(mount.path("site/index.html"), "first").unwrap();
    let site = mount.text("site");
    let words = ["publish", &site, "--to", "kubo", "--mfs", "/www/site", "--ipns", "site"];
    let published = || {
        let told = world.cairn(&[&["--json"][..], &words].concat()).ok().stdout;
        serde_json::from_str::<serde_json::Value>(&told).unwrap()
    };

    let text = |path: &str| kubo.ipfs(&["cat", path]).ok().stdout;
    let first = published();
    let name = first["ipns"].as_str().unwrap().to_owned();
    let cid = world.cairn(&["cid", &site]).ok().stdout;
    assert!(cid.starts_with(first["cid"].as_str().unwrap()), "{first}");
    kubo.gc();
    assert_eq!(text(&format!("{name}/index.html")), "first");
    assert_eq!(kubo.ipfs(&["files", "read", "/www/site/index.html"]).ok().stdout, "first");

    let got = world.path("got");
    kubo.ipfs(&["get", "-o", got.to_str().unwrap(), first["ipfs"].as_str().unwrap()]).ok();
    assert_eq!(fs::read(got.join("sub/large")).unwrap(), data);

    // A new publication replaces the previous one under the same names.
    fs::write(mount.path("site/index.html"), "second").unwrap();
    let second = published();
    assert_eq!(second["ipns"], name);
    assert_eq!(text(&format!("{name}/index.html")), "second");
    assert_eq!(kubo.ipfs(&["files", "read", "/www/site/index.html"]).ok().stdout, "second");
    kubo.gc();
    assert!(!kubo.has(first["cid"].as_str().unwrap()), "the first version should be collected");

    // An MFS path that Cairn does not own is left alone.
    kubo.ipfs(&["files", "mkdir", "/theirs"]).ok();
    let there = ["publish", &site, "--to", "kubo", "--mfs", "/theirs"];
    world.cairn(&there).fails(1, &["different content", "files rm"]);
    world.cairn(&["publish", &site, "--to", "kubo", "--mfs", "/www/site", "--stop"]).ok();
    assert_ne!(kubo.ipfs(&["files", "stat", "/www/site"]).code, 0);
    kubo.gc();
    assert!(!kubo.has(second["cid"].as_str().unwrap()), "unpublished content should be collected");
    mount.umount().ok();
}

#[test]
fn user_pins_and_cairn_pins_are_independent() {
    let world = World::new();
    let kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&kubo, "");
    let blocks = content(3);
    let root = blocks.last().unwrap().cid;
    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let text = root.to_string();
    let whole = || {
        kubo.gc();
        kubo.ipfs(&["--offline", "cat", &text]).code == 0
    };

    // Removing the user's pin leaves Cairn's pin intact.
    wait(&bridge, place.put_many(&blocks)).unwrap();
    kubo.ipfs(&["pin", "add", "--name", "mine", &text]).ok();
    kubo.ipfs(&["pin", "rm", &text]).ok();
    assert!(whole(), "another user's unpin should not remove our blocks");
    assert!(matches!(wait(&bridge, place.presence(&cids)).unwrap()[0], Presence::Present(_)));

    // Removing Cairn's pin leaves the user's pin and MFS files intact.
    kubo.ipfs(&["pin", "add", "--name", "mine", &text]).ok();
    let leaf = blocks[0].cid.to_string();
    kubo.ipfs(&["files", "cp", &format!("/ipfs/{leaf}"), "/leaf"]).ok();
    wait(&bridge, place.delete_many(&cids)).unwrap();
    assert!(whole(), "our delete should keep blocks pinned by others");

    let names = kubo.ipfs(&["pin", "ls", "--names", "--type=recursive"]).ok().stdout;
    assert!(names.contains(&format!("{text} recursive mine")), "{names}");
    kubo.ipfs(&["pin", "rm", &text]).ok();
    assert!(!whole(), "unpinned content should be collected");
    assert!(kubo.has(&leaf), "our delete should keep files in Kubo's MFS");

    // A block that Kubo holds for someone else counts as present only after Cairn puts it.
    let found = wait(&bridge, place.presence(&[blocks[0].cid])).unwrap();
    assert_eq!(found, [Presence::Absent]);
    wait(&bridge, place.put(&blocks[0])).unwrap();
    kubo.ipfs(&["files", "rm", "/leaf"]).ok();
    kubo.gc();
    assert_eq!(wait(&bridge, place.get(&blocks[0].cid, None)).unwrap(), blocks[0].data);
}

#[test]
fn kubo_repo_corruption_is_detected_and_repaired() {
    let world = World::new();
    let kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&kubo, "");
    let [rotten, short, lost, theirs] = [1, 2, 3, 4].map(|n: u8| Block::raw(vec![n; 5000].into()));
    let all = [&rotten, &short, &lost, &theirs];
    for block in all {
        wait(&bridge, place.put(block)).unwrap();
    }

    // The user also pins the last block.
    kubo.ipfs(&["pin", "add", &theirs.cid.to_string()]).ok();
    fs::write(kubo.file_of(&rotten), [9; 5000]).unwrap();
    fs::write(kubo.file_of(&short), [2; 100]).unwrap();
    fs::remove_file(kubo.file_of(&lost)).unwrap();
    fs::write(kubo.file_of(&theirs), [9; 5000]).unwrap();
    let found = |block: &Block| wait(&bridge, place.presence(&[block.cid])).unwrap()[0];
    assert_eq!(found(&short), Presence::Absent);
    assert_eq!(found(&lost), Presence::Absent);

    let wrong = wait(&bridge, place.get(&rotten.cid, None)).unwrap();
    assert_eq!(cid::verify(&rotten.cid, &wrong), cid::Verdict::Mismatch);

    // Mimic a repair: delete the corrupt blocks, then put all of them.
    for block in [&rotten, &theirs] {
        wait(&bridge, place.delete(&block.cid)).unwrap();
    }

    for block in all {
        wait(&bridge, place.put(block)).unwrap();
        assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
        assert_eq!(found(block), Presence::Present(5000));
    }
    kubo.gc();

    // Deleting a block whose data is missing still removes its pin.
    fs::remove_file(kubo.file_of(&lost)).unwrap();
    wait(&bridge, place.delete_many(&all.map(|block| block.cid))).unwrap();
    assert_eq!(wait(&bridge, place.list(None, 100)).unwrap().blocks, []);
}

#[test]
fn listing_continues_after_kubo_restart() {
    let world = World::new();
    let mut kubo = KuboDaemon::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&kubo, "");
    let blocks: Vec<Block> =
        (0..60u32).map(|n| Block::raw(n.to_le_bytes().to_vec().into())).collect();
    wait(&bridge, place.put_many(&blocks)).unwrap();
    kubo.ipfs(&["pin", "add", &blocks[0].cid.to_string()]).ok();
    let all = wait(&bridge, place.list(None, 1000)).unwrap().blocks;
    assert_eq!(all.len(), 60);
    let first = wait(&bridge, place.list(None, 25)).unwrap();

    // The cursor survives a lost connection and works in another process.
    kubo.kill();
    kubo.up();
    let next = wait(&bridge, place.list(first.next.as_deref(), 25)).unwrap();
    let anew = backend(&kubo, "");
    let last = wait(&bridge, anew.list(next.next.as_deref(), 25)).unwrap();
    let pages: Vec<_> = [first.blocks, next.blocks, last.blocks].concat();
    assert_eq!(pages, all);
    assert_eq!(last.next, None);

    let bad = wait(&bridge, place.list(Some("x"), 1)).unwrap_err();
    assert_eq!(bad.kind, ErrorKind::Invalid);
}

#[test]
fn kubo_token_comes_from_file_and_stays_secret() {
    use std::os::unix::fs::PermissionsExt;

    let world = World::new();
    let mut kubo = KuboDaemon::start(&world);
    kubo.kill();
    let allowed =
        "{\"cairn\":{\"AuthSecret\":\"bearer:hidden-token\",\"AllowedPaths\":[\"/api/v0\"]}}";
    kubo.ipfs(&["config", "--json", "API.Authorizations", allowed]).ok();
    kubo.up();
    let bare = kubo.url("");
    world.cairn(&["backend", "test", &bare]).fails(1, &["403", "auth=file:", "API.Authorizations"]);

    let path = world.path("token");
    fs::write(&path, "bearer:hidden-token\n").unwrap();
    let url = format!("{bare}?public=1&auth=file:{}", path.display());
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    world.cairn(&["backend", "test", &url]).fails(1, &["chmod 600"]);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    let run = world.cairn(&["backend", "test", &url]).ok();
    assert!(run.stdout.contains("presence"), "{run:?}");

    let volume = world.path("volume");
    let volume = volume.to_str().unwrap();
    world.cairn(&["init", "--volume", volume, "--backend", &url]).ok();
    let shown = world.cairn(&["config", "show", "--volume", volume]).ok().stdout;
    assert!(shown.contains("auth=file") && !shown.contains("hidden"), "{shown}");

    let given = bare.replace("ipfs://", "ipfs://cairn:hidden@");
    let refused = world.cairn(&["backend", "test", &given]).fails(2, &["auth=file:", "***"]);
    assert!(!refused.stderr.contains("hidden"), "{refused:?}");
}

fn volume<'w>(world: &'w World, urls: &[String], policy: &str) -> Volume<'w> {
    let volume = Volume { world, dir: world.path("volume") };
    let text = volume.text();
    let mut words = vec!["init", "--volume", text.as_str(), "--policy", policy];
    urls.iter().for_each(|url| words.extend(["--backend", url.as_str()]));
    world.cairn(&words).ok();
    volume
}

fn write(mount: &Mount<'_>, name: &str, len: usize, seed: u8) -> Vec<u8> {
    use std::io::Write;
    let data: Vec<u8> =
        (0..len).map(|i| (i >> 8) as u8 ^ (i as u8).wrapping_mul(31) ^ seed).collect();
    let mut file = fs::File::create(mount.path(name)).unwrap();
    file.write_all(&data).unwrap();
    file.sync_all().unwrap();
    data
}

/// Returns whether `status --check` passes.
fn is_ok(volume: &Volume<'_>) -> bool {
    volume.cairn(&["status", "--check"]).code == 0
}

#[test]
fn closed_files_count_once_kubo_has_their_names() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let url = kubo.separate_url("");
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2");
    volume.set(&["checkpoint.delta_interval_s=3600"]);
    let mount = volume.mount();
    write(&mount, "first", 100, 1);
    wait_until("the volume is ok", || is_ok(&volume));

    let photo = |n: u64| Random::new(n).bytes(30_000);
    for n in 0..3 {
        fs::write(mount.path(&format!("photo{n}")), photo(n)).unwrap();
    }
    wait_until("the volume is ok again", || is_ok(&volume));

    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &url]).ok();
    let mount = volume.mount();
    for n in 0..3 {
        assert!(fs::read(mount.path(&format!("photo{n}"))).unwrap() == photo(n));
    }
}

#[test]
fn kubo_gets_names_soon_beside_a_backend_with_a_journal() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume_on(&[world.backend_url("b"), kubo.separate_url("")], "");
    volume.set(&["checkpoint.delta_interval_s=3600"]);
    let mount = volume.mount();
    write(&mount, "first", 100, 1);

    fs::write(mount.path("video"), Random::new(1).bytes(3 << 20)).unwrap();
    wait_until("Kubo is complete", || {
        let backends = volume.status()["safety"]["backends"].clone();
        backends.as_array().unwrap().iter().all(|backend| backend["complete"] == true)
    });
}

#[test]
fn kubo_on_the_disk_of_the_volume_is_no_second_copy() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume_on(&[kubo.url("") + "?public=1"], "min=2,target=2");
    let mount = volume.mount();
    write(&mount, "photo", 30_000, 1);

    let backends = volume.status()["backends"].clone();
    assert!(backends[0]["domain"].is_string(), "{backends}");
    assert_eq!(backends[0]["domain"], backends[1]["domain"]);
    assert!(!is_ok(&volume));

    volume.cairn(&["backend", "set", "kubo", "domain=nas"]).ok();
    wait_until("the copy on Kubo counts", || is_ok(&volume));
}

#[test]
fn adopt_refuses_a_kubo_on_the_same_disk() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    fs::write(world.make_dir("photos").join("one"), "one").unwrap();

    let url = format!("{}?public=1", kubo.url(""));
    world
        .cairn(&["adopt", "photos", "--backend", &url, "--volume", "volume"])
        .fails(2, &["no backend is on another disk"]);
}

#[test]
fn volume_survives_kubo_outage_and_recovers_from_it() {
    let world = World::mountable();
    let mut kubo = KuboDaemon::start(&world);
    let url = kubo.separate_url("");
    let volume = volume(&world, std::slice::from_ref(&url), "min=2,target=2,max=2,level=QUORUM");
    volume.probe_often();
    let mount = volume.mount();
    let first = write(&mount, "first", 2_500_000, 1);
    assert_eq!(volume.copies_at("kubo"), 1, "fsync should wait for the replica");

    // The CID that the mount reports resolves in IPFS.
    let cid = world.cairn(&["cid", &mount.text("first")]).ok().stdout;
    let cid = cid.split_whitespace().next().unwrap().to_owned();
    let got = world.path("got");
    kubo.gc();
    kubo.ipfs(&["--offline", "get", "-o", got.to_str().unwrap(), &cid]).ok();
    assert_eq!(fs::read(&got).unwrap(), first, "Kubo should return the file");

    // Writes continue while Kubo is down.
    kubo.kill();
    let second = write(&mount, "second", 300_000, 2);
    let small: Vec<Vec<u8>> =
        (0..20).map(|n| write(&mount, &format!("small-{n}"), 3000 + n, n as u8)).collect();
    assert_eq!(fs::read(mount.path("first")).unwrap(), first);

    wait_until("the backend is reported down", || {
        volume.status()["backends"].to_string().contains("\"down\"")
    });
    kubo.up();
    wait_until("all files are replicated", || volume.copies_at("kubo") == 22);
    kubo.gc();
    mount.umount().ok();

    // Lose the local disk, then recover data and metadata from Kubo alone.
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &url]).ok();
    let mount = volume.mount();
    assert_eq!(fs::read(mount.path("first")).unwrap(), first);
    assert_eq!(fs::read(mount.path("second")).unwrap(), second);

    for (n, wanted) in small.iter().enumerate() {
        assert_eq!(fs::read(mount.path(&format!("small-{n}"))).unwrap(), *wanted, "small-{n}");
    }
    assert_eq!(
        volume.copies_at("kubo"),
        22,
        "the replicas should be recorded under the backend ID"
    );

    // Verification detects the loss of the repository, and the replicas are repaired.
    kubo.lose_repo();
    let look = ["pin", "verify", &mount.text(""), "--backend", "kubo", "--wait"];
    wait_until("the backend is reachable for verification", || world.cairn(&look).code != 4);
    wait_until("all files are uploaded again", || {
        let status = volume.status();
        status["pins"]["at_target"] == 22 && status["queue"]["pending"] == 0
    });

    kubo.gc();
    kubo.ipfs(&["--offline", "get", "-o", got.to_str().unwrap(), &cid]).ok();
    assert_eq!(fs::read(&got).unwrap(), first);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
