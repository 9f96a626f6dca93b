//! Facts about the volume as a whole that a recovery needs.
//!
//! Each fact is stored as an extended attribute of inode 0, which no file uses, so that checkpoints
//! and the journal include it. A key is therefore `X`, eight zero bytes for the inode number, and a
//! short name.

use std::sync::Arc;

use cairnfs_base::types::macros::component;
use cairnfs_base::types::{BackendId, Timestamp};

use crate::database::Database;
use crate::engine::scan::Scan;
use crate::error::Result;
use crate::records::damaged;

/// The key of a row that exists if the volume has adopted an existing folder.
const ADOPTED: &[u8] = b"X\0\0\0\0\0\0\0\0a";
/// The keys of the three fields of a [`Departure`], in the order of their declaration.
const DEPARTURE: [&[u8]; 3] =
    [b"X\0\0\0\0\0\0\0\0bf", b"X\0\0\0\0\0\0\0\0bc", b"X\0\0\0\0\0\0\0\0bw"];
/// The key prefix of the rows that mark a backend as being drained. The backend's id follows it.
const DRAINING: &[u8] = b"X\0\0\0\0\0\0\0\0l";
/// The keys of the two fields of [`PlacementFacts`].
const MIRRORED_TARGET: &[u8] = b"X\0\0\0\0\0\0\0\0m";
const OFF_MACHINE_SINCE: &[u8] = b"X\0\0\0\0\0\0\0\0o";
/// The key prefix of the rows of each [`Succession`]. `OLD/NEW` follows it.
const SUCCESSION: &[u8] = b"X\0\0\0\0\0\0\0\0s";
/// The key of a Unix time after which no write was acknowledged without its replicas. To
/// acknowledge a write is to report it to the application as stored.
const UNREPLICATED_UNTIL: &[u8] = b"X\0\0\0\0\0\0\0\0u";
/// How many seconds ahead [`UNREPLICATED_UNTIL`] is set, so that most writes need not change it.
const UNREPLICATED_MARGIN_S: u64 = 10;

fn draining_key(id: &BackendId) -> Vec<u8> {
    [DRAINING, id.as_str().as_bytes()].concat()
}

/// The record of the last `cairn leave`, which is kept until the volume has a folder again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Departure {
    /// A hash that identifies the folder's directory.
    pub folder: u64,
    /// The latest ctime in the volume, in nanoseconds of Unix time.
    pub last_change_ns: u64,
    /// A hash that identifies the volume directory.
    pub writer: u64,
}

/// What a volume has decided about the copies that it makes beyond a policy's target.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PlacementFacts {
    /// If set, every backend gets each file whose policy has at least this target.
    pub mirrored_target: Option<u8>,
    /// Contents created before this Unix time get no copy off this machine until the owner asks.
    /// `None` if the volume has not decided yet.
    pub off_machine_since_s: Option<u64>,
}

/// The record that the backend `new` has taken the place of `old` in every rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Succession {
    pub old: BackendId,
    pub new: BackendId,
}

impl Succession {
    fn key(&self) -> Vec<u8> {
        [SUCCESSION, format!("{}/{}", self.old, self.new).as_bytes()].concat()
    }

    fn from_key(key: &[u8]) -> Option<Self> {
        let (old, new) =
            std::str::from_utf8(key.strip_prefix(SUCCESSION)?).ok()?.split_once('/')?;
        Some(Self { old: old.parse().ok()?, new: new.parse().ok()? })
    }
}

component! {
    /// The rows that describe the volume as a whole.
    pub struct VolumeFacts(db: &Arc<Database>) {
        db: Arc<Database> = Arc::clone(db),
    }
}

impl VolumeFacts {
    pub fn is_adopted(&self) -> Result<bool> {
        Ok(self.db.row::<u64>(ADOPTED)?.is_some())
    }

    pub fn note_adoption(&self) -> Result<()> {
        if self.is_adopted()? {
            return Ok(());
        }
        self.db.run(|tx| {
            tx.put(ADOPTED.to_vec(), &1u64);
            Ok(())
        })
    }

