//! Tests that user mistakes produce clear errors and lose no data.

use std::fs;

use crate::support::World;

#[test]
fn non_volume_folder_is_named_in_error() {
    let world = World::new();
    let message = world.cairn_fails(3, &["status", "--volume", &world.text("nothing")]);
    assert!(message.contains("is not a cairn volume; `cairn init"), "{message}");
}

#[test]
fn a_newer_volume_is_refused() {
    let world = World::new();
    world.cairn_ok(&["init", "--volume", &world.text("v")]);
    let path = world.path("v/volume.json");
    let text = fs::read_to_string(&path).unwrap().replace("\"format\": 3", "\"format\": 9");
    fs::write(&path, text).unwrap();
    let message = world.cairn_fails(1, &["status", "--volume", &world.text("v")]);
    assert!(message.contains("use a newer cairn"), "{message}");
}

#[test]
fn unknown_values_list_valid_choices() {
    let world = World::new();
    let volume = world.text("v");
    let message = world.cairn_fails(2, &["init", "--volume", &volume, "--backend", "gopher://x"]);
    let kinds = ["file:///path", "s3://", "ipfs://"];
    assert!(kinds.iter().all(|kind| message.contains(kind)), "{message}");

    let message =
        world.cairn_fails(2, &["init", "--volume", &volume, "--policy", "min=4,target=2"]);
    assert!(message.contains("min <= target <= max"), "{message}");

    world.cairn_ok(&["init", "--volume", &volume]);
    let config = world.path("v/cairn.toml");
    let text = fs::read_to_string(&config).unwrap().replace("threads = 4", "thread = 4");
    fs::write(&config, text).unwrap();
    let message = world.cairn_fails(2, &["config", "show", "--volume", &volume]);
    assert!(message.contains("did you mean `threads`?"), "{message}");
    assert_eq!(
        world.cairn_ok(&["config", "path", "--volume", &volume]).trim(),
        config.to_str().unwrap()
    );
}

#[test]
fn a_second_mount_is_refused_with_the_holders_pid() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&[]);
    fs::create_dir(world.path("other")).unwrap();
    let message =
        world.cairn_fails(5, &["mount", &world.text("other"), "--volume", &world.text("volume")]);
    let pid = fs::read_to_string(world.path("volume/lock")).unwrap();
    assert!(message.contains(&format!("process {}", pid.trim())), "{message}");
    mount.umount().ok();
}

#[test]
fn nested_locations_are_refused() {
    let world = World::mountable();
    fs::create_dir(world.path("mnt")).unwrap();
    std::os::unix::fs::symlink(world.path("mnt"), world.path("alias")).unwrap();
    let inside = world.text("alias/backend");
    let message = world.cairn_fails(
        2,
        &["mount", &world.text("mnt"), "--volume", &world.text("volume"), "--backend", &inside],
    );
    assert!(message.contains("lie inside each other"), "{message}");

    let message =
        world.cairn_fails(2, &["mount", &world.text("mnt"), "--volume", &world.text("mnt/volume")]);
    assert!(message.contains("lie inside each other"), "{message}");
}

#[test]
fn read_only_backend_is_reported_and_others_continue() {
    let world = World::mountable();
    let b = world.backend_url("b");
    let c = format!("{}&read_only=1", world.backend_url("c"));

    // Initialize the backend from a volume that has write access.
    world.cairn_ok(&[
        "init",
        "--volume",
        &world.text("first"),
        "--backend",
        &world.backend_url("c"),
    ]);

    let mount = world.folder("volume").mount_with(&["--backend", &b, "--backend", &c]);
    fs::write(mount.path("file"), b"x").unwrap();
    let status = world.folder("volume").status();
    assert_eq!(status["backends"][2]["state"], "read_only", "{status}");
    mount.umount().ok();
}

#[test]
fn on_degraded_fail_returns_error_and_keeps_data() {
    let world = World::mountable();
    let mount = world.folder("volume").mount_with(&["-o", "on_degraded=fail"]);
    let mut file = fs::File::create(mount.path("file")).unwrap();
    std::io::Write::write_all(&mut file, b"x").unwrap();
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(5));
    drop(file);
    assert_eq!(fs::read(mount.path("file")).unwrap(), b"x");
    mount.umount().ok();
}

#[test]
fn backends_and_policies_change_while_mounted() {
    let world = World::mountable();
    let b = world.backend_url("b");
    let mount = world.folder("volume").mount_with(&["--backend", &b]);
    fs::write(mount.path("file"), b"x").unwrap();
    world.cairn_ok(&["backend", "add", &world.backend_url("c"), "--volume", &world.text("volume")]);
    world.cairn_ok(&["sync", mount.at.to_str().unwrap()]);
    assert!(
        world.cairn_ok(&["backend", "list", "--volume", &world.text("volume")]).contains("\nc ")
    );
    assert!(
        world
            .cairn_ok(&["backend", "show", "c", "--volume", &world.text("volume")])
            .contains("domain:c")
    );
    assert!(world.cairn_ok(&["backend", "test", &world.backend_url("c")]).contains("range"));

    world.cairn_fails(3, &["backend", "show", "zebra", "--volume", &world.text("volume")]);
    world.cairn_ok(&["backend", "remove", "b", "--volume", &world.text("volume")]);
    world.cairn_ok(&["policy", "set", "min=1,target=2", &mount.text("file")]);
    assert!(world.cairn_ok(&["policy", "show", &mount.text("file")]).contains("target=2"));
    assert!(
        world
            .cairn_ok(&["stats", "--volume", &world.text("volume")])
            .contains("cairn_fuse_requests")
    );

    world.cairn_ok(&["checkpoint", "--now", "--volume", &world.text("volume")]);
    mount.umount().ok();
}

#[test]
fn completions_and_man_pages_are_generated() {
    let world = World::new();
    assert!(world.cairn_ok(&["completions", "bash"]).contains("cairn"));
    world.cairn_ok(&["man", &world.text("man")]);
    assert!(fs::read_to_string(world.path("man/cairn-mount.1")).unwrap().contains("MOUNTPOINT"));
}
