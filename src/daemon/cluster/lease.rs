//! The tasks that keep a node's lease, its member record and its view of the cluster current.
//!
//! A node counts as running for as long as it renews its lease in etcd. Its member record, and its
//! leader key if it has one, expire with the lease. The node itself treats the lease as expired
//! slightly earlier than etcd does, so that its term as the leader ends before another can start.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairnfs_base::types::VolumeId;
use cairnfs_base::types::error::{Result, busy, usage};
use tokio::time::{sleep, timeout};

use super::directory::{Member, View};
use super::node::{Lease, Node};

const RENEWALS_PER_LEASE: u32 = 5;
/// A lease counts as expired this much early, for differences in the rates of clocks.
const EXPIRY_MARGIN: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The view is read this often even if the watch reports nothing, because it may hang.
const WATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// Minimum time between two reads of the view.
const VIEW_INTERVAL: Duration = Duration::from_millis(50);
const DISCOVERY_INTERVAL: Duration = Duration::from_mins(1);
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Fails if the cluster of `view` serves a volume other than `volume`. `was_member` says that the
/// folder has been a node of this cluster. It may then have the only copy of the files, so the hint
/// warns against discarding it.
pub(super) fn check_volume(
    view: &View,
    cluster: &str,
    volume: VolumeId,
    was_member: bool,
) -> Result<()> {
    let Some(registered) = view.volume.as_ref().filter(|registered| registered.id != volume) else {
        return Ok(());
    };

    let hint = if was_member {
        format!(
            "keep this folder and its store. If etcd has lost its data and a new machine has created \
             that volume, unmount that machine, move its volume directory and store away, run \
             `etcdctl del --prefix /cairn/{cluster}/`, and mount here first; otherwise check the \
             cluster's name"
        )
    } else {
        "if this folder has the cluster's files, start a cluster under another name with it; \
         otherwise join with a new folder (--volume)"
            .to_owned()
    };

    let problem = format!(
        "cluster \"{cluster}\" serves volume {}, but this folder holds volume {volume}",
        registered.id
    );
    Err(usage(problem).with_hint(hint))
}

impl Node {
    /// Returns the lease `id`, whose validity counts from the time of the request. etcd starts
    /// its own timer later, so the lease cannot expire there first.
    fn lease_from(&self, id: i64, requested_at: Instant) -> Lease {
        Lease {
            id,
            valid_until: requested_at + self.options.url.lease.saturating_sub(EXPIRY_MARGIN),
        }
    }

    /// Obtains a lease and writes the member record.
    ///
    /// # Errors
    /// `Busy` if etcd is unreachable; `Usage` if the node does not belong in the cluster.
    pub(super) async fn register(&self) -> Result<()> {
        let directory = &self.directory;
        let member = self.member_record()?;
        let mut view = self.refresh().await?;
        let was_member = true;
        check_volume(&view, &self.options.url.name, self.volume, was_member)?;
        if let Some(namesake) = view.members.get(&self.id)
            && let Some(lease) = view.lease_of(&self.id)
        {
            if namesake.folder != member.folder {
                let problem = format!(
                    "the cluster has a node named \"{}\" already, at {}",
                    self.id, namesake.address
                );
                return Err(usage(problem).with_hint("set node=NAME in the cluster's URL"));
            }

            // This process holds the folder's lock, so the one that had that lease has ended.
            directory.etcd.revoke(lease).await?;
            view = self.refresh().await?;
        }

        let requested_at = Instant::now();
        let lease = directory.etcd.grant(self.options.url.lease).await?;
        if !directory.set_member(&view, &self.id, &member, lease).await? {
            return Err(busy("another node has just taken this name"));
        }
        *self.lease.lock() = Some(self.lease_from(lease, requested_at));
        self.refresh().await?;
        Ok(())
    }

    /// Returns the record that etcd should currently have for this node.
    fn member_record(&self) -> Result<Member> {
        let own = self.peer(&self.id).ok_or_else(|| usage("the peer server is not listening"))?;
        Ok(Member { conflict: self.conflict.lock().clone(), ..own.member.clone() })
    }

