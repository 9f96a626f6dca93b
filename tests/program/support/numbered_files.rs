//! Test files whose content is derived from a number, and queries for their replication progress.

use std::fs;
use std::ops::Range;
use std::path::Path;

use super::Volume;

/// Returns the content of file `n`. Every eighth file spans several blocks.
pub fn content(n: usize) -> Vec<u8> {
    let len: u32 = if n % 8 == 7 { 700_000 } else { 500 };
    (0..len).flat_map(|i| (i * 31 + n as u32).to_le_bytes()).collect()
}

/// Writes and syncs each file, so that it has as many replicas as the policy requires or can reach.
pub fn write_files(at: &Path, files: Range<usize>) {
    for n in files {
        let mut file = fs::File::create(at.join(format!("f{n}"))).unwrap();
        std::io::Write::write_all(&mut file, &content(n)).unwrap();
        file.sync_all().unwrap();
    }
}

/// Asserts that the first `count` files have their original content.
pub fn all_read(at: &Path, count: usize) {
    for n in 0..count {
        assert!(fs::read(at.join(format!("f{n}"))).unwrap() == content(n), "f{n}");
    }
}

impl Volume<'_> {
    /// Returns the number of replicas on backend `id`.
    pub fn copies_at(&self, id: &str) -> u64 {
        let status = self.status();
        let all = status["backends"].as_array().unwrap();
        all.iter().find(|one| one["id"] == id).and_then(|one| one["copies"].as_u64()).unwrap_or(0)
    }

    /// Returns whether the queue is empty and every replica is verified.
    pub fn is_settled(&self) -> bool {
        let status = self.status();
        status["queue"]["pending"] == 0 && status["pins"]["unverified"] == 0
    }
}
