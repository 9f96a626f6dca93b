//! `-o writes=forward`: programs on the surviving nodes go on when the leader changes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use rusqlite::Connection;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Signal, kill_process};

use super::forwarding::{NAMES, mount, open, three};
use super::site::{Site, pause};
use crate::support::{Mount, Random, World, require_programs, run, seed, wait_until};

/// Everything that a job can have which is not on the stores.
struct Job {
    name: String,
    log: File,
    edited: File,
    temporary: File,
    deleted: File,
    locked: File,
}

fn content(file: &File) -> Vec<u8> {
    let mut data = vec![0; file.metadata().unwrap().len() as usize];
    file.read_exact_at(&mut data, 0).unwrap();
    data
}

impl Job {
    fn start(mount: &Mount<'_>, name: &str) -> Self {
        let path = |suffix: &str| mount.path(&format!("{name}.{suffix}"));
        fs::write(path("edited"), "0123456789").unwrap();
        fs::write(path("deleted"), "closed").unwrap();
        let deleted = open(mount, &format!("{name}.deleted"));
        fs::remove_file(path("deleted")).unwrap();
        deleted.write_all_at(b", deleted", 6).unwrap();

        let locked = open(mount, &format!("{name}.lock"));
        locked.lock().unwrap();
        fcntl_lock(&locked, FlockOperation::LockExclusive).unwrap();

        let edited = open(mount, &format!("{name}.edited"));
        edited.set_len(4).unwrap();
        edited.write_all_at(b"x", 6).unwrap();
        edited.set_permissions(fs::Permissions::from_mode(0o640)).unwrap();

        let mut temporary = tempfile::tempfile_in(&mount.at).unwrap();
        temporary.write_all(b"unnamed").unwrap();
        let mut log = File::options().append(true).create(true).open(path("log")).unwrap();
        log.write_all(b"one\n").and_then(|()| log.write_all(b"two\n")).unwrap();
        Self { name: name.to_owned(), log, edited, temporary, deleted, locked }
    }

    /// Checks its files and locks, and what the node `other` sees of them.
    fn check(&mut self, other: &Mount<'_>, round: usize) {
        let path = |suffix: &str| other.path(&format!("{}.{suffix}", self.name));
        self.log.write_all(b"more\n").unwrap();
        let lines = format!("one\ntwo\n{}", "more\n".repeat(round + 1));
        assert_eq!(fs::read_to_string(path("log")).unwrap(), lines);

        assert_eq!(content(&self.edited), b"0123\0\0x");
        assert_eq!(fs::metadata(path("edited")).unwrap().mode() & 0o777, 0o640);
        assert_eq!(content(&self.temporary), b"unnamed");
        assert_eq!(content(&self.deleted), b"closed, deleted");
        assert!(!path("deleted").exists());

        let rival = open(other, &format!("{}.lock", self.name));
        assert!(rival.try_lock_shared().is_err());
        assert!(fcntl_lock(&rival, FlockOperation::NonBlockingLockShared).is_err());
    }

    fn finish(self) {
        for file in [&self.log, &self.edited, &self.temporary, &self.deleted] {
            file.sync_all().unwrap();
        }
        self.locked.unlock().unwrap();
    }
}

fn log_of(site: &Site<'_>, node: &str) -> String {
    fs::read_to_string(site.world.path(node).join("daemon.log")).unwrap()
}

/// Ends the term of the leader, and waits until `node` has begun another. It starts no process,
/// because that would flush the files that it inherits.
fn elect(site: &Site<'_>, node: &str, at: &Mount<'_>) {
    let elections = || log_of(site, node).matches("this node is the leader").count();
    let before = elections();
    site.depose_for(node);
    wait_until("the node is elected", || elections() > before);
    fs::create_dir(at.path(&format!("elected-{node}-{before}"))).unwrap();
}

