//! The local index that maps each block to its pack and offset.
//!
//! The index is a cache of the packs' labels, with one *row* for each block of each pack. It is
//! organised like an LSM tree: rows of new packs are held in a *memtable*, and flushed to *runs*,
//! which are sorted files in a directory of the volume. A lookup skips dead rows and retired packs.
//!
//! An index that is unreadable or incomplete is discarded, and rebuilt from its copy on the backend
//! (`stored`) and from the labels.

mod dead_bytes;
mod directory;
mod export;
mod object;
mod runs;
mod stored;
mod table;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use uuid::Uuid;

pub use self::directory::copy_indexes;
use cairnfs_base::runtime::progress::reporting;
use cairnfs_base::types::Cid;

use self::directory::{Directory, Manifest};
use self::object::{KeyedRow, PackRows};
use self::runs::{Entry, Key, MergedRows, Run};
use self::table::{IndexedPack, PackTable};
use super::head::Positions;
use super::label::Label;
use super::limits::PACKS_PER_FOLDER;
use super::name::{in_folder, split_folder};

/// Format version of the index directory.
const FORMAT: u32 = 1;
/// Number of in-memory rows (about 6 MB) that triggers a flush to a run.
const MEMTABLE_ROWS: usize = 1 << 16;
/// A new run is merged with the previous one unless that is at least this many times larger.
const RUN_SIZE_RATIO: u64 = 2;
/// A flush rewrites the manifest once this many rows per pack are unsaved. The manifest lists every
/// pack, so rewriting it on each flush would make building a large index quadratic.
const UNSAVED_ROWS_PER_PACK: u64 = 4;

/// Sorted rows from memory or from a run.
type RowSource<'a> = Box<dyn Iterator<Item = io::Result<Entry>> + 'a>;

/// Location of a live block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockLocation {
    pub pack: String,
    /// The block's number within the pack.
    pub position: u16,
    /// The byte offset of the block in the pack.
    pub offset: u64,
    pub len: u32,
}

/// A bitmap of positions in a pack.
#[derive(Debug, Clone, Default)]
struct Bitmap {
    words: Vec<u64>,
}

impl Bitmap {
    fn set(&mut self, position: u32) {
        let word = position as usize / 64;
        if self.words.len() <= word {
            self.words.resize(word + 1, 0);
        }
        self.words[word] |= 1 << (position % 64);
    }

    fn contains(&self, position: u16) -> bool {
        let word = self.words.get(usize::from(position) / 64);
        word.is_some_and(|word| word & (1 << (position % 64)) != 0)
    }
}

/// The contents of the index, which one lock protects.
#[derive(Debug, Default)]
struct State {
    packs: PackTable,
    /// The number that the next pack gets.
    next_number: u32,
    /// Total size of all packs.
    bytes: u64,
    /// Rows not yet flushed to a run.
    memtable: BTreeSet<Entry>,
    /// On-disk runs, largest first.
    runs: Vec<Arc<Run>>,
    /// The runs that the saved manifest lists. They stay on disk until it is replaced.
    saved_runs: Vec<PathBuf>,
    /// Rows that were flushed since then.
    unsaved_rows: u64,
    /// Dead positions by pack, including packs that are not indexed yet.
    dead: HashMap<String, Bitmap>,
    /// Packs that lookups ignore.
    retired: BTreeSet<String>,
}

/// The block index for all packs of one backend.
#[derive(Debug)]
pub(crate) struct Index {
    backend: Uuid,
    directory: Directory,
    state: RwLock<State>,
}

impl State {
    /// Returns the name of the row's pack, unless the row is dead or the pack is retired or gone.
    fn live_pack(&self, entry: &Entry) -> Option<&str> {
        let name: &str = &self.packs.get_by_number(entry.pack)?.name;
        let is_dead = self.dead.get(name).is_some_and(|dead| dead.contains(entry.position));
        (!is_dead && !self.retired.contains(name)).then_some(name)
    }

