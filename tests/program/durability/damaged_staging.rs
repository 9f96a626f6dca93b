//! The local disk damages synced data that has not been committed yet.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::process::{Child, Stdio};

use crate::support::{Mount, Random, Volume, World, wait_until};

const DAMAGED_AT: usize = 70_000;

fn ledger() -> Vec<u8> {
    Random::new(1).bytes(1_200_000)
}

/// Syncs the file `ledger`, in parts that the journal takes even on a slow line. It stays open
/// until the input of the returned process ends. Here, each command would close its descriptor.
///
/// There are more parts than a staged record logs, so only the staging file has the early ones.
fn sync_open_ledger(world: &World) -> Child {
    fs::write(world.path("source"), ledger()).unwrap();
    let script = "import os,sys\nf=os.open('mnt/ledger', os.O_WRONLY|os.O_CREAT)\n\
                  source=open('source', 'rb')\n\
                  os.write(f, source.read(30000)); os.fsync(f)\n\
                  while part := source.read(15000): os.write(f, part); os.fsync(f)\n\
                  open('synced', 'w'); sys.stdin.read()";
    let writer = world.command("python3").args(["-c", script]).stdin(Stdio::piped()).spawn();
    wait_until("the file is synced", || world.path("synced").exists());
    writer.unwrap()
}

fn staging_file(volume: &Volume<'_>) -> PathBuf {
    fs::read_dir(volume.dir.join("store/staging")).unwrap().next().unwrap().unwrap().path()
}

fn damage_staging_file(volume: &Volume<'_>) {
    let path = staging_file(volume);
    assert!(fs::read(&path).unwrap() == ledger(), "some of the file has been committed");
    let staged = File::options().write(true).open(path).unwrap();
    staged.write_all_at(b"damage", DAMAGED_AT as u64).unwrap();
}

/// Returns whether the page at `offset` can be read past the kernel's cache. Wrong bytes panic.
fn is_readable(mount: &Mount<'_>, offset: usize) -> bool {
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(mount.path("ledger"));
    let start = offset / 4096 * 4096;
    let mut page = [0; 4096];
    let is_read = file.unwrap().read_exact_at(&mut page, start as u64).is_ok();
    assert!(!is_read || page == ledger()[start..start + 4096], "wrong bytes at {offset}");
    is_read
}

fn await_event(volume: &Volume<'_>, kind: &str) {
    wait_until(kind, || volume.cairn(&["events", "--kind", kind]).ok().stdout.contains("ledger"));
}

fn volume_without_commits<'w>(world: &'w World, backends: &[&str], policy: &str) -> Volume<'w> {
    let volume = world.volume(backends, policy);
    volume.set(&["commit.replicate_open_s=3600", "restore_points.interval_s=0"]);
    volume
}

#[test]
fn damage_is_repaired_from_the_journal() {
    for is_found_by_a_read in [true, false] {
        let world = World::mountable();
        let volume = volume_without_commits(&world, &["b"], "min=2,target=2");
        let mount = volume.mount();
        let mut writer = sync_open_ledger(&world);
        damage_staging_file(&volume);

        if is_found_by_a_read {
            wait_until("the page is repaired", || is_readable(&mount, DAMAGED_AT));
        }
        writer.wait().unwrap();
        await_event(&volume, "copy_repaired");
        assert!(is_readable(&mount, DAMAGED_AT));

        volume.cairn(&["sync"]).ok();
        mount.umount().ok();
        let (mount, _) = world.recover("b", "recovered").0.mount_apart(&[]);
        assert!(fs::read(mount.path("ledger")).unwrap() == ledger());
    }
}