#[test]
fn jobs_keep_their_files_and_locks_when_the_leader_changes() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let mut on_a = Job::start(&a, "a");
    let mut on_c = Job::start(&c, "c");

    // The same leader, as after a stall of etcd.
    elect(&site, "a", &c);
    on_a.check(&b, 0);
    on_c.check(&b, 0);

    site.await_stores("a", &["in_sync"; 3]);
    // The lookup keeps this inode for a while, which must end before the handover does.
    fs::write(c.path("removed"), "removed").unwrap();
    fs::remove_file(c.path("removed")).unwrap();
    site.cairn("b", &["cluster", "promote"]).ok();
    on_a.check(&b, 1);
    on_c.check(&b, 1);

    site.await_states("b", &["follower", "leader", "follower"]);
    site.await_stores("b", &["in_sync"; 3]);
    assert!(!log_of(&site, "a").contains("uploaded this node's unreplicated changes"));
    let mut new_on_a = Job::start(&a, "new-a");
    let mut new_on_c = Job::start(&c, "new-c");
    kill_process(b.pid(), Signal::KILL).unwrap();
    elect(&site, "c", &a);
    on_a.check(&c, 2);
    on_c.check(&a, 2);
    new_on_a.check(&c, 0);
    new_on_c.check(&a, 0);

    [on_a, on_c, new_on_a, new_on_c].into_iter().for_each(Job::finish);
    open(&a, "c.lock").lock().unwrap();
    b.kill_leftovers();
    site.cairn("c", &["fsck"]).ok();
}

#[test]
fn replay_keeps_later_writes_and_exceeds_its_buffer() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let data = Random::new(1).bytes(70 << 20);
    let mut large = tempfile::tempfile_in(&c.at).unwrap();
    large.write_all(&data).unwrap();

    // The leader's own program overwrites what another node has not synced.
    let early = open(&c, "overwritten");
    early.write_all_at(b"early", 0).unwrap();
    let late = open(&a, "overwritten");
    late.write_all_at(b"la", 0).and_then(|()| late.sync_all()).unwrap();
    drop(late);

    let append = |mount: &Mount<'_>| {
        File::options().append(true).create(true).open(mount.path("shared")).unwrap()
    };
    let mut logs = [append(&b), append(&c)];
    for line in 0..5 {
        logs[line % 2].write_all(format!("{line}\n").as_bytes()).unwrap();
    }

    kill_process(a.pid(), Signal::KILL).unwrap();
    elect(&site, "b", &c);
    logs[1].write_all(b"5\n").unwrap();

    assert_eq!(content(&early), b"larly");
    assert_eq!(fs::read_to_string(c.path("shared")).unwrap(), "0\n1\n2\n3\n4\n5\n");
    assert!(content(&large) == data);
    for file in [&early, &logs[0], &logs[1]] {
        file.sync_all().unwrap();
    }
    drop((early, logs, large));
    a.kill_leftovers();
}

#[test]
fn replay_meets_no_later_limit_and_keeps_times() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    for dir in ["limited", "gone"] {
        fs::create_dir(c.path(dir)).unwrap();
    }
    site.cairn("a", &["quota", "set", "limited", "--size", "1MiB"]).ok();
    site.cairn("a", &["policy", "set", "wait_on=fsync"]).ok();
    let written = |mount: &Mount<'_>, name: &str, data: &[u8]| {
        let file = open(mount, name);
        file.write_all_at(data, 0).unwrap();
        file
    };

    let shrunk = written(&c, "limited/shrunk", &vec![1; 900_000]);
    shrunk.set_len(10).unwrap();
    let filling = written(&b, "limited/filling", &vec![2; 900_000]);
    filling.sync_all().unwrap();

    let mut homeless = tempfile::tempfile_in(c.path("gone")).unwrap();
    homeless.write_all(b"homeless").unwrap();
    fs::remove_dir(b.path("gone")).unwrap();

    let first = written(&c, "replaced", b"old-old");
    let mut second = File::create(b.path("replaced")).unwrap();
    second.write_all(b"N").unwrap();

    let dated = written(&c, "dated", b"dated");
    let modified = || fs::metadata(b.path("dated")).unwrap().modified().unwrap();
    let before = modified();

    kill_process(a.pid(), Signal::KILL).unwrap();
    elect(&site, "b", &c);
    for file in [shrunk, filling, first, second, dated] {
        file.sync_all().unwrap();
    }
    assert_eq!(fs::read(b.path("limited/shrunk")).unwrap(), [1; 10]);
    assert_eq!(content(&homeless), b"homeless");
    assert_eq!(fs::read(c.path("replaced")).unwrap(), b"N");
    assert_eq!(modified(), before);
    drop(homeless);
    a.kill_leftovers();
}