    /// Returns all rows of a block, including dead ones.
    fn rows(&self, key: &Key) -> io::Result<Vec<Entry>> {
        let first = Entry { key: *key, pack: 0, position: 0, offset: 0, len: 0 };
        let mut rows: Vec<Entry> =
            self.memtable.range(first..).take_while(|row| row.key == *key).copied().collect();
        for run in &self.runs {
            run.find(key, &mut rows)?;
        }
        Ok(rows)
    }

    fn location_of(&self, entry: &Entry) -> Option<BlockLocation> {
        let pack = self.live_pack(entry)?.to_owned();
        Some(BlockLocation {
            pack,
            position: entry.position,
            offset: entry.offset.into(),
            len: entry.len,
        })
    }

    /// Iterates over all rows from `key` onwards, including dead ones.
    fn rows_from(&self, key: Key) -> MergedRows<RowSource<'_>> {
        let first = Entry { key, pack: 0, position: 0, offset: 0, len: 0 };
        let mut sources: Vec<RowSource<'_>> =
            vec![Box::new(self.memtable.range(first..).map(|row| Ok(*row)))];
        for run in &self.runs {
            sources.push(Box::new(run.rows_from(key)));
        }
        MergedRows::new(sources)
    }
}

impl Index {
    /// Opens the index for `backend` in `dir`, or in a temporary directory if `dir` is `None`. An
    /// index that is unreadable or belongs to another backend is reset.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or written.
    pub fn open(dir: Option<&Path>, backend: Uuid) -> io::Result<Self> {
        let directory = Directory::open(dir)?;
        let state = match load(&directory, backend) {
            Ok(state) => state,
            Err(error) => {
                let dir = directory.path().display();
                tracing::warn!(%dir, %error, "rebuilding unusable pack index");
                directory.clear()?;
                State::default()
            }
        };
        Ok(Self { backend, directory, state: RwLock::new(state) })
    }

    /// Returns whether the index supports this CID's hash function and codec.
    pub fn supports(id: &Cid) -> bool {
        Key::of(id).is_some()
    }

    /// Indexes a pack. Does nothing if it is already indexed.
    ///
    /// # Errors
    /// Fails if an offset exceeds 4 GiB, in which case the pack is not added, or if the flush that
    /// follows the addition fails.
    pub fn add(&self, name: &str, bytes: u64, label: &Label) -> io::Result<()> {
        let offset_error = || io::Error::other("a block's offset in its pack exceeds 4 GiB");
        let mut rows = Vec::with_capacity(label.rows.len());
        for row in &label.rows {
            let offset = u32::try_from(row.offset).map_err(|_| offset_error())?;
            rows.push(Key::of(&row.cid).map(|key| KeyedRow { key, offset, len: row.len }));
        }
        self.add_rows(name.into(), bytes, &rows)
    }

    /// Like [`Self::add`], with rows from the copy of the index on the backend.
    fn add_stored(&self, name: Arc<str>, pack: &PackRows) -> io::Result<()> {
        let rows: Vec<_> = pack.rows.iter().copied().map(Some).collect();
        self.add_rows(name, pack.bytes, &rows)
    }

    /// Indexes a pack unless it is already indexed. In `rows`, `None` stands for a row whose CID
    /// the index does not support.
    fn add_rows(&self, name: Arc<str>, bytes: u64, rows: &[Option<KeyedRow>]) -> io::Result<()> {
        let mut state = self.state.write();
        if state.packs.get(&name).is_some() {
            return Ok(());
        }

        let number = state.next_number;
        let mut entries = Vec::with_capacity(rows.len());
        for (position, row) in (0..=u16::MAX).zip(rows) {
            if let Some(KeyedRow { key, offset, len }) = *row {
                entries.push(Entry { key, pack: number, position, offset, len });
            }
        }
        let indexed = IndexedPack {
            name,
            number,
            bytes,
            blocks: entries.iter().map(|entry| u64::from(entry.len)).sum(),
            rows: rows.len() as u32,
            skipped: (rows.len() - entries.len()) as u32,
            stored_in: 0,
        };

        state.packs.insert(indexed);
        state.bytes += bytes;
        state.next_number += 1;
        state.memtable.extend(entries);
        if state.memtable.len() >= MEMTABLE_ROWS {
            self.flush(&mut state)?;
            if state.unsaved_rows >= UNSAVED_ROWS_PER_PACK * state.packs.len() as u64 {
                self.save(&mut state)?;
            }
        }
        Ok(())
    }

