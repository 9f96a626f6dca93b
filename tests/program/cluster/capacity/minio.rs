//! The commands of `src/docs/guide/minio.md`, on hosts that have their own network and directories.
//! etcd runs without TLS, so a script stands in for `mount.sh`.

use std::fs;
use std::process::Command;

use crate::cluster::etcd::{Process, require_etcd};
use crate::cluster::hosts::{Cluster, NODES};
use crate::cluster::network::{Network, address};
use crate::cluster::site::write_synced;
use crate::support::{Mounted, PATIENCE, Random, Run, World, require_programs, run, wait_until};

const GUIDE: &str = include_str!("../../../../src/docs/guide/minio.md");
const FILES: u64 = 12;

/// Sends a PUT that must not replace the object `$1`, and prints the status.
const CREATE: &str = r#"
. ./etc/s3.keys
echo "user = $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" | curl -s -K - -X PUT -d "$$" -o /dev/null \
    -w '%{http_code}' --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
    -H 'If-None-Match: *' "http://127.0.0.1:9000/lab/race/$1"
"#;

struct Lab<'w> {
    cluster: Cluster<'w>,
    servers: Vec<Option<Process>>,
    _disks: Vec<Mounted>,
}

impl Drop for Lab<'_> {
    fn drop(&mut self) {
        self.cluster.stop();
    }
}

fn content(number: u64) -> Vec<u8> {
    Random::new(number + 1).bytes([100, 300_000, 5 << 20][number as usize % 3])
}

impl<'w> Lab<'w> {
    /// Follows the guide. The first node leads.
    fn start(world: &'w World) -> Self {
        require_etcd();
        require_programs(&["minio", "curl", "openssl"]);
        let network = Network::create(world, NODES.end);
        let cluster = Cluster::start(world, network, NODES, |_, _| unreachable!());
        let disk = |name: String| Mounted::new(world, &name, &["-t", "tmpfs", "tmpfs"]);
        let names = NODES.flat_map(|host| [1, 2].map(|number| format!("h{host}/disk{number}")));
        let mut lab = Self { cluster, servers: Vec::new(), _disks: names.map(disk).collect() };

        let url = format!("etcd://{}/lab?node=$NODE", lab.cluster.list(address));
        let script = format!("exec cairn mount --cluster \"{url}\" \"$@\"");
        fs::write(world.make_dir("etc/lab").join("mount.sh"), script).unwrap();
        lab.run(0, "openssl rand").ok();
        lab.servers = NODES.map(|host| Some(lab.start_server(host))).collect();
        NODES.for_each(|host| lab.await_server(host));

        wait_until("the bucket exists", || lab.run(0, "-X PUT").code == 0);
        lab.run(0, "cairn init").ok();
        NODES.for_each(|host| drop(lab.run(host, "mount.sh").ok()));
        assert_eq!(lab.cluster.settle(), 0);
        lab
    }

