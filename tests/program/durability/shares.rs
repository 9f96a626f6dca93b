//! Tests that no backend stops getting every file unnoticed, and that no disk counts twice.

use std::fs;
use std::path::PathBuf;

use crate::support::{
    Mount, Random, Volume, World, cannot_run, detach, require_programs, wait_until,
};

fn write_files(mount: &Mount<'_>) {
    for number in 0..20 {
        fs::write(mount.path(&format!("file {number}")), format!("{number:1000}")).unwrap();
    }
}

fn await_all_complete(volume: &Volume<'_>, count: usize) {
    wait_until("every backend is complete", || {
        let status = volume.status();
        let backends = status["safety"]["backends"].as_array().unwrap();
        backends.iter().filter(|backend| backend["complete"] == true).count() == count
    });
}

#[test]
fn backends_of_an_adopted_folder_are_complete_unless_the_user_objects() {
    let world = World::mountable();
    fs::write(world.make_dir("photos").join("old"), "old").unwrap();
    let volume = world.folder("volume");
    let disk = world.backend_url("disk");
    volume.cairn(&["adopt", &world.text("photos"), "--backend", &disk, "--yes"]).ok();
    let mount = Mount::adopted(&volume, world.path("photos"));
    let added = volume.cairn(&["backend", "add", &world.backend_url("bucket")]).ok();
    assert!(!added.stderr.contains("every file"), "{added:?}");
    write_files(&mount);
    await_all_complete(&volume, 2);
    mount.umount().ok();

    // The rule belongs to the volume, so a recovery brings it back.
    let (recovered, _) = world.recover("bucket", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    recovered.cairn(&["backend", "add", &world.backend_url("third")]).ok();
    let share = format!("{}&complete=0", world.backend_url("share"));
    assert!(recovered.cairn(&["backend", "add", &share]).ok().stderr.contains("every file"));
    fs::write(mount.path("new"), "new").unwrap();
    await_all_complete(&recovered, 3);
    assert_eq!(recovered.status()["safety"]["notes"], serde_json::Value::Null);
}

#[test]
fn each_command_that_makes_a_share_says_so() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    write_files(&mount);
    let warns = |words: &[&str]| volume.cairn(words).ok().stderr.contains("complete=1");

    assert!(!warns(&["policy", "set", "strategy=cost"]));
    assert!(warns(&["backend", "add", &world.backend_url("c")]));
    let status = volume.cairn(&["status"]).ok().stdout;
    assert!(status.contains("\"b\", \"c\" do not get every file"), "{status}");
    assert!(!warns(&["policy", "set", "target=3"]));
    await_all_complete(&volume, 2);
    assert_eq!(volume.status()["safety"]["notes"], serde_json::Value::Null);

    assert!(!warns(&["backend", "set", "c", "complete=1"]));
    assert!(warns(&["policy", "set", "target=2"]));
    assert!(warns(&["backend", "set", "c", "complete=0"]));
}

fn server_url(world: &World) -> String {
    format!("{}&host=far", world.backend_url("far"))
}

/// Returns the number of files of which the backend `id` has a copy.
fn files_on(volume: &Volume<'_>, id: &str) -> u64 {
    let status = volume.status();
    let mut backends = status["safety"]["backends"].as_array().unwrap().iter();
    backends.find(|backend| backend["id"] == id).unwrap()["files"].as_u64().unwrap()
}

fn await_ok(volume: &Volume<'_>) {
    wait_until("the state is ok", || volume.status()["state"] == "ok");
}

#[test]
fn further_backend_gets_every_file_until_max_forces_a_choice() {
    let world = World::mountable();
    let volume = world.volume(&["a", "b"], "");
    let mount = volume.mount();
    fs::write(mount.path("first"), "first").unwrap();
    volume.cairn(&["backend", "add", &world.backend_url("c")]).ok();
    write_files(&mount);
    await_all_complete(&volume, 3);
    mount.umount().ok();

    // The rule belongs to the volume, so a recovery brings it back.
    let (recovered, _) = world.recover("c", "recovered");
    let (mount, _) = recovered.mount_apart(&[]);
    fs::write(mount.path("new"), "new").unwrap();
    await_all_complete(&recovered, 3);
    recovered.cairn(&["backend", "add", &world.backend_url("d")]).ok();
    await_all_complete(&recovered, 4);

    recovered
        .cairn(&["backend", "add", &world.backend_url("e")])
        .fails(2, &["max=6", "complete=0"]);
    assert!(!world.path("e").exists());
    recovered.cairn(&["policy", "set", "max=6"]).ok();
    recovered.cairn(&["backend", "add", &world.backend_url("e")]).ok();
    await_all_complete(&recovered, 5);
}

