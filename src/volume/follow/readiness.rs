//! Tells whether a cluster's node can accept writes, now or as the next leader.
//!
//! An *obstacle* is a reason why it cannot, worded as a clause for the user in which "it" is the
//! node. The functions that look for one return `None` if there is none.

use cairnfs_base::types::BackendId;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_replication::machine::{Candidate, DomainSet};
use cairnfs_replication::voting::{Election, MIN_VOTERS};
use cairnfs_replication::{BackendState, cause_and_hint};
use cairnfs_store::StoreError;

use crate::handle::Volume;
use crate::safety::{following, stale_cause};

/// A node counts as full if it has less free space than this beyond its disk's reserve.
const MIN_FREE_BYTES: u64 = 2 << 20;

impl Volume {
    /// Returns why this node's block store or metadata engine would refuse a write.
    #[doc(hidden)]
    pub fn disk_obstacle(&self) -> Option<String> {
        // This checks only the present free space, without writes that are accepted but not stored.
        let owed_bytes = 0;
        let store_check =
            self.store.check_poison().and_then(|()| self.store.admit(MIN_FREE_BYTES, owed_bytes));
        match store_check {
            Ok(()) => self.namespace.engine().admit().err().map(|error| error.to_string()),
            Err(StoreError::NoSpace) => Some("its local disk is full".to_owned()),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Returns whether all backends respond to this leader, but none accepts its writes.
    #[doc(hidden)]
    pub fn is_refused_by_backends(&self) -> bool {
        let statuses = self.registry.statuses();
        statuses.iter().all(|status| status.state == BackendState::ReadOnly)
            && statuses.iter().any(|status| !status.last_error.is_empty())
    }

    /// Fails unless this node could write to each backend.
    #[doc(hidden)]
    pub fn probe_writes(&self) -> Result<()> {
        for spec in self.registry.specs().iter().filter(|spec| !spec.is_read_only()) {
            let backend = self.open_for_writing(spec)?;
            if backend.capabilities().read_only {
                return Err(failed(format!("backend \"{}\" rejects its writes", spec.id)));
            }
            self.bridge.block_on(backend.probe()).map_err(failed)?;
        }
        Ok(())
    }

    /// Returns whether the location `id` is not configured as read-only on this node.
    fn may_write_to(&self, id: &BackendId) -> bool {
        self.registry.specs().iter().all(|spec| spec.id != *id || !spec.is_read_only())
    }

    /// Returns why this node could not make the copies that the policy requires.
    #[doc(hidden)]
    pub fn policy_obstacle(&self) -> Option<String> {
        let policy = self.policy_in_effect();
        let is_writable = |location: &Candidate| self.may_write_to(&location.id);
        let copies =
            self.registry.locations().count_domains(&DomainSet::default(), &policy, is_writable);
        if copies >= usize::from(policy.min) {
            return None;
        }

        let alternative = if self.registry.is_local_cache() {
            ", or mount it with --local-role replica"
        } else {
            ""
        };
        Some(format!(
            "it could keep {copies} of the {} required copies; add a backend{alternative}",
            policy.min
        ))
    }

    /// Returns the election that this node could hold now among the voting stores that it reaches,
    /// leaving out `lost_store`. Returns `None` if no voters decide who leads.
    #[doc(hidden)]
    pub fn possible_election(&self, lost_store: Option<&BackendId>) -> Option<Election> {
        let is_forced = false;
        let absent_backends = self.dispensable_backends(is_forced);
        // A store is identified by the unique ID in its marker file.
        let present = self
            .registry
            .markers()
            .into_iter()
            .filter(|(id, _)| !absent_backends.contains(id) && Some(id) != lost_store);

        let in_sync_set = self.registry.voting.newest_set()?;
        let present_stores = present.map(|(id, store)| (store, id)).collect();
        Election::new(&in_sync_set, &present_stores)
    }

    /// Describes a store that the leader keeps in sync, but this node cannot use.
    fn unreachable_member_obstacle(&self, election: &Election) -> Option<String> {
        let set = &election.set;
        let is_member =
            |id: &BackendId| set.members.iter().any(|store| set.voters.get(store) == Some(id));
        let down = self
            .registry
            .statuses()
            .into_iter()
            .find(|status| status.state == BackendState::Down && is_member(&status.id))?;

        Some(format!(
            "store \"{}\" is in sync, but unreachable from it ({}); if it lacks the token, \
             mount it again with --backend URL",
            down.id, down.last_error
        ))
    }

    /// Returns why the backends would not let this node lead if `lost_store` failed. With voters, a
    /// majority of the stores must be in sync. Without them, every writable backend is needed.
    fn backend_obstacle(&self, lost_store: Option<&BackendId>) -> Option<String> {
        if let Some(election) = self.possible_election(lost_store) {
            let lacks_majority = election.sources().len() < election.set.majority();
            let obstacle =
                election.obstacle().or_else(|| self.unreachable_member_obstacle(&election));
            if obstacle.is_none() && lacks_majority {
                return Some("writes would wait until another store has caught up".to_owned());
            }
            return obstacle;
        }

        if lost_store.is_some() {
            return Some(format!(
                "the leader's store is needed until {MIN_VOTERS} stores are in sync"
            ));
        }

        let mut statuses = self.registry.statuses().into_iter();
        let down = statuses
            .find(|status| status.state == BackendState::Down && self.may_write_to(&status.id))?;
        let cause = cause_and_hint(&down.last_error);
        Some(format!("backend \"{}\" is unreachable from it ({cause})", down.id))
    }

    /// Returns why this session's tree may lack changes that the writer has acknowledged.
    #[doc(hidden)]
    pub fn staleness(&self) -> Option<String> {
        match self.follower.as_deref() {
            Some(follower) => stale_cause(&following(follower)).cloned(),
            None => self.registry.is_passive().then(|| "it follows no leader yet".to_owned()),
        }
    }

    /// Returns why a failover to this node would not restore writes. `lost_store` is the store that
    /// would fail together with the leader. This uses only known state, and sends no request.
    #[doc(hidden)]
    pub fn failover_obstacle(&self, lost_store: Option<&BackendId>) -> Option<String> {
        let following = self.follower.as_deref().map(following);
        self.backend_obstacle(lost_store)
            .or_else(|| self.policy_obstacle())
            .or_else(|| self.disk_obstacle())
            .or_else(|| stale_cause(following.as_ref()?).cloned())
    }
}
