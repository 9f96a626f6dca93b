//! Clients that write to and read from every node, and the checks of what they saw.
//!
//! A write creates a file and then appends its number to a shared log. Both are synced.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairnfs_base::runtime::Shutdown;

use super::site::write_synced;
use crate::support::Random;

const LOG: &str = "log";
const LINE: usize = 10;
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
pub struct Acknowledged {
    pub node: usize,
    number: u64,
    /// Identifies the open log. A descriptor is writable for one term at most.
    descriptor: u64,
    start: Instant,
    pub end: Instant,
}

#[derive(Default)]
pub struct History {
    counter: AtomicU64,
    acknowledged: Mutex<Vec<Acknowledged>>,
    /// The node that attempted each write.
    writers: Mutex<HashMap<u64, usize>>,
    /// Lines that a node showed and later did not.
    vanished: Mutex<Vec<(usize, u64)>>,
    malformed: Mutex<Vec<String>>,
    reads: AtomicU64,
    pub stop: Shutdown,
}

fn content(number: u64) -> Vec<u8> {
    let mut random = Random::new(number);
    // Files of over 1 MiB are uploaded as blocks, and the others go into the journal.
    let len = if random.below(40) == 0 { 1_200_000 } else { random.below(3000) };
    random.bytes(len)
}

fn path_of(mount: &Path, number: u64) -> PathBuf {
    mount.join(format!("file-{number}"))
}

fn read_log(mount: &Path) -> std::io::Result<Result<Vec<u64>, String>> {
    let data = fs::read(mount.join(LOG))?;
    let parse = |line: &[u8]| {
        let text = String::from_utf8_lossy(line);
        text.trim().parse().map_err(|_| format!("{}: line {text:?}", mount.display()))
    };
    Ok(data.chunks_exact(LINE).map(parse).collect())
}

impl History {
    fn next(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes to a node whenever it is writable, until stopped.
    pub fn write(&self, node: usize, mount: &Path) {
        while !self.stop.wait(PAUSE) {
            let Ok(mut log) = File::options().append(true).open(mount.join(LOG)) else { continue };
            let descriptor = self.next();
            while !self.stop.wait(PAUSE) {
                let number = self.next();
                let start = Instant::now();
                self.writers.lock().unwrap().insert(number, node);
                let written = write_synced(&path_of(mount, number), content(number))
                    .and_then(|()| log.write_all(format!("{number:9}\n").as_bytes()))
                    .and_then(|()| log.sync_all());
                if written.is_err() {
                    break;
                }

                let write = Acknowledged { node, number, descriptor, start, end: Instant::now() };
                self.acknowledged.lock().unwrap().push(write);
            }
        }
    }

    /// Reads a node's log whenever it is readable, until stopped.
    pub fn read(&self, node: usize, mount: &Path) {
        let mut before = Vec::new();
        while !self.stop.wait(PAUSE * 2) {
            match read_log(mount) {
                Ok(Ok(lines)) => {
                    let kept =
                        before.iter().zip(&lines).take_while(|(old, new)| old == new).count();
                    self.vanished
                        .lock()
                        .unwrap()
                        .extend(before[kept..].iter().map(|line| (node, *line)));
                    self.reads.fetch_add(1, Ordering::Relaxed);
                    before = lines;
                }
                Ok(Err(problem)) => self.malformed.lock().unwrap().push(problem),
                Err(_) => {}
            }
        }
    }

    /// Returns the first write that began after `time` and that a node other than `except`
    /// acknowledged.
    pub fn first_after(&self, time: Instant, except: Option<usize>) -> Option<Acknowledged> {
        let all = self.acknowledged.lock().unwrap();
        let recent = all.iter().rev().take_while(|write| write.end > time);
        recent.filter(|write| write.start > time && Some(write.node) != except).last().copied()
    }

    /// Returns the longest time after `since` in which no write was acknowledged.
    pub fn longest_pause(&self, since: Instant) -> Duration {
        let all = self.acknowledged.lock().unwrap();
        let pauses = all.windows(2).filter(|pair| pair[1].end > since);
        pauses.map(|pair| pair[1].end - pair[0].end.max(since)).max().unwrap_or_default()
    }

    /// Checks what the clients saw so far.
    pub fn check_observations(&self) {
        let all = self.acknowledged.lock().unwrap().clone();
        let mut terms: BTreeMap<u64, (Acknowledged, Acknowledged)> = BTreeMap::new();
        for write in &all {
            terms.entry(write.descriptor).or_insert((*write, *write)).1 = *write;
        }

        for (first, last) in terms.values() {
            let is_inside = |other: &&Acknowledged| {
                other.node != first.node && other.start > first.end && other.end < last.start
            };
            let other = all.iter().find(is_inside);
            assert!(
                other.is_none(),
                "two acknowledging writers: {other:?} between {first:?} and {last:?}"
            );
        }

        assert_eq!(
            *self.malformed.lock().unwrap(),
            [""; 0],
            "a node showed data that nobody wrote"
        );

        // Only a former leader takes anything back: its own writes that it never acknowledged.
        let acknowledged: HashSet<u64> = all.iter().map(|write| write.number).collect();
        let writers = self.writers.lock().unwrap();
        for (node, line) in self.vanished.lock().unwrap().iter() {
            let is_own = writers.get(line) == Some(node) && !acknowledged.contains(line);
            assert!(is_own, "node {node} went backwards: it dropped write {line}");
        }
    }

    /// Checks that a mount has every acknowledged write, in order. Returns the numbers of writes and
    /// reads.
    pub fn check_contents(&self, mount: &Path) -> (usize, u64) {
        let mut all = self.acknowledged.lock().unwrap().clone();
        all.sort_by_key(|write| write.end);
        let lines = read_log(mount).unwrap().unwrap();
        let positions: HashMap<u64, usize> = lines.into_iter().zip(0..).collect();
        let mut previous: Option<(Acknowledged, usize)> = None;
        for write in &all {
            let position = positions.get(&write.number);
            let position =
                *position.unwrap_or_else(|| panic!("{} lost {write:?}", mount.display()));
            assert!(
                previous.is_none_or(|(earlier, at)| earlier.end > write.start || at < position)
            );

            previous = Some((*write, position));
            let found = fs::read(path_of(mount, write.number));
            assert!(
                found.is_ok_and(|data| data == content(write.number)),
                "the file of {write:?} is lost"
            );
        }

        (all.len(), self.reads.load(Ordering::Relaxed))
    }

    pub fn create_log(mount: &Path) -> std::io::Result<()> {
        write_synced(&mount.join(LOG), "")
    }
}
