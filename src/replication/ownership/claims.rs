//! The names by which sessions claim ownership of a backend.
//!
//! A session stores a claim on each backend, under the name
//! `volumes/<volume>/life-<epoch>-<session>`. The claim with the highest epoch owns the backend.
//!
//! A *ping*, `volumes/<volume>/life-ping-<session>`, requests the owner to show that it is alive.
//! Claims and pings share a prefix, so that one listing returns both.

use cairnfs_base::types::{Cid, VolumeId};

use crate::checkpoint::transfer::Source;
use crate::error::ReplicationError;

/// Returns the prefix that the names of a volume's claims and pings share.
pub(crate) fn prefix(volume: &VolumeId) -> String {
    format!("volumes/{volume}/life-")
}

pub(super) fn claim_name(volume: &VolumeId, epoch: u64, session: &str) -> String {
    format!("{}{epoch:020}-{session}", prefix(volume))
}

pub(super) fn ping_name(volume: &VolumeId, session: &str) -> String {
    format!("{}ping-{session}", prefix(volume))
}

/// One session's claim. Claims are ordered by epoch; the session id breaks a tie.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    pub epoch: u64,
    pub session: String,
    /// The block with the session's [`super::OwnerRecord`].
    pub record: Cid,
}

/// The claims on one backend.
#[derive(Debug, Clone, Default)]
pub struct Claims {
    /// All claims, in ascending order.
    pub(super) all: Vec<Claim>,
    /// Names of unanswered pings.
    pub(super) pings: Vec<String>,
}

impl Claims {
    /// Lists the claims and pings of `volume` on the backend that `source` accesses.
    pub fn read(source: &Source<'_>, volume: &VolumeId) -> Result<Self, ReplicationError> {
        let names = source.call(source.backend.names(&prefix(volume)))?;
        Ok(Self::parse(volume, names))
    }

    /// Parses a listing. Ignores foreign files, such as the conflict copies of a sync tool.
    pub fn parse(volume: &VolumeId, names: Vec<(String, Cid)>) -> Self {
        let prefix = prefix(volume);
        let mut claims = Self::default();
        for (name, record) in names {
            let parts = name.strip_prefix(&prefix).and_then(|rest| rest.split_once('-'));
            let Some((epoch, session)) = parts else { continue };
            if !session.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                continue;
            }

            if epoch == "ping" {
                claims.pings.push(name);
            } else if let Ok(epoch) = epoch.parse() {
                claims.all.push(Claim { epoch, session: session.to_owned(), record });
            }
        }

        claims.all.sort();
        claims
    }

    /// Returns the claim that owns the backend.
    pub fn highest(&self) -> Option<&Claim> {
        self.all.last()
    }
}
