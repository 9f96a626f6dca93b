//! Progress and reports of migration jobs, which move replicas between backends.

use std::collections::BTreeMap;

use crate::metadata::MoveRecord;
use crate::types::{BackendId, Cid, Timestamp};

/// What a look for copies to move found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MoveReport {
    /// Contents to be moved, and their bytes.
    pub contents: u64,
    /// Bytes.
    pub bytes: u64,
    /// Contents that are not moved, by reason.
    pub stays: BTreeMap<&'static str, u64>,
    /// Contents that cannot be moved now, by reason.
    pub waits: BTreeMap<&'static str, u64>,
    /// Nothing is left to be moved.
    pub finished: bool,
}

/// A wish that is being carried out.
#[derive(Debug, Clone)]
pub(super) struct MigrationJob {
    pub(super) record: MoveRecord,
    /// The look at all contents under way.
    pub(super) after: Option<Cid>,
    pub(super) running: bool,
    pub(super) added: u64,
    pub(super) now: MoveReport,
    pub(super) last: MoveReport,
    pub(super) rested: Option<Timestamp>,
    pub(super) levels: Vec<FillLevel>,
}

impl MigrationJob {
    pub(super) fn new(record: MoveRecord) -> Self {
        Self {
            record,
            after: None,
            running: false,
            added: 0,
            now: MoveReport::default(),
            last: MoveReport::default(),
            rested: None,
            levels: Vec::new(),
        }
    }
}

/// How full a place is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FillLevel {
    pub(super) id: BackendId,
    /// Bytes that should leave, or come.
    pub(super) excess: u64,
    pub(super) deficit: u64,
}

pub(super) type ActiveMigrations = BTreeMap<u32, MigrationJob>;

pub(super) type FinishedMigrations = BTreeMap<u32, (MoveRecord, MoveReport)>;