    /// Flushes the in-memory rows to a new run, merging in the runs of similar size.
    fn flush(&self, state: &mut State) -> io::Result<()> {
        let mut merge_start = state.runs.len();
        let mut rows = state.memtable.len() as u64;
        for run in state.runs.iter().rev() {
            if run.rows >= rows.saturating_mul(RUN_SIZE_RATIO) {
                break;
            }
            merge_start -= 1;
            rows += run.rows;
        }

        let name = format!("{}.run", Uuid::new_v4().simple());
        let run = {
            let mut sources: Vec<RowSource<'_>> =
                vec![Box::new(state.memtable.iter().map(|row| Ok(*row)))];
            for run in &state.runs[merge_start..] {
                sources.push(Box::new(run.rows_from(Key::FIRST)));
            }
            // Drop the rows of packs that no longer exist.
            let is_indexed = |row: &Entry| state.packs.get_by_number(row.pack).is_some();
            let mut merged =
                MergedRows::new(sources).filter(|row| row.as_ref().map_or(true, is_indexed));
            Run::write(&self.dir().join(&name), &mut merged)?
        };

        let merged_paths: Vec<PathBuf> =
            state.runs.drain(merge_start..).map(|run| run.path().to_owned()).collect();
        state.runs.push(Arc::new(run));
        state.unsaved_rows += state.memtable.len() as u64;
        state.memtable.clear();
        for path in merged_paths.iter().filter(|path| !state.saved_runs.contains(path)) {
            remove_run(path);
        }
        Ok(())
    }

    /// Writes the manifest. All rows must have been flushed.
    fn save(&self, state: &mut State) -> io::Result<()> {
        debug_assert!(
            state.memtable.is_empty(),
            "the manifest would list packs without their rows"
        );

        let runs: Vec<PathBuf> = state.runs.iter().map(|run| run.path().to_owned()).collect();
        let name = |run: &PathBuf| run.file_name().map(|n| n.to_string_lossy().into_owned());
        let manifest = Manifest {
            format: FORMAT,
            backend: self.backend,
            runs: runs.iter().filter_map(name).collect(),
            packs: state.packs.iter().collect(),
        };
        self.directory.write_manifest(&manifest)?;
        for path in state.saved_runs.iter().filter(|path| !runs.contains(path)) {
            remove_run(path);
        }

        state.saved_runs = runs;
        state.unsaved_rows = 0;
        Ok(())
    }

    /// Saves the index to its directory, so that the next open downloads fewer labels.
    ///
    /// # Errors
    /// Fails on a disk error. The index remains usable in memory.
    pub fn keep(&self) -> io::Result<()> {
        let mut state = self.state.write();
        if !state.memtable.is_empty() {
            self.flush(&mut state)?;
        }
        self.save(&mut state)
    }

