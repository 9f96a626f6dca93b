//! Tests the check that a recovery could start from each backend.

use std::fs;

use crate::support::{Proxy, S3Server, Volume, World, wait_until, write_files};

fn passed(volume: &Volume<'_>) -> bool {
    volume.status()["safety"]["backends"][0]["recovery_checked"].is_string()
}

#[test]
fn damaged_pack_head_is_rewritten() {
    let world = World::mountable();
    let volume = world.volume_on(&[world.archives_url("car", "b")], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["gc", "--run"]).ok();
    assert!(passed(&volume));
    assert!(volume.cairn(&["status"]).ok().stdout.contains("last check passed"));

    fs::write(world.path("b/packs/head"), "damaged\n").unwrap();
    volume.cairn(&["heal"]).ok();
    mount.kill();
    world.recover("b", "recovered").0.mount_apart(&["--read-only"]).0.assert_files(&[1]);
}

#[test]
fn lost_checkpoint_files_are_uploaded_again() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["checkpoint", "--now"]).ok();
    world.remove_second_copies("b");
    let delete = "grep -rla ^PAR1 b/blocks | xargs rm -v";
    assert_ne!(world.run_ok("sh", &["-c", delete]), "");

    volume.cairn(&["heal"]).ok();
    mount.kill();
    world.recover("b", "recovered").0.mount_apart(&["--read-only"]).0.assert_files(&[1]);
}

#[test]
fn fault_that_cannot_be_repaired_is_not_ok() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();

    let line = r#"{"format":99}"#;
    let digest = world.run_ok("sh", &["-c", &format!("printf %s '{line}' | sha256sum")]);
    let head = world.path("b/packs/head");
    let intact = fs::read(&head).unwrap();
    let newer = format!("{line}\n{}\n", &digest[..64]);
    fs::write(&head, &newer).unwrap();
    volume.cairn(&["heal"]).may_fail();
    assert!(volume.conditions().contains(&"recovery_check_failed".to_owned()));
    assert_eq!(fs::read_to_string(&head).unwrap(), newer);

    fs::write(&head, intact).unwrap();
    wait_until("the check passes again", || {
        passed(&volume) && !volume.conditions().contains(&"recovery_check_failed".to_owned())
    });
}

#[test]
fn ok_means_that_a_new_backend_has_a_checkpoint() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();

    // The policy is met without this backend, whose checkpoint takes several seconds.
    let slow = format!("{}&requests=2", world.backend_url("new"));
    volume.cairn(&["backend", "add", &slow]).ok();
    wait_until("the state is ok", || volume.status()["state"] == "ok");
    mount.kill();
    world.recover("new", "recovered").0.mount_apart(&["--read-only"]).0.assert_files(&[1]);
}

#[test]
fn cost_does_not_grow_with_the_packs() {
    let world = World::mountable();
    let s3 = S3Server::start(&world);
    let proxy = Proxy::counting(s3.port());
    let volume = world.volume_on(&[s3.url_by(proxy.port(), "p", "")], "min=2,target=2");
    let mount = volume.mount();
    for number in 0..40 {
        write_files(&mount.at, number..number + 1);
        volume.cairn(&["sync"]).ok();
    }

    mount.umount().ok();
    let packs = s3.objects("p/packs").len() as u64;
    let reads = || proxy.methods().get("GET").copied().unwrap_or(0);

    // The first command saves the volume's own index of the packs.
    volume.cairn(&["heal"]).ok();
    let before = reads();
    volume.cairn(&["checkpoint", "--now"]).ok();
    let plain = reads() - before;
    volume.cairn(&["heal"]).ok();
    let with_check = reads() - before - plain;
    assert!(passed(&volume) && packs >= 40);
    assert!(with_check < plain + 30, "{with_check} reads against {plain}, for {packs} packs");
}

#[test]
fn check_that_never_finishes_is_not_ok() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    mount.umount().ok();
    let has_failed = || volume.conditions().contains(&"recovery_check_failed".to_owned());

    // The check needs a temporary folder.
    let heal = ["TMPDIR=missing", env!("CARGO_BIN_EXE_cairn"), "heal", "--volume", "volume"];
    for _ in 0..3 {
        assert!(!has_failed());
        world.run_ok("env", &heal);
    }
    assert!(has_failed());
    volume.cairn(&["heal"]).ok();
    assert!(passed(&volume) && !has_failed());
}
