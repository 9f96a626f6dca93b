//! A machine of a cluster, as `cairn cluster certs` names it: `[NAME=]ADDRESS[:PORT[:PEER_PORT]]`.

use std::net::IpAddr;
use std::str::FromStr;

use cairnfs_base::types::error::{Error, Result, usage};
use cairnfs_base::types::printable;
use serde::{Deserialize, Serialize};
use url::Host;

use crate::daemon::cluster::url::check_name;

/// The standard client port of etcd.
const DEFAULT_CLIENT_PORT: u16 = 2379;

/// A machine of a cluster, with the address and the ports of its etcd member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Machine {
    /// The name of its folder and of its etcd member.
    pub name: String,
    /// A host name or an IP address, without brackets.
    pub address: String,
    /// The port on which etcd serves mounts and other clients.
    pub client_port: u16,
    /// The port on which etcd serves its other members.
    pub peer_port: u16,
    /// Whether the machine joins a running etcd, instead of starting one with the others.
    pub joins: bool,
}

impl FromStr for Machine {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |cause: &str| {
            usage(format!("`{}`: {cause}", printable(text)))
                .with_hint("write [NAME=]ADDRESS[:PORT[:PEER_PORT]], such as a=10.0.0.1 or nas.lan")
        };

        let (name, endpoint) = match text.trim().split_once('=') {
            Some((name, endpoint)) => (Some(name), endpoint),
            None => (None, text.trim()),
        };
        if endpoint.contains("://") {
            return Err(invalid("it is a URL, not an address"));
        }
        if endpoint.contains(',') {
            return Err(invalid("separate the machines with spaces, not commas"));
        }

        // Brackets set an IPv6 address apart from the ports.
        let is_bare_ipv6 = endpoint.parse::<std::net::Ipv6Addr>().is_ok();
        let endpoint = if is_bare_ipv6 { &format!("[{endpoint}]") } else { endpoint };
        let host_end = match endpoint.find(']') {
            Some(bracket) => bracket + 1,
            None => endpoint.find(':').unwrap_or(endpoint.len()),
        };
        let (host, ports) = endpoint.split_at(host_end);

        let host = Host::parse(host).map_err(|_| invalid("it has no valid address"))?;
        let address = host.to_string().trim_matches(['[', ']']).to_owned();
        let is_host_character = |c: char| c.is_ascii_alphanumeric() || ".-_:".contains(c);
        let is_wildcard = address.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
        if !address.chars().all(is_host_character) || is_wildcard {
            return Err(invalid("other machines cannot reach it at that address"));
        }

        // `ports` is empty or starts with a colon. The peer port defaults to the next higher one.
        let ports: Result<Vec<u16>, _> = ports.split(':').skip(1).map(str::parse).collect();
        let (client_port, peer_port) = match ports.as_deref() {
            Ok([]) => (DEFAULT_CLIENT_PORT, DEFAULT_CLIENT_PORT + 1),
            Ok(&[client]) if client != 0 && client != u16::MAX => (client, client + 1),
            Ok(&[client, peer]) if client != 0 && peer != 0 && client != peer => (client, peer),
            Ok([_, _, _, ..]) => return Err(invalid("it has more than two ports")),
            _ => return Err(invalid("it needs two different ports from 1 to 65535")),
        };

        let name = check_name("machine", name.unwrap_or(&address.replace(':', "-")))?;
        if name.starts_with('.') || name == super::authority::FOLDER {
            return Err(invalid("that name is reserved"));
        }
        Ok(Self { name, address, client_port, peer_port, joins: false })
    }
}

impl Machine {
    pub fn is_loopback(&self) -> bool {
        self.address.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    }

    /// Returns `ADDRESS:PORT`.
    pub fn endpoint(&self, port: u16) -> String {
        let address = &self.address;
        if address.contains(':') {
            format!("[{address}]:{port}")
        } else {
            format!("{address}:{port}")
        }
    }

    pub fn client_url(&self) -> String {
        format!("https://{}", self.endpoint(self.client_port))
    }

    pub fn peer_url(&self) -> String {
        format!("https://{}", self.endpoint(self.peer_port))
    }

    /// Returns the URL on which etcd listens. etcd accepts no host name here, so a machine that is
    /// not on loopback gets 0.0.0.0, with which etcd also accepts IPv6.
    pub fn listen_url(&self, port: u16) -> String {
        let address =
            if self.is_loopback() { self.endpoint(port) } else { format!("0.0.0.0:{port}") };
        format!("https://{address}")
    }

    pub fn shares_port_with(&self, other: &Self) -> bool {
        let ports = [self.client_port, self.peer_port];
        self.address == other.address
            && (ports.contains(&other.client_port) || ports.contains(&other.peer_port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read_in_every_form() {
        for (text, name, peer_url) in [
            ("NAS.lan", "nas.lan", "https://nas.lan:2380"),
            ("a=10.0.0.1:3000", "a", "https://10.0.0.1:3001"),
            ("fd00::1", "fd00--1", "https://[fd00::1]:2380"),
            ("b=[fd00::2]:3000:4000", "b", "https://[fd00::2]:4000"),
        ] {
            let machine: Machine = text.parse().unwrap();
            assert_eq!((machine.name.as_str(), machine.peer_url().as_str()), (name, peer_url));
        }

        for text in
            ["", "a=", "0.0.0.0", "a,b", "a:x", "a:1:1", "..=a", "x/y=a", "authority", "a$b"]
        {
            assert!(text.parse::<Machine>().is_err(), "{text}");
        }
    }
}
