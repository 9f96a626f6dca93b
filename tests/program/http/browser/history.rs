//! Every earlier version can be restored and downloaded: from History, the trash, a snapshot and a
//! backup.

use std::fs;

use super::Dashboard;
use crate::support::World;

/// Confirms the restore that a click leads to.
fn restore(page: &Dashboard<'_>, link: &str) {
    page.click(link);
    page.wait_for("This goes back to");
    page.click("button[value=restore]");
    page.wait_for("Restored /");
}

#[test]
fn history_restores_and_downloads_each_version() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    // A version is listed under the last state that has it, which could be a restore point.
    volume.cairn(&["config", "set", "restore_points.interval_s=0"]).ok();
    let page = Dashboard::start(&world, &volume);
    fs::create_dir(page.path("docs")).unwrap();
    for (text, snapshot) in [("first", "monday"), ("second", "tuesday")] {
        fs::write(page.path("docs/notes.txt"), text).unwrap();
        volume.cairn(&["snapshot", "create", snapshot]).ok();
    }
    fs::write(page.path("elsewhere"), "other").unwrap();
    volume.cairn(&["snapshot", "create", "wednesday"]).ok();
    fs::write(page.path("docs/notes.txt"), "third").unwrap();

    page.visit("/file?path=docs/notes.txt");
    page.click("a[href^='/versions']");
    page.wait_for("History of /docs/notes.txt");
    page.check_layout("history");
    for (name, text) in [("monday", "first"), ("wednesday", "second"), ("now", "third")] {
        let file = page.download(&format!("a[aria-label='Download {name}']"), "notes.txt");
        assert_eq!(fs::read_to_string(file).unwrap(), text);
    }

    // The folder did not change between two of the snapshots.
    page.visit("/versions?path=docs");
    page.check_layout("folder-history");
    assert!(!page.text_of("#versions").contains("tuesday"));
    let archive = page.download("a[aria-label='Download wednesday']", "docs.tar");
    assert_eq!(
        world.run_ok("tar", &["-xOf", archive.to_str().unwrap(), "docs/notes.txt"]),
        "second"
    );

    restore(&page, "a[aria-label='Restore monday']");
    assert_eq!(page.read("docs/notes.txt"), "first");
}

#[test]
fn trash_restores_the_chosen_version() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.cairn(&["config", "set", "restore_points.interval_s=0"]).ok();
    let page = Dashboard::start(&world, &volume);
    let mut cids = Vec::new();
    for text in ["the good version", "broken"] {
        fs::write(page.path("notes.txt"), text).unwrap();
        volume.cairn(&["sync"]).ok();
        volume.cairn(&["checkpoint", "--now"]).ok();
        cids.push(world.cairn_ok(&["cid", &page.site.mount.text("notes.txt")]));
    }
    fs::remove_file(page.path("notes.txt")).unwrap();
    volume.cairn(&["checkpoint", "--now"]).ok();

    page.visit("/trash");
    let good = cids[0].split_whitespace().next().unwrap();
    page.click(&format!("a[href*='cid={good}']"));
    page.wait_for("Restore /notes.txt?");
    page.click("button[value=restore]");
    page.wait_for("Restored ");
    assert_eq!(page.read("notes.txt"), "the good version");
}

#[test]
fn file_in_a_snapshot_of_one_folder_is_restored() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    fs::create_dir_all(page.path("home/docs")).unwrap();
    fs::write(page.path("home/docs/notes.txt"), "first").unwrap();
    volume.cairn(&["snapshot", "create", "monday", "--path", "home/docs"]).ok();

    fs::write(page.path("home/docs/notes.txt"), "second").unwrap();
    page.visit("/snapshots");
    page.click("tbody th a");
    page.wait_for("This is the folder as of");
    let file = page.download("a[aria-label='Download notes.txt']", "notes.txt");
    assert_eq!(fs::read_to_string(file).unwrap(), "first");
    restore(&page, "a[aria-label='Restore /home/docs/notes.txt']");
    assert_eq!(page.read("home/docs/notes.txt"), "first");

    fs::write(page.path("home/docs/notes.txt"), "third").unwrap();
    page.visit("/files?path=.snapshots/monday");
    restore(&page, "a[aria-label='Restore notes.txt']");
    assert_eq!(page.read("home/docs/notes.txt"), "first");

    page.visit("/past?path=home/docs&at=monday");
    page.click(".way a");
    page.wait_for("home/");
}

#[test]
fn file_of_an_encrypted_backup_returns_to_its_folder() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    fs::create_dir(page.path("docs")).unwrap();
    fs::write(page.path("docs/notes.txt"), "first").unwrap();
    let passphrase = "correct horse battery staple";

    page.visit("/backups/new");
    page.fill("#folder", &world.text("usb"));
    page.fill("#passphrase", passphrase);
    page.fill("#repeated", passphrase);
    page.click("button[value=create]");
    page.wait_for("Backed up /");
    fs::remove_dir_all(page.path("docs")).unwrap();

    page.visit(&format!("/backups/target?folder={}", world.text("usb")));
    page.fill("#key", passphrase);
    page.click("button[value=unlock]");
    page.wait_for("complete");
    page.click("tbody th a");
    page.wait_for("docs/");
    page.click("tbody th a");
    page.wait_for("notes.txt");
    let file = page.download("a[aria-label='Download notes.txt']", "notes.txt");
    assert_eq!(fs::read_to_string(file).unwrap(), "first");

    restore(&page, "a[aria-label='Restore notes.txt']");
    page.wait_for("Source: backup");
    assert_eq!(page.read("docs/notes.txt"), "first");
}
