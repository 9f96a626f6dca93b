//! The rclone kind with the real rclone, over local, `WebDAV` and S3 remotes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cairnfs_backends::{ErrorKind, Presence, open};
use cairnfs_base::runtime::Bridge;
use rustix::process::{Pid, Signal, kill_process};

use super::{
    POLICY, assert_conformance, assert_recovery, block, created, spec, wait, write_private,
};
use crate::backends::slow_lines::{SlowLine, assert_block_crosses_the_line_once};
use crate::support::{
    DAV_SECRET, DavKind, DavServer, IDENTITY, Proxy, S3Server, SECRET, World, installed,
    open_with_retries, wait_until, write_files,
};

pub(super) fn program() -> PathBuf {
    installed("tools/rclone/bin/rclone")
}

/// An rclone configuration with the one remote `far`.
pub(super) struct Remote {
    settings: String,
    root: String,
}

impl Remote {
    fn new(world: &World, section: &str, root: &str) -> Self {
        let program = program();
        let config = world.text("rclone.conf");
        write_private(Path::new(&config), &format!("[far]\n{section}\n"), 0o600);
        let settings = format!("config={config}&program={}", program.display());
        Self { settings, root: root.to_owned() }
    }

    fn local(world: &World) -> Self {
        Self::new(world, "type = local", &world.text("far"))
    }

    pub fn webdav(world: &World, port: u16) -> Self {
        let user = fs::read_to_string(world.path("dav-secret")).unwrap();
        let user = user.split(':').nth(1).unwrap();
        let password = world.run_ok(program().to_str().unwrap(), &["obscure", DAV_SECRET]);
        let section = format!(
            "type = webdav\nurl = http://127.0.0.1:{port}\nuser = {user}\npass = {}\npacer_min_sleep = 1ms",
            password.trim()
        );
        Self::new(world, &section, "top")
    }

    fn s3(world: &World, port: u16) -> Self {
        let section = format!(
            "type = s3\nprovider = Other\nendpoint = http://127.0.0.1:{port}\nno_check_bucket = true\n\
             access_key_id = cairn-test-key\nsecret_access_key = {SECRET}"
        );
        Self::new(world, &section, "bucket")
    }

    pub fn url(&self, folder: &str, more: &str) -> String {
        format!("rclone://far/{}/{folder}?{}{more}", self.root, self.settings)
    }
}

/// Returns the ID and the command line of each `rclone rcd` that uses this world's configuration.
fn servers(world: &World) -> Vec<(Pid, String)> {
    let one = |entry: fs::DirEntry| {
        let pid = Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)?;
        let line = fs::read_to_string(entry.path().join("cmdline")).ok()?.replace('\0', " ");
        (line.contains(" rcd ") && line.contains(&world.text("rclone.conf"))).then_some((pid, line))
    };
    fs::read_dir("/proc").unwrap().filter_map(Result::ok).filter_map(one).collect()
}

#[test]
fn local_remote_passes_conformance_and_recovers() {
    let world = World::mountable();
    let remote = Remote::local(&world);
    assert_conformance(|folder| created(&remote.url(folder, "&durable=1")));
    let url = remote.url("Lab%20Data", "&durable=1");
    assert_recovery(&world.volume_on(std::slice::from_ref(&url), POLICY), &[&url]).umount().ok();
    assert!(!world.path("far/Lab Data/blocks").exists(), "every block is in a pack");
    // Also those of the mount that was killed.
    wait_until("no rclone is left", || servers(&world).is_empty());
}

