//! Reads some frames of a part without the others.

use std::ops::Range;

use bytes::Bytes;
use cairnfs_backends::AgePayload;
use cairnfs_base::types::{Block, Cid};
use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use crate::backup::codec::{Compression, decompress_frame};
use crate::backup::error::{BackupError, Result};
use crate::backup::index::{PARTS, PartIndex};
use crate::backup::repository::Repository;
use crate::backup::store::Object;

fn damaged(cause: impl ToString) -> BackupError {
    BackupError::Damaged(cause.to_string())
}

/// What the index of a part says about its frames.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Layout {
    frames: Vec<(u32, u32)>,
    age_header: Option<String>,
}

impl Layout {
    pub fn of(index: &PartIndex) -> Self {
        Self { frames: index.frames.clone(), age_header: index.age_header.clone() }
    }
}

/// The position of a frame in its part.
struct Frame {
    /// The number of blocks in it and before it.
    end_block: u64,
    /// Its compressed bytes.
    bytes: Range<u64>,
}

/// A part that is open for reading.
pub(super) struct FramedPart {
    object: Box<dyn Object>,
    compression: Compression,
    /// `None` if the part is not encrypted.
    payload: Option<AgePayload>,
    /// Empty if they are not known.
    frames: Vec<Frame>,
}

/// Splits a frame into its blocks, and verifies them. The first frame starts with the CAR's header.
fn parse_frame(mut data: Bytes, mut has_header: bool, blocks: &mut Vec<Block>) -> Result<()> {
    while !data.is_empty() {
        let (len, rest) = unsigned_varint::decode::usize(&data).map_err(damaged)?;
        let mut section = rest.get(..len).ok_or_else(|| damaged("a frame is truncated"))?;
        let remaining = data.slice_ref(&rest[len..]);
        if !std::mem::take(&mut has_header) {
            let cid = Cid::read_bytes(&mut section).map_err(damaged)?;
            let block = Block { cid, data: data.slice_ref(section) };
            if !block.is_intact() {
                return Err(damaged(format!("block {cid} does not match its hash")));
            }
            blocks.push(block);
        }
        data = remaining;
    }
    Ok(())
}

impl FramedPart {
    pub fn open(target: &Repository, name: &str, layout: Layout) -> Result<Self> {
        let object = target.store.open(&format!("{PARTS}/{name}"))?;
        let header = layout.age_header.and_then(|text| BASE64.decode(text.as_bytes()).ok());
        let payload = header.and_then(|header| target.keys.payload(&header, object.len()));

        let mut frames = Vec::new();
        if payload.is_some() == target.is_encrypted() {
            let mut end_block = 0;
            let mut start = 0;
            for (blocks, bytes) in layout.frames {
                end_block += u64::from(blocks);
                let end = start + u64::from(bytes);
                frames.push(Frame { end_block, bytes: start..end });
                start = end;
            }
        }
        Ok(Self { object, compression: Compression::of_name(name), payload, frames })
    }

    pub fn frame_count(&self) -> usize {
        self.frames.len()
    }

    /// Returns the frame that has the block at `position`, if that is known.
    pub fn frame_of(&self, position: u64) -> Option<usize> {
        let number = self.frames.partition_point(|frame| frame.end_block <= position);
        (number < self.frames.len()).then_some(number)
    }

    /// Returns the blocks of those of the frames `numbers` that exist.
    pub fn read_frames(&self, numbers: Range<usize>) -> Result<Vec<Block>> {
        let frames = &self.frames[numbers.start..numbers.end.min(self.frames.len())];
        let Some((first, last)) = frames.first().zip(frames.last()) else { return Ok(Vec::new()) };
        let range = first.bytes.start..last.bytes.end;
        let mut compressed = match &self.payload {
            Some(payload) => {
                let chunks = self.object.read(payload.stored_range(&range))?;
                payload.decrypt(&range, &chunks).map_err(damaged)?
            }
            None => self.object.read(range.clone())?,
        };
        if compressed.len() as u64 != range.end - range.start {
            return Err(damaged("the part is truncated"));
        }

        let mut blocks = Vec::new();
        for Frame { bytes, .. } in frames {
            let frame = compressed.split_to((bytes.end - bytes.start) as usize);
            let data = decompress_frame(frame, self.compression).map_err(damaged)?;
            parse_frame(data, bytes.start == 0, &mut blocks)?;
        }
        Ok(blocks)
    }
}
