//! The cluster state that a storage node keeps durably for each volume.
//!
//! A node remembers the newest leader's [`Term`], so that it can refuse the writes of former
//! leaders. It also remembers the [`InSyncSet`], which tells a new leader which nodes have every
//! acknowledged write.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use cairnfs_base::types::{BackendId, VolumeId, WriterId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::Result;

/// The request header in which a leader sends its [`Term`], as JSON.
pub(crate) const TERM_HEADER: &str = "cairn-term";

/// Maps the ID of each store to the ID of its backend. A store that is wiped keeps its backend ID,
/// but gets a new store ID.
pub type Stores = BTreeMap<Uuid, BackendId>;

/// One leader's time in office: the epoch that it was elected in, and its writer session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Term {
    pub volume: VolumeId,
    pub epoch: u64,
    pub session: WriterId,
}

/// The voters of a volume, and those of them that have every acknowledged write.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InSyncSet {
    /// Orders the sets, together with `version`.
    pub epoch: u64,
    /// Orders the sets of one epoch.
    pub version: u64,
    pub voters: Stores,
    /// The store IDs of the voters that have every acknowledged write.
    pub members: BTreeSet<Uuid>,
    /// The journal streams of the recent leaders whose acknowledged writes the members have.
    pub streams: Vec<WriterId>,
}

impl InSyncSet {
    /// Replaces `known` if this set is newer.
    pub fn update(&self, known: &mut Option<Self>) {
        let is_newer =
            known.as_ref().is_none_or(|old| (old.epoch, old.version) < (self.epoch, self.version));
        if is_newer {
            *known = Some(self.clone());
        }
    }

    /// Returns the number of voters that form a majority, or 0 if there are no voters.
    pub fn majority(&self) -> usize {
        (self.voters.len() / 2 + 1).min(self.voters.len())
    }
}

/// The durable state of one store for one volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub term: Option<Term>,
    pub in_sync: Option<InSyncSet>,
}

impl Vote {
    /// Returns the epoch of the newest known term, or 0 if there is none.
    pub fn epoch(&self) -> u64 {
        self.term.map_or(0, |term| term.epoch)
    }

    /// Returns whether a request of `term` is accepted: it must be the known term, or have a later
    /// epoch. An epoch thus belongs to one session, even if etcd, which assigns the epochs, is
    /// restored from a backup and assigns one a second time.
    pub fn admits(&self, term: &Term) -> bool {
        self.term.is_none_or(|own| own == *term || own.epoch < term.epoch)
    }

    /// Returns the state after accepting `term`, with `set` if that is newer. Returns `None` if the
    /// term is not admitted.
    pub fn advanced(&self, term: &Term, set: Option<&InSyncSet>) -> Option<Self> {
        let mut in_sync = self.in_sync.clone();
        if let Some(set) = set {
            set.update(&mut in_sync);
        }
        self.admits(term).then_some(Self { term: Some(*term), in_sync })
    }
}

/// A store that can take part in elections. Its calls bypass the limits and retries of a backend.
#[async_trait]
pub trait Voter: Send + Sync {
    /// Sends `term` with every later request, so that the store can refuse it once it is over.
    fn bind(&self, term: Term);

    /// Returns the store's state for `volume`.
    async fn read_vote(&self, volume: VolumeId) -> Result<Vote>;

    /// Durably fences the terms before the bound one, and stores `set` if it is newer.
    async fn advance(&self, set: Option<&InSyncSet>) -> Result<Vote>;
}
