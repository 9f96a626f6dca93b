//! The format versions of a volume's keys and records.

use super::database::Tx;
use super::error::Result;
use super::keys;
use super::records::encode;

/// The format version of a volume's keys and records.
///
/// - 2: `holes` in inodes and content records; runs of whole leaves in staged bitmaps.
/// - 3: policies and times in content records; backend rows.
/// - 4: event severity, backend and count; event rows stay until they are sealed.
/// - 5: pin indexes.
/// - 6: the queue is ordered by verified replicas.
/// - 7: replicas are counted by state.
/// - 8: snapshots; an index of pins by backend.
/// - 9: `former` in inodes: the earlier content that a recovery can fall back on.
/// - 10: indexes of pins by size and by age.
/// - 11: small synced files are stored inline in their staged records.
/// - 12: small appends are stored inline too.
///
/// The first release wrote format 12, and an older format is refused.
pub(super) const FORMAT: u32 = 12;

/// The format that a volume gets with its first restore point. It locks out older versions of
/// Cairn, which would change rows without keeping their previous values.
pub(super) const FORMAT_WITH_RESTORE_POINTS: u32 = 13;

/// The format that a volume gets with its first ignore rule. An older version of Cairn would take
/// the data of ignored files for garbage.
pub(super) const FORMAT_WITH_IGNORE_RULES: u32 = 14;

/// Gives the volume at least this `format`.
pub(super) fn raise_format(tx: &mut Tx<'_>, format: u32) -> Result<()> {
    if tx.get::<u32>(keys::FORMAT)?.is_none_or(|stored| stored < format) {
        tx.inner.put(keys::FORMAT, &encode(&format));
    }
    Ok(())
}

/// Gives a tree that was loaded from checkpoints the format that its rows need.
pub(super) fn raise_loaded_format(tx: &mut Tx<'_>) -> Result<()> {
    if tx.db.uses_ignore_rules() {
        raise_format(tx, FORMAT_WITH_IGNORE_RULES)
    } else if tx.db.restore_points().last_number > 0 {
        raise_format(tx, FORMAT_WITH_RESTORE_POINTS)
    } else {
        Ok(())
    }
}
