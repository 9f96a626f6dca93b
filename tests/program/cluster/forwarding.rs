//! `-o writes=forward`: what programs on different nodes see of each other.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{
    FlockOperation, OFlags, XattrFlags, fcntl_lock, fcntl_setfl, fgetxattr, fsetxattr, getxattr,
};

use super::site::{Site, assert_read_only, await_file, write_synced};
use crate::support::{Mount, Random, World, wait_until};

pub const NAMES: [&str; 3] = ["a", "b", "c"];

pub fn mount<'w>(site: &Site<'w>, node: &str) -> Mount<'w> {
    let store = site.world.text(&format!("{node}.store"));
    site.world
        .folder(node)
        .mount_apart(&["--cluster", &site.url(node), "--store", &store, "-o", "writes=forward"])
        .0
}

pub fn three<'w>(site: &Site<'w>) -> [Mount<'w>; 3] {
    let mounts = NAMES.map(|node| mount(site, node));
    site.await_stores("a", &["in_sync"; 3]);
    for mount in &mounts {
        wait_until("the node writes", || fs::write(mount.path("ready"), "").is_ok());
    }
    mounts
}

pub fn open(mount: &Mount<'_>, name: &str) -> File {
    File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(mount.path(name))
        .unwrap()
}

#[track_caller]
fn assert_errno<T: std::fmt::Debug>(result: io::Result<T>, errno: i32) {
    assert_eq!(result.unwrap_err().raw_os_error(), Some(errno));
}

#[test]
fn open_sees_what_another_node_has_closed() {
    let world = World::mountable();
    let site = Site::start(&world);
    let mounts = three(&site);
    let mut random = Random::new(1);
    for round in 0..12 {
        let writer = &mounts[round % 3];
        let data = random.bytes([10, 10, 5000, 3 << 20][round % 4]);
        let name = if round < 6 { "file" } else { "new" };
        fs::write(writer.path(name), &data).unwrap();
        fs::rename(writer.path(name), writer.path("file")).unwrap();
        assert!(
            mounts.iter().all(|reader| fs::read(reader.path("file")).unwrap() == data),
            "{round}"
        );
    }

    let [a, b, c] = &mounts;
    let unlinked = open(b, "unlinked");
    fs::remove_file(c.path("unlinked")).unwrap();
    (&unlinked).write_all(b"kept").unwrap();
    assert_eq!(unlinked.read_at(&mut [0; 9], 0).unwrap(), 4);

    fs::write(a.path("pieces"), "abcdef").unwrap();
    let pieces = File::open(b.path("pieces")).unwrap();
    let next = || {
        let mut byte = [0];
        (&pieces).read_exact(&mut byte).unwrap();
        byte[0]
    };
    assert_eq!([next(), next(), next()], *b"abc");
    open(b, "pieces").write_all_at(b"D", 3).unwrap();
    assert_eq!([next(), next()], *b"De");
    open(c, "pieces").write_all_at(b"F", 5).unwrap();
    pieces.lock_shared().unwrap();
    assert_eq!(next(), b'F');
    assert_eq!(pieces.metadata().unwrap().blksize(), 128 << 10);

    let tagged = open(b, "tagged");
    let tag = || getxattr(c.path("tagged"), "user.tag", &mut [0; 9]);
    assert_eq!(tag(), Err(rustix::io::Errno::NODATA));
    fsetxattr(&tagged, "user.tag", b"new", XattrFlags::empty()).unwrap();
    assert_eq!([fgetxattr(&tagged, "user.tag", &mut [0; 9]), tag()], [Ok(3); 2]);

    for name in ["old", "new"] {
        fs::create_dir(b.path("dir")).unwrap();
        fs::write(b.path("dir").join(name), name).unwrap();
        assert_eq!(fs::read_to_string(c.path("dir").join(name)).unwrap(), name);
        assert_errno(fs::remove_dir(c.path("dir")), libc::ENOTEMPTY);
        fs::remove_dir_all(a.path("dir")).unwrap();
    }

    let mut log = open(c, "log");
    log.write_all(b"synced").and_then(|()| log.sync_all()).unwrap();
    site.cairn("a", &["snapshot", "create", "cut"]).ok();
    assert_eq!(fs::read_to_string(b.path(".snapshots/cut/log")).unwrap(), "synced");
    assert_read_only(fs::write(b.path(".snapshots/cut/log"), ""));

    fs::write(b.path("small"), "small").unwrap();
    let cid = |mount: &Mount<'_>| {
        world
            .cairn(&["cid", &mount.text("small")])
            .ok()
            .stdout
            .split_whitespace()
            .next()
            .unwrap()
            .to_owned()
    };
    assert_eq!(cid(b), cid(a));

    fs::write(c.path("fresh"), "just closed").unwrap();
    site.cairn("c", &["export", &c.text("fresh"), "-o", &world.text("fresh.car")]).ok();
    assert!(
        String::from_utf8_lossy(&fs::read(world.path("fresh.car")).unwrap())
            .contains("just closed")
    );
}

