//! Restores a backup into a mount with the help of its daemon.
//!
//! A file that is written to a mount is hashed anew, and could get another CID than it had. Such a
//! file is grafted instead. This process sends the grafts to the daemon, and supplies the blocks
//! that they need through two pipes. After the restore, it waits for the copies that the policy
//! requires.

use std::cell::OnceCell;
use std::os::fd::AsRawFd;
use std::path::Path;

use bytes::Bytes;
use cairnfs_archive::backup::error::{BackupError, catch_damage};
use cairnfs_archive::copy::directory::graft::{Graft, GraftFailure, Grafter};
use cairnfs_base::content::Profile;
use cairnfs_base::runtime::side_by_side;
use cairnfs_base::types::Cid;
use cairnfs_base::types::error::{Result, failed};
use cairnfs_volume::identity::Identity;
use cairnfs_volume::owner::own_volume;
use cairnfs_volume::protocol::block_pipe::serve_blocks;
use cairnfs_volume::protocol::operations::backup::MakeGrafts;
use cairnfs_volume::protocol::operations::files::SyncPath;
use cairnfs_volume::protocol::operations::restore_points::SaveUndoPoint;

use crate::cli::client::{Target, mount_containing_literal};
use crate::cli::output::Output;

const FOREIGN_MOUNT: &str = "the mount belongs to another user";

/// The mount that a backup is restored into.
pub(super) struct Mount {
    /// `None` for the volume of another user, whose daemon takes no requests from this one.
    target: Option<Target>,
    profile: Profile,
    /// Why the daemon accepts no grafts, or `None` if it does. Determined on first use.
    obstacle: OnceCell<Option<String>>,
}

/// Returns the path of a directory from the root of its volume.
fn path_in_volume(canonical: &Path) -> Result<Vec<u8>> {
    let mounted = mount_containing_literal(canonical)
        .ok_or_else(|| failed("the destination is no longer in a mount"))?;
    Ok(mounted.path)
}

impl Mount {
    /// Describes the mount of the volume in `volume`. Another user's volume accepts no grafts.
    pub fn of(volume: &Path) -> Result<Self> {
        let Ok(dir) = own_volume(volume) else {
            let obstacle = Some(FOREIGN_MOUNT.to_owned());
            return Ok(Self {
                target: None,
                profile: Profile::UNIXFS_V1_2025,
                obstacle: obstacle.into(),
            });
        };

        let profile = Identity::load(&dir)?.profile.parse().map_err(failed)?;
        let target = Target::of_volume(Some(volume.to_owned()))?;
        Ok(Self { target: Some(target), profile, obstacle: OnceCell::new() })
    }

    /// Waits until the restored files and their names have the copies that their level requires.
    /// Closing a file does that only under `wait_on=close`, and not for a rename or a graft.
    pub fn await_copies(&self, destination: &Path, output: &Output) -> Result<()> {
        let Some(target) = &self.target else { return Ok(()) };
        let path = path_in_volume(&destination.canonicalize()?)?;
        let synced = target.call(&SyncPath { path }, output).map_err(|error| {
            error.after("the files are restored, but lack the copies that their policy requires")
        })?;
        if let Some(shortage) = synced.waits {
            output.note(&format!("warning: {shortage}"));
        }
        Ok(())
    }

    /// Asks the daemon to make `grafts` below the directory `top`, and serves its requests for
    /// blocks from `load` meanwhile. Returns one entry for each graft, which is `None` if it was
    /// made.
    fn send_grafts(
        &self,
        top: Vec<u8>,
        grafts: Vec<Graft>,
        load: &mut dyn FnMut(&Cid) -> Result<Bytes, BackupError>,
    ) -> Result<Vec<Option<GraftFailure>>, BackupError> {
        let target =
            self.target.as_ref().ok_or_else(|| BackupError::Failed(FOREIGN_MOUNT.into()))?;
        let (request_reader, request_writer) = std::io::pipe()?;
        let (response_reader, response_writer) = std::io::pipe()?;

        // Each side closes its ends when it returns, which stops the other.
        let serve =
            || serve_blocks(request_reader, response_writer, &mut |id| catch_damage(load(id)));
        let call = move || {
            let request_fd = request_writer.as_raw_fd();
            let response_fd = response_reader.as_raw_fd();
            // JSON mode suppresses the progress display, since the restore shows its own.
            target.call(&MakeGrafts { top, grafts, request_fd, response_fd }, &Output::new(true))
        };
        let (serve_result, response) = side_by_side(serve, call)?;
        serve_result?;
        response.map_err(|error| BackupError::Failed(error.to_string()))
    }
}

impl Grafter for Mount {
    fn profile(&self) -> Profile {
        self.profile
    }

    /// Returns why the daemon accepts no grafts. The first call probes it with an empty request. A
    /// node that does not lead its cluster refuses grafts, and so does an earlier release.
    fn obstacle(&self) -> Option<&str> {
        let probe = || {
            let sent = self.send_grafts(Vec::new(), Vec::new(), &mut |_| Ok(Bytes::new()));
            sent.err().map(|error| error.to_string())
        };
        self.obstacle.get_or_init(probe).as_deref()
    }

    fn save_undo_point(&self) -> Result<String, BackupError> {
        let target = self.target.as_ref().ok_or_else(|| failed(FOREIGN_MOUNT))?;
        Ok(target.call(&SaveUndoPoint {}, &Output::new(true))?)
    }

    fn graft(
        &self,
        top: &Path,
        grafts: Vec<Graft>,
        load: &mut dyn FnMut(&Cid) -> Result<Bytes, BackupError>,
    ) -> Result<Vec<Option<GraftFailure>>, BackupError> {
        let top = path_in_volume(top).map_err(|error| BackupError::Failed(error.to_string()))?;
        self.send_grafts(top, grafts, load)
    }
}
