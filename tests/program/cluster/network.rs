//! Hosts in network namespaces of their own, joined by a bridge.

use std::process::Command;

use crate::support::{World, cannot_run};

/// An address that no host has, so that frames sent to it are dropped without an error.
const NOWHERE: &str = "02:00:00:00:00:01";

pub struct Network<'w> {
    world: &'w World,
    hosts: usize,
}

pub fn address(host: usize) -> String {
    format!("10.77.0.{}", host + 1)
}

fn namespace(host: impl std::fmt::Display) -> String {
    format!("cairn-{}-{host}", std::process::id())
}

impl<'w> Network<'w> {
    /// Creates the hosts.
    pub fn create(world: &'w World, hosts: usize) -> Self {
        if !rustix::process::geteuid().is_root() {
            cannot_run("only root creates network namespaces");
        }

        let network = Self { world, hosts };
        let switch = namespace("switch");
        network.ip(&format!("netns add {switch}"));
        network.ip(&format!("-n {switch} link add name hub up type bridge"));
        for host in 0..hosts {
            let name = namespace(host);
            network.ip(&format!("netns add {name}"));
            network.ip(&format!(
                "-n {switch} link add port{host} type veth peer name eth0 netns {name}"
            ));
            network.ip(&format!("-n {switch} link set port{host} master hub up"));
            network.ip(&format!("-n {name} address add {}/24 dev eth0", address(host)));
            network.ip(&format!("-n {name} link set eth0 up"));
            network.ip(&format!("-n {name} link set lo up"));
        }

        network
    }

    fn ip(&self, words: &str) {
        self.world.run_ok("ip", &words.split(' ').collect::<Vec<_>>());
    }

    /// Returns a command that runs on a host. Its mounts are visible everywhere.
    pub fn command(&self, host: usize, program: &str) -> Command {
        let mut command = self.world.command("nsenter");
        command.arg(format!("--net=/run/netns/{}", namespace(host))).arg(program);
        for name in ["http_proxy", "https_proxy", "all_proxy"] {
            command.env_remove(name).env_remove(name.to_uppercase());
        }
        command
    }

    /// Drops all packets between `host` and each of `others`.
    pub fn partition(&self, host: usize, others: impl IntoIterator<Item = usize>) {
        for other in others.into_iter().filter(|other| *other != host) {
            for (from, to) in [(host, other), (other, host)] {
                let from = namespace(from);
                let to = address(to);
                self.ip(&format!(
                    "-n {from} neighbour replace {to} lladdr {NOWHERE} dev eth0 nud permanent"
                ));
            }
        }
    }

    /// Limits the traffic to `host` to 1 Mbit/s with a queue of a second, or ends that.
    pub fn set_slow(&self, host: usize, is_slow: bool) {
        let verb = if is_slow { "add" } else { "delete" };
        let words = format!(
            "-n {} qdisc {verb} dev port{host} root tbf rate 1mbit burst 32k latency 1s",
            namespace("switch")
        );
        self.world.run_ok("tc", &words.split(' ').collect::<Vec<_>>());
    }

    pub fn heal(&self) {
        for host in 0..self.hosts {
            self.ip(&format!("-n {} neighbour flush dev eth0 nud all", namespace(host)));
        }
    }
}

impl Drop for Network<'_> {
    fn drop(&mut self) {
        for name in (0..self.hosts).map(namespace).chain([namespace("switch")]) {
            drop(self.world.run("ip", &["netns", "delete", &name]));
        }
    }
}
