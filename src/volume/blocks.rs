//! Reads a block by any of its CIDs.
//!
//! The same bytes can be stored under several CIDs, called *forms*, which differ in their version
//! or codec. A client may request any of them, so each form is tried, the likeliest first.

use bytes::Bytes;
use cairnfs_base::types::{Cid, cid};
use cairnfs_replication::{ReplicationError, Wanted};

use super::handle::Volume;

/// Returns the position of the form to fetch first: one that is in the local store, or else one
/// that is the content of a file, or else the first.
fn likeliest_form(volume: &Volume, forms: &[Cid]) -> Result<usize, ReplicationError> {
    for (position, form) in forms.iter().enumerate() {
        if volume.replicator.is_here(form)? {
            return Ok(position);
        }
    }

    for (position, form) in forms.iter().enumerate() {
        if volume.namespace.content(form)?.is_some_and(|record| record.refs > 0) {
            return Ok(position);
        }
    }
    Ok(0)
}

/// Returns the verified block, from the local store or a backend.
pub fn fetch(volume: &Volume, id: &Cid) -> Result<Bytes, ReplicationError> {
    // The empty block need not be stored anywhere.
    if cid::verify(id, b"") == cid::Verdict::Match {
        return Ok(Bytes::new());
    }

    let mut forms = cid::stored_forms(id);
    let first = forms.remove(likeliest_form(volume, &forms)?);
    let first_result = volume.replicator.fetch(&first);
    if !matches!(first_result, Err(ReplicationError::NoGoodCopy { .. })) {
        return first_result;
    }

    for form in &forms {
        match volume.replicator.fetch(form) {
            Err(ReplicationError::NoGoodCopy { .. }) => {}
            result => return result,
        }
    }
    first_result
}

/// Starts fetching a block that will be read soon. `len` is its size in bytes, if that is known.
/// Errors are left to the read.
pub fn prefetch(volume: &Volume, id: &Cid, len: Option<u64>) {
    let forms = cid::stored_forms(id);
    let Ok(position) = likeliest_form(volume, &forms) else { return };
    let form = forms[position];
    let Ok(is_local) = volume.replicator.is_here(&form) else { return };
    if is_local {
        return;
    }

    let wanted = Wanted::new(form);
    let bytes = len.unwrap_or(wanted.bytes);
    let is_whole_file = true;
    volume.replicator.ahead(&Wanted { bytes, ..wanted }, is_whole_file);
}
