//! Where `cairn export -o` puts an archive.

use std::fs;
use std::os::unix::fs::{FileTypeExt, lchown, symlink};

use crate::resources::full_disk::Disk;
use crate::support::World;

#[test]
fn export_follows_links_and_writes_through_pipes_and_devices() {
    let world = World::mountable();
    let mount = world.volume(&[], "min=1,target=1,max=1").mount();
    fs::write(mount.path("file"), "data").unwrap();
    world.cairn_ok(&["export", "mnt", "--plain", "-o", "plain.car"]);
    let archive = fs::read(world.path("plain.car")).unwrap();

    world.make_dir("usb");
    symlink("backup.car", world.path("usb/latest")).unwrap();
    symlink("usb/latest", world.path("link")).unwrap();
    let script = r#"
        mkfifo pipe; mknod device c 1 3; mknod full c 1 7
        cat pipe >piped & "$0" export mnt --plain -o pipe; wait
        "$0" export mnt --plain -o link; "$0" export mnt -o device
        "$0" export mnt --plain -o /dev/stdout | cat >through-stdout
        printf x >appended; "$0" export mnt --plain -o /dev/stdout >>appended"#;
    world.run_ok("sh", &["-ec", script, env!("CARGO_BIN_EXE_cairn")]);

    for name in ["usb/backup.car", "piped", "through-stdout"] {
        assert!(fs::read(world.path(name)).unwrap() == archive, "{name}");
    }
    assert!(fs::read(world.path("appended")).unwrap()[1..] == archive);
    let kind = |name| world.path(name).symlink_metadata().unwrap().file_type();
    assert!(kind("link").is_symlink() && kind("pipe").is_fifo() && kind("device").is_char_device());
    world.cairn(&["export", "mnt", "-o", "full"]).fails(1, &["No space left"]);

    // Another user's link or pipe must not redirect root's archive.
    fs::write(world.path("usb/backup.car"), "root's").unwrap();
    for name in ["link", "pipe"] {
        lchown(world.path(name), Some(1234), None).unwrap();
        world.cairn(&["export", "mnt", "-o", name]).fails(1, &["user 1234"]);
    }
    assert_eq!(fs::read(world.path("usb/backup.car")).unwrap(), b"root's");
}

#[test]
fn exported_archive_survives_a_power_cut() {
    let world = World::mountable();
    let disk = Disk::new(&world, "usb", 32);
    let mount = world.volume(&[], "min=1,target=1,max=1").mount();
    for text in ["first", "second"] {
        fs::write(mount.path("file"), text).unwrap();
        world.cairn_ok(&["export", "mnt", "-o", "usb/backup.car"]);
    }

    disk.cut_power();
    world.cairn_ok(&["car", "extract", "usb/backup.car", "--to", "out"]);
    assert_eq!(fs::read(world.path("out/file")).unwrap(), b"second");
}
