//! Tests of the SFTP backend against `OpenSSH` and `ProFTPD` on loopback.

use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use cairnfs_backends::{
    Backend, BackendError, BackendSpec, ErrorKind, Presence, conformance, open,
};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::{Block, Cid};

use crate::support::{
    Proftpd, Sshd, Volume, World, all_read, cannot_run, detach, open_with_retries, wait_until,
    write_files,
};

fn opened(url: &str, create: bool) -> Result<Arc<dyn Backend>, BackendError> {
    open(&BackendSpec::parse(url, &[]).unwrap(), create)
}

fn backend(url: &str) -> Arc<dyn Backend> {
    opened(url, true).unwrap()
}

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(Duration::from_mins(10), call).unwrap()
}

fn block(seed: u32, len: usize) -> Block {
    Block::raw(seed.to_le_bytes().into_iter().cycle().take(len).collect::<Vec<u8>>().into())
}

/// The fault applied once a connection has carried its byte limit, counting both directions.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Ended,
    Flipped,
    Silent,
}

/// Byte limits of successive connections. The first allows little more than the login; 3 MB fits
/// the largest block, so that every call can succeed.
const BYTES_BEFORE_HARM: [usize; 4] = [7_000, 3_000_000, 300_000, 3_000_000];

/// A TCP proxy that eventually breaks every connection.
struct FaultyProxy {
    port: u16,
    harmed: Arc<AtomicUsize>,
    ended: Arc<AtomicBool>,
}

impl FaultyProxy {
    fn to(server: u16) -> Self {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let harmed = Arc::<AtomicUsize>::default();
        let ended = Arc::<AtomicBool>::default();
        let count = Arc::clone(&harmed);
        let end = Arc::clone(&ended);
        thread::spawn(move || {
            for (number, client) in socket.incoming().map_while(Result::ok).enumerate() {
                if end.load(Ordering::Acquire) {
                    return;
                }
                let Ok(upstream) = TcpStream::connect(("127.0.0.1", server)) else { continue };
                let most = BYTES_BEFORE_HARM[number % BYTES_BEFORE_HARM.len()];

                // Keep these two faults rare, since each can cost a timeout: a corrupt packet
                // length also hangs.
                let harm = match number {
                    6 => Fault::Silent,
                    2 | 9 | 12 => Fault::Flipped,
                    _ => Fault::Ended,
                };

                let left = Arc::new(AtomicUsize::new(most));
                for (mut from, mut to) in [
                    (client.try_clone().unwrap(), upstream.try_clone().unwrap()),
                    (upstream, client),
                ] {
                    let left = Arc::clone(&left);
                    let count = Arc::clone(&count);
                    thread::spawn(move || {
                        carry((&mut from, &mut to), harm, (&left, &count));
                        // Close the other direction too.
                        for end in [from, to] {
                            drop(end.shutdown(Shutdown::Both));
                        }
                    });
                }
            }
        });

        Self { port, harmed, ended }
    }
}

impl Drop for FaultyProxy {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Release);
        drop(TcpStream::connect(("127.0.0.1", self.port)));
    }
}

fn carry(
    (from, to): (&mut TcpStream, &mut TcpStream),
    harm: Fault,
    (left, count): (&AtomicUsize, &AtomicUsize),
) {
    let mut part = vec![0; 16 << 10];
    while let Ok(len @ 1..) = from.read(&mut part) {
        let taken = left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |l| l.checked_sub(len));
        if taken.is_err() {
            count.fetch_add(1, Ordering::Relaxed);
            match harm {
                Fault::Ended => return,
                Fault::Flipped => part[len / 2] ^= 4,
                // Discard data until the connection closes.
                Fault::Silent => {
                    while matches!(from.read(&mut part), Ok(1..)) {}
                    return;
                }
            }
        }

        if to.write_all(&part[..len]).is_err() {
            return;
        }
    }
}

