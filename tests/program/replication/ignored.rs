//! Ignore rules: what stays on this disk, and that protection never ends by accident.

use std::fs::{self, File};

use serde_json::Value;

use crate::support::{Mount, PATIENCE, Run, Volume, World, find_stored, run, wait_until};

const USAGE: i32 = 2;

/// A mounted volume with the backend `b`, and the rules `build/` and `*.part`.
struct Site<'w> {
    world: &'w World,
    volume: Volume<'w>,
    mount: Mount<'w>,
}

/// Returns the bytes of the file with this label, which a search of a backend can find.
fn text_of(label: &str) -> String {
    format!("<{label}>").repeat(40)
}

impl<'w> Site<'w> {
    fn new(world: &'w World) -> Self {
        Self::with(world, "min=2,target=2", &[])
    }

    fn with(world: &'w World, policy: &str, options: &[&str]) -> Self {
        let volume = world.volume(&["b"], policy);
        let site = Self { world, mount: volume.mount_with(options), volume };
        site.cairn(&["ignore", "add", "build/", "*.part"]).ok();
        site
    }

    fn cairn(&self, words: &[&str]) -> Run {
        self.volume.cairn(words)
    }

    fn json(&self, words: &[&str]) -> Value {
        self.cairn(&[&["--json"], words].concat()).ok().json()
    }

    /// Writes and syncs a file.
    fn write(&self, path: &str, label: &str) {
        let path = self.mount.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text_of(label)).unwrap();
        File::open(path).unwrap().sync_all().unwrap();
    }

    fn has(&self, path: &str, label: &str) -> bool {
        fs::read_to_string(self.mount.path(path)).is_ok_and(|text| text == text_of(label))
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.mount.path(from), self.mount.path(to)).unwrap();
    }

    fn is_ignored(&self, path: &str) -> bool {
        rustix::fs::getxattr(self.mount.path(path), "user.cairn.ignored", &mut [0; 8]).is_ok()
    }

    fn is_uploaded(&self, label: &str) -> bool {
        find_stored(&self.world.path("b"), text_of(label).as_bytes()).is_some()
    }

    fn collect(&self) {
        self.cairn(&["sync"]).ok();
        self.cairn(&["gc", "--run", "--no-grace"]).ok();
    }

    /// Kills the daemon, and mounts what a recovery returns.
    fn lose_machine(self) -> (Self, Run) {
        let world = self.world;
        self.mount.kill();
        let (volume, run) = world.recover("b", "recovered");
        (Self { world, mount: volume.mount_apart(&[]).0, volume }, run)
    }
}

#[test]
fn ignored_files_stay_local_and_a_recovery_leaves_them_out() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("project/main.c", "source");
    site.write("project/build/deep/main.o", "object");
    site.write("project/build/copy.c", "source");
    site.write("film.part", "film");
    site.cairn(&["snapshot", "create", "s"]).ok();
    site.cairn(&["pin", "replicate", "/", "--to", "b", "--wait"]).ok();
    assert!(!site.is_uploaded("film"));
    assert_eq!(site.json(&["simulate-loss", "local"])["lost_ignored_files"], 3);
    site.collect();

    assert!(site.has("project/build/deep/main.o", "object") && site.has("film.part", "film"));
    assert!(site.is_uploaded("source") && !site.is_uploaded("object") && !site.is_uploaded("film"));
    assert!(!site.mount.path(".snapshots/s/project/build").exists());
    let status = site.volume.status();
    assert_eq!((&status["files"], &status["ignored_files"]), (&1.into(), &3.into()));
    assert_eq!(site.json(&["ignore", "ls"])["rules"][0]["files"], 2);
    assert_eq!(site.json(&["info", "project/build/copy.c"])["ignored_by"], "`build/` in /");
    assert_eq!(site.json(&["pin", "status", "film.part"])["pins"][0]["ignored"], true);
    site.cairn(&["versions", "film.part"]).fails(3, &["is ignored"]);
    site.cairn(&["fsck", "--deep"]).ok();

    let (site, run) = site.lose_machine();
    assert!(run.stderr.contains("left out 3 ignored files"), "{run:?}");
    assert!(site.has("project/main.c", "source") && !site.mount.path("project/build").exists());
    site.write("other.part", "other");
    assert!(site.is_ignored("other.part"));
    site.cairn(&["fsck"]).ok();
}

