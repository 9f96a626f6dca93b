//! `cairn pin replicate`: retries replication, and optionally waits for the target replica count.

use std::collections::VecDeque;
use std::time::Instant;

use super::batch::{Failures, MAX_IN_FLIGHT, must_wait, sleep_unless_closing};
use super::replicate_to::replicate_to;
use super::select::each_content;
use crate::admin::error::{Error, failed};
use crate::admin::operation::{Context, Operation, Registered, register};
use crate::protocol::failure::ErrorCode;
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::pins::{PinsReplicated, ReplicatePins, What};
use crate::replication::CopyStatus;
use crate::types::Cid;
use crate::volume::Volume;

pub(crate) const OPERATIONS: &[Registered] = &[register::<ReplicatePins>()];

impl Operation for ReplicatePins {
    fn run(self, Context { volume, progress, .. }: Context<'_>) -> Result<PinsReplicated, Error> {
        let wait = must_wait(volume, self.wait);
        match &self.to {
            Some(to) => replicate_to(volume, &self.of, to, wait, progress),
            None => replicate(volume, &self.of, wait, progress),
        }
    }
}

fn replicate(
    volume: &Volume,
    of: &[What],
    wait: bool,
    progress: Progress<'_>,
) -> Result<PinsReplicated, Error> {
    let (mut contents, mut complete, mut short) = (0u64, 0u64, Failures::default());
    let mut window: VecDeque<(String, Cid, Instant)> = VecDeque::new();
    let mut poll = |window: &mut VecDeque<(String, Cid, Instant)>| -> Result<(), Error> {
        for _ in 0..window.len() {
            let Some((label, root, submitted)) = window.pop_front() else { break };
            match target_shortfall(volume, &root)? {
                None => window.push_back((label, root, submitted)),
                Some(cause) if cause.is_empty() => complete += 1,
                Some(cause) => short.add(&label, &cause),
            }
        }
        Ok(())
    };
    let mut page: Vec<(String, Cid)> = Vec::new();
    let submit = |page: &mut Vec<(String, Cid)>| -> Result<Vec<(String, Cid)>, Error> {
        let roots: Vec<Cid> = page.iter().map(|(_, root)| *root).collect();
        volume.replicator.retry(&roots).map_err(failed)?;
        Ok(std::mem::take(page))
    };
    each_content(volume, of, &mut |label, root, _| {
        contents += 1;
        page.push((label.to_owned(), root));
        if page.len() < MAX_IN_FLIGHT {
            return Ok(());
        }
        let submitted = submit(&mut page)?;
        if wait {
            window.extend(submitted.into_iter().map(|(label, root)| (label, root, Instant::now())));
            while window.len() >= MAX_IN_FLIGHT {
                poll(&mut window)?;
                sleep_unless_closing(volume)?;
            }
        }
        progress(ProgressReport { what: "contents".into(), done: contents, total: None });
        Ok(())
    })?;
    let submitted = submit(&mut page)?;
    if wait {
        window.extend(submitted.into_iter().map(|(label, root)| (label, root, Instant::now())));
        while !window.is_empty() {
            poll(&mut window)?;
            let done = contents - window.len() as u64;
            progress(ProgressReport { what: "contents".into(), done, total: Some(contents) });
            if !window.is_empty() {
                sleep_unless_closing(volume)?;
            }
        }
    }
    if short.count > 0 {
        let text = format!(
            "{} pins have fewer copies than their targets: {}. They stay queued; add or \
             reconnect a backend, or lower the target",
            short.count,
            short.text()
        );
        return Err(Error::new(ErrorCode::Degraded, text));
    }
    Ok(PinsReplicated {
        contents,
        complete: wait.then_some(complete),
        to: None,
        there_before: None,
    })
}

/// Returns an empty string if the pin has reached its target, the reason if it cannot get more
/// replicas now, or `None` while work is in progress.
fn target_shortfall(volume: &Volume, root: &Cid) -> Result<Option<String>, Error> {
    let Some(record) = volume.namespace.content(root).map_err(failed)? else {
        return Ok(Some(String::new()));
    };
    if record.refs == 0 {
        return Ok(Some(String::new()));
    }
    let shown = volume.replicator.show_pins(&[(*root, record)]).map_err(failed)?;
    let Some(pin) = shown.into_iter().next() else { return Ok(Some(String::new())) };
    if pin.have >= pin.target {
        return Ok(Some(String::new()));
    }
    let under_way = volume.replicator.machine().is_busy(root)
        || pin.copies.iter().any(|copy| {
            matches!(copy.state, CopyStatus::Wanted | CopyStatus::Queued | CopyStatus::Sending)
        });
    if under_way {
        return Ok(None);
    }
    let blocked = pin.copies.iter().find(|copy| copy.state == CopyStatus::Blocked);
    let cause = blocked.map(|copy| copy.reason.clone()).filter(|cause| !cause.is_empty());
    Ok(Some(cause.unwrap_or(pin.missing)))
}
