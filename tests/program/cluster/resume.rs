//! `-o writes=forward`: programs on the surviving nodes go on when the leader changes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::sync::mpsc::{self, TryRecvError};
use std::time::{Duration, SystemTime};

use rusqlite::Connection;
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Signal, kill_process};

use super::forwarding::{NAMES, open, three};
use super::site::Site;
use crate::support::{Mount, Random, World, require_programs, wait_until};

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
    let data = Random::new(1).bytes(140 << 20);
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

/// Locks and closes a file until `stop` exists. On one processor, the kernel gives each descriptor the
/// lock owner of the one before. After a pause, the earlier release gets time to arrive.
const RELOCK: &str = r"import fcntl, os, struct, sys, time
path, kind = sys.argv[1:]
def lock(fd, waits):
    if kind == 'flock':
        fcntl.flock(fd, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
    else:
        whole_file = struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 0, 0, 0)
        fcntl.fcntl(fd, fcntl.F_OFD_SETLKW if waits else fcntl.F_OFD_SETLK, whole_file)
os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
rival = os.open(path, os.O_RDWR | os.O_CREAT)
while not os.path.exists('stop'):
    started = time.monotonic()
    fd = os.open(f'/proc/self/fd/{rival}', os.O_RDWR)
    lock(fd, True)
    if time.monotonic() - started > 0.04:
        time.sleep(0.1)
    try:
        lock(rival, False)
        sys.exit(f'two descriptors have one lock ({kind})')
    except BlockingIOError:
        os.close(fd)";

#[test]
fn late_release_does_not_end_the_next_descriptors_lock() {
    let world = World::mountable();
    require_programs(&["python3"]);
    let site = Site::start(&world);
    let [_a, _b, c] = three(&site);
    let start = |(number, kind): (usize, &str)| {
        let path = c.text(&format!("lock-{number}"));
        world.command("python3").args(["-c", RELOCK, &path, kind]).spawn().unwrap()
    };
    let programs: Vec<_> = ["flock", "ofd"].repeat(4).into_iter().enumerate().map(start).collect();

    for (round, next) in ["b", "a"].repeat(4).into_iter().enumerate() {
        site.cairn(next, &["cluster", "promote"]).ok();
        fs::create_dir(c.path(&format!("after-{round}"))).unwrap();
        site.await_states(
            next,
            &NAMES.map(|node| if node == next { "leader" } else { "follower" }),
        );
        site.await_stores(next, &["in_sync"; 3]);
    }

    fs::write(world.path("stop"), "").unwrap();
    let results: Vec<_> = programs.into_iter().map(|mut one| one.wait().unwrap()).collect();
    assert!(results.iter().all(std::process::ExitStatus::success), "{results:?}");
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

/// Each `stat` may overtake the kernel's check of its cached pages, which then has no effect.
#[test]
fn lock_shows_a_change_while_the_file_is_watched() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let tag = |name: &str, number: u32| {
        let song = open(&c, name);
        song.write_all_at(&number.to_be_bytes(), 0).unwrap();
        song.set_modified(SystemTime::UNIX_EPOCH + Duration::from_hours(1000)).unwrap();
    };

    for (name, reader) in [("on-leader", &a), ("on-follower", &b)] {
        tag(name, 0);
        let path = reader.path(name);
        let song = File::open(&path).unwrap();
        let is_stale = |number: &u32| {
            tag(name, *number);
            song.lock_shared().unwrap();
            let found = content(&song);
            song.unlock().unwrap();
            found != number.to_be_bytes()
        };

        let stale_rounds = std::thread::scope(|scope| {
            // The watcher stops when the sender is dropped, also by a panic.
            let (_running, stopped) = mpsc::channel::<()>();
            let path = &path;
            scope.spawn(move || {
                while stopped.try_recv() == Err(TryRecvError::Empty) {
                    fs::metadata(path).unwrap();
                }
            });
            (1..=30).filter(is_stale).count()
        });
        assert_eq!(stale_rounds, 0, "{name}");
    }
}
