//! Random operation sequences checked against the model, with remounts, kills and power cuts.
//!
//! `CAIRN_MODEL_CASES` multiplies the number of cases, and `CAIRN_MODEL_SEED` runs a single one.

use std::collections::HashMap;
use std::sync::Arc;

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{FileKind, Ino, Name, Timestamp};
use cairnfs_metadata::RenameMode;
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::support::directory_reader::Walk;
use super::support::model::{Model, new_node};
use super::support::volume::{Storage, TestVolume};
use crate::{HandleId, OpenOptions, SetAttr, VfsError};

/// Maximum file size in bytes, enough for several DAG levels.
const MAX_FILE_BYTES: u64 = 220_000;
const SETUID: u32 = 0o4000;
const SETGID: u32 = 0o2000;
const GROUP_EXEC: u32 = 0o010;

/// The test's view of an open file.
pub struct Handle {
    pub id: HandleId,
    pub ino: Ino,
    options: OpenOptions,
    wrote: bool,
}

/// The states of a file since it was last durable, starting with the durable one.
pub struct History {
    pub states: Vec<Arc<Vec<u8>>>,
    /// Set if the durable state is a synced staging file, which is written in place. As on a local
    /// disk, later writes may then survive in part.
    pub in_place: bool,
}

/// One seeded sequence of operations, applied to both a real volume and the model.
pub struct Run {
    pub volume: TestVolume,
    pub random: fastrand::Rng,
    pub model: Model,
    /// The model's states since the namespace was last durable, starting with the durable one.
    pub states: Vec<Model>,
    pub histories: HashMap<Ino, History>,
    pub handles: Vec<Handle>,
    walks: Vec<Walk>,
    /// Whether crashes are power cuts rather than process kills.
    pub cuts_power: bool,
    is_local_durability: bool,
    wait_on_close: bool,
    trace: Vec<String>,
    seed: u64,
}

impl Drop for Run {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("seed {}, power cuts: {}", self.seed, self.cuts_power);
            self.trace.iter().enumerate().for_each(|(n, line)| println!("{n:4} {line}"));
        }
    }
}

impl Run {
    fn new(seed: u64, storage: Storage) -> Self {
        let mut random = fastrand::Rng::with_seed(seed);
        let is_local_durability = random.bool();
        let wait_on_close = random.bool();
        let level = if is_local_durability { "LOCAL_DURABILITY" } else { "QUORUM" };
        let wait = if wait_on_close { "close" } else { "fsync" };
        let memory = [0, 6000, 16_384, 1 << 20][random.usize(0..4)];
        let dirty = [1, 40_000, 1 << 30][random.usize(0..3)];
        let cuts_power = storage == Storage::Simulated && random.u8(0..4) > 0;

        let policy = format!("level={level},wait_on={wait}");
        let mut run = Self {
            volume: TestVolume::new(storage, &policy, memory, dirty),
            random,
            model: Model::new(),
            states: vec![Model::new()],
            histories: HashMap::new(),
            handles: Vec::new(),
            walks: Vec::new(),
            cuts_power,
            is_local_durability,
            wait_on_close,
            trace: vec![format!("{policy} memory={memory} dirty={dirty} {storage:?}")],
            seed,
        };
        run.maybe_schedule_power_cut();
        run
    }

    /// May schedule a power cut at one of the next syncs.
    pub fn maybe_schedule_power_cut(&mut self) {
        if self.cuts_power && self.random.bool() {
            let disk = self.volume.disk().unwrap();
            disk.cut_at(disk.syncs() + self.random.u64(1..25));
        }
    }

    pub fn note(&mut self, operation: impl Into<String>) {
        self.trace.push(operation.into());
    }

    /// Checks a result against the expected one, and returns `None` for errors. After a power cut,
    /// any error is accepted.
    fn check_outcome<T>(
        &mut self,
        operation: impl Into<String>,
        actual: Result<T, VfsError>,
        expected: Result<(), Errno>,
    ) -> Option<T> {
        let operation = operation.into();
        let line = match &actual {
            Ok(_) => operation.clone(),
            Err(error) => format!("{operation}: {error}"),
        };
        self.note(line);
        match (actual, expected) {
            (Ok(value), Ok(())) => Some(value),
            (Err(_), _) if self.volume.is_off() => None,
            (Err(error), Err(wanted)) if error.errno().0 == wanted.raw_os_error() => None,
            (actual, wanted) => {
                panic!("{operation}: {:?}, the model says {wanted:?}", actual.map(drop))
            }
        }
    }

