//! Programs on three nodes share files while the leader changes. `CAIRN_FAULTS` sets how often.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use cairnfs_base::runtime::Shutdown;
use rusqlite::Connection;

use super::forwarding::{NAMES, mount, three};
use super::site::{Site, pause};
use crate::support::{Mount, Random, World, cannot_run, run, seed, sized, wait_until};

/// Makes one change, given a new number. No two may return the same value.
type Program = fn(&Path, u64) -> Result<u64>;

fn count(dir: &Path, _: u64) -> Result<u64> {
    let lock = File::open(dir.join("lock"))?;
    lock.lock()?;
    let file = File::options().read(true).write(true).open(dir.join("counter"))?;
    let mut bytes = [0; 8];
    file.read_exact_at(&mut bytes, 0)?;
    let value = u64::from_le_bytes(bytes) + 1;
    file.write_all_at(&value.to_le_bytes(), 0)?;
    file.sync_all()?;
    Ok(value)
}

fn append(dir: &Path, number: u64) -> Result<u64> {
    let mut log = File::options().append(true).open(dir.join("log"))?;
    log.write_all(format!("{number}\n").as_bytes())?;
    log.sync_all()?;
    Ok(number)
}

fn race(dir: &Path, number: u64) -> Result<u64> {
    fs::create_dir(dir.join((number / 16).to_string()))?;
    Ok(number / 16)
}

fn transact(dir: &Path, number: u64) -> Result<u64> {
    Connection::open(dir.join("db"))?.execute_batch(&format!(
        "begin immediate; insert into items values ({number}, randomblob(500)); update total set n = n + 1; commit"
    ))?;
    Ok(number)
}

/// Returns whether another program has won a `mkdir`, or has the database locked.
fn is_lost_race(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    let code = error.downcast_ref::<rusqlite::Error>().and_then(rusqlite::Error::sqlite_error_code);
    kind == Some(std::io::ErrorKind::AlreadyExists)
        || code == Some(rusqlite::ErrorCode::DatabaseBusy)
}

fn check(dir: &Path, done: &[Vec<u64>; 4]) {
    let distinct = |values: &Vec<u64>| {
        let set: BTreeSet<u64> = values.iter().copied().collect();
        assert_eq!(set.len(), values.len(), "a change happened twice: {values:?}");
        set
    };
    let [counted, appended, won, inserted] = done.each_ref().map(distinct);
    let counter = u64::from_le_bytes(fs::read(dir.join("counter")).unwrap().try_into().unwrap());
    assert!(counter >= *counted.last().unwrap());

    let log = fs::read_to_string(dir.join("log")).unwrap();
    assert!(
        appended.is_subset(&distinct(&log.lines().map(|line| line.parse().unwrap()).collect()))
    );
    assert!(won.iter().all(|number| dir.join(number.to_string()).is_dir()));

    let db = Connection::open(dir.join("db")).unwrap();
    let text = |sql| db.query_row(sql, [], |row| row.get::<_, String>(0)).unwrap();
    assert_eq!(text("pragma integrity_check"), "ok");

    let items = distinct(
        &text("select group_concat(id) from items")
            .split(',')
            .map(|id| id.parse().unwrap())
            .collect(),
    );
    assert!(inserted.is_subset(&items));
    assert_eq!(text("select cast(n as text) from total"), items.len().to_string());
}

struct Stop<'s>(&'s Shutdown);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.trigger();
    }
}

