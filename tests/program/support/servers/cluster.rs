//! IPFS Cluster peers for backend tests.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::run::run;
use crate::support::{KuboDaemon, World, cannot_run, free_port, wait_until};

/// An IPFS Cluster peer on loopback, with a dedicated Kubo daemon. It keeps its ports across
/// restarts.
pub struct ClusterPeer<'w> {
    world: &'w World,
    name: String,
    pub kubo: KuboDaemon<'w>,
    /// Port of the REST API.
    pub port: u16,
    /// Port of the IPFS proxy.
    pub proxy: u16,
    /// Port of the Pinning Service API.
    pub service: u16,
    swarm: u16,
    /// The `USER:PASSWORD` that both APIs require.
    credentials: Option<String>,
    /// Address of the peer to bootstrap from.
    first: Option<String>,
    daemon: Option<Child>,
}

/// The secret shared by all peers of a cluster.
const SECRET: &str = "6a0c1f8b3e2d4c5a9788695a4b3c2d1e0f1e2d3c4b5a69788796a5b4c3d2e1f0";

impl<'w> ClusterPeer<'w> {
    /// Starts a cluster of `peers` peers and waits until all have joined.
    pub fn start(world: &'w World, peers: usize) -> Vec<Self> {
        let mut all: Vec<Self> = Vec::new();
        for number in 0..peers {
            let first = all.first().map(Self::address);
            all.push(Self::one(world, &format!("peer{number}"), first, None));
        }

        let port = all[0].port;
        wait_until("the peers report each other's ping and free space", || {
            ["ping", "freespace"].iter().all(|name| {
                let (status, body) = get(port, &format!("/monitor/metrics/{name}"), None);
                status == 200 && body.as_array().is_some_and(|all| all.len() == peers)
            })
        });
        all
    }

    /// Starts a single peer that requires `credentials`, given as `USER:PASSWORD`.
    pub fn start_guarded(world: &'w World, credentials: &str) -> Self {
        Self::one(world, "guarded", None, Some(credentials.to_owned()))
    }

    fn one(
        world: &'w World,
        name: &str,
        first: Option<String>,
        credentials: Option<String>,
    ) -> Self {
        if Command::new("ipfs-cluster-service").arg("version").output().is_err() {
            cannot_run("ipfs-cluster-service is not in the PATH");
        }

        // It always searches for a UPnP router, and no setting turns that off.
        if fs::read_to_string("/proc/net/route").unwrap().lines().count() > 1 {
            cannot_run("IPFS Cluster runs only in the network namespace of scripts/test");
        }

        let kubo = KuboDaemon::start_as(world, &format!("{name}-kubo"), true);
        let port = free_port();
        let proxy = free_port();
        let service = free_port();
        let swarm = free_port();
        let name = name.to_owned();
        let mut peer = Self {
            world,
            name,
            kubo,
            port,
            proxy,
            service,
            swarm,
            credentials,
            first,
            daemon: None,
        };

        peer.init();
        peer.up();
        peer
    }

    fn dir(&self) -> PathBuf {
        self.world.path(&self.name)
    }

