//! Tests that a transfer or a login may take longer than any timeout, as long as it progresses.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use cairnfs_backends::wrap::{Timeout, Wrapped};
use cairnfs_backends::{Backend, BackendSpec, open};
use cairnfs_base::runtime::{self, Bridge};
use cairnfs_base::types::Block;

use crate::support::{KuboDaemon, Mount, Random, S3Server, Sshd, Volume, World, wait_until};

/// Each connection carries this much in each direction, ten times a second.
const STEP_BYTES: usize = 4000;
/// A block takes 26 s, and its call would have 19 s or 23 s without regard to progress.
const BLOCK_BYTES: usize = 1 << 20;
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// A TCP proxy for a slow line. It runs until the test's process ends.
pub(super) struct SlowLine {
    pub port: u16,
    state: Arc<LineState>,
}

#[derive(Default)]
struct LineState {
    carried_bytes: AtomicUsize,
    is_fast: AtomicBool,
}

impl SlowLine {
    pub fn to(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        // What the proxy has buffered would look delivered.
        rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 16 << 10).unwrap();

        let line = Self { port: listener.local_addr().unwrap().port(), state: Arc::default() };
        let state = Arc::clone(&line.state);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(upstream) = TcpStream::connect(("127.0.0.1", server)) else { continue };
                let up = (client.try_clone().unwrap(), upstream.try_clone().unwrap());
                for (from, to) in [up, (upstream, client)] {
                    let state = Arc::clone(&state);
                    thread::spawn(move || {
                        // Either end may close its connection at any time.
                        drop(carry(&from, &to, &state));
                        drop(to.shutdown(Shutdown::Both));
                    });
                }
            }
        });
        line
    }

    fn set_fast(&self, is_fast: bool) {
        self.state.is_fast.store(is_fast, Ordering::Relaxed);
    }

    fn carried_bytes(&self) -> usize {
        self.state.carried_bytes.load(Ordering::Relaxed)
    }
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, state: &LineState) -> io::Result<()> {
    let mut buffer = [0; STEP_BYTES];
    let pause = runtime::Shutdown::default();
    loop {
        let len = from.read(&mut buffer)?;
        if len == 0 {
            return Ok(());
        }
        if !state.is_fast.load(Ordering::Relaxed) {
            assert!(!pause.wait(Duration::from_micros(100_000 * len as u64 / STEP_BYTES as u64)));
        }
        state.carried_bytes.fetch_add(len, Ordering::Relaxed);
        to.write_all(&buffer[..len])?;
    }
}

pub(super) fn assert_block_crosses_the_line_once(url: &str, line: &SlowLine) {
    let bridge = Bridge::start(2).unwrap();
    let opened = open(&BackendSpec::parse(url, &[]).unwrap(), true).unwrap();
    let backend = Wrapped::new(opened, Timeout::new(CALL_DEADLINE));
    let block = Block::raw(Random::new(1).bytes(BLOCK_BYTES).into());
    bridge.block_on(backend.put(&block)).unwrap();
    assert!(bridge.block_on(backend.get(&block.cid, None)).unwrap() == block.data);
    let carried_bytes = line.carried_bytes();
    assert!(carried_bytes < 2 * BLOCK_BYTES * 115 / 100, "{carried_bytes}");
}

#[test]
fn s3_transfers_outlast_the_call_deadline() {
    let world = World::new();
    let s3 = S3Server::start(&world);
    let line = SlowLine::to(s3.port());
    assert_block_crosses_the_line_once(&s3.url_by(line.port, "p", ""), &line);
}

#[test]
fn sftp_transfers_outlast_the_call_deadline() {
    let world = World::new();
    let sshd = Sshd::start(&world);
    let line = SlowLine::to(sshd.port());
    assert_block_crosses_the_line_once(&sshd.url_by(line.port, "p"), &line);
}

#[test]
fn volume_is_recovered_through_a_slow_login() {
    let world = World::mountable();
    let sshd = Sshd::start(&world);
    let url = sshd.url("p");
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2");
    let mount = volume.mount();
    mount.try_write(1).unwrap();
    mount.umount().ok();

    let ssh = world.make_dir("bin").join("ssh");
    let wait = "case \" $* \" in *\" -G \"*) ;; *) sleep 6 ;; esac";
    fs::write(&ssh, format!("#!/bin/sh\n{wait}\nPATH=${{PATH#*:}} exec ssh \"$@\"\n")).unwrap();
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o755)).unwrap();
    let path = format!("PATH={}:{}", world.text("bin"), std::env::var("PATH").unwrap());
    let cairn = env!("CARGO_BIN_EXE_cairn");
    world.run_ok("env", &[&path, cairn, "recover", "--from", &url, "--volume", "recovered"]);
    world.folder("recovered").mount().assert_files(&[1]);
}

/// A volume on S3 behind a line that is fast at first.
struct Site<'w> {
    volume: Volume<'w>,
    line: SlowLine,
    url: String,
    server: S3Server,
}

