//! A page is current, or says at its top that it is not.

use std::fs;

use super::{Dashboard, copies_on};
use crate::support::{World, wait_until};

const BANNER: &str = "Cairn is not responding";

/// Counts the visible elements whose text has the colour of a good state.
const GREEN_ELEMENTS: &str = "return [...document.querySelectorAll('main *')].filter((element) =>
    element.checkVisibility() && getComputedStyle(element).color === 'rgb(27, 101, 56)').length";

#[test]
fn outage_is_shown_under_a_focus_and_a_selection() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3");
    volume.probe_often();
    let page = Dashboard::start(&world, &volume);
    fs::write(page.path("notes"), "some text").unwrap();
    volume.cairn(&["heal", "--wait"]).ok();
    let move_disks = |from: &str, to: &str| {
        for id in ["b", "c"] {
            fs::rename(world.path(&format!("{id}{from}")), world.path(&format!("{id}{to}")))
                .unwrap();
        }
    };

    page.visit("/");
    assert_eq!(page.text_of(".state"), "OK");
    page.run("document.querySelector('#state a[href=\"/activity\"]').focus()");
    move_disks("", "-gone");
    wait_until("the verdict changes", || page.text_of(".state") != "OK");
    wait_until("both are unreachable", || {
        page.text_of("#places").matches("unreachable").count() >= 2
    });
    assert_eq!(page.run("return document.activeElement.getAttribute('href')"), "/activity");
    page.check_layout("outage");

    page.visit("/pins");
    page.click("input[name=cid]");
    assert!(page.text_of("#bulk table").contains("1 of 3"));
    move_disks("-gone", "");
    wait_until("the copies are back", || page.text_of("#bulk table").contains("3 of 3"));
    page.wait_for("1 selected");

    page.visit("/backends");
    page.click("input[value=c]");
    move_disks("", "-gone");
    wait_until("the rows change", || page.text_of("#places").contains("unreachable"));
    let ticked =
        "return [...document.querySelectorAll(':checked[name=id]')].map((box) => box.value).join()";
    assert_eq!(page.run(ticked), "c");
    assert_eq!(page.run("return document.activeElement.value"), "c");
    move_disks("-gone", "");
    assert_eq!(page.read("notes"), "some text");
}

#[test]
fn nothing_is_green_without_the_daemon() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    fs::write(page.path("notes"), "some text").unwrap();
    volume.cairn(&["sync"]).ok();
    page.visit("/");
    assert_ne!(page.run(GREEN_ELEMENTS), 0);

    let frozen = page.freeze_daemon();
    page.wait_for(BANNER);
    assert_eq!(page.run(GREEN_ELEMENTS), 0);
    drop(frozen);
    wait_until("the page is current again", || page.text_of(".state") == "OK");
    assert!(!page.text().contains(BANNER));

    let Dashboard { browser, site, .. } = page;
    site.mount.umount().ok();
    browser.wait_for(BANNER);
    browser.screenshot("stopped-light");
    browser.run("scrollTo(0, document.body.scrollHeight)");
    assert_eq!(
        browser.run("return document.getElementById('stale').getBoundingClientRect().top"),
        0
    );
    assert_eq!(browser.text_of(".state"), "Unknown");
    assert_eq!(browser.run(GREEN_ELEMENTS), 0);
}

#[test]
fn next_step_is_a_button_or_a_link() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let page = Dashboard::start(&world, &volume);
    volume.cairn(&["queue", "pause", "--backend", "b"]).ok();
    fs::write(page.path("notes"), "some text").unwrap();

    page.visit("/");
    page.wait_for("cairn queue resume --backend b");
    page.check_layout("next-step");
    page.click(".next + .actions button");
    page.wait_for("Resumed uploads");
    wait_until("the file is copied", || copies_on(&volume, "b") == Some(1));

    volume.cairn(&["policy", "set", "target=3"]).ok();
    page.visit("/");
    page.wait_for("cairn backend add");
    page.click("#state a[href='/add-backend']");
    page.wait_for("Choose the kind of storage");
}

#[test]
fn damaged_backup_stays_damaged() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    let noise: Vec<u8> =
        (0..100_000u32).flat_map(|n| n.wrapping_mul(2_654_435_761).to_le_bytes()).collect();
    fs::write(page.path("data"), noise).unwrap();

    page.visit("/backups/new");
    page.fill("#folder", &world.text("usb"));
    page.click("#encryption option[value=none]");
    page.click("button[value=create]");
    page.wait_for("Backed up /");

    let found = world.run_ok("find", &[&world.text("usb"), "-type", "f", "-size", "+50k"]);
    let part = found.lines().next().unwrap();
    let mut bytes = fs::read(part).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 64].fill(0);
    fs::remove_file(part).unwrap();
    fs::write(part, bytes).unwrap();

    let target = format!("/backups/target?folder={}", world.text("usb"));
    page.visit(&target);
    page.click("button[value=verify]");
    page.wait_for("Damage found in 1 of 1 backup");
    assert!(page.text_of(".outcome.bad").starts_with("The target is damaged"));
    page.check_layout("damaged");

    page.visit(&target);
    assert_eq!(page.text_of("td[data-column=State]").trim(), "damaged");
    page.visit("/activity");
    assert_eq!(page.text_of("#jobs tbody .badge"), "failed");
}
