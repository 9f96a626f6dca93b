//! Tests of the restore points before bursts, and of what a restore gives back.

use std::fs;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use rustix::fs::inotify;
use serde_json::Value;

use crate::support::{Mount, Volume, World, difference, make_tree, snapshot, wait_until};

fn json(volume: &Volume<'_>, words: &[&str]) -> Value {
    volume.cairn(&[&["--json"], words].concat()).ok().json()
}

/// Takes a scheduled snapshot, and returns its name.
fn point(volume: &Volume<'_>) -> String {
    let add = "schedule add point snapshot --every 1d --at 03:00 --replace";
    volume.cairn(&add.split(' ').collect::<Vec<_>>()).ok();
    json(volume, &["schedule", "run", "point"])["detail"].as_str().unwrap().to_owned()
}

fn write_numbered(mount: &Mount<'_>, dir: &str, count: usize) {
    fs::create_dir_all(mount.path(dir)).unwrap();
    (0..count).for_each(|n| fs::write(mount.path(&format!("{dir}/{n}")), n.to_string()).unwrap());
}

#[test]
fn tree_that_is_deleted_at_once_returns_whole() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    make_tree(&world.path("source"));
    world.run_ok("cp", &["-aT", &world.text("source"), &mount.text("tree")]);

    let mut open = fs::File::create(mount.path("tree/open")).unwrap();
    open.write_all(b"never synced").unwrap();
    let expected = snapshot(&mount.path("tree"));
    fs::remove_dir_all(mount.path("tree")).unwrap();
    drop(open);
    world.cairn(&["restore", &mount.text("tree")]).ok();
    assert_eq!(difference(&expected, &snapshot(&mount.path("tree"))), [""; 0]);
    volume.cairn(&["fsck", "--deep"]).ok();
}

#[test]
fn new_files_return_although_another_deletion_came_first() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    // No pause of the test then counts as a quiet time.
    volume.cairn(&["config", "set", "restore_points.quiet_s=1h"]).ok();

    let mount = volume.mount();
    write_numbered(&mount, "tree/old", 4);
    fs::remove_file(mount.path("tree/old/0")).unwrap();
    write_numbered(&mount, "tree/new", 10);
    let expected = snapshot(&mount.path("tree"));
    fs::remove_dir_all(mount.path("tree")).unwrap();
    volume.cairn(&["restore", "tree"]).ok();
    assert_eq!(difference(&expected, &snapshot(&mount.path("tree"))), [""; 0]);
}

#[test]
fn overwriting_in_place_starts_a_burst() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    volume.cairn(&["config", "set", "restore_points.quiet_s=1h"]).ok();
    let mount = volume.mount();
    write_numbered(&mount, "tree", 1);
    world.run_ok("touch", &["-d", "yesterday", &mount.text("tree/0")]);
    fs::File::options().write(true).open(mount.path("tree/0")).unwrap().write_all(b"x").unwrap();
    volume.cairn(&["restore", "tree/0", "--at", "auto-1"]).ok();
    assert_eq!(fs::read(mount.path("tree/0")).unwrap(), b"0");
}

#[test]
fn each_mass_change_is_reported_and_no_restore() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    // A point in the middle of a change would get a warning of its own.
    volume.disable_burst_points();

    let mount = volume.mount();
    let warnings = || volume.cairn(&["events", "--kind", "mass_change"]).ok().stdout;
    for dir in ["first", "second"] {
        write_numbered(&mount, dir, 40);
        let name = point(&volume);
        (0..40).for_each(|n| fs::write(mount.path(&format!("{dir}/{n}")), "encrypted").unwrap());
        wait_until("the change is reported", || warnings().contains(&format!("--at {name}")));
        volume.cairn(&["restore", dir, "--at", &name]).ok();
    }
    assert_eq!(warnings().matches("--at ").count(), 2);
}

#[test]
fn each_printed_time_selects_its_own_point() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    for version in 0..6 {
        fs::write(mount.path("file"), version.to_string()).unwrap();
        point(&volume);
    }

    let listed = volume.cairn(&["versions", "file"]).ok().stdout;
    let lines: Vec<&str> = listed.lines().filter(|line| line.starts_with("point-")).collect();
    assert_eq!(lines.len(), 5, "the last version is listed as the current one:\n{listed}");

    for (version, line) in lines.into_iter().enumerate() {
        let time = line.split_whitespace().skip(1).take(3).collect::<Vec<_>>().join(" ");
        let copy = format!("copy-{version}");
        volume.cairn(&["restore", "file", "--at", &time, "--to", &copy]).ok();
        assert_eq!(fs::read_to_string(mount.path(&copy)).unwrap(), version.to_string(), "{listed}");
    }
}

