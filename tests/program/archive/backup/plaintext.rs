//! Tests that a backup target gets plaintext only if the owner has chosen that.

use std::fs;

use reqwest::Method;
use serde_json::json;

use crate::http::api::changed;
use crate::http::dashboard::{Browser, assert_has, assert_marked};
use crate::support::{HttpMount, KuboDaemon, Run, Volume, World, installed, token, wait_until};

const POLICY: &str = "min=2,target=2";

fn encrypted_volume(world: &World) -> Volume<'_> {
    world.encrypted_volume(&[world.backend_url("b")], POLICY)
}

fn back_up(volume: &Volume<'_>, target: &str, options: &[&str]) -> Run {
    volume.cairn(&[&["backup", "create", "/", "--to", target], options].concat())
}

/// Returns a time of day that is twelve hours away, so that a schedule runs only on request.
fn distant_time() -> String {
    let time = jiff::Zoned::now().checked_add(jiff::SignedDuration::from_hours(12)).unwrap();
    time.strftime("%H:%M").to_string()
}

/// Adds or replaces the backup schedule `nightly`.
fn schedule(volume: &Volume<'_>, target: &str) -> Run {
    let at = distant_time();
    let add = ["schedule", "add", "nightly", "backup", "--every", "1d", "--at", &at, "--replace"];
    volume.cairn(&[&add[..], &["--to", target]].concat())
}

/// Writes the schedule `nightly` into `cairn.toml` unchecked, as release 0.3.0 did.
fn store_schedule(volume: &Volume<'_>, target: &str) {
    let path = volume.dir.join("cairn.toml");
    let settings = fs::read_to_string(&path).unwrap();
    let at = distant_time();
    let entry = format!(
        "[[schedules]]\nname = 'nightly'\ntask = 'backup'\nevery = '1d'\nat = '{at}'\n\
         target = '{target}'\nkeep_last = 1\n"
    );
    fs::write(path, format!("{settings}\n{entry}")).unwrap();
}

fn count_backups(world: &World, target: &str) -> usize {
    let listed = world.cairn(&["--json", "backup", "ls", "--from", target]).ok().json();
    listed["backups"].as_array().unwrap().len()
}

#[test]
fn publishing_target_needs_a_key_or_public() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    fs::write(mount.path("key"), "secret").unwrap();
    let blocks = || kubo.ipfs(&["refs", "local"]).ok().stdout.lines().count();

    let before = blocks();
    let url = kubo.url("plain");
    for target in [url.clone(), format!("{url}?encrypt=0"), format!("{url}?public=0")] {
        back_up(&volume, &target, &[]).fails(2, &["public=1", "--encrypt-to"]);
        schedule(&volume, &target).fails(2, &["public=1", "--encrypt-to"]);
    }
    assert_eq!(blocks(), before);

    let recipient = world.make_identity("backup.key");
    back_up(&volume, &kubo.url("encrypted"), &["--encrypt-to", &recipient]).ok();
    back_up(&volume, &format!("{url}?public=1"), &[]).ok();

    // An earlier publication permits no later one, and reading needs no choice.
    back_up(&volume, &url, &[]).fails(2, &["public=1"]);
    world.cairn_ok(&["backup", "restore", "--from", &url, "--to", "out"]);
    assert_eq!(fs::read(world.path("out/key")).unwrap(), b"secret");
}

#[test]
fn stored_schedule_stops_publishing_until_its_owner_chooses() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume(&["b"], POLICY);
    let url = kubo.url("backups");
    let accepted = format!("{url}?public=1");
    back_up(&volume, &accepted, &[]).ok();
    store_schedule(&volume, &url);

    let site = HttpMount::new(&volume);
    let alarm = || {
        let alarms = volume.status()["alarms"].take();
        let alarms = alarms.as_array().unwrap().iter().map(ToString::to_string);
        alarms.filter(|alarm| alarm.contains("nightly")).collect::<String>()
    };
    wait_until("the alarm names both ways out", || {
        let alarm = alarm();
        alarm.contains("public=1") && alarm.contains("--encrypt-to")
    });
    assert!(volume.conditions().contains(&"schedule_failed".to_owned()));

    fs::write(site.mount.path("key"), "secret").unwrap();
    volume.cairn(&["schedule", "run", "nightly"]).fails(2, &["public=1"]);
    let admin = token(&volume, "ann", "admin");
    let create = json!({ "operation": "create", "schedule": "nightly" }).to_string();
    assert_refused(&site, &admin, Method::POST, "/api/backup/operation", &create, "public=1");
    assert_eq!(count_backups(&world, &url), 1);

    schedule(&volume, &accepted).ok();
    volume.cairn(&["schedule", "run", "nightly"]).ok();
    assert_eq!(count_backups(&world, &url), 2);
    wait_until("the alarm is cleared", || alarm().is_empty());
}

#[test]
fn new_target_of_an_encrypted_volume_needs_a_key_or_encrypt_0() {
    let world = World::new();
    let volume = encrypted_volume(&world);
    let path = world.text("target");
    for target in [path.clone(), format!("car://{path}")] {
        back_up(&volume, &target, &[]).fails(2, &["encrypt=0", "--encrypt-to"]);
        schedule(&volume, &target).fails(2, &["encrypt=0", "--encrypt-to"]);
    }
    back_up(&volume, &format!("{path}?encrypt=1"), &[]).fails(2, &["does not encrypt backups"]);
    assert!(!world.path("target").exists());

    let recipient = world.make_identity("backup.key");
    back_up(&volume, "encrypted", &["--encrypt-to", &recipient]).ok();
    assert!(back_up(&volume, "encrypted", &[]).ok().stdout.contains(", encrypted."));
    volume.cairn(&["backup", "verify", "--dismiss"]).ok();
    back_up(&volume, "encrypted", &[]).fails(2, &["is encrypted to"]);

    schedule(&volume, &format!("{path}?encrypt=0")).ok();
    volume.cairn(&["schedule", "run", "nightly"]).ok();
    assert_eq!(count_backups(&world, &path), 1);
}