#[test]
fn a_folder_behind_openssh_passes_the_conformance_suite() {
    let world = World::new();
    let server = Sshd::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let number = AtomicUsize::new(0);
    let empty = || {
        let folder = format!("deep/c{}", number.fetch_add(1, Ordering::Relaxed));
        let opened = backend(&server.url(&folder));
        async move { opened }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
}

#[test]
fn sftp_passes_conformance_on_bad_network() {
    let world = World::new();
    let server = Sshd::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let proxy = FaultyProxy::to(server.port());
    let number = AtomicUsize::new(0);
    let empty = || {
        let folder = format!("n{}", number.fetch_add(1, Ordering::Relaxed));
        // Bypass the proxy for initialization, because adding a backend does not retry.
        backend(&server.url(&folder));
        let spec = BackendSpec::parse(&server.url_by(proxy.port, &folder), &[]).unwrap();
        async move { open_with_retries(&spec) }
    };
    wait(&bridge, conformance::run(empty)).unwrap();
    let harmed = proxy.harmed.load(Ordering::Relaxed);
    assert!(harmed > 10, "too few faults injected: {harmed}");
}

#[test]
fn sftp_layout_matches_directory_backend() {
    let world = World::new();
    let server = Sshd::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let far = backend(&server.url("place"));
    let path = world.path("place");
    let near = backend(path.to_str().unwrap());
    assert_eq!(far.id(), near.id());

    // Include blocks larger than a packet, and several in the same shard.
    let step = |n: u32| {
        if n.is_multiple_of(37) || n == 299 { 3000 } else { crate::support::sized(30, 3000) }
    };
    let blocks: Vec<Block> = (0..300).map(|n| block(n, 1 + n as usize * step(n))).collect();
    wait(&bridge, far.put_many(&blocks)).unwrap();

    let cids: Vec<Cid> = blocks.iter().map(|block| block.cid).collect();
    let there: Vec<_> = blocks.iter().map(|b| Presence::Present(b.data.len() as u64)).collect();
    for place in [&near, &far] {
        assert_eq!(wait(&bridge, place.presence(&cids)).unwrap(), there);
        for block in blocks.iter().step_by(37) {
            assert_eq!(wait(&bridge, place.get(&block.cid, None)).unwrap(), block.data);
        }
        let page = wait(&bridge, place.list(None, 1000)).unwrap();
        assert_eq!((page.blocks.len(), page.next), (300, None));
    }

    let last = &blocks[299];
    let part = wait(&bridge, far.get(&last.cid, Some(300_000..700_001))).unwrap();
    assert_eq!(part, last.data[300_000..700_001]);

    // Small blocks packed on the server can be read, deleted and repacked over SFTP.
    let small: Vec<Block> = (500..600).map(|n| block(n, 1000)).collect();
    wait(&bridge, near.put_many(&small)).unwrap();
    let packs = || {
        fs::read_dir(path.join("packs")).unwrap().filter(|entry| {
            entry.as_ref().unwrap().path().extension().is_some_and(|end| end == "car")
        })
    };
    assert_eq!(packs().count(), 1);
    assert_eq!(wait(&bridge, far.get(&small[7].cid, None)).unwrap(), small[7].data);

    wait(&bridge, far.delete_many(&[small[7].cid, small[8].cid])).unwrap();
    wait(&bridge, far.put(&small[8])).unwrap();
    let asked: Vec<Cid> = small[7..10].iter().map(|block| block.cid).collect();
    for place in [&near, &far] {
        let found = wait(&bridge, place.presence(&asked)).unwrap();
        assert_eq!(found, [Presence::Absent, Presence::Present(1000), Presence::Present(1000)]);
    }
    assert_eq!(packs().count(), 1);
    // No temporary files remain, and files are private to their owner.
    assert_eq!(fs::read_dir(path.join("tmp")).unwrap().count(), 0);

    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&path), mode(&path.join("cairn-backend.json"))), (0o700, 0o600));
    wait(&bridge, near.put_name("a/b", &cids[0])).unwrap();
    assert_eq!(wait(&bridge, far.names("a")).unwrap(), [("a/b".to_owned(), cids[0])]);

    // With a capacity limit, usage is tracked and the limit is enforced.
    let capacity = 65_000_000 + blocks.iter().map(|block| block.data.len()).sum::<usize>();
    let small = backend(&format!("{}&capacity={capacity}", server.url("place")));
    let large = block(999, 2_000_000);
    let full = (0..60u32).find_map(|n| {
        wait(&bridge, small.put(&block(1000 + n, 2_000_000))).err().map(|error| (n, error))
    });
    let (count, error) = full.unwrap();
    assert_eq!((count, error.kind), (32, ErrorKind::Full), "{error}");
    wait(&bridge, small.delete_many(&[block(1000, 2_000_000).cid])).unwrap();
    wait(&bridge, small.put(&large)).unwrap();

    // A missing directory is an error and must not be reported as absent blocks.
    fs::rename(&path, world.path("away")).unwrap();
    for error in [
        wait(&bridge, far.presence(&cids)).unwrap_err(),
        wait(&bridge, far.get(&cids[0], None)).unwrap_err(),
        wait(&bridge, far.list(None, 10)).unwrap_err(),
        wait(&bridge, far.put(&block(7777, 10))).unwrap_err(),
        wait(&bridge, far.names("")).unwrap_err(),
    ] {
        assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    }

    assert!(opened(&server.url("place"), false).is_err());
    fs::rename(world.path("away"), &path).unwrap();
    assert_eq!(wait(&bridge, far.presence(&cids)).unwrap(), there);
}

