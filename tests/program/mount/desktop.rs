//! Notifications on a real session bus. `dbus-test-tool` owns the service's name, and a monitor records
//! the calls.

use std::fs::{self, File};
use std::process::Stdio;

use crate::support::{Mount, PATIENCE, Process, Run, World, run, wait_until};

const SERVICE: &str = "org.freedesktop.Notifications";

struct Desktop<'w> {
    world: &'w World,
    _processes: [Process; 3],
}

impl<'w> Desktop<'w> {
    fn start(world: &'w World) -> Self {
        let address = format!("unix:path={}", world.make_dir("run").join("bus").display());
        let command = |program: &str, arguments: &[&str]| {
            let mut command = world.command(program);
            command.args(arguments).env("DBUS_SESSION_BUS_ADDRESS", &address);
            command
        };

        let options = ["--session", "--nofork", "--address", &address];
        let bus = Process::spawn(command("dbus-daemon", &options).stderr(Stdio::null()));
        wait_until("the bus listens", || {
            run(command("busctl", &["--user", "list"]), PATIENCE).code == 0
        });

        let calls = File::create(world.path("calls")).unwrap();
        let monitor = Process::spawn(command("dbus-monitor", &["--session"]).stdout(calls));
        let recorded = || fs::read_to_string(world.path("calls")).unwrap();
        wait_until("the monitor runs", || recorded().contains("NameLost"));

        let name = format!("--name={SERVICE}");
        let server = Process::spawn(&mut command("dbus-test-tool", &["echo", "--session", &name]));
        wait_until("the service has its name", || recorded().contains(SERVICE));
        Self { world, _processes: [server, monitor, bus] }
    }

    /// Runs `cairn` as a user's unit does, which knows only the runtime directory.
    fn cairn(&self, words: &[&str]) -> Run {
        let mut command = self.world.command(env!("CARGO_BIN_EXE_cairn"));
        command.args(words).env("XDG_RUNTIME_DIR", self.world.path("run"));
        run(command, PATIENCE)
    }

    /// Returns the number of notifications that contain `text`.
    fn count(&self, text: &str) -> usize {
        let calls = fs::read_to_string(self.world.path("calls")).unwrap();
        calls
            .split("member=")
            .filter(|call| call.starts_with("Notify\n") && call.contains(text))
            .count()
    }
}

#[test]
fn each_alarm_is_shown_once_also_across_a_restart() {
    let world = World::mountable();
    let desktop = Desktop::start(&world);
    let volume = world.volume(&["a", "b", "c"], "min=2,target=4");
    volume.set(&["replication.probe_interval_s=1", "events.alarm_after_s=1"]);
    let folder = world.make_dir("R&D <new>");
    let mount = || {
        desktop.cairn(&["mount", "R&D <new>", "--volume", &volume.text()]).ok();
        Mount::adopted(&volume, folder.clone())
    };

    let first = mount();
    fs::rename(world.path("a"), world.path("a-gone")).unwrap();
    wait_until("the alarm is shown", || desktop.count("Backend \"a\" is unreachable") > 0);
    assert_eq!(desktop.count("string \"R&D <new> needs attention\""), 1);
    assert_eq!(desktop.count("R&amp;D &lt;new&gt;"), 1, "the body is markup");
    wait_until("that is recorded", || volume.dir.join("notified.json").exists());
    first.kill();

    let _second = mount();
    fs::rename(world.path("b"), world.path("b-gone")).unwrap();
    wait_until("the next alarm is shown", || desktop.count("Backend \"b\" is unreachable") > 0);
    assert_eq!(desktop.count("Backend \"a\" is unreachable"), 1);
}

#[test]
fn unit_that_cannot_mount_says_so_once() {
    let world = World::mountable();
    let desktop = Desktop::start(&world);
    let volume = world.volume(&[], "");
    volume.mount().umount().ok();
    fs::rename(&volume.dir, world.path("gone")).unwrap();

    for _ in 0..3 {
        desktop.cairn(&["mount", &world.text("mnt"), "--remembered", "--foreground"]).fails(3, &[]);
    }
    desktop.cairn(&["mount", &world.text(""), "--remembered", "--foreground"]).fails(2, &[]);
    wait_until("the last failure is shown", || desktop.count("remembers no volume") == 1);
    assert_eq!(desktop.count("mnt is not mounted"), 1);
}
