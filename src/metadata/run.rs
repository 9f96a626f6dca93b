//! Many rows in one buffer, without an allocation for each.

use std::ops::ControlFlow;
use std::sync::mpsc::sync_channel;

use super::{Engine, MetadataError};

/// Bytes of rows that one snapshot gives to [`scan_ahead`].
const AHEAD_BYTES: usize = if cfg!(test) { 400 } else { 1 << 20 };
/// In place of a value's length.
const REMOVED: u32 = u32::MAX;

/// A key, and its value or `None` for a removal.
pub(super) type Row<'r> = (&'r [u8], Option<&'r [u8]>);

/// Row after row: the lengths of key and value, then both. It outlives no process.
#[derive(Default)]
pub(super) struct Run(pub Vec<u8>);

impl Run {
    pub fn push(&mut self, (key, value): Row<'_>) {
        self.0.extend((key.len() as u32).to_ne_bytes());
        self.0.extend(value.map_or(REMOVED, |value| value.len() as u32).to_ne_bytes());
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(value.unwrap_or_default());
    }

    /// The row that begins at this byte, and where the next one does.
    pub fn row_at(&self, at: usize) -> Option<(Row<'_>, usize)> {
        let (key, rest) = self.0.get(at..)?.split_first_chunk()?;
        let (value, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_ne_bytes(*key) as usize)?;
        let value = match u32::from_ne_bytes(*value) {
            REMOVED => None,
            len => Some(rest.get(..len as usize)?),
        };
        Some(((key, value), self.0.len() - rest.len() + value.map_or(0, <[u8]>::len)))
    }
}

/// Visits all rows of these tables, which another thread reads meanwhile. Each part has a
/// snapshot of its own: while one is open the engine keeps in memory all that is written.
pub(super) fn scan_ahead(
    engine: &dyn Engine,
    tables: &[u8],
    visit: &mut dyn FnMut(&[u8], &[u8]) -> Result<(), MetadataError>,
) -> Result<(), MetadataError> {
    let (sender, parts) = sync_channel(2);
    let read = move || {
        for table in tables {
            let mut start = Some(vec![*table]);
            while let Some(from) = start.take() {
                let mut part = Run::default();
                engine.snapshot()?.scan(&from, &[table + 1], &mut |key, value| {
                    if part.0.len() >= AHEAD_BYTES {
                        start = Some(key.to_vec());
                        return ControlFlow::Break(());
                    }
                    part.push((key, Some(value)));
                    ControlFlow::Continue(())
                })?;
                if sender.send(part).is_err() {
                    return Ok(());
                }
            }
        }
        Ok(())
    };
    let take = move || {
        for part in parts {
            let mut at = 0;
            while let Some(((key, value), next)) = part.row_at(at) {
                visit(key, value.unwrap_or_default())?;
                at = next;
            }
        }
        Ok(())
    };
    let (taken, read) = crate::runtime::side_by_side(take, read)?;
    taken.and(read)
}
