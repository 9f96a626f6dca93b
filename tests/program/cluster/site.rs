//! A cluster on loopback, with one etcd member and S3.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use cairnfs_base::runtime::Shutdown;
use serde_json::{Value, json};

use super::etcd::{Etcd, require_etcd};
use crate::support::{Mount, Run, S3Server, World, wait_until};

/// Longer than any pause on a loaded machine, so that only the test causes a failover.
const LEASE: &str = "&lease=60";

pub struct Site<'w> {
    pub world: &'w World,
    pub etcd: Etcd<'w>,
    pub s3: S3Server,
    pub backend: String,
    /// Settings for the cluster's URL, each starting with `&`.
    pub settings: String,
}

/// Sleeps, to vary the timing of a fault or a measurement.
pub fn pause(milliseconds: usize) {
    assert!(!Shutdown::default().wait(Duration::from_millis(milliseconds as u64)));
}

/// Writes a file, and waits for its acknowledgement.
pub fn write_synced(path: &Path, data: impl AsRef<[u8]>) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(data.as_ref())?;
    file.sync_all()
}

pub fn await_file(mount: &Mount<'_>, name: &str, data: impl AsRef<[u8]>) {
    let is_there = || fs::read(mount.path(name)).is_ok_and(|found| found == data.as_ref());
    wait_until(&format!("{} has {name}", mount.at.display()), is_there);
}

#[track_caller]
pub fn assert_read_only<T: std::fmt::Debug>(result: io::Result<T>) {
    assert_eq!(result.unwrap_err().kind(), io::ErrorKind::ReadOnlyFilesystem);
}

pub fn has_leader(status: &Value) -> bool {
    status["nodes"].as_array().unwrap().iter().any(|node| node["state"] == "leader")
}

impl<'w> Site<'w> {
    pub fn start(world: &'w World) -> Self {
        require_etcd();
        let s3 = S3Server::start(world);
        let etcd = Etcd::start(world, Default::default());
        Self { world, etcd, backend: s3.url("lab", ""), s3, settings: LEASE.to_owned() }
    }

    /// Like [`Self::start`], but no node trusts the network unless a test says so.
    pub fn start_untrusted(world: &'w World) -> Self {
        let site = Self::start(world);
        world.distrust_network();
        site
    }

    /// Starts the cluster on the master `a`, which then stops trusting the network. That is the
    /// state of an open cluster after an upgrade.
    pub fn found_untrusted(&self) -> Mount<'w> {
        let mount = self.mount("a", "master", &["--trust-network"]);
        self.world.folder("a").set(&["access.trust_network=false"]);
        mount
    }

    pub fn url(&self, node: &str) -> String {
        format!("etcd://127.0.0.1:{}/lab?node={node}{}", self.etcd.port, self.settings)
    }

    /// Creates the volume of node `a`, with the policy that one backend can satisfy.
    pub fn init(&self) {
        let policy = ["--policy", "min=1,target=1", "--local-role", "cache"];
        self.cairn("a", &[&["init", "--backend", &self.backend], &policy[..]].concat()).ok();
    }

    pub fn mount(&self, node: &str, role: &str, more: &[&str]) -> Mount<'w> {
        let words = ["--cluster", &self.url(node), "--role", role, "--backend", &self.backend];
        let (mount, _) = self.world.folder(node).mount_apart(&[&words, more].concat());
        if role == "master" {
            wait_until("there is a leader", || has_leader(&self.status(node)));
        }
        mount
    }

    pub fn cairn(&self, node: &str, words: &[&str]) -> Run {
        self.world.folder(node).cairn(words)
    }

    pub fn status(&self, node: &str) -> Value {
        self.cairn(node, &["--json", "cluster", "status"]).ok().json()
    }

    /// Waits until `node` reports these states for the nodes, in the order of their names.
    pub fn await_states(&self, node: &str, expected: &[&str]) {
        wait_until(&format!("the nodes are {expected:?}"), || {
            let status = self.status(node);
            status["nodes"].as_array().unwrap().iter().map(|node| &node["state"]).eq(expected)
        });
    }

    /// Kills the leader `a`, and waits until `b` has replaced it.
    pub fn fail_over(&self, a: Mount<'_>) {
        a.kill();
        self.revoke("a");
        self.await_states("b", &["down", "leader"]);
    }

    /// Mounts a worker without naming a backend.
    pub fn join(&self, node: &str) -> Mount<'w> {
        self.world.folder(node).mount_apart(&["--cluster", &self.url(node)]).0
    }

    pub fn mount_with_store(&self, node: &str) -> Mount<'w> {
        let store = self.world.text(&format!("{node}.store"));
        self.world.folder(node).mount_apart(&["--cluster", &self.url(node), "--store", &store]).0
    }

    /// Waits until `node` reports these states for the voting stores.
    pub fn await_stores(&self, node: &str, expected: &[&str]) {
        wait_until(&format!("the stores are {expected:?}"), || {
            self.status(node)["stores"]
                .as_array()
                .unwrap()
                .iter()
                .map(|store| &store["state"])
                .eq(expected)
        });
    }

    /// Ends the leader's term without its consent, and reserves the election for `node`.
    pub fn depose_for(&self, node: &str) {
        let encode = |text: &str| cid::multibase::Base::Base64Pad.encode(text);
        let successor = encode(&json!({ "node": node, "force": false }).to_string());
        let put = json!({ "key": encode("/cairn/lab/successor"), "value": successor });
        let delete = json!({ "key": encode("/cairn/lab/leader") });
        let body =
            json!({ "success": [{ "request_put": put }, { "request_delete_range": delete }] });
        let url = format!("http://127.0.0.1:{}/v3/kv/txn", self.etcd.port);
        let send =
            async { crate::support::http_client().post(url).body(body.to_string()).send().await };
        tokio::runtime::Runtime::new().unwrap().block_on(send).unwrap().error_for_status().unwrap();
    }

    /// Ends a node's lease, as its expiry would.
    pub fn revoke(&self, node: &str) {
        let found =
            self.etcd.control(&["get", &format!("/cairn/lab/members/{node}"), "-w", "json"]);
        let lease = found.ok().json()["kvs"][0]["lease"].as_i64().unwrap();
        self.etcd.control(&["lease", "revoke", &format!("{lease:x}")]).ok();
    }
}
