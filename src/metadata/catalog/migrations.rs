//! Stored migration jobs.

use super::backends::BackendRows;
use crate::metadata::engine::scan::Scan;
use crate::metadata::error::MetadataError;
use crate::metadata::keys;
use crate::metadata::records::{MoveRecord, damaged, decode, encode};

fn key(number: u32) -> Vec<u8> {
    [&[keys::MOVE], number.to_be_bytes().as_slice()].concat()
}

impl BackendRows {
    pub fn move_records(&self) -> Result<Vec<(u32, MoveRecord)>, MetadataError> {
        let rows = self.db.engine.snapshot()?.below(&[keys::MOVE])?;
        let row = |(key, value): &(Vec<u8>, Vec<u8>)| {
            let number = key.get(1..).and_then(|bytes| bytes.try_into().ok());
            let number = number.ok_or_else(|| damaged(key, "invalid number"))?;
            Ok((u32::from_be_bytes(number), decode(key, value)?))
        };
        rows.iter().map(row).collect()
    }

    pub fn set_move(&self, number: u32, record: Option<&MoveRecord>) -> Result<(), MetadataError> {
        self.db.run(|tx| {
            match record {
                Some(record) => tx.inner.put(&key(number), &encode(record)),
                None => tx.inner.delete(&key(number)),
            }
            Ok(())
        })
    }
}
