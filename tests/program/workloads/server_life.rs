//! Lives through the server guide for 60 days, as an ordinary user.
//!
//! libfaketime moves the date. An S3 server would refuse requests with that date, so an encrypted
//! directory stands in for the bucket.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::Value;

use super::guides::{SERVER_BUCKET, SERVER_GUIDE, tested_blocks};
use crate::support::{
    PATIENCE, Receiver, Run, World, cannot_run, detach, faketime_library, run, wait_until,
};

/// The conventional id of `nobody`.
const USER: &str = "65534";
const DAY_S: u64 = 86_400;
/// Longer than the interval of the heartbeat.
const A_WHILE_S: u64 = 120;
const HEARTBEAT: [&str; 1] = ["GET /beat "];

struct Server<'w> {
    world: &'w World,
    monitor: Receiver,
    day: u64,
    /// How far the clock is ahead.
    offset_s: u64,
}

impl<'w> Server<'w> {
    fn new(world: &'w World) -> Self {
        world.make_sample_tree(&world.path("srv/data/holiday"));
        world.run_ok("cp", &["-a", "srv/data", "expected"]);
        world.run_ok("install", &["-D", env!("CARGO_BIN_EXE_cairn"), "bin/cairn"]);
        world.make_dir("etc/cairn");
        fs::write(world.path("clock"), "+0\n").unwrap();
        Self { world, monitor: Receiver::start(), day: 0, offset_s: 0 }
    }

    /// Runs a script as [`USER`], on the simulated date.
    fn sh(&self, script: &str) -> Run {
        let mut command = self.world.command("setpriv");
        command.args(["--reuid", USER, "--regid", USER, "--clear-groups", "bash", "-euc"]);
        let preload = format!("export LD_PRELOAD={}", faketime_library().display());
        command.arg(format!("PATH=$PWD/bin:$PATH; {preload}; {script}"));
        command.env("FAKETIME_TIMESTAMP_FILE", self.world.path("clock"));
        command.envs([("FAKETIME_NO_CACHE", "1"), ("DONT_FAKE_MONOTONIC", "1")]);
        command.envs([("NO_FAKE_STAT", "1"), ("CAIRN_PASSPHRASE", "what the reader would type")]);
        run(command, PATIENCE * 3)
    }

    fn json(&self, words: &str) -> Value {
        self.sh(&format!("cairn --json {words} srv/data")).ok().json()
    }

    fn advance_clock(&mut self, seconds: u64) {
        self.offset_s += seconds;
        fs::write(self.world.path("clock.new"), format!("+{}\n", self.offset_s)).unwrap();
        fs::rename(self.world.path("clock.new"), self.world.path("clock")).unwrap();
        // An idle daemon looks at the clock only now and then.
        self.sh("! mountpoint -q srv/data || touch srv/data").ok();
    }

    fn wait_for_schedules(&self) {
        let now = jiff::Timestamp::now().as_second() + self.offset_s.cast_signed();
        let is_idle = |schedule: &Value| {
            let next: jiff::Timestamp = schedule["next"].as_str().unwrap().parse().unwrap();
            schedule["running"].is_null() && next.as_second() > now
        };
        wait_until("the schedules that are due have run", || {
            self.json("schedule ls")["schedules"].as_array().unwrap().iter().all(is_idle)
        });
    }

    /// Writes the day's file, and lets the night's schedules run.
    fn live_a_day(&mut self) {
        self.day += 1;
        let day = self.day;
        self.sh(&format!("seq {day} 9000 | tee expected/{day} >srv/data/{day}")).ok();
        self.advance_clock(DAY_S);
        self.wait_for_schedules();
    }

    /// Lives until `day`. Each day must end with a heartbeat.
    #[track_caller]
    fn live_well_until(&mut self, day: u64) {
        while self.day < day {
            self.live_a_day();
            self.expect_heartbeat();
        }
    }

    #[track_caller]
    fn expect_heartbeat(&mut self) {
        let before = self.monitor.count(&HEARTBEAT);
        self.advance_clock(A_WHILE_S);
        let what = format!("day {} has a heartbeat", self.day);
        wait_until(&what, || self.monitor.count(&HEARTBEAT) > before);
    }

