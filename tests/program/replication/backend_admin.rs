//! Tests of backend administration: read-only, recover, heal, simulate-loss, migrate, replace and
//! rebalance.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use serde_json::Value;

use crate::support::{Mount, Random, Volume, World, data_files, find_stored, wait_until};

const FILES: usize = 12;

fn write(mount: &Mount<'_>, from: usize) {
    for n in from..from + FILES {
        fs::write(mount.path(&format!("f{n}")), format!("content {n}").repeat(n + 1)).unwrap();
    }
}

fn all_read(mount: &Mount<'_>, count: usize) {
    for n in 0..count {
        let text = fs::read_to_string(mount.path(&format!("f{n}"))).unwrap();
        assert_eq!(text, format!("content {n}").repeat(n + 1));
    }
}

fn backend(volume: &Volume<'_>, id: &str) -> Value {
    let status = volume.status();
    let all = status["backends"].as_array().unwrap();
    all.iter().find(|one| one["id"] == id).cloned().unwrap_or_default()
}

fn copies_at(volume: &Volume<'_>, id: &str) -> u64 {
    backend(volume, id)["copies"].as_u64().unwrap_or(0)
}

fn settled(volume: &Volume<'_>) -> bool {
    let status = volume.status();
    status["queue"]["pending"] == 0 && status["pins"]["unverified"] == 0
}

/// Edits the configuration file of an unmounted volume.
fn set(volume: &Volume<'_>, from: &str, to: &str) {
    let path = volume.dir.join("cairn.toml");
    let text = fs::read_to_string(&path).unwrap();
    assert!(text.contains(from), "no {from}");
    fs::write(&path, text.replace(from, to)).unwrap();
}

/// Returns every file under `dir`.
fn tree(dir: &Path) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        if path.is_dir() {
            found.extend(tree(&path));
        } else {
            found.insert(path.display().to_string());
        }
    }

    found
}

