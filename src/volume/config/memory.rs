//! The memory budget and its division among subsystems.
//!
//! Each subsystem enforces the limit of its own part, and the parts together fit in the budget.
//! Work that does not fit either waits (writers, commits, uploads) or falls back to disk (dirty
//! data, memtables, caches).
//!
//! | part | share of the budget | how the limit is enforced |
//! |---|---|---|
//! | dirty | 1/8, `mount.dirty_bytes` | files being written spill to disk; hashed leaves are read again for upload |
//! | commits | 1/16 | smaller batches, and a shorter queue |
//! | requests | 3/64 | 1 MiB per thread; 8 streamed leaves; blocked writes spill beyond 1/3 |
//! | rows | 1/16 | eviction of cached inode rows and directory CIDs |
//! | `node_cache` | 1/16, `store.node_cache_bytes` | cache eviction |
//! | verified | 1/64 | eviction of verified block locations |
//! | `engine_cache` | 1/8, `store.engine_cache_bytes` | cache eviction |
//! | `engine_writes` | 5/32 | memtables are flushed |
//! | sending | 1/8 | smaller upload batches, of at least one block per uploader |
//! | ahead | 3/32 | fewer prefetched blocks, but at least one; the other downloads from a backend wait at the same limit |
//! | checkpoint | 1/32 | one 2 MiB row group per table |
//! | program | 3/32 | covers code, stacks, length-bounded queues and allocator overhead |
//!
//! The `program` part needs at least 48 MiB, however small the budget is. Below the default budget
//! its share is less than that, and the difference is taken from the parts that fall back to disk:
//! dirty data, the memtables and the caches.

use std::fs;
use std::path::Path;

use cairnfs_base::types::ByteSize;

use super::error::InvalidSetting;
use super::sections::Config;

/// The smallest budget that gives every part enough memory to work.
const MIN_BUDGET: u64 = 128 << 20;
/// The memory that the program needs under any budget. Most of it is resident code.
const MIN_PROGRAM_BYTES: u64 = 48 << 20;
/// The budget is divided into this many shares.
const TOTAL_SHARES: u64 = 64;
/// The total shares of the parts that fall back to disk.
const DISK_BACKED_SHARES: u64 = 35;
/// Maximum live memtables: one active, three awaiting flush, and one pinned by a snapshot.
const MEMTABLES: u64 = 5;
/// Size of an entry in the set of verified locations.
const VERIFIED_ENTRY_BYTES: u64 = 64;
/// Size of a cached inode row, including its strings.
const ROW_BYTES: u64 = 640;
/// Size of a cached directory CID.
const DIRECTORY_BYTES: u64 = 192;

/// The memory limit of each subsystem, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryPlan {
    /// The total budget.
    pub budget: u64,
    /// In-memory data of files being written.
    pub dirty: u64,
    /// Blocks of files that are being committed.
    pub commits: u64,
    /// FUSE request buffers.
    pub requests: u64,
    /// Cache of inode rows and directory CIDs.
    pub rows: u64,
    /// Cache of interior nodes and small blocks.
    pub node_cache: u64,
    /// Set of verified block locations.
    pub verified: u64,
    /// Block cache of the metadata engine.
    pub engine_cache: u64,
    /// Memtables of the metadata engine.
    pub engine_writes: u64,
    /// Batches being uploaded to backends.
    pub sending: u64,
    /// Blocks being prefetched from backends.
    pub ahead: u64,
    /// Parquet write buffers.
    pub checkpoint: u64,
    /// Code, stacks and all other overhead.
    pub program: u64,
}

/// Returns the limit for a configurable part. A value up to the default is capped at `share`. A
/// larger one is used as given and must fit in the budget.
fn configurable_limit(
    ByteSize(configured): ByteSize,
    ByteSize(default): ByteSize,
    share: u64,
) -> u64 {
    if configured > default { configured } else { configured.min(share) }
}

/// Returns the lowest memory limit of the control groups in `membership`, the text of
/// `/proc/self/cgroup`, and of the groups above them.
fn cgroup_limit(membership: &str, mounted_at: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for line in membership.lines() {
        // A line is `ID:CONTROLLERS:GROUP`. Version 2 of control groups names no controllers.
        let mut fields = line.splitn(3, ':').skip(1);
        let Some(controllers) = fields.next() else { continue };
        let Some(group) = fields.next() else { continue };
        let (root, files): (_, &[&str]) = match controllers {
            "" => (mounted_at.to_owned(), &["memory.max", "memory.high"]),
            "memory" => (mounted_at.join("memory"), &["memory.limit_in_bytes"]),
            _ => continue,
        };

        // The limits of the parent groups apply too. In a container, the process's own group may be
        // mounted as the root, in which case only the last of these paths exists.
        for level in Path::new(group.trim_start_matches('/')).ancestors() {
            for file in files {
                limits.extend(read_limit(&root.join(level).join(file)));
            }
        }
    }

    limits.into_iter().min()
}

