//! Crashes the daemon once at each named failpoint and checks the resulting state.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use cairnfs_backends::{Backend, BackendSpec, open};
use cairnfs_base::content::parse_node;
use cairnfs_base::runtime::failpoint::NAMES;
use cairnfs_base::types::cid;

use crate::support::{Ack, Random, Run, Stop, Volume, World, Writer, run, wait_until};

/// Number of volumes tested concurrently. They spend most of their time waiting.
const PARALLEL: usize = 4;
/// Time limit for a workload to reach its failpoint.
const PATIENCE: Duration = Duration::from_mins(1);

/// The activity during which a failpoint is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scenario {
    /// Writing files and collecting garbage.
    Work,
    /// Mounting after a crash at the given failpoint.
    Opening(&'static str),
    /// Mounting with a torn tail in the metadata log.
    Log,
    Import,
    Remove,
    Replace,
    Unmount,
    Recover,
    /// Mounting an old copy of the volume directory.
    FastForward,
}

fn place_of(point: &str) -> Scenario {
    match point {
        "store.recover.cut" => Scenario::Opening("store.pack.appended"),
        "store.recover.discarded" => Scenario::Opening("store.staging.spilled"),
        "vfs.adopt.adopted" | "vfs.adopt.persisted" => Scenario::Opening("vfs.fsync.recorded"),
        _ if point.starts_with("metadata.log.") => Scenario::Log,
        _ if point.starts_with("daemon.import.") => Scenario::Import,
        _ if point.starts_with("daemon.remove.") => Scenario::Remove,
        _ if point.starts_with("daemon.replace.") || point == "daemon.move.begun" => {
            Scenario::Replace
        }
        _ if point.starts_with("daemon.end.") => Scenario::Unmount,
        _ if point.starts_with("recover.") => Scenario::Recover,
        _ if point.starts_with("rebuild.") => Scenario::FastForward,
        _ => Scenario::Work,
    }
}

/// The volume and workload that test one failpoint.
struct Case<'w> {
    volume: Volume<'w>,
    /// One writer waits for replication, the other only for the local disk.
    writers: [Writer; 2],
    random: Random,
    /// Whether to start with packs that are mostly garbage.
    half_empty: bool,
    /// The archive format of backend `b2`, if any.
    archives: Option<&'static str>,
}

/// Settings that make background work start early and run often.
const SETTINGS: &[(&str, &str)] = &[
    ("CAIRN_MOUNT_MEMORY_FILE_BYTES", "64KiB"),
    ("CAIRN_STORE_PACK_BYTES", "2MiB"),
    ("CAIRN_STORE_COLLECT_INTERVAL_S", "1"),
    ("CAIRN_CHECKPOINT_DELTA_INTERVAL_S", "1"),
    ("CAIRN_CHECKPOINT_MAX_DELTAS", "4"),
    ("CAIRN_REPLICATION_PROBE_INTERVAL_S", "1"),
    ("CAIRN_REPLICATION_COLLECT_INTERVAL_S", "1"),
    ("CAIRN_REPLICATION_COLLECT_GRACE_S", "0"),
];

/// Rarely reached failpoints, which are armed for their first hit.
const RARE: &[&str] = &[
    // The daemon itself must not be waiting for a FUSE reply at the time.
    "fuse.",
    "store.pack.begun",
    "store.pack.rolled_over",
    "store.pack.closed",
    "store.compact.",
    "backend.pack.provisional",
    "checkpoint.base.",
    "checkpoint.old.",
    "checkpoint.upload.trimmed",
    "collect.compacting",
    "rebuild.staged",
];

const FAR: &str = "far";
const NEAR: &str = "near";

impl<'w> Case<'w> {
    fn new(world: &'w World, seed: u64, archives: Option<&'static str>) -> Self {
        let policy = "min=2,target=3,max=3,level=QUORUM,on_degraded=fail";
        let b2 = match archives {
            Some(form) => world.archives_url(form, "b2"),
            None => world.backend_url("b2"),
        };
        let volume = world.volume_on(&[world.backend_url("b1"), b2], policy);
        world.make_dir("mnt");

        let mut far = Writer::new(FAR, seed);
        far.ack = Ack::Remote;
        let near = Writer::new(NEAR, seed + 1);
        let random = Random::new(seed + 2);
        Self { volume, writers: [far, near], random, half_empty: false, archives }
    }