#[test]
fn read_only_backend_is_untouched_and_copies_count() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c", "d"], "min=2,target=3,max=3");
    let mount = volume.mount();
    write(&mount, 0);
    wait_until("all replicas are verified", || settled(&volume));
    let there = copies_at(&volume, "b");
    assert!(there > 0, "rendezvous hashing should place some replicas on b");

    let set = volume.cairn(&["--json", "backend", "read-only", "b"]).ok().json();
    assert_eq!((&set["read_only"], &set["state"]), (&true.into(), &"read_only".into()));

    let before = tree(&world.path("b"));
    write(&mount, FILES);
    wait_until("new files are replicated to other backends", || settled(&volume));
    assert_eq!(volume.status()["pins"]["at_target"], 2 * FILES);
    mount.umount().ok();
    let mount = volume.mount();
    let list = world.cairn(&["backend", "list", &mount.text("")]).ok().stdout;
    assert!(list.contains("read_only"), "{list}");
    write(&mount, 2 * FILES);

    // Replicas on a read-only backend are not trimmed.
    volume.cairn(&["policy", "set", "min=1,target=2,max=2"]).ok();
    wait_until("excess replicas are trimmed", || settled(&volume));
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
    assert_eq!(tree(&world.path("b")), before, "the read-only backend should be unmodified");

    let mount = volume.mount();
    assert_eq!(copies_at(&volume, "b"), there);
    volume.cairn(&["backend", "read-only", "b", "--off"]).ok();
    volume.cairn(&["policy", "set", "min=2,target=4,max=4"]).ok();
    wait_until("the backend accepts replicas again", || {
        copies_at(&volume, "b") == 3 * FILES as u64
    });
    all_read(&mount, 3 * FILES);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn manual_backend_recovery_verifies_copies() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    set(&volume, "grace_s = 900", "grace_s = 1");
    // Disable automatic retries, so that only the command probes the backend.
    set(&volume, "retry_interval_s = 5", "retry_interval_s = 3600");
    let mount = volume.mount();
    write(&mount, 0);
    wait_until("all replicas are verified", || settled(&volume));
    let place = world.path("b");
    let away = world.path("b.away");
    fs::rename(&place, &away).unwrap();

    // A write detects the outage.
    fs::write(mount.path("one-more"), "x").unwrap();
    wait_until("the backend's replicas no longer count", || {
        backend(&volume, "b")["copies_count"] == false
    });
    volume.cairn(&["backend", "recover", "b"]).fails(4, &["is unreachable", "cairn heal"]);
    fs::rename(&away, &place).unwrap();
    let lost = tree(&place.join("blocks")).pop_first().unwrap();
    fs::remove_file(lost).unwrap();

    // --volume accepts the mountpoint as well as the volume directory.
    let verb = ["--json", "backend", "recover", "b", "--wait", "--volume", &mount.text("")];
    let back = world.cairn(&verb).ok().json();
    assert_eq!((&back["state"], &back["waiting"]), (&"up".into(), &0.into()), "{back}");

    wait_until("the missing replicas are restored", || {
        volume.status()["pins"]["at_target"] == FILES + 1
    });
    assert_eq!(backend(&volume, "b")["copies_count"], true);
    all_read(&mount, FILES);
    world.cairn(&["fsck", &mount.text("")]).ok();
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn heal_creates_missing_copies_and_reports_failures() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=3,target=3,max=3,level=LOCAL_DURABILITY");
    set(&volume, "retry_interval_s = 5", "retry_interval_s = 3600");

    let mount = volume.mount();
    let place = world.path("b");
    let away = world.path("b.away");
    fs::rename(&place, &away).unwrap();
    fs::create_dir(mount.path("sub")).unwrap();
    fs::write(mount.path("sub/inner"), "inner").unwrap();
    write(&mount, 0);
    volume.cairn(&["sync"]).ok();
    wait_until("c has all files", || copies_at(&volume, "c") == FILES as u64 + 1);

    let sub = mount.text("sub");
    let stays = world.cairn(&["heal", "--path", &sub]);
    stays.fails(4, &["1 file is still below the minimum", "2 of 3 copies", "b: down"]);
    volume.cairn(&["heal"]).fails(4, &["13 files are still below the minimum"]);
    fs::rename(&away, &place).unwrap();
    let healed = volume.cairn(&["--json", "heal", "--wait"]).ok().json();
    assert_eq!((&healed["left"], &healed["below_min"]), (&0.into(), &0.into()), "{healed}");
    assert_eq!(copies_at(&volume, "b"), FILES as u64 + 1);

    // A target above the number of locations is reported, but is not an error.
    world.cairn(&["policy", "set", "min=2,target=4,max=4", &sub]).ok();
    let told = world.cairn(&["heal", "--path", &sub]).ok();
    assert!(told.stderr.contains("add a backend"), "{}", told.stderr);
    volume.cairn(&["heal", "--backend", "nowhere"]).fails(3, &["there is no backend"]);
    mount.umount().ok();
    volume.cairn(&["heal", "--wait"]).ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn simulated_loss_reports_impact_and_changes_nothing() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,max=2,prefer=b");
    let mount = volume.mount();
    write(&mount, 0);
    fs::write(mount.path("alone"), "only here").unwrap();
    world.cairn(&["policy", "set", "min=1,target=1,max=1", &mount.text("alone")]).ok();
    wait_until("all replicas are verified", || settled(&volume));

    let loss = |ids: &[&str]| {
        let words: Vec<&str> = ["--json", "simulate-loss"].iter().chain(ids).copied().collect();
        volume.cairn(&words).ok().json()
    };
    let one = loss(&["b"]);
    assert_eq!((&one["lost"]["contents"], &one["below_min"]["contents"]), (&0.into(), &0.into()));
    assert_eq!(one["heal"]["backends"][0]["id"], "c", "{one}");
    assert_eq!(one["heal"]["copies"], one["below_target"]["contents"]);

    let both = loss(&["local", "b", "b"]);
    let lost = both["lost"]["contents"].as_u64().unwrap();
    assert_eq!(lost, FILES as u64 + 1, "{both}");

    let here = loss(&["local"]);
    let alone = loss(&["local"])["paths"].to_string();
    if here["lost"]["contents"] == 1 {
        assert!(alone.contains("/alone"), "{alone}");
    }
    assert_eq!(here["heal"]["not_measured"], serde_json::json!(["local"]), "{here}");

    let told = volume.cairn(&["simulate-loss", "local", "b"]).ok().stdout;
    assert!(
        told.contains("Without b, local, 13 files") && told.contains("would be lost"),
        "{told}"
    );
    assert!(told.contains("/f0"), "{told}");
    volume.cairn(&["simulate-loss", "nowhere"]).fails(3, &["there is no backend `nowhere`"]);
    assert!(settled(&volume), "simulate-loss should change nothing");
    mount.umount().ok();
}

