//! Uploads of folders, imports and exports of archives, and moves between backends.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use super::{Dashboard, copies_on};
use crate::support::{World, wait_until};

/// Returns whether the page would ask before it is left.
const ASKS_BEFORE_LEAVING: &str =
    "return !dispatchEvent(new Event('beforeunload', { cancelable: true }))";

/// Creates a folder with more entries than a browser lists at once.
fn make_album(top: &Path, text: &str) {
    fs::create_dir_all(top.join("2026/été #1 100%")).unwrap();
    fs::write(top.join("2026/été #1 100%/sea?.txt"), text).unwrap();
    for number in 0..110 {
        fs::write(top.join(format!("{number}.txt")), format!("{text} {number}")).unwrap();
    }
}

#[test]
fn folders_are_uploaded_by_chooser_and_by_dropping() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    let assert_uploaded = || {
        world.run_ok("diff", &["-r", &world.text("album"), &page.site.mount.text("in here/album")])
    };
    fs::create_dir(page.path("in here")).unwrap();
    make_album(&world.path("album"), "sun");

    page.visit("/files?path=in%20here");
    let frozen = page.freeze_daemon();
    page.write("#chosen-folder", &world.text("album"));
    page.wait_for("Uploading: 0 of 111 done");
    assert_eq!(page.run(ASKS_BEFORE_LEAVING), true);
    drop(frozen);
    page.wait_for("Finished: 111 of 111 done.");
    assert_eq!(page.run(ASKS_BEFORE_LEAVING), false);
    assert_uploaded();

    // Only a drop has the empty folders. It replaces nothing until the user says so.
    make_album(&world.path("album"), "rain");
    fs::create_dir(world.path("album/empty")).unwrap();
    page.visit("/files?path=in%20here");
    page.drop_in_corner("#upload", &world.path("album"));
    page.wait_for("Finished: 1 of 112 done, 111 not uploaded.");
    page.check_layout("upload");
    assert_eq!(page.read("in here/album/7.txt"), "sun 7");
    page.click("#replace-all");
    page.wait_for("Finished: 111 of 111 done.");
    assert_uploaded();
}

#[test]
fn exported_archive_is_imported_again() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let page = Dashboard::start(&world, &volume);
    fs::create_dir_all(page.path("thesis/data")).unwrap();
    fs::write(page.path("thesis/data/run.sh"), "echo").unwrap();
    fs::set_permissions(page.path("thesis/data/run.sh"), Permissions::from_mode(0o750)).unwrap();

    page.visit("/file?path=thesis");
    let archive = page.download("a[href^='/file/export']", "thesis.car");
    page.visit("/files");
    page.write("#chosen-archive", archive.to_str().unwrap());
    page.wait_for("thesis already exists");
    page.check_layout("import");
    page.fill("#sent input", "copy");
    page.click("#sent button");
    page.wait_for("copy: imported");

    let [original, copy] =
        ["thesis", "copy"].map(|top| page.path(top).join("data/run.sh").metadata().unwrap());
    assert_eq!(page.read("copy/data/run.sh"), "echo");
    assert_eq!(copy.permissions(), original.permissions());
    assert_eq!(copy.modified().unwrap(), original.modified().unwrap());

    fs::write(world.path("broken.car"), "not an archive").unwrap();
    page.write("#chosen-archive", &world.text("broken.car"));
    wait_until("the import fails", || {
        page.text_of("#sent li:last-child.bad").starts_with("broken: ")
    });
    assert!(!page.path("broken").exists());
}

#[test]
fn copies_are_moved_after_a_preview_and_can_be_stopped() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,prefer=b");
    let page = Dashboard::start(&world, &volume);
    fs::create_dir(page.path("old")).unwrap();
    for name in ["old/1", "old/2", "old/3", "new"] {
        fs::write(page.path(name), name).unwrap();
    }
    volume.cairn(&["heal", "--wait"]).ok();
    volume.cairn(&["policy", "set", "prefer="]).ok();
    let copies = || ["b", "c"].map(|id| copies_on(&volume, id).unwrap());
    let preview = |folder: &str| {
        page.visit("/backends/b");
        page.click("a[href^='/move']");
        page.wait_for("Rebalance");
        page.fill("#folder", folder);
        page.click("button[value=migrate]");
    };

    preview("missing");
    wait_until("the folder is marked", || !page.text_of("#folder-error").is_empty());
    preview("/old");
    page.wait_for("Would move 3 copies");
    page.check_layout("move-preview");
    assert_eq!(copies(), [4, 0]);

    // The pause keeps the move in progress.
    volume.cairn(&["queue", "pause"]).ok();
    page.click("button[value=migrate]");
    page.wait_for("Moving copies from b to c");
    page.check_layout("moving");
    page.click("button[name=stop]");
    page.wait_for("Stopped moving copies from b to c");
    volume.cairn(&["queue", "resume"]).ok();
    assert_eq!(volume.status()["moves"], serde_json::json!([]));
    assert_eq!(copies(), [4, 0]);

    preview("/old");
    page.wait_for("Would move 3 copies");
    page.click("button[value=migrate]");
    wait_until("the copies have moved", || copies() == [1, 3]);
    wait_until("the progress is gone", || page.text_of("#moves").is_empty());
    volume.cairn(&["pin", "verify", &page.site.mount.text("old"), "--wait"]).ok();
    assert_eq!(page.read("old/2"), "old/2");
}
