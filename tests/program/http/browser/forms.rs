//! A form changes only what its user has changed.

use std::fs;

use super::{Dashboard, copies_on};
use crate::support::{Volume, World, wait_until};

fn policy(volume: &Volume<'_>) -> String {
    volume.cairn(&["policy", "show"]).ok().stdout
}

fn settings(page: &Dashboard<'_>) -> serde_json::Value {
    page.site.by(&page.site.viewer, reqwest::Method::GET, "/api/replication/settings", "").json()
}

#[test]
fn two_editors_keep_each_others_changes() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,max=4");
    let page = Dashboard::start(&world, &volume);
    let grace = "[name='replication.grace_s']";

    page.visit("/policies");
    page.fill(grace, "2h");
    volume.cairn(&["config", "set", "capacity.alarm_bytes=7GB"]).ok();
    page.click("button[value=settings]");
    page.wait_for("Saved the settings");
    assert_eq!(settings(&page)["replication"]["grace_s"], 7200);
    assert_eq!(settings(&page)["capacity"]["alarm_bytes"], 7_000_000_000_u64);

    // A field that both have changed is saved only at the second attempt.
    page.fill(grace, "3h");
    volume.cairn(&["config", "set", "replication.grace_s=4h"]).ok();
    page.click("button[value=settings]");
    page.wait_for("after you opened the page");
    page.check_layout("conflict");
    assert_eq!(settings(&page)["replication"]["grace_s"], 4 * 3600);
    page.click("button[value=settings]");
    page.wait_for("Saved the settings");
    assert_eq!(settings(&page)["replication"]["grace_s"], 3 * 3600);

    // A form that is not edited follows the change. `usb` is not a backend at present.
    volume.cairn(&["policy", "set", "max=5,exclude=usb"]).ok();
    wait_until("the form is current", || {
        page.run("return document.getElementById('max').value") == "5"
    });
    page.fill("#target", "3");
    volume.cairn(&["policy", "set", "level=ALL"]).ok();
    page.click("button[value=apply]");
    page.wait_for("Set the volume's policy");
    for part in ["target=3", "max=5", "level=ALL", "exclude=usb"] {
        assert!(policy(&volume).contains(part), "{part} in {}", policy(&volume));
    }

    page.visit("/backends/b");
    page.fill("#bandwidth", "9MiB");
    volume.cairn(&["backend", "set", "b", "capacity=3GB"]).ok();
    page.click("button[value=set]");
    page.wait_for("Changed bandwidth of the backend b");
    let url = volume.cairn(&["--json", "backend", "show", "b"]).ok().json()["url"].to_string();
    assert!(url.contains("bandwidth=9MiB") && url.contains("capacity=3GB"), "{url}");

    page.fill("#domain", "shelf");
    volume.cairn(&["backend", "set", "c", "domain=shelf"]).ok();
    page.click("button[value=set]");
    page.wait_for("copies on both count as one");
}

#[test]
fn policy_asks_before_it_releases_copies() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3");
    let page = Dashboard::start(&world, &volume);
    fs::write(page.path("notes"), "some text").unwrap();
    volume.cairn(&["heal", "--wait"]).ok();
    let backend_copies = || copies_on(&volume, "b").unwrap() + copies_on(&volume, "c").unwrap();

    page.visit("/policies");
    page.fill("#target", "2");
    page.fill("#max", "2");
    page.click("button[value=apply]");
    page.wait_for("This change releases 1 copy");
    assert!(policy(&volume).contains("target=3"));
    assert_eq!(backend_copies(), 2);

    page.click("button[value=apply]");
    page.wait_for("Set the volume's policy");
    volume.cairn(&["trim", "--wait"]).ok();
    assert_eq!(backend_copies(), 1);
    assert_eq!(page.read("notes"), "some text");
}

#[test]
fn schedule_fires_at_its_time_of_day() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    fs::write(page.path("notes"), "some text").unwrap();

    page.visit("/backups");
    page.click("details:has(#every) summary");
    page.fill("#name", "nightly");
    page.click("#task option[value=backup]");
    page.fill("#every", "1d");
    page.fill("#target", "~/nightly");
    // The next minute that leaves time to save the form.
    let time = world.run_ok("date", &["-d", "+75 seconds", "+%H:%M"]);
    page.fill("#at", time.trim());
    page.click("button[value=add]");
    page.wait_for("Saved schedule \"nightly\"");

    let runs = || {
        let listing = volume.cairn(&["--json", "schedule", "history", "nightly"]).ok().json();
        listing["history"].as_array().unwrap().clone()
    };
    assert!(runs().is_empty());
    wait_until("the time has come", || world.run_ok("date", &["+%H:%M"]) == time);
    wait_until("the page shows the run", || page.text_of("#schedule-nightly").contains("ok"));
    assert_eq!(runs().len(), 1);

    let home = world.run_ok("printenv", &["HOME"]);
    let target = format!("{}/nightly", home.trim());
    world.cairn_ok(&[
        "backup",
        "restore",
        "--from",
        &target,
        "--to",
        &page.site.mount.text("back"),
    ]);
    assert_eq!(page.read("back/notes"), "some text");
}
