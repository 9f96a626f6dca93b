//! Adopting a folder again after `cairn leave`.

use std::fs;

use super::adopt::{Site, Tree};
use crate::support::{Volume, World, difference, make_tree, snapshot};

/// Adopts and leaves the folder, then changes it. Returns the changed tree.
fn leave_and_edit(site: &Site<'_>) -> Tree {
    make_tree(&site.folder);
    site.sh(
        "mkdir gone kind; echo 1 >gone/file; echo 2 >kind/file; echo draft >chapter; echo 3 >old",
    );
    site.adopt().ok();
    site.leave().ok();

    site.sh("echo final >chapter; rm -r old gone kind; echo file >kind; chmod 750 . deep");
    snapshot(&site.folder)
}

#[test]
fn folder_replaces_the_unchanged_volume() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    let edited = leave_and_edit(&site);

    site.run("adopt", "", &[]).fails(2, &["folder replaces its files", "\n  old\n", "\n  gone/\n"]);
    site.adopt().ok();
    site.assert_has(&edited);
    assert_eq!(site.sh("stat -c %a .; cat .snapshots/adopt-*/chapter"), "750\ndraft\n");

    let status = site.volume.status();
    assert_eq!(status["state"], "ok");
    assert_eq!(status["backends"][0]["role"], "replica");
    site.volume.cairn(&["umount"]).ok();
    assert_eq!(difference(&edited, &site.recovered()), Vec::<String>::new());

    // A stray file below the mount is merged. It does not replace the volume.
    site.sh("echo stray >stray");
    site.adopt().ok();
    assert_eq!(site.sh("cat chapter stray"), "final\nstray\n");
}

#[test]
fn replacement_resumes_or_is_undone_after_a_kill() {
    let world = World::mountable();
    let steps = [
        ("adopt.begun", "adopt"),
        ("readopt.cleared", "adopt"),
        ("adopt.committed:2", "adopt"),
        ("adopt.copied:3", "adopt"),
        ("adopt.begun", "leave"),
        ("readopt.cleared", "leave"),
    ];

    for (number, (point, verb)) in steps.into_iter().enumerate() {
        eprintln!("{point}, {verb}");
        let site = Site::new(&world, &format!("home-{number}"));
        let edited = leave_and_edit(&site);

        site.run("adopt", point, &["--yes"]).fails(-1, &["killed at"]);
        site.run("mount", "", &[]).fails(2, &["has not finished"]);
        site.run(verb, "", &["--yes"]).ok();
        if verb == "adopt" {
            site.assert_has(&edited);
        } else {
            assert!(snapshot(&site.folder).keys().eq(edited.keys()));
            assert_eq!(site.sh("cat chapter"), "final\n");
        }
    }
}

#[test]
fn recovered_volume_is_replaced_only_by_the_folder_that_it_left() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    let edited = leave_and_edit(&site);
    fs::remove_dir_all(&site.volume.dir).unwrap();
    site.adopt().fails(2, &["already holds a volume", "cairn recover --from"]);
    site.volume.cairn(&["recover", "--from", &site.backend]).ok();

    fs::rename(&site.folder, world.path("aside")).unwrap();
    world.make_dir("home/My Pictures/other");
    site.sh("echo another >chapter");
    site.run("adopt", "", &[]).fails(2, &["gains these", "NAME.cairn-conflict-N:\n  chapter"]);
    fs::remove_dir_all(&site.folder).unwrap();
    fs::rename(world.path("aside"), &site.folder).unwrap();

    site.adopt().ok();
    site.assert_has(&edited);
}

#[test]
fn volume_that_another_machine_has_changed_is_merged() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    leave_and_edit(&site);

    let other = Volume { world: &world, dir: world.path("other") };
    other.cairn(&["recover", "--from", &site.backend]).ok();
    let mount = other.mount();
    fs::write(mount.path("chapter"), "theirs\n").unwrap();
    mount.umount().ok();

    assert!(site.adopt().ok().stderr.contains("NAME.cairn-conflict-N"));
    assert_eq!(site.sh("cat chapter chapter.cairn-conflict-1 old"), "theirs\nfinal\n3\n");
}
