//! Tests that `cairn doctor` finds operators' mistakes and names their fixes.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use crate::support::{Volume, World, wait_until};

/// Runs the doctor, and returns its exit code and its finding for `check`.
fn examine(volume: &Volume<'_>, check: &str) -> (i32, Value) {
    let run = volume.cairn(&["doctor", "--json"]);
    let report = run.json();
    let found = report["checks"].as_array().unwrap().iter().find(|found| found["check"] == check);
    (run.code, found.unwrap_or_else(|| panic!("no check {check}: {report}")).clone())
}

fn expect(volume: &Volume<'_>, check: &str, outcome: &str, fix: &str) {
    let (code, found) = examine(volume, check);
    assert_eq!(found["outcome"], outcome, "{found}");
    assert!(found["fix"].as_str().unwrap_or_default().contains(fix), "{found}");
    assert_eq!(code, i32::from(outcome == "problem"), "{found}");
}

#[test]
fn doctor_names_each_fault_and_its_fix() {
    let world = World::mountable();
    assert!(world.cairn_ok(&["doctor"]).contains("only this machine was checked"));
    let missing = world.cairn(&["doctor", "--volume", "missing"]);
    assert!(missing.code == 1 && missing.stdout.contains("PROBLEM"), "{}", missing.stdout);
    assert!(!world.path("missing").exists());

    let volume = world.volume(&["b", "c"], "min=2,target=3");
    let mount = volume.mount();
    fs::write(mount.path("file"), "kept").unwrap();
    mount.umount().ok();
    expect(&volume, "backend b", "ok", "");

    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    expect(&volume, "backend b", "problem", "mount its disk");
    assert!(!world.path("b").exists(), "the doctor created the missing backend");
    fs::rename(world.path("unplugged"), world.path("b")).unwrap();

    fs::set_permissions(&volume.dir, fs::Permissions::from_mode(0o755)).unwrap();
    expect(&volume, "permissions", "warning", "chmod 700");
    fs::set_permissions(&volume.dir, fs::Permissions::from_mode(0o700)).unwrap();

    let settings = volume.dir.join("cairn.toml");
    let valid = fs::read_to_string(&settings).unwrap();
    fs::write(&settings, format!("no such setting\n{valid}")).unwrap();
    expect(&volume, "settings", "problem", "");
    fs::write(&settings, valid).unwrap();

    let mount = volume.mount();
    expect(&volume, "mount", "ok", "");
    rustix::process::kill_process(mount.pid(), rustix::process::Signal::KILL).unwrap();
    wait_until("the daemon has exited", || examine(&volume, "mount").1["outcome"] == "problem");
    expect(&volume, "mount", "problem", "cairn mount");
}
