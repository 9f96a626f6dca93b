//! Tests that the status reports whether the volume is recoverable, and from which backends.

use std::fs;
use std::os::unix::fs::FileExt;

use serde_json::Value;

use crate::support::{Volume, World, content, wait_until, write_files};

fn coverage(volume: &Volume<'_>, id: &str) -> Value {
    let status = volume.status();
    status["safety"]["backends"].as_array().unwrap().iter().find(|b| b["id"] == id).unwrap().clone()
}

#[test]
fn status_and_recovery_report_backend_contents() {
    let world = World::mountable();
    let pooled = |name| format!("{}&complete=0", world.backend_url(name));
    let mut urls = ["b", "c", "d"].map(pooled).to_vec();
    urls.push(format!("{}&complete=1", world.backend_url("all")));

    let volume = world.volume_on(&urls, "");
    let mount = volume.mount();
    write_files(&mount.at, 0..30);
    volume.cairn(&["heal", "--wait"]).ok();
    wait_until("one backend is complete", || coverage(&volume, "all")["complete"] == true);
    // Until then, the journal lets every backend restore the small files.
    wait_until("all files are sealed", || volume.status()["safety"]["journal_files"] == 0);
    let held = coverage(&volume, "d")["files"].as_u64().unwrap();
    assert!(held < 30);

    let shown = volume.cairn(&["status"]).ok().stdout;
    assert!(
        shown.contains("complete") && shown.contains(&format!("{held} of 30 files")),
        "{shown}"
    );
    volume.cairn(&["checkpoint", "--now"]).ok();

    // The counters are rebuilt after a crash.
    mount.kill();
    assert_eq!(coverage(&volume, "d")["files"], held);

    for lost in ["volume", "b", "c"] {
        fs::remove_dir_all(world.path(lost)).unwrap();
    }
    let (whole, run) = world.recover("all", "whole");
    assert!(run.stderr.ends_with("not verified: 30 of 30\n"), "{run:?}");
    whole.mount_with(&["--read-only"]).assert_files(&(0..30).collect::<Vec<_>>());
    fs::remove_dir_all(world.path("all")).unwrap();
    let part = world.folder("part");
    let run = part.cairn(&["recover", "--from", &world.backend_url("d")]);
    let run = run.fails(4, &[&format!("not verified: {held} of 30\n")]);
    assert!(run.stderr.contains("\n  /f") && run.stderr.contains("(on all, "), "{run:?}");
    part.set(&["events.alarm_after_s=1"]);
    let _mount = part.mount();
    part.cairn(&["status", "--check"]).fails(6, &["no reachable copy"]);
    wait_until("the alarm is raised", || part.alarm("unreadable_files").is_some());
}

#[test]
fn an_outage_is_never_ok_and_its_alarms_name_files() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["replication.probe_interval_s=1", "events.alarm_after_s=1"]);
    let path = volume.dir.join("cairn.toml");
    let told = world.path("told");
    let hook = format!(
        "[[hooks]]\non = [\"below_min\"]\ncommand = [\"/usr/bin/tee\", \"-a\", \"{}\"]\n",
        told.display()
    );
    fs::write(&path, format!("{}\n{hook}", fs::read_to_string(&path).unwrap())).unwrap();
    let mount = volume.mount();
    write_files(&mount.at, 0..1);
    wait_until("the check passes", || volume.cairn(&["status", "--check"]).code == 0);

    fs::rename(world.path("b"), world.path("away")).unwrap();
    fs::rename(mount.path("f0"), mount.path("renamed")).unwrap();
    fs::File::open(&mount.at).unwrap().sync_all().unwrap();
    // Every file is replicated, but no backend has the new name.
    assert_eq!(volume.conditions()[0], "checkpoint_not_replicated");
    volume.cairn(&["status", "--check"]).fails(4, &["are on no backend yet"]);
    wait_until("the alarm is raised", || volume.alarm("checkpoint_not_replicated").is_some());

    write_files(&mount.at, 1..2);
    wait_until("the alarm names the file", || {
        volume.alarm("volume").is_some_and(|alarm| alarm["detail"].to_string().contains("/f1"))
    });
    wait_until("the hook gets the path", || {
        fs::read_to_string(&told).is_ok_and(|text| text.contains("\"paths\":[\"/f1\"]"))
    });
    let pins = volume.cairn(&["pin", "ls"]).ok().stdout;
    assert!(pins.contains("/renamed") && pins.contains("/f1"), "{pins}");
    let cid = cairnfs_base::types::cid::of_raw(&content(1)).to_string();
    assert!(volume.cairn(&["pin", "status", &cid]).ok().stdout.contains("/f1"));

    fs::rename(world.path("away"), world.path("b")).unwrap();
    wait_until("the check passes", || volume.cairn(&["status", "--check"]).code == 0);
}

#[test]
fn holes_do_not_count_as_used_space() {
    let world = World::mountable();
    let volume = world
        .volume_on(&[format!("{}&stop=1GB", world.backend_url("b"))], "on_degraded=fail,target=2");
    let mount = volume.mount();
    let image = fs::File::create(mount.path("image")).unwrap();
    image.write_all_at(&content(7), 0).unwrap();
    image.set_len(200 << 30).unwrap();
    image.sync_all().unwrap();
    drop(image);
    volume.cairn(&["heal", "--wait"]).ok();
    mount.try_write(0).unwrap();

    let status = volume.status();
    for used in [&status["capacity"]["used_bytes"], &status["backends"][1]["used_bytes"]] {
        assert!(used.as_u64().unwrap() < 16 << 20, "{status}");
    }
}