impl<'w> Site<'w> {
    fn start(world: &'w World, setting: &str) -> Self {
        let server = S3Server::start(world);
        let line = SlowLine::to(server.port());
        line.set_fast(true);
        let url = server.url_by(line.port, "p", "");
        let policy = "min=2,target=2,wait_on=fsync,on_degraded=fail";
        let volume = world.volume_on(std::slice::from_ref(&url), policy);
        volume.set(&[setting]);
        Self { volume, line, url, server }
    }

    /// Occupies every worker with an upload that takes minutes.
    fn begin_backlog(&self, mount: &Mount<'_>) {
        self.volume.cairn(&["sync"]).ok();
        self.line.set_fast(false);
        let before = self.line.carried_bytes();
        for n in 0..8 {
            fs::write(mount.path(&format!("photo{n}")), Random::new(n + 10).bytes(4_000_000))
                .unwrap();
        }
        wait_until("the uploads have begun", || self.line.carried_bytes() > before + 500_000);
    }

    fn recover(&self, mount: Mount<'_>) -> Mount<'w> {
        mount.kill();
        self.line.set_fast(true);
        fs::remove_dir_all(&self.volume.dir).unwrap();
        self.volume.cairn(&["recover", "--from", &self.url]).ok();
        self.volume.mount()
    }
}

#[test]
fn sync_outlasts_the_level_deadline_also_after_failures() {
    let world = World::mountable();
    let mut site = Site::start(&world, "replication.level_deadline_s=8");
    let mount = site.volume.mount();
    site.line.set_fast(false);
    let data = Random::new(1).bytes(BLOCK_BYTES + 1);
    fs::write(mount.path("video"), &data).unwrap();

    for _ in 0..2 {
        let before = site.line.carried_bytes();
        wait_until("the upload runs", || site.line.carried_bytes() > before + 100_000);
        site.server.kill();
        let state = || site.volume.status()["backends"][1]["state"].clone();
        wait_until("the backend is down", || state() == "down");
        site.server.restart();
        wait_until("the backend is up", || state() == "up");
    }

    site.volume.cairn(&["sync"]).ok();
    assert!(fs::read(site.recover(mount).path("video")).unwrap() == data);
}

#[test]
fn fsync_and_close_wait_while_their_upload_advances() {
    let world = World::mountable();
    let url = format!("{}&bandwidth=2MiB", world.backend_url("b"));
    let volume = world.volume_on(std::slice::from_ref(&url), "min=2,target=2");
    volume.set(&["replication.level_deadline_s=1"]);
    let mount = volume.mount();
    let data = |seed| Random::new(seed).bytes(10 << 20);

    // The two uploads share the limit, so each also waits behind the other.
    let closed = mount.path("closed");
    let mut synced = File::create(mount.path("synced")).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| fs::write(&closed, data(1)).unwrap());
        synced.write_all(&data(2)).unwrap();
        synced.sync_all().unwrap();
    });

    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &url]).ok();
    let mount = volume.mount();
    assert!(fs::read(mount.path("closed")).unwrap() == data(1));
    assert!(fs::read(mount.path("synced")).unwrap() == data(2));
}

#[test]
fn fsync_waits_for_one_slow_journal_request() {
    let world = World::mountable();
    let site = Site::start(&world, "replication.level_deadline_s=1");
    let mount = site.volume.mount();
    mount.try_write(1).unwrap();
    site.line.set_fast(false);

    let data = Random::new(1).bytes(150_000);
    let mut file = File::create(mount.path("letter")).unwrap();
    file.write_all(&data).unwrap();
    file.sync_all().unwrap();
    drop(file);
    assert!(fs::read(site.recover(mount).path("letter")).unwrap() == data);
}

#[test]
fn fsync_and_umount_wait_for_a_slow_checkpoint() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let line = SlowLine::to(kubo.port());
    line.set_fast(true);
    let url = kubo.separate_url("").replace(&kubo.port().to_string(), &line.port.to_string());
    let policy = "min=2,target=2,on_degraded=fail";
    let volume = world.volume_on(std::slice::from_ref(&url), policy);
    volume.set(&["replication.level_deadline_s=1"]);
    let mount = volume.mount();
    volume.cairn(&["sync"]).ok();
    line.set_fast(false);

    // Each batch of directories adds about 150 kB of metadata, and no file data.
    let make_directories = |seeds: std::ops::Range<u64>| {
        for seed in seeds {
            let path = mount.path(&seed.to_string());
            fs::create_dir(&path).unwrap();
            let noise = Random::new(seed).bytes(3000);
            rustix::fs::setxattr(&path, "user.noise", &noise, rustix::fs::XattrFlags::empty())
                .unwrap();
        }
    };
    make_directories(0..50);
    File::open(&mount.at).unwrap().sync_all().unwrap();
    make_directories(50..100);
    mount.umount().ok();

    line.set_fast(true);
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", &url]).ok();
    assert!(volume.mount().path("99").is_dir());
}

