//! Waits for the replication of contents that no `close` or `fsync` has waited for.
//!
//! An import, for example, only queues its contents. A failover would lose them until they are on
//! the in-sync set, from which the next leader loads.

use crate::error::Result;
use crate::replicator::Replicator;

/// Number of queue rows that are read at a time.
const PAGE_SIZE: usize = 1024;

/// Returns once a failover would keep the contents that were queued before the call, unless their
/// policies wait for no backend.
pub fn await_backlog(replicator: &Replicator) -> Result<()> {
    let namespace = &replicator.shared.namespace;
    let mut cursor = None;
    while replicator.registry().voting.has_voters() {
        let page = namespace.queue_page(cursor.as_ref(), PAGE_SIZE)?;
        let Some((last, _)) = page.last() else { break };
        cursor = Some(*last);
        for (root, _) in &page {
            // Wait for a content if a majority of the voting stores does not have it yet, and the
            // local store does.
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