/// Reads a limit in bytes. Returns `None` if the file is unreadable or says `max`.
fn read_limit(path: &Path) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

impl MemoryPlan {
    /// Like [`Self::of`], but lowers the default budget to fit this process's control group.
    pub(crate) fn of_this_process(config: &Config) -> Result<Self, String> {
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Self::within_limit(config, cgroup_limit(&membership, Path::new("/sys/fs/cgroup")))
    }

    /// Lowers the default budget to three quarters of `limit`. A budget that the user has set
    /// stays.
    fn within_limit(config: &Config, limit: Option<u64>) -> Result<Self, String> {
        let configured = Self::of(config)?;
        let is_default = config.mount.memory_bytes == Config::default().mount.memory_bytes;
        if !is_default {
            return Ok(configured);
        }
        let Some(limit) = limit else { return Ok(configured) };

        // The rest is headroom: the kernel's inodes and dirty pages also count against the limit.
        let budget = (limit / 4 * 3).clamp(MIN_BUDGET, configured.budget);
        let mut lowered = config.clone();
        lowered.mount.memory_bytes = ByteSize(budget);
        // Keep the default budget if the configured parts do not fit in the lowered one.
        Self::of(&lowered).or(Ok(configured))
    }

    /// Divides the configured budget into parts.
    ///
    /// # Errors
    /// Fails if the budget is too small or the configured parts exceed it.
    pub fn of(config: &Config) -> Result<Self, String> {
        Self::checked(config).map_err(|invalid| invalid.reason)
    }

    /// Like [`Self::of`], with an error that identifies the settings.
    pub(super) fn checked(config: &Config) -> Result<Self, InvalidSetting> {
        let ByteSize(budget) = config.mount.memory_bytes;
        if budget < MIN_BUDGET {
            let reason = format!("mount.memory_bytes is below {}", ByteSize(MIN_BUDGET));
            return Err(InvalidSetting::new("mount.memory_bytes", reason));
        }

        let unreduced = Self::divide(config, budget);
        let sum = unreduced.total();
        if sum > budget {
            let reason = format!(
                "mount.dirty_bytes, store.engine_cache_bytes and store.node_cache_bytes do not \
                 fit into mount.memory_bytes: the total is {}, but the budget is {}",
                ByteSize(sum),
                ByteSize(budget)
            );
            let keys = [
                "mount.memory_bytes",
                "mount.dirty_bytes",
                "store.engine_cache_bytes",
                "store.node_cache_bytes",
            ];
            return Err(InvalidSetting::with_keys(&keys, reason));
        }

        // Take what the program lacks from the parts that fall back to disk. They get only
        // `DISK_BACKED_SHARES` of each `TOTAL_SHARES`, so their budget shrinks by that much more.
        let shortfall = MIN_PROGRAM_BYTES.saturating_sub(unreduced.program);
        let reduction = (shortfall * TOTAL_SHARES).div_ceil(DISK_BACKED_SHARES);
        let mut plan = Self::divide(config, budget - reduction);
        plan.program += sum - plan.total();
        Ok(plan)
    }

    /// Gives the parts that fall back to disk their share of `reduced`, and the others their share
    /// of the whole budget.
    fn divide(config: &Config, reduced: u64) -> Self {
        let Config { mount, store, .. } = config;
        let ByteSize(budget) = mount.memory_bytes;
        debug_assert!(reduced <= budget, "the reduced budget exceeds the whole one");

        let default = Config::default();
        let of_budget = |shares: u64| budget / TOTAL_SHARES * shares;
        let of_reduced = |shares: u64| reduced / TOTAL_SHARES * shares;
        Self {
            budget,
            dirty: configurable_limit(mount.dirty_bytes, default.mount.dirty_bytes, of_reduced(8)),
            commits: of_budget(4),
            requests: of_budget(3),
            rows: of_reduced(4),
            node_cache: configurable_limit(
                store.node_cache_bytes,
                default.store.node_cache_bytes,
                of_reduced(4),
            ),
            verified: of_reduced(1),
            engine_cache: configurable_limit(
                store.engine_cache_bytes,
                default.store.engine_cache_bytes,
                of_reduced(8),
            ),
            engine_writes: of_reduced(10),
            sending: of_budget(8),
            ahead: of_budget(6),
            checkpoint: of_budget(2),
            program: of_budget(6),
        }
    }

