//! Rules follow saves, deletions in a file manager, restores, and replaced backends.

use std::fs;

use rustix::io::Errno;

use super::cache::cache;
use super::policies::{set_xattr, until_copies};
use crate::support::{Mount, Volume, World, wait_until};

const PRIVATE_RULE: &str = "target=2,exclude=open";

/// Returns the effective policy of a path.
fn policy(mount: &Mount<'_>, name: &str) -> String {
    mount.world.run_ok("getfattr", &["--only-values", "-n", "user.cairn.policy", &mount.text(name)])
}

fn rename(mount: &Mount<'_>, from: &str, to: &str) {
    fs::rename(mount.path(from), mount.path(to)).unwrap();
}

/// Creates a volume whose folder `private` is kept off the backend `open`.
fn with_private_folder(world: &World) -> (Volume<'_>, Mount<'_>) {
    let volume = world.volume(&["b", "open"], "min=2,target=3");
    let mount = volume.mount();
    fs::create_dir_all(mount.path("private/sub")).unwrap();
    world.cairn(&["policy", "set", PRIVATE_RULE, &mount.text("private")]).ok();
    for name in ["private/file", "private/sub/file"] {
        fs::write(mount.path(name), format!("PRIVATE {name}")).unwrap();
    }
    (volume, mount)
}

/// Applies all rules, waits for the uploads, and asserts that `backend` has no private file.
#[track_caller]
fn assert_nothing_private(volume: &Volume<'_>, backend: &str) {
    volume.cairn(&["policy", "set", "max=5"]).ok();
    wait_until("the queue is empty", || volume.status()["queue"]["pending"] == 0);
    volume.cairn(&["sync"]).ok();
    let search = format!("test -d {backend} && {{ grep -rla PRIVATE {backend}; true; }}");
    assert_eq!(volume.world.run_ok("sh", &["-c", &search]), "");
}

fn warnings(volume: &Volume<'_>) -> String {
    volume.status()["safety"]["warnings"].to_string()
}

/// Gives `name` new content, in each of the ways in which programs save a file.
const SAVES: [fn(&Mount<'_>, &str); 3] = [
    |mount, name| {
        fs::write(mount.path("sed0001"), "by a rename").unwrap();
        rename(mount, "sed0001", name);
    },
    |mount, name| {
        rename(mount, name, &format!("{name}~"));
        fs::write(mount.path(name), "as vim does").unwrap();
        fs::remove_file(mount.path(&format!("{name}~"))).unwrap();
    },
    |mount, name| {
        fs::write(mount.path("new.tmp"), "as an office suite does").unwrap();
        rename(mount, name, "old.tmp");
        rename(mount, "new.tmp", name);
        fs::remove_file(mount.path("old.tmp")).unwrap();
    },
];

#[test]
fn rule_cannot_keep_a_single_file_off_a_backend() {
    let world = World::mountable();
    let (volume, mount) = with_private_folder(&world);
    fs::write(mount.path("diary"), "").unwrap();
    let set = |rule: &str, name: &str| world.cairn(&["policy", "set", rule, &mount.text(name)]);

    volume.cairn(&["policy", "define", "closed", PRIVATE_RULE]).ok();
    for rule in [PRIVATE_RULE, "closed", "strategy=custom,weights=open:0"] {
        set(rule, "diary").fails(2, &["single file", "on a folder", &format!("set {rule} PATH`")]);
        assert_eq!(set_xattr(&mount, "diary", rule), Err(Errno::INVAL));
    }

    set("tiers=hot:2/cold:1:after=90d", "diary").fails(2, &["single file off tier \"cold\""]);
    set("tiers=hot:2/cold:1:until=90d", "diary").ok();

    volume.cairn(&["policy", "define", "few", "target=2"]).ok();
    set("few", "diary").ok();
    volume.cairn(&["policy", "define", "few", PRIVATE_RULE]).fails(2, &["/diary", "single file"]);

    // Repeating what the folder excludes is harmless, until the file leaves that folder.
    set("min=1,exclude=open", "private/file").ok();
    assert!(!warnings(&volume).contains("single file"));
    rename(&mount, "private/file", "loose");
    wait_until("the status names the file", || warnings(&volume).contains("/loose"));

    mount.umount().ok();
    assert!(warnings(&volume).contains("/loose"));
    let mount = volume.mount();
    rename(&mount, "loose", "private/file");
    assert!(!warnings(&volume).contains("single file"));
}

#[test]
fn backup_restore_keeps_the_exclusion_of_a_single_file() {
    let world = World::mountable();
    let (volume, mount) = with_private_folder(&world);
    fs::create_dir(mount.path("tree")).unwrap();
    set_xattr(&mount, "private/file", PRIVATE_RULE).unwrap();
    rename(&mount, "private/file", "tree/file");

    let backups = world.text("backups");
    world.cairn(&["backup", "create", &mount.text("tree"), "--to", &backups]).ok();
    world.cairn(&["backup", "restore", "--from", &backups, "--to", &mount.text("restored")]).ok();
    assert!(policy(&mount, "restored/file").contains("exclude=open"));
    assert_nothing_private(&volume, "open");
}

#[test]
fn saved_file_keeps_its_rule() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=1,target=2,max=5");
    let mount = volume.mount();
    fs::write(mount.path("thesis"), "first").unwrap();
    set_xattr(&mount, "thesis", "target=3,on_degraded=fail").unwrap();
    let expected = policy(&mount, "thesis");

    for save in SAVES {
        save(&mount, "thesis");
        assert_eq!(policy(&mount, "thesis"), expected);
        until_copies(&mount, "thesis", 3);
    }

    // A plain rename takes the rule along, and leaves none at the old name.
    rename(&mount, "thesis", "book");
    fs::write(mount.path("thesis"), "another").unwrap();
    assert_eq!(policy(&mount, "thesis"), policy(&mount, ""));

    SAVES[0](&mount, "book");
    volume.cairn(&["sync"]).ok();
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.recover("b", "volume");
    assert_eq!(policy(&volume.mount(), "book"), expected);
}

