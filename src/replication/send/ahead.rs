//! Uploads a new content to directory backends while its commit is still flushing the local disk.
//!
//! Like a streaming upload, this is best effort and records nothing. The content's regular upload
//! waits for it, and then finds the blocks. Other kinds of backend are left out: there, finding the
//! blocks would take longer than the local flush.

use std::sync::Arc;

use cairnfs_backends::wrap::{Express, Wrapped};
use cairnfs_backends::{Backend, Leaves};
use cairnfs_base::types::{BackendId, Cid};

use super::streaming::HEADROOM;
use crate::machine::{Candidate, LONG_DELAY, certain};
use crate::policy::Policy;
use crate::shared::Shared;
use crate::voting::wait::has_good_copy;

/// A content whose commit has begun.
pub struct UncommittedContent {
    pub root: Cid,
    /// The earlier content of the file, to whose blocks this one may link.
    pub base: Option<Cid>,
    /// The new leaves, with all other new blocks as their trailer.
    pub blocks: Leaves,
}

/// Implements [`crate::Replicator::send_ahead`].
pub(crate) fn send(shared: &Shared, policy: &Policy, content: &UncommittedContent) {
    let bytes = content.blocks.bytes_with_trailer();
    // A record that cannot be read has no replicas that could be relied on.
    let base = content.base.map(|base| shared.namespace.content(&base).ok().flatten());
    let locations = shared.registry.locations();
    let is_suitable = |location: &&&Candidate| {
        // A backend must never have a node without its children.
        let has_base = base.as_ref().is_none_or(|record| {
            record.as_ref().is_some_and(|record| has_good_copy(record, &location.id, &locations))
        });
        let settings = &location.settings;
        has_base
            && location.takes(bytes)
            && settings.collect
            && settings.bandwidth.is_none()
            && settings.gather.is_none_or(|delay| delay < LONG_DELAY)
    };

    let destinations = certain(policy, bytes.saturating_mul(HEADROOM), &locations);
    for location in destinations.iter().flatten().filter(is_suitable) {
        start_upload(shared, &location.id, content);
    }
}

fn start_upload(shared: &Shared, id: &BackendId, content: &UncommittedContent) {
    let is_directory = |backend: &Arc<dyn Backend>| backend.kind() == "dir";
    let Some(backend) = shared.registry.paced(id).filter(is_directory) else { return };
    let Some((_, down)) = shared.registry.get_with_cancel(id) else { return };
    let Some(guard) = shared.uploads_ahead.begin(id, content.root) else { return };

    let stopped = shared.calls.stop.clone();
    let blocks = content.blocks.for_another_backend();
    shared.calls.bridge.spawn(async move {
        let _guard = guard;
        let backend = Wrapped::new(backend, Express);
        tokio::select! {
            () = stopped.cancelled() => {}
            () = down.cancelled() => {}
            result = blocks.put_with_trailer(&backend) => {
                if let Err(error) = result {
                    tracing::debug!(%error, "an upload ahead of a commit failed; it will be repeated");
                }
            }
        }
    });
}