/// Writes `count` files of 100 kB each.
fn write_large(mount: &Mount<'_>, folder: &str, count: usize) {
    fs::create_dir_all(mount.path(folder)).unwrap();
    for n in 0..count {
        let data: Vec<u8> =
            (0..25_000u32).flat_map(|i| (i * 31 + n as u32).to_le_bytes()).collect();
        fs::write(mount.path(&format!("{folder}/{n}")), data).unwrap();
    }
}

#[test]
fn copies_migrate_from_one_backend_to_another_and_stay_there() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c", "d"], "min=1,target=2,max=3,prefer=b");
    let mount = volume.mount();
    write(&mount, 0);
    fs::create_dir(mount.path("sub")).unwrap();
    fs::write(mount.path("sub/inner"), "inner").unwrap();
    wait_until("all replicas are verified", || settled(&volume));
    assert_eq!(copies_at(&volume, "b"), FILES as u64 + 1);

    let dry = volume.cairn(&["--json", "migrate", "b", "d", "--dry-run"]).ok().json();
    assert_eq!((&dry["left"], &dry["dry_run"]), (&(FILES + 1).into(), &true.into()), "{dry}");
    assert_eq!(copies_at(&volume, "b"), FILES as u64 + 1, "a dry run moved something");

    let sub = mount.text("sub");
    let done = world.cairn(&["--json", "migrate", "b", "c", "--path", &sub, "--wait"]).ok().json();
    assert_eq!((&done["done"], &done["moved"]), (&true.into(), &1.into()), "{done}");
    assert_eq!((copies_at(&volume, "b"), copies_at(&volume, "c")), (FILES as u64, 1));

    let done = volume.cairn(&["--json", "migrate", "b", "d", "--wait"]).ok().json();
    assert_eq!(&done["left"], 0, "{done}");
    assert_eq!((copies_at(&volume, "b"), copies_at(&volume, "d")), (0, FILES as u64));

    // A replica that has no other destination stays, and the command reports it.
    volume.cairn(&["policy", "set", "min=1,target=4,max=4"]).ok();
    volume.cairn(&["heal", "--wait"]).ok();
    volume.cairn(&["migrate", "d", "c", "--wait"]).fails(4, &["fewer copies than its target"]);

    mount.umount().ok();
    let mount = volume.mount();
    volume.cairn(&["heal", "--wait"]).ok();
    assert_eq!(copies_at(&volume, "d"), FILES as u64 + 1);
    volume.cairn(&["migrate", "d", "d"]).fails(2, &["the same backend"]);
    volume.cairn(&["migrate", "d", "c", "--stop"]).fails(3, &["no `", "is in progress"]);
    all_read(&mount, FILES);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn replacement_resumes_after_kill() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    let mount = volume.mount();
    write(&mount, 0);
    write_large(&mount, "large", 10);
    fs::write(mount.path("largest"), Random::new(1).bytes(24 << 20)).unwrap();
    wait_until("all replicas are verified", || settled(&volume));
    let new = world.backend_url("new");
    // Each mount sends its first batch of 4 MiB at once, whatever the limit. The largest file takes
    // several batches, so the job cannot finish until the limit is lifted below.
    let slow = format!("{new}&bandwidth=20kB");
    let begun = volume.cairn(&["--json", "backend", "replace", "b", &slow]).ok().json();
    assert_eq!((&begun["kind"], &begun["to"]), (&"replace".into(), &"new".into()), "{begun}");

    volume.cairn(&["backend", "remove", "b"]).fails(5, &["being moved"]);
    volume.cairn(&["migrate", "c", "b"]).fails(5, &["in progress", "--stop"]);
    wait_until("the new backend has some replicas", || copies_at(&volume, "new") > 0);
    mount.kill();
    let mount = volume.mount();
    let status = volume.status();
    assert_eq!(status["moves"][0]["what"], "replace b new", "{status}");

    let mut waiter = world.command(env!("CARGO_BIN_EXE_cairn"));
    waiter.args(["backend", "replace", "b", "--wait", "--volume", &volume.text()]);
    let log = world.path("waiter.log");
    let mut waiter = waiter.stderr(fs::File::create(&log).unwrap()).spawn().unwrap();
    // Only a line of progress shows that the daemon has found the job, which may then end.
    wait_until("the command reports progress", || fs::metadata(&log).unwrap().len() > 0);

    volume.cairn(&["backend", "set", "new", "bandwidth="]).ok();
    assert!(waiter.wait().unwrap().success(), "{}", fs::read_to_string(&log).unwrap());
    assert_eq!(volume.status()["moves"], serde_json::json!([]));

    let list = volume.cairn(&["backend", "list"]).ok().stdout;
    assert!(!list.contains("file://") || !list.contains("/b?"), "{list}");
    assert_eq!(copies_at(&volume, "new"), FILES as u64 + 11);
    assert_eq!(volume.status()["pins"]["at_target"], FILES + 11);
    all_read(&mount, FILES);
    mount.umount().ok();

    // The new backend has both the data and the metadata.
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &new, "--volume", &volume.text()]).ok();
    let mount = volume.mount();
    all_read(&mount, FILES);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn dead_backend_is_replaced_and_replacement_cancellable() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    set(&volume, "grace_s = 900", "grace_s = 1");
    let mount = volume.mount();
    write(&mount, 0);
    wait_until("all replicas are verified", || settled(&volume));
    let other = world.backend_url("other");
    // The pause keeps the replacement from finishing before it is cancelled.
    volume.cairn(&["queue", "pause"]).ok();
    volume.cairn(&["backend", "replace", "c", &other]).ok();
    volume.cairn(&["backend", "replace", "c", "--stop"]).ok();
    volume.cairn(&["queue", "resume"]).ok();
    assert_eq!(backend(&volume, "c")["draining"], false);

    volume.cairn(&["backend", "replace", "c", "--stop"]).fails(3, &["not being replaced"]);
    fs::remove_dir_all(world.path("b")).unwrap();
    let new = world.backend_url("new");
    let done = volume.cairn(&["--json", "backend", "replace", "b", &new, "--wait"]).ok().json();
    assert_eq!(done["done"], true, "{done}");
    assert_eq!(backend(&volume, "b"), Value::Null);
    assert_eq!(volume.status()["pins"]["at_target"], FILES);
    all_read(&mount, FILES);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn rebalance_spreads_copies_evenly() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=2,max=3");
    let place = |name: &str| format!("{}&capacity=10MB&complete=0", world.backend_url(name));
    volume.cairn(&["backend", "add", &place("b")]).ok();
    let mount = volume.mount();
    write_large(&mount, "large", 40);
    wait_until("all replicas are verified", || settled(&volume));
    volume.cairn(&["backend", "add", &place("c")]).ok();
    assert_eq!((copies_at(&volume, "b"), copies_at(&volume, "c")), (40, 0));

    let dry = volume.cairn(&["--json", "backend", "rebalance", "--dry-run"]).ok().json();
    let moves = dry["left"].as_u64().unwrap();
    assert!((15..=20).contains(&moves), "{dry}");

    let done = volume.cairn(&["--json", "backend", "rebalance", "--wait"]).ok().json();
    assert_eq!(done["done"], true, "{done}");

    let b = copies_at(&volume, "b");
    let c = copies_at(&volume, "c");
    assert!(b + c == 40 && (17..=23).contains(&c), "b has {b} replicas and c has {c}");

    // The backends are balanced, so a second run moves nothing.
    let again = volume.cairn(&["--json", "backend", "rebalance", "--wait"]).ok().json();
    assert_eq!(again["moved"], 0, "{again}");
    assert_eq!(volume.status()["pins"]["at_target"], 40);
    mount.umount().ok();
    volume.cairn(&["backend", "rebalance", "--wait"]).ok();
    volume.cairn(&["fsck"]).ok();
}