    fn url(&self, backend: &str) -> String {
        let world = self.volume.world;
        match self.archives {
            Some(form) if backend == "b2" => world.archives_url(form, backend),
            _ => world.backend_url(backend),
        }
    }

    /// Configures a cache so small that it is always evicting.
    fn make_cache(&self) {
        let settings = self.volume.dir.join("cairn.toml");
        let text = fs::read_to_string(&settings).unwrap();
        let text = text.replace("role = \"replica\"", "role = \"cache\"");
        let text = text.replace("cache_bytes = \"20GiB\"", "cache_bytes = \"16MiB\"");
        fs::write(&settings, text).unwrap();
    }

    fn at(&self) -> std::path::PathBuf {
        self.volume.world.path("mnt")
    }

    /// Runs `cairn mount` with `point` armed.
    fn mount_armed(&self, point: Option<&str>) -> Run {
        let world = self.volume.world;
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.arg("mount").arg(self.at()).arg("--volume").arg(&self.volume.dir);
        command.envs(SETTINGS.iter().copied());
        if let Some(point) = point {
            command.env("CAIRN_CRASH_AT", point);
        }
        run(command, Duration::from_mins(1))
    }

    fn log(&self) -> String {
        fs::read_to_string(self.volume.dir.join("daemon.log")).unwrap_or_default()
    }

    /// Waits for the daemon to exit and asserts that `point` killed it.
    fn expect_death(&self, point: &str) {
        let lock = fs::File::open(self.volume.dir.join("lock")).unwrap();
        wait_until("the daemon is gone", || {
            let how = rustix::fs::FlockOperation::NonBlockingLockShared;
            rustix::fs::flock(&lock, how).is_ok()
        });
        drop(lock);
        crate::support::detach(&self.at());
        let name = point.split(':').next().unwrap();
        assert!(self.log().contains(&format!("killed at {name}")), "{point}: {}", self.log());
    }

    /// Prepares the writers. Returns `false` if the mount is already dead.
    fn begin(&mut self) -> bool {
        let at = self.at();
        for writer in &mut self.writers {
            match writer.begin(&at) {
                Ok(()) => {}
                Err(Stop::Dead) => return false,
                Err(Stop::Wrong(reason)) => panic!("{reason}"),
            }
        }

        let near = at.join(NEAR);
        let policy = b"level=LOCAL_DURABILITY,wait_on=fsync";
        let flags = rustix::fs::XattrFlags::empty();
        // Ignore errors: the writers will detect a dead mount.
        rustix::fs::lsetxattr(near, "user.cairn.policy", policy, flags).unwrap_or(());
        true
    }

    /// Runs the workload until the mount dies. Returns `false` if it is still alive after `most`.
    fn work(&mut self, most: Duration) -> bool {
        let at = self.at();
        let until = Instant::now() + most;
        let [far, near] = &mut self.writers;
        let seed = self.random.next();
        std::thread::scope(|scope| {
            let at = &at;
            let steps = move |writer: &mut Writer| {
                while Instant::now() < until {
                    match writer.step(at) {
                        Ok(()) => {}
                        Err(Stop::Dead) => return true,
                        Err(Stop::Wrong(reason)) => panic!("{reason}"),
                    }
                }
                false
            };

            let far = scope.spawn(move || steps(far));
            let near = scope.spawn(move || steps(near));
            let churn = scope.spawn(move || churn(at, seed, until));
            drop(churn.join().unwrap());
            let dead = far.join().unwrap();
            near.join().unwrap() || dead
        })
    }

    fn die_at_work(&mut self, armed: &str) {
        // The daemon may crash before the mount completes.
        if self.mount_armed(Some(armed)).code == 0 && self.begin() {
            if self.half_empty {
                self.half_empty_packs();
            }
            assert!(self.work(PATIENCE), "{armed} was not reached");
        }
        self.expect_death(armed);
    }

