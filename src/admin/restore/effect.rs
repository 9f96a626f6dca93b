//! Classifies what restoring one entry would do, for the pages that show earlier states.

use cairnfs_archive::copy::node::Node;
use cairnfs_metadata::{Availability, MetadataError};
use cairnfs_volume::Volume;
use cairnfs_volume::protocol::operations::past::Effect;

use crate::timeline::sources::VolumeSources;

/// Returns whether the volume no longer stores the data of a file.
pub(super) fn is_lost(volume: &Volume, node: &Node) -> Result<bool, MetadataError> {
    let Some(content) = node.data() else { return Ok(false) };
    let sources = VolumeSources::as_known(volume);
    Ok(volume.namespace.deltas.availability(&content.root, &sources)? == Availability::Lost)
}

/// Like [`effect_of`], for an entry whose data can be read.
pub(super) fn effect_if_readable(old: &Node, new: Option<&Node>) -> Option<Effect> {
    match new {
        None => Some(Effect::Recreated),
        Some(new) if old.has_content_of(new) => {
            (!old.has_attributes_of(new)).then_some(Effect::Attributes)
        }
        Some(new) if !new.flags().is_empty() => Some(Effect::Protected),
        Some(new) if new.is_directory() => Some(Effect::Blocked),
        Some(_) => Some(Effect::Replaced),
    }
}

/// Returns what restoring `old` does to a path that has `new` now, or `None` if it changes nothing.
pub(crate) fn effect_of(
    volume: &Volume,
    old: &Node,
    new: Option<&Node>,
) -> Result<Option<Effect>, MetadataError> {
    if !new.is_some_and(|new| old.has_content_of(new)) && is_lost(volume, old)? {
        return Ok(Some(Effect::Lost));
    }
    Ok(effect_if_readable(old, new))
}
