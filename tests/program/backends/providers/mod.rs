//! Tests of the backends for rented storage: rclone, Google Drive, Filecoin, and object stores with
//! quirks. No hosted service is involved. The fakes are in `tests/fakes`.

mod drive;
mod filecoin;
mod least_permissions;
mod minio;
mod old_kubo;
mod quirks;
mod rclone;
mod rejected_logins;
mod self_hosted;
mod subfolders;

use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use cairnfs_backends::{Backend, BackendSpec, conformance, open};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::Block;
use serde_json::Value;

use crate::support::{Mount, PATIENCE, Volume, World, all_read, wait_until, write_files};

const POLICY: &str = "min=1,target=2,max=2,level=QUORUM";

fn spec(url: &str) -> BackendSpec {
    BackendSpec::parse(url, &[]).unwrap()
}

fn created(url: &str) -> Arc<dyn Backend> {
    open(&spec(url), true).unwrap()
}

fn block(seed: u32, len: usize) -> Block {
    Block::raw(seed.to_le_bytes().into_iter().cycle().take(len).collect::<Vec<u8>>().into())
}

fn wait<T>(bridge: &Bridge, call: impl Future<Output = T>) -> T {
    bridge.wait(6 * PATIENCE, call).unwrap()
}

fn write_private(path: &Path, text: &str, mode: u32) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

/// Runs the conformance suite. `backend` opens a new backend in the folder that it is given.
fn assert_conformance(backend: impl Fn(&str) -> Arc<dyn Backend>) {
    let count = AtomicU32::new(0);
    let empty =
        || std::future::ready(backend(&format!("c{}", count.fetch_add(1, Ordering::Relaxed))));
    wait(&Bridge::start(2).unwrap(), conformance::run(empty)).unwrap();
}

/// Writes, deletes and collects files, loses the disk, and recovers from the backend alone.
fn assert_recovery<'w>(volume: &Volume<'w>, from: &[&str]) -> Mount<'w> {
    let mount = volume.mount();
    write_files(&mount.at, 0..9);
    wait_until("all replicas are verified", || volume.is_settled());
    fs::remove_file(mount.path("f8")).unwrap();
    volume.cairn(&["gc", "--run", "--no-grace"]).ok();
    write_files(&mount.at, 8..10);
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&[&["recover", "--from"], from].concat()).ok();

    let mount = volume.mount();
    all_read(&mount.at, 10);
    mount
}

/// Waits for the alarm with this subject, and returns it as text.
fn await_alarm(volume: &Volume<'_>, subject: &str) -> String {
    wait_until(subject, || volume.alarm(subject).is_some());
    volume.alarm(subject).unwrap().to_string()
}

fn fake(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fakes").join(name)
}

/// A running script of `tests/fakes`. It ends when its standard input closes.
struct Fake {
    child: Child,
    ports: Vec<u16>,
}

impl Fake {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let ports = line.split_whitespace().map(|port| port.parse().unwrap()).collect();
        Self { child, ports }
    }

    fn port(&self) -> u16 {
        self.ports[0]
    }

    /// Changes the fake's settings, and returns its state.
    fn set(&self, changes: Value) -> Value {
        let url = format!("http://127.0.0.1:{}/fake", self.port());
        let body = changes.to_string();
        let output =
            Command::new("curl").args(["-sSf", "--noproxy", "*", "-d", &body, &url]).output();
        serde_json::from_slice(&output.unwrap().stdout).unwrap()
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        self.child.wait().unwrap();
    }
}

/// Returns a `python3` command. It keeps the real home directory, where a version manager may live.
fn python(world: &World) -> Command {
    let mut command = Command::new("python3");
    command.current_dir(world.path(""));
    command
}