    /// Expects an alarm with `texts` today, a failing check, and no heartbeat on the next day.
    #[track_caller]
    fn expect_report(&mut self, texts: &[&str]) {
        wait_until("the alarm has arrived", || self.monitor.count(texts) > 0);
        assert_eq!(self.sh("cairn status srv/data --check").code, 4);

        let before = self.monitor.count(&HEARTBEAT);
        self.advance_clock(A_WHILE_S);
        self.live_a_day();
        assert_eq!(self.monitor.count(&HEARTBEAT), before);
    }

    fn kill_daemon(&self) {
        self.sh(
            "kill -9 $(cut -d' ' -f1 srv/data-volume/lock); flock -s srv/data-volume/lock true",
        )
        .ok();
        detach(&self.world.path("srv/data"));
    }
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let script = "cairn status srv/data --verbose; cairn schedule ls srv/data; \
                          tail srv/data-volume/daemon.log";
            eprintln!("day {}:\n{}", self.day, self.sh(script).stdout);
        }
        detach(&self.world.path("srv/data"));
    }
}

#[test]
fn server_reports_each_problem_of_sixty_days() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("only root can act as another user");
    }

    let mut server = Server::new(&world);
    let addresses = [
        (SERVER_BUCKET, world.backend_url("bucket")),
        ("https://hc-ping.com/UUID", format!("{}/beat", server.monitor.url)),
        ("https://ntfy.example.org/cairn", format!("{}/alarm", server.monitor.url)),
    ];
    let blocks = Vec::from(tested_blocks(&world, SERVER_GUIDE, &addresses));
    let [protect, back_up, monitor, recover] = blocks.as_slice() else { panic!("{blocks:?}") };
    let write_key_file = "(umask 077; echo seven herons >etc/cairn/backup.passphrase)";
    world.run_ok("chown", &["-R", &format!("{USER}:{USER}"), "."]);
    fs::set_permissions(world.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    wait_until("the copied binary runs", || server.sh("cairn --version").code == 0);

    for script in [protect, write_key_file, back_up, monitor] {
        server.sh(script).ok();
    }
    assert_eq!(blocks.concat().matches("/backups").count(), 1);
    assert_eq!(blocks.concat().matches("--passphrase-file").count(), 1);
    server.wait_for_schedules();
    server.live_well_until(10);

    // The disk is unplugged.
    server.sh("mv mnt/usb mnt/unplugged; mkdir mnt/usb").ok();
    server.live_a_day();
    server.expect_report(&["POST /alarm", "schedule:nightly", "raised"]);
    server.sh("rmdir mnt/usb; mv mnt/unplugged mnt/usb").ok();
    server.live_well_until(19);

    // Data rots, which the next verification can detect. The backup after that repairs it.
    let rot = "part=$(ls mnt/usb/backups/parts/*-data.* | head -1); \
               printf rot | dd of=$part bs=1 seek=2000 conv=notrunc";
    let last_verification = |server: &Server<'_>| {
        server.json("status")["backup_targets"][0]["last_verification"].take()
    };
    let verified = last_verification(&server);
    server.sh(rot).ok();
    while last_verification(&server) == verified {
        assert!(server.day < 26, "a week has passed without a verification");
        server.live_a_day();
    }
    wait_until("the damage is reported", || server.monitor.count(&["corrupt", "raised"]) > 0);
    server.live_a_day();
    server.live_well_until(40);
    let target = &server.json("status")["backup_targets"][0];
    assert!(target["last_drill"].is_string(), "{target}");
    assert_eq!(target["damaged_backups"], serde_json::json!([]));

    // The daemon stops, and stays so for three days.
    server.kill_daemon();
    let beats = server.monitor.count(&HEARTBEAT);
    server.advance_clock(3 * DAY_S);
    server.day += 3;
    assert_ne!(server.sh("cairn status --volume srv/data-volume --check").code, 0);
    assert_eq!(server.monitor.count(&HEARTBEAT), beats);
    server.sh("cairn mount srv/data --volume srv/data-volume").ok();
    server.live_well_until(55);

    // The machine is lost.
    server.sh("cairn sync srv/data").ok();
    server.kill_daemon();
    server.sh("rm -rf srv/data srv/data-volume .local etc/cairn/*").ok();
    server.advance_clock(A_WHILE_S);
    server.sh(write_key_file).ok();
    server
        .sh(&format!("{recover} cairn mount srv/data --volume srv/data-volume --mkdir --take-over"))
        .ok();
    server.live_well_until(60);

    server.sh("cairn backup restore srv/data --to restored; cairn backup verify srv/data").ok();
    server.sh("diff -r expected srv/data; diff -r expected restored; cairn umount srv/data").ok();
}