#[test]
fn new_volume_with_three_backends_gives_each_every_file() {
    let world = World::mountable();
    let volume = world.volume(&["a", "b", "c"], "");
    let mount = volume.mount();
    write_files(&mount);
    await_all_complete(&volume, 3);
    mount.umount().ok();

    let mount = volume.mount();
    fs::write(mount.path("new"), "new").unwrap();
    await_all_complete(&volume, 3);
}

#[test]
fn unpinned_file_is_noted_and_reaches_no_new_backend() {
    let world = World::mountable();
    let volume = world.volume(&["a", "b"], "");
    let mount = volume.mount();
    fs::write(mount.path("kept"), "kept").unwrap();
    fs::create_dir(mount.path("scratch")).unwrap();
    volume.cairn(&["pin", "unpin", "scratch"]).ok();
    fs::write(mount.path("scratch/file"), "scratch").unwrap();

    volume.cairn(&["backend", "add", &server_url(&world)]).ok();
    volume.cairn(&["sync"]).ok();
    await_ok(&volume);
    assert_eq!(["a", "b", "far"].map(|id| files_on(&volume, id)), [1; 3]);
    let status = volume.cairn(&["status", "--check"]).ok().stdout;
    assert!(status.contains("1 file is unpinned"), "{status}");

    mount.umount().ok();
    let recovered = world.folder("recovered");
    let run = recovered.cairn(&["recover", "--from", &world.backend_url("a")]);
    let run = run.fails(6, &["/scratch/file", "no backend has 1 unpinned file"]);
    assert!(!run.stderr.contains("whole"), "{run:?}");
}

#[test]
fn whole_state_advances_past_files_that_rules_keep_off_the_backend() {
    let world = World::mountable();
    let volume = world.volume(&["a", "b"], "");
    volume.disable_burst_points();
    let mount = volume.mount();
    for folder in ["scratch", "private"] {
        fs::create_dir(mount.path(folder)).unwrap();
    }
    volume.cairn(&["pin", "unpin", "scratch"]).ok();
    volume.cairn(&["policy", "set", "target=2,exclude=a", "private"]).ok();

    // Each file is too large for the journal.
    let data = |seed| Random::new(seed).bytes(1_500_000);
    for (seed, name) in [(0, "loose"), (1, "scratch/one"), (2, "scratch/two"), (3, "private/key")] {
        fs::write(mount.path(name), data(seed)).unwrap();
    }
    let whole = || volume.status()["safety"]["backends"][0]["whole"].clone();
    wait_until("the backend has all that it is to get", || files_on(&volume, "a") == 1);
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["gc", "--run"]).ok();
    wait_until("the whole state is recorded", || whole()["omitted_files"] == 3);
    assert_eq!(whole()["waiting_files"], 0);

    // A later point lacks fewer files, but one of them is a file that the backend was to get.
    volume.cairn(&["queue", "pause", "--backend", "a"]).ok();
    fs::write(mount.path("pack"), data(4)).unwrap();
    for name in ["loose", "scratch/one", "scratch/two"] {
        fs::remove_file(mount.path(name)).unwrap();
    }
    volume.cairn(&["sync"]).may_fail();
    volume.cairn(&["gc", "--run"]).may_fail();
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.kill();
    fs::rename(world.path("b"), world.path("away")).unwrap();

    let recovered = world.folder("recovered");
    let run = recovered.cairn(&["--json", "recover", "--whole", "--from", &world.backend_url("a")]);
    let report = run.fails(4, &[]).json();
    assert_eq!(report["whole"]["files"], 4, "{report}");
    let (mount, _) = recovered.mount_apart(&["--read-only"]);
    assert!(fs::read(mount.path("loose")).unwrap() == data(0));
}

