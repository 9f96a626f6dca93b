//! A seeded mix of writes, backups, prunes, kills and damage, checked against copies of the tree.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use cairnfs_base::runtime::failpoint::NAMES;

use super::{Site, flip_middle_byte, id, paths};
use crate::support::{Entry, Random, World, run, seed, snapshot};

type Tree = BTreeMap<PathBuf, Entry>;

struct Model<'w> {
    site: Site<'w>,
    random: Random,
    /// The tree of each backup that completed.
    trees: BTreeMap<String, Tree>,
    has_damage: bool,
}

impl Model<'_> {
    fn change_files(&mut self) {
        for _ in 0..3 {
            let name = format!("d{}/f{}", self.random.below(3), self.random.below(4));
            let len = [0, 100, 200_000, 1_300_000][self.random.below(4)];
            if self.random.below(4) == 0 && self.site.tree().join(&name).exists() {
                fs::remove_file(self.site.tree().join(&name)).unwrap();
            } else {
                self.site.write(&name, &self.random.bytes(len));
            }
        }
        self.site.write("always", &self.random.bytes(50_000));
    }

    fn backup(&mut self) {
        let tree = snapshot(&self.site.tree());
        let options: &[&str] =
            [&[][..], &[], &["--full"], &["--compress", "none"]][self.random.below(4)];
        self.trees.insert(id(&self.site.create(options)), tree);
    }

    /// Kills a backup or a prune at a failpoint.
    fn crash(&mut self, point: &str) {
        let world = self.site.world;
        let crash = |words: &[&str]| {
            let mut command = world.command("sh");
            let script = "CAIRN_CRASH_AT=$0 \"$@\"; test $? = 137";
            command.args(["-c", script, point, env!("CARGO_BIN_EXE_cairn"), "backup"]).args(words);
            run(command, Duration::from_mins(2)).ok();
        };
        if point.starts_with("backup.prune") {
            return crash(&["prune", "--keep-last", "2", "--from", "target"]);
        }

        // Only on an unmounted volume does the backup run in the process that is killed.
        let before = self.site.ids();
        world.cairn_ok(&["umount", &self.site.mount.text("")]);
        crash(&["create", "/tree", "--volume", "volume", "--to", "target"]);
        world.cairn_ok(&["mount", &self.site.mount.text(""), "--volume", "volume"]);
        assert_eq!(self.site.ids(), before, "a backup that was killed at {point} is listed");
    }

    fn damage(&mut self) {
        let parts = self.site.objects("parts", "");
        let part = &parts[self.random.below(parts.len())];
        if self.random.below(2) == 0 {
            flip_middle_byte(part);
        } else {
            fs::remove_file(part).unwrap();
        }
        self.has_damage = true;
    }

    fn prune(&mut self) {
        let keep = (1 + self.random.below(3)).to_string();
        let pruned = self.site.run(&["prune", "--keep-last", &keep]);
        assert!(pruned.code == 0 || (self.has_damage && pruned.code == 6), "{}", pruned.stderr);
    }

    /// Restores every listed backup. Each name must be exact, or lie under a path that both
    /// `verify` and `restore` report.
    fn check(&self) {
        let verified = self.site.run(&["verify"]);
        assert!(
            verified.code == 0 || (self.has_damage && verified.code == 6),
            "{}",
            verified.stderr
        );

        for backup in verified.json()["backups"].as_array().unwrap() {
            let restored = self.site.restore("out", &["--at", &id(backup)]);
            let report = restored.json();
            let mut damaged = paths(&report["damaged"]);
            let mut affected = paths(&backup["affected"]);
            damaged.sort_unstable();
            affected.sort_unstable();
            assert_eq!(damaged, affected);
            assert_eq!(
                restored.code,
                if damaged.is_empty() { 0 } else { 6 },
                "{}",
                restored.stderr
            );

            if damaged != ["."] {
                let mut expected = self.trees[&id(backup)].clone();
                expected.retain(|path, _| !damaged.iter().any(|lost| path.starts_with(lost)));
                assert_eq!(snapshot(&self.site.world.path("out")), expected);
            }
            fs::remove_dir_all(self.site.world.path("out")).unwrap();
        }
    }
}

#[test]
fn every_listed_backup_restores_or_is_reported() {
    let world = World::mountable();
    let site = Site::new(&world);
    let random = Random::new(seed());
    let mut model = Model { site, random, trees: BTreeMap::new(), has_damage: false };
    model.change_files();
    model.backup();
    for point in NAMES.iter().filter(|name| name.starts_with("backup.")) {
        model.change_files();
        model.crash(point);
        model.backup();
        model.check();
    }

    let rounds = crate::support::sized(12, 300);
    for _ in 0..rounds {
        model.change_files();
        model.backup();
        match model.random.below(3) {
            0 => model.damage(),
            _ => model.prune(),
        }
        model.check();
    }

    // After a verification, a new backup is whole whatever happened before.
    model.backup();
    model.site.run(&["prune", "--keep-last", "1"]).ok();
    model.site.run(&["verify"]).ok();
    model.site.assert_restores("last");
}
