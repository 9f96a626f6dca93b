//! The clients that a leader knows, and those that its grace period waits for.
//!
//! A new leader begins with the clients of its predecessor. It runs no other calls during a *grace
//! period*, which lasts until each of them has reclaimed its open files and locks, or has been
//! removed as overdue.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairnfs_metadata::ClientId;

use crate::forward::call::Continuity;

/// The time for which the grace period waits for a node that has no lease. After a stall of etcd,
/// every node has lost its lease, and one is elected before the others have their new ones.
const LEASELESS_TIMEOUT: Duration = Duration::from_secs(2);

struct ClientState {
    node: String,
    /// The client's latest session in this term, or `None` until it has connected.
    session: Option<u64>,
    /// The latest session in which the client has reclaimed all of its state.
    reclaimed_in: Option<u64>,
    /// When the client last connected, or sent a call during the grace period. Until then, it is
    /// the time at which the client was added.
    last_contact: Instant,
    /// The client's node has connected with another mount, so this client will not return.
    is_replaced: bool,
}

/// The client that a session belongs to, and the leader's knowledge of its earlier session.
pub(in crate::forward) struct Connected {
    pub client: ClientId,
    pub continuity: Continuity,
}

/// The clients of one term, and how far each has come with its reclaim.
#[derive(Default)]
pub(in crate::forward) struct Roster {
    clients: BTreeMap<ClientId, ClientState>,
}

impl Roster {
    /// Adds a client of the previous leader, which the grace period then waits for.
    pub fn add_previous_client(&mut self, client: ClientId, node: &str, now: Instant) {
        let node = node.to_owned();
        let expected = ClientState {
            node,
            session: None,
            reclaimed_in: None,
            last_contact: now,
            is_replaced: false,
        };
        self.clients.insert(client, expected);
    }

    /// Gives `session` to the client that the node has named. If that is unknown, the node becomes
    /// the client `new_id`, which has nothing to reclaim.
    pub fn connect(
        &mut self,
        previous_id: Option<ClientId>,
        new_id: ClientId,
        node: &str,
        session: u64,
        now: Instant,
    ) -> Connected {
        if let Some(id) = previous_id
            && let Some(client) = self.clients.get_mut(&id)
            && client.node == node
            && !client.is_replaced
        {
            client.session = Some(session);
            client.last_contact = now;
            let has_reclaimed = client.reclaimed_in.is_some();
            let continuity = if has_reclaimed { Continuity::SameTerm } else { Continuity::NewTerm };
            return Connected { client: id, continuity };
        }

        self.replace_clients_of(node);
        let client = ClientState {
            node: node.to_owned(),
            session: Some(session),
            reclaimed_in: Some(session),
            last_contact: now,
            is_replaced: false,
        };
        self.clients.insert(new_id, client);
        Connected { client: new_id, continuity: Continuity::Lost }
    }

    /// Notes that the earlier mounts of `node` will not return.
    fn replace_clients_of(&mut self, node: &str) {
        for client in self.clients.values_mut().filter(|client| client.node == node) {
            client.is_replaced = true;
        }
    }

    /// Notes a call of the client, which shows that its reclaim makes progress.
    pub fn note_contact(&mut self, id: ClientId, now: Instant) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.last_contact = now;
        }
    }

    /// Notes that the client has restored all of its state in `session`.
    pub fn end_reclaim(&mut self, id: ClientId, session: u64) {
        if let Some(client) = self.clients.get_mut(&id) {
            client.reclaimed_in = client.reclaimed_in.max(Some(session));
        }
    }

    pub fn contains(&self, id: ClientId) -> bool {
        self.clients.contains_key(&id)
    }

    /// Returns whether `session` is the one in which the client has connected last.
    pub fn is_latest(&self, id: ClientId, session: u64) -> bool {
        self.clients.get(&id).is_some_and(|client| client.session == Some(session))
    }

    /// Returns whether the client still depends on the handles of `session`, which has ended.
    pub fn needs_handles_of(&self, id: ClientId, session: u64) -> bool {
        // It does until it has reclaimed them in a later session. `None` is less than any session.
        self.clients.get(&id).is_some_and(|client| client.reclaimed_in <= Some(session))
    }

    /// Returns whether no client can reclaim a lock or replay a write any more.
    pub fn is_complete(&self) -> bool {
        self.clients.values().all(|client| client.reclaimed_in.is_some())
    }

    /// Returns the clients to expire: those that another mount has replaced, and those that have
    /// been silent for too long without finishing their reclaim. `timeout` applies to a node that
    /// has its lease, that is, to a live member of the cluster.
    pub fn overdue(
        &self,
        now: Instant,
        timeout: Duration,
        has_lease: &dyn Fn(&str) -> bool,
    ) -> Vec<ClientId> {
        let is_overdue = |client: &ClientState| {
            let limit = if has_lease(&client.node) { timeout } else { LEASELESS_TIMEOUT };
            client.is_replaced
                || (client.reclaimed_in.is_none() && now - client.last_contact > limit)
        };
        self.clients.iter().filter(|(_, client)| is_overdue(client)).map(|(id, _)| *id).collect()
    }

    pub fn remove(&mut self, id: ClientId) {
        self.clients.remove(&id);
    }
}