#[test]
fn fsync_of_a_small_file_passes_the_uploads_in_flight() {
    let world = World::mountable();
    let site = Site::start(&world, "replication.level_deadline_s=45");
    let mount = site.volume.mount();
    site.begin_backlog(&mount);
    let data = Random::new(1).bytes(20_000);
    fs::write(mount.path("log"), &data[..10_000]).unwrap();

    // This commits the file, so the journal cannot take its next change until it is uploaded.
    site.volume.cairn(&["cid", &mount.path("log").to_string_lossy()]).ok();
    let mut log = File::options().append(true).open(mount.path("log")).unwrap();
    log.write_all(&data[10_000..]).unwrap();
    log.sync_all().unwrap();
    drop(log);
    assert!(fs::read(site.recover(mount).path("log")).unwrap() == data);
}

#[test]
fn database_stays_in_the_journal_during_a_backlog() {
    let world = World::mountable();
    let site = Site::start(&world, "commit.replicate_open_s=1");
    let mount = site.volume.mount();
    let mut data = Random::new(1).bytes(2 * BLOCK_BYTES);
    fs::write(mount.path("database"), &data).unwrap();
    site.begin_backlog(&mount);

    let file = File::options().write(true).open(mount.path("database")).unwrap();
    for page in 0..8 {
        let range = page * 4096..(page + 1) * 4096;
        data[range.clone()].fill(7);
        file.write_all_at(&data[range.clone()], range.start as u64).unwrap();
        file.sync_all().unwrap();
        assert!(!runtime::Shutdown::default().wait(Duration::from_millis(500)));
    }
    drop(file);
    assert!(fs::read(site.recover(mount).path("database")).unwrap() == data);
}

#[test]
fn upload_limit_holds_up_no_fsync_and_can_be_lifted_within_a_file() {
    let world = World::mountable();
    let url = format!("{}&bandwidth=2KiB", world.backend_url("b"));
    let volume = world.volume_on(&[url], "min=2,target=2,wait_on=fsync,on_degraded=fail");
    let mount = volume.mount();
    fs::write(mount.path("video"), Random::new(1).bytes(12 << 20)).unwrap();
    let stored_bytes = || volume.status()["backends"][1]["used_bytes"].as_u64().unwrap();
    wait_until("the limit is overdrawn", || stored_bytes() >= 1 << 20);

    let mut log = File::create(mount.path("log")).unwrap();
    log.write_all(&Random::new(2).bytes(4096)).unwrap();
    log.sync_all().unwrap();
    drop(log);
    assert!(stored_bytes() < 12 << 20);
    volume.cairn(&["backend", "set", "b", "bandwidth="]).ok();
    wait_until("the video is uploaded", || volume.is_settled());
}

#[test]
fn read_does_not_share_the_line_with_a_whole_refill() {
    let world = World::mountable();
    let site = Site::start(&world, "replication.level_deadline_s=45");
    let mount = site.volume.mount();
    let data = Random::new(1).bytes(40 * BLOCK_BYTES);
    fs::write(mount.path("video"), &data).unwrap();
    site.volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(&site.volume.dir).unwrap();
    site.volume.cairn(&["recover", "--from", &site.url]).ok();
    site.line.set_fast(false);

    let before = site.line.carried_bytes();
    let mount = site.volume.mount();
    wait_until("the refill has begun", || site.line.carried_bytes() > before + 300_000);

    let before = site.line.carried_bytes();
    let mut page = [0; 4096];
    let offset = 39 * BLOCK_BYTES;
    File::open(mount.path("video")).unwrap().read_exact_at(&mut page, offset as u64).unwrap();
    let carried_bytes = site.line.carried_bytes() - before;
    assert!(page == data[offset..][..4096]);
    assert!(carried_bytes < 6 * BLOCK_BYTES, "{carried_bytes}");
    site.line.set_fast(true);
    assert!(fs::read(mount.path("video")).unwrap() == data);
}

#[test]
fn sync_shows_the_bytes_of_a_long_upload() {
    let world = World::mountable();
    let url = format!("{}&bandwidth=512KiB", world.backend_url("b"));
    let volume = world.volume_on(&[url], "min=2,target=2,wait_on=fsync");
    let mount = volume.mount();
    fs::write(mount.path("video"), Random::new(1).bytes(64 << 20)).unwrap();

    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.args(["sync", &mount.text("")]).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut sync = command.spawn().unwrap();
    let mut lines = BufReader::new(sync.stderr.take().unwrap()).lines().map(Result::unwrap);
    let line = lines.find(|line| line.contains("MiB uploaded"));
    volume.cairn(&["backend", "set", "b", "bandwidth="]).ok();
    lines.for_each(drop);
    assert!(sync.wait().unwrap().success());
    assert!(line.unwrap().contains("1 of 2 files (50%)"));
}