#[test]
fn restore_skips_a_point_from_the_middle_of_a_deletion() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    write_numbered(&mount, "thesis/drafts", 10);
    point(&volume);
    (0..4).for_each(|n| fs::remove_file(mount.path(&format!("thesis/drafts/{n}"))).unwrap());
    point(&volume);
    fs::remove_dir_all(mount.path("thesis")).unwrap();
    assert_eq!(json(&volume, &["restore", "thesis"])["files"], 10);
}

#[test]
fn restore_skips_several_points_of_one_half_deleted_tree() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    write_numbered(&mount, "thesis/drafts", 10);
    let expected = snapshot(&mount.path("thesis"));
    point(&volume);

    (0..4).for_each(|n| fs::remove_file(mount.path(&format!("thesis/drafts/{n}"))).unwrap());
    for elsewhere in ["one", "two"] {
        fs::write(mount.path(elsewhere), elsewhere).unwrap();
        point(&volume);
    }
    fs::remove_dir_all(mount.path("thesis")).unwrap();

    volume.cairn(&["restore", "thesis"]).ok();
    assert_eq!(difference(&expected, &snapshot(&mount.path("thesis"))), [""; 0]);
}

#[test]
fn mass_change_is_reported_with_the_command_that_undoes_it() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    write_numbered(&mount, "docs", 40);

    // The volume's coming to rest is enough for a point.
    wait_until("a point has all files", || {
        let points = fs::read_dir(mount.path(".restore-points")).into_iter().flatten();
        points
            .flatten()
            .any(|point| fs::read(point.path().join("docs/39")).is_ok_and(|data| data == b"39"))
    });

    let expected = snapshot(&mount.path("docs"));
    for n in 0..40 {
        let file = fs::File::options().write(true).open(mount.path(&format!("docs/{n}")));
        file.unwrap().write_all(b"encrypted").unwrap();
    }

    let mut command = None;
    wait_until("the change is reported", || {
        let events = volume.cairn(&["events", "--kind", "mass_change"]).ok().stdout;
        let line = events.lines().find(|line| line.contains("mass_change"));
        command = line.and_then(|line| Some(line.split_once("run: cairn ")?.1.to_owned()));
        command.is_some()
    });

    world.cairn(&command.unwrap().split_whitespace().collect::<Vec<_>>()).ok();
    assert_eq!(difference(&expected, &snapshot(&mount.path("docs"))), [""; 0]);
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    assert!(fs::read_dir(mount.path(".restore-points")).into_iter().flatten().count() <= 1);
}

#[test]
fn points_can_be_browsed_and_restored_outside_the_volume() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    // `by-time` is to list only the point that has the whole tree.
    volume.disable_burst_points();
    let mount = volume.mount();
    make_tree(&world.path("source"));
    fs::create_dir(world.path("source/wide")).unwrap();
    (0..700).for_each(|n| fs::write(world.path(&format!("source/wide/{n}")), "").unwrap());
    world.run_ok("cp", &["-aT", &world.text("source"), &mount.text("tree")]);
    let name = point(&volume);
    let cid = world.cairn(&["cid", &mount.text("tree")]).ok().stdout;
    fs::remove_dir_all(mount.path("tree")).unwrap();

    let expected = snapshot(&world.path("source"));
    let old = mount.path(".restore-points").join(&name);
    assert_eq!(difference(&expected, &snapshot(&old.join("tree"))), [""; 0]);
    let old_cid = world.cairn(&["cid", old.join("tree").to_str().unwrap()]).ok().stdout;
    assert_eq!(old_cid.split_whitespace().next(), cid.split_whitespace().next());
    let refused = fs::write(old.join("new"), "").unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    assert_eq!(fs::read_dir(&mount.at).unwrap().count(), 0);
    assert_eq!(fs::metadata(mount.path(".restore-points")).unwrap().mode() & 0o777, 0o500);

    let by_time = mount.path(".restore-points/by-time");
    assert_eq!(fs::metadata(&by_time).unwrap().mode() & 0o777, 0o500);
    let dated = fs::read_dir(&by_time).unwrap().next().unwrap().unwrap();
    let time = dated.file_name().into_string().unwrap();
    jiff::civil::DateTime::strptime("@GMT-%Y.%m.%d-%H.%M.%S", time).unwrap();
    assert_eq!(difference(&expected, &snapshot(&dated.path().join("tree"))), [""; 0]);

    let restore = ["restore", &mount.text("tree"), "--to", "outside"];
    world.cairn(&restore).ok();
    assert_eq!(difference(&expected, &snapshot(&world.path("outside"))), [""; 0]);
    world.cairn(&restore).fails(2, &["already exists"]);
    volume.cairn(&["snapshot", "rm", &name]).ok();
    assert!(!old.exists());
}