#[test]
fn shared_files_stay_right_through_failovers() {
    let world = World::mountable();
    let site = Site::start(&world);
    let mut mounts = three(&site).map(Some);
    let dirs = NAMES.map(|node| world.path(&format!("{node}.mnt/shared")));
    fs::create_dir(&dirs[1]).unwrap();
    for (name, len) in [("lock", 0), ("log", 0), ("counter", 8)] {
        fs::write(dirs[1].join(name), vec![0; len]).unwrap();
    }

    Connection::open(dirs[1].join("db"))
        .unwrap()
        .execute_batch(
            "create table items(id, data); create table total(n); insert into total values (0)",
        )
        .unwrap();
    let done = &Mutex::new(<[Vec<u64>; 4]>::default());
    let numbers = &AtomicU64::default();

    // Odd while the node is down, so that a change shows whether it has met its own node's death.
    let lives = &[0, 0, 0].map(AtomicU64::new);
    let failures = &Mutex::new(Vec::new());
    let stop = &Shutdown::default();
    let counts = || done.lock().unwrap().each_ref().map(Vec::len);
    let await_progress = || {
        let before = counts();
        wait_until("every program goes on", || {
            counts().iter().zip(before).all(|(now, before)| *now >= before + 3)
        });
    };

    std::thread::scope(|scope| {
        let _stop = Stop(stop);
        for (dir, life) in dirs.iter().zip(lives) {
            for (index, program) in
                [count as Program, append, race, transact].into_iter().enumerate()
            {
                scope.spawn(move || {
                    while !stop.wait(Duration::from_millis(150)) {
                        let began = life.load(Ordering::SeqCst);
                        let result = program(dir, numbers.fetch_add(1, Ordering::Relaxed));
                        let has_survived = began % 2 == 0 && life.load(Ordering::SeqCst) == began;
                        if let Err(error) = &result
                            && has_survived
                            && !is_lost_race(error)
                        {
                            failures.lock().unwrap().push(format!("{}: {error}", dir.display()));
                        }
                        done.lock().unwrap()[index].extend(result.ok());
                    }
                });
            }
        }

        let mut random = Random::new(seed());
        for round in 0..std::env::var("CAIRN_FAULTS").map_or(3, |text| text.parse().unwrap()) {
            await_progress();
            let status = site.status("a");
            let leader = NAMES.iter().position(|name| status["leader"] == *name).unwrap();
            let next = (leader + 1 + random.below(2)) % 3;
            pause(random.below(300));
            eprintln!("seed {}, failover {round} after {:?} changes", seed(), counts());

            let killed = mounts[leader].take_if(|_| round % 3 != 1);
            // A child process would wait for a leader as it closes the programs' files, so none starts.
            if let Some(mount) = &killed {
                lives[leader].fetch_add(1, Ordering::SeqCst);
                rustix::process::kill_process(mount.pid(), rustix::process::Signal::KILL).unwrap();
            }

            site.depose_for(NAMES[next]);
            await_progress();
            killed.into_iter().for_each(Mount::kill_leftovers);
            if mounts[leader].is_none() {
                mounts[leader] = Some(mount(&site, NAMES[leader]));
                lives[leader].fetch_add(1, Ordering::SeqCst);
            }

            site.await_states(
                NAMES[next],
                &[0, 1, 2].map(|node| if node == next { "leader" } else { "follower" }),
            );
            site.await_stores(NAMES[next], &["in_sync"; 3]);
        }
        await_progress();
    });
    assert_eq!(*failures.lock().unwrap(), [""; 0]);

    dirs.iter().for_each(|dir| check(dir, &done.lock().unwrap()));
    assert_eq!(
        site.cairn("a", &["--json", "conflict", "ls"]).ok().json()["conflicts"],
        serde_json::json!([])
    );
    println!("{:?} increments, lines, directories and transactions are right", counts());
}

#[test]
#[ignore = "long; run by `scripts/soak long`"]
fn pjdfstest_and_fsx_pass_on_a_node_that_does_not_lead() {
    let world = World::mountable();
    let site = Site::start(&world);
    if !rustix::process::geteuid().is_root() || world.run("which", &["pjdfstest", "fsx"]).code != 0
    {
        cannot_run("it needs root, pjdfstest and fsx");
    }

    let [_a, b, _c] = three(&site);
    for dir in [b.path("pjd"), world.path("other")] {
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(dir, fs::Permissions::from_mode(0o777)).unwrap();
    }

    let settings = include_str!("../../posix/pjdfstest.toml")
        .replace("allow_remount = true", "allow_remount = false");
    fs::write(world.path("pjd.toml"), settings).unwrap();
    fs::write(world.path("fsx.toml"), include_str!("../../posix/fsx.toml")).unwrap();
    let passes = |program, words: &[&str]| {
        let mut command = world.command(program);
        command.args(words);
        println!(
            "{}",
            run(command, Duration::from_hours(1)).ok().stdout.lines().last().unwrap_or_default()
        );
    };

    passes("pjdfstest", &["-c", "pjd.toml", "-p", &b.text("pjd"), "-s", &world.text("other")]);
    passes(
        "fsx",
        &[
            "-f",
            "fsx.toml",
            "-S",
            &seed().to_string(),
            "-N",
            sized("200", "10000"),
            "-P",
            ".",
            &b.text("fsx"),
        ],
    );
}