    /// Like [`Run::check_outcome`], but also advances the model to `after` if the operation
    /// should succeed, even if a power cut interrupted it.
    fn apply<T>(
        &mut self,
        operation: impl Into<String>,
        actual: Result<T, VfsError>,
        expected: Result<(), Errno>,
        after: Model,
    ) -> Option<T> {
        if expected.is_ok() {
            self.model = after;
        }
        self.check_outcome(operation, actual, expected)
    }

    /// Applies `change` to a copy of the model, and returns the outcome and the copy.
    fn predict<T>(&self, change: impl FnOnce(&mut Model) -> T) -> (T, Model) {
        let mut after = self.model.clone();
        let outcome = change(&mut after);
        (outcome, after)
    }

    /// Appends a file's current data to its history.
    fn record_change(&mut self, ino: Ino) {
        let data = Arc::clone(&self.model.node(ino).data);
        let history = self.histories.entry(ino);
        let empty = || History { states: vec![Arc::default()], in_place: false };
        history.or_insert_with(empty).states.push(data);
    }

    fn mark_durable(&mut self, ino: Ino, in_place: bool) {
        let states = vec![Arc::clone(&self.model.node(ino).data)];
        self.histories.insert(ino, History { states, in_place });
    }

    fn mark_names_durable(&mut self) {
        self.states = vec![self.model.clone()];
    }

    fn mark_all_durable(&mut self) {
        for ino in self.model.inos(FileKind::File) {
            self.mark_durable(ino, false);
        }
        self.mark_names_durable();
    }

    fn pick_directory(&mut self) -> Ino {
        let candidates = self.model.inos(FileKind::Directory);
        candidates[self.random.usize(0..candidates.len())]
    }

    /// Picks a directory and a name, usually an existing one.
    fn pick_name(&mut self) -> (Ino, Name) {
        let parent = self.pick_directory();
        let entries = &self.model.node(parent).entries;
        if !entries.is_empty() && self.random.u8(0..10) < 7 {
            let name = entries.keys().nth(self.random.usize(0..entries.len())).unwrap();
            return (parent, name.clone());
        }
        let names: [&[u8]; 7] = [b"a", b"b", b"c", b"d", b"e", b"new\nline", b"bad\xff"];
        (parent, Name::new(names[self.random.usize(0..names.len())]).unwrap())
    }

    fn pick_file(&mut self) -> Option<Ino> {
        let candidates = self.model.inos(FileKind::File);
        (!candidates.is_empty()).then(|| candidates[self.random.usize(0..candidates.len())])
    }

    fn pick_inode(&mut self) -> Ino {
        let candidates: Vec<Ino> = self.model.nodes.keys().copied().collect();
        candidates[self.random.usize(0..candidates.len())]
    }

    /// Picks the index of an open handle, which is writable if `write` is set.
    fn pick_handle(&mut self, write: bool) -> Option<usize> {
        let eligible: Vec<usize> = (0..self.handles.len())
            .filter(|index| !write || self.handles[*index].options.write)
            .collect();
        (!eligible.is_empty()).then(|| eligible[self.random.usize(0..eligible.len())])
    }

    /// Picks an offset or length, biased toward page boundaries, leaf boundaries and small values.
    fn pick_number(&mut self, bound: u64) -> u64 {
        let random = &mut self.random;
        let number = match random.u8(0..6) {
            0 => random.u64(0..200),
            1 => random.u64(0..30) * 4096,
            2 => random.u64(0..10) * 16_384,
            3 => random.u64(0..12) * 16_384 + random.u64(0..3),
            _ => random.u64(0..bound),
        };
        number.min(bound)
    }

    fn random_bytes(&mut self) -> Vec<u8> {
        let len = self.pick_number(20_000).max(1) as usize;
        match self.random.u8(0..6) {
            0 => vec![0; len],
            1 => vec![7; len],
            _ => std::iter::repeat_with(|| self.random.u8(..)).take(len).collect(),
        }
    }