#[test]
fn watchers_see_restored_files() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    write_numbered(&mount, "dir", 2);
    let name = point(&volume);
    fs::write(mount.path("dir/0"), "changed").unwrap();
    fs::remove_file(mount.path("dir/1")).unwrap();
    let watch = inotify::init(inotify::CreateFlags::NONBLOCK).unwrap();
    inotify::add_watch(&watch, mount.path("dir"), inotify::WatchFlags::MOVED_TO).unwrap();

    volume.cairn(&["restore", "dir", "--at", &name]).ok();
    volume.cairn(&["restore", "dir/1", "--at", &name, "--to", "dir/copy"]).ok();
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut names = Vec::new();
    let mut events = inotify::Reader::new(&watch, &mut buffer);
    while let Ok(event) = events.next() {
        names.push(event.file_name().unwrap().to_str().unwrap().to_owned());
    }
    assert_eq!(names, ["0", "1", "copy"]);
}

#[test]
fn restored_files_keep_their_policy_and_attributes() {
    let world = World::mountable();
    let volume = world.volume(&["b", "open"], "min=2,target=3");
    // One file is to be known only to the trash.
    volume.disable_burst_points();

    let mount = volume.mount();
    let policy = |path: &str| {
        world.run_ok("getfattr", &["--only-values", "-n", "user.cairn.policy", &mount.text(path)])
    };
    for dir in ["saved", "brief"] {
        fs::create_dir(mount.path(dir)).unwrap();
        fs::set_permissions(mount.path(dir), fs::Permissions::from_mode(0o751)).unwrap();
        world.cairn(&["policy", "set", "target=2,exclude=open", &mount.text(dir)]).ok();
    }

    fs::write(mount.path("saved/file"), "PRIVATE saved").unwrap();
    world.run_ok("setfattr", &["-n", "user.note", "-v", "kept", &mount.text("saved/file")]);
    let name = point(&volume);
    let expected = snapshot(&mount.path("saved"));

    world.cairn(&["policy", "set", "target=2,exclude=open,prefer=b", &mount.text("saved")]).ok();
    volume.cairn(&["restore", "saved", "--at", &name]).ok();
    assert_eq!(policy("saved"), policy("brief"));

    // Content pinned by a snapshot is not in the trash. The restore has left an automatic point.
    volume.cairn(&["snapshot", "rm", &name]).ok();

    // No restore point knows this one.
    fs::create_dir(mount.path("brief/below")).unwrap();
    fs::write(mount.path("brief/below/file"), "PRIVATE brief").unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();
    for dir in ["saved", "brief"] {
        fs::remove_dir_all(mount.path(dir)).unwrap();
    }

    volume.cairn(&["trash", "restore", "saved"]).ok();
    volume.cairn(&["trash", "restore", "brief/below/file", "from-trash"]).ok();
    assert_eq!(difference(&expected, &snapshot(&mount.path("saved"))), [""; 0]);
    assert_eq!(fs::metadata(mount.path("saved")).unwrap().mode() & 0o777, 0o751);
    assert!(
        policy("saved/file").contains("exclude=open")
            && policy("from-trash").contains("exclude=open")
    );

    volume.cairn(&["restore", "saved/file", "--at", &point(&volume), "--to", "moved"]).ok();
    assert!(policy("moved").contains("exclude=open"));
    volume.cairn(&["sync"]).ok();
    assert_eq!(world.run_ok("sh", &["-c", "grep -rla PRIVATE open; true"]), "");
}