    fn die_fast_forwarding(&mut self, armed: &str) {
        let world = self.volume.world;
        self.mount_armed(None).ok();
        self.umount();
        world.copy("volume", "backup");
        self.mount_armed(None).ok();
        self.begin();
        self.work(Duration::from_millis(500));
        self.writers.iter_mut().for_each(Writer::close);
        self.umount();
        world.restore("volume", "backup");
        assert_ne!(self.mount_armed(Some(armed)).code, 0, "{armed} was not reached");
        self.expect_death(armed);
    }

    /// Writes many small files and deletes most, so that no dead block covers a whole page that
    /// could be punched out of its pack.
    fn half_empty_packs(&self) {
        let dir = self.at().join("many");
        fs::create_dir(&dir).unwrap();
        let policy = b"level=LOCAL_DURABILITY,wait_on=fsync";
        let flags = rustix::fs::XattrFlags::empty();
        rustix::fs::lsetxattr(&dir, "user.cairn.policy", policy, flags).unwrap();

        let mut random = Random::new(1);
        for n in 0..1600 {
            fs::write(dir.join(n.to_string()), random.bytes(3000)).unwrap();
        }

        self.volume.world.cairn(&[Path::new("sync"), &dir]).ok();
        for n in (0..1600).filter(|n| n % 20 != 0) {
            match fs::remove_file(dir.join(n.to_string())) {
                Ok(()) => {}
                // A concurrent GC pass hit the failpoint (ECONNABORTED or ENOTCONN).
                Err(error) if matches!(error.raw_os_error(), Some(103 | 107)) => return,
                Err(error) => panic!("{n}: {error}"),
            }
        }
    }

    fn check(&mut self) {
        let at = self.at();
        for writer in &mut self.writers {
            if let Err(reason) = writer.check_after_crash(&at) {
                panic!("{reason}\n{}", self.volume.dir.display());
            }
        }
    }

    fn umount(&self) {
        // A process forked by another case may briefly hold our descriptors.
        let umount = || self.volume.world.cairn(&[Path::new("umount"), &self.at()]);
        let busy = 5;
        let last = (0..20).map(|_| umount()).find(|ended| ended.code != busy);
        last.unwrap_or_else(umount).ok();
    }

    /// Removes all files and checks that GC leaves no segment, no staging file, and at most the
    /// open pack.
    fn leaks_nothing(&self) {
        let at = self.at();
        for entry in fs::read_dir(&at).unwrap() {
            fs::remove_dir_all(entry.unwrap().path()).unwrap();
        }

        // A recovery that mixes moments holds the last whole state until its owner releases it.
        let listing = self.volume.cairn(&["--json", "snapshot", "ls"]).ok().json();
        for point in listing["snapshots"].as_array().unwrap() {
            if point["held"] == true {
                self.volume.cairn(&["snapshot", "release", point["name"].as_str().unwrap()]).ok();
            }
        }
        // This removes the restore points, which would keep the files.
        self.volume.cairn(&["gc", "--backend", "local", "--run", "--no-grace"]).ok();

        let store = self.volume.dir.join("store");
        let left = || {
            let mut files = Vec::new();
            for folder in ["staging", "segments", "packs"] {
                walk(&store.join(folder), &mut files);
            }
            // The open pack is the newest, and its last block may take it beyond the limit.
            let is_pack = |path: &String| path.contains("/packs/");
            let newest = files.iter().map(|(path, _)| path.clone()).filter(is_pack).max();
            files.retain(|(path, bytes)| {
                let last_block = if Some(path) == newest.as_ref() { 512 << 10 } else { 0 };
                !(is_pack(path) && *bytes < (2 << 20) + last_block)
            });
            files
        };

        let until = Instant::now() + PATIENCE;
        while !left().is_empty() {
            assert!(Instant::now() < until, "leaked files: {:?}", left());
            std::thread::yield_now();
            drop(self.volume.status());
        }
    }

    /// Runs the workload until backends acknowledge another sync, then kills the daemon.
    fn work_and_die(&mut self) {
        assert!(self.begin());
        let until = Instant::now() + PATIENCE;
        let had = self.writers[0].acknowledged;
        while self.writers[0].acknowledged == had && Instant::now() < until {
            let time = Duration::from_millis(50 + self.random.below(500) as u64);
            self.work(time);
        }
        self.kill();
    }

