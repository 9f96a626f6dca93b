//! Narrows a mass change down to the accident, so that undoing it undoes nothing else.
//!
//! The [suspect](super::mass_change) is the point that has lost the most, so it also precedes the
//! ordinary work that came before the accident. That is right only for damage that was done slowly.

use std::ops::ControlFlow;

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{FileCounts, MetadataError, Namespace, RestorePoint, TreeView};

use super::mass_change::{MIN_LOST_FILES, Suspect, is_mass_loss};

/// An accident is a deletion if it has deleted this many files for each one that was overwritten.
const DELETIONS_PER_OVERWRITE: u64 = 9;

/// The loss of this many files is a part of an accident that follows within [`MAX_STALL_S`].
const MIN_SERIES_FILES: u64 = 3;
const MAX_STALL_S: u64 = 30;

/// Returns the point just before the sudden loss that accounts for a mass change, if there is one.
pub(super) fn point_before_accident(
    points: &[RestorePoint],
    lost: &FileCounts,
    suspect: Suspect,
) -> Option<Suspect> {
    let points: Vec<_> = points.iter().filter(|point| point.number >= suspect.point).collect();
    let lost_since = |position: usize| {
        points.get(position).and_then(|point| lost.get(&point.number)).copied().unwrap_or(0)
    };
    // The number of files that were lost between a point and the next.
    let step = |position: usize| lost_since(position).saturating_sub(lost_since(position + 1));
    let mut start = (0..points.len()).max_by_key(|position| step(*position))?;
    if step(start) < MIN_LOST_FILES {
        return None;
    }

    // A point may have been taken in the middle of the accident. Even one that seems to precede a
    // burst may be there, because a busy machine can stall the program for the quiet time.
    let is_interruption = |earlier: usize, point: &RestorePoint| {
        let is_soon_after =
            point.mounted_s.saturating_sub(points[earlier].mounted_s) <= MAX_STALL_S;
        step(earlier) >= MIN_LOST_FILES
            || (step(earlier) >= MIN_SERIES_FILES && is_soon_after)
            || (step(earlier) > 0 && !point.is_before_burst)
    };
    while let Some(earlier) = start.checked_sub(1)
        && is_interruption(earlier, points[start])
    {
        start = earlier;
    }

    let lost_files = lost_since(start);
    let is_main_loss =
        is_mass_loss(lost_files, points[start]) || 2 * lost_files >= suspect.lost_files;
    is_main_loss.then_some(Suspect {
        point: points[start].number,
        lost_files,
        is_mass_change: true,
    })
}

/// Some lost files.
#[derive(Default)]
struct Losses {
    files: u64,
    /// The deepest directory that has them all.
    directory: Option<Vec<Name>>,
}

impl Losses {
    fn add(&mut self, directory: &[Name]) {
        self.files += 1;
        let common = self.directory.get_or_insert_with(|| directory.to_vec());
        common.truncate(common.iter().zip(directory).take_while(|(a, b)| a == b).count());
    }
}

/// What has to be restored to undo the losses since a point.
pub(super) struct Extent {
    pub directory: Vec<Name>,
    /// Whether the few files that were overwritten are ordinary work.
    pub is_deletion: bool,
}

/// Returns whether the file `ino`, which `then` has as `name`, is lost. That is `Some(true)` if it
/// was deleted, and `Some(false)` if it was overwritten. `directory` is the present one of its path.
fn was_deleted(
    then: &TreeView<'_>,
    now: &TreeView<'_>,
    directory: Option<Ino>,
    name: &Name,
    ino: Ino,
) -> Result<Option<bool>, MetadataError> {
    let old = then.inode(ino)?;
    let is_intact =
        now.find_inode(ino)?.is_some_and(|new| new.nlink > 0 && new.content == old.content);
    if old.kind != FileKind::File || is_intact {
        return Ok(None);
    }
    let present = directory.map(|directory| now.resolve(directory, std::slice::from_ref(name)));
    Ok(Some(present.transpose()?.flatten().is_none()))
}

impl Extent {
    pub fn of(namespace: &Namespace, point: u64) -> Result<Self, MetadataError> {
        let then = namespace.views.at(point)?;
        let now = namespace.views.now()?;
        let mut deleted = Losses::default();
        let mut all = Losses::default();
        for directory in namespace.census.directories_with_losses(point)? {
            let Some(path) = then.path_of(directory)? else { continue };
            let present = now.resolve(Ino::ROOT, &path)?;
            let mut result = Ok(());
            then.each_entry(directory, &mut |name, ino| {
                result = was_deleted(&then, &now, present, name, ino).map(|was_deleted| {
                    was_deleted.inspect(|_| all.add(&path));
                    was_deleted.filter(|was_deleted| *was_deleted).inspect(|_| deleted.add(&path));
                });
                if result.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            })?;
            result?;
        }

        let is_deletion = deleted.files > 0
            && deleted.files >= DELETIONS_PER_OVERWRITE * (all.files - deleted.files);
        let mut directory = if is_deletion { deleted } else { all }.directory.unwrap_or_default();
        // A directory above that is gone too may have had other entries than files.
        while let Some((_, parents)) = directory.split_last()
            && now.resolve(Ino::ROOT, parents)?.is_none()
        {
            directory.pop();
        }
        Ok(Self { directory, is_deletion })
    }
}
