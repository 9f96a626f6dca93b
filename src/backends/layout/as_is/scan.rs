//! The background scan that indexes the blocks in existing files.
//!
//! The scan reuses the index of the pack layout, which maps each block to a named pack and an
//! offset in it. No packs exist here, so it enters *pseudo-packs*, whose names encode where the
//! blocks are:
//!
//! ```text
//! *                    marks that a scan has completed
//! =SCHEME/TIME/NUMBER  files named after their blocks, by that scheme of `block_paths`
//! @OFFSET/ARCHIVE      sections of an archive, starting at OFFSET
//! #ARCHIVE             marks an archive as fully indexed; records its length
//! ```

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use ::cid::multibase::{self, Base};
use ::cid::multihash::Multihash;
use cairnfs_base::types::{Block, Cid, cid};

use super::backend::{Phase, ScanFailure, Source, index_error};
use super::car;
use crate::error::{BackendError, ErrorKind, Result};
use crate::layout::blocks::{CID_PATH_COUNT, block_paths};
use crate::layout::pack::{Index, is_pack, label};

/// The name of the pseudo-pack that is added to the index when a scan completes.
pub(super) const SCAN_COMPLETE: &str = "*";
/// Maximum rows per pseudo-pack.
const PSEUDO_PACK_ROWS_MAX: usize = 32_768;
/// Maximum offset of a section within one part of an archive. Index offsets have 32 bits.
const PART_OFFSET_MAX: u64 = 3 << 30;
/// Maximum number of archive names held in memory during a scan.
const ARCHIVES_MAX: usize = 1 << 18;
/// How often a running scan checks whether its backend has been dropped.
const DROP_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The part of an archive that one `@` pseudo-pack covers.
pub(super) struct ArchivePart {
    /// The offset in the archive to which the offsets of the pseudo-pack are relative.
    pub base: u64,
    /// The path of the archive.
    pub archive: String,
}

/// A file that holds one block and is named after it.
struct BlockFile {
    /// The naming scheme, as an index into [`block_paths`].
    scheme: usize,
    cid: Cid,
}

/// A CAR archive that a scan has listed.
struct ArchiveFile {
    path: String,
    len: u64,
}

/// Returns the name of the pseudo-pack that marks the archive at `path` as fully indexed.
fn archive_marker_name(path: &str) -> String {
    format!("#{path}")
}

/// Parses the name of an `@` pseudo-pack.
pub(super) fn parse_archive_part(pack: &str) -> Option<ArchivePart> {
    let (base, path) = pack.strip_prefix('@')?.split_once('/')?;
    Some(ArchivePart { base: base.parse().ok()?, archive: path.to_owned() })
}

/// Parses the naming scheme from the name of an `=` pseudo-pack.
fn parse_scheme(pack: &str) -> Option<usize> {
    let (scheme, _) = pack.strip_prefix('=')?.split_once('/')?;
    scheme.parse().ok()
}

/// Returns the file path of a block in an `=` pseudo-pack.
pub(super) fn block_file_path(pack: &str, id: &Cid) -> Option<String> {
    let path = block_paths(Path::new(""), id).into_iter().nth(parse_scheme(pack)?)?;
    path.into_os_string().into_string().ok()
}

/// Returns whether the pseudo-pack's files are named by multihash alone.
pub(super) fn is_named_by_multihash(pack: &str) -> bool {
    parse_scheme(pack).is_some_and(|scheme| scheme >= CID_PATH_COUNT)
}

/// Returns the recorded length of an archive, if it is fully indexed.
pub(super) fn indexed_archive_len(index: &Index, path: &str) -> Option<u64> {
    index.length(&archive_marker_name(path))
}

/// Recognises a block file by its path, which contains either its CID or its multihash.
fn parse_block_path(path: &str) -> Option<BlockFile> {
    let mut parts = path.rsplit('/');
    let mut name = parts.next()?;
    // One of Kubo's layouts stores a block as `KEY/data`.
    if name == "data" {
        name = parts.next()?;
    }

    if let Ok(cid) = name.parse()
        && let Some(file) = match_scheme(path, cid)
    {
        return Some(file);
    }

    let key = name.strip_suffix(".data").unwrap_or(name);
    let (_, bytes) = multibase::decode(format!("{}{key}", Base::Base32Upper.code())).ok()?;
    let hash = Multihash::<64>::from_bytes(&bytes).ok()?;
    match_scheme(path, Cid::new_v1(cid::RAW, hash))
}