#[test]
fn late_append_mode_and_commands_see_other_nodes_changes() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    let files = [&a, &b, &c].map(|mount| open(mount, "log"));
    for (mut file, text) in files.into_iter().zip(["a", "b", "c"]) {
        fcntl_setfl(&file, OFlags::APPEND).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }
    assert_eq!(fs::read_to_string(a.path("log")).unwrap(), "abc");

    fs::create_dir(c.path("new")).unwrap();
    site.cairn("b", &["policy", "show", "/new"]).ok();
    let mut folder = [0; 4096];
    let len = getxattr(&b.at, "user.cairn.volume", &mut folder[..]).unwrap();
    assert!(folder[..len].ends_with(b"/b"));
}

#[test]
fn refused_handover_keeps_locks() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let a = site.mount("a", "master", &["-o", "writes=forward"]);
    let b = site.mount("b", "worker", &["-o", "writes=forward"]);
    site.cairn("a", &["policy", "set", "level=LOCAL_DURABILITY"]).ok();
    site.cairn("a", &["queue", "pause"]).ok();
    fs::write(a.path("file"), "on no backend").unwrap();

    let mut held = open(&b, "lock");
    held.lock().unwrap();
    site.cairn("b", &["cluster", "promote"]).fails(4, &["the leader keeps its role"]);
    held.write_all(b"still held").unwrap();
    assert!(open(&a, "lock").try_lock().is_err());
    held.unlock().unwrap();
}

#[test]
fn locks_exclude_other_nodes_and_end_with_the_lease() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    for (holder, rival) in [(&a, &b), (&b, &a), (&b, &c)] {
        let held = open(holder, "lock");
        let wanted = open(rival, "lock");
        held.lock().unwrap();
        fcntl_lock(&held, FlockOperation::LockShared).unwrap();
        assert!(wanted.try_lock_shared().is_err());
        assert!(fcntl_lock(&wanted, FlockOperation::NonBlockingLockExclusive).is_err());
        assert_eq!(world.run("flock", &["-w", "0.2", &rival.text("lock"), "true"]).code, 1);
        drop(held);

        fcntl_lock(&wanted, FlockOperation::NonBlockingLockExclusive).unwrap();
        wanted.lock().unwrap();
        for _ in 0..20 {
            wanted.unlock().unwrap();
            open(holder, "lock").lock().unwrap();
            wanted.try_lock().expect("the close has released the lock");
        }
    }

    let held = open(&b, "lock");
    held.lock().unwrap();
    site.revoke("b");
    open(&c, "lock").lock().unwrap();
    assert_errno((&held).write_all(b"late"), libc::EIO);
    assert_errno(fs::write(b.path("guarded"), "late"), libc::EIO);
    let mut child = world.command("touch");
    child.arg(b.path("guarded")).stdin(held.try_clone().unwrap());
    assert!(!child.output().unwrap().status.success());
    world.run_ok("touch", &[&b.text("unrelated")]);
    assert_errno(held.unlock(), libc::EIO);
    assert!(!a.path("guarded").exists());
    fs::write(b.path("guarded"), "again").unwrap();
}

#[test]
fn dirty_files_outlast_a_change_of_leader_but_not_their_nodes_lease() {
    let world = World::mountable();
    let site = Site::start(&world);
    let [a, b, c] = three(&site);
    // Otherwise each child process would flush the descriptors that it inherits.
    site.cairn("a", &["policy", "set", "wait_on=fsync"]).ok();
    let mut files = [open(&a, "one"), open(&c, "two")];
    files.iter_mut().for_each(|file| file.write_all(b"1").unwrap());
    site.cairn("b", &["cluster", "promote"]).ok();
    site.await_stores("b", &["in_sync"; 3]);
    files.iter_mut().for_each(|file| file.write_all(b"2").unwrap());
    let [mut clean, mut dirty] = files;
    clean.sync_all().unwrap();

    site.depose_for("c");
    site.await_states("c", &["follower", "follower", "leader"]);
    clean.write_all(b"3").and_then(|()| clean.sync_all()).unwrap();
    dirty.write_all(b"3").and_then(|()| dirty.sync_all()).unwrap();
    assert_eq!(fs::read_to_string(b.path("two")).unwrap(), "123");
    drop(dirty);

    let mut orphaned = open(&b, "three");
    orphaned.write_all(b"1").and_then(|()| orphaned.lock()).unwrap();
    site.revoke("b");
    open(&c, "three").lock().unwrap();
    assert_errno(orphaned.write_all(b"2"), libc::EIO);
    assert_errno(orphaned.sync_all(), libc::EIO);
    drop(orphaned);

    site.await_stores("c", &["in_sync"; 3]);
    c.umount().ok();
    clean.write_all(b"4").unwrap();
    drop(clean);
    assert_eq!(fs::read_to_string(b.path("one")).unwrap(), "1234");
}

