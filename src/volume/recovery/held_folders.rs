//! Lists the volumes whose backends lie in subdirectories of a disk or a bucket.
//!
//! A user may give `cairn recover` the top of a disk that protects several folders. This list shows
//! which ones can be recovered from it. A directory is a backend if it has the marker file.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use cairnfs_backends::encryption::key_store::KeyStore;
use cairnfs_backends::open::open_with_folder;
use cairnfs_backends::{BackendError, BackendSpec, MARKER, NoMarker, PlainFolder};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::VolumeId;
use cairnfs_base::types::error::{Error, Result, failed};
use cairnfs_replication::{Survey, Surveyed, volumes_on_backend};
use url::Url;

use super::wrong_source::{directories_below, has_marker};
use crate::backend::connect::open_reader;
use crate::backend::keys::key_files;
use crate::settings::saved::SavedSettings;

/// The number of levels that are searched in a bucket, where each folder costs a request.
const MAX_DEPTH: usize = 2;
/// The most folders that are examined in a bucket.
const MAX_FOLDERS: usize = 100;
/// The limit on the listing of one folder.
const MAX_ENTRIES: usize = 1000;
const SEARCH_DEADLINE: Duration = Duration::from_mins(2);

/// A user's folder, that is, a volume, which can be recovered from the backend at `url`.
pub struct HeldFolder {
    pub url: String,
    /// The volume's id, if the backend holds several volumes.
    pub volume: Option<VolumeId>,
    /// The folder's original path, if the backend has that in plaintext.
    pub folder: Option<String>,
    /// A description of the folder's size and age, or of why they are unknown.
    pub contents: String,
}

/// Searches a bucket breadth first. Returns the path of each backend as a list of its components.
async fn backends_in(top: &dyn PlainFolder) -> Result<Vec<Vec<String>>, BackendError> {
    let mut found = Vec::new();
    let mut queue = VecDeque::from([Vec::<String>::new()]);
    for _ in 0..MAX_FOLDERS {
        let Some(names) = queue.pop_front() else { break };
        let prefix: String = names.iter().flat_map(|name| [name, "/"]).collect();

        if !names.is_empty() && top.length(&format!("{prefix}{MARKER}")).await?.is_some() {
            found.push(names);
        } else if names.len() < MAX_DEPTH {
            let below = top.subfolders(&prefix, MAX_ENTRIES).await?;
            queue.extend(below.into_iter().map(|name| [&names[..], &[name]].concat()));
        }
    }

    Ok(found)
}

/// Returns the URLs of the backends below `source`. Each inherits the query of its URL.
fn urls_below(source: &BackendSpec, bridge: &Bridge) -> Result<Vec<Url>> {
    let top = Url::parse(&source.url).map_err(failed)?;
    if let Some(path) = source.path() {
        let below = directories_below(&path).into_iter().filter(|dir| has_marker(dir));
        let mut urls: Vec<Url> = below.filter_map(|dir| Url::from_file_path(dir).ok()).collect();
        let query = if top.scheme() == "file" { top.query() } else { None };
        for url in &mut urls {
            url.set_query(query);
        }
        return Ok(urls);
    }

    // The source is no local directory. Search it only if it can list its objects as folders.
    let (_, Some(folder)) = open_with_folder(&source.read_only().unencoded()) else {
        return Ok(Vec::new());
    };
    let found = bridge.wait_unless_stalled(SEARCH_DEADLINE, backends_in(&*folder));
    let found = found.map_err(|_| failed("it does not respond"))?.map_err(failed)?;
    let url_of = |names: Vec<String>| {
        let mut url = top.clone();
        url.path_segments_mut().ok()?.pop_if_empty().extend(names);
        Some(url)
    };
    Ok(found.into_iter().filter_map(url_of).collect())
}

/// Describes each volume on the backend at `url`. An encrypted backend cannot be read here, so it
/// yields one entry without details. `scratch` is an empty directory for temporary files.
fn folders_on(url: &str, scratch: &Path, bridge: &Bridge) -> Result<Vec<HeldFolder>> {
    let spec = BackendSpec::parse(url, &[]).map_err(failed)?;
    if !key_files(&spec).map_err(failed)?.is_empty() {
        let contents = "encrypted".to_owned();
        return Ok(vec![HeldFolder { url: url.to_owned(), volume: None, folder: None, contents }]);
    }

    let backend = open_reader(&spec, scratch, KeyStore::of_volume(scratch))?.map_err(failed)?;
    let volumes = volumes_on_backend(&backend, bridge)?;
    let mut folders = Vec::new();
    for volume in &volumes {
        let read = Surveyed::read(spec.id.clone(), backend.clone(), volume.id, bridge);
        let backends = vec![read?];
        let survey = Survey { volume: volume.id, bridge: bridge.clone(), backends };
        folders.push(HeldFolder {
            url: url.to_owned(),
            volume: (volumes.len() > 1).then_some(volume.id),
            folder: SavedSettings::latest(survey.owners(), Vec::new).and_then(|saved| saved.folder),
            contents: volume.contents(),
        });
    }

    Ok(folders)
}

/// Returns the folders below the source of a recovery that has failed with `failure`. There are
/// none unless it failed because the source is no backend itself.
pub fn folders_below(source: &str, failure: &Error) -> Result<Vec<HeldFolder>> {
    let Ok(source) = BackendSpec::parse(source, &[]) else { return Ok(Vec::new()) };
    let mut causes =
        std::iter::successors(std::error::Error::source(failure), |cause| cause.source());
    if !causes.any(<dyn std::error::Error>::is::<NoMarker>) {
        return Ok(Vec::new());
    }

    let bridge = Bridge::start(1)?;
    let mut folders = Vec::new();
    for url in urls_below(&source, &bridge)? {
        let scratch = tempfile::tempdir()?;
        // A recovery may get further than this search, so a damaged backend is listed too.
        let found = folders_on(url.as_str(), scratch.path(), &bridge).unwrap_or_else(|error| {
            let contents = error.problem().to_owned();
            vec![HeldFolder { url: url.into(), volume: None, folder: None, contents }]
        });
        folders.extend(found);
    }
    Ok(folders)
}
