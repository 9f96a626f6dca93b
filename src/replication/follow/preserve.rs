//! Compares a former writer's tree with the backends, and saves what only it has as a conflict.
//!
//! A [`Survey`] holds what was read from the reachable backends. A conflict is kept on the backends
//! as a checkpoint under a name of its own, beside the current history.
//!
//! The upload needs no ownership of the backends: it adds blocks and one conflict name, and deletes
//! nothing. The grace period of garbage collection protects the blocks until the owner sees that
//! name, which then stops its collection.

use std::ops::ControlFlow;

use cairnfs_backends::{BackendError, ErrorKind, Presence};
use cairnfs_base::content::{ContentError, inline_block, is_self_contained, walk_post_order};
use cairnfs_base::types::{Block, Cid};
use cairnfs_metadata::checkpoint::Manifest;
use cairnfs_metadata::{ContentRecord, Namespace};

use crate::checkpoint::checkpointer::Checkpointer;
use crate::checkpoint::transfer::{Source, upload};
use crate::error::{ReplicationError, Result};
use crate::history::{Conflict, Head, LocalHistory, Relation, conflict_id};
use crate::recovery::survey::Survey;
use crate::replicator::Replicator;

/// The size from which the collected blocks of a content are uploaded.
const BATCH_BYTES: usize = 4 << 20;
/// Number of roots per presence query.
const PRESENCE_BATCH: usize = 1000;

/// Returns the referenced pins that might not outlive this machine. They are on no backend or, in a
/// cluster with voting stores, on no majority of those stores.
fn unsettled_pins(namespace: &Namespace) -> Result<Vec<(Cid, ContentRecord)>> {
    let mut pins = Vec::new();
    namespace.each_content(&mut |root, record| {
        if record.refs > 0
            && !record.is_lost()
            && !namespace.db.is_settled(record)
            && !is_self_contained(root)
        {
            pins.push((*root, record.clone()));
        }
        ControlFlow::Continue(())
    })?;
    Ok(pins)
}

/// Returns the pins whose data is neither on a surveyed backend nor described by the journal.
fn stranded_pins(namespace: &Namespace, survey: &Survey) -> Result<Vec<Cid>> {
    // Collect the contents that the journal's patches can reproduce.
    let mut journaled = std::collections::HashSet::new();
    for (ino, chain) in namespace.chains.all() {
        if let Some(inode) = namespace.tree.linked_inode(ino)?
            && chain.ends_at(inode.size, inode.mtime)
            && let Some(root) = inode.content
        {
            journaled.insert(root);
        }
    }

    let mut pins = unsettled_pins(namespace)?;
    pins.retain(|(root, _)| !journaled.contains(root));

    // An unsettled pin that is on some backend is on only a minority of the voting stores. A new
    // leader rolls such a pin back, so it is stranded. The others are stranded unless a backend
    // turns out to have them.
    let (on_minority, unsent): (Vec<_>, Vec<_>) =
        pins.into_iter().partition(|(_, record)| record.is_elsewhere());
    let mut roots: Vec<Cid> = unsent.into_iter().map(|(root, _)| root).collect();
    for surveyed in &survey.backends {
        let mut present = Vec::new();
        for page in roots.chunks(PRESENCE_BATCH) {
            present.extend(survey.source(surveyed).call(surveyed.backend.presence(page))?);
        }
        let mut present = present.into_iter();
        roots.retain(|_| !matches!(present.next(), Some(Presence::Present(_))));
    }

    roots.extend(on_minority.into_iter().map(|(root, _)| root));
    Ok(roots)
}