#[test]
fn protected_name_makes_a_file_recoverable() {
    for policy in ["min=2,target=2", "min=2,target=2,wait_on=fsync"] {
        let world = World::mountable();
        let site = Site::with(&world, policy, &[]);
        for (path, label) in
            [("a.part", "renamed"), ("build/l", "linked"), ("build/d/e/f", "moved")]
        {
            site.write(path, label);
        }

        site.rename("a.part", "renamed");
        fs::hard_link(site.mount.path("build/l"), site.mount.path("linked")).unwrap();
        if !policy.contains("fsync") {
            assert!(site.is_uploaded("renamed") && site.is_uploaded("linked"));
        }
        site.rename("build/d", "moved");
        File::open(site.mount.path("")).unwrap().sync_all().unwrap();

        let (site, _) = site.lose_machine();
        assert!(site.has("renamed", "renamed") && site.has("linked", "linked"), "{policy}");
        assert!(site.has("moved/e/f", "moved"), "{policy}");
    }
}

#[test]
fn file_is_ignored_only_while_all_of_its_names_are() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("kept", "data");
    fs::hard_link(site.mount.path("kept"), site.mount.path("a.part")).unwrap();
    site.rename("a.part", "b.part");
    assert!(!site.is_ignored("b.part"));

    fs::remove_file(site.mount.path("kept")).unwrap();
    assert!(site.is_ignored("b.part"));
    site.collect();
    assert!(site.has("b.part", "data"));
    site.cairn(&["fsck"]).ok();
}

#[test]
fn rule_that_ends_protection_needs_a_confirmation_and_keeps_the_history() {
    let world = World::mountable();
    let site = Site::new(&world);
    (0..30).for_each(|n| site.write(&format!("work/.venv/{n}"), "before"));
    site.write("work/notes", "old");

    site.cairn(&["ignore", "add", ".venv/"]).fails(USAGE, &["30 files", "--yes"]);
    assert!(!site.is_ignored("work/.venv/0"));
    site.cairn(&["ignore", "add", ".venv/", "--in", "work", "--yes"]).ok();
    let points = fs::read_dir(site.mount.path(".restore-points")).unwrap();
    let point = points.map(|entry| entry.unwrap().file_name()).last().unwrap();
    let point = point.to_str().unwrap();
    site.write("work/.venv/0", "after");
    site.write("work/notes", "new");
    site.write("work/new/build/output", "output");

    let diff = site.cairn(&["diff", point, "now", "work"]).stdout;
    assert!(diff.contains("notes") && !diff.contains(".venv") && !diff.contains("build"), "{diff}");
    let restored = site.cairn(&["restore", "work", "--at", point, "--delete"]).ok().stdout;
    assert!(restored.contains("Left 2 ignored paths unchanged"), "{restored}");
    assert!(site.has("work/notes", "old") && site.has("work/.venv/0", "after"));
    assert!(site.has("work/new/build/output", "output"));

    site.cairn(&["restore", "work/.venv/0", "--at", point]).ok();
    assert!(site.has("work/.venv/0", "before") && site.is_ignored("work/.venv/0"));

    site.rename("work", "renamed");
    site.write("renamed/.venv/1", "later");
    assert!(site.is_ignored("renamed/.venv/1"));
    site.cairn(&["ignore", "rm", ".venv/"]).ok();
    site.cairn(&["sync"]).ok();
    assert!(site.is_uploaded("later"));
    assert!(!site.cairn(&["events", "--kind", "mass_change"]).ok().stdout.contains("run: "));
}

