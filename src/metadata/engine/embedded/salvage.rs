//! Checks the engine's tables for damage, and copies the intact rows into a new engine.
//!
//! The block index can be rebuilt from the local store. If only it is damaged, a repair can
//! therefore keep all other rows instead of going back to a checkpoint.

use std::ops::ControlFlow;
use std::path::Path;

use super::EmbeddedEngine;
use super::errors::io_error;
use super::lsm_tree::{LOG_KEY, is_block_index_key};
use super::versioned_rows::Visit;
use crate::engine::traits::{Commit, Engine, Reader};
use crate::error::{MetadataError, Result};

/// The size of one transaction of a copy.
const BATCH_BYTES: usize = 4 << 20;

/// The two groups of rows that are checked separately, because the block index can be rebuilt.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    BlockIndex,
    OtherRows,
}

impl EmbeddedEngine {
    /// Returns whether a read has met damage in the closed engine in `dir`.
    pub fn has_detected_damage(dir: &Path) -> bool {
        dir.join(super::damage_note::FILE).exists()
    }

    /// Visits every row of `part`.
    fn scan_part(&self, part: Part, visit: &mut Visit<'_>) -> Result<()> {
        let is_block_index = part == Part::BlockIndex;
        let view = self.view();
        // The first byte of a key is a letter that gives the kind of row, so no key starts with
        // 0xff.
        for kind in 0..u8::MAX {
            if is_block_index_key(&[kind]) == is_block_index {
                view.scan(&[kind], &[kind + 1], visit)?;
            }
        }
        Ok(())
    }

    fn is_part_intact(&self, part: Part) -> Result<bool> {
        match self.scan_part(part, &mut |_, _| ControlFlow::Continue(())) {
            // A read that fails on a damaged table also sets `damage`. Without that, the error has
            // another cause.
            Err(_) if self.damage().is_some() => Ok(false),
            Err(error) => Err(error),
            Ok(()) => Ok(true),
        }
    }

    /// Reads everything but the block index, and returns whether that succeeds.
    pub fn are_rows_intact(&self) -> Result<bool> {
        self.is_part_intact(Part::OtherRows)
    }

    /// Reads the block index, and returns whether that succeeds.
    pub fn is_block_index_intact(&self) -> Result<bool> {
        self.is_part_intact(Part::BlockIndex)
    }

    /// Deletes the note about earlier damage. Call this once everything has been found intact.
    pub fn forget_damage(&self) -> Result<()> {
        self.tree.damage.clear().map_err(io_error)
    }

    /// Copies everything but the block index into the new engine `target`.
    pub fn copy_rows(&self, target: &Self) -> Result<()> {
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        let mut outcome = Ok(());
        self.scan_part(Part::OtherRows, &mut |key, value| {
            // The new engine has a log of its own.
            if key != LOG_KEY && outcome.is_ok() {
                batch_bytes += key.len() + value.len();
                batch.push((key.to_vec(), value.to_vec()));
            }

            if batch_bytes >= BATCH_BYTES {
                batch_bytes = 0;
                outcome = target.put_all(&std::mem::take(&mut batch));
            }
            if outcome.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;

        outcome?;
        target.put_all(&batch)
    }

    /// Writes `rows` in one transaction.
    fn put_all(&self, rows: &[(Vec<u8>, Vec<u8>)]) -> Result<()> {
        self.admit()?;
        let mut transaction = self.begin()?;
        for (key, value) in rows {
            transaction.put(key, value);
        }
        match transaction.commit()? {
            Commit::Done => Ok(()),
            Commit::Conflict => Err(MetadataError::Invalid("the new engine is in use")),
        }
    }
}