/// Returns how the newest state on the backends relates to a tree whose files are all committed.
pub fn relation_to_backends(
    namespace: &Namespace,
    history: &LocalHistory,
    survey: &mut Survey,
) -> Result<Relation> {
    if survey.is_within(history) {
        return Ok(Relation::Known);
    }

    let Some(mut head) = survey.heads().into_iter().next() else { return Ok(Relation::Known) };
    if history.contains(&head.manifest) {
        // The checkpoint is known, so what this tree lacks is in the journal records after it.
        head = head.with_journal(&survey.read_journal().copy)?;
    }

    match history.relation_to(&head.manifest, namespace)? {
        Relation::Ahead if !stranded_pins(namespace, survey)?.is_empty() => Ok(Relation::Diverged),
        relation => Ok(relation),
    }
}

/// Uploads a new checkpoint of the tree, and the data that no backend has, as a conflict. Returns
/// its id. The backends of `survey` must be open for writing. `is_leftover` marks a conflict that
/// holds only changes that were never acknowledged.
pub fn preserve(
    checkpointer: &Checkpointer,
    replicator: &Replicator,
    survey: &Survey,
    is_leftover: bool,
) -> Result<String> {
    let unavailable = |text: String| BackendError::new(ErrorKind::Unavailable, text);
    let writable =
        || survey.backends.iter().filter(|surveyed| !surveyed.backend.capabilities().read_only);

    // Write a full checkpoint (a base) instead of a delta. It is then in no other machine's
    // history, and refers to no checkpoint file of the previous owner of the backends.
    let force_base = true;
    checkpointer.checkpoint(force_base)?;
    let manifest = match checkpointer.newest() {
        Some((manifest, _)) if writable().next().is_some() => manifest,
        _ => return Err(unavailable("no backend is writable".to_owned()).into()),
    };
    let head = Head::decode(manifest.encode()?.into())?;

    // Upload the file data first, then the checkpoint, and last the name that refers to it.
    for (root, record) in unsettled_pins(&replicator.shared.namespace)? {
        // A pin that was already missing here has nothing to save.
        if !replicator.is_here(&root)? {
            continue;
        }

        let policy = replicator.machine().policy_of(&record);
        let allowed: Vec<_> =
            writable().filter(|surveyed| !policy.exclude.contains(&surveyed.id)).collect();
        if allowed.is_empty() {
            let text = format!("the policy of {root} excludes every reachable backend");
            return Err(unavailable(text).into());
        }

        for surveyed in allowed {
            upload_content(replicator, &survey.source(surveyed), &root)?;
        }
    }

    let id = conflict_id(&head);
    for source in writable().map(|surveyed| survey.source(surveyed)) {
        for file in manifest.files() {
            let path = checkpointer.dir().join(Manifest::local_name(file));
            upload(source.bridge, source.backend, &path)?;
        }
        source.call(source.backend.put(&Block { cid: head.cid, data: head.bytes.clone() }))?;
        let name = Conflict::name(&survey.volume, &id, is_leftover);
        source.call(source.backend.put_name(&name, &head.cid))?;
    }

    Ok(id)
}

/// Uploads a content's blocks. Children are durable before their parent is sent.
fn upload_content(replicator: &Replicator, source: &Source<'_>, root: &Cid) -> Result<()> {
    let to_walk_error = |error: ReplicationError| ContentError::Io(std::io::Error::other(error));
    let upload_batch = |batch: &mut Vec<Block>| {
        let blocks = std::mem::take(batch);
        if blocks.is_empty() { Ok(()) } else { source.call(source.backend.put_many(&blocks)) }
    };

    let mut batch: Vec<Block> = Vec::new();
    walk_post_order(
        root,
        &mut |id| Ok(inline_block(id).is_none()),
        &mut |id| replicator.fetch(id).map_err(to_walk_error),
        &mut |id, data| {
            let bytes: usize = batch.iter().map(|block| block.data.len()).sum();
            // An inner node starts a new batch, so that its children are uploaded before it.
            if id.codec() != cairnfs_base::types::cid::RAW || bytes >= BATCH_BYTES {
                upload_batch(&mut batch).map_err(to_walk_error)?;
            }
            batch.push(Block { cid: *id, data: data.clone() });
            Ok(())
        },
    )?;
    upload_batch(&mut batch)
}
