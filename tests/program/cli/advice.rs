//! Provokes each condition, pastes the printed advice into a shell outside the mount, and expects
//! the condition to end. The volume's path needs quoting.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::resources::full_disk::Disk;
use crate::support::{
    IDENTITY, Mount, Mounted, PATIENCE, Random, Run, Volume, World, cannot_run, run, wait_until,
    write_files,
};

const VOLUME: &str = "Ann's $volume (1)";

/// Returns the first command in backticks that contains `verb`.
fn find_command(text: &str, verb: &str) -> Option<String> {
    text.split('`').skip(1).step_by(2).find(|command| command.contains(verb)).map(str::to_owned)
}

#[track_caller]
pub(super) fn command_in(text: &str, verb: &str) -> String {
    find_command(text, verb).unwrap_or_else(|| panic!("no `{verb}` is suggested in:\n{text}"))
}

/// Runs a command line as a user's shell would.
pub(super) fn paste(world: &World, line: &str) -> Run {
    let programs = Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
    let path = format!("{}:{}", programs.display(), std::env::var("PATH").unwrap());
    let mut shell = world.command("sh");
    shell.env("PATH", path).args(["-c", line]);
    run(shell, PATIENCE)
}

struct Site<'w> {
    world: &'w World,
    volume: Volume<'w>,
}

impl<'w> Site<'w> {
    fn new(world: &'w World, backends: &[&str], policy: &str) -> Self {
        let volume = world.folder(VOLUME);
        let urls: Vec<String> = backends.iter().map(|name| world.backend_url(name)).collect();
        let mut words = vec!["init", "--policy", policy];
        words.extend(urls.iter().flat_map(|url| ["--backend", url.as_str()]));
        volume.cairn(&words).ok();
        volume.set(&["events.alarm_after_s=1"]);
        Self { world, volume }
    }

    fn mount_with_file(&self) -> Mount<'w> {
        let (mount, _) = self.volume.mount_apart(&[]);
        write_files(&mount.at, 0..1);
        mount
    }

    /// Waits until a line of `report` that contains `label` suggests `verb`.
    fn suggested(&self, report: &[&str], label: &str, verb: &str) -> String {
        let mut found = None;
        let mut last = String::new();
        wait_until(&format!("{report:?} suggests `{verb}`"), || {
            let text = self.volume.cairn(report).stdout;
            let lines =
                text.lines().filter(|line| line.contains(label)).collect::<Vec<_>>().join("\n");
            found = find_command(&lines, verb);
            if lines != last {
                eprintln!("{lines}");
                last = lines;
            }
            found.is_some()
        });
        found.unwrap()
    }

    fn next_step(&self, verb: &str) -> String {
        self.suggested(&["status"], "next step", verb)
    }

    fn alarm(&self, verb: &str) -> String {
        self.suggested(&["status", "--verbose"], "ALARM", verb)
    }

    fn fix(&self, verb: &str) -> String {
        self.suggested(&["doctor"], "fix: ", verb)
    }

    /// Fills in the placeholder for a new backend.
    fn with_url(&self, command: &str, backend: &str) -> String {
        command.replacen(" URL ", &format!(" '{}' ", self.world.backend_url(backend)), 1)
    }

    fn wait_until_ok(&self) {
        wait_until("the state is ok and no alarm is active", || {
            let status = self.volume.status();
            status["state"] == "ok" && status["next_step"].is_null()
        });
    }

    fn cured_by(&self, command: &str) {
        paste(self.world, command).ok();
        self.wait_until_ok();
    }
}

