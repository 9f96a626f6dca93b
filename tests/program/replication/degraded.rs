//! Tests that all interfaces report the same documented states when too few backends are reachable.

use std::fs::{self, File};

use rustix::io::Errno;

use crate::support::{Mount, Volume, World, wait_until};

/// Runs `cairn sync` on a path and returns its exit code and result.
fn synced(mount: &Mount<'_>, name: &str) -> (i32, String) {
    let said = mount.world.cairn(&["--json", "sync", &mount.text(name)]);
    (said.code, said.json()["result"].as_str().unwrap().to_owned())
}

/// Waits until `cairn info`, `cairn pin status` and the xattr all report the wanted pin state and
/// status.
fn state_of(mount: &Mount<'_>, name: &str, wanted: &[&str]) {
    let path = mount.text(name);
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    wait_until(&format!("{name} is {wanted:?} wherever it is asked"), || {
        let info = mount.world.cairn(&["--json", "info", &path]).ok().json();
        let pins = mount.world.cairn(&["--json", "pin", "status", &path]).ok().json();
        let pin = &pins["pins"][0];
        let mut value = vec![0; 256];
        let len = rustix::fs::getxattr(&path, "user.cairn.state", &mut value[..]).unwrap();
        let said = String::from_utf8_lossy(&value[..len]).into_owned();
        let state = text(&info["pin"]);
        let status = text(&info["status"]);
        (text(&pin["pin"]), text(&pin["status"])) == (state.clone(), status.clone())
            && said == format!("clean {state} {status}")
            && wanted == [state, status]
    });
}

fn until_state(volume: &Volume<'_>, wanted: &str) {
    wait_until(&format!("the volume is {wanted}"), || volume.status()["state"] == wanted);
}

#[test]
fn degraded_state_is_consistent_across_interfaces() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], "min=2,target=3,max=3,on_degraded=queue");
    volume.probe_often();
    let mount = volume.mount();
    let moves = |id: &str, away: bool| {
        let here = world.path(id);
        let there = world.path(&format!("{id}.away"));
        let (from, to) = if away { (here, there) } else { (there, here) };
        fs::rename(from, to).unwrap();
        let wanted = if away { "down" } else { "up" };
        wait_until(&format!("{id} is {wanted}"), || {
            let status = volume.status();
            let all = status["backends"].as_array().unwrap();
            all.iter().any(|backend| backend["id"] == id && backend["state"] == wanted)
        });
    };

    for strict in ["strict", "strict/before"] {
        fs::create_dir(mount.path(strict)).unwrap();
    }

    let strict = mount.text("strict");
    world.cairn(&["policy", "set", "on_degraded=fail", &strict]).ok();
    assert_eq!(synced(&mount, "strict"), (0, "TARGET_ACHIEVED".into()));

    // Leave only the local disk.
    moves("b", true);
    moves("c", true);
    fs::write(mount.path("file"), b"acknowledged").unwrap();
    File::open(mount.path("file")).unwrap().sync_all().unwrap();
    assert_eq!(synced(&mount, "file"), (4, "NO_REPLICATION".into()));
    state_of(&mount, "file", &["below_min", "FAILED"]);
    until_state(&volume, "at_risk");

    // Metadata-only changes are equally at risk.
    fs::create_dir(mount.path("names")).unwrap();
    File::open(mount.path("names")).unwrap().sync_all().unwrap();
    assert_eq!(synced(&mount, "names"), (4, "NO_REPLICATION".into()));
    fs::rename(mount.path("strict/before"), mount.path("strict/after")).unwrap();
    let refused = File::open(&strict).unwrap().sync_all().unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(Errno::IO.raw_os_error()));

    // One backend is enough for the quorum, but not for the target.
    moves("b", false);
    wait_until("the file reaches its quorum", || {
        synced(&mount, "file") == (0, "QUORUM_ACHIEVED".into())
    });
    state_of(&mount, "file", &["below_target", "PARTIAL"]);
    until_state(&volume, "degraded");
    assert_eq!(synced(&mount, "names"), (0, "QUORUM_ACHIEVED".into()));
    File::open(&strict).unwrap().sync_all().unwrap();

    moves("c", false);
    wait_until("the file reaches its target", || {
        synced(&mount, "file") == (0, "TARGET_ACHIEVED".into())
    });
    state_of(&mount, "file", &["at_target", "COMPLETE"]);
    until_state(&volume, "ok");
    mount.umount().ok();
}