#[test]
fn mount_is_writable_as_soon_as_it_appears() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let _mounts = ["a", "b"].map(|node| {
        let at = world.path(&format!("{node}.mnt"));
        std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_until("it is mounted", || {
                    fs::read_to_string("/proc/self/mounts").unwrap().contains(at.to_str().unwrap())
                });
                fs::write(at.join(node), "early").unwrap();
            });
            site.mount(node, "worker", &["-o", "writes=forward"])
        })
    });
}

#[test]
fn takeover_of_a_directory_does_not_wait_for_the_own_mount() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.backend = format!("file://{}?domain=shared", world.text("shared"));
    site.init();
    let [a, b] = ["a", "b"].map(|node| site.mount(node, "worker", &["-o", "writes=forward"]));
    // This also makes the kernel drop the attributes of the mountpoint.
    fs::write(b.path("before"), "before").unwrap();
    a.kill();
    site.revoke("a");
    fs::write(b.path("after"), "after").unwrap();
    assert_eq!(fs::read_to_string(b.path("before")).unwrap(), "before");
}

#[test]
fn option_needs_a_leader_that_has_it() {
    let world = World::mountable();
    let mut site = Site::start(&world);
    site.settings.clear();
    site.init();
    let option = ["-o", "writes=forward"];
    let at = world.make_dir("at");
    let refused = |more: &[&str], cause| {
        site.cairn("b", &[&["mount", at.to_str().unwrap()], &option, more].concat())
            .fails(2, &[cause]);
    };
    let plain = site.mount("a", "master", &[]);
    refused(&[], "needs --cluster");
    refused(&["--cluster", &site.url("b"), "--role", "leecher"], "may not write");
    refused(&["--cluster", &site.url("b"), "--backend", &site.backend], "would ignore locks");
    plain.umount().ok();

    let a = site.mount("a", "master", &option);
    let b = site.mount("b", "worker", &[]);
    wait_until("the leader writes", || write_synced(&a.path("file"), "data").is_ok());
    await_file(&b, "file", "data");
    assert_read_only(fs::write(b.path("file"), ""));
    assert!(site.cairn("b", &["cluster", "promote"]).stderr.contains("writes=forward"));

    site.etcd.kill();
    wait_until("the mount is read-only", || {
        fs::write(a.path("other"), "").is_err_and(|error| error.raw_os_error() == Some(libc::EROFS))
    });
    assert_eq!(fs::read_to_string(a.path("file")).unwrap(), "data");
    site.etcd.restart();
    wait_until("it is writable again", || fs::write(a.path("other"), "").is_ok());
}

#[test]
fn leader_admits_only_members_that_may_write() {
    let world = World::mountable();
    let site = Site::start(&world);
    site.init();
    let _a = site.mount("a", "master", &["-o", "writes=forward"]);
    // A leecher's own mount refuses the option, so curl stands in for it.
    site.mount("b", "leecher", &[]).kill();
    let key = "/cairn/lab/members/b";
    let mut member = site.etcd.control(&["get", key, "--print-value-only"]).ok().json();
    let digest = world.run_ok("sh", &["-c", "printf leecher | sha256sum"]);
    member["token_digest"] = digest[..64].into();
    site.etcd.control(&["put", key, &member.to_string()]).ok();

    let address = site.status("a")["nodes"][0]["address"].as_str().unwrap().to_owned();
    let connect = |token: &str, version: u32| {
        let url = format!("https://{address}/v1/mount/{version}");
        let words = [
            "-sk",
            "--noproxy",
            "*",
            "-w",
            " %{http_code}",
            "--oauth2-bearer",
            token,
            "-d",
            "",
            &url,
        ];
        world.run_ok("curl", &words)
    };

    wait_until("the leader knows the token", || !connect("leecher", 3).ends_with("401"));
    assert_eq!(connect("leecher", 3), "only a master or a worker may write 409");
    assert!(
        connect("leecher", 2).contains("protocol 2, and the leader only 3; upgrade cairn on this")
    );
    assert!(connect("leecher", 4).contains("upgrade cairn on the leader"));
    assert_eq!(connect("stranger", 3).trim(), "401");
}