#[test]
fn too_few_backends() {
    let world = World::mountable();
    let site = Site::new(&world, &[], "");
    let mount = site.mount_with_file();
    paste(&world, &site.with_url(&site.fix("backend add"), "b")).ok();
    site.cured_by(&site.next_step("policy set"));

    // A rule on the root overrides the volume's policy, so the advice must change the rule.
    world.cairn_ok(&["policy", "set", "target=3,wait_on=fsync", &mount.text("")]);
    site.cured_by(&site.next_step("policy set"));
    assert!(site.volume.status()["policy"].as_str().unwrap().contains("wait_on=fsync"));

    let overridden = site.volume.cairn(&["policy", "set", "target=3"]).ok().stderr;
    paste(&world, &command_in(&overridden, "policy set")).ok();
    let explain = site.suggested(&["info", "f0"], "copies", "policy explain");
    assert!(paste(&world, &explain).ok().stdout.contains("f0"));
    site.cured_by(&site.with_url(&site.next_step("backend add"), "c"));
}

#[test]
fn policy_of_one_copy() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=1,target=1,max=1");
    let _mount = site.mount_with_file();
    site.cured_by(&site.next_step("policy set"));
}

#[test]
fn cache_with_one_backend() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "");
    let mount = site.volume.mount_with(&["--local-role", "cache", "--cache-size", "16MiB"]);
    world.run_ok("sh", &["-c", "head -c 24M /dev/urandom | tee original > mnt/large"]);
    paste(&world, &site.alarm("status")).ok();
    site.cured_by(&site.next_step("policy set min=1,target=1"));
    wait_until("the cache is within its limit", || {
        site.volume.status()["backends"][0]["used_bytes"].as_u64().unwrap() <= 16 << 20
    });
    world.run_ok("cmp", &["original", &mount.text("large")]);
}

#[test]
fn paused_or_read_only() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let mount = site.mount_with_file();
    let causes = [
        ("queue pause", "queue resume"),
        ("queue pause --backend b", "queue resume --backend"),
        ("backend read-only b", "--off"),
    ];
    for (number, (cause, verb)) in causes.into_iter().enumerate() {
        site.volume.cairn(&cause.split(' ').collect::<Vec<_>>()).ok();
        mount.try_write(number + 1).unwrap();
        site.cured_by(&site.next_step(verb));
    }

    let paused = site.volume.cairn(&["queue", "pause"]).ok().stdout;
    mount.try_write(4).unwrap();
    site.cured_by(&command_in(&paused, "queue resume"));
}

#[test]
fn unreachable_then_lost_backend() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let mount = site.mount_with_file();
    site.wait_until_ok();
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    mount.try_write(1).unwrap();
    let heal = site.suggested(&["status"], "Reconnect", "heal");
    assert_eq!(site.alarm("heal"), heal);
    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    site.cured_by(&heal);

    fs::rename(world.path("b"), world.path("lost")).unwrap();
    mount.try_write(2).unwrap();
    let replace = site.alarm("backend replace b");
    assert_eq!(site.fix("backend replace b"), replace);
    site.cured_by(&site.with_url(&replace, "c"));
    mount.umount().ok();
    world.recover("c", "recovered").0.mount().assert_files(&[0, 1, 2]);
}

#[test]
fn queued_while_unmounted() {
    let world = World::mountable();
    let site = Site::new(&world, &["b", "c"], "");
    fs::rename(world.path("c"), world.path("unplugged")).unwrap();
    drop(site.mount_with_file());
    fs::rename(world.path("unplugged"), world.path("c")).unwrap();
    paste(&world, &site.next_step("heal")).ok();
    let status = site.volume.status();
    assert_eq!(status["pins"]["at_target"], 1, "{status}");
}

#[test]
fn backend_that_is_not_independent() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        cannot_run("mounting a tmpfs needs root");
    }
    let _memory = Mounted::new(&world, "memory", &["-t", "tmpfs", "tmpfs"]);
    let site = Site::new(&world, &[], "min=2,target=2");
    site.volume.cairn(&["backend", "add", &world.text("memory/b")]).ok();
    let _mount = site.mount_with_file();
    site.cured_by(&site.next_step("backend set"));
}