#[test]
fn saved_file_stays_kept() {
    let world = World::mountable();
    let volume = cache(&world, &["b"], "min=1,target=1", "64MiB");
    let mount = volume.mount();
    fs::write(mount.path("draft"), "first").unwrap();
    world.cairn(&["cache", "keep", &mount.text("draft")]).ok();
    rename(&mount, "draft", "thesis");

    let kept = || world.cairn(&["--json", "cache", "ls", &mount.text("")]).ok().json();
    for save in SAVES {
        save(&mount, "thesis");
        let kept = kept();
        assert_eq!(kept["kept"].as_array().unwrap().len(), 1, "{kept}");
        assert_eq!(kept["kept"][0]["path"], "/thesis");
    }
}

#[test]
fn desktop_trash_keeps_the_policy() {
    let world = World::mountable();
    let (volume, mount) = with_private_folder(&world);
    let private = policy(&mount, "private");

    for trash in [".Trash-0", ".Trash/1000", "ann/.local/share/Trash"] {
        for directory in ["files", "expunged"] {
            fs::create_dir_all(mount.path(&format!("{trash}/{directory}"))).unwrap();
        }
        for name in ["file", "sub"] {
            rename(&mount, &format!("private/{name}"), &format!("{trash}/files/{name}"));
        }
        rename(&mount, &format!("{trash}/files/sub"), &format!("{trash}/expunged/sub"));
        for name in ["files/file", "expunged/sub/file"] {
            assert_eq!(policy(&mount, &format!("{trash}/{name}")), private);
        }
        assert_nothing_private(&volume, "open");
        assert!(!warnings(&volume).contains("single file"));

        rename(&mount, &format!("{trash}/files/file"), "private/file");
        rename(&mount, &format!("{trash}/expunged/sub"), "private/sub");
    }

    // No rule has stayed behind, so a change of the folder's reaches both.
    set_xattr(&mount, "private", "min=1,target=1,exclude=b/open").unwrap();
    for name in ["private/file", "private/sub/file"] {
        assert_eq!(policy(&mount, name), policy(&mount, "private"));
    }

    // A file manager recreates a deleted folder without its rule.
    rename(&mount, "private/file", ".Trash-0/files/file");
    rename(&mount, "private", ".Trash-0/files/private");
    fs::create_dir(mount.path("private")).unwrap();
    rename(&mount, ".Trash-0/files/file", "private/file");
    assert!(policy(&mount, "private/file").contains("exclude=b/open"));

    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();
}