#[test]
#[ignore = "long; run by `scripts/soak long`"]
fn webdav_remote_passes_conformance_on_bad_network() {
    let world = World::new();
    let server = DavServer::start(&world, DavKind::Apache);
    let proxy = Proxy::start(server.port());
    let remote = Remote::webdav(&world, proxy.port());
    assert_conformance(|folder| open_with_retries(&spec(&remote.url(folder, "&durable=1"))));
    assert!(proxy.harmed() > 10, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn s3_remote_passes_conformance_on_bad_network() {
    let world = World::new();
    let server = S3Server::start(&world);
    let proxy = Proxy::start(server.port());
    let remote = Remote::s3(&world, proxy.port());
    assert_conformance(|folder| open_with_retries(&spec(&remote.url(folder, ""))));
    assert!(proxy.harmed() > 10, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn transfers_outlast_the_call_deadline() {
    let world = World::new();
    let server = S3Server::start(&world);
    let line = SlowLine::to(server.port());
    let remote = Remote::s3(&world, line.port);
    assert_block_crosses_the_line_once(&remote.url("p", ""), &line);
}

#[test]
fn encrypted_volume_recovers_from_an_s3_remote() {
    let world = World::mountable();
    let server = S3Server::start(&world);
    let remote = Remote::s3(&world, server.port());
    let url = remote.url("p", "");
    let volume = world.encrypted_volume(std::slice::from_ref(&url), POLICY);
    assert_recovery(&volume, &[&url, "--identity", IDENTITY]).umount().ok();
}

#[test]
fn failing_remote_is_not_reported_as_empty() {
    let world = World::new();
    let mut server = DavServer::start(&world, DavKind::Rclone);
    let remote = Remote::webdav(&world, server.port());
    let bridge = Bridge::start(2).unwrap();
    let backend = created(&remote.url("p", "&durable=1"));
    let stored = block(1, 1000);
    let absent = block(2, 1000);
    wait(&bridge, backend.put(&stored)).unwrap();
    server.kill();

    for error in [
        wait(&bridge, backend.get(&stored.cid, None)).unwrap_err(),
        wait(&bridge, backend.presence(&[stored.cid, absent.cid])).unwrap_err(),
        wait(&bridge, backend.names("")).unwrap_err(),
        wait(&bridge, backend.put(&absent)).unwrap_err(),
        wait(&bridge, backend.delete_name("a")).unwrap_err(),
    ] {
        assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    }

    server.up();
    let found = wait(&bridge, backend.presence(&[stored.cid, absent.cid])).unwrap();
    assert_eq!(found, [Presence::Present(1000), Presence::Absent]);
}

#[test]
fn rclone_is_private_and_is_restarted() {
    let world = World::new();
    let remote = Remote::local(&world);
    let bridge = Bridge::start(2).unwrap();
    let backend = created(&remote.url("p", "&durable=1"));
    let (pid, line) = servers(&world).pop().unwrap();
    let socket = line.split(' ').find_map(|word| word.strip_prefix("unix://")).unwrap();
    let dir = Path::new(socket).parent().unwrap();
    assert_eq!(fs::metadata(dir).unwrap().permissions().mode() & 0o777, 0o700);
    assert!(!line.contains("--rc-pass"), "{line}");

    let words = [
        "-si",
        "--noproxy",
        "*",
        "--unix-socket",
        socket,
        "-X",
        "POST",
        "http://localhost/rc/noop",
    ];
    assert!(world.run_ok("curl", &words).starts_with("HTTP/1.1 401"));

    kill_process(pid, Signal::KILL).unwrap();
    wait_until("a write succeeds", || wait(&bridge, backend.put(&block(1, 10))).is_ok());
    let pid = servers(&world)[0].0;
    kill_process(pid, Signal::STOP).unwrap();

    // Its other threads run on until one of them has handled the signal.
    wait_until("rclone has stopped", || {
        let threads = fs::read_dir(format!("/proc/{}/task", pid.as_raw_nonzero())).unwrap();
        let mut states = threads.map(|task| fs::read_to_string(task.unwrap().path().join("stat")));
        states.all(|stat| stat.is_ok_and(|stat| stat.contains(") T ")))
    });

    let error = wait(&bridge, backend.probe()).unwrap_err();
    assert!(error.message.contains("stopped responding"), "{error}");
    wait_until("a probe succeeds", || wait(&bridge, backend.probe()).is_ok());
    drop(backend);
    assert!(servers(&world).is_empty() && !dir.exists());
}

#[test]
fn copied_directory_backend_is_readable() {
    let world = World::mountable();
    let remote = Remote::local(&world);
    world.make_dir("far");
    let mount = world.volume(&["far/b"], POLICY).mount();
    write_files(&mount.at, 0..8);
    mount.umount().ok();
    let bridge = Bridge::start(2).unwrap();
    let directory = created(&world.backend_url("far/b"));
    let backend = open(&spec(&remote.url("b", "")), false).unwrap();
    let blocks = wait(&bridge, directory.list(None, 1000)).unwrap().blocks;
    assert!(!blocks.is_empty());

    for (cid, len) in blocks {
        assert_eq!(wait(&bridge, backend.get(&cid, None)).unwrap().len() as u64, len);
    }
}

#[test]
fn mistakes_get_a_hint() {
    let world = World::new();
    let remote = Remote::local(&world);
    let says =
        |url: &str, hint: &str| world.cairn(&["backend", "test", "--make", url]).fails(1, &[hint]);
    says(&remote.url("p", ""), "durable=1");
    says(&remote.url("p", "").replace("//far/", "//fra/"), "rclone listremotes");
    says("rclone://far/p?program=/no/rclone", "install rclone 1.63 or newer");
    says("rclone://far/p?config=/no/rclone.conf", "correct config=");
    write_private(&world.path("old"), "#!/bin/sh\necho rclone v1.60.1-DEV\n", 0o700);
    says(&format!("rclone://far/p?program={}", world.text("old")), "1.60.1-DEV is too old");
    fs::write(world.make_dir("far/used").join("thesis.tex"), "text").unwrap();
    says(&remote.url("used", "&durable=1"), "it contains `thesis.tex`");

    // The user's variables for rclone must not turn uploads into nothing.
    let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
    command.env("RCLONE_DRY_RUN", "true").args([
        "backend",
        "test",
        "--make",
        &remote.url("p", "&durable=1"),
    ]);
    crate::support::run(command, crate::support::PATIENCE).ok();
}
