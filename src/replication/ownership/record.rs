//! The owner record that a claim points to, and the local liveness check of its session.
//!
//! The record tells a would-be owner who has the volume, and how long the owner may take to answer
//! a ping. If both run on one host, a socket shows at once whether the owner is alive.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use cairnfs_base::runtime::Shutdown;
use cairnfs_base::types::{Timestamp, cid, printable};
use serde::{Deserialize, Serialize};

use super::claims::Claim;
use crate::checkpoint::transfer::{Source, is_damage};
use crate::error::ReplicationError;

/// Number of successful connections after which a session counts as running. One is not enough,
/// because the socket of a killed process outlives it briefly.
const LIVENESS_PROBES: u32 = 10;
/// The pause after each of those connections.
const LIVENESS_PROBE_PAUSE: Duration = Duration::from_millis(30);

/// The host that a session runs on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    pub name: String,
    /// A hash of the machine id; empty if the machine has none.
    machine: String,
    /// The kernel's boot id, which changes with each reboot.
    boot: String,
    /// The network namespace. Abstract sockets are visible only within one.
    network: String,
}

impl Host {
    /// Describes this host. Fields that cannot be read stay empty.
    pub fn current() -> Self {
        let read = |path| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let network = std::fs::read_link("/proc/self/ns/net").unwrap_or_default();

        // Only a hash is published, because machine-id(5) asks to keep the ID confidential.
        let machine_id = read("/etc/machine-id");
        let machine = if machine_id.is_empty() {
            String::new()
        } else {
            cid::of_raw(format!("cairn:{machine_id}").as_bytes()).to_string()
        };

        Self {
            name: read("/proc/sys/kernel/hostname"),
            machine,
            boot: read("/proc/sys/kernel/random/boot_id"),
            network: network.display().to_string(),
        }
    }

    /// Returns whether `session` on `other` is running, or `None` if that cannot be determined
    /// locally.
    pub(super) fn sees_running(&self, other: &Self, session: &str) -> Option<bool> {
        if self.boot.is_empty() || other.boot.is_empty() {
            return None;
        }
        // The same boot ID means the same running kernel.
        if self.boot == other.boot {
            return (self.network == other.network).then(|| Beacon::is_bound(session));
        }
        // If the same machine has rebooted since, the session has certainly ended.
        let rebooted =
            !self.machine.is_empty() && self.machine == other.machine && self.name == other.name;
        rebooted.then_some(false)
    }
}

/// The description of an owner, stored in the block that its claim points to.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnerRecord {
    pub host: Host,
    pub pid: u32,
    /// The volume folder.
    pub folder: String,
    /// When the record was written.
    pub updated: Timestamp,
    /// The owner responds to a ping within about this many milliseconds.
    pub poll_ms: u64,
    /// The owner closed the volume.
    pub released: bool,
    /// The owner's settings, for a recovery.
    pub settings: serde_json::Value,
}

impl OwnerRecord {
    /// Reads a claim's record. Returns `None` if it is damaged or the session published none, as
    /// with earlier releases.
    pub fn read(source: &Source<'_>, claim: &Claim) -> Result<Option<Self>, ReplicationError> {
        if claim.record == super::placeholder_record(&claim.session)
            || claim.record == cid::of_nothing()
        {
            return Ok(None);
        }
        match source.block(&claim.record) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
            Err(error) if is_damage(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

impl std::fmt::Display for OwnerRecord {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let host = printable(&self.host.name);
        let folder = printable(&self.folder);
        write!(f, "host {host} (process {}, folder {folder})", self.pid)
    }
}

/// An abstract socket that exists exactly as long as a session does. It carries no data.
pub(super) struct Beacon(#[expect(dead_code, reason = "only held")] UnixDatagram);

impl Beacon {
    fn address(session: &str) -> std::io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("cairn-owner-{session}"))
    }

    pub fn bind(session: &str) -> std::io::Result<Self> {
        UnixDatagram::bind_addr(&Self::address(session)?).map(Self)
    }

    /// Returns whether the session's socket exists, and still does after a process that was just
    /// killed has had time to exit.
    fn is_bound(session: &str) -> bool {
        let connect = || UnixDatagram::unbound()?.connect_addr(&Self::address(session)?);
        // Nothing triggers this shutdown signal, so waiting for it is a plain sleep.
        let timer = Shutdown::default();
        (0..LIVENESS_PROBES).all(|_| connect().is_ok() && !timer.wait(LIVENESS_PROBE_PAUSE))
    }
}
