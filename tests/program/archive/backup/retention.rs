//! Tests that a prune deletes no more than the user meant, and is not blocked without need.

use std::fs;

use super::{Site, id};
use crate::support::{Random, World, cannot_run};

impl Site<'_> {
    /// Runs a `cairn schedule` command, whose words are separated by spaces.
    pub(super) fn schedule(&self, words: &str) -> crate::support::Run {
        let volume = self.mount.text("");
        let words = ["--json", "schedule"].into_iter().chain(words.split(' '));
        self.world.cairn(&words.chain(["--volume", &volume]).collect::<Vec<_>>())
    }

    /// Adds a schedule that first runs in about twelve hours.
    pub(super) fn add_schedule(&self, name: &str, options: &str) {
        let at = jiff::Zoned::now().checked_add(jiff::SignedDuration::from_hours(12)).unwrap();
        let at = at.strftime("%H:%M");
        let to = &self.target;
        self.schedule(&format!(
            "add {name} backup --every 1d --at {at} --path tree --to {to} --replace {options}"
        ))
        .ok();
    }

    /// Changes a file and runs a schedule. Returns the ID of its backup.
    fn run_schedule(&self, name: &str) -> String {
        self.write("changing", &fastrand::u64(..).to_le_bytes());
        self.schedule(&format!("run {name}")).ok().json()["detail"].as_str().unwrap().to_owned()
    }
}

#[test]
fn schedule_prunes_only_its_own_backups() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.add_schedule("archive", "--keep-last 12");
    site.add_schedule("often", "--keep-last 1");
    let mut expected =
        vec![id(&site.create(&[])), site.run_schedule("archive"), site.run_schedule("archive")];
    site.run_schedule("often");
    expected.push(site.run_schedule("often"));
    assert_eq!(site.ids(), expected);
}

#[test]
fn newest_sound_backup_is_never_pruned() {
    let world = World::mountable();
    let site = Site::new(&world);
    let mut random = Random::new(1);
    let mut ids = Vec::new();
    for _ in 0..3 {
        site.write("file", &random.bytes(50_000));
        ids.push(id(&site.create(&[])));
    }

    fs::remove_file(site.objects("parts", "data").pop().unwrap()).unwrap();
    site.run(&["prune", "--keep-last", "1"]).ok();
    assert_eq!(site.ids(), ids[1..]);
    site.restore("out", &["--at", &ids[1]]).ok();
}

#[test]
fn stray_files_and_lost_heads_delete_nothing() {
    let world = World::mountable();
    let site = Site::new(&world);
    let ids = [b"1", b"2"].map(|data| {
        site.write("file", data);
        id(&site.create(&[]))
    });

    for folder in ["backups", "parts", "index", "spare"] {
        for object in site.objects(folder, "") {
            fs::write(object.with_added_extension("bak"), "stray").unwrap();
        }
        fs::write(world.path("target").join(folder).join("Thumbs.db"), "stray").unwrap();
        fs::create_dir(world.path("target").join(folder).join("@eaDir")).unwrap();
    }

    site.run(&["prune", "--keep-last", "2"]).ok();
    site.assert_restores("with-strays");
    fs::remove_dir_all(world.path("target/backups")).unwrap();
    site.run(&["prune", "--keep-last", "2"]).ok();
    assert_eq!(site.ids(), ids);

    fs::remove_dir_all(world.path("target/spare")).unwrap();
    let parts = site.objects("parts", "");
    site.run(&["verify"]).fails(6, &["damaged"]);
    site.run(&["prune", "--keep-last", "5"]).fails(6, &["nothing was pruned"]);
    assert_eq!(site.objects("parts", ""), parts);
}

#[test]
fn removing_the_last_backup_frees_everything() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("file", b"text");
    site.run(&["rm", &id(&site.create(&[]))]).ok();
    site.run(&["prune"]).ok();
    assert_eq!(site.objects("parts", "").len(), 0);
}

#[test]
fn daemon_removes_a_lock_that_it_could_not_release() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.add_schedule("nightly", "--keep-last 1");
    site.run_schedule("nightly");
    let facts = "(cat /etc/machine-id /proc/sys/kernel/hostname; readlink -n /proc/self/ns/pid) | sha256sum";
    let machine = world.run_ok("sh", &["-c", facts]);
    let pid = site.mount.pid().as_raw_nonzero();
    fs::write(world.path(&format!("target/locks/shared-{}-{pid}-0", &machine[..16])), "").unwrap();
    site.run(&["prune"]).fails(5, &["on this machine"]);
    assert_eq!([site.run_schedule("nightly")], *site.ids());
}

#[test]
fn full_target_is_pruned() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root can mount a small disk");
    }

    let mut site = Site::new(&world);
    let mut random = Random::new(6);
    let disk = super::Mounted::new(&world, "usb", &["-t", "tmpfs", "-o", "size=3500k", "tmpfs"]);
    site.target = world.text("usb/target");
    site.add_schedule("nightly", "--keep-last 5");
    for _ in 0..3 {
        site.write("file", &random.bytes(1 << 20));
        site.run_schedule("nightly");
    }

    site.write("file", &random.bytes(1 << 20));
    site.schedule("run nightly").fails(1, &["No space"]);
    site.add_schedule("nightly", "--keep-last 1");
    assert_eq!([site.run_schedule("nightly")], *site.ids());
    site.create(&[]);
    fs::write(world.path("usb/other"), vec![0; 4 << 20]).unwrap_err();
    site.run(&["prune", "--keep-last", "1"]).ok();
    site.assert_restores("out");

    drop(disk);
    site.try_create(&[]).fails(3, &["no disk is mounted"]);
    assert_eq!(fs::read_dir(world.path("usb")).unwrap().count(), 0);
}
