//! Selects whether inode flags and quotas may refuse a change.

/// The checks that a change must pass. The change counts towards quota usage in every case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checks {
    /// The immutable and append-only flags and the quotas all apply.
    All,
    /// Only the quotas apply. This is for repairs, and for imports and restores, which build a
    /// hidden copy of a tree and then name or discard it.
    IgnoreFlags,
    /// Neither flags nor quotas apply, because the change is replayed after a cluster's failover,
    /// and the previous leader has already permitted it.
    ///
    /// Each file's changes are replayed separately from those of other files. A replay can
    /// therefore pass through a size that fitted the quota only at the time, or meet a flag or a
    /// limit that was set later.
    Replay,
}

impl Checks {
    pub(crate) fn enforces_flags(self) -> bool {
        self == Self::All
    }

    pub fn enforces_quotas(self) -> bool {
        self != Self::Replay
    }
}
