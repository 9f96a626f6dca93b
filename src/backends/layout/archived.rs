//! Tells the user which objects a bucket's lifecycle rule has moved to an archive tier, and how to
//! thaw them.
//!
//! An archived object still exists, but cannot be read until the provider has restored (thawed) it.
//! The error for such an object therefore comes with a file that lists all of them.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::error::{Error, ErrorCode, Result, failed};
use cairnfs_base::types::{Suggestion, counted};

use crate::backend::Backend;
use crate::error::{BackendError, ErrorKind};
use crate::notice::Topic;
use crate::open::open_folder;
use crate::spec::BackendSpec;

/// The time after which a listing without a response fails.
const LISTING_STALL_TIMEOUT: Duration = Duration::from_mins(2);

/// Returns whether any request of `backend` has met an archived object since it was opened.
pub fn has_encountered_archived(backend: &dyn Backend) -> bool {
    backend.notices().iter().any(|notice| notice.topic == Topic::Archived)
}

/// A file that lists the archived objects, one path per line.
struct ThawList {
    path: PathBuf,
    count: u64,
}

/// Writes the paths of all archived objects to a new temporary file, which is kept.
fn write_list(spec: &BackendSpec) -> Result<ThawList> {
    let folder = open_folder(&spec.read_only()).map_err(failed)?;
    let folder = folder.ok_or_else(|| failed("the backend has no objects"))?;
    let file = tempfile::Builder::new().prefix("cairn-thaw-").suffix(".txt").tempfile();
    let mut file = file.map_err(failed)?;

    let mut count = 0;
    let mut write_path = |path: String| {
        count += 1;
        writeln!(file, "{path}")
            .map_err(|error| BackendError::new(ErrorKind::Other, error.to_string()))
    };
    let threads = 1;
    let bridge = Bridge::start(threads).map_err(failed)?;
    let listed =
        bridge.wait_unless_stalled(LISTING_STALL_TIMEOUT, folder.each_archived(&mut write_path));
    // The outer error is a stall, and the inner one is the listing's own.
    listed.map_err(failed)?.map_err(failed)?;

    let (_, path) = file.keep().map_err(failed)?;
    Ok(ThawList { path, count })
}

/// Returns the command that thaws the objects of a backend of this kind.
fn thaw_command(kind: &str) -> &'static str {
    match kind {
        "azblob" => "rclone settier Cool REMOTE:CONTAINER/PREFIX",
        _ => "rclone backend restore REMOTE:BUCKET/PREFIX -o priority=Bulk -o lifetime=7",
    }
}

/// Returns the error of a command that needs archived objects of `backend`, which is at `spec`.
pub fn archived_error(code: ErrorCode, spec: &BackendSpec, backend: &dyn Backend) -> Error {
    let thaw = Suggestion::program(thaw_command(backend.kind()));
    let (objects, thaw) = match write_list(spec) {
        Ok(ThawList { path, count }) => (
            counted(count, "archived object", "archived objects"),
            thaw.words("--files-from").path(&path),
        ),
        Err(error) => {
            tracing::warn!(%error, "cannot list the archived objects, so all must be thawed");
            ("archived objects".to_owned(), thaw)
        }
    };

    let problem =
        format!("{} has {objects}, whose data exists but cannot be read now", backend.location());
    Error::new(code, problem)
        .with_hint(format!("request a thaw with {thaw}, and run this again once it is complete"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::open::parse;

    #[test]
    fn each_provider_gets_its_own_thaw_command() {
        let command = |url: &str| thaw_command(parse(url).unwrap().kind.name);
        assert!(command("azblob://container/prefix?account=name").contains("settier"));
        assert!(command("s3://bucket/prefix").contains("backend restore"));
    }
}
