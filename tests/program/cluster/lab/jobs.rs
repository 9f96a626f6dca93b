//! Real programs on the guide's three machines, while the leader dies, freezes or hands over.
//!
//! Nothing helps the election: etcd has three members with TLS, and the lease has its default length.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::cluster::etcd::require_etcd;
use crate::cluster::hosts::summary;
use crate::cluster::security::guide::{FOUNDERS, Lab};
use crate::cluster::site::pause;
use crate::support::{Random, World, require_programs, seed};

/// The machine on which every job runs without a pause. It only ever hands over.
const WORKSTATION: usize = 2;
const FORWARD: &str = "-o writes=forward";
/// The daemon and the etcd member of a machine.
const SERVERS: &str = "$(cut -d ' ' -f 1 /var/lib/cairn/lab/lock) $(cat etcd.pid)";
/// Fails with the reason why one of them has ended.
const SHOW_LOGS: &str = "{ ps ax; tail -n 30 /var/lib/cairn/lab/daemon.log etcd.log; exit 1; }";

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

/// A job's exit code, output and error output.
type Outcome = (i32, String, String);

fn run_job(lab: &Lab<'_>, host: usize, job: usize, dir: &str) -> Outcome {
    let script = format!(
        "set +e; set -- \"$PWD/../inputs\" \"{dir}\"
         mkdir \"$2\" && cd \"$2\" && ( {} ) && cd / && rm -r \"$2\"",
        JOBS[job]
    );
    let result = lab.on_within(host, &script, Duration::from_mins(10));
    (result.code, result.stdout, result.stderr)
}

/// Sets its flag when it is dropped, also by a panic.
struct Raise<'f>(&'f AtomicBool);

impl Drop for Raise<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Death,
    Freeze,
    Handover,
}

const FAULTS: [Fault; 3] = [Fault::Death, Fault::Freeze, Fault::Handover];

/// Injects a fault, and returns the time until a change on the workstation has succeeded. A machine
/// that has died or frozen stays so until then.
fn inject(lab: &Lab<'_>, fault: Fault, leader: usize, round: usize) -> Duration {
    let start = Instant::now();
    match fault {
        Fault::Death => lab.on(leader, &format!("kill -KILL {SERVERS}")).ok(),
        Fault::Freeze => lab.on(leader, &format!("kill -STOP {SERVERS}")).ok(),
        Fault::Handover => lab.on(successor_of(leader), "cairn cluster promote /srv/lab").ok(),
    };
    lab.on(WORKSTATION, &format!("mkdir /srv/lab/after-{round}")).ok();
    let paused = start.elapsed();

    match fault {
        Fault::Death => {
            lab.on(leader, "umount -cl /srv/lab; systemctl --no-block restart etcd").ok();
            lab.mount(leader, FORWARD);
        }
        Fault::Freeze => drop(lab.on(leader, &format!("kill -CONT {SERVERS} || {SHOW_LOGS}")).ok()),
        Fault::Handover => {}
    }
    paused
}

/// Returns a machine that is neither the leader nor the workstation.
fn successor_of(leader: usize) -> usize {
    usize::from(leader == 0)
}

/// `CAIRN_FAULTS` sets the number of faults.
#[test]
fn real_jobs_give_the_results_of_a_local_disk_through_faults() {
    require_etcd();
    require_programs(&["git", "make", "python3", "flock"]);
    let world = World::mountable();
    let lab = &Lab::boot(&world, Path::new("/usr/bin"));
    lab.start_secure_etcd();
    FOUNDERS.for_each(|host| lab.mount(host, FORWARD));
    lab.await_leader();

    world.run_ok("sh", &["-ec", &format!("mkdir inputs; cd inputs; {INPUTS}")]);
    let expected = &[0, 1, 2, 3, 4].map(|job| run_job(lab, 0, job, "$PWD/reference"));
    assert!(expected.iter().all(|(code, ..)| *code == 0), "{expected:?}");

    let finished = &AtomicUsize::default();
    let repeat_job = |host: usize, job: usize, stop: &AtomicBool| {
        let _stop = Raise(stop);
        while !stop.load(Ordering::Relaxed) {
            let outcome = run_job(lab, host, job, &format!("/srv/lab/job-{host}-{job}"));
            assert_eq!(outcome, expected[job], "job {job} on machine {host}");
            finished.fetch_add(1, Ordering::Relaxed);
        }
    };

    let rounds = std::env::var("CAIRN_FAULTS").map_or(FAULTS.len(), |text| text.parse().unwrap());
    let stop = &AtomicBool::default();
    let mut random = Random::new(seed());
    let mut pauses: Vec<(Fault, Duration)> = Vec::new();
    std::thread::scope(|scope| {
        let _stop = Raise(stop);
        for job in 0..JOBS.len() {
            scope.spawn(move || repeat_job(WORKSTATION, job, stop));
        }

        for round in (0..rounds).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let leader = lab.await_leader();
            let count = |fault: &Fault| pauses.iter().filter(|(done, _)| done == fault).count();
            let rarest = FAULTS.into_iter().min_by_key(count).unwrap();
            let fault = if leader == WORKSTATION { Fault::Handover } else { rarest };
            eprintln!("seed {}, round {round}: {fault:?} of {leader}, {finished:?} jobs", seed());

            // The third machine has one job, which ends before that machine can fail.
            let is_over = &AtomicBool::default();
            let job = random.below(JOBS.len());
            std::thread::scope(|scope| {
                let _is_over = Raise(is_over);
                scope.spawn(move || repeat_job(successor_of(leader), job, is_over));
                pause(random.below(1000));
                pauses.push((fault, inject(lab, fault, leader, round)));
            });
        }
    });

    let leader = lab.await_leader();
    let conflicts = lab.on(leader, "cairn --json conflict ls /srv/lab").ok().json();
    assert_eq!(conflicts["conflicts"], serde_json::json!([]));

    println!("{finished:?} jobs through {rounds} faults");
    for fault in FAULTS {
        let of_fault = pauses.iter().filter(|(done, _)| *done == fault);
        let times: Vec<_> = of_fault.map(|(_, paused)| *paused).collect();
        if !times.is_empty() {
            println!("{fault:?}, {} times: {}", times.len(), summary(times));
        }
    }
}