    fn total(&self) -> u64 {
        self.parts().iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the name and limit of each part.
    #[must_use]
    pub fn parts(&self) -> [(&'static str, u64); 12] {
        [
            ("dirty", self.dirty),
            ("commits", self.commits),
            ("requests", self.requests),
            ("rows", self.rows),
            ("node_cache", self.node_cache),
            ("verified", self.verified),
            ("engine_cache", self.engine_cache),
            ("engine_writes", self.engine_writes),
            ("sending", self.sending),
            ("ahead", self.ahead),
            ("checkpoint", self.checkpoint),
            ("program", self.program),
        ]
    }

    /// Returns the size of one memtable in bytes.
    #[must_use]
    pub fn memtable(&self) -> u64 {
        self.engine_writes / MEMTABLES
    }

    /// Returns the bytes of memory available to blocked writes.
    #[must_use]
    pub fn held(&self) -> usize {
        (self.requests / 3) as usize
    }

    /// Returns the bytes of the parts whose buffers are reused.
    pub(crate) fn pooled(&self) -> usize {
        (self.commits + self.sending + self.ahead) as usize
    }

    /// Returns the capacity of the set of verified locations, in entries.
    #[must_use]
    pub fn verified_entries(&self) -> usize {
        (self.verified / VERIFIED_ENTRY_BYTES) as usize
    }

    /// Returns the number of inode rows to cache.
    #[must_use]
    pub fn cached_rows(&self) -> usize {
        (self.rows * 3 / 4 / ROW_BYTES) as usize
    }

    /// Returns the number of directory CIDs to cache.
    #[must_use]
    pub fn cached_directories(&self) -> usize {
        (self.rows / 4 / DIRECTORY_BYTES) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(memory: u64, dirty: u64) -> Result<MemoryPlan, String> {
        let mut config = Config::default();
        config.mount.memory_bytes = ByteSize(memory);
        config.mount.dirty_bytes = ByteSize(dirty);
        MemoryPlan::of(&config)
    }

    #[test]
    fn parts_sum_to_the_budget() {
        let dirty = Config::default().mount.dirty_bytes.0;
        for mib in [128, 256, 512, 1024, 16_384] {
            let plan = plan(mib << 20, dirty).unwrap();
            let sum: u64 = plan.parts().iter().map(|(_, bytes)| bytes).sum();
            assert!(sum <= mib << 20, "{mib} MiB");
            assert!(mib > 512 || sum > (mib << 20) * 9 / 10, "{mib} MiB");
        }

        let default = MemoryPlan::of(&Config::default()).unwrap();
        assert_eq!((default.dirty, default.engine_cache), (64 << 20, 64 << 20));
        assert_eq!((default.node_cache, default.budget), (32 << 20, 512 << 20));
    }

    #[test]
    fn small_budgets_leave_room_for_the_program() {
        let dirty = Config::default().mount.dirty_bytes.0;
        for mib in 128..=512 {
            let plan = plan(mib << 20, dirty).unwrap();
            assert_eq!((plan.program >> 20, plan.total()), (48, mib << 20));
        }
    }

    #[test]
    fn default_budget_fits_the_control_group() {
        let mut config = Config::default();
        let budget = |config: &Config, limit: u64| {
            MemoryPlan::within_limit(config, Some(limit << 20)).unwrap().budget >> 20
        };
        assert_eq!([100, 256, 512, 4096].map(|limit| budget(&config, limit)), [128, 192, 384, 512]);

        config.mount.memory_bytes = ByteSize(400 << 20);
        assert_eq!(budget(&config, 256), 400);
    }

    #[test]
    fn lowest_limit_of_either_hierarchy_counts() {
        let top = tempfile::tempdir().unwrap();
        for (file, text) in [
            ("a/memory.max", "300\n"),
            ("a/b/memory.max", "max\n"),
            ("a/b/memory.high", "400\n"),
            ("memory/memory.limit_in_bytes", "200\n"),
        ] {
            let path = top.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        assert_eq!(cgroup_limit("0::/a/b\n", top.path()), Some(300));
        assert_eq!(cgroup_limit("4:memory:/docker/1\n0::/a/b\n", top.path()), Some(200));
        assert_eq!(cgroup_limit("3:cpu:/a\n0::/other\n", top.path()), None);
    }

    #[test]
    fn a_part_that_does_not_fit_is_refused() {
        assert!(plan(512 << 20, 65 << 20).unwrap_err().contains("do not fit"));
        assert_eq!(plan(2 << 30, 400 << 20).unwrap().dirty, 400 << 20);
        assert_eq!(plan(256 << 20, 8 << 20).unwrap().dirty, 8 << 20);
        assert!(plan(64 << 20, 1 << 20).unwrap_err().contains("below"));
    }
}
