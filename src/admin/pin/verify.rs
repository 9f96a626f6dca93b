//! `cairn pin verify`: reads replicas back and reports which were good, repaired or unreadable.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use super::batch::{Failures, WINDOW, ended};
use super::select::each_content;
use crate::metadata::CopyState;
use crate::protocol::failure::{ErrorCode, Failure, failed, usage};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::pins::What;
use crate::replication::machine::{Job, Outcome, since};
use crate::replication::{ReplicationError, Replicator};
use crate::types::{BackendId, Cid};
use crate::volume::handle::Volume;
use crate::volume::lookup::known_backend;

/// Contents that are only asked for, at most: lanes hold some thousand.
const ASKED: u64 = 4096;

/// Copies that are read back.
struct Proving {
    pub(super) what: String,
    pub(super) root: Cid,
    pub(super) places: Vec<BackendId>,
    pub(super) replicator: Arc<Replicator>,
}

impl Drop for Proving {
    fn drop(&mut self) {
        self.replicator.machine().unwatch(&self.root);
    }
}

#[derive(Default)]
struct Proofs {
    verified: u64,
    /// Sound as far as they were read.
    audited: u64,
    repaired: u64,
    /// Left out: found good not long ago.
    recent: u64,
    bad: Failures,
    unread: Failures,
    pub(super) contents: u64,
}

pub(super) fn verify(
    volume: &Volume,
    of: &[What],
    (backend, older): (Option<&str>, Option<Duration>),
    (audit, wait): (bool, bool),
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let job = if audit { Job::Audit } else { Job::Verify };
    let only = match backend {
        Some("local") => Some(BackendId::local()),
        Some(id) => Some(known_backend(volume, id)?),
        None => None,
    };
    let (mut window, mut proofs) = (VecDeque::<Proving>::new(), Proofs::default());
    let machine = volume.replicator.machine();
    let now = volume.clock.now();
    each_content(volume, of, &mut |what, root, record| {
        proofs.contents += 1;
        if !wait && proofs.contents > ASKED {
            return Err(usage(format!("these are more than {ASKED} contents: use --wait")));
        }
        let places = volume.registry.fleet().read().places();
        let mut asked = Vec::new();
        for copy in &record.copies {
            let wanted = only.as_ref().is_none_or(|id| *id == copy.backend);
            let Some(place) = places.get(&copy.backend).filter(|_| wanted) else { continue };
            if copy.state == CopyState::Released {
                continue;
            }
            let recent = older.is_some_and(|time| since(copy.at, now) < time);
            if recent && copy.state == CopyState::Verified {
                proofs.recent += 1;
                continue;
            }
            let at = format!("{what} at {}", copy.backend);
            if place.paused {
                proofs.unread.add(&at, "paused: `cairn queue resume`");
            } else if place.readable {
                asked.push(copy.backend.clone());
            } else {
                proofs.unread.add(&at, "its place does not answer");
            }
        }
        if asked.is_empty() {
            return Ok(());
        }
        while !machine.ask_for_proofs(&asked, job, (&root, &record), wait) {
            // In hand already, or no room: what is asked for before comes first.
            settle_some(volume, &mut window, &mut proofs)?;
            ended(volume)?;
            let done = proofs.contents;
            progress(ProgressReport { what: "contents read back".into(), done, total: None });
            let places = volume.registry.fleet().read().places();
            let there = |id| places.get(id).is_some_and(|place| place.readable && !place.paused);
            if !asked.iter().all(there) {
                proofs.unread.add(what, "a place went away meanwhile");
                return Ok(());
            }
        }
        if wait {
            let replicator = Arc::clone(&volume.replicator);
            let what = what.to_owned();
            window.push_back(Proving { what, root, places: asked, replicator });
        }
        while window.len() >= WINDOW {
            settle_some(volume, &mut window, &mut proofs)?;
            ended(volume)?;
        }
        let done = proofs.contents;
        progress(ProgressReport { what: "contents read back".into(), done, total: None });
        Ok(())
    })?;
    while wait && !window.is_empty() {
        settle_some(volume, &mut window, &mut proofs)?;
        let done = proofs.contents - window.len() as u64;
        let total = Some(proofs.contents);
        progress(ProgressReport { what: "contents read back".into(), done, total });
        ended(volume)?;
    }
    let metadata = if wait && !audit && of.iter().any(is_all) {
        metadata_proven(volume, only.as_ref(), &mut proofs.unread, progress)?
    } else {
        0
    };
    let Proofs { verified, audited, repaired, recent, bad, unread, contents } = proofs;
    if bad.count > 0 {
        let text = format!(
            "{} copies are bad and cannot be repaired now: {}. What can be read elsewhere is kept; `cairn pin status` says what is missing, `cairn backend add` gives it a place",
            bad.count,
            bad.text()
        );
        return Err(Failure::new(ErrorCode::Damaged, text));
    }
    if unread.count > 0 {
        let text = format!(
            "{} copies could not be read back: {}. Nothing is known against them; `cairn backend list` shows which backend does not answer",
            unread.count,
            unread.text()
        );
        return Err(Failure::new(ErrorCode::Degraded, text));
    }
    Ok(json!({
        "contents": contents, "verified": verified, "audited": audited, "repaired": repaired,
        "left_out": recent, "waited": wait, "metadata_repaired": metadata,
    }))
}

