//! `cairn adopt` and `cairn leave`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use cairnfs_base::runtime::failpoint::NAMES;

use crate::resources::full_disk::Disk;
use crate::support::{
    Entry, Random, Run, Volume, World, cannot_run, detach, difference, find_stored, make_tree, run,
    snapshot, wait_until,
};

const MIB: usize = 1 << 20;
const DEADLINE: Duration = Duration::from_mins(10);
pub(super) const WORK: &str = "CAIRN-MOVE-IN-PROGRESS";

pub(super) type Tree = BTreeMap<PathBuf, Entry>;

/// A folder with its volume and backend. The folder is unmounted on drop.
pub(super) struct Site<'w> {
    world: &'w World,
    pub folder: PathBuf,
    pub volume: Volume<'w>,
    pub backend: String,
}

impl<'w> Site<'w> {
    pub fn new(world: &'w World, parent: &str) -> Self {
        let folder = world.make_dir(&format!("{parent}/My Pictures"));
        let volume = Volume { world, dir: world.path(parent).join("volume") };
        let backend = world.backend_url(&format!("usb-{}", parent.replace('/', "-")));
        Self { world, folder, volume, backend }
    }

    pub fn run(&self, verb: &str, crash_at: &str, words: &[&str]) -> Run {
        let mut command = self.world.command(env!("CARGO_BIN_EXE_cairn"));
        command.arg(verb).arg(&self.folder).arg("--volume").arg(&self.volume.dir).args(words);
        if verb == "adopt" {
            command.args(["--backend", &self.backend]);
        }
        command.env("CAIRN_CRASH_AT", crash_at).env("CAIRN_PASSPHRASE", "a long passphrase");
        run(command, DEADLINE)
    }

    pub fn adopt(&self) -> Run {
        self.run("adopt", "", &["--yes"])
    }

    pub fn leave(&self) -> Run {
        self.run("leave", "", &["--yes"])
    }

    /// Runs the verb that `point` belongs to, up to that point.
    #[track_caller]
    pub fn crash(&self, point: &str) {
        self.run(&point[..5], point, &["--yes"]).fails(-1, &["killed at"]);
    }

    pub fn sh(&self, script: &str) -> String {
        let mut command = self.world.command("sh");
        command.args(["-ec", script]).current_dir(&self.folder);
        run(command, DEADLINE).ok().stdout
    }

    pub fn is_mounted(&self) -> bool {
        let device = |path: &Path| fs::metadata(path).unwrap().dev();
        device(&self.folder) != device(self.folder.parent().unwrap())
    }

    #[track_caller]
    pub fn assert_has(&self, expected: &Tree) {
        assert_eq!(difference(expected, &snapshot(&self.folder)), Vec::<String>::new());
    }

    /// Returns what a new machine gets from the backend.
    pub fn recovered(&self) -> Tree {
        let volume = Volume { world: self.world, dir: self.world.path("recovered") };
        let mut command = self.world.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(["recover", "--from", &self.backend, "--volume", &volume.text()]);
        command.env("CAIRN_PASSPHRASE", "a long passphrase");
        run(command, DEADLINE).ok();
        let mount = volume.mount_with(&["--read-only"]);
        let tree = snapshot(&mount.at);
        mount.umount().ok();
        fs::remove_dir_all(&volume.dir).unwrap();
        tree
    }

    pub fn write_photos(&self, count: usize, mib: usize) {
        let mut data = Random::new(1).bytes(mib * MIB);
        for number in 0..count {
            data.chunks_mut(MIB).for_each(|leaf| leaf[0] = number as u8);
            fs::write(self.folder.join(format!("photo {number}")), &data).unwrap();
        }
    }
}

impl Drop for Site<'_> {
    fn drop(&mut self) {
        drop(self.volume.cairn(&["umount", "--force"]));
        detach(&self.folder);
    }
}