    /// Removes packs that no longer exist on the backend.
    pub fn forget<'n>(&self, names: impl IntoIterator<Item = &'n str>) {
        let mut state = self.state.write();
        let mut removed = HashSet::new();
        for name in names {
            state.dead.remove(name);
            state.retired.remove(name);
            let Some(indexed) = state.packs.remove(name) else { continue };
            debug_assert!(state.bytes >= indexed.bytes, "the total size omits a pack");
            state.bytes -= indexed.bytes;
            removed.insert(indexed.number);
        }

        if !removed.is_empty() {
            state.memtable.retain(|row| !removed.contains(&row.pack));
        }
    }

    /// Replaces all dead positions and retired packs with those from the head and its lists.
    pub fn set_dead(&self, dead: &Positions, retired: BTreeSet<String>) {
        let mut state = self.state.write();
        state.retired = retired;
        state.dead.clear();
        for (pack, positions) in dead {
            let bits = state.dead.entry(pack.clone()).or_default();
            positions.iter().for_each(|position| bits.set(*position));
        }
    }

    /// Marks more positions of a pack as dead.
    pub fn add_dead(&self, pack: &str, positions: impl IntoIterator<Item = u32>) {
        let mut state = self.state.write();
        let bits = state.dead.entry(pack.to_owned()).or_default();
        positions.into_iter().for_each(|position| bits.set(position));
    }

    /// Returns the block's location in the newest pack where it is live. A pack of second copies is
    /// chosen only if no other pack has the block.
    ///
    /// # Errors
    /// Fails if a run cannot be read.
    pub fn find(&self, id: &Cid) -> io::Result<Option<BlockLocation>> {
        let locations = self.find_all(id)?;
        let is_first = |location: &BlockLocation| !super::name::is_second(&location.pack);
        // The names of newer packs sort last.
        Ok(locations.into_iter().max_by(|a, b| (is_first(a), &a.pack).cmp(&(is_first(b), &b.pack))))
    }

    /// Returns every live location of the block.
    ///
    /// # Errors
    /// Fails if a run cannot be read.
    pub fn find_all(&self, id: &Cid) -> io::Result<Vec<BlockLocation>> {
        let Some(key) = Key::of(id) else { return Ok(Vec::new()) };
        let state = self.state.read();
        Ok(state.rows(&key)?.iter().filter_map(|entry| state.location_of(entry)).collect())
    }

    /// Returns up to `limit` distinct live blocks that follow `after`, in digest order.
    ///
    /// # Errors
    /// Fails if a run cannot be read.
    pub fn page(&self, after: Option<&Cid>, limit: usize) -> io::Result<Vec<(Cid, u64)>> {
        let from = after.and_then(Key::of);
        let state = self.state.read();
        let mut page: Vec<Entry> = Vec::new();
        for row in state.rows_from(from.unwrap_or(Key::FIRST)) {
            let row = row?;
            let is_repeated = page.last().is_some_and(|last| last.key == row.key);
            if from == Some(row.key) || is_repeated || state.live_pack(&row).is_none() {
                continue;
            }
            if page.len() == limit {
                break;
            }
            page.push(row);
        }

        Ok(page.into_iter().map(|row| (row.key.cid(), row.len.into())).collect())
    }

    /// Returns the number of blocks in a pack, including dead ones.
    pub fn rows(&self, name: &str) -> usize {
        self.state.read().packs.get(name).map_or(0, |pack| pack.rows as usize)
    }

    /// Returns a pack's size in bytes.
    pub fn length(&self, name: &str) -> Option<u64> {
        self.state.read().packs.get(name).map(|pack| pack.bytes)
    }

    /// Returns the name of the newest indexed pack.
    pub fn newest(&self) -> Option<String> {
        self.state.read().packs.iter().next_back().map(|pack| pack.name.to_string())
    }

    /// Returns the subfolder for a new pack: that of the newest pack, or the next if that is full.
    pub fn folder_with_space(&self) -> u32 {
        let state = self.state.read();
        let folder = state.packs.iter().next_back().map_or(0, |pack| split_folder(&pack.name).0);
        let is_full = state.packs.after(&in_folder(folder, "")).nth(PACKS_PER_FOLDER - 1).is_some();
        folder + u32::from(is_full)
    }

    pub fn is_known(&self, name: &str) -> bool {
        self.state.read().packs.get(name).is_some()
    }

    pub fn is_dead(&self, pack: &str, position: u16) -> bool {
        self.state.read().dead.get(pack).is_some_and(|dead| dead.contains(position))
    }

    /// Returns the indexed packs that a `page` of the store's listing omits, or shows with another
    /// length. The page covers the names after `after`: up to its own last name, or to the end if
    /// `is_last`.
    pub fn unconfirmed(&self, after: &str, page: &[(String, u64)], is_last: bool) -> Vec<String> {
        let listed: HashMap<&str, u64> = page.iter().map(|(name, len)| (&**name, *len)).collect();
        let end = page.last().map_or("", |(name, _)| name.as_str());
        let state = self.state.read();
        (state.packs.after(after))
            .take_while(|pack| is_last || *pack.name <= *end)
            .filter(|pack| listed.get(&*pack.name) != Some(&pack.bytes))
            .map(|pack| pack.name.to_string())
            .collect()
    }

    pub fn pack_count(&self) -> usize {
        self.state.read().packs.len()
    }

    pub fn dir(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the total size of all indexed packs.
    pub fn bytes(&self) -> u64 {
        self.state.read().bytes
    }

    /// Returns each pack with the memory needed to unpack it: its stored or uncompressed size,
    /// whichever is larger.
    pub fn sizes(&self) -> Vec<(Arc<str>, u64)> {
        let state = self.state.read();
        state
            .packs
            .iter()
            .map(|pack| (Arc::clone(&pack.name), pack.bytes.max(pack.blocks)))
            .collect()
    }

    /// Returns up to `limit` packs that sort after `after` and are not retired, with their sizes.
    pub fn live_packs_after(&self, after: &str, limit: usize) -> Vec<(String, u64)> {
        let state = self.state.read();
        let live = state.packs.after(after).filter(|pack| !state.retired.contains(&*pack.name));
        live.take(limit).map(|pack| (pack.name.to_string(), pack.bytes)).collect()
    }

    /// Returns the names of all indexed packs, in order.
    pub fn pack_names(&self) -> Vec<String> {
        self.state.read().packs.iter().map(|pack| pack.name.to_string()).collect()
    }
}