/// Each runs in an empty directory, with the inputs in `$1`, and prints its result.
const JOBS: [&str; 5] = [
    r#"git clone -q --no-hardlinks "$1/repository" clone && cd clone && git fsck && git status -s &&
       git ls-files -z | xargs -0 cksum"#,
    r#"tar xf "$1/tree.tar" && find tree -type f -printf '%p %m %s %T@\n' | sort && cat tree/*/* | cksum"#,
    r#"cp "$1/Makefile" . && make -s -j2 >log 2>&1 && sort log && cksum all"#,
    r#"python3 -c 'import sqlite3
db = sqlite3.connect("db", isolation_level=None)
db.execute("create table t(n, data)")
for n in range(15): db.execute("insert into t values (?, zeroblob(3000))", (n,))
print(db.execute("select group_concat(n) from t").fetchall(), db.execute("pragma integrity_check").fetchall())'"#,
    r"echo 0 >count && for worker in 1 2; do
          for _ in 1 2 3 4 5 6; do
              flock lock sh -ec 'n=$(cat count); echo $n >>seen; echo $((n + 1)) >count' || echo failed
          done &
      done; wait; cat count seen",
];

const INPUTS: &str = r"
for d in 1 2 3; do
    mkdir -p tree/$d
    for f in 1 2 3 4 5 6; do seq $((d * f * 500)) >tree/$d/$f; done
done
seq 400000 >tree/3/large
tar cf tree.tar tree
cp -r tree repository && cd repository && git init -q && git add . &&
    git -c user.name=test -c user.email=test@example.org commit -qm first && cd ..
printf 'all: 1.o 2.o 3.o 4.o 5.o 6.o\n\tcat $^ >$@\n%%.o:\n\tseq $*0000 >$@.tmp; mv $@.tmp $@; echo $@\n' >Makefile
";

fn run_job(world: &World, job: usize, dir: &Path) -> (i32, String, String) {
    let script = format!("mkdir \"$2\" && cd \"$2\" && ( {} ) && cd / && rm -r \"$2\"", JOBS[job]);
    let mut command = world.command("sh");
    command.args(["-c", &script, "job"]).arg(world.path("inputs")).arg(dir);
    let result = run(command, Duration::from_mins(10));
    (result.code, result.stdout, result.stderr)
}

