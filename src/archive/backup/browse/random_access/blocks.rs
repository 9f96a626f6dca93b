//! Fetches single blocks of a target, and reads ahead of a sequential reader.
//!
//! A part stores the files in the order of their names, so a program that reads a whole tree asks
//! for one frame after the other. The *window*, which is the number of frames that are fetched at
//! once, then grows. When the reader enters a window, the next one is fetched in the background.
//!
//! A part whose frames are unknown or damaged is read as a whole.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use cairnfs_base::content::inline_block;
use cairnfs_base::runtime::Worker;
use cairnfs_base::types::{Block, Cid, cid};
use parking_lot::Mutex;
use rusqlite::{OptionalExtension, params};

use super::cache::BoundedMap;
use super::part::{FramedPart, Layout};
use crate::backup::codec::FRAME_BYTES;
use crate::backup::error::{Result, catch_damage};
use crate::backup::index::{DAMAGED, Index, PARTS, PartKind, RebuiltIndexes};
use crate::backup::reader::missing;
use crate::backup::repository::{Repository, stem};

const CACHE_BYTES: usize = 128 << 20;
/// The memory that a cached block takes besides its data.
const ENTRY_BYTES: usize = 300;
/// A window grows by this factor, until it has [`MAX_WINDOW_BYTES`].
const WINDOW_GROWTH: usize = 4;
const MAX_WINDOW_BYTES: usize = 16 << 20;
/// A directory is stored after its subdirectories, but read before them. So the frames of a tree
/// part are fetched in fixed groups of this many.
const TREE_WINDOW: usize = 16;
const MAX_OPEN_PARTS: usize = 32;

/// The frames of a part that were fetched last.
#[derive(Default)]
struct Window {
    frames: Range<usize>,
    /// Their size after decompression.
    bytes: usize,
}

impl Window {
    /// Returns the window at `start` for a reader that has passed this one.
    fn next(&self, start: usize) -> Range<usize> {
        let frame_bytes = FRAME_BYTES.max(self.bytes / self.frames.len().max(1));
        start
            ..start + (self.frames.len() * WINDOW_GROWTH).min(MAX_WINDOW_BYTES / frame_bytes).max(1)
    }

    /// Returns whether a reader that wants `frame` has read on from this window.
    fn is_continued_by(&self, frame: usize) -> bool {
        (self.frames.end..self.frames.end + self.frames.len()).contains(&frame)
    }
}

struct OpenPart {
    name: String,
    kind: PartKind,
    frames: FramedPart,
    /// Locked during a fetch, so that no frame is fetched twice at once.
    window: Mutex<Window>,
}

struct CachedBlock {
    data: Bytes,
    /// Set on the first block of a window: the part in which to read ahead once it is used.
    reads_ahead_in: Option<Arc<OpenPart>>,
}

/// A stored copy of a block.
struct BlockCopy {
    part: String,
    kind: PartKind,
    /// The number of blocks before it in the part.
    position: u32,
}

/// The indexes that were needed so far.
struct LoadedIndexes {
    index: Index,
    /// The kinds of part whose indexes are not loaded yet. The last is loaded first.
    unloaded: Vec<PartKind>,
}

impl LoadedIndexes {
    fn list(target: &Repository) -> Result<Self> {
        let index = Index::unloaded(target)?;
        index.db.execute_batch("CREATE TABLE layouts (part TEXT PRIMARY KEY, json BLOB)")?;
        Ok(Self { index, unloaded: vec![PartKind::Data, PartKind::Tree] })
    }

    fn part_names(&self) -> impl Iterator<Item = &String> {
        self.index.parts.iter().map(|part| &part.name)
    }

    /// Returns the copies of a block in order of preference.
    fn copies(&mut self, target: &Repository, id: &Cid) -> Result<Vec<BlockCopy>> {
        loop {
            let parts = &self.index.parts;
            let sql = "SELECT part, position FROM blocks WHERE cid = ? ORDER BY part";
            let copies: Vec<BlockCopy> = (self.index.db.prepare_cached(sql)?)
                .query_map([cid::bytes(id)], |row| {
                    let part = &parts[row.get::<_, u32>(0)? as usize];
                    Ok(BlockCopy {
                        part: part.name.clone(),
                        kind: part.kind,
                        position: row.get(1)?,
                    })
                })?
                .collect::<Result<_, _>>()?;
            if !copies.is_empty() || self.unloaded.is_empty() {
                return Ok(copies);
            }
            self.load_next_kind(target)?;
        }
    }

