//! Resolves the paths and CIDs on a command line, and sends them in requests of bounded size.
//!
//! A selector is a path in a mount or a CID. The paths also decide which volume receives the
//! request, so they must all be in one. A long selection is split into batches, whose responses
//! the caller merges.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use cairnfs_base::types::error::{Result, usage};
use cairnfs_base::types::input::cid::is_cid_reference;
use cairnfs_volume::identity::Identity;
use cairnfs_volume::protocol::operations::pins::What;
use cairnfs_volume::protocol::request::Request;

use crate::cli::client::{Target, TargetPath, mount_containing};
use crate::cli::output::Output;

/// Total length of paths and CIDs, in bytes, at which a request is split.
const MAX_REQUEST_BYTES: usize = 64 << 10;

/// An optional selection of files, directories and CIDs.
#[derive(Debug, clap::Args)]
pub(crate) struct PinSelection {
    /// Paths in a mount, or CIDs. A volume directory may follow, or a mount after CIDs.
    #[arg(value_name = "PATH|CID")]
    pub of: Vec<OsString>,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}

/// A non-empty selection of files, directories and CIDs.
#[derive(Debug, clap::Args)]
pub(crate) struct RequiredPinSelection {
    /// Paths in a mount, or CIDs. A volume directory may follow, or a mount after CIDs.
    #[arg(value_name = "PATH|CID", required = true)]
    pub of: Vec<OsString>,
    #[arg(from_global)]
    pub volume: Option<PathBuf>,
}

/// A volume, or one subtree of it.
pub(crate) struct Scope {
    pub target: Target,
    /// The subtree's path relative to the volume root, or `None` for the whole volume.
    pub path: Option<Vec<u8>>,
}

impl Scope {
    pub fn whole_volume(target: Target) -> Self {
        Self { target, path: None }
    }
}

/// The selectors of a command line, and the volume that they refer to.
pub(crate) struct Selection {
    pub target: Target,
    pub selectors: Vec<What>,
}

/// One parsed path or CID.
pub(super) struct ParsedSelector {
    /// The volume that the selector identifies by itself, as a path in a mount does.
    pub target: Option<Target>,
    pub selector: What,
}

/// The forms of a CID that [`parse_selector`] accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CidForm {
    Whole,
    WholeOrPrefix,
}

/// Resolves an optional path to the part of a volume that it selects.
pub(crate) fn resolve_scope(path: Option<PathBuf>, volume: Option<PathBuf>) -> Result<Scope> {
    let Some(path) = path else { return Ok(Scope::whole_volume(Target::of_volume(volume)?)) };
    let TargetPath { target, path } = resolve_path(&path, volume)?;
    Ok(Scope { target, path: Some(path).filter(|path| !path.is_empty()) })
}

/// Returns whether `path` is a volume directory, as opposed to a path in a mount.
pub(crate) fn is_volume_directory(path: &Path) -> bool {
    matches!(mount_containing(path), Ok(None)) && Identity::exists(path)
}

/// Resolves a path to its volume and the path within it. A volume directory stands for the root.
fn resolve_path(path: &Path, volume: Option<PathBuf>) -> Result<TargetPath> {
    if is_volume_directory(path) {
        return Ok(TargetPath::root(Target::of_volume_or_path(Some(path.to_owned()), volume)?));
    }
    Target::of_path_in(path, volume)
}

/// Parses a selector as a path or a CID. An existing path takes precedence over a CID. With
/// `volume`, `./PATH` is relative to the volume root.
pub(super) fn parse_selector(
    text: &OsString,
    volume: Option<&PathBuf>,
    cid_form: CidForm,
) -> Result<ParsedSelector> {
    let path = Path::new(text);
    if volume.is_some()
        && let Ok(inner) = path.strip_prefix("./")
    {
        let selector = What::Path(inner.as_os_str().as_bytes().to_vec());
        return Ok(ParsedSelector { target: None, selector });
    }

    if let Some(cid) = text.to_str()
        && (is_cid_reference(cid) || cid_form == CidForm::WholeOrPrefix && !cid.contains('/'))
        && path.symlink_metadata().is_err()
    {
        return Ok(ParsedSelector { target: None, selector: What::Cid(cid.to_owned()) });
    }

    let TargetPath { target, path } = resolve_path(path, volume.cloned())?;
    Ok(ParsedSelector { target: Some(target), selector: What::Path(path) })
}

