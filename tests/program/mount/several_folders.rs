//! The commands that cover all of a user's folders.

use std::fs;

use super::adopt::Site;
use crate::resources::full_disk::Disk;
use crate::support::{Mount, World, wait_until};

fn adopted<'w>(world: &'w World, name: &str, backend: &str) -> Site<'w> {
    let mut site = Site::new(world, name);
    backend.clone_into(&mut site.backend);
    site.sh("echo data >file");
    site.adopt().ok();
    site
}

#[test]
fn status_has_a_line_for_each_folder() {
    let world = World::mountable();
    assert!(world.cairn(&["status", "--all", "--check"]).ok().stderr.contains("cairn adopt"));
    let sites = ["a", "b", "c", "d"]
        .map(|name| adopted(&world, name, &world.backend_url(&format!("usb-{name}"))));
    wait_until("all are ok", || world.cairn(&["status", "--all", "--check"]).code == 0);

    // Without a terminal it stays an error.
    world.cairn(&["status"]).fails(3, &["no volume was named"]);
    let line = format!("{} status", env!("CARGO_BIN_EXE_cairn"));
    let table = world.run_ok("script", &["-qec", &line, "/dev/null"]);
    assert_eq!(table.matches("/My Pictures  ok ").count(), 4, "{table}");

    sites[1].volume.cairn(&["umount"]).ok();
    let dead = Mount::adopted(&sites[2].volume, sites[2].folder.clone());
    rustix::process::kill_process(dead.pid(), rustix::process::Signal::KILL).unwrap();
    sites[3].leave().ok();

    let listed = world
        .cairn(&["--json", "status", "--all", "--check"])
        .fails(4, &["2 folders are not ok"])
        .json();
    let states: Vec<_> =
        listed["folders"].as_array().unwrap().iter().map(|row| &row["state"]).collect();
    assert_eq!(states, ["ok", "not_mounted", "degraded"]);
    assert!(listed["folders"][1]["next_step"].as_str().unwrap().contains("cairn mount"));
    world.cairn(&["status", "b/My Pictures", "--check"]).fails(3, &["is not mounted"]);
}

#[test]
fn one_eject_frees_the_disk_for_all_folders() {
    let world = World::mountable();
    let disk = Disk::new(&world, "usb", 256);
    let on_disk =
        |name: &str| format!("{}/{name}?id=usb&removable=1&domain=usb", disk.at.display());
    let sites = ["a", "b", "c"].map(|name| adopted(&world, name, &on_disk(name)));
    let elsewhere = adopted(&world, "d", &world.backend_url("other"));
    let is_up = |site: &Site<'_>| site.volume.status()["backends"][1]["state"] == "up";

    let printed = world.cairn_ok(&["backend", "eject", "usb", "a/My Pictures"]);
    assert_eq!(printed.matches("It has every file").count(), 3, "{printed}");
    assert!(!sites.iter().any(is_up) && is_up(&elsewhere));

    world.cairn_ok(&["backend", "eject", "--undo", &world.text("usb")]);
    wait_until("the disk is in use again", || sites.iter().all(is_up));
    fs::write(sites[2].folder.join("later"), "later").unwrap();

    // A default volume has nothing to do with the disk.
    world.cairn_ok(&["init"]);
    let printed = world.cairn_ok(&["backend", "eject", "usb"]);
    assert!(printed.ends_with("The disk can be unmounted.\n"), "{printed}");
    // This fails while any file on it is open for writing.
    world.run_ok("mount", &["-o", "remount,ro", "usb"]);
    assert!(sites[2].recovered().keys().any(|path| path.ends_with("later")));
}