/// The whole volume.
fn is_all(what: &What) -> bool {
    matches!(what, What::Path(path) if path.iter().all(|byte| *byte == b'/'))
}

/// Reads back the newest checkpoint at each backend, or at one; blocks that were bad there and
/// were brought again.
fn metadata_proven(
    volume: &Volume,
    only: Option<&BackendId>,
    unread: &mut Failures,
    progress: Progress<'_>,
) -> Result<u64, Failure> {
    let (mut mended, checkpointer) = (0, &volume.checkpointer);
    let places = volume.registry.fleet().read().places();
    let asked = |id: &BackendId| !id.is_local() && only.is_none_or(|only| only == id);
    for place in places.all.iter().filter(|place| asked(&place.id) && place.takes(0)) {
        let what = format!("metadata at {} read back", place.id);
        progress(ProgressReport { what: what.clone(), done: 0, total: Some(1) });
        match checkpointer.prove(&place.id) {
            Ok(blocks) => mended += blocks,
            Err(ReplicationError::ShuttingDown) => ended(volume)?,
            Err(error) => unread.add(&format!("metadata at {}", place.id), &error.to_string()),
        }
        progress(ProgressReport { what, done: 1, total: Some(1) });
    }
    Ok(mended)
}

/// Looks at what is in hand, and takes out what is over.
fn settle_some(
    volume: &Volume,
    window: &mut VecDeque<Proving>,
    proofs: &mut Proofs,
) -> Result<(), Failure> {
    let machine = volume.replicator.machine();
    for _ in 0..window.len() {
        let Some(proving) = window.pop_front() else { break };
        if machine.is_busy(&proving.root) || !judged(volume, &proving, proofs)? {
            window.push_back(proving);
        }
    }
    Ok(())
}

/// Counts what became of the copies; false when some are to be repaired yet.
fn judged(volume: &Volume, proving: &Proving, proofs: &mut Proofs) -> Result<bool, Failure> {
    let Some(record) = volume.namespace.content(&proving.root).map_err(failed)? else {
        return Ok(true);
    };
    let row = volume.namespace.queue_row(&proving.root).map_err(failed)?;
    let seen = volume.replicator.machine().seen_of(&proving.root);
    // It is tried again later, or not at all: the verb does not wait for that.
    let over = row.as_ref().is_none_or(|row| row.not_before > volume.clock.now())
        || volume.replicator.machine().is_stuck(&proving.root, &record);
    let good = |id: &BackendId| record.good_copies().any(|copy| copy.backend == *id);
    let was_bad = |id: &BackendId| {
        seen.iter().any(|(place, outcome)| place == id && matches!(outcome, Outcome::Bad(_)))
    };
    if !over && proving.places.iter().any(|id| was_bad(id) && !good(id)) {
        return Ok(false);
    }
    let why = row.map(|row| row.last_error).unwrap_or_default();
    for id in &proving.places {
        let at = format!("{} at {id}", proving.what);
        match seen.iter().find(|(place, _)| place == id).map(|(_, outcome)| outcome) {
            // One that was known to be bad is stored again.
            Some(Outcome::Bad(_) | Outcome::Stored(..)) if good(id) => proofs.repaired += 1,
            Some(Outcome::Bad(_) | Outcome::Stored(..)) => proofs.bad.add(&at, &why),
            Some(Outcome::Failed(reason)) => proofs.unread.add(&at, reason),
            Some(Outcome::Verified(_) | Outcome::Released(_)) => proofs.verified += 1,
            Some(Outcome::Audited) => proofs.audited += 1,
            None => proofs.unread.add(&at, "its place went away meanwhile"),
        }
    }
    Ok(true)
}