#[test]
fn folder_goes_in_and_out_with_all_attributes() {
    let world = World::mountable();
    let _disk = Disk::new(&world, "disk", 256);
    let site = Site::new(&world, "disk");
    make_tree(&site.folder);
    site.sh("setfacl -m u:7:r,d:g:8:rx . deep; setfacl -m u:9:rw small; chmod 555 deep/er/and
             mknod null c 1 3; ln -P link link2; chattr +i small deep/er; chattr +a sparse");
    let before = snapshot(&site.folder);
    let flags = || site.sh("lsattr -d small deep/er sparse empty | cut -c5,6");
    let allocated = || fs::metadata(site.folder.join("sparse")).unwrap().blocks() * 512;

    site.run("adopt", "", &[]).fails(2, &["2 copies of each file", "add --yes"]);
    assert!(!site.volume.dir.exists() && !world.path("usb-disk").exists());
    assert!(site.adopt().ok().stdout.contains("Its state is ok"));
    assert!(site.is_mounted());
    site.assert_has(&before);
    assert_eq!(flags(), "i-\ni-\n-a\n--\n");
    assert_eq!(allocated(), MIB as u64);
    site.adopt().ok();

    site.run("leave", "", &[]).fails(2, &["add --yes"]);
    let open = File::open(site.folder.join("small")).unwrap();
    site.leave().fails(5, &["is reading"]);
    drop(open);
    site.leave().ok();
    assert!(!site.is_mounted());
    site.assert_has(&before);
    assert_eq!(flags(), "i-\ni-\n-a\n--\n");
    assert!(allocated() <= 8192);
    assert_eq!(difference(&before, &site.recovered()), Vec::<String>::new());
    site.volume.cairn(&["mount", "mnt"]).fails(2, &["read-only"]);
    site.volume.cairn(&["gc", "--run"]).fails(2, &["read-only"]);
    assert!(snapshot(&site.volume.mount_with(&["--read-only"]).at) == before);
}

#[test]
fn folder_larger_than_the_free_space_moves_both_ways() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 360);
    let site = Site::new(&world, "disk");
    site.write_photos(18, 10);
    site.sh("mkdir album; ln photo* album");
    let before = snapshot(&site.folder);
    let filler = File::create(disk.at.join("filler")).unwrap();
    let filled = disk.free() - 100 * MIB as u64;
    rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, filled).unwrap();
    site.adopt().fails(1, &["needs 106.0 MiB of free space"]);
    filler.set_len(filled - 8 * MIB as u64).unwrap();
    filler.sync_all().unwrap();

    // Each removed original is on the backend, even if this machine is lost now.
    site.crash("adopt.removed:3");
    let recovered = site.recovered();
    let gone = before.iter().filter(|(path, _)| !site.folder.join(path).exists());
    assert_eq!(gone.inspect(|(path, entry)| assert_eq!(recovered[*path], **entry)).count(), 6);
    site.run("mount", "", &[]).fails(2, &["has not finished"]);
    site.volume.cairn(&["status", "--check"]).fails(4, &["has not finished"]);

    site.adopt().ok();
    site.assert_has(&before);
    site.volume.cairn(&["snapshot", "create", "kept"]).ok();
    site.leave().ok();
    site.assert_has(&before);
    assert!(site.recovered() == before);
}

#[test]
fn encrypted_cache_adopts_more_than_its_disk_holds() {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 144);
    let mut site = Site::new(&world, "home");
    site.volume.dir = disk.at.join("volume");
    site.backend.push_str("&encrypt=1");
    site.write_photos(36, 4);
    let before = snapshot(&site.folder);
    site.adopt().fails(1, &["--local-role cache"]);
    site.run("adopt", "", &["--yes", "--local-role=cache"]).ok();
    site.leave().ok();
    site.assert_has(&before);
}

fn interrupt_at_every_point(cuts_power: bool) {
    let world = World::mountable();
    let disk = Disk::new(&world, "disk", 256);
    let points = |verb| NAMES.iter().filter(move |name| name.starts_with(verb));
    let later = ["adopt.committed:3", "adopt.set_aside:6", "adopt.unlinked:6"];
    let pairs = points("adopt.").chain(&later).zip(points("leave.").cycle());
    for (number, (inward, outward)) in pairs.enumerate() {
        let site = Site::new(&world, &format!("disk/{number}"));
        make_tree(&site.folder);
        site.sh("sync -f .");

        let before = snapshot(&site.folder);
        for point in [inward, outward] {
            eprintln!("{point}");
            site.crash(point);
            if cuts_power {
                disk.cut_power();
            }
            site.run(&point[..5], "", &["--yes"]).ok();
            site.assert_has(&before);
        }
        assert!(site.recovered() == before);
        fs::remove_dir_all(site.folder.parent().unwrap()).unwrap();
    }
}

#[test]
fn moves_resume_after_a_kill_at_any_point() {
    interrupt_at_every_point(false);
}

#[test]
fn moves_resume_after_a_power_cut_at_any_point() {
    interrupt_at_every_point(true);
}

