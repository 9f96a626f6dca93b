//! Whether backends still have the checkpoint that was brought to them.
//!
//! A disk may be replaced by an empty one, or emptied under the daemon, and bits rot. Contents are
//! found missing or bad by their proofs; of a checkpoint only deltas would come there, on a base
//! that is gone, until the next base: for years, where nothing changes.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;

use super::transfer::Source;
use crate::backends::{ErrorKind, Presence};
use crate::content::parse_node;
use crate::metadata::checkpoint::Manifest;
use crate::replication::backend::registry::Registry;
use crate::replication::error::ReplicationError;
use crate::replication::machine::{apart, plus};
use crate::runtime::Bridge;
use crate::types::{BackendId, Cid, Timestamp, cid};

/// Until a backend that was in reach all the time is asked again.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);
/// Until all of the checkpoint there is read back again; less than a hundred bytes a file.
const READ_BACK_INTERVAL: Duration = Duration::from_hours(24);
/// After some of it was bad: what lies below a node is known when that is good.
const READ_BACK_RETRY: Duration = Duration::from_mins(1);

/// What is known of one.
#[derive(Debug, Clone, Copy)]
struct CheckTimes {
    /// When it was asked last; `None`: it is to be asked as soon as it answers.
    asked: Option<Timestamp>,
    /// When all is to be read back.
    read: Timestamp,
}

/// Of each backend.
#[derive(Debug, Default)]
pub(crate) struct RemoteChecks(Mutex<BTreeMap<BackendId, CheckTimes>>);

impl RemoteChecks {
    /// It was away, or somebody brought it back.
    pub fn doubt(&self, id: &BackendId) {
        let first = CheckTimes { asked: None, read: Timestamp::default() };
        self.0.lock().entry(id.clone()).or_insert(first).asked = None;
    }

    /// Whether it is to be asked, and whether all is to be read. Who was never asked was looked
    /// at when the checkpoint came there.
    fn due(&self, id: &BackendId, now: Timestamp) -> (bool, bool) {
        let first = || CheckTimes { asked: Some(now), read: plus(now, CHECK_INTERVAL) };
        let times = *self.0.lock().entry(id.clone()).or_insert_with(first);
        let reads = now >= times.read || apart(now, times.read) > READ_BACK_INTERVAL;
        (reads || times.asked.is_none_or(|at| apart(at, now) >= CHECK_INTERVAL), reads)
    }

    /// Whether a backend that had a checkpoint lacks some of it; asked when that is due.
    pub fn is_lost(
        &self,
        id: &BackendId,
        (registry, bridge): (&Registry, &Bridge),
        (manifest, manifest_cid): (&Manifest, &Cid),
        now: Timestamp,
    ) -> bool {
        let Some(backend) = registry.get(id) else {
            self.doubt(id);
            return false;
        };
        let (asks, reads) = self.due(id, now);
        if !asks {
            return false;
        }
        let source = Source { backend: &backend, bridge };
        let whole = has(&source, manifest, manifest_cid).and_then(|there| {
            Ok(there && (!reads || read_back(&source, manifest, manifest_cid)? == 0))
        });
        match whole {
            Ok(whole) => {
                if let Some(times) = self.0.lock().get_mut(id) {
                    times.asked = Some(now);
                    if reads {
                        times.read =
                            plus(now, if whole { READ_BACK_INTERVAL } else { READ_BACK_RETRY });
                    }
                }
                if !whole {
                    tracing::warn!(backend = %id, "the checkpoint there is not whole any more; it is brought again");
                }
                !whole
            }
            Err(error) => {
                tracing::debug!(%error, backend = %id, "it cannot be asked for its checkpoint");
                if let ReplicationError::Backend(error) = &error {
                    registry.failed(id, error);
                }
                false
            }
        }
    }
}

/// Whether a backend has the roots of all files of a checkpoint, and its name. What is
/// below a root came before it.
fn has(
    source: &Source<'_>,
    manifest: &Manifest,
    manifest_cid: &Cid,
) -> Result<bool, ReplicationError> {
    let there = source.call(source.backend.presence(&roots(manifest, manifest_cid)?))?;
    if !there.iter().all(|presence| matches!(presence, Presence::Present(_))) {
        return Ok(false);
    }
    let names = source.call(
        source.backend.names(&crate::replication::history::manifest_prefix(&manifest.volume)),
    )?;
    Ok(names.iter().any(|(_, id)| id == manifest_cid))
}

fn roots(manifest: &Manifest, manifest_cid: &Cid) -> Result<Vec<Cid>, ReplicationError> {
    let mut roots = vec![*manifest_cid];
    for file in manifest.files() {
        roots.push(file.cid.parse().map_err(std::io::Error::other)?);
    }
    Ok(roots)
}

/// Reads every block of a checkpoint and compares it with its CID. Those with wrong bytes are
/// deleted, as else they would be taken for good when they are put again. How many are bad or
/// gone; more may lie below these.
pub(crate) fn read_back(
    source: &Source<'_>,
    manifest: &Manifest,
    manifest_cid: &Cid,
) -> Result<u64, ReplicationError> {
    let (mut todo, mut bad) = (roots(manifest, manifest_cid)?, 0);
    while let Some(id) = todo.pop() {
        match source.block(&id) {
            Ok(data) if id.codec() == cid::DAG_PB => {
                let node =
                    parse_node(&id, &data).map_err(|e| std::io::Error::other(e.to_string()))?;
                todo.extend(node.children());
            }
            Ok(_) => {}
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::Corrupt => {
                tracing::error!(%error, "a block of the metadata is bad; it is brought again");
                source.call(source.backend.delete(&id))?;
                bad += 1;
            }
            Err(ReplicationError::Backend(error)) if error.kind == ErrorKind::NotFound => bad += 1,
            // What was deleted is to be brought again, whatever else fails.
            Err(_) if bad > 0 => break,
            Err(error) => return Err(error),
        }
    }
    Ok(bad)
}