#[test]
fn damage_without_a_journal_is_unreadable_until_overwritten() {
    for is_found_after_a_crash in [true, false] {
        let world = World::mountable();
        let volume = volume_without_commits(&world, &[], "min=1,target=1,level=LOCAL_DURABILITY");
        let mut mount = volume.mount();
        let mut writer = sync_open_ledger(&world);
        damage_staging_file(&volume);
        if is_found_after_a_crash {
            mount.kill();
            writer.wait().unwrap();
            mount = volume.mount();
        }

        assert!(!is_readable(&mount, DAMAGED_AT) && is_readable(&mount, 0));
        await_event(&volume, "copy_corrupt");
        assert!(volume.conditions().contains(&"unreadable_files".to_owned()));
        writer.wait().unwrap();

        // The damage is not forgotten.
        world.cairn(&["umount", &world.text("mnt"), "--force"]).may_fail();
        mount.forget();
        let mount = volume.mount();
        assert!(!is_readable(&mount, DAMAGED_AT) && is_readable(&mount, 0));

        // Each failed commit is reported once, to the next write.
        let file = File::options().write(true).open(mount.path("ledger")).unwrap();
        let chunk = &ledger()[65_536..131_072];
        wait_until("the range is overwritten and synced", || {
            file.write_all_at(chunk, 65_536).and_then(|()| file.sync_all()).is_ok()
        });
        drop(file);
        assert!(fs::read(mount.path("ledger")).unwrap() == ledger());
        assert!(!volume.conditions().contains(&"unreadable_files".to_owned()));
    }
}

#[test]
fn missing_staging_file_is_unreadable_until_removed() {
    let world = World::mountable();
    let volume = volume_without_commits(&world, &[], "min=1,target=1,level=LOCAL_DURABILITY");
    let mount = volume.mount();
    let mut writer = sync_open_ledger(&world);
    mount.kill();
    writer.wait().unwrap();
    fs::remove_file(staging_file(&volume)).unwrap();

    // Only the commands that concern the file fail.
    volume.cairn(&["backend", "list"]).ok();
    volume.cairn(&["fsck"]).fails(6, &["/ledger has damaged uncommitted data"]);

    let mount = volume.mount();
    assert_eq!(fs::metadata(mount.path("ledger")).unwrap().len(), ledger().len() as u64);
    assert!(!is_readable(&mount, 0));
    await_event(&volume, "copy_corrupt");
    assert!(volume.conditions().contains(&"unreadable_files".to_owned()));

    fs::remove_file(mount.path("ledger")).unwrap();
    wait_until("the damage is gone", || {
        !volume.conditions().contains(&"unreadable_files".to_owned())
    });
}

#[test]
fn journal_without_the_last_sync_repairs_only_the_rest() {
    let world = World::mountable();
    let volume = volume_without_commits(&world, &["b"], "min=2,target=2");
    let mount = volume.mount();
    let mut writer = sync_open_ledger(&world);
    mount.kill();
    writer.wait().unwrap();
    fs::remove_file(staging_file(&volume)).unwrap();

    // The backend has missed the last record, as in an outage.
    let last_bytes = ledger().split_off(ledger().len() - 100);
    for segment in world.run_ok("find", &["b/journal", "-type", "f"]).lines() {
        let bytes = fs::read(world.path(segment)).unwrap();
        if let Some(position) = bytes.windows(100).position(|window| window == last_bytes) {
            fs::write(world.path(segment), &bytes[..position]).unwrap();
        }
    }

    let mount = volume.mount();
    let last_chunk_in_journal = 16 * 65_536;
    wait_until("the rest is repaired", || is_readable(&mount, last_chunk_in_journal));
    assert!(is_readable(&mount, 0));
    assert_eq!(fs::metadata(mount.path("ledger")).unwrap().len(), ledger().len() as u64);
    assert!(!is_readable(&mount, ledger().len() - 10_000));
    assert!(volume.conditions().contains(&"unreadable_files".to_owned()));

    // A recovery lacks a write that was acknowledged.
    world.cairn(&["umount", &world.text("mnt"), "--force"]).ok();
    mount.forget();
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &world.backend_url("b")]).fails(6, &["/ledger"]);
}

#[test]
fn read_only_mount_shows_what_was_synced_before_a_crash() {
    let world = World::mountable();
    let volume = volume_without_commits(&world, &[], "min=1,target=1,level=LOCAL_DURABILITY");
    let mount = volume.mount();
    let mut writer = sync_open_ledger(&world);
    mount.kill();
    writer.wait().unwrap();

    let mount = volume.mount_with(&["--read-only"]);
    assert!(fs::read(mount.path("ledger")).unwrap() == ledger());
    mount.umount().ok();
}
