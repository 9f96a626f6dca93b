//! Tests that a transfer or a login may take longer than any timeout, as long as it progresses.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use cairnfs::backends::wrap::{Timeout, Wrapped};
use cairnfs::backends::{Backend, BackendSpec, open};
use cairnfs::runtime::{self, Bridge};
use cairnfs::types::Block;

use crate::support::{Random, S3Server, Sshd, World};

/// Each connection carries this much in each direction, ten times a second.
const STEP_BYTES: usize = 4000;
/// A block takes 26 s, and its call would have 19 s or 23 s without regard to progress.
const BLOCK_BYTES: usize = 1 << 20;
const CALL_DEADLINE: Duration = Duration::from_secs(15);

/// A TCP proxy for a slow line. It runs until the test's process ends.
struct SlowLine {
    port: u16,
    carried_bytes: Arc<AtomicUsize>,
}

impl SlowLine {
    fn to(server: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        // What the proxy has buffered would look delivered.
        rustix::net::sockopt::set_socket_recv_buffer_size(&listener, 16 << 10).unwrap();
        let line =
            Self { port: listener.local_addr().unwrap().port(), carried_bytes: Arc::default() };
        let carried_bytes = Arc::clone(&line.carried_bytes);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let upstream = TcpStream::connect(("127.0.0.1", server)).unwrap();
                let up = (client.try_clone().unwrap(), upstream.try_clone().unwrap());
                for (from, to) in [up, (upstream, client)] {
                    let carried_bytes = Arc::clone(&carried_bytes);
                    thread::spawn(move || {
                        // Either end may close its connection at any time.
                        drop(carry(&from, &to, &carried_bytes));
                        drop(to.shutdown(Shutdown::Both));
                    });
                }
            }
        });
        line
    }
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, carried_bytes: &AtomicUsize) -> io::Result<()> {
    let mut buffer = [0; STEP_BYTES];
    let pause = runtime::Shutdown::default();
    loop {
        let len = from.read(&mut buffer)?;
        if len == 0 {
            return Ok(());
        }
        assert!(!pause.wait(Duration::from_micros(100_000 * len as u64 / STEP_BYTES as u64)));
        carried_bytes.fetch_add(len, Ordering::Relaxed);
        to.write_all(&buffer[..len])?;
    }
}

fn assert_block_crosses_the_line_once(url: &str, line: &SlowLine) {
    let bridge = Bridge::start(2).unwrap();
    let opened = open(&BackendSpec::parse(url, &[]).unwrap(), true).unwrap();
    let backend = Wrapped::new(opened, Timeout::new(CALL_DEADLINE));
    let block = Block::raw(Random::new(1).bytes(BLOCK_BYTES).into());
    bridge.block_on(backend.put(&block)).unwrap();
    assert!(bridge.block_on(backend.get(&block.cid, None)).unwrap() == block.data);
    let carried_bytes = line.carried_bytes.load(Ordering::Relaxed);
    assert!(carried_bytes < 2 * BLOCK_BYTES * 115 / 100, "{carried_bytes}");
}

#[test]
fn s3_transfers_outlast_the_call_deadline() {
    let world = World::new();
    let Some(s3) = S3Server::start(&world, "slow_lines::s3") else { return };
    let line = SlowLine::to(s3.port());
    assert_block_crosses_the_line_once(&s3.url_by(line.port, "p", ""), &line);
}

#[test]
fn sftp_transfers_outlast_the_call_deadline() {
    let world = World::new();
    let Some(sshd) = Sshd::start(&world, "slow_lines::sftp") else { return };
    let line = SlowLine::to(sshd.port());
    assert_block_crosses_the_line_once(&sshd.url_by(line.port, "p"), &line);
}

#[test]
fn volume_is_recovered_through_a_slow_login() {
    let Some(world) = World::mountable("slow_lines::login") else { return };
    let Some(sshd) = Sshd::start(&world, "slow_lines::login") else { return };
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