    fn step(&mut self) {
        let before = self.volume.clock.now();
        match self.random.u8(0..100) {
            0..8 => self.create(),
            8..18 => self.open(),
            18..34 => self.write(),
            34..40 => self.read(),
            40..46 => self.truncate(),
            46..51 => self.fallocate(),
            51..55 => self.copy(),
            55..58 => self.seek(),
            58..64 => self.close(),
            64..68 => self.flush(),
            68..73 => self.fsync(),
            73..80 => self.rename(),
            80..83 => self.link(),
            83..87 => self.remove(),
            87..90 => self.attributes(before),
            90..94 => self.xattr(),
            94..96 => self.walk(),
            96 => self.sync(),
            97 => self.content_id(),
            _ => self.restart(),
        }

        for walk in &mut self.walks {
            walk.observe(&self.model);
        }

        let open: Vec<Ino> = self.handles.iter().map(|handle| handle.ino).collect();
        self.model.nodes.retain(|ino, node| node.nlink > 0 || open.contains(ino));
        self.states.push(self.model.clone());
        if self.volume.is_off() {
            self.crash();
        }
    }

    fn create(&mut self) {
        let (parent, name) = self.pick_name();
        let kind = match self.random.u8(0..12) {
            0..3 => FileKind::Directory,
            3 => FileKind::Symlink,
            4 => FileKind::Fifo,
            _ => FileKind::File,
        };

        let target: &[u8] = if kind == FileKind::Symlink { b"to\xffwhere" } else { b"" };
        let mode = self.random.u32(0..0o7777) & !SETGID;
        let created = self.volume.vfs().make(parent, &name, kind, (mode, 0), (3, 4), target);
        let expected = self.model.check_unused(parent, &name);
        let operation = format!("make {kind:?} {parent}/{name:?}");
        if let Some(created) = self.check_outcome(operation, created, expected) {
            let mut node = new_node(kind, parent);
            node.mode = mode;
            node.owner = (3, 4);
            let parent_node = self.model.node(parent);
            if parent_node.mode & SETGID != 0 {
                node.owner.1 = parent_node.owner.1;
                node.mode |= if kind == FileKind::Directory { SETGID } else { 0 };
            }

            node.data = Arc::new(target.to_vec());
            self.model.add(parent, &name, created.ino, node);
            if kind == FileKind::File && self.random.bool() {
                self.open_file(created.ino, OpenOptions { write: true, ..OpenOptions::default() });
            }
        }
    }

    fn open(&mut self) {
        if self.handles.len() > 8 {
            return self.close();
        }
        let Some(ino) = self.pick_file() else { return };
        let write = self.random.u8(0..4) > 0;
        let truncate = write && self.random.u8(0..6) == 0;
        let append = write && self.random.u8(0..6) == 0;
        self.open_file(ino, OpenOptions { write, truncate, append, no_access_time: false });
    }

    fn open_file(&mut self, ino: Ino, options: OpenOptions) {
        let opened = self.volume.vfs().open_file(ino, options);
        if options.truncate {
            self.model.change(ino, Vec::clear);
            self.record_change(ino);
        }
        if let Some(id) = self.check_outcome(format!("open {ino} {options:?}"), opened, Ok(())) {
            self.handles.push(Handle { id, ino, options, wrote: options.truncate });
        }
    }

    fn write(&mut self) {
        let Some(index) = self.pick_handle(true) else { return self.open() };
        let Handle { id, ino, options, .. } = self.handles[index];
        let size = self.model.node(ino).data.len() as u64;
        let requested = if self.random.u8(0..3) == 0 {
            size
        } else {
            self.pick_number(MAX_FILE_BYTES - 20_000)
        };
        let offset = if options.append { size } else { requested };
        let bytes = self.random_bytes();
        if offset + bytes.len() as u64 > MAX_FILE_BYTES {
            return;
        }

        let before = self.volume.clock.now();
        let actual = self.volume.vfs().write(id, requested, &bytes);
        self.model.write(ino, offset, &bytes);
        self.record_change(ino);
        self.handles[index].wrote = true;
        let operation = format!("write {ino} {offset}+{}", bytes.len());
        if let Some(size) = self.check_outcome(operation, actual, Ok(())) {
            assert_eq!(size, self.model.node(ino).data.len() as u64);
            self.assert_times_advanced(ino, before);
        }
    }