#[test]
fn pooled_volume_is_ok_only_with_every_file_off_the_machine() {
    let world = World::mountable();
    let urls = [world.backend_url("a"), world.backend_url("b"), server_url(&world)];
    let volume = world.volume_on(&urls, "prefer=a/b");
    let mount = volume.mount();
    volume.cairn(&["queue", "pause", "--backend", "far"]).ok();
    write_files(&mount);
    volume.cairn(&["sync"]).ok();
    wait_until("the missing copies are reported", || {
        let status = volume.status();
        status["summary"].as_str().unwrap().contains("20 files have no copy off this machine")
            && status["state"] == "degraded"
    });

    volume.cairn(&["pin", "replicate", "/", "--wait"]).fails(4, &[]);

    // These files are not older than the rule, so they need no command after a remount.
    mount.umount().ok();
    let mount = volume.mount();
    volume.cairn(&["queue", "resume", "--backend", "far"]).ok();
    await_ok(&volume);
    assert_eq!(files_on(&volume, "far"), 20);
    mount.umount().ok();

    let recovered = world.recover_without(&["a", "b"], "far", "recovered");
    let (mount, _) = recovered.mount_apart(&["--read-only"]);
    for number in 0..20 {
        let text = fs::read_to_string(mount.path(&format!("file {number}"))).unwrap();
        assert_eq!(text, format!("{number:1000}"));
    }
}

#[test]
fn server_with_complete_0_need_not_have_every_file() {
    let world = World::mountable();
    let server = format!("{}&complete=0", server_url(&world));
    let urls = [world.backend_url("a"), world.backend_url("b"), server];
    let volume = world.volume_on(&urls, "prefer=a/b");
    let mount = volume.mount();
    write_files(&mount);
    volume.cairn(&["sync"]).ok();
    await_ok(&volume);
    assert_eq!(files_on(&volume, "far"), 0);
}

#[test]
fn successor_of_a_complete_backend_is_complete() {
    let world = World::mountable();
    let urls = [world.backend_url("b"), format!("{}&complete=1", world.backend_url("old"))];
    let volume = world.volume_on(&urls, "min=2,target=2");
    let mount = volume.mount();
    volume.cairn(&["backend", "replace", "old", &world.backend_url("new"), "--wait"]).ok();
    write_files(&mount);
    await_all_complete(&volume, 1);
}

/// Is unmounted on drop.
struct Stacked(PathBuf);

impl Drop for Stacked {
    fn drop(&mut self) {
        detach(&self.0);
    }
}

#[test]
fn drained_backend_stays_drained_after_a_recovery() {
    let world = World::mountable();
    let volume = world.volume(&["old"], "min=2,target=2");
    let mount = volume.mount();
    fs::write(mount.path("first"), "first").unwrap();
    volume.cairn(&["backend", "add", &world.backend_url("new")]).ok();
    volume.cairn(&["backend", "drain", "old", "--wait"]).ok();
    mount.umount().ok();

    let recovered = world.recover_without(&[], "new", "recovered");
    let (mount, _) = recovered.mount_apart(&["--take-over"]);
    write_files(&mount);
    recovered.cairn(&["sync"]).ok();
    let status = recovered.status();
    let mut backends = status["safety"]["backends"].as_array().unwrap().iter();
    let new = backends.find(|backend| backend["id"] == "new").unwrap();
    assert_eq!(new["files"], status["pins"]["total"], "{status}");
}

#[test]
fn stacked_filesystem_is_no_second_disk() {
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root mounts overlays and loop images");
    }
    require_programs(&["mergerfs", "mkfs.ext4", "bindfs"]);

    for (command, is_seen_through) in [
        ("mergerfs -o minfreespace=1M $PWD/lower stacked", true),
        (
            "mount -t overlay -o lowerdir=$PWD/lower,upperdir=$PWD/upper,workdir=$PWD/work none stacked",
            true,
        ),
        ("mkfs.ext4 -q image 200M && mount -o loop image stacked", true),
        ("bindfs lower stacked", false),
    ] {
        let world = World::mountable();
        let stacked = Stacked(world.make_dir("stacked"));
        world.run_ok("sh", &["-c", &format!("mkdir lower upper work && {command}")]);
        let volume =
            world.volume_on(&[stacked.0.join("cairn").display().to_string()], "min=2,target=2");
        let mount = volume.mount();
        write_files(&mount);
        await_all_complete(&volume, 1);

        if is_seen_through {
            wait_until(command, || {
                volume.status()["summary"].as_str().unwrap().contains("same physical disk")
            });
            assert_eq!(volume.status()["state"], "degraded", "{command}");
        } else {
            wait_until(command, || volume.status()["state"] == "ok");
            assert!(volume.status()["safety"]["notes"][0].as_str().unwrap().contains("domain="));
        }
        mount.umount().ok();
    }
}
