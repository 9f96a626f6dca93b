//! Collects the [`Preamble`]s of the archives that are read as one, and decides which applies.

use cairnfs_base::content::car::Section;
use cairnfs_base::types::{Cid, WideCid, cid};

use crate::block_index::BlockTable;
use crate::error::ArchiveError;
use crate::preamble::Preamble;

/// The metadata that precedes the tree in an archive. A second root is not covered by this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeadingMetadata {
    /// No archive has a preamble.
    Absent,
    /// The directory of tables with this CID describes the only root.
    Tables(Cid),
    /// There is metadata, but it is of another tree, or of one among several.
    Inapplicable,
    /// The first block is damaged and is not the root, so it may have been a preamble.
    Lost,
}

/// What the first section of each archive has shown.
#[derive(Default)]
pub(super) struct Preambles {
    /// Each distinct preamble, with the CID of its block.
    found: Vec<(Cid, Preamble)>,
    /// The first section of some archive could not be read.
    pub has_damaged_start: bool,
}

impl Preambles {
    /// Inspects the first section of an archive, which has matched its hash.
    pub fn inspect(&mut self, section: &Section) -> Result<(), ArchiveError> {
        // A raw block is a file's data. No hash protects the codec of any other, so a preamble is
        // also recognised under a wrong one. The walk of the DAGs then reports it as missing.
        if section.cid.codec() == cid::RAW {
            return Ok(());
        }
        let Some(preamble) = Preamble::decode(&section.data)? else { return Ok(()) };

        if self.found.iter().all(|(_, known)| *known != preamble) {
            self.found.push((Cid::new_v1(cid::DAG_CBOR, *section.cid.hash()), preamble));
        }
        Ok(())
    }

    /// Returns whether some preamble describes the tree under `root`.
    pub fn describe(&self, root: &Cid) -> bool {
        self.found.iter().any(|(_, preamble)| preamble.describes(root))
    }

    /// Returns the DAGs that must be complete, besides those of the roots. A metadata directory is
    /// listed itself, because the limits on expansion do not follow the links of dag-cbor.
    pub fn dags(&self) -> impl Iterator<Item = WideCid> {
        self.found.iter().flat_map(|(id, preamble)| [*id, preamble.metadata]).map(WideCid::from)
    }

    /// Returns the metadata for an import of `roots`.
    pub fn resolve(&self, roots: &[Cid], block_table: &BlockTable) -> LeadingMetadata {
        let [root] = roots else {
            let is_absent = self.found.is_empty();
            return if is_absent { LeadingMetadata::Absent } else { LeadingMetadata::Inapplicable };
        };

        let mut matching = self.found.iter().filter(|(_, preamble)| preamble.describes(root));
        match (matching.next(), matching.next()) {
            (Some((_, preamble)), None) => LeadingMetadata::Tables(preamble.metadata),
            _ if !self.found.is_empty() => LeadingMetadata::Inapplicable,
            _ if self.has_damaged_start && block_table.get(root).is_some() => LeadingMetadata::Lost,
            _ => LeadingMetadata::Absent,
        }
    }
}