    /// Asserts that a change advanced both mtime and ctime.
    fn assert_times_advanced(&mut self, ino: Ino, before: Timestamp) {
        let record = match self.volume.vfs().attributes(ino) {
            // The power was cut in between, so the staging file cannot be queried.
            Err(_) if self.volume.is_off() => return,
            record => record.unwrap(),
        };
        assert!(
            record.mtime > before && record.ctime > before,
            "the timestamps of {ino} did not change"
        );
    }

    fn read(&mut self) {
        let Some(index) = self.pick_handle(false) else { return };
        let Handle { id, ino, .. } = self.handles[index];
        let offset = self.pick_number(MAX_FILE_BYTES);
        let len = self.pick_number(60_000) as usize;
        let mut buffer = vec![9; len];
        let actual = self.volume.vfs().read(id, offset, &mut buffer);
        if let Some(count) =
            self.check_outcome(format!("read {ino} {offset}+{len}"), actual, Ok(()))
        {
            let data = &self.model.node(ino).data;
            let start = (offset as usize).min(data.len());
            let expected = &data[start..(start + len).min(data.len())];
            assert!(buffer[..count] == *expected, "{ino}: wrong data in {count} bytes at {offset}");
        }
    }

    fn truncate(&mut self) {
        let Some(ino) = self.pick_file() else { return };
        let mut size = self.pick_number(MAX_FILE_BYTES);
        if self.random.bool() {
            size = size.min(self.model.node(ino).data.len() as u64);
        }

        let set = SetAttr { size: Some(size), ..SetAttr::default() };
        let before = self.volume.clock.now();
        let actual = self.volume.vfs().set_attributes(ino, &set);
        let changes = size != self.model.node(ino).data.len() as u64;
        self.model.change(ino, |data| data.resize(size as usize, 0));
        self.record_change(ino);
        if self.check_outcome(format!("truncate {ino} {size}"), actual, Ok(())).is_some() && changes
        {
            self.assert_times_advanced(ino, before);
        }
    }

    fn fallocate(&mut self) {
        use FallocateFlags as F;

        let Some(index) = self.pick_handle(false) else { return };
        let Handle { id, ino, options, .. } = self.handles[index];
        let start = self.pick_number(MAX_FILE_BYTES - 40_000);
        let range = start..start + self.pick_number(40_000).max(1);
        let mode = match self.random.u8(0..6) {
            0 => F::empty(),
            1 => F::KEEP_SIZE,
            2 => F::PUNCH_HOLE | F::KEEP_SIZE,
            3 => F::ZERO_RANGE,
            4 => F::ZERO_RANGE | F::KEEP_SIZE,
            _ => F::COLLAPSE_RANGE,
        };

        let actual = self.volume.vfs().fallocate(id, range.clone(), mode.bits().cast_signed());
        let keep_size = mode.contains(F::KEEP_SIZE);
        let expected = match mode {
            _ if !options.write => Err(Errno::BADF),
            F::COLLAPSE_RANGE => Err(Errno::OPNOTSUPP),
            _ => Ok(()),
        };

        if expected.is_ok() {
            if mode.intersects(F::PUNCH_HOLE | F::ZERO_RANGE) {
                self.model.zero(ino, range.clone(), keep_size);
            } else {
                let end = if keep_size { 0 } else { range.end as usize };
                self.model.change(ino, |data| data.resize(data.len().max(end), 0));
            }
            self.record_change(ino);
            self.handles[index].wrote = true;
        }
        self.check_outcome(format!("fallocate {ino} {range:?} {mode:?}"), actual, expected);
    }