#[test]
fn progress_advances_while_one_file_uploads() {
    let world = World::mountable();
    let mut site = Site::new(&world, "home");
    site.backend += "&bandwidth=1MB/s";
    site.write_photos(1, 32);
    let report = site.adopt().ok().stderr;
    // Copying accounts for the first tenth, and the upload for the next seven.
    assert!((15..79).any(|percent| report.contains(&format!("({percent}%)"))), "{report}");
}

#[test]
fn unfinished_departure_has_one_advice() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.write_photos(2, 1);
    site.adopt().ok();
    site.crash("leave.named");
    let refused = site.run("mount", "", &[]).fails(2, &["is incomplete", "cairn leave"]);
    assert!(!refused.stderr.contains("cairn adopt"), "{refused:?}");
    site.leave().ok();
    assert!(!site.run("mount", "", &[]).fails(2, &["read-only"]).stderr.contains("cairn leave"));
}

#[test]
fn leave_undoes_an_unfinished_adoption() {
    let world = World::mountable();
    let points =
        ["adopt.copied:4", "adopt.protected", "adopt.unlinked:5", "adopt.directory_removed"];
    for (number, point) in points.into_iter().enumerate() {
        let site = Site::new(&world, &number.to_string());
        make_tree(&site.folder);
        let before = snapshot(&site.folder);
        site.crash(point);
        site.leave().ok();
        site.assert_has(&before);
    }
}

#[test]
fn changes_after_the_copy_are_not_lost() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh(
        "for name in edited replaced mode kind linked; do echo old >$name; done; ln linked twin",
    );
    site.crash("adopt.protected");

    // Neither the size nor the time shows this edit.
    let edited = File::options().write(true).open(site.folder.join("edited")).unwrap();
    let time = edited.metadata().unwrap().modified().unwrap();
    edited.write_all_at(b"new", 0).unwrap();
    edited.set_modified(time).unwrap();
    drop(edited);
    site.sh("echo other >new; mv new replaced; chmod 600 mode; rm kind; ln -s mode kind
             rm twin; echo own >twin; mkdir added; echo added >added/file");

    let changed = snapshot(&site.folder);
    site.adopt().ok();
    site.assert_has(&changed);
}

#[test]
fn deletions_during_an_interruption_stay_deleted() {
    let world = World::mountable();
    for verb in ["adopt", "leave"] {
        let site = Site::new(&world, verb);
        site.sh("mkdir old; echo a >old/file; echo rows >db; echo stale >db-wal");
        site.crash("adopt.protected");
        world.cairn(&[Path::new("status"), &site.folder]).fails(3, &["has not finished"]);
        site.sh("rm db-wal; echo more >>db; mv old new");
        let changed = snapshot(&site.folder);
        site.run(verb, "", &["--yes"]).ok();
        site.assert_has(&changed);

        if verb == "adopt" {
            assert_eq!(site.sh("cat .snapshots/adopt-*/db-wal"), "stale\n");
        }
    }
}

#[test]
fn shell_inside_the_folder_cannot_write_beneath_the_mount() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    let cairn = env!("CARGO_BIN_EXE_cairn");
    let adopt = format!("'{cairn}' adopt . --backend '{}' --volume ../volume --yes", site.backend);
    site.sh(&format!("echo a >file; {adopt}; ! touch note"));
    assert_eq!(site.sh("ls"), "file\n");
}

#[test]
fn name_that_returns_after_its_removal_keeps_both_files() {
    let world = World::mountable();
    for (number, point) in ["adopt.unlinked", "adopt.emptied"].into_iter().enumerate() {
        let site = Site::new(&world, &number.to_string());
        site.sh("echo years of work >catalog");
        site.crash(point);
        site.sh("echo blank >catalog");
        assert!(site.adopt().ok().stderr.contains("both were kept"));
        assert_eq!(site.sh("cat catalog catalog.cairn-conflict-1"), "years of work\nblank\n");
    }
}