/// Sets its flag when it is dropped, also by a panic.
struct Raise<'f>(&'f AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// `CAIRN_FAULTS` sets how often the leader dies, freezes or hands over.
#[test]
fn real_jobs_give_the_results_of_a_local_disk_through_faults() {
    let world = World::mountable();
    require_programs(&["git", "make", "python3", "flock"]);
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let mut leaders = [Some(a), Some(b)];
    world.run_ok("sh", &["-ec", &format!("mkdir inputs; cd inputs; {INPUTS}")]);
    let expected = [0, 1, 2, 3, 4].map(|job| run_job(&world, job, &world.path("reference")));
    assert!(expected.iter().all(|(code, ..)| *code == 0), "{expected:?}");

    let faults = std::env::var("CAIRN_FAULTS").map_or(3, |text| text.parse().unwrap());
    let finished = AtomicU64::default();
    let stop = AtomicBool::default();
    let mut random = Random::new(seed());
    let mut handovers = Vec::new();
    std::thread::scope(|scope| {
        let _stop = Raise(&stop);
        for (job, expected) in expected.iter().enumerate() {
            let dir = c.path(&format!("job-{job}"));
            let (world, stop, finished) = (&world, &stop, &finished);
            scope.spawn(move || {
                let _stop = Raise(stop);
                while !stop.load(Ordering::Relaxed) {
                    assert_eq!(&run_job(world, job, &dir), expected, "job {job}");
                    finished.fetch_add(1, Ordering::Relaxed);
                }
            });
        }

        for round in (0..faults).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let old = round % 2;
            let next = NAMES[1 - old];
            pause(random.below(1000));
            eprintln!("seed {}, fault {round} after {finished:?} jobs", seed());

            if round % 3 == 2 {
                let start = Instant::now();
                site.cairn(next, &["cluster", "promote"]).ok();
                fs::create_dir(c.path(&format!("after-{round}"))).unwrap();
                handovers.push(start.elapsed());
            } else {
                let pid = leaders[old].as_ref().unwrap().pid();
                let dies = round % 3 == 0;
                kill_process(pid, if dies { Signal::KILL } else { Signal::STOP }).unwrap();
                site.depose_for(next);
                site.revoke(NAMES[old]);
                wait_until("the next node leads", || site.status(next)["leader"] == next);
                if dies {
                    leaders[old].take().unwrap().kill_leftovers();
                    leaders[old] = Some(mount(&site, NAMES[old]));
                } else {
                    kill_process(pid, Signal::CONT).unwrap();
                }
            }

            let states = NAMES.map(|node| if node == next { "leader" } else { "follower" });
            site.await_states(next, &states);
            site.await_stores(next, &["in_sync"; 3]);
        }
    });

    let conflicts = site.cairn("c", &["--json", "conflict", "ls"]).ok().json();
    assert_eq!(conflicts["conflicts"], serde_json::json!([]));
    println!("{finished:?} jobs through {faults} faults; the handovers took {handovers:?}");
}

#[test]
fn second_node_cannot_use_a_database_in_wal_mode() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, _c] = three(&site);
    let connect = |mount: &Mount<'_>| {
        let db = Connection::open(mount.path("db")).unwrap();
        db.busy_timeout(Duration::ZERO).unwrap();
        db
    };
    let insert = "insert into t values (1)";

    let first = connect(&b);
    first.execute_batch("pragma journal_mode=wal; create table t(n)").unwrap();
    connect(&b).execute_batch(insert).unwrap();
    let refusal = connect(&a).execute_batch(insert).unwrap_err();
    assert!(refusal.to_string().contains("lock"), "{refusal}");
    first.execute_batch(insert).unwrap();
    drop(first);

    let second = connect(&a);
    second.execute_batch(insert).unwrap();
    assert_eq!(second.query_row("select count(*) from t", [], |row| row.get::<_, i64>(0)), Ok(3));
}

#[test]
fn locks_and_mappings_see_a_change_that_keeps_the_mtime() {
    let world = World::mountable();
    require_programs(&["python3"]);
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let tag = |name: &str, text: &[u8]| {
        let song = open(&c, name);
        song.write_all_at(text, 0).unwrap();
        song.set_modified(SystemTime::UNIX_EPOCH + Duration::from_hours(1000)).unwrap();
    };

    for (name, reader) in [("on-leader", &a), ("on-follower", &b)] {
        tag(name, b"old");
        let song = File::open(reader.path(name)).unwrap();
        assert_eq!(content(&song), b"old");
        tag(name, b"new");
        song.lock_shared().unwrap();
        assert_eq!(content(&song), b"new");
        drop(song);

        let program = "import mmap, os, sys, time
view = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 3, prot=mmap.PROT_READ)
assert view[:] == b'new'
with open(sys.argv[2], 'r+b') as file: file.write(b'map')
while view[:] != b'map': time.sleep(0.1)";
        world.run_ok("python3", &["-c", program, &reader.text(name), &c.text(name)]);
    }
}