/// Returns the files under `dir` with their inode numbers, which change if a block is uploaded
/// again.
fn inodes(dir: &Path) -> BTreeSet<(String, u64)> {
    use std::os::unix::fs::MetadataExt;
    tree(dir).into_iter().map(|path| (path.clone(), fs::metadata(&path).unwrap().ino())).collect()
}

#[test]
fn existing_blocks_are_adopted_without_upload() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,max=3,prefer=b");
    let mount = volume.mount();

    // Otherwise a loaded machine could briefly find `b` slow and place some replicas elsewhere.
    volume.cairn(&["backend", "read-only", "c"]).ok();
    write(&mount, 0);
    write_large(&mount, "large", 3);

    // Files large enough to have internal nodes.
    fs::write(mount.path("long"), vec![7u8; 3 << 20]).unwrap();
    fs::write(
        mount.path("long-2"),
        (0..3u32 << 18).flat_map(u32::to_le_bytes).collect::<Vec<u8>>(),
    )
    .unwrap();

    wait_until("all replicas are verified", || settled(&volume));
    let all = FILES as u64 + 5;
    let files = copies_at(&volume, "b");
    assert_eq!(files, all);
    volume.cairn(&["backend", "read-only", "c", "--off"]).ok();
    // Remove the backend from the volume and delete the pack of `long`.
    volume.cairn(&["backend", "remove", "b", "--force"]).ok();
    wait_until("c has all files, verified", || settled(&volume) && copies_at(&volume, "c") == all);

    let lost = find_stored(&world.path("b"), &vec![7u8; 1 << 20]).unwrap();
    fs::remove_file(lost.path).unwrap();
    volume.cairn(&["backend", "read-only", "c"]).ok();
    let stored = || (inodes(&world.path("b/blocks")), data_files(&world.path("b"), 0));
    let before = stored();
    let url = format!("{}&read_only=1", world.backend_url("b"));
    volume.cairn(&["backend", "add", &url]).ok();
    assert_eq!(copies_at(&volume, "b"), 0);

    let dry = volume.cairn(&["--json", "backend", "import", "b", "--dry-run"]).ok().json();
    assert_eq!(dry["adopted"], files - 1, "{dry}");
    assert_eq!(copies_at(&volume, "b"), 0, "a dry run changed something");

    let done = volume.cairn(&["--json", "backend", "import", "b"]).ok().json();
    assert_eq!(done["adopted"], files - 1, "{done}");
    assert_eq!(copies_at(&volume, "b"), files - 1);
    wait_until("all replicas are verified", || settled(&volume));
    let again = volume.cairn(&["--json", "backend", "import", "b"]).ok().json();
    assert_eq!((&again["known"], &again["adopted"]), (&(files - 1).into(), &0.into()), "{again}");
    assert_eq!(stored(), before, "the import should upload nothing");
    all_read(&mount, FILES);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn adoption_accepts_only_valid_blocks() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=1,max=3");
    let mount = volume.mount();
    write(&mount, 0);
    volume.cairn(&["sync"]).ok();

    let folder = world.make_dir("folder");
    let cid = |name: &str| {
        let told = world.cairn(&["cid", &mount.text(name)]).ok().stdout;
        told.split_whitespace().next().unwrap().to_owned()
    };
    for n in 0..4 {
        let name = format!("f{n}");
        let bytes = if n == 3 { b"wrong".to_vec() } else { fs::read(mount.path(&name)).unwrap() };
        fs::write(folder.join(cid(&name)), bytes).unwrap();
    }

    fs::write(folder.join("some.car"), "x").unwrap();
    write_large(&mount, "archived", 1);
    volume.cairn(&["sync"]).ok();
    let archive = folder.join("archived.car");
    world.cairn(&["export", &mount.text("archived"), "-o", archive.to_str().unwrap()]).ok();
    let from = folder.to_str().unwrap();
    let done = volume.cairn(&["backend", "import", "b", "--from", from]).fails(6, &["some.car"]);
    assert_eq!(copies_at(&volume, "b"), 4, "{}", done.stdout);

    wait_until("all replicas are verified", || settled(&volume));
    volume.cairn(&["backend", "import", "b", "--from", "/nowhere"]).fails(3, &["/nowhere"]);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

