//! Waits for the replication of contents that no `close` or `fsync` has waited for.
//!
//! An import, for example, only queues its contents. Until the in-sync set has them, a failover
//! would lose them.

use crate::replication::error::Result;
use crate::replication::replicator::Replicator;

/// Number of queue rows that are read at a time.
const PAGE: usize = 1024;

/// Returns once a failover would keep the contents that were queued before the call, unless their
/// policies wait for no backend.
pub(crate) fn await_backlog(replicator: &Replicator) -> Result<()> {
    let namespace = &replicator.shared.namespace;
    let mut after = None;
    while replicator.registry().voting.has_voters() {
        let page = namespace.queue_page(after.as_ref(), PAGE)?;
        let Some((last, _)) = page.last() else { break };
        after = Some(*last);
        for (root, _) in &page {
            if let Some(record) = namespace.content(root)?
                && !namespace.db.is_settled(&record)
                && replicator.is_here(root)?
            {
                replicator.wait(root, &replicator.machine().policy_of(&record))?;
            }
        }
    }

    Ok(())
}