#[test]
fn login_failure_reports_cause() {
    let world = World::new();
    let server = Sshd::start(&world);
    let says = |url: &str, hint: &str| {
        world.cairn(&["backend", "test", url]).fails(1, &[hint]);
    };
    let port = server.port();
    fs::write(world.path("nobody"), "").unwrap();
    says(&server.url_with(port, "x", "stranger", "known"), "identity=");
    says(&server.url_with(port, "x", "key", "nobody"), "known_hosts=");
    fs::write(world.path("others"), {
        let other = fs::read_to_string(world.path("stranger.pub")).unwrap();
        format!("test-host {other}")
    })
    .unwrap();

    says(&server.url_with(port, "x", "key", "others"), "ssh-keygen -R");
    fs::create_dir_all(world.path("full/of")).unwrap();
    let Err(error) = opened(&server.url("full"), true) else {
        panic!("a non-empty directory should be rejected")
    };
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert!(error.message.contains("not empty (it contains `of`)"), "{error}");
    drop(backend(&server.url("tried")));

    let run = world.cairn(&["backend", "test", &server.url("tried")]).ok();
    assert!(run.stdout.contains("presence"), "{run:?}");
    drop(server);

    let other = Sshd::start_with(&world, "other /bin/false");
    says(&other.url("x"), "Subsystem sftp");
    let other = Sshd::start_with(&world, "sftp /bin/cat");
    says(&other.url("x"), "cannot reach");
}

#[test]
fn proftpd_needs_durable_and_then_recovers_a_volume() {
    let world = World::mountable();
    let server = Proftpd::start(&world);
    let refused = world.folder("refused");
    refused.cairn(&["init", "--backend", &server.url]).fails(1, &["sync a directory", "durable=1"]);

    let url = format!("{}&durable=1", server.url);
    world.cairn(&["backend", "test", "--make", &url]).ok();
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2");
    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    mount.umount().ok();

    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &url]).ok();
    all_read(&volume.mount().at, 8);
}

/// Starts a server that runs at most `limit` sessions, each of which holds a lock in `slots`.
fn server_with_limit(world: &World, limit: usize) -> Sshd<'_> {
    let slots = world.make_dir("slots").display().to_string();
    let script = format!(
        "for n in $(seq {limit}); do\n  exec 9>{slots}/$n\n  \
         flock -n 9 && exec /usr/lib/openssh/sftp-server\ndone\necho >>{slots}/../refused\n"
    );
    fs::write(world.path("session"), script).unwrap();
    Sshd::start_with(world, &format!("sftp /bin/sh {}", world.text("session")))
}

