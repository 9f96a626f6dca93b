//! Tests of `cairn schedule`.

use std::fs;

use serde_json::Value;

use crate::support::{Run, Volume, World, wait_until};

fn add(volume: &Volume<'_>, words: &str) -> Run {
    volume.cairn(&["schedule", "add"].into_iter().chain(words.split(' ')).collect::<Vec<_>>())
}

fn status(volume: &Volume<'_>, name: &str) -> Value {
    volume.cairn(&["--json", "schedule", "history", name]).ok().json()
}

fn results(volume: &Volume<'_>, name: &str) -> Vec<String> {
    let runs = status(volume, name)["history"].take();
    runs.as_array().unwrap().iter().map(|run| run["result"].as_str().unwrap().to_owned()).collect()
}

fn wait_for_result(volume: &Volume<'_>, name: &str, result: &str) {
    wait_until(&format!("{name} is {result}"), || {
        let status = status(volume, name);
        let last = status["history"].as_array().unwrap().last();
        status["running"].is_null() && last.is_some_and(|run| run["result"] == result)
    });
}

/// Runs a schedule, and returns its result and the name of its snapshot or backup.
fn run(volume: &Volume<'_>, name: &str) -> (String, String) {
    let run = volume.cairn(&["--json", "schedule", "run", name]).ok().json();
    (run["result"].as_str().unwrap().into(), run["detail"].as_str().unwrap().into())
}

fn names(list: &Value, key: &str) -> Vec<String> {
    list.as_array().unwrap().iter().map(|row| row[key].as_str().unwrap().to_owned()).collect()
}

fn alarms(volume: &Volume<'_>) -> Vec<String> {
    let alarms = volume.status()["alarms"].take();
    let all = names(&alarms, "alarm").into_iter().zip(names(&alarms, "subject"));
    all.map(|(kind, subject)| format!("{kind} {subject}"))
        .filter(|one| one.contains("schedule"))
        .collect()
}

#[test]
fn scheduled_snapshots_expire_and_survive_gc_and_disk_loss() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    // All points share one series of numbers.
    volume.disable_burst_points();
    let mount = volume.mount();
    fs::write(mount.path("file"), "0").unwrap();
    add(&volume, "hourly snapshot --every 1h --keep-last 2").ok();
    wait_for_result(&volume, "hourly", "ok");
    assert_eq!(run(&volume, "hourly"), ("skipped".into(), "hourly-1".into()));

    volume.cairn(&["snapshot", "hold", "hourly-1"]).ok();
    for text in ["1", "2", "3", "4"] {
        fs::write(mount.path("file"), text).unwrap();
        assert_eq!(run(&volume, "hourly").0, "ok");
    }

    let listed = volume.cairn(&["--json", "snapshot", "ls"]).ok().json();
    assert_eq!(names(&listed["snapshots"], "name"), ["hourly-1", "hourly-4", "hourly-5"]);
    assert_eq!(
        volume.cairn(&["--json", "snapshot", "show", "hourly-4"]).ok().json()["alone_bytes"],
        1
    );

    // The snapshots' contents move to a new backend like any file.
    fs::remove_file(mount.path("file")).unwrap();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    volume.cairn(&["backend", "replace", "b", &world.backend_url("c"), "--wait"]).ok();
    mount.umount().ok();
    for lost in [volume.dir.clone(), world.path("b")] {
        fs::remove_dir_all(lost).unwrap();
    }

    let recovered =
        volume.cairn(&["--json", "recover", "--from", &world.backend_url("c")]).ok().json();
    assert!(
        recovered["settings"]["not_restored"].to_string().contains("schedule hourly"),
        "{recovered}"
    );

    let mount = volume.mount();
    for (name, text) in [("hourly-1", "0"), ("hourly-4", "3"), ("hourly-5", "4")] {
        volume.cairn(&["restore", "file", "--at", name]).ok();
        assert_eq!(fs::read_to_string(mount.path("file")).unwrap(), text);
    }
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn scheduled_backups_skip_prune_and_catch_up() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let target = world.text("target");
    let backups = || {
        names(
            &world.cairn(&["--json", "backup", "ls", "--from", &target]).ok().json()["backups"],
            "id",
        )
    };
    fs::create_dir(mount.path("thesis")).unwrap();

    // Another directory's backup in the same target is not the schedule's to prune.
    (0..2).for_each(|_| drop(volume.cairn(&["backup", "create", "/", "--to", &target]).ok()));
    let mut expected = backups();
    add(&volume, &format!("nightly backup --every 1d --to {target} --path thesis --keep-last 1"))
        .ok();
    wait_for_result(&volume, "nightly", "ok");
    fs::write(mount.path("elsewhere"), "not in the backup").unwrap();
    assert_eq!(run(&volume, "nightly").0, "skipped");

    fs::write(mount.path("thesis/one"), "1").unwrap();
    expected.push(run(&volume, "nightly").1);
    assert_eq!(backups(), expected);

    // An unchanged tree is backed up again once its backup is gone.
    world.cairn(&["backup", "rm", &expected[2], "--from", &target]).ok();
    assert_eq!(run(&volume, "nightly").0, "ok");
    mount.umount().ok();

    // Moving the last run a week back stands for a week without a mount.
    let log = volume.dir.join("schedules.json");
    let mut stored: Value = serde_json::from_slice(&fs::read(&log).unwrap()).unwrap();
    let seconds = &mut stored["schedules"]["nightly"]["succeeded"]["seconds"];
    *seconds = (seconds.as_i64().unwrap() - 7 * 86_400).into();
    fs::write(&log, stored.to_string()).unwrap();
    assert!(status(&volume, "nightly")["problem"].as_str().unwrap().contains("overdue"));
    let _mount = volume.mount();
    wait_for_result(&volume, "nightly", "skipped");
    assert_eq!(results(&volume, "nightly"), ["ok", "skipped", "ok", "ok", "skipped"]);
    assert!(status(&volume, "nightly")["problem"].is_null());
}

