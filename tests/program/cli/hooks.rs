//! Tests `cairn hooks add` and heartbeats.

use std::fs;

use crate::support::{Receiver, World, wait_until};

#[test]
fn added_hooks_get_alarms_without_a_remount() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    volume.set(&["events.alarm_after_s=0"]);
    volume.probe_often();
    let mount = volume.mount();
    let receiver = Receiver::start();
    let add = |words: &[&str]| world.cairn(&[&["hooks", "add", &mount.text("")], words].concat());

    add(&["--webhook", &format!("{}/refused", receiver.url)]).fails(1, &["nothing was added"]);
    add(&["--", "false"]).fails(1, &["nothing was added"]);
    add(&["--", "no-such-program"]).fails(3, &["no-such-program"]);
    let webhook = format!("{}/secret-path", receiver.url);
    for _ in 0..2 {
        add(&["--webhook", &webhook]).ok();
    }
    add(&["--on", "backend_down", "--", "sh", "-c", "cat >>\"$0\"", &world.text("alarms")]).ok();

    let listed = volume.cairn(&["--json", "hooks", "ls"]).ok();
    assert_eq!(listed.json()["hooks"].as_array().unwrap().len(), 2);
    assert!(!listed.stdout.contains("secret-path"));

    fs::rename(world.path("b"), world.path("away")).unwrap();
    wait_until("both hooks have the alarm", || {
        receiver.count(&["POST /secret-path", "backend_down"]) > 0
            && fs::read_to_string(world.path("alarms")).unwrap().contains("backend_down")
    });
    fs::rename(world.path("away"), world.path("b")).unwrap();

    volume.cairn(&["hooks", "rm", "3"]).fails(3, &["no hook 3"]);
    volume.cairn(&["hooks", "rm", "1"]).ok();
    assert!(!fs::read_to_string(volume.dir.join("cairn.toml")).unwrap().contains("secret-path"));
}

#[test]
fn heartbeat_goes_on_while_idle_and_stops_while_the_check_fails() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let _mount = volume.mount();
    let receiver = Receiver::start();
    let url = format!("{}/beat", receiver.url);
    volume.cairn(&["hooks", "add", "--heartbeat", &url, "--every", "1s"]).ok();
    let beats = || receiver.count(&["GET /beat "]);
    wait_until("several heartbeats have arrived", || beats() >= 4);

    let target = world.text("usb");
    volume.cairn(&["schedule", "add", "usb", "backup", "--every", "1d", "--to", &target]).ok();
    wait_until("the first backup is made", || {
        volume.status()["backup_targets"][0]["last_good_backup"].is_object()
            && volume.cairn(&["schedule", "run", "usb"]).code == 0
    });
    fs::rename(&target, world.path("unplugged")).unwrap();
    volume.cairn(&["schedule", "run", "usb"]).fails(3, &[]);

    // One call may have been under way.
    let before = beats() + 1;
    let start = std::time::Instant::now();
    wait_until("four intervals have passed", || start.elapsed().as_secs() >= 4);
    assert!(beats() <= before);

    fs::rename(world.path("unplugged"), &target).unwrap();
    volume.cairn(&["schedule", "run", "usb"]).ok();
    wait_until("the heartbeat is back", || beats() > before);
}

#[test]
fn recovered_heartbeat_needs_trust() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let receiver = Receiver::start();
    let mount = volume.mount();
    volume.cairn(&["hooks", "add", "--heartbeat", &receiver.url]).ok();
    fs::write(mount.path("file"), "content").unwrap();
    mount.umount().ok();

    let (recovered, _) = world.recover("b", "recovered");
    let hooks = || recovered.cairn(&["--json", "hooks", "ls"]).ok().json()["hooks"].take();
    assert_eq!(hooks(), serde_json::json!([]));
    recovered.cairn(&["config", "confirm"]).ok();
    assert_eq!(hooks()[0]["on"][0], "heartbeat");
}