    /// Deletes the volume and checks that a backend has everything that was acknowledged.
    fn lose(&mut self, armed: Option<&str>) {
        fs::remove_dir_all(&self.volume.dir).unwrap();
        let world = self.volume.world;
        let from = self.url(if self.archives.is_some() { "b2" } else { "b1" });
        let recover = |point: Option<&str>| {
            let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
            command.args(["recover", "--from", &from]);
            command.arg("--volume").arg(&self.volume.dir);
            if let Some(point) = point {
                command.env("CAIRN_CRASH_AT", point);
            }
            run(command, Duration::from_mins(1))
        };

        if let Some(point) = armed {
            let died = recover(Some(point));
            assert!(died.stderr.contains(&format!("killed at {point}")), "{died:?}");
        }

        // A recovery that has written the identity has left a volume. Any other is repeated.
        if !self.volume.dir.join("volume.json").exists() {
            recover(None).recovered();
        }

        self.mount_armed(None).ok();
        let at = self.at();
        for writer in &mut self.writers {
            // The second writer has no guarantee on backends, but its state must be consistent.
            if let Err(reason) = writer.check_after_loss(&at) {
                panic!("after losing the local disk: {reason}");
            }
        }

        // These files were never acknowledged by backends, so they may be unreadable.
        for folder in ["churn", "many"].map(|name| at.join(name)) {
            if folder.exists() {
                fs::remove_dir_all(folder).unwrap();
            }
        }
        self.umount();
        self.volume.cairn(&["fsck", "--deep"]).ok();
    }

    fn backends_verify(&self) {
        for backend in ["b1", "b2"] {
            let place = open(&BackendSpec::parse(&self.url(backend), &[]).unwrap(), false).unwrap();
            tokio::runtime::Runtime::new().unwrap().block_on(verify(backend, &*place));
        }
    }
}

/// Checks that every block matches its CID and that every link target is present.
async fn verify(name: &str, place: &dyn Backend) {
    let mut all = BTreeSet::new();
    let mut from = None::<String>;
    loop {
        let page = place.list(from.as_deref(), 1000).await.unwrap();
        all.extend(page.blocks.into_iter().map(|(id, _)| id));
        from = page.next;
        if from.is_none() {
            break;
        }
    }

    for id in &all {
        let bytes = place.get(id, None).await.unwrap();
        assert_eq!(cid::verify(id, &bytes), cid::Verdict::Match, "{id} at {name}");
        if id.codec() == cid::DAG_PB {
            for child in parse_node(id, &bytes).unwrap().children() {
                assert!(all.contains(&child), "{id} lacks its child {child} at {name}");
            }
        }
    }
}

/// Creates and deletes small files and modifies a large one, to fill packs and segments with
/// garbage.
fn churn(at: &Path, seed: u64, until: Instant) -> std::io::Result<()> {
    let mut random = Random::new(seed);
    let dir = at.join("churn");
    fs::create_dir_all(&dir)?;
    let flags = rustix::fs::XattrFlags::empty();
    rustix::fs::lsetxattr(&dir, "user.cairn.policy", b"level=LOCAL_DURABILITY", flags)?;

    let mut round = 0;
    while Instant::now() < until {
        for n in 0..48 {
            fs::write(dir.join(format!("c{n}")), random.bytes(45_000 + n))?;
        }

        // Keep some files for several GC passes, so that their packs are partly live.
        for n in 44..48 {
            fs::rename(dir.join(format!("c{n}")), dir.join(format!("k{}", round % 6 * 4 + n)))?;
        }

        // Duplicate some leaves, so that those in the first file's segment are freed.
        let large = random.bytes(5 << 20);
        fs::write(dir.join("large"), &large)?;
        let again = [&large[..3 << 20], &random.bytes(1 << 20)].concat();
        fs::write(dir.join("again"), again)?;
        let file = fs::File::options().write(true).open(dir.join("again"))?;
        std::os::unix::fs::FileExt::write_all_at(&file, &random.bytes(2 << 20), 1 << 20)?;
        file.sync_all()?;
        drop(file);

        for n in 0..44 {
            fs::remove_file(dir.join(format!("c{n}")))?;
        }
        round += 1;
    }

    Ok(())
}