fn remove_run(path: &Path) {
    // A leftover run is not in the manifest, so the next open removes it.
    if let Err(error) = std::fs::remove_file(path) {
        tracing::debug!(path = %path.display(), %error, "cannot remove an old index run");
    }
}

/// Loads the saved index, and checks that its runs hold the rows of every pack in the manifest.
fn load(directory: &Directory, backend: Uuid) -> io::Result<State> {
    let invalid = |text: String| io::Error::new(io::ErrorKind::InvalidData, text);
    let dir = directory.path();
    let Some(manifest) = directory.read_manifest::<IndexedPack>()? else {
        directory.clear()?;
        return Ok(State::default());
    };
    if manifest.format != FORMAT || manifest.backend != backend {
        return Err(invalid("it belongs to another backend or version".into()));
    }

    let mut state = State::default();
    for name in &manifest.runs {
        state.runs.push(Arc::new(Run::open(&dir.join(name))?));
        state.saved_runs.push(dir.join(name));
    }

    for indexed in &manifest.packs {
        state.next_number = state.next_number.max(indexed.number + 1);
        state.bytes += indexed.bytes;
    }
    state.packs =
        PackTable::of(manifest.packs).ok_or_else(|| invalid("it repeats a pack".into()))?;

    // Never reuse a pack number that still appears in a run, even if the manifest omits it.
    let mut rows_by_pack: HashMap<u32, u32> = HashMap::new();
    for run in &state.runs {
        for row in reporting(run.rows_from(Key::FIRST)) {
            let pack = row?.pack;
            state.next_number = state.next_number.max(pack.saturating_add(1));
            *rows_by_pack.entry(pack).or_default() += 1;
        }
    }

    // A run that has lost whole pages passes its checksums, and would report stored blocks as
    // absent.
    for pack in reporting(state.packs.iter()) {
        let rows_in_runs = rows_by_pack.get(&pack.number).copied().unwrap_or(0);
        if rows_in_runs.saturating_add(pack.skipped) != pack.rows {
            return Err(invalid(format!("it lacks blocks of {}", pack.name)));
        }
    }
    directory.remove_leftovers(&manifest.runs)?;
    Ok(state)
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use cairnfs_base::types::{Block, Timestamp};

    use super::*;
    use crate::layout::pack::format::PackFormat;

    fn block(n: u32) -> Block {
        Block::raw(n.to_le_bytes().repeat(1 + n as usize % 50).into())
    }

    fn pack(index: &Index, name: &str, numbers: impl Iterator<Item = u32>) {
        let blocks: Vec<Block> = numbers.map(block).collect();
        let contents = crate::layout::pack::label::Contents::of(&blocks);
        let sealed = PackFormat::Car.seal(Uuid::nil(), Timestamp::default(), &contents).unwrap();
        index.add(name, sealed.bytes.len() as u64, &sealed.label).unwrap();
    }

    #[test]
    fn index_with_a_truncated_run_is_rebuilt() {
        for len in [0, 4096] {
            let dir = tempfile::tempdir().unwrap();
            let index = Index::open(Some(dir.path()), Uuid::nil()).unwrap();
            pack(&index, "000.car", 0..200);
            index.keep().unwrap();
            let run = index.state.read().runs[0].path().to_owned();
            drop(index);
            assert!(Index::open(Some(dir.path()), Uuid::nil()).unwrap().is_known("000.car"));
            File::options().write(true).open(run).unwrap().set_len(len).unwrap();
            assert!(!Index::open(Some(dir.path()), Uuid::nil()).unwrap().is_known("000.car"));
        }
    }

    #[test]
    fn index_finds_newest_live_block_across_reopens() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path().join("index");
        let index = Index::open(Some(&dir), Uuid::nil()).unwrap();
        // Use enough rows to cover memory, runs and merged runs.
        for part in 0..30u32 {
            pack(&index, &format!("{part:03}.car"), part * 5000..part * 5000 + 5000);
        }

        pack(&index, "900.car", 10..20);
        let dead: Positions =
            [("000.car".into(), (10..12).collect()), ("900.car".into(), [0].into())].into();
        let retired: BTreeSet<String> = ["003.car".into()].into();
        index.set_dead(&dead, retired.clone());
        index.forget(["004.car"]);

        let check = |index: &Index| {
            let at = |n: u32| index.find(&block(n).cid).unwrap().map(|at| at.pack);
            assert_eq!(at(9).as_deref(), Some("000.car"));
            assert_eq!(at(10), None, "deleted in both packs");
            assert_eq!(at(11).as_deref(), Some("900.car"));
            assert_eq!(index.find_all(&block(12).cid).unwrap().len(), 2);
            assert_eq!(at(15_001), None, "its pack is retired");
            assert_eq!(at(20_001), None, "its pack is removed");
            assert_eq!(at(149_999).as_deref(), Some("029.car"));
            assert_eq!(at(150_000), None);

            let mut seen = BTreeSet::new();
            let mut after = None;
            loop {
                let page = index.page(after.as_ref(), 997).unwrap();
                let Some((last, _)) = page.last() else { break };
                after = Some(*last);
                for (id, _) in page {
                    assert!(seen.insert(id), "{id} is listed twice");
                }
            }
            assert_eq!(seen.len(), 150_000 - 10_000 - 1);
        };

        check(&index);
        index.keep().unwrap();
        let busy = Index::open(Some(&dir), Uuid::nil()).unwrap();
        busy.set_dead(&dead, retired.clone());
        check(&busy);
        busy.forget(["900.car"]);
        busy.keep().unwrap();

        let copies = tempfile::tempdir().unwrap();
        copy_indexes(temp.path(), copies.path()).unwrap();
        let copy = Index::open(Some(&copies.path().join("index")), Uuid::nil()).unwrap();
        copy.set_dead(&dead, retired.clone());
        assert_eq!(copy.live_packs_after("", usize::MAX), index.live_packs_after("", usize::MAX));
        assert_eq!(copy.pack_names(), index.pack_names());
        assert_eq!(copy.length("003.car"), index.length("003.car"));
        assert!(copy.find(&block(149_999).cid).unwrap().is_some());
        drop(index);

        let again = Index::open(Some(&dir), Uuid::nil()).unwrap();
        again.set_dead(&dead, retired);
        check(&again);
        assert_eq!(again.newest().as_deref(), Some("900.car"));
        assert!(again.is_known("029.car") && !again.is_known("004.car"));
        drop(again);
        let other = Index::open(Some(&dir), Uuid::max()).unwrap();
        assert_eq!(other.pack_count(), 0);
    }
}