/// Returns whether a file is a CAR archive, other than one of Cairn's own packs.
fn is_foreign_archive(file_name: &str) -> bool {
    let is_car = Path::new(file_name).extension().is_some_and(|extension| extension == "car");
    is_car && !is_pack(file_name)
}

/// Finds the naming scheme that puts the block `cid` at `path`.
fn match_scheme(path: &str, cid: Cid) -> Option<BlockFile> {
    let mut candidates = block_paths(Path::new(""), &cid).into_iter();
    let scheme = candidates.position(|candidate| candidate == Path::new(path))?;
    Some(BlockFile { scheme, cid })
}

/// Collects block files into pseudo-packs, grouped by naming scheme.
struct BlockFileGroups<'p> {
    source: &'p Source,
    /// Start time of this scan, which distinguishes its pseudo-packs from older ones.
    started_ns: u128,
    /// The number of the last pseudo-pack.
    last_number: usize,
    /// For each naming scheme, the files that are not in a pseudo-pack yet.
    pending_rows: Vec<Vec<label::Row>>,
}

impl BlockFileGroups<'_> {
    fn add(&mut self, scheme: usize, id: Cid, len: u32) -> Result<()> {
        if self.pending_rows.len() <= scheme {
            self.pending_rows.resize_with(scheme + 1, Vec::new);
        }
        self.pending_rows[scheme].push(label::Row { cid: id, offset: 0, len });
        if self.pending_rows[scheme].len() == PSEUDO_PACK_ROWS_MAX {
            self.flush(scheme)
        } else {
            Ok(())
        }
    }

    /// Adds the collected files of one naming scheme to the index, as a pseudo-pack.
    fn flush(&mut self, scheme: usize) -> Result<()> {
        let rows = std::mem::take(&mut self.pending_rows[scheme]);
        self.last_number += 1;
        let name = format!("={scheme}/{}/{}", self.started_ns, self.last_number);
        if rows.is_empty() { Ok(()) } else { self.source.add_pseudo_pack(&name, 0, rows) }
    }
}

impl Source {
    /// Logs the error with which a scan has ended, and keeps it for later requests.
    fn record_failure(&self, error: BackendError) {
        let location = self.files.location();
        tracing::warn!(source = location, %error, "cannot scan the as_is backend");
        *self.last_failure.lock() = Some(ScanFailure {
            failed_at: Instant::now(),
            kind: error.kind,
            message: error.message,
        });
    }

    /// Adds a pseudo-pack to the index, with `bytes` recorded as its length.
    fn add_pseudo_pack(&self, name: &str, bytes: u64, rows: Vec<label::Row>) -> Result<()> {
        let label = label::Label { backend: uuid::Uuid::nil(), created: 0, rows, end: 0 };
        self.index.add(name, bytes, &label).map_err(|error| index_error(&error))
    }
}

/// Schedules background scans.
pub(super) struct Scan;

impl Scan {
    /// Starts a scan unless one is running. The scan is cancelled when the backend is dropped.
    pub fn start(source: &Arc<Source>) {
        Self::request(source, Phase::Running);
    }

    /// Ensures that a scan starts after this call. A running scan may have listed the files
    /// already, so it is followed by another.
    pub fn refresh(source: &Arc<Source>) {
        Self::request(source, Phase::Outdated);
    }

    /// Starts a scan if none is running. Otherwise, a scan that is not yet outdated enters the
    /// phase `if_running`.
    fn request(source: &Arc<Source>, if_running: Phase) {
        let update_phase = |phase: &mut Phase| {
            let was_idle = *phase == Phase::Idle;
            *phase = match *phase {
                Phase::Idle => Phase::Running,
                Phase::Running => if_running,
                Phase::Outdated => Phase::Outdated,
            };
            was_idle
        };
        if source.phase.send_if_modified(update_phase) {
            Self::spawn(source);
        }
    }

    /// Runs a scan in a background task, followed by another if it has become outdated meanwhile.
    fn spawn(source: &Arc<Source>) {
        let weak = Arc::downgrade(source);
        tokio::spawn(async move {
            let Some(source) = weak.upgrade() else { return };
            // Stop when the backend is dropped, so that closing it does not wait for a bucket
            // listing.
            let backend_dropped = async {
                while Arc::strong_count(&source) > 1 {
                    tokio::time::sleep(DROP_POLL_INTERVAL).await;
                }
            };

            let result = tokio::select! {
                result = scan(&source) => result,
                () = backend_dropped => return,
            };
            if let Err(error) = result {
                source.record_failure(error);
            }

            let mut is_outdated = false;
            source.phase.send_modify(|phase| {
                is_outdated = *phase == Phase::Outdated;
                *phase = if is_outdated { Phase::Running } else { Phase::Idle };
            });

            if is_outdated {
                Self::spawn(&source);
            }
        });
    }
}

