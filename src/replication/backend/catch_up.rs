//! Waits until one backend has the verified copies that it should have.
//!
//! The planner decides which backends get a copy of a content, and the worker threads upload those.
//! This module wakes them, requests verifications, and watches the records until nothing is left to
//! do.
//!
//! A *pass* lists the contents page by page, and keeps those that it still waits for in a bounded
//! window. It visits each content once, so it ends even while files are being written.

use std::collections::HashMap;

use cairnfs_backends::Scrub;
use cairnfs_base::types::{BackendId, Cid};
use cairnfs_metadata::{ContentRecord, CopyState};

use crate::error::ReplicationError;
use crate::machine::{Job, Locations, Plan};
use crate::replicator::Replicator;

/// Number of contents that are waited for at a time.
const WINDOW: usize = 512;
/// A content that fails this often during the pass is not waited for any longer.
const MAX_ATTEMPTS: u32 = 3;

/// The work that a content still needs at the backend.
enum RemainingWork {
    Nothing,
    /// The planner has an upload, a repair or a verification to do.
    Planned,
    /// The backend has a copy that has not been read back yet.
    ReadBack,
    /// The backend should have a copy, and cannot take one.
    Blocked,
}

/// One pass over all contents, which waits for each to be complete on one backend. Call
/// [`CatchUp::step`] until the pass is finished.
pub struct CatchUp<'c> {
    replicator: &'c Replicator,
    id: &'c BackendId,
    /// The last content that has been listed.
    last_listed: Option<Cid>,
    /// Whether all contents have been listed.
    is_listing_complete: bool,
    /// The contents that are waited for. Each has the number of its failed attempts before the wait
    /// began, or `None` until it is first checked.
    window: HashMap<Cid, Option<u32>>,
    /// Number of contents that need no more waiting.
    pub done: u64,
    /// The number of those that are blocked, or have failed too often.
    pub failed: u64,
    /// The last error among the failed contents.
    pub error: Option<String>,
}

impl<'c> CatchUp<'c> {
    pub fn new(replicator: &'c Replicator, id: &'c BackendId) -> Self {
        replicator.rescan_all();
        let window = HashMap::new();
        Self {
            replicator,
            id,
            last_listed: None,
            is_listing_complete: false,
            window,
            done: 0,
            failed: 0,
            error: None,
        }
    }

    pub fn is_finished(&self) -> bool {
        self.is_listing_complete && self.window.is_empty()
    }

    /// Returns whether the next step should follow a pause.
    pub fn is_waiting(&self) -> bool {
        if self.is_listing_complete { !self.window.is_empty() } else { self.window.len() >= WINDOW }
    }

    /// Lists more contents if the window has space, and checks each one in it. Does not wait for
    /// uploads.
    pub fn step(&mut self) -> Result<(), ReplicationError> {
        let shared = &self.replicator.shared;
        if !self.is_listing_complete && self.window.len() < WINDOW {
            let page = shared.namespace.contents_page(self.last_listed.as_ref(), WINDOW)?;
            self.last_listed = page.last().map(|(root, _)| *root);
            self.is_listing_complete = page.is_empty();
            let referenced = page.iter().filter(|(_, record)| record.is_pin());
            self.window.extend(referenced.map(|(root, _)| (*root, None)));
        }

        let locations = shared.registry.locations();
        for (root, earlier_attempts) in std::mem::take(&mut self.window) {
            match self.check_content(&root, earlier_attempts, &locations)? {
                Some(earlier_attempts) => {
                    self.window.insert(root, Some(earlier_attempts));
                }
                None => self.done += 1,
            }
        }

        self.replicator.flush_batches();
        shared.wake_workers();
        Ok(())
    }

    /// Checks one content of the window, and requests a verification if its copy needs one.
    ///
    /// Returns `None` if the content is done or has failed. Otherwise it stays in the window, with
    /// the returned number of attempts that had failed before this pass first checked it.
    fn check_content(
        &mut self,
        root: &Cid,
        earlier_attempts: Option<u32>,
        locations: &Locations,
    ) -> Result<Option<u32>, ReplicationError> {
        let shared = &self.replicator.shared;
        let record = shared.namespace.content(root)?.filter(ContentRecord::is_pin);
        let Some(record) = record else { return Ok(None) };
        let remaining_work = self.remaining_work(root, &record, locations);
        if matches!(remaining_work, RemainingWork::Nothing) {
            return Ok(None);
        }

        // The replication queue records the failed attempts of each content at each backend.
        let row = shared.namespace.queue_row(root)?;
        let failures = row.as_ref().and_then(|row| row.tried(self.id));
        let attempts = failures.map_or(0, |failures| failures.attempts);
        let earlier_attempts = earlier_attempts.unwrap_or(attempts);
        if matches!(remaining_work, RemainingWork::Blocked)
            || attempts.saturating_sub(earlier_attempts) >= MAX_ATTEMPTS
        {
            self.failed += 1;
            if let Some(failures) = failures {
                self.error = Some(failures.error.clone());
            }
            return Ok(None);
        }

        if matches!(remaining_work, RemainingWork::ReadBack) {
            // If the content is busy or the queue is full, the next step tries again.
            let _is_queued = shared.machine.assign_verification(self.id, root, &record);
        }
        Ok(Some(earlier_attempts))
    }

    fn remaining_work(
        &self,
        root: &Cid,
        record: &ContentRecord,
        locations: &Locations,
    ) -> RemainingWork {
        let machine = self.replicator.machine();
        let Some(index) = locations.number(self.id) else { return RemainingWork::Blocked };
        let backend = &locations.all[index];
        let plan = machine.plan(root, record, &machine.moment(locations)).plan;
        let is_for_backend = |(id, job): &(BackendId, Job)| id == self.id && *job != Job::Release;
        if matches!(&plan, Plan::Act(jobs) if jobs.iter().any(is_for_backend)) {
            return RemainingWork::Planned;
        }

        // A `Claimed` copy is one that the backend has acknowledged, but that is not verified yet.
        if let Some(copy) = record.good_copies().find(|copy| copy.backend == *self.id) {
            let can_read_back = backend.settings.scrub != Scrub::Audit && !backend.paused;
            let is_due = can_read_back && copy.state == CopyState::Claimed;
            return if is_due { RemainingWork::ReadBack } else { RemainingWork::Nothing };
        }

        // The backend has no copy, and none is planned. That is a failure only if it should have
        // one: it gets every file, or the planner cannot satisfy the content's policy elsewhere.
        let policy = machine.policy_of(record);
        let is_wanted = (locations.must_hold(index, &policy) || matches!(plan, Plan::Stuck(_)))
            && !backend.draining
            && !policy.exclude.contains(self.id);
        if is_wanted && !backend.takes(record.stored_bytes()) {
            RemainingWork::Blocked
        } else {
            RemainingWork::Nothing
        }
    }
}