fn walk(dir: &Path, files: &mut Vec<(String, u64)>) {
    let Ok(entries) = fs::read_dir(dir) else { return };
    for entry in entries.filter_map(Result::ok) {
        // GC may delete the file concurrently.
        let Ok(meta) = entry.metadata() else { continue };
        if meta.is_dir() {
            walk(&entry.path(), files);
        } else {
            files.push((entry.path().to_str().unwrap().to_owned(), meta.len()));
        }
    }
}

fn die_at(point: &str, number: usize, seed: u64) {
    let world = World::new();
    let place = place_of(point);
    // Removal scenarios inspect the backend's files directly, so they do not use archives.
    let stays = !matches!(place, Scenario::Remove | Scenario::Replace);
    let has = point.starts_with("backend.pack.") || (stays && number % 2 == 1);
    let archives = has.then_some(if number % 4 < 2 { "car" } else { "parquet" });
    let mut case = Case::new(&world, seed, archives);

    // Sometimes skip the first hits, so that there is data to lose.
    let hit = if RARE.iter().any(|rare| point.starts_with(rare)) { 1 } else { 1 + number % 3 };
    let armed = format!("{point}:{hit}");
    if ["store.collect.", "store.compact.", "collect."].iter().any(|gc| point.starts_with(gc)) {
        // These are reached only if the workload's deletions leave garbage.
        case.volume.disable_burst_points();
    }

    if point == "store.compact.moved" {
        case.half_empty = true;
    }

    if point.starts_with("replication.evict.") {
        case.make_cache();
    }

    match place {
        Scenario::Work => {
            case.die_at_work(&armed);
        }
        Scenario::Opening(before) => {
            // The file to be recovered may have been unlinked, in which case the failpoint is not
            // reached.
            let reached = (3..10).any(|hit| {
                case.die_at_work(&format!("{before}:{hit}"));
                let died = case.mount_armed(Some(point));
                if died.code == 0 {
                    case.check();
                    case.umount();
                }
                died.code != 0
            });
            assert!(reached, "{point} was not reached");
            case.expect_death(point);
        }
        Scenario::Log => {
            case.mount_armed(None).ok();
            case.begin();
            case.work(Duration::from_millis(500));
            case.kill();
            case.tear_log();
            let died = case.mount_armed(Some(point));
            assert_ne!(died.code, 0, "{point} was not reached: {died:?}");
            case.expect_death(point);
        }
        Scenario::Import => {
            case.mount_armed(Some(point)).ok();
            case.begin();
            case.work(Duration::from_millis(500));
            case.import();
            case.expect_death(point);
        }
        Scenario::Remove => {
            case.mount_armed(Some(point)).ok();
            case.begin();
            case.work(Duration::from_millis(500));
            case.volume.cairn(&["sync"]).ok();
            drop(case.volume.cairn(&["backend", "remove", "b2", "--force"]));
            case.expect_death(point);
            case.mount_armed(None).ok();
            case.check();
            case.comes_back_empty();
        }
        Scenario::Replace => {
            case.mount_armed(Some(point)).ok();
            case.begin();
            case.work(Duration::from_millis(500));
            drop(case.replace());
            case.expect_death(point);
            case.mount_armed(None).ok();
            case.check();
            case.replace().ok();
            assert!(case.volume.status()["backends"].to_string().contains("b3"));
            case.kill();
        }
        Scenario::Unmount => {
            case.mount_armed(Some(point)).ok();
            case.begin();
            case.work(Duration::from_millis(500));
            case.writers.iter_mut().for_each(Writer::close);
            drop(case.volume.world.cairn(&[Path::new("umount"), &case.at()]));
            case.expect_death(point);
        }
        Scenario::FastForward => case.die_fast_forwarding(&armed),
        Scenario::Recover => {
            case.mount_armed(None).ok();
            case.begin();
            case.work(Duration::from_millis(500));
            // There may be no checkpoint until a backend has acknowledged a sync.
            let until = Instant::now() + PATIENCE;
            while case.writers[0].acknowledged == 0 && Instant::now() < until {
                case.work(Duration::from_millis(500));
            }
            case.kill();
        }
    }

    if place != Scenario::Recover {
        case.mount_armed(None).ok();
        case.check();
        case.has_no_part_of_an_import(point == "daemon.import.named");
        case.umount();
        case.volume.cairn(&["fsck", "--deep"]).ok();
        case.backends_verify();
        if number % 3 == 1 {
            case.mount_armed(None).ok();
            case.check();
            case.begin();
            case.work(Duration::from_millis(200));
            case.kill();
        }
    }
    case.lose((place == Scenario::Recover).then_some(point));

    // The leak check waits for several GC passes, so run it only in some cases.
    if number.is_multiple_of(3) {
        case.mount_armed(None).ok();
        case.leaks_nothing();
        case.umount();
    }
}