fn open_sessions(world: &World) -> usize {
    let slots = fs::read_dir(world.path("slots")).unwrap();
    let is_held = |path: &PathBuf| fs::File::open(path).unwrap().try_lock().is_err();
    slots.map(|slot| slot.unwrap().path()).filter(is_held).count()
}

#[test]
fn backend_does_without_refused_connections_and_closes_idle_ones() {
    let world = World::new();
    let server = server_with_limit(&world, 2);
    let bridge = Bridge::start(2).unwrap();
    let place = backend(&server.url("place"));

    let mut seeds = 0..;
    wait_until("a connection is refused", || {
        let blocks: Vec<Block> = seeds.by_ref().take(32).map(|n| block(n, 1000)).collect();
        wait(&bridge, place.put_many(&blocks)).unwrap();
        world.path("refused").exists()
    });

    wait_until("one connection is left", || open_sessions(&world) == 1);
    assert_eq!(fs::read_to_string(world.path("refused")).unwrap().lines().count(), 1);
}

/// A 6 MiB filesystem, unmounted on drop.
struct Disk(PathBuf);

impl Disk {
    fn mount(&self, options: &str) -> bool {
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", options, "none"]).arg(&self.0);
        command.status().is_ok_and(|status| status.success())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        detach(&self.0);
    }
}

#[test]
fn full_and_read_only_remote_disks_are_distinguished() {
    let world = World::new();
    let server = Sshd::start(&world);
    let disk = Disk(world.make_dir("disk"));
    if !disk.mount("size=6m") {
        cannot_run("a tmpfs cannot be mounted");
    }

    let bridge = Bridge::start(2).unwrap();
    let place = backend(&server.url("disk"));
    let found = (0..10u32)
        .find_map(|n| wait(&bridge, place.put(&block(n, 2_000_000))).err())
        .expect("the disk should fill up");
    assert_eq!(found.kind, ErrorKind::Full, "{found}");

    let usage = wait(&bridge, place.usage()).unwrap();
    assert_eq!(usage.capacity_bytes, Some(6 << 20), "{usage:?}");

    // The remount succeeds once the server closes the file that did not fit.
    wait_until("the disk is remounted read-only", || disk.mount("remount,ro"));
    let refused = wait(&bridge, place.put(&block(77, 100))).unwrap_err();
    assert_eq!(refused.kind, ErrorKind::ReadOnly, "{refused}");

    let first = block(0, 2_000_000);
    assert_eq!(wait(&bridge, place.get(&first.cid, None)).unwrap(), first.data);
}

#[test]
fn volume_survives_sftp_outage_and_recovers_from_it() {
    let world = World::mountable();
    let mut server = Sshd::start(&world);
    let url = format!("{}&id=nas", server.url("store"));
    let volume = Volume { world: &world, dir: world.path("volume") };
    let text = volume.text();
    let policy = "min=1,target=2,max=2,level=QUORUM";
    world.cairn(&["init", "--volume", &text, "--policy", policy, "--backend", &url]).ok();
    volume.probe_often();

    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    wait_until("all replicas are verified", || volume.copies_at("nas") == 8 && volume.is_settled());
    server.kill();
    write_files(&mount.at, 8..12);
    assert_eq!(volume.copies_at("nas"), 8);

    server.up();
    volume.cairn(&["backend", "recover", "nas"]).ok();
    wait_until("the backend catches up", || volume.copies_at("nas") == 12 && volume.is_settled());
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&volume.dir).unwrap();
    world.cairn(&["recover", "--from", &url, "--volume", &text]).ok();
    let mount = volume.mount();
    all_read(&mount.at, 12);
    mount.umount().ok();
    volume.cairn(&["fsck"]).ok();

    // The ssh process exits with the daemon.
    let alias = format!("-p {}", server.port());
    wait_until("all ssh processes have exited", || {
        let found = Command::new("pgrep").args(["-f", "--", &alias]).output().unwrap();
        found.stdout.is_empty()
    });
}