#[test]
fn restore_of_an_ignored_folder_only_adds_what_is_missing() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("env/changed", "old");
    site.write("env/deep/deleted", "deleted");
    site.cairn(&["snapshot", "create", "s"]).ok();
    site.cairn(&["ignore", "add", "env/", "--yes"]).ok();
    site.write("env/changed", "new");
    site.write("env/added", "added");
    fs::remove_file(site.mount.path("env/deep/deleted")).unwrap();

    let run = site.cairn(&["restore", "env", "--at", "s", "--delete"]).ok();

    assert!(site.has("env/changed", "new") && site.has("env/added", "added"));
    assert!(site.has("env/deep/deleted", "deleted"));
    assert!(run.stderr.contains("1 restored file is ignored"), "{run:?}");
}

#[test]
fn restore_keeps_the_log_of_an_ignored_database() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("app/notes", "old");
    fs::write(site.mount.path("app/cache.db"), format!("SQLite format 3\0{:4080}", "")).unwrap();
    site.cairn(&["snapshot", "create", "s"]).ok();
    site.cairn(&["ignore", "add", "*.db*", "--yes"]).ok();
    site.write("app/cache.db-wal", "commits");
    site.write("app/notes", "new");

    site.cairn(&["restore", "app", "--at", "s", "--delete"]).ok();

    assert!(site.has("app/notes", "old") && site.has("app/cache.db-wal", "commits"));
}

#[test]
fn restored_folder_has_its_rules_again() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("top/p/notes", "notes");
    site.cairn(&["ignore", "add", "!kept.part", "--in", "top/p"]).ok();
    site.write("top/p/kept.part", "kept");
    site.cairn(&["snapshot", "create", "s"]).ok();

    for source in [&["--at", "s"][..], &[]] {
        fs::remove_dir_all(site.mount.path("top")).unwrap();
        site.cairn(&["ignore", "add", &format!("unrelated{}", source.len())]).ok();
        site.cairn(&[&["restore", "top"], source].concat()).ok();
        assert!(site.has("top/p/kept.part", "kept") && !site.is_ignored("top/p/kept.part"));
    }
}

#[test]
fn exemption_outlives_its_folder() {
    let world = World::mountable();
    let site = Site::new(&world);
    let top = site.mount.text("");
    let target = world.text("backups");
    let restore =
        |to: &str| world.cairn(&["backup", "restore", "--from", &target, "--to", to]).ok();
    site.write("top/p/notes", "notes");
    site.cairn(&["ignore", "add", "!kept.part", "--in", "top/p"]).ok();
    site.write("top/p/d/kept.part", "kept");
    world.cairn(&["backup", "create", &top, "--to", &target]).ok();

    fs::remove_dir_all(site.mount.path("top")).unwrap();
    site.cairn(&["ignore", "add", "kept.*"]).ok();
    assert!(!restore(&top).stdout.contains("ignored"));
    assert!(site.has("top/p/d/kept.part", "kept") && !site.is_ignored("top/p/d/kept.part"));

    site.rename("top/p", "top/renamed");
    site.write("top/renamed/d/kept.part", "changed");
    site.cairn(&["sync"]).ok();
    assert!(site.is_uploaded("changed"));

    // The exemption does not cover another place.
    let elsewhere = restore(&site.mount.text("copy"));
    assert!(elsewhere.stdout.contains("1 restored file is ignored"), "{elsewhere:?}");

    site.write("q/notes", "notes");
    site.cairn(&["ignore", "add", "!/kept.part", "--in", "q"]).ok();
    fs::remove_file(site.mount.path("q/notes")).unwrap();
    site.write("new/notes", "notes");
    site.rename("new", "q");
    site.write("q/kept.part", "again");
    assert!(!site.is_ignored("q/kept.part"));
}

#[test]
fn recovery_of_an_earlier_state_keeps_exemptions() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("p/notes", "notes");
    site.cairn(&["ignore", "add", "!kept.part", "--in", "p"]).ok();
    site.write("p/kept.part", "kept");
    site.write("film.part", "film");
    site.cairn(&["snapshot", "create", "s"]).ok();
    fs::remove_dir_all(site.mount.path("p")).unwrap();
    site.cairn(&["sync"]).ok();
    site.mount.kill();

    let volume = world.folder("recovered");
    let run = volume.cairn(&["recover", "--from", &world.backend_url("b"), "--at", "s"]).ok();

    assert!(run.stderr.contains("left out 1 ignored file"), "{run:?}");
    let site = Site { world: &world, mount: volume.mount_apart(&[]).0, volume };
    assert!(site.has("p/kept.part", "kept") && !site.is_ignored("p/kept.part"));
}

