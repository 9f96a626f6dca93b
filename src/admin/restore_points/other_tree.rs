//! Makes the whole tree equal to that of another open volume, while this one stays in use.
//!
//! This is a restore in place whose earlier tree belongs to the other volume. The restored files
//! cannot refer to that volume's blocks, so a [`TreeCopy`] copies their data.

use super::in_place::InPlace;
use super::restore::ensure_undo_point;
use crate::admin::backup::interruption::Interruption;
use crate::admin::backup::tree_copy::TreeCopy;
use crate::admin::files::info::sync;
use crate::admin::files::names::NameEditor;
use crate::admin::operation::Context;
use crate::metadata::Restoration;
use crate::protocol::operations::restore_points::RestoredPath;
use crate::replication::Patience;
use crate::types::Ino;
use crate::types::error::{Result, failed};
use crate::volume::Volume;
use crate::volume::workers::restore_points::mass_change::excuse_losses;

/// Replaces the volume's tree with that of `source`, and waits until the backends have the changes.
/// A restore point keeps the previous tree.
pub(crate) fn replace_tree(context: Context<'_>, source: &Volume) -> Result<()> {
    let Context { volume, mountpoint, client, progress, .. } = context;
    // The user asked for files to be replaced. This guard and `excuse_losses` below keep that from
    // being reported as a suspicious mass change.
    let _intended_losses = volume.vfs.bursts().intend_losses();
    let interruption = Interruption::of_client(volume, client);
    let view = source.namespace.views.now().map_err(failed)?;
    let mut copy = TreeCopy::new(volume, source, &view, &interruption);

    let mut report =
        RestoredPath { undo: Some(ensure_undo_point(volume)?), ..RestoredPath::default() };
    let mut in_place = InPlace {
        volume,
        editor: &NameEditor::new(mountpoint.map(Into::into)),
        view: &view,
        copy_from_other_volume: Some(&mut |top, parent, name| copy.copy(top, parent, name)),
        deletes_extra_names: true,
        restoration: &mut Restoration::default(),
        report: &mut report,
        progress: &mut |_| interruption.check("the copy"),
    };
    let result = in_place.run(Ino::ROOT, Ino::ROOT, &[]);
    excuse_losses(&volume.namespace).map_err(failed)?;
    result?;

    sync(volume, b"", Patience::WhileUploading, progress).map(drop)
}