/// Lists all files, and indexes the block files and the new or changed archives among them.
async fn scan(source: &Source) -> Result<()> {
    *source.last_failure.lock() = None;
    let started_ns = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_nanos());
    let mut groups =
        BlockFileGroups { source, started_ns, last_number: 0, pending_rows: Vec::new() };
    let mut archives = Vec::new();
    let mut has_files = false;
    let mut visit_file = |path: String, len: u64| {
        has_files = true;
        let file_name = path.rsplit('/').next().unwrap_or_default();
        if let Some(BlockFile { scheme, cid: id }) = parse_block_path(&path) {
            // A larger file is not a block but a whole file named by its root CID.
            if len <= Block::MAX_LEN as u64 && Index::supports(&id) {
                groups.add(scheme, id, len as u32)?;
            }
        } else if is_foreign_archive(file_name) {
            if archives.len() == ARCHIVES_MAX {
                let message = format!(
                    "{} has more than {ARCHIVES_MAX} archives: use one of its subfolders",
                    source.files.location()
                );
                return Err(BackendError::new(ErrorKind::Invalid, message));
            }
            archives.push(ArchiveFile { path, len });
        }

        Ok(())
    };

    source.files.list(&mut visit_file).await?;
    if !has_files {
        // An empty directory may be the mountpoint of an unplugged disk.
        source.files.check().await?;
    }

    for scheme in 0..groups.pending_rows.len() {
        groups.flush(scheme)?;
    }

    forget_stale_packs(source, &archives, started_ns);
    for ArchiveFile { path, len } in archives {
        if indexed_archive_len(&source.index, &path) != Some(len) {
            scan_archive(source, &path, len).await?;
        }
    }
    source.add_pseudo_pack(SCAN_COMPLETE, 0, Vec::new())?;
    source.index.keep().map_err(|error| index_error(&error))
}

/// Removes the results of earlier scans, except for archives that are unchanged.
fn forget_stale_packs(source: &Source, archives: &[ArchiveFile], started_ns: u128) {
    let current_lens: HashMap<&str, u64> =
        archives.iter().map(|archive| (archive.path.as_str(), archive.len)).collect();
    let is_unchanged = |path: &str| {
        let indexed_len = indexed_archive_len(&source.index, path);
        indexed_len.is_some() && indexed_len == current_lens.get(path).copied()
    };

    let this_scan = format!("/{started_ns}/");
    let is_stale = |pack: &String| match pack.chars().next() {
        Some('=') => !pack.contains(&this_scan),
        Some('@') => parse_archive_part(pack).is_none_or(|part| !is_unchanged(&part.archive)),
        Some('#') => !is_unchanged(&pack[1..]),
        _ => false,
    };
    let packs = source.index.pack_names();
    let stale_packs: Vec<&str> =
        packs.iter().filter(|pack| is_stale(pack)).map(String::as_str).collect();
    source.index.forget(stale_packs);
}

/// Indexes the sections of one archive. It is split into several pseudo-packs if it has too many
/// sections for one, or offsets that are too large.
async fn scan_archive(source: &Source, path: &str, len: u64) -> Result<()> {
    let mut base = 0;
    let mut rows = Vec::new();
    let mut visit_section = |id: Cid, offset: u64, len: u32| {
        if !Index::supports(&id) {
            return Ok(());
        }

        let is_part_full = rows.len() == PSEUDO_PACK_ROWS_MAX || offset - base > PART_OFFSET_MAX;
        if is_part_full {
            let rows = std::mem::take(&mut rows);
            if !rows.is_empty() {
                source.add_pseudo_pack(&format!("@{base}/{path}"), 0, rows)?;
            }
            base = offset;
        }
        rows.push(label::Row { cid: id, offset: offset - base, len });
        Ok::<(), BackendError>(())
    };

    if let Some(damage) = car::visit_sections(&*source.files, path, len, &mut visit_section).await?
    {
        let location = source.files.location();
        tracing::warn!(
            source = location,
            archive = path,
            damage,
            "ignoring rest of damaged archive"
        );
    }

    if !rows.is_empty() {
        source.add_pseudo_pack(&format!("@{base}/{path}"), 0, rows)?;
    }
    source.add_pseudo_pack(&archive_marker_name(path), len, Vec::new())
}
