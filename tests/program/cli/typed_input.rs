//! Tests that backend paths, policies and settings mean what the user typed.

use std::fs;

use rustix::fs::{XattrFlags, setxattr};
use rustix::io::Errno;

use crate::support::World;

#[test]
fn typed_values_reach_a_mounted_volume() {
    let world = World::mountable();
    let volume = world.volume(&[], "Min = 1; Target = 2");
    let mount = volume.mount();

    volume.cairn(&["backend", "add", " ~/home-disk?Domain=z"]).ok();
    assert!(world.path("home-disk/blocks").is_dir() && !world.path(" ~").exists());
    volume
        .cairn(&["backend", "add", &world.text("not/mounted/cairn")])
        .fails(2, &["mount the disk"]);
    assert!(!world.path("not").exists());

    volume.set(&["replication.grace_s=1h", "capacity.alarm_bytes=1.5 TB", "log.level=Warning"]);
    volume.cairn(&["config", "set", "log.level=loud"]).fails(2, &["not a log level"]);
    let saved = fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    for text in ["grace_s = 3600", "= \"1500GB\"", "level = \"warn\"", "home-disk?domain=z"] {
        assert!(saved.contains(text), "{text}: {saved}");
    }

    fs::create_dir_all(mount.path("a/b")).unwrap();
    let set = |text: &str| {
        setxattr(mount.path("a"), "user.cairn.policy", text.as_bytes(), XattrFlags::empty())
    };
    set("Target = 4; Max = 7\n").unwrap();
    assert_eq!(set("max=5,max=6"), Err(Errno::INVAL));
    let inherited = world.cairn_ok(&["policy", "show", &mount.text("a/b")]);
    assert!(inherited.contains("min=1,target=4,max=7"), "{inherited}");
    volume.cairn(&["policy", "set", "min=1,min=2"]).fails(2, &["set twice"]);
    volume.cairn(&["policy", "set", "min=4"]).fails(2, &["write min=4,target=4"]);
}