fn alarms(volume: &Volume<'_>) -> String {
    volume.status()["alarms"].to_string()
}

#[test]
fn hard_limit_stops_uploads_but_soft_alarm_does_not() {
    let world = World::mountable();
    let volume = world.volume(&["c"], "min=1,target=2,max=3,prefer=b");
    let b = format!("{}&stop=250kB&alarm=150kB", world.backend_url("b"));
    volume.cairn(&["backend", "add", &b]).ok();
    set(&volume, "alarm_bytes = \"50GB\"", "alarm_bytes = \"500kB\"");
    // Usage must be updated immediately, without waiting for a probe.
    set(&volume, "retry_interval_s = 5", "retry_interval_s = 3600");

    let mount = volume.mount();
    for folder in ["1", "2", "3", "4"] {
        write_large(&mount, folder, 1);
        volume.cairn(&["sync"]).ok();
    }

    write_large(&mount, "more", 2);
    wait_until("all replicas are verified", || settled(&volume));
    assert_eq!(volume.status()["pins"]["at_target"], 2, "identical files should share one pin");

    for n in 0..5u32 {
        let data: Vec<u8> = (0..25_000u32).flat_map(|i| (i * 7 + n).to_le_bytes()).collect();
        fs::write(mount.path(&format!("n{n}")), data).unwrap();
        volume.cairn(&["sync"]).ok();
    }

    wait_until("all replicas are verified", || settled(&volume));
    let there = backend(&volume, "b");
    assert_eq!(
        (&there["stopped"], &there["stop_bytes"]),
        (&true.into(), &250_000.into()),
        "{there}"
    );
    assert_eq!(volume.status()["pins"]["at_target"], 7);
    assert!((2..=4).contains(&copies_at(&volume, "b")), "{there}");
    assert!(copies_at(&volume, "c") >= 3);

    let told = world.cairn(&["policy", "explain", &mount.text("n4")]).ok().stdout;
    assert!(told.contains("above its stop threshold"), "{told}");
    wait_until("the alarms are raised", || {
        let alarms = alarms(&volume);
        alarms.contains("it accepts no new copies") && alarms.contains("writes continue")
    });
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn monthly_usage_costs_survive_remount() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=2,max=3");
    let url = format!("{}&price_gb_out=1000&price_request=0.001", world.backend_url("b"));
    volume.cairn(&["backend", "add", &url]).ok();
    set(&volume, "cost_ceiling = \"\"", "cost_ceiling = \"0.01\"");
    let mount = volume.mount();
    write_large(&mount, "large", 1);
    wait_until("the replica is stored and verified", || {
        settled(&volume) && copies_at(&volume, "b") == 1
    });

    let month = |volume: &Volume<'_>| volume.status()["backends"][1]["month"].clone();
    wait_until("reads are counted", || month(&volume)["read_bytes"].as_u64() >= Some(100_000));
    let before = month(&volume);
    assert!(before["requests"].as_u64() > Some(2), "{before}");
    wait_until("the cost alarm is raised", || {
        alarms(&volume).contains("for reads and requests so far")
    });

    let capacity = volume.status()["capacity"].clone();
    let money = |key: &str| capacity[key].as_str().unwrap().parse::<f64>().unwrap();
    assert!(money("spent_this_month") > 0.1, "{capacity}");
    assert!(money("cost_forecast") >= money("spent_this_month"), "{capacity}");

    let file = mount.text("large/0");
    let told = world.cairn(&["--json", "policy", "explain", &file]).ok().json();
    assert_eq!((&told["cost"]["ceiling"], &told["cost"]["above"]), (&"0.01".into(), &true.into()));
    // The replica is created despite the cost ceiling.
    assert_eq!(told["copies"], serde_json::json!([2, 2]), "{told}");

    mount.umount().ok();
    let mount = volume.mount();
    let after = month(&volume);
    for key in ["read_bytes", "requests"] {
        assert!(after[key].as_u64() >= before[key].as_u64(), "{before} {after}");
    }
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn cost_ceiling_prefers_cheaper_backends_and_alarms() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=2,max=3,prefer=b");
    for (name, price) in [("b", "1000"), ("c", "1")] {
        let url = format!("{}&price_gb_month={price}", world.backend_url(name));
        volume.cairn(&["backend", "add", &url]).ok();
    }

    set(&volume, "cost_ceiling = \"\"", "cost_ceiling = \"0.15\"");
    let mount = volume.mount();
    write_large(&mount, "large", 2);
    wait_until("both files are replicated", || {
        settled(&volume) && copies_at(&volume, "b") + copies_at(&volume, "c") == 2
    });
    let first = copies_at(&volume, "b");
    assert!(first > 0, "the preferred backend should be used below the ceiling");

    if first == 1 {
        fs::write(mount.path("one-more"), vec![5u8; 100_000]).unwrap();
    }

    wait_until("the cost alarm is raised", || alarms(&volume).contains("cost_ceiling is 0.15"));
    let capacity = volume.status()["capacity"].clone();
    assert_eq!(capacity["cost_ceiling"], "0.15", "{capacity}");

    let dear = copies_at(&volume, "b");
    write(&mount, 0);
    wait_until("all files are replicated", || settled(&volume));
    assert_eq!(
        copies_at(&volume, "b"),
        dear,
        "the more expensive backend should get no new replicas"
    );

    // Replicas that the policy requires are created despite the ceiling.
    volume.cairn(&["policy", "set", "min=3,target=3,max=3"]).ok();
    volume.cairn(&["heal", "--wait"]).ok();
    assert!(copies_at(&volume, "b") > dear);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}
