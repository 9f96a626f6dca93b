//! A temporary backend on the server of a location that is not a backend yet.
//!
//! The address of a new backend may be mistyped, so a test must not set it up. The test runs in a
//! folder with a unique name instead, which can be removed without touching anyone's data.

use std::sync::Arc;

use cairnfs_base::runtime::Bridge;
use url::Url;

use crate::error::BackendError;
use crate::layout::plain_folder::{Occupancy, PlainFolder, SCRATCH_PREFIX};
use crate::marker::NoMarker;
use crate::open::open_with_folder;
use crate::spec::BackendSpec;

/// The folder of a temporary backend.
pub struct Scratch {
    /// The backend to create there.
    pub spec: BackendSpec,
    /// The files among which the folder is.
    files: Arc<dyn PlainFolder>,
    /// Its path there, with a final slash.
    folder: String,
}

/// Returns `spec` with another path in its URL.
fn with_path(spec: &BackendSpec, url: &Url, path: &str) -> BackendSpec {
    let mut url = url.clone();
    url.set_path(path);
    BackendSpec { id: spec.id.clone(), url: url.into() }
}

impl Scratch {
    /// Chooses a folder in the location of `spec`, or in its nearest ancestor that exists. Returns
    /// `None` if the location is in use, or if its kind has no folders that can be removed.
    pub fn for_unused(spec: &BackendSpec, bridge: &Bridge) -> Result<Option<Self>, BackendError> {
        let url = Url::parse(&spec.url).map_err(BackendError::invalid)?;
        let mut path = url.path().trim_end_matches('/');
        let name = format!("{SCRATCH_PREFIX}{}", uuid::Uuid::new_v4().simple());
        let mut is_ancestor = false;
        loop {
            let (opened, folder) = open_with_folder(&with_path(spec, &url, path));
            let parent = match (opened, folder) {
                (Err(error), Some(folder)) if error.source_as::<NoMarker>().is_some() => folder,
                (Ok(_), Some(folder)) if is_ancestor => folder,
                // The root of a server exists, but is no valid location for every kind.
                (_, None) if is_ancestor && path.is_empty() => {
                    let spec = with_path(spec, &url, &format!("/{name}"));
                    let (_, files) = open_with_folder(&spec);
                    return Ok(files.map(|files| Self { spec, files, folder: "/".to_owned() }));
                }
                // A server that is silent would only be waited for once more.
                (Err(error), Some(_)) if !is_ancestor => return Err(error),
                _ => return Ok(None),
            };

            // Opening the location itself reports the cause of a failure better than a listing.
            match (bridge.block_on(parent.occupancy()), path.rsplit_once('/')) {
                (Ok(Occupancy::Missing), Some((above, _))) => path = above,
                (Ok(Occupancy::InUse), _) if !is_ancestor => return Ok(None),
                (Ok(Occupancy::Empty | Occupancy::InUse), _) => {
                    let spec = with_path(spec, &url, &format!("{path}/{name}"));
                    return Ok(Some(Self { spec, files: parent, folder: format!("{name}/") }));
                }
                _ => return Ok(None),
            }
            is_ancestor = true;
        }
    }

    /// Removes the folder with everything in it.
    pub async fn remove(&self) -> Result<(), BackendError> {
        self.files.remove_tree(&self.folder).await
    }
}