#[test]
fn target_is_new_until_it_holds_a_backup_of_the_volume() {
    let world = World::new();
    let other = world.folder("other");
    other.cairn(&["init"]).ok();
    let path = world.text("target");
    back_up(&other, &path, &[]).ok();

    let volume = encrypted_volume(&world);
    store_schedule(&volume, &path);
    back_up(&volume, &path, &[]).fails(2, &["encrypt=0"]);
    volume.cairn(&["schedule", "run", "nightly"]).fails(2, &["encrypt=0"]);
    assert_eq!(count_backups(&world, &path), 1);

    back_up(&volume, "target?encrypt=0", &[]).ok();
    back_up(&volume, &path, &[]).ok();
    volume.cairn(&["schedule", "run", "nightly"]).ok();
    schedule(&volume, &path).ok();
}

/// Sends a request, and checks that it or its job fails with a message that contains `word`.
#[track_caller]
fn assert_refused(
    site: &HttpMount<'_>,
    token: &str,
    method: Method,
    path: &str,
    body: &str,
    word: &str,
) {
    let response = site.by(token, method, path, body);
    let mut text = response.body.clone();
    if response.status == 202 {
        let job = response.head[reqwest::header::LOCATION].to_str().unwrap();
        wait_until("the job has failed", || {
            let job = site.by(token, Method::GET, job, "");
            text.clone_from(&job.body);
            job.json()["state"] == "failed"
        });
    } else {
        response.is(400, "usage");
    }
    assert!(text.contains(word), "{text}");
}

#[test]
fn api_and_dashboard_need_the_same_choice() {
    let world = World::mountable();
    let volume = encrypted_volume(&world);
    let folder = world.make_dir("backups");
    volume.set(&[&format!("backup.folders={}", folder.display())]);
    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let browser = Browser { site: &site, cookie: site.sign_in(&admin) };
    let at = distant_time();
    let operation = "/api/backup/operation";
    let create = |path: &str| json!({ "operation": "create", "backup_path": path });
    let nightly = |target: &str| json!({ "name": "n", "task": "backup", "every": "1d", "at": at, "target": target });

    for (method, path, body, word) in [
        (Method::POST, operation, create("one"), "encrypt=0"),
        (Method::POST, operation, create("one?encrypt=1"), "does not encrypt backups"),
        (Method::POST, "/api/backup/b/export", json!({}), "encrypt=0"),
        (Method::PUT, "/api/schedules/n", nightly("two"), "encrypt=0"),
    ] {
        assert_refused(&site, &admin, method, path, &body.to_string(), word);
    }
    let form = format!("do=add&name=m&task=backup&every=1d&at={at}&target=three");
    assert_marked(&browser.post("/backups", &form), "target", "three");
    assert_eq!(fs::read_dir(&folder).unwrap().count(), 0);

    changed(&site, &admin, Method::POST, operation, &create("one?encrypt=0"));
    changed(&site, &admin, Method::PUT, "/api/schedules/n", &nightly("two?encrypt=0"));
    volume.cairn(&["schedule", "run", "n"]).ok();
    let form = format!("encryption=none&folder={}", world.text("backups/three"));
    assert_has(&browser.after("/backups/new", &form), ", not encrypted.");
    for name in ["backups/one", "backups/two", "backups/three"] {
        assert_eq!(count_backups(&world, name), 1);
    }
}

#[test]
fn terminal_proposes_to_encrypt_a_new_remote_target() {
    let world = World::new();
    let volume = world.volume(&["b"], POLICY);
    // Every rclone remote counts as another machine.
    fs::write(world.path("rclone.conf"), "[far]\ntype = local\n").unwrap();
    world.run_ok("chmod", &["600", "rclone.conf"]);
    let url = |name: &str| {
        let program = installed("tools/rclone/bin/rclone");
        let config = world.text("rclone.conf");
        let settings = format!("durable=1&config={config}&program={}", program.display());
        format!("rclone://far/{}?{settings}", world.text(name))
    };
    let at_terminal = |words: &str, target: &str, answers: &str| {
        let cairn = env!("CARGO_BIN_EXE_cairn");
        let line = format!("{cairn} {words} --to \"{target}\" --volume {}", volume.text());
        world.run("sh", &["-c", &format!("printf '{answers}' | script -qec '{line}' /dev/null")])
    };
    let create = "backup create /";
    let is_asked = |run: &Run| run.stdout.contains("Encrypt it?");

    let run = at_terminal("schedule add nightly backup --every 1d", &url("one"), r"\n");
    assert!(run.code == 2 && run.stdout.contains("--passphrase-file"), "{run:?}");
    assert!(is_asked(&at_terminal(create, &url("one"), r"n\n").ok()));
    assert!(!is_asked(&at_terminal(create, &url("one"), "").ok()));
    assert!(!is_asked(&at_terminal(create, &world.text("near"), "").ok()));
    let declared = format!("file://{}?host=far", world.text("declared"));
    assert!(is_asked(&at_terminal(create, &declared, r"n\n").ok()));
    back_up(&volume, &url("scripted"), &[]).ok();

    let run = at_terminal(create, &url("two"), r"\nseven grey herons\nseven grey herons\n").ok();
    assert!(is_asked(&run), "{run:?}");
    fs::write(world.path("passphrase"), "seven grey herons\n").unwrap();
    world.cairn_ok(&["backup", "ls", "--from", &url("two"), "--passphrase-file", "passphrase"]);
}