#[test]
fn capacity_alarms() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let _mount = site.mount_with_file();
    let settings = [
        "config set capacity.alarm_bytes",
        "config set capacity.local_alarm_bytes",
        "backend set b alarm",
    ];
    for setting in settings {
        site.volume.cairn(&format!("{setting}=1").split(' ').collect::<Vec<_>>()).ok();
    }

    for setting in settings {
        paste(&world, &site.alarm(setting).replacen("=SIZE", "=1TB", 1)).ok();
    }
    site.wait_until_ok();
}

#[test]
fn failed_schedule() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let _mount = site.mount_with_file();
    let target = world.text("usb");
    site.volume.cairn(&["schedule", "add", "usb", "backup", "--every", "1d", "--to", &target]).ok();
    wait_until("a run succeeds", || site.volume.cairn(&["schedule", "run", "usb"]).code == 0);
    assert!(site.volume.cairn(&["status"]).ok().stdout.contains("last good backup 2"));

    fs::rename(&target, world.path("unplugged")).unwrap();
    wait_until("a run fails", || {
        site.volume.cairn(&["schedule", "run", "usb"]).may_fail();
        site.volume.alarm("schedule:usb").is_some()
    });

    let again = site.next_step("schedule run");
    fs::rename(world.path("unplugged"), &target).unwrap();
    site.cured_by(&again);
}

#[test]
fn in_conflict_then_fenced() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    site.mount_with_file().umount().ok();
    let (second, _) = world.recover("b", "second");
    // This folder writes while it cannot reach the backend, and so does the other one.
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    let (mount, _) = site.volume.mount_apart(&[]);
    mount.try_write(1).unwrap();
    drop(mount);
    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    write_files(&second.mount().at, 2..3);

    let (mount, _) = site.volume.mount_apart(&[]);
    assert!(paste(&world, &site.next_step("conflict show")).ok().stdout.contains("/f2"));
    let resolve = site.alarm("conflict resolve");
    assert_eq!(site.next_step("conflict resolve"), resolve);
    wait_until("the alarm is shown in words", || {
        site.volume.cairn(&["status"]).ok().stdout.contains("Two machines changed this volume")
    });
    site.cured_by(&resolve.replacen(" SIDE ", " mine ", 1));

    site.volume.cairn(&["checkpoint", "--now"]).ok();
    let (third, _) = world.recover("b", "third");
    let (new_owner, _) = third.mount_apart(&["--take-over"]);
    wait_until("the old owner is fenced", || {
        site.volume.cairn(&["checkpoint", "--base"]).may_fail();
        site.volume.conditions().contains(&"fenced".to_owned())
    });
    new_owner.umount().ok();
    let steps = [site.next_step("cairn umount"), site.next_step("cairn mount")];
    paste(&world, &steps.join(" && ")).ok();
    assert!(!site.volume.conditions().contains(&"fenced".to_owned()));
    mount.try_write(3).unwrap();
}

#[test]
fn open_folder_and_dead_daemon() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let mount = site.mount_with_file();
    fs::set_permissions(&site.volume.dir, fs::Permissions::from_mode(0o755)).unwrap();
    let chmod = site.fix("chmod");
    assert_eq!(site.suggested(&["status", "--verbose"], "warning", "chmod"), chmod);
    paste(&world, &chmod).ok();
    assert!(!site.volume.cairn(&["doctor"]).stdout.contains("chmod"));

    rustix::process::kill_process(mount.pid(), rustix::process::Signal::KILL).unwrap();
    site.cured_by(&site.fix("cairn mount"));
    mount.assert_files(&[0]);
}

#[test]
fn hints_of_errors_and_notes() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let mount = site.mount_with_file();
    let hint = |words: &[&str], verb| command_in(&site.volume.cairn(words).stderr, verb);
    paste(&world, &hint(&["snapshot", "ls"], "snapshot create")).ok();
    paste(&world, &hint(&["quota", "remove", "/"], "quota ls")).ok();

    let name = "-a\\b `c`\n'd'";
    fs::write(mount.path(name), "text").unwrap();
    let refused = world.cairn(&["restore", &mount.text(name)]).fails(2, &[]).stderr;
    assert!(paste(&world, &command_in(&refused, "versions")).ok().stdout.contains("4 B"));

    let open = fs::File::open(mount.path("f0")).unwrap();
    let process = format!("(process {})", std::process::id());
    let busy = site.volume.cairn(&["umount"]).fails(5, &[&process, "/f0"]).stderr;
    drop(open);
    paste(&world, &command_in(&busy, "umount")).ok();
    mount.forget();
}