#[test]
fn originals_stay_until_a_backend_has_them() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    make_tree(&site.folder);
    let before = snapshot(&site.folder);
    site.crash("adopt.protected");
    let wait = |seconds: u32| {
        let setting = format!("replication.level_deadline_s={seconds}");
        site.volume.cairn(&["config", "set", &setting]).ok();
    };

    let swap = |from, to| fs::rename(world.path(from), world.path(to)).unwrap();
    wait(1);
    swap("usb-home", "drawer");
    site.adopt().fails(4, &["no reachable backend", "no file is lost"]);
    site.assert_has(&before);
    swap("drawer", "usb-home");
    wait(60);
    site.adopt().ok();

    site.volume.cairn(&["umount"]).ok();
    swap("usb-home", "drawer");
    site.run("mount", "", &[]).ok();
    site.leave().fails(4, &["--force"]);
    assert!(site.is_mounted());
    site.run("leave", "", &["--yes", "--force"]).ok();
    site.assert_has(&before);
    assert!(
        snapshot(&site.volume.mount_with(&["--read-only"]).at) == before,
        "blocks were dropped"
    );
}

#[test]
fn copies_that_the_backend_has_lost_are_made_again() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.write_photos(2, 2);

    let before = snapshot(&site.folder);
    let photo = fs::read(site.folder.join("photo 0")).unwrap();
    site.crash("adopt.protected");
    let packs = site.sh(r#"find "$HOME/usb-home" -name packs"#);
    let backend = Path::new(packs.trim()).parent().unwrap();
    fs::remove_file(find_stored(backend, &photo[..MIB]).unwrap().path).unwrap();
    site.crash("adopt.removed");
    let recovered = site.recovered();
    assert_eq!(recovered[Path::new("photo 0")], before[Path::new("photo 0")]);
}

#[test]
fn no_line_of_a_running_writer_is_lost() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("echo still >other");
    site.crash("adopt.begun");
    let script = r#"n=0; while [ ! -e "$HOME/stop" ]; do
                        echo $((n += 1)) >>"$0/log"; sleep 0.02
                    done; echo $n"#;
    let mut writer = world.command("sh");
    let writer = writer.args(["-ec", script]).arg(&site.folder).stdout(Stdio::piped()).spawn();
    wait_until("the writer runs", || site.folder.join("log").exists());

    // The adoption stops as busy, unless it finds a pause.
    let first = site.run("adopt", "adopt.emptied", &["--yes"]);
    fs::write(world.path("stop"), b"").unwrap();
    let written = writer.unwrap().wait_with_output().unwrap().stdout;
    assert!(matches!(first.code, 5 | -1), "{first:?}");
    site.adopt().ok();
    assert_eq!(site.sh("cat log* | wc -l").as_bytes(), written);
    assert_eq!(site.sh("sort -u log* | wc -l").as_bytes(), written);
}

