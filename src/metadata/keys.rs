//! Key layout of the metadata engine. The first byte selects the table. Numbers are big-endian,
//! so that ranges are contiguous. `src/docs/reference/formats.md` contains the same table.
//!
//! In the layouts, `name:n` is a field of `n` bytes, `cid` is a binary content identifier, and `id`
//! is a backend id.
//!
//! | key | row |
//! |---|---|
//! | `I` ino:8 | inode |
//! | `D` parent:8 name | dentry |
//! | `E` parent:8 cookie:8 | name, inode and kind, in the directory's order |
//! | `R` ino:8 parent:8 | number of links in that parent, for an inode with several links |
//! | `X` ino:8 name | extended attribute (the raw value) |
//! | `X` 0:8 … | restore points and earlier versions of rows (`restore_points::records`) |
//! | `X` 0:8 `j` ino:8 | a file's patches in the journal (`journal::chain`) |
//! | `X` 0:8 `c` … | the mounts that forward their calls to a cluster's leader (`catalog::clients`) |
//! | `X` 0:8 `i`, `X` 0:8 `w` | the ignore rules, and the pending walks that apply them (`ignored`) |
//! | `G` ino:8 | a file that is to be ignored once it has been downloaded |
//! | `O` ino:8 | orphan: an inode that is unlinked or not yet linked |
//! | `U` ino:8 | quota usage of a directory |
//! | `T` ino:8 | staged bytes that are durable and not yet in blocks |
//! | `T` ino:8 leaf:8 | their valid 4 KiB pages in one leaf (32 bytes, a bitmap), or a run of whole leaves |
//! | `C` cid | content record |
//! | `Q` cid | replication queue entry |
//! | `K` section:1 … cid | pin that is not at its target, or is queued (`catalog::pins`) |
//! | `L` state:1 id 0 cid | corrupt or lost replica of a pin |
//! | `A` id 0 cid | pin with an unreleased replica, good or bad, on a backend |
//! | `S` 0 size:8 cid, `S` 1 created:8 cid | pins by size (largest first) and by age |
//! | `H` id | backend state |
//! | `N` number:4 | expression of a policy number |
//! | `W` ino:8 | pending policy walk |
//! | `J` number:4 | migration job |
//! | `V` number:8 | event not yet sealed into a file |
//! | `M` epoch:8 key | dirty mark: the row of `key` changed in that epoch |
//! | `B` cid, `P` segment:8 | the store's block index (a separate keyspace) |
//! | `Flog` | write-ahead log position up to which the embedded engine's tables are flushed |
//! | `Fformat` | format of keys and records |
//! | `Fnext` | first inode number that was never reserved |
//! | `Fstats` | counters |
//! | `Fmarks` | first epoch whose marks are not all checkpointed |
//! | `Fevents` | first event that is not checkpointed |
//! | `Fsealed` | first event that is not sealed into a file |
//! | `Falarms` | active alarms |
//! | `Fspent` | backend reads and requests in the current month |
//! | `Fpaused` | the replication queue is paused |
//! | `Fcache` | the local store is a cache and holds no replicas |
//! | `Fcheckpoint` | newest checkpoint that was started |
//! | `Funchanged` | restore point since which the tree has not changed |
//! | `Fmounted` | seconds for which the volume was open (`restore_points::clock`) |
//! | `Flineage`, `Fchanged`, `Fsession`, `Fbackend:` id, `Fcoverage`, `Frecord`, `Fcovered` | JSON notes (`catalog::notes`) |
//! | `Ffollowing`, `Ffollowed`, `Flinks` | JSON notes of a follower |
//! | `Fpolicies` | fingerprint of the configured policies last applied to all pins |
//!
//! Mark epochs and event numbers only increase, and scans of their tables start at
//! the first unconsumed number. A scan therefore never iterates over deleted rows
//! (an LSM tree keeps tombstones until it compacts).

use cairnfs_base::types::{Cid, Ino};

/// The length of the byte that selects the table, with which every key starts.
pub(crate) const TABLE_LEN: usize = 1;
/// The length of a big-endian `u64` in a key.
pub(crate) const NUMBER_LEN: usize = size_of::<u64>();
/// Enough bytes for a table byte and a CID with a 32-byte hash.
const CID_KEY_CAPACITY: usize = 40;
/// The length of a table byte and the number that follows it.
const NUMBERED_PREFIX_LEN: usize = TABLE_LEN + NUMBER_LEN;