#[test]
fn cache_keeps_ignored_files_and_downloads_those_that_become_ignored() {
    let world = World::mountable();
    let options = ["--local-role", "cache", "--cache-size", "64MiB"];
    let site = Site::with(&world, "min=1,target=1", &options);
    site.write("build/new", "new");
    site.write("build/twin", "twin");
    site.write("twin", "twin");
    site.write("old/evicted", "evicted");
    site.cairn(&["pin", "verify", "old", "twin", "--wait"]).ok();
    site.cairn(&["cache", "drop", "/"]).may_fail();

    site.rename("old", "build/old");
    wait_until("the file is ignored", || site.is_ignored("build/old/evicted"));
    site.cairn(&["cache", "drop", "/"]).may_fail();
    site.collect();
    assert!(!site.is_uploaded("new"));

    let Site { volume, mount, .. } = site;
    mount.umount().ok();
    fs::rename(world.path("b"), world.path("b.away")).unwrap();
    let site = Site { world: &world, mount: volume.mount(), volume };
    assert!(site.has("build/new", "new") && site.has("build/twin", "twin"));
    assert!(site.has("build/old/evicted", "evicted"));
}

#[test]
fn backup_lacks_ignored_files_and_its_restore_spares_them() {
    let world = World::mountable();
    let site = Site::new(&world);
    let top = site.mount.text("");
    let target = world.text("backups");
    let back_up = || world.cairn(&["backup", "create", &top, "--to", &target]).ok();
    let restore = |to: &str, option: &str| {
        world.cairn(&["backup", "restore", "--from", &target, "--to", to, option]).ok()
    };
    site.write("notes", "old");
    site.write("build/output", "output");
    back_up();

    site.write("notes", "new");
    site.write("later/a.part", "part");
    restore(&top, "--delete");
    assert!(site.has("notes", "old") && site.has("build/output", "output"));
    assert!(site.has("later/a.part", "part"));
    restore(&world.text("first"), "--keep-newer");
    assert!(!world.path("first/build").exists());

    site.cairn(&["ignore", "rm", "build/"]).ok();
    back_up();
    restore(&world.text("second"), "--keep-newer");
    assert!(world.path("second/build/output").exists());
}

#[test]
fn takeover_and_return_keep_the_ignored_files_of_the_first_disk() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("project/build/output", "output");
    let Site { volume, mount, .. } = site;
    mount.umount().ok();

    let (other, _) = world.recover("b", "other");
    let (other_mount, _) = other.mount_apart(&[]);
    fs::write(other_mount.path("project/notes"), text_of("notes")).unwrap();
    other_mount.umount().ok();

    let site = Site { world: &world, mount: volume.mount(), volume };
    assert!(site.has("project/notes", "notes"));
    site.collect();
    assert!(site.has("project/build/output", "output") && !site.is_uploaded("output"));
    site.cairn(&["fsck"]).ok();
}

#[test]
fn follower_does_not_show_ignored_files() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("build/output", "output");
    site.write("a.part", "part");
    // Nothing so far has waited for the backend, which a follower needs a checkpoint from.
    site.cairn(&["sync"]).ok();
    let follower = world.folder("follower");
    let (copy, _) = follower.mount_apart(&["--follow", &world.backend_url("b"), "--poll", "100ms"]);

    site.write("marker", "marker");
    wait_until("the follower has the file", || copy.path("marker").exists());
    assert_eq!(fs::read_dir(copy.path("")).unwrap().count(), 1);
    assert!(!copy.path("build").exists() && !copy.path("a.part").exists());

    site.rename("a.part", "a");
    let is_shown = || fs::read_to_string(copy.path("a")).is_ok_and(|text| text == text_of("part"));
    wait_until("the follower has the renamed file", is_shown);
}

