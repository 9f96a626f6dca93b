//! Tests that the summary and the exit code of a recovery are true, and that it resumes.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt};

use crate::support::{Random, World, run};

#[test]
fn file_with_a_missing_leaf_is_not_readable() {
    let Some(world) = World::mountable("summary::leaf") else { return };
    let volume = world.volume(&["b"], "min=2,target=2");
    let mount = volume.mount();
    let data = Random::new(1).bytes(3 << 20);
    fs::write(mount.path("large"), &data).unwrap();
    mount.try_write(1).unwrap();
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    let leaf = cairnfs::types::cid::of_raw(&data[1 << 20..2 << 20]).to_string();
    assert_ne!(world.run_ok("find", &["b", "-name", &leaf, "-print", "-delete"]), "");
    let recovered = world.folder("recovered");
    let from = world.backend_url("b");
    let words = ["/large", "readable files: 1 of 2", "can be mounted"];
    recovered.cairn(&["recover", "--from", &from]).fails(6, &words);
    assert!(recovered.conditions().contains(&"unreadable_files".to_owned()));
}

#[test]
fn damage_inside_the_journal_is_no_success() {
    let Some(world) = World::mountable("summary::journal") else { return };
    let volume = world.volume(&["b"], "min=2,target=2");
    volume.set(&["commit.replicate_open_s=3600", "checkpoint.delta_interval_s=3600"]);
    let mount = volume.mount();
    let mut file = File::create(mount.path("ledger")).unwrap();
    let entry = |number| Random::new(number).bytes(2000);
    for number in 0..12 {
        file.write_all(&entry(number)).and_then(|()| file.sync_all()).unwrap();
    }
    mount.kill();
    let mut damaged = 0;
    for segment in fs::read_dir(world.path("b/journal")).unwrap() {
        let path = segment.unwrap().path();
        let (bytes, wanted) = (fs::read(&path).unwrap(), entry(9));
        if let Some(at) = bytes.windows(wanted.len()).position(|window| window == wanted) {
            let file = File::options().write(true).open(&path).unwrap();
            file.write_all_at(&[!bytes[at]], at as u64).unwrap();
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);
    let words = ["recover", "--from", &world.backend_url("b")];
    world.folder("recovered").cairn(&words).fails(6, &["the journal is damaged", "/ledger"]);
}

#[test]
fn interrupted_recovery_keeps_its_downloads() {
    let Some(world) = World::mountable("summary::resume") else { return };
    let mount = world.volume(&["b"], "min=2,target=2").mount();
    mount.try_write(1).unwrap();
    mount.umount().ok();
    let words = ["recover", "--from", &world.backend_url("b"), "--volume", "recovered"];
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(words).env("CAIRN_CRASH_AT", "recover.loaded");
    assert_ne!(run(command, crate::support::PATIENCE).code, 0);
    let table = world.run_ok("find", &["recovered", "-name", "inodes.parquet"]);
    world.run_ok("touch", &["-d", "@1", table.trim()]);
    world.cairn(&words).ok();
    assert_eq!(fs::metadata(world.path(table.trim())).unwrap().mtime(), 1);
    world.folder("recovered").mount().assert_files(&[1]);
}