#[test]
fn obstacles_are_named_before_anything_moves() {
    let world = World::mountable();
    let site = Site::new(&world, "home");
    site.sh("echo data >file; ln file ../outside");
    let adopt = |words: &[&str]| {
        world.cairn(&[&["adopt", site.folder.to_str().unwrap(), "--yes"], words].concat())
    };
    adopt(&[]).fails(2, &["no backend is on another disk"]);
    adopt(&["--backend", "./same-disk"]).fails(2, &["no backend is on another disk"]);
    adopt(&["--backend", "./home/My Pictures/b"]).fails(2, &["lie inside each other"]);
    adopt(&["--backend", &site.backend, "--volume", "home/My Pictures/v"]).fails(2, &["inside"]);

    let open = File::options().append(true).open(site.folder.join("file")).unwrap();
    site.adopt().fails(5, &[&format!("(process {}) is writing to", std::process::id())]);
    drop(open);
    // A mapping without a descriptor, through a name outside the folder.
    let script = "import mmap, os\nmapped = mmap.mmap(os.open('home/outside', os.O_RDWR), 0)\n\
                  os.closerange(3, 99)\nprint(flush=True)\nos.read(0, 1)";
    let mut python = world.command("python3");
    python.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut python = python.spawn().unwrap();
    BufReader::new(python.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
    site.adopt().fails(5, &["open for writing", "My Pictures/file"]);
    python.wait().unwrap();

    let _nested = Disk::new(&world, "home/My Pictures/card", 8);
    site.adopt().fails(1, &["card: another filesystem is mounted here"]);
    assert!(!site.volume.dir.exists() && !site.folder.join(WORK).exists());
}

#[test]
fn ordinary_user_adopts_with_one_command() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("needs root to change the user");
    }

    let site = Site::new(&world, "home");
    fs::copy(env!("CARGO_BIN_EXE_cairn"), world.path("cairn")).unwrap();
    site.sh(r#"mkdir sealed; echo kept >sealed/file; setfattr -n user.a -v b sealed/file
               chmod 444 sealed/file; chmod 555 sealed; chown -R 65534:65534 "$HOME""#);

    let before = snapshot(&site.folder);
    let as_user = |script: &str| {
        let mut command = world.command("setpriv");
        command.args(["--reuid=65534", "--regid=65534", "--clear-groups", "sh", "-ec", script]);
        command.env("FOLDER", &site.folder).env("BACKEND", &site.backend);
        run(command, DEADLINE)
    };
    wait_until("the copied binary runs", || as_user("./cairn version").code == 0);

    let script = r#"./cairn adopt "$FOLDER" --backend "$BACKEND" --yes --autostart
        test -e ".local/share/cairn/My Pictures/volume.json"
        unit=.config/systemd/user/default.target.wants/cairn-folder@$(systemd-escape -p "$FOLDER").service
        grep -x "ExecStart=$HOME/cairn mount %f --remembered --foreground" "$unit"
        ./cairn umount "$FOLDER"
        if ls "$FOLDER" || touch "$FOLDER/new"; then exit 9; fi
        ./cairn mount "$FOLDER" --remembered
        ./cairn umount "$FOLDER"
        test "$(stat -c %a "$FOLDER")" = 0
        ./cairn adopt "$FOLDER" --yes
        grep kept "$FOLDER/sealed/file"
        ./cairn leave "$FOLDER" --yes
        test ! -L "$unit""#;
    let printed = as_user(script).ok().stderr;
    assert!(!printed.contains("warning"), "{printed}");
    site.assert_has(&before);

    let other = as_user(r#"mkdir other; ./cairn adopt other --backend "$BACKEND" --yes"#);
    other.fails(2, &["already holds a volume"]);
    let again = as_user(
        r#"./cairn adopt "$FOLDER" --backend "$BACKEND" --yes; ./cairn leave "$FOLDER" --yes"#,
    );
    assert!(again.ok().stderr.contains("/My Pictures (exists)"));
    site.assert_has(&before);
}

#[test]
fn yes_sets_up_daily_snapshots_that_a_script_may_replace() {
    let world = World::mountable();
    let site = Site::new(&world, "disk");
    site.sh("echo data >file");
    let schedules =
        || site.volume.cairn(&["--json", "schedule", "ls"]).ok().json()["schedules"].take();
    let add = |days: &str| {
        let daily = ["schedule", "add", "daily", "snapshot", "--every", "1d", "--keep-daily", days];
        site.volume.cairn(&daily)
    };

    site.run("adopt", "", &["--yes"]).ok();
    assert_eq!(schedules()[0]["schedule"]["keep_daily"], 30);
    wait_until("the first snapshot exists", || {
        site.volume.cairn(&["snapshot", "ls"]).ok().stdout.contains("daily-")
    });

    // Once the user has set the schedule, even to the same values, it is not replaced unasked.
    add("30").ok();
    add("7").fails(2, &["already exists"]);
    site.volume.cairn(&["schedule", "rm", "daily"]).ok();
    site.run("adopt", "", &["--yes", "--no-snapshots"]).ok();
    assert!(schedules()[0].is_null());

    site.run("adopt", "", &["--yes"]).ok();
    add("7").ok();
    site.run("adopt", "", &["--yes"]).ok();
    assert_eq!(schedules()[0]["schedule"]["keep_daily"], 7);
}

#[test]
fn failed_schedule_stops_neither_adopt_nor_leave() {
    let world = World::mountable();
    let site = Site::new(&world, "disk");
    site.sh("echo data >file");
    site.run("adopt", "", &["--yes"]).ok();
    let target = world.text("usb");
    site.volume.cairn(&["schedule", "add", "usb", "backup", "--every", "1d", "--to", &target]).ok();
    wait_until("the first backup exists", || {
        let shown = site.volume.cairn(&["--json", "schedule", "history", "usb"]).ok().json();
        !shown["history"][0].is_null() && shown["running"].is_null()
    });
    fs::rename(world.path("usb"), world.path("unplugged")).unwrap();
    site.volume.cairn(&["schedule", "run", "usb"]).fails(3, &["no longer holds backups"]);
    wait_until("only the backup is wrong", || {
        site.volume.status()["safety"]["backups_only"] == true
    });

    let adopted = site.run("adopt", "", &["--yes"]).ok();
    assert!(adopted.stdout.contains("\"usb\" has failed"), "{adopted:?}");
    site.leave().ok();
    assert_eq!(site.sh("cat file"), "data\n");
}
