//! System calls on a real mount.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};

use crate::support::World;

#[test]
fn files_names_and_attributes_behave_like_posix() {
    let world = World::mountable();
    let mount = world.mount_new_volume(&["-o", "level=LOCAL_DURABILITY"]);
    let at = |name: &str| mount.path(name);
    fs::write(at("a"), b"hello").unwrap();
    File::options().append(true).open(at("a")).unwrap().write_all(b" world").unwrap();
    assert_eq!(fs::read(at("a")).unwrap(), b"hello world");
    File::options().write(true).open(at("a")).unwrap().set_len(5).unwrap();
    assert_eq!(fs::read(at("a")).unwrap(), b"hello");
    let taken = File::options().write(true).create_new(true).open(at("a")).unwrap_err();
    assert_eq!(taken.kind(), std::io::ErrorKind::AlreadyExists);
    drop(File::options().write(true).truncate(true).open(at("a")).unwrap());
    assert_eq!(fs::metadata(at("a")).unwrap().len(), 0);

    let file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(at("sparse"))
        .unwrap();
    file.write_all_at(b"end", 5_000_000).unwrap();

    let mut buffer = [1u8; 8];
    file.read_exact_at(&mut buffer, 1_000_000).unwrap();
    assert_eq!(buffer, [0; 8]);
    drop(file);

    // Change a few bytes in the middle of sealed content.
    let file = File::options().read(true).write(true).open(at("sparse")).unwrap();
    file.write_all_at(b"mid", 2_500_001).unwrap();
    file.sync_all().unwrap();
    drop(file);

    let bytes = fs::read(at("sparse")).unwrap();
    assert_eq!((&bytes[2_500_001..2_500_004], &bytes[5_000_000..]), (&b"mid"[..], &b"end"[..]));
    assert_eq!(bytes.iter().filter(|b| **b != 0).count(), 6);

    fs::hard_link(at("sparse"), at("other")).unwrap();
    assert_eq!(fs::metadata(at("other")).unwrap().nlink(), 2);
    fs::write(at("target"), b"old").unwrap();
    fs::write(at("source"), b"new").unwrap();
    fs::rename(at("source"), at("target")).unwrap();
    assert_eq!(fs::read(at("target")).unwrap(), b"new");
    assert!(!at("source").exists());
    fs::create_dir(at("dir")).unwrap();
    fs::create_dir(at("dir/inner")).unwrap();
    assert_eq!(fs::rename(at("dir"), at("dir/inner/dir")).unwrap_err().raw_os_error(), Some(22));
    let full = fs::remove_dir(at("dir")).unwrap_err();
    assert_eq!(full.kind(), std::io::ErrorKind::DirectoryNotEmpty);

    let mut open = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .open(at("gone"))
        .unwrap();
    open.write_all(b"still here").unwrap();
    fs::remove_file(at("gone")).unwrap();
    open.seek(SeekFrom::Start(0)).unwrap();
    let mut text = String::new();
    open.read_to_string(&mut text).unwrap();
    assert_eq!(text, "still here");
    drop(open);

    fs::set_permissions(at("a"), fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(fs::metadata(at("a")).unwrap().mode() & 0o7777, 0o640);
    world.run_ok("touch", &["-d", "2111-11-11T11:11:11.987654321Z", &mount.text("a")]);
    assert_eq!(fs::metadata(at("a")).unwrap().mtime_nsec(), 987_654_321);

    world.run_ok("setfattr", &["-n", "user.k", "-v", "v", &mount.text("a")]);
    assert!(world.run_ok("getfattr", &["-d", &mount.text("a")]).contains("user.k=\"v\""));
    // The path is relative because getfattr prints it, and the home's name contains "cairn".
    assert!(
        !world.run_ok("getfattr", &["-d", "-m", "-", "mnt/a"]).contains("cairn"),
        "virtual xattrs are not listed"
    );
    assert_ne!(
        world.run("setfattr", &["-n", "user.cairn.cid", "-v", "x", &mount.text("a")]).code,
        0
    );

    world.run_ok("fallocate", &["-p", "-o", "0", "-l", "8192", &mount.text("sparse")]);
    world.run_ok("df", &[mount.at.to_str().unwrap()]);
    mount.umount().ok();
}

#[test]
fn tree_survives_remount_and_runs_programs() {
    let world = World::mountable();
    world.make_sample_tree(&world.path("tree"));
    let mount = world.mount_new_volume(&[]);
    world.run_ok("cp", &["-a", &world.text("tree"), &mount.text("copy")]);
    world.assert_same_tree(&world.path("tree"), &mount.path("copy"));

    let repo = mount.text("repo");
    world.run_ok("git", &["-c", "init.defaultBranch=main", "init", "-q", &repo]);
    fs::write(mount.path("repo/file"), b"text").unwrap();
    world.run_ok("git", &["-C", &repo, "add", "file"]);
    world.run_ok(
        "git",
        &[
            "-C",
            &repo,
            "-c",
            "user.name=n",
            "-c",
            "user.email=e@example.org",
            "commit",
            "-qm",
            "one",
        ],
    );
    world.run_ok("git", &["-C", &repo, "fsck", "--strict"]);

    let program = "import mmap,sys\nf=open(sys.argv[1],'w+b')\nf.truncate(8192)\nm=mmap.mmap(f.fileno(),8192)\nm[4096:4101]=b'hello'\nm.flush()\nm.close()\nf.close()";
    world.run_ok("python3", &["-c", program, &mount.text("mapped")]);
    mount.umount().ok();
    let mount = world.folder("volume").mount();
    world.assert_same_tree(&world.path("tree"), &mount.path("copy"));
    assert_eq!(&fs::read(mount.path("mapped")).unwrap()[4096..4101], b"hello");
    world.run_ok("git", &["-C", &mount.text("repo"), "fsck", "--strict"]);
    mount.umount().ok();
}

#[test]
fn listing_is_complete_while_directory_is_emptied() {
    let world = World::mountable();
    let mount = world.folder("volume").mount_with(&["-o", "level=LOCAL_DURABILITY,wait_on=fsync"]);
    fs::create_dir(mount.path("d")).unwrap();
    for i in 0..2000 {
        fs::write(mount.path(&format!("d/{i}")), b"").unwrap();
    }

    let mut seen = std::collections::BTreeSet::new();
    for entry in fs::read_dir(mount.path("d")).unwrap() {
        let entry = entry.unwrap();
        assert!(seen.insert(entry.file_name()), "{:?} was listed twice", entry.file_name());
        fs::remove_file(entry.path()).unwrap();
    }
    assert_eq!(seen.len(), 2000);
    fs::remove_dir(mount.path("d")).unwrap();
    mount.umount().ok();
}
