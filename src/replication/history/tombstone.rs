//! The *tombstone* that the volume's writer leaves on a backend which it removes from the volume.
//!
//! Its name, `manifest-<sequence>-removed`, is listed with the manifests, so looking for it costs
//! no request. A later manifest cancels it: the backend was added again, or the removal was
//! interrupted.

use std::collections::BTreeMap;

use cairnfs_backends::{Backend, ErrorKind};
use cairnfs_base::types::{BackendId, Block, Cid, VolumeId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::names::{manifest_names, manifest_prefix};
use crate::checkpoint::transfer::{Source, is_damage};
use crate::error::Result;

const SUFFIX: &str = "-removed";

/// A volume's backends, for the machines that may have missed a change to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackendList {
    /// The sequence of the writer's first checkpoint for which this list is valid.
    pub sequence: u64,
    /// The writer's URLs by id, without credentials.
    pub backends: BTreeMap<String, String>,
    /// The random id that is stored on each backend. It shows whether a backend id now stands for
    /// other storage, or for the same storage at another address.
    pub markers: BTreeMap<BackendId, Uuid>,
}

/// Tells a machine that still uses a removed backend about the removal, and where the volume's
/// other backends are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Tombstone {
    /// The writer's URL of the removed backend.
    pub url: String,
    #[serde(flatten)]
    pub remaining: BackendList,
}

impl Tombstone {
    /// The message for a volume whose reachable backends all have a tombstone.
    pub const ONLY_REMOVED: &str = "every reachable backend has been removed from the volume";

    /// Reads the tombstone in a listing of manifest names, unless it is cancelled.
    pub fn read(
        source: &Source<'_>,
        volume: &VolumeId,
        names: &[(String, Cid)],
    ) -> Result<Option<Self>> {
        let prefix = manifest_prefix(volume);
        let parse = |(name, id): &(String, Cid)| {
            let digits = name.strip_prefix(&prefix)?.strip_suffix(SUFFIX)?;
            Some((digits.parse::<u64>().ok()?, *id))
        };
        let Some((sequence, id)) = names.iter().filter_map(parse).max() else { return Ok(None) };
        if manifest_names(volume, names).last().is_some_and(|(newest, _)| *newest >= sequence) {
            return Ok(None);
        }

        // A damaged block still yields a tombstone, because the name alone shows the removal.
        let mut stored = match source.block(&id) {
            Err(error) if is_damage(&error) => Self::default(),
            bytes => serde_json::from_slice(&bytes?).unwrap_or_default(),
        };
        stored.remaining.sequence = sequence;
        Ok(Some(stored))
    }

    /// Stores the tombstone on the backend that is being removed.
    pub async fn write(&self, backend: &dyn Backend, volume: &VolumeId) -> Result<()> {
        let block = Block::raw(serde_json::to_vec(self).map_err(std::io::Error::other)?.into());
        // The name alone is enough on a full backend.
        if let Err(error) = backend.put(&block).await
            && error.kind != ErrorKind::Full
        {
            return Err(error.into());
        }

        let name = format!("{}{:020}{SUFFIX}", manifest_prefix(volume), self.remaining.sequence);
        Ok(backend.put_name(&name, &block.cid).await?)
    }
}