#[test]
fn full_backend() {
    let world = World::mountable();
    let disk = Disk::new(&world, "b", 96);
    fs::remove_dir(disk.at.join("lost+found")).unwrap();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    fs::write(disk.at.join("ballast"), vec![7; disk.free() as usize - (8 << 20)]).unwrap();
    let mount = site.mount_with_file();
    fs::write(mount.path("large"), Random::new(1).bytes(24 << 20)).unwrap();
    paste(&world, &site.next_step("gc --run")).ok();
    site.cured_by(&site.with_url(&site.next_step("backend replace b"), "c"));
}

#[test]
fn cost_above_the_ceiling() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    site.volume.cairn(&["backend", "set", "b", "price_gb_month=1000"]).ok();
    site.volume.set(&["capacity.cost_ceiling=0.01"]);
    let mount = site.mount_with_file();
    fs::write(mount.path("large"), Random::new(1).bytes(1 << 20)).unwrap();
    site.cured_by(&site.alarm("cost_ceiling").replacen("AMOUNT", "500", 1));
}

#[test]
fn missing_key() {
    let world = World::mountable();
    let volume = world.encrypted_volume(&[world.backend_url("b")], "min=2,target=2");
    let site = Site { world: &world, volume };
    site.mount_with_file().umount().ok();
    fs::remove_dir_all(site.volume.dir.join("keys")).unwrap();
    let _mount = site.volume.mount_apart(&[]);
    site.cured_by(&format!("{} --identity {IDENTITY}", site.next_step("key unlock")));
}

#[test]
fn failed_recovery_check() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    let _mount = site.mount_with_file();
    site.wait_until_ok();
    let newer_format = r#"cp b/packs/head intact; line='{"format":99}'
        { echo "$line"; printf %s "$line" | sha256sum | cut -c-64; } > b/packs/head"#;
    world.run_ok("sh", &["-ec", newer_format]);
    site.volume.cairn(&["heal"]).may_fail();
    let heal = site.suggested(&["status"], "Fix the cause", "heal");
    fs::copy(world.path("intact"), world.path("b/packs/head")).unwrap();
    site.cured_by(&heal);
}

#[test]
fn unreadable_files() {
    let world = World::mountable();
    let site = Site::new(&world, &["b", "c"], "min=2,target=2,exclude=c");
    site.mount_with_file().umount().ok();
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    let site = Site { world: &world, volume: world.folder("new volume") };
    site.volume.cairn(&["recover", "--from", &world.backend_url("c")]).fails(4, &["/f0"]);
    let (mount, _) = site.volume.mount_apart(&[]);
    let heal = site.suggested(&["status"], "Reconnect", "heal");
    assert!(site.volume.conditions().contains(&"unreadable_files".to_owned()));

    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    site.cured_by(&heal);
    mount.assert_files(&[0]);
}

#[test]
fn follower_that_is_behind() {
    let world = World::mountable();
    let site = Site::new(&world, &["b"], "min=2,target=2");
    site.mount_with_file().umount().ok();
    let site = Site { world: &world, volume: world.folder("the follower") };
    let _mount = site.volume.mount_apart(&["--follow", &world.backend_url("b"), "--poll", "100ms"]);
    fs::rename(world.path("b"), world.path("unplugged")).unwrap();
    wait_until("it is behind", || site.volume.conditions().contains(&"behind".to_owned()));
    let advice = site.next_step("cairn");
    fs::rename(world.path("unplugged"), world.path("b")).unwrap();
    site.cured_by(&advice);
}