    /// Returns the block of commands in the guide that contains `text`, with a host's paths.
    fn step(&self, host: usize, text: &str) -> String {
        let world = self.cluster.world;
        let mut blocks =
            GUIDE.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0);
        let block = blocks.find(|block| block.contains(text));
        block
            .unwrap_or_else(|| panic!("no `{text}` in the guide"))
            .replace("10.0.0.", "10.77.0.")
            .replace("/etc/cairn", &world.text("etc"))
            .replace("/var/lib/cairn/lab", self.cluster.folder(host).to_str().unwrap())
            .replace("/var/lib/cairn", &world.text(""))
            .replace("/srv/lab", self.cluster.mountpoint(host).to_str().unwrap())
    }

    fn shell(&self, host: usize, script: &str) -> Command {
        let cairn = std::path::Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
        let path = format!("{}:{}", cairn.display(), std::env::var("PATH").unwrap());
        let mut command = self.cluster.network.command(host, "sh");
        command.args(["-ec", script]).env("PATH", path).env("NODE", format!("n{host}"));
        command
    }

    fn run(&self, host: usize, text: &str) -> Run {
        run(self.shell(host, &self.step(host, text)), PATIENCE)
    }

    /// Starts a server that sees the host's disks in `/mnt`. A copy of another test's mount would keep
    /// that mount alive, so it has none.
    fn start_server(&self, host: usize) -> Process {
        let world = self.cluster.world;
        let script = format!(
            "mount --rbind h{host} /mnt
             findmnt -rno TARGET | grep /cairn-test- | sort -r | xargs -r -n 1 umount -cil || true
             {}",
            self.step(host, "minio server")
        );

        let mut command = self.cluster.network.command(host, "unshare");
        command.args(["--mount", "sh", "-ec", &script]);
        Process::start(world, command, &format!("minio{host}.log"))
    }

    fn await_server(&self, host: usize) {
        let check = "curl -fs http://127.0.0.1:9000/minio/health/cluster";
        wait_until("MinIO takes writes", || run(self.shell(host, check), PATIENCE).code == 0);
    }

    /// Has each of `hosts` create an object twice, all at once. Returns how many succeed.
    fn race(&self, name: &str, hosts: &[usize]) -> usize {
        let create = |host: usize| {
            let mut command = self.shell(host, CREATE);
            command.args(["sh", name]);
            move || run(command, PATIENCE).ok().stdout
        };
        let statuses: Vec<String> = std::thread::scope(|scope| {
            let racers: Vec<_> =
                hosts.iter().chain(hosts).map(|host| scope.spawn(create(*host))).collect();
            racers.into_iter().map(|racer| racer.join().unwrap()).collect()
        });
        assert!(statuses.iter().all(|one| one == "200" || one == "412"), "{name}: {statuses:?}");
        statuses.iter().filter(|status| *status == "200").count()
    }

    fn write(&self, node: usize, numbers: std::ops::Range<u64>) {
        for number in numbers {
            let path = self.cluster.mountpoint(node).join(number.to_string());
            write_synced(&path, content(number)).unwrap();
        }
    }

    /// Waits until `node` has the first `count` files.
    fn await_files(&self, node: usize, count: u64) {
        for number in 0..count {
            let path = self.cluster.mountpoint(node).join(number.to_string());
            wait_until("the file is there", || fs::metadata(&path).is_ok_and(|one| one.len() > 0));
            wait_until("its bytes match", || {
                fs::read(&path).is_ok_and(|one| one == content(number))
            });
        }
    }

    /// Returns the one of `nodes` that takes writes, once there is one.
    fn await_writer(&self, nodes: &[usize]) -> usize {
        let writes =
            |node: &usize| write_synced(&self.cluster.mountpoint(*node).join("probe"), "x").is_ok();
        let mut writer = None;
        wait_until("a node takes writes", || {
            writer = nodes.iter().copied().find(writes);
            writer.is_some()
        });
        writer.unwrap()
    }
}

#[test]
#[ignore = "runs three MinIO servers; in scripts/soak long"]
fn files_outlive_the_leaders_machine() {
    let world = World::mountable();
    let mut lab = Lab::start(&world);
    lab.write(0, 0..FILES);

    lab.servers[0] = None;
    lab.cluster.kill(0);
    lab.cluster.etcd.remove(&0);
    let leader = lab.await_writer(&[1, 2]);
    lab.write(leader, FILES..2 * FILES);
    lab.await_files(1, 2 * FILES);
    lab.await_files(2, 2 * FILES);
}

#[test]
#[ignore = "runs three MinIO servers; in scripts/soak long"]
fn files_outlive_another_server_and_the_leader() {
    let world = World::mountable();
    let mut lab = Lab::start(&world);
    lab.write(0, 0..FILES);

    lab.servers[1] = None;
    lab.write(0, FILES..2 * FILES);
    lab.cluster.kill(0);
    lab.await_writer(&[2]);
    lab.write(2, 2 * FILES..3 * FILES);
    lab.await_files(2, 3 * FILES);

    lab.servers[1] = Some(lab.start_server(1));
    lab.await_files(1, 3 * FILES);
}

/// They do not hold on a server that has just returned, of which the guide warns.
#[test]
#[ignore = "runs three MinIO servers; in scripts/soak long"]
fn conditional_writes_hold_while_a_server_is_down() {
    let world = World::mountable();
    let mut lab = Lab::start(&world);
    let names = |prefix: &'static str| (0..25).map(move |number| format!("{prefix}{number}"));
    names("all").for_each(|name| assert_eq!(lab.race(&name, &[0, 1, 2]), 1, "{name}"));

    lab.servers[1] = None;
    names("all").for_each(|name| assert_eq!(lab.race(&name, &[0, 2]), 0, "{name}"));
    names("two").for_each(|name| assert_eq!(lab.race(&name, &[0, 2]), 1, "{name}"));
}