#[test]
fn missing_disk_and_damage_raise_alarms_until_they_are_fixed() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let target = world.text("usb");
    let key = world.text("key");
    world.run_ok("age-keygen", &["-o", &key]);
    fs::write(mount.path("file"), "content").unwrap();
    add(&volume, &format!("usb backup --every 1d --to {target} --identity {key}")).ok();
    add(&volume, &format!("check verify --every 7d --from {target} --identity {key}")).ok();
    add(&volume, &format!("try drill --every 30d --at 03:00 --from {target} --identity {key}"))
        .ok();
    wait_for_result(&volume, "usb", "ok");
    assert_eq!((run(&volume, "check").0, run(&volume, "try").0), ("ok".into(), "ok".into()));

    // An unmounted disk leaves an empty directory, which must not become a new target.
    fs::rename(&target, world.path("unplugged")).unwrap();
    fs::create_dir(&target).unwrap();
    volume.cairn(&["schedule", "run", "usb"]).fails(3, &["no longer holds backups"]);
    assert_eq!(alarms(&volume), ["below_min schedule:usb"]);
    let shown = volume.cairn(&["status"]).ok().stdout;
    assert!(
        shown.contains("no longer holds backups") && shown.contains("cairn schedule run usb"),
        "{shown}"
    );
    fs::rename(world.path("unplugged"), &target).unwrap();
    assert_eq!((run(&volume, "usb").0, alarms(&volume)), ("skipped".into(), vec![]));

    let parts = fs::read_dir(world.path("usb/parts")).unwrap().map(|entry| entry.unwrap().path());
    parts
        .filter(|path| path.to_str().unwrap().contains("-data."))
        .for_each(|path| fs::write(path, "rot").unwrap());
    for name in ["check", "try"] {
        volume.cairn(&["schedule", "run", name]).fails(6, &["file"]);
    }
    assert_eq!(alarms(&volume), ["corrupt schedule:check", "corrupt schedule:try"]);
    assert_eq!(run(&volume, "usb").0, "ok", "an unchanged tree still repairs its target");
    assert_eq!(run(&volume, "try").0, "ok");
    volume.cairn(&["schedule", "rm", "check"]).ok();
    wait_until("the alarms are cleared", || alarms(&volume).is_empty());
}

#[test]
fn schedules_follow_edits_of_the_file() {
    let world = World::mountable();
    let volume = world.volume(&[], "min=1,target=1");
    let mount = volume.mount();
    let file = volume.dir.join("cairn.toml");
    let template = fs::read_to_string(&file).unwrap();
    let write =
        |entry: &str| fs::write(&file, format!("{template}\n[[schedules]]\n{entry}")).unwrap();
    write("name = \"often\"\ntask = \"Snapshot\"\n# mine\nevery = \"1s\"\nkeep_last = \"3\"\n");

    wait_for_result(&volume, "often", "skipped");
    fs::write(mount.path("file"), "text").unwrap();
    wait_until("the change is in a snapshot", || {
        results(&volume, "often").iter().filter(|r| *r == "ok").count() > 1
    });
    add(&volume, "often snapshot --every 2h").fails(2, &["already exists", "--replace"]);
    add(&volume, "often snapshot --every 2h --replace").ok();
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains("# mine\nevery = \"2h\"") && !text.contains("\nkeep_last"), "{text}");

    let own = mount.text("backups");
    for (words, cause) in [
        ("x backup --every 1d", "needs one"),
        (&format!("x backup --every 1d --to {own}"), "own mount"),
        ("x snapshot --every 90m --at 02:00", "whole days"),
        ("x snapshot --every 1d --path file", "no such setting"),
        ("x backup --every 1d --to /unused --path file", "not a directory"),
        ("x verify --every 1d --from /unused --identity /missing", "cannot read /missing"),
        ("auto snapshot --every 1d", "reserved"),
    ] {
        add(&volume, words).fails(2, &[cause]);
    }

    let mut with_variable = world.command(env!("CARGO_BIN_EXE_cairn"));
    with_variable.args(["schedule", "add", "x", "backup", "--every", "1d", "--to", "/unused"]);
    with_variable.arg(&mount.at).env("CAIRN_BACKUP_PASSPHRASE", "secret");
    crate::support::run(with_variable, std::time::Duration::from_mins(1))
        .fails(2, &["not be encrypted"]);
    assert_eq!(fs::read_to_string(&file).unwrap(), text);

    let line = template.lines().count() + 5;
    write("name = \"x\"\ntask = \"snapshot\"\nevery = 5\n");
    volume.cairn(&["schedule", "ls"]).fails(2, &[&format!("line {line}"), "every"]);
    fs::write(&file, template).unwrap();
}
