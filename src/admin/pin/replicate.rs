//! `cairn pin replicate`: retries replication, and optionally waits for the target replica count.

use std::collections::VecDeque;
use std::time::Instant;

use serde_json::{Value, json};

use super::batch::{Failures, MAX_IN_FLIGHT, sleep_unless_closing};
use super::select::each_content;
use crate::protocol::failure::{ErrorCode, Failure, failed};
use crate::protocol::handler::{Progress, ProgressReport};
use crate::protocol::operations::pins::What;
use crate::replication::CopyStatus;
use crate::types::Cid;
use crate::volume::Volume;

pub(super) fn replicate(
    volume: &Volume,
    of: &[What],
    wait: bool,
    progress: Progress<'_>,
) -> Result<Value, Failure> {
    let (mut contents, mut complete, mut short) = (0u64, 0u64, Failures::default());
    let mut window: VecDeque<(String, Cid, Instant)> = VecDeque::new();
    let mut poll = |window: &mut VecDeque<(String, Cid, Instant)>| -> Result<(), Failure> {
        for _ in 0..window.len() {
            let Some((what, root, asked)) = window.pop_front() else { break };
            match target_shortfall(volume, &root)? {
                None => window.push_back((what, root, asked)),
                Some(why) if why.is_empty() => complete += 1,
                Some(why) => short.add(&what, &why),
            }
        }
        Ok(())
    };
    let mut page: Vec<(String, Cid)> = Vec::new();
    let submit = |page: &mut Vec<(String, Cid)>| -> Result<Vec<(String, Cid)>, Failure> {
        let roots: Vec<Cid> = page.iter().map(|(_, root)| *root).collect();
        volume.replicator.retry(&roots).map_err(failed)?;
        Ok(std::mem::take(page))
    };
    each_content(volume, of, &mut |what, root, _| {
        contents += 1;
        page.push((what.to_owned(), root));
        if page.len() < MAX_IN_FLIGHT {
            return Ok(());
        }
        let asked = submit(&mut page)?;
        if wait {
            window.extend(asked.into_iter().map(|(what, root)| (what, root, Instant::now())));
            while window.len() >= MAX_IN_FLIGHT {
                poll(&mut window)?;
                sleep_unless_closing(volume)?;
            }
        }
        progress(ProgressReport { what: "contents".into(), done: contents, total: None });
        Ok(())
    })?;
    let asked = submit(&mut page)?;
    if wait {
        window.extend(asked.into_iter().map(|(what, root)| (what, root, Instant::now())));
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
            "{} contents have fewer copies than their targets: {}. They stay queued; a backend more or back, or a lower target, ends that",
            short.count,
            short.text()
        );
        return Err(Failure::new(ErrorCode::Degraded, text));
    }
    Ok(json!({ "contents": contents, "complete": if wait { Some(complete) } else { None } }))
}

/// Returns an empty string if the pin has reached its target, the reason if it cannot get more
/// replicas now, or `None` while work is in progress.
fn target_shortfall(volume: &Volume, root: &Cid) -> Result<Option<String>, Failure> {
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
    let why = blocked.map(|copy| copy.reason.clone()).filter(|why| !why.is_empty());
    Ok(Some(why.unwrap_or(pin.missing)))
}