/// Returns whether `selector` is the root of the volume.
pub(crate) fn is_root(selector: &What) -> bool {
    matches!(selector, What::Path(path) if path.is_empty())
}

/// Parses selectors and returns them with their volume. Fails if they span several volumes.
pub(crate) fn resolve_selectors(
    arguments: &[OsString],
    volume: Option<PathBuf>,
) -> Result<Selection> {
    // A volume directory after other arguments only names the volume.
    let (arguments, volume) = match arguments {
        [leading @ .., last] if !leading.is_empty() && is_volume_directory(last.as_ref()) => {
            let target = Target::of_volume_or_path(Some(last.into()), volume)?;
            (leading, Some(target.volume().to_owned()))
        }
        _ => (arguments, volume),
    };

    let mut target_of_paths: Option<Target> = None;
    let mut selectors = Vec::with_capacity(arguments.len());
    for text in arguments {
        let ParsedSelector { target, selector } =
            parse_selector(text, volume.as_ref(), CidForm::Whole)?;
        if let Some(target) = target {
            if target_of_paths.as_ref().is_some_and(|earlier| earlier.volume() != target.volume()) {
                return Err(usage("the paths are in different volumes; name one volume at a time"));
            }
            target_of_paths = Some(target);
        }
        selectors.push(selector);
    }

    // After CIDs, a mount only says where to find them. It does not select every file.
    if let [cids @ .., last] = selectors.as_slice()
        && is_root(last)
        && !cids.is_empty()
        && cids.iter().all(|selector| matches!(selector, What::Cid(_)))
    {
        selectors.pop();
    }

    let target = match target_of_paths {
        Some(target) => target,
        None => Target::of_volume(volume)?,
    };
    Ok(Selection { target, selectors })
}

/// Like [`resolve_selectors`], for a verb that reduces protection. A mount among other paths is
/// refused, because it may be meant to name the volume and would select every file.
pub(crate) fn resolve_exact_selectors(selection: RequiredPinSelection) -> Result<Selection> {
    let Selection { target, selectors } = resolve_selectors(&selection.of, selection.volume)?;
    if selectors.iter().any(is_root) && !selectors.iter().all(is_root) {
        return Err(usage(
            "the mountpoint selects every file, not only the other paths; leave it out, or name \
             it alone",
        ));
    }
    Ok(Selection { target, selectors })
}

/// Splits selectors into batches of about [`MAX_REQUEST_BYTES`]. Returns at least one batch.
fn batches(selectors: Vec<What>) -> Vec<Vec<What>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut bytes = 0;
    for selector in selectors {
        bytes += match &selector {
            What::Path(path) => path.len(),
            What::Cid(text) => text.len(),
        };
        batch.push(selector);
        if bytes >= MAX_REQUEST_BYTES {
            batches.push(std::mem::take(&mut batch));
            bytes = 0;
        }
    }

    // An empty selection means all pins, so it is sent only if the user selected nothing.
    if !batch.is_empty() || batches.is_empty() {
        batches.push(batch);
    }
    batches
}

/// Sends one request per batch of selectors, and merges the later responses into the first.
pub(crate) fn call_in_batches<R: Request>(
    target: &Target,
    selectors: Vec<What>,
    output: &Output,
    request: impl Fn(Vec<What>) -> R,
    merge: impl Fn(&mut R::Response, R::Response),
) -> Result<R::Response> {
    let mut batches = batches(selectors).into_iter();
    let mut total = target.call(&request(batches.next().unwrap_or_default()), output)?;
    for batch in batches {
        merge(&mut total, target.call(&request(batch), output)?);
    }
    Ok(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_last_batch_adds_no_empty_batch() {
        let selector = What::Path(vec![b'x'; MAX_REQUEST_BYTES]);
        assert_eq!(batches(vec![selector.clone()]), [vec![selector]]);
        assert_eq!(batches(Vec::new()), [Vec::new()]);
    }
}