    fn copy(&mut self) {
        let must_be_writable = false;
        let Some(from) = self.pick_handle(must_be_writable) else { return };
        let Some(to) = self.pick_handle(must_be_writable) else { return };
        let source = self.handles[from].ino;
        let target = self.handles[to].ino;
        let from_id = self.handles[from].id;
        let to_id = self.handles[to].id;

        let is_whole_file = self.random.bool();
        let offset = if is_whole_file { 0 } else { self.pick_number(100_000) };
        let to_offset = if is_whole_file { 0 } else { self.pick_number(100_000) };
        let len = if is_whole_file { MAX_FILE_BYTES } else { self.pick_number(60_000).max(1) };

        let data = Arc::clone(&self.model.node(source).data);
        let end = (offset + len).min(data.len() as u64);
        let count = end.saturating_sub(offset);
        if source == target && offset.abs_diff(to_offset) < len
            || to_offset + count > MAX_FILE_BYTES
        {
            return;
        }

        let options = self.handles[to].options;
        let expected = if options.write && !options.append { Ok(()) } else { Err(Errno::BADF) };
        let actual = self.volume.vfs().copy_range((from_id, offset), (to_id, to_offset), len);
        if expected.is_ok() && count > 0 {
            self.model.write(target, to_offset, &data[offset as usize..end as usize]);
            self.record_change(target);
            self.handles[to].wrote = true;
        }

        let operation = format!("copy {source} {offset}+{len} to {target} {to_offset}");
        if let Some(copied) = self.check_outcome(operation, actual, expected) {
            assert_eq!(copied, count);
        }
    }

    fn seek(&mut self) {
        let Some(index) = self.pick_handle(false) else { return };
        let Handle { id, ino, .. } = self.handles[index];
        let offset = self.pick_number(MAX_FILE_BYTES);
        let hole = self.random.bool();
        let data = Arc::clone(&self.model.node(ino).data);
        let size = data.len() as u64;
        let found = self.volume.vfs().seek(id, offset, hole);
        self.note(format!("seek {ino} {offset} hole={hole} {found:?}"));

        let is_zero = |from: u64, to: u64| data[from as usize..to as usize].iter().all(|b| *b == 0);
        match found {
            Ok(found) if hole => {
                assert!(offset < size && (offset..=size).contains(&found));
                assert!(
                    found == size || data[found as usize] == 0,
                    "the hole at {found} contains data"
                );
            }
            Ok(found) => {
                assert!((offset..size).contains(&found), "data at {found} of {size}");
                assert!(is_zero(offset, found), "the seek skipped data before {found}");
            }
            Err(_) if self.volume.is_off() => {}
            Err(error) => {
                assert_eq!(error.errno().0, Errno::NXIO.raw_os_error());
                assert!(offset >= size || (!hole && is_zero(offset, size)), "the seek missed data");
            }
        }
    }

    /// Closes a handle. The kernel normally flushes before the release, but may not for a process
    /// that died.
    fn close(&mut self) {
        let Some(index) = self.pick_handle(false) else { return };
        if self.random.u8(0..8) > 0 {
            self.flush_at(index);
        }
        let Handle { id, ino, .. } = self.handles.remove(index);
        let actual = self.volume.vfs().release(id);
        self.check_outcome(format!("release {ino}"), actual, Ok(()));
    }

    fn flush(&mut self) {
        if let Some(index) = self.pick_handle(true) {
            self.flush_at(index);
        }
    }

    fn flush_at(&mut self, index: usize) {
        let Handle { id, ino, wrote, .. } = self.handles[index];
        let actual = self.volume.vfs().flush(id);
        let succeeded = self.check_outcome(format!("flush {ino}"), actual, Ok(())).is_some();
        let committed = succeeded && wrote && self.wait_on_close && self.model.node(ino).nlink > 0;
        // A commit survives a kill, and a power cut once it is persisted.
        if committed {
            self.handles[index].wrote = false;
            if !self.cuts_power || self.is_local_durability {
                self.mark_durable(ino, false);
            }
            if self.is_local_durability {
                self.mark_names_durable();
            }
        }
    }

    fn fsync(&mut self) {
        let Some(index) = self.pick_handle(false) else { return };
        let Handle { id, ino, .. } = self.handles[index];
        let actual = self.volume.vfs().fsync(id);
        if self.check_outcome(format!("fsync {ino}"), actual, Ok(())).is_some() {
            self.mark_durable(ino, self.is_local_durability);
            self.mark_names_durable();
        }
    }

    fn rename(&mut self) {
        let from = self.pick_name();
        let to = self.pick_name();
        let mode = match self.random.u8(0..4) {
            0 => RenameMode::NoReplace,
            1 => RenameMode::Exchange,
            _ => RenameMode::Replace,
        };
        let (expected, after) =
            self.predict(|model| model.rename((from.0, &from.1), (to.0, &to.1), mode));
        let actual = self.volume.vfs().rename((from.0, &from.1), (to.0, &to.1), mode);
        self.apply(format!("rename {from:?} {to:?} {mode:?}"), actual, expected, after);
    }

