//! Verifies the parts of a pack that all of its blocks depend on, and rewrites the pack if one is
//! damaged.
//!
//! These parts are the label, the index at the end of a CAR file, and the headers of a compressed
//! or encrypted pack. Reads find their blocks through the local index instead. Only a recovery
//! needs the labels, so only the scrub notices their damage while it can still be repaired.

use std::collections::HashSet;

use bytes::Bytes;
use cairnfs_base::content::car::{V2_DATA_OFFSET, read_index, section_len};
use cairnfs_base::types::error::ErrorCode;

use crate::error::{ErrorKind, Result};
use crate::layout::pack::backend::PackBackend;
use crate::layout::pack::encoded::decoder::EncodedPack;
use crate::layout::pack::format::PackFormat;
use crate::layout::pack::label::{Label, Row};
use crate::layout::pack::name::is_encoded;
use crate::layout::pack::refresh::{StoredLabel, read_plain_label};
use crate::layout::pack::store::PackStore;

impl PackBackend {
    /// Verifies the structure of a pack, and rewrites it if that is damaged. Returns whether it did.
    pub(super) async fn rewrite_if_damaged(&self, name: &str) -> Result<bool> {
        let Some(len) = self.index.length(name) else { return Ok(false) };
        match self.verify_structure(&*self.pack_store, name, len).await {
            Ok(None) => Ok(false),
            Ok(Some(start)) => self.keep_spare_start(name, start).await.map(|()| false),
            Err(error) if error.kind == ErrorKind::Corrupt => {
                tracing::warn!(%error, "rewriting a pack");
                // A pack that has also lost a live block is not retired until that block has been
                // repaired.
                let _compacting = self.compacting.lock().await;
                Ok(self.repack(&[name.to_owned()]).await?.retired > 0)
            }
            Err(error) => Err(error),
        }
    }

    /// Checks a pack's label, index and headers, and fails with `Corrupt` if one is damaged. Returns
    /// the pack's start if that may need a spare copy. A missing pack is no error here, because the
    /// scrub of its files notices it.
    pub(super) async fn verify_structure(
        &self,
        store: &dyn PackStore,
        name: &str,
        len: u64,
    ) -> Result<Option<Bytes>> {
        if is_encoded(name) {
            return EncodedPack { store, ..self.encoded(name, len) }.verify_structure().await;
        }

        let label = match read_plain_label(store, name, len).await? {
            StoredLabel::Intact(label) if PackFormat::of(name) == PackFormat::Car => label,
            StoredLabel::Unusable(reason) if reason.code == ErrorCode::Damaged => {
                return Err(self.corrupt(name, &reason.to_string()));
            }
            // Only a CAR file with an intact label has an index to compare it with.
            _ => return Ok(None),
        };
        if label.end >= len {
            return Err(self.corrupt(name, "it is truncated"));
        }

        match store.read(name, Some(label.end..len)).await? {
            Some(index) if !index_matches_label(&index, &label) => {
                Err(self.corrupt(name, "its index does not match its label"))
            }
            _ => Ok(None),
        }
    }
}

/// Returns whether the `index` at the end of a CAR could stand in for its label.
fn index_matches_label(mut index: &[u8], label: &Label) -> bool {
    let mut section_starts = HashSet::new();
    let result = read_index(&mut index, &mut |row| {
        section_starts.insert(row.offset.saturating_add(V2_DATA_OFFSET));
        Ok(())
    });

    // The label gives the offset of a block's data, but the index gives that of its CAR section,
    // which has a header before the data. Both end at the same byte.
    let start_of = |row: &Row| {
        let len = u64::from(row.len);
        row.offset + len - section_len(&row.cid, len)
    };
    result.is_ok()
        && section_starts.iter().all(|start| *start < label.end)
        && label.rows.iter().all(|row| section_starts.contains(&start_of(row)))
}