#[test]
fn restore_lifts_no_exclusion() {
    let world = World::mountable();
    let (volume, mount) = with_private_folder(&world);
    fs::create_dir(mount.path("later")).unwrap();
    volume.cairn(&["snapshot", "create", "whole"]).ok();
    world.cairn(&["snapshot", "create", "part", &mount.text("private/sub")]).ok();

    // The snapshot is older than the rule, and the file is newer.
    world.cairn(&["policy", "set", PRIVATE_RULE, &mount.text("later")]).ok();
    fs::write(mount.path("later/file"), "PRIVATE later").unwrap();
    volume.cairn(&["restore", "later", "--at", "whole"]).ok();
    assert!(policy(&mount, "later/file").contains("exclude=open"));

    // The snapshot lacks the folder that has the rule.
    fs::remove_dir_all(mount.path("private")).unwrap();
    volume.cairn(&["restore", "private/sub", "--at", "part", "--to", "copy"]).ok();
    assert!(policy(&mount, "copy/file").contains("exclude=open"));
    assert_nothing_private(&volume, "open");
}

#[test]
fn successor_takes_the_place_in_every_rule() {
    let world = World::mountable();
    let (volume, mount) = with_private_folder(&world);
    volume.cairn(&["policy", "define", "closed", PRIVATE_RULE]).ok();
    fs::create_dir(mount.path("named")).unwrap();
    set_xattr(&mount, "named", "closed").unwrap();
    fs::write(mount.path("named/file"), "PRIVATE named").unwrap();
    fs::write(mount.path("public"), "public").unwrap();
    volume.cairn(&["snapshot", "create", "before"]).ok();
    volume.cairn(&["sync"]).ok();

    volume.cairn(&["backend", "replace", "open", &world.backend_url("next"), "--wait"]).ok();
    volume.cairn(&["backend", "replace", "next", &world.backend_url("last"), "--wait"]).ok();
    until_copies(&mount, "public", 3);
    assert_nothing_private(&volume, "next");

    // The succession survives the machine, and covers a rule that comes back from the past.
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.recover("b", "volume");
    let mount = volume.mount();
    fs::remove_dir_all(mount.path("private")).unwrap();
    volume.cairn(&["restore", "private", "--at", "before"]).ok();
    fs::write(mount.path("private/new"), "PRIVATE new").unwrap();
    assert_nothing_private(&volume, "last");
}

#[test]
fn successor_inherits_its_role_but_no_location() {
    let world = World::mountable();
    let old = world.backend_url("old") + "&tier=cold&priority=7&bandwidth=90MiB&site=bern&host=nas";
    let volume = world.volume_on(&[world.backend_url("b"), old], "min=1,target=2,prefer=old");
    let replace = |settings: &str| {
        let url = world.backend_url("new") + settings;
        volume.cairn(&["backend", "replace", "old", &url, "--wait"])
    };

    replace("").fails(2, &["`host=nas&site=bern`", "`host=&site=`"]);
    replace("&site=zurich").fails(2, &["`host=nas`", "`host=`"]);
    assert!(!world.path("new").exists());
    replace("&site=zurich&host=&priority=9").ok();

    let config = fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    let url = config.lines().find(|line| line.contains("/new?")).unwrap();
    for setting in ["tier=cold", "priority=9", "bandwidth=90MiB", "site=zurich"] {
        assert!(url.contains(setting), "{url}");
    }
    assert!(!url.contains("host="), "{url}");
    assert!(volume.status()["policy"].as_str().unwrap().contains("prefer=new"));
}

#[test]
fn successor_inherits_no_consent_to_plaintext() {
    let world = World::mountable();
    let kubo = crate::support::KuboDaemon::start(&world);
    let volume = world.volume_on(&[kubo.separate_url("old") + "&id=old"], "");
    let replace = |old: &str, url: &str| volume.cairn(&["backend", "replace", old, url]);
    replace("old", &kubo.url("new")).fails(2, &["public=1"]);

    let mut add = world.command(env!("CARGO_BIN_EXE_cairn"));
    let sealed = world.backend_url("sealed") + "&encrypt=1";
    add.args(["backend", "add", &sealed, "--volume", &volume.text()]);
    add.env("CAIRN_PASSPHRASE", "a long passphrase for the backends");
    crate::support::run(add, std::time::Duration::from_mins(1)).ok();
    volume.cairn(&["backend", "add", &(world.backend_url("plain") + "&encrypt=0")]).ok();
    replace("plain", &world.backend_url("next")).fails(2, &["encrypt=0"]);
}