// The first byte of each table's keys. The module documentation gives their layouts.
pub const INODE: u8 = b'I';
pub(crate) const DENTRY: u8 = b'D';
pub(crate) const ORDER: u8 = b'E';
pub(crate) const PARENT: u8 = b'R';
pub(crate) const XATTR: u8 = b'X';
pub(crate) const ORPHAN: u8 = b'O';
pub(crate) const USAGE: u8 = b'U';
pub(crate) const STAGED: u8 = b'T';
pub(crate) const CONTENT: u8 = b'C';
pub(crate) const QUEUE: u8 = b'Q';
pub(crate) const AT_RISK: u8 = b'K';
pub(crate) const DAMAGED: u8 = b'L';
pub(crate) const HELD: u8 = b'A';
pub(crate) const SORTED: u8 = b'S';
pub(crate) const BACKEND: u8 = b'H';
pub(crate) const POLICY: u8 = b'N';
pub(crate) const WALK: u8 = b'W';
pub(crate) const FETCH: u8 = b'G';
pub(crate) const MOVE: u8 = b'J';
pub(crate) const EVENT: u8 = b'V';
pub(crate) const MARK: u8 = b'M';
/// Block rows of the block index.
pub const BLOCK: u8 = b'B';
/// Pack marks of the block index.
pub const PACK: u8 = b'P';

// The complete keys of single rows, which the module documentation describes too.
pub(crate) const FORMAT: &[u8] = b"Fformat";
pub(crate) const NEXT_INO: &[u8] = b"Fnext";
pub(crate) const STATS: &[u8] = b"Fstats";
pub(crate) const MARKS_TAKEN: &[u8] = b"Fmarks";
pub(crate) const EVENTS_TAKEN: &[u8] = b"Fevents";
pub(crate) const EVENTS_SEALED: &[u8] = b"Fsealed";
pub(crate) const ALARMS: &[u8] = b"Falarms";
pub(crate) const SPENT: &[u8] = b"Fspent";
pub(crate) const PAUSED: &[u8] = b"Fpaused";
pub(crate) const CACHE: &[u8] = b"Fcache";
pub(crate) const CHECKPOINT: &[u8] = b"Fcheckpoint";
pub(crate) const UNCHANGED_SINCE: &[u8] = b"Funchanged";
pub(crate) const MOUNTED_SECONDS: &[u8] = b"Fmounted";
pub(crate) const SEQUENCE: &[u8] = b"Fsequence";
pub(crate) const POLICIES: &[u8] = b"Fpolicies";
pub(crate) const COVERED: &[u8] = b"Fcovered";

/// Builds a key from a table byte and a number.
pub fn number(table: u8, value: u64) -> Vec<u8> {
    let mut key = Vec::with_capacity(NUMBERED_PREFIX_LEN);
    key.push(table);
    key.extend_from_slice(&value.to_be_bytes());
    key
}

/// Returns the key of an inode's record.
pub(crate) fn inode(ino: Ino) -> Vec<u8> {
    number(INODE, ino.0)
}

/// Builds a key from a table byte, an inode number and a suffix.
pub(crate) fn under(table: u8, ino: Ino, rest: &[u8]) -> Vec<u8> {
    [&[table][..], &ino.0.to_be_bytes(), rest].concat()
}

/// Builds a key from a table byte and the binary form of a CID.
pub fn of_cid(table: u8, cid: &Cid) -> Vec<u8> {
    let mut key = Vec::with_capacity(CID_KEY_CAPACITY);
    key.push(table);
    cairnfs_base::types::cid::append(cid, &mut key);
    key
}

/// Returns the smallest key greater than every key that starts with `prefix`.
pub(crate) fn end_of(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < 0xff {
            end.push(last + 1);
            break;
        }
    }
    end
}

/// Returns the smallest key greater than `key`, at which a scan resumes after that key.
pub(crate) fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns the number that follows the table byte.
pub fn number_in(key: &[u8]) -> Option<u64> {
    key.get(TABLE_LEN..NUMBERED_PREFIX_LEN)?.try_into().ok().map(u64::from_be_bytes)
}

/// Returns the second number after the table byte.
pub(crate) fn second_number_in(key: &[u8]) -> Option<u64> {
    key.get(NUMBERED_PREFIX_LEN..)?.first_chunk().copied().map(u64::from_be_bytes)
}

/// Returns the non-empty suffix after the table byte and the first number.
pub(crate) fn rest_of(key: &[u8]) -> Option<&[u8]> {
    key.get(NUMBERED_PREFIX_LEN..).filter(|rest| !rest.is_empty())
}

/// Returns what follows the table byte, such as the CID in a key from [`of_cid`]. The key must not
/// be empty, which holds for every key that a scan of a table finds.
pub(crate) fn without_table(key: &[u8]) -> &[u8] {
    &key[TABLE_LEN..]
}

/// Returns whether the row at `key` is included in checkpoints.
pub(crate) fn is_checkpointed(key: &[u8]) -> bool {
    matches!(key.first(), Some(&(INODE | DENTRY | XATTR | CONTENT)))
}
