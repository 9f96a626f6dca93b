//! Tests of what `cairn status`, `sync`, `info`, `events` and `trash` tell the user.

use std::fs;
use std::time::UNIX_EPOCH;

use crate::support::{Volume, World, wait_until};

fn verdict(volume: &Volume<'_>) -> [String; 3] {
    let status = volume.status();
    ["state", "summary", "next_step"].map(|key| status[key].as_str().unwrap_or("").to_owned())
}

#[test]
fn verdict_names_the_cause_and_its_next_step_works() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "");
    volume.set(&["replication.probe_interval_s=1", "events.alarm_after_s=1"]);
    let mount = volume.mount();
    fs::write(mount.path("one"), "text").unwrap();
    fs::write(mount.path("same"), "text").unwrap();
    assert!(volume.cairn(&["sync"]).ok().stdout.starts_with("Synced the volume"));

    let [state, summary, next_step] = verdict(&volume);
    assert_eq!(state, "degraded");
    assert!(summary.starts_with("2 files have fewer copies than the policy's target"), "{summary}");
    assert!(summary.contains("No backend is left"), "{summary}");
    assert!(next_step.contains("`cairn policy set min=2,target=2 --volume "), "{next_step}");

    let text = volume.cairn(&["status"]).ok().stdout;
    assert!(text.starts_with("state       degraded\n") && text.contains("8 MiB steps"), "{text}");
    assert!(text.lines().count() <= 14 && !text.contains("memory"), "{text}");
    assert!(volume.cairn(&["status", "--verbose"]).ok().stdout.contains("memory"));
    volume.cairn(&["policy", "set", "min=2,target=2"]).ok();
    wait_until("the state is ok", || verdict(&volume)[0] == "ok");

    let spare = format!("{}&complete=0", world.backend_url("spare"));
    volume.cairn(&["backend", "add", &spare]).ok();
    volume.cairn(&["checkpoint", "--now"]).ok();
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    wait_until("the alarm is raised", || volume.alarm("b").is_some());
    let [state, summary, next_step] = verdict(&volume);
    assert_ne!(state, "ok");

    let effect = "2 files have only 1 reachable copy; new copies start in 1";
    assert!(
        summary.contains("\"b\" has been unreachable") && summary.contains(effect),
        "{summary}"
    );
    assert!(
        next_step.ends_with(&format!("run `cairn heal --volume {}`.", volume.text())),
        "{next_step}"
    );

    let detail = volume.alarm("b").unwrap()["detail"].as_str().unwrap().to_owned();
    assert!(detail.starts_with("Backend \"b\" has been unreachable for "), "{detail}");
    assert!(detail.contains(effect) && !detail.contains("os error"), "{detail}");

    for number in 0..12 {
        let name = format!("extra-{number}");
        volume.cairn(&["backend", "add", &world.backend_url(&name)]).ok();
        fs::rename(world.path(&name), world.path(&format!("{name}-unplugged"))).unwrap();
    }
    wait_until("all alarms are raised", || volume.status()["alarms"][12].is_object());
    let text = volume.cairn(&["status"]).ok().stdout;
    assert!(text.lines().count() <= 24 && text.contains("more: --verbose"), "{text}");
    assert!(volume.cairn(&["status", "--verbose"]).ok().stdout.matches("ALARM").count() >= 13);
}

#[test]
fn same_disk_backend_is_not_reported_as_queued() {
    let world = World::mountable();
    let volume = world.volume_on(&[world.text("b")], "");
    let mount = volume.mount();
    fs::write(mount.path("one"), "text").unwrap();
    let refused = volume
        .cairn(&["sync"])
        .fails(4, &["The volume is saved", "same disk", "cairn backend add"]);
    assert!(!refused.stderr.contains("queued"), "{refused:?}");

    let [state, summary, next_step] = verdict(&volume);
    assert_eq!(state, "at_risk");
    assert!(summary.contains("Backend \"b\" is on the same disk"), "{summary}");
    assert!(next_step.contains("backend add") && !next_step.contains("policy set"), "{next_step}");
}

#[test]
fn events_info_and_trash_name_files() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let empty = volume.cairn(&["trash", "ls"]).ok();
    assert!(empty.stdout.is_empty() && empty.stderr.contains("empty"), "{empty:?}");
    fs::create_dir(mount.path("thesis")).unwrap();
    for name in ["thesis/esc\u{1b}", "thesis/two", "other"] {
        fs::write(mount.path(name), name).unwrap();
    }
    volume.cairn(&["sync"]).ok();
    let info = world.cairn_ok(&["info", &mount.text("thesis/esc\u{1b}")]);
    assert!(info.starts_with(r"/thesis/esc\u{1b}: file, 11 B in 1 block"), "{info}");

    let placed = |filter: &[&str]| {
        volume.cairn(&[&["events", "--kind", "copy_placed"], filter].concat()).ok().stdout
    };
    let all = placed(&["--path", &mount.text("thesis")]);
    assert!(all.contains(r" /thesis/esc\u{1b} (baf") && all.contains("/thesis/two"), "{all}");
    assert!(!all.contains("/other"), "{all}");

    for filter in [["--path", &mount.text("other")], ["--subject", "/other"]] {
        let one = placed(&filter);
        assert!(one.lines().count() == 1 && one.contains("/other"), "{one}");
    }
    assert_eq!(placed(&["--path", "/thesis", "--after", "0", "--limit", "1"]).lines().count(), 1);

    let none = volume.cairn(&["events", "--severity", "WARN"]).ok();
    assert!(none.stdout.is_empty() && none.stderr.contains("no events"), "{none:?}");
    volume.cairn(&["events", "--backend", "gone"]).fails(3, &["`gone`", "local, b"]);
    volume.cairn(&["backend", "add", &world.backend_url("gone")]).ok();
    volume.cairn(&["backend", "remove", "gone"]).ok();
    volume.cairn(&["events", "--backend", "gone"]).ok();

    volume.cairn(&["checkpoint", "--now"]).ok();
    let now = || UNIX_EPOCH.elapsed().unwrap().as_secs();
    let written = now();
    wait_until("the clock advances", || now() > written);
    let before = now();
    fs::remove_dir_all(mount.path("thesis")).unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();

    let trash = || volume.cairn(&["trash", "ls"]).ok().stdout;
    wait_until("both files are in the trash", || trash().lines().count() == 3);
    assert!(
        trash().contains("/thesis/two") && trash().contains(r"/thesis/esc\u{1b}"),
        "{}",
        trash()
    );

    let deleted = || {
        let page = volume.cairn(&["--json", "trash", "ls"]).ok().json();
        page["contents"][0]["deleted_s"].as_u64().unwrap()
    };
    let first = deleted();
    assert!((before..=now()).contains(&first), "{before} {first}");

    wait_until("the clock advances", || now() > first);
    volume.cairn(&["gc", "--run"]).ok();
    assert_eq!(deleted(), first, "collecting the local copy does not change the time");
    assert!(world.cairn_ok(&["stats", &mount.text("")]).contains("# TYPE"));
    world.cairn_ok(&["hooks", "test", &mount.text("")]);
}