    /// Renews the lease, or registers again if there is none. Also updates the member record if it
    /// has changed.
    async fn renew(&self) -> Result<()> {
        let lease = self.lease.lock().map(|lease| lease.id);
        let requested_at = Instant::now();
        let Some(lease) = lease else { return self.register().await };
        let is_alive = self.directory.etcd.keep_alive(lease).await?;

        // `leading_epoch` ends this node's term as the leader if its lease has lapsed. That must
        // happen before the new validity is stored, even if etcd has extended the lease meanwhile.
        self.leading_epoch();
        *self.lease.lock() = is_alive.then(|| self.lease_from(lease, requested_at));
        if !is_alive {
            return Err(busy("the lease has expired"));
        }

        let view = self.view();
        let member = self.member_record()?;
        if view.members.get(&self.id) != Some(&member) && !self.has_left() {
            self.directory.set_member(&view, &self.id, &member, lease).await?;
        }
        Ok(())
    }

    /// Records the result of a renewal, and logs when renewals start or stop failing.
    pub(super) fn record_lease_result(&self, result: &Result<()>) {
        let error = result.as_ref().err().map(ToString::to_string);
        let mut last_error = self.lease_error.lock();
        let previous_error = std::mem::replace(&mut *last_error, error.clone());
        match (previous_error, error) {
            (None, Some(error)) => tracing::warn!(error, "cannot renew the lease; retrying"),
            (Some(_), None) => tracing::info!("the lease is renewed"),
            _ => {}
        }
    }

    fn is_running(&self) -> bool {
        !self.stop.is_triggered() && !self.has_left()
    }

    /// Starts the tasks. They end when the node stops or leaves.
    pub(super) fn keep_lease(self: &Arc<Self>) {
        self.bridge.spawn(Arc::clone(self).renew_periodically());
        self.bridge.spawn(Arc::clone(self).follow_view());
        self.bridge.spawn(Arc::clone(self).watch_term());
    }

    async fn renew_periodically(self: Arc<Self>) {
        while self.is_running() {
            let renewed = self.renew().await;
            self.record_lease_result(&renewed);
            let interval = self.options.url.lease / RENEWALS_PER_LEASE;
            sleep(if renewed.is_ok() { interval } else { RETRY_DELAY }).await;
        }
    }

    /// Reads the view whenever it may have changed, and from time to time the members of etcd.
    async fn follow_view(self: Arc<Self>) {
        let mut discovered_at: Option<Instant> = None;
        while self.is_running() {
            // The renewal reports the cause of a failure.
            let Ok(view) = self.refresh().await else {
                sleep(RETRY_DELAY).await;
                continue;
            };

            if discovered_at.is_none_or(|last| last.elapsed() >= DISCOVERY_INTERVAL) {
                discovered_at = Some(Instant::now());
                if let Err(error) = self.directory.etcd.discover_members().await {
                    tracing::debug!(%error, "cannot list the members of etcd");
                }
            }

            let watch_started_at = Instant::now();
            drop(timeout(WATCH_TIMEOUT, self.directory.watch(&view)).await);
            sleep(VIEW_INTERVAL.saturating_sub(watch_started_at.elapsed())).await;
        }
    }

    /// Fences the session soon after its term has ended, even while a renewal hangs.
    async fn watch_term(self: Arc<Self>) {
        while self.is_running() {
            // This is called for its side effect, which is to stop the writes of an ended term.
            self.leading_epoch();
            sleep(EXPIRY_CHECK_INTERVAL).await;
        }
    }

    /// Gives up the lease, so that the others need not wait for it to expire.
    pub(super) async fn release_lease(&self) -> Result<()> {
        let Some(lease) = self.lease.lock().take() else { return Ok(()) };
        Ok(self.directory.etcd.revoke(lease.id).await?)
    }
}
