//! The results of validating an archive.
//!
//! A [`Report`] groups its [`Finding`]s by category, and a [`Tolerance`] decides which defects make
//! the archive unusable.

use std::fmt;

use cairnfs_base::types::Cid;

use super::error::ArchiveError;

/// A finding about one block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The affected block.
    pub cid: Cid,
    /// Offset of the block's section. For a missing block, this is the section that links to it, or
    /// `None` if it is a root.
    pub offset: Option<u64>,
    /// The defect or the referring block. Empty if the category is explanation enough.
    pub note: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "block {}", self.cid)?;
        if let Some(offset) = self.offset {
            write!(f, " at offset {offset}")?;
        }
        if !self.note.is_empty() {
            write!(f, " {}", self.note)?;
        }
        Ok(())
    }
}

/// The findings of one category. Only the first 1,000 are listed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Findings {
    /// Total number of findings.
    pub count: u64,
    /// The earliest findings, in order.
    pub listed: Vec<Finding>,
}

impl Findings {
    /// Bounds the size of a report, however damaged the archive is.
    pub(super) const MAX_LISTED: usize = 1000;

    pub(super) fn push(&mut self, cid: Cid, offset: Option<u64>, note: impl Into<String>) {
        self.count += 1;
        if self.listed.len() < Self::MAX_LISTED {
            self.listed.push(Finding { cid, offset, note: note.into() });
        }
    }

    /// Returns whether there are no findings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }
}

/// The result of validating a `CARv2` index.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum IndexState {
    /// There is no index, or it was not checked because the data is damaged.
    #[default]
    Absent,
    /// The index is valid and covers every block.
    Good,
    /// The index is invalid for the given reason.
    Bad(String),
}

/// Statistics and defects of an archive.
#[derive(Debug, Default)]
pub struct Report {
    /// Total number of sections.
    pub sections: u64,
    /// Number of distinct intact blocks.
    pub blocks: u64,
    /// Total size of those blocks, in bytes.
    pub bytes: u64,
    /// Blocks that do not match their hash, or do not decode.
    pub damaged: Findings,
    /// Blocks that are reachable from a root but absent. Damaged blocks are not included.
    pub missing: Findings,
    /// Blocks that are unreachable from the roots. These are harmless.
    pub extra: Findings,
    /// Sections that repeat an earlier block. These are harmless.
    pub duplicates: Findings,
    /// The state of the `CARv2` index.
    pub index: IndexState,
    /// Bytes after the data of a `CARv2` that has no index. These are harmless.
    pub trailing_bytes: u64,
    /// The error that stopped reading early, if any.
    pub fault: Option<Box<ArchiveError>>,
}

impl Report {
    /// Returns whether every reachable block is present and intact, and the whole archive is well
    /// formed.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.has_all_data() && !matches!(self.index, IndexState::Bad(_))
    }

    /// Like [`Report::is_whole`], whatever the state of the index.
    pub(super) fn has_all_data(&self) -> bool {
        self.damaged.is_empty() && self.missing.is_empty() && self.fault.is_none()
    }
}

/// The defects of an archive that its reader accepts instead of failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tolerance {
    /// Every defect is an error.
    Nothing,
    /// An index that is damaged or of an unknown kind. Cairn never looks a block up in one.
    Index,
    /// Any damage after the header. The files that it affects are left out.
    Damage,
}

impl Tolerance {
    pub(super) fn accepts(self, report: &Report) -> bool {
        match self {
            Self::Nothing => report.is_whole(),
            Self::Index => report.has_all_data(),
            Self::Damage => true,
        }
    }
}

/// Describes the first few `examples` of a category, each after `prefix`. Adds the total if they
/// are not all of its `findings`.
fn describe_findings<'f>(
    category: &str,
    prefix: &str,
    findings: &Findings,
    examples: impl Iterator<Item = &'f Finding>,
) -> Vec<String> {
    /// Maximum findings of each category shown in a message.
    const MAX_SHOWN: usize = 8;

    let mut parts: Vec<String> =
        examples.take(MAX_SHOWN).map(|finding| format!("{prefix}{finding}")).collect();
    if findings.count > parts.len() as u64 {
        parts.push(format!("{} blocks are {category} in total", findings.count));
    }
    parts
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<String> = Vec::new();
        parts.extend(self.fault.iter().map(ToString::to_string));
        parts.extend(describe_findings("damaged", "", &self.damaged, self.damaged.listed.iter()));
        // The missing blocks of one file follow each other and have the same note, so only the
        // first of them is shown.
        let missing_by_file = self.missing.listed.chunk_by(|a, b| a.note == b.note);
        let first_of_each_file = missing_by_file.filter_map(<[_]>::first);
        parts.extend(describe_findings("missing", "missing: ", &self.missing, first_of_each_file));

        if let IndexState::Bad(reason) = &self.index {
            parts.push(format!("invalid index: {reason}"));
        }

        if parts.is_empty() {
            return write!(f, "{} blocks, all intact", self.blocks);
        }
        f.write_str(&parts.join("; "))
    }
}