    fn command(&self) -> Command {
        let mut command = self.world.command("ipfs-cluster-service");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("CLUSTER_") {
                command.env_remove(name);
            }
        }
        command.env("CLUSTER_SECRET", SECRET).arg("-c").arg(self.dir());
        command
    }

    fn init(&self) {
        let mut command = self.command();
        // The default datastore, pebble, loses its most recent pins when it is killed.
        let words = ["init", "--consensus", "crdt", "--datastore", "leveldb", "--randomports"];
        command.args(words);
        run(command, Duration::from_mins(1)).ok();

        let path = self.dir().join("service.json");
        let mut all: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        let tcp = |port: u16| json!(format!("/ip4/127.0.0.1/tcp/{port}"));
        let cluster = &mut all["cluster"];
        cluster["peername"] = json!(self.name);
        cluster["listen_multiaddress"] = json!([tcp(self.swarm)]);
        cluster["enable_relay_hop"] = json!(false);
        cluster["mdns_interval"] = json!("0s");
        cluster["monitor_ping_interval"] = json!("1s");

        // Let peers catch up on missed updates after a second instead of a minute.
        all["consensus"]["crdt"]["rebroadcast_interval"] = json!("1s");
        let api = &mut all["api"];
        api["restapi"]["http_listen_multiaddress"] = tcp(self.port);
        api["pinsvcapi"]["http_listen_multiaddress"] = tcp(self.service);
        if let Some((user, password)) = self.credentials.as_ref().and_then(|c| c.split_once(':')) {
            for name in ["restapi", "pinsvcapi"] {
                api[name]["basic_auth_credentials"] = json!({ user: password });
            }
        }

        api["ipfsproxy"]["listen_multiaddress"] = tcp(self.proxy);
        api["ipfsproxy"]["node_multiaddress"] = tcp(self.kubo.port());
        let kubo = &mut all["ipfs_connector"]["ipfshttp"];
        kubo["node_multiaddress"] = tcp(self.kubo.port());
        kubo["connect_swarms_delay"] = json!("1s");
        all["monitor"]["pubsubmon"]["check_interval"] = json!("1s");
        for informer in ["disk", "pinqueue", "tags"] {
            all["informer"][informer]["metric_ttl"] = json!("2s");
        }
        fs::write(&path, all.to_string()).unwrap();
    }

    /// Returns the multiaddress at which other peers reach this one.
    fn address(&self) -> String {
        let path = self.dir().join("identity.json");
        let all: Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
        format!("/ip4/127.0.0.1/tcp/{}/p2p/{}", self.swarm, all["id"].as_str().unwrap())
    }

    fn log(&self) -> PathBuf {
        self.world.path(&format!("{}.log", self.name))
    }

    /// Starts the daemon and waits until it responds.
    pub fn up(&mut self) {
        assert!(self.daemon.is_none(), "the daemon is already running");
        self.daemon = Some(self.spawn());
        let port = self.port;
        let credentials = self.credentials.clone();
        wait_until("the cluster's peer is up", || {
            if self.daemon.as_mut().is_some_and(|daemon| daemon.try_wait().unwrap().is_some()) {
                // v1.1.6 crashes with a nil pointer if a request arrives before it is ready.
                self.daemon = Some(self.spawn());
            }
            TcpStream::connect(("127.0.0.1", port)).is_ok()
                && get(port, "/id", credentials.as_deref()).0 == 200
        });
    }

    fn spawn(&self) -> Child {
        let log = fs::File::options().append(true).create(true).open(self.log()).unwrap();
        let mut command = self.command();
        command.arg("daemon");
        if let Some(first) = &self.first {
            command.args(["--bootstrap", first]);
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        command.spawn().unwrap()
    }

    /// Kills the daemon without a clean shutdown.
    pub fn kill(&mut self) {
        let mut daemon = self.daemon.take().unwrap();
        daemon.kill().unwrap();
        daemon.wait().unwrap();
    }

    /// Returns a backend URL with the extra settings `more`. Blocks are read through this peer's
    /// proxy.
    pub fn url(&self, folder: &str, more: &str) -> String {
        let port = self.port;
        let proxy = self.proxy;
        let settings = format!("kubo=ipfs://127.0.0.1:{proxy}&public=1{more}");
        format!("ipfs-cluster://127.0.0.1:{port}/{folder}?{settings}")
    }

    /// Sends a GET request to the REST API and returns the JSON body.
    pub fn asks(&self, path: &str) -> Value {
        let (status, body) = get(self.port, path, self.credentials.as_deref());
        assert_eq!(status, 200, "{path}: {body}");
        body
    }

    /// Requests an access token for the configured user.
    pub fn token(&self) -> String {
        let (status, body) = ask("POST", self.port, "/token", self.credentials.as_deref());
        assert_eq!(status, 200, "{body}");
        body["token"].as_str().unwrap().to_owned()
    }
}

impl Drop for ClusterPeer<'_> {
    fn drop(&mut self) {
        if self.daemon.is_some() {
            self.kill();
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.log()).unwrap_or_default();
            let tail: Vec<&str> = log.lines().rev().take(60).collect();
            eprintln!("{}:", self.log().display());
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
        }
    }
}

fn get(port: u16, path: &str, credentials: Option<&str>) -> (u16, Value) {
    ask("GET", port, path, credentials)
}

fn ask(method: &str, port: u16, path: &str, credentials: Option<&str>) -> (u16, Value) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let auth = credentials.map(|pair| {
        let encoded = ::cid::multibase::Base::Base64Pad.encode(pair);
        format!("Authorization: Basic {encoded}\r\n")
    });
    let auth = auth.unwrap_or_default();
    // HTTP/1.0 avoids chunked responses.
    let head = format!("{method} {path} HTTP/1.0\r\nHost: h\r\n{auth}\r\n");
    stream.write_all(head.as_bytes()).unwrap();

    let mut text = String::new();
    if stream.read_to_string(&mut text).is_err() {
        // The peer exited before it finished the response.
        return (0, Value::Null);
    }

    let status = text.split(' ').nth(1).and_then(|word| word.parse().ok()).unwrap_or(0);
    let body = text.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    (status, serde_json::from_str(body).unwrap_or(Value::Null))
}
