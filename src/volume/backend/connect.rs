//! Parses backend URLs, and opens a backend within a deadline.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::backends::{Backend, BackendError, BackendSpec, ErrorKind, open_in, refuse_overlap};
use crate::protocol::failure::{Failure, failed, usage};
use crate::runtime::within;

/// A backend that does not open in this time is opened by a probe later.
const OPEN_DEADLINE: Duration = Duration::from_secs(5);

/// Folder of a volume for what is known of places with packs: a cache.
pub(crate) const PACK_INDEX_DIR: &str = "places";

/// Reads backend URLs; each gets an id of its own.
pub(crate) fn parse_backends(
    urls: &[String],
    existing: &[BackendSpec],
) -> Result<Vec<BackendSpec>, Failure> {
    let mut specs = existing.to_vec();
    for url in urls {
        let taken: Vec<_> = specs.iter().map(|spec| spec.id.clone()).collect();
        let spec = BackendSpec::parse(url, &taken).map_err(usage)?;
        if !specs.iter().any(|known| known.url == spec.url) {
            specs.push(spec);
        }
    }
    Ok(specs)
}

/// Opens a backend that does not overlap the volume. The outer error is that of
/// an overlap, or of the path; the inner one says that it is not in reach now, as
/// one whose disk hangs.
///
/// # Errors
/// `Usage` for an overlap.
pub(crate) fn open_backend(
    spec: &BackendSpec,
    volume: &Path,
    mountpoint: Option<&Path>,
    create: bool,
) -> Result<Result<Arc<dyn Backend>, BackendError>, Failure> {
    let (wanted, volume) = (spec.clone(), volume.to_owned());
    let mountpoint = mountpoint.map(Path::to_owned);
    let work = move || {
        if let Some(path) = wanted.path() {
            match refuse_overlap(&path, &volume, mountpoint.as_deref()) {
                // A dead disk says nothing, and must not be in the way of the others.
                Err(error) if error.kind == ErrorKind::Unavailable && !create => {
                    return Ok(Err(error));
                }
                refused => refused.map_err(usage)?,
            }
        }
        Ok(open_in(&wanted, create, Some(&volume.join(PACK_INDEX_DIR))))
    };
    within(OPEN_DEADLINE, work).map_err(failed)?.unwrap_or_else(|| {
        let text = format!("no answer within {OPEN_DEADLINE:?}: does its disk hang?");
        Ok(Err(BackendError::new(ErrorKind::Timeout, text)))
    })
}