    fn load_next_kind(&mut self, target: &Repository) -> Result<()> {
        let Some(&kind) = self.unloaded.last() else { return Ok(()) };
        let parts = &self.index.parts;
        let numbers: Vec<usize> = (0..parts.len()).filter(|at| parts[*at].kind == kind).collect();
        self.index.load_parts(
            target,
            &numbers,
            None,
            RebuiltIndexes::Discard,
            &mut |db, index| {
                let row = params![index.part, serde_json::to_vec(&Layout::of(index))?];
                db.execute("INSERT OR REPLACE INTO layouts VALUES (?, ?)", row)?;
                Ok(())
            },
        )?;
        self.unloaded.pop();
        Ok(())
    }

    fn layout(&self, part: &str) -> Result<Layout> {
        let sql = "SELECT json FROM layouts WHERE part = ?";
        let json: Option<Vec<u8>> =
            self.index.db.query_row(sql, [part], |row| row.get(0)).optional()?;
        Ok(json.map(|json| serde_json::from_slice(&json)).transpose()?.unwrap_or_default())
    }
}

/// The blocks of a target.
pub(super) struct Blocks {
    pub target: Repository,
    indexes: Mutex<Option<LoadedIndexes>>,
    open_parts: Mutex<HashMap<String, Arc<OpenPart>>>,
    cache: Mutex<BoundedMap<CachedBlock>>,
}

impl Blocks {
    pub fn new(target: Repository) -> Self {
        let cache = Mutex::new(BoundedMap::new(CACHE_BYTES));
        Self { target, indexes: Mutex::default(), open_parts: Mutex::default(), cache }
    }

    /// Returns a verified block. Fails with `Damaged` if no part has it intact.
    pub fn get(self: &Arc<Self>, id: &Cid) -> Result<Bytes> {
        if let Some(data) = inline_block(id).or_else(|| self.cached(id)) {
            return Ok(data);
        }
        if let Some(data) = self.fetch(id)? {
            return Ok(data);
        }

        // A backup or a prune may have added parts since they were listed.
        let listed = LoadedIndexes::list(&self.target)?;
        let mut indexes = self.indexes.lock();
        if indexes.as_ref().is_some_and(|loaded| loaded.part_names().eq(listed.part_names())) {
            return Err(missing(id));
        }
        *indexes = Some(listed);
        drop(indexes);
        self.open_parts.lock().clear();
        self.fetch(id)?.ok_or_else(|| missing(id))
    }

    /// Loads the indexes of the parts that have the directories, unless that has happened.
    pub fn load_tree_indexes(&self) -> Result<()> {
        self.with_indexes(|indexes| match indexes.unloaded.last() {
            Some(PartKind::Tree) => indexes.load_next_kind(&self.target),
            _ => Ok(()),
        })
    }

    fn with_indexes<T>(&self, work: impl FnOnce(&mut LoadedIndexes) -> Result<T>) -> Result<T> {
        let mut indexes = self.indexes.lock();
        let loaded = match indexes.take() {
            Some(loaded) => loaded,
            None => LoadedIndexes::list(&self.target)?,
        };
        work(indexes.insert(loaded))
    }

    /// Returns a block from the cache, and starts to read ahead if it is the first of a window.
    fn cached(self: &Arc<Self>, id: &Cid) -> Option<Bytes> {
        let mut cache = self.cache.lock();
        let block = cache.get(id)?;
        if let Some(part) = block.reads_ahead_in.take() {
            let blocks = Arc::clone(self);
            let started = Worker::new("cairn-readahead").run(move || blocks.read_ahead(&part));
            if let Err(error) = started {
                tracing::debug!(%error, "cannot read ahead in a backup");
            }
        }
        Some(block.data.clone())
    }

    fn read_ahead(&self, part: &Arc<OpenPart>) {
        let mut window = part.window.lock();
        let next = window.next(window.frames.end);
        if next.start < part.frames.frame_count()
            && let Err(error) = self.fetch_window(part, &mut window, next)
        {
            // The reader meets the error itself, if it gets there.
            tracing::debug!(%error, "cannot read ahead in a backup");
        }
    }

