//! Reads and verifies the blocks of a stored CAR on two threads.
//!
//! A background thread decrypts and decompresses the archive, and queues its blocks in batches. The
//! calling thread passes them to a visitor. Hashing can take longer than either task, so the two
//! share it: the background thread hashes a batch if the queue is full, and the calling thread
//! hashes the rest.

use std::io::Read;
use std::sync::mpsc::{TrySendError, sync_channel};

use cairnfs_base::content::car::{CarError, CarReader, Section};
use cairnfs_base::runtime::side_by_side;
use cairnfs_base::types::cid::Verdict;
use cairnfs_base::types::{Block, Cid, cid};

use crate::backup::error::BackupError;

/// Bytes of blocks that pass from the decoding thread at a time.
const BATCH_BYTES: usize = 1 << 20;

/// The number of batches that may wait for the consuming thread.
const QUEUED_BATCHES: usize = 2;

/// Consecutive sections of the CAR, which either thread may verify.
#[derive(Default)]
struct Batch {
    unverified: Vec<Section>,
    intact: Vec<Block>,
    /// The error for the first block that did not match its CID.
    mismatch: Option<CarError>,
}

impl Batch {
    /// Hashes the unverified sections, and keeps those that match their CIDs as intact blocks.
    fn verify(&mut self) {
        for Section { cid, offset, data } in self.unverified.drain(..) {
            if cid::verify(&cid, &data) == Verdict::Match {
                self.intact.push(Block { cid, data });
            } else {
                self.mismatch.get_or_insert(CarError::Mismatch { cid, offset });
            }
        }
    }
}

/// Passes each block of an archive to `visit`, after checking its hash, and returns the roots.
/// Reading continues after a mismatch, which is then returned as `Damaged`.
pub(in crate::backup) fn read_archive(
    input: Box<dyn Read + Send>,
    visit: &mut dyn FnMut(Block) -> Result<(), BackupError>,
) -> Result<Vec<Cid>, BackupError> {
    let (sender, batches) = sync_channel::<Batch>(QUEUED_BATCHES);
    // When the queue is full, the decoding thread hashes the batch instead of waiting idly. The
    // result is false once the consumer has stopped.
    let mut send = move |batch| match sender.try_send(batch) {
        Err(TrySendError::Full(mut batch)) => {
            batch.verify();
            sender.send(batch).is_ok()
        }
        result => result.is_ok(),
    };

    let mut mismatch = None;
    let consume = || -> Result<(), BackupError> {
        for mut batch in batches {
            batch.verify();
            mismatch = mismatch.take().or(batch.mismatch);
            for block in batch.intact {
                visit(block)?;
            }
        }
        Ok(())
    };
    let (visit_result, decode_result) = side_by_side(consume, move || decode(input, &mut send))?;

    // The visitor's error takes precedence over damage, and a decoding error over a mismatch.
    visit_result?;
    match (decode_result, mismatch) {
        (Err(damage), _) | (Ok(_), Some(damage)) => Err(BackupError::Damaged(damage.to_string())),
        (Ok(roots), None) => Ok(roots),
    }
}

/// Passes the sections of a CAR to `sink` in batches, until it returns false. Returns the roots, or
/// the damage once every section that can be read has been passed on.
fn decode(input: impl Read, sink: &mut dyn FnMut(Batch) -> bool) -> Result<Vec<Cid>, CarError> {
    let mut car = CarReader::new(input)?;
    let mut batch = Batch::default();
    let mut batch_bytes = 0;
    let outcome = loop {
        let section = match car.next_unhashed() {
            Ok(Some(unhashed)) => unhashed.section,
            outcome => break outcome.map(drop),
        };
        batch_bytes += size_of::<Section>() + section.data.len();
        batch.unverified.push(section);
        if batch_bytes >= BATCH_BYTES {
            batch_bytes = 0;
            if !sink(std::mem::take(&mut batch)) {
                break Ok(());
            }
        }
    };

    sink(batch);
    outcome.map(|()| car.header_of().roots.clone())
}