    fn link(&mut self) {
        let ino = self.pick_inode();
        let (parent, name) = self.pick_name();
        if self.model.node(ino).nlink == 0 {
            return;
        }
        let (expected, after) = self.predict(|model| model.link(ino, parent, &name));
        let actual = self.volume.vfs().link(ino, parent, &name);
        self.apply(format!("link {ino} {parent}/{name:?}"), actual, expected, after);
    }

    fn remove(&mut self) {
        let (parent, name) = self.pick_name();
        if self.random.bool() {
            let (expected, after) = self.predict(|model| model.unlink(parent, &name));
            let actual = self.volume.vfs().unlink(parent, &name);
            self.apply(format!("unlink {parent}/{name:?}"), actual, expected, after);
        } else {
            let (expected, after) = self.predict(|model| model.rmdir(parent, &name));
            let actual = self.volume.vfs().remove_directory(parent, &name);
            self.apply(format!("rmdir {parent}/{name:?}"), actual, expected, after);
        }
    }

    fn attributes(&mut self, now: Timestamp) {
        let ino = self.pick_inode();
        let random = &mut self.random;
        let mut maybe_below = |bound: u32| random.bool().then(|| random.u32(0..bound));
        let mut set = SetAttr {
            mode: maybe_below(0o7777),
            uid: maybe_below(9),
            gid: maybe_below(9),
            ..Default::default()
        };
        let seconds = maybe_below(u32::MAX).map(i64::from);
        let mtime = seconds.map(|s| Timestamp { seconds: s - (1 << 31), nanoseconds: 123_456_789 });
        set.mtime = mtime.map(Some);

        let kind = self.model.node(ino).kind;
        let mut expected = Ok(());
        if self.random.u8(0..4) == 0 {
            set.size = Some(self.pick_number(MAX_FILE_BYTES));
            expected = match kind {
                FileKind::File => Ok(()),
                FileKind::Directory => Err(Errno::ISDIR),
                _ => Err(Errno::INVAL),
            };
        }

        let actual = self.volume.vfs().set_attributes(ino, &set);
        if expected.is_ok() {
            if let Some(size) = set.size {
                self.model.change(ino, |data| data.resize(size as usize, 0));
                self.record_change(ino);
            }

            let node = self.model.node_mut(ino);
            if kind == FileKind::File && (set.uid, set.gid) != (None, None) {
                // chown(2) clears setuid, and setgid unless it marks mandatory locking.
                node.mode &= if node.mode & GROUP_EXEC == 0 { !SETUID } else { !(SETUID | SETGID) };
            }

            node.mode = set.mode.unwrap_or(node.mode);
            node.owner = (set.uid.unwrap_or(node.owner.0), set.gid.unwrap_or(node.owner.1));
            node.mtime = mtime.or(node.mtime).filter(|_| kind == FileKind::File);
        }

        if let Some(record) = self.check_outcome(format!("setattr {ino} {set:?}"), actual, expected)
        {
            let requested = set.mode.is_some() || set.uid.is_some() || set.gid.is_some();
            assert!(!requested || record.ctime > now);
        }
    }

    fn xattr(&mut self) {
        let ino = self.pick_inode();
        let names: [&[u8]; 3] = [b"user.one", b"user.two", b"security.x"];
        let name = names[self.random.usize(0..names.len())];
        let stored = self.model.node(ino).xattrs.get(name).cloned();
        let missing = Err(Errno::NODATA);
        match self.random.u8(0..5) {
            0 => {
                let actual = self.volume.vfs().get_xattr(ino, name);
                let expected = stored.as_ref().map_or(missing, |_| Ok(()));
                let value = self.check_outcome(format!("getxattr {ino}"), actual, expected);
                assert!(value.is_none() || value == stored);
            }
            1 => {
                let expected = stored.as_ref().map_or(missing, |_| Ok(()));
                let (_, after) = self.predict(|model| model.node_mut(ino).xattrs.remove(name));
                let actual = self.volume.vfs().remove_xattr(ino, name);
                self.apply(format!("removexattr {ino}"), actual, expected, after);
            }
            _ => {
                let flags = (self.random.u8(0..4) == 0, self.random.u8(0..4) == 0);
                let expected = match (&stored, flags) {
                    (Some(_), (true, _)) => Err(Errno::EXIST),
                    (None, (_, true)) => missing,
                    _ => Ok(()),
                };

                let value = self.random_bytes();
                let (_, after) = self.predict(|model| {
                    model.node_mut(ino).xattrs.insert(name.to_vec(), value.clone())
                });
                let actual = self.volume.vfs().set_xattr(ino, name, &value, flags);
                self.apply(format!("setxattr {ino} {flags:?}"), actual, expected, after);
            }
        }
    }