impl Case<'_> {
    fn kill(&self) {
        let pid = fs::read_to_string(self.volume.dir.join("lock")).unwrap();
        let pid = pid.split_whitespace().next().unwrap().parse().unwrap();
        let pid = rustix::process::Pid::from_raw(pid).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        let lock = fs::File::open(self.volume.dir.join("lock")).unwrap();
        let how = rustix::fs::FlockOperation::NonBlockingLockShared;
        wait_until("the daemon is gone", || rustix::fs::flock(&lock, how).is_ok());
        drop(lock);
        crate::support::detach(&self.at());
    }

    /// Replaces `b2` with `b3`, resuming the replacement or detecting that it has finished.
    fn replace(&self) -> Run {
        let url = self.volume.world.backend_url("b3");
        let replaced = self.volume.cairn(&["backend", "replace", "b2", &url, "--wait"]);
        let status = self.volume.cairn(&["--json", "backend", "list"]);
        // The daemon may already have finished it.
        let ended = status.code == 0 && !status.stdout.contains("\"b2\"");
        if ended { status } else { replaced }
    }

    /// Empties the removed `b2`, adds it again, and checks that it receives all replicas.
    fn comes_back_empty(&self) {
        let list = self.volume.cairn(&["--json", "backend", "list"]).ok().stdout;
        assert!(!list.contains("\"b2\""), "{list}");

        let dir = self.volume.world.path("b2");
        let url = self.url("b2");
        fs::remove_dir_all(&dir).unwrap();
        self.volume.cairn(&["backend", "add", &url]).ok();
        wait_until("all files are replicated", || {
            let pins = &self.volume.status()["pins"];
            pins["total"].as_u64().is_some() && pins["at_target"] == pins["total"]
        });

        let mut files = Vec::new();
        walk(&dir.join("blocks"), &mut files);
        walk(&dir.join("packs"), &mut files);
        let is_pack = |path: &str| Path::new(path).extension().is_some_and(|end| end == "car");
        files.retain(|(path, _)| path.contains("/blocks/") || is_pack(path));
        assert!(!files.is_empty(), "recorded replicas should exist on the backend");
        self.kill();
    }

    /// Exports the tree and imports it alongside, which triggers the failpoint.
    fn import(&self) {
        let world = self.volume.world;
        let car = world.path("far.car");
        let at = self.at();
        let export = [Path::new("export"), &at.join(FAR), Path::new("-o"), &car];
        world.cairn(&export).ok();
        let died = world.cairn(&[Path::new("import"), &car, &at.join("imported")]);
        assert_ne!(died.code, 0, "{died:?}");
    }

    fn has_no_part_of_an_import(&self, whole: bool) {
        let names = fs::read_dir(self.at()).unwrap().map(|entry| entry.unwrap().file_name());
        let names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
        assert!(!names.iter().any(|name| name.starts_with('.')), "{names:?}");
        assert_eq!(names.iter().any(|name| name == "imported"), whole, "{names:?}");
        if whole {
            fs::remove_dir_all(self.at().join("imported")).unwrap();
        }
        let spool = fs::read_dir(self.volume.dir.join("spool"));
        assert_eq!(spool.map_or(0, Iterator::count), 0, "no spool file should remain");
    }

    /// Simulates a power failure during a write to the metadata log.
    fn tear_log(&self) {
        let files = fs::read_dir(self.volume.dir.join("meta")).unwrap();
        let newest = files
            .map(|entry| entry.unwrap().path())
            .filter(|path| path.extension().is_some_and(|ext| ext == "log"))
            .max()
            .unwrap();
        let bytes = fs::read(&newest).unwrap();
        let end = bytes.iter().rposition(|byte| *byte != 0).unwrap() + 1;
        let file = fs::File::options().write(true).open(&newest).unwrap();

        // A record header without its body.
        let torn = [1, 2, 0, 0, 0, 9, 9, 9, 9, 9, 9, 9, 9, 2, 0];
        std::os::unix::fs::FileExt::write_all_at(&file, &torn, end as u64).unwrap();
    }
}