#[test]
fn pattern_file_applies_in_its_folder_and_other_syntaxes_are_named() {
    let world = World::mountable();
    let site = Site::new(&world);
    fs::create_dir(site.mount.path("project")).unwrap();
    fs::write(
        site.mount.path("project/.gitignore"),
        "\u{feff}# Output\r\n/out\r\n*.log\r\n!keep.log\r\n",
    )
    .unwrap();
    site.write("project/out/a", "a");
    assert!(!site.is_ignored("project/out/a"));

    world.cairn(&["ignore", "add", "--yes", "--from", &site.mount.text("project/.gitignore")]).ok();
    let paths = ["project/out/a", "project/x/y.log", "project/x/out", "project/keep.log", "z.log"];
    paths[1..].iter().for_each(|path| site.write(path, path));
    assert_eq!(paths.map(|path| site.is_ignored(path)), [true, true, false, false, false]);

    let file = world.text("filter");
    fs::write(&file, "*.tmp\n- cache/\n").unwrap();
    site.cairn(&["ignore", "add", "--from", &file]).fails(USAGE, &["line 2", "rsync"]);
    site.cairn(&["ignore", "add", "sh:**/.cache"]).fails(USAGE, &["borg"]);
    for path in ["~/cache", &site.mount.text("project/out")] {
        site.cairn(&["ignore", "add", path]).fails(USAGE, &["would match nothing"]);
    }
    let backup = ["backup", "create", &site.mount.text(""), "--to", &world.text("backups")];
    world.cairn(&[&backup[..], &["--exclude-file", &file]].concat()).fails(USAGE, &["rsync"]);
}

#[test]
fn adoption_ignores_what_it_is_told_and_nothing_else() {
    let world = World::mountable();
    for (path, label) in [("folder/.venv/lib", "venv"), ("folder/node_modules/x", "module")] {
        fs::create_dir_all(world.path(path).parent().unwrap()).unwrap();
        fs::write(world.path(path), text_of(label)).unwrap();
    }

    let volume = world.folder("volume");
    let adopt = ["adopt", &world.text("folder"), "--backend", &world.backend_url("b"), "--yes"];
    volume.cairn(&[&adopt[..], &["--ignore", ".venv/"]].concat()).ok();
    let site = Site { world: &world, mount: Mount::adopted(&volume, world.path("folder")), volume };
    assert!(site.has(".venv/lib", "venv") && !site.is_uploaded("venv"));
    assert!(site.is_uploaded("module"));

    site.cairn(&["leave", &world.text("folder"), "--yes"]).ok();
    assert!(site.has(".venv/lib", "venv"));
    site.mount.forget();
}

#[test]
fn adoption_at_a_terminal_proposes_rebuildable_folders() {
    let world = World::mountable();
    for (path, label) in [("folder/env/pyvenv.cfg", "venv"), ("folder/src/main.py", "source")] {
        fs::create_dir_all(world.path(path).parent().unwrap()).unwrap();
        fs::write(world.path(path), text_of(label)).unwrap();
    }

    // With systemd, a question about a unit comes between the plan and the proposal.
    let has_systemd = std::path::Path::new("/run/systemd/system").exists();
    let volume = world.folder("volume");
    let mut command = world.command("bash");
    command
        .args(["-c", r#"printf "$ANSWERS" | script -qec "$LINE" /dev/null"#])
        .env("LINE", r#""$CAIRN" adopt folder --backend "$BACKEND" --volume volume --no-snapshots"#)
        .env("ANSWERS", if has_systemd { "y\nn\ny\n" } else { "y\ny\n" })
        .env("CAIRN", env!("CARGO_BIN_EXE_cairn"))
        .env("BACKEND", world.backend_url("b"));
    let dialogue = run(command, PATIENCE).ok().stdout;

    let site = Site { world: &world, mount: Mount::adopted(&volume, world.path("folder")), volume };
    assert!(dialogue.contains("/env/  (1 file, 240 B)"), "{dialogue}");
    assert!(site.is_ignored("env/pyvenv.cfg") && !site.is_uploaded("venv"));
    assert!(site.is_uploaded("source"));
}
