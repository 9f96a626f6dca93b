//! Tests `cairn backup mount`.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::PathBuf;

use super::{Site, assert_same, flip_middle_byte};
use crate::support::{Proxy, Random, S3Server, World, detach, wait_until};

/// The backups of a target, mounted at `backups`.
struct View(PathBuf);

impl View {
    fn new(world: &World, options: &[&str]) -> Self {
        world.cairn_ok(&[&["backup", "mount", "backups"], options].concat());
        Self(world.path("backups"))
    }

    /// Returns the directories of the backups, oldest first.
    fn backups(&self) -> Vec<PathBuf> {
        let mut paths: Vec<_> =
            fs::read_dir(&self.0).unwrap().map(|it| it.unwrap().path()).collect();
        paths.retain(|path| !path.is_symlink());
        paths.sort();
        paths
    }
}

impl Drop for View {
    fn drop(&mut self) {
        detach(&self.0);
    }
}

#[test]
fn every_backup_is_shown_as_it_was_saved_without_a_volume() {
    for options in [["--compress", "zstd"], ["--compress", "gzip"], ["--compress", "none"]] {
        let world = World::mountable();
        let mut site = Site::new(&world);
        world.make_identity("key");
        site.keys = vec!["--identity".into(), "key".into()];
        world.make_sample_tree(&site.tree());
        site.create(&options);
        world.run_ok("cp", &["-a", &site.mount.text("tree"), "first"]);
        site.write("sub/file-7", b"changed");
        site.create(&options);
        world.run_ok("cp", &["-a", &site.mount.text("tree"), "second"]);
        site.create(&["--exclude", "sub"]);
        site.backup(&["create", &site.mount.text("tree/sub")]).ok();
        site.mount.umount().ok();
        fs::remove_dir_all(world.path("volume")).unwrap();

        world.cairn(&["backup", "mount", "--from", "target", "backups"]).fails(2, &["--identity"]);
        let view = View::new(&world, &["--from", "target", "--identity", "key"]);
        assert_eq!(view.backups().len(), 4);
        assert_same(&world.path("first"), &view.backups()[0]);
        assert_same(&world.path("second"), &view.0.join("latest/"));

        let written = fs::write(view.0.join("latest/empty"), "new");
        assert_eq!(written.unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
        world.cairn_ok(&["umount", "backups"]);
        assert!(view.backups().is_empty());
    }
}

#[test]
fn backups_of_format_1_are_shown() {
    let world = World::mountable();
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/golden/backup-1");
    world.run_ok("cp", &["-r", golden, "golden"]);
    let from = ["--from", "golden/backups", "--identity", "golden/test-only.key"];
    world.cairn_ok(&[&["backup", "restore", "--to", "out"], &from[..]].concat());
    let view = View::new(&world, &from);
    assert_same(&world.path("out"), &view.0.join("latest/"));
}

#[test]
fn other_users_cannot_enter() {
    let world = World::mountable();
    if !rustix::process::geteuid().is_root() {
        crate::support::cannot_run("only root can act as another user");
    }
    fs::set_permissions(world.path(""), fs::Permissions::from_mode(0o755)).unwrap();
    let site = Site::new(&world);
    site.write("file", b"content");
    site.create(&[]);

    let _view = View::new(&world, &["--volume", "volume"]);
    let as_nobody = ["--reuid=65534", "--regid=65534", "--clear-groups"];
    let read = [&as_nobody[..], &["cat", "backups/latest/file"]].concat();
    world.run("setpriv", &read).fails(1, &["Permission denied"]);
}

#[test]
fn only_what_is_read_is_downloaded() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let proxy = Proxy::counting(server.port());
    let mut site = Site::new(&world);
    world.make_identity("key");
    site.target = server.url("backups", "");
    let large = Random::new(1).bytes(40 << 20);
    site.write("large", &large);
    site.write("small", b"content");
    site.create(&["--identity", "key"]);

    let url = server.url_by(proxy.port(), "backups", "");
    let traffic = proxy.measure(|| {
        let view = View::new(&world, &["--from", &url, "--identity", "key"]);
        assert_eq!(fs::read(view.0.join("latest/small")).unwrap(), b"content");
        let mut bytes = [0; 100];
        let file = fs::File::open(view.0.join("latest/large")).unwrap();
        file.read_exact_at(&mut bytes, 25 << 20).unwrap();
        assert_eq!(bytes, large[25 << 20..][..100]);
    });
    assert!(traffic.down < 10 << 20, "{traffic:?}");
}

#[test]
fn damage_fails_only_the_reads_that_meet_it() {
    let world = World::mountable();
    let site = Site::new(&world);
    site.write("damaged", &Random::new(1).bytes(3 << 20));
    site.create(&[]);
    flip_middle_byte(&site.objects("parts", "data")[0]);
    site.write("whole", b"content");
    site.create(&[]);

    let view = View::new(&world, &["--from", "target"]);
    let error = fs::read(view.0.join("latest/damaged")).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
    assert_eq!(fs::read(view.0.join("latest/whole")).unwrap(), b"content");
    wait_until("the volume knows of the damage", || {
        world.folder("volume").conditions().contains(&"backup_damaged".to_owned())
    });
}

#[test]
fn mount_holds_up_no_prune_and_follows_the_blocks() {
    let world = World::mountable();
    let site = Site::new(&world);
    let kept = Random::new(1).bytes(2 << 20);
    site.write("kept", &kept);
    site.write("removed", &Random::new(2).bytes(2 << 20));
    site.create(&[]);
    fs::remove_file(site.tree().join("removed")).unwrap();
    site.create(&[]);

    let view = View::new(&world, &["--from", "target"]);
    assert_ne!(site.run(&["prune", "--keep-last", "1"]).ok().json()["rewritten_parts"], 0);
    assert!(fs::read(view.0.join("latest/kept")).unwrap() == kept);
}