#[test]
fn crash_at_any_failpoint_keeps_acknowledged_data() {
    crate::support::require_fuse();
    let only = std::env::var("CAIRN_TEST_POINT").ok();
    let seed = std::env::var("CAIRN_TEST_SEED").map_or(1000, |text| text.parse().unwrap());
    let names: Vec<(usize, &str)> = NAMES
        .iter()
        .copied()
        .enumerate()
        // `archive::backup::model` and `cluster::followers` cover these.
        .filter(|(_, name)| !name.starts_with("backup.") && !name.starts_with("follow."))
        .filter(|(_, name)| !name.starts_with("adopt.") && !name.starts_with("leave."))
        .filter(|(_, name)| !name.starts_with("readopt."))
        // `durability::journal` covers these.
        .filter(|(_, name)| !name.contains("journal."))
        .filter(|(_, name)| only.as_ref().is_none_or(|only| name.starts_with(only.as_str())))
        .collect();

    let queue = Mutex::new(names.into_iter());
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..PARALLEL {
            scope.spawn(|| {
                loop {
                    let Some((number, point)) = queue.lock().unwrap().next() else { return };
                    let start = Instant::now();
                    let seed = seed + number as u64;
                    let died = std::panic::catch_unwind(|| die_at(point, number, seed));
                    if died.is_err() {
                        failures.lock().unwrap().push(point);
                    }

                    let mut err = std::io::stderr().lock();
                    let took = start.elapsed().as_secs_f64();
                    writeln!(err, "{point}: {took:.1} s (seed {seed})").unwrap();
                }
            });
        }
    });

    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "these points failed: {failures:?}");
}

/// Each recovery builds on the previous one. `CAIRN_TEST_LOSSES` sets their number.
#[test]
fn repeated_disk_loss_keeps_acknowledged_data() {
    crate::support::require_fuse();
    let number = |name| std::env::var(name).ok().map(|text: String| text.parse::<u64>().unwrap());
    let losses = number("CAIRN_TEST_LOSSES");
    let seed = number("CAIRN_TEST_SEED");
    let losses = losses.unwrap_or(6);
    let seed = seed.unwrap_or(1);
    eprintln!("seed {seed}");

    let world = World::new();
    let mut case = Case::new(&world, seed, None);
    case.mount_armed(None).ok();
    case.work_and_die();
    for loss in 0..losses {
        if loss % 2 == 0 {
            case.mount_armed(None).ok();
            case.check();
            case.work_and_die();
        }
        case.lose(None);
        case.mount_armed(None).ok();
        case.work_and_die();
    }
}

#[test]
fn failpoint_list_matches_source() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    walk(&root, &mut files);

    let mut found = BTreeSet::new();
    for (path, _) in
        files.iter().filter(|(path, _)| Path::new(path).extension().is_some_and(|ext| ext == "rs"))
    {
        let text = fs::read_to_string(path).unwrap();
        for rest in text.split("failpoint::reach(\"").skip(1) {
            let name = rest.split('"').next().unwrap().to_owned();
            assert!(found.insert(name.clone()), "{name} should appear only once");
        }
    }

    let listed: BTreeSet<String> = NAMES.iter().map(|name| (*name).to_owned()).collect();
    assert_eq!(found, listed);
}