    /// Advances one of the directory listings in progress, or starts another.
    fn walk(&mut self) {
        if self.walks.len() < 3 {
            let directory = self.pick_directory();
            self.walks.push(Walk::begin(directory, &self.model));
        }

        let index = self.random.usize(0..self.walks.len());
        let limit = self.random.usize(1..5);
        let mut walk = self.walks.swap_remove(index);
        if !self.model.nodes.contains_key(&walk.directory) {
            return;
        }

        let page = self.volume.vfs().read_directory(walk.directory, walk.cookie, limit);
        if let Some(page) = self.check_outcome(format!("readdir {}", walk.directory), page, Ok(()))
        {
            if page.is_empty() {
                walk.assert_complete();
            } else {
                walk.record_page(page);
                self.walks.push(walk);
            }
        }
    }

    fn sync(&mut self) {
        if self.random.bool() {
            let directory = self.pick_directory();
            let actual = self.volume.vfs().sync_directory(directory);
            if self.check_outcome("fsyncdir", actual, Ok(())).is_some() {
                self.mark_names_durable();
            }
        } else {
            let actual = self.volume.vfs().sync(Ino::ROOT, &mut |_, _| {});
            if self.check_outcome("sync", actual, Ok(())).is_some() {
                self.mark_all_durable();
            }
        }
    }

    fn content_id(&mut self) {
        let ino = if self.random.bool() { self.pick_directory() } else { self.pick_inode() };
        let expected = self.model.link_of(ino);
        let actual = self.volume.vfs().link_of(ino);
        let outcome = expected.map_or(Err(Errno::INVAL), |_| Ok(()));
        if let Some(link) = self.check_outcome(format!("cid of {ino}"), actual, outcome) {
            assert_eq!(Some(link), expected, "the CID of {ino}");
        }
    }

    fn restart(&mut self) {
        if self.random.u8(0..3) > 0 {
            return self.crash();
        }

        if let Some(disk) = self.volume.disk() {
            disk.disarm();
        }

        self.note("reopen");
        self.check();
        if self.random.bool() {
            while let Some(handle) = self.handles.pop() {
                self.volume.vfs().release(handle.id).unwrap();
            }
        }

        self.volume.reopen();
        self.drop_open_state();
        self.mark_all_durable();
        self.check();
        self.maybe_schedule_power_cut();
    }

    /// Drops all open state, as when the processes that held it exit.
    pub fn drop_open_state(&mut self) {
        self.handles.clear();
        self.walks.clear();
        self.model.drop_orphans();
    }
}

fn cases(storage: Storage, cases: u64, steps: usize) {
    let env_number = |name: &str| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let fixed_seed = env_number("CAIRN_MODEL_SEED");
    let count = fixed_seed.map_or(cases * env_number("CAIRN_MODEL_CASES").unwrap_or(1), |_| 1);
    let mut random = fastrand::Rng::with_seed(cairnfs_base::runtime::test_seed());
    let seeds = (0..count).map(|_| fixed_seed.unwrap_or_else(|| random.u64(..)));

    for seed in seeds {
        println!("seed {seed}");
        let mut run = Run::new(seed, storage);
        for step in 0..steps {
            run.step();
            if step % 30 == 29 {
                run.check();
            }
        }
        run.crash();
        run.check();
    }
}

#[test]
fn simulated_crashes_lose_no_synced_data() {
    cases(Storage::Simulated, cairnfs_base::runtime::test_size(40, 100), 150);
}

#[test]
fn embedded_engine_matches_model_across_kills() {
    cases(Storage::Embedded, 16, 150);
}