    /// Fetches `frames` into the cache, makes them the `window`, and returns their blocks.
    fn fetch_window(
        &self,
        part: &Arc<OpenPart>,
        window: &mut Window,
        frames: Range<usize>,
    ) -> Result<Vec<Block>> {
        let blocks = part.frames.read_frames(frames.clone())?;
        let is_sequential = part.kind == PartKind::Data && frames.len() > 1;
        *window = Window { frames, bytes: blocks.iter().map(|block| block.data.len()).sum() };

        let mut reads_ahead_in = is_sequential.then(|| Arc::clone(part));
        for block in &blocks {
            self.keep(block, reads_ahead_in.take());
        }
        Ok(blocks)
    }

    fn keep(&self, block: &Block, reads_ahead_in: Option<Arc<OpenPart>>) {
        let cached = CachedBlock { data: block.data.clone(), reads_ahead_in };
        self.cache.lock().insert(block.cid, cached, block.data.len() + ENTRY_BYTES);
    }

    /// Tries each known copy of a block. Returns `None` if none is intact.
    fn fetch(self: &Arc<Self>, id: &Cid) -> Result<Option<Bytes>> {
        for copy in self.with_indexes(|indexes| indexes.copies(&self.target, id))? {
            if let Ok(part) = catch_damage(self.open_part(&copy))?
                && let Some(data) = self.fetch_from(&part, copy.position, id)?
            {
                return Ok(Some(data));
            }
        }
        Ok(None)
    }

    fn open_part(&self, copy: &BlockCopy) -> Result<Arc<OpenPart>> {
        let mut open_parts = self.open_parts.lock();
        if let Some(part) = open_parts.get(&copy.part) {
            return Ok(Arc::clone(part));
        }

        let layout = self.with_indexes(|indexes| indexes.layout(&copy.part))?;
        let frames = FramedPart::open(&self.target, &copy.part, layout)?;
        let name = copy.part.clone();
        let part = Arc::new(OpenPart { name, kind: copy.kind, frames, window: Mutex::default() });
        if open_parts.len() == MAX_OPEN_PARTS {
            open_parts.clear();
        }
        open_parts.insert(copy.part.clone(), Arc::clone(&part));
        Ok(part)
    }

    fn fetch_from(
        self: &Arc<Self>,
        part: &Arc<OpenPart>,
        position: u32,
        id: &Cid,
    ) -> Result<Option<Bytes>> {
        let mut window = part.window.lock();
        // The fetch that this one has waited for may have had the block.
        if let Some(data) = self.cached(id) {
            return Ok(Some(data));
        }

        if let Some(frame) = part.frames.frame_of(position.into()) {
            let frames = if part.kind == PartKind::Tree {
                let start = frame - frame % TREE_WINDOW;
                start..start + TREE_WINDOW
            } else if window.is_continued_by(frame) {
                window.next(frame)
            } else {
                frame..frame + 1
            };

            let blocks = catch_damage(self.fetch_window(part, &mut window, frames))?;
            if let Some(block) = blocks.into_iter().flatten().find(|block| block.cid == *id) {
                return Ok(Some(self.cached(id).unwrap_or(block.data)));
            }
        }
        self.read_whole_part(&part.name, id)
    }

    /// Reads a part from its start, and caches the blocks around `id`.
    fn read_whole_part(&self, name: &str, id: &Cid) -> Result<Option<Bytes>> {
        let mut wanted = None;
        let mut later_bytes = 0;
        let read = self.target.read_part(name, &mut |block| {
            if later_bytes < CACHE_BYTES / 2 {
                self.keep(&block, None);
            }
            if block.cid == *id {
                wanted = Some(block.data);
            } else if wanted.is_some() {
                later_bytes += block.data.len() + ENTRY_BYTES;
            }
            Ok(())
        });

        // A part that a prune has just deleted is not damaged.
        if catch_damage(read)?.is_err()
            && self.target.store.list(PARTS)?.iter().any(|part| part == name)
        {
            self.target.store.remember_damage(&format!("{DAMAGED}/{}", stem(name)));
        }
        Ok(wanted)
    }
}