    /// Returns the record of the last `cairn leave`, if one is stored.
    pub fn departure(&self) -> Result<Option<Departure>> {
        let [folder, last_change_ns, writer] = DEPARTURE.map(|key| self.db.row::<u64>(key));
        Ok(match (folder?, last_change_ns?, writer?) {
            (Some(folder), Some(last_change_ns), Some(writer)) => {
                Some(Departure { folder, last_change_ns, writer })
            }
            _ => None,
        })
    }

    /// Stores the record of a `cairn leave`, or deletes it if `record` is `None`.
    pub fn note_departure(&self, record: Option<Departure>) -> Result<()> {
        if self.departure()? == record {
            return Ok(());
        }

        let values = record.map(|record| [record.folder, record.last_change_ns, record.writer]);
        self.db.run(|tx| {
            for (index, key) in DEPARTURE.into_iter().enumerate() {
                match values {
                    Some(values) => tx.put(key.to_vec(), &values[index]),
                    None => tx.remove(key.to_vec()),
                }
            }
            Ok(())
        })
    }

    pub fn placement(&self) -> Result<PlacementFacts> {
        let mirrored_target = self.db.row::<u64>(MIRRORED_TARGET)?;
        Ok(PlacementFacts {
            mirrored_target: mirrored_target.and_then(|target| target.try_into().ok()),
            off_machine_since_s: self.db.row::<u64>(OFF_MACHINE_SINCE)?,
        })
    }

    pub fn note_placement(&self, placement: PlacementFacts) -> Result<()> {
        if self.placement()? == placement {
            return Ok(());
        }

        let rows = [
            (MIRRORED_TARGET, placement.mirrored_target.map(u64::from)),
            (OFF_MACHINE_SINCE, placement.off_machine_since_s),
        ];
        self.db.run(|tx| {
            for (key, value) in rows {
                match value {
                    Some(value) => tx.put(key.to_vec(), &value),
                    None => tx.remove(key.to_vec()),
                }
            }
            Ok(())
        })
    }

    pub fn is_draining(&self, id: &BackendId) -> Result<bool> {
        Ok(self.db.row::<u64>(&draining_key(id))?.is_some())
    }

    /// Records whether a backend is being drained. A recovery must know this: if it returned a
    /// drained backend to service, the files would be split between that backend and its successor.
    pub fn note_draining(&self, id: &BackendId, is_draining: bool) -> Result<()> {
        if self.is_draining(id)? == is_draining {
            return Ok(());
        }

        self.db.run(|tx| {
            if is_draining {
                tx.put(draining_key(id), &1u64);
            } else {
                tx.remove(draining_key(id));
            }
            Ok(())
        })
    }

    pub fn successions(&self) -> Result<Vec<Succession>> {
        let rows = self.db.snapshot()?.below(SUCCESSION)?;
        let parse =
            |key: &[u8]| Succession::from_key(key).ok_or_else(|| damaged(key, "invalid id"));
        rows.iter().map(|(key, _)| parse(key)).collect()
    }

    /// Records a succession for good, because a restore can bring back a rule of any age.
    pub fn note_succession(&self, succession: &Succession) -> Result<()> {
        self.db.run(|tx| {
            tx.put(succession.key(), &1u64);
            Ok(())
        })
    }

    /// Returns whether a write at or after the Unix time `since_s` may have been acknowledged
    /// before it had its replicas.
    pub fn has_unreplicated_acknowledgement(&self, since_s: i64) -> Result<bool> {
        let until_s = self.db.row::<u64>(UNREPLICATED_UNTIL)?;
        Ok(until_s.is_some_and(|until_s| since_s <= until_s.cast_signed()))
    }

    /// Records that a write is about to be acknowledged without its replicas. Call this before the
    /// acknowledgement, so that every later change is committed after this row.
    pub fn note_unreplicated_acknowledgement(&self, now: Timestamp) -> Result<()> {
        if self.has_unreplicated_acknowledgement(now.seconds)? {
            return Ok(());
        }

        let until_s = now.seconds.unsigned_abs() + UNREPLICATED_MARGIN_S;
        self.db.run(|tx| {
            tx.put(UNREPLICATED_UNTIL.to_vec(), &until_s);
            Ok(())
        })
    }
}
