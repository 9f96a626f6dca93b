//! Verifies the parts of a pack that all of its blocks depend on, and rewrites the pack if one is
//! damaged.
//!
//! These parts are the label, the index at the end of a CAR file, and the headers of a compressed
//! or encrypted pack. The scrub of a file finds its blocks through the local index instead. Only a
//! recovery reads the labels, so nothing else would notice their damage while it can still be
//! repaired.

use std::collections::HashSet;

use cairnfs_base::content::car::{V2_DATA_OFFSET, read_index, section_len};
use cairnfs_base::runtime::progress;
use cairnfs_base::types::error::ErrorCode;

use crate::error::{ErrorKind, Result};
use crate::layout::pack::backend::PackBackend;
use crate::layout::pack::format::PackFormat;
use crate::layout::pack::label::{Label, Row};
use crate::layout::pack::name::is_encoded;
use crate::layout::pack::refresh::StoredLabel;
use crate::layout::second_copies::ScrubStep;

const PACKS_PER_STEP: usize = 16;

impl PackBackend {
    /// Verifies up to [`PACKS_PER_STEP`] packs whose names sort after `after`, and rewrites the
    /// damaged ones.
    pub(super) async fn scrub_step(&self, after: &str) -> Result<ScrubStep> {
        self.ready().await?;
        let mut packs = self.index.live_packs_after(after, PACKS_PER_STEP);

        let mut repaired = 0;
        for (name, len) in &packs {
            match self.verify_structure(name, *len).await {
                Err(error) if error.kind == ErrorKind::Corrupt => {
                    tracing::warn!(%error, "rewriting a pack");
                    // A pack that has also lost a live block is not retired until that block has
                    // been repaired.
                    let _compacting = self.compacting.lock().await;
                    let retired = self.repack(std::slice::from_ref(name)).await?.retired;
                    repaired += retired as u64;
                }
                verified => verified?,
            }
            progress::report();
        }

        let has_more = packs.len() == PACKS_PER_STEP;
        let next = if has_more { packs.pop().map(|(name, _)| name) } else { None };
        Ok(ScrubStep { repaired, next })
    }

    /// Checks a pack's label, index and headers, and fails with `Corrupt` if one is damaged. A
    /// missing pack is no error here, because the scrub of its files notices it.
    async fn verify_structure(&self, name: &str, len: u64) -> Result<()> {
        if is_encoded(name) {
            // The check returns the pack's start if that may need a spare copy.
            return match self.encoded(name, len).verify_structure().await? {
                Some(start) => self.keep_spare_start(name, start).await,
                None => Ok(()),
            };
        }

        let label = match self.read_plain_label(name, len).await? {
            StoredLabel::Intact(label) if PackFormat::of(name) == PackFormat::Car => label,
            StoredLabel::Unusable(reason) if reason.code == ErrorCode::Damaged => {
                return Err(self.corrupt(name, &reason.to_string()));
            }
            // Only a CAR file with an intact label has an index to compare it with.
            _ => return Ok(()),
        };
        if label.end >= len {
            return Err(self.corrupt(name, "it is truncated"));
        }

        match self.pack_store.read(name, Some(label.end..len)).await? {
            Some(index) if !index_matches_label(&index, &label) => {
                Err(self.corrupt(name, "its index does not match its label"))
            }
            _ => Ok(()),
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
