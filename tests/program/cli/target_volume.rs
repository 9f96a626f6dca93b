//! Tests that every command finds its volume in the same ways, and accepts values as people type
//! them.

use std::fs;

use crate::support::{PATIENCE, Run, World, run};

/// Runs a command line in a directory of the world.
fn cairn_in(world: &World, dir: &str, line: &str) -> Run {
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(line.split(' ')).current_dir(world.path(dir));
    run(command, PATIENCE)
}

#[test]
fn commands_take_a_volume_or_a_mount() {
    let world = World::mountable();
    let volume = world.volume(&["b"], "min=1,target=2");
    let mount = volume.mount();
    fs::create_dir(mount.path("dir")).unwrap();
    fs::write(mount.path("dir/file"), b"text").unwrap();
    std::os::unix::fs::symlink("mnt", world.path("link")).unwrap();
    let cairn = |line: &str| cairn_in(&world, "", line);

    for verb in [
        "status",
        "stats",
        "backend ls",
        "backend show b",
        "config show",
        "config path",
        "config set replication.grace_s=1h",
        "policy list",
        "pin list",
        "quota list",
        "token list",
        "snapshot list",
        "simulate-loss b",
    ] {
        for form in ["mnt", "volume", "--volume ~/mnt/dir", "mnt --volume link"] {
            cairn(&format!("{verb} {form}")).ok();
        }
        cairn(&format!("--volume mnt {verb}")).ok();
        cairn_in(&world, "mnt/dir", verb).ok();
    }

    cairn("quota set mnt --size 1.5TiB --inodes 1,000,000").ok();
    world.cairn(&["policy", "set", "Level=quorum, min = 2", "mnt"]).ok();
    cairn("events mnt --since 2026-01-31").ok();
    cairn("token create ann mnt --role Admin --lasts 1.5D").ok();
    cairn("quota rm mnt").ok();
    assert!(cairn("version").ok().stdout.starts_with("cairn "));

    cairn("status").fails(3, &["--volume DIR", "these are mounted"]);
    cairn("init other").ok();
    for line in ["status mnt", "stats mnt", "info mnt/dir/file", "quota ls mnt", "umount mnt"] {
        cairn(&format!("{line} --volume other")).fails(2, &["--volume names"]);
    }
    let mut with_variable = world.command(env!("CARGO_BIN_EXE_cairn"));
    with_variable.args(["config", "path"]).current_dir(&mount.at).env("CAIRN_VOLUME", "~/other");
    assert!(run(with_variable, PATIENCE).ok().stdout.contains("/other/"));

    let created = cairn("--json snapshot create mnt").ok().json();
    assert!(created["name"] != "mnt" && created["files"] == 1, "{created}");
    assert_eq!(cairn("--json snapshot create part mnt/dir").ok().json()["path"], "/dir");
    cairn("init").ok();
    cairn("snapshot create mnt").fails(2, &["name or a volume"]);

    cairn("unmount volume --timeout 60s").ok();
    mount.forget();
    for line in [
        "info /dir/file",
        "cid dir/file",
        "export /dir -o dir.car",
        "import dir.car /imported",
        "snapshot restore part --to /restored",
        "quota set /restored --size 1GiB",
        "policy explain /imported/file",
    ] {
        cairn(&format!("{line} --volume volume")).ok();
    }
}
